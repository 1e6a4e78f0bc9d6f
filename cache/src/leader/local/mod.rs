//! What a group's leader does besides replicating the log. It relays pub/sub and schedules scripts, for one term. In a
//! data group, it also makes the other members' requests to the log (`forwarded.rs`).
//!
//! ```text
//! job ─▶ queue ── lease ──▶ run ─▶ unconfirmed ── read, lease ──▶ outbox
//!         ▲ │
//!       deferred
//! ```
//!
//! A job is deferred if it cannot run yet. The server calls [`Leader::run`] after every event. In the code, `epoch` is
//! the term.
//!
//! 1. A job runs only under the lease, after this member has applied all entries of earlier terms.
//! 2. Its reply and its messages are sent only if the term still lasts afterwards (`confirmation.rs`). So no later
//!    leader can have published anything.

mod backpressure;
mod client_lists;
mod confirmation;
mod effect;
mod forwarded;
mod interests;
#[cfg(feature = "testing")]
mod invariants;
mod publishing;
mod scripts;
mod slots;
mod txn_scripts;

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::ops::{ControlFlow, RangeBounds};

use bytes::Bytes;
use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use self::backpressure::Backlogs;
use self::client_lists::ClientListQueries;
use self::confirmation::Unconfirmed;
pub use self::effect::Effect;
use self::forwarded::Forwarded;
use self::interests::Interests;
use self::publishing::Publishing;
use self::scripts::Scripts;
use self::slots::Placement;
use crate::messages::{
    Action, CLOSE_AFTER, Clock, DurableRequest, DurableResult, FIRST_GROUP, Job, OUTPUT_PAUSE_BYTES, Publication,
    Reading, Reply, Settings, Status, ToClients, ToLeader, TxnId, for_each_command, reply_bytes_max,
};
use crate::model::partition::{Layout, SlotSet};
use crate::store::txn::Txn;
use crate::{Batch, Command, Protocol, Writer};

/// One group's subscriptions and scripts in one term, and the jobs that wait for them.
#[derive(Debug)]
pub(crate) struct Leader {
    /// This member.
    node: NodeId,
    group: GroupId,
    pub(crate) epoch: u64,
    /// Whether this member has applied all entries of earlier terms.
    pub(crate) begun: bool,
    pub(crate) stage: Stage,
    /// This leader's number in its group, once the log has assigned it. The numbers have no gaps, so they show
    /// whether another leader has published in between.
    leader_number: Option<u64>,
    /// The last layout of slots in this group's log.
    layout: Layout,
    /// The version of `layout` once the entries of earlier terms were applied.
    first_layout_version: Option<u64>,
    /// The slots that `layout` gives this group. `None` represents all.
    slots: Option<SlotSet>,

    /// Whether something has needed the lease since the last [`Effect::Lease`], which is sent at most once per tick.
    is_used: bool,
    /// Whether `Effect::Lease` may be sent in this tick.
    may_request_lease: bool,
    /// The last time that there was a lease, even an expired one.
    had_lease_at: Nanos,

    /// The tasks to try next, each with the time of its arrival.
    queue: VecDeque<(Nanos, Task)>,
    /// Tasks that could not run at the last attempt. They are older than those in `queue`.
    deferred: VecDeque<(Nanos, Task)>,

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

    /// Messages that wait for invariant 2.
    unconfirmed: Unconfirmed,
    /// Messages that may be sent now.
    outbox: Vec<(NodeId, ToClients)>,
}

/// Where a leader is in its term. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The log has not numbered this leader yet.
    Starting,
    Serving,
    /// A handover has begun, so no further job or request starts.
    Frozen,
}

/// A member and the number of its call.
pub(crate) type Caller = (NodeId, u64);

#[derive(Debug)]
enum Task {
    /// A job, and the member that sent it.
    Job(NodeId, Job),
    /// A transaction whose scripts need a round.
    Scripts(TxnId, Txn),
}

impl Leader {
    /// Creates a leader in [`Stage::Starting`]. `others` are the other members, whose subscriptions it waits for.
    pub(crate) fn new(settings: &Settings, group: GroupId, epoch: u64, now: Nanos, others: BTreeSet<NodeId>) -> Self {
        let layout = Layout::default();
        Self {
            node: settings.node,
            group,
            epoch,
            begun: false,
            stage: Stage::Starting,
            leader_number: None,
            slots: layout.map.slots_of(group).unless_all(),
            layout,
            first_layout_version: None,
            is_used: false,
            may_request_lease: true,
            had_lease_at: now,
            queue: VecDeque::new(),
            deferred: VecDeque::new(),
            scripts: Scripts::new(settings, group, epoch),
            client_lists: ClientListQueries::default(),
            forwarded: Forwarded::default(),
            interests: Interests::default(),
            publishing: Publishing::new(settings.node, &others),
            absent: others,
            elected_at: now,
            congested: false,
            backlogs: Backlogs::default(),
            reply_bytes_max: reply_bytes_max(settings),
            unconfirmed: Unconfirmed::default(),
            outbox: Vec::new(),
        }
    }

    /// Applies the settings after a `CONFIG SET`.
    pub(crate) fn configure(&mut self, settings: &Settings) {
        self.scripts.busy_after_ms = settings.busy_reply_threshold_ms;
        self.reply_bytes_max = reply_bytes_max(settings);
    }

    /// Records that this member has applied all entries of earlier terms.
    pub(crate) fn begin(&mut self, time: &Reading) {
        debug!(
            node = self.node.0,
            group = self.group.0,
            epoch = self.epoch,
            "cache leader starting; all entries of earlier terms are applied"
        );
        self.begun = true;
        self.had_lease_at = time.now;
        self.retry_deferred();
    }

    /// Ends [`Stage::Starting`] with the number that the log has assigned.
    pub(crate) fn start_serving(&mut self, leader_number: u64) {
        debug!(
            node = self.node.0,
            group = self.group.0,
            epoch = self.epoch,
            leader_number,
            "cache leader started serving"
        );
        self.leader_number = Some(leader_number);
        self.stage = Stage::Serving;
        self.retry_deferred();
    }

    /// Stops serving for the rest of the term, so that the members can get all its messages before it ends.
    pub(crate) fn freeze(&mut self, time: &Reading) {
        debug!(
            node = self.node.0,
            group = self.group.0,
            epoch = self.epoch,
            "cache leader stopped serving for its handover"
        );
        self.stage = Stage::Frozen;
        self.had_lease_at = time.now;
    }

    /// Ends the term. Returns the last messages, which tell the members what has not run.
    pub(crate) fn end(mut self, reason: &str) -> Vec<(NodeId, ToClients)> {
        debug!(node = self.node.0, group = self.group.0, epoch = self.epoch, reason, "cache leader stopped");
        self.cancel(..);
        self.end_publishing();
        self.outbox
    }

    /// Whether jobs may run.
    fn serves(&self, time: &Reading) -> bool {
        self.stage == Stage::Serving && self.has_lease(time)
    }

    fn has_lease(&self, time: &Reading) -> bool {
        time.lease(self.group).is_some_and(|lease| lease.epoch == self.epoch && time.now < lease.until)
    }

    /// Allows one [`Effect::Lease`] until the next tick.
    pub(crate) fn allow_lease_request(&mut self) {
        self.may_request_lease = true;
        // A quiescent group would not notice the loss of its leader, whose invalidations tracking clients rely on.
        if self.has_tracking_members() {
            self.is_used = true;
        }
    }

    pub(crate) fn has_subscribers_at(&self, node: NodeId) -> bool {
        self.interests.has_member(node)
    }

    /// Handles a message from a member, which may be this one.
    pub(crate) fn receive(&mut self, time: &Reading, from: NodeId, message: ToLeader) {
        match message {
            ToLeader::Job(job) => match job.action() {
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
                Action::Read | Action::Write => self.queue.push_back((time.now, Task::Job(from, job))),
            },
            ToLeader::Request(request) => self.forwarded.queue.push_back((from, request)),
            ToLeader::AwaitKeys(awaits_keys) => self.forwarded.set_awaits_keys(from, awaits_keys),
            ToLeader::Follow(has_trackers) => self.forwarded.set_has_trackers(from, has_trackers),
            ToLeader::Cancel(call) => self.cancel((from, call)..=(from, call)),
            ToLeader::Interest(interest) => self.interests.set(from, &interest),
            ToLeader::ClientList(answer) => self.on_client_list_response(time.now, from, &answer),
            ToLeader::FlushScripts(()) => self.flush_scripts(),
            ToLeader::ConfigUpdate(_) | ToLeader::Successor(_) | ToLeader::Used(_) => {
                unreachable!("the server handles it")
            }
        }
    }

    pub(crate) fn cancel_member(&mut self, node: NodeId) {
        self.cancel((node, 0)..=(node, u64::MAX));
    }

    /// Cancels the callers' jobs that are queued or deferred, with [`Status::NotRun`].
    fn cancel(&mut self, callers: impl RangeBounds<Caller>) {
        self.cancel_requests(&callers);
        let cancelled_caller = |(_, task): &(Nanos, Task)| match task {
            Task::Job(node, job) if callers.contains(&(*node, job.call)) => Some((*node, job.call)),
            _ => None,
        };
        let cancelled: Vec<_> = self.deferred.iter().chain(&self.queue).filter_map(cancelled_caller).collect();
        self.deferred.retain(|entry| cancelled_caller(entry).is_none());
        self.queue.retain(|entry| cancelled_caller(entry).is_none());
        for caller in cancelled {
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
        self.forget_scripts(node);
        self.remove_from_client_lists(node);
        self.unconfirmed.forget(node);
        self.outbox.retain(|(to, _)| *to != node);
    }

    /// Times out expired waits, and retries the deferred tasks.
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
        self.end_client_lists(time.now);
        self.retry_deferred();
    }

    pub(crate) fn next_deadline(&self) -> Nanos {
        self.scripts.next_deadline()
    }

    /// Runs what can run, and returns the messages that may be sent.
    pub(crate) fn run(&mut self, clock: &dyn Clock, effects: &mut Vec<Effect>) -> Vec<(NodeId, ToClients)> {
        self.start_publishing();
        self.is_used |= !self.queue.is_empty() || !self.unconfirmed.is_empty();
        self.request_lease(effects);

        if !self.queue.is_empty() {
            let time = clock.read();
            while let Some((arrived, task)) = self.queue.pop_front() {
                if let Some(task) = self.start(&time, arrived, task, effects) {
                    self.deferred.push_back((arrived, task));
                }
            }
            self.begin_round(&time, effects);
            self.resign_if_stuck(&time, effects);
        } else if self.stage == Stage::Frozen {
            self.resign_if_stuck(&clock.read(), effects);
        }

        // A frozen leader still sends the results of the jobs that have run.
        if !self.unconfirmed.is_empty() && self.stage != Stage::Starting && self.has_lease(&clock.read()) {
            self.unconfirmed.release(&mut self.outbox);
        }
        // A member that has not registered yet would miss the end.
        if self.stage == Stage::Frozen && self.absent.is_empty() {
            self.end_publishing();
        }
        // A member may learn of the next term before this leader ends, and would then have to assume that its jobs have
        // run. It sends none again after a data group's `End`.
        if self.publishing.has_ended && self.group != FIRST_GROUP {
            self.cancel(..);
        }
        mem::take(&mut self.outbox)
    }

    /// Whether messages wait for a [`DurableRequest::Confirm`] that must be made now.
    pub(crate) const fn needs_confirmation(&self) -> bool {
        self.unconfirmed.needs_read()
    }

    pub(crate) fn begin_confirmation(&mut self, call: u64) -> Effect {
        self.unconfirmed.begin_read(call);
        Effect::Durable(call, self.group, DurableRequest::Confirm)
    }

    pub(crate) fn confirms_under(&self, call: u64) -> bool {
        self.unconfirmed.reads_under(call)
    }

    /// The read also succeeds if a later leader has served it. But this member has then lost its lease before.
    pub(crate) const fn end_confirmation(&mut self, result: &DurableResult) {
        self.unconfirmed.end_read(matches!(result, DurableResult::Step(_)));
    }

    /// Requests the lease only while it is in use, because after a crash the next election waits for its end.
    fn request_lease(&mut self, effects: &mut Vec<Effect>) {
        if self.is_used && self.may_request_lease && self.stage != Stage::Starting {
            self.is_used = false;
            self.may_request_lease = false;
            effects.push(Effect::Lease(self.group));
        }
    }

    /// Tries a task, and returns it if it has to be deferred.
    fn start(&mut self, time: &Reading, arrived: Nanos, task: Task, effects: &mut Vec<Effect>) -> Option<Task> {
        match task {
            // A job with scripts joins the next round.
            Task::Job(node, job) if job.context.is_some() => {
                self.gather(time, arrived, node, job).map(|job| Task::Job(node, job))
            }
            Task::Job(node, job) => self.start_pubsub(time, node, job).map(|job| Task::Job(node, job)),
            Task::Scripts(id, txn) => self.start_txn_scripts(time, id, txn, effects).map(|txn| Task::Scripts(id, txn)),
        }
    }

    /// Runs a job without scripts, which has only `PUBLISH` and `PUBSUB`. Returns it if it has to be deferred.
    fn start_pubsub(&mut self, time: &Reading, node: NodeId, job: Job) -> Option<Job> {
        if !self.serves(time) || !self.may_publish() || self.backlogs.is_full(node) {
            return Some(job);
        }
        let reply = match self.placement_of(&job) {
            Placement::Here => {
                self.unconfirmed.require_read();
                if job.is_resent {
                    self.announce_repeat();
                }
                self.run_batch(&job.batch)
            }
            Placement::Arriving => return Some(job),
            Placement::Elsewhere => self.redirection(),
        };
        self.reply((node, job.call), reply);
        None
    }

    /// Whether all subscribers could get a message now.
    fn may_publish(&self) -> bool {
        !self.congested && self.absent.is_empty()
    }

    /// Runs the commands in order. Outside `MULTI` it may stop early, and the reply then covers only the first ones.
    fn run_batch(&mut self, batch: &Batch) -> Reply {
        let protocol = if batch.resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        let mut is_too_large = false;
        for_each_command(batch, |command, args| {
            if !batch.multi && bytes.len() >= OUTPUT_PAUSE_BYTES {
                return ControlFlow::Break(());
            }
            self.execute(command, args, &mut Writer::new(&mut bytes, protocol));
            // A `MULTI` must run to completion, even if no connection can buffer its replies.
            is_too_large |= batch.multi && bytes.len() as u64 > self.reply_bytes_max;
            if is_too_large {
                bytes.clear();
            }
            ends.push(bytes.len() as u64);
            ControlFlow::Continue(())
        });
        if is_too_large {
            return Reply::with_status(Status::Unknown);
        }
        Reply { bytes: bytes.into(), ends, ..Reply::default() }
    }

    /// Runs one command on the subscriptions.
    fn execute(&mut self, command: &Command, args: &[&[u8]], out: &mut Writer<'_>) {
        match (command.name, args) {
            (name @ ("publish" | "spublish"), [_, channel, payload]) => {
                let channel = Bytes::copy_from_slice(channel);
                let payload = Bytes::copy_from_slice(payload);
                let count = self.publish(Publication::new(name == "spublish", channel, payload));
                out.count(count);
            }
            (name, [_, _, operands @ ..]) if name.starts_with("pubsub|") => {
                self.interests.describe(name, operands, out)
            }
            _ => out.error("UNSUPPORTED the leader of the cache does not support this command"),
        }
    }

    /// Whether work waits for the lease. A frozen leader also blocks the slots that move in or out, so it always counts.
    fn needs_lease(&self) -> bool {
        !self.deferred.is_empty() || self.stage == Stage::Frozen
    }

    /// Requests a new term if work waits for a lease that this member has released.
    fn resign_if_stuck(&mut self, time: &Reading, effects: &mut Vec<Effect>) {
        let is_stuck = self.begun && self.needs_lease() && !self.keeps_lease(time);
        if is_stuck && time.now.since(self.had_lease_at) >= RESIGN_WAIT {
            self.had_lease_at = time.now;
            debug!(
                node = self.node.0,
                group = self.group.0,
                epoch = self.epoch,
                "cache leader released its lease but its term continues; resigning"
            );
            effects.push(Effect::Resign(self.group));
        }
    }

    /// Whether this member has not released its lease. Even an expired one counts. A frozen leader has released it.
    fn keeps_lease(&self, time: &Reading) -> bool {
        time.lease(self.group).is_some() && self.stage != Stage::Frozen
    }

    /// Puts the deferred tasks back at the front of the queue.
    fn retry_deferred(&mut self) {
        if !self.deferred.is_empty() {
            self.deferred.append(&mut self.queue);
            mem::swap(&mut self.deferred, &mut self.queue);
        }
    }

    /// Sends the reply as soon as the term is confirmed.
    fn reply(&mut self, (node, call): Caller, reply: Reply) {
        self.backlogs.add(node, reply.bytes.len());
        self.unconfirmed.push(node, ToClients::Reply(Reply { call, ..reply }));
    }

    /// Sends a reply without a check of the lease. This is only for replies that reveal no state.
    fn reply_now(&mut self, (node, call): Caller, reply: Reply) {
        self.outbox.push((node, ToClients::Reply(Reply { call, ..reply })));
    }
}

/// How long a new leader defers `PUBLISH` for a member that may be down.
const REGISTRATION_WAIT: Nanos = Nanos::from_millis(250);
/// How long a leader without a lease waits before it requests a new term. It releases the lease for a leadership
/// transfer, and a transfer that has not ended the term by then has probably failed.
const RESIGN_WAIT: Nanos = Nanos::from_millis(2500);
