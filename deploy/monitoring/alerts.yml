# Prometheus alert rules for Triune. docs/operating/monitoring.md says what to do about each alert.
#
# Each cluster is one job, and the job's name contains "triune". The name keeps these rules away from other programs
# that have `up` or etcd's metrics. What concerns a whole cluster is one alert without an instance, so that it
# continues when the leader changes.
#
# `triune status` reports the same conditions as problems. console/src/alerts.rs says how to add one.
groups:
  - name: triune
    rules:
      # Based on `up`, so that it also fires when no member responds.
      - alert: TriuneNoLeader
        expr: count by (job) (up{job=~".*triune.*"}) unless on (job) triune_groups_leaderless == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, or Prometheus cannot reach any member that has one."
          runbook: docs/operating/monitoring.md#triunenoleader

      # A member that hosts none of these groups keeps TriuneNoLeader quiet. The last line leaves the other cases to it.
      - alert: TriuneDataGroupNoLeader
        expr: |
          min by (job) (triune_data_groups_leaderless) > 0
          and on (job) triune_groups_leaderless == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} of the data groups of {{ $labels.job }} have no leader."
          runbook: docs/operating/monitoring.md#triunedatagroupnoleader

      - alert: TriuneMemberDown
        expr: up{job=~".*triune.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }} of {{ $labels.job }}."
          runbook: docs/operating/monitoring.md#triunememberdown

      # Service discovery drops a pod that has no address, so its `up` is absent instead of 0.
      # A member has one series of sent failures for each other member.
      - alert: TriuneMemberMissing
        expr: |
          1 + max by (job) (count by (job, instance) (etcd_network_peer_sent_failures_total{job=~".*triune.*"}))
            - count by (job) (up{job=~".*triune.*"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no target for {{ $value }} of the members of {{ $labels.job }}."
          runbook: docs/operating/monitoring.md#triunemembermissing

      # Members are scraped at different moments, so a member is compared with what was committed a minute earlier.
      # The last two lines leave groups without any leader to the first two alerts.
      - alert: TriuneMemberBehind
        expr: |
          (
            etcd_server_has_leader{job=~".*triune.*"} == 0
            or triune_groups_leaderless > 0
            or etcd_server_proposals_applied_total{job=~".*triune.*"}
              < on (job) group_left () max by (job) (etcd_server_proposals_committed_total{job=~".*triune.*"} offset 1m)
          )
          and on (job) triune_groups_leaderless == 0
          unless on (job) min by (job) (triune_data_groups_leaderless) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is partitioned from the leader, or is over a minute behind it."
          runbook: docs/operating/monitoring.md#triunememberbehind

      - alert: TriuneStateRepairing
        expr: triune_groups_repairing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has lost a state file, and waits for a snapshot."
          runbook: docs/operating/monitoring.md#triunestaterepairing

      # A repair can begin and end between two scrapes, but the other members keep their counts.
      - alert: TriuneStateDiverged
        expr: >-
          max by (job) (triune_groups_diverged) > 0
          or max by (job) (increase(triune_digest_mismatches_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A replica of {{ $labels.job }} has had another state than the others."
          runbook: docs/operating/monitoring.md#triunestatediverged

      - alert: TriuneStateDisputed
        expr: max by (job) (triune_groups_disputed) > 0
        labels: {severity: critical}
        annotations:
          summary: "Replicas of {{ $labels.job }} have different states, and no majority agrees."
          runbook: docs/operating/monitoring.md#triunestatedisputed

      - alert: TriuneNoFaultTolerance
        expr: min by (job) (triune_problems{alert="TriuneNoFaultTolerance"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has too few voters to tolerate the loss of a member."
          runbook: docs/operating/monitoring.md#triunenofaulttolerance

      # Defaults that are derived from the memory budget may differ. The wait covers a rolling change.
      - alert: TriuneSettingsDiffer
        expr: |
          count by (job) (
            count by (job, setting) (count by (job, setting, value) (triune_setting_info)) > 1
            and on (job, setting) triune_setting_info{derived="false"}
          )
          or max by (job) (triune_problems{alert="TriuneSettingsDiffer"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The members of {{ $labels.job }} have different settings."
          runbook: docs/operating/monitoring.md#triunesettingsdiffer

      - alert: TriuneGroupDegraded
        expr: max by (job) (triune_groups_degraded) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} of the groups of {{ $labels.job }} have not replaced a lost disk yet."
          runbook: docs/operating/monitoring.md#triunegroupdegraded

      # A member that is partitioned considers all others unreachable, so the members must agree.
      - alert: TriuneMoveBlocked
        expr: min by (job) (triune_moves_blocked) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} of the groups of {{ $labels.job }} have a blocked replica move."
          runbook: docs/operating/monitoring.md#triunemoveblocked

      # A rolling restart of five members stays below this.
      - alert: TriuneFrequentElections
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~".*triune.*"}[30m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} changed {{ $value | printf \"%.0f\" }} times in 30 minutes."
          runbook: docs/operating/monitoring.md#triunefrequentelections

      # The condition compares the members, so only the wait shows if all disks hang.
      - alert: TriuneMemberSlow
        expr: triune_member_condition > 0 or triune_log_wait_seconds > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is much slower than the other members, or its disk is stalled."
          runbook: docs/operating/monitoring.md#triunememberslow

      - alert: TriuneDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*triune.*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 fsync latency on {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }}."
          runbook: docs/operating/monitoring.md#triunediskslow

      # Producers stop at 4 GiB free by default. A disk that has less and still works is small, and is compared with 0.
      # The last line requires an hour of history, which skips the initial sync of a new member.
      - alert: TriuneDiskFilling
        expr: |
          predict_linear(triune_disk_free_bytes[1h], 12 * 3600) < (triune_disk_free_bytes > bool 4 * 2^30) * 4 * 2^30
          and triune_disk_free_bytes offset 1h
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "At the current rate, {{ $labels.instance }} of {{ $labels.job }} runs out of disk space within 12 hours."
          runbook: docs/operating/monitoring.md#triunediskfilling

      - alert: TriuneDiskLow
        expr: triune_disk_level > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is low on disk space."
          runbook: docs/operating/monitoring.md#triunedisklow

      # A member that was stopped for long is late until its first purge has ended.
      - alert: TriunePurgeOverdue
        expr: triune_disk_purge_overdue_seconds > 6 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot purge deleted data from its disk."
          runbook: docs/operating/monitoring.md#triunepurgeoverdue

      # While retention frees a little at a time, writes are alternately rejected and accepted.
      - alert: TriuneDisksFull
        expr: max by (job) (max_over_time(triune_disk_quorum_level[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} rejects writes, because too many of its disks are full."
          runbook: docs/operating/monitoring.md#triunedisksfull

      # The gauge flaps while data expires and is written again.
      - alert: TriuneMemoryPressure
        expr: max_over_time(triune_memory_pressure[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is near its memory budget, so {{ $labels.job }} may reject writes."
          runbook: docs/operating/monitoring.md#triunememorypressure

      - alert: TriuneAlarm
        expr: max by (job, kind) (triune_alarms) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} rejects writes, because the alarm {{ $labels.kind | toUpper }} is active."
          runbook: docs/operating/monitoring.md#triunealarm

      - alert: TriuneRecordsCorrupt
        expr: triune_mq_corrupt_chunks > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot repair corrupt records."
          runbook: docs/operating/monitoring.md#triunerecordscorrupt

      - alert: TriuneBucketFailing
        expr: sum by (job) (increase(triune_mq_bucket_errors_total[6m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Requests of {{ $labels.job }} to its bucket are failing."
          runbook: docs/operating/monitoring.md#triunebucketfailing

      - alert: TriuneObjectLost
        expr: sum by (job) (increase(triune_mq_bucket_lost_reads_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "An object in the bucket of {{ $labels.job }} is missing or corrupt."
          runbook: docs/operating/monitoring.md#triuneobjectlost

      # A failure counts for two minutes.
      - alert: TriuneBackgroundWorkFailing
        expr: max by (job) (max_over_time(triune_problems{alert="TriuneBackgroundWorkFailing"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Background work of {{ $labels.job }} keeps failing."
          runbook: docs/operating/monitoring.md#triunebackgroundworkfailing

      # Scripts and tracked keys are evicted at their limits, so it is normal for those two to be full.
      - alert: TriuneLimitNear
        expr: max by (job, limit) (triune_limit_used{limit!~"cache.(script|tracking)_bytes_max"} / triune_limit_max) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} uses {{ $value | humanizePercentage }} of the limit {{ $labels.limit }}."
          runbook: docs/operating/monitoring.md#triunelimitnear

      - alert: TriuneConsumerGroupStuck
        expr: max by (job) (triune_problems{alert="TriuneConsumerGroupStuck"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A consumer group of {{ $labels.job }} has members and lag, but does not advance."
          runbook: docs/operating/monitoring.md#triuneconsumergroupstuck

      - alert: TriuneRecordsHeld
        expr: max by (job) (triune_problems{alert="TriuneRecordsHeld"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A share group of {{ $labels.job }} holds records past their retention."
          runbook: docs/operating/monitoring.md#triunerecordsheld

      - alert: TriuneDelayTargetMissing
        expr: max by (job) (triune_problems{alert="TriuneDelayTargetMissing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A delay topic of {{ $labels.job }} cannot deliver its records, because its target was deleted."
          runbook: docs/operating/monitoring.md#triunedelaytargetmissing

      - alert: TriuneSourceStalled
        expr: |
          max by (job, source) (triune_source_state{state="running"}) == 0
          or max by (job, source) (triune_source_oldest_seconds) > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The source {{ $labels.source }} of {{ $labels.job }} is lagging or not running."
          runbook: docs/operating/monitoring.md#triunesourcestalled

      # The series is absent during an election, and while the database does not respond.
      - alert: TriuneSourceRejections
        expr: max by (job, source) (last_over_time(triune_source_rejections[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has rejected {{ $value }} of the transactions of the source {{ $labels.source }}."
          runbook: docs/operating/monitoring.md#triunesourcerejections

      - alert: TriuneTrackingFailing
        expr: max by (job) (triune_problems{alert="TriuneTrackingFailing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A source of {{ $labels.job }} has a problem with a tracked table."
          runbook: docs/operating/monitoring.md#triunetrackingfailing

      # A member that is partitioned has stale state, so use the minimum.
      - alert: TriuneArchiveBehind
        expr: min by (job) (triune_archive_age_seconds) > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.job }} is {{ $value | humanizeDuration }} behind."
          runbook: docs/operating/monitoring.md#triunearchivebehind

      - alert: TriuneArchiveNotCurrent
        expr: max by (job) (triune_archive_current) == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Restores and standbys do not use the archive of {{ $labels.job }}."
          runbook: docs/operating/monitoring.md#triunearchivenotcurrent

      - alert: TriuneReplacedClusterRunning
        expr: max by (job) (triune_problems{alert="TriuneReplacedClusterRunning"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The cluster that {{ $labels.job }} has replaced is still running."
          runbook: docs/operating/monitoring.md#triunereplacedclusterrunning

      - alert: TriuneArchiveGap
        expr: max by (job) (triune_archive_gaps) > max by (job) (triune_archive_gaps offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has a new gap without restore points."
          runbook: docs/operating/monitoring.md#triunearchivegap

      - alert: TriuneStandbyBehind
        expr: min by (job, standby, member) (triune_archive_standby_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} of a standby of {{ $labels.job }} is {{ $value | humanizeDuration }} behind."
          runbook: docs/operating/monitoring.md#triunestandbybehind

      - alert: TriuneStandbyFailing
        expr: min by (job, standby, member) (triune_archive_standby_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} of a standby of {{ $labels.job }} could not take over."
          runbook: docs/operating/monitoring.md#triunestandbyfailing

      - alert: TriuneClockSkew
        expr: abs(triune_clock_skew_seconds) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} of {{ $labels.job }} is off by {{ $value | humanizeDuration }}."
          runbook: docs/operating/monitoring.md#triuneclockskew

      - alert: TriuneFileUnreadable
        expr: max by (job, instance) (triune_problems{alert="TriuneFileUnreadable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot read a file of its settings, and would fail to restart."
          runbook: docs/operating/monitoring.md#triunefileunreadable

      - alert: TriuneCertificateUnusable
        expr: triune_tls_reload_failed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot use its new TLS files, and would fail to restart."
          runbook: docs/operating/monitoring.md#triunecertificateunusable

      - alert: TriuneIssuerKeysUnavailable
        expr: triune_oidc_reload_failed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot load the issuer's keys, and would reject tokens after a restart or a key rotation."
          runbook: docs/operating/monitoring.md#triuneissuerkeysunavailable

      # The second condition keeps a short-lived certificate quiet while it is renewed in time.
      - alert: TriuneCertificateExpiring
        expr: |
          triune_tls_not_after_seconds - time() < 14 * 86400
          and triune_tls_not_after_seconds - time() < (triune_tls_not_after_seconds - triune_tls_not_before_seconds) / 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in tls.{{ $labels.file }} of {{ $labels.instance }} of {{ $labels.job }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operating/monitoring.md#triunecertificateexpiring
