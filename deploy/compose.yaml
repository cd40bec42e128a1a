# Three Holdfast nodes on one machine, for development. See docs/how-to/containers.md.
#
#   docker compose -f deploy/compose.yaml up --wait
#   holdfast put greeting hello
#
# The nodes do not use TLS, so their ports are published on loopback only. These are the ports of a
# local cluster, at which the CLI looks by default.
name: holdfast

x-node: &node
  image: ${HOLDFAST_IMAGE:-holdfast:0.4.0}
  restart: unless-stopped
  stop_grace_period: 20s
  # A node sizes its caches from this limit.
  mem_limit: 2g
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, /usr/bin/holdfastd, --probe]
    interval: 2s
    timeout: 5s
    retries: 5
    # A node is not ready until it has copied its data. Its first success ends this period.
    start_period: 24h

# The settings are variables instead of flags, so that the health check sees them too.
x-settings: &settings
  HOLDFAST_LISTEN__INSECURE: "true"
  HOLDFAST_CLUSTER__FOUNDERS: holdfast-1:7411,holdfast-2:7411,holdfast-3:7411
  # For the CLI under `docker compose exec`.
  HOLDFAST_ENDPOINTS: holdfast-1:7401,holdfast-2:7401,holdfast-3:7401

services:
  holdfast-1:
    <<: *node
    environment:
      <<: *settings
      HOLDFAST_ADVERTISE__CLIENT: holdfast-1:7401
      HOLDFAST_ADVERTISE__PEER: holdfast-1:7411
      HOLDFAST_ADVERTISE__HTTP: holdfast-1:7421
    ports: ["127.0.0.1:7401:7401", "127.0.0.1:7421:7421"]
    volumes: ["data-1:/data"]

  holdfast-2:
    <<: *node
    environment:
      <<: *settings
      HOLDFAST_ADVERTISE__CLIENT: holdfast-2:7401
      HOLDFAST_ADVERTISE__PEER: holdfast-2:7411
      HOLDFAST_ADVERTISE__HTTP: holdfast-2:7421
    ports: ["127.0.0.1:7402:7401", "127.0.0.1:7422:7421"]
    volumes: ["data-2:/data"]

  holdfast-3:
    <<: *node
    environment:
      <<: *settings
      HOLDFAST_ADVERTISE__CLIENT: holdfast-3:7401
      HOLDFAST_ADVERTISE__PEER: holdfast-3:7411
      HOLDFAST_ADVERTISE__HTTP: holdfast-3:7421
    ports: ["127.0.0.1:7403:7401", "127.0.0.1:7423:7421"]
    volumes: ["data-3:/data"]

volumes:
  data-1:
  data-2:
  data-3:
