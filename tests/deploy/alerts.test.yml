# Tests of deploy/prometheus/alerts.yml for `promtool test rules`. test_monitoring.py runs them.
rule_files: [../../deploy/prometheus/alerts.yml]
evaluation_interval: 5m
tests:
  - name: Three nodes, of which n3 stops after ten minutes and n2 after an hour
    interval: 5m
    input_series:
      - {series: 'up{job="trimaran",instance="n1"}', values: '1x20'}
      - {series: 'up{job="trimaran",instance="n3"}', values: '1 1 0x20'}
      - {series: 'trimaran_raft_quorum{job="trimaran",instance="n1"}', values: '1x11 0x10'}
      - {series: 'trimaran_failure_tolerance{job="trimaran",instance="n1"}', values: '1 1 0x20'}
      - {series: 'trimaran_node_reachable{job="trimaran",instance="n1",node="n1"}', values: '1x20'}
      - {series: 'trimaran_node_reachable{job="trimaran",instance="n1",node="n2"}', values: '1x11 0x10'}
      - {series: 'trimaran_node_reachable{job="trimaran",instance="n1",node="n3"}', values: '1 1 0x20'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TrimaranNodeUnreachable, exp_alerts: []}
      - {eval_time: 10m, alertname: TrimaranNoFailureTolerance, exp_alerts: []}
      - eval_time: 20m
        alertname: TrimaranNodeUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, node: n3}
            exp_annotations: {summary: Node n3 is unreachable from another node.}
      - eval_time: 20m
        alertname: TrimaranNoMetrics
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n3}
            exp_annotations: {summary: Prometheus cannot scrape n3.}
      - eval_time: 20m
        alertname: TrimaranNoFailureTolerance
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran}
            exp_annotations: {summary: 'The cluster will lose its quorum if one more node fails.'}
      - {eval_time: 55m, alertname: TrimaranNoQuorum, exp_alerts: []}
      - eval_time: 70m
        alertname: TrimaranNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran}
            exp_annotations: {summary: 'The tracker cluster has no quorum. Writes and new downloads fail.'}

  - name: All nodes are offline
    interval: 5m
    input_series:
      - {series: 'up{job="trimaran",instance="n1"}', values: '0x2'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TrimaranNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran}
            exp_annotations: {summary: 'The tracker cluster has no quorum. Writes and new downloads fail.'}

  - name: A cluster of one node never has a spare node, and that is no alert
    interval: 5m
    input_series:
      - {series: 'trimaran_failure_tolerance{job="trimaran",instance="n1"}', values: '0x4'}
      - {series: 'trimaran_node_reachable{job="trimaran",instance="n1",node="n1"}', values: '1x4'}
    alert_rule_test:
      - {eval_time: 15m, alertname: TrimaranNoFailureTolerance, exp_alerts: []}

  - name: A node whose disk is slow and fills up
    interval: 5m
    input_series:
      - {series: 'trimaran_ready{job="trimaran",instance="n1"}', values: '1x90 0x10'}
      - {series: 'trimaran_disk_full{job="trimaran",instance="n1"}', values: '0x90 1x10'}
      - {series: 'trimaran_disk_size_bytes{job="trimaran",instance="n1"}', values: '100000x100'}
      - {series: 'trimaran_disk_free_bytes{job="trimaran",instance="n1"}', values: '10000-100x100'}
      - {series: 'trimaran_log_write_seconds_bucket{job="trimaran",instance="n1",le="0.25"}', values: '0x100'}
      - {series: 'trimaran_log_write_seconds_bucket{job="trimaran",instance="n1",le="0.5"}', values: '0+60x100'}
      - {series: 'trimaran_log_write_seconds_bucket{job="trimaran",instance="n1",le="+Inf"}', values: '0+60x100'}
    alert_rule_test:
      - {eval_time: 7h, alertname: TrimaranDiskFull, exp_alerts: []}
      - eval_time: 7h
        alertname: TrimaranDiskFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The disk of n1 will be full within two days.}
      - eval_time: 7h
        alertname: TrimaranSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The 90th percentile of Raft log write latency on n1 is 475ms.}
      - eval_time: 8h
        alertname: TrimaranDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran, instance: n1}
            exp_annotations: {summary: The disk of n1 is full. The node rejects writes.}
      - eval_time: 8h
        alertname: TrimaranNotReady
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: 'The node at n1 is running but not ready.'}

  - name: A disk that stalls briefly, and then permanently
    interval: 5m
    input_series:
      - {series: 'trimaran_disk_stalled{job="trimaran",instance="n1"}', values: '0 1 0 0 1x10'}
      - {series: 'trimaran_disk_stalled{job="trimaran",instance="n2"}', values: '0x14'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TrimaranDiskStalled, exp_alerts: []}
      - eval_time: 25m
        alertname: TrimaranDiskStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran, instance: n1}
            exp_annotations: {summary: The disk of n1 is stalled. The node counts as failed.}

  - name: Elections, a wrong clock, errors and too many connections
    interval: 5m
    input_series:
      - {series: 'trimaran_raft_term{job="trimaran",instance="n1"}', values: '1 2 3 4 5 6 7 8'}
      - {series: 'trimaran_clock_ahead_seconds{job="trimaran",instance="n1"}', values: '-90x10'}
      - {series: 'trimaran_clock_ahead_seconds{job="trimaran",instance="n2"}', values: '0.1x10'}
      - {series: 'process_open_fds{job="trimaran",instance="n1"}', values: '900x10'}
      - {series: 'process_max_fds{job="trimaran",instance="n1"}', values: '1000x10'}
      - {series: 'trimaran_http_requests_total{job="trimaran",instance="n1",status="200"}', values: '0+90x10'}
      - {series: 'trimaran_http_requests_total{job="trimaran",instance="n1",status="503"}', values: '0+10x10'}
    alert_rule_test:
      - eval_time: 30m
        alertname: TrimaranManyElections
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The trackers elected a leader 6 times within 30 minutes.}
      - eval_time: 30m
        alertname: TrimaranClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The clock of n1 differs from the other nodes' clocks by 1m 30s.}
      - eval_time: 30m
        alertname: TrimaranFileDescriptorsLow
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The node at n1 uses 90% of its file descriptors.}
      - eval_time: 30m
        alertname: TrimaranErrors
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran}
            exp_annotations: {summary: The trackers return a 5xx status for 10% of requests.}

  - name: Certificates that end, an upgrade that is not finished, and no backups (the clock begins at 0)
    interval: 5m
    input_series:
      - {series: 'trimaran_certificate_expiry_timestamp_seconds{job="trimaran",instance="n1",certificate="node"}', values: '5011200x310'}
      - {series: 'trimaran_certificate_expiry_timestamp_seconds{job="trimaran",instance="n1",certificate="ca"}', values: '600000000x310'}
      - {series: 'trimaran_operator_expiry_timestamp_seconds{job="trimaran",instance="n1",operator="ana"}', values: '5011200x310'}
      - {series: 'trimaran_snapshot_saved_timestamp_seconds{job="trimaran",instance="n1"}', values: '-200000x310'}
      - {series: 'trimaran_snapshot_saved_timestamp_seconds{job="trimaran",instance="n2"}', values: '-140000x310'}
      - {series: 'trimaran_build_info{job="trimaran",instance="n1",node="n1",version="0.1.0"}', values: '1x310'}
      - {series: 'trimaran_build_info{job="trimaran",instance="n2",node="n2",version="1.0.0"}', values: '1x310'}
    alert_rule_test:
      - eval_time: 4h
        alertname: TrimaranCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1, certificate: node}
            exp_annotations: {summary: The certificate "node" of n1 expires in 57d 20h 0m 0s.}
      - eval_time: 4h
        alertname: TrimaranOperatorCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, operator: ana}
            exp_annotations: {summary: The certificate of the operator ana expires in 57d 20h 0m 0s.}
      - {eval_time: 4h, alertname: TrimaranVersionsDiffer, exp_alerts: []}
      - eval_time: 25h
        alertname: TrimaranVersionsDiffer
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran}
            exp_annotations: {summary: The nodes have run different versions of Trimaran for a day.}
      - {eval_time: 4h, alertname: TrimaranNoSnapshot, exp_alerts: []}
      - eval_time: 12h
        alertname: TrimaranNoSnapshot
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran}
            exp_annotations: {summary: No snapshot of the cluster has been saved for more than two days.}
  - name: only digests of the same revision are compared
    interval: 1m
    input_series:
      - {series: 'trimaran_state_digest{job="trimaran",instance="n1"}', values: '7x90'}
      - {series: 'trimaran_state_digest{job="trimaran",instance="n2"}', values: '8x90'}
      - {series: 'trimaran_state_digest_revision{job="trimaran",instance="n1"}', values: '50x90'}
      - {series: 'trimaran_state_digest_revision{job="trimaran",instance="n2"}', values: '40x40 50x50'}
      - {series: 'trimaran_build_info{job="trimaran",instance="n1",node="n1",version="1.0.0"}', values: '1x90'}
    alert_rule_test:
      - {eval_time: 30m, alertname: TrimaranStatesDiffer, exp_alerts: []}
      - eval_time: 80m
        alertname: TrimaranStatesDiffer
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran}
            exp_annotations: {summary: The nodes have different state digests. Run trimaran cluster status.}
  - name: one internal error or divergence is enough
    interval: 1m
    input_series:
      - {series: 'trimaran_apply_errors_total{job="trimaran",instance="n1"}', values: '0x10 1x90'}
      - {series: 'trimaran_state_divergences_total{job="trimaran",instance="n1"}', values: '0x10 1x90'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TrimaranApplyErrors, exp_alerts: []}
      - eval_time: 15m
        alertname: TrimaranApplyErrors
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran, instance: n1}
            exp_annotations: {summary: A command failed with an internal error at n1 and was rolled back. See the node's log.}
      - eval_time: 15m
        alertname: TrimaranStateDiverged
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The node at n1 diverged from the majority and reloaded its state.}
      - {eval_time: 90m, alertname: TrimaranApplyErrors, exp_alerts: []}
  - name: a new file may be at risk for a while, and a replica may sleep
    interval: 1m
    input_series:
      - {series: 'trimaran_files_at_risk{job="trimaran",instance="n1"}', values: '1x30 0x30 3x90'}
      - {series: 'trimaran_replicas{job="trimaran",instance="n1",state="offline"}', values: '1x150'}
      - {series: 'trimaran_replicas{job="trimaran",instance="n1",state="stale"}', values: '0x60 1x90'}
    alert_rule_test:
      - {eval_time: 70m, alertname: TrimaranFilesAtRisk, exp_alerts: []}
      - {eval_time: 50m, alertname: TrimaranReplicaUnhealthy, exp_alerts: []}
      - eval_time: 140m
        alertname: TrimaranFilesAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, job: trimaran}
            exp_annotations: {summary: "In groups with replicas, 3 files are stored on fewer than two devices."}
      - eval_time: 140m
        alertname: TrimaranReplicaUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, state: stale}
            exp_annotations: {summary: A replica is stale.}

  - name: the state approaches the space quota
    interval: 1m
    input_series:
      - {series: 'trimaran_space_used_bytes{job="trimaran", instance="n1"}', values: 30 45x10}
      - {series: 'trimaran_space_quota_bytes{job="trimaran", instance="n1"}', values: 100x11}
    alert_rule_test:
      - eval_time: 0m
        alertname: TrimaranSpaceLow
      - eval_time: 10m
        alertname: TrimaranSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, job: trimaran, instance: n1}
            exp_annotations: {summary: The node at n1 uses 45% of its space quota.}
