//! One member's Redis server as a pure state machine: bytes and events in, bytes and effects out.
//!
//! ```text
//!                    ┌─ connection and server commands: answered here
//! client ─ dispatch ─┼─ memory class ─┬─ this member is the owner: run in place
//!                    │                └─ job ─ link ─▶ the owner on another member
//!                    └─ durable class ── Effect::Durable ─▶ the log
//! ```
//!
//! A connection's state stays at the member that accepted it. The owner sees only self-contained jobs, so a change of
//! owner loses nothing but the values. Each group that holds slots has its own owner.
//! Read `dispatch`, `calls` and `owner` first.

#[path = "../api/access.rs"]
mod access;
#[path = "../api/activity/mod.rs"]
mod activity;
#[path = "../messages/embedder.rs"]
mod api;
#[path = "../api/calls.rs"]
mod calls;
#[path = "../api/commands/mod.rs"]
mod commands;
#[path = "../api/commands/config/mod.rs"]
mod config;
#[path = "../api/connection.rs"]
mod connection;
#[path = "../api/dispatch.rs"]
mod dispatch;
#[path = "../api/durable.rs"]
mod durable;
#[path = "../owner/fences.rs"]
mod fences;
#[path = "../owner/interests.rs"]
mod interests;
#[path = "../router/link.rs"]
mod link;
#[path = "../api/memory.rs"]
mod memory;
#[path = "../messages/wire.rs"]
mod message;
#[path = "../api/near.rs"]
mod near;
#[path = "../messages/pubsub.rs"]
mod notifications;
#[path = "../owner/mod.rs"]
mod owner;
#[path = "../api/prefetch.rs"]
mod prefetch;
mod routing;
#[path = "../owner/rounds/mod.rs"]
mod scripts;
#[path = "../router/mod.rs"]
mod shard;
#[path = "../messages/source.rs"]
mod source;
#[path = "../api/tracking/mod.rs"]
mod tracking;
mod transfer;
#[path = "../waiters.rs"]
mod waiters;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use triune_transport::Nanos;

use self::access::Login;
use self::activity::Activity;
pub use self::api::{
    Capacities, Client, Clock, ConnectionId, Counters, Departure, DurableRequest, DurableResult, Effect, Flow, Input,
    Lease, Member, Mode, ProcessUsage, Reading, Settings, TxnId, UserRequest, UserResult,
};
use self::commands::acl_log;
use self::commands::control::Pause;
use self::config::Assignments;
pub use self::config::Tuning;
use self::connection::Connection;
use self::interests::Topic;
pub use self::memory::MemoryUsage;
use self::message::Usage;
use self::near::Copies;
use self::owner::Owner;
pub use self::scripts::{Question, Round, ScriptHost};
use self::shard::{FIRST, Shards};
pub use self::source::{Load, SourceEvent, SourceValue};
use self::tracking::Tracking;
use self::transfer::Transfers;
use self::waiters::Waiters;
use crate::Stats;
use crate::acl::Users;
use crate::partition::SlotMap;

/// All Redis connections of one member and, while the member leads, the values of the memory class.
///
/// The embedder passes on bytes with [`receive`](Self::receive) and [`take_output`](Self::take_output), and all other
/// events with [`step`](Self::step). Whenever [`has_effects`](Self::has_effects) is true, it calls
/// [`take_effects`](Self::take_effects) and reads [`next_deadline`](Self::next_deadline) again.
#[derive(Debug)]
pub struct Server {
    settings: Settings,
    time: Reading,
    started: Nanos,
    next_tick: Nanos,
    /// When to look for connections without a login.
    next_sweep: Nanos,
    counters: Counters,
    /// The totals at the last `CONFIG RESETSTAT`. Metrics are never reset.
    reset_totals: [u64; 7],
    activity: Activity,
    assignments: Assignments,
    pause: Option<Pause>,
    effects: Vec<Effect>,
    /// A link has something to send, or a deadline has moved.
    needs_flush: bool,

    /// An entry is `None` while [`Self::with_connection`] has borrowed it.
    connections: BTreeMap<ConnectionId, Option<Box<Connection>>>,
    /// See [`MemoryUsage`].
    client_bytes: u64,
    link_bytes: u64,
    runnable: VecDeque<ConnectionId>,
    calls: BTreeMap<u64, ConnectionId>,
    /// The last number given to a call or a link.
    sequence: u64,
    subscribers: BTreeMap<Topic, BTreeSet<ConnectionId>>,
    /// The last tick at which no subscriber could miss a message.
    contact_at: Nanos,
    durable_waiters: Waiters<ConnectionId>,
    copies: Copies,
    tracking: Tracking,
    /// The last revision of the source that a writer at this member has waited for.
    sync_revision: u64,
    /// The last known figures, for `INFO`.
    memory_usage: Usage,
    durable_usage: Usage,
    scripts: scripts::KnownScripts,

    users: Users,
    /// For `ACL LOG`, newest first.
    refusals: VecDeque<acl_log::Entry>,

    members: Vec<Member>,
    /// The last owner's address, for `+switch-master`.
    announced_master: Option<String>,
    shards: Shards,
    /// The newest that this member knows. A group refuses keys that it does not hold.
    map: SlotMap,
    transfers: Transfers,
}

impl Server {
    /// Creates a server that knows no leader yet. It needs no login until [`Input::Users`] says so.
    pub fn new(settings: Settings, clock: &dyn Clock) -> Self {
        let time = clock.read();
        Self {
            shards: Shards::new(settings.groups),
            map: SlotMap::default(),
            transfers: Transfers::default(),
            settings,
            time,
            started: time.now,
            next_tick: time.now,
            next_sweep: time.now,
            counters: Counters::default(),
            reset_totals: [0; 7],
            activity: Activity::default(),
            assignments: Assignments::new(),
            pause: None,
            effects: Vec::new(),
            needs_flush: false,
            connections: BTreeMap::new(),
            client_bytes: 0,
            link_bytes: 0,
            runnable: VecDeque::new(),
            calls: BTreeMap::new(),
            sequence: 0,
            subscribers: BTreeMap::new(),
            contact_at: time.now,
            durable_waiters: Waiters::default(),
            copies: Copies::default(),
            tracking: Tracking::default(),
            sync_revision: 0,
            memory_usage: Usage::default(),
            durable_usage: Usage::default(),
            scripts: scripts::KnownScripts::default(),
            users: Users::default().with_default(),
            refusals: VecDeque::new(),
            members: Vec::new(),
            announced_master: None,
        }
    }

    /// Adds a connection. It exists until [`Input::Closed`].
    pub fn connect(&mut self, client: Client) -> ConnectionId {
        self.counters.connections += 1;
        let id = ConnectionId(self.counters.connections);
        let login = Login::initial(&self.users, &client);
        let db = if client.mode == Mode::Cluster { self.settings.cluster_database } else { 0 };
        self.connections.insert(id, Some(Box::new(Connection::new(id, client, login, db, self.time.now))));
        id
    }

    /// Runs the commands that `bytes` complete. Call [`take_output`](Self::take_output) afterwards.
    pub fn receive(&mut self, clock: &dyn Clock, id: ConnectionId, bytes: &[u8]) {
        self.time = clock.read();
        self.with_connection(id, |server, conn| {
            // A pipeline may follow `AUTH`. Reading pauses while the password is checked.
            let is_anonymous = conn.login.is_none() && conn.progress.call.is_none();
            let bytes_max = if is_anonymous { ANONYMOUS_BYTES_MAX } else { INPUT_BYTES_MAX };
            if conn.input.len() + conn.multi.as_ref().map_or(0, |multi| multi.bytes) > bytes_max {
                server.counters.overflows += 1;
                server.close(conn, Flow::Abort);
            } else if conn.is_open() {
                conn.active_at = server.time.now;
                conn.input.extend_from_slice(bytes);
                conn.input_capacity = conn.input_capacity.max(conn.input.capacity());
                server.dispatch(clock, conn);
            }
        });
        self.settle(clock);
    }

    /// Moves the connection's output into `buffer` if that is empty, and returns what to do next.
    ///
    /// The buffer counts against `maxmemory` until the next call, or until [`output_sent`](Self::output_sent).
    pub fn take_output(&mut self, id: ConnectionId, buffer: &mut Vec<u8>) -> Flow {
        let Some(Some(conn)) = self.connections.get_mut(&id) else { return Flow::Abort };
        let open = if conn.has_enough_input() { Flow::Pause } else { Flow::Open };
        if conn.flow != Flow::Abort && (!buffer.is_empty() || conn.progress.withholds_output) {
            return open;
        }
        *buffer = mem::take(&mut conn.output);
        conn.unsent_bytes = if conn.flow == Flow::Abort { 0 } else { buffer.capacity() };
        conn.recount(&mut self.client_bytes);
        if conn.flow == Flow::Open { open } else { conn.flow }
    }

    /// The embedder has written and freed the buffer from [`take_output`](Self::take_output).
    pub fn output_sent(&mut self, id: ConnectionId) {
        if let Some(Some(conn)) = self.connections.get_mut(&id) {
            conn.unsent_bytes = 0;
            conn.recount(&mut self.client_bytes);
        }
    }

    /// Whether the client has logged in, or needs no login.
    pub fn has_login(&self, id: ConnectionId) -> bool {
        matches!(self.connections.get(&id), Some(Some(conn)) if conn.login.is_some())
    }

    /// Handles one event.
    pub fn step(&mut self, clock: &dyn Clock, input: Input) {
        self.time = clock.read();
        match input {
            Input::Leader(group, ..) | Input::Begin(group, _) | Input::Ownership(group, _)
                if !self.shards.has(group) => {}
            Input::Leader(group, leader, epoch) => self.set_leader(group, leader, epoch),
            Input::Begin(group, epoch) if epoch == self.shards[group].epoch => self.with_owner(group, Owner::begin),
            Input::Begin(..) => {}
            Input::Ownership(group, ownership) => self.set_ownership(group, *ownership),
            Input::HandOver(group, epoch, candidates) => self.begin_handover(group, epoch, candidates),
            Input::Stopping => self.begin_stop(),
            Input::Members(members) => self.members = members,
            Input::Frame(from, frame) => self.on_frame(from, frame),
            Input::PeerDown(node) => self.groups().for_each(|group| self.on_peer_down(group, node)),
            Input::Prepare(id, txn) => self.with_owner(FIRST, |owner, time| owner.prepare(time, id, txn)),
            Input::Conclude(id, held) => self.with_owner(FIRST, |owner, time| owner.conclude(time, id, held)),
            Input::Durable(call, result) => self.on_durable_result(call, result),
            Input::DurableReady(keys) => self.on_durable_ready(keys),
            Input::DurableInstalled => self.on_durable_installed(),
            Input::DurableChanges(mut keys) => {
                self.on_durable_notices(mem::take(&mut keys.notices));
                self.tracking.on_durable_changes(keys);
            }
            Input::Source(event) => self.for_each_owner(|owner, time| owner.on_source(time, &event)),
            Input::Sync(revision) => self.sync(revision),
            Input::Scripts(round) => self.on_round(*round),
            Input::Users(users) => self.set_users(users),
            Input::User(call, result) => self.on_user_result(call, result),
            Input::EndOfInput(id) => self.with_connection(id, Self::on_end_of_input),
            Input::Closed(id) => {
                self.with_connection(id, |server, conn| server.close(conn, Flow::Abort));
                self.client_bytes -= self.connections.remove(&id).flatten().map_or(0, |conn| conn.counted_bytes);
            }
            Input::Wake => self.on_wake(),
        }
        self.advance_transfers();
        self.settle(clock);
    }

    /// Returns whether [`take_effects`](Self::take_effects) is due. Commands that run in place cause no effects.
    pub fn has_effects(&self) -> bool {
        self.needs_flush || !self.effects.is_empty()
    }

    /// Appends the pending effects to `out`. Messages for the same member share a frame, so call it once for many
    /// steps.
    pub fn take_effects(&mut self, out: &mut Vec<Effect>) {
        self.needs_flush = false;
        self.groups().for_each(|group| self.flush_links(group));
        out.append(&mut self.effects);
    }

    /// Returns when to step with [`Input::Wake`].
    pub fn next_deadline(&self) -> Nanos {
        let owner = self.shards.owners().map(Owner::next_deadline).min().unwrap_or(Nanos::MAX);
        self.next_tick.min(owner).min(self.transfers.next_deadline()).min(self.durable_waiters.next_deadline())
    }

    /// Returns the connection that waits for this [`Effect::Durable`] or [`Effect::User`], if one does.
    pub fn caller_of(&self, call: u64) -> Option<ConnectionId> {
        self.calls.get(&call).copied()
    }

    /// Returns the totals since the start.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns how much of [`Settings::capacities`] is in use.
    pub fn capacities_used(&self) -> Capacities {
        Capacities {
            script_bytes: self.scripts.sources.bytes(),
            tracking_bytes: self.tracking.table_bytes(),
            fill_bytes: self.shards.owners().map(Owner::fill_bytes).max().unwrap_or(0),
        }
    }

    /// Returns the figures of the memory class in the groups that this member leads, if any.
    pub fn stats(&self) -> Option<Stats> {
        self.shards.owners().map(Owner::stats).reduce(Stats::plus)
    }

    fn on_wake(&mut self) {
        self.for_each_owner(Owner::wake);
        self.wake_transfers();
        self.expire_durable_waiters();
        if self.pause.is_some_and(|pause| pause.until <= self.time.now) {
            self.end_pause();
        }
        self.watch_scripts();
        if self.time.now >= self.next_tick {
            self.next_tick = self.time.now.after(TICK);
            self.check_contact();
            self.for_each_owner(|owner, _| owner.allow_keep_awake());
            self.groups().for_each(|group| self.tick_links(group));
            self.copies.tick(self.time.now);
            self.tick_trackers();
            self.announce_master();
            self.for_each_call(Self::check_deadline);
        }
        if self.time.now >= self.next_sweep {
            self.next_sweep = self.time.now.after(Nanos::from_secs(1));
            self.close_anonymous();
        }
    }

    /// Lets the owner and the connections take turns until both have to wait.
    fn settle(&mut self, clock: &dyn Clock) {
        loop {
            self.run_owners(clock);
            if self.limit_memory() {
                // Evictions cause notifications and invalidations.
                self.run_owners(clock);
            }
            if self.runnable.is_empty() {
                return;
            }
            while let Some(id) = self.runnable.pop_front() {
                self.with_connection(id, |server, conn| server.dispatch(clock, conn));
                self.effects.push(Effect::Wake(id));
                self.limit_memory();
            }
        }
    }

    fn run_owners(&mut self, clock: &dyn Clock) {
        for group in self.groups() {
            while let Some(owner) = &mut self.shards[group].owner
                && let messages = owner.run(clock, &mut self.effects)
                && !messages.is_empty()
            {
                // This member takes its replies at once, so its jobs that have waited for that run in the next turn.
                owner.set_backlog(self.settings.node, 0);
                messages.into_iter().for_each(|(node, message)| self.send_to_clients(group, node, message));
                self.limit_memory();
            }
        }
        if self.has_trackers() {
            self.deliver_invalidations();
        }
        if self.needs_flush {
            self.measure_links();
        }
    }

    /// Stops all work for the connection.
    fn close(&mut self, conn: &mut Connection, flow: Flow) {
        self.abandon_call(conn);
        self.finish_command(conn);
        self.unsubscribe_all(conn);
        self.activity.monitors.remove(&conn.id);
        if let Some(tracker) = conn.tracker.take() {
            self.tracking.park(tracker, self.time.now);
        }
        conn.flow = flow;
        self.effects.push(Effect::Wake(conn.id));
    }

    fn with_connection(&mut self, id: ConnectionId, work: impl FnOnce(&mut Self, &mut Connection)) {
        let Some(mut conn) = self.connections.get_mut(&id).and_then(Option::take) else { return };
        work(self, &mut conn);
        conn.recount(&mut self.client_bytes);
        self.connections.insert(id, Some(conn));
    }

    /// All connections except the one that is running a command.
    fn other_connections(&self) -> impl Iterator<Item = &Connection> {
        self.connections.values().filter_map(Option::as_deref).filter(|conn| conn.is_open())
    }
}

/// The interval of housekeeping, as with Redis' default `hz`.
const TICK: Nanos = Nanos::from_millis(100);
/// Redis' default `client-query-buffer-limit`. Commands queued by `MULTI` count too.
const INPUT_BYTES_MAX: usize = 1 << 30;
/// The unprocessed input of a client that has not logged in.
const ANONYMOUS_BYTES_MAX: usize = 192 << 10;
/// A connection or a job runs no further command once it has produced this much unsent output.
const OUTPUT_PAUSE_BYTES: usize = 64 << 10;
