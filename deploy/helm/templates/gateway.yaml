{{- $pool := .Values.gateway.poolSecret }}
{{- $shared := include "hayloft.usesSharedSecret" . }}
{{- if and $pool $shared }}{{ fail "gateway.poolSecret needs a cluster with a roster, but this release has a shared secret" }}{{ end }}
{{- if not (or $pool (int .Values.storage.nodes)) }}{{ fail "storage.nodes=0 needs gateway.poolSecret" }}{{ end }}
{{- if or $pool $shared }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector: { app: {{ .Release.Name }}-gateway }
  ports:
    - { name: s3, port: 3900 }
    - { name: k2v, port: 3904 }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-admin
spec:
  # The admin port opens before the S3 port, and is needed most when gateways are not ready.
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }}-gateway }
  ports:
    - { name: admin, port: 3903 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-gateway
spec:
  {{- if not .Values.gateway.maxReplicas }}
  replicas: {{ .Values.gateway.replicas }}
  {{- end }}
  strategy: { rollingUpdate: { maxUnavailable: 0 } }
  selector:
    matchLabels: { app: {{ .Release.Name }}-gateway }
  template:
    metadata:
      labels: { app: {{ .Release.Name }}-gateway }
    spec:
      {{- include "hayloft.pod" . | nindent 6 }}
      enableServiceLinks: false
      automountServiceAccountToken: false
      # It lets the requests that run finish.
      terminationGracePeriodSeconds: 90
      containers:
        - name: gateway
          {{- include "hayloft.container" . | nindent 10 }}
          command: [hayloft, gateway]
          env:
            - { name: HAYLOFT_K2V_API_API_BIND_ADDR, value: "[::]:3904" }
            - { name: HAYLOFT_ADMIN_API_BIND_ADDR, value: "[::]:3903" }
            {{- if $pool }}
            - { name: HAYLOFT_JOIN_TOKEN_FILE, value: /run/secrets/hayloft/token }
            {{- else }}
            - { name: HAYLOFT_STORAGE_PEERS, value: {{ include "hayloft.peers" . | quote }} }
            - { name: HAYLOFT_RPC_SECRET_FILE, value: /run/secrets/hayloft/rpc_secret }
            - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
            {{- end }}
            {{- range $name, $value := .Values.gateway.environment }}
            - { name: {{ $name }}, value: {{ $value | quote }} }
            {{- end }}
          ports:
            - { name: s3, containerPort: 3900 }
            - { name: k2v, containerPort: 3904 }
            - { name: admin, containerPort: 3903 }
          livenessProbe: { httpGet: { path: /health/live, port: admin }, periodSeconds: 30, timeoutSeconds: 5 }
          readinessProbe: { httpGet: { path: /health/ready, port: admin }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            - { name: secrets, mountPath: /run/secrets/hayloft, readOnly: true }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ .Release.Name }}-gateway }
{{- if .Values.gateway.maxReplicas }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-gateway
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ .Release.Name }}-gateway }
  minReplicas: {{ .Values.gateway.replicas }}
  maxReplicas: {{ .Values.gateway.maxReplicas }}
  metrics:
    - type: Resource
      resource: { name: cpu, target: { type: AverageValue, averageValue: {{ .Values.gateway.targetCpu | quote }} } }
{{- end }}
{{- end }}
