# One machine of a cluster. Put the variables into a file `.env` beside this one: see README.md of this directory.
services:
  hayloft:
    image: hayloft
    build:
      context: ../..
      dockerfile: deploy/compose/Containerfile
    # The machine's name in a new cluster, unless HAYLOFT_NAME is set.
    hostname: home
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Running requests finish, and then the node closes its metadata engine.
    stop_grace_period: 90s
    # See deploy/sysctl/60-hayloft.conf. The host's setting does not reach a container.
    sysctls:
      net.ipv4.tcp_slow_start_after_idle: 0
    ports:
      - "3900:3900" # S3
      - "3901:3901" # other members
      - "127.0.0.1:3909:3909" # the console
    environment:
      HAYLOFT_NAME: ${HAYLOFT_NAME:-}
      HAYLOFT_SHUTDOWN_GRACE: 30s
      HAYLOFT_ACCESS_KEY: ${HAYLOFT_ACCESS_KEY:-}
      HAYLOFT_SECRET_KEY: ${HAYLOFT_SECRET_KEY:-}
      HAYLOFT_BUCKETS: ${HAYLOFT_BUCKETS:-}
      HAYLOFT_PUBLIC_ADDRESS: ${HAYLOFT_PUBLIC_ADDRESS:-}
      HAYLOFT_PUBLIC_URL: ${HAYLOFT_PUBLIC_URL:-}
      HAYLOFT_JOIN_TOKEN: ${HAYLOFT_JOIN_TOKEN:-}
      HAYLOFT_CAPACITY: ${HAYLOFT_CAPACITY:-}
    volumes:
      - data:/data
    healthcheck:
      test: [CMD, hayloft, health]
      interval: 10s
      timeout: 5s

volumes:
  data:
