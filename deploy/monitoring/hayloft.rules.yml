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
          description: "Requests for it fail."
      - alert: HayloftNodeDown
        expr: "max by (id, role_zone) (cluster_layout_node_connected) == 0"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Storage node {{ $labels.id }} in {{ $labels.role_zone }} is down"
          description: "Its data has one copy less. `hayloft status` shows the last dial error."
      - alert: HayloftCopiesMissing
        expr: "min(cluster_partitions_all_ok) < max(cluster_partitions)"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Some data has had too few copies for an hour"
          description: "One more failure may make it unavailable."
      - alert: HayloftDegraded
        expr: "min(cluster_healthy) == 0"
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Something has been wrong for half an hour"
          description: "`hayloft status` names it, and says what to do."
      - alert: HayloftDiskSetAside
        expr: "hayloft_disk_healthy == 0"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.path }} of {{ $labels.instance }} takes no writes"
          description: "Its data is being copied anew from the other nodes."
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
          summary: "The disk with the metadata of {{ $labels.instance }} is nearly full"
          description: "The node can write nothing without it."
      - alert: HayloftRot
        expr: "increase(block_corruption_counter[1d]) > 0"
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found rotten blocks"
          description: "They were fetched anew from other nodes; the disk may be dying."
      - alert: HayloftBlocksInTrouble
        expr: "block_resync_errored_blocks > 0"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't fetch some blocks"
          description: "No other node may have a good copy."
      - alert: HayloftErrors
        expr: "sum(rate(api_s3_error_counter{status_code=~\"5..\"}[5m])) / sum(rate(api_s3_request_counter[5m])) > 0.01"
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than one S3 request in a hundred fails"
          description: "Clients repeat them, and see delays."
      - alert: HayloftCertificateEnds
        expr: "hayloft_certificate_end_seconds - time() < 14 * 86400"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends within two weeks"
          description: "Clients refuse it then."
      - alert: HayloftGone
        expr: "up{job=~\"hayloft.*\"} == 0"
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "The process or its machine is down."
