//! Tests the store's conformance, its prepared transactions and active expiry. `tests/keyspace/` tests the commands.

use bytes::Bytes;
use triune_member::api::CommandId;
use triune_member::store::{Rng, conformance};
use triune_storage::MemStore;
use triune_txn::global::{Branch, Vote, Voter as _};

use super::*;
use crate::store::txn::{self, Compare, Prepare, Test, Txn};

fn batch(commands: String) -> Batch {
    Batch { db: 8, commands: commands.into(), ..Batch::default() }
}

fn draw(rng: &mut Rng) -> Op {
    let (key, n) = (["a", "b", "l", "s"][rng.draw() as usize % 4], rng.draw() % 20);
    let commands = match rng.draw() % 9 {
        0 => return Op::Expire(1),
        1 => {
            let (push, pop) = (["RPUSH", key, "x"].map(Bytes::from), ["SPOP", "s"].map(Bytes::from));
            let steps = [&push[..], &pop].map(|args| txn::Step::command(8, args).unwrap());
            return Op::Txn(Txn { bytes_max: 900, ..Txn::new(vec![], steps.into(), vec![]) });
        }
        2 => {
            let compare = Compare::new(8, "a".into(), Test::Less, "5".into());
            let success =
                vec![txn::Step::set(8, "b".into(), n.to_string().into(), Some(n)), txn::Step::get(8, key.into())];
            return Op::Txn(Txn::new(vec![compare], success, vec![txn::Step::delete(8, key.into())]));
        }
        3 => format!("INCRBY a {n}\n"),
        4 => format!("RPUSH l {n} x\nLREM l 1 x\n"),
        5 => format!("SADD s {n} x{n}\nSPOP s\n"),
        6 => format!("PEXPIRE {key} {n}\n"),
        7 => "XADD x MAXLEN 1 * f v\nXGROUP CREATE x g 0\nXREADGROUP GROUP g c STREAMS x >\nXAUTOCLAIM x g d 0 0\n"
            .into(),
        _ => "BLPOP l 0\nRENAME a b\n".to_owned(),
    };
    Op::Batch(Batch { bytes_max: 900, revision: Batch::REVISION, ..batch(commands) })
}

#[test]
fn the_cache_conforms() {
    let everything = batch("MGET a b\nPTTL b\nLRANGE l 0 -1\nSMEMBERS s\nKEYS *\nDBSIZE\nXINFO STREAM x FULL\n".into());
    let versions = Query::Versions { db: 8, keys: ["a", "b", "l", "s"].map(Bytes::from).into() };
    conformance::run::<CacheStore>(draw, &[Query::Batch { batch: everything, now_ms: 0 }, versions]);
}

/// Prepares and finishes a few transactions between the other operations, on the same keys.
#[test]
fn the_prepared_locks_conform() {
    let draw = |rng: &mut Rng| match (draw(rng), rng.draw() % 3, rng.draw() % 5) {
        // No coordinator commits a vetoed branch, and only this transaction's success branch can meet a wrong type.
        (Op::Txn(txn), 1, 1..) if !txn.compares.is_empty() => Op::Txn(txn),
        (Op::Txn(txn), id, 1..) => Op::Txn(prepared(id, txn)),
        (_, id, 0) => CacheStore::finish(id, [None, Some(Branch::Success), Some(Branch::Failure)][id as usize]),
        (op, ..) => op,
    };
    let read = |commands: &str| Query::Batch { batch: batch(commands.into()), now_ms: 0 };
    conformance::run::<CacheStore>(draw, &["GET a\n", "PTTL b\n", "LRANGE l 0 -1\n", "SMEMBERS s\n"].map(read));
}

fn prepared(id: u64, txn: Txn) -> Txn {
    Txn { prepare: Some(Prepare { id, deadline_ms: 5_000, waits: false }), ..txn }
}

/// One replica, whose own member makes all calls.
struct Replica(CacheStore, u64);

impl Replica {
    /// `k` expires at 100, and transaction 1 has locked it since 50. It appends to `k`.
    fn with_prepared_txn() -> Self {
        let rows: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
        let (group, now) = (GroupId(1), Nanos::ZERO);
        let setup = Setup { group, now, election_min: now };
        let mut replica = Self(CacheStore::new(CacheStore::load(&rows).unwrap(), &Limits::default(), &setup), 0);
        replica.run("SET k a PX 100\nSET other x\n");
        replica.1 = 50;
        let append = txn::Step::command(8, &["APPEND", "k", "b"].map(Bytes::from)).unwrap();
        let vote = replica.apply(Op::Txn(prepared(1, Txn::new(vec![], vec![append], vec![]))));
        assert_eq!(vote, Ok(CacheReply::Vote(Vote { serial: 1, compares_hold: true, vetoes: vec![], results: None })));
        replica
    }

    fn apply(&mut self, op: Op) -> Result<CacheReply, Failure> {
        let (command, ticket) = (CommandId { session: 1, seq: 1 }, Some(Ticket::Command(1)));
        let origin = Origin { index: Index(1), stamp_ms: self.1, seed: 1, command, ticket };
        let Step::Done(reply) = self.0.apply(&mut Context::new(Nanos::ZERO), &origin, op)? else { panic!() };
        self.0.check_invariants();
        Ok(reply)
    }

    fn run(&mut self, commands: &str) -> End {
        let Ok(CacheReply::Replies(replies)) = self.apply(Op::Batch(batch(commands.into()))) else { panic!() };
        replies.end
    }

    fn commit(&mut self, is_from_coordinator: bool) -> Option<Bytes> {
        let finish = Op::Finish(Finish { id: 1, succeeded: Some(true), is_from_coordinator });
        if let Ok(CacheReply::Txn(mut results)) = self.apply(finish) { Some(results.remove(0).reply) } else { None }
    }
}

#[test]
fn whatever_could_touch_a_locked_key_is_rejected_until_the_outcome() {
    let mut replica = Replica::with_prepared_txn();
    let commands = ["GET k\n", "SELECT 9\nMOVE k 8\n", "FLUSHDB\n", "SWAPDB 8 9\n", "KEYS *\n", "SORT l BY *\n"];
    assert_eq!(commands.map(|it| replica.run(it)), [End::TryAgain; 6]);
    assert_eq!(replica.run("GET other\n"), End::Complete);
    assert_eq!(replica.0.durable.versions(8, &["k".into()]), None);
    let read = Txn::new(vec![], vec![txn::Step::get(8, "k".into())], vec![]);
    for txn in [prepared(2, read.clone()), read] {
        assert_eq!(replica.apply(Op::Txn(txn)), Err(RequestError::from(RetryReason::Locked).into()));
    }
    replica.apply(CacheStore::finish(1, None)).unwrap();
    assert_eq!(commands.map(|it| replica.run(it)), [End::Complete; 6]);
}

#[test]
fn a_commit_finds_its_keys_as_the_vote_did_although_they_expire_or_are_picked_for_eviction() {
    let mut replica = Replica::with_prepared_txn();
    let policy = "volatile-ttl".parse().unwrap();
    for _ in ["sets the policy", "names the key"] {
        let eviction = replica.0.durable.plan_eviction(policy, 1);
        replica.apply(Op::Evict(eviction)).unwrap();
    }
    replica.1 = 200;
    replica.apply(Op::Expire(10)).unwrap();
    replica.run("SET other y\n");
    assert_eq!(replica.commit(true).unwrap(), ":2\r\n");
    assert_eq!(replica.0.durable.clock_ms(), 200);
}

#[test]
fn the_coordinator_gets_its_results_although_recovery_has_committed_first() {
    let mut replica = Replica::with_prepared_txn();
    replica.commit(false).unwrap();
    assert_eq!(replica.commit(true).unwrap(), ":2\r\n");
}

#[test]
fn a_follower_has_the_results_of_a_commit_that_the_coordinator_repeats() {
    let mut replica = Replica::with_prepared_txn();
    let command = CommandId { session: 2, seq: 1 };
    let origin = Origin { index: Index(1), stamp_ms: 50, seed: 1, command, ticket: None };
    let finish = Op::Finish(Finish::by_coordinator(1, Some(Branch::Success)));
    replica.0.apply(&mut Context::new(Nanos::ZERO), &origin, finish).unwrap();
    for _ in 0..2 {
        assert_eq!(replica.commit(true).unwrap(), ":2\r\n");
    }
}

#[test]
fn later_commits_do_not_displace_the_results_that_recovery_keeps() {
    let mut replica = Replica::with_prepared_txn();
    replica.commit(false).unwrap();
    for id in 2..5_000 {
        replica.0.prepared.keep_results(Nanos::ZERO, Committed { id, is_from_coordinator: true }, &[]);
    }
    assert_eq!(replica.commit(true).unwrap(), ":2\r\n");
}

#[test]
fn kept_results_expire_in_an_idle_group() {
    for is_from_coordinator in [true, false] {
        let mut replica = Replica::with_prepared_txn();
        replica.commit(is_from_coordinator).unwrap();
        replica.0.turn(&mut Context::new(Nanos::from_secs(29))).unwrap();
        assert!(replica.commit(true).is_some());

        assert_eq!(replica.0.next_turn(), Some(Nanos::from_secs(30)));
        replica.0.turn(&mut Context::new(Nanos::from_secs(30))).unwrap();
        assert_eq!((replica.commit(true), replica.0.next_turn()), (None, None));
    }
}

#[test]
fn a_follower_keeps_the_result_of_a_read_without_counting_it() {
    let mut replica = Replica::with_prepared_txn();
    replica.apply(CacheStore::finish(1, None)).unwrap();
    let get = txn::Step::command(8, &["STRLEN", "other"].map(Bytes::from)).unwrap();
    replica.apply(Op::Txn(prepared(1, Txn::new(vec![], vec![get], vec![])))).unwrap();
    let hits = replica.0.durable.stats().hits;
    let command = CommandId { session: 2, seq: 1 };
    let origin = Origin { index: Index(1), stamp_ms: 50, seed: 1, command, ticket: None };
    let finish = Op::Finish(Finish::by_coordinator(1, Some(Branch::Success)));
    replica.0.apply(&mut Context::new(Nanos::ZERO), &origin, finish).unwrap();
    assert_eq!(replica.commit(true).unwrap(), ":1\r\n");
    assert_eq!(replica.0.durable.stats().hits, hits);
}

#[test]
fn a_defragmentation_waits_for_the_rows_of_a_flushed_database() {
    let mut replica = Replica::with_prepared_txn();
    let mut cx = Context::new(Nanos::ZERO);
    replica.commit(true).unwrap();
    let value = "v".repeat(200);
    for n in 0..5_000 {
        replica.0.durable.apply(
            &batch(format!("SET {n} {value}\n")),
            Stamp { now_ms: 50, seed: 1 },
            ReplyPolicy::Discard,
        );
    }
    replica.0.durable.apply(&batch("FLUSHDB\n".into()), Stamp { now_ms: 50, seed: 1 }, ReplyPolicy::Discard);
    let garbage = replica.0.durable.take_garbage().unwrap();
    replica.0.background.on_freed(&mut cx, garbage.free());
    assert!(replica.0.is_removing_rows());

    replica.0.take_rows(Index(1), &mut StoreBatch::default());
    assert!(replica.0.is_removing_rows());
    replica.0.rows_done(&mut cx, FlushOutcome::Durable);
    assert!(!replica.0.is_removing_rows());
}

#[test]
fn a_new_leader_learns_the_time_with_one_expiry_cycle_and_then_waits_for_the_deadline() {
    let (mut durable, mut active_expiry, at) = (Durable::default(), ActiveExpiry::default(), Nanos::from_millis);
    assert_eq!(active_expiry.next_tick(&durable), None);
    durable.apply(&batch("SET a 1 PXAT 9999\n".into()), Stamp { now_ms: 1_000, seed: 1 }, ReplyPolicy::Discard);

    let op = active_expiry.tick(at(50), &durable).unwrap();
    assert_eq!(active_expiry.next_tick(&durable), Some(at(1_050)), "a lost proposal is retried");
    durable.expire(Stamp { now_ms: 7_000, seed: 2 }, 1);
    active_expiry.applied(at(60), &op);
    assert_eq!(active_expiry.tick(at(3_059), &durable), None);
    assert_eq!(active_expiry.tick(at(3_060), &durable), Some(op));
}
