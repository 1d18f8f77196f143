{{- $name := include "dcache.name" . }}
{{- /* Not a hook: with --wait, Helm runs hooks once the nodes are ready, and they are not ready before this has run. */}}
{{- $init := include "dcache.job" (list . "init") -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's template is immutable, so its hash is part of the name.
  name: {{ $name }}-init-{{ sha256sum $init | trunc 8 }}
  labels: {app: {{ $name }}-init}
spec:
  template:
    {{- $init | nindent 4 }}
{{- range $script, $hooks := dict "drain" "pre-upgrade,pre-rollback" "apply" "post-install,post-upgrade,post-rollback" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $script }}
  labels: {app: {{ $name }}-{{ $script }}}
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  activeDeadlineSeconds: {{ int $.Values.jobs.timeoutSeconds }}
  template:
    {{- include "dcache.job" (list $ $script) | nindent 4 }}
{{- end }}
