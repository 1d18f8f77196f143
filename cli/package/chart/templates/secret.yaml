{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- $name := include "dcache.passwordSecret" . }}
{{- $password := randAlphaNum 32 | b64enc }}
{{- with (lookup "v1" "Secret" .Release.Namespace $name).data }}
  {{- $password = get . $.Values.auth.key | required (printf "the Secret %s has no key %s" $name $.Values.auth.key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  # The volumes outlive the release, and a reinstall needs the password that they hold.
  annotations: {helm.sh/resource-policy: keep}
data:
  {{ quote .Values.auth.key }}: {{ quote $password }}
{{- end }}
