//! Three real processes under `kill -9`, SIGSTOP and simultaneous crashes, with 32 writing clients. No acknowledged
//! write may be lost, and the history must be linearizable.
//!
//! `cargo test --test process` runs the short form on Raft; `TRIUNE_FULL=1` runs 55,000 requests and 20 faults. With
//! `TRIUNE_PROCESS_SERVER=etcd` the same runs against Debian's etcd, which validates the test on a server known to be
//! good. `SEED` repeats the choice of requests and faults, but not their interleaving.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    unreachable_pub,
    reason = "a test: a panic is its way to fail, and it has no readers outside"
)]

mod backup;
mod faults;
mod groups;
#[path = "../harness/mod.rs"]
mod harness;
mod history;
mod jump;
mod linear;
mod membership;
mod order;
mod orders;
mod survey;
mod workload;

use std::{
    rc::Rc,
    time::{SystemTime, UNIX_EPOCH},
};

use faults::Fault;
use harness::{Cluster, Server};
use order::Violation;
use workload::{Random, Shared};

/// The tests that run with each consensus protocol.
macro_rules! on_each_protocol {
    ($($(#[$when:meta])? $protocol:ident),*) => {$(
        mod $protocol {
            use super::{Server, scenario, membership, run};

            const PROTOCOL: &str = stringify!($protocol);

            #[test]
            $(#[$when])?
            fn acknowledged_writes_survive_kills_and_pauses() {
                run(Server::Triune { disk: "real" }, PROTOCOL).unwrap_or_else(|violation| panic!("{violation}"));
            }

            #[test]
            $(#[$when])?
            fn acknowledged_writes_survive_the_loss_of_all_unsynced_bytes() {
                run(Server::Triune { disk: "lossy" }, PROTOCOL).unwrap_or_else(|violation| panic!("{violation}"));
            }

            #[test]
            $(#[$when])?
            fn the_cluster_grows_shrinks_heals_and_restarts_under_load() {
                scenario(PROTOCOL, membership::grow_shrink_heal_upgrade);
            }

            #[test]
            $(#[$when])?
            fn a_follower_that_survives_the_leader_and_the_majority_has_all_that_was_acknowledged() {
                scenario(PROTOCOL, membership::majority_lost_with_the_leader);
            }
        }
    )*};
}

on_each_protocol!(
    raft,
    #[ignore = "slow: `--include-ignored` runs it"]
    paxos,
    #[ignore = "slow: `--include-ignored` runs it"]
    zab
);

#[test]
fn the_survivor_of_a_lost_majority_becomes_a_new_cluster_that_grows() {
    scenario("raft", membership::majority_lost);
}

#[test]
fn the_history_stays_linearizable_across_the_revision_jump_of_a_recovery() {
    scenario("raft", membership::majority_lost_and_revision_jumps);
}

#[test]
#[ignore = "needs an optimised build: .ci/long has it"]
fn two_hundred_groups_quiesce_wake_elect_and_survive_a_lost_majority() {
    scenario("raft", groups::rest_wake_elect_recover);
}

#[test]
fn an_order_is_in_all_three_stores_or_in_none() {
    place_orders("raft", "lossy");
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn orders_are_atomic_with_every_protocol_and_disk() {
    place_orders("raft", "real");
    place_orders("paxos", "lossy");
    place_orders("zab", "lossy");
}

fn place_orders(protocol: &'static str, disk: &'static str) {
    scenario(protocol, |protocol, seed, full| async move {
        let cluster = Cluster::start_with(Server::Triune { disk }, &["--protocol", protocol]);
        orders::place_and_check(cluster, seed, full).await;
        Ok(())
    });
}

#[test]
fn a_backup_under_load_has_each_order_in_all_three_stores_or_in_none() {
    scenario("raft", |protocol, _, full| async move {
        backup::take_and_restore(protocol, full).await;
        Ok(())
    });
}

/// Validates the test itself: without syncs, it must name a lost write.
///
/// The only fault is one power failure of all members. A member that fails alone notices its loss and takes a new disk
/// ID. If two have done so before a power failure, the cluster rightly stays down, and there is no history to check.
#[cfg(feature = "mutants")]
#[test]
fn a_disk_that_does_not_sync_is_caught() {
    match run_with(Server::Triune { disk: "lossy,nosync" }, "raft", &[Fault::KillAll]) {
        Err(Violation::LostWrite(text)) => eprintln!("caught, as it must be: {text}"),
        Err(other) => panic!("caught, but no lost write is named: {other}"),
        Ok(()) => panic!("members that sync nothing lost nothing: this test would not see a loss"),
    }
}

/// Runs a scenario with the seed and the size from the environment.
fn scenario<F: Future<Output = Result<(), Violation>>>(
    protocol: &'static str,
    play: impl FnOnce(&'static str, u64, bool) -> F,
) {
    let (seed, full) = (seed(), is_full());
    eprintln!("{protocol}: SEED={seed}");
    let ended = on_this_thread(play(protocol, seed, full));
    ended.unwrap_or_else(|violation| panic!("{violation}"));
}

fn run(server: Server, protocol: &'static str) -> Result<(), Violation> {
    run_with(server, protocol, &faults::mixed(if is_full() { 20 } else { 4 }))
}

fn run_with(server: Server, protocol: &'static str, faults: &[Fault]) -> Result<(), Violation> {
    let (server, flags) = match std::env::var("TRIUNE_PROCESS_SERVER").as_deref() {
        Ok("etcd") => (Server::Etcd, &[][..]),
        Ok(other) => panic!("TRIUNE_PROCESS_SERVER={other}: expected etcd, or nothing"),
        Err(_) => (server, &["--protocol", protocol][..]),
    };
    let requests = if is_full() { 55_000 } else { 4_000 };
    let seed = seed();
    eprintln!("{server:?} {flags:?}: {requests} requests, {} faults, SEED={seed}", faults.len());
    on_this_thread(load_and_check(Cluster::start_with(server, flags), requests, faults, seed))
}

fn is_full() -> bool {
    std::env::var_os("TRIUNE_FULL").is_some()
}

fn seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").subsec_nanos();
    std::env::var("SEED").map_or(now.into(), |seed| seed.parse().expect("SEED is a number"))
}

fn on_this_thread<T>(run: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    tokio::task::LocalSet::new().block_on(&runtime, run)
}

async fn load_and_check(mut cluster: Cluster, requests: usize, faults: &[Fault], seed: u64) -> Result<(), Violation> {
    let shared = Shared::new(&cluster.endpoints(), requests);
    let mut random = Random(seed);
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..CLIENTS {
        clients.spawn_local(workload::client(Rc::clone(&shared), number, random.0 ^ (number as u64) << 32));
    }
    faults::inject(&mut cluster, &shared, faults, &mut random).await;
    shared.released.set(true);
    while let Some(ended) = clients.join_next().await {
        ended.expect("clients do not panic");
    }
    cluster.check_running();
    let survey = survey::take(&cluster, &shared.channels).await.map_err(Violation::Contradiction)?;
    let records = shared.records.take();
    let summary = order::check(&records, &survey.events, &shared.expiring.borrow())?;
    if let Some(lost) = shared.lost_leases.borrow().first() {
        return Err(Violation::LostWrite(lost.clone()));
    }
    survey.check_end().map_err(Violation::Contradiction)?;
    let linear = linear::check(&records, &summary, &survey.events).map_err(Violation::Contradiction)?;
    eprintln!(
        "{} requests, {} revisions: {} writes and {} reads stand in the order, {} unknown took effect, {} leases ran \
         out; {linear}",
        records.len(),
        summary.revisions,
        summary.writes,
        summary.reads,
        summary.took_effect.len(),
        summary.leases_ended,
    );
    assert!(summary.writes > requests / 10 && summary.reads > requests / 10, "the run did something");
    Ok(())
}

const CLIENTS: usize = 32;
