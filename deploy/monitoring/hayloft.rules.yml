# Alerts of Hayloft for Prometheus. What each means and what to do: deploy/docs/monitoring.md
groups:
  - name: hayloft
    rules:
      - alert: HayloftUnavailable
        expr: "min(cluster_available) == 0"
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Some data has no quorum"
          description: "Requests for that data fail. Run `hayloft status` to see which nodes are down."
      - alert: HayloftNodeDown
        expr: "max by (id, role_zone) (cluster_layout_node_connected) == 0"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Storage node {{ $labels.id }} in {{ $labels.role_zone }} is down"
          description: "Its data has one fewer copy available. `hayloft status` shows the last dial error."
      - alert: HayloftCopiesMissing
        expr: "min(cluster_partitions_all_ok) < max(cluster_partitions)"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Some data has been under-replicated for an hour"
          description: "One more failure may make it unavailable."
      - alert: HayloftDegraded
        expr: "min(cluster_healthy) == 0"
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has been degraded for 30 minutes"
          description: "Run `hayloft status` for the cause and the remedy."
      - alert: HayloftNeedsAttention
        expr: "max(hayloft_cluster_needs_attention) == 1 and min(cluster_healthy) == 1"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "All nodes are serving, but a warning needs attention"
          description: "Run `hayloft status` for the cause and the remedy."
      - alert: HayloftDiskSetAside
        expr: "hayloft_disk_healthy == 0"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.path }} of {{ $labels.instance }} is offline or not accepting writes"
          description: "Its data is being re-replicated from other nodes."
      - alert: HayloftDiskErrors
        expr: "delta(hayloft_disk_errors[1d]) > 0"
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.path }} of {{ $labels.instance }} has new errors"
          description: "Check its cable and its SMART values. If the count keeps rising, replace it."
      - alert: HayloftDiskNearlyFull
        expr: "hayloft_disk_avail_bytes / hayloft_disk_total_bytes < 0.05"
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.path }} of {{ $labels.instance }} is nearly full"
          description: "Uploads fail when the disks are full."
      - alert: HayloftMetadataDiskNearlyFull
        expr: "hayloft_local_disk_avail{volume=\"metadata\"} / hayloft_local_disk_total{volume=\"metadata\"} < 0.05"
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The metadata disk of {{ $labels.instance }} is nearly full"
          description: "The node cannot accept writes once this disk is full."
      - alert: HayloftFullSoon
        expr: "hayloft_space_full_in_seconds > 0"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will be full in about {{ $value | humanizeDuration }}"
          description: "`hayloft status` shows the cause and the remedies."
      - alert: HayloftRot
        expr: "increase(block_corruption_counter[1d]) > 0"
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt blocks"
          description: "They are repaired from other nodes. The disk may be failing."
      - alert: HayloftBlocksInTrouble
        expr: "block_resync_errored_blocks > 0"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has blocks with resync errors"
          description: "There may be no intact copy on any node. Run `hayloft block errors`."
      - alert: HayloftErrors
        expr: "sum(rate(api_s3_error_counter{status_code=~\"5..\"}[5m])) / sum(rate(api_s3_request_counter[5m])) > 0.01"
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of S3 requests are failing"
          description: "Clients retry these requests and see higher latency."
      - alert: HayloftCertificateEnds
        expr: "hayloft_certificate_end_seconds - time() < 14 * 86400"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires within two weeks"
          description: "Clients cannot connect once it has expired. Renew it."
      - alert: HayloftGone
        expr: "up{job=~\"hayloft.*\"} == 0"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "The process or its machine is down."
      - alert: HayloftRowsRejected
        expr: "sum by (id) (increase(hayloft_rejected_rows_total[1h])) > 0"
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "Storage node {{ $labels.id }} has sent rows that failed authentication"
          description: "They are damaged, forged, or restored from an old snapshot. Run `hayloft encryption` on each gateway."
      - alert: HayloftEncryptionUnfinished
        expr: "min(hayloft_encryption_oldest_generation) < max(hayloft_encryption_generation)"
        for: 3d
        labels: {severity: warning}
        annotations:
          summary: "The conversion to encryption or a key rotation has been running for three days"
          description: "Plaintext or old keys are still accepted. `hayloft encryption` shows the progress."
      - alert: HayloftNoSpare
        expr: "max(hayloft_cluster_partitions_without_spare) > 0"
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "Coded or two-copy data has had no spare for an hour"
          description: "Another failure could lose data. Bring back or replace the node that `hayloft status` names."
      - alert: HayloftSpoolNearlyFull
        expr: "max(hayloft_witness_spool_used_bytes) > 0.8 * max(hayloft_witness_spool_limit_bytes)"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The witness's spool is more than 80% full"
          description: "Once it is full, uploads fail while a zone is down. Bring the zone back, or enlarge the spool."
      - alert: HayloftMirrorStale
        expr: "hayloft_recovery_mirror_failing_disks > 0 or hayloft_recovery_mirror_lag_seconds > 300"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The metadata mirror of {{ $labels.instance }} is not up to date"
          description: "A recovery from its data disks could lack recent changes. `hayloft status` shows the cause."
      - alert: HayloftMassDeletion
        expr: "(hayloft_recovery_recently_retained_bytes - hayloft_recovery_regular_churn_bytes or hayloft_recovery_recently_retained_bytes) >= clamp_min(hayloft_block_live_bytes / 3, 100000000)"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A quarter or more of the data on {{ $labels.instance }} was deleted, overwritten or moved"
          description: "If this is unexpected, restore it with `hayloft bucket restore BUCKET` before the recovery points expire."
