{{- $name := include "dcache.name" . -}}
# Allows a Kubernetes drain to evict only one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}}}
{{- if .Values.networkPolicy.enabled }}
---
# Without a password, every caller is an administrator.
# This policy limits the peer port to the nodes, and the other ports to this Kubernetes namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector: {matchLabels: {app: {{ $name }}}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: {{ $name }}}}}]
      ports: [{port: 7402}]
    - from: [{podSelector: {}}{{ range .Values.networkPolicy.extraClients }}, {{ toJson . }}{{ end }}]
      ports: [{port: 6379}, {port: 7400}, {port: 7401}{{ if .Values.sentinel.enabled }}, {port: 26379}{{ end }}]
{{- end }}
