//! Locks and elections under faults. `clients/gateway.rs` compares their ordinary responses with etcd's.

use std::cell::Cell;

use futures_util::future::join_all;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::lease_client::LeaseClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, StatusRequest};
use triune_kv::pb::v3electionpb::{CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse};
use triune_kv::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::connections::with_member;
use super::{channel, put, runtime, serving};
use crate::harness::{Cluster, Server, TIMEOUT, until_async};

#[test]
fn waiters_get_the_lock_one_by_one_and_in_order_after_the_leader_dies() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    runtime().block_on(async {
        let mut members: Vec<_> = cluster.endpoints().iter().map(|endpoint| channel(endpoint)).collect();
        let leads = async |member: &Channel| {
            let status = MaintenanceClient::new(member.clone()).status(StatusRequest {}).await.unwrap().into_inner();
            status.leader == status.header.unwrap().member_id
        };
        let find_leader = async || join_all(members.iter().map(leads)).await.iter().position(|leads| *leads);
        let leader = until_async("a member leads", find_leader).await;
        grant_leases(&members[leader]).await;
        lock(members.remove(leader), 9).await.unwrap();
        // The order of arrival is the reverse of the order of the keys.
        let mut waiters = Vec::new();
        for (lease, member) in (1..9).rev().zip(members.iter().cycle()) {
            waiters.push((lease, tokio::spawn(lock(member.clone(), lease))));
            await_version(member, lease, 1).await;
        }
        cluster.kill(leader);
        let (next, member) = (Cell::new(9), &members[0]);
        let hold = async |lease| {
            serving(member).await;
            assert_eq!(next.replace(lease - 1), lease);
            unlock(member, lease).await;
        };
        let turns = waiters.into_iter().map(async |(lease, waiter)| {
            waiter.await.unwrap().unwrap();
            assert_eq!(next.get(), lease, "the lock has two holders");
            hold(lease).await;
        });
        tokio::time::timeout(TIMEOUT, async { tokio::join!(hold(9), join_all(turns)) }).await.unwrap();
    });
}

#[test]
fn a_cancelled_call_leaves_the_queue_but_does_not_remove_its_retry() {
    with_member(async |_, member| {
        grant_leases(&member).await;
        lock(member.clone(), 1).await.unwrap();
        let first = tokio::spawn(lock(member.clone(), 2));
        await_version(&member, 2, 1).await;
        let retry = tokio::spawn(lock(member.clone(), 2));
        await_version(&member, 2, 2).await;
        first.abort();
        let other = tokio::spawn(lock(member.clone(), 3));
        await_version(&member, 3, 1).await;
        other.abort();
        await_version(&member, 3, 0).await;
        unlock(&member, 1).await;
        retry.await.unwrap().unwrap();
    });
}

#[test]
fn a_candidate_that_lost_its_lease_is_not_elected_and_an_observer_misses_nothing() {
    with_member(async |_, member| {
        let campaign = |lease| {
            let request = CampaignRequest { name: NAME.into(), lease, value: lease.to_string().into() };
            call::<CampaignResponse>(member.clone(), "/v3electionpb.Election/Campaign", request)
        };
        grant_leases(&member).await;
        campaign(1).await.unwrap();
        let request = LeaderRequest { name: NAME.into() };
        let mut seen = call::<LeaderResponse>(member.clone(), "/v3electionpb.Election/Observe", request).await.unwrap();
        let mut next_value = async || seen.message().await.unwrap().unwrap().kv.unwrap().value;
        assert_eq!(next_value().await, "1");

        let expired = tokio::spawn(campaign(2));
        await_version(&member, 2, 1).await;
        LeaseClient::new(member.clone()).lease_revoke(LeaseRevokeRequest { id: 2 }).await.unwrap();
        join_all((0..20).map(async |_| put(&member, &key(1), b"news").await.unwrap())).await;
        unlock(&member, 1).await;
        assert_eq!(expired.await.unwrap().unwrap_err().message(), "election: not leader");
        campaign(3).await.unwrap();
        for expected in ["news"; 20].into_iter().chain(["3"]) {
            assert_eq!(next_value().await, expected);
        }
    });
}

async fn call<R: Message + Default + 'static>(
    member: Channel,
    path: &str,
    request: impl Message + 'static,
) -> Result<Streaming<R>, Status> {
    let mut client = Grpc::new(member);
    client.ready().await.unwrap();
    Ok(client.server_streaming(Request::new(request), path.parse().unwrap(), ProstCodec::default()).await?.into_inner())
}

async fn lock(member: Channel, lease: i64) -> Result<(), Status> {
    call::<LockResponse>(member, "/v3lockpb.Lock/Lock", LockRequest { name: NAME.into(), lease }).await.map(drop)
}

async fn unlock(member: &Channel, lease: i64) {
    let request = UnlockRequest { key: key(lease).into() };
    call::<UnlockResponse>(member.clone(), "/v3lockpb.Lock/Unlock", request).await.unwrap();
}

async fn grant_leases(member: &Channel) {
    for id in 1..=9 {
        LeaseClient::new(member.clone()).lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
    }
}

/// A missing key has version 0.
async fn await_version(member: &Channel, lease: i64, version: i64) {
    let has_version = async || {
        let request = RangeRequest { key: key(lease).into(), ..Default::default() };
        let kvs = KvClient::new(member.clone()).range(request).await.ok()?.into_inner().kvs;
        (kvs.first().map_or(0, |kv| kv.version) == version).then_some(())
    };
    until_async("the candidate's key changes", has_version).await;
}

fn key(lease: i64) -> String {
    format!("{NAME}/{lease:x}")
}

const NAME: &str = "job";
