{{/* The name of the cluster, and the prefix of its resources. */}}
{{- define "dcache.name" -}}
{{ contains "dcache" .Release.Name | ternary .Release.Name (print .Release.Name "-dcache") }}
{{- end }}

{{/* The DNS domain of the pods, for use in an `env` list that defines POD_NAMESPACE. */}}
{{- define "dcache.domain" -}}
{{ include "dcache.name" . }}-nodes.$(POD_NAMESPACE).svc
{{- end }}

{{- define "dcache.passwordSecret" -}}
{{ .Values.auth.existingSecret | default (print (include "dcache.name" .) "-password") }}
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
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The container fields that nodes and Jobs share. */}}
{{- define "dcache.container" -}}
image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
