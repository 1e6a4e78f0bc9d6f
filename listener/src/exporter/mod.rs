//! The member's own metrics, and the page `/metrics` in the OpenMetrics text format.
//!
//! Where etcd has a metric of the same meaning, ours has etcd's name, so that its dashboards and alerts work unchanged.
//! The others start with `triune_`. Latencies and gRPC calls are recorded as they happen; everything
//! else is read at the scrape. Nothing is global, because several members can run in one process.

mod limits;
mod peers;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::extract::{FromRef, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus_client::metrics::gauge::ConstGauge;
use triune_member::api::{AlarmKind, Header, Role, Status};
use triune_member::host::{Host, Metrics};
use triune_member::recovery::ArchiveStatus;
use triune_member::{ClusterVersion, MemberClient};

pub(crate) use self::limits::warn_near_limits;
use self::peers::PeerMetrics;
use crate::http::Authorized;
use crate::login::Logins;
use crate::metrics::{Collectors, MemberStatus, Page};
use crate::tls::{Certificates, Validity};

/// The metrics of one member, with those of its stores and ports, for Prometheus. A clone shares them.
#[derive(Clone, Debug)]
pub struct Exporter {
    /// The metrics of the stores and the ports.
    collectors: Collectors,
    logins: Logins,
    disk: Arc<Metrics>,
    peers: Arc<PeerMetrics>,
    certificates: Arc<Certificates>,
}

impl Exporter {
    /// The media type of a [scrape](Self::scrape).
    pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

    /// Adds the probes of the peers to `host`.
    pub(crate) fn new(
        host: &mut Host,
        collectors: Collectors,
        logins: Logins,
        certificates: Arc<Certificates>,
    ) -> Self {
        let disk = Arc::clone(host.metrics());
        let peers = Arc::new(PeerMetrics::default());
        host.member_client().observe(peers.clone());
        host.spawn(Arc::clone(&peers).probe(Arc::clone(host.member_client())));
        Self { collectors, logins, disk, peers, certificates }
    }

    /// Returns the route `/metrics`. While authentication is on, it requires the role `monitor` or `root`.
    pub fn routes(&self) -> Router {
        Router::new().route("/metrics", get(respond)).with_state(self.clone())
    }

    /// Returns the current values in the OpenMetrics text format. It needs no leader.
    pub async fn scrape(&self) -> String {
        let member = self.logins.member_client().status().await;
        let status = member.as_ref().map(|(header, status)| MemberStatus { header, status });
        let page = self.collectors.collect(status).await;
        // A page can have many thousand series, and the member shares this runtime.
        let exporter = self.clone();
        let rendered = tokio::task::spawn_blocking(move || exporter.render(page, member.as_ref())).await;
        // An empty page lacks the final `# EOF`, so Prometheus counts the scrape as failed.
        rendered.unwrap_or_default()
    }

    /// Adds the member's own metrics to those of the collectors. `member` is `None` if the member does not respond.
    fn render(&self, mut page: Page, member: Option<&(Header, Box<Status>)>) -> String {
        let member_client = self.logins.member_client();
        // Always present: the alert for a missing leader must also fire while a cluster fails to form.
        let has_leader = member.is_some_and(|(_, status)| status.has_leader);
        page.gauge("etcd_server_has_leader", "Whether this member knows a leader", u64::from(has_leader));
        page.constant("triune_build_info", "The release that this member runs", "version", env!("CARGO_PKG_VERSION"));
        let newest = u64::from(ClusterVersion::NEWEST.0);
        page.gauge("triune_cluster_version_max", "The newest cluster version that this member supports", newest);
        if let Some((header, status)) = member {
            page.gauge("triune_cluster_version", "The cluster version in effect", u64::from(status.cluster_version.0));
            export_consensus(&mut page, header, status);
            export_space(&mut page, status);
        }
        export_driver(&mut page, member_client);
        if let Some(transport) = member_client.transport() {
            self.peers.export(&mut page, &*transport);
        }
        export_disk(&mut page, &self.disk);
        if let Some(archive) = self.disk.archive() {
            export_archive(&mut page, &archive);
        }
        page.counter("triune_login_failures", "Failed logins on all ports", self.logins.failures());
        if let Some(issuer) = self.logins.issuer() {
            let help = "Whether the last load of the issuer's keys failed";
            page.gauge("triune_oidc_reload_failed", help, u64::from(issuer.is_stale()));
        }
        limits::export(&mut page, &limits::usage(member_client, member.map(|(_, status)| &**status)));
        export_tls(&mut page, &self.certificates);
        page.encode()
    }
}

impl FromRef<Exporter> for Logins {
    fn from_ref(exporter: &Exporter) -> Self {
        exporter.logins.clone()
    }
}

async fn respond(_: Authorized, State(exporter): State<Exporter>) -> Response {
    let text = exporter.scrape().await;
    ([(header::CONTENT_TYPE, Exporter::CONTENT_TYPE)], text).into_response()
}

fn export_consensus(page: &mut Page, header: &Header, status: &Status) {
    let has_role = |role| u64::from(status.role == role);
    page.constant("etcd_server_id", "This member's id", "server_id", &format!("{:x}", header.member_id));
    let cluster = [("id", format!("{:016x}", header.cluster_id)), ("name", status.cluster_name.clone())];
    page.family("triune_cluster_info", "The cluster's id and name", [(cluster, ConstGauge::new(1_i64))]);
    page.gauge("etcd_server_is_leader", "Whether this member is the leader", has_role(Role::Leader));
    page.gauge("etcd_server_is_learner", "Whether this member is a learner", has_role(Role::Learner));
    page.counter("etcd_server_leader_changes_seen", "Leader changes seen since startup", status.leader_changes);
    // These two are gauges in etcd, despite their suffix.
    page.gauge("etcd_server_proposals_committed_total", "The last index known to be committed", status.commit);
    page.gauge("etcd_server_proposals_applied_total", "The last index applied", status.applied);
    page.gauge("etcd_server_proposals_pending", "Requests waiting for the leader or a quorum", status.pending);
    let (proposals, proposals_failed) = status.proposals;
    page.counter("etcd_server_proposals_failed", "Proposals that failed or timed out", proposals_failed);
    page.counter("triune_proposals", "Proposals made at this member", proposals);
    page.gauge("triune_caught_up", "Whether all committed entries are applied", u64::from(status.caught_up));
    page.gauge("triune_groups", "Groups with a local replica", status.groups);
    page.gauge("triune_groups_led", "Groups that this member leads", status.groups_led);
    page.gauge("triune_groups_leaderless", "Groups without a known leader", status.groups_leaderless);
    page.gauge(
        "triune_groups_repairing",
        "Groups that lost their local state and are waiting for a snapshot",
        status.groups_repairing,
    );
    let digests = status.digests;
    page.gauge("triune_groups_diverged", "Groups whose local state differs from a majority's", digests.groups_diverged);
    page.gauge("triune_groups_disputed", "Groups whose replicas differ without a majority", digests.groups_disputed);
    page.counter("triune_digest_confirmations", "Digests that a majority has confirmed", digests.confirmations);
    page.counter("triune_digest_mismatches", "Digests that differed from another replica's", digests.mismatches);
    page.gauge("triune_groups_quiescent", "Idle groups whose local replica is quiescent", status.groups_quiescent);
    page.gauge(
        "triune_member_condition",
        "This member's health relative to its peers: 0 healthy, 1 recovering, 2 slow, 3 stalled",
        status.health.condition as u64,
    );
    page.gauge(
        "triune_member_delay_seconds",
        "Average delay of log writes, applies or quorum acknowledgements",
        status.health.delay_ms as f64 / 1000.0,
    );
    page.gauge(
        "triune_log_wait_seconds",
        "Age of the oldest unsynced log write",
        status.health.log_wait_ms as f64 / 1000.0,
    );
    page.gauge(
        "triune_clock_skew_seconds",
        "How far this machine's clock is ahead of the majority's",
        status.clock_skew_ms as f64 / 1000.0,
    );
}

fn export_space(page: &mut Page, status: &Status) {
    let alarms = [AlarmKind::NoSpace, AlarmKind::Corrupt].map(|kind| {
        // Kinds are compared by name, because the alarm of the quota is also called NOSPACE.
        let count = status.alarms.iter().filter(|(_, active)| active.name() == kind.name()).count();
        ([("kind", kind.name().to_lowercase())], ConstGauge::new(count))
    });
    page.family("triune_alarms", "Active alarms", alarms);
    let own = status.pressure.own as u64;
    let quorum = status.pressure.quorum as u64;
    page.gauge("triune_disk_level", "Disk pressure: 0 ample, 1 low, 2 tight, 3 full, 4 not writable", own);
    page.gauge(
        "triune_disk_quorum_level",
        "Writes rejected for lack of disk space: 0 none, 1 records, 3 all new data",
        quorum,
    );
    let is_short = u64::from(status.pressure.is_short_of_memory());
    page.gauge("triune_memory_pressure", "Whether this member is near its memory budget", is_short);
    if let Some(memory) = status.memory {
        page.gauge("triune_memory_budget_bytes", "Memory that the process may use", memory.budget.0);
        page.gauge("triune_memory_allocated_bytes", "Memory that is allocated and not freed", memory.allocated_bytes);
    }
}

fn export_tls(page: &mut Page, tls: &Certificates) {
    page.counter("triune_tls_handshake_failures", "Failed handshakes on the client ports", tls.failed_handshakes.get());
    page.gauge("triune_tls_reload_failed", "Whether changed certificate files are unusable", u64::from(tls.is_stale()));
    let validities = tls.validities();
    let series = |seconds: fn(&Validity) -> u64| {
        validities.iter().map(move |(setting, dates)| ([("file", *setting)], ConstGauge::new(seconds(dates))))
    };
    page.family("triune_tls_not_before_seconds", "When a certificate became valid", series(|it| it.not_before_s));
    page.family("triune_tls_not_after_seconds", "When a certificate expires", series(|it| it.not_after_s));
}

fn export_driver(page: &mut Page, member_client: &MemberClient) {
    let Some(stats) = member_client.driver_stats() else { return };
    page.counter("etcd_disk_wal_write_bytes", "Payload bytes written to the log", stats.write_bytes);
    page.counter("triune_log_syncs", "Syncs of the log", stats.syncs);
    page.counter("triune_log_writes", "Writes covered by syncs of the log", stats.writes);
    page.counter("triune_machine_turns", "Turns of the member's state machine", stats.turns);
    page.counter("triune_machine_inputs", "Inputs processed by the member's state machine", stats.inputs);
}

fn export_archive(page: &mut Page, archive: &ArchiveStatus) {
    let seconds = |ms: u64| ms as f64 / 1e3;
    page.gauge(
        "triune_archive_age_seconds",
        "Archive lag: the window of writes that a restore would lose",
        seconds(archive.age_ms),
    );
    // A gauge, because it belongs to the cluster and does not reset with the process.
    page.gauge("triune_archive_gaps", "Total number of gaps in the archive", archive.gaps);
    if let Some(role) = archive.role {
        let help = "Whether restores and standbys use this cluster's archive";
        page.gauge("triune_archive_current", help, u64::from(role.is_current()));
    }
    let standbys = archive
        .standbys
        .iter()
        .map(|record| ([("standby", format!("{:016x}", record.standby)), ("member", record.member.clone())], record));
    let failing = standbys.clone().map(|(labels, record)| (labels, ConstGauge::new(i64::from(record.error.is_some()))));
    page.family("triune_archive_standby_failing", "Whether a standby member reports that it could not serve", failing);
    let lags =
        standbys.filter_map(|(labels, record)| Some((labels, ConstGauge::new(seconds(archive.lag_ms_of(record)?)))));
    page.family("triune_archive_standby_lag_seconds", "Lag of a standby member behind the archive", lags);
}

fn export_disk(page: &mut Page, metrics: &Metrics) {
    let Metrics { wal_sync, store_commit, snapshot, defragmentation, store_bytes, .. } = metrics;
    page.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the store's file", store_bytes.load(Ordering::Relaxed));
    let free_bytes = metrics.disk_free_bytes.load(Ordering::Relaxed);
    page.gauge("triune_disk_free_bytes", "Free space in the data directory's file system", free_bytes);
    let parts = metrics.disk_used_bytes().into_iter();
    let parts = parts.map(|(part, bytes)| ([("part", part)], ConstGauge::new(bytes.cast_signed())));
    page.family("triune_disk_used_bytes", "Disk usage of the data directory, by component", parts);
    let dead_bytes = metrics.dead_bytes.load(Ordering::Relaxed);
    page.gauge("triune_disk_dead_record_bytes", "Size of deleted records that are not yet purged", dead_bytes);
    let overdue_s = metrics.purge_overdue_s.load(Ordering::Relaxed);
    page.gauge("triune_disk_purge_overdue_seconds", "Time by which the purge of deleted data is late", overdue_s);
    page.histogram("etcd_disk_wal_fsync_duration_seconds", "Time to append to the log and sync it", wal_sync);
    page.histogram("etcd_disk_backend_commit_duration_seconds", "Time to commit a batch to the store", store_commit);
    page.histogram("etcd_disk_backend_snapshot_duration_seconds", "Time to prepare a snapshot for a peer", snapshot);
    page.histogram("etcd_disk_backend_defrag_duration_seconds", "Time to defragment the store", defragmentation);
}
