# Prometheus alert rules for Holdfast. They assume that the scrape job is named `holdfast`.
# See docs/how-to/monitor.md for the setup, and docs/reference/metrics.md for the metrics.
# The tests are in tests/alerts.yml.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is unreachable; each range that it hosts has one replica fewer available."

      - alert: HoldfastClusterDown
        # The other critical alerts need at least one node that reports.
        expr: max by (job) (up{job="holdfast"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus cannot reach any node of the cluster."

      - alert: HoldfastRangeWithoutLeader
        # Leaders know best whether they can commit. The other nodes decide only if no leader
        # reports, so a minority that is cut off does not raise this alert. Elections take at most 2 s.
        expr: |
          count by (job, keyspace) (
            (max by (job, keyspace, range) (holdfast_range_available{role="leader"})
             or max by (job, keyspace, range) (holdfast_range_available)) == 0
          )
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} ranges of keyspace {{ $labels.keyspace }} have no leader that can commit; `holdfast cluster status` shows the reason."

      - alert: HoldfastRangeSuspended
        # Allows time for the replacement of a keyspace.
        expr: sum by (job) (holdfast_suspended_ranges) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} ranges are suspended and reject clients; `holdfast cluster status` shows the command that resumes them."

      - alert: HoldfastTransactionBlocked
        expr: max by (job) (holdfast_blocked_transaction_seconds) > 10
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A transaction has blocked its keys for {{ $value }} s; `holdfast cluster status` shows the cause."

      - alert: HoldfastRecoveryUnfinished
        expr: max by (job) (holdfast_unfinished{operation="recovery"}) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A recovery is not finished; if it was interrupted, repeat `holdfast cluster recover`."

      - alert: HoldfastRestoreUnfinished
        expr: max by (job) (holdfast_unfinished{operation="restore"}) == 1
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "A restore is not finished; if it was interrupted, repeat `holdfast restore`."

      - alert: HoldfastNodeNotReady
        # Allows time for a restart.
        expr: holdfast_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but is not ready; its /readyz shows the reason."

      - alert: HoldfastPeerUnreachable
        # Unlike HoldfastNodeDown, this persists when service discovery drops the target.
        expr: count by (job, node) (holdfast_peer_unreachable == 1)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} nodes cannot reach node {{ $labels.node }}; `holdfast cluster status` shows which."

      - alert: HoldfastReplicaFailed
        expr: holdfast_replica_failed == 1
        labels: { severity: critical }
        annotations:
          summary: "Replica {{ $labels.replica }} of range {{ $labels.range }} on {{ $labels.instance }} has failed; `holdfast cluster status` shows the reason."

      - alert: HoldfastBadSector
        # Holdfast replaces the replica, so the alert would otherwise resolve before anyone saw it.
        expr: max_over_time(holdfast_unreadable_replicas[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not read a sector within the last hour; check its disk."

      - alert: HoldfastReplicasDiffer
        # Resolves when a check finds the replicas equal, or the divergent replica is replaced.
        expr: holdfast_divergent_ranges > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} ranges led by {{ $labels.instance }} have replicas that have diverged; `holdfast cluster status` shows the details."

      - alert: HoldfastMembershipStuck
        # Until the change completes, the range needs a majority of both the old and the new voters.
        expr: holdfast_joint_membership_seconds > 10
        labels: { severity: critical }
        annotations:
          summary: "A membership change of a range led by {{ $labels.instance }} has been in progress for {{ $value }} s; `holdfast cluster status` shows the range."

      - alert: HoldfastRangesAtRisk
        # A voter that is down, cut off, hung or far behind does not count. Allows time for a restart.
        expr: sum by (job, loss) (holdfast_ranges_at_risk) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges would not survive the loss of a {{ $labels.loss }}; stop no node, and see `holdfast cluster status`."

      - alert: HoldfastUnderreplicated
        # Allows 5 minutes for an unreachable node to be declared lost, plus time to copy its data.
        expr: sum(holdfast_underreplicated_ranges) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges have less margin than they could have; `holdfast cluster status` shows what they are waiting for."

      - alert: HoldfastMovesWait
        expr: sum(holdfast_moves{state="waiting"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges have been waiting to move replicas for an hour; `holdfast cluster moves` shows the reason."

      - alert: HoldfastSplitsWait
        expr: sum by (job) (holdfast_splits{state="waiting"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges have been waiting to split for an hour; `holdfast cluster status` shows the reason."

      - alert: HoldfastSplitStuck
        # The range's replicas cannot move meanwhile. A series of splits keeps the counter rising.
        expr: |
          sum by (job) (holdfast_splits{state="splitting"}) > 0
          unless sum by (job) (increase(holdfast_finished_splits_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} splits have begun and are not finishing; `holdfast cluster moves` shows the ranges."

      - alert: HoldfastBackupLate
        # All nodes must agree, because one that is cut off has not seen the latest backups.
        expr: min by (job, schedule) (holdfast_backup_late) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The next backup of schedule {{ $labels.schedule }} is overdue; `holdfast cluster status` shows whether a process is running it."

      - alert: HoldfastBackupFailing
        expr: min by (job, schedule) (holdfast_backup_failing) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last backup of schedule {{ $labels.schedule }} failed or is incomplete; `holdfast cluster status` shows the error."

      - alert: HoldfastBackupDamaged
        expr: max by (job, schedule) (holdfast_backup_damaged) == 1
        labels: { severity: warning }
        annotations:
          summary: "Schedule {{ $labels.schedule }} has a damaged backup; `holdfast backup list` shows which ones can be restored."

      - alert: HoldfastBackupUnverified
        # Each backup resets the age. Verifications are recorded from cluster version 6 on.
        expr: >-
          min by (job, schedule) (resets(holdfast_backup_age_seconds[14d])) > 1
          unless min by (job, schedule) (holdfast_backup_verified_age_seconds) < 14 * 86400
          unless on (job) holdfast_cluster_version < 6
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "No backup of schedule {{ $labels.schedule }} from the last 14 days is verified; run `holdfast backup verify`."

      - alert: HoldfastAuditLogIncomplete
        expr: increase(holdfast_audit_lost_records_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has dropped audit records because the disk of its audit log cannot keep up."

      - alert: HoldfastReplicasLeftOver
        expr: holdfast_unrecorded_replicas > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} replicas that the cluster no longer uses; their disk space is not being freed."

      - alert: HoldfastDiskFull
        # Other nodes lead its ranges in the meantime. Its replicas stall when no space is left.
        expr: holdfast_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is low on disk space and rejects writes that add data."

      - alert: HoldfastWritesRefused
        # Allows time to transfer leadership away from a node with a full disk. If no disk is full,
        # a keyspace has reached its quota: see `holdfast keyspace list` and `keyspace show`.
        expr: holdfast_ranges_without_room > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} ranges led by {{ $labels.instance }} reject writes because a disk is full or a quota is reached."

      - alert: HoldfastQuotaFillsUp
        expr: |
          max by (job, keyspace) (holdfast_keyspace_live_bytes / holdfast_keyspace_quota_bytes) > 0.9
          or max by (job, keyspace) (holdfast_keyspace_live_keys / holdfast_keyspace_quota_keys) > 0.9
          or max by (job, keyspace)
            (holdfast_keyspace_quota_retained_used_bytes / holdfast_keyspace_quota_retained_bytes) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} uses {{ $value | humanizePercentage }} of its quota; delete data, compact its history, or raise the quota with `holdfast keyspace alter`."

      - alert: HoldfastDiskFillsUp
        expr: >
          predict_linear(holdfast_disk_available_bytes[6h], 24 * 3600) < 0
          or predict_linear(holdfast_disk_available_inodes[6h], 24 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is predicted to run out of space or inodes within a day."

      - alert: HoldfastJournalFillsUp
        # At 90 %, client writes are refused until space has been reclaimed.
        expr: holdfast_journal_usage_bytes / holdfast_journal_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The journal of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit."

      - alert: HoldfastCertificateEnds
        # No restart is needed: the node reloads changed certificate files automatically.
        expr: holdfast_certificate_left_seconds < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} ({{ $labels.section }}) expires in {{ $value | humanizeDuration }}; issue a new one with `holdfast cert node`."

      - alert: HoldfastCertificateUnusable
        expr: increase(holdfast_certificate_reload_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reload its certificates; its log shows which file is invalid."

      - alert: HoldfastTenantsHidden
        # The alerts on ranges, quotas and certificates cannot fire for series that are withheld.
        expr: max by (job) (holdfast_tenants_hidden) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tenants are not monitored because the scrapes have no valid credentials; give Prometheus a key from `holdfast auth key add`."

      - alert: HoldfastTenantCertificateEnds
        expr: min by (job, keyspace) (holdfast_tenant_certificate_left_seconds) < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "A CA or the server certificate of tenant {{ $labels.keyspace }} expires in {{ $value | humanizeDuration }}; replace it with `holdfast tenant alter`."

      - alert: HoldfastTenantConnectionsRefused
        expr: sum by (job, keyspace) (increase(holdfast_tenant_refused_connections_total[5m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tenant {{ $labels.keyspace }} keeps reaching its connection limit; raise it with `holdfast tenant alter --connections`."

      - alert: HoldfastKeyspaceThrottled
        # Waiting for a rate limit is intended, and does not count.
        expr: max by (job, keyspace, resource) (rate(holdfast_keyspace_wait_seconds_total{keyspace!="",resource!="rate"}[5m])) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} waits for {{ $labels.resource }} {{ $value | humanizePercentage }} of the time; find the busiest keyspace in the console, and limit its rate or add capacity."

      - alert: HoldfastClockSkew
        # The threshold is the default of cluster.max_clock_offset_ms.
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
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its open file limit."

      - alert: HoldfastSlowPoints
        # The thresholds are 10 ms for gets and 50 ms for puts.
        expr: |
          histogram_quantile(0.99, sum by (le, instance, operation) (
            rate(holdfast_request_duration_seconds_bucket{operation=~"get|put"}[5m])
          )) > on (operation) group_left ()
          (label_replace(vector(0.01), "operation", "get", "", "") or
           label_replace(vector(0.05), "operation", "put", "", ""))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of {{ $labels.operation }} on {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      - alert: HoldfastRequestsFail
        # Errors that are caused by invalid requests are not counted.
        expr: |
          sum by (instance) (rate(holdfast_request_errors_total{code=~"Unavailable|Internal|Aborted|DeadlineExceeded|ResourceExhausted"}[5m]))
          / sum by (instance) (rate(holdfast_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} are failing."

      - alert: HoldfastCompactionFallsBehind
        expr: holdfast_compaction_debt_bytes > 8 * 2 ^ 30 and deriv(holdfast_compaction_debt_bytes[30m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The compaction debt of {{ $labels.instance }} is {{ $value | humanize1024 }}B and growing."
