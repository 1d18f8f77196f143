# See `dcache help install`. Build the image from cli/package/Containerfile.

# Resources are named RELEASE-dcache. Set these only at the install: a new name is a new, empty cluster.
nameOverride: ''           # replaces `dcache` in the name; each further alias of this chart needs its own
fullnameOverride: ''       # replaces the whole name

image:
  repository: dcache
  tag: ''                  # default: the chart's appVersion. Quote a tag such as '1.0' or '0123456', which YAML would change
  pullPolicy: IfNotPresent
  pullSecrets: []          # such as [{name: registry}]

# Number of nodes. Lowering it drains the last nodes first.
replicas: 3

# Memory for cached data on each node: a size such as 1Gi, or a percentage of the limit below.
# Resident memory can exceed it by 15 %, plus replies that clients have not read.
memory: 60%
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

cluster:
  replicasPerPartition: 1  # besides the primary
  partitions: 0            # 0 suits the number of nodes. Only at the install; `dcache rebalance --partitions` raises it
  failureTimeout: 1500ms   # cannot be changed later

auth:
  enabled: true
  existingSecret: ''       # holds the password of the user `default`; if empty, one is generated and kept
  key: password

# The secret with which nodes form and join the cluster. They then authenticate each other with mTLS.
clusterSecret:
  existingSecret: ''       # holds at least 16 random bytes; if empty, one is generated
  key: secret

tls:
  existingSecret: ''       # holds tls.crt, tls.key and ca.crt; enables TLS
  mode: required           # or optional; the control API port always accepts both, for the probes

# Every node has a volume for its identity and the cluster metadata.
persistence:
  size: 4Gi                # allow twice the size of the persisted keys, or four times with the log
  storageClass: ''
  keys: ''                 # 'off', stop (the default), log, or an interval such as 5m: `persist` of all namespaces

zones:
  enabled: true            # spreads pods by zone, and takes each node's zone from its pod's label
  whenUnsatisfiable: ScheduleAnyway
  preferSameZone: false    # routes clients to a node in their zone; needs Kubernetes 1.31

sentinel:
  enabled: false
  names: [mymaster]

metrics:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
    user: default          # or one of the users below, with the role `view`

networkPolicy:
  enabled: true
  extraClients: []         # NetworkPolicy peers that may connect, besides the pods of this Kubernetes namespace

# These three are applied after every install and upgrade; see `dcache help namespaces`.
namespaces: {}             # such as {sessions: {match: {prefix: 'session:'}, default-ttl: 30m}}
users: {}                  # such as {app: {rules: '~session:* +@read +@write', existingSecret: app, key: password}}
settings: {}               # such as {timeout: 5m}

# Databases to follow; see `dcache help postgres`. Each has the fields of a source's file, and these:
#   existingSecret   holds the database's password, and is mounted at /etc/dcache/postgres
#   key              the password's key in it; default: password
#   followers        default: 2
sources: {}

jobs:
  timeoutSeconds: 1800     # limits each drain and rebalance; give Helm a --timeout to match
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# These two apply to the nodes, the Jobs and the followers.
nodeSelector: {}
tolerations: []

# These apply only to the nodes.
affinity: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
