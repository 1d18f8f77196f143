{{/*
The name of the cluster, and the prefix of its resources. It ignores .Chart.Name, which an alias changes: clusters that
were installed under an alias would be renamed and lose their volumes.
*/}}
{{- define "dcache.name" -}}
{{- $suffix := .Values.nameOverride | default "dcache" }}
{{- $name := contains $suffix .Release.Name | ternary .Release.Name (print .Release.Name "-" $suffix) }}
{{- .Values.fullnameOverride | default $name }}
{{- end }}

{{/* A scalar as text. Helm reads a number in a file as a float, which `toString` would print as 1.234567e+06. */}}
{{- define "dcache.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* A map of scalars as JSON with string values, which Kubernetes requires of labels and annotations. */}}
{{- define "dcache.stringMap" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}
  {{- $_ := set $strings $key (include "dcache.text" $value) }}
{{- end }}
{{- toJson $strings }}
{{- end }}

{{/* The DNS domain of the pods, for use in an `env` list that defines POD_NAMESPACE. */}}
{{- define "dcache.domain" -}}
{{ include "dcache.name" . }}-nodes.$(POD_NAMESPACE).svc
{{- end }}

{{- define "dcache.passwordSecret" -}}
{{ .Values.auth.existingSecret | default (print (include "dcache.name" .) "-password") }}
{{- end }}

{{/* `helm upgrade --reuse-values` omits clusterSecret if the installed chart did not have it. */}}
{{- define "dcache.clusterSecret" -}}
{{ (.Values.clusterSecret).existingSecret | default (print (include "dcache.name" .) "-cluster-secret") }}
{{- end }}

{{- define "dcache.clusterSecretKey" -}}
{{ (.Values.clusterSecret).key | default "secret" }}
{{- end }}

{{/* The pod fields that nodes and Jobs share. */}}
{{- define "dcache.pod" -}}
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
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ include "dcache.stringMap" . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The container fields that nodes and Jobs share. */}}
{{- define "dcache.container" -}}
image: {{ print .Values.image.repository ":" (include "dcache.text" .Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
