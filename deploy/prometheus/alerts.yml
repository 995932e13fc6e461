# Prometheus alerting rules for a tracker cluster. docs/guides/monitoring.md is the runbook.
# The rules expect one job named trimaran that scrapes all nodes of the cluster.
groups:
  - name: trimaran
    rules:
      - alert: TrimaranNoQuorum
        expr: (max by (job) (trimaran_raft_quorum) or max by (job) (up{job="trimaran"})) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The tracker cluster has no quorum. Writes and new downloads fail.
      - alert: TrimaranNoFailureTolerance
        expr: >-
          max by (job) (trimaran_failure_tolerance) == 0
          and max by (job) (count by (job, instance) (trimaran_node_reachable)) >= 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The cluster will lose its quorum if one more node fails.
      - alert: TrimaranNodeUnreachable
        expr: min by (job, node) (trimaran_node_reachable) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is unreachable from another node.
      - alert: TrimaranNoMetrics
        expr: up{job="trimaran"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
      - alert: TrimaranNotReady
        expr: trimaran_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} is running but not ready.
      - alert: TrimaranDiskFull
        expr: trimaran_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full. The node rejects writes.
      - alert: TrimaranDiskStalled
        expr: trimaran_disk_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is stalled. The node counts as failed.
      - alert: TrimaranDiskFillsUp
        expr: >-
          predict_linear(trimaran_disk_free_bytes[6h], 2 * 86400) < 0
          and trimaran_disk_free_bytes / trimaran_disk_size_bytes < 0.3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within two days.
      - alert: TrimaranSlowDisk
        expr: >-
          histogram_quantile(0.9, sum by (job, instance, le) (rate(trimaran_log_write_seconds_bucket[10m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 90th percentile of Raft log write latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
      - alert: TrimaranManyElections
        expr: changes(trimaran_raft_term[30m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: The trackers elected a leader {{ $value }} times within 30 minutes.
      - alert: TrimaranClockSkew
        expr: abs(trimaran_clock_ahead_seconds) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the other nodes' clocks by {{ $value | humanizeDuration }}.
      - alert: TrimaranCertificateExpiring
        expr: trimaran_certificate_expiry_timestamp_seconds - time() < 60 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The certificate "{{ $labels.certificate }}" of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
      - alert: TrimaranOperatorCertificateExpiring
        expr: min by (job, operator) (trimaran_operator_expiry_timestamp_seconds) - time() < 60 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The certificate of the operator {{ $labels.operator }} expires in {{ $value | humanizeDuration }}.
      - alert: TrimaranNoSnapshot
        expr: time() - max by (job) (trimaran_snapshot_saved_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: No snapshot of the cluster has been saved for more than two days.
      - alert: TrimaranFileDescriptorsLow
        expr: process_open_fds{job="trimaran"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
      - alert: TrimaranSpaceLow
        expr: trimaran_space_used_bytes / trimaran_space_quota_bytes > 0.4
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its space quota.
      - alert: TrimaranStatesDiffer
        expr: >-
          max by (job) (trimaran_state_digest) != min by (job) (trimaran_state_digest)
          and max by (job) (trimaran_state_digest_revision) == min by (job) (trimaran_state_digest_revision)
          and count by (job) (count by (job, version) (trimaran_build_info)) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The nodes have different state digests. Run trimaran cluster status.
      - alert: TrimaranApplyErrors
        expr: increase(trimaran_apply_errors_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: A command failed with an internal error at {{ $labels.instance }} and was rolled back. See the node's log.
      - alert: TrimaranStateDiverged
        expr: increase(trimaran_state_divergences_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} diverged from the majority and reloaded its state.
      - alert: TrimaranVersionsDiffer
        expr: count by (job) (count by (job, version) (trimaran_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: The nodes have run different versions of Trimaran for a day.
      - alert: TrimaranErrors
        expr: >-
          sum by (job) (rate(trimaran_http_requests_total{status=~"5.."}[10m]))
          / sum by (job) (rate(trimaran_http_requests_total[10m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The trackers return a 5xx status for {{ $value | humanizePercentage }} of requests.
      - alert: TrimaranFilesAtRisk
        expr: min by (job) (trimaran_files_at_risk) > 0
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: In groups with replicas, {{ $value }} files are stored on fewer than two devices.
      - alert: TrimaranReplicaUnhealthy
        expr: min by (job, state) (trimaran_replicas{state=~"stale|full|stopped"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A replica is {{ $labels.state }}.
