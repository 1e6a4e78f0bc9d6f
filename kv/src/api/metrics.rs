//! The metrics of the key-value store, under etcd's names.

use triune_listener::metrics::{Collector, MemberStatus, Page};

use super::ETCD_VERSION;
use super::maintenance::minor_version;
use crate::store::Report;

pub(super) struct StoreMetrics;

#[tonic::async_trait]
impl Collector for StoreMetrics {
    async fn collect(&self, page: &mut Page, member: Option<MemberStatus<'_>>) {
        page.constant("etcd_server_version", "The etcd version reported to clients", "server_version", ETCD_VERSION);
        let cluster_version = minor_version();
        let cluster_version = cluster_version.strip_suffix(".0").unwrap_or(&cluster_version);
        page.constant(
            "etcd_cluster_version",
            "The cluster version reported to clients",
            "cluster_version",
            cluster_version,
        );
        let Some(MemberStatus { header, status }) = member else { return };
        let Report { keys, watchers, leases } = status.reports.get();
        page.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of live rows and history", status.db_bytes_in_use);
        // As a float: the encoder rejects integers above `i64::MAX`, which a quota may be.
        page.gauge(
            "etcd_server_quota_backend_bytes",
            "Bytes in use at which writes are rejected",
            status.quota_bytes as f64,
        );
        page.gauge("etcd_debugging_mvcc_keys_total", "Keys, including deleted ones until compaction", keys);
        page.gauge("etcd_debugging_mvcc_current_revision", "The current revision", header.revision);
        page.gauge("etcd_debugging_mvcc_watcher_total", "Watchers on this member", watchers);
        page.gauge("triune_leases", "Leases in the store", leases);
    }
}
