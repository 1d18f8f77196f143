# Configuration of this node. Commented-out lines show the default or an example.
#
#   validate   dcache node start --file /etc/dcache/node.yaml --check
#   apply      systemctl restart dcache        (for certificates only: systemctl reload dcache)
#   read more  man dcache-install, man dcache-production
apiVersion: dcache/v1
kind: Node

# --- Identity

# Node name, unique in the cluster. Defaults to the host name.
#name: cache-a1

# Zone or rack. A partition's primary and replicas are placed in different zones where possible.
#zone: a

# Share of the partitions relative to other nodes, 1 to 10000.
#weight: 100

# --- Resources

# Memory limit, as a size or as a percentage of the machine (or of the unit's MemoryMax, if set). Resident memory can exceed the
# limit by 15 % plus 28 MiB, plus replies that clients have not read yet.
memory: 40%

# Number of worker threads. Defaults to one per core.
#workers: 4

# --- Network
#
# By default the node serves only this machine. Remote clients and operators are accepted once a password is set
# (dcache user passwd default), and remote nodes once peer connections are encrypted (man dcache-production).

# Host to listen on, for every port below that has no host of its own. 0.0.0.0 also needs `announce`.
#bind: 127.0.0.1

# Host name or address to advertise to clients and nodes, if it differs from the listen address. Do not include a port.
#announce: cache-a1.internal

# Gateway port, for any Redis client. Change it if a Redis server on this machine already uses it.
#gateway: 127.0.0.1:6379

# Cluster port, for cluster-aware Redis clients.
#listen: 127.0.0.1:7400

# Control API port, for the CLI, the dashboard, Prometheus (/metrics) and probes (/readyz, /healthz).
#control: 127.0.0.1:7401

# Peer port, for other nodes.
#peers: 127.0.0.1:7402

# Port for memcached's text and binary protocols. Disabled by default.
#memcached: 127.0.0.1:11211

# Port for Redis Sentinel clients, and the file with its password if it needs one. Disabled by default.
#sentinel: 127.0.0.1:26379
#sentinel-password-file: /etc/dcache/password

# Unix sockets for Redis and memcached clients, and their permissions. Disabled by default.
#socket: /run/dcache/redis.sock
#memcached-socket: /run/dcache/memcached.sock
#socket-mode: 660

# --- Cluster

# Peer addresses of other nodes. A new node joins their cluster, and a node whose address has changed uses them to reconnect.
# Omit this on the nodes that you pass to `dcache cluster init`.
#join: [cache-a2.internal:7402, cache-a3.internal:7402]

# File with the secret that lets nodes form and join a cluster. Give every machine a copy of the same file, which only the
# node's user can read. To create one: openssl rand -hex 32
#cluster-secret-file: /etc/dcache/cluster.secret

# File with the output of `dcache cluster token create`. Needed once, to join a cluster without its secret.
#token-file: /etc/dcache/join.token

# Serve remote clients and operators without a login while no password is set. Use only on a trusted network.
#allow-anonymous: false

# Like allow-anonymous, and also let any node form or join a cluster, with unencrypted peer connections.
#insecure: false

# File with the password of the user `default`, on one line. Applied whenever it has changed since the last start.
#password-file: /etc/dcache/password

# --- Storage and logs

# Directory for the node's identity, the cluster metadata and persisted keys. If you change it, add it to ReadWritePaths= with
# systemctl edit dcache
data-dir: /var/lib/dcache

# Time limit for writing keys to disk at shutdown; 0 writes none. By default, there is no limit.
#persist-timeout: 10m

# Key for encryption at rest: file:PATH, env:NAME or command:LINE. To rotate it, list the new key first and the old key second.
#persist-key: file:/etc/dcache/disk.key

# Log format: text or json. Read the log with journalctl -u dcache
log-format: text

# Audit log destination: file (audit.log in the data directory), stderr (the journal) or off.
#audit: file

# URL of an OpenTelemetry collector that receives metrics and spans over OTLP/HTTP.
#otlp-endpoint: http://127.0.0.1:4318

# Allow the DEBUG command, which lets one client block all others. For test suites only.
#debug-commands: false

# --- TLS for clients and operators (man dcache-security)

#tls:
  # PEM certificate chain (server certificate first) and its private key. Both must be readable by the user dcache.
  #cert: /etc/dcache/node.crt
  #key: /etc/dcache/node.key

  # Host names that all nodes share. The certificate must cover them.
  #names: [cache.internal]

  # CA certificates for verifying clients (mTLS), and whether clients must present a certificate: off, optional or required.
  # With required, every port requires TLS unless its mode is set below.
  #ca: /etc/dcache/clients-ca.crt
  #client-certificates: off

  # TLS mode of all ports: off, optional (TLS and unencrypted) or required. The other fields override it for one port.
  #mode: optional
  #gateway: optional
  #listen: optional
  #control: optional
  #memcached: optional
