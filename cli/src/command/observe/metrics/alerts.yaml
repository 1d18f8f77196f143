# Alerting rules for a dcache cluster. They expect the job name dcache and a cluster label, as printed by
# dcache metrics scrape.
groups:
  - name: dcache
    rules:
      - alert: DcacheCritical
        expr: max by (cluster, check) (dcache_finding{level="critical"}) > 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "dcache {{ $labels.cluster }}: check {{ $labels.check }} reports a critical problem"
          description: "For details and a fix, run: dcache doctor {{ $labels.check }}"
      - alert: DcacheWarning
        expr: max by (cluster, check) (dcache_finding{level="warning"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: check {{ $labels.check }} reports a warning"
          description: "For details and a fix, run: dcache doctor {{ $labels.check }}"
      - alert: DcacheNodeSilent
        expr: up{job="dcache"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: {{ $labels.instance }} is not responding"
          description: "Check that the process is running, then run: dcache cluster status"
      - alert: DcacheWithoutLeader
        expr: (count by (cluster) (up{job="dcache"}) unless on (cluster) dcache_health) or (absent(dcache_health) unless on () up{job="dcache"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "dcache {{ $labels.cluster }}: the cluster has no Raft leader"
          description: "Failover is impossible without a leader. Run: dcache doctor META-01"
      - alert: DcacheRefusesWrites
        expr: sum by (cluster, namespace) (rate(dcache_refused_writes_total[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: namespace {{ $labels.namespace }} is full and rejects writes"
          description: "Raise its memory limit or let it evict more keys. Run: dcache namespace show {{ $labels.namespace }}"
      - alert: DcacheErrors
        expr: (sum by (cluster, kind) (rate(dcache_errors_total[5m])) > 1) > on (cluster) group_left () 0.01 * sum by (cluster) (rate(dcache_requests_total[5m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: more than 1 % of requests fail with {{ $labels.kind }}"
          description: "To find the commands and clients, run: dcache stats errors"
      - alert: DcacheLostKeys
        # The second term covers keys that were lost during startup, before the first scrape.
        expr: increase(dcache_lost_keys_total[15m]) > 0 or (dcache_lost_keys_total > 0 and ignoring (cause) dcache_uptime_seconds < 900)
        labels:
          severity: critical
        annotations:
          summary: "dcache {{ $labels.cluster }}: {{ $labels.instance }} lost keys, cause {{ $labels.cause }}"
          description: "For details and a fix, run: dcache doctor DATA-01"
      - alert: DcacheLostPartitions
        expr: time() - max by (cluster) (dcache_last_partition_loss_timestamp_seconds > 0) < 900
        labels:
          severity: critical
        annotations:
          summary: "dcache {{ $labels.cluster }}: partitions lost their data and restarted empty"
          description: "For details and a fix, run: dcache doctor DATA-02"
      - alert: DcacheSnapshotOverdue
        expr: max by (cluster) (time() - dcache_snapshot_last_success_timestamp_seconds > 2 * (dcache_snapshot_interval_seconds > 0))
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: no scheduled snapshot has completed for two intervals"
          description: "For the reason, run: dcache doctor SNAP"
      - alert: DcacheSourceBehind
        expr: max by (cluster, source) (dcache_source_lag_seconds > 30 or dcache_source_state{state!="streaming"} == 1)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: source {{ $labels.source }} is not keeping up with its database, so values can be stale"
          description: "For the reason, run: dcache doctor SRC"
      - alert: DcacheJobFailing
        expr: dcache_job_failing > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: background job {{ $labels.task }} keeps failing on {{ $labels.instance }}"
          description: "For the error, run: dcache doctor"
      - alert: DcacheCertificateEnds
        expr: dcache_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "dcache {{ $labels.cluster }}: the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the node's certificate files. It reloads them automatically"
