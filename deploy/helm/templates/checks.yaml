{{- /* Refuses values that would fail only in the cluster. */}}
{{- if not (kindIs "string" .Values.image) }}
{{- fail "image is one text with its tag, such as registry.example.org/hayloft:0.6.0" }}
{{- end }}
{{- if and (kindIs "string" .Values.storage.capacity) (not (regexMatch "^[0-9.]+(k|[MGTP]|[KMGTP]i)?$" .Values.storage.capacity)) }}
{{- fail "storage.capacity is a quantity of Kubernetes, such as 500G or 500Gi" }}
{{- end }}
{{- if and .Values.publicUrl (not (regexMatch "^https?://" .Values.publicUrl)) }}
{{- fail "publicUrl must begin with https:// or http://" }}
{{- end }}
{{- with (default dict .Values.provision).file }}
{{- if not (regexMatch "[[#]" .) }}
{{- fail "provision.file is the file's content: use --set-file provision.file=hayloft.toml" }}
{{- end }}
{{- end }}
