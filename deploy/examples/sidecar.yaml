# A gateway beside an application: see deploy/docs/gateways.md. It needs Kubernetes 1.29 or later.
# Anyone who can read the secret `hayloft-pool` has all data. For a less trusted application, see deploy/docs/applications.md.
apiVersion: v1
kind: Pod
metadata:
  name: app
spec:
  enableServiceLinks: false
  initContainers:
    # With this restart policy, it is ready before the application starts, and stops after it.
    - name: gateway
      restartPolicy: Always
      image: hayloft:0.6.0
      command: [hayloft, gateway]
      env:
        - { name: HAYLOFT_JOIN_TOKEN_FILE, value: /run/secrets/hayloft/token }
        - { name: HAYLOFT_S3_API_API_BIND_ADDR, value: "127.0.0.1:3900" }
        - { name: HAYLOFT_ADMIN_API_BIND_ADDR, value: "[::]:3903" }
        - { name: HAYLOFT_SHUTDOWN_DELAY, value: 0s }
      startupProbe: { httpGet: { path: /health/ready, port: 3903 }, periodSeconds: 1, failureThreshold: 120 }
      securityContext:
        runAsNonRoot: true
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: pool, mountPath: /run/secrets/hayloft, readOnly: true }
  containers:
    - name: app
      image: your-application
      env:
        - { name: AWS_ENDPOINT_URL, value: "http://127.0.0.1:3900" }
      # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
      envFrom:
        - secretRef: { name: app-s3-key }
  volumes:
    - name: pool
      secret: { secretName: hayloft-pool }
