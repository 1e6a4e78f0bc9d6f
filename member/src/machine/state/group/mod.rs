//! The state of one group on this member: its stores, its sessions and its applied state.
//!
//! Every group has this type. The state machine calls it through [`Group::run`]. The stores do nothing themselves: they
//! leave their effects in an outbox, which the group executes afterwards.
//!
//! | module | responsibility |
//! |---|---|
//! | `apply` | committed entries |
//! | `reads` | reads, leader requests, and the routing of responses |
//! | `leader` | the leader's term, and the preparation of commands |
//! | `rows` | flushes and snapshots |
//! | `placement` | the group's part in a move to other members |
//! | `rewind` | the first command after a restore or a forced recovery |
//! | `cut` | the group's part in a cut, and the fence |
//! | `time` | log time and wall-clock time |

mod apply;
mod cut;
mod leader;
mod placement;
mod reads;
mod rewind;
mod rows;
mod time;

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::Index;
use triune_consensus::session::{SessionId, SessionTable};
use triune_transport::{GroupId, Nanos, NodeId};

use crate::api::{Fatal, Header, Output, RequestError, Timeline};
use crate::format::applied_state::AppliedState;
use crate::ids::{CommandId, Ticket};
use crate::limits::LoggedLimits;
use crate::machine::queues::{GossipUpdate, Read, RoleState, ToFrontend, ToGroup, ToPipeline, ToReplica, Turn};
use crate::random::mix;
use crate::store::list::{Outbox, StoreList, StoredState, Stores};
use crate::store::{Effect, FlushPriority, Input, Notice, Setup};
use crate::version::ClusterVersion;
use apply::RunningEntry;
use leader::Preparation;
use placement::Moving;
use rewind::Hold;
pub(super) use rows::Urgency;
use rows::{FlushState, Unloaded};

/// What every group knows about its member.
#[derive(Clone, Debug)]
pub(crate) struct Local {
    pub(crate) cluster_id: u64,
    /// This member's etcd ID, or 0 until the member table lists this disk.
    pub(crate) member_id: u64,
    pub(crate) node: NodeId,
    /// A random ID for this run of the member.
    pub(crate) boot: u64,
    pub(crate) version_max: ClusterVersion,
    /// The maximum number of reads that may wait in one group, and of commands that it may prepare concurrently.
    pub(crate) waiting_max: usize,
    pub(crate) is_read_only: bool,
    /// The replicated limits that this member logs as a leader.
    pub(crate) limits: Arc<LoggedLimits>,
    pub(crate) stores: StoreList,
}

impl Local {
    /// Fails if this binary is too old for a cluster that has this version.
    pub(crate) fn require(&self, cluster: ClusterVersion) -> Result<(), Fatal> {
        if cluster <= self.version_max { Ok(()) } else { Err(Fatal::TooOld { mine: self.version_max, cluster }) }
    }
}

/// One group's replicated state, and this member's local state for it.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) applied: AppliedState,
    sessions: SessionTable,
    pub(crate) stores: Stores,

    // The rest is local to this member.
    pub(super) local: Local,
    /// The session of this run of the member, once the group has opened it.
    own_session: Option<SessionId>,
    pub(super) role: RoleState,
    /// This member leads, and has applied everything that its log held when it was elected.
    pub(super) established: bool,
    /// What was last reported to the replicator: the wall-clock offset, and `established`.
    time_reported: (i64, bool),
    /// Whether the last report to the replicator was of a raised fence.
    is_fence_reported: bool,
    /// When the term began, or the fence was raised in it. The timers of a fenced leader have stood still since then.
    timers_stopped_at: Nanos,
    /// The entry that is half applied.
    paused: Option<RunningEntry>,
    /// Reads that wait until their index is applied.
    reads: BTreeMap<Index, Vec<Read>>,
    /// The recipients of deferred responses.
    deferred: BTreeMap<Ticket, Timeline>,
    /// When the entries that are being applied were synced and committed.
    timeline: Timeline,
    /// When to check for expired reads next.
    expire_reads_at: Option<Nanos>,
    /// When the leader next proposes its own replicated limits. `None` unless the group has logged other values.
    limits_at: Option<Nanos>,
    /// The commands to which the leader's stores add what only they know, from then until they are applied or rejected.
    preparations: BTreeMap<CommandId, Preparation>,
    /// The index at which a cut wants to know the state.
    cut_at: Option<Index>,
    /// The second of log time in which the digest was last sampled.
    sampled_second: u64,
    pub(super) flush: FlushState,
    /// Set while the stores have freed their state, and wait for that of a snapshot.
    unloaded: Option<Unloaded>,
    hold: Hold,
    pub(super) moving: Moving,
    outbox: Outbox,
}

impl Group {
    pub(super) fn new(stored: StoredState, local: Local, setup: &Setup) -> Self {
        let mut stores = Stores::new(stored.stores, setup);
        stores.set_limits(&stored.applied.limits.values());
        let mut group = Self {
            id: setup.group,
            flush: FlushState::durable_at(stored.applied.position.index),
            applied: stored.applied,
            sessions: stored.sessions,
            stores,
            local,
            own_session: None,
            role: RoleState::default(),
            established: false,
            time_reported: (0, false),
            is_fence_reported: false,
            timers_stopped_at: Nanos::ZERO,
            paused: None,
            reads: BTreeMap::new(),
            deferred: BTreeMap::new(),
            timeline: Timeline::default(),
            expire_reads_at: None,
            limits_at: None,
            preparations: BTreeMap::new(),
            cut_at: None,
            sampled_second: 0,
            unloaded: None,
            hold: Hold::default(),
            moving: Moving::default(),
            outbox: Outbox::default(),
        };
        group.pass_wall_offset();
        group.notice(Notice::ClusterVersion(group.applied.version));
        if group.local.is_read_only {
            group.notice(Notice::ReadOnly);
        }
        group
    }

    /// Runs `work`, then executes the stores' effects. All work on a group goes through here.
    pub(super) fn run<R>(&mut self, turn: &mut Turn<'_>, work: impl FnOnce(&mut Self, &mut Turn<'_>) -> R) -> R {
        self.outbox.now = turn.now;
        let result = work(self, turn);
        self.follow_rewind(turn);
        self.execute_effects(turn);
        result
    }

    pub(super) fn step(&mut self, turn: &mut Turn<'_>, message: ToGroup) -> Result<(), Fatal> {
        match message {
            ToGroup::Apply(entries, timeline) => {
                self.timeline = timeline;
                self.apply_entries(turn, entries)?;
            }
            ToGroup::Read { index, reads } => self.on_reads(turn, index, reads)?,
            ToGroup::Input(input) => self.on_input(input),
            ToGroup::ReportStateAt(index) => {
                self.cut_at = Some(index);
                self.report_state_if_at_cut(turn);
            }
            ToGroup::SampleDigest => self.sample_digest(turn),
            ToGroup::Abandon(seq) => self.cancel(&[Ticket::Command(seq)].into()),
            ToGroup::Role(role) => self.on_role(turn, role),
            ToGroup::Following(is_following) => self.notice(Notice::Following(is_following)),
            ToGroup::Allowance(allowance) => self.notice(Notice::Allowance(allowance)),
            ToGroup::Prepare { from, command } => self.prepare(turn, from, command),
            ToGroup::Dropped(id) => self.conclude(id),
            ToGroup::SnapshotOp(op) => self.on_snapshot_op(turn, op),
            ToGroup::Unload => self.unload(turn),
            ToGroup::Installed { descriptor, state } => self.install(turn, &descriptor, *state)?,
            ToGroup::SnapshotFailed => self.on_snapshot_failed(),
        }
        Ok(())
    }

    pub(super) fn on_timeout(&mut self, turn: &mut Turn<'_>) {
        // Stores clean up in their turns without a deadline, as when they forget an old peak of their work.
        self.stores.wake_all();
        if self.runs_timers() {
            self.stores.tick(&mut self.outbox);
        }
        if self.limits_at.is_some_and(|at| at <= turn.now) {
            self.limits_at = None;
            self.propose_limits(turn);
        }
        if self.expire_reads_at.is_some_and(|at| at <= turn.now) {
            self.expire_reads(turn);
        }
        self.follow_move(turn);
    }

    /// Lets the stores finish the turn. Call it inside `run`, which executes their effects.
    pub(super) fn end_turn(&mut self) -> Result<(), Fatal> {
        if self.unloaded.is_some() {
            return Ok(());
        }
        let runs_timers = self.runs_timers();
        self.stores.turn(&mut self.outbox, runs_timers).map_err(|error| Fatal::of_store(&error, self.id))
    }

    /// Gives mutable access to the stores. Call it inside `run`, which executes their effects.
    pub(super) fn with_stores(&mut self, call: impl FnOnce(&mut Stores, &mut Outbox)) {
        call(&mut self.stores, &mut self.outbox);
    }

    pub(super) fn notice(&mut self, notice: Notice) {
        if notice == Notice::Stopping {
            self.hold.is_stopping = true;
        }
        self.stores.notice(&mut self.outbox, notice);
    }

    /// Closes all streams and rejects all reads. The frontend fails the commands.
    pub(super) fn stop(&mut self, turn: &mut Turn<'_>, error: &RequestError) {
        let waiting = std::mem::take(&mut self.reads).into_values().flatten().map(|read| read.ticket);
        for ticket in waiting.chain(std::mem::take(&mut self.deferred).into_keys()) {
            self.send_reply(turn, ticket, Err(error.clone()));
        }
        self.notice(Notice::Stopping);
    }

    /// When the group needs its next turn. [`Nanos::ZERO`] means that work is left over.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let own = [self.expire_reads_at, self.limits_at, self.hold.probe_at, self.moving.next_deadline()];
        let of_stores = self.stores.next_deadline(self.runs_timers()).filter(|_| self.unloaded.is_none());
        own.into_iter().flatten().chain(of_stores).min()
    }

    pub(super) const fn is_mid_entry(&self) -> bool {
        self.paused.is_some()
    }

    /// Whether a store has deferred a response.
    pub(super) fn has_deferred_answers(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn check_invariants(&self) {
        assert!(!self.established || self.role.leads(), "a follower acts as the leader");
        assert!(self.established || self.preparations.is_empty(), "a preparation has outlived its term");
        self.flush.check_invariants(self.applied.position.index);
        // A half-applied entry may have lent its store's data to another thread.
        if !self.is_mid_entry() && self.unloaded.is_none() {
            self.stores.check_invariants(self.runs_timers());
        }
    }

    /// A hash of the group's state. It is equal on all members at equal index.
    pub(crate) fn digest(&self) -> u64 {
        let of_stores = self.unloaded.as_ref().map_or_else(|| self.stores.digest(), |unloaded| unloaded.digest);
        mix(of_stores ^ mix(self.applied.chain))
    }

    /// Passes the digest to the replicator, which compares it with those of the other replicas.
    fn sample_digest(&self, turn: &mut Turn<'_>) {
        turn.push_replica(self.id, ToReplica::Digest { position: self.applied.position, digest: self.digest() });
    }

    pub(crate) fn header(&self) -> Header {
        let Local { cluster_id, member_id, .. } = self.local;
        Header { cluster_id, member_id, revision: self.stores.revision(), raft_term: self.role.epoch.0 }
    }

    /// Executes the effects that the stores have queued since the last call.
    fn execute_effects(&mut self, turn: &mut Turn<'_>) {
        if self.outbox.effects.is_empty() {
            return;
        }
        let mut effects = std::mem::take(&mut self.outbox.effects);
        for effect in effects.drain(..) {
            match effect {
                // A deferred response is dropped if its client has disconnected, which removes the ticket.
                Effect::Reply(ticket, result) => {
                    if let Some(timeline) = self.deferred.remove(&ticket) {
                        self.send_reply_timed(turn, ticket, result, timeline);
                    }
                }
                Effect::Emit(event) => turn.output(Output::Store { group: self.id, header: self.header(), event }),
                Effect::Propose(op) if self.established && op.since() <= self.applied.version => {
                    turn.push_pipeline(self.id, ToPipeline::Propose { epoch: self.role.epoch, op });
                }
                // The store's term is over, or the cluster's version is too low.
                Effect::Propose(_) => {}
                Effect::Prepared(id, op) => self.on_prepared(turn, id, op),
                Effect::Flush(FlushPriority::Urgent) => self.flush.request(Urgency::Soon),
                Effect::Flush(FlushPriority::Background) => self.flush.request(Urgency::Early),
                Effect::Flush(FlushPriority::IfEfficient) => self.flush.request(Urgency::EarlyIfEfficient),
                Effect::Offload(job) => turn.output(Output::Offload { group: self.id, job }),
                Effect::Discard(job) => {
                    turn.output(Output::Offload { group: self.id, job: job.map(|()| Input::ignored()) });
                }
                // Only a data group has a replica ID in `moving`.
                Effect::Publish(gossip) if self.established && self.moving.replica.is_some() => {
                    turn.queues.frontend.push_back(ToFrontend::Report(self.id, GossipUpdate::Published(gossip)));
                }
                // Only the leader of a data group gossips.
                Effect::Publish(_) => {}
                Effect::Chain(result) => self.applied.extend_chain(result),
            }
        }
        self.outbox.effects = effects;
    }
}
