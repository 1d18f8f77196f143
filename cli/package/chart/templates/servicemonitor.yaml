{{- $name := include "dcache.name" . }}
{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
{{- $login := dict "existingSecret" (include "dcache.passwordSecret" .) "key" .Values.auth.key }}
{{- if ne $monitor.user "default" }}
  {{- $login = get .Values.users $monitor.user | default dict }}
  {{- if eq ($login.role | default "none") "none" }}
    {{- fail "metrics.serviceMonitor.user must be default, or one of users with the role view" }}
  {{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (dict) $monitor.labels (dict "app" $name) | include "dcache.stringMap" }}
spec:
  selector: {matchLabels: {app: {{ $name }}}}
  endpoints:
    - port: control
      interval: {{ $monitor.interval }}
      # The rules of `dcache metrics alerts` expect these labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: dcache}
        - {action: replace, targetLabel: cluster, replacement: {{ .Release.Namespace }}/{{ $name }}}
      {{- with .Values.tls.existingSecret }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
      {{- end }}
      {{- if .Values.auth.enabled }}
      basicAuth:
        username: {name: {{ $name }}-metrics, key: username}
        password: {name: {{ quote $login.existingSecret }}, key: {{ $login.key | default "password" | quote }}}
---
# A ServiceMonitor can read the user name only from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics
data:
  username: {{ b64enc $monitor.user | quote }}
      {{- end }}
{{- end }}
