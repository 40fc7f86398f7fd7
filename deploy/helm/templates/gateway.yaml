{{- $pool := .Values.gateway.poolSecret }}
{{- $shared := include "hayloft.usesSharedSecret" . }}
{{- if and $pool $shared }}{{ fail "gateway.poolSecret needs a cluster with a roster, but this release has a shared secret" }}{{ end }}
{{- if not (or $pool (int .Values.storage.nodes)) }}{{ fail "storage.nodes=0 needs gateway.poolSecret" }}{{ end }}
{{- if or $pool $shared }}
{{- $name := print .Release.Name "-gateway" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-admin
  labels: { hayloft/metrics: {{ .Release.Name | quote }} }
spec:
  # The admin port opens before the S3 port, and is needed most when gateways are not ready.
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: admin, port: 3903 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  {{- if not .Values.gateway.maxReplicas }}
  replicas: {{ .Values.gateway.replicas }}
  {{- else }}
  {{- /* Dropping the field from a running Deployment would scale it to one. */}}
  {{- with lookup "apps/v1" "Deployment" .Release.Namespace $name }}
  replicas: {{ .spec.replicas }}
  {{- end }}
  {{- end }}
  strategy: { rollingUpdate: { maxUnavailable: 0 } }
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      {{- include "hayloft.podMetadata" (list .Values.gateway $name) | nindent 6 }}
    spec:
      {{- include "hayloft.pod" (list . .Values.gateway (include "hayloft.secret" .)) | nindent 6 }}
      {{- with .Values.gateway.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        {{- range .Values.gateway.topologySpreadConstraints }}
        - {{ toJson . }}
        {{- else }}
        - { maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: { matchLabels: { app: {{ $name }} } } }
        {{- end }}
      enableServiceLinks: false
      automountServiceAccountToken: false
      # It lets the requests that run finish.
      terminationGracePeriodSeconds: 90
      containers:
        - name: gateway
          {{- include "hayloft.container" . | nindent 10 }}
          command: [hayloft, gateway]
          env:
            {{- if $pool }}
            - { name: HAYLOFT_JOIN_TOKEN_FILE, value: /run/secrets/hayloft/token }
            {{- else }}
            - { name: HAYLOFT_STORAGE_PEERS, value: {{ include "hayloft.peers" . | quote }} }
            - { name: HAYLOFT_RPC_SECRET_FILE, value: /run/secrets/hayloft/rpc_secret }
            - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
            {{- end }}
            {{- include "hayloft.gatewayVariables" (list . .Values.gateway) | trim | nindent 12 }}
          ports:
            - { name: s3, containerPort: 3900 }
            - { name: k2v, containerPort: 3904 }
            - { name: admin, containerPort: 3903 }
          livenessProbe: { httpGet: { path: /health/live, port: admin }, periodSeconds: 30, timeoutSeconds: 5 }
          readinessProbe: { httpGet: { path: /health/ready, port: admin }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            {{- include "hayloft.mounts" .Values.gateway | nindent 12 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ $name }} }
{{- if .Values.gateway.maxReplicas }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }} }
  minReplicas: {{ .Values.gateway.replicas }}
  maxReplicas: {{ .Values.gateway.maxReplicas }}
  metrics:
    - type: Resource
      resource: { name: cpu, target: { type: AverageValue, averageValue: {{ .Values.gateway.targetCpu | quote }} } }
{{- end }}
{{- end }}
