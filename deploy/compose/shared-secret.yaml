# One site of a cluster with a shared secret: a storage node, and a gateway beside it. Leave out the service that a machine does not need.
# Not run in the project's tests: see README.md of this directory.
#
# Host networking, as peers must reach the node under the address that it announces (rpc_public_addr).
services:
  storage:
    image: hayloft
    build: &build
      context: ../..
      dockerfile: deploy/compose/Containerfile
    command: [hayloft-storage, --config, /etc/hayloft/storage.toml]
    network_mode: host
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # It finishes the calls that run, then closes the metadata engine.
    stop_grace_period: 60s
    ulimits: &ulimits
      nofile: 65536
    environment: &environment
      HAYLOFT_BANDWIDTH_FILE: /var/lib/hayloft-bandwidth/bandwidth.toml
      HAYLOFT_HOSTING_FILE: /var/lib/hayloft-bandwidth/hosting.toml
    volumes:
      - ./etc/storage.toml:/etc/hayloft/storage.toml:ro
      - ./etc/rpc_secret:/etc/hayloft/rpc_secret:ro
      - ./data:/var/lib/hayloft
      - ./bandwidth:/var/lib/hayloft-bandwidth
    healthcheck: &healthcheck
      test: [CMD, hayloft, health, --admin-url, "http://127.0.0.1:3905"]
      interval: 30s
      timeout: 5s
  gateway:
    image: hayloft
    build: *build
    command: [hayloft-gateway, --config, /etc/hayloft/gateway.toml]
    network_mode: host
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # It lets the requests that run finish.
    stop_grace_period: 60s
    ulimits: *ulimits
    environment: *environment
    volumes:
      - ./etc:/etc/hayloft:ro
      - ./bandwidth:/var/lib/hayloft-bandwidth
    healthcheck:
      <<: *healthcheck
      test: [CMD, hayloft, health]
