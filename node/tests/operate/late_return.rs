//! A member returns to a cluster whose members have changed while it was down.

use triune_kv::pb::etcdserverpb::cluster_client::ClusterClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{MemberUpdateRequest, MoveLeaderRequest, StatusRequest, StatusResponse};

use super::{channel, get, put, runtime};
use crate::harness::{Cluster, Server, until_async};

const SERVER: Server = Server::Triune { disk: "real" };
const ABSENT: usize = 0;
const CHANGED: usize = 1;

#[test]
fn a_member_follows_a_leader_that_has_joined_while_it_was_down() {
    let mut cluster = Cluster::prepare_sized(SERVER, 5);
    cluster.bootstrap();
    cluster.kill(ABSENT);
    cluster.kill(CHANGED);
    std::fs::remove_dir_all(cluster.data(CHANGED)).unwrap();
    cluster.launch(CHANGED);
    cluster.await_ready(CHANGED);

    runtime().block_on(async {
        make_leader(&cluster, CHANGED).await;
        write(&cluster).await;
        return_and_read(&mut cluster).await;
    });
}

#[test]
fn a_member_forms_a_quorum_with_one_that_has_moved_while_it_was_down() {
    let mut cluster = Cluster::start(SERVER);
    // Its command line must not contain the new address.
    let initial_members =
        Vec::from_iter(cluster.peer_addrs().iter().enumerate().map(|(at, addr)| format!("m{at}={addr}")));
    cluster.start_by(ABSENT, &[("--initial-cluster", initial_members.join(","))]);
    cluster.kill(ABSENT);
    runtime().block_on(async {
        let id = status(&cluster, CHANGED).await.header.unwrap().member_id;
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

async fn status(cluster: &Cluster, at: usize) -> StatusResponse {
    let mut client = MaintenanceClient::new(channel(&cluster.endpoints()[at]));
    until_async("the member answers", async || client.status(StatusRequest::default()).await.ok()).await.into_inner()
}

/// Requests a leadership transfer to `target` from each member until one succeeds.
async fn make_leader(cluster: &Cluster, target: usize) {
    let endpoints = cluster.endpoints();
    let mut turns = endpoints.iter().cycle();
    until_async("the leader hands over", async || {
        // A new disk has no ID until the member table lists it.
        let target_id = status(cluster, target).await.header?.member_id;
        MaintenanceClient::new(channel(turns.next()?)).move_leader(MoveLeaderRequest { target_id }).await.ok()
    })
    .await;
}
