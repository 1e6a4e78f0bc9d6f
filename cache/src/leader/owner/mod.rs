//! The owner of one group's part of the memory class. It exists on the leader for one term. In a data group, it also
//! serves the other members' durable requests (`forwarded.rs`).
//!
//! ```text
//! job ─▶ queue ── lease, no key lock ──▶ run ─▶ unconfirmed ── lease ──▶ outbox
//!         ▲ │                            ▲ │
//!       deferred                       blocked
//! ```
//!
//! A job is deferred if it cannot run yet, and blocked if it has run and waits for an element, like `BLPOP`. The server
//! calls [`Owner::run`] after every event.
//!
//! Three other things can delay a job. A transaction across stores or groups locks its keys here while its entry goes
//! through the log. A round of Lua scripts borrows the keyspace, and `scripts.lent` is set meanwhile. A near-cache
//! entry must be recalled before its key changes. An owner is frozen once it has stopped serving, so that its successor
//! can get the last values.
//!
//! In the code, `epoch` is the term. After each change, `drain_changes` passes the changed keys on to near-cache
//! entries and to clients with `CLIENT TRACKING`. Its argument identifies the writer if that is such a client, and is
//! `None` otherwise.
//!
//! 1. A command runs only under the lease, after the leader has applied all entries of earlier terms.
//! 2. Its reply is sent only if the lease is still valid afterwards. Leases do not overlap, so no later owner can have
//!    acknowledged a newer value.
//! 3. No command reads or writes a key that a transaction has locked.
//! 4. Transactions lock in order of arrival, all keys atomically, so they cannot deadlock.

mod client_lists;
mod coherence;
mod directory;
mod effect;
mod forwarded;
mod interests;
#[cfg(feature = "testing")]
mod invariants;
mod key_locks;
mod memory;
mod publishing;
mod read_through;
mod scripts;
mod transactions;
mod transfer;
mod txn_scripts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::ops::{ControlFlow, RangeBounds};

use bytes::Bytes;
use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use self::client_lists::ClientListQueries;
use self::coherence::Coherence;
pub use self::effect::Effect;
use self::forwarded::Forwarded;
use self::interests::Interests;
use self::key_locks::KeyLocks;
use self::memory::Backlogs;
use self::publishing::Publishing;
use self::read_through::ReadThrough;
use self::scripts::Scripts;
pub(crate) use self::transfer::{RetainedValues, Stage, Unanswered};
use self::transfer::{TransferState, set_up};
use crate::messages::{
    Action, CLOSE_AFTER, Clock, FIRST_GROUP, Job, OUTPUT_PAUSE_BYTES, Publication, Reading, Reply, Settings, Status,
    ToClients, ToOwner, TxnId, for_each_command,
};
use crate::model::error::Error;
use crate::model::partition::{SlotMap, SlotSet};
use crate::model::waiters::{WaitQueue, Waiters, queues_of};
use crate::store::txn::Txn;
use crate::{Batch, Call, Class, Classes, Command, DATABASES, Flags, Keyspace, Outcome, Protocol, Watch, Writer};

/// One group's values of the memory class, and the work that waits for them.
#[derive(Debug)]
pub(crate) struct Owner {
    /// This member, for log messages.
    node: NodeId,
    group: GroupId,
    pub(crate) epoch: u64,
    keyspace: Keyspace,
    /// Whether the leader has applied all entries of earlier terms.
    begun: bool,
    pub(crate) transfer: TransferState,
    /// Whether something has needed the lease since the last [`Effect::Lease`], which is sent at most once per tick.
    pub(crate) is_used: bool,
    /// Whether `Effect::Lease` may be sent in this tick.
    may_request_lease: bool,
    /// The last time that there was a lease, even an expired one.
    had_lease_at: Nanos,
    /// Whether expired keys are left over from the last slice of deletions, so that the next one is due immediately.
    expiry_due: bool,

    /// The tasks to try next, each with the time of its arrival.
    queue: VecDeque<(Nanos, Task)>,
    /// Tasks that could not run at the last attempt. They are older than those in `queue`.
    deferred: VecDeque<(Nanos, Task)>,
    /// Whether one of the deferred tasks must not be overtaken by a transaction.
    txns_wait: bool,
    key_locks: KeyLocks,
    coherence: Coherence,
    read_through: ReadThrough,
    /// The jobs that wait for an element, each with the time of its arrival. `waiters` has them by key.
    blocked: BTreeMap<Caller, (Nanos, Job)>,
    waiters: Waiters<Caller>,
    scripts: Scripts,
    client_lists: ClientListQueries,
    forwarded: Forwarded,

    interests: Interests,
    publishing: Publishing,
    /// Members that have not registered their subscriptions in this term. `PUBLISH` waits briefly for them.
    absent: BTreeSet<NodeId>,
    elected_at: Nanos,
    /// Whether publications are backing up for a live member. `PUBLISH` is deferred until it has caught up.
    congested: bool,
    backlogs: Backlogs,
    /// The size above which the replies of a `MULTI` are dropped, because no connection could buffer them.
    reply_bytes_max: u64,

    /// Messages that may be sent once the lease is revalidated (invariant 2).
    unconfirmed: Vec<(NodeId, ToClients)>,
    /// Messages that may be sent now.
    outbox: Vec<(NodeId, ToClients)>,
}

/// A member and the number of its call.
pub(crate) type Caller = (NodeId, u64);

#[derive(Debug)]
enum Task {
    /// A job, and the member that sent it.
    Job(NodeId, Job),
    /// A transaction that needs its keys locked and evaluated.
    Prepare(TxnId, Txn),
    /// A transaction whose scripts need a round. Its memory-class keys, if it has any, are locked already.
    Scripts(TxnId, Txn),
}

/// The outcome of trying a job.
enum Attempt {
    Done(Reply),
    /// The command has found nothing, and waits for an element.
    Blocked {
        queues: Vec<WaitQueue>,
        timeout_ms: u64,
    },
    /// The job cannot run yet.
    Deferred,
}

impl Owner {
    /// Creates an owner without values. `others` are the other members, whose subscriptions it waits for.
    pub(crate) fn new(settings: &Settings, group: GroupId, epoch: u64, now: Nanos, others: BTreeSet<NodeId>) -> Self {
        let mut keyspace = Keyspace::new(settings.seed ^ epoch);
        keyspace.set_slots(SlotMap::default().slots_of(group));
        set_up(&mut keyspace, settings, group, epoch);
        Self {
            node: settings.node,
            group,
            epoch,
            keyspace,
            begun: false,
            transfer: TransferState::default(),
            is_used: false,
            may_request_lease: true,
            had_lease_at: now,
            expiry_due: false,
            queue: VecDeque::new(),
            deferred: VecDeque::new(),
            txns_wait: false,
            key_locks: KeyLocks::default(),
            coherence: Coherence::new(settings, now),
            read_through: ReadThrough::default(),
            blocked: BTreeMap::new(),
            waiters: Waiters::default(),
            scripts: Scripts::new(settings, group, epoch),
            client_lists: ClientListQueries::default(),
            forwarded: Forwarded::default(),
            interests: Interests::default(),
            publishing: Publishing::new(settings.node, &others),
            absent: others,
            elected_at: now,
            congested: false,
            backlogs: Backlogs::default(),
            reply_bytes_max: u64::MAX,
            unconfirmed: Vec::new(),
            outbox: Vec::new(),
        }
    }

    /// Records that the leader has applied all entries of earlier terms.
    pub(crate) fn begin(&mut self, time: &Reading) {
        debug!(
            node = self.node.0,
            group = self.group.0,
            epoch = self.epoch,
            "cache owner starting; all entries of earlier terms are applied"
        );
        self.begun = true;
        self.had_lease_at = time.now;
        self.retry_deferred();
    }

    /// Ends the term. Returns the last messages, which tell the members what has not run.
    pub(crate) fn end(mut self, reason: &str) -> Vec<(NodeId, ToClients)> {
        debug!(node = self.node.0, group = self.group.0, epoch = self.epoch, reason, "cache owner stopped");
        self.cancel(..);
        self.end_publishing();
        self.outbox
    }

    /// Whether commands may run and replies may be sent. A near-cache entry that may be stale stops the owner like a
    /// missing lease. Without a memory database it serves no cacheable key, and so need not wait for an earlier owner's
    /// entries.
    pub(crate) fn serves(&self, time: &Reading) -> bool {
        self.transfer.stage == Stage::Serving && self.may_reply(time)
    }

    /// Like [`Self::serves`], but a frozen owner still sends the results of the commands that have run.
    fn may_reply(&self, time: &Reading) -> bool {
        self.has_lease(time) && (self.coherence.directory.is_coherent() || !self.has_memory_databases())
    }

    fn has_memory_databases(&self) -> bool {
        self.transfer.layout.classes() != Classes::ALL_DURABLE
    }

    fn has_lease(&self, time: &Reading) -> bool {
        self.begun
            && self.transfer.stage != Stage::Starting
            && time.lease(self.group).is_some_and(|lease| lease.epoch == self.epoch && time.now < lease.until)
    }

    /// Allows one [`Effect::Lease`] until the next tick.
    pub(crate) fn allow_lease_request(&mut self) {
        self.may_request_lease = true;
        // Changes reach tracking clients only under the lease, so the owner keeps it while there are any.
        if !self.coherence.tracking_members.is_empty() {
            self.is_used = true;
        }
    }

    pub(crate) fn has_subscribers_at(&self, node: NodeId) -> bool {
        self.interests.has_member(node)
    }

    /// Runs a data command of a client on this member directly, without a job. The command must be one that cannot
    /// block. Returns false if it has to wait. The caller is responsible for invariant 2.
    pub(crate) fn run_in_place(&mut self, time: &Reading, call: Call<'_>, out: &mut Writer<'_>) -> bool {
        self.keyspace.set_wall_offset(time.unix_ms, time.wall_offset_ms);
        // A command on all keys, such as `KEYS`, runs here only if this group has all slots.
        if !self.serves(time)
            || self.scripts.lent.is_some()
            || self.key_locks.blocks_command(call.command, call.args)
            || self.awaits_keys(time, call.db, call.command, call.args)
            || !self.keyspace.serves_command(call.command, call.args, SlotSet::DIGEST_OF_ALL)
        {
            return false;
        }

        self.is_used = true;
        let outcome = self.keyspace.execute(call, out);
        debug_assert!(matches!(outcome, Outcome::Done));
        self.drain_changes(None);
        self.serve_waiters(time);
        true
    }

    /// Sends the reply as soon as the lease is revalidated.
    pub(crate) fn reply(&mut self, (node, call): Caller, reply: Reply) {
        self.backlogs.add(node, reply.bytes.len());
        self.unconfirmed.push((node, ToClients::Reply(Reply { call, ..reply })));
    }

    /// Handles a message from a member, which may be this one.
    pub(crate) fn receive(&mut self, time: &Reading, from: NodeId, message: ToOwner) {
        match message {
            ToOwner::Job(job) => match job.action() {
                Action::Usage => self.reply_now((from, job.call), Reply::with_usage(&self.stats())),
                // A member that opens its link sends its subscriptions, and then a barrier. So they are complete now.
                Action::Barrier => {
                    let was_absent = self.absent.remove(&from);
                    if was_absent {
                        self.retry_deferred();
                    }
                    self.publishing.register(from);
                    self.add_to_client_lists(from);
                    self.reply_now((from, job.call), Reply::default());
                }
                Action::ClientList => self.begin_client_list(time.now, (from, job.call), job.batch.commands),
                _ => self.queue.push_back((time.now, Task::Job(from, job))),
            },
            ToOwner::Request(request) => self.forwarded.queue.push_back((from, request)),
            ToOwner::AwaitKeys(awaits_keys) => self.forwarded.set_awaits_keys(from, awaits_keys),
            ToOwner::Cancel(call) => self.cancel((from, call)..=(from, call)),
            ToOwner::Interest(interest) => self.interests.set(from, &interest),
            ToOwner::ConfigUpdate(_) => unreachable!("the server handles it"),
            ToOwner::Borrow(request) => self.coherence.borrows.push((from, request)),
            ToOwner::Returned(recall) => self.on_returned(from, recall),
            ToOwner::Follow(has_trackers) => self.set_has_trackers(from, has_trackers),
            ToOwner::Sync(revision) => self.read_through.on_sync(from, revision),
            ToOwner::ClientList(answer) => self.on_client_list_response(time.now, from, &answer),
        }
    }

    pub(crate) fn cancel_member(&mut self, node: NodeId) {
        self.cancel((node, 0)..=(node, u64::MAX));
    }

    /// Cancels the callers' jobs that are queued, deferred or blocked, with [`Status::NotRun`].
    fn cancel(&mut self, callers: impl RangeBounds<Caller> + Clone) {
        self.cancel_requests(&callers);
        let mut cancelled: Vec<Caller> = self.blocked.range(callers.clone()).map(|(caller, _)| *caller).collect();
        let cancelled_caller = |(_, task): &(Nanos, Task)| match task {
            Task::Job(node, job) if callers.contains(&(*node, job.call)) => Some((*node, job.call)),
            _ => None,
        };
        cancelled.extend(self.deferred.iter().chain(&self.queue).filter_map(cancelled_caller));
        self.deferred.retain(|entry| cancelled_caller(entry).is_none());
        self.queue.retain(|entry| cancelled_caller(entry).is_none());

        // Transactions may have waited behind one of these jobs.
        if self.txns_wait && !cancelled.is_empty() {
            self.retry_deferred();
        }
        for caller in cancelled {
            self.unblock(caller);
            self.reply_now(caller, Reply::with_status(Status::NotRun));
        }
    }

    /// Drops everything that belongs to the member's link. A member that restarts reuses its call numbers, and could
    /// mistake an old reply for that of a new call.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.cancel_member(node);
        self.forwarded.forget(node);
        self.interests.remove_member(node);
        self.publishing.forget(node);
        self.set_has_trackers(node, false);
        self.forget_scripts(node);
        self.remove_from_client_lists(node);
        self.unconfirmed.retain(|(to, _)| *to != node);
        self.outbox.retain(|(to, _)| *to != node);
    }

    /// Times out expired waits, removes expired keys and near-cache entries, and retries the deferred tasks.
    pub(crate) fn wake(&mut self, time: &Reading) {
        // A quiescent group has no lease either. Unless work waits, that time must not count towards `RESIGN_WAIT`.
        let may_be_quiescent = self.group != FIRST_GROUP && !self.needs_lease();
        if self.keeps_lease(time) || may_be_quiescent {
            self.had_lease_at = time.now;
        }
        if time.now.since(self.elected_at) >= REGISTRATION_WAIT {
            self.absent.clear();
        }
        if time.now.since(self.elected_at) >= CLOSE_AFTER {
            self.publishing.drop_backlog();
        }

        while let Some(caller) = self.waiters.pop_due(time.now) {
            if let Some((_, job)) = self.unblock(caller) {
                self.reply(caller, Reply::timed_out(job.batch.resp3));
            }
        }

        self.end_client_lists(time.now);
        self.remove_expired_and_orphans(time);
        self.expire_near_caches(time);
        self.serve_fill_waiters(time);
        self.retry_deferred();
    }

    pub(crate) fn next_deadline(&self) -> Nanos {
        // `Nanos::ZERO` means immediately, and `Nanos::MAX` never.
        if (self.expiry_due || self.keyspace.has_unfreed()) && self.scripts.lent.is_none() {
            Nanos::ZERO
        } else {
            let waits = self.waiters.next_deadline().min(self.scripts.next_deadline());
            waits.min(self.coherence.directory.next_deadline()).min(self.transfer.next_gc.unwrap_or(Nanos::MAX))
        }
    }

    /// Runs what can run, and returns the messages that may be sent.
    pub(crate) fn run(&mut self, clock: &dyn Clock, effects: &mut Vec<Effect>) -> Vec<(NodeId, ToClients)> {
        if !self.transfer.logged_marks.is_empty() {
            self.adopt_logged_marks(&clock.read());
        }
        self.drain_changes(None);
        self.start_publishing();
        self.is_used |= !self.queue.is_empty() || !self.unconfirmed.is_empty();
        self.request_lease(effects);

        if !self.queue.is_empty() {
            let time = clock.read();
            self.keyspace.set_wall_offset(time.unix_ms, time.wall_offset_ms);
            while let Some((arrived, task)) = self.queue.pop_front() {
                if let Some(task) = self.start(&time, arrived, task, effects) {
                    self.txns_wait |= self.must_not_be_overtaken(&time, arrived, &task);
                    self.deferred.push_back((arrived, task));
                }
            }
            self.begin_round(&time, effects);
            self.resign_if_stuck(&time, effects);
        } else if self.transfer.stage == Stage::Frozen {
            self.resign_if_stuck(&clock.read(), effects);
        }

        if !self.coherence.borrows.is_empty() {
            self.serve_borrows(&clock.read());
        }
        if self.read_through.has_work() {
            self.run_read_through(effects);
        }
        if self.keyspace.has_notifications() {
            self.publish_notifications();
        }

        self.outbox.append(&mut self.coherence.directory.outbox);
        let has_unconfirmed = !self.unconfirmed.is_empty() || self.coherence.has_changes();
        if has_unconfirmed && self.may_reply(&clock.read()) {
            self.coherence.send_changes(&mut self.outbox);
            self.outbox.append(&mut self.unconfirmed);
        }
        if self.is_quiesced() {
            self.end_publishing();
        }
        // A member may learn of the next term before this owner ends, and would then have to assume that its jobs have
        // run. It sends none again after a data group's `End`.
        if self.publishing.has_ended && self.group != FIRST_GROUP {
            self.cancel(..);
        }
        mem::take(&mut self.outbox)
    }

    /// Requests the lease that this owner needs.
    ///
    /// After a crash, the next election waits for the lease. So an owner without memory databases requests only a brief
    /// one, while `PUBLISH`, scripts or tracking clients use it. Memory databases get a longer one, which a short stall
    /// of the followers does not interrupt. Group 0 never quiesces, so it requests that without waiting for a use.
    fn request_lease(&mut self, effects: &mut Vec<Effect>) {
        // A starting owner does not know the classes of the databases yet.
        if self.transfer.stage == Stage::Starting {
            return;
        }
        if self.may_request_lease && self.is_used {
            self.is_used = false;
            self.may_request_lease = false;
            effects.push(Effect::Lease(self.group));
        }
    }

    /// Whether new transactions must wait behind this deferred task. Otherwise their locks could starve it.
    fn must_not_be_overtaken(&self, time: &Reading, arrived: Nanos, task: &Task) -> bool {
        match task {
            Task::Prepare(..) => true,
            Task::Scripts(..) => false,
            Task::Job(node, job) => {
                // Delaying transactions does not help a job that waits for a round, its link or the lease.
                let waits_elsewhere = self.scripts.delays(job) || self.backlogs.is_full(*node) || !self.serves(time);
                !waits_elsewhere && time.now.since(arrived) >= STARVATION_WAIT
            }
        }
    }

    /// Tries a task, and returns it if it has to be deferred.
    fn start(&mut self, time: &Reading, arrived: Nanos, task: Task, effects: &mut Vec<Effect>) -> Option<Task> {
        match task {
            // A job with scripts joins the next round.
            Task::Job(node, job) if job.context.is_some() => {
                self.gather(time, arrived, node, job).map(|job| Task::Job(node, job))
            }
            Task::Job(node, job) => self.start_job(time, arrived, node, job).map(|job| Task::Job(node, job)),
            Task::Prepare(id, txn) => self.start_txn(time, id, txn, effects).map(|txn| Task::Prepare(id, txn)),
            Task::Scripts(id, txn) => self.start_txn_scripts(time, id, txn, effects).map(|txn| Task::Scripts(id, txn)),
        }
    }

    /// Locks a transaction's keys and evaluates it. Returns it if it has to be deferred.
    fn start_txn(&mut self, time: &Reading, id: TxnId, mut txn: Txn, effects: &mut Vec<Effect>) -> Option<Txn> {
        // In a data group, the end of a handover waits for this transaction, so it must not wait for the next owner here.
        let is_too_late = self.group != FIRST_GROUP && self.transfer.stage == Stage::Frozen;
        if is_too_late || (!txn.may_wait() && self.must_queue(&txn)) {
            // This transaction may not wait for others, and would have to. It is passed on without an evaluation
            // (`memory: None`), so the log rejects it, and its coordinator retries.
            effects.push(Effect::Prepared(id, Txn { memory: None, ..txn }));
            return None;
        }
        let scripts_go_first = self.scripts.reserves_keyspace() || self.scripts.lent.is_some();
        if scripts_go_first || self.transfer.stage != Stage::Serving {
            return Some(txn);
        }
        if !txn.keys(Class::Memory).all(|(_, key)| self.keyspace.serves_key(key)) {
            // A key's slot is in another group. The transaction is passed on without an evaluation, so the log rejects
            // it, even if the slot arrives here meanwhile.
            effects.push(Effect::Prepared(id, Txn { memory: None, ..txn }));
            return None;
        }
        if self.must_queue(&txn) {
            return Some(txn);
        }

        // The evaluation needs no lease: if the entry commits, it precedes everything that a later owner does.
        self.keyspace.perform_evictions();
        if self.txn_awaits_load(&txn) || self.txn_awaits_recall(time, &txn) {
            return Some(txn);
        }
        txn.memory = Some(self.keyspace.evaluate(&txn, self.group, self.epoch, time.unix_ms));
        self.key_locks.insert(id, txn.clone());
        if txn.scripts.is_some() {
            self.queue.push_front((time.now, Task::Scripts(id, txn)));
        } else {
            effects.push(Effect::Prepared(id, txn));
        }
        None
    }

    /// Runs a job without scripts. Returns it if it has to be deferred.
    fn start_job(&mut self, time: &Reading, arrived: Nanos, node: NodeId, mut job: Job) -> Option<Job> {
        if self.scripts.lent.is_some() || !self.serves(time) || self.backlogs.is_full(node) {
            return Some(job);
        }

        let caller = (node, job.call);
        // `divert` handles a job that an earlier owner has run already, or whose slots are not here.
        let attempt = match self.divert(node, &job) {
            Some(diverted) => diverted,
            None => self.attempt(time, &job),
        };
        match attempt {
            Attempt::Done(reply) => self.reply(caller, reply),
            Attempt::Blocked { queues, timeout_ms } => {
                self.waiters.insert(caller, queues);
                // The timeout counts from the first attempt, which may have been at an earlier owner.
                self.waiters.set_timeout(caller, arrived.since(Nanos::from_millis(job.waited_ms)), timeout_ms);
                job.batch.has_blocked = true;
                self.blocked.insert(caller, (arrived, job));
                // From now on the keyspace lists the keys that get an element, for `serve_waiters`.
                self.keyspace.track_ready(true);
            }
            Attempt::Deferred => return Some(job),
        }
        self.drain_changes(None);
        self.serve_waiters(time);
        None
    }

    /// Checks a job's watches and, for a `MULTI`, all its commands. Then runs it.
    fn attempt(&mut self, time: &Reading, job: &Job) -> Attempt {
        let batch = &job.batch;
        for watch in &batch.watches {
            if self.key_locks.blocks_key(&watch.key) || self.awaits_load(database(watch.db.into()), &watch.key) {
                return Attempt::Deferred;
            }
        }
        if job.action() == Action::Versions {
            let versions = batch.watches.iter().map(|watch| self.version(time, watch)).collect();
            return Attempt::Done(Reply { versions, ..Reply::default() });
        }

        // A `MULTI` cannot stop halfway, so everything that could stop it is checked first.
        if batch.multi {
            let mut grows = false;
            let stopped = for_each_command(batch, |command, args| {
                grows |= command.flags.contains(Flags::DENYOOM);
                if self.must_defer(command, args) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if stopped.is_some() {
                return Attempt::Deferred;
            }
            if grows && !self.keyspace.perform_evictions() {
                return Attempt::Done(Reply::rejected(Error::OOM));
            }
            if self.batch_awaits_keys(time, batch) {
                return Attempt::Deferred;
            }
            // The versions that an earlier owner issued cannot be compared with those of this one.
            let is_from_other_term = job.watch_epoch.is_some_and(|epoch| epoch != self.epoch);
            if is_from_other_term || batch.watches.iter().any(|watch| self.version(time, watch) != watch.version) {
                return Attempt::Done(Reply::with_status(Status::WatchFailed));
            }
        }
        self.run_batch(time, batch)
    }

    /// Runs the commands in order. Outside `MULTI` it may stop early, and the reply then covers only the first ones.
    fn run_batch(&mut self, time: &Reading, batch: &Batch) -> Attempt {
        let protocol = if batch.resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut db = database(batch.db.into());
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        self.keyspace.has_blocked = batch.has_blocked;
        let mut is_too_large = false;

        let stopped = for_each_command(batch, |command, args| {
            if !batch.multi {
                // As in Redis, blocked clients are served between the commands of a pipeline.
                if !ends.is_empty() {
                    self.serve_waiters(time);
                }
                if bytes.len() >= OUTPUT_PAUSE_BYTES
                    || self.must_defer(command, args)
                    || self.awaits_keys(time, db, command, args)
                {
                    return ControlFlow::Break(Attempt::Deferred);
                }
            }

            let mut out = Writer::new(&mut bytes, protocol);
            let call = Call { command, args, db, now_ms: time.unix_ms, in_multi: batch.multi };
            if let ("select", [_, index]) = (command.name, args) {
                db = database(crate::parse_int(index).unwrap_or_default());
                out.ok();
            } else if let Outcome::Blocked { timeout_ms } = self.execute(call, batch, &mut out) {
                return ControlFlow::Break(Attempt::Blocked { queues: queues_of(db, command, args), timeout_ms });
            }
            self.drain_changes(batch.tracker);

            // A `MULTI` must run to completion, even if no connection can buffer its replies.
            is_too_large |= batch.multi && bytes.len() as u64 > self.reply_bytes_max;
            if is_too_large {
                bytes.clear();
            }
            ends.push(bytes.len() as u64);
            ControlFlow::Continue(())
        });
        self.keyspace.has_blocked = false;
        self.keyspace.no_touch = false;

        match stopped {
            _ if is_too_large => Attempt::Done(Reply::with_status(Status::ReplyLost)),
            // A command that blocks writes no reply, so `bytes` has a new request for its later attempts. The client's
            // member must keep that, in case the owner changes. It then resends the job.
            Some(Attempt::Blocked { .. }) if ends.is_empty() && !bytes.is_empty() => {
                Attempt::Done(Reply { bytes: bytes.into(), ..Reply::with_status(Status::NotRun) })
            }
            // Only a job that has not started can wait here. Otherwise the member gets the replies so far, and resends
            // the remaining commands.
            Some(attempt) if ends.is_empty() => attempt,
            _ => Attempt::Done(Reply { bytes: bytes.into(), ends, ..Reply::default() }),
        }
    }

    /// Runs one command: on the keyspace, or on the subscriptions.
    fn execute(&mut self, call: Call<'_>, batch: &Batch, out: &mut Writer<'_>) -> Outcome {
        self.keyspace.no_touch = batch.no_touch;
        match (call.command.name, call.args) {
            _ if call.command.is_data() => return self.keyspace.execute(call, out),
            (name @ ("publish" | "spublish"), [_, channel, payload]) => {
                // The notifications of earlier commands go first.
                self.publish_notifications();
                let channel = Bytes::copy_from_slice(channel);
                let payload = Bytes::copy_from_slice(payload);
                let publication = Publication { sharded: name == "spublish", channel, payload };
                let count = self.publish(publication);
                out.count(count);
            }
            (name, [_, _, operands @ ..]) if name.starts_with("pubsub|") => {
                self.interests.describe(name, operands, out)
            }
            (name, _) if name.starts_with("cluster|") => return self.keyspace.execute(call, out),
            _ => out.error("UNSUPPORTED the owner of the cache does not support this command"),
        }
        Outcome::Done
    }

    /// Whether a command must wait: for a key lock, or `PUBLISH` for subscribers that could not get the message now.
    fn must_defer(&self, command: &Command, args: &[&[u8]]) -> bool {
        match command.name {
            "select" => false,
            _ if command.group() == "pubsub" => self.congested || !self.absent.is_empty(),
            _ => self.key_locks.blocks_command(command, args),
        }
    }

    /// Gives new elements to blocked commands, oldest first. A `BLMOVE` can make further keys ready.
    fn serve_waiters(&mut self, time: &Reading) {
        while !self.blocked.is_empty() {
            let queues = match self.keyspace.take_ready() {
                Some(keys) if keys.is_empty() => return,
                Some(keys) => keys.iter().flat_map(|key| self.waiters.queues_at(key)).collect(),
                // Too many keys have become ready to list them.
                None => self.waiters.all_queues(),
            };
            for queue in queues {
                self.serve_waiters_of(time, &queue);
            }
        }
    }

    /// Serves the commands that are blocked on one key, until no waiter or no element is left.
    fn serve_waiters_of(&mut self, time: &Reading, queue: &WaitQueue) {
        while let Some(caller) = self.waiters.first(queue)
            && let Some((arrived, job)) = self.blocked.get(&caller).cloned()
        {
            // A blocked read, such as `XREAD`, leaves the element in place, so one element can cause any number of
            // replies. They must wait for space in the link.
            let must_wait = job.action() == Action::Read && self.backlogs.is_full(caller.0);
            let attempt = if must_wait { Attempt::Deferred } else { self.run_batch(time, &job.batch) };
            match attempt {
                Attempt::Blocked { .. } => return,
                Attempt::Done(reply) => self.reply(caller, reply),
                Attempt::Deferred => self.queue.push_back((arrived, Task::Job(caller.0, job))),
            }
            self.unblock(caller);
        }
    }

    fn unblock(&mut self, caller: Caller) -> Option<(Nanos, Job)> {
        let entry = self.blocked.remove(&caller)?;
        self.waiters.remove(caller);
        if self.blocked.is_empty() {
            self.keyspace.track_ready(false);
        }
        Some(entry)
    }

    fn version(&mut self, time: &Reading, watch: &Watch) -> u64 {
        self.keyspace.version(database(watch.db.into()), &watch.key, time.unix_ms)
    }

    /// Whether work waits for the lease. A frozen owner also blocks the slots that move in or out, so it always counts.
    fn needs_lease(&self) -> bool {
        !self.deferred.is_empty() || self.transfer.stage == Stage::Frozen
    }

    /// Requests a new term if work waits for a lease that this leader has released.
    fn resign_if_stuck(&mut self, time: &Reading, effects: &mut Vec<Effect>) {
        let is_stuck = self.begun && self.needs_lease() && !self.keeps_lease(time);
        if is_stuck && time.now.since(self.had_lease_at) >= RESIGN_WAIT {
            self.had_lease_at = time.now;
            debug!(
                node = self.node.0,
                group = self.group.0,
                epoch = self.epoch,
                "cache owner released its lease but is still leader; resigning"
            );
            effects.push(Effect::Resign(self.group));
        }
    }

    /// Whether this member has not released its lease. Even an expired one counts. A frozen owner has released it.
    fn keeps_lease(&self, time: &Reading) -> bool {
        time.lease(self.group).is_some() && self.transfer.stage != Stage::Frozen
    }

    /// Puts the deferred tasks back at the front of the queue.
    fn retry_deferred(&mut self) {
        self.txns_wait = false;
        if !self.deferred.is_empty() {
            self.deferred.append(&mut self.queue);
            mem::swap(&mut self.deferred, &mut self.queue);
        }
    }

    /// Sends a reply without a check of the lease. This is only for replies that reveal no value.
    fn reply_now(&mut self, (node, call): Caller, reply: Reply) {
        self.outbox.push((node, ToClients::Reply(Reply { call, ..reply })));
    }
}

/// Clamps a database number. Members send only valid ones, but a faulty one must not make the owner panic.
fn database(index: i64) -> u8 {
    index.clamp(0, i64::from(DATABASES) - 1) as u8
}

/// How long a new owner defers `PUBLISH` for a member that may be down.
const REGISTRATION_WAIT: Nanos = Nanos::from_millis(250);
/// After a command has waited for key locks this long, new transactions wait behind it.
const STARVATION_WAIT: Nanos = Nanos::from_millis(10);
/// How long a leader without a lease waits before it requests a new term. It releases the lease for a leadership
/// transfer, and a transfer that has not ended the term by then has probably failed.
const RESIGN_WAIT: Nanos = Nanos::from_millis(2500);
