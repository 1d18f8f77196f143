# A three-node cluster that forms automatically and supports rolling updates without losing keys:
#
#   kubectl apply -f kubernetes.yaml
#   kubectl rollout status statefulset/dcache
#   kubectl exec dcache-0 -- dcache cluster status
#
# Set your image below (see cli/package/Containerfile). Redis clients in the same Kubernetes namespace connect to dcache:6379.
#
#   sed -i 's/#~//' kubernetes.yaml    enables authentication, with the password in the Secret below
#   sed -i 's/#+//' kubernetes.yaml    enables TLS for clients, with the certificate in the Secret `dcache-tls`
#
# The Secret sets the password only when the cluster is first started. In a running cluster, also run dcache user passwd default.
---
# Service for clients and operators. Selects only ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: dcache
  labels: {app: dcache}
spec:
  selector: {app: dcache}
  ports:
    - {name: gateway, port: 6379}
    - {name: cluster, port: 7400}
    - {name: control, port: 7401}
---
# Headless Service that gives each node a stable name, even while it is not ready.
apiVersion: v1
kind: Service
metadata:
  name: dcache-nodes
  labels: {app: dcache}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: dcache}
  ports:
    - {name: peers, port: 7402}
---
# Peer connections are unencrypted until `dcache cluster secure` has run, and without a password every caller is an administrator.
# This policy limits the peer port to the nodes, and the other ports to this Kubernetes namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: dcache
spec:
  podSelector: {matchLabels: {app: dcache}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: dcache}}}]
      ports: [{port: 7402}]
    - from: [{podSelector: {}}]
      ports: [{port: 6379}, {port: 7400}, {port: 7401}]
---
# Allows a Kubernetes drain to evict only one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dcache
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: dcache}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: dcache
data:
  # The initial cluster. Later edits have no effect: see dcache help scaling and dcache namespace set.
  cluster.yaml: |
    name: dcache
    copies: 1
    auto-rebalance: true     # assigns partitions to new nodes after kubectl scale
    nodes: ['dcache-0.dcache-nodes:7402', 'dcache-1.dcache-nodes:7402', 'dcache-2.dcache-nodes:7402']
---
# Password of the user `default`, on one line.
#~apiVersion: v1
#~kind: Secret
#~metadata:
#~  name: dcache-password
#~stringData:
#~  password: change-me
#~---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dcache
  labels: {app: dcache}
spec:
  serviceName: dcache-nodes
  replicas: 3
  # No node is ready before there is a quorum. Updates still replace one pod at a time and wait for it to be ready.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: dcache}}
  template:
    metadata:
      labels: {app: dcache}
    spec:
      # Service link variables would start with DCACHE_ and collide with the node's own.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # 5 s for the preStop hook, 10 s for the switchover and 30 s to persist keys.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Preserves the restrictive permissions of the node's files.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: dcache}}
      containers:
        - name: dcache
          image: dcache:latest
          env:
            - name: DCACHE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # A stable name, independent of the pod's IP address.
            - {name: DCACHE_ANNOUNCE, value: $(DCACHE_NAME).dcache-nodes}
            # Seed address for joining, and for reconnecting after all pods have new addresses.
            - {name: DCACHE_JOIN, value: 'dcache-nodes:7402'}
            # A percentage of the limit below. Resident memory can exceed it by 15 %, plus replies that clients have not read.
            - {name: DCACHE_MEMORY, value: 60%}
            - {name: DCACHE_INSECURE, value: 'true'}
            #~- {name: DCACHE_PASSWORD_FILE, value: /etc/dcache/password/password}
            #+- {name: DCACHE_TLS_CERT, value: /etc/dcache/tls/tls.crt}
            #+- {name: DCACHE_TLS_KEY, value: /etc/dcache/tls/tls.key}
          ports:
            - {name: gateway, containerPort: 6379}
            - {name: cluster, containerPort: 7400}
            - {name: control, containerPort: 7401}
            - {name: peers, containerPort: 7402}
          readinessProbe:
            httpGet: {path: /readyz, port: control}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet: {path: /healthz, port: control}
            initialDelaySeconds: 10
            periodSeconds: 5
            timeoutSeconds: 2
            failureThreshold: 6
          lifecycle:
            # Gives the Service time to route clients to other nodes.
            preStop: {exec: {command: [sleep, '5']}}
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dcache}
            - {name: tmp, mountPath: /tmp}
            #~- {name: password, mountPath: /etc/dcache/password, readOnly: true}
            #+- {name: tls, mountPath: /etc/dcache/tls, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {sizeLimit: 1Gi}}
        #~- {name: password, secret: {secretName: dcache-password}}
        #+- {name: tls, secret: {secretName: dcache-tls}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Allow twice the size of the namespaces with --persist.
        resources: {requests: {storage: 4Gi}}
---
# Forms the cluster once. Running it again changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: dcache-init
  labels: {app: dcache-init}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {app: dcache-init}
    spec:
      restartPolicy: OnFailure
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: dcache:latest
          args: [cluster, init, --file, /etc/dcache/cluster.yaml, --yes]
          env:
            - {name: DCACHE_ENDPOINTS, value: 'dcache-0.dcache-nodes:7401'}
            #~- {name: DCACHE_USER, value: default}
            #~- {name: DCACHE_PASSWORD_FILE, value: /etc/dcache/password}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dcache/cluster.yaml, subPath: cluster.yaml}
            #~- {name: password, mountPath: /etc/dcache/password, subPath: password, readOnly: true}
      volumes:
        - {name: cluster, configMap: {name: dcache}}
        #~- {name: password, secret: {secretName: dcache-password}}
