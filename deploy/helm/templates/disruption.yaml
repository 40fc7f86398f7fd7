{{- if include "hayloft.usesSharedSecret" . }}
# Draining machines evicts one pod of each kind at a time. With three copies, two missing storage nodes would stop requests.
{{- range $role := list "storage" "gateway" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ $.Release.Name }}-{{ $role }} }
{{- end }}
{{- end }}
