# Alert rules for a dcache cluster. The job of its nodes is called dcache (dcache metrics scrape).
groups:
  - name: dcache
    rules:
      - alert: DcacheCritical
        expr: max by (check) (dcache_finding{level="critical"}) > 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "dcache: {{ $labels.check }} finds something critical"
          description: "See what and what to do: dcache doctor {{ $labels.check }}"
      - alert: DcacheWarning
        expr: max by (check) (dcache_finding{level="warning"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "dcache: {{ $labels.check }} finds something"
          description: "See what and what to do: dcache doctor {{ $labels.check }}"
      - alert: DcacheNodeSilent
        expr: up{job="dcache"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "dcache: {{ $labels.instance }} does not answer"
          description: "Is the process there? dcache cluster status"
      - alert: DcacheWithoutLeader
        expr: absent(dcache_health)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "dcache: no node leads the cluster"
          description: "Without a leader no node takes over from one that is lost: dcache doctor META-01"
      - alert: DcacheRefusesWrites
        expr: sum by (namespace) (rate(dcache_refused_writes_total[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "dcache: namespace {{ $labels.namespace }} has no room for writes"
          description: "Raise its maximum, or let it evict: dcache namespace show {{ $labels.namespace }}"
      - alert: DcacheErrors
        expr: sum by (kind) (rate(dcache_errors_total[5m])) > 0.01 * scalar(sum(rate(dcache_requests_total[5m]))) and sum by (kind) (rate(dcache_errors_total[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "dcache: more than one of 100 requests is answered {{ $labels.kind }}"
          description: "See which commands and clients: dcache stats commands, dcache stats clients"
      - alert: DcacheCertificateEnds
        expr: dcache_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "dcache: the certificate of {{ $labels.instance }} runs out in {{ $value | humanizeDuration }}"
          description: "Renew the files that the node was started with; it reads them again by itself"
