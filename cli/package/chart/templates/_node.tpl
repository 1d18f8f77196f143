{{/* The pod template of a node. */}}
{{- define "dcache.node" -}}
{{- $name := include "dcache.name" . -}}
metadata:
  labels: {app: {{ $name }}}
  {{- with .Values.podAnnotations }}
  annotations: {{ include "dcache.stringMap" . }}
  {{- end }}
spec:
  {{- include "dcache.pod" . | nindent 2 }}
  # A node exits as soon as it has saved its keys. One that is killed before that loses those without a replica.
  terminationGracePeriodSeconds: 900
  {{- with .Values.affinity }}
  affinity: {{ toJson . }}
  {{- end }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector: {matchLabels: {app: {{ $name }}}}
    {{- if .Values.zones.enabled }}
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
      labelSelector: {matchLabels: {app: {{ $name }}}}
    {{- end }}
  containers:
    - name: dcache
      {{- include "dcache.container" . | nindent 6 }}
      env:
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: DCACHE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        # A stable name, independent of the pod's IP address.
        - {name: DCACHE_ANNOUNCE, value: $(DCACHE_NAME).{{ include "dcache.domain" . }}}
        # Seed address for joining, and for reconnecting after all pods have new addresses.
        - {name: DCACHE_JOIN, value: '{{ $name }}-nodes:7402'}
        - {name: DCACHE_MEMORY, value: {{ include "dcache.text" .Values.memory | quote }}}
        - {name: DCACHE_CLUSTER_SECRET_FILE, value: /etc/dcache/cluster/secret}
        {{- if .Values.zones.enabled }}
        - {name: DCACHE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
        {{- end }}
        {{- if .Values.auth.enabled }}
        - {name: DCACHE_PASSWORD_FILE, value: /etc/dcache/password/password}
        {{- else }}
        - {name: DCACHE_ALLOW_ANONYMOUS, value: 'true'}
        {{- end }}
        {{- if .Values.tls.existingSecret }}
        - {name: DCACHE_TLS_CERT, value: /etc/dcache/tls/tls.crt}
        - {name: DCACHE_TLS_KEY, value: /etc/dcache/tls/tls.key}
        - {name: DCACHE_TLS_MODE, value: {{ .Values.tls.mode }}}
        - {name: DCACHE_TLS_CONTROL, value: optional}
        {{- end }}
        {{- if .Values.sentinel.enabled }}
        - {name: DCACHE_SENTINEL, value: '0.0.0.0:26379'}
        {{- end }}
        {{- range .Values.extraEnv }}
        {{- $variable := deepCopy . }}
        {{- if not (kindIs "invalid" .value) }}
          {{- $_ := set $variable "value" (include "dcache.text" .value) }}
        {{- end }}
        - {{ toJson $variable }}
        {{- end }}
      ports:
        - {name: gateway, containerPort: 6379}
        - {name: cluster, containerPort: 7400}
        - {name: control, containerPort: 7401}
        - {name: peers, containerPort: 7402}
        {{- if .Values.sentinel.enabled }}
        - {name: sentinel, containerPort: 26379}
        {{- end }}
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
        {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/dcache}
        - {name: tmp, mountPath: /tmp}
        - {name: cluster-secret, mountPath: /etc/dcache/cluster, readOnly: true}
        {{- if .Values.auth.enabled }}
        - {name: password, mountPath: /etc/dcache/password, readOnly: true}
        {{- end }}
        {{- if .Values.tls.existingSecret }}
        - {name: tls, mountPath: /etc/dcache/tls, readOnly: true}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {sizeLimit: 1Gi}}
    - name: cluster-secret
      secret:
        secretName: {{ include "dcache.clusterSecret" . | quote }}
        items: [{key: {{ include "dcache.clusterSecretKey" . | quote }}, path: secret}]
        defaultMode: 0440
    {{- if .Values.auth.enabled }}
    - name: password
      secret:
        secretName: {{ include "dcache.passwordSecret" . | quote }}
        items: [{key: {{ quote .Values.auth.key }}, path: password}]
    {{- end }}
    {{- with .Values.tls.existingSecret }}
    - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
