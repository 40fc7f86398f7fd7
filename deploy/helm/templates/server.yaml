{{- if and (int .Values.storage.nodes) (not (include "hayloft.usesSharedSecret" .)) }}
{{- $name := print .Release.Name "-server" }}
{{- $domain := print $name "." .Release.Namespace ".svc" }}
{{- $server := .Values.server }}
{{- $isMonitored := (default dict .Values.serviceMonitor).enabled }}
{{- $members := list }}
{{- range until (int .Values.storage.nodes) }}
{{- $members = append $members (printf "%s-%d.%s" $name . $domain) }}
{{- end }}
{{- if not $server.existingSecret }}
{{- include "hayloft.requireCluster" (list . "server.existingSecret") }}
{{- $known := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
data:
  admin_token: {{ if $known }}{{ $known.data.admin_token }}{{ else }}{{ randBytes 32 | b64dec | printf "%x" | b64enc }}{{ end }}
---
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { hayloft/metrics: {{ .Release.Name | quote }} }
spec:
  clusterIP: None
  # Members find one another before they are ready, and the admin port is needed most when they are not.
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: rpc, port: 3901 }
    - { name: admin, port: 3903 }
    {{- if $isMonitored }}
    - { name: node-admin, port: 3905 }
    {{- end }}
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
  # The other pods need a moment to reconnect to one that has returned.
  minReadySeconds: 10
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      {{- include "hayloft.podMetadata" (list $server $name) | nindent 6 }}
    spec:
      {{- include "hayloft.pod" (list . $server ($server.existingSecret | default $name)) | nindent 6 }}
      {{- include "hayloft.nodePlacement" (list . $server $name) | nindent 6 }}
      # The variables of a Service would look like configuration keys.
      enableServiceLinks: false
      # Running requests finish, and then the node closes its metadata engine.
      terminationGracePeriodSeconds: 90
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
            - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
            {{- if $isMonitored }}
            - { name: HAYLOFT_NODE_ADMIN_ADDRESS, value: "[::]:3905" }
            {{- end }}
            {{- include "hayloft.gatewayVariables" (list . $server) | trim | nindent 12 }}
          ports:
            - { name: s3, containerPort: 3900 }
            - { name: rpc, containerPort: 3901 }
            - { name: admin, containerPort: 3903 }
            - { name: k2v, containerPort: 3904 }
          # An update or a drain goes on to the next pod only once this one's node counts as a copy. A refill may take a month.
          startupProbe: { httpGet: { path: /health/started, port: admin }, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 1296000 }
          readinessProbe: { httpGet: { path: /health/ready, port: admin }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {{ toJson $server.resources }}
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- include "hayloft.mounts" $server | nindent 12 }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.capacity }} } }
{{- end }}
