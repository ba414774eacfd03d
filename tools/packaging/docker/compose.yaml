# Three nodes and Prometheus on one machine. In this directory:
#
#   docker compose up --build --detach
#   docker compose run --rm cli kv put greeting hello
#
# SETUP has further options of `generation setup` for the first start, and REDIS_PORT publishes node 1's Redis port on loopback.
# In place of a Redis server:
#
#   SETUP='--as-redis --redis-plaintext --load-balancer localhost' REDIS_PORT=6379 docker compose up --build --detach
#   docker compose run --rm url    # prints the URL with its password
name: generation

x-generation: &generation
  image: generation:local
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  depends_on:
    setup: {condition: service_completed_successfully}

x-node: &node
  <<: *generation
  restart: unless-stopped
  # A node of a cache takes up to a minute to move its shards away.
  stop_grace_period: 2m
  ulimits: {nofile: 65536}
  environment:
    # The nodes share a machine.
    GENERATION_CORES: "1"
    GENERATION_PIN: "false"
    GENERATION_HTTP_METRICS_LISTEN: 0.0.0.0:9400
    GENERATION_HTTP_METRICS_TLS: "false"
    # The names by which Prometheus scrapes.
    GENERATION_HTTP_HOSTS: node-1,node-2,node-3

x-admin: &admin
  <<: *generation
  environment: {GENERATION_CONFIG: /etc/generation/client.toml}
  volumes:
    - {type: volume, source: setup, target: /etc/generation, read_only: true, volume: {subpath: admin}}

services:
  # The only service that sees the CA's key.
  setup:
    <<: *generation
    build: {context: ../../.., dockerfile: tools/packaging/docker/Dockerfile}
    depends_on: {}
    entrypoint: [sh, -c]
    command:
      - test -d /etc/generation/ca || generation setup --cluster compose --out /etc/generation --memory 256MiB ${SETUP:-} node-1 node-2 node-3
    volumes: ["setup:/etc/generation"]

  node-1:
    <<: *node
    ports: ["127.0.0.1:${REDIS_PORT:-}:6379"]
    volumes:
      - {type: volume, source: setup, target: /etc/generation, read_only: true, volume: {subpath: node-1}}
      - data-1:/var/lib/generation
  node-2:
    <<: *node
    volumes:
      - {type: volume, source: setup, target: /etc/generation, read_only: true, volume: {subpath: node-2}}
      - data-2:/var/lib/generation
  node-3:
    <<: *node
    volumes:
      - {type: volume, source: setup, target: /etc/generation, read_only: true, volume: {subpath: node-3}}
      - data-3:/var/lib/generation

  init:
    <<: *admin
    command: [cluster, init, --join-seeds, --wait, 2m]

  cli:
    <<: *admin
    profiles: [cli]
    # Its output can have values and new tokens.
    logging: {driver: none}
    command: [status]

  url:
    <<: *generation
    profiles: [cli]
    logging: {driver: none}
    entrypoint: [cat]
    command: [/etc/generation/redis-url]
    volumes:
      - {type: volume, source: setup, target: /etc/generation, read_only: true, volume: {subpath: client}}

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro

volumes: {setup: {}, data-1: {}, data-2: {}, data-3: {}}
