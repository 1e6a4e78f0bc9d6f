//! The real reader and the real store, between a model database and a checker.
//!
//! Each I/O request of a reader takes two steps: it is performed, and later its result arrives. Anything can happen
//! before and between them. A request whose reader has crashed or timed out may still be performed, much later.

use std::collections::{BTreeMap, BTreeSet};

use triune_member::api::{CommandId, RequestId};
use triune_member::store::{Context, Engine as _, Notice, Origin, Rewound, Step, Ticket};
use triune_sim::{Counters, Rng};
use triune_storage::Index;
use triune_transport::Nanos;

use super::database::{Committing, Database, original};
use super::io::{Polled, Request, Response, SimReader};
use crate::source::reader::{CloneCheck, End, Limits, LogEvent, Outcome, Reader};
use crate::source::store::{Advance, Change, Start};
use crate::source::{Call, Cursor, Op, OutboxPosition, PendingTxn, Query, Settlement, SourceReply, SourceStore, TxnId};

pub(super) const NAME: &str = "shop";

/// An injected bug that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    /// A batch is applied wherever the cursor is.
    NoGuard,
    /// A read continues after the highest `seq` that was applied.
    ResumeAfterHighestSeq,
    /// Only the last batch is deleted from a database that was rolled back.
    NoKeptIds,
    /// A transaction draws its `seq` at its first call, before it has its locks.
    SeqAtCall,
    /// A batch is settled while its effects are still in flight.
    NoFlush,
    /// A cluster that has just started reads immediately.
    NoProbe,
    /// A restored cluster does not request the history.
    NoRewind,
    /// A transaction whose calls are missing is read as an empty one.
    EmptyIfMissing,
}

/// How a new cluster replaces the old one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recovery {
    Restore,
    Promotion,
}

pub(super) struct Simulation {
    pub(super) rng: Rng,
    pub(super) database: Database,
    pub(super) store: SourceStore,
    pub(super) cluster_id: u64,
    pub(super) readers: Vec<Process>,
    pub(super) counters: Counters,
    pub(super) notes: Vec<LogEvent>,
    /// The number of log entries and of writes to the database.
    pub(super) writes: u64,
    /// The operations that the store has been given. Applying them again makes a copy of it.
    entries: Vec<Op>,
    limits: Limits,
    mutant: Option<Mutant>,
    /// The states that an asynchronous standby may have, oldest first.
    history: Vec<Database>,
    backup: Database,
    /// Transactions that have made their calls, with the `seq` of [`Mutant::SeqAtCall`].
    open: Vec<(TxnId, Option<u64>)>,
    late: Vec<Request>,
    transactions: BTreeMap<TxnId, Facts>,
    undelivered: BTreeSet<TxnId>,
    highest_seq: u64,
    /// Whether the database and the cursor have really disagreed.
    pub(super) may_stop: bool,
}

pub(super) struct Process {
    reader: SimReader,
    next: Next,
    /// For each wait, what was committed before it.
    waits: Vec<Vec<TxnId>>,
    pub(super) completed: usize,
    end: Option<End>,
}

#[derive(Default)]
enum Next {
    #[default]
    Begin,
    Perform(Request),
    Deliver(Response),
}

/// What the checker knows about a transaction.
#[derive(Default)]
struct Facts {
    calls: Vec<Call>,
    seq: u64,
    is_bad: bool,
    /// What was visible when it began to commit. That includes the earlier holders of its locks.
    after: Vec<TxnId>,
    is_done: bool,
    /// A failover has taken it out of the database.
    was_lost: bool,
    /// It is prepared again, because a failover has lost its commit.
    is_recommitted: bool,
    /// It was done before an operator accepted a database that proves nothing.
    may_repeat: bool,
}

impl Simulation {
    pub(super) fn new(seed: u64, limits: Limits, mutant: Option<Mutant>) -> Self {
        let mut sim = Self {
            rng: Rng::new(seed),
            database: Database::default(),
            store: SourceStore::default(),
            cluster_id: 1,
            readers: Vec::new(),
            counters: Counters::new(),
            notes: Vec::new(),
            writes: 0,
            entries: Vec::new(),
            limits,
            mutant,
            history: vec![Database::default()],
            backup: Database::default(),
            open: Vec::new(),
            late: Vec::new(),
            transactions: BTreeMap::new(),
            undelivered: BTreeSet::new(),
            highest_seq: 0,
            may_stop: false,
        };
        sim.readers = vec![sim.process(), sim.process()];
        sim
    }

    /// Takes random steps, then lets everything finish, and checks that nothing is missing.
    pub(super) fn run(&mut self, steps: usize) {
        let loses_data = self.rng.coin();
        self.take_steps(steps, loses_data);
        self.conclude();
    }

    /// The calls of waiting transactions disappear. Some return, and an operator gives up others.
    pub(super) fn run_with_missing_calls(&mut self, steps: usize) {
        self.may_stop = true;
        for _ in 0..steps / 40 {
            self.take_steps(40, false);
            match self.rng.below(4) {
                0 => self.database.missing.clear(),
                1 if self.cursor().is_some_and(|cursor| cursor.is_stopped()) => {
                    assert!(self.apply(Op::skip(NAME.into())));
                }
                _ => self.commit_without_calls(),
            }
            self.history.push(self.database.clone());
        }
        self.database.missing.clear();
        self.conclude();
    }

    fn commit_without_calls(&mut self) {
        let id = self.open(false);
        while !self.open.is_empty() || !self.database.committing.is_empty() {
            self.begin_commit();
            self.finish_commit();
        }
        self.database.missing.insert(id);
    }

    /// Runs a copy of the cluster concurrently with it. The copy must stop without touching a row, and the original
    /// must continue.
    pub(super) fn run_with_copy(&mut self, steps: usize) {
        self.drain(0);
        self.take_steps(steps / 2, false);
        let mut store = store_after(&self.entries);
        let SourceReply::Cursors(cursors) = read(&mut store, Query::Cursors) else { unreachable!() };
        let probes = self.mutant != Some(Mutant::NoProbe);
        let clone_check = if probes { CloneCheck::at_start(cursors.get(NAME)) } else { CloneCheck::Passed };
        let mut reader = SimReader::new(Reader::new(self.cluster_id, NAME, self.limits, clone_check));
        let mut polled = reader.begin(0);
        for _ in 0..100 {
            let between = *self.rng.pick(&[0, 0, 0, 5, 30]).unwrap();
            self.take_steps(between, false);
            let request = match polled {
                Polled::Waiting(request) => request,
                Polled::Ended(End::Stopped(reason)) => {
                    assert!(reason.contains("a copy of another's disks"), "{reason}");
                    self.take_steps(steps / 2, false);
                    return self.conclude();
                }
                Polled::Ended(_) => {
                    polled = reader.begin(0);
                    continue;
                }
            };
            let response = match request {
                Request::View { position, ids } => view(&mut store, position, ids),
                Request::Write(op @ Op { change: Some(Change::Stop(_)), .. }) => {
                    assert!(apply(&mut store, 1, op));
                    Response::Outcome(Outcome::Applied)
                }
                // The one assumption about time: the original gets to run during the pause.
                Request::ProbeTimeout => {
                    self.counters.hit("a copy probed");
                    self.drain(0);
                    Response::Done
                }
                Request::Read { .. } | Request::Probe => self.perform(request, false),
                _ => panic!("the copy takes part: {request:?}"),
            };
            polled = reader.resume(response);
        }
        panic!("the copy never stops");
    }

    /// Replaces the cluster with an earlier backup of it, under a new id. The database keeps its history, so the new
    /// cluster must get every transaction once and in order.
    pub(super) fn run_with_restore(&mut self, steps: usize) {
        self.run_with_rewind(steps, Recovery::Restore);
    }

    /// Like [`Self::run_with_restore`], but the source must not stop, and the old cluster's last settlements may be late.
    pub(super) fn run_with_promotion(&mut self, steps: usize) {
        self.run_with_rewind(steps, Recovery::Promotion);
    }

    /// Gives the cluster a new id, and notifies its store of the rewind.
    pub(super) fn rewind(&mut self, recovery: Recovery) {
        let is_promotion = recovery == Recovery::Promotion;
        self.cluster_id += 1;
        self.may_stop = !is_promotion;
        let rewound = Rewound { stamp_ms: 0, jump: None, is_promotion, is_forced: false };
        self.store.notice(&mut Context::new(Nanos::ZERO), Notice::Rewound(rewound));
        self.readers = vec![self.process(), self.process()];
    }

    fn run_with_rewind(&mut self, steps: usize, recovery: Recovery) {
        self.database.applied = Some(Vec::new());
        self.drain(0);
        let before = self.rng.below(steps as u64 / 3) as usize;
        self.take_steps(before, false);
        let entries = self.entries.clone();
        let done: BTreeSet<_> = self.transactions.keys().copied().filter(|id| self.is_done(*id)).collect();
        let after = self.rng.below(steps as u64 / 2) as usize;
        self.take_steps(after, false);

        self.store = store_after(&entries);
        self.entries = entries;
        (0..self.readers.len()).for_each(|at| self.abandon(at));
        // Only the settlements of an old cluster that still runs can arrive late. Its log is not this one.
        let is_harmless =
            |request: &Request| matches!(request, Request::Settle { settlement, .. } if settlement.rejected.is_empty());
        self.late.retain(|request| recovery == Recovery::Promotion && is_harmless(request));
        self.undelivered.clear();
        self.rewind(recovery);
        for (id, facts) in &mut self.transactions {
            // What was rejected stays in its table, and is not part of the history.
            facts.is_done = done.contains(id) || self.database.rejected.contains(id);
        }
        self.take_steps(steps / 2, false);
        self.conclude();
    }

    fn take_steps(&mut self, steps: usize, loses_data: bool) {
        let mut paused = None;
        for _ in 0..steps {
            let at = self.rng.below(2) as usize;
            match self.rng.below(200) {
                0..12 => {
                    let is_bad = self.rng.below(8) == 0;
                    self.open(is_bad);
                }
                12..24 => self.begin_commit(),
                24..36 => self.finish_commit(),
                36..40 => self.wait(at),
                40..43 => self.abandon(at),
                43 => self.restart(at),
                44..47 => self.perform_late(),
                47..49 => paused = self.rng.coin().then_some(at),
                49 => self.fail_over(0),
                50 if loses_data => {
                    let lag = self.rng.below(12) as usize;
                    self.fail_over(lag);
                }
                51 if loses_data && self.rng.coin() => self.back_up(),
                52 if loses_data && self.rng.below(4) == 0 => self.restore(),
                53..56 => self.resume(),
                _ if paused == Some(at) => {}
                _ => self.step(at, true),
            }
        }
    }

    fn conclude(&mut self) {
        while !self.open.is_empty() || !self.database.committing.is_empty() {
            self.begin_commit();
            self.finish_commit();
        }
        self.finish();
    }

    /// Runs the readers without faults, and resumes the source if necessary.
    pub(super) fn finish(&mut self) {
        // A round that began long ago can stop the source once more.
        for _ in 0..3 {
            self.resume();
            (0..self.readers.len()).for_each(|at| drop(self.drain(at)));
        }
        for id in &self.database.committed {
            let facts = &self.transactions[id];
            assert!(facts.is_done, "lost: {id}");
            assert_eq!(self.database.rejected.contains(id), facts.is_bad, "the table of rejections: {id}");
        }
        assert!(self.database.waiting.is_empty() && self.database.replays.is_empty(), "the outbox is not empty");
        assert!(self.readers.iter().all(|process| process.completed == process.waits.len()), "a wait never ends");
    }

    /// Runs rounds until two consecutive ones have nothing to do, and returns how the last one ended.
    pub(super) fn drain(&mut self, at: usize) -> End {
        let mut quiet = 0;
        for _ in 0..1_000 {
            let writes = self.writes;
            let end = self.round(at);
            quiet = if end == End::Again || self.writes != writes { 0 } else { quiet + 1 };
            if quiet == 2 {
                return end;
            }
        }
        panic!("the reader never becomes idle");
    }

    pub(super) fn round(&mut self, at: usize) -> End {
        loop {
            self.step(at, false);
            if let Some(end) = self.readers[at].end.take() {
                return end;
            }
        }
    }

    /// Commits one transaction immediately.
    pub(super) fn commit(&mut self, is_bad: bool) -> TxnId {
        let id = self.open(is_bad);
        self.begin_commit();
        self.finish_commit();
        id
    }

    pub(super) fn open(&mut self, is_bad: bool) -> TxnId {
        let id = TxnId(self.transactions.len() as u128);
        let call =
            |n| Call { db: n, args: vec!["INCR".into(), id.0.to_be_bytes().to_vec().into()], invalidates: false };
        let calls = (0..=self.rng.below(3) as u8).map(call).collect();
        self.transactions.insert(id, Facts { calls, is_bad, ..Facts::default() });
        let seq = (self.mutant == Some(Mutant::SeqAtCall)).then(|| self.database.draw_seq());
        self.open.push((id, seq));
        id
    }

    pub(super) fn begin_commit(&mut self) {
        let Some(at) = self.rng.index(self.open.len()) else { return };
        let (id, seq) = self.open.swap_remove(at);
        let shared = self.database.shared_seq().filter(|_| seq.is_none() && self.rng.coin());
        self.counters.add("a shared seq", shared.is_some().into());
        let seq = seq.or(shared).unwrap_or_else(|| self.database.draw_seq());
        let is_prepared = self.rng.below(4) == 0;
        let facts = self.transactions.get_mut(&id).unwrap();
        (facts.seq, facts.after) = (seq, self.database.committed.clone());
        self.database.committing.push(Committing { id, seq, is_prepared });
        self.history.push(self.database.clone());
    }

    pub(super) fn finish_commit(&mut self) {
        let Some(at) = self.rng.index(self.database.committing.len()) else { return };
        self.counters.add("visible out of order", (self.database.committing[at].seq < self.highest_seq).into());
        self.database.finish_commit(at);
        self.history.push(self.database.clone());
    }

    pub(super) fn wait(&mut self, at: usize) {
        self.readers[at].waits.push(self.database.committed.clone());
    }

    /// Promotes a standby that lacks the last `lag` changes. With 0, it is synchronous, or the server has only crashed.
    pub(super) fn fail_over(&mut self, lag: usize) {
        self.history.truncate(self.history.len().saturating_sub(lag).max(1));
        let standby = self.history.pop().unwrap();
        self.replace_database(standby);
    }

    pub(super) fn back_up(&mut self) {
        self.backup = self.database.clone();
    }

    pub(super) fn restore(&mut self) {
        self.history.clear();
        self.replace_database(self.backup.clone());
    }

    pub(super) fn resume(&mut self) {
        if self.cursor().is_some_and(|cursor| cursor.is_stopped()) {
            assert!(self.apply(Op::resume(NAME.into())));
        }
    }

    /// Replaces a reader with one that knows nothing.
    pub(super) fn restart(&mut self, at: usize) {
        self.abandon(at);
        self.readers[at] = self.process();
    }

    pub(super) fn cursor(&mut self) -> Option<Cursor> {
        let SourceReply::Cursors(mut cursors) = self.read(Query::Cursors) else { unreachable!() };
        cursors.remove(NAME)
    }

    pub(super) fn is_done(&self, id: TxnId) -> bool {
        self.transactions[&id].is_done
    }

    pub(super) fn apply(&mut self, op: Op) -> bool {
        self.writes += 1;
        self.entries.push(op.clone());
        apply(&mut self.store, self.writes, op)
    }

    /// Performs a reader's request, or hands it the result.
    pub(super) fn step(&mut self, at: usize, has_faults: bool) {
        let process = &mut self.readers[at];
        process.end = None;
        let polled = match std::mem::take(&mut process.next) {
            Next::Begin => process.reader.begin(process.waits.len() as u64),
            Next::Deliver(response) => process.reader.resume(response),
            Next::Perform(request) => {
                self.readers[at].next = Next::Deliver(self.perform(request, has_faults));
                return;
            }
        };
        match polled {
            Polled::Ended(end) => process.end = Some(end),
            Polled::Waiting(request) => process.next = Next::Perform(request),
        }
        for note in process.reader.mailbox().notes.drain(..) {
            self.counters.hit(match note {
                LogEvent::RolledBack { .. } => "went back",
                LogEvent::Rejected { .. } => "rejected",
            });
            self.notes.push(note);
        }
        let completed = process.reader.mailbox().completed as usize;
        for id in process.waits[process.completed..completed].iter().flatten() {
            let facts = &self.transactions[id];
            assert!(facts.was_lost || (facts.is_done && !self.undelivered.contains(id)), "a wait ended before {id}");
        }
        self.counters.add("waits", (completed - std::mem::replace(&mut process.completed, completed)) as u64);
    }

    fn process(&mut self) -> Process {
        let clone_check = CloneCheck::at_start(self.cursor().as_ref());
        let reader = SimReader::new(Reader::new(self.cluster_id, NAME, self.limits, clone_check));
        Process { reader, next: Next::Begin, waits: Vec::new(), completed: 0, end: None }
    }

    fn replace_database(&mut self, mut database: Database) {
        database.committing.retain(|commit| commit.is_prepared);
        for id in self.database.committed.iter().filter(|id| !database.committed.contains(id)) {
            self.transactions.get_mut(id).unwrap().was_lost = true;
        }
        for Committing { id, .. } in &database.committing {
            let facts = self.transactions.get_mut(id).unwrap();
            facts.is_recommitted |= facts.was_lost;
            self.counters.add("a lost COMMIT PREPARED", facts.was_lost.into());
        }
        self.history.push(database.clone());
        self.database = database;
        self.open.clear();
        self.note_conflict();
    }

    fn note_conflict(&mut self) {
        self.may_stop |= self.cursor().is_some_and(|cursor| self.database.position.batch < cursor.floor);
    }

    /// A request or its reply is lost, and the round is dropped.
    pub(super) fn abandon(&mut self, at: usize) {
        self.readers[at].reader.cancel();
        if let Next::Perform(request) = std::mem::take(&mut self.readers[at].next) {
            self.late.push(request);
        }
    }

    fn perform_late(&mut self) {
        if let Some(at) = self.rng.index(self.late.len()) {
            let request = self.late.swap_remove(at);
            self.perform(request, true);
        }
    }

    fn perform(&mut self, request: Request, has_faults: bool) -> Response {
        match request {
            Request::Read { transactions_max } => {
                let seq_min = if self.mutant == Some(Mutant::ResumeAfterHighestSeq) { self.highest_seq } else { 0 };
                let mut database = self.database.clone();
                let hidden = match self.mutant {
                    Some(Mutant::EmptyIfMissing) => std::mem::take(&mut database.missing),
                    _ => BTreeSet::new(),
                };
                let load = |id, seq| {
                    let calls = self.transactions[&original(id)].calls.iter().filter(|_| !hidden.contains(&id));
                    PendingTxn { id, seq, calls: calls.cloned().collect() }
                };
                Response::Page(database.read(seq_min, transactions_max, load))
            }
            Request::View { mut position, mut ids } => {
                if self.mutant == Some(Mutant::NoKeptIds) {
                    let cursor = self.cursor().unwrap_or_default();
                    position.batch = position.batch.max(cursor.batch.saturating_sub(1));
                    ids.clear();
                }
                view(&mut self.store, position, ids)
            }
            Request::Commit(..) | Request::Reject(..) if has_faults && self.rng.below(10) == 0 => {
                Response::Outcome(Outcome::Failed("no space".into()))
            }
            Request::Reject(..) if has_faults && self.rng.below(4) == 0 => {
                Response::Outcome(Outcome::Rejected("no right to invalidate".into()))
            }
            Request::Write(op) | Request::Reject(op) => Response::Outcome(self.log(op, &[], has_faults)),
            Request::Commit(op, calls) => Response::Outcome(self.log(op, &calls, has_faults)),
            Request::Flush => {
                self.undelivered.retain(|_| self.mutant == Some(Mutant::NoFlush));
                Response::Done
            }
            Request::Settle { from, to, mut settlement } => {
                settlement.rewind.take_if(|_| self.mutant == Some(Mutant::NoRewind));
                Response::Settled(self.settle(&from, to, &settlement))
            }
            Request::SkipMissing(at) => {
                self.skip_missing(&at);
                Response::Done
            }
            Request::Probe => {
                self.writes += 1;
                self.counters.hit("probed");
                self.database.is_probed = true;
                self.history.push(self.database.clone());
                Response::Done
            }
            Request::ProbeTimeout => Response::Done,
        }
    }

    fn settle(&mut self, from: &OutboxPosition, to: OutboxPosition, settlement: &Settlement) -> bool {
        self.writes += 1;
        let is_settled = self.database.settle(from, to, settlement);
        self.history.extend(is_settled.then(|| self.database.clone()));
        is_settled
    }

    /// A skipped transaction counts as a rejected one.
    fn skip_missing(&mut self, at: &OutboxPosition) {
        assert!(self.entries.iter().any(|op| op.change == Some(Change::Resume(true))), "skipped without an operator");
        self.writes += 1;
        if let Some(id) = self.database.skip_missing(at) {
            self.counters.hit("skipped");
            let facts = self.transactions.get_mut(&id).unwrap();
            facts.is_done = true;
            facts.is_bad = true;
        }
        self.history.push(self.database.clone());
    }

    fn log(&mut self, mut op: Op, calls: &[Call], has_faults: bool) -> Outcome {
        if calls.iter().any(|call| self.transactions[&id_of(call)].is_bad) {
            return Outcome::Rejected("no such partition".into());
        }
        if self.mutant == Some(Mutant::NoGuard) {
            op.batch = self.cursor().map_or(0, |cursor| cursor.batch);
        }
        let change = op.change.clone().unwrap();
        if !self.apply(op) {
            self.counters.hit("overtaken");
            return Outcome::Overtaken;
        }
        match change {
            Change::Advance(advance) => self.check_batch(&advance, calls),
            Change::Start(Start { adopts: Some(_), .. }) => {
                self.counters.hit("adopted");
                let is_exact = self.database.applied.is_some();
                self.transactions.values_mut().for_each(|facts| facts.may_repeat = facts.is_done && !is_exact);
            }
            Change::Stop(stop) => assert!(self.may_stop, "stopped without need: {}", stop.reason),
            _ => {}
        }
        self.note_conflict();
        if has_faults && self.rng.below(6) == 0 {
            return Outcome::Failed("outcome unknown".into());
        }
        self.undelivered.clear();
        Outcome::Applied
    }

    fn check_batch(&mut self, Advance { batch, .. }: &Advance, calls: &[Call]) {
        self.counters.add("replayed", batch.ids().filter(|id| original(*id) != *id).count() as u64);
        let applied = batch.ids().map(original).filter(|_| batch.rejection.is_none());
        assert!(applied.flat_map(|id| &self.transactions[&id].calls).eq(calls), "torn: {calls:?}");
        for id in batch.ids().map(original) {
            let facts = &self.transactions[&id];
            assert_eq!(facts.is_bad, batch.rejection.is_some(), "the wrong verdict: {id}");
            // A documented limit: the position says nothing about such a transaction, so only its kept id protects it.
            let is_forgotten = facts.is_recommitted && self.transactions.len() as u64 > self.limits.kept_max / 2;
            assert!(!facts.is_done || facts.may_repeat || is_forgotten, "repeated: {id}");
            let skipped = facts.after.iter().find(|earlier| !self.is_done(**earlier));
            assert!(skipped.is_none(), "out of order: {id} before {skipped:?}");
            self.highest_seq = self.highest_seq.max(facts.seq);
            self.undelivered.extend((!facts.is_done).then_some(id));
            let facts = self.transactions.get_mut(&id).unwrap();
            (facts.is_done, facts.may_repeat) = (true, false);
        }
    }

    fn read(&mut self, query: Query) -> SourceReply {
        read(&mut self.store, query)
    }
}

fn id_of(call: &Call) -> TxnId {
    TxnId(u128::from_be_bytes(call.args[1][..].try_into().unwrap()))
}

fn store_after(entries: &[Op]) -> SourceStore {
    let mut store = SourceStore::default();
    for (index, op) in (1..).zip(entries) {
        apply(&mut store, index, op.clone());
    }
    store
}

fn apply(store: &mut SourceStore, index: u64, op: Op) -> bool {
    let command = CommandId { session: 1, seq: index };
    let origin = Origin { index: Index(index), stamp_ms: 0, seed: 0, command, ticket: None };
    store.apply(&mut Context::new(Nanos::ZERO), &origin, op) == Ok(Step::Done(SourceReply::Changed(true)))
}

fn view(store: &mut SourceStore, position: OutboxPosition, ids: Vec<TxnId>) -> Response {
    let SourceReply::View(view) = read(store, Query::View { name: NAME.into(), position, ids }) else { unreachable!() };
    Response::View(view)
}

fn read(store: &mut SourceStore, query: Query) -> SourceReply {
    store.read(&mut Context::new(Nanos::ZERO), Ticket::Call(RequestId(1)), query).unwrap().unwrap()
}
