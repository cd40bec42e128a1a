# Alerts on etcd's metric names, with the customary thresholds but short windows.
groups:
  - name: test
    rules:
      - alert: LostLeader
        expr: etcd_server_has_leader < 1
        for: 5s
      - alert: SlowSyncs
        expr: 0.5 < histogram_quantile(0.99, increase(etcd_disk_wal_fsync_duration_seconds_bucket[6s]))
        for: 8s
      - alert: FailedRequests
        expr: |
          sum by (job, keyspace, node) (increase(grpc_server_handled_total{grpc_code!~"OK|Canceled|InvalidArgument"}[6s]))
          > 0.05 * sum by (job, keyspace, node) (increase(grpc_server_handled_total[6s]))
        for: 8s
      - alert: FullQuota
        expr: etcd_mvcc_db_total_size_in_bytes > 0.95 * etcd_server_quota_backend_bytes
