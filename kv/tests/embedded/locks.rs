//! Locks and elections.

use std::time::Duration;

use tokio::task::{JoinHandle, JoinSet};
use tonic::Request;
use triune_kv::codec::Raw;
use triune_kv::internal::api_of;
use triune_kv::pb::etcdserverpb::lease_client::LeaseClient;
use triune_kv::pb::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest};
use triune_kv::pb::v3electionpb::election_server::Election;
use triune_kv::pb::v3electionpb::{CampaignRequest, LeaderRequest, ResignRequest};
use triune_kv::{Client, ErrorKind, Lock};
use triune_sim::cancel_at;

use crate::{BRIEFLY, compact, count, kind, next, soon, start, until};

/// Starts to wait for the lock `name`, and returns when the candidate has joined the queue.
async fn enqueue(client: &Client, name: &'static str) -> JoinHandle<Lock> {
    let before = count(client, name).await;
    let candidate = client.clone();
    let waiting = tokio::spawn(async move { candidate.lock(name).await.unwrap() });
    until(async || count(client, name).await > before).await;
    waiting
}

async fn leases(client: &Client) -> usize {
    let response = LeaseClient::new(client.channel()).lease_leases(LeaseLeasesRequest {}).await.unwrap();
    response.into_inner().leases.len()
}

#[tokio::test]
async fn a_lock_passes_through_its_queue_in_order_with_rising_tokens() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let first = client.try_lock("job").await.unwrap().unwrap();
    assert!(client.try_lock("job").await.unwrap().is_none());
    // The first waiter's watch now begins at a compacted revision.
    compact(&client).await;
    compact(&client).await;
    let impatient = enqueue(&client, "job").await;
    let second = enqueue(&client, "job").await;
    let third = enqueue(&client, "job").await;

    impatient.abort();
    until(async || count(&client, "job/").await == 3).await;
    client.kv::<()>("").put("fenced", &()).while_holding(&first).await.unwrap();
    assert!(!second.is_finished());
    let token = first.token();
    let key = first.key().escape_ascii().to_string();
    assert_eq!(format!("{first:?}"), format!("Lock {{ key: {key:?}, token: {token}, is_lost: false }}"));
    drop(first);
    let second = soon(second).await.unwrap();
    assert!(second.token() > token && !second.is_lost() && !third.is_finished());
    second.unlock().await.unwrap();
    soon(third).await.unwrap().unlock().await.unwrap();
    assert_eq!(count(&client, "job/").await, 0);
    cluster.stop().await;
}

#[tokio::test]
async fn a_burst_of_locks_completes_its_first_before_it_begins_its_last() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let mut tasks = JoinSet::new();
    for number in 0..1_000 {
        let client = client.clone();
        tasks.spawn(async move { client.lock(number).await.unwrap() });
    }
    let first = soon(tasks.join_next()).await.unwrap().unwrap();
    assert!(leases(&client).await < 1_000);
    tasks.shutdown().await;
    first.unlock().await.unwrap();
    until(async || count(&client, "").await == 0).await;
    cluster.stop().await;
}

#[tokio::test]
async fn many_waiters_of_one_name_have_few_leases_and_block_no_other_name() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let outer = client.lock("job").await.unwrap();
    let mut tasks = JoinSet::new();
    for _ in 0..150 {
        let client = client.clone();
        tasks.spawn(async move { client.lock("job").await.unwrap().unlock().await.unwrap() });
    }
    until(async || count(&client, "job/").await >= 9).await;
    soon(client.lock("nested")).await.unwrap().unlock().await.unwrap();
    assert_eq!(leases(&client).await, 9);
    assert!(soon(client.try_lock("job")).await.unwrap().is_none());
    drop(outer);
    soon(tasks.join_all()).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_waiter_without_a_lease_notices_an_outage() {
    let mut cluster = start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = cluster.client(follower);
    let held = client.lock("job").await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..8 {
        waiters.push(enqueue(&client, "job").await);
    }
    cluster.isolate(follower);
    assert_eq!(kind(soon(client.timeout(BRIEFLY).lock("job")).await), ErrorKind::Unavailable);
    for waiter in waiters {
        assert!(!waiter.is_finished());
        waiter.abort();
    }
    cluster.heal();
    held.unlock().await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn an_acquisition_that_is_dropped_at_any_step_leaves_no_lease() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let clock = client.kv::<()>("clock");
    let mut point = 0;
    while soon(cancel_at(point, client.lock("job"))).await.is_none() {
        point += 1;
    }
    // The steps run in a task, which `cancel_at` does not see. Each takes as long as another write.
    for writes in 1..4 {
        let waiting = async {
            for _ in 0..writes {
                clock.put("", &()).await.unwrap();
            }
        };
        tokio::select! {
            biased;
            () = waiting => {}
            _ = client.lock("job") => {}
        }
    }
    let lock = soon(client.lock("job")).await.unwrap();
    // A guard can also be dropped outside the runtime.
    std::thread::spawn(move || drop(lock)).join().unwrap();
    until(async || leases(&client).await == 0).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_holder_whose_key_is_deleted_is_told_and_fenced() {
    let cluster = start(1).await;
    let keys = cluster.client(0).kv::<()>("");
    let lock = cluster.client(0).lock("job").await.unwrap();
    assert!(keys.delete(lock.key().escape_ascii()).await.unwrap());
    soon(lock.lost()).await;
    assert_eq!(kind(keys.put("a", &()).while_holding(&lock).await), ErrorKind::Conflict);
    lock.unlock().await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn a_lock_that_could_never_be_held_is_an_error() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    client.kv::<()>("order/").put(1, &()).await.unwrap();
    assert_eq!(kind(soon(client.lock("order")).await), ErrorKind::Invalid);
    assert_eq!(kind(client.lock("").await), ErrorKind::Invalid);
    assert_eq!(kind(client.try_lock("order").await), ErrorKind::Invalid);
    assert_eq!(kind(client.lock_ttl(Duration::MAX).lock("job").await), ErrorKind::Invalid);
    cluster.stop().await;
}

#[tokio::test]
async fn a_lock_renews_itself_through_a_failover() {
    // An overloaded machine can rightly lose a lock with a short TTL. Without renewals, each TTL would be too short.
    assert!(survives_failover(Duration::from_secs(4)).await || survives_failover(Duration::from_secs(40)).await);
}

async fn survives_failover(ttl: Duration) -> bool {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await;
    let client = cluster.client((leader + 1) % 3);
    let Ok(lock) = client.lock_ttl(ttl).lock("job").await else { return false };
    let candidate = client.clone();
    let waiting = tokio::spawn(async move { candidate.lock("job").await.unwrap() });
    until(async || count(&client, "job/").await == 2 || lock.is_lost()).await;
    let Ok(crashed) = cluster.client(leader).lock_ttl(ttl).lock("other").await else { return false };
    cluster.crash(leader).await;
    soon(crashed.lost()).await;

    // The younger lease with the same TTL has expired when this returns.
    drop(soon(client.lock("other")).await.unwrap());
    assert!(!waiting.is_finished() || lock.is_lost(), "the lock has two holders");
    let has_survived = !lock.is_lost();
    drop(lock);
    drop(soon(waiting).await.unwrap());
    cluster.stop().await;
    has_survived
}

#[tokio::test]
async fn an_isolated_holder_knows_of_its_loss_before_the_next_one_begins() {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let old = cluster.client(follower).lock_ttl(Duration::from_secs(5)).lock("job").await.unwrap();
    cluster.isolate(follower);
    let new = soon(cluster.client(leader).lock("job")).await.unwrap();
    assert!(old.is_lost() && new.token() > old.token());

    cluster.heal();
    let keys = cluster.client(follower).kv::<()>("");
    assert_eq!(keys.get("a").await.unwrap(), None);
    assert_eq!(kind(keys.put("a", &()).while_holding(&old).await), ErrorKind::Conflict);
    old.unlock().await.unwrap();
    keys.put("a", &()).while_holding(&new).await.unwrap();
    drop(new);
    cluster.stop().await;
}

#[tokio::test]
async fn a_graceful_shutdown_releases_the_locks_whose_guards_are_dropped() {
    let mut cluster = start(1).await;
    let attentive = cluster.client(0).lock("released/attentive").await.unwrap();
    tokio::spawn(async move { attentive.lost().await });
    drop(cluster.client(0).lock("released/dropped").await.unwrap());
    cluster.restart(0).await.unwrap();
    assert_eq!(count(&cluster.client(0), "released/").await, 0);

    let still_working = cluster.client(0).lock("job").await.unwrap();
    cluster.restart(0).await.unwrap();
    assert!(still_working.is_lost());
    assert!(cluster.client(0).try_lock("job").await.unwrap().is_none());
    cluster.stop().await;
}

#[tokio::test]
async fn an_election_is_shared_with_etcds_service_and_reports_a_vacancy() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let mut leaders = client.observe_with::<String, Raw>("chief").await.unwrap();
    assert_eq!(next(&mut leaders).await.unwrap(), None);

    LeaseClient::new(client.channel()).lease_grant(LeaseGrantRequest { ttl: 3_600, id: 1 }).await.unwrap();
    let campaign = CampaignRequest { name: "chief".into(), lease: 1, value: "go".into() };
    let leader = Election::campaign(api_of(&client), Request::new(campaign)).await.unwrap().into_inner().leader;
    assert_eq!(next(&mut leaders).await.unwrap().unwrap().value, "go");
    assert!(client.try_lock("chief").await.unwrap().is_none());
    Election::resign(api_of(&client), Request::new(ResignRequest { leader })).await.unwrap();
    assert_eq!(next(&mut leaders).await.unwrap(), None);

    let leadership = client.campaign("chief", "rust").await.unwrap();
    assert_eq!(next(&mut leaders).await.unwrap().unwrap().token, leadership.token());
    let seen = Election::leader(api_of(&client), Request::new(LeaderRequest { name: "chief".into() })).await.unwrap();
    assert_eq!(seen.into_inner().kv.unwrap().key, leadership.key());
    let mut late = client.observe::<String>("chief").await.unwrap();
    assert_eq!(next(&mut late).await.unwrap().unwrap().value, "rust");

    drop(leadership);
    assert_eq!(next(&mut leaders).await.unwrap(), None);
    let leadership = client.campaign_with::<String, Raw>("chief", &"raw".to_owned()).await.unwrap();
    assert_eq!(next(&mut leaders).await.unwrap().unwrap().value, "raw");
    drop(leadership);
    cluster.stop().await;
}
