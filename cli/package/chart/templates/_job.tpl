{{/* The pod template of a Job that runs files/SCRIPT.sh. Takes a list of the root context and SCRIPT. */}}
{{- define "dcache.job" -}}
{{- $script := last . }}
{{- with first . }}
{{- $name := include "dcache.name" . }}
{{- $users := and (eq $script "apply") .Values.users }}
{{- /* The drain hook runs before the release's resources are created or updated. */}}
{{- $isEarly := eq $script "drain" -}}
metadata:
  labels: {app: {{ $name }}-{{ $script }}}
spec:
  restartPolicy: Never
  {{- include "dcache.pod" . | nindent 2 }}
  containers:
    - name: {{ $script }}
      {{- include "dcache.container" . | nindent 6 }}
      command:
        - bash
        - -c
        - |
          {{- .Files.Get (printf "files/%s.sh" $script) | trim | nindent 10 }}
      env:
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        # `cluster init` saves a context.
        - {name: HOME, value: /tmp}
        - {name: NAME, value: {{ $name }}}
        - {name: DOMAIN, value: {{ include "dcache.domain" . }}}
        {{- if eq $script "init" }}
        - {name: DCACHE_ENDPOINTS, value: '$(NAME)-0.$(DOMAIN):7401'}
        {{- else }}
        - {name: DCACHE_ENDPOINTS, value: '$(NAME)-0.$(DOMAIN):7401,$(NAME)-1.$(DOMAIN):7401,$(NAME)-2.$(DOMAIN):7401'}
        - {name: REPLICAS, value: {{ quote .Values.replicas }}}
        - {name: REPLICAS_PER_PARTITION, value: {{ quote .Values.cluster.replicasPerPartition }}}
        {{- end }}
        {{- if .Values.auth.enabled }}
        - {name: DCACHE_USER, value: default}
        - {name: DCACHE_PASSWORD_FILE, value: /etc/dcache/password/password}
        {{- end }}
        {{- if .Values.tls.existingSecret }}
        - {name: DCACHE_CACERT, value: /etc/dcache/tls/ca.crt}
        {{- end }}
      resources:
        {{- toYaml .Values.jobs.resources | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: config, mountPath: /etc/dcache/config, readOnly: true}
        {{- if .Values.auth.enabled }}
        - {name: password, mountPath: /etc/dcache/password, readOnly: true}
        {{- end }}
        {{- if .Values.tls.existingSecret }}
        - {name: tls, mountPath: /etc/dcache/tls, readOnly: true}
        {{- end }}
        {{- if $users }}
        - {name: users, mountPath: /etc/dcache/users, readOnly: true}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {sizeLimit: 1Mi}}
    - {name: config, configMap: {name: {{ $name }}, optional: {{ $isEarly }}}}
    {{- if .Values.auth.enabled }}
    - name: password
      secret:
        secretName: {{ include "dcache.passwordSecret" . | quote }}
        items: [{key: {{ quote .Values.auth.key }}, path: password}]
        optional: {{ $isEarly }}
    {{- end }}
    {{- with .Values.tls.existingSecret }}
    - {name: tls, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}], optional: {{ $isEarly }}}}
    {{- end }}
    {{- with $users }}
    - name: users
      projected:
        sources:
          {{- range $user, $fields := . }}
          - secret:
              name: {{ quote $fields.existingSecret }}
              items: [{key: {{ $fields.key | default "password" | quote }}, path: {{ quote $user }}}]
          {{- end }}
    {{- end }}
{{- end }}
{{- end }}
