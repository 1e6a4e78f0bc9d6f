//! The resource: what it concludes from each reply of the server, and the example that uses it.

#[path = "../../examples/bank.rs"]
#[expect(dead_code, reason = "its main")]
mod bank;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use triune_transport::NodeId;
use triune_txn::commit::{Protocol, TxnId};
use triune_txn::driver::{Promise, Resource, ResourceError};
use triune_txn::postgres::PostgresResource;
use triune_txn::{paxos_commit::PaxosCommit, three_phase::ThreePhase, two_phase::TwoPhase};

use super::*;

const INSERT: &str = "INSERT INTO t VALUES (1)";
/// The rows and the prepared transactions.
const COUNTS: &str = "SELECT (SELECT count(*) FROM t), count(*) FROM pg_prepared_xacts";

fn with_table(settings: &[&str]) -> Postgres {
    let server = Postgres::start_with(settings);
    server
        .sql("CREATE TABLE t (n int UNIQUE DEFERRABLE INITIALLY DEFERRED); CREATE ROLE me LOGIN; GRANT ALL ON t TO me");
    server
}

fn resource(url: &str) -> Arc<PostgresResource> {
    Arc::new(PostgresResource::new(format!("{url}?user=me").parse().unwrap(), "ours"))
}

fn txn(seq: u64) -> TxnId {
    TxnId::new(NodeId(0xab), 1, seq)
}

/// Returns the redo.
async fn prepared(resource: &PostgresResource, seq: u64) -> Bytes {
    match resource.prepare(txn(seq), format!("INSERT INTO t VALUES ({seq})").into()).await.unwrap() {
        Promise::Yes { redo } => redo,
        Promise::ReadOnly => panic!("it wrote"),
    }
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, ResourceError>, message: &str) {
    assert!(matches!(&result, Err(ResourceError::Rejected { why }) if why.contains(message)), "{result:?}");
}

#[track_caller]
fn assert_failed(result: Result<(), ResourceError>, message: &str) {
    assert!(matches!(&result, Err(ResourceError::Failed { why }) if why.contains(message)), "{result:?}");
}

#[tokio::test]
async fn only_work_that_is_really_prepared_votes_yes() {
    let server = with_table(&["max_prepared_transactions = 2"]);
    let resource = resource(&server.url());
    for (body, message) in [
        ("INSERT INTO t VALUES (1); SELECT 1 / 0", "division by zero"),
        ("INSERT INTO t VALUES (1), (1)", "23505"),
        ("INSERT INTO t VALUES (1); ROLLBACK", "ended the transaction"),
        ("ROLLBACK AND CHAIN; INSERT INTO t VALUES (1)", "ended the transaction"),
        ("INSERT INTO t VALUES (1); NOTIFY changes", "cannot PREPARE"),
    ] {
        assert_rejected(resource.prepare(txn(1), body.into()).await, message);
    }
    let read = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; TABLE t";
    assert_eq!(resource.prepare(txn(1), read.into()).await, Ok(Promise::ReadOnly));
    assert_eq!(server.sql(COUNTS), "0|0");

    prepared(&resource, 2).await;
    assert_rejected(resource.prepare(txn(2), INSERT.into()).await, "42710");
    prepared(&resource, 3).await;
    assert_rejected(resource.prepare(txn(4), INSERT.into()).await, "53200");
    for _ in 0..2 {
        resource.commit(txn(2)).await.unwrap();
        resource.abort(txn(3)).await.unwrap();
    }
    assert_eq!((server.sql(COUNTS), server.sql("TABLE t")), ("1|0".into(), "2".into()));
}

#[tokio::test]
async fn branches_survive_a_crash_of_both_sides_and_only_ours_are_listed() {
    let server = with_table(&[]);
    let before = resource(&server.url());
    let mut redo = Vec::new();
    for seq in 1..=4 {
        redo.push(prepared(&before, seq).await);
    }
    before.commit(txn(1)).await.unwrap();
    before.abort(txn(2)).await.unwrap();
    server.sql("BEGIN; PREPARE TRANSACTION 'triune:theirs:ab.1.5'");
    server.crash();
    let after = resource(&server.url());
    assert_failed(after.recover(txn(1), redo[0].clone()).await, "cannot connect");
    server.restart();
    for (seq, redo) in (1..=3).zip(redo) {
        after.recover(txn(seq), redo).await.unwrap();
    }
    let mut held = after.list_prepared().await.unwrap();
    held.sort();
    assert_eq!(held, [txn(3), txn(4)]);
    for seq in [1, 3] {
        after.commit(txn(seq)).await.unwrap();
        after.abort(txn(seq + 1)).await.unwrap();
    }
    assert_eq!((server.sql(COUNTS), server.sql("SELECT sum(n) FROM t")), ("2|1".into(), "4".into()));
}

#[tokio::test]
async fn a_branch_that_somebody_finished_the_other_way_is_reported() {
    let server = with_table(&[]);
    let resource = resource(&server.url());
    prepared(&resource, 1).await;
    prepared(&resource, 2).await;
    server.sql("ROLLBACK PREPARED 'triune:ours:ab.1.1'; COMMIT PREPARED 'triune:ours:ab.1.2'");
    assert_failed(resource.commit(txn(1)).await, "another session finished");
    assert_failed(resource.abort(txn(2)).await, "another session finished");
    resource.forget(txn(1));
    resource.commit(txn(1)).await.unwrap();
}

#[tokio::test]
async fn a_prepare_that_outlasts_our_timeout_never_completes() {
    let server = with_table(&[]);
    // The check of the deferred constraint, and so PREPARE, waits for this transaction.
    let other = session(&server, &format!("BEGIN; {INSERT}")).await;
    let resource = resource(&server.url());
    let body = format!("SET LOCAL statement_timeout = 0; {INSERT}");
    let impatient = PostgresResource::new(format!("{}?user=me&reply_timeout=2", server.url()).parse().unwrap(), "ours");
    assert_rejected(impatient.prepare(txn(1), body.clone().into()).await, "no reply");
    let preparing = "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'PREPARE%'";
    assert_eq!(server.sql(preparing), "0");

    // The same if our process dies: the next one ends the session before it lists the branches.
    let mut abandoned = Box::pin(resource.prepare(txn(2), body.into()));
    while server.sql(preparing) == "0" {
        tokio::time::timeout(Duration::from_millis(20), &mut abandoned).await.unwrap_err();
    }
    drop(abandoned);
    assert_eq!(resource.list_prepared().await.unwrap(), []);
    assert_eq!(server.sql(preparing), "0");
    other.execute("ROLLBACK").await.unwrap();
    assert_eq!(server.sql(COUNTS), "0|0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_counts_until_the_synchronous_standby_has_it() {
    let primary = with_table(&[]);
    let standby = primary.standby();
    primary.wait_for_standbys();
    let resource = resource(&both(&primary, &standby));
    let interrupt = |how: &str, statement: &str| {
        let waiting = format!("FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '{statement}%'");
        primary.wait_until(&format!("SELECT count(*) = 1 {waiting}"));
        primary.sql(&format!("SELECT pg_{how}_backend(pid) {waiting}"));
    };
    for (seq, how) in [(1, "cancel"), (2, "terminate")] {
        prepared(&resource, seq + 10).await;
        standby.crash();
        // The interrupted COMMIT PREPARED has committed here, and so its retry finds nothing to do.
        for statement in ["COMMIT PREPARED", "SELECT pg_logical_emit_message"] {
            let resource = resource.clone();
            let commit = tokio::spawn(async move { resource.commit(txn(seq + 10)).await });
            interrupt(how, statement);
            assert_failed(commit.await.unwrap(), "");
        }
        let preparing = resource.clone();
        let vote = tokio::spawn(async move { preparing.prepare(txn(seq), INSERT.into()).await });
        interrupt(how, "PREPARE");
        standby.restart();
        assert_rejected(vote.await.unwrap(), "");
        resource.commit(txn(seq + 10)).await.unwrap();
        assert_eq!(primary.sql(COUNTS), format!("{seq}|0"));
    }

    let finished = prepared(&resource, 3).await;
    prepared(&resource, 4).await;
    resource.commit(txn(3)).await.unwrap();
    primary.crash();
    standby.promote();
    let resource = self::resource(&both(&primary, &standby));
    resource.recover(txn(3), finished).await.unwrap();
    resource.commit(txn(3)).await.unwrap();
    resource.commit(txn(4)).await.unwrap();
    assert_eq!(standby.sql(COUNTS), "4|0");
}

#[tokio::test]
async fn a_branch_that_a_failover_lost_is_not_taken_for_finished() {
    let primary = with_table(&[]);
    let standby = primary.standby();
    standby.crash();
    let resource = resource(&both(&primary, &standby));
    let redo = prepared(&resource, 1).await;
    let xid = primary.sql("SELECT transaction FROM pg_prepared_xacts");
    primary.crash();
    standby.restart();
    assert_failed(resource.commit(txn(1)).await, "");
    standby.promote();
    standby.sql("INSERT INTO t VALUES (7)");
    assert_eq!(standby.sql(&format!("SELECT pg_xact_status('{xid}')")), "committed");
    assert_failed(resource.commit(txn(1)).await, "may have lost it");
    assert_rejected(resource.recover(txn(1), redo).await, "may have lost it");
}

/// Runs the example, and returns its last two lines.
async fn after_the_coordinator_dies<P: Protocol<Msg: Send> + Send + 'static>() -> Vec<String> {
    let servers = [Postgres::start(), Postgres::start()];
    let mut lines = Vec::new();
    let story = bank::run::<P>(servers.each_ref().map(|server| server.url().parse().unwrap()), |line| lines.push(line));
    let ended = tokio::time::timeout(Duration::from_secs(60), story).await;
    assert!(matches!(ended, Ok(Ok(()))), "{ended:?} after {lines:?}");
    let before =
        ["anna sends 30: Commit", "anna sends 500: Abort"].map(|line| format!("{line}; anna has 70, ben has 130"));
    assert_eq!(lines[..2], before);
    assert_eq!(servers.each_ref().map(|server| server.sql("SELECT count(*) FROM pg_prepared_xacts")), ["0", "0"]);
    lines.split_off(3)
}

#[tokio::test]
async fn two_phase_commit_keeps_the_accounts_locked_until_the_coordinator_is_back() {
    let expected =
        ["without it: anna is locked, ben is locked", "retried after its restart: Abort; anna has 70, ben has 130"];
    assert_eq!(after_the_coordinator_dies::<TwoPhase>().await, expected);
}

#[tokio::test]
async fn three_phase_commit_aborts_without_the_coordinator() {
    let expected =
        ["without it: anna has 70, ben has 130", "retried after its restart: Abort; anna has 70, ben has 130"];
    assert_eq!(after_the_coordinator_dies::<ThreePhase>().await, expected);
}

#[tokio::test]
async fn paxos_commit_commits_without_the_coordinator() {
    let expected =
        ["without it: anna has 20, ben has 180", "retried after its restart: Commit; anna has 20, ben has 180"];
    assert_eq!(after_the_coordinator_dies::<PaxosCommit>().await, expected);
}
