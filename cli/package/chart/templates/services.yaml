{{- $name := include "dcache.name" . -}}
# Service for clients and operators. Selects only ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  selector: {app: {{ $name }}}
  {{- if .Values.zones.preferSameZone }}
  trafficDistribution: PreferClose
  {{- end }}
  ports:
    - {name: gateway, port: 6379}
    - {name: cluster, port: 7400}
    - {name: control, port: 7401}
    {{- if .Values.sentinel.enabled }}
    - {name: sentinel, port: 26379}
    {{- end }}
---
# Headless Service that gives each node a stable name, even while it is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {app: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: peers, port: 7402}
