# Run with `promtool test rules alerts.test.yml`. Each series has one sample a minute.
#
# Most cases compare all firing alerts, so they also fail if another rule fires, or fires for another cluster.
rule_files: [alerts.yml]
tests:
  - name: a healthy cluster is quiet, also through a rolling restart
    interval: 1m
    input_series:
      - {series: 'up{job="triune", instance="a"}', values: 1x30 0 0 1x150}
      - {series: 'up{job="triune", instance="b"}', values: 1x33 0 0 1x147}
      - {series: 'up{job="triune", instance="c"}', values: 1x36 0 0 1x144}
      - {series: 'etcd_network_peer_sent_failures_total{job="triune", instance="a", To="b"}', values: 1x180}
      - {series: 'etcd_network_peer_sent_failures_total{job="triune", instance="a", To="c"}', values: 1x180}
      - {series: 'etcd_server_has_leader{job="triune", instance="a"}', values: 1x30 stale _ 0 1x147}
      - {series: 'triune_groups_leaderless{job="triune", instance="a"}', values: 0x30 stale _ 1 0x147}
      - {series: 'triune_groups_leaderless{job="triune", instance="b"}', values: 0x33 stale _ 1 0x144}
      - {series: 'etcd_server_leader_changes_seen_total{job="triune", instance="c"}', values: 1x30 2x2 3x2 0 1 2 3x141}
      - {series: 'etcd_server_proposals_committed_total{job="triune", instance="a"}', values: 900+1000x180}
      - {series: 'etcd_server_proposals_applied_total{job="triune", instance="b"}', values: 0+1000x180}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="triune", instance="a", le="0.016"}', values: 0+995x180}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="triune", instance="a", le="2.048"}', values: 0+1000x180}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="triune", instance="a", le="+Inf"}', values: 0+1000x180}
      - {series: 'triune_data_groups_leaderless{job="triune", instance="a"}', values: 0x30 stale _ 24 0x147}
      - {series: 'triune_moves_blocked{job="triune", instance="a"}', values: 0x33 2 2 0x145}
      - {series: 'triune_groups_degraded{job="triune", instance="a"}', values: 0x60 8x20 0x100}
      - {series: 'triune_member_condition{job="triune", instance="a"}', values: 0x50 2 1 0x128}
      - {series: 'triune_log_wait_seconds{job="triune", instance="a"}', values: 0x50 3 0x129}
      # Slow growth; a small disk; one large import.
      - {series: 'triune_disk_free_bytes{job="triune", instance="a"}', values: 50e9-1e7x180}
      - {series: 'triune_disk_free_bytes{job="triune", instance="b"}', values: 3e9-1e3x180}
      - {series: 'triune_disk_free_bytes{job="triune", instance="c"}', values: 50e9x70 30e9x110}
      - {series: 'triune_disk_level{job="triune", instance="a"}', values: 0x180}
      - {series: 'triune_disk_quorum_level{job="triune", instance="a"}', values: 0x180}
      - {series: 'triune_alarms{job="triune", instance="a", kind="nospace"}', values: 0x180}
      - {series: 'triune_mq_corrupt_chunks{job="triune", instance="a"}', values: 0x50 1 0x130}
      - {series: 'triune_limit_used{job="triune", instance="a", limit="etcd.calls_max"}', values: 79x50 100 79x130}
      - {series: 'triune_limit_max{job="triune", instance="a", limit="etcd.calls_max"}', values: 100x180}
      - {series: 'triune_limit_used{job="triune", instance="a", limit="cache.tracking_bytes_max"}', values: 100x180}
      - {series: 'triune_limit_max{job="triune", instance="a", limit="cache.tracking_bytes_max"}', values: 100x180}
      - {series: 'triune_source_state{job="triune", instance="a", source="shop", state="running"}', values: 1x50 0 1x130}
      - {series: 'triune_source_state{job="triune", instance="a", source="shop", state="waiting"}', values: 0x50 1 0x130}
      - {series: 'triune_source_oldest_seconds{job="triune", instance="a", source="shop"}', values: 0x50 70 0x130}
      - {series: 'triune_source_rejections{job="triune", instance="a", source="shop"}', values: 0x180}
      - {series: 'triune_clock_skew_seconds{job="triune", instance="a"}', values: -0.2x180}
      - {series: 'triune_tls_reload_failed{job="triune", instance="a"}', values: 0x50 1 0x130}
      - {series: 'triune_oidc_reload_failed{job="triune", instance="a"}', values: 0x50 1 0x130}
      # A second cluster, with a shorter log and one election.
      - {series: 'up{job="crm-triune", instance="d"}', values: 1x180}
      - {series: 'triune_groups_leaderless{job="crm-triune", instance="d"}', values: 0x50 1 0x130}
      - {series: 'etcd_server_proposals_applied_total{job="crm-triune", instance="d"}', values: 7x180}
      - {series: 'etcd_server_proposals_committed_total{job="crm-triune", instance="d"}', values: 7x180}
      # An etcd cluster in trouble.
      - {series: 'up{job="etcd", instance="e"}', values: 0x180}
      - {series: 'etcd_server_has_leader{job="etcd", instance="f"}', values: 0x180}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="f"}', values: 0+5x180}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="f", le="2.048"}', values: 0+9x180}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="f", le="+Inf"}', values: 0+9x180}
    promql_expr_test:
      - {eval_time: 3h, expr: 'count_over_time(ALERTS{alertstate="firing"}[4h])', exp_samples: []}

  - name: a cluster loses its majority, and another loses all members
    interval: 1m
    input_series:
      - {series: 'up{job="triune-1", instance="a"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="triune-1", instance="a"}', values: 1 0x20}
      - {series: 'triune_groups_leaderless{job="triune-1", instance="a"}', values: 0 1x20}
      - {series: 'up{job="triune-2", instance="b"}', values: 1 0x20}
      - {series: 'triune_groups_leaderless{job="triune-2", instance="b"}', values: 0 stale}
      - {series: 'up{job="triune-3", instance="c"}', values: 1x20}
      - {series: 'triune_groups_leaderless{job="triune-3", instance="c"}', values: 0x20}
    promql_expr_test:
      - eval_time: 2m
        expr: &firing count without (alertstate, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneNoLeader", job="triune-1"}'}
          - {value: 1, labels: '{alertname="TriuneNoLeader", job="triune-2"}'}
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneNoLeader", job="triune-1"}'}
          - {value: 1, labels: '{alertname="TriuneNoLeader", job="triune-2"}'}
          - {value: 1, labels: '{alertname="TriuneMemberDown", job="triune-2", instance="b"}'}

  - name: one member is down, and another is not a target
    interval: 1m
    input_series:
      - {series: 'up{job="triune", instance="a"}', values: 1x20}
      - {series: 'up{job="triune", instance="b"}', values: 0x20}
      - {series: 'up{job="triune", instance="c"}', values: 1 stale}
      - {series: 'triune_groups_leaderless{job="triune", instance="a"}', values: 0x20}
      - {series: 'etcd_network_peer_sent_failures_total{job="triune", instance="a", To="b"}', values: 0x20}
      - {series: 'etcd_network_peer_sent_failures_total{job="triune", instance="a", To="c"}', values: 0x20}
    promql_expr_test:
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneMemberDown", job="triune", instance="b"}'}
          - {value: 1, labels: '{alertname="TriuneMemberMissing", job="triune"}'}

  - name: members cannot join, lack the leader of one group, or apply too slowly
    interval: 1m
    input_series:
      - {series: 'triune_groups_leaderless{job="triune", instance="a"}', values: 0x20}
      - {series: 'etcd_server_proposals_committed_total{job="triune", instance="a"}', values: 0+100x20}
      - {series: 'etcd_server_proposals_applied_total{job="triune", instance="a"}', values: 0+100x20}
      - {series: 'etcd_server_has_leader{job="triune", instance="b"}', values: 0x20}
      - {series: 'triune_groups_leaderless{job="triune", instance="c"}', values: 1x20}
      - {series: 'etcd_server_proposals_applied_total{job="triune", instance="d"}', values: 0+50x20}
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneMemberBehind", job="triune", instance="b"}'}
          - {value: 1, labels: '{alertname="TriuneMemberBehind", job="triune", instance="c"}'}
          - {value: 1, labels: '{alertname="TriuneMemberBehind", job="triune", instance="d"}'}

  - name: a slow disk causes elections
    interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="triune", instance="a"}', values: 0+1x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="triune", instance="b"}', values: 0+1x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="triune", instance="a", le="0.512"}', values: 0+90x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="triune", instance="a", le="1.024"}', values: 0+100x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="triune", instance="a", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneFrequentElections", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneDiskSlow", job="triune", instance="a"}'}

  - name: a large disk approaches the space that the queue leaves free, and a small one its end
    interval: 1m
    input_series:
      - {series: 'triune_disk_free_bytes{job="triune", instance="a"}', values: 6e9-3e6x130}
      - {series: 'triune_disk_free_bytes{job="triune", instance="b"}', values: 2e9-3e6x130}
    promql_expr_test:
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneDiskFilling", job="triune", instance="a"}'}
          - {value: 1, labels: '{alertname="TriuneDiskFilling", job="triune", instance="b"}'}

  - name: one disk is full, and then writes are refused at times
    interval: 1m
    input_series:
      - {series: 'triune_disk_level{job="triune", instance="a"}', values: 3x10}
      - {series: 'triune_disk_quorum_level{job="triune", instance="a"}', values: 0x5 1 0 1 0 0}
      - {series: 'triune_disk_quorum_level{job="triune", instance="b"}', values: 0x5 1 0 1 0 0}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneDiskLow", job="triune", instance="a"}'}
      - eval_time: 9m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneDiskLow", job="triune", instance="a"}'}
          - {value: 1, labels: '{alertname="TriuneDisksFull", job="triune"}'}

  - name: purges keep failing on one member, and another has just returned
    interval: 1m
    input_series:
      - {series: 'triune_disk_purge_overdue_seconds{job="triune", instance="a"}', values: 22000+60x70}
      - {series: 'triune_disk_purge_overdue_seconds{job="triune", instance="b"}', values: 90000x10 0x60}
    promql_expr_test:
      - eval_time: 65m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriunePurgeOverdue", job="triune", instance="a"}'}

  - name: one member is short of memory at times
    interval: 1m
    input_series:
      - {series: 'triune_memory_pressure{job="triune", instance="a"}', values: 0x5 1 0 1 0 0}
      - {series: 'triune_memory_pressure{job="triune", instance="b"}', values: 0x10}
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneMemoryPressure", job="triune", instance="a"}'}

  - name: the key-value store nears its quota, and reaches it
    interval: 1m
    input_series:
      - {series: 'triune_limit_used{job="triune", instance="a", limit="etcd.quota"}', values: 81+2x10}
      - {series: 'triune_limit_used{job="triune", instance="b", limit="etcd.quota"}', values: 81+2x10}
      - {series: 'triune_limit_max{job="triune", instance="a", limit="etcd.quota"}', values: 100x10}
      - {series: 'triune_limit_max{job="triune", instance="b", limit="etcd.quota"}', values: 100x10}
      - {series: 'triune_alarms{job="triune", instance="a", kind="nospace"}', values: 0x9 1}
      - {series: 'triune_alarms{job="triune", instance="b", kind="nospace"}', values: 0x9 1}
    alert_rule_test:
      - eval_time: 5m
        alertname: TriuneLimitNear
        exp_alerts:
          - exp_labels: {job: triune, limit: etcd.quota, severity: warning}
            exp_annotations:
              summary: triune uses 91% of the limit etcd.quota.
              runbook: docs/operating/monitoring.md#triunelimitnear
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneLimitNear", job="triune", limit="etcd.quota"}'}
          - {value: 1, labels: '{alertname="TriuneAlarm", job="triune", kind="nospace"}'}

  - name: the alerts of sources continue when the leader changes
    interval: 1m
    input_series:
      - {series: 'triune_source_state{job="triune", instance="a", source="shop", state="running"}', values: 0x2 stale}
      - {series: 'triune_source_state{job="triune", instance="b", source="shop", state="running"}', values: _ _ _ 0x10}
      - {series: 'triune_source_state{job="triune", instance="a", source="crm", state="running"}', values: 1x10}
      - {series: 'triune_source_oldest_seconds{job="triune", instance="a", source="crm"}', values: 90x10}
      - {series: 'triune_source_rejections{job="triune", instance="a", source="crm"}', values: 0 2x3 stale}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneSourceStalled", job="triune", source="shop"}'}
          - {value: 1, labels: '{alertname="TriuneSourceStalled", job="triune", source="crm"}'}
          - {value: 1, labels: '{alertname="TriuneSourceRejections", job="triune", source="crm"}'}

  - name: a data group loses two voters, and elsewhere one member is cut off
    interval: 1m
    input_series:
      - {series: 'triune_groups_leaderless{job="triune", instance="a"}', values: 0x30}
      - {series: 'triune_groups_leaderless{job="triune", instance="b"}', values: 1x30}
      - {series: 'triune_data_groups_leaderless{job="triune", instance="a"}', values: 1x30}
      - {series: 'triune_data_groups_leaderless{job="triune", instance="b"}', values: 1x30}
      - {series: 'triune_groups_degraded{job="triune", instance="a"}', values: 3x30}
      - {series: 'triune_moves_blocked{job="triune", instance="a"}', values: 1x30}
      - {series: 'triune_groups_leaderless{job="triune-2", instance="c"}', values: 0x30}
      - {series: 'triune_groups_leaderless{job="triune-2", instance="d"}', values: 9x30}
      - {series: 'triune_data_groups_leaderless{job="triune-2", instance="c"}', values: 0x30}
      - {series: 'triune_data_groups_leaderless{job="triune-2", instance="d"}', values: 24x30}
      - {series: 'triune_moves_blocked{job="triune-2", instance="c"}', values: 0x30}
      - {series: 'triune_moves_blocked{job="triune-2", instance="d"}', values: 2x30}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneDataGroupNoLeader", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneGroupDegraded", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneMoveBlocked", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneMemberBehind", job="triune-2", instance="d"}'}

  - name: one member is slow, and the disk of another hangs
    interval: 1m
    input_series:
      - {series: 'triune_member_condition{job="triune", instance="a"}', values: 2 1 2x8}
      - {series: 'triune_member_condition{job="triune", instance="b"}', values: 0x10}
      - {series: 'triune_log_wait_seconds{job="triune", instance="b"}', values: 0+60x10}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneMemberSlow", job="triune", instance="a"}'}
          - {value: 1, labels: '{alertname="TriuneMemberSlow", job="triune", instance="b"}'}

  - name: members have damaged records, a slow clock and an unusable certificate
    interval: 1m
    input_series:
      - {series: 'triune_mq_corrupt_chunks{job="triune", instance="a"}', values: 1x10}
      - {series: 'triune_clock_skew_seconds{job="triune", instance="b"}', values: -3x10}
      - {series: 'triune_tls_reload_failed{job="triune", instance="c"}', values: 1x10}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneRecordsCorrupt", job="triune", instance="a"}'}
          - {value: 1, labels: '{alertname="TriuneClockSkew", job="triune", instance="b"}'}
          - {value: 1, labels: '{alertname="TriuneCertificateUnusable", job="triune", instance="c"}'}

  - name: one member cannot load the issuer's keys, and another has recovered
    interval: 1m
    input_series:
      - {series: 'triune_oidc_reload_failed{job="triune", instance="a"}', values: 1x10}
      - {series: 'triune_oidc_reload_failed{job="triune", instance="b"}', values: 1x7 0x2}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneIssuerKeysUnavailable", job="triune", instance="a"}'}

  - name: a certificate is about to expire
    interval: 1m
    input_series:
      # Ten days are left of a year; a third of a day; and a year of ten.
      - {series: 'triune_tls_not_before_seconds{job="triune", instance="a", file="cert"}', values: -30672000x10}
      - {series: 'triune_tls_not_after_seconds{job="triune", instance="a", file="cert"}', values: 864000x10}
      - {series: 'triune_tls_not_before_seconds{job="triune", instance="b", file="cert"}', values: -57600x10}
      - {series: 'triune_tls_not_after_seconds{job="triune", instance="b", file="cert"}', values: 28800x10}
      - {series: 'triune_tls_not_before_seconds{job="triune", instance="c", file="cert"}', values: -283824000x10}
      - {series: 'triune_tls_not_after_seconds{job="triune", instance="c", file="cert"}', values: 31536000x10}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneCertificateExpiring", job="triune", instance="a", file="cert"}'}

  - name: one bucket keeps failing and has lost an object, and another has failed once
    interval: 1m
    input_series:
      - {series: 'triune_mq_bucket_errors_total{job="triune", instance="a"}', values: 0+2x20}
      - {series: 'triune_mq_bucket_lost_reads_total{job="triune", instance="b"}', values: 0x17 1x3}
      - {series: 'triune_mq_bucket_errors_total{job="other", instance="c"}', values: 0x5 9x15}
    promql_expr_test:
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneBucketFailing", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneObjectLost", job="triune"}'}

  - name: one archive has stopped, and another has got a gap and lost its standby
    interval: 1m
    input_series:
      - {series: 'triune_archive_age_seconds{job="triune", instance="a"}', values: 0+60x70}
      - {series: 'triune_archive_age_seconds{job="other", instance="b"}', values: 0+60x70}
      - {series: 'triune_archive_age_seconds{job="other", instance="c"}', values: 1x70}
      - {series: 'triune_archive_current{job="triune", instance="a"}', values: 0x70}
      - {series: 'triune_archive_current{job="other", instance="c"}', values: 1x70}
      - {series: 'triune_archive_gaps{job="triune", instance="a"}', values: 2x70}
      - {series: 'triune_archive_gaps{job="other", instance="c"}', values: 0x30 1x40}
      - {series: 'triune_archive_standby_lag_seconds{job="other", instance="c", standby="1", member="b1"}', values: 0+60x70}
      - {series: 'triune_archive_standby_failing{job="other", instance="c", standby="1", member="b1"}', values: 0x70}
      - {series: 'triune_archive_standby_failing{job="other", instance="c", standby="1", member="b2"}', values: 1x70}
    promql_expr_test:
      - eval_time: 70m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneArchiveBehind", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneArchiveNotCurrent", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneArchiveGap", job="other"}'}
          - {value: 1, labels: '{alertname="TriuneStandbyBehind", job="other", standby="1", member="b1"}'}
          - {value: 1, labels: '{alertname="TriuneStandbyFailing", job="other", standby="1", member="b2"}'}

  - name: one cluster has different settings, and another only different memory budgets
    interval: 1m
    input_series:
      - {series: 'triune_setting_info{job="triune", instance="a", setting="--mq-retention", value="365d", derived="false"}', values: 1x70}
      - {series: 'triune_setting_info{job="triune", instance="b", setting="--mq-retention", value="7d", derived="false"}', values: 1x70}
      - {series: 'triune_setting_info{job="other", instance="c", setting="--mq-retention", value="7d", derived="false"}', values: 1x70}
      - {series: 'triune_setting_info{job="other", instance="d", setting="--mq-retention", value="7d", derived="false"}', values: 1x70}
      - {series: 'triune_setting_info{job="other", instance="c", setting="--etcd-quota", value="1GiB", derived="true"}', values: 1x70}
      - {series: 'triune_setting_info{job="other", instance="d", setting="--etcd-quota", value="2GiB", derived="true"}', values: 1x70}
    promql_expr_test:
      - eval_time: 70m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneSettingsDiffer", job="triune"}'}

  - name: a divergence is reported after its repair too
    interval: 1m
    input_series:
      - {series: 'triune_digest_mismatches_total{job="repaired", instance="a"}', values: 0x5 1x5}
      - {series: 'triune_groups_diverged{job="waiting", instance="a"}', values: 1x10}
      - {series: 'triune_groups_disputed{job="split", instance="a"}', values: 1x10}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneStateDiverged", job="repaired"}'}
          - {value: 1, labels: '{alertname="TriuneStateDiverged", job="waiting"}'}
          - {value: 1, labels: '{alertname="TriuneStateDisputed", job="split"}'}

  - name: a member reports problems that last
    interval: 1m
    input_series:
      - {series: 'triune_groups_repairing{job="triune", instance="a"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneNoFaultTolerance"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneBackgroundWorkFailing"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneConsumerGroupStuck"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneRecordsHeld"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneDelayTargetMissing"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneTrackingFailing"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneReplacedClusterRunning"}', values: 1x70}
      - {series: 'triune_problems{job="triune", instance="a", alert="TriuneFileUnreadable"}', values: 1x70}
    promql_expr_test:
      - eval_time: 70m
        expr: *firing
        exp_samples:
          - {value: 1, labels: '{alertname="TriuneStateRepairing", job="triune", instance="a"}'}
          - {value: 1, labels: '{alertname="TriuneNoFaultTolerance", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneBackgroundWorkFailing", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneConsumerGroupStuck", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneRecordsHeld", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneDelayTargetMissing", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneTrackingFailing", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneReplacedClusterRunning", job="triune"}'}
          - {value: 1, labels: '{alertname="TriuneFileUnreadable", job="triune", instance="a"}'}
