{{- $name := include "dcache.name" . }}
{{- $pod := include "dcache.node" . }}
{{- $checksum := fromYaml $pod | toJson | sha256sum | trunc 16 }}
{{- /* Kubernetes would restart one node while it deletes another, and both may be voters. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- if and (lt (int $.Values.replicas) (int .spec.replicas)) (ne $checksum (dig "metadata" "annotations" "checksum/pod" "" .)) }}
    {{- fail "this upgrade both lowers replicas and restarts the nodes, which could lose the quorum; make the changes in two upgrades" }}
  {{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
  annotations: {checksum/pod: {{ quote $checksum }}}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # No node is ready before there is a quorum. Updates still replace one pod at a time and wait for it to be ready.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ include "dcache.text" .Values.persistence.size | quote }}}}
