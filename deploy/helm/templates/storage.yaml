{{- if include "hayloft.usesSharedSecret" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-storage
  labels: { hayloft/metrics: {{ .Release.Name | quote }} }
spec:
  clusterIP: None
  # Nodes find one another before they are ready.
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }}-storage }
  ports:
    - { name: rpc, port: 3901 }
    - { name: node-admin, port: 3905 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-storage
spec:
  serviceName: {{ .Release.Name }}-storage
  replicas: {{ .Values.storage.nodes }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ .Release.Name }}-storage }
  template:
    metadata:
      {{- include "hayloft.podMetadata" (list .Values.storage (print .Release.Name "-storage")) | nindent 6 }}
    spec:
      {{- include "hayloft.pod" (list . .Values.storage (include "hayloft.secret" .)) | nindent 6 }}
      {{- include "hayloft.nodePlacement" (list . .Values.storage (print .Release.Name "-storage")) | nindent 6 }}
      # It finishes the calls that run, then closes the metadata engine.
      terminationGracePeriodSeconds: 60
      containers:
        - name: storage
          {{- include "hayloft.container" . | nindent 10 }}
          command: [hayloft, storage]
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: HAYLOFT_RPC_PUBLIC_ADDR
              value: $(POD).{{ .Release.Name }}-storage.{{ .Release.Namespace }}.svc:3901
            - { name: HAYLOFT_BOOTSTRAP_PEERS, value: {{ include "hayloft.peers" . | quote }} }
            - { name: HAYLOFT_METADATA_DIR, value: /var/lib/hayloft/meta/node }
            - { name: HAYLOFT_DATA_DIR, value: /var/lib/hayloft/data/blocks }
            - { name: HAYLOFT_RPC_SECRET_FILE, value: /run/secrets/hayloft/rpc_secret }
            - { name: HAYLOFT_ADMIN_API_BIND_ADDR, value: "[::]:3905" }
            {{- include "hayloft.variables" .Values.storage.environment | trim | nindent 12 }}
          ports:
            - { name: rpc, containerPort: 3901 }
            - { name: admin, containerPort: 3905 }
          # Open ports: a node without room for data is not healthy, but a restart gives it none.
          # A start may take a week, because it can have to rebuild the block index.
          startupProbe: { tcpSocket: { port: admin }, periodSeconds: 5, failureThreshold: 120960 }
          livenessProbe: { tcpSocket: { port: admin }, periodSeconds: 30 }
          readinessProbe: { httpGet: { path: /health, port: admin } }
          resources: {{ toJson .Values.storage.resources }}
          volumeMounts:
            - { name: meta, mountPath: /var/lib/hayloft/meta }
            - { name: data, mountPath: /var/lib/hayloft/data }
            {{- include "hayloft.mounts" .Values.storage | nindent 12 }}
  volumeClaimTemplates:
    {{- range $name, $size := dict "meta" .Values.storage.metadata "data" .Values.storage.capacity }}
    - metadata: { name: {{ $name }} }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ $size }} } }
    {{- end }}
{{- end }}
