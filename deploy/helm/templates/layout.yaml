{{- define "hayloft.layoutPod" -}}
{{ include "hayloft.pod" (list . (omit .Values.gateway "extraVolumes") (include "hayloft.secret" .)) }}
restartPolicy: OnFailure
containers:
  - name: layout
    {{- include "hayloft.container" . | nindent 4 }}
    command: [hayloft, layout, first]
    args: [--nodes, {{ .Values.storage.nodes | quote }}, --capacity, {{ .Values.storage.capacity | quote }}]
    env:
      - { name: HAYLOFT_ADMIN_URL, value: "http://{{ .Release.Name }}-admin:3903" }
      - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
    volumeMounts:
      - { name: secrets, mountPath: /run/secrets/hayloft, readOnly: true }
{{- end }}
{{- if include "hayloft.usesSharedSecret" . }}
# Creates the first layout. A cluster that has one keeps it: later changes are made with `hayloft layout`.
# Not a hook: with `--wait`, hooks run only after all pods are ready, and readiness may depend on the layout.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod template is immutable, so an upgrade that changes it needs a new name.
  name: {{ .Release.Name | trunc 47 | trimSuffix "-" }}-layout-{{ print .Release.Name (include "hayloft.layoutPod" .) | sha256sum | trunc 8 }}
spec:
  template:
    spec:
      {{- include "hayloft.layoutPod" . | nindent 6 }}
{{- end }}
