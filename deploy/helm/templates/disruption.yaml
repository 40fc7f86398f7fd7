{{- if include "hayloft.usesSharedSecret" . }}
# Draining machines evicts one pod at a time. With three copies, two missing storage nodes would stop requests.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-storage
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ .Release.Name }}-storage }
{{- end }}
