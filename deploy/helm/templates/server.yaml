{{- if and (int .Values.storage.nodes) (not (include "hayloft.usesSharedSecret" .)) }}
{{- $name := print .Release.Name "-server" }}
{{- $domain := print $name "." .Release.Namespace ".svc" }}
{{- $server := .Values.server }}
{{- $members := list }}
{{- range until (int .Values.storage.nodes) }}
{{- $members = append $members (printf "%s-%d.%s" $name . $domain) }}
{{- end }}
{{- if not $server.existingSecret }}
{{- $known := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
data:
  admin_token: {{ if $known }}{{ $known.data.admin_token }}{{ else }}{{ randBytes 32 | b64dec | printf "%x" | b64enc }}{{ end }}
---
{{- end }}
{{- if not .Values.gateway.poolSecret }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector: { app: {{ $name }} }
  ports:
    - { name: s3, port: 3900 }
    - { name: k2v, port: 3904 }
---
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  # Members find one another before they are ready, and the admin port is needed most when they are not.
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: rpc, port: 3901 }
    - { name: admin, port: 3903 }
---
# Draining machines evicts one pod at a time. With three copies, two missing pods would stop requests.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ $name }} }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.storage.nodes }}
  # The first pod is not ready until the others have joined.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: { app: {{ $name }} }
    spec:
      {{- include "hayloft.securityContext" . | nindent 6 }}
      # The variables of a Service would look like configuration keys.
      enableServiceLinks: false
      # Running requests finish, and then the node closes its metadata engine.
      terminationGracePeriodSeconds: 90
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: {{ $name }} }
      volumes:
        - name: secrets
          secret:
            secretName: {{ $server.existingSecret | default $name }}
      containers:
        - name: server
          {{- include "hayloft.container" . | nindent 10 }}
          command: [hayloft, server, /data]
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: HAYLOFT_PUBLIC_ADDRESS
              value: $(POD).{{ $domain }}
            - { name: HAYLOFT_MEMBERS, value: {{ join "," $members | quote }} }
            - { name: HAYLOFT_CAPACITY, value: {{ .Values.storage.capacity | quote }} }
            {{- if not (hasKey (default dict $server.environment) "HAYLOFT_SHUTDOWN_GRACE") }}
            - { name: HAYLOFT_SHUTDOWN_GRACE, value: 30s }
            {{- end }}
            - { name: HAYLOFT_K2V_API_API_BIND_ADDR, value: "[::]:3904" }
            - { name: HAYLOFT_ADMIN_API_BIND_ADDR, value: "[::]:3903" }
            - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
            {{- range $variable, $value := $server.environment }}
            - { name: {{ $variable }}, value: {{ $value | quote }} }
            {{- end }}
          ports:
            - { name: s3, containerPort: 3900 }
            - { name: rpc, containerPort: 3901 }
            - { name: admin, containerPort: 3903 }
            - { name: k2v, containerPort: 3904 }
          readinessProbe: { httpGet: { path: /health/ready, port: admin }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {{ toJson $server.resources }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secrets, mountPath: /run/secrets/hayloft, readOnly: true }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.capacity }} } }
{{- end }}
