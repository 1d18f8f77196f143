{{- if not (.Values.clusterSecret).existingSecret }}
{{- $name := include "dcache.clusterSecret" . }}
{{- $key := include "dcache.clusterSecretKey" . }}
{{- $secret := randAlphaNum 48 | b64enc }}
{{- with (lookup "v1" "Secret" .Release.Namespace $name).data }}
  {{- $secret = get . $key | required (printf "the Secret %s has no key %s" $name $key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
data:
  {{ quote $key }}: {{ quote $secret }}
{{- end }}
