{{- define "hayloft.secret" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{- define "hayloft.peers" -}}
{{- range $i := until (int .Values.storage.nodes) -}}
{{- if $i }},{{ end -}}
{{ $.Release.Name }}-storage-{{ $i }}.{{ $.Release.Name }}-storage.{{ $.Release.Namespace }}.svc:3901
{{- end -}}
{{- end }}

{{- define "hayloft.pod" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # The default walks every file at each start, and makes the node's key group-readable, which the node refuses.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
volumes:
  - name: secrets
    secret:
      secretName: {{ include "hayloft.secret" . }}
{{- end }}

{{- define "hayloft.container" -}}
image: {{ .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
