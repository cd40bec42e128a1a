# Alert rules for Prometheus. The job that scrapes the HTTP ports is called `holdfast`.
# docs/reference/metrics.md explains every metric; a test holds the names used here against it.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer; ranges it hosts have one copy less."

      - alert: HoldfastRangeWithoutLeader
        # Longer than any election (2 s): a majority of its members cannot be reached.
        expr: holdfast_ranges_without_leader > 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} hear of no leader: their ranges refuse writes."

      - alert: HoldfastReplicaFailed
        expr: holdfast_replica_failed == 1
        labels: { severity: critical }
        annotations:
          summary: "Replica {{ $labels.replica }} of range {{ $labels.range }} on {{ $labels.instance }} is out of service; `holdfast cluster status` says why."

      - alert: HoldfastReplicasDiffer
        # It ends once the replicas are found equal, or the one that differs is replaced.
        expr: holdfast_divergent_ranges > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} ranges led by {{ $labels.instance }} have replicas with different data; `holdfast cluster status` says where and what happens."

      - alert: HoldfastMembershipStuck
        # Until it ends, the range needs majorities of the old and of the new voters.
        expr: holdfast_joint_membership_seconds > 10
        labels: { severity: critical }
        annotations:
          summary: "A range led by {{ $labels.instance }} has had two sets of voters for {{ $value }} s; `holdfast cluster status` names it."

      - alert: HoldfastUnderreplicated
        # A silent node is replaced after 5 minutes, and then data has to be copied.
        expr: sum(holdfast_underreplicated_ranges) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges have fewer replicas than they should have; `holdfast cluster status` says what they wait for."

      - alert: HoldfastMovesWait
        expr: sum(holdfast_moves{state="waiting"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges have waited for other replicas for an hour; `holdfast cluster moves` says why."

      - alert: HoldfastAuditLogIncomplete
        expr: increase(holdfast_audit_lost_records_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has served calls without a record: the disk of its audit log does not keep up."

      - alert: HoldfastReplicasLeftOver
        expr: holdfast_unrecorded_replicas > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} replicas that the cluster does not want; their space does not come back."

      - alert: HoldfastReplicaLags
        expr: max by (range, replica) (holdfast_replication_lag_entries) > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Replica {{ $labels.replica }} of range {{ $labels.range }} is {{ $value }} entries behind."

      - alert: HoldfastReplicaLagsInBytes
        # A log of large values is long in bytes while it is short in entries.
        expr: max by (range, replica) (holdfast_replication_lag_bytes) > 64 * 2 ^ 20
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Replica {{ $labels.replica }} of range {{ $labels.range }} is {{ $value | humanize1024 }}B behind."

      - alert: HoldfastDiskFull
        # Other nodes lead its ranges meanwhile; its replicas stand still once nothing is free.
        expr: holdfast_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses growth for want of disk space."

      - alert: HoldfastWritesRefused
        # Longer than leaderships take to leave a node with a full disk. Where disks have room, a
        # keyspace has used its quota up: `holdfast keyspace list`, `show`.
        expr: holdfast_ranges_without_room > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} ranges led by {{ $labels.instance }} refuse writes for want of room."

      - alert: HoldfastDiskFillsUp
        expr: predict_linear(holdfast_disk_available_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day."

      - alert: HoldfastJournalFillsUp
        # At 90 % client writes are refused until space is reclaimed.
        expr: holdfast_journal_usage_bytes / holdfast_journal_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The journal of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit."

      - alert: HoldfastCertificateEnds
        # Certificates are replaced without a restart; the node reads changed files by itself.
        expr: holdfast_certificate_left_seconds < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} ({{ $labels.section }}) ends in {{ $value | humanizeDuration }}; `holdfast cert node` makes another."

      - alert: HoldfastCertificateUnusable
        expr: increase(holdfast_certificate_reload_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the changed certificates; its log names the file."

      - alert: HoldfastClockSkew
        # The default of cluster.max_clock_offset_ms.
        expr: abs(holdfast_clock_offset_seconds) > 0.5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The wall clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}; synchronize it with NTP."

      - alert: HoldfastFilesRunOut
        expr: process_open_fds{job="holdfast"} / process_max_fds{job="holdfast"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its file descriptors open."

      - alert: HoldfastSlowPoints
        # The outer limits: 10 ms for gets, 50 ms for puts.
        expr: |
          histogram_quantile(0.99, sum by (le, instance, operation) (
            rate(holdfast_request_duration_seconds_bucket{operation=~"get|put"}[5m])
          )) > on (operation) group_left ()
          (label_replace(vector(0.01), "operation", "get", "", "") or
           label_replace(vector(0.05), "operation", "put", "", ""))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 of {{ $labels.operation }} on {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      - alert: HoldfastRequestsFail
        # Refused input is the client's affair.
        expr: |
          sum by (instance) (rate(holdfast_request_errors_total{code=~"Unavailable|Internal|Aborted|DeadlineExceeded|ResourceExhausted"}[5m]))
          / sum by (instance) (rate(holdfast_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail."

      - alert: HoldfastCompactionFallsBehind
        expr: holdfast_compaction_debt_bytes > 8 * 2 ^ 30 and deriv(holdfast_compaction_debt_bytes[30m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Compaction on {{ $labels.instance }} is {{ $value | humanize1024 }}B behind, and more every minute."
