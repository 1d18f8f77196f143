{{- $name := include "dcache.name" . }}
{{- $settings := deepCopy .Values.settings }}
{{- if .Values.sentinel.enabled }}
  {{- $settings = merge $settings (dict "sentinel-names" (join "," .Values.sentinel.names)) }}
{{- end }}
{{- /* Helm reads an unquoted `off` as false, which dcache refuses where it expects `off`. */}}
{{- if eq (get $settings "snapshot-schedule" | toString) "false" }}
  {{- $_ := set $settings "snapshot-schedule" "off" }}
{{- end }}
{{- $documents := list (dict "kind" "Settings" "settings" $settings) }}

{{- $namespaces := deepCopy .Values.namespaces }}
{{- $defaults := dict }}
{{- with toString .Values.persistence.keys }}
  {{- $namespaces = merge $namespaces (dict "default" dict) }}
  {{- $defaults = dict "persist" . }}
{{- end }}
{{- range $namespace, $fields := $namespaces }}
  {{- $document := mergeOverwrite (deepCopy $defaults) $fields (dict "kind" "Namespace" "name" $namespace) }}
  {{- range $field := list "persist" "compress" }}
    {{- if eq (get $document $field | toString) "false" }}
      {{- $_ := set $document $field "off" }}
    {{- end }}
  {{- end }}
  {{- $documents = append $documents $document }}
{{- end }}

{{- /* Nodes read the password only when they start. Declaring it applies a change without a restart. */}}
{{- if .Values.auth.enabled }}
  {{- $documents = append $documents (dict "kind" "User" "name" "default" "rules" "~* &* +@all" "password-file" "/etc/dcache/password/password") }}
{{- end }}
{{- range $user, $fields := .Values.users }}
  {{- $documents = append $documents (merge (omit $fields "existingSecret" "key") (dict "kind" "User" "name" $user "password-file" (print "/etc/dcache/users/" $user))) }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  # The initial cluster. Later edits have no effect.
  cluster.yaml: |
    name: {{ $name }}
    {{- with .Values.cluster.partitions }}
    partitions: {{ . }}
    {{- end }}
    replicas: {{ .Values.cluster.replicasPerPartition }}
    failure-timeout: {{ .Values.cluster.failureTimeout }}
    auto-rebalance: true
    nodes:
      {{- range until (int .Values.replicas) }}
      - {{ $name }}-{{ . }}.{{ $name }}-nodes:7402
      {{- end }}
  # The input of `dcache apply`. Only the Helm hook reads it.
  declared.yaml: |
    {{- range $documents }}
    ---
    apiVersion: dcache/v1
    {{- toYaml . | nindent 4 }}
    {{- end }}
