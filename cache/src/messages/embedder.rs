//! What a [`Server`](super::Server) takes from its embedder, and what it asks for in return.

use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos, NodeId};

use super::Round;
use super::source::{Load, SourceEvent};
use crate::Fills;
use crate::acl::{Password, Update, User, Users};
use crate::partition::{GROUPS_MAX, Ownership, Step, StepResult};
use crate::script::Sources;
use crate::txn::Txn;
use crate::{Batch, Bindings, ChangedKeys, Classes, Policy, Replies, Stats};

/// Local settings. They may differ between members.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The id under which the other members know this one.
    pub node: NodeId,
    /// A random number that differs at every start. It seeds hash tables and names links.
    pub seed: u64,
    /// The number of consensus groups. It is the same on all members.
    pub groups: u32,
    /// Whether the memory class can outlive a term. Each owner then logs a [`Step::Claim`] before it serves. It must be
    /// the same on all members.
    pub keeps_values: bool,
    /// The classes that a new cluster gets, and that empty databases change to when this member begins to own group 0.
    /// With `None` a new cluster has only durable databases, and nothing changes. It needs `keeps_values`.
    pub classes: Option<Classes>,
    /// The database that [`Mode::Cluster`] serves.
    pub cluster_database: u8,
    /// The memory limit in bytes, or 0 for no limit. It covers [`MemoryUsage`](super::MemoryUsage), and separately the
    /// durable class.
    pub maxmemory: u64,
    /// What the memory class does at the limit.
    pub policy: Policy,
    /// The keyspace notifications to publish.
    pub keyspace_events: crate::EventClasses,
    /// Starts with its default.
    pub tuning: super::Tuning,
    /// Measures the process for `INFO`.
    pub process_usage: Option<fn() -> ProcessUsage>,
    /// How long a near copy lives, and so how long a new owner waits. 0 turns them off. Must be equal on all members.
    pub copy_life: Nanos,
    /// How far the rate of a member's clock may be off, in parts per million.
    pub drift_ppm: u32,
    /// The keys that read through to the source. Must be equal on all members.
    pub bindings: Bindings,
    /// How many keys this member remembers for tracking clients. 0 leaves only the limit in bytes.
    pub tracking_table_max_keys: u64,
    /// The most that these tables may hold.
    pub capacities: Capacities,
    /// After a script has run this long, other commands get `BUSY`. 0 means never.
    pub busy_reply_threshold_ms: u64,
    /// Reported as `maxclients`. The embedder enforces it.
    pub connections_max: usize,
    /// Reported by `INFO`.
    pub process_id: u32,
}

/// The sizes of the tables that all clients share. A full one costs clients work, but gives no wrong result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacities {
    /// The scripts known to `EVALSHA`. Those used least recently are dropped. Default 32 MiB.
    pub script_bytes: usize,
    /// The keys that tracking clients have read. Some are invalidated early. Default 256 MiB.
    pub tracking_bytes: usize,
    /// The live fill tokens of one group. A miss gets no token. Default 16 MiB.
    pub fill_bytes: usize,
}

impl Default for Capacities {
    fn default() -> Self {
        Self { script_bytes: Sources::BYTES_DEFAULT, tracking_bytes: 256 << 20, fill_bytes: Fills::BYTES_DEFAULT }
    }
}

/// What the whole process has taken from the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessUsage {
    /// CPU time outside the kernel.
    pub user: Nanos,
    /// CPU time in the kernel.
    pub system: Nanos,
    /// Physical memory.
    pub resident_bytes: u64,
}

/// The source of time and of the lease.
///
/// Other cores take `now` as an argument. This one reads it twice in a step, before and after it runs commands,
/// because the process can be paused and the lease can be revoked in between.
pub trait Clock {
    /// Returns the current values.
    fn read(&self) -> Reading;
}

/// The state of a [`Clock`] at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    /// Monotonic time. It must advance while the process or the machine is suspended.
    pub now: Nanos,
    /// The clock of key expiry, in milliseconds. All members share it, and it never steps.
    pub unix_ms: u64,
    /// The time of day minus `unix_ms`.
    pub day_offset_ms: i64,
    /// By group. `None` if this member does not lead or has given up its lease, or if the group is asleep.
    pub leases: [Option<Lease>; GROUPS_MAX],
}

impl Reading {
    /// Milliseconds since 1970.
    pub(super) const fn day_ms(&self) -> u64 {
        self.unix_ms.saturating_add_signed(self.day_offset_ms)
    }

    pub(super) fn lease(&self, group: GroupId) -> Option<Lease> {
        *self.leases.get(group.0 as usize)?
    }
}

/// A guarantee that no later leader exists yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The term in which this member leads.
    pub epoch: u64,
    /// The end of the guarantee, comparable with [`Reading::now`].
    pub until: Nanos,
}

/// The number that `CLIENT ID` returns. It is never reused while the server runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Identifies a transaction. The embedder never reuses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TxnId(pub u64);

/// The rules that a connection follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// A single Redis server: 16 databases and no redirects.
    #[default]
    Standalone,
    /// Redis Cluster: one database, `MOVED` and `CROSSSLOT`.
    Cluster,
}

/// The other end of a new connection.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// Depends on the port that accepted it.
    pub mode: Mode,
    /// The name in a verified client certificate. It counts as a login while [`Users::login_required`] is set.
    pub user: Option<String>,
    /// The client's `host:port`.
    pub remote: String,
    /// The `host:port` that it connected to.
    pub local: String,
}

/// A member as Cluster and Sentinel clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its [`Settings::node`].
    pub node: NodeId,
    /// The advertised host and port for [`Mode::Cluster`], or `None` if that port is closed.
    pub cluster_addr: Option<(String, u16)>,
    /// The same for [`Mode::Standalone`].
    pub standalone_addr: Option<(String, u16)>,
}

/// Everything that happens to a server, apart from bytes that clients send.
#[derive(Debug)]
pub enum Input {
    /// The group's leader, as far as this member knows, and the term.
    Leader(GroupId, Option<NodeId>, u64),
    /// This member, named by an earlier `Leader` for this term, has applied all entries of earlier terms.
    Begin(GroupId, u64),
    /// This member's replica of the group has changed or was loaded. It must keep its order with `Begin` and `Conclude`.
    Ownership(GroupId, Box<Ownership>),
    /// The leadership of this term is about to be transferred. Copy the values to one of these members, preferably the
    /// first, and answer with [`Effect::HandedOver`] unless the term ends.
    HandOver(GroupId, u64, Vec<NodeId>),
    /// This member shuts down, so it accepts no further handover.
    Stopping,
    /// The complete member list has changed.
    Members(Vec<Member>),
    /// Another member's [`Effect::Send`] has arrived.
    Frame(NodeId, Bytes),
    /// The connection from this member broke. The hint is optional, but it is faster than a timeout.
    PeerDown(NodeId),
    /// Fence the transaction's memory-class keys and answer with [`Effect::Prepared`].
    Prepare(TxnId, Txn),
    /// Lift the fences. If the transaction was executed, the flag says whether its compares held.
    Conclude(TxnId, Option<bool>),
    /// The result of the [`Effect::Durable`] with this number.
    Durable(u64, DurableResult),
    /// Blocked commands may continue at these durable keys. `None` stands for too many to list.
    DurableReady(Option<Vec<(u8, Bytes)>>),
    /// A snapshot has replaced the durable keys of a group, so any of them may have changed.
    DurableInstalled,
    /// This member has applied changes of durable keys. They should precede the result of the request that made them.
    DurableChanges(ChangedKeys),
    /// Keeps the bound keys up to date.
    Source(SourceEvent),
    /// A write to the source waits for an [`Effect::Synced`] of this revision or a later one.
    Sync(u64),
    /// The result of [`Round::run`].
    Scripts(Box<Round>),
    /// The user table has changed. It must precede the result of the request that changed it.
    Users(Users),
    /// The result of the [`Effect::User`] with this number.
    User(u64, UserResult),
    /// The client has closed its side. Commands that it sent before still run, unless they have to wait.
    EndOfInput(ConnectionId),
    /// The connection is gone.
    Closed(ConnectionId),
    /// The deadline has passed, or the lease has changed.
    Wake,
}

/// What the embedder must do.
#[derive(Debug)]
pub enum Effect {
    /// Call [`Server::take_output`](super::Server::take_output) for this connection.
    Wake(ConnectionId),
    /// Send a frame to another member. It may be lost, repeated or reordered.
    Send(NodeId, Bytes),
    /// Carry out the request and answer with [`Input::Durable`] under the same number.
    Durable(u64, GroupId, DurableRequest),
    /// Carry out the request and answer with [`Input::User`] under the same number.
    User(u64, UserRequest),
    /// Read the source and answer with [`SourceEvent::Loaded`].
    Load(Load),
    /// No member can return a bound value from before this revision of the source any more.
    Synced(u64),
    /// Call [`Round::run`] on another thread.
    Scripts(Box<Round>),
    /// Nobody waits for this durable or user request any more.
    Cancel(u64),
    /// The keys are fenced and the transaction carries its evaluation. Propose it.
    Prepared(TxnId, Txn),
    /// This member leads but has given up its lease, as after a failed leadership transfer. Start a new term.
    Resign(GroupId),
    /// Write this warning to the log.
    Warn(String),
    /// The group is in use and needs its lease. Wake it, or postpone its sleep.
    KeepAwake(GroupId),
    /// Transfer the leadership of this term to this member. `None` if no candidate has taken the values.
    HandedOver(GroupId, u64, Option<NodeId>),
}

/// The state of the handovers of a member that is stopping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Departure {
    /// None is in progress.
    #[default]
    Idle,
    /// Stopping now could lose values.
    Busy,
    /// No member takes the remaining values. Keep the leaderships, stop, and [save](super::Server::save) them.
    Stranded,
}

/// A request to the replicated state of the durable class.
#[derive(Debug)]
pub enum DurableRequest {
    /// Run the batch through the log.
    Write(Batch),
    /// Run the batch as a linearizable read.
    Read(Batch),
    /// Run the batch as a read of this member's replica, which may be behind.
    Peek(Batch),
    /// Read the versions of these keys of one database, linearizably.
    Versions(u8, Vec<Bytes>),
    /// Read this member's figures.
    Stats,
    /// Run the step through the log.
    Step(Step),
    /// Wait until this member has applied all that is committed, then answer with [`StepResult::Done`].
    CatchUp,
}

/// The outcome of a [`DurableRequest`].
#[derive(Debug)]
pub enum DurableResult {
    /// Answers `Write`, `Read` and `Peek`. With [`End::Moved`](crate::End::Moved) it also answers `Versions`.
    Replies(Replies),
    /// One for each key, in order.
    Versions(Vec<u64>),
    /// Answers `Stats`.
    Stats(Box<Stats>),
    /// Answers `Step` and `CatchUp`.
    Step(StepResult),
    /// The request had no effect. The client gets this error, given without the leading `-`.
    Refused(String),
    /// The request may have taken effect. An error would be a lie, so the connection is closed.
    Unknown,
}

/// Work for `AUTH` and `ACL` that needs the log, a slow hash or a secure random source.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum UserRequest {
    /// Check a password. `remote` is [`Client::remote`], for slowing down repeated failures.
    LogIn { name: String, password: Password, remote: String },
    /// Create or change a user. `by` is the client's user if it has shown a password or a certificate.
    Update { update: Box<Update>, by: Option<Arc<User>> },
    /// Remove those of these users that exist.
    Delete { names: Vec<String>, by: Option<Arc<User>> },
    /// Draw this many unpredictable bytes.
    Random(usize),
}

/// The outcome of a [`UserRequest`].
#[derive(Debug)]
pub enum UserResult {
    /// The password belongs to the user with this [`User::generation`].
    Verified(u64),
    /// The name or the password is wrong.
    Rejected,
    /// Answers `Update` and `Delete` with the number of users.
    Changed(usize),
    /// The user has another revision. The server computes the update again.
    Conflict,
    /// Answers `Random`.
    Random(Vec<u8>),
    /// See [`DurableResult::Refused`].
    Refused(String),
    /// See [`DurableResult::Unknown`].
    Unknown,
}

/// What to do with a connection after its output has been taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Write the output and go on reading.
    Open,
    /// Commands wait for room in the output. Call [`Server::receive`](super::Server::receive), even without new bytes.
    Resume,
    /// Write the output, but read nothing until the next [`Effect::Wake`]: enough commands are waiting.
    Pause,
    /// Write the output, then close.
    Finish,
    /// Close at once.
    Abort,
}

/// Totals since the start, for `INFO` and metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Connections accepted.
    pub connections: u64,
    /// Commands answered.
    pub commands: u64,
    /// Batches sent to an owner on another member.
    pub forwarded: u64,
    /// Reads answered from a near copy.
    pub near_hits: u64,
    /// Messages for tracking clients.
    pub invalidations: u64,
    /// Commands refused because no owner served in time.
    pub unavailable: u64,
    /// Connections closed because the outcome of a command was unknown.
    pub unknown_outcomes: u64,
    /// Connections closed because of malformed input.
    pub protocol_errors: u64,
    /// Connections closed because their input or output buffer was full.
    pub overflows: u64,
    /// Connections closed to keep the buffers within `maxmemory`.
    pub evicted_clients: u64,
    /// How often this member has begun to own memory databases without the keys of the previous owner.
    pub memory_losses: u64,
    /// Logins that failed, and commands that their user may not run.
    pub denied: u64,
}
