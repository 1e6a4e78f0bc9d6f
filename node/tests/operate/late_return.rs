//! A member returns to a cluster whose members have changed while it was down.

use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{MoveLeaderRequest, StatusRequest};

use super::{channel, get, put, runtime};
use crate::harness::{Cluster, Server, until_async};

#[test]
fn a_member_follows_a_leader_that_has_joined_while_it_was_down() {
    let (absent, newcomer) = (0, 1);
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 5);
    cluster.start_founders();
    cluster.kill(absent);
    cluster.kill(newcomer);
    std::fs::remove_dir_all(cluster.data(newcomer)).unwrap();
    cluster.launch(newcomer);
    cluster.await_ready(newcomer);

    runtime().block_on(async {
        let endpoints = cluster.endpoints();
        until_async("the new disk leads", async || make_leader(&endpoints, newcomer).await).await;
        until_async("a put succeeds", async || put(&channel(&endpoints[newcomer]), "key", b"new").await.ok()).await;

        cluster.launch(absent);
        let returned = channel(&endpoints[absent]);
        let value = until_async("the member catches up", async || get(&returned, "key", false).await.ok()).await;
        assert_eq!(value.unwrap(), b"new");
    });
}

/// Asks each member to hand over to `target`. Returns `None` if none has done so.
async fn make_leader(endpoints: &[String], target: usize) -> Option<()> {
    let client = |endpoint: &str| MaintenanceClient::new(channel(endpoint));
    let status = client(&endpoints[target]).status(StatusRequest::default()).await.ok()?;
    let target_id = status.into_inner().header?.member_id;
    for endpoint in endpoints {
        if client(endpoint).move_leader(MoveLeaderRequest { target_id }).await.is_ok() {
            return Some(());
        }
    }
    None
}
