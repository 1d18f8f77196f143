# Three nodes on one machine, for development:
#
#   docker compose -f cli/package/compose.yaml up -d
#   docker compose -f cli/package/compose.yaml exec node1 dcache cluster status
#
# Redis clients connect to localhost:6379, 6380 or 6381. There is no password, so ports are published only on loopback.
name: dcache

x-image: &image
  build: {context: ../.., dockerfile: cli/package/Containerfile}
  read_only: true
  cap_drop: [ALL]

x-node: &node
  <<: *image
  restart: unless-stopped
  stop_grace_period: 15m
  tmpfs: [/tmp]
  environment:
    DCACHE_MEMORY: 256MiB
    DCACHE_ALLOW_ANONYMOUS: 'true'
    # The first node to start generates the secret, and the others read it from the same volume.
    DCACHE_CLUSTER_SECRET_FILE: /var/lib/dcache-shared/cluster.secret
  healthcheck:
    # The image has no HTTP client.
    test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/7401 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 && grep -qx ready <&3']
    interval: 2s
    start_period: 60s

services:
  node1:
    <<: *node
    command: node start --name node1 --announce node1 --join node2:7402 --join node3:7402
    ports: ['127.0.0.1:6379:6379', '127.0.0.1:7401:7401']
    volumes: ['node1:/var/lib/dcache', 'shared:/var/lib/dcache-shared']
  node2:
    <<: *node
    command: node start --name node2 --announce node2 --join node1:7402 --join node3:7402
    ports: ['127.0.0.1:6380:6379', '127.0.0.1:7411:7401']
    volumes: ['node2:/var/lib/dcache', 'shared:/var/lib/dcache-shared']
  node3:
    <<: *node
    command: node start --name node3 --announce node3 --join node1:7402 --join node2:7402
    ports: ['127.0.0.1:6381:6379', '127.0.0.1:7421:7401']
    volumes: ['node3:/var/lib/dcache', 'shared:/var/lib/dcache-shared']
  # Forms the cluster. Running it again changes nothing.
  init:
    <<: *image
    restart: on-failure
    depends_on: [node1, node2, node3]
    tmpfs: [/tmp]
    environment: {HOME: /tmp}
    entrypoint: [bash, -ec]
    command:
      - |
        echo '{name: dcache, nodes: ["node1:7402", "node2:7402", "node3:7402"]}' > /tmp/cluster.yaml
        dcache --endpoint node1:7401 cluster init --file /tmp/cluster.yaml --yes

volumes:
  shared:
  node1:
  node2:
  node3:
