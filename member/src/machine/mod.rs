//! The pure core of a member. It has no thread, socket, file or clock, so the host and the simulator run the same code.
//!
//! ```text
//!      frames, log writes                            calls
//!             │                                        │
//!       ┌─────▼─────┐       commands, reads      ┌─────▼─────┐
//!       │replicator │◀───────────────────────────┤ frontend  │
//!       │ a replica │      ┌──────────────┐      │ pipeline  │
//!       │ per group ├─────▶│    state     ├─────▶│ per group │
//!       └───────────┘      │ groups, each │      └───────────┘
//!               entries    │ with stores  │    responses
//!                          └──────────────┘
//! ```
//! The frontend, the replicator and the state machine communicate only through the inboxes of `queues.rs`. This file
//! builds them, and routes each input to the right inbox.
//!
//! The host runs a [`Member`] like any [`Machine`], and executes each [`Output`] as its documentation says. A turn is
//! any number of calls of `step`, followed by one of `idle`, in which the machines send what they have gathered.

mod config;
pub(crate) mod data_log;
pub(crate) mod forward;
mod frontend;
mod peer_status;
pub(crate) mod protocols;
mod queues;
mod replica;
mod replicator;
mod state;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_consensus::{
    Config, Configuration, Machine, MachineEffect, MachineInput, Position, RecoverError, SnapshotEvent, View,
};
use triune_transport::{Channel, GroupId, Lane as Connection, LinkSession, Nanos, NodeId};

use crate::api::{DigestStatus, FIRST_GROUP, Fatal, Output, Request, RequestError};
use crate::error::StateError;
use crate::ids::is_data_group;
use crate::placement::Placement;
use crate::store::list::StoredState;
use crate::store::{Engine, Setup};
use crate::system::op::{FormCluster, MemberUpdate};
use crate::system::{MemberRecord, UserStore, first_records};
use crate::users::Accounts;
pub use config::{BulkLimits, FirstGroup, MemberConfig, MemberLimits};
use data_log::DataLog;
use forward::Forward;
use frontend::{Frontend, FrontendConfig};
use queues::{Effects, Queues, ToClock, ToFrontend, ToGroup, ToPipeline, ToReplica, ToReplicator, ToState, Turn};
use replicator::{Clocks, Factory, Replicator};
pub(crate) use state::Replay;
use state::{Local, State};

/// A member's deterministic core. The host does the I/O.
#[derive(Debug)]
pub struct Member {
    replicator: Replicator,
    state: State,
    frontend: Frontend,
    queues: Queues,
    activity: Activity,
    /// Set once the member has stopped.
    fatal: Option<Fatal>,
}

/// What a member has handled since its last turn ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Nothing,
    OnlyPeerStatus,
    Other,
}

/// One of a member's three machines. The simulator uses it to interleave them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "see the module's diagram")]
pub enum Part {
    Replicator,
    State,
    Frontend,
}

impl Part {
    /// All machines, in the order in which they end a turn.
    pub const ALL: [Self; 3] = [Self::Frontend, Self::Replicator, Self::State];
}

/// Why a member cannot be rebuilt from its disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum MemberError {
    /// A replica's log or hard state is unusable.
    #[error("group {group}: {source}")]
    Replica { group: GroupId, source: RecoverError },
    /// A group's rows are unusable.
    #[error("group {group}: {source}")]
    State { group: GroupId, source: StateError },
    /// The data is intact, but a setting or the binary does not fit the cluster. Correct it and start again.
    #[error(transparent)]
    Settings(Fatal),
}

impl Member {
    /// Rebuilds a member from the contents of its disk.
    ///
    /// # Errors
    /// See [`MemberError`]. The member must not start.
    pub fn recover(config: MemberConfig, now: Nanos) -> Result<Self, MemberError> {
        let stored = read_first_group(&config)?;
        // The latest time that a leader has stamped on an applied entry. The member's clock must not start behind it.
        let last_time = stored.applied.time();
        let frontend = Frontend::new(frontend_config(&config));
        let MemberConfig {
            cluster,
            node,
            boot,
            version_max,
            wall_ms,
            disk_space,
            stores,
            limits,
            protocols,
            first,
            data_logs,
            ..
        } = config;

        let local = Local {
            cluster_id: cluster.0,
            member_id: 0,
            node,
            boot,
            version_max,
            waiting_max: limits.waiting_max,
            is_read_only: limits.is_read_only,
            limits: Arc::new(limits.shared.replicated().clone()),
            stores: stores.clone(),
        };
        local.require(stored.applied.version).map_err(MemberError::Settings)?;
        let Config { election_min, .. } = first.replica;
        let setup = Setup { group: FIRST_GROUP, now, election_min };
        let mut state = State::new(stored, local, &limits, &setup, protocols.to_string());

        // The placement table decides later which data groups are opened, and which are erased.
        let data_logs: BTreeMap<_, _> = data_logs.into_iter().map(|(group, log)| (group, DataLog::from(log))).collect();
        for (group, log) in &data_logs {
            state.found_log(*group, log.owner());
        }

        let mut queues = Queues::default();
        // This must precede the first link. A status without the space makes the peers take it for unlimited, and the
        // planner could move a group onto a full disk.
        if let Some(space) = disk_space {
            queues.replicator.push_back(ToReplicator::DiskSpace(space));
        }
        // This fills the inboxes with the first messages, such as the placement table.
        let mut turn = Turn { now, queues: &mut queues, out: &mut Vec::new() };
        state.follow_members(&mut turn).map_err(MemberError::Settings)?;

        let replica = protocols.of(FIRST_GROUP).recover(first.replica.clone(), now, first.recovered);
        let replica = replica.map_err(|source| MemberError::Replica { group: FIRST_GROUP, source })?;
        state.found_first_log(replica.view().last);
        if replica.has_lost_state() {
            turn.push_pipeline(FIRST_GROUP, ToPipeline::StateLost);
        }
        if replica.view().config.voters.iter().eq([&node]) {
            state.on_start_alone();
        }
        let factory = Factory {
            is_leased: stores.is_leased(),
            free_bytes_min: limits.free_bytes_min,
            log_keep: limits.log_keep,
            archive: limits.archive,
            protocols,
            config: first.replica,
            data_logs,
        };
        let mut clocks = Clocks::new(node, now, wall_ms, last_time.log_ms, factory.config.election_min);
        if limits.is_read_only {
            clocks.stop_at(last_time);
        }
        let replicator = Replicator::new(now, boot, replica, factory, clocks);
        Ok(Self { replicator, state, frontend, queues, activity: Activity::Nothing, fatal: None })
    }

    /// Puts an input into the inbox of the machine that it concerns.
    pub fn push(&mut self, now: Nanos, input: MachineInput<Request>, out: &mut Vec<MachineEffect<Output>>) {
        let mut turn = Turn { now, queues: &mut self.queues, out };
        match (&self.fatal, input) {
            (None, input) => route(&mut turn, &mut self.state, input),
            // A member that has left its cluster still rejects calls, so that their clients go elsewhere. After any
            // other fatal error, it ignores all inputs.
            (Some(Fatal::Removed | Fatal::Replaced), MachineInput::Request(request)) => {
                reject(&mut turn, &mut self.state, request)
            }
            (Some(_), _) => {}
        }
        self.stop_if_fatal(now, out);
    }

    /// Lets one machine handle the next message in its inbox. Returns whether it did.
    pub fn run_part(&mut self, part: Part, now: Nanos, out: &mut Vec<MachineEffect<Output>>) -> bool {
        if self.fatal.is_some() {
            return false;
        }
        let turn = &mut Turn { now, queues: &mut self.queues, out };
        match part {
            Part::Replicator => {
                let Some(message) = turn.queues.replicator.pop_front() else { return false };
                let is_report = matches!(message, ToReplicator::PeerStatus(..));
                self.activity = self.activity.max(if is_report { Activity::OnlyPeerStatus } else { Activity::Other });
                self.replicator.step(turn, message);
            }
            // A large entry is applied in slices, over several turns, and no message may see a part of it.
            // `State::idle` applies the next slice.
            Part::State if self.state.is_mid_entry() => return false,
            Part::State => {
                let Some(message) = turn.queues.state.pop_front() else { return false };
                self.activity = Activity::Other;
                self.state.step(turn, message);
            }
            Part::Frontend => {
                let Some(message) = turn.queues.frontend.pop_front() else { return false };
                self.activity = Activity::Other;
                self.frontend.step(turn, message);
            }
        }
        self.stop_if_fatal(now, out);
        true
    }

    /// Lets one machine end its turn.
    pub fn idle_part(&mut self, part: Part, now: Nanos, out: &mut Vec<MachineEffect<Output>>) {
        let turn = &mut Turn { now, queues: &mut self.queues, out };
        match part {
            _ if self.fatal.is_some() => {}
            Part::Replicator => {
                if let Some((group, index)) = self.state.paused_entry() {
                    self.replicator.on_long_entry(now, group, index);
                }
                self.replicator.idle(turn);
            }
            Part::State => self.state.idle(turn),
            Part::Frontend => self.frontend.idle(turn),
        }
        self.stop_if_fatal(now, out);
    }

    /// The users and roles that this member has applied.
    pub fn accounts(&self) -> Arc<Accounts> {
        let users = self.state.first().stores.get::<UserStore>();
        users.map(|users| Arc::clone(&users.accounts)).unwrap_or_default()
    }

    /// Runs all machines until none can handle another message.
    fn run(&mut self, now: Nanos, out: &mut Effects) {
        while self.fatal.is_none() && self.can_run() {
            for part in [Part::Replicator, Part::State, Part::Frontend] {
                while self.run_part(part, now, out) {}
            }
        }
    }

    fn can_run(&self) -> bool {
        let Queues { replicator, state, frontend, .. } = &self.queues;
        let state_can_run = !state.is_empty() && !self.state.is_mid_entry();
        !replicator.is_empty() || !frontend.is_empty() || state_can_run
    }

    /// Whether a machine has batched something since its `idle` that it can send immediately.
    fn wants_turn(&self) -> bool {
        self.frontend.wants_turn() || self.replicator.wants_turn()
    }

    /// Stops the member if one of its machines has failed, and notifies the host once.
    fn stop_if_fatal(&mut self, now: Nanos, out: &mut Effects) {
        if self.fatal.is_some() {
            return;
        }
        let Some(fatal) = self.state.fatal.as_ref().or(self.replicator.fatal.as_ref()).cloned() else { return };
        self.fatal = Some(fatal.clone());
        if let Fatal::Removed | Fatal::Replaced = fatal {
            self.answer_all(now, out);
        }
        fatal.log();
        out.push(MachineEffect::Output(Output::Fatal(fatal)));
    }

    /// The cluster continues without this member. Every waiting call gets its result if that is known, or an error.
    fn answer_all(&mut self, now: Nanos, out: &mut Effects) {
        let turn = &mut Turn { now, queues: &mut self.queues, out };
        while let Some(message) = turn.queues.frontend.pop_front() {
            self.frontend.step(turn, message);
        }
        self.frontend.stop(turn);
        self.state.stop(turn);
        for message in std::mem::take(&mut turn.queues.replicator) {
            if let ToReplicator::Status(id, _) | ToReplicator::GroupList(id) | ToReplicator::Cut(id, _) = message {
                turn.reply(id, self.state.first().header(), Err(RequestError::Stopped));
            }
        }
        for message in std::mem::take(&mut turn.queues.state) {
            self.state.reject(turn, message);
        }
    }
}

/// For tests and the simulator's checks. Unless they say otherwise, these concern group 0.
#[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "`testing` exports it"))]
impl Member {
    /// Checks the waiting calls, the groups and, between entries, all their stores. It visits everything in memory.
    ///
    /// # Panics
    /// If an invariant is broken, which is a bug in this crate or in a store.
    pub fn check_invariants(&self) {
        self.frontend.check_invariants();
        self.state.check_invariants();
        for (id, replica) in self.replicator.views() {
            assert!(replica.commit <= replica.last.index, "group {id} has committed beyond its log");
        }
    }

    /// Returns the last position applied.
    pub fn position(&self) -> Position {
        self.state.first().applied.position
    }

    /// Returns the digest, which is equal on all members at equal position.
    pub fn digest(&self) -> u64 {
        self.state.first().digest()
    }

    /// Returns the results of comparing the digests of all groups with the other members.
    pub fn digest_status(&self) -> DigestStatus {
        self.replicator.digest_status()
    }

    /// Changes the group's digest permanently, as if the next entry had another result here than on the other members.
    ///
    /// # Panics
    /// If the group has no replica here.
    pub fn plant_divergence(&mut self, group: GroupId) {
        self.state.groups.get_mut(&group).expect("the group is open").applied.extend_chain(u64::MAX);
    }

    /// Returns whether a large entry is half applied. Digests and stores belong to no position until it is done.
    pub const fn is_mid_entry(&self) -> bool {
        self.state.is_mid_entry()
    }

    /// Returns one of the stores.
    pub fn store<E: Engine>(&self) -> Option<&E> {
        self.state.first().stores.get()
    }

    /// Returns the memory that the stores of all groups report.
    pub fn memory_bytes(&self) -> u64 {
        self.state.groups.values().map(|group| group.stores.memory_bytes()).sum()
    }

    /// Returns the member table, by ordinal.
    pub fn members(&self) -> impl Iterator<Item = &MemberRecord> {
        self.state.system().tables.members.values()
    }

    /// Returns the applied configuration, which the member table corresponds to.
    pub fn configuration(&self) -> &Configuration {
        &self.state.first().applied.config
    }

    /// Returns the placement table.
    pub fn placement(&self) -> &Placement {
        &self.state.system().tables.placement
    }

    /// Returns the position and the digest of every data group that has a replica here.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, Position, u64)> {
        self.state.groups.values().skip(1).map(|group| (group.id, group.applied.position, group.digest()))
    }

    /// Returns the position and the applied configuration of every data group that has a replica here.
    pub fn data_configurations(&self) -> impl Iterator<Item = (GroupId, Position, &Configuration)> {
        let groups = self.state.groups.values().filter(|group| is_data_group(group.id));
        groups.map(|group| (group.id, group.applied.position, &*group.applied.config))
    }

    /// Returns the replica's view.
    pub fn view(&self) -> Option<View<()>> {
        self.views().next().map(|(_, view)| view)
    }

    /// Returns the views of all replicas. Those of data groups name replicas by their IDs, not by their disks.
    pub fn views(&self) -> impl Iterator<Item = (GroupId, View<()>)> {
        self.replicator.views()
    }

    /// Returns the number of groups that are quiescent here.
    pub fn quiescent_groups(&self) -> usize {
        self.replicator.quiescent_groups()
    }
}

impl Machine for Member {
    type Request = Request;
    type Output = Output;

    fn step(&mut self, now: Nanos, input: MachineInput<Request>, out: &mut Effects) {
        // `run_part` does not see every input: some bypass the inboxes, and a half-applied entry holds others back.
        if !matches!(input, MachineInput::Frame { .. }) {
            self.activity = Activity::Other;
        }
        self.push(now, input, out);
        let earlier_effects = out.len();
        while self.run_part(Part::Replicator, now, out) {}
        // A busy leader's append also commits the entries before it. Those are applied while the new ones are synced.
        let has_write = out.iter().skip(earlier_effects).any(|effect| matches!(effect, MachineEffect::Persist(_)));
        if !has_write {
            self.run(now, out);
        }
    }

    fn has_postponed_work(&self) -> bool {
        self.fatal.is_none() && self.can_run()
    }

    fn idle(&mut self, now: Nanos, out: &mut Effects) {
        self.run(now, out);
        // Each peer sends its status several times a second. One that leaves work behind also sets a deadline.
        if self.activity == Activity::OnlyPeerStatus && !self.wants_turn() {
            self.activity = Activity::Nothing;
            return;
        }
        // Ending one machine's turn can give another something to send, so a second round saves a whole turn. Whatever
        // is left after it makes `next_deadline` request the next turn immediately.
        for _ in 0..2 {
            for part in Part::ALL {
                self.idle_part(part, now, out);
                self.run(now, out);
            }
            if !self.wants_turn() {
                break;
            }
        }
        self.activity = Activity::Nothing;
    }

    fn has_backlog(&self) -> bool {
        self.fatal.is_none() && self.state.has_backlog()
    }

    fn next_deadline(&self) -> Option<Nanos> {
        let at_once = self.wants_turn().then_some(Nanos::ZERO);
        let deadlines =
            [at_once, self.replicator.next_deadline(), self.state.next_deadline(), self.frontend.next_deadline()];
        deadlines.into_iter().flatten().min().filter(|_| self.fatal.is_none())
    }
}

fn read_first_group(config: &MemberConfig) -> Result<StoredState, MemberError> {
    let stored = StoredState::read(&config.stores, FIRST_GROUP, Arc::clone(&config.first.store));
    let mut stored = stored.map_err(|source| MemberError::State { group: FIRST_GROUP, source })?;
    // No log entry records the initial configuration.
    if stored.applied.position == Position::ZERO {
        stored.applied.config = Arc::new(config.first.recovered.formed.clone().unwrap_or_default());
    }
    Ok(stored)
}

fn frontend_config(config: &MemberConfig) -> FrontendConfig {
    let members = first_records(config.cluster, &config.formed);
    FrontendConfig {
        node: config.node,
        boot: config.boot,
        version_max: config.version_max,
        form: FormCluster { members, protocols: config.protocols.to_string() },
        announce: MemberUpdate {
            disk: config.node.0,
            version: config.version.clone(),
            peer_addr: config.peer_addr.clone(),
            client_urls: config.client_urls.clone(),
            addrs: Some(Box::new(config.addrs.clone())),
            version_max: config.version_max.0.into(),
        },
        stores: config.stores.clone(),
        limits: config.limits.clone(),
        election_min: config.first.replica.election_min,
        election_max: config.first.replica.election_max,
    }
}

/// Puts an input of the driver into the inbox of each machine that needs it.
fn route(turn: &mut Turn<'_>, state: &mut State, input: MachineInput<Request>) {
    match input {
        MachineInput::Request(request) => route_request(turn, state, request),
        MachineInput::Frame { from, session, channel, frame } => {
            route_frame(turn, state, from, session, channel, frame)
        }
        MachineInput::Persisted { group, seq } => turn.push_replica(group, ToReplica::Persisted(seq)),
        MachineInput::Fetched { group, req, entries } => turn.push_replica(group, ToReplica::Fetched { req, entries }),
        MachineInput::Timeout => {
            turn.queues.replicator.push_back(ToReplicator::Timeout);
            // While a large entry is applied, every turn brings a timeout and the state machine's inbox is not read.
            // One queued timeout is enough.
            if !matches!(turn.queues.state.back(), Some(ToState::Timeout)) {
                turn.queues.state.push_back(ToState::Timeout);
            }
            turn.queues.frontend.push_back(ToFrontend::Timeout);
        }
        MachineInput::Link { peer, lane: Connection::Main, session, up } => {
            turn.queues.replicator.push_back(ToReplicator::Link { peer, session, up });
            turn.queues.frontend.push_back(ToFrontend::Link { peer, up });
        }
        // A peer also has a second connection, for bulk data. Only the main one indicates whether the peer is
        // reachable.
        MachineInput::Link { .. } => {}
        MachineInput::CrashHint { peer } => turn.queues.replicator.push_back(ToReplicator::CrashHint(peer)),
        MachineInput::NoSpace => turn.queues.state.push_back(ToState::LogSpace { full: true }),
        MachineInput::SpaceAvailable => turn.queues.state.push_back(ToState::LogSpace { full: false }),
        MachineInput::IoFailed => state.fail(Fatal::Storage),
        _ => unreachable!("every input of a driver is handled above"),
    }
}

/// Passes a peer's frame to its replica, or decodes it as a [`Forward`] message and routes that.
fn route_frame(
    turn: &mut Turn<'_>,
    state: &mut State,
    from: NodeId,
    session: LinkSession,
    channel: Channel,
    frame: Bytes,
) {
    // A disk that was removed or replaced gets a removal notice, which makes it stop. Each of its frames triggers one,
    // because a notice may be lost.
    if let Some((message, addr)) = state.removal_notice(from) {
        if let Some(addr) = addr {
            turn.output(Output::RemovedPeer { node: from, addr: addr.clone() });
        }
        return turn.send(from, FIRST_GROUP, &message);
    }
    if !forward::is_forward(channel, &frame) {
        return turn.queues.replicator.push_back(ToReplicator::Frame { from, session, frame });
    }
    let is_known = |group: GroupId| group == FIRST_GROUP || is_data_group(group);
    let Some((group, message)) = forward::decode(frame, state.list()).filter(|(group, _)| is_known(*group)) else {
        return tracing::warn!(
            peer = %from,
            "dropped a frame that cannot be decoded; the sender may have a store that this program lacks, and \
             `triune status` shows the versions and the settings in which the members differ"
        );
    };
    match message {
        Forward::Propose(commands) => {
            // A leader that is too old would drop the fields that it does not know when it prepares a command.
            let version = commands.iter().map(|command| command.envelope.version).max().unwrap_or_default();
            if state.stop_unless_understood(version) {
                turn.push_replica(group, ToReplica::Propose { from: Some(from), commands });
            }
        }
        Forward::Version(version) => {
            state.stop_unless_understood(version);
        }
        Forward::Rejected(commands) => turn.push_pipeline(group, ToPipeline::Rejected(commands)),
        Forward::LeaderRequest { req, request } => {
            turn.push_pipeline(group, ToPipeline::LeaderRequest { from, req, request })
        }
        Forward::Response { req, response } => turn.push_pipeline(group, ToPipeline::Response { req, response }),
        Forward::Status(status) => turn.queues.replicator.push_back(ToReplicator::PeerStatus(from, status)),
        Forward::LeaderGossip(gossip) => turn.queues.frontend.push_back(ToFrontend::LeaderGossip(group, from, gossip)),
        Forward::Offer(command) => {
            if state.stop_unless_understood(command.envelope.version) {
                turn.push_pipeline(group, ToPipeline::Offered(command));
            }
        }
        Forward::Cut(frame) => turn.queues.replicator.push_back(ToReplicator::CutFrame(from, frame)),
        // Its only purpose is to get the removal notice above.
        Forward::Leaderless => {}
        // Any peer can be trusted, however old its table is: a disk ID that was replaced or removed never returns.
        Forward::Replaced => state.fail(Fatal::Replaced),
        Forward::Removed => state.fail(Fatal::Removed),
    }
}

/// Puts a request of this member's own process into the right inbox.
fn route_request(turn: &mut Turn<'_>, state: &mut State, request: Request) {
    match request {
        Request::Call { id, wait, call } => match state.authorize_for_others(call) {
            Ok(call) => turn.queues.frontend.push_back(ToFrontend::Call { id, wait, call }),
            Err(error) => turn.reply(id, state.first().header(), Err(error)),
        },
        Request::Cancel(id) => turn.queues.frontend.push_back(ToFrontend::Cancel(id)),
        Request::Resend(resend) => turn.push_pipeline(resend.group, ToPipeline::Resend(resend)),
        Request::Store { group, input } => turn.push_group(group, ToGroup::Input(input)),
        // This is the result of a store's work on another thread. A half-applied entry may wait for it while it blocks
        // the inbox, so the result bypasses the inbox.
        Request::Resume { group, input } => state.step_group(turn, group, ToGroup::Input(input)),
        Request::Flush => turn.queues.state.push_back(ToState::Flush),
        Request::Flushed(file) => turn.queues.state.push_back(ToState::Flushed(file)),
        Request::FlushRejected(flush) => turn.queues.state.push_back(ToState::FlushRejected(flush)),
        Request::DiskSpace(space) => turn.queues.replicator.push_back(ToReplicator::DiskSpace(space)),
        Request::Memory(used) => turn.queues.replicator.push_back(ToReplicator::Memory(used)),
        Request::SnapshotRejected(rejected) => {
            turn.queues.replicator.push_back(ToReplicator::SnapshotRejected(rejected))
        }
        Request::StoreFailed { group, corrupt } => {
            state.fail(if corrupt { Fatal::Corrupt(group) } else { Fatal::Storage })
        }
        Request::Snapshot { group, event, state: stored } => {
            match (&event, stored) {
                (SnapshotEvent::Installed(descriptor), Some(state)) => {
                    // The snapshot says how much of group 0 a leader must have applied before it changes this group's
                    // voters. The replica must know that before it can lead with this state.
                    turn.push_replica(group, ToReplica::TableIndexMin(state.applied.table_index_min));
                    turn.push_group(group, ToGroup::Installed { descriptor: descriptor.clone(), state });
                }
                (SnapshotEvent::Installed(_), None) => return state.fail(Fatal::Storage),
                (SnapshotEvent::Failed { .. }, _) => turn.push_group(group, ToGroup::SnapshotFailed),
                _ => {}
            }
            turn.push_replica(group, ToReplica::Snapshot(event));
        }
        Request::Unload(group) => turn.push_group(group, ToGroup::Unload),
        Request::GroupOpened { group, state } => turn.queues.state.push_back(ToState::Opened(group, state)),
        Request::GroupDeleted(group) => turn.queues.state.push_back(ToState::Deleted(group)),
        Request::CatchingUp(groups) => turn.queues.replicator.push_back(ToReplicator::CatchingUp(groups)),
        Request::CaughtUp(group) => turn.queues.replicator.push_back(ToReplicator::CaughtUp(group)),
        Request::WallClock { ms, at } => {
            turn.queues.replicator.push_back(ToReplicator::Clock(ToClock::Wall { ms, at }))
        }
        Request::Lease(group) => turn.push_replica(group, ToReplica::Lease),
        Request::HandedOver { group, epoch, to } => turn.push_replica(group, ToReplica::HandedOver { epoch, to }),
        Request::Resign(group) if group != FIRST_GROUP => turn.push_replica(group, ToReplica::Resign),
        Request::Resign(_) => turn.queues.frontend.push_back(ToFrontend::Resign),
        Request::Archived { indexes, writable_until } => {
            turn.queues.replicator.push_back(ToReplicator::Archived(indexes));
            turn.queues.frontend.push_back(ToFrontend::WritableUntil(writable_until));
        }
        Request::Fence(fence) => turn.queues.state.push_back(ToState::Fence(fence)),
        Request::Drain => turn.queues.frontend.push_back(ToFrontend::Drain),
    }
}

/// Responds to a request to a member that has left its cluster.
fn reject(turn: &mut Turn<'_>, state: &mut State, request: Request) {
    match request {
        Request::Call { id, .. } => turn.reply(id, state.first().header(), Err(RequestError::Stopped)),
        Request::Store { group, input } => state.reject(turn, ToState::Group(group, ToGroup::Input(input))),
        Request::Drain => turn.output(Output::Drained),
        _ => {}
    }
}
