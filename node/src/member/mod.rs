//! The pure core of a member: protocol replicas, stores, sessions, watches and the doors' side, without a thread,
//! socket, file or clock. The shell runs it; the simulator runs exactly the same.
//!
//! ```text
//!          frames, persisted, fetched                  requests
//!                    │                                     │
//!              ┌─────▼─────┐  committed entries  ┌─────────▼┐
//!              │   order   ├────────┐    ┌───────┤   edge   │
//!              │ replicas  │   ┌────▼────▼─┐     │ waiting  │
//!              │ stamping  │◀──┤   state   ├────▶│ calls    │
//!              └───────────┘   │ apply     │     └──────────┘
//!                              │ reads     │  answers, watches, flushes
//!                              └───────────┘
//! ```
//!
//! **Duties of the shell**: run it as any [`triune_consensus::Machine`], and execute the outputs of [`api`]:
//! 1. Commit [`api::Output::Flush`] and [`api::Output::FlushLight`] batches in the order given, off the thread; answer
//!    with `Flushed` and `LightFlushed`, or, where the disk has no room, with `FlushRefused` and `LightRefused`.
//! 2. Execute [`api::Output::Snapshot`] behind all flushes asked before; the stream's format is in `snapshot`.
//! 3. Hand replies and watch responses to the doors; give back credit with `Taken`.
//! 4. Keep the transport's addresses as [`api::Output::Members`] says ([`system::MemberRecord::peers`]).
//! 5. End the member on [`api::Output::Fatal`]; let what is on its way leave first when that is [`api::Fatal::Removed`].
//! 6. Keep a peer of [`api::Output::Farewell`] reachable for some seconds.
//! 7. Execute and answer [`api::Output::Defragment`], and fill in [`api::Status::db_bytes`].

pub mod api;
mod apply;
mod clock;
mod command;
pub mod compactor;
mod config;
mod edge;
pub mod formation;
mod forward;
pub mod fuzz;
#[cfg(test)]
mod group_tests;
mod groups;
#[cfg(test)]
mod leave_tests;
mod light;
mod maintenance;
mod order;
mod protocols;
mod queues;
mod reads;
mod reconcile;
mod rng;
pub(crate) mod sizes;
#[cfg(test)]
mod slice_tests;
pub mod snapshot;
mod space;
mod state;
pub mod system;
#[cfg(test)]
mod table_tests;
#[cfg(test)]
mod testkit;
#[cfg(test)]
mod tests;
mod window;
mod writes;

use bytes::Bytes;
use prost::Message as _;
use triune_consensus::{
    Configuration, Machine, MachineEffect, MachineInput, Position, RecoverError, SnapshotEvent, View,
};
use triune_transport::{Channel, GroupId, Lane, Nanos, NodeId};
use triune_txn::mvcc;

use api::{Fatal, Output, Refusal, Request, WatchRequest};
use command::MemberUpdate;
use edge::{Edge, EdgeConfig};
use forward::Forward;
use groups::Dormant;
use order::Order;
use queues::{EdgeFrame, Queues, ToEdge, ToOrder, ToState};
use rng::mix;
use state::{Me, State};

pub use config::{FormedMember, GroupRecovered, LightRecovered, MemberConfig, MemberLimits};
pub use light::light_marks;
#[cfg(test)]
pub(crate) use light::light_state;
pub use order::Replica;
pub use protocols::{ProtocolKind, Protocols};
pub use state::{StateError, StoredState};
pub use system::{applied_mark, group_count, member_table};

/// One of a member's machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// Replicas.
    Order,
    /// State.
    State,
    /// The doors' side.
    Edge,
}

impl Part {
    /// All of them, in the order a turn ends them.
    pub const ALL: [Self; 3] = [Self::Edge, Self::Order, Self::State];
}

/// Why a member cannot be rebuilt from its disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// A replica's log or hard state: see [`RecoverError`].
    #[error("group {group}: {source}")]
    Replica {
        /// The group.
        group: GroupId,
        /// What is wrong.
        #[source]
        source: RecoverError,
    },
    /// The state of a group.
    #[error("group {group}: {source}")]
    State {
        /// The group.
        group: GroupId,
        /// What is wrong.
        #[source]
        source: StateError,
    },
    /// The list must hold group 0 and nothing else.
    #[error("a member is started with group 0")]
    Groups,
    /// The cluster has another number of groups than this member was told.
    #[error("this cluster has {cluster} groups, not {mine}: start this member with --groups {cluster}")]
    Count {
        /// What this member was told.
        mine: u32,
        /// What holds.
        cluster: u32,
    },
    /// The cluster's logs are replicated by other protocols than this member was told.
    #[error("this cluster replicates by {cluster}, not {mine}: start this member with --protocol {cluster}")]
    Protocols {
        /// What this member was told.
        mine: String,
        /// What holds.
        cluster: String,
    },
}

/// What rides in the configuration entry that makes one member's directory a cluster of its own, under a new disk.
pub fn forced_context(name: &str, from: NodeId) -> Bytes {
    let about = command::ConfigContext { forced_from: from.0, forced_name: name.to_owned(), ..<_>::default() };
    about.encode_to_vec().into()
}

/// A member: all it decides, none of what it does.
#[derive(Debug)]
pub struct Member {
    order: Order,
    state: State,
    edge: Edge,
    queues: Queues,
    dead: bool,
    /// Dead, because it was removed or replaced.
    left: bool,
}

impl Member {
    /// Rebuilds a member from what its disk holds.
    ///
    /// # Errors
    /// The disk holds what cannot be: the member must not start.
    pub fn recover(config: MemberConfig, now: Nanos) -> Result<Self, MemberError> {
        let protocols = config.protocols.clone();
        Self::recover_with(config, now, move |config, now, recovered| {
            protocols.of(config.group).recover(config, now, recovered)
        })
    }

    /// The same with replicas made by `seat`, which must follow the same protocols.
    ///
    /// # Errors
    /// As [`Member::recover`].
    pub fn recover_with(
        config: MemberConfig,
        now: Nanos,
        seat: impl Fn(
            triune_consensus::Config,
            Nanos,
            triune_consensus::Recovered,
        ) -> Result<Box<dyn Replica>, RecoverError>
        + Send
        + 'static,
    ) -> Result<Self, MemberError> {
        let MemberConfig {
            cluster,
            node,
            name: _,
            boot,
            formed,
            peer_addr,
            client_urls,
            version,
            wall_ms,
            limits,
            protocols,
            groups,
            light,
        } = config;
        let [GroupRecovered { replica, recovered, store }] =
            <[GroupRecovered; 1]>::try_from(groups).map_err(|_| MemberError::Groups)?;
        let group = replica.group;
        if group != GroupId(0) {
            return Err(MemberError::Groups);
        }
        let (election_min, election_max) = (replica.election_min, replica.election_max);
        let me = Me {
            cluster: cluster.0,
            node,
            boot,
            election_min,
            election_max,
            groups: light.count,
            protocols: protocols.to_string(),
            formed: recovered.formed.clone().unwrap_or_default(),
        };
        let first = recovered.formed.clone().filter(|_| recovered.applied.is_none());
        let dormant = Dormant {
            config: replica.clone(),
            streams: light.streams,
            formed: recovered.formed.clone(),
            make: Box::new(seat),
        };
        let mut state = State::recover(me, group, limits.clone(), store, light.store, now)
            .map_err(|source| MemberError::State { group, source })?;
        if let Some(formed) = first {
            state.system.config = std::sync::Arc::new(formed);
        }
        let seat = (dormant.make)(replica, now, recovered).map_err(|source| MemberError::Replica { group, source })?;
        let edge = Edge::new(EdgeConfig {
            node,
            boot,
            first: system::first_records(cluster, &formed),
            groups: light.count,
            protocols: protocols.to_string(),
            announce: MemberUpdate { disk: node.0, version, peer_addr, client_urls },
            limits,
            election_min,
            election_max,
            seed: mix(boot ^ mix(node.0)),
        });
        let order = Order::new(node, seat, dormant, now, wall_ms, mix(boot));
        let mut queues = Queues::default();
        state.open_groups(&mut queues).map_err(|fatal| match fatal {
            Fatal::Groups { mine, cluster } => MemberError::Count { mine, cluster },
            Fatal::Protocols { mine, cluster } => MemberError::Protocols { mine, cluster },
            _ => MemberError::Groups,
        })?;
        Ok(Self { order, state, edge, queues, dead: false, left: false })
    }

    /// Puts an input into the inbox of the machine it concerns.
    pub fn push(&mut self, input: MachineInput<Request>, out: &mut Vec<MachineEffect<Output>>) {
        if self.dead {
            return self.push_to_the_dead(input, out);
        }
        let queues = &mut self.queues;
        match input {
            MachineInput::Frame { from, .. } if self.state.farewell(from).is_some() => self.bid_farewell(from, out),
            MachineInput::Frame { from, session, channel, frame } => {
                if channel != Channel::Forward || forward::kind_of(&frame) == 0 {
                    return queues.order.push_back(ToOrder::Frame { from, session, frame });
                }
                let Some((_, message)) = forward::decode(frame) else {
                    return tracing::warn!(?from, "a forwarded frame is no message");
                };
                let message = match message {
                    Forward::Propose(commands) => {
                        return queues.order.push_back(ToOrder::Propose { from: Some(from), commands });
                    }
                    Forward::Rejected { refused, .. } => EdgeFrame::Rejected { refused },
                    Forward::LeaseAsk { req, ask } => EdgeFrame::LeaseAsk { req, ask },
                    Forward::LeaseAnswer { req, answer } => EdgeFrame::LeaseAnswer { req, answer },
                    // It heard of no leader, and would have been told above if there is none for it any more.
                    Forward::Lonely => return,
                    // True for ever, whoever says it: a disk id never comes back.
                    Forward::Replaced => return self.state.leave(Fatal::Replaced),
                    Forward::Removed => return self.state.leave(Fatal::Removed),
                };
                queues.edge.push_back(ToEdge::Frame { from, message });
            }
            MachineInput::Link { peer, lane: Lane::Main, session, up } => {
                queues.order.push_back(ToOrder::Link { peer, session, up });
                queues.edge.push_back(ToEdge::Link { peer, up });
            }
            MachineInput::Link { .. } => {}
            MachineInput::Timeout => {
                queues.order.push_back(ToOrder::Timeout);
                // Every turn of a large write brings a timeout, and the inbox is not emptied meanwhile.
                if !matches!(queues.state.back(), Some(ToState::Timeout)) {
                    queues.state.push_back(ToState::Timeout);
                }
                queues.edge.push_back(ToEdge::Timeout);
            }
            MachineInput::Persisted { group, seq } => queues.order.push_back(ToOrder::Persisted { group, seq }),
            MachineInput::Fetched { group, req, entries } => {
                queues.order.push_back(ToOrder::Fetched { group, req, entries });
            }
            MachineInput::NoSpace => queues.state.push_back(ToState::LogSpace { full: true }),
            MachineInput::SpaceAgain => queues.state.push_back(ToState::LogSpace { full: false }),
            MachineInput::IoFailed => self.die(Fatal::Storage, out),
            MachineInput::Request(request) => self.push_request(request, out),
            // An input added later must be named here.
            _ => tracing::error!("an input this member does not know"),
        }
    }

    /// Tells a disk that is no member's any more so. Whenever it speaks: one telling may be lost.
    fn bid_farewell(&self, to: NodeId, out: &mut Vec<MachineEffect<Output>>) {
        let Some((word, addr)) = self.state.farewell(to) else { return };
        if let Some(addr) = addr {
            out.push(MachineEffect::Output(Output::Farewell { node: to, addr: addr.clone() }));
        }
        let frame = forward::encode(GroupId(0), &word);
        out.push(MachineEffect::Send { to, channel: Channel::Forward, frame });
    }

    /// A member that was removed, or replaced, still says so to who asks.
    fn push_to_the_dead(&self, input: MachineInput<Request>, out: &mut Vec<MachineEffect<Output>>) {
        let (MachineInput::Request(request), true) = (input, self.left) else { return };
        out.extend(match request {
            Request::Call { id, .. } => {
                let (header, result) = (self.state.header(), Err(Refusal::Stopped));
                Some(MachineEffect::Output(Output::Reply { id, header, result }))
            }
            Request::Watch { stream, event: WatchRequest::Open { .. } } => {
                Some(MachineEffect::Output(Output::WatchEnd { stream, refusal: Refusal::Stopped }))
            }
            Request::Drain => Some(MachineEffect::Output(Output::Drained)),
            _ => None,
        });
    }

    fn push_request(&mut self, request: Request, out: &mut Vec<MachineEffect<Output>>) {
        let queues = &mut self.queues;
        match request {
            Request::Call { id, within, needs_leader, call } => {
                queues.edge.push_back(ToEdge::Call { id, within, needs_leader, call });
            }
            Request::Cancel(id) => queues.edge.push_back(ToEdge::Cancel(id)),
            Request::Watch { stream, event } => queues.state.push_back(ToState::Watch { stream, event }),
            Request::Flushed { group: _, mark } => queues.state.push_back(ToState::Flushed(mark)),
            Request::FlushRefused { group: _, mark, batch } => {
                queues.state.push_back(ToState::FlushRefused { mark, batch });
            }
            Request::StoreFailed { group, corrupt } => {
                self.die(if corrupt { Fatal::Corrupt(group) } else { Fatal::Storage }, out);
            }
            Request::Snapshot { group, event, state } => {
                match (&event, state) {
                    (SnapshotEvent::Installed(mark), Some(state)) => {
                        queues.state.push_back(ToState::Installed { mark: mark.clone(), state });
                    }
                    (SnapshotEvent::Installed(_), None) => return self.die(Fatal::Storage, out),
                    (SnapshotEvent::Failed { .. }, _) => queues.state.push_back(ToState::SnapshotFailed),
                    _ => {}
                }
                queues.order.push_back(ToOrder::Snapshot { group, event });
            }
            Request::LightFlushed { turn } => queues.state.push_back(ToState::LightFlushed(turn)),
            Request::LightRefused { turn } => queues.state.push_back(ToState::LightRefused(turn)),
            Request::WallClock(ms) => queues.order.push_back(ToOrder::WallClock(ms)),
            Request::Drain => queues.edge.push_back(ToEdge::Drain),
        }
    }

    /// Lets one machine take the next message of its inbox. Whether there was one.
    pub fn run_part(&mut self, part: Part, now: Nanos, out: &mut Vec<MachineEffect<Output>>) -> bool {
        if self.dead {
            return false;
        }
        let queues = &mut self.queues;
        let ran = match part {
            Part::Order => queues.order.pop_front().map(|input| self.order.step(now, input, queues, out)).is_some(),
            Part::State if self.state.is_mid_entry() => false,
            Part::State => queues.state.pop_front().map(|input| self.state.step(now, input, queues, out)).is_some(),
            Part::Edge => queues.edge.pop_front().map(|input| self.edge.step(now, input, queues, out)).is_some(),
        };
        self.see_end(now, out);
        if let Some(fatal) = self.order.lost() {
            self.die(fatal, out);
        }
        ran
    }

    /// Lets one machine end its turn.
    pub fn idle_part(&mut self, part: Part, now: Nanos, out: &mut Vec<MachineEffect<Output>>) {
        if self.dead {
            return;
        }
        match part {
            Part::Order => self.order.idle(now, &mut self.queues, out),
            Part::State => self.state.idle(now, &mut self.queues, out),
            Part::Edge => self.edge.idle(now, &mut self.queues, out),
        }
        self.see_end(now, out);
    }

    /// The last position applied.
    pub fn position(&self) -> Position {
        self.state.position()
    }

    /// The digest of the state: equal at equal position on every member.
    pub fn digest(&self) -> u64 {
        self.state.digest()
    }

    /// Whether a large entry is half applied. The digest and the store belong to no position until it is done.
    pub const fn is_mid_entry(&self) -> bool {
        self.state.is_mid_entry()
    }

    /// The key-value store, for checks.
    pub const fn store(&self) -> &mvcc::Store {
        &self.state.store
    }

    /// The member table as applied here, by ordinal.
    pub fn members(&self) -> impl Iterator<Item = &system::MemberRecord> {
        self.state.system.members.values()
    }

    /// Position and digest of every group beside 0, for checks.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, Position, u64)> {
        self.state.light.states()
    }

    /// The views of all replicas, for checks.
    pub fn views(&self) -> impl Iterator<Item = (GroupId, View<()>)> {
        self.order.each_replica().map(|(group, _, seat)| (group, seat.view()))
    }

    /// How many groups sleep here, for checks.
    pub fn sleeping(&self) -> usize {
        self.order.sleeping()
    }

    /// The view of group 0's replica, for checks.
    pub fn view(&self) -> Option<View<()>> {
        self.order.view()
    }

    /// The configuration of group 0 as applied here, for checks: the member table goes with this one.
    pub fn configuration(&self) -> &Configuration {
        &self.state.system.config
    }

    /// Whether it said [`Output::Fatal`]: it does nothing more.
    pub const fn is_dead(&self) -> bool {
        self.dead
    }

    /// Runs all machines until none can take another message.
    fn run(&mut self, now: Nanos, out: &mut Vec<MachineEffect<Output>>) {
        while !self.dead && self.can_run() {
            for part in [Part::Order, Part::State, Part::Edge] {
                while self.run_part(part, now, out) {}
            }
        }
    }

    fn can_run(&self) -> bool {
        let Queues { order, state, edge } = &self.queues;
        !(order.is_empty() && edge.is_empty() && (state.is_empty() || self.state.is_mid_entry()))
    }

    /// Whether the state found that the member must end.
    fn see_end(&mut self, now: Nanos, out: &mut Vec<MachineEffect<Output>>) {
        self.dead |= self.state.is_dead();
        if let Some(fatal) = self.state.has_left() {
            self.leave(now, fatal, out);
        }
    }

    /// The cluster goes on without this member: who waits is told, with what was still found out.
    fn leave(&mut self, now: Nanos, fatal: Fatal, out: &mut Vec<MachineEffect<Output>>) {
        if std::mem::replace(&mut self.left, true) || self.dead {
            return;
        }
        while let Some(input) = self.queues.edge.pop_front() {
            self.edge.step(now, input, &mut self.queues, out);
        }
        self.edge.end(out);
        for input in std::mem::take(&mut self.queues.order) {
            if let ToOrder::Status { id, .. } = input {
                self.state.reply(id, Err(Refusal::Stopped), out);
            }
        }
        for input in std::mem::take(&mut self.queues.state) {
            self.state.end_input(input, out);
        }
        self.state.end_waiting(out);
        self.die(fatal, out);
    }

    fn die(&mut self, fatal: Fatal, out: &mut Vec<MachineEffect<Output>>) {
        if !std::mem::replace(&mut self.dead, true) {
            fatal.log();
            out.push(MachineEffect::Output(Output::Fatal(fatal)));
        }
    }
}

impl Machine for Member {
    type Request = Request;
    type Output = Output;

    fn step(&mut self, now: Nanos, input: MachineInput<Request>, out: &mut Vec<MachineEffect<Output>>) {
        self.push(input, out);
        self.run(now, out);
    }

    fn idle(&mut self, now: Nanos, out: &mut Vec<MachineEffect<Output>>) {
        for part in Part::ALL {
            self.idle_part(part, now, out);
            self.run(now, out);
        }
        if self.edge.wants_turn() {
            for part in Part::ALL {
                self.idle_part(part, now, out);
                self.run(now, out);
            }
        }
    }

    fn has_backlog(&self) -> bool {
        !self.dead && self.state.has_backlog()
    }

    fn next_deadline(&self) -> Option<Nanos> {
        if self.dead {
            return None;
        }
        [self.order.next_deadline(), self.state.next_deadline(), self.edge.next_deadline()].into_iter().flatten().min()
    }
}
