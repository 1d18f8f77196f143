# What this node runs with. Each line below is explained; those that begin with '#' show the default, or an example.
#
#   after a change   systemctl restart dcache        (certificates alone: systemctl reload dcache)
#   is it right?     dcache node start --file /etc/dcache/node.yaml --check
#   more             man dcache-install, man dcache.yaml
apiVersion: dcache/v1
kind: Node

# --- Who it is

# Unique in the cluster. The host's name, unless given.
#name: cache-a1

# Zone or rack. Copies of a key go to different zones where they can.
#zone: a

# Share of the keys relative to other nodes, 1 to 10000.
#weight: 100

# --- What it takes of the machine

# Bound of the process, as a size or a share. The share is of the machine, or of the unit's MemoryMax where it has one. Resident
# memory may be 15 % and 28 MiB above it, and what clients have not read yet comes on top.
memory: 40%

# Threads for clients. One a core, unless given.
#workers: 4

# --- Where it listens
#
# 127.0.0.1 serves this machine only. For others give an address of this machine, or 0.0.0.0 together with `announce`. Clients and
# operators of other machines are served once there is a password (dcache user passwd default), other nodes once links are
# encrypted (man dcache-security).

# Any Redis client. A Redis server on this machine may hold the port already.
gateway: 127.0.0.1:6379

# Redis clients that know of clusters.
listen: 127.0.0.1:7400

# The command line, the dashboard, Prometheus (/metrics), probes (/readyz, /healthz).
control: 127.0.0.1:7401

# Other nodes.
peers: 127.0.0.1:7402

# Clients of memcached's text protocol. Closed, unless given.
#memcached: 127.0.0.1:11211

# Name or address that others are told, when it is not the one listened on. Without a port.
#announce: cache-a1.internal

# --- Its cluster

# Peers doors of some other nodes. A new node joins their cluster, and one that has moved finds the others again. Leave it out on
# the nodes that a cluster is formed of.
#join: [cache-a2.internal:7402, cache-a3.internal:7402]

# Has what `dcache cluster token create` printed, for the first start in a cluster with encrypted links.
#token-file: /etc/dcache/join.token

# Lets other machines in without a login, and nodes without encryption: on a network that you trust.
#insecure: false

# Has the password that the user `default` begins with, in one line. Read at the first start.
#password-file: /etc/dcache/password

# --- What it writes

# Who the node is, what the cluster agreed on, keys that go to disk. For another folder, the unit needs a ReadWritePaths= too:
# systemctl edit dcache
data-dir: /var/lib/dcache

# How long writing keys to disk may take at a stop; 0 writes none. Only namespaces with --persist have keys on disk.
#persist-timeout: 30s

# Key that seals them: file:PATH, env:NAME or command:LINE. To change it, list the new one first and the one before it second.
#persist-key: file:/etc/dcache/disk.key

# Lines of the log: text for people (journalctl -u dcache), json for programs.
log-format: text

# Where it is noted who changed what, and who was refused: file (audit.log in the data directory), stderr (the journal) or off.
#audit: file

# Where metrics and spans go by OTLP over HTTP: the URL of an OpenTelemetry collector.
#otlp-endpoint: http://127.0.0.1:4318

# Allows DEBUG, with which one client can hold up all others. For test suites only.
#debug-commands: false

# --- Encrypted connections of clients and operators (man dcache-tls)

#tls:
  # The node's certificate in PEM form, authorities between behind it, and its key. The user dcache must be able to read both.
  #cert: /etc/dcache/node.crt
  #key: /etc/dcache/node.key

  # Names that clients use for every node. The certificate must have them.
  #names: [cache.internal]

  # Authorities of clients' certificates, and whether clients show one: off, optional or required.
  #ca: /etc/dcache/clients-ca.crt
  #client-certificates: off

  # What doors take: off (plain connections only), optional (both) or required (encrypted ones only). Then for single doors.
  #mode: optional
  #gateway: optional
  #listen: optional
  #control: optional
  #memcached: optional
