# The manual's page: deploy/docs/kubernetes.md. A release's chart names that release's image here.
image: hayloft:0.6.0
# Such as: [{ name: registry }]
imagePullSecrets: []

# `roster`: each pod runs `hayloft server`, and the cluster is encrypted. `secret`: separate storage nodes and gateways share a secret.
# Empty: a new release gets a roster, and an existing one stays as it is.
membership: ""

# The S3 address in share links and client settings. Empty: that of the Ingress, if there is one.
publicUrl: ""

# The Service for S3 and K2V.
service:
  type: ClusterIP
  annotations: {}

ingress:
  enabled: false
  className: ""
  # Allow large bodies, and turn off buffering: see deploy/docs/proxies.md.
  annotations: {}
  # For S3.
  host: ""
  # Empty: the console has no Ingress.
  consoleHost: ""
  # A secret with a certificate for these hosts. Empty: plain HTTP.
  tlsSecret: ""

# A job runs `hayloft apply` whenever this changes: see deploy/docs/provisioning.md. Set it with --set-file provision.file=hayloft.toml.
provision:
  file: ""
  revoke: false

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s

# The sections storage, server and gateway each also take these keys for their pods, in Kubernetes' own form: podAnnotations, podLabels,
# nodeSelector, tolerations, affinity, topologySpreadConstraints, priorityClassName, extraVolumes and extraVolumeMounts.

storage:
  # Each is a zone. 0: only the gateways of `gateway.poolSecret`, for nodes that run elsewhere.
  nodes: 3
  # Only for trials: the nodes may share a machine, whose loss then takes all copies.
  shareMachines: false
  # What each offers for data; its volume is as large.
  capacity: 100Gi
  # Of the volumes; empty: the cluster's default.
  storageClass: ""
  # The rest of this section is only for a shared secret.
  metadata: 10Gi
  # More keys of the configuration, as variables: HAYLOFT_DATA_PREALLOCATE: always
  environment: {}
  resources:
    requests: { cpu: 100m, memory: 256Mi }

# Only for a roster.
server:
  # A secret with the key admin_token (64 hexadecimal digits), mounted at /run/secrets/hayloft. Empty: `helm install` makes one.
  existingSecret: ""
  # Declared keys and buckets, and more keys of the configuration, as variables:
  #   HAYLOFT_BUCKETS: photos
  #   HAYLOFT_ACCESS_KEY: laptop
  #   HAYLOFT_SECRET_KEY_FILE: /run/secrets/hayloft/secret_key
  environment: {}
  resources:
    requests: { cpu: 200m, memory: 512Mi }

# A Deployment of gateways, for a pool or a shared secret. They prefer different machines.
gateway:
  # A secret whose key `token` is from `hayloft invite NAME --gateway --pool`. The pool then serves the release's S3 Service.
  poolSecret: ""
  replicas: 2
  # Above 0: autoscale between `replicas` and this number, at an average of `targetCpu`. It needs the metrics server.
  maxReplicas: 0
  targetCpu: 500m
  # More keys of the configuration, as variables: HAYLOFT_S3_API_ROOT_DOMAIN: .s3.example.org
  environment: {}
  resources:
    requests: { cpu: 100m, memory: 256Mi }

# Only for a shared secret, which it also selects: a secret with the keys rpc_secret and admin_token (64 hexadecimal digits each).
# Empty: `helm install` makes one, and keeps it.
existingSecret: ""
