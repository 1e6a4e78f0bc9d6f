//! The frontend: the APIs' side of a member. It tracks each call until it completes or times out.
//!
//! ```text
//!         ┌─ rejected: invalid, an alarm is active, or too many calls are pending          calls.rs
//! call ───┼─ local read ─▶ state machine
//!         ├─ linearizable read or leader request ─▶ read index or leader ─▶ state machine  reads.rs
//!         └─ write ─▶ the group's leader ─▶ log ─▶ completed by the local apply            pipeline.rs
//! ```
//! `Member` calls `step` for each message, and `idle` at the end of each turn.
//!
//! Each group has a [`Pipeline`], which holds its calls in flight and paces its bulk writes (`pacing/`). This file
//! routes messages to the pipelines. While anything is pending, it also runs the tick, a timer that finds expired calls
//! and lost messages.
//!
//! The frontend also proposes the member's own commands (`housekeeping.rs`), changes group 0's configuration
//! (`steps.rs`), plans the moves of groups (`placement/`), and decides when the member table is complete
//! (`readiness.rs`).

mod calls;
mod housekeeping;
mod pacing;
mod pipeline;
mod placement;
mod readiness;
mod reads;
mod steps;
mod timing;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_consensus::{AdminError, AdminId, AdminOp};
use triune_transport::{GroupId, Nanos, NodeId};

use super::config::MemberLimits;
use super::forward::Forward;
use super::queues::{
    Follower, Progress, Read, ReadKind, RoleState, Shortage, StorageFault, ToFrontend, ToPipeline, ToReplica, ToState,
    Turn,
};
use crate::api::{FIRST_GROUP, Reply, RequestError, RequestId, ResourcePressure, Timeline};
use crate::format::command::{Command, OpenSession};
use crate::ids::Ticket;
use crate::limits::footprint::Ledger;
use crate::random::{Rng, mix};
use crate::store::LeaderRequest;
use crate::store::list::StoreList;
use crate::system::Intent;
use crate::system::op::{FormCluster, MemberUpdate};
use crate::version::ClusterVersion;
use housekeeping::Housekeeping;
use pipeline::Pipeline;
use placement::GossipTable;
use steps::Steps;
use timing::{PEER_WAIT_MAX, TICK};
use window::{Pending, Waiter};

/// The part of `MemberConfig` that the frontend needs.
#[derive(Debug, Default)]
pub(super) struct FrontendConfig {
    pub(super) node: NodeId,
    pub(super) boot: u64,
    pub(super) version_max: ClusterVersion,
    /// The command that writes the first member table. It has no members on a disk that joined later.
    pub(super) form: FormCluster,
    /// This member's own entry in the member table.
    pub(super) announce: MemberUpdate,
    pub(super) stores: StoreList,
    pub(super) limits: MemberLimits,
    pub(super) election_min: Nanos,
    pub(super) election_max: Nanos,
}

impl FrontendConfig {
    fn new_pipeline(&self, group: GroupId) -> Pipeline {
        Pipeline::new(group, OpenSession { node: self.node.0, boot: self.boot }, self.limits.bulk)
    }
}

#[derive(Debug)]
pub(super) struct Frontend {
    config: FrontendConfig,
    rng: Rng,
    /// The state machine's last report about group 0.
    state: Progress,
    /// How full the disks of this member and of group 0's quorum are.
    pressure: ResourcePressure,
    storage_fault: Option<StorageFault>,
    /// With `ArchiveMode::Required`, the time from which writes are rejected.
    writable_until: Nanos,
    /// The peers that are connected, and since when.
    links: BTreeMap<NodeId, Nanos>,
    /// When each peer's last link closed. A peer that never connected counts as down since `started_at`.
    down_since: BTreeMap<NodeId, Nanos>,
    /// The replicator's last report on the other members. It is empty unless this member leads group 0.
    followers: BTreeMap<NodeId, Follower>,
    /// The end of the first turn.
    started_at: Option<Nanos>,
    /// The data groups that are short of disk space or memory.
    short_groups: BTreeMap<GroupId, Shortage>,
    /// The last known spare space of each disk, for the planner. A disk that was never measured has no limit.
    spare_bytes: BTreeMap<NodeId, u64>,
    /// The last known spare memory of each member, likewise.
    spare_memory_bytes: BTreeMap<NodeId, u64>,
    /// The footprints of the groups and the limits of the members, for the planner.
    footprints: Ledger,
    /// The groups whose state waits for a snapshot.
    repairing: BTreeSet<GroupId>,
    /// The groups whose state differs from that of a majority.
    diverged: BTreeSet<GroupId>,
    gossip: GossipTable,
    /// Whether the planner, which chooses the voters of the groups, must run again at the end of this turn.
    table_changed: bool,
    /// The pipeline of each group. A data group gets its pipeline on first use.
    pipelines: BTreeMap<GroupId, Pipeline>,
    /// The pipelines in which something may wait. The others are never visited.
    busy: BTreeSet<GroupId>,
    /// Calls cancelled in this turn. A client that disconnects may cancel thousands, so they are dropped in one pass.
    cancelled: BTreeSet<Ticket>,
    /// The ID of the last administrative request to group 0's replica.
    last_admin: u64,
    /// The administrative requests that group 0's replica has not responded to.
    admin: BTreeMap<AdminId, AdminWait>,
    /// The progress of the changes of group 0's configuration, while this member leads it.
    steps: Steps,
    housekeeping: Housekeeping,
    /// Whether the member table has had the addresses that clients need, at some time since the start (`readiness.rs`).
    was_ready: bool,
    /// When the next tick is due. `None` while nothing waits.
    tick_at: Option<Nanos>,
    /// How often group 0 has had a new leader. This and `proposals` are counters for `Status`.
    leader_changes: u64,
    proposals: u64,
}

/// The purpose of an administrative request to group 0's replica.
#[derive(Clone, Copy, Debug)]
enum AdminWait {
    /// A client's transfer of the leadership.
    MoveLeader { id: RequestId, deadline: Nanos },
    /// A transfer that the member makes by itself.
    Resign,
    /// A change of group 0's configuration, requested at `at`. `intent` is set if a client waits for it, and has the
    /// member's ID and the kind of change.
    Reconcile { intent: Option<(u64, Intent)>, at: Nanos },
}

impl Frontend {
    pub(super) fn new(config: FrontendConfig) -> Self {
        Self {
            rng: Rng::new(mix(config.boot ^ mix(config.node.0))),
            state: Progress::default(),
            pressure: ResourcePressure::default(),
            storage_fault: None,
            writable_until: Nanos::ZERO,
            links: BTreeMap::new(),
            down_since: BTreeMap::new(),
            followers: BTreeMap::new(),
            started_at: None,
            short_groups: BTreeMap::new(),
            spare_bytes: BTreeMap::new(),
            spare_memory_bytes: BTreeMap::new(),
            footprints: Ledger::default(),
            repairing: BTreeSet::new(),
            diverged: BTreeSet::new(),
            gossip: GossipTable::default(),
            table_changed: false,
            pipelines: [(FIRST_GROUP, config.new_pipeline(FIRST_GROUP))].into(),
            busy: BTreeSet::from([FIRST_GROUP]),
            cancelled: BTreeSet::new(),
            last_admin: 0,
            admin: BTreeMap::new(),
            steps: Steps::default(),
            housekeeping: Housekeeping::default(),
            was_ready: false,
            tick_at: None,
            leader_changes: 0,
            proposals: 0,
            config,
        }
    }

    pub(super) fn step(&mut self, turn: &mut Turn<'_>, message: ToFrontend) {
        match message {
            ToFrontend::Call { id, wait, call } => {
                let caller = calls::Caller { id, wait };
                if let Err(error) = self.on_call(turn, caller, call) {
                    turn.reply(id, self.state.header, Err(error));
                }
            }
            ToFrontend::Pipeline(group, message) => self.step_pipeline(turn, group, message),
            ToFrontend::Cancel(id) => {
                self.cancelled.insert(Ticket::Call(id));
            }
            ToFrontend::Progress(progress) => {
                // The state machine rebuilds the member table whenever any system table changes, also the placement.
                let is_rebuilt = !Arc::ptr_eq(&progress.members, &self.state.members);
                self.table_changed |= is_rebuilt && progress.placement.has_data_groups();
                let has_new_config = !Arc::ptr_eq(&progress.config, &self.state.config);
                self.state = progress;
                if is_rebuilt || has_new_config {
                    self.steps.is_any_missing = !self.missing_steps().is_empty();
                }
            }
            ToFrontend::ShortGroups(groups) => self.short_groups = groups,
            ToFrontend::SpareBytes(disk, bytes) => {
                self.spare_bytes.insert(disk, bytes);
            }
            ToFrontend::SpareMemory(disk, bytes) => {
                self.spare_memory_bytes.insert(disk, bytes);
            }
            ToFrontend::Footprints(ledger) => self.footprints = ledger,
            ToFrontend::Followers(followers) => self.on_followers(turn.now, followers),
            ToFrontend::Report(group, update) => self.gossip.update_own(group, update),
            ToFrontend::LeaderGossip(group, from, gossip) => self.on_leader_gossip(turn, group, from, gossip),
            ToFrontend::Placed(group, version) => self.report_placed(turn.now, group, version),
            ToFrontend::AdminDone { id, outcome } => self.on_admin(turn, id, &outcome),
            ToFrontend::ResourcePressure(pressure) => self.pressure = pressure,
            ToFrontend::WritableUntil(time) => self.writable_until = self.writable_until.max(time),
            ToFrontend::StorageFault(fault) => {
                self.storage_fault = fault;
                // This member applies nothing, so its clients should go to another member now.
                match fault {
                    Some(StorageFault::Full) => self.each_busy_pipeline(|pipeline| pipeline.expire(turn, Nanos::MAX)),
                    Some(StorageFault::Stalled) => self.each_busy_pipeline(|pipeline| pipeline.expire_local(turn)),
                    None => {}
                }
            }
            ToFrontend::Link { peer, up: true } => {
                self.links.insert(peer, turn.now);
                // A peer whose binary is too old for this cluster version stops when it gets this frame.
                turn.send(peer, FIRST_GROUP, &Forward::Version(self.state.version));
                // Until the next gossip, the peer would know no leader of the groups in which it has no replica.
                self.gossip.repeat_at = None;
            }
            ToFrontend::Link { peer, up: false } => {
                self.links.remove(&peer);
                self.down_since.insert(peer, turn.now);
                self.forget_leaders(turn, |leader, _| leader == peer);
            }
            ToFrontend::Timeout => self.on_timeout(turn),
            ToFrontend::Resign => self.resign(turn),
            ToFrontend::Drain => self.begin_drain(turn),
        }
    }

    /// Ends a turn, and sends everything that it has batched.
    pub(super) fn idle(&mut self, turn: &mut Turn<'_>) {
        if !self.cancelled.is_empty() {
            let cancelled = std::mem::take(&mut self.cancelled);
            self.each_busy_pipeline(|pipeline| pipeline.cancel(turn, &cancelled));
            turn.queues.state.push_back(ToState::Cancel(cancelled));
        }
        self.started_at.get_or_insert(turn.now);
        self.run_housekeeping(turn);
        self.follow_placement(turn);
        self.each_busy_pipeline(|pipeline| pipeline.end_turn(turn));

        // Each tick of an established leader requests the next change of group 0's configuration, while one is missing.
        let changes_configuration = self.state.established && self.steps.is_any_missing;
        let needs_ticks = self.busy_pipelines().any(Pipeline::needs_ticks)
            || !self.admin.is_empty()
            || self.housekeeping.is_draining()
            || changes_configuration;
        if needs_ticks {
            self.tick_at.get_or_insert(turn.now.after(TICK));
        } else {
            self.tick_at = None;
        }
    }

    /// Whether something has arrived since the turn ended that can be sent immediately.
    pub(super) fn wants_turn(&self) -> bool {
        self.gossip.is_urgent || self.busy_pipelines().any(Pipeline::wants_turn)
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        // Only a cluster with data groups gossips. If no time is set yet, `Nanos::ZERO` requests a turn immediately.
        let repeat_at = self.state.placement.has_data_groups().then(|| self.gossip.repeat_at.unwrap_or(Nanos::ZERO));
        [self.tick_at, self.housekeeping.next_deadline(), repeat_at].into_iter().flatten().min()
    }

    /// Fails every call, because the member has left its cluster.
    pub(super) fn stop(&mut self, turn: &mut Turn<'_>) {
        self.each_busy_pipeline(|pipeline| pipeline.stop(turn));
        for wait in std::mem::take(&mut self.admin).into_values() {
            if let AdminWait::MoveLeader { id, .. } = wait {
                turn.reply(id, self.state.header, Err(RequestError::Ended));
            }
        }
    }

    fn step_pipeline(&mut self, turn: &mut Turn<'_>, group: GroupId, message: ToPipeline) {
        if let ToPipeline::Role(role) = &message
            && group == FIRST_GROUP
        {
            self.on_first_role(*role);
        }
        // Members without a replica learn of a new leader only from its gossip, and their clients wait until then.
        if matches!(&message, ToPipeline::Role(role) if role.leads()) {
            self.gossip.hurry(group);
        }
        let is_read_only = self.config.limits.is_read_only;
        let pipeline = self.pipeline(group);
        match message {
            ToPipeline::Answered { id, header, result, timeline } => {
                if let Some(call) = pipeline.take_answered(turn, id) {
                    turn.reply_timed(call.id, header, result, Timeline { sent_at: call.sent_at, ..timeline });
                }
            }
            ToPipeline::Deferred(id) => pipeline.on_deferred(turn, id),
            ToPipeline::Reading(id) => pipeline.on_reading(turn, id),
            ToPipeline::Rejected(commands) => {
                for (id, why) in commands {
                    pipeline.on_rejected(turn, id, why);
                }
            }
            ToPipeline::Congested(is_congested) => pipeline.pacer.set_paused(is_congested),
            ToPipeline::Early(id) => pipeline.on_early(id),
            ToPipeline::Resend(resend) => pipeline.on_resend(&resend),
            ToPipeline::Role(role) => pipeline.on_role(turn, role),
            ToPipeline::Session(session) => pipeline.on_session(turn, session),
            ToPipeline::Installed { session, sessions } => {
                pipeline.on_installed(turn, session, *sessions);
                if self.repairing.remove(&group) {
                    tracing::info!(%group, "a snapshot has repaired the state");
                }
            }
            ToPipeline::StateLost => {
                tracing::warn!(%group, "the state is lost; voting, but neither leading nor serving until a leader sends a snapshot");
                self.repairing.insert(group);
            }
            ToPipeline::Diverged => {
                self.diverged.insert(group);
            }
            ToPipeline::ReadReady { id, outcome } => pipeline.reads.on_read_index(turn, id, outcome),
            ToPipeline::Response { req, response } => {
                let stores = self.config.stores.clone();
                let pipeline = self.pipeline(group);
                pipeline.reads.on_response(turn, &stores, pipeline.header, req, response);
            }
            ToPipeline::Retry(read) => pipeline.reads.push_remote(read),
            ToPipeline::LeaderRequest { from, req, request } => self.on_leader_request(turn, group, from, req, request),
            ToPipeline::Hosted(is_hosted) => {
                pipeline.set_hosted(turn, is_hosted);
                if !is_hosted {
                    self.repairing.remove(&group);
                }
            }
            // A store has decided this by itself, as when a lease expires. It must expect to lose a proposal.
            ToPipeline::Propose { op, .. } | ToPipeline::Offer(op) if is_read_only && !op.passes_read_only() => {}
            ToPipeline::Propose { epoch, op } if pipeline.role.leads_in(epoch) => {
                let deadline = turn.now.after(self.time_limit(self.config.stores.wait_max([op.store()])));
                let pending = Pending::internal(op, deadline);
                self.pipeline(group).push(Pending { decided_in: Some(epoch), ..pending });
            }
            // The term in which the store decided this is over.
            ToPipeline::Propose { .. } => {}
            ToPipeline::Offer(op) => {
                // A store wants the group's leader to propose this. Only the encoding is needed here, so the deadline
                // is unused. Without a known leader, `on_offer` drops the command.
                let Pending { command, .. } = Pending::internal(op, Nanos::MAX);
                match pipeline.leader() {
                    Some(leader) if !pipeline.role.leads() => turn.send(leader, group, &Forward::Offer(command)),
                    _ => self.on_offer(turn.now, group, command),
                }
            }
            ToPipeline::Offered(command) => self.on_offer(turn.now, group, command),
        }
    }

    /// Proposes a command that a store on any member has offered to the group's leader. If this member does not lead or
    /// is overloaded, the command is dropped: `Groups::offer` does not guarantee delivery.
    fn on_offer(&mut self, now: Nanos, group: GroupId, command: Command) {
        let role = self.pipeline(group).role;
        let has_space = self.check_can_wait().is_ok();
        if role.leads() && has_space {
            let pending = Pending::of_command(Waiter::Nobody, command, now.after(PEER_WAIT_MAX));
            self.pipeline(group).push(Pending { decided_in: Some(role.epoch), ..pending });
        }
    }

    /// Handles a peer's request to the leader. An empty response makes the peer retry.
    fn on_leader_request(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        node: NodeId,
        req: u64,
        request: LeaderRequest,
    ) {
        if !self.pipeline(group).role.leads() || self.diverged.contains(&group) || self.check_can_wait().is_err() {
            return turn.send(node, group, &Forward::Response { req, response: None });
        }
        let ticket = Ticket::Peer { node, req };
        let deadline = turn.now.after(PEER_WAIT_MAX);
        let read = Read { ticket, kind: ReadKind::LeaderRequest(request), deadline, timeline: Timeline::default() };
        self.pipeline(group).reads.push(read);
    }

    /// Handles a change of role or leader in group 0.
    fn on_first_role(&mut self, role: RoleState) {
        if role.leader.is_some() && role.leader != self.first().role.leader {
            self.leader_changes += 1;
        }
        if !role.leads() {
            // The outcome of this member's changes is unknown. The next leader starts from what it finds.
            self.admin.retain(|_, wait| matches!(wait, AdminWait::MoveLeader { .. }));
            self.forget_steps();
            self.followers.clear();
        }
    }

    /// Runs the tick, if it is due.
    fn on_timeout(&mut self, turn: &mut Turn<'_>) {
        if self.tick_at.is_none_or(|at| turn.now < at) {
            return;
        }
        self.tick_at = None;
        self.each_busy_pipeline(|pipeline| pipeline.tick(turn));
        let is_late =
            |wait: &AdminWait| matches!(wait, AdminWait::MoveLeader { deadline, .. } if *deadline <= turn.now);
        let late: Vec<_> = self.admin.iter().filter(|(_, wait)| is_late(wait)).map(|(id, _)| *id).collect();
        for id in late {
            self.on_admin(turn, id, &Err(AdminError::TimedOut));
        }
        self.reconcile(turn);
    }

    /// Sends `op` to group 0's replica. `wait` says what to do with the outcome.
    fn request_admin(&mut self, turn: &mut Turn<'_>, wait: AdminWait, op: AdminOp) {
        self.last_admin += 1;
        self.admin.insert(AdminId(self.last_admin), wait);
        turn.push_replica(FIRST_GROUP, ToReplica::Admin { id: AdminId(self.last_admin), op });
    }

    /// Transfers the leadership of group 0 to any other voter.
    fn resign(&mut self, turn: &mut Turn<'_>) {
        self.request_admin(turn, AdminWait::Resign, AdminOp::Transfer { to: None });
    }

    /// Handles the outcome of a request that `request_admin` has sent.
    fn on_admin(&mut self, turn: &mut Turn<'_>, id: AdminId, outcome: &Result<(), AdminError>) {
        match (self.admin.remove(&id), outcome) {
            (Some(AdminWait::MoveLeader { id, .. }), _) => {
                let result = match outcome {
                    Ok(()) => Ok(Reply::MoveLeader),
                    Err(AdminError::NotLeader { .. }) => Err(RequestError::NotLeader),
                    Err(AdminError::Invalid(_)) => Err(RequestError::BadTransferee),
                    Err(_) => Err(RequestError::TransferTimedOut),
                };
                turn.reply(id, self.state.header, result);
            }
            (Some(AdminWait::Reconcile { intent, at }), Err(error)) => self.steps.on_rejected(intent, error, at),
            // The request is retried at a later tick if it is still needed.
            _ => {}
        }
    }

    /// The pipeline of group 0.
    fn first(&self) -> &Pipeline {
        self.pipelines.get(&FIRST_GROUP).expect("group 0 exists")
    }

    /// Returns a pipeline and marks it as busy.
    fn pipeline(&mut self, group: GroupId) -> &mut Pipeline {
        self.busy.insert(group);
        let pipeline = self.pipelines.entry(group).or_insert_with(|| self.config.new_pipeline(group));
        pipeline.header = self.state.header;
        pipeline.version = self.state.version;
        pipeline
    }

    fn busy_pipelines(&self) -> impl Iterator<Item = &Pipeline> {
        self.busy.iter().filter_map(|group| self.pipelines.get(group))
    }

    /// Runs `work` on the busy pipelines, and unmarks those in which nothing waits afterwards.
    fn each_busy_pipeline(&mut self, mut work: impl FnMut(&mut Pipeline)) {
        self.busy.retain(|group| {
            let pipeline = self.pipelines.get_mut(group).expect("only existing pipelines are busy");
            pipeline.header = self.state.header;
            work(pipeline);
            *group == FIRST_GROUP || pipeline.needs_ticks()
        });
    }

    pub(super) fn check_invariants(&self) {
        for (group, pipeline) in &self.pipelines {
            pipeline.check_invariants();
            assert!(
                pipeline.waiting() == 0 || self.busy.contains(group),
                "calls wait in group {group}, which is not visited"
            );
        }
    }

    /// The number of commands and reads that wait in all pipelines.
    fn waiting(&self) -> usize {
        self.busy_pipelines().map(Pipeline::waiting).sum()
    }

    /// Fails if the member cannot accept another call that would have to wait for its log.
    fn check_can_wait(&self) -> Result<(), RequestError> {
        if self.storage_fault.is_some() { Err(RequestError::NoLeader) } else { self.check_can_ask() }
    }

    /// Fails if the member cannot accept another request to a leader. A stalled member still forwards them, so a client
    /// that knows no other member keeps its leases.
    fn check_can_ask(&self) -> Result<(), RequestError> {
        // A member with a full disk ignores its peers' replicas, and so loses track of the leader.
        if self.storage_fault == Some(StorageFault::Full) {
            return Err(RequestError::NoLeader);
        }
        if self.waiting() < self.config.limits.waiting_max { Ok(()) } else { Err(RequestError::Busy) }
    }

    /// How long a call may wait: its own `wait_max`, and the time for an election.
    fn time_limit(&self, wait_max: Nanos) -> Nanos {
        wait_max.after(self.config.election_min).after(self.config.election_min)
    }

    /// Whether the process with this disk is known to be running.
    fn is_reachable(&self, node: NodeId) -> bool {
        node == self.config.node || self.links.contains_key(&node)
    }
}
