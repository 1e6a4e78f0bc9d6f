//! Automatic compaction and HTTP health checks.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use triune_kv::pb::etcdserverpb::RangeRequest;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;

use super::{channel, put, runtime};
use crate::harness::{Cluster, Server, until_async};

/// Waits for the port: a member opens its ports one after another, so it may already respond on another one.
pub async fn http_get(endpoint: &str, path: &str) -> String {
    let mut stream = until_async("the port is open", || async { TcpStream::connect(endpoint).await.ok() }).await;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[test]
fn history_is_compacted_automatically_and_health_is_served_over_http() {
    runtime().block_on(async {
        let flags = ["--auto-compaction-retention", "2s"];
        let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &flags);
        let endpoints = cluster.endpoints();
        for endpoint in &endpoints {
            let health = http_get(endpoint, "/health").await;
            assert!(health.starts_with("HTTP/1.1 200") && health.contains("{\"health\":\"true\""), "{health}");
        }
        let nothing = http_get(&endpoints[0], "/v3/nothing").await;
        assert!(nothing.starts_with("HTTP/1.1 404"), "{nothing}");
        let version = http_get(&endpoints[0], "/version").await;
        let installer = include_str!("../../../tests/support/install.py");
        let reference =
            installer.lines().find_map(|line| line.strip_prefix("ETCD_VERSION = ")).unwrap().trim_matches('"');
        assert!(version.contains(&format!(r#""etcdserver":"{reference}""#)), "{version}");
        assert!(version.contains("\"etcdcluster\":\"3."), "{version}");

        let client = channel(&endpoints[0]);
        let old = put(&client, "k", b"0").await.unwrap();
        until_async("the old revision is forgotten", || async {
            put(&client, "k", b"more").await.ok()?;
            let at = RangeRequest { key: "k".into(), revision: old, ..RangeRequest::default() };
            match KvClient::new(client.clone()).range(at).await {
                Ok(_) => None,
                Err(status) => status.message().contains("compacted").then_some(()),
            }
        })
        .await;
        let is_logged = || (0..3).any(|at| cluster.log_text(at).contains("auto-compaction"));
        until_async("the leader logs the compaction", || async { is_logged().then_some(()) }).await;

        cluster.kill(1);
        cluster.kill(2);
        until_async("a member without a quorum reports that it is unhealthy", || async {
            let health = http_get(&endpoints[0], "/health").await;
            (health.starts_with("HTTP/1.1 503") && health.contains("\"health\":\"false\"")).then_some(())
        })
        .await;
    });
}
