//! The leader's store while it lends its keyspace: what waits, for how long, and in which order it continues.

use std::sync::Arc;

use triune_cache::internal::store::{CacheReply, CacheStore, Input, Limits, LoanControl, Op, Query};
use triune_cache::internal::txn::Txn;
use triune_cache::internal::{Batch, End};
use triune_cache::testing::{Draft, Interruption};
use triune_member::api::CommandId;
use triune_member::store::{Context, Effect, Engine as _, Job, Origin, Setup, Step, Ticket};
use triune_storage::{Epoch, Index, MemStore, OrderedStore, StoreBatch};
use triune_transport::{GroupId, Nanos};

use crate::durable::{STAMP, batch};
use crate::loans::{draft, run};
use crate::readable;

/// A store with the part of a member that it needs.
struct Leader {
    store: CacheStore,
    now: Nanos,
    last_seq: u64,
    /// Proposed and not applied yet.
    log: Vec<(CommandId, Op)>,
    answers: Vec<CacheReply>,
    /// Work for another thread that has not run yet.
    jobs: Vec<Job<Input>>,
}

impl Leader {
    /// The key `k` is 1.
    fn new() -> Self {
        let rows: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
        let now = Nanos::ZERO;
        let setup = Setup { group: GroupId(0), now, election_min: now };
        let store = CacheStore::new(CacheStore::load(&rows).unwrap(), &Limits::default(), &setup);
        let mut leader = Self { store, now, last_seq: 0, log: Vec::new(), answers: Vec::new(), jobs: Vec::new() };
        leader.turn(|store, cx| store.begin(cx, Epoch(1)));
        leader.propose(batch("SET k 1"));
        leader.apply_log();
        leader
    }

    fn turn<R>(&mut self, call: impl FnOnce(&mut CacheStore, &mut Context<CacheStore>) -> R) -> R {
        let mut cx = Context::new(self.now);
        let result = call(&mut self.store, &mut cx);
        self.store.turn(&mut cx).unwrap();
        for effect in cx.effects {
            match effect {
                Effect::Prepared(id, op) => self.log.push((id, op)),
                Effect::Reply(_, answer) => self.answers.push(answer.unwrap()),
                Effect::Offload(job) => self.jobs.push(job),
                _ => {}
            }
        }
        result
    }

    fn propose(&mut self, batch: Batch) {
        self.last_seq += 1;
        let id = CommandId { session: 1, seq: self.last_seq };
        let position = self.log.len();
        if let Some(op) = self.turn(|store, cx| store.prepare(cx, id, Op::Batch(batch))) {
            self.log.insert(position, (id, op));
        }
    }

    fn apply_log(&mut self) -> Vec<String> {
        let mut results = Vec::new();
        for (command, op) in std::mem::take(&mut self.log) {
            let ticket = Some(Ticket::Command(command.seq));
            let origin = Origin { index: Index(1), stamp_ms: STAMP.now_ms, seed: 1, command, ticket };
            let Ok(Step::Done(reply)) = self.turn(|store, cx| store.apply(cx, &origin, op)) else { panic!() };
            self.turn(|store, cx| store.conclude(cx, command));
            results.push(describe(&reply));
        }
        results
    }

    fn ask(&mut self, query: Query) -> Option<CacheReply> {
        self.turn(|store, cx| store.read(cx, Ticket::Command(0), query)).unwrap()
    }

    fn read(&mut self, batch: Batch) -> Option<CacheReply> {
        self.ask(Query::Batch { batch, now_ms: STAMP.now_ms })
    }

    fn borrow(&mut self, failures: u32) -> Draft {
        assert_eq!(self.ask(Query::Loan(LoanControl::Acquire { failures })), None);
        self.take_loan()
    }

    fn take_loan(&mut self) -> Draft {
        let Some(CacheReply::Loan(loan)) = self.answers.pop() else { panic!("no loan was granted") };
        draft(&loan)
    }

    fn advance(&mut self, ms: u64) {
        self.now = self.now.after(Nanos::from_millis(ms));
        if self.store.next_tick().is_some_and(|due| due <= self.now) {
            self.turn(CacheStore::tick);
        }
    }
}

fn describe(reply: &CacheReply) -> String {
    match reply {
        CacheReply::Replies(replies) if replies.end == End::Complete => readable(&replies.bytes),
        CacheReply::Replies(replies) => format!("{:?}", replies.end),
        other => format!("{other:?}"),
    }
}

#[test]
fn plain_writes_come_before_the_loan_or_after_the_commit() {
    let mut leader = Leader::new();
    leader.propose(batch("INCR k"));
    leader.ask(Query::Loan(LoanControl::Acquire { failures: 0 }));
    leader.propose(batch("INCR k"));
    assert!(leader.answers.is_empty());
    assert_eq!(leader.apply_log(), [":2"]);

    let mut draft = leader.take_loan();
    assert_eq!(run(&mut draft, "INCRBY k 10").unwrap(), ":12");
    leader.propose(batch("INCR k"));
    assert_eq!(leader.read(batch("GET k")), None);
    leader.propose(draft.finish(&Batch::default()));
    assert_eq!(describe(&leader.answers[0]), "$1 2");
    assert_eq!(leader.apply_log(), ["", ":13", ":14"]);
}

#[test]
fn a_first_attempt_delays_others_only_for_the_timeout_of_its_loan() {
    let mut leader = Leader::new();
    let mut draft = leader.borrow(0);
    leader.advance(10_000);
    assert_eq!(run(&mut draft, "INCRBY k 10").unwrap(), ":11", "nobody needs the keyspace");
    leader.propose(batch("INCR k"));
    leader.advance(49);
    assert!(leader.log.is_empty());
    leader.advance(1);
    assert_eq!(leader.apply_log(), [":2"]);
    assert!(matches!(run(&mut draft, "GET k"), Err(Interruption::Recalled)));
}

#[test]
fn a_second_attempt_commits_however_long_others_wait() {
    let mut leader = Leader::new();
    let mut draft = leader.borrow(1);
    leader.propose(batch("INCR k"));
    for _ in 0..29 {
        leader.advance(1_000);
    }
    assert_eq!(run(&mut draft, "INCRBY k 10").unwrap(), ":11");
    let commit = draft.finish(&Batch::default());
    leader.advance(100);
    leader.propose(commit);
    assert_eq!(leader.apply_log(), ["", "TryAgain"]);
    assert_eq!(describe(&leader.read(batch("GET k")).unwrap()), "$2 11");
}

#[test]
fn the_gate_opens_if_the_commit_of_a_second_attempt_is_lost() {
    let mut leader = Leader::new();
    let draft = leader.borrow(1);
    leader.propose(batch("INCR k"));
    drop(draft);
    leader.advance(100);
    leader.advance(100);
    assert_eq!(leader.apply_log(), [":2"]);
}

#[test]
fn a_script_that_cannot_be_stopped_loses_its_loan() {
    let mut leader = Leader::new();
    let _draft = leader.borrow(1);
    leader.propose(batch("INCR k"));
    leader.advance(35_000);
    leader.propose(batch("INCR k"));
    assert_eq!(leader.apply_log(), ["TryAgain", ":2"]);
}

#[test]
fn a_write_must_be_sent_again_after_a_long_wait() {
    for (waited_ms, result) in [(2_000, ":2"), (2_001, "TryAgain")] {
        let mut leader = Leader::new();
        let draft = leader.borrow(1);
        leader.propose(batch("INCR k"));
        leader.advance(waited_ms);
        leader.propose(draft.finish(&Batch::default()));
        assert_eq!(leader.apply_log().pop().unwrap(), result);
    }
}

#[test]
fn a_transaction_across_stores_must_be_sent_again_after_a_long_wait() {
    for (waited_ms, is_rejected) in [(2_000, false), (2_001, true)] {
        let mut leader = Leader::new();
        let draft = leader.borrow(1);
        let id = CommandId { session: 2, seq: 1 };
        leader.turn(|store, cx| store.prepare(cx, id, Op::Txn(Txn::default())));
        leader.advance(waited_ms);
        leader.propose(draft.finish(&Batch::default()));

        let (command, op) = leader.log.pop().unwrap();
        let origin = Origin { index: Index(1), stamp_ms: STAMP.now_ms, seed: 1, command, ticket: None };
        assert_eq!(leader.turn(|store, cx| store.apply(cx, &origin, op)).is_err(), is_rejected);
    }
}

#[test]
fn a_long_undo_runs_on_another_thread_before_the_gate_opens() {
    let mut leader = Leader::new();
    let mut draft = leader.borrow(0);
    run(&mut draft, "SETRANGE k 1000000 x").unwrap();
    leader.propose(batch("INCR k"));
    leader.advance(100);
    assert!(matches!(run(&mut draft, "GET k"), Err(Interruption::Recalled)));
    assert_eq!(leader.read(batch("GET k")), None);
    leader.advance(100);
    assert!(leader.log.is_empty());

    let [job] = std::mem::take(&mut leader.jobs).try_into().unwrap();
    let input = job.run();
    leader.turn(|store, cx| store.input(cx, input));
    assert_eq!(describe(&leader.answers[0]), "$1 1");
    assert_eq!(leader.apply_log(), [":2"]);
}

#[test]
fn a_flush_recalls_only_a_first_attempt() {
    for failures in [0, 1] {
        let mut leader = Leader::new();
        let mut draft = leader.borrow(failures);
        let mut rows = StoreBatch::default();
        leader.store.take_rows(Index(1), &mut rows);
        assert!(rows.ops.iter().any(|(_, key, _)| key.ends_with(b"k")));
        assert_eq!(run(&mut draft, "GET k").is_ok(), failures > 0);
    }
}

#[test]
fn the_write_of_another_leader_fails_the_commit_of_the_old_one() {
    let mut leader = Leader::new();
    let mut draft = leader.borrow(0);
    run(&mut draft, "INCR k").unwrap();
    leader.turn(CacheStore::end);
    assert_eq!(leader.ask(Query::Loan(LoanControl::Acquire { failures: 0 })), Some(CacheReply::LoanUnavailable));
    for (seq, batch) in [(1, batch("INCRBY k 5")), (2, draft.finish(&Batch::default()))] {
        leader.log.push((CommandId { session: 2, seq }, Op::Batch(batch)));
    }
    assert_eq!(leader.apply_log(), [":6", "WatchFailed"]);
}

#[test]
fn a_script_that_reads_is_confirmed_despite_later_writes_unless_they_bypass_the_gate() {
    let mut leader = Leader::new();
    let mut draft = leader.borrow(0);
    run(&mut draft, "GET k").unwrap();
    let check = draft.finish(&Batch::default());
    leader.ask(Query::Loan(LoanControl::Release(check.read_set.as_ref().unwrap().loan)));
    leader.propose(batch("INCR k"));
    leader.apply_log();
    assert_eq!(describe(&leader.read(check.clone()).unwrap()), "");

    leader.log.push((CommandId { session: 2, seq: 1 }, Op::Batch(batch("INCR k"))));
    leader.apply_log();
    assert!(matches!(leader.read(check), Some(CacheReply::NeedsLog(_))));
}
