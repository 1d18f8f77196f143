{{- $name := include "dcache.name" . }}
{{- range $source, $fields := .Values.sources }}
{{- $document := omit (deepCopy $fields) "existingSecret" "key" "followers" }}
{{- $_ := set $document "name" $source }}
{{- $_ := set $document.postgres "passwordFile" (print "/etc/dcache/postgres/" ($fields.key | default "password")) }}
{{- $labels := dict "app" (print $name "-source") "source" $source }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-source-{{ $source }}
data:
  source.yaml: {{ toJson $document | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-source-{{ $source }}
spec:
  # One follower is active, and the others wait for its slot.
  replicas: {{ $fields.followers | default 2 }}
  selector: {matchLabels: {{ toJson $labels }}}
  template:
    metadata:
      labels: {{ toJson $labels }}
      annotations: {checksum/source: {{ toJson $document | sha256sum | quote }}}
    spec:
      {{- include "dcache.pod" $ | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {{ toJson $labels }}}
      containers:
        - name: follower
          {{- include "dcache.container" $ | nindent 10 }}
          # The namespaces are applied by a hook, which `helm --wait` runs only once this pod is running.
          command:
            - bash
            - -c
            - |
              trap exit TERM
              until dcache source check -f /etc/dcache/source/source.yaml; do sleep 5; done
              exec dcache source run -f /etc/dcache/source/source.yaml
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: NAME, value: {{ $name }}}
            - {name: DOMAIN, value: {{ include "dcache.domain" $ }}}
            - {name: DCACHE_ENDPOINTS, value: '$(NAME)-0.$(DOMAIN):7401,$(NAME)-1.$(DOMAIN):7401,$(NAME)-2.$(DOMAIN):7401'}
            {{- if $.Values.auth.enabled }}
            - {name: DCACHE_USER, value: default}
            - {name: DCACHE_PASSWORD_FILE, value: /etc/dcache/password/password}
            {{- end }}
            {{- if $.Values.tls.existingSecret }}
            - {name: DCACHE_CACERT, value: /etc/dcache/tls/ca.crt}
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          volumeMounts:
            - {name: source, mountPath: /etc/dcache/source, readOnly: true}
            - {name: postgres, mountPath: /etc/dcache/postgres, readOnly: true}
            {{- if $.Values.auth.enabled }}
            - {name: password, mountPath: /etc/dcache/password, readOnly: true}
            {{- end }}
            {{- if $.Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/dcache/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: source, configMap: {name: {{ $name }}-source-{{ $source }}}}
        - {name: postgres, secret: {secretName: {{ quote $fields.existingSecret }}}}
        {{- if $.Values.auth.enabled }}
        - name: password
          secret:
            secretName: {{ include "dcache.passwordSecret" $ | quote }}
            items: [{key: {{ quote $.Values.auth.key }}, path: password}]
        {{- end }}
        {{- with $.Values.tls.existingSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
{{- end }}
