{{- define "hayloft.provisionPod" -}}
{{- $shared := include "hayloft.usesSharedSecret" . -}}
{{- $server := print .Release.Name "-server" -}}
{{- $section := ternary .Values.server .Values.gateway (empty $shared) -}}
{{ include "hayloft.pod" (list . $section (ternary (.Values.server.existingSecret | default $server) (include "hayloft.secret" .) (empty $shared))) }}
  - { name: provision, secret: { secretName: {{ .Release.Name }}-provision } }
# It fails until the cluster is up.
restartPolicy: OnFailure
enableServiceLinks: false
automountServiceAccountToken: false
containers:
  - name: apply
    {{- include "hayloft.container" . | nindent 4 }}
    command: [hayloft, apply, /run/secrets/provision/hayloft.toml{{ if .Values.provision.revoke }}, --revoke{{ end }}]
    env:
      - { name: HAYLOFT_ADMIN_URL, value: "http://{{ ternary $server (print .Release.Name "-admin") (empty $shared) }}:3903" }
      - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
    volumeMounts:
      - { name: provision, mountPath: /run/secrets/provision, readOnly: true }
      {{- include "hayloft.mounts" $section | nindent 6 }}
{{- end }}
{{- if (default dict .Values.provision).file }}
{{- if not (int .Values.storage.nodes) }}{{ fail "provision.file needs the admin token of a release with storage nodes: run `hayloft apply` where those are" }}{{ end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-provision
data:
  hayloft.toml: {{ .Values.provision.file | b64enc }}
---
# Not a hook, which would wait for applications that wait for their buckets. A new file or pod template gives it a new name, so it runs again.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name | trunc 47 | trimSuffix "-" }}-apply-{{ print .Release.Name .Values.provision.file (include "hayloft.provisionPod" .) | sha256sum | trunc 8 }}
spec:
  backoffLimit: 12
  template:
    spec:
      {{- include "hayloft.provisionPod" . | nindent 6 }}
{{- end }}
