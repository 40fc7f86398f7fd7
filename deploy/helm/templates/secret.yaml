{{- if include "hayloft.usesSharedSecret" . }}
{{- if not .Values.existingSecret }}
{{- include "hayloft.requireCluster" (list . "existingSecret") }}
{{- $known := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  annotations:
    # Without the secret the data can't be read.
    helm.sh/resource-policy: keep
data:
  {{- if $known }}
  rpc_secret: {{ $known.data.rpc_secret }}
  admin_token: {{ $known.data.admin_token }}
  {{- else }}
  rpc_secret: {{ randBytes 32 | b64dec | printf "%x" | b64enc }}
  admin_token: {{ randBytes 32 | b64dec | printf "%x" | b64enc }}
  {{- end }}
{{- end }}
{{- end }}
