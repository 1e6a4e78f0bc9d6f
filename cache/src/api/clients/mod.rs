//! The Redis protocol: one member's connections, and their commands in flight.
//!
//! ```text
//!                    ┌─ connection and server commands: run here (`commands/`)
//! client ─ dispatch ─┼─ commands on keys ─ `group_commit` ─┬─ Effect::Durable ─▶ the log
//!                    │                                     └─ link ─▶ the leader of a data group
//!                    ├─ scripts and `PUBLISH` ─ job ─▶ the group's leader, here or over a link
//!                    └─ other stores or several groups ─ Effect::Commit ─▶ the application
//! ```
//!
//! A connection's state stays at the member that accepted it. The leader sees only self-contained jobs, so a change of
//! leader loses nothing of a connection.
//!
//! A command that cannot complete immediately makes a call to a leader, the log or the user table, and waits for it.
//! `Server` drives [`Clients`]. Read `progress`, `dispatch` and `calls` first.

mod access;
mod activity;
mod batch_limit;
mod blocked;
mod calls;
mod commands;
mod connection;
mod dispatch;
mod durable;
pub(super) mod group_commit;
mod login;
mod memory;
mod parameters;
mod progress;
mod pubsub;
mod reordering;
mod route;
mod scripts;
mod tracking;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use triune_transport::{GroupId, Nanos};

use self::activity::Activity;
pub use self::activity::{ChangeKind, CommandSink, KeyKind, ServedBatch};
use self::commands::{AclLog, ConfigOverrides, Pause, ServerStats};
use self::connection::Connection;
use self::group_commit::GroupCommit;
use self::login::Login;
use self::pubsub::NewGroup;
use self::scripts::KnownScripts;
use self::tracking::Tracking;
use crate::Splices;
use crate::leader::local::Effect;
use crate::leader::router::Router;
use crate::messages::{
    Boundary, Capacities, Client, Clock, ConfigUpdate, ConnectionId, Counters, FIRST_GROUP, Flow, Mode, Status,
    ToClients, ToLeader, Topic,
};
use crate::model::acl::Users;
use crate::model::waiters::Waiters;

/// All connections of one member.
#[derive(Debug)]
pub(crate) struct Clients {
    /// Routes jobs to the leaders. It is a field here, so that a command reaches a local leader with a plain call.
    pub(crate) router: Router,
    pub(crate) counters: Counters,
    pub(crate) rejected_connections: u64,

    /// An entry is `None` while [`Self::with_connection`] has borrowed it.
    connections: BTreeMap<ConnectionId, Option<Box<Connection>>>,
    /// The bytes in the buffers of all connections, for [`MemoryUsage::clients`](crate::api::server::MemoryUsage::clients).
    client_bytes: u64,
    /// The connections whose call has ended. [`Self::resume`] dispatches them.
    runnable: VecDeque<ConnectionId>,
    /// The connection that waits for each call, by the call's number.
    calls: BTreeMap<u64, ConnectionId>,
    /// Joins the durable requests of different connections.
    group_commit: GroupCommit,
    /// The blocking commands, by the keys that they wait for.
    durable_waiters: Waiters<ConnectionId>,
    /// Set during `CLIENT PAUSE`.
    pause: Option<Pause>,

    subscribers: BTreeMap<Topic, BTreeSet<ConnectionId>>,
    /// For each group that is between two leaders, the last boundary of the one whose publications have all arrived.
    ended_leaders: BTreeMap<GroupId, Boundary>,
    /// Whether subscribers may have stayed connected through a change of leader.
    has_carried_subscribers: bool,
    /// The groups that have become active while this member had subscribers, until their leader's first boundary.
    new_groups: BTreeMap<GroupId, NewGroup>,
    /// The groups that have lost all slots while this member had subscribers, each with the call of an empty read. Its reply
    /// follows the group's last publication.
    draining_groups: BTreeMap<GroupId, u64>,
    /// The data groups that this member did not follow at the last check.
    lost_groups: Vec<GroupId>,
    /// Whether the invalidations of all groups reached this member at the last check.
    had_contact: bool,
    /// The last check without tracking clients. Until then a leader may have been silent because it was not probed.
    untracked_at: Nanos,
    /// The last leader's address, for `+switch-master`.
    announced_master: Option<String>,
    tracking: Tracking,
    scripts: KnownScripts,

    users: Users,
    /// When to check for unauthenticated connections.
    next_idle_check: Nanos,
    acl_log: AclLog,
    /// The values of `CONFIG SET`.
    config_overrides: ConfigOverrides,
    activity: Activity,
    stats: ServerStats,
}

impl Clients {
    pub(crate) fn new(router: Router) -> Self {
        let now = router.time.now;
        Self {
            router,
            counters: Counters::default(),
            rejected_connections: 0,
            connections: BTreeMap::new(),
            client_bytes: 0,
            runnable: VecDeque::new(),
            calls: BTreeMap::new(),
            group_commit: GroupCommit::default(),
            durable_waiters: Waiters::default(),
            pause: None,
            subscribers: BTreeMap::new(),
            ended_leaders: BTreeMap::new(),
            has_carried_subscribers: false,
            new_groups: BTreeMap::new(),
            draining_groups: BTreeMap::new(),
            lost_groups: Vec::new(),
            had_contact: true,
            untracked_at: now,
            announced_master: None,
            tracking: Tracking::default(),
            scripts: KnownScripts::default(),
            users: Users::default().with_default(),
            next_idle_check: now,
            acl_log: AclLog::default(),
            config_overrides: ConfigOverrides::default(),
            activity: Activity::default(),
            stats: ServerStats::new(now),
        }
    }

    pub(crate) fn counters(&self) -> Counters {
        Counters { command_micros: self.activity.statistics.micros(), ..self.counters }
    }

    pub(crate) fn connect(&mut self, client: Client) -> ConnectionId {
        self.counters.connections += 1;
        let id = ConnectionId(self.router.client_id_base() + self.counters.connections);
        let login = Login::initial(&self.users, &client);
        let db = if client.mode == Mode::Cluster { self.router.cluster_database() } else { 0 };
        self.connections.insert(id, Some(Box::new(Connection::new(id, client, login, db, self.router.time.now))));
        id
    }

    /// Adds `bytes` to the connection's input, and runs the commands that are complete.
    pub(crate) fn receive(&mut self, clock: &dyn Clock, id: ConnectionId, bytes: &[u8]) {
        self.counters.input_bytes += bytes.len() as u64;
        self.with_connection(id, |clients, conn| {
            // A client without a login may send only a little. That limit does not apply while its `AUTH` is being
            // checked, because a pipeline may follow. Reading pauses then instead.
            let is_anonymous = !conn.is_logged_in() && conn.progress.is_ready() && !conn.client.kind.is_embedded();
            let bytes_max = if is_anonymous { ANONYMOUS_BYTES_MAX } else { INPUT_BYTES_MAX };
            let queued_bytes = conn.multi.as_ref().map_or(0, |multi| multi.bytes);
            if conn.input.len() + queued_bytes > bytes_max {
                clients.counters.overflows += 1;
                clients.close(conn, Flow::Abort);
            } else if conn.is_open() {
                let now = clients.router.time.now;
                if conn.input.is_empty() {
                    conn.check_token_expiry(now, now.since(conn.active_at));
                }
                conn.active_at = now;
                conn.input.extend_from_slice(bytes);
                conn.received_bytes += bytes.len() as u64;
                conn.input_capacity = conn.input_capacity.max(conn.input.capacity());
                clients.dispatch(clock, conn);
            }
        });
    }

    /// Moves the connection's output into `buffer` if that is empty, and returns what the shell must do next.
    pub(crate) fn take_output(&mut self, id: ConnectionId, buffer: &mut Vec<u8>, splices: &mut Splices) -> Flow {
        let Some(Some(conn)) = self.connections.get_mut(&id) else { return Flow::Abort };
        let open = conn.input_flow();
        // Either the shell is still writing the last buffer, or a reply such as that of `SUBSCRIBE` must wait for the
        // leaders. An aborted connection waits for neither.
        let must_keep_output = !buffer.is_empty() || conn.pending.withholds_output;
        if conn.flow != Flow::Abort && must_keep_output {
            return open;
        }

        *buffer = mem::take(&mut conn.output);
        *splices = mem::take(&mut conn.splices);
        self.counters.output_bytes += (buffer.len() + splices.bytes()) as u64;
        conn.unsent_bytes = if conn.flow == Flow::Abort { 0 } else { buffer.capacity() + splices.bytes() };
        conn.recount(&mut self.client_bytes);
        if conn.flow == Flow::Open { open } else { conn.flow }
    }

    pub(crate) fn flow_while_sending(&self, id: ConnectionId) -> Flow {
        match self.connections.get(&id) {
            Some(Some(conn)) if conn.flow != Flow::Abort => conn.input_flow(),
            _ => Flow::Abort,
        }
    }

    pub(crate) fn output_sent(&mut self, id: ConnectionId) {
        if let Some(Some(conn)) = self.connections.get_mut(&id) {
            conn.unsent_bytes = 0;
            conn.recount(&mut self.client_bytes);
        }
    }

    pub(crate) fn has_login(&self, id: ConnectionId) -> bool {
        matches!(self.connections.get(&id), Some(Some(conn)) if conn.login.is_some())
    }

    pub(crate) fn disconnect(&mut self, id: ConnectionId) {
        self.with_connection(id, |clients, conn| clients.close(conn, Flow::Abort));
        if let Some(Some(conn)) = self.connections.remove(&id) {
            self.client_bytes -= conn.counted_bytes;
        }
    }

    /// Dispatches the connections whose calls have ended. Returns whether there were any.
    #[inline]
    pub(crate) fn resume(&mut self, clock: &dyn Clock) -> bool {
        let has_work = !self.runnable.is_empty();
        while let Some(id) = self.runnable.pop_front() {
            self.with_connection(id, |clients, conn| clients.dispatch(clock, conn));
            self.router.effects.push(Effect::Wake(id));
            self.limit_memory();
        }
        has_work
    }

    /// Handles a message from the group's leader, whether that is local or not.
    pub(crate) fn on_message(&mut self, group: GroupId, message: ToClients) {
        if let ToClients::Reply(reply) = &message {
            // A reply can show that slots have left the group before this member's replica does.
            self.router.infer_release(reply.layout_version);
        }
        match message {
            ToClients::Reply(reply) if self.draining_groups.get(&group) == Some(&reply.call) => {
                if reply.status() != Status::NotRun {
                    self.draining_groups.remove(&group);
                }
            }
            ToClients::Reply(reply) => self.with_caller(reply.call, |clients, conn| {
                if conn.pending.group == group {
                    clients.complete_call(conn, reply);
                }
            }),
            ToClients::Scripts(notification) => self.on_script_notification(group, notification),
            ToClients::Publication(publication) => self.deliver(group, &publication),
            ToClients::Boundary(boundary) => self.on_boundary(group, boundary),
            ToClients::ConfigUpdate(config_update) => self.on_config_update(config_update),
            ToClients::Changes(changes) => self.tracking.on_changes(changes),
            ToClients::ClientList(query) => {
                let answer = self.serve_client_list(&query);
                self.router.send_to_leader(group, ToLeader::ClientList(answer));
            }
            // The server handles these. Only a malformed one gets here.
            ToClients::Response(_)
            | ToClients::Ready(_)
            | ToClients::Released(())
            | ToClients::Layout(_)
            | ToClients::HandOver(()) => {}
        }
    }

    pub(crate) fn on_config_update(&mut self, config_update: ConfigUpdate) {
        self.config_overrides.adopt(&mut self.router, config_update);
    }

    /// Sends all values of `CONFIG SET` over all links. Call it when a link has opened.
    pub(crate) fn gossip_config(&mut self) {
        self.config_overrides.gossip_all(&mut self.router);
    }

    pub(crate) fn configure_store(&mut self, group: GroupId) {
        self.config_overrides.configure_store(&mut self.router, group);
    }

    pub(crate) fn has_assigned_maxmemory(&self) -> bool {
        self.config_overrides.has_maxmemory()
    }

    /// Registers this member's subscriptions and trackers with a new leader, or over a new link.
    pub(crate) fn register_with_leader(&mut self, group: GroupId) {
        self.register_subscriptions(group);
        // A data group's leader reports the changed and the ready keys, so some reports may have been lost with the previous
        // link. Those of group 0 come from this member's replica.
        if group != FIRST_GROUP {
            self.register_trackers(group);
            self.on_durable_ready(None);
        }
    }

    /// Makes blocked commands follow their slots to the new group, and tracking clients drop their caches. That group may
    /// have changed a key before it knew of this member's trackers.
    pub(crate) fn on_slots_moved(&mut self) {
        self.on_durable_ready(None);
        self.tracking.invalidate_everything();
    }

    /// Drops what belongs to a group that has become inactive.
    pub(crate) fn forget_group(&mut self, group: GroupId) {
        self.ended_leaders.remove(&group);
        self.new_groups.remove(&group);
        self.lost_groups.retain(|lost| *lost != group);
    }

    pub(crate) fn has_durable_waiters(&self) -> bool {
        !self.durable_waiters.is_empty()
    }

    /// Whether a client waits for anything that a leader sends.
    pub(crate) fn is_listening(&self) -> bool {
        !self.calls.is_empty() || !self.subscribers.is_empty() || self.has_trackers() || self.router.has_outstanding()
    }

    pub(crate) fn next_deadline(&self) -> Nanos {
        self.durable_waiters.next_deadline().min(self.group_commit.next_deadline())
    }

    /// Sends the shared durable requests that are due.
    pub(crate) fn send_shared(&mut self) {
        self.group_commit.send_due(&mut self.router);
    }

    /// Times out expired waits.
    pub(crate) fn wake(&mut self) {
        self.send_shared();
        self.expire_durable_waiters();
        if self.pause.is_some_and(|pause| pause.until <= self.router.time.now) {
            self.end_pause();
        }
        self.scripts.expire_busy_scripts(self.router.time.now);
    }

    /// Does the periodic work: trackers, stats, and the time limits of calls.
    pub(crate) fn tick(&mut self) {
        self.stats.sample(self.router.time.now, self.counters.commands, self.memory_usage().total());
        self.check_following();
        self.tick_trackers();
        self.announce_master();
        self.for_each_call(Self::check_deadline);
    }

    /// Closes subscriptions and invalidates client-side caches while this member does not follow group 0. For a data group, it
    /// does so once when the group is lost and once when it is back, so that the other groups stay usable in between.
    ///
    /// [`Self::check_deadline`] cancels the blocking commands. The caches are also invalidated if a leader is briefly
    /// unresponsive.
    pub(crate) fn check_following(&mut self) {
        let is_lost = |group: &GroupId| *group != FIRST_GROUP && !self.router.is_following(*group);
        let lost_groups = Vec::from_iter(self.router.groups().filter(is_lost));
        if lost_groups != self.lost_groups {
            self.lost_groups = lost_groups;
            self.tracking.invalidate_everything();
            self.on_publication_gap();
        }

        let is_following = self.router.is_following(FIRST_GROUP);
        let now = self.router.time.now;
        if !self.has_trackers() {
            self.untracked_at = now;
        }
        let is_silent = now.since(self.untracked_at) >= TRACKING_SILENCE_MAX
            && self.followed_groups().any(|group| self.router.leader_silence(group) >= TRACKING_SILENCE_MAX);
        let has_contact = is_following && !is_silent;
        // Clients also drop their caches at the end. Meanwhile they may have cached values that they read through other
        // members, and this member has missed the changes of those.
        if has_contact != self.had_contact {
            self.had_contact = has_contact;
            self.tracking.invalidate_everything();
        }
        if !is_following {
            self.close_subscribers(|_| true);
        }
    }

    /// Iterates over group 0 and the data groups that are not lost.
    fn followed_groups(&self) -> impl Iterator<Item = GroupId> {
        self.router.groups().filter(|group| !self.lost_groups.contains(group))
    }

    pub(crate) fn capacities_used(&self) -> Capacities {
        Capacities {
            script_bytes: self.scripts.sources.bytes(),
            tracking_bytes: self.tracking.table_bytes(),
            reply_bytes: 0,
        }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self) {
        use self::connection::Subscriptions;
        use self::progress::Progress;
        use crate::messages::Kind;

        assert!(self.runnable.is_empty(), "a connection could run, but nothing will dispatch it");

        let mut bytes = 0;
        let mut calls = BTreeMap::new();
        let mut subscribers = BTreeMap::<_, BTreeSet<_>>::new();
        for (id, conn) in &self.connections {
            let conn = conn.as_deref().expect("no connection is borrowed between steps");
            assert_eq!(conn.counted_bytes, conn.buffered_bytes() as u64, "the buffers of {id:?} are miscounted");
            bytes += conn.counted_bytes;
            if let Some(call) = conn.progress.call() {
                calls.insert(call, *id);
            }
            if let Progress::AwaitsElement(_) = conn.progress {
                assert!(self.durable_waiters.contains(*id), "{id:?} waits for an element, but is in no queue");
                assert!(!conn.pending.is_signalled(), "{id:?} sleeps although it was signalled");
            }
            let Subscriptions { channels, patterns, shard_channels, .. } = &conn.subscriptions;
            for (kind, names) in [(Kind::Channel, channels), (Kind::Pattern, patterns), (Kind::Shard, shard_channels)] {
                for name in names {
                    subscribers.entry((kind, name.clone())).or_default().insert(*id);
                }
            }
        }
        assert_eq!(self.client_bytes, bytes, "the memory of the connections is miscounted");
        assert_eq!(self.calls, calls, "the table of calls differs from the connections");
        assert_eq!(self.subscribers, subscribers, "the table of subscribers differs from the connections");

        let connection = |id| self.connections.get(&id)?.as_deref();
        self.durable_waiters.check_invariants();
        for id in self.durable_waiters.all() {
            assert!(
                connection(id).is_some_and(|conn| conn.pending.is_blocking()),
                "{id:?} blocks a queue that it has left"
            );
        }
        self.tracking.check_invariants(|id| connection(id)?.tracker);
    }

    /// Stops all work for the connection.
    fn close(&mut self, conn: &mut Connection, flow: Flow) {
        self.activity.batches.abandon(conn, self.router.time.now);
        self.audit_unanswered(conn);
        self.abandon_call(conn);
        self.finish_command(conn);
        self.unsubscribe_all(conn);
        self.activity.monitors.remove(&conn.id);
        self.tracking.stop(conn);
        conn.flow = flow;
        self.router.effects.push(Effect::Wake(conn.id));
    }

    /// Takes a connection out of the table while `work` runs, so that `work` can change both. Does nothing if the
    /// connection is gone or already taken out.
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

/// The limit on unprocessed input: Redis' default `client-query-buffer-limit`. Commands queued by `MULTI` count too.
const INPUT_BYTES_MAX: usize = 1 << 30;
/// The unprocessed input of a client that has not logged in.
const ANONYMOUS_BYTES_MAX: usize = 192 << 10;

/// A subscriber with more unsent output is disconnected. This is Redis' default hard limit.
const SUBSCRIBER_BYTES_MAX: usize = 32 << 20;
/// How long a leader may be unresponsive before clients drop their caches.
const TRACKING_SILENCE_MAX: Nanos = Nanos::from_secs(3);
/// What Sentinel clients call the master's name.
const SENTINEL_SERVICE: &str = "triune";
