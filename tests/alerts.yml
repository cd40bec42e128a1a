# Tests of config/alerts.yml, for `promtool test rules`. Each check lists all the alerts that fire
# at one time, with their number, so it also fails if another alert fires.
rule_files:
  - ../config/alerts.yml
evaluation_interval: 10s
tests:
  - name: a healthy cluster raises no alert
    interval: 1m
    input_series:
      - { series: 'up{instance="a",job="holdfast"}', values: 1x70 }
      - { series: 'holdfast_ready{instance="a"}', values: 1x70 }
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="1",role="leader"}', values: 1x70 }
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="1",role="follower"}', values: 1x70 }
      - { series: 'holdfast_underreplicated_ranges{instance="a"}', values: 0x70 }
      - { series: 'holdfast_moves{instance="a",state="waiting"}', values: 0x70 }
      - { series: 'holdfast_splits{instance="a",state="waiting"}', values: 0x70 }
      - { series: 'holdfast_splits{instance="a",state="splitting"}', values: 0x70 }
      - { series: 'holdfast_disk_full{instance="a"}', values: 0x70 }
      - { series: 'holdfast_ranges_without_room{instance="a"}', values: 0x70 }
      - { series: 'holdfast_divergent_ranges{instance="a"}', values: 0x70 }
      - { series: 'holdfast_unreadable_replicas{instance="a"}', values: 0x70 }
      - { series: 'holdfast_unrecorded_replicas{instance="a"}', values: 0x70 }
      - { series: 'holdfast_disk_available_bytes{instance="a"}', values: 1000000x70 }
    promql_expr_test:
      - expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 70m
        exp_samples: []

  - name: an election raises no alert
    interval: 10s
    input_series:
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="1",role="follower"}', values: 1 0 1x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 10s, exp_samples: [] }
      - { expr: *firing, eval_time: 20s, exp_samples: [] }

  - name: a minority that is cut off raises only warnings
    interval: 10s
    input_series:
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="1",role="leader"}', values: 0x20 }
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="1",role="leader"}', values: 1x20 }
      - { series: 'holdfast_range_available{instance="c",keyspace="orders",range="1",role="follower"}', values: 1x20 }
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="2",role="none"}', values: 0x20 }
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="2",role="leader"}', values: 1x20 }
      - { series: 'holdfast_ranges_without_leader{instance="a"}', values: 9x20 }
      - { series: 'holdfast_ready{instance="a"}', values: 0x20 }
      - { series: 'holdfast_peer_unreachable{instance="b",node="1"}', values: 1x20 }
      - { series: 'holdfast_peer_unreachable{instance="c",node="1"}', values: 1x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="HoldfastNodeNotReady"}', value: 1 }
          - { labels: '{alertname="HoldfastPeerUnreachable"}', value: 1 }

  - name: a leader that cannot commit outweighs its followers
    interval: 10s
    input_series:
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="1",role="leader"}', values: 0x10 }
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="1",role="follower"}', values: 1x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="HoldfastRangeWithoutLeader"}', value: 1 }

  - name: a leader that is not scraped raises only a warning
    interval: 10s
    input_series:
      - { series: 'up{instance="a",job="holdfast"}', values: 0x20 }
      - { series: 'up{instance="b",job="holdfast"}', values: 1x20 }
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="1",role="follower"}', values: 1x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 30s, exp_samples: [] }
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="HoldfastNodeDown"}', value: 1 }

  - name: only the ranges that lost their majority are counted
    interval: 10s
    input_series:
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="1",role="follower"}', values: 0x10 }
      - { series: 'holdfast_range_available{instance="b",keyspace="orders",range="1",role="none"}', values: 0x10 }
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="2",role="none"}', values: 0x10 }
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="3",role="leader"}', values: 1x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="HoldfastRangeWithoutLeader"}', value: 1 }
    alert_rule_test:
      - alertname: HoldfastRangeWithoutLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, keyspace: orders }
            exp_annotations:
              summary: "2 ranges of keyspace orders have no leader that can commit; `holdfast cluster status` shows the reason."

  - name: all nodes are down
    interval: 10s
    input_series:
      - { series: 'up{instance="a",job="holdfast"}', values: 0x20 }
      - { series: 'up{instance="b",job="holdfast"}', values: 0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="HoldfastClusterDown"}', value: 1 }
          - { labels: '{alertname="HoldfastNodeDown"}', value: 2 }

  - name: one of three nodes is lost, and is no longer scraped
    interval: 1m
    input_series:
      - { series: 'holdfast_range_available{instance="a",keyspace="orders",range="1",role="leader"}', values: 1x70 }
      - { series: 'holdfast_peer_unreachable{instance="a",node="3"}', values: 1x70 }
      - { series: 'holdfast_underreplicated_ranges{instance="a"}', values: 17x70 }
      - { series: 'holdfast_moves{instance="a",state="waiting"}', values: 0x5 17x64 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="HoldfastPeerUnreachable"}', value: 1 }
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="HoldfastMovesWait"}', value: 1 }
          - { labels: '{alertname="HoldfastPeerUnreachable"}', value: 1 }
          - { labels: '{alertname="HoldfastUnderreplicated"}', value: 1 }

  - name: quotas fill up and are reached
    interval: 1m
    input_series:
      - { series: 'holdfast_keyspace_live_bytes{instance="a",keyspace="orders"}', values: 89x9 95x9 100x9 }
      - { series: 'holdfast_keyspace_quota_bytes{instance="a",keyspace="orders"}', values: 100x30 }
      - { series: 'holdfast_keyspace_live_keys{instance="a",keyspace="users"}', values: 0x9 91x20 }
      - { series: 'holdfast_keyspace_quota_keys{instance="a",keyspace="users"}', values: 100x30 }
      - { series: 'holdfast_ranges_without_room{instance="a"}', values: 0x19 4x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="HoldfastQuotaFillsUp"}', value: 2 }
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="HoldfastQuotaFillsUp"}', value: 2 }
          - { labels: '{alertname="HoldfastWritesRefused"}', value: 1 }

  - name: a disk and a journal fill up
    interval: 1m
    input_series:
      - { series: 'holdfast_disk_available_bytes{instance="a"}', values: 1000000-10000x60 }
      - { series: 'holdfast_disk_full{instance="a"}', values: 0x49 1x10 }
      - { series: 'holdfast_journal_usage_bytes{instance="a"}', values: 80x30 81x30 }
      - { series: 'holdfast_journal_limit_bytes{instance="a"}', values: 100x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="HoldfastDiskFillsUp"}', value: 1 }
          - { labels: '{alertname="HoldfastJournalFillsUp"}', value: 1 }
      - expr: *firing
        eval_time: 55m
        exp_samples:
          - { labels: '{alertname="HoldfastDiskFillsUp"}', value: 1 }
          - { labels: '{alertname="HoldfastDiskFull"}', value: 1 }
          - { labels: '{alertname="HoldfastJournalFillsUp"}', value: 1 }

  - name: replicas fail, diverge or have a bad sector
    interval: 1m
    input_series:
      - { series: 'holdfast_replica_failed{instance="a",range="1",replica="4"}', values: _ 1 stale }
      - { series: 'holdfast_divergent_ranges{instance="a"}', values: 0 1 0x70 }
      - { series: 'holdfast_unreadable_replicas{instance="a"}', values: 0 1 0x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 30s, exp_samples: [] }
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="HoldfastBadSector"}', value: 1 }
          - { labels: '{alertname="HoldfastReplicaFailed"}', value: 1 }
          - { labels: '{alertname="HoldfastReplicasDiffer"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="HoldfastBadSector"}', value: 1 }
      - { expr: *firing, eval_time: 65m, exp_samples: [] }

  - name: moves are stuck or leave replicas behind
    interval: 1m
    input_series:
      - { series: 'holdfast_joint_membership_seconds{instance="a"}', values: 10 70 0x70 }
      - { series: 'holdfast_unrecorded_replicas{instance="a"}', values: 1x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 30s, exp_samples: [] }
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="HoldfastMembershipStuck"}', value: 1 }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="HoldfastReplicasLeftOver"}', value: 1 }

  - name: splits are a problem only if they wait or stop finishing
    interval: 1m
    input_series:
      - { series: 'holdfast_splits{instance="a",state="waiting"}', values: 2x70 }
      - { series: 'holdfast_splits{instance="b",state="splitting"}', values: 1x50 0x19 }
      - { series: 'holdfast_finished_splits_total{instance="a",result="published"}', values: 0+3x30 90x39 }
    promql_expr_test:
      - { expr: *firing, eval_time: 40m, exp_samples: [] }
      - expr: *firing
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="HoldfastSplitStuck"}', value: 1 }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="HoldfastSplitsWait"}', value: 1 }

  - name: a restart raises no alert, but a zone that holds a majority does
    interval: 1m
    input_series:
      - { series: 'holdfast_ranges_at_risk{instance="a",loss="node"}', values: 9x3 0x15 }
      - { series: 'holdfast_ranges_at_risk{instance="a",loss="zone"}', values: 9x3 0x5 4x9 }
      - { series: 'holdfast_ranges_at_risk{instance="b",loss="zone"}', values: 0x9 5x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 3m, exp_samples: [] }
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="HoldfastRangesAtRisk"}', value: 1 }
    alert_rule_test:
      - alertname: HoldfastRangesAtRisk
        eval_time: 18m
        exp_alerts:
          - exp_labels: { severity: warning, loss: zone }
            exp_annotations:
              summary: "9 ranges would not survive the loss of a zone; stop no node, and see `holdfast cluster status`."

  - name: certificates expire or cannot be reloaded
    interval: 1m
    input_series:
      - { series: 'holdfast_certificate_left_seconds{instance="a",section="tls"}', values: 2592300-60x10 }
      - { series: 'holdfast_certificate_reload_failures_total{instance="a"}', values: 0x5 1x5 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="HoldfastCertificateEnds"}', value: 1 }
          - { labels: '{alertname="HoldfastCertificateUnusable"}', value: 1 }

  - name: tenants are hidden from a scrape, or have problems with their connections
    interval: 1m
    input_series:
      - { series: 'holdfast_tenants_hidden{instance="a"}', values: 1 0x4 1x10 }
      - { series: 'holdfast_tenant_certificate_left_seconds{instance="b",keyspace="prod"}', values: 2592300-60x15 }
      - { series: 'holdfast_tenant_refused_connections_total{instance="b",keyspace="prod"}', values: 0x4 0+1x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - { labels: '{alertname="HoldfastTenantsHidden"}', value: 1 }
          - { labels: '{alertname="HoldfastTenantCertificateEnds"}', value: 1 }
          - { labels: '{alertname="HoldfastTenantConnectionsRefused"}', value: 1 }

  - name: a keyspace waits for its rate limit, and later for CPU time
    interval: 1m
    input_series:
      - { series: 'holdfast_keyspace_wait_seconds_total{instance="a",keyspace="prod",resource="rate"}', values: 0+60x50 }
      - { series: 'holdfast_keyspace_wait_seconds_total{instance="a",keyspace="prod",resource="cpu"}', values: 0+20x24 530+50x25 }
    promql_expr_test:
      - { expr: *firing, eval_time: 35m, exp_samples: [] }
      - expr: *firing
        eval_time: 49m
        exp_samples:
          - { labels: '{alertname="HoldfastKeyspaceThrottled"}', value: 1 }

  - name: a host has a wrong clock, few file descriptors and a slow audit log
    interval: 1m
    input_series:
      - { series: 'holdfast_clock_offset_seconds{instance="a"}', values: 0.5x9 -0.6x9 }
      - { series: 'process_open_fds{instance="a",job="holdfast"}', values: 800x9 801x9 }
      - { series: 'process_max_fds{instance="a",job="holdfast"}', values: 1000x20 }
      - { series: 'holdfast_audit_lost_records_total{instance="a"}', values: 0x9 7x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="HoldfastAuditLogIncomplete"}', value: 1 }
          - { labels: '{alertname="HoldfastClockSkew"}', value: 1 }
          - { labels: '{alertname="HoldfastFilesRunOut"}', value: 1 }

  - name: a backup is late only if all nodes report it
    interval: 1m
    input_series:
      - { series: 'holdfast_backup_late{instance="a",schedule="main"}', values: 1x30 }
      - { series: 'holdfast_backup_late{instance="b",schedule="main"}', values: 0x9 1x10 0x9 }
      - { series: 'holdfast_backup_late{instance="a",schedule="weekly"}', values: 0x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="HoldfastBackupLate"}', value: 1 }
      - { expr: *firing, eval_time: 22m, exp_samples: [] }

  - name: damage is reported at once, and a failed backup unless its retry succeeds
    interval: 1m
    input_series:
      - { series: 'holdfast_backup_failing{instance="a",schedule="main"}', values: 1x2 0x6 1x10 }
      - { series: 'holdfast_backup_damaged{instance="a",schedule="main"}', values: 1x5 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="HoldfastBackupDamaged"}', value: 1 }
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="HoldfastBackupFailing"}', value: 1 }

  - name: only regular backups must be verified
    interval: 4m
    input_series:
      - { series: 'holdfast_backup_age_seconds{instance="a",schedule="once"}', values: 0+240x20 }
      - { series: 'holdfast_backup_age_seconds{instance="a",schedule="never"}', values: 300 60 300 60+240x17 }
      - { series: 'holdfast_backup_age_seconds{instance="a",schedule="main"}', values: 300 60 300 60+240x17 }
      - { series: 'holdfast_backup_verified_age_seconds{instance="a",schedule="main"}', values: 0+240x20 }
      - { series: 'holdfast_backup_age_seconds{job="old",schedule="main"}', values: 300 60 300 60+240x17 }
      - { series: 'holdfast_cluster_version{job="old"}', values: 5x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 75m
        exp_samples:
          - { labels: '{alertname="HoldfastBackupUnverified"}', value: 1 }

  - name: unfinished work raises alerts once it has taken too long
    interval: 1m
    input_series:
      - { series: 'holdfast_suspended_ranges{instance="a"}', values: 3x20 0x400 }
      - { series: 'holdfast_blocked_transaction_seconds{instance="a"}', values: 0+60x20 1x400 }
      - { series: 'holdfast_unfinished{instance="a",operation="recovery"}', values: 1x20 0x400 }
      - { series: 'holdfast_unfinished{instance="a",operation="restore"}', values: 1x420 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="HoldfastRangeSuspended"}', value: 1 }
          - { labels: '{alertname="HoldfastRecoveryUnfinished"}', value: 1 }
          - { labels: '{alertname="HoldfastTransactionBlocked"}', value: 1 }
      - expr: *firing
        eval_time: 362m
        exp_samples:
          - { labels: '{alertname="HoldfastRestoreUnfinished"}', value: 1 }

  - name: 30 ms is slow for a get, but not for a put
    interval: 1m
    input_series:
      - { series: 'holdfast_request_duration_seconds_bucket{instance="a",operation="get",le="0.02"}', values: 0x20 }
      - { series: 'holdfast_request_duration_seconds_bucket{instance="a",operation="get",le="0.03"}', values: 0+100x20 }
      - { series: 'holdfast_request_duration_seconds_bucket{instance="a",operation="get",le="+Inf"}', values: 0+100x20 }
      - { series: 'holdfast_request_duration_seconds_bucket{instance="a",operation="put",le="0.02"}', values: 0x20 }
      - { series: 'holdfast_request_duration_seconds_bucket{instance="a",operation="put",le="0.03"}', values: 0+100x20 }
      - { series: 'holdfast_request_duration_seconds_bucket{instance="a",operation="put",le="+Inf"}', values: 0+100x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="HoldfastSlowPoints"}', value: 1 }

  - name: only errors of the server count as failures
    interval: 1m
    input_series:
      - { series: 'holdfast_request_duration_seconds_count{instance="a"}', values: 0+100x30 }
      - { series: 'holdfast_request_errors_total{instance="a",code="InvalidArgument"}', values: 0+50x30 }
      - { series: 'holdfast_request_errors_total{instance="a",code="Unavailable"}', values: 0x14 0+5x15 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - expr: *firing
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="HoldfastRequestsFail"}', value: 1 }

  - name: compaction debt is a problem only while it grows
    interval: 1m
    input_series:
      - { series: 'holdfast_compaction_debt_bytes{instance="a"}', values: 9000000000+1000000x40 }
      - { series: 'holdfast_compaction_debt_bytes{instance="b"}', values: 9900000000-1000000x40 }
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="HoldfastCompactionFallsBehind"}', value: 1 }
