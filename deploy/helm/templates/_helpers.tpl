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

{{/* What all pods share. Takes the root, the pod's section of the values, and the name of its secret. Values of an earlier chart, which
`--reuse-values` keeps, lack the newer keys, so no template may rely on a default of values.yaml for those. */}}
{{- define "hayloft.pod" -}}
{{- $section := index . 1 -}}
{{ include "hayloft.securityContext" . }}
{{- with (first .).Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick $section "nodeSelector" "tolerations" "priorityClassName" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
volumes:
  - name: secrets
    secret:
      secretName: {{ last . }}
  {{- range $section.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* Takes a section and the label `app`. */}}
{{- define "hayloft.podMetadata" -}}
labels: {{ merge (dict "app" (last .)) (default dict (first .).podLabels) | toJson }}
{{- with (first .).podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Keeps storage nodes on different machines, whatever else the section asks for. Takes the root, a section and the label `app`. */}}
{{- define "hayloft.nodePlacement" -}}
{{- $section := index . 1 -}}
{{- $affinity := deepCopy (default dict $section.affinity) -}}
{{- if not (first .).Values.storage.shareMachines -}}
{{- $apart := default dict $affinity.podAntiAffinity -}}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (dict "app" (last .))) -}}
{{- $_ := set $affinity "podAntiAffinity" (set $apart $key (append (default list (get $apart $key)) $rule)) -}}
{{- end -}}
affinity: {{ toJson $affinity }}
{{- with $section.topologySpreadConstraints }}
topologySpreadConstraints: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes a section. */}}
{{- define "hayloft.mounts" -}}
- { name: secrets, mountPath: /run/secrets/hayloft, readOnly: true }
{{- range .extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The variables of a pod with a gateway: those of its section, and defaults that these may replace. Takes the root and a section. */}}
{{- define "hayloft.gatewayVariables" -}}
{{- $values := (first .).Values -}}
{{- $ingress := default dict $values.ingress -}}
{{- $variables := deepCopy (default dict (last .).environment) -}}
{{- $defaults := dict "HAYLOFT_K2V_API_API_BIND_ADDR" "[::]:3904" "HAYLOFT_ADMIN_API_BIND_ADDR" "[::]:3903" "HAYLOFT_SHUTDOWN_GRACE" "30s" -}}
{{- if $ingress.enabled -}}
{{- $scheme := ternary "https://" "http://" (not (empty $ingress.tlsSecret)) -}}
{{- $_ := set $defaults "HAYLOFT_PUBLIC_URL" (print $scheme $ingress.host) -}}
{{- with $ingress.consoleHost -}}
{{- $_ := set $defaults "HAYLOFT_CONSOLE_BIND_ADDR" "[::]:3909" -}}
{{- $_ := set $defaults "HAYLOFT_CONSOLE_PUBLIC_URL" (print $scheme .) -}}
{{- end -}}
{{- end -}}
{{- with $values.publicUrl }}{{ $_ := set $defaults "HAYLOFT_PUBLIC_URL" . }}{{ end -}}
{{ include "hayloft.variables" (merge $variables $defaults) }}
{{- end }}

{{/* Takes a map. Helm reads a number as a float, which would be printed with an exponent. */}}
{{- define "hayloft.variables" -}}
{{- range $name, $value := . }}
- { name: {{ $name }}, value: {{ ternary (toJson $value) $value (kindIs "float64" $value) | quote }} }
{{- end }}
{{- end }}

{{/* Stops a render that would replace a generated secret. Takes the root and the name of the value to set. */}}
{{- define "hayloft.requireCluster" -}}
{{- if not (lookup "v1" "Secret" (first .).Release.Namespace "") -}}
{{- fail (printf "This render cannot read the cluster, as with `helm template` or Argo CD, so it would generate other secrets every time. Create the secret yourself, and set %s to its name: see values.yaml. If the release is installed, name the secret that it has" (last .)) -}}
{{- end -}}
{{- end }}

{{- define "hayloft.container" -}}
image: {{ .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
