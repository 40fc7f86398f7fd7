# Built from deploy/compose/Containerfile and pushed to a registry of yours.
image: hayloft:0.4.0

storage:
  # Each on a machine of its own, which is its zone.
  nodes: 3
  # What each offers for data; its volumes are as large.
  capacity: 100Gi
  metadata: 10Gi
  # Of the volumes; empty: the cluster's default.
  storageClass: ""
  # More keys of the configuration, as variables: HAYLOFT_DATA_PREALLOCATE: always
  environment: {}
  resources:
    requests: { cpu: 100m, memory: 256Mi }

gateway:
  replicas: 2
  # More keys of the configuration, as variables: HAYLOFT_S3_API_ROOT_DOMAIN: .s3.example.org
  environment: {}
  resources:
    requests: { cpu: 100m, memory: 256Mi }

# A secret with the keys rpc_secret and admin_token (64 hexadecimal digits each). Empty: one is made at the first
# installation and kept.
existingSecret: ""
