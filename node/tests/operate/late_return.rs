//! A member returns to a cluster whose members have changed while it was down.

use triune_kv::pb::etcdserverpb::cluster_client::ClusterClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{MemberUpdateRequest, MoveLeaderRequest, StatusRequest};

use super::{channel, get, put, runtime};
use crate::harness::{Cluster, Server, until_async};

const SERVER: Server = Server::Triune { disk: "real" };
const ABSENT: usize = 0;
const CHANGED: usize = 1;

#[test]
fn a_member_follows_a_leader_that_has_joined_while_it_was_down() {
    let mut cluster = Cluster::prepare_sized(SERVER, 5);
    cluster.start_founders();
    cluster.kill(ABSENT);
    cluster.kill(CHANGED);
    std::fs::remove_dir_all(cluster.data(CHANGED)).unwrap();
    cluster.launch(CHANGED);
    cluster.await_ready(CHANGED);

    runtime().block_on(async {
        let endpoints = cluster.endpoints();
        until_async("the new disk leads", async || make_leader(&endpoints, CHANGED).await).await;
        write(&cluster).await;
        return_and_read(&mut cluster).await;
    });
}

#[test]
fn a_member_forms_a_quorum_with_one_that_has_moved_while_it_was_down() {
    let mut cluster = Cluster::start(SERVER);
    // Its command line must not tell it the new address.
    let founders = Vec::from_iter(cluster.peer_addrs().iter().enumerate().map(|(at, addr)| format!("m{at}={addr}")));
    cluster.start_by(ABSENT, &[("--initial-cluster", founders.join(","))]);
    cluster.kill(ABSENT);
    runtime().block_on(async {
        let changed = channel(&cluster.endpoints()[CHANGED]);
        let status = MaintenanceClient::new(changed.clone()).status(StatusRequest::default()).await.unwrap();
        let id = status.into_inner().header.unwrap().member_id;
        let update = MemberUpdateRequest { id, peer_ur_ls: vec![format!("http://{}", cluster.move_peer(CHANGED))] };
        let mut third = ClusterClient::new(channel(&cluster.endpoints()[2]));
        until_async("the address is changed", async || third.member_update(update.clone()).await.ok()).await;
        cluster.kill(CHANGED);
        cluster.launch(CHANGED);
        write(&cluster).await;

        // Now there is no quorum without a link to the new address.
        cluster.kill(2);
        return_and_read(&mut cluster).await;
    });
}

async fn write(cluster: &Cluster) {
    let changed = channel(&cluster.endpoints()[CHANGED]);
    until_async("a put succeeds", async || put(&changed, "key", b"new").await.ok()).await;
}

async fn return_and_read(cluster: &mut Cluster) {
    cluster.launch(ABSENT);
    let returned = channel(&cluster.endpoints()[ABSENT]);
    let value = until_async("the member catches up", async || get(&returned, "key", false).await.ok()).await;
    assert_eq!(value.unwrap(), b"new");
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
