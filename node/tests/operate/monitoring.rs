//! Health checks, metrics, logs and defragmentation, as an operator's tools see them.

use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb::alarm_request::AlarmAction;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::watch_client::WatchClient;
use triune_kv::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest, StatusRequest, StatusResponse,
    WatchRequest,
};

use super::maintenance::http_get;
use super::{GoodClient, channel, get, put, runtime, serving};
use crate::harness::{Cluster, Server, until_async};

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;
const KUBEADM_PROBE: &str = "/health?exclude=NOSPACE&serializable=true";

/// The expected responses are those of etcd 3.7.4.
#[test]
fn health_checks_and_the_log_follow_the_alarms() {
    runtime().block_on(async {
        let (cluster, at, client) = single_member().await;
        let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
        expect(&at, "/readyz?verbose", 200, all).await;
        expect(&at, "/livez/serializable_read", 200, "ok\n").await;
        assert_eq!(page(&at, "/livez/linearizable_read").await.0, 404);

        alarm(&client, AlarmAction::Activate, AlarmType::Nospace).await;
        expect(&at, "/health", 503, &unhealthy("ALARM NOSPACE")).await;
        expect(&at, KUBEADM_PROBE, 200, HEALTHY).await;
        expect(&at, "/readyz", 200, "ok\n").await;

        alarm(&client, AlarmAction::Activate, AlarmType::Corrupt).await;
        expect(&at, KUBEADM_PROBE, 503, &unhealthy("ALARM CORRUPT")).await;
        expect(&at, "/readyz/data_corruption", 503, "[-]data_corruption failed: alarm activated: CORRUPT\n\n").await;
        assert_eq!(page(&at, "/readyz").await.0, 503);
        let only_role = "/readyz?exclude=data_corruption&exclude=serializable_read&exclude=linearizable_read&verbose";
        expect(&at, only_role, 200, "[+]non_learner ok\nok\n").await;

        alarm(&client, AlarmAction::Deactivate, AlarmType::Corrupt).await;
        logged(&cluster, &["alarm raised", "CORRUPT"]).await;
        logged(&cluster, &["alarm cleared", "CORRUPT"]).await;
    });
}

#[test]
fn grpc_calls_are_counted_by_method_and_outcome() {
    runtime().block_on(async {
        let (_cluster, at, client) = single_member().await;
        for _ in 0..3 {
            put(&client, "key", &[0; 10_000]).await.unwrap();
        }
        put(&client, "", b"no key").await.unwrap_err();
        get(&client, "key", false).await.unwrap();
        let puts = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
        for (series, expected) in [
            (format!("grpc_server_started_total{{{puts}"), 4.0..=4.0),
            (format!("grpc_server_handling_seconds_count{{{puts}"), 4.0..=4.0),
            (format!(r#"grpc_server_handled_total{{grpc_code="OK",{puts}"#), 3.0..=3.0),
            (format!(r#"grpc_server_handled_total{{grpc_code="InvalidArgument",{puts}"#), 1.0..=1.0),
            ("etcd_network_client_grpc_received_bytes_total".to_owned(), 30_000.0..=39_999.0),
            ("etcd_network_client_grpc_sent_bytes_total".to_owned(), 10_000.0..=19_999.0),
        ] {
            let value = metric(&at, &series).await.unwrap();
            assert!(expected.contains(&value), "{series} {value}");
        }

        let watches = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
        let canceled = format!(r#"grpc_server_handled_total{{grpc_code="Canceled",{watches}"#);
        // On a runtime of its own, which closes the connection when it ends.
        let (endpoint, series) = (at.clone(), canceled.clone());
        let watcher = async move || {
            let mut watch = WatchClient::new(channel(&endpoint));
            let _open = watch.watch(tokio_stream::pending::<WatchRequest>()).await.unwrap();
            assert_eq!(metric(&endpoint, &format!("grpc_server_started_total{{{watches}")).await, Some(1.0));
            assert_eq!(metric(&endpoint, &series).await, Some(0.0));
        };
        std::thread::spawn(move || runtime().block_on(watcher())).join().unwrap();
        positive(&at, &canceled).await;
    });
}

#[test]
fn the_loss_of_a_quorum_shows_in_metrics_health_checks_and_the_log() {
    runtime().block_on(async {
        let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--log-level", "debug"]);
        let endpoints = cluster.endpoints();
        let at = &endpoints[0];
        serving(&channel(&endpoints[1])).await;
        let peer = || async { Some(status(&channel(&endpoints[1])).await.header?.member_id).filter(|id| *id != 0) };
        let to_peer = format!("{{To=\"{:x}\"}}", until_async("the peer has its id", peer).await);
        // With the gRPC metrics, these are all that the dashboards and alerts of etcd's mixin query.
        for series in [
            "etcd_server_has_leader",
            "etcd_server_leader_changes_seen_total",
            "etcd_server_quota_backend_bytes",
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="8.192"}"#,
            r#"etcd_disk_backend_commit_duration_seconds_bucket{le="8.192"}"#,
            "etcd_network_peer_sent_bytes_total",
            "etcd_network_peer_received_bytes_total",
            &format!("etcd_network_peer_round_trip_time_seconds_sum{to_peer}"),
            "process_resident_memory_bytes",
        ] {
            positive(at, series).await;
        }
        assert_eq!(metric(at, "etcd_server_proposals_failed_total").await, Some(0.0));

        cluster.kill(1);
        cluster.kill(2);
        until_async("the leader is lost", || async {
            metric(at, "etcd_server_has_leader").await.filter(|has| *has < 1.0)
        })
        .await;
        expect(at, KUBEADM_PROBE, 200, HEALTHY).await;
        expect(at, "/livez", 200, "ok\n").await;
        let (code, report) = page(at, "/readyz").await;
        assert!(code == 503 && report.contains("[-]linearizable_read failed"), "{code} {report}");
        let no_leader = (503, unhealthy("RAFT NO LEADER"));
        until_async("/health says why", || async { (page(at, "/health").await == no_leader).then_some(()) }).await;
        positive(at, &format!("etcd_network_peer_sent_failures_total{to_peer}")).await;
        logged(&cluster, &["replica{node=", "no quorum", "silent=[m"]).await;
        logged(&cluster, &["peer_connection{to=", "cannot reach peer"]).await;
    });
}

#[test]
fn defragmenting_right_after_a_compaction_shrinks_the_file_while_clients_write() {
    runtime().block_on(async {
        let (mut cluster, at, client) = single_member().await;
        let file = cluster.data(0).join("groups/0/state");
        let file_bytes = || i64::try_from(file.metadata().unwrap().len()).unwrap();
        let size_is_reported = || async { (status(&client).await.db_size == file_bytes()).then_some(()) };
        until_async("Status has the size of the new file", size_is_reported).await;
        // The keys that stay are spread over the file, so it cannot shrink by itself.
        let value = vec![7; 120_000];
        for n in 0..100 {
            put(&client, &format!("{}{n}", if n % 10 == 9 { "keep" } else { "drop" }), &value).await.unwrap();
        }
        let mut kv = KvClient::new(client.clone());
        kv.compact(CompactionRequest { revision: 2, physical: true }).await.unwrap();
        assert!(file_bytes() > 12_000_000);
        let delete = DeleteRangeRequest { key: "d".into(), range_end: "e".into(), ..DeleteRangeRequest::default() };
        let revision = kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;

        let writer = GoodClient::start(&at);
        kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
        let mut maintenance = MaintenanceClient::new(client.clone());
        maintenance.defragment(DefragmentRequest {}).await.unwrap();
        let after = status(&client).await;
        assert!(after.db_size < 4_000_000 && after.db_size_in_use > 1_200_000, "{after:?}");
        writer.saw_no_failure().await;
        until_async("Status has the size of the smaller file", size_is_reported).await;

        let blocker = file.with_extension("defrag");
        std::fs::create_dir(&blocker).unwrap();
        let rejected = maintenance.defragment(DefragmentRequest {}).await.unwrap_err();
        assert!(rejected.message().contains("cannot defragment") && rejected.message().contains("state.defrag"));
        std::fs::remove_dir(blocker).unwrap();

        cluster.kill(0);
        cluster.launch(0);
        serving(&client).await;
        assert!(get(&client, "keep99", false).await.unwrap() == Some(value));
    });
}

async fn single_member() -> (Cluster, String, Channel) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.start_by(0, &[]);
    cluster.launch(0);
    let endpoint = cluster.endpoints().swap_remove(0);
    let client = channel(&endpoint);
    cluster.await_ready(0);
    (cluster, endpoint, client)
}

async fn status(client: &Channel) -> StatusResponse {
    MaintenanceClient::new(client.clone()).status(StatusRequest {}).await.unwrap().into_inner()
}

async fn alarm(client: &Channel, action: AlarmAction, kind: AlarmType) {
    let request = AlarmRequest { action: action.into(), member_id: 1, alarm: kind.into() };
    MaintenanceClient::new(client.clone()).alarm(request).await.unwrap();
}

/// The status code and body of a page.
pub async fn page(endpoint: &str, path: &str) -> (u16, String) {
    let response = http_get(endpoint, path).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

async fn expect(endpoint: &str, path: &str, code: u16, body: &str) {
    assert_eq!(page(endpoint, path).await, (code, body.to_owned()), "{path}");
}

fn unhealthy(reason: &str) -> String {
    format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n")
}

pub async fn metric(endpoint: &str, series: &str) -> Option<f64> {
    let (code, text) = page(endpoint, "/metrics").await;
    assert_eq!(code, 200, "{text}");
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

async fn positive(endpoint: &str, series: &str) {
    until_async(&format!("{series} > 0"), || async { metric(endpoint, series).await.filter(|value| *value > 0.0) })
        .await;
}

/// Waits for a line in the first member's log that contains all `parts`.
async fn logged(cluster: &Cluster, parts: &[&str]) {
    let matches = |line: &str| parts.iter().all(|part| line.contains(part));
    until_async(&format!("{parts:?} is logged"), || async { cluster.log_text(0).lines().any(matches).then_some(()) })
        .await;
}
