{{- /* Rules that values.schema.json cannot express. This file renders nothing. */}}
{{- $name := include "dcache.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,48}$" $name) }}
  {{- fail (printf "the name %s must start with a letter and have at most 49 letters, digits and hyphens; choose another release name, or set fullnameOverride" $name) }}
{{- end }}
{{- if not (kindIs "string" (print "name: " $name | fromYaml).name) }}
  {{- fail (printf "YAML does not read the name %s as a string; choose another name" $name) }}
{{- end }}
{{- /* Aliases cannot see each other's values, but they share the map .Release, so each records its name there. */}}
{{- if kindIs "map" .Release }}
  {{- $key := print "dcache/" $name }}
  {{- $owner := get .Release $key | default .Template.BasePath }}
  {{- if ne $owner .Template.BasePath }}
    {{- fail (printf "%s and %s both name their cluster %s; set nameOverride for the one that is not installed yet" (dir $owner) (dir .Template.BasePath) $name) }}
  {{- end }}
  {{- $_ := set .Release $key $owner }}
{{- end }}
{{- if ge (int .Values.cluster.replicasPerPartition) (int .Values.replicas) }}
  {{- fail "cluster.replicasPerPartition must be less than replicas" }}
{{- end }}
{{- if and (not .Values.auth.enabled) (or .Values.auth.existingSecret .Values.users) }}
  {{- fail "auth.existingSecret and users require auth.enabled" }}
{{- end }}
{{- if hasKey .Values.users "default" }}
  {{- fail "the user default is configured by auth, not by users" }}
{{- end }}
{{- if and (hasSuffix "%" (toString .Values.memory)) (not ((.Values.resources).limits).memory) }}
  {{- fail "a percentage in memory requires resources.limits.memory" }}
{{- end }}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace $name).data }}
  {{- $old := get . "cluster.yaml" | fromYaml }}
  {{- $partitions := int $.Values.cluster.partitions }}
  {{- if or (and $partitions (ne (int $old.partitions) $partitions)) (ne (get $old "failure-timeout" | default "1500ms") $.Values.cluster.failureTimeout) }}
    {{- fail "cluster.partitions and cluster.failureTimeout cannot be changed after the install" }}
  {{- end }}
{{- end }}
