//! [`CacheStore`]: the cache as a store of `triune-member`. There is one for each replica of a group.
//!
//! The member calls the store with the entries of the log ([`Op`]) and with reads ([`Query`]). The store passes them to
//! a [`Durable`], which has the rules, and notifies this member's Redis service of changes ([`Event`]). An entry passes
//! `compares_hold`, `check` and `execute`, and then `resume` while it is paused. The member periodically flushes the
//! changed rows to disk.
//!
//! Each turn gives the store a [`Budget`] of work. An entry that needs more pauses, and continues in the next turn or
//! as a job on another thread. A long read needs more than a whole budget. It is logged, and then runs as a job on the
//! rows of the next flush.
//!
//! A transaction with keys in several groups uses two-phase commit. From this group's vote until the outcome it is
//! prepared, and its keys are locked. A request that hits such a lock ends with `End::TryAgain`, like one for a slot
//! of another group, and the service retries it after `Event::Released`.
//!
//! `preparations` and `Input::Prepared` mean something else. Before the leader proposes a transaction, it has the
//! service run its scripts.
//!
//! | files | subject |
//! |---|---|
//! | `op`, `messages`, `limits`, `permissions`, `size` | what goes in and out |
//! | `job`, `background`, `long_read`, `taken_rows` | work that is too long for a turn |
//! | `participant`, `ballot`, `voter`, `prepared` | two-phase commit of transactions across groups |
//! | `leader`, `lock_queue`, `gate`, `active_expiry` | what only the leader does |
//! | `evictor` | the leader's evictions, and the followers' reports of their reads |
//! | `footprint` | how the groups on a member share `maxmemory` |

mod active_expiry;
mod background;
mod ballot;
mod evictor;
mod footprint;
mod gate;
mod job;
mod leader;
pub mod limits;
mod lock_queue;
mod long_read;
mod messages;
mod op;
mod participant;
mod permissions;
mod prepared;
mod size;
mod taken_rows;
mod voter;

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use bytes::Bytes;
use triune_member::ClusterVersion;
use triune_member::api::{AuthError, CommandId, FIRST_GROUP, RequestError, Status};
use triune_member::limits::LimitValues;
use triune_member::limits::footprint::{Footprint, FootprintLimit};
use triune_member::placement::Stripe;
use triune_member::store::{
    BackupGuard, Branch, Context, Deferrable, Engine, Failure, FlushOutcome, FlushPriority, Groups, Notice, Origin,
    Outcome, Properties, Setup, StateError, Step, Ticket,
};
use triune_member::users::Account;
use triune_storage::{Epoch, Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::{GroupId, Nanos};
use triune_txn::global::{Decisions, RetryReason};

use crate::Stats;
use crate::model::partition::{Ownership, Routing};
use crate::store::durable::{BatchExecution, BatchOutcome, Durable, Loader, ReplyPolicy, Stamp};
use crate::store::txn::{Commit, FailedStep, TxnError};
use crate::{Batch, Budget, DATABASES, End, MarkLimits, Replies};
use active_expiry::ActiveExpiry;
use background::Background;
use ballot::Ballot;
use evictor::Evictor;
use footprint::SharedLimit;
use gate::Gate;
pub use job::Finished;
use job::{Applied, Job, JobResult, OffloadedKeyspace, Work};
use leader::Preparations;
use lock_queue::LockQueue;
use long_read::LongRead;
pub use messages::{CacheReply, Event, Input, Limits, LoanControl, Query, Report};
pub use op::{Finish, Op};
pub use participant::{CurrentMaxMemory, Forwarder};
pub use permissions::rules_of;
use prepared::{Committed, PreparedLocks};
pub use size::KeyspaceSize;
pub(crate) use size::{DatabaseSizes, ReplicaSizes};
use taken_rows::TakenRows;

/// The store that decides and recovers the cache's transactions across groups. A member with data groups needs it.
pub type CacheDecisions = Decisions<CacheStore>;

/// One replica of a group's keys, as a store of a member.
#[derive(Debug)]
pub struct CacheStore {
    group: GroupId,
    durable: Durable,
    /// The transactions across groups on which this group has voted, until their outcome.
    prepared: PreparedLocks,
    /// At the leader: the operations that wait for locked keys before they are proposed.
    lock_queue: LockQueue,
    /// Whether a request at this member has hit a locked key since the last release.
    has_lock_conflict: bool,
    /// Set while a commit runs whose results the coordinator may request later.
    keeps_results: Option<Committed>,
    /// In group 0: what the service knows about the slots. This group's own log learns of a move only when it has ended, but
    /// transactions must find their keys before that.
    routing: Routing,
    /// In a data group: the last [`Event::ChangeCount`].
    reported_changes: u64,
    /// The slots and leaders as last reported to this member's service.
    announced: Ownership,
    /// At the leader: decides when to log the removal of expired keys.
    active_expiry: ActiveExpiry,
    /// At the leader, decides when to log an eviction. At a follower, when to report reads.
    evictor: Evictor,
    /// This member's `maxmemory`, and what its other groups leave of that.
    maxmemory: FootprintLimit,
    shared_limit: SharedLimit,
    /// The long reads, and the deleted values that wait to be freed.
    background: Background,
    /// At the leader: holds operations back while Lua scripts have the keyspace.
    gate: Gate,
    /// At the leader: the transactions whose scripts the service runs.
    preparations: Preparations,
    turn_budget: Budget,
    /// What is left of `turn_budget` in this turn.
    budget: Budget,
    /// The rest of the paused operation, unless a job has it.
    work: Option<Work>,
    /// The result of the running operation, if a job has brought it back.
    applied: Option<Applied>,
    /// The caller of the running operation, if it waits at this member.
    ticket: Option<Ticket>,
    /// The random number that the leader has put into the running operation's entry. A long read keeps it.
    seed: u64,
    /// The limit `cache.work_max`, in the unit of the setting.
    work_max: u64,
    /// They come from the replicated limits and from the cluster version.
    mark_limits: MarkLimits,
    /// The limit `cache.fill_bytes_max`, for the member's status.
    fill_bytes_max: u64,
    /// The highest estimate of a recent write, for the member's status.
    peak_work: u64,
    peak_forgotten_at: Nanos,
    /// Whether another thread has the keyspace. `durable` is an empty placeholder meanwhile.
    has_job: bool,
    /// The stats of the keyspace when it last went to another thread.
    offloaded_stats: Stats,
    /// Identifies the writer of the running operation, if that client has `CLIENT TRACKING` on.
    tracker: Option<u64>,
    /// Rows that are encoded and wait for the next flush.
    rows: TakenRows,
    /// Reads that arrived after the turn's budget was used up, or while the keyspace was lent.
    reads: VecDeque<(Ticket, Query)>,
}

/// What a [`CacheStore`] has loaded from its rows. Only the member handles it.
#[derive(Debug)]
pub struct Stored {
    durable: Box<Durable>,
    prepared: PreparedLocks,
    rows: Arc<dyn OrderedStore>,
}

impl Engine for CacheStore {
    type Op = Op;
    type Query = Query;
    type Reply = CacheReply;
    type Input = Input;
    type Event = Event;
    type Settings = Limits;
    type Stored = Stored;

    const PROPERTIES: Properties = Properties {
        // Writes hit keys all over this table, so the member keeps it in an LSM tree instead of a B-tree.
        scattered_tables: &[TABLE],
        // The leader of each group with slots relays pub/sub outside the log, so its service needs the lease.
        is_leased: true,
        ..Properties::new(&[TABLE, prepared::TABLE])
    };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self::Stored, StateError> {
        let view = rows.view()?;
        let mut loader = Loader::default();
        let mut added = Ok(());
        view.scan(TABLE, (Unbounded, Unbounded), &mut |key, value| {
            added = loader.add(key, value);
            added.is_ok()
        })?;
        added.map_err(StateError::invalid)?;

        let mut durable = loader.finish().map_err(StateError::invalid)?;
        let prepared = PreparedLocks::load(&*view)?;
        *durable.locked_keys_mut() = prepared.keys();
        Ok(Stored { durable: Box::new(durable), prepared, rows: Arc::clone(rows) })
    }

    fn new(Stored { durable, prepared, rows }: Stored, limits: &Limits, setup: &Setup) -> Self {
        Self {
            group: setup.group,
            durable: *durable,
            prepared,
            lock_queue: LockQueue::default(),
            has_lock_conflict: false,
            keeps_results: None,
            routing: Routing::default(),
            reported_changes: 0,
            announced: Ownership::default(),
            active_expiry: ActiveExpiry::default(),
            evictor: Evictor::new(limits.policy, limits.maxmemory),
            maxmemory: FootprintLimit { bytes: limits.maxmemory, is_cluster_wide: false },
            shared_limit: SharedLimit::default(),
            background: Background::new(rows),
            gate: Gate::default(),
            preparations: Preparations::default(),
            turn_budget: limits.turn_budget,
            budget: limits.turn_budget,
            work: None,
            applied: None,
            ticket: None,
            seed: 0,
            work_max: u64::MAX,
            mark_limits: MarkLimits::DEFAULT,
            fill_bytes_max: limits::FILL_BYTES.default,
            peak_work: 0,
            peak_forgotten_at: Nanos::ZERO,
            has_job: false,
            offloaded_stats: Stats::default(),
            tracker: None,
            rows: TakenRows::new(limits.taken_bytes_max),
            reads: VecDeque::new(),
        }
    }

    fn install(&mut self, cx: &mut Context<Self>, Stored { durable, prepared, rows }: Stored) {
        self.durable.reclaim();
        self.gate.bypassed();
        cx.discard((mem::replace(&mut self.durable, *durable), self.rows.take()));
        self.prepared = prepared;
        self.notify_locks_released(cx);
        self.background.install(rows);
        cx.emit(Event::Installed);
        self.announce(cx);
    }

    fn execute(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op, branch: Branch) -> Outcome<CacheReply> {
        self.gate.applying(origin.command);
        let succeeded = branch.is_success();
        // Only a transaction has a failure branch.
        if !succeeded && !matches!(op, Op::Txn(_)) {
            return Ok(Step::Done(CacheReply::Done));
        }
        self.active_expiry.applied(cx.now, &op);
        self.evictor.applied(&op);
        // Every replica applies the entry, but only the member whose client waits has a ticket, and needs replies.
        self.ticket = origin.ticket;
        self.seed = origin.seed;

        let stamp = Stamp { now_ms: origin.stamp_ms, seed: origin.seed };
        self.tracker = match &op {
            Op::Batch(batch) => batch.tracker,
            Op::Txn(txn) => txn.tracker,
            _ => None,
        };
        // Some operations, such as `FLUSHDB`, run only while no key is locked, so this one will be rejected. Under
        // steady load its retry would hit new locks. Closing the queue makes the leader hold back further votes for a
        // short time, so that the locks drain.
        if !self.durable.locked_keys().is_empty() && self.needs_all_released(&op) {
            self.lock_queue.close(cx.now);
        }

        let reply_policy = ReplyPolicy::collect_if(origin.ticket.is_some());
        self.work = Some(match op {
            Op::Finish(finish) => return self.finish_prepared(cx, origin, finish),
            // Phase 1 of two-phase commit only votes and locks the keys. `Op::Finish` runs the branch later.
            Op::Txn(txn) if txn.prepare.is_some() => Work::Vote(Box::new(Ballot::new(txn, succeeded, stamp))),
            Op::Batch(batch) => {
                // Its sender may retry immediately, and must not wait for the release of a lock.
                if batch.is_stale && origin.ticket.is_some() {
                    self.has_lock_conflict = true;
                    self.notify_locks_released(cx);
                }
                let execution = BatchExecution::new(batch, stamp, reply_policy).with_read_budget(self.turn_budget);
                Work::Batch(Box::new(execution))
            }
            Op::Evict(eviction) => {
                // The rank decides which group evicts next. A group that has the limit to itself needs no new one.
                if self.shared_limit.allowance.bytes_max.is_some() {
                    self.shared_limit.ranker.due_at = Nanos::ZERO;
                }
                Work::Evict(eviction, stamp)
            }
            Op::Txn(txn) => Work::Txn(Box::new(Commit::new(txn, succeeded, stamp, reply_policy))),
            // This `Step` changes slots or leaders. It is unrelated to the member's `Step::Done` and `Step::Paused`.
            Op::Step(step) => Work::Step { step, stamp, reply_policy },
            Op::Expire(keys_max) => Work::Expire(keys_max as usize, stamp),
        });
        self.advance(cx)
    }

    fn encode_reply(reply: &CacheReply, bytes_max: usize) -> Option<Bytes> {
        let CacheReply::Txn(results) = reply else { return None };
        participant::encode_results(results, bytes_max)
    }

    fn read(&mut self, cx: &mut Context<Self>, ticket: Ticket, query: Query) -> Deferrable<CacheReply> {
        let must_wait = match &query {
            Query::Batch { batch, .. } if self.is_vouched_for(batch) => {
                return Ok(Some(CacheReply::Replies(Replies::default())));
            }
            Query::Batch { .. } => self.durable.is_lent() || self.budget == Budget(0),
            Query::Versions { .. } | Query::Catalog { .. } => self.durable.is_lent(),
            Query::Stats | Query::Ownership | Query::Slots | Query::Loan(_) => false,
        };
        if must_wait {
            self.gate.record_waiter(cx.now);
            self.reads.push_back((ticket, query));
            return Ok(None);
        }
        Ok(self.answer(cx, ticket, query)?)
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        self.rows.take_from(&mut self.durable);
        self.rows.move_to(batch);
        self.prepared.take_rows(batch);
        // The keyspace is still lent if it had no new rows. This work then requests another flush.
        if !self.durable.is_lent() {
            self.background.take_rows(&self.durable, batch);
        }
    }

    fn digest(&self) -> u64 {
        self.durable.digest() ^ self.prepared.digest()
    }

    fn admit_query(query: &Query, _: &Limits, corrupt: bool) -> Result<(), RequestError> {
        // A successor needs this query in a handover, which does not depend on the corrupt data.
        if corrupt && *query != Query::Ownership { Err(RequestError::Corrupt) } else { Ok(()) }
    }

    /// The Redis API checks permissions itself. Only a transaction across stores names its user.
    fn may_apply(&self, account: &Account, op: &Op) -> Result<(), RequestError> {
        let Op::Txn(txn) = op else { return Err(AuthError::PermissionDenied.into()) };
        txn.denied_key(rules_of(account))
            .map_or(Ok(()), |key| Err(RequestError::denied("run this on the cache key", key)))
    }

    fn before_entry(&mut self) {
        self.durable.reclaim();
    }

    fn compares_hold(&self, origin: &Origin, op: &Op) -> Result<bool, Failure> {
        let Op::Txn(txn) = op else { return Ok(true) };
        Ok(self.durable.compares_hold(txn, origin.stamp_ms))
    }

    fn check(&self, origin: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        if let Op::Txn(txn) = op {
            self.check_txn(txn, branch.is_success(), origin.stamp_ms)?;
        }
        Ok(())
    }

    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<CacheReply> {
        self.budget = self.turn_budget;
        let step = self.advance(cx)?;
        // Even a whole budget does not cover the next chunk of work, so it goes to another thread with the keyspace.
        if let Some(work) = self.work.take() {
            self.offloaded_stats = self.stats();
            let durable = mem::take(&mut self.durable);
            let rows = self.rows.take();
            Job::Apply(Box::new(OffloadedKeyspace { durable, rows }), work).offload(cx);
            self.has_job = true;
        }
        Ok(step)
    }

    fn awaits_input(&self) -> bool {
        self.has_job
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.reads.retain(|(ticket, _)| !tickets.contains(ticket));
        self.background.cancel(tickets);
    }

    fn input(&mut self, cx: &mut Context<Self>, input: Input) {
        match input {
            Input::Eviction { policy, bytes_max } => {
                self.evictor.policy = policy;
                if let Some(bytes) = bytes_max {
                    self.evictor.bytes_max = bytes;
                    self.maxmemory = FootprintLimit { bytes, is_cluster_wide: true };
                }
            }
            Input::Used(uses) => self.evictor.on_report(uses),
            Input::Routing(routing) => self.routing = *routing,
            Input::Prepared(id, txn) => self.on_evaluated(cx, id, *txn),
            // The result of a job arrives even while an entry is paused. Another job may have the keyspace then, so the
            // other arms must not rely on `self.durable`, which is only a placeholder.
            Input::Finished(finished) => match finished.0 {
                JobResult::Applied(offloaded, applied) => {
                    self.durable = offloaded.durable;
                    self.rows = offloaded.rows;
                    self.applied = Some(*applied);
                    self.has_job = false;
                }
                JobResult::Read(ticket, replies) => {
                    // The lock that the read hit may be gone already, and then no release would wake its client.
                    if replies.as_ref().is_some_and(|replies| replies.end == End::TryAgain) {
                        cx.emit(Event::Released);
                    }
                    self.background.on_read(cx, ticket, replies);
                }
                JobResult::Freed(rows) => self.background.on_freed(cx, rows),
                JobResult::Undone(loan) => self.end_loan(cx, loan),
            },
        }
    }

    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {
        match notice {
            Notice::Leader(_) => self.announce(cx),
            Notice::Allowance(allowance) => self.shared_limit.allowance = allowance,
            Notice::ClusterVersion(version) => {
                self.mark_limits.drops_oldest = version < ClusterVersion::ATOMIC_COMMIT;
                self.durable.set_mark_limits(self.mark_limits);
            }
            Notice::Rewound(_) => self.durable.revoke_all_fills(),
            Notice::WallTimeOffset(time) => {
                self.durable.set_wall_offset(time.log_ms, time.wall_offset_ms);
                // When the system clock is set back, the keys that had expired by the old time are removed. Tracking
                // clients must be notified.
                if let Some(keys) = self.durable.take_changes(None) {
                    cx.emit(Event::Changed(keys));
                }
            }
            _ => {}
        }
    }

    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        self.budget = self.turn_budget;
        self.background.turn(cx, &mut self.durable);
        self.prepared.expire_results(cx.now);
        if cx.now > self.peak_forgotten_at {
            self.peak_work = 0;
        }
        while self.budget != Budget(0)
            && !self.durable.is_lent()
            && let Some((ticket, query)) = self.reads.pop_front()
        {
            if let Some(result) = self.answer(cx, ticket, query).transpose() {
                cx.reply(ticket, result);
            }
        }
        if let Some(uses) = self.evictor.take_report(cx.now, &mut self.durable) {
            cx.emit(Event::Used(uses));
        }
        if self.has_keyspace() {
            self.evictor.record_reports(&mut self.durable);
            if self.evictor.is_leader {
                self.shared_limit.ranker.review(cx.now, self.durable.keyspace(), self.durable.clock_ms());
            }
        }
        // This comes last, so that reads and background work get the keyspace between any two borrows.
        self.lend_if_drained(cx);
        Ok(())
    }

    fn next_turn(&self) -> Option<Nanos> {
        let has_work = !self.reads.is_empty() && !self.durable.is_lent() || self.can_lend();
        if has_work {
            // `Nanos::ZERO` means immediately.
            return Some(Nanos::ZERO);
        }
        [self.evictor.next_report(&self.durable), self.prepared.next_expiry()].into_iter().flatten().min()
    }

    fn unload(&mut self) {
        self.durable.unload();
        drop(self.rows.take());
    }

    fn rows_done(&mut self, cx: &mut Context<Self>, outcome: FlushOutcome) {
        self.background.rows_done(cx, outcome);
    }

    fn can_defer_flush(&self) -> bool {
        // Rows that were taken early do not count towards the journal's limit.
        self.rows.bytes() == 0 && self.durable.can_defer_rows()
    }

    fn unflushed_bytes(&self) -> usize {
        self.rows.bytes() + self.durable.keyspace().changed_row_bytes()
    }

    fn is_removing_rows(&self) -> bool {
        self.background.is_removing_rows()
    }

    fn set_limits(&mut self, limits: &LimitValues) {
        self.work_max = limits.get(limits::WORK);
        self.durable.set_work_max(self.work_max.saturating_mul(UNITS_PER_LIMIT));
        self.durable.set_fill_bytes_max(limits.len(limits::FILL_BYTES));
        self.fill_bytes_max = limits.get(limits::FILL_BYTES);
        self.mark_limits = limits::of_marks(limits, self.mark_limits);
        self.durable.set_mark_limits(self.mark_limits);
    }

    /// An estimate: a key's rows are about as large as its value in memory.
    fn stored_bytes(&self) -> u64 {
        self.size().bytes
    }

    fn memory_bytes(&self) -> u64 {
        self.size().bytes
    }

    fn footprint(&self) -> Option<Footprint> {
        self.own_footprint()
    }

    fn footprint_limit(&self) -> Option<FootprintLimit> {
        Some(self.maxmemory)
    }

    fn check_invariants(&self) {
        self.durable.keyspace().check_invariants();
        self.prepared.check_invariants(self.durable.locked_keys());
    }

    fn report(&self, status: &mut Status) {
        status.reports.entry::<ReplicaSizes>().0.insert(self.group.0, self.size());
        let stats = self.stats();
        if self.group == FIRST_GROUP {
            *status.reports.entry::<DatabaseSizes>() = stats.into();
        }
        let report: &mut Report = status.reports.entry();
        self.prepared.report(report);
        report.has_open_import |= self.durable.keyspace().has_shifted_deadlines(self.durable.clock_ms());
        report.keys += self.size().keys;
        report.used_bytes += stats.used_bytes;
        let policy = if self.has_keyspace() { self.durable.policy() } else { self.evictor.policy };
        report.pinned_bytes += policy.pinned_bytes(&stats).saturating_sub(self.copied_bytes());
        // Group 0 reports first. Only its store learns of a `CONFIG SET` while it does not lead.
        if self.group == FIRST_GROUP {
            report.maxmemory = self.maxmemory.bytes;
        }
        let Report { pinned_bytes, maxmemory, .. } = *report;
        report.expired += stats.expired;
        report.evicted += stats.evicted;
        report.hits += stats.hits;
        report.misses += stats.misses;
        status.usage.record(limits::MARK_BYTES.name, stats.mark_bytes, self.mark_limits.bytes_max as u64);
        status.usage.record(limits::WORK.name, self.peak_work / UNITS_PER_LIMIT, self.work_max);
        status.usage.record(limits::FILL_BYTES.name, self.durable.keyspace().fill_bytes() as u64, self.fill_bytes_max);
        if maxmemory > 0 {
            // A cache that evicts is meant to be full. Only the other keys can make writes fail. The highest level
            // counts, which is the sum after the member's last group.
            status.usage.record("cache.maxmemory", pinned_bytes, maxmemory);
        }
    }

    /// The groups of the goal, so that their replicas can move before they have keys.
    fn stripe(&self) -> Stripe {
        self.durable.ownership().goal.spans().iter().map(|span| span.group()).collect()
    }

    fn coordinate(groups: &mut impl Groups<Self>) {
        Self::follow_moves(groups);
    }

    /// While a slot moves, views from different moments could have its keys in two groups, or in none.
    fn backup_guard() -> Option<BackupGuard<Self>> {
        let version = |reply: CacheReply| match reply {
            CacheReply::Ownership(ownership) if ownership.layout.moving.is_none() => Some(ownership.layout.version),
            _ => None,
        };
        Some(BackupGuard::Layout { query: Query::Ownership, version })
    }

    fn begin(&mut self, cx: &mut Context<Self>, epoch: Epoch) {
        self.begin_term(cx, epoch);
    }

    fn end(&mut self, cx: &mut Context<Self>) {
        self.end_term(cx);
    }

    fn next_tick(&self) -> Option<Nanos> {
        self.next_leader_timer()
    }

    fn tick(&mut self, cx: &mut Context<Self>) {
        self.run_leader_timers(cx);
    }

    fn prepare(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        self.prepare_command(cx, command, op)
    }

    fn conclude(&mut self, cx: &mut Context<Self>, command: CommandId) {
        self.conclude_command(cx, command);
    }
}

impl CacheStore {
    /// Continues the running operation within the turn's budget. Once it has finished, notifies the service of the
    /// changes.
    fn advance(&mut self, cx: &mut Context<Self>) -> Outcome<CacheReply> {
        let applied = match self.applied.take() {
            Some(applied) => Some(applied),
            None => job::advance(&mut self.work, &mut self.durable, &mut self.budget),
        };
        let answer = match applied {
            None => return Ok(Step::Paused),
            Some(Applied::Batch(execution)) => self.finish_batch(cx, *execution),
            Some(Applied::Txn(commit)) => {
                self.record_work(cx.now, commit.work());
                let publications = commit.publications();
                let results = commit.finish().map_err(RequestError::from)?;
                if !publications.is_empty() {
                    cx.emit(Event::Published(publications));
                }
                if let Some(committed) = self.keeps_results.take() {
                    self.prepared.keep_results(cx.now, committed, &results);
                }
                Some(CacheReply::Txn(results))
            }
            Some(Applied::Vote(ballot)) => Some(CacheReply::Vote(self.vote(*ballot))),
            Some(Applied::Other(answer)) => Some(answer),
        };

        if self.durable.keyspace().is_journal_full() && self.rows.has_room() {
            self.rows.take_from(&mut self.durable);
            cx.request_flush(FlushPriority::Urgent);
        }
        if let Some(keys) = self.durable.take_changes(self.tracker) {
            cx.emit(Event::Changed(keys));
        }
        if self.durable.change_count() != self.reported_changes {
            self.report_change_count(cx);
        }
        // Slots and leaders change only with an `Op::Step`.
        if let Some(CacheReply::Step(_)) = answer {
            self.announce(cx);
        }
        let ready = self.durable.take_ready();
        // These are the keys at which a blocked command may continue. `None` means too many to list, so any key.
        if ready.as_ref().is_none_or(|keys| !keys.is_empty()) {
            cx.emit(Event::Ready(ready));
        }
        Ok(answer.map_or(Step::Reading, Step::Done))
    }

    /// Returns the response to a batch, or `None` for a long read, which completes later.
    fn finish_batch(&mut self, cx: &mut Context<Self>, execution: BatchExecution) -> Option<CacheReply> {
        self.record_work(cx.now, execution.work());
        match execution.finish() {
            BatchOutcome::Executed(replies) => Some(self.reply_with(replies)),
            // Only the member whose client waits runs it.
            BatchOutcome::LongRead(batch) => {
                if let Some(ticket) = self.ticket {
                    self.background.add_read(cx, LongRead { ticket, batch, seed: self.seed });
                }
                None
            }
        }
    }

    /// Lets the leader of a data group tell whether its notifications continue those of the previous leader.
    fn report_change_count(&mut self, cx: &mut Context<Self>) {
        if self.group != FIRST_GROUP {
            self.reported_changes = self.durable.change_count();
            cx.emit(Event::ChangeCount(self.reported_changes));
        }
    }

    /// Whether `durable` has the keys, and not a placeholder.
    const fn has_keyspace(&self) -> bool {
        !self.durable.is_lent() && !self.has_job
    }

    fn stats(&self) -> Stats {
        if self.has_job { self.offloaded_stats } else { self.durable.stats() }
    }

    fn size(&self) -> KeyspaceSize {
        self.stats().into()
    }

    fn record_work(&mut self, now: Nanos, work: u64) {
        if work >= self.peak_work {
            self.peak_work = work;
            self.peak_forgotten_at = now.after(PEAK_KEPT);
        }
    }

    /// Notifies the service of the group's slots and leaders, if they have changed.
    fn announce(&mut self, cx: &mut Context<Self>) {
        if self.announced != *self.durable.ownership() {
            self.announced.clone_from(self.durable.ownership());
            cx.emit(Event::Ownership(Box::new(self.announced.clone())));
        }
    }

    /// Serves a query that need not wait for the keyspace. Only a request to borrow it completes later.
    fn answer(
        &mut self,
        cx: &mut Context<Self>,
        ticket: Ticket,
        query: Query,
    ) -> Result<Option<CacheReply>, RequestError> {
        let durable = &self.durable;
        Ok(Some(match query {
            Query::Batch { batch, now_ms } => self.read_batch(batch, now_ms),
            Query::Versions { db: DATABASES.., .. } => return Err(rejection(TxnError::NoSuchDatabase)),
            Query::Versions { db, keys } => match durable.versions(db, &keys) {
                Some(versions) => CacheReply::Versions(versions),
                // A key belongs to another group, or is locked.
                None => self.reply_with(Replies { end: End::TryAgain, ..Replies::default() }),
            },
            Query::Ownership => CacheReply::Ownership(Box::new(durable.ownership().clone())),
            Query::Slots => {
                let mut routing = Box::new(self.routing.clone());
                // The service may not have seen this replica's layout yet.
                if durable.ownership().layout.version > routing.layout.version {
                    routing.layout.clone_from(&durable.ownership().layout);
                }
                CacheReply::Slots(routing)
            }
            Query::Stats => CacheReply::Stats(Box::new(durable.stats())),
            Query::Catalog { known } => {
                let (version, encoded) = self.durable.catalog(known);
                CacheReply::Catalog(version, encoded)
            }
            Query::Loan(LoanControl::Acquire { failures }) => return Ok(self.request_keyspace(cx, ticket, failures)),
            Query::Loan(LoanControl::Release(loan)) => {
                self.end_loan(cx, loan);
                CacheReply::Done
            }
        }))
    }

    /// Whether the batch confirms the reads of scripts, and need not examine their keys.
    fn is_vouched_for(&self, batch: &Batch) -> bool {
        batch.commands.is_empty()
            && batch.read_set.as_ref().is_some_and(|read_set| self.gate.vouches_for(read_set.loan))
    }

    /// Runs a read without the log. It may use a whole budget, however little is left of this turn's.
    ///
    /// A longer read gets `NeedsLog`, and comes back as an entry. That gives it a place in the log, so that it can run
    /// on another thread, on saved rows that include all earlier entries.
    fn read_batch(&mut self, batch: Batch, now_ms: u64) -> CacheReply {
        let mut left = self.turn_budget;
        let replies = self.durable.read(&batch, now_ms, &mut left);
        self.budget.0 = self.budget.0.saturating_sub(self.turn_budget.0 - left.0);
        replies.map_or(CacheReply::NeedsLog(batch), |replies| self.reply_with(replies))
    }

    /// Wraps the replies, and records whether a lock caused a rejection.
    fn reply_with(&mut self, replies: Replies) -> CacheReply {
        if replies.end == End::TryAgain && !self.durable.locked_keys().is_empty() {
            self.has_lock_conflict = true;
        }
        CacheReply::Replies(replies)
    }
}

/// Returns the rejection that the caller of a transaction gets for this error.
pub fn rejection(error: TxnError) -> RequestError {
    match error {
        TxnError::OutOfMemory | TxnError::MarksFull => RequestError::Exhausted(error.to_string().into()),
        // The entry has no outcome of its scripts. Nothing ran, so a retry is safe.
        TxnError::NotEvaluated => RequestError::NoLeader,
        TxnError::OtherGroup => RetryReason::Moved.into(),
        TxnError::Stale => RetryReason::Stale.into(),
        _ => RequestError::Invalid(error.to_string().into()),
    }
}

impl From<FailedStep> for RequestError {
    fn from(failed: FailedStep) -> Self {
        match failed {
            FailedStep::Rejected(error) => rejection(error),
            FailedStep::Command(reason) => Self::Invalid(reason.into()),
        }
    }
}

/// The setting counts in microseconds, and a [`Budget`] in nanoseconds.
const UNITS_PER_LIMIT: u64 = 1_000;
/// How long the status shows the highest estimate of a write.
const PEAK_KEPT: Nanos = Nanos::from_secs(60);
const TABLE: Table = Table(8);

#[cfg(test)]
mod tests;
