//! The pure core of a member. It has no thread, socket, file or clock, so the host and the simulator run the same code.
//!
//! ```text
//!      frames, log writes                            calls
//!             │                                        │
//!       ┌─────▼─────┐       commands, reads      ┌─────▼─────┐
//!       │   order   │◀───────────────────────────┤   edge    │
//!       │ a replica │      ┌──────────────┐      │  a lane   │
//!       │ per group ├─────▶│    state     ├─────▶│ per group │
//!       └───────────┘      │ groups, each │      └───────────┘
//!               entries    │ with stores  │    answers
//!                          └──────────────┘
//! ```
//! The three machines meet only in `queues.rs`. Stores plug into a group through [`crate::store`].
//!
//! The host runs a [`Member`] like any [`Machine`], and executes each [`Output`] as its documentation says.

mod config;
pub(crate) mod data_log;
mod edge;
pub(crate) mod forward;
mod order;
mod queues;
mod state;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use triune_consensus::{
    Configuration, Machine, MachineEffect, MachineInput, Position, RecoverError, SnapshotEvent, View,
};
use triune_storage::OrderedStore;
use triune_transport::{Channel, GroupId, Lane, LinkSession, Nanos, NodeId};

use crate::api::{Call, FIRST_GROUP, Fatal, Output, Refusal, Reply, Request};
use crate::error::StateError;
use crate::ids::is_data_group;
use crate::list::StoredState;
use crate::placement::Placement;
use crate::store::{Engine, Setup};
use crate::system::op::{ConfigContext, FormCluster, MemberUpdate};
use crate::system::{MemberRecord, first_records};
use crate::users::{Accounts, UserStore};
pub use config::{FirstGroup, MemberConfig, MemberLimits, OtherGroups};
use data_log::DataLog;
use edge::{Edge, EdgeConfig};
use forward::Forward;
use order::{Clocks, Factory, Order};
use queues::{Effects, Queues, ToClock, ToEdge, ToGroup, ToLane, ToOrder, ToReplica, ToState, Turn};
use state::{Local, State};

/// Everything that a member decides. The host does the I/O.
#[derive(Debug)]
pub struct Member {
    order: Order,
    state: State,
    edge: Edge,
    queues: Queues,
    /// Set once the member has stopped.
    fatal: Option<Fatal>,
}

/// One of a member's three machines. The simulator uses it to interleave them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "see the module's diagram")]
pub enum Part {
    Order,
    State,
    Edge,
}

impl Part {
    /// All machines, in the order in which they end a turn.
    pub const ALL: [Self; 3] = [Self::Edge, Self::Order, Self::State];
}

/// Why a member cannot be rebuilt from its disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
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
        let stores = (0..).map(GroupId).zip([&config.first.store].into_iter().chain(&config.others.stores));
        let stored: Vec<_> = stores.map(|(group, rows)| read_state(&config, group, rows)).collect::<Result<_, _>>()?;
        let groups = stored.len() as u32;
        let stamp_ms = stored.iter().map(|group| group.mark.stamp_ms).max().unwrap_or(0);
        let MemberConfig { cluster, node, boot, version_max, stores, limits, protocols, first, others, .. } = config;
        let (election_min, election_max) = (first.replica.election_min, first.replica.election_max);

        let local = Local {
            cluster_id: cluster.0,
            member_id: 0,
            node,
            boot,
            version_max,
            waiting_max: limits.waiting_max,
            limits: Arc::new(limits.shared.replicated().clone()),
            stores: stores.clone(),
        };
        stored.iter().try_for_each(|group| local.require(group.mark.version)).map_err(MemberError::Settings)?;
        let setup = Setup { group: FIRST_GROUP, groups, now, election_min, election_max };
        let mut state = State::new(stored, local, &limits, &setup, protocols.to_string());
        let mut streams = others.streams;
        let data_logs = streams.extract_if(.., |group, _| is_data_group(*group));
        let data_logs: BTreeMap<_, _> = data_logs.map(|(group, log)| (group, DataLog::from(log))).collect();
        data_logs.iter().for_each(|(group, log)| state.found_log(*group, log.owner()));
        let mut queues = Queues::default();
        state
            .follow_members(&mut Turn { now, queues: &mut queues, out: &mut Vec::new() })
            .map_err(MemberError::Settings)?;

        let MemberConfig { formed, version, peer_addr, client_urls, addrs, wall_ms, .. } = config;
        let members = first_records(cluster, &formed);
        let form = FormCluster { members, groups, protocols: protocols.to_string() };
        let announce = MemberUpdate {
            disk: node.0,
            version,
            peer_addr,
            client_urls,
            addrs: Some(Box::new(addrs)),
            version_max: version_max.0.into(),
        };
        let free_bytes_min = limits.free_bytes_min;
        let leased_groups = stores.leased_groups();
        let edge = Edge::new(EdgeConfig {
            node,
            boot,
            version_max,
            form,
            announce,
            stores,
            limits,
            election_min,
            election_max,
        });

        let formed = first.recovered.formed.clone();
        let replica = protocols.of(FIRST_GROUP).recover(first.replica.clone(), now, first.recovered);
        let replica = replica.map_err(|source| MemberError::Replica { group: FIRST_GROUP, source })?;
        let factory = Factory {
            leased_groups,
            free_bytes_min,
            groups,
            protocols,
            config: first.replica,
            streams,
            data_logs,
            formed,
        };
        let order = Order::new(node, boot, replica, factory, Clocks::new(node, now, wall_ms, stamp_ms));
        Ok(Self { order, state, edge, queues, fatal: None })
    }

    /// Puts an input into the inbox of the machine that it concerns.
    pub fn push(&mut self, now: Nanos, input: MachineInput<Request>, out: &mut Vec<MachineEffect<Output>>) {
        let mut turn = Turn { now, queues: &mut self.queues, out };
        match (&self.fatal, input) {
            (None, input) => route(&mut turn, &mut self.state, input),
            (Some(Fatal::Removed | Fatal::Replaced), MachineInput::Request(request)) => {
                refuse(&mut turn, &mut self.state, request)
            }
            (Some(_), _) => {}
        }
        self.stop_if_fatal(now, out);
    }

    /// Lets one machine handle the next message in its inbox. Returns whether it did.
    pub fn run_part(&mut self, part: Part, now: Nanos, out: &mut Vec<MachineEffect<Output>>) -> bool {
        let turn = &mut Turn { now, queues: &mut self.queues, out };
        let handled = match part {
            _ if self.fatal.is_some() => None,
            Part::Order => turn.queues.order.pop_front().map(|message| self.order.step(turn, message)),
            Part::State if self.state.is_mid_entry() => None,
            Part::State => turn.queues.state.pop_front().map(|message| self.state.step(turn, message)),
            Part::Edge => turn.queues.edge.pop_front().map(|message| self.edge.step(turn, message)),
        };
        self.stop_if_fatal(now, out);
        handled.is_some()
    }

    /// Lets one machine end its turn.
    pub fn idle_part(&mut self, part: Part, now: Nanos, out: &mut Vec<MachineEffect<Output>>) {
        let turn = &mut Turn { now, queues: &mut self.queues, out };
        match part {
            _ if self.fatal.is_some() => {}
            Part::Order => self.order.idle(turn),
            Part::State => self.state.idle(turn),
            Part::Edge => self.edge.idle(turn),
        }
        self.stop_if_fatal(now, out);
    }

    /// The users and roles that this member has applied.
    pub fn accounts(&self) -> Arc<Accounts> {
        let users = self.state.first().stores.get::<UserStore>();
        users.map(|users| Arc::clone(&users.accounts)).unwrap_or_default()
    }

    /// Runs all machines until none can take another message.
    fn run(&mut self, now: Nanos, out: &mut Effects) {
        while self.fatal.is_none() && self.can_run() {
            for part in [Part::Order, Part::State, Part::Edge] {
                while self.run_part(part, now, out) {}
            }
        }
    }

    fn can_run(&self) -> bool {
        let Queues { order, state, edge } = &self.queues;
        !(order.is_empty() && edge.is_empty() && (state.is_empty() || self.state.is_mid_entry()))
    }

    fn wants_turn(&self) -> bool {
        self.edge.wants_turn() || self.order.wants_turn()
    }

    fn stop_if_fatal(&mut self, now: Nanos, out: &mut Effects) {
        let (None, Some(fatal)) = (&self.fatal, self.state.fatal.as_ref().or(self.order.fatal.as_ref())) else {
            return;
        };
        let fatal = self.fatal.insert(fatal.clone()).clone();
        if let Fatal::Removed | Fatal::Replaced = fatal {
            self.answer_all(now, out);
        }
        fatal.log();
        out.push(MachineEffect::Output(Output::Fatal(fatal)));
    }

    /// The cluster continues without this member. Every waiting call gets its result if that is known, or an error.
    fn answer_all(&mut self, now: Nanos, out: &mut Effects) {
        let turn = &mut Turn { now, queues: &mut self.queues, out };
        while let Some(message) = turn.queues.edge.pop_front() {
            self.edge.step(turn, message);
        }
        self.edge.stop(turn);
        self.state.stop(turn);
        for message in std::mem::take(&mut turn.queues.order) {
            if let ToOrder::Status(id, _) | ToOrder::GroupList(id) = message {
                turn.reply(id, self.state.first().header(), Err(Refusal::Stopped));
            }
        }
        std::mem::take(&mut turn.queues.state).into_iter().for_each(|message| self.state.refuse(turn, message));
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
        self.edge.check_invariants();
        self.state.check_invariants();
        for (id, replica) in self.order.views() {
            assert!(replica.commit <= replica.last.index, "group {id} has committed beyond its log");
        }
    }

    /// Returns the last position applied.
    pub fn position(&self) -> Position {
        self.state.first().mark.position
    }

    /// Returns the digest, which is equal on all members at equal position.
    pub fn digest(&self) -> u64 {
        self.state.first().digest()
    }

    /// Returns whether a large entry is half applied. Digests and stores belong to no position until it is done.
    pub const fn is_mid_entry(&self) -> bool {
        self.state.is_mid_entry()
    }

    /// Returns one of the stores.
    pub fn store<E: Engine>(&self) -> Option<&E> {
        self.state.first().stores.get()
    }

    /// Returns the member table, by ordinal.
    pub fn members(&self) -> impl Iterator<Item = &MemberRecord> {
        self.state.system().tables.members.values()
    }

    /// Returns the applied configuration, which the member table corresponds to.
    pub fn configuration(&self) -> &Configuration {
        &self.state.first().mark.config
    }

    /// Returns the placement table.
    pub fn placement(&self) -> &Placement {
        &self.state.system().tables.placement
    }

    /// Returns the position and the digest of every other group that has a replica here.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, Position, u64)> {
        self.state.groups.values().skip(1).map(|group| (group.id, group.mark.position, group.digest()))
    }

    /// Returns the position and the applied configuration of every data group that has a replica here.
    pub fn data_configurations(&self) -> impl Iterator<Item = (GroupId, Position, &Configuration)> {
        let groups = self.state.groups.values().filter(|group| is_data_group(group.id));
        groups.map(|group| (group.id, group.mark.position, &*group.mark.config))
    }

    /// Returns the replica's view.
    pub fn view(&self) -> Option<View<()>> {
        self.views().next().map(|(_, view)| view)
    }

    /// Returns the views of all replicas. Those of data groups name replicas by their IDs, not by their disks.
    pub fn views(&self) -> impl Iterator<Item = (GroupId, View<()>)> {
        self.order.views()
    }

    /// Returns the number of groups that are asleep here.
    pub fn sleeping(&self) -> usize {
        self.order.sleeping()
    }
}

impl Machine for Member {
    type Request = Request;
    type Output = Output;

    fn step(&mut self, now: Nanos, input: MachineInput<Request>, out: &mut Effects) {
        self.push(now, input, out);
        self.run(now, out);
    }

    fn idle(&mut self, now: Nanos, out: &mut Effects) {
        for _ in 0..2 {
            for part in Part::ALL {
                self.idle_part(part, now, out);
                self.run(now, out);
            }
            if !self.wants_turn() {
                break;
            }
        }
    }

    fn has_backlog(&self) -> bool {
        self.fatal.is_none() && self.state.has_backlog()
    }

    fn next_deadline(&self) -> Option<Nanos> {
        let at_once = self.wants_turn().then_some(Nanos::ZERO);
        let deadlines = [at_once, self.order.next_deadline(), self.state.next_deadline(), self.edge.next_deadline()];
        deadlines.into_iter().flatten().min().filter(|_| self.fatal.is_none())
    }
}

/// Returns the context of the configuration entry that makes the member `name`, which had the disk `from`, a cluster of
/// its own.
pub(crate) fn forced_context(name: &str, from: NodeId) -> Bytes {
    ConfigContext { forced_from: from.0, forced_name: name.to_owned(), ..ConfigContext::default() }
        .encode_to_vec()
        .into()
}

fn read_state(config: &MemberConfig, group: GroupId, rows: &Arc<dyn OrderedStore>) -> Result<StoredState, MemberError> {
    let mut stored = StoredState::read(&config.stores, group, Arc::clone(rows))
        .map_err(|source| MemberError::State { group, source })?;
    if stored.mark.position == Position::ZERO {
        stored.mark.config = Arc::new(config.first.recovered.formed.clone().unwrap_or_default());
    }
    Ok(stored)
}

fn route(turn: &mut Turn<'_>, state: &mut State, input: MachineInput<Request>) {
    match input {
        MachineInput::Request(request) => route_request(turn, state, request),
        MachineInput::Frame { from, session, channel, frame } => {
            route_frame(turn, state, (from, session), channel, frame)
        }
        MachineInput::Persisted { group, seq } => turn.push_replica(group, ToReplica::Persisted(seq)),
        MachineInput::Fetched { group, req, entries } => turn.push_replica(group, ToReplica::Fetched { req, entries }),
        MachineInput::Timeout => {
            turn.queues.order.push_back(ToOrder::Timeout);
            // Every turn of a large write brings a timeout, and the inbox is not emptied meanwhile.
            if !matches!(turn.queues.state.back(), Some(ToState::Timeout)) {
                turn.queues.state.push_back(ToState::Timeout);
            }
            turn.queues.edge.push_back(ToEdge::Timeout);
        }
        MachineInput::Link { peer, lane: Lane::Main, session, up } => {
            turn.queues.order.push_back(ToOrder::Link { peer, session, up });
            turn.queues.edge.push_back(ToEdge::Link { peer, up });
        }
        MachineInput::Link { .. } => {}
        MachineInput::NoSpace => turn.queues.state.push_back(ToState::LogSpace { full: true }),
        MachineInput::SpaceAgain => turn.queues.state.push_back(ToState::LogSpace { full: false }),
        MachineInput::IoFailed => state.fail(Fatal::Storage),
        _ => unreachable!("every input of a driver is handled above"),
    }
}

fn route_frame(turn: &mut Turn<'_>, state: &mut State, link: (NodeId, LinkSession), channel: Channel, frame: Bytes) {
    let (from, session) = link;
    // Every frame of a departed disk is answered, because an answer may be lost.
    if let Some((message, addr)) = state.farewell(from) {
        if let Some(addr) = addr {
            turn.output(Output::Farewell { node: from, addr: addr.clone() });
        }
        return turn.send(from, FIRST_GROUP, &message);
    }
    if channel != Channel::Forward || forward::kind_of(&frame) == 0 {
        return turn.queues.order.push_back(ToOrder::Frame { from, session, frame });
    }
    let Some((group, message)) = forward::decode(frame, state.list())
        .filter(|(group, _)| state.groups.contains_key(group) || is_data_group(*group))
    else {
        return tracing::warn!(peer = %from, "dropped a frame that cannot be decoded; check that all members run the same version");
    };
    match message {
        Forward::Propose(commands) => {
            // A leader that is too old would drop the fields that it does not know when it prepares a command.
            if commands.iter().all(|command| state.require(command.envelope.version)) {
                turn.push_replica(group, ToReplica::Propose { from: Some(from), commands });
            }
        }
        Forward::Version(version) => _ = state.require(version),
        Forward::Rejected(commands) => turn.push_lane(group, ToLane::Rejected(commands)),
        Forward::Question { req, question } => turn.push_lane(group, ToLane::Question { from, req, question }),
        Forward::Response { req, response } => turn.push_lane(group, ToLane::Response { req, response }),
        Forward::Time(report) => turn.queues.order.push_back(ToOrder::Clock(ToClock::Report(from, report))),
        Forward::LeaderGossip(gossip) => turn.queues.edge.push_back(ToEdge::LeaderGossip(group, from, gossip)),
        Forward::MemberGossip(gossip) => {
            turn.queues.order.push_back(ToOrder::PeerStopping(from, gossip.is_stopping));
            turn.queues.edge.push_back(ToEdge::MemberGossip(from, gossip));
        }
        Forward::Offer(command) => {
            if state.require(command.envelope.version) {
                turn.push_lane(group, ToLane::Offered(command));
            }
        }
        Forward::Leaderless => {}
        Forward::Disk(level) => turn.queues.order.push_back(ToOrder::PeerDisk(from, level)),
        // Any peer can be believed: a disk id never returns.
        Forward::Replaced => state.fail(Fatal::Replaced),
        Forward::Removed => state.fail(Fatal::Removed),
    }
}

fn route_request(turn: &mut Turn<'_>, state: &mut State, request: Request) {
    match request {
        Request::Call { id, call: Call::IsApplying, .. } => {
            turn.reply(id, state.first().header(), state.is_mid_entry().then_some(Reply::Health).ok_or(Refusal::Busy))
        }
        Request::Call { id, within, needs_leader, call } => match state.authorize_for_others(call) {
            Ok(call) => turn.queues.edge.push_back(ToEdge::Call { id, within, needs_leader, call }),
            Err(refusal) => turn.reply(id, state.first().header(), Err(refusal)),
        },
        Request::Cancel(id) => turn.queues.edge.push_back(ToEdge::Cancel(id)),
        Request::Resend(resend) => turn.push_lane(resend.group, ToLane::Resend(resend)),
        Request::Store { group, input } => turn.push_group(group, ToGroup::Input(input)),
        Request::Resume { group, input } => state.step_group(turn, group, ToGroup::Input(input)),
        Request::Flush => turn.queues.state.push_back(ToState::Flush),
        Request::Flushed(file) => turn.queues.state.push_back(ToState::Flushed(file)),
        Request::FlushRefused(flush) => turn.queues.state.push_back(ToState::FlushRefused(flush)),
        Request::DiskSpace(space) => turn.queues.order.push_back(ToOrder::DiskSpace(space)),
        Request::SnapshotRefused(refused) => turn.queues.order.push_back(ToOrder::SnapshotRefused(refused)),
        Request::StoreFailed { group, corrupt } => {
            state.fail(if corrupt { Fatal::Corrupt(group) } else { Fatal::Storage })
        }
        Request::Snapshot { group, event, state: stored } => {
            match (&event, stored) {
                (SnapshotEvent::Installed(mark), Some(state)) => {
                    // The replica must know the fence before it can lead with this state.
                    turn.push_replica(group, ToReplica::TableIndexMin(state.mark.table_index_min));
                    turn.push_group(group, ToGroup::Installed { mark: mark.clone(), state });
                }
                (SnapshotEvent::Installed(_), None) => return state.fail(Fatal::Storage),
                (SnapshotEvent::Failed { .. }, _) => turn.push_group(group, ToGroup::SnapshotFailed),
                _ => {}
            }
            turn.push_replica(group, ToReplica::Snapshot(event));
        }
        Request::GroupOpened { group, state } => turn.queues.state.push_back(ToState::Opened(group, state)),
        Request::GroupDeleted(group) => turn.queues.state.push_back(ToState::Deleted(group)),
        Request::WallClock { ms, at } => turn.queues.order.push_back(ToOrder::Clock(ToClock::Wall { ms, at })),
        Request::HandedOver { group, epoch, to } => turn.push_replica(group, ToReplica::HandedOver { epoch, to }),
        Request::Resign(group) if group != FIRST_GROUP => turn.push_replica(group, ToReplica::Resign),
        Request::Resign(_) => turn.queues.edge.push_back(ToEdge::Resign),
        Request::Drain => turn.queues.edge.push_back(ToEdge::Drain),
    }
}

/// Answers a request to a member that has left its cluster.
fn refuse(turn: &mut Turn<'_>, state: &mut State, request: Request) {
    match request {
        Request::Call { id, .. } => turn.reply(id, state.first().header(), Err(Refusal::Stopped)),
        Request::Store { group, input } => state.refuse(turn, ToState::Group(group, ToGroup::Input(input))),
        Request::Drain => turn.output(Output::Drained),
        _ => {}
    }
}
