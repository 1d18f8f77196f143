# Generated from the Helm chart by cli/package/manifest. For a password or TLS, use the chart: dcache help install
#
# A three-node cluster that forms automatically and supports rolling updates without losing keys:
#
#   kubectl create secret generic dcache-cluster-secret --from-literal=secret="$(openssl rand -hex 32)"
#   kubectl apply -f kubernetes.yaml
#   kubectl rollout status statefulset/dcache
#   kubectl exec dcache-0 -- dcache cluster status
#
# Set your image below (see cli/package/Containerfile). Redis clients in the same Kubernetes namespace connect to dcache:6379.
---
# Without a password, every caller is an administrator.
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
  # The initial cluster. Later edits have no effect.
  cluster.yaml: |
    name: dcache
    replicas: 1
    failure-timeout: 1500ms
    auto-rebalance: true
    nodes:
      - dcache-0.dcache-nodes:7402
      - dcache-1.dcache-nodes:7402
      - dcache-2.dcache-nodes:7402
  # The input of `dcache apply`. Only the Helm hook reads it.
  declared.yaml: |
    ---
    apiVersion: dcache/v1
    kind: Settings
    settings: {}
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
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dcache
  labels: {app: dcache}
  annotations: {checksum/pod: "5300c63afdb3459d"}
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
      # Service link variables would start with DCACHE_ and collide with dcache's own.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Preserves the restrictive permissions of a node's files.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # A node exits as soon as it has saved its keys. One that is killed before that loses those without a replica.
      terminationGracePeriodSeconds: 900
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: dcache}}
      containers:
        - name: dcache
          image: "dcache:latest"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DCACHE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # A stable name, independent of the pod's IP address.
            - {name: DCACHE_ANNOUNCE, value: $(DCACHE_NAME).dcache-nodes.$(POD_NAMESPACE).svc}
            # Seed address for joining, and for reconnecting after all pods have new addresses.
            - {name: DCACHE_JOIN, value: 'dcache-nodes:7402'}
            - {name: DCACHE_MEMORY, value: "60%"}
            - {name: DCACHE_CLUSTER_SECRET_FILE, value: /etc/dcache/cluster/secret}
            - {name: DCACHE_ALLOW_ANONYMOUS, value: 'true'}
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
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 2Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/dcache}
            - {name: tmp, mountPath: /tmp}
            - {name: cluster-secret, mountPath: /etc/dcache/cluster, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {sizeLimit: 1Gi}}
        - name: cluster-secret
          secret:
            secretName: "dcache-cluster-secret"
            items: [{key: "secret", path: secret}]
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "4Gi"}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's template is immutable, so its hash is part of the name.
  name: dcache-init-55d3a95b
  labels: {app: dcache-init}
spec:
  template:
    metadata:
      labels: {app: dcache-init}
    spec:
      restartPolicy: Never
      # Service link variables would start with DCACHE_ and collide with dcache's own.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Preserves the restrictive permissions of a node's files.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: "dcache:latest"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - bash
            - -c
            - |
              #!/bin/bash
              # Forms the cluster, unless it exists. The file may list other nodes than it was formed with.
              until dcache cluster status -o yaml | grep -x 'formed: true' || dcache cluster init --file /etc/dcache/config/cluster.yaml --yes; do
                sleep 2
              done
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # `cluster init` saves a context.
            - {name: HOME, value: /tmp}
            - {name: NAME, value: dcache}
            - {name: DOMAIN, value: dcache-nodes.$(POD_NAMESPACE).svc}
            - {name: DCACHE_ENDPOINTS, value: '$(NAME)-0.$(DOMAIN):7401'}
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/dcache/config, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {sizeLimit: 1Mi}}
        - {name: config, configMap: {name: dcache, optional: false}}
