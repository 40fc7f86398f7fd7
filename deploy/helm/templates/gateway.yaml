{{- if include "hayloft.usesSharedSecret" . }}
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
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: { app: {{ .Release.Name }}-gateway }
  template:
    metadata:
      labels: { app: {{ .Release.Name }}-gateway }
    spec:
      {{- include "hayloft.pod" . | nindent 6 }}
      # It lets the requests that run finish.
      terminationGracePeriodSeconds: 90
      containers:
        - name: gateway
          {{- include "hayloft.container" . | nindent 10 }}
          command: [hayloft, gateway]
          env:
            - { name: HAYLOFT_STORAGE_PEERS, value: {{ include "hayloft.peers" . | quote }} }
            - { name: HAYLOFT_K2V_API_API_BIND_ADDR, value: "[::]:3904" }
            - { name: HAYLOFT_ADMIN_API_BIND_ADDR, value: "[::]:3903" }
            - { name: HAYLOFT_RPC_SECRET_FILE, value: /run/secrets/hayloft/rpc_secret }
            - { name: HAYLOFT_ADMIN_TOKEN_FILE, value: /run/secrets/hayloft/admin_token }
            {{- range $name, $value := .Values.gateway.environment }}
            - { name: {{ $name }}, value: {{ $value | quote }} }
            {{- end }}
          ports:
            - { name: s3, containerPort: 3900 }
            - { name: k2v, containerPort: 3904 }
            - { name: admin, containerPort: 3903 }
          livenessProbe: { tcpSocket: { port: admin }, periodSeconds: 30 }
          # Not /health: it describes the cluster, so one partition without a quorum would take every gateway out of the Service.
          readinessProbe: { tcpSocket: { port: s3 } }
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            - { name: secrets, mountPath: /run/secrets/hayloft, readOnly: true }
{{- end }}
