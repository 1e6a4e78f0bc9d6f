//! The types that a [`Server`](crate::api::server::Server) and its shell exchange, apart from
//! [`Input`](crate::api::server::Input) and [`Effect`](crate::api::server::Effect) themselves.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos, NodeId};

use super::txn_calls::{TxnCall, TxnResult};
use crate::model::acl::{Password, Subject, Update, User};
use crate::model::partition::{Step, StepResult};
use crate::store::txn::{Scripts, Watched};
use crate::{Batch, DATABASES, Loan, Replies, Stats, parse_int};

/// The source of time and of the lease.
///
/// Other cores take `now` as an argument. This one reads it twice in a step, before and after it runs commands,
/// because the process can be paused and the lease can be revoked in between.
pub trait Clock {
    /// Returns the current values.
    fn read(&self) -> Reading;
}

/// The state of a [`Clock`] at one moment.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// Monotonic time. It must advance while the process or the machine is suspended.
    pub now: Nanos,
    /// The clock of key expiry, in milliseconds. All members share it, and it never steps.
    pub unix_ms: u64,
    /// The wall-clock time minus `unix_ms`.
    pub wall_offset_ms: i64,
    /// This member's leases.
    pub leases: Leases,
}

impl Reading {
    /// The wall-clock time, in Unix milliseconds.
    pub(crate) const fn wall_time_ms(&self) -> u64 {
        self.unix_ms.saturating_add_signed(self.wall_offset_ms)
    }

    pub(crate) fn lease(&self, group: GroupId) -> Option<Lease> {
        self.leases.0.get(&group).copied()
    }
}

/// A member's lease in each group. It has none if it does not lead or has released its lease, or if the group is
/// quiescent. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct Leases(Arc<BTreeMap<GroupId, Lease>>);

impl Leases {
    /// Replaces the lease of a group, and returns the previous one.
    pub fn set(&mut self, group: GroupId, lease: Option<Lease>) -> Option<Lease> {
        let leases = Arc::make_mut(&mut self.0);
        match lease {
            Some(lease) => leases.insert(group, lease),
            None => leases.remove(&group),
        }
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

/// The number that `CLIENT ID` returns. It is never reused while the server runs, and other members use other numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The rules that a connection follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// A single Redis server: 16 databases and no redirects.
    #[default]
    Standalone,
    /// Redis Cluster: one database, `MOVED` and `CROSSSLOT`.
    Cluster,
}

impl Mode {
    /// Validates the argument of `SELECT`.
    pub(crate) fn database(self, index: &[u8]) -> Result<u8, &'static str> {
        let index = parse_int(index).ok_or("ERR value is not an integer or out of range")?;
        let index =
            i32::try_from(index).or(Err("ERR value is out of range, value must between -2147483648 and 2147483647"))?;
        if self == Self::Cluster && index != 0 {
            return Err("ERR SELECT is not allowed in cluster mode");
        }
        u8::try_from(index).ok().filter(|db| *db < DATABASES).ok_or("ERR DB index is out of range")
    }
}

/// The other end of a new connection.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// The rules of the port that accepted the connection.
    pub mode: Mode,
    /// The name in a verified client certificate. It counts as a login while
    /// [`Users::login_required`](crate::model::acl::Users::login_required) is set.
    pub user: Option<String>,
    /// Replaces `user` if the shell has verified a token. Such a login never expires, so the connection must be
    /// short-lived.
    pub subject: Option<Arc<Subject>>,
    /// The client's `host:port`.
    pub remote: String,
    /// The `host:port` that the client connected to.
    pub local: String,
    /// What has opened the connection.
    pub kind: ClientKind,
}

/// The kinds of [`Client`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientKind {
    /// Another process, through a socket.
    #[default]
    Port,
    /// The console. Its connections begin with `CLIENT NO-TOUCH` on, and do not count as load.
    Console,
    /// The program that embeds the member, with a Redis library of its choice.
    Embedded,
    /// That program's typed client. It retries until a timeout of its own, so it waits only briefly for a leader.
    TypedClient,
}

impl ClientKind {
    /// Whether the client is the member's own program, which needs no credentials to act as a user.
    pub(crate) const fn is_embedded(self) -> bool {
        matches!(self, Self::Embedded | Self::TypedClient)
    }
}

/// A member as Cluster and Sentinel clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's [`Settings::node`](crate::api::server::Settings::node).
    pub node: NodeId,
    /// The advertised host and port for [`Mode::Cluster`], or `None` if that port is closed.
    pub cluster_addr: Option<(String, u16)>,
    /// The advertised host and port for [`Mode::Standalone`], or `None` if that port is closed.
    pub standalone_addr: Option<(String, u16)>,
}

/// What a member that is stopping still waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Departure {
    /// No handover is in progress.
    #[default]
    Idle,
    /// Stopping now could disconnect clients, or leave a successor without a quorum.
    Busy,
    /// No member is ready to lead the remaining groups. Keep the leaderships, and stop.
    Stranded,
}

/// A request to the replicated state.
#[derive(Debug)]
pub enum DurableRequest {
    /// Run the batch through the log.
    Write(Batch),
    /// Run the batch as a linearizable read.
    Read(Batch),
    /// Like `Read`, but if the read turns out to need a log entry, the response may have no replies. Reads that several
    /// connections share use this, and each is then resent alone.
    TryRead(Batch),
    /// Borrow the keyspace of this member's replica, which must lead, for scripts that have failed this often before.
    /// The keyspace is returned with the `Write` of their commit, with `ReleaseLoan`, or with the next `AcquireLoan`.
    AcquireLoan(u32),
    /// Return the borrowed keyspace with this ID, for which no commit will be logged. The result has no meaning.
    ReleaseLoan(u64),
    /// Read the function libraries from group 0.
    Catalog {
        /// The version that the caller has, or 0.
        known: u64,
        /// Whether the read is linearizable. Otherwise this member's replica may be behind.
        linearizable: bool,
    },
    /// Read the versions of these keys of one database, linearizably.
    Versions(u8, Vec<Bytes>),
    /// Read this member's stats.
    Stats,
    /// Log one step of a slot move, or of the start of a new leader.
    Step(Step),
    /// Wait until this member has applied all that is committed, then respond with [`StepResult::Done`].
    CatchUp,
    /// Like `CatchUp`, but a lease may replace the round of messages if the operator has chosen that.
    Confirm,
    /// Make this call of a transaction's coordinator.
    Txn(Box<TxnCall>),
    /// Make the request only if this member still leads in this term, and never pass it on to a later leader. For example,
    /// its client is connected elsewhere, and may have given up by then.
    InTerm(u64, Box<Self>),
}

impl DurableRequest {
    /// Whether the request releases the keys of a transaction.
    pub(crate) fn is_finish(&self) -> bool {
        match self {
            Self::Txn(call) => call.is_finish(),
            Self::InTerm(_, request) => request.is_finish(),
            _ => false,
        }
    }

    /// Whether the request may have an effect.
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Write(_) | Self::Step(_) | Self::Txn(_) => true,
            Self::InTerm(_, request) => request.writes(),
            _ => false,
        }
    }
}

/// The outcome of a [`DurableRequest`] or a [`CommitRequest`].
#[derive(Debug)]
pub enum DurableResult {
    /// The response to `Write` and the reads of a batch. With [`End::TryAgain`](crate::End::TryAgain) also to
    /// `Versions`.
    Replies(Replies),
    /// The response to a [`CommitRequest`] that has committed before, with the replies of that commit.
    Repeated(Replies),
    /// The response to `Versions`, with one version for each key, in order.
    Versions(Vec<u64>),
    /// The response to `AcquireLoan`.
    Loan(Loan),
    /// The response to `AcquireLoan` if the replica cannot lend its keyspace now. Retry later.
    LoanUnavailable,
    /// The response to `Catalog` with the version, and with the encoded libraries unless that is the known one.
    Catalog(u64, Option<Bytes>),
    /// The response to `Stats`.
    Stats(Box<Stats>),
    /// The response to `Step` and `CatchUp`.
    Step(StepResult),
    /// The response to `Txn`.
    Txn(Box<TxnResult>),
    /// The request had no effect, because its data group is between two leaders. Retry it at the next one.
    NotRun,
    /// The request had no effect. The client gets this error, given without the leading `-`.
    Rejected(String),
    /// Like `Rejected`, for a [`CommitRequest`] that its user may not make.
    Denied(String),
    /// The request may have taken effect. An error would imply that it did not, so the connection is closed.
    Unknown,
}

/// Commands that must take effect together, in other stores or in several groups.
///
/// The response is [`DurableResult::Replies`] with one reply for each command, or with
/// [`End::WatchFailed`](crate::End::WatchFailed) if a watch or a guard has failed.
#[derive(Debug)]
pub struct CommitRequest {
    /// The client's user, if it authenticated with a password or a certificate.
    pub by: Option<Arc<User>>,
    /// Whether the replies must use RESP3.
    pub resp3: bool,
    /// The watched keys. Nothing may change unless all still have their versions.
    pub watches: Vec<Watched>,
    /// The value for [`Batch::tracker`]: it identifies the client if that has `CLIENT TRACKING` on.
    pub tracker: Option<u64>,
    /// Data commands, scripts and the commands of other stores, each with the database that is selected for it.
    pub commands: Vec<(u8, Vec<Bytes>)>,
    /// The value for [`Txn::allow_scripts`](crate::store::txn::Txn::allow_scripts). `None` if no command is a script.
    pub scripts: Option<Box<Scripts>>,
    /// Whether the commands are those of a plain `MULTI`, whose keys are in several groups. Errors are then only replies.
    pub is_plain: bool,
}

/// Work for `AUTH` and `ACL` that needs the log, a slow hash or a secure random source.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum UserRequest {
    /// Check a password or a token. `remote` is [`Client::remote`], for throttling repeated failures.
    LogIn { name: String, password: Password, remote: String },
    /// Create or change a user. `by` is the client's user if it authenticated with a password or a certificate.
    Update { update: Box<Update>, by: Option<Arc<User>> },
    /// Remove those of these users that exist.
    Delete { names: Vec<String>, by: Option<Arc<User>> },
    /// Generate this many secure random bytes.
    Random(usize),
}

/// The outcome of a [`UserRequest`].
#[derive(Debug)]
pub enum UserResult {
    /// The password belongs to the user with this [`User::generation`].
    Verified(u64),
    /// The name or the password is wrong.
    WrongPassword,
    /// The password is a valid token.
    Token {
        /// The authenticated subject.
        subject: Arc<Subject>,
        /// How long the token remains valid.
        lifetime: Nanos,
        /// How long subscriptions continue after that.
        grace: Nanos,
    },
    /// The password is a token that was rejected for this reason.
    TokenRejected(String),
    /// The response to `Update` and `Delete` with the number of users.
    Changed(usize),
    /// The user has another revision. The server computes the update again.
    Conflict,
    /// The response to `Random`.
    Random(Vec<u8>),
    /// The request had no effect. The client gets this error, given without the leading `-`.
    Rejected(String),
    /// The request may have taken effect, so the connection is closed.
    Unknown,
}

/// What to do with a connection after its output has been taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Write the output and continue reading.
    Open,
    /// Commands wait for space in the output. Call [`Server::receive`](crate::api::server::Server::receive), even
    /// without new bytes.
    Resume,
    /// Write the output, but read nothing until the next [`Effect::Wake`](crate::api::server::Effect::Wake): enough commands
    /// are waiting.
    Pause,
    /// Write the output, then close.
    Finish,
    /// Close immediately.
    Abort,
}

/// Totals since the start, for `INFO` and metrics.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Counters {
    /// Connections accepted.
    pub connections: u64,
    /// Commands processed.
    pub commands: u64,
    /// The time of all commands in µs, as `INFO commandstats` has it. `CONFIG RESETSTAT` sets it to 0.
    pub command_micros: u64,
    /// Bytes that clients have sent.
    pub input_bytes: u64,
    /// Bytes for clients that the shell has taken.
    pub output_bytes: u64,
    /// Batches sent to a leader on another member.
    pub forwarded: u64,
    /// Invalidation messages sent to tracking clients.
    pub invalidations: u64,
    /// Commands rejected after timing out waiting for a leader.
    pub unavailable: u64,
    /// Connections closed because the outcome of a command was unknown.
    pub unknown_outcomes: u64,
    /// Connections closed because of malformed input.
    pub protocol_errors: u64,
    /// Connections closed because their input or output buffer was full.
    pub overflows: u64,
    /// Connections closed to keep the buffers within `maxmemory`.
    pub evicted_clients: u64,
    /// Failed logins, and commands denied by ACLs.
    pub denied: u64,
    /// Requests that get `CROSSSLOT` if the database of the cluster port is sharded.
    pub cross_slot_requests: u64,
    /// The first few kinds of those requests, mostly as the names of their commands.
    pub cross_slot_examples: [Option<&'static str>; 4],
}

/// The memory of a member's buffers, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Input, output, queued commands, watched keys and subscriptions of its connections.
    pub clients: u64,
    /// Messages in flight to or from other members.
    pub links: u64,
}

impl MemoryUsage {
    /// The total that `maxmemory` limits.
    pub fn total(&self) -> u64 {
        self.clients + self.links
    }
}
