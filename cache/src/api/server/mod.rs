//! One member's Redis server as a pure state machine: bytes and events in, bytes and effects out.
//!
//! ```text
//! Server ─┬─ Clients ── Router ─┬─ Leader    a group that this member leads
//!         │              ▲      └─ Link     a group that another member leads
//!         └─ Transfers ──┘
//! ```
//!
//! | object | directory | state |
//! |---|---|---|
//! | `Clients` | `api/clients/` | connections, logins, subscriptions, and the commands that wait |
//! | `Router` | `leader/router/` | leaders, slots and links |
//! | `Leader` | `leader/local/` | one group's subscriptions and rounds of scripts, for one term |
//! | `Transfers` | `leader/transfer/` | registrations, handovers and slot migration |
//!
//! Calls follow the lines from left to right, never back. [`Server`] passes each event to the object that it concerns,
//! and carries the leaders' messages back to the clients.

mod activation;
mod forwarding;
mod input;
mod routing;

use std::collections::BTreeMap;

use triune_transport::Nanos;

pub use self::input::Input;
use crate::api::clients::Clients;
pub use crate::api::clients::{ChangeKind, CommandSink, KeyKind, ServedBatch};
pub use crate::leader::local::Effect;
use crate::leader::local::Leader;
use crate::leader::router::{GroupState, Router};
use crate::leader::transfer::Transfers;
pub(crate) use crate::messages::Departure;
pub use crate::messages::{
    Capacities, Client, Clock, CommitRequest, ConnectionId, Counters, DurableRequest, DurableResult, Flow, Lease,
    Leases, Member, ProcessUsage, Reading, Settings, TxnCall, UserRequest, UserResult,
};
#[cfg(feature = "testing")]
pub use crate::messages::{ClientKind, MemoryUsage, Tuning, TxnResult};
use crate::messages::{FIRST_GROUP, TICK};
use crate::model::partition::Routing;
pub use crate::scripting::{Round, ScriptHost, ServerCommand};
use crate::{EventClasses, Splices};

/// All Redis connections of one member and, while the member leads, a group's subscriptions and scripts.
///
/// The shell exchanges bytes with [`receive`](Self::receive) and [`take_output`](Self::take_output), and all other
/// events with [`step`](Self::step). Whenever [`has_effects`](Self::has_effects) is true, it calls
/// [`take_effects`](Self::take_effects) and reads [`next_deadline`](Self::next_deadline) again.
#[derive(Debug)]
pub struct Server {
    clients: Clients,
    transfers: Transfers,
    /// The calls of [`Self::call`] without a result, each with its deadline.
    txn_calls: BTreeMap<u64, Nanos>,
    next_tick: Nanos,
}

impl Server {
    /// Creates a server that knows no leader yet. It needs no login until [`Input::Users`] says so.
    pub fn new(settings: Settings, clock: &dyn Clock) -> Self {
        let time = clock.read();
        let next_tick = time.now;
        Self {
            clients: Clients::new(Router::new(settings, time)),
            transfers: Transfers::default(),
            txn_calls: BTreeMap::new(),
            next_tick,
        }
    }

    /// Reports all further commands to `sink`.
    pub fn set_command_sink(&mut self, sink: Box<dyn CommandSink>) {
        self.clients.set_command_sink(sink);
    }

    /// Adds a connection. It exists until [`Input::Closed`].
    pub fn connect(&mut self, client: Client) -> ConnectionId {
        self.clients.connect(client)
    }

    /// Runs the commands that `bytes` complete. Call [`take_output`](Self::take_output) afterwards.
    pub fn receive(&mut self, clock: &dyn Clock, id: ConnectionId, bytes: &[u8]) {
        self.clients.router.time = clock.read();
        self.clients.receive(clock, id, bytes);
        self.run_until_idle(clock);
    }

    /// Moves the connection's output into `buffer` if that is empty, and returns what to do next.
    ///
    /// The buffer counts against `maxmemory` until the next call, or until [`output_sent`](Self::output_sent).
    #[cfg(feature = "testing")]
    pub fn take_output(&mut self, id: ConnectionId, buffer: &mut Vec<u8>) -> Flow {
        let mut splices = Splices::default();
        let flow = self.take_spliced_output(id, buffer, &mut splices);
        *buffer = splices.flatten(std::mem::take(buffer));
        flow
    }

    /// Like [`take_output`](Self::take_output), but leaves large strings in `splices` instead of copying them.
    pub fn take_spliced_output(&mut self, id: ConnectionId, buffer: &mut Vec<u8>, splices: &mut Splices) -> Flow {
        self.clients.take_output(id, buffer, splices)
    }

    /// Reports that the shell has written and freed the buffer from [`take_output`](Self::take_output).
    pub fn output_sent(&mut self, id: ConnectionId) {
        self.clients.output_sent(id);
    }

    /// Handles one event.
    pub fn step(&mut self, clock: &dyn Clock, input: Input) {
        self.clients.router.time = clock.read();
        if let Some(group) = input.group() {
            self.add_group(group);
        }
        self.handle(input);
        self.transfers.advance(&mut self.clients.router);
        self.run_until_idle(clock);
    }

    /// Passes an event to the object that it concerns.
    fn handle(&mut self, input: Input) {
        let router = &mut self.clients.router;
        match input {
            Input::Leader(group, leader, epoch) => self.on_role(group, leader, epoch),
            Input::Gossip(group, leader, epoch) => self.on_gossip(group, leader, epoch),
            Input::Following(is_following) => {
                router.by_group[FIRST_GROUP].is_log_interrupted = !is_following;
                self.clients.check_following();
            }
            Input::Begin(group, epoch) => {
                let GroupState { leader, epoch: current, has_begun, .. } = &mut router.by_group[group];
                if epoch == *current {
                    *has_begun = *leader == Some(router.settings.node);
                    router.with_leader(group, Leader::begin);
                    // The replica may not have existed when the settings arrived.
                    self.clients.configure_store(group);
                }
            }
            Input::Ownership(group, ownership) => self.set_ownership(group, *ownership),
            Input::HandOver(group, epoch, candidates) => {
                self.transfers.begin_handover(router, group, epoch, candidates)
            }
            Input::Stopping => self.transfers.begin_stop(),
            Input::Members(members) => router.members = members,
            Input::Responsive(peers) => router.responsive = peers,
            Input::Frame(from, frame) => self.on_frame(from, frame),
            Input::PeerDown(node) => {
                for group in router.groups() {
                    self.on_peer_down(group, node);
                }
            }
            Input::Prepare(id, txn) => {
                router.with_leader(id.group(), |local_leader, time| local_leader.prepare(time, id, txn))
            }
            Input::Proposed(id) => router.with_leader(id.group(), |local_leader, _| local_leader.on_proposed(id)),
            Input::Published(group, publications) => self.on_published(group, publications),
            Input::Abandon(id) => router.with_leader(id.group(), |local_leader, _| local_leader.abandon(id)),
            Input::DurableReleased(group) => self.on_released(group),
            #[cfg(feature = "testing")]
            Input::Durable(call, result) => self.on_durable_result(call, result),
            Input::TimedDurable(call, result, stages) => {
                self.clients.add_stages(call, stages);
                self.on_durable_result(call, result);
            }
            Input::DurableReady(group, keys) => self.on_durable_ready(group, keys),
            Input::DurableUses(group, uses) => router.report_uses(group, uses),
            Input::DurableInstalled => self.clients.on_durable_installed(),
            Input::DurableChanges(group, keys) => self.on_durable_changes(group, keys),
            Input::ChangeCount(group, count) => {
                router.with_leader(group, |local_leader, _| local_leader.set_change_count(count))
            }
            Input::Scripts(round) => self.on_round(*round),
            Input::Users(users) => self.clients.set_users(users),
            Input::User(call, result) => self.clients.on_user_result(call, result),
            Input::HalfClosed(id) => self.clients.on_end_of_input(id),
            Input::Closed(id) => self.clients.disconnect(id),
            Input::Wake => self.on_wake(),
        }
    }

    /// Returns whether [`take_effects`](Self::take_effects) is due.
    pub fn has_effects(&self) -> bool {
        self.clients.router.needs_flush || !self.clients.router.effects.is_empty()
    }

    /// Appends the pending effects to `out`. Messages for the same member share a frame, and commands share a
    /// request, so call it once for many steps.
    pub fn take_effects(&mut self, out: &mut Vec<Effect>) {
        self.clients.send_shared();
        let router = &mut self.clients.router;
        router.needs_flush = false;
        for group in router.groups() {
            router.flush_links(group);
        }
        out.append(&mut router.effects);
    }

    /// Returns when to step with [`Input::Wake`].
    pub fn next_deadline(&self) -> Nanos {
        // `take_effects` has ended a request, whose result the next step delivers.
        if !self.clients.router.results.is_empty() {
            return Nanos::ZERO;
        }
        let leader = self.clients.router.local_leaders().map(Leader::next_deadline).min().unwrap_or(Nanos::MAX);
        self.next_tick.min(leader).min(self.clients.next_deadline())
    }

    /// Returns the connections that wait for this [`Effect::Durable`], [`Effect::Commit`] or [`Effect::User`].
    ///
    /// Once one of them has closed, a write must not be proposed again. With several, no [`Effect::Cancel`] says so.
    pub fn callers_of(&self, call: u64) -> impl Iterator<Item = ConnectionId> {
        self.clients.callers_of(call)
    }

    /// Runs a command for [`ScriptHost::run_on_server`]. The round has checked the user's permissions.
    pub fn run_script_command(&mut self, command: ServerCommand) -> Vec<u8> {
        self.clients.run_script_command(command)
    }

    /// Whether a client needs [`Input::DurableChanges`]. While this is false, the shell may drop them.
    pub fn wants_durable_changes(&self) -> bool {
        let router = &self.clients.router;
        let mut of_data_groups =
            router.led_groups().skip(1).filter_map(|group| router.by_group[group].local_leader.as_ref());
        self.clients.has_trackers()
            || router.settings.keyspace_events != EventClasses::default()
            || of_data_groups.any(Leader::has_tracking_members)
    }

    /// Returns what this member knows about the slots.
    pub const fn routing(&self) -> &Routing {
        &self.clients.router.routing
    }

    /// Returns the totals since the start.
    pub fn counters(&self) -> Counters {
        self.clients.counters()
    }

    /// Returns the eviction policy, which `CONFIG SET` can change.
    pub(crate) const fn policy(&self) -> crate::Policy {
        self.clients.router.settings.policy
    }

    /// Returns `maxmemory`, if `CONFIG SET` has set that. Otherwise it can differ between members.
    pub(crate) fn assigned_maxmemory(&self) -> Option<u64> {
        self.clients.has_assigned_maxmemory().then(|| self.maxmemory())
    }

    /// Returns the memory of the buffers.
    #[inline]
    #[cfg(feature = "testing")]
    pub fn memory_usage(&self) -> MemoryUsage {
        self.clients.memory_usage()
    }

    /// Returns the current `maxmemory`, or 0 for no limit.
    pub(crate) fn maxmemory(&self) -> u64 {
        self.clients.router.settings.maxmemory
    }

    /// Checks the memory accounting, calls, waiters and ownership against each other. It is meant for tests,
    /// after [`step`](Self::step) or [`receive`](Self::receive). O(connections).
    ///
    /// # Panics
    /// If an invariant is broken, which is a bug in this crate.
    #[cfg(feature = "testing")]
    pub fn check_invariants(&self) {
        self.clients.check_invariants();
        self.clients.router.check_invariants();
        self.transfers.check_invariants(&self.clients.router);
    }

    /// Times out expired waits, and does the periodic work if a tick has passed.
    fn on_wake(&mut self) {
        let now = self.clients.router.time.now;
        self.clients.router.for_each_leader(Leader::wake);
        self.clients.wake();
        self.watch_rounds();

        if now >= self.next_tick {
            self.next_tick = now.after(TICK);
            let is_listening = self.clients.is_listening();
            let router = &mut self.clients.router;
            router.for_each_leader(|leader, _| leader.allow_lease_request());
            for group in router.groups() {
                router.tick_links(group, is_listening);
            }
            self.tick_forwarding();
            self.retire_unused_groups();
            self.transfers.repair_layouts(&mut self.clients.router);
            self.clients.tick();
        }

        self.clients.close_unused();
    }

    /// Runs the leaders and the connections alternately until neither can make progress.
    fn run_until_idle(&mut self, clock: &dyn Clock) {
        loop {
            self.run_leaders(clock);
            if self.clients.limit_memory() {
                // A connection that was closed may have had subscriptions or a job.
                self.run_leaders(clock);
            }
            self.follow_layout();
            let had_results = self.deliver_results();
            if !self.clients.resume(clock) && !had_results {
                return;
            }
        }
    }

    /// Runs this member's leaders, and delivers their messages until they have no more.
    fn run_leaders(&mut self, clock: &dyn Clock) {
        for group in self.clients.router.led_groups() {
            while let Some(leader) = &mut self.clients.router.by_group[group].local_leader {
                let messages = leader.run(clock, &mut self.clients.router.effects);
                if messages.is_empty() {
                    break;
                }
                // The leader defers the jobs of a member with many undelivered replies. This member's replies are
                // delivered right here, so its backlog is 0, and its deferred jobs run in the next pass of this loop.
                leader.set_backlog(self.clients.router.settings.node, 0);
                for (node, message) in messages {
                    self.send_to_clients(group, node, message);
                }
                self.clients.limit_memory();
            }
            self.confirm_term(group);
        }

        if self.clients.has_trackers() {
            self.clients.deliver_invalidations();
        }
        if self.clients.router.needs_flush {
            self.clients.router.measure_links();
        }
    }
}

/// What only the service needs.
impl Server {
    /// Returns what to do next while the last buffer from [`take_output`](Self::take_output) is still being written.
    pub(crate) fn flow_while_sending(&self, id: ConnectionId) -> Flow {
        self.clients.flow_while_sending(id)
    }

    /// Whether the client has logged in, or needs no login.
    pub(crate) fn has_login(&self, id: ConnectionId) -> bool {
        self.clients.has_login(id)
    }

    /// Sets the number of clients that the shell has rejected since the start, for `INFO`.
    pub(crate) fn set_rejected_connections(&mut self, total: u64) {
        self.clients.rejected_connections = total;
    }

    /// Returns how much of [`Settings::capacities`] is in use.
    pub(crate) fn capacities_used(&self) -> Capacities {
        self.clients.capacities_used()
    }

    /// Returns what a stopping member still has to wait for.
    pub(crate) fn departure(&self) -> Departure {
        self.transfers.departure(&self.clients.router)
    }
}
