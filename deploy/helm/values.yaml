# The image of deploy/docs/containers.md, in a registry of yours.
image: hayloft:0.6.0

# `roster`: each pod runs `hayloft server`, and the cluster is encrypted. `secret`: separate storage nodes and gateways share a secret.
# Empty: a new release gets a roster, and an existing one stays as it is.
membership: ""

storage:
  # Each on a machine of its own, which is its zone. 0: only the gateways of `gateway.poolSecret`, for nodes that run elsewhere.
  nodes: 3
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
  # A secret with the key admin_token (64 hexadecimal digits), mounted at /run/secrets/hayloft. Empty: one is made.
  existingSecret: ""
  # Declared keys and buckets, and more keys of the configuration, as variables:
  #   HAYLOFT_BUCKETS: photos
  #   HAYLOFT_ACCESS_KEY: laptop
  #   HAYLOFT_SECRET_KEY_FILE: /run/secrets/hayloft/secret_key
  environment: {}
  resources:
    requests: { cpu: 200m, memory: 512Mi }

# A Deployment of gateways, for a pool or a shared secret.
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
# Empty: one is made at the first installation and kept.
existingSecret: ""
