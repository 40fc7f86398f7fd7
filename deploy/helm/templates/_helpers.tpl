{{/* Not empty for a release that was installed with a shared secret. An upgrade must never change the kind of a release, so one that
cannot look at the cluster takes the older kind. */}}
{{- define "hayloft.usesSharedSecret" -}}
{{- if .Values.membership -}}
{{- if not (has .Values.membership (list "roster" "secret")) }}{{ fail "membership must be roster, secret or empty" }}{{ end -}}
{{- if eq .Values.membership "secret" }}true{{ end -}}
{{- else if and .Values.gateway.poolSecret (not (lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-storage"))) -}}
{{- else if lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-server") -}}
{{- else if or .Release.IsUpgrade .Values.existingSecret (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (print "meta-" .Release.Name "-storage-0")) -}}
true
{{- end -}}
{{- end }}

{{- define "hayloft.secret" -}}
{{ .Values.gateway.poolSecret | default .Values.existingSecret | default .Release.Name }}
{{- end }}

{{- define "hayloft.peers" -}}
{{- range $i := until (int .Values.storage.nodes) -}}
{{- if $i }},{{ end -}}
{{ $.Release.Name }}-storage-{{ $i }}.{{ $.Release.Name }}-storage.{{ $.Release.Namespace }}.svc:3901
{{- end -}}
{{- end }}

{{- define "hayloft.securityContext" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # The default walks every file at each start, and makes the node's key group-readable, which the node refuses.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{- define "hayloft.pod" -}}
{{ include "hayloft.securityContext" . }}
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
