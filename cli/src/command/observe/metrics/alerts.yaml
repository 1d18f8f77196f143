# Alerting rules for a dcache cluster. They expect the job name dcache, as printed by dcache metrics scrape.
groups:
  - name: dcache
    rules:
      - alert: DcacheCritical
        expr: max by (check) (dcache_finding{level="critical"}) > 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "dcache: check {{ $labels.check }} reports a critical problem"
          description: "For details and a fix, run: dcache doctor {{ $labels.check }}"
      - alert: DcacheWarning
        expr: max by (check) (dcache_finding{level="warning"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "dcache: check {{ $labels.check }} reports a warning"
          description: "For details and a fix, run: dcache doctor {{ $labels.check }}"
      - alert: DcacheNodeSilent
        expr: up{job="dcache"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "dcache: {{ $labels.instance }} is not responding"
          description: "Check that the process is running, then run: dcache cluster status"
      - alert: DcacheWithoutLeader
        expr: absent(dcache_health)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "dcache: the cluster has no Raft leader"
          description: "Failover is impossible without a leader. Run: dcache doctor META-01"
      - alert: DcacheRefusesWrites
        expr: sum by (namespace) (rate(dcache_refused_writes_total[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "dcache: namespace {{ $labels.namespace }} is full and rejects writes"
          description: "Raise its memory limit or enable eviction. Run: dcache namespace show {{ $labels.namespace }}"
      - alert: DcacheErrors
        expr: sum by (kind) (rate(dcache_errors_total[5m])) > 0.01 * scalar(sum(rate(dcache_requests_total[5m]))) and sum by (kind) (rate(dcache_errors_total[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "dcache: more than 1 % of requests fail with {{ $labels.kind }}"
          description: "To find the commands and clients, run: dcache stats errors"
      - alert: DcacheCertificateEnds
        expr: dcache_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "dcache: the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the node's certificate files. It reloads them automatically"
