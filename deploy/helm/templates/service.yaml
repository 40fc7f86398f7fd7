{{- $service := default dict .Values.service }}
{{- $ingress := default dict .Values.ingress }}
{{- $app := print .Release.Name (ternary "-server" "-gateway" (empty (or .Values.gateway.poolSecret (include "hayloft.usesSharedSecret" .)))) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $service.type | default "ClusterIP" }}
  selector: { app: {{ $app }} }
  ports:
    - { name: s3, port: 3900 }
    - { name: k2v, port: 3904 }
{{- if $ingress.enabled }}
{{- $hosts := list (required "ingress.enabled needs ingress.host, the name for S3" $ingress.host) }}
{{- with $ingress.consoleHost }}
{{- $hosts = append $hosts . }}
---
# Apart from S3's Service, which may be a load balancer without TLS.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-console
spec:
  selector: { app: {{ $app }} }
  ports:
    - { name: console, port: 3909 }
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  {{- with $ingress.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls: [{ secretName: {{ . | quote }}, hosts: {{ toJson $hosts }} }]
  {{- end }}
  rules:
    - host: {{ $ingress.host | quote }}
      http:
        paths: [{ path: /, pathType: Prefix, backend: { service: { name: {{ .Release.Name }}, port: { name: s3 } } } }]
    {{- with $ingress.consoleHost }}
    - host: {{ . | quote }}
      http:
        paths: [{ path: /, pathType: Prefix, backend: { service: { name: {{ $.Release.Name }}-console, port: { name: console } } } }]
    {{- end }}
{{- end }}
