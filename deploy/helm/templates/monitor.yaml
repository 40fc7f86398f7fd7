{{- with .Values.serviceMonitor }}
{{- if .enabled }}
{{- $interval := .interval | default "30s" }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $.Release.Name }}
  {{- with .labels }}
  labels: {{ toJson . }}
  {{- end }}
spec:
  selector:
    matchLabels: { hayloft/metrics: {{ $.Release.Name | quote }} }
  endpoints:
    {{- /* The alerts of deploy/monitoring expect these jobs. */}}
    {{- range $port, $job := dict "admin" "hayloft-gateway" "node-admin" "hayloft-storage" }}
    - port: {{ $port }}
      interval: {{ $interval }}
      relabelings: [{ action: replace, targetLabel: job, replacement: {{ $job }} }]
    {{- end }}
{{- end }}
{{- end }}
