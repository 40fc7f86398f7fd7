# Three stateless gateways behind HAProxy. Put the pool's secret into a file `.env` beside this one: see README.md of this directory.
name: hayloft-gateways

x-gateway: &gateway
  image: hayloft
  command: [gateway]
  restart: unless-stopped
  read_only: true
  # The image declares a volume, which a gateway does not use.
  tmpfs: [/data]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 40s
  environment:
    HAYLOFT_JOIN_TOKEN: ${HAYLOFT_JOIN_TOKEN:?create it with hayloft invite NAME --gateway --pool}
    # The gateways publish no port, so only HAProxy and this host reach them.
    HAYLOFT_TRUSTED_PROXIES: 10.0.0.0/8,172.16.0.0/12,192.168.0.0/16

services:
  gateway1: *gateway
  gateway2: *gateway
  gateway3: *gateway
  haproxy:
    image: docker.io/library/haproxy:lts
    restart: unless-stopped
    ports:
      - "3900:3900"
    volumes:
      - ./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro
