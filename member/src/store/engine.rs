//! What a group requires of every store: [`Engine`] for its replicated state, and [`Operation`] for what it logs.
//!
//! A store persists its state as rows: keys and values in the state file.
//!
//! The member calls `load` and `new` at its start, `execute` on every member for each write, `read` on one member for each
//! read, and `take_rows` for each flush.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::{GroupId, Nanos, NodeId};

use super::{Capabilities, KeptReplies};
use crate::error::{RequestError, StateError};
use crate::format::command::{Body, CommandError, Payload};
use crate::format::rewind::{Jump, Rewound};
use crate::format::time::Time;
use crate::ids::{CommandId, Ticket};
use crate::limits::footprint::Allowance;
use crate::value::Message;
use crate::version::ClusterVersion;

/// The replicated state of one store in one group. What only some stores need is in optional traits: see [`Capabilities`].
///
/// 1. The state depends only on the operations, their [`Origin`] and the replicated limits, never on
///    [`Context::now`], a [`Ticket`] or a local setting.
/// 2. A rejected operation changes no data.
/// 3. A store rejects operations in [`check`](super::Preconditions::check). `execute` may reject only the first
///    operation of an entry, because no store has changed before it.
/// 4. The rows taken so far, read back with `load`, are the state. A snapshot is these rows.
/// 5. No call runs long. Long work continues in `resume` or `turn`, or goes to [`Context::offload`].
///
/// [`conformance`](super::conformance) tests rules 1 to 4. A [`Failure::Rejected`] goes to the client, and any other
/// error stops the member.
pub trait Engine: Sized + fmt::Debug + Send + 'static {
    /// A write. It goes through the log.
    type Op: Operation;
    /// A read.
    type Query: Message;
    /// The result of an operation or a query.
    type Reply: Message;
    /// A one-way message from this member's process, for [`LocalWork::input`](super::LocalWork::input).
    type Input: fmt::Debug + Send + 'static;
    /// A one-way message to this member's process. See [`Context::emit`].
    type Event: fmt::Debug + Send + 'static;
    /// Local settings. They may differ between members.
    type Settings: fmt::Debug + Send + Sync + 'static;
    /// What `load` reads.
    type Stored: fmt::Debug + Send + 'static;

    /// The store's tables, and what else the member must know about it.
    const PROPERTIES: Properties;
    /// The optional traits that the store implements. The member calls no others, so each `impl` needs its entry here.
    const CAPABILITIES: Capabilities<Self>;

    /// Reads the rows. This may take long: while the member serves, it runs on another thread.
    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self::Stored, StateError>;
    /// Builds the store from what `load` has read.
    fn new(stored: Self::Stored, settings: &Self::Settings, setup: &Setup) -> Self;
    /// Replaces the state with a snapshot's. Deferred responses are still expected. Rows in flight are invalid.
    /// Pass a large old state to [`Context::discard`].
    fn install(&mut self, cx: &mut Context<Self>, stored: Self::Stored);

    /// Applies an operation. The `branch` is `Failure` if a compare of this or another store in the entry has failed. In an
    /// entry with several operations the response must not follow later.
    fn execute(
        &mut self,
        cx: &mut Context<Self>,
        origin: &Origin,
        op: Self::Op,
        branch: Branch,
    ) -> Outcome<Self::Reply>;
    /// Encodes a reply of `execute` for an operation that [keeps replies](Operation::keeps_replies). Returns `None` if
    /// it cannot be kept, or needs more than `bytes_max`.
    fn encode_reply(_reply: &Self::Reply, _bytes_max: usize) -> Option<Bytes> {
        None
    }
    /// Serves a query, or returns `None` and responds later with [`Context::reply`].
    fn read(&mut self, cx: &mut Context<Self>, ticket: Ticket, query: Self::Query) -> Deferrable<Self::Reply>;

    /// Appends the rows that changed since the last call. The group has applied all entries up to `upto`.
    fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch);
    /// A hash of the state. It must be equal on all members at equal index, also after `load`, and 0 as long as the store
    /// is unused. Members compare it, and one that differs from a majority replaces its state with a snapshot.
    ///
    /// It is called a few times a second, so keep it up to date in `execute` instead of computing it here.
    fn digest(&self) -> u64;
}

/// The constants of a store. Start from [`Properties::new`], which has the defaults.
#[derive(Clone, Copy, Debug)]
pub struct Properties {
    /// The tables that hold this store's rows. No two stores share one. Tables from 200 on are free for your own.
    pub tables: &'static [Table],
    /// The `tables` whose writes are scattered over their keys, and which are seldom read after `load`. The member keeps
    /// them in an [`LsmStore`](triune_storage::LsmStore). A table can join this list, but never leave it.
    pub scattered_tables: &'static [Table],
    /// The tables that [`Persistence::open_file`](super::Persistence::open_file) needs for itself. They are not part of
    /// the state.
    pub file_tables: &'static [Table],
    /// Whether the [data groups](crate::placement) have this store too. If false, only group 0 has it.
    pub in_every_group: bool,
    /// Whether a cluster that was formed without this store may gain it. It must then propose nothing until a client
    /// uses it, because a member that still lacks it stops at its first operation. With several groups, a backup
    /// uses each store that has a [freeze](super::BackupGuard::Freeze), so take none until all members have the store.
    pub can_be_added: bool,
    /// The maximum time that a call waits, in addition to two election timeouts. A read that has begun has no limit.
    pub wait_max: Nanos,
    /// The size of a write that is accepted even if it exceeds half of [`WAITING_BYTES`](crate::limits::WAITING_BYTES),
    /// as long as it fits the whole. Set it if the store accepts data that it must later write again with some more.
    pub write_bytes_min: usize,
    /// Whether one connection can make any number of concurrent calls. Such calls get only a part of the member's
    /// capacity.
    pub is_multiplexed: bool,
    /// Whether the process of a group's leader serves clients under the leader's lease, without the log. It then gets
    /// `Output::Lease` (see `Request::Lease`), and `Output::HandOver` before a planned change of leader.
    pub is_leased: bool,
}

impl Properties {
    /// Describes a store that every group has, and whose calls wait for 5 s. The other properties are empty, 0 or false.
    pub const fn new(tables: &'static [Table]) -> Self {
        Self {
            tables,
            scattered_tables: &[],
            file_tables: &[],
            in_every_group: true,
            can_be_added: false,
            wait_max: Nanos::from_secs(5),
            write_bytes_min: 0,
            is_multiplexed: false,
            is_leased: false,
        }
    }
}

/// An operation as it is stored in the log: one protobuf field of the head, and any number of payload sections.
pub trait Operation: Message {
    /// The field numbers reserved for this store. A number is never reused. Those from 1,000 on are free for your own.
    const NUMBERS: RangeInclusive<u32>;
    /// Whether the leader must pass this store's operations to [`LeaderState::prepare`](super::LeaderState::prepare) first.
    const NEEDS_PREPARE: bool = false;

    /// Calls [`Body::put_field`] once. Large values go into [`Body::sections`], which are not copied.
    fn encode(self, body: &mut Body);
    /// Takes as many sections from `payload` as `encode` added.
    fn decode(number: u32, field: Bytes, payload: &mut Payload) -> Result<Self, CommandError>;
    /// Decides which alarms reject it.
    fn weight(&self) -> Weight;
    /// The cluster version that added this operation, or a field that it uses. Until the cluster has that version, a
    /// call with it is rejected, and a store's proposal of it is dropped.
    fn since(&self) -> ClusterVersion {
        ClusterVersion::OLDEST
    }
    /// Decides which shortage rejects it first.
    fn space(&self) -> Space {
        Space::Any
    }
    /// Whether a [read-only](crate::host::Host::is_read_only) member logs it. That is right for an operation that reads
    /// need, and for one that only completes a change which the state already has. Any other call is rejected, and any
    /// other proposal of a store is dropped.
    fn passes_read_only(&self) -> bool {
        false
    }
    /// The size of the largest entry that may carry the operation, if its API limits the size of requests. It then does
    /// not count towards [`Host::request_bytes_max`](crate::host::Host::request_bytes_max). Announce the API's limit with
    /// [`Host::reserve_request_bytes`](crate::host::Host::reserve_request_bytes).
    fn own_size_limit(&self) -> Option<usize> {
        None
    }
    /// Where the operation wants the replies to those before it in its entry. Every member fills them in before it
    /// executes the operation, or leaves `None` if one cannot be kept.
    fn keeps_replies(&mut self) -> Option<&mut Option<KeptReplies>> {
        None
    }
}

/// Which of an operation's two lists of steps runs. All operations of an entry take the same branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branch {
    /// The compares of all stores in the entry hold.
    Success,
    /// A compare has failed, possibly in another store. An operation without a failure branch must change nothing.
    Failure,
}

impl Branch {
    /// Returns the branch that follows from the compares.
    pub const fn of(compares_hold: bool) -> Self {
        if compares_hold { Self::Success } else { Self::Failure }
    }

    /// Whether all compares hold.
    pub const fn is_success(self) -> bool {
        matches!(self, Self::Success)
    }
}

/// Decides which alarms reject an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Weight {
    /// No alarm rejects the operation, because the cluster needs it to recover.
    Essential,
    /// CORRUPT rejects the operation.
    Neutral,
    /// The operation adds data, so NOSPACE rejects it too.
    Growing,
}

/// The space that an operation needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// Only the operation's [`Weight`] matters.
    Any,
    /// The operation counts against the member's quota. Reaching that raises an alarm, which an operator must clear.
    Quota,
    /// The operation must leave free disk space for other writes. It is rejected while disks are low, or while
    /// [`Resources::is_full`](super::Resources::is_full).
    Spare,
}

/// Facts about the member that a store gets when it is created.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The group that the store belongs to.
    pub group: GroupId,
    /// The member's monotonic clock.
    pub now: Nanos,
    /// The shortest election timeout.
    pub election_min: Nanos,
}

/// The entry that holds an operation. Everything but `ticket` is equal on all members.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The entry's index in the group's log.
    pub index: Index,
    /// Log time, which measures elapsed time. It never decreases.
    pub stamp_ms: u64,
    /// A random number drawn by the leader.
    pub seed: u64,
    /// The command's ID, which is the same for every copy. Only the first copy is applied.
    pub command: CommandId,
    /// Set at the one member whose client waits. The others drop the response.
    pub ticket: Option<Ticket>,
}

/// A change in the group or the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// The group's leader, as far as this member knows.
    Leader(Option<NodeId>),
    /// This member has stopped [following the log](crate::api::Output::Following), or follows it again.
    Following(bool),
    /// This member could not serve requests for this long, because of large entries, a pause, its disk or an
    /// unresponsive majority. The time must not count against any client.
    Stalled(Nanos),
    /// The [footprint](super::Resources::footprint) that the group may have has changed. It differs between members.
    Allowance(Allowance),
    /// The member is [read-only](crate::host::Host::is_read_only), so log time is frozen. It follows `new`.
    ReadOnly,
    /// The member shuts down or was removed. Streams must close.
    Stopping,
    /// The offset of the wall-clock time has changed, or the store was loaded. Equal on all members.
    WallTimeOffset(Time),
    /// The group's version has risen, or the store was loaded. Equal on all members, so results and rows may depend on
    /// it. A group other than 0 learns of a new version with its next command.
    ClusterVersion(ClusterVersion),
    /// The group was restored, or recovered by force, and has lost entries. It comes before the group's next operation
    /// or read, and is equal on all members. A store must not issue a number again that clients may have seen.
    Rewound(Rewound),
    /// A data group was recovered by force, so it may have lost any of its entries. In group 0, and equal on all members.
    GroupRecovered {
        /// The data group.
        group: GroupId,
        /// The log time of the entry that records the recovery.
        stamp_ms: u64,
        /// How far the numbers of the data group jump, if it has lost everything.
        jump: Jump,
    },
}

/// The result of an operation.
pub type Outcome<A> = Result<Step<A>, Failure>;
/// The result of a read. `None` means that the response follows through [`Context::reply`].
pub type Deferrable<A> = Result<Option<A>, Failure>;

/// The progress of an operation.
#[derive(Debug, PartialEq)]
pub enum Step<A> {
    /// The operation is applied, and this is its response.
    Done(A),
    /// The operation is applied. If `Origin::ticket` is set, the response follows through [`Context::reply`].
    Deferred,
    /// Like `Deferred`, but the response needs only long work at this member, such as a read. So the call has no
    /// deadline any more.
    Reading,
    /// The operation is half applied. The member calls [`Resumable::resume`](super::Resumable::resume) in each following turn, until it is done.
    Paused,
}

/// Why an operation or a read has no response.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Failure {
    /// The client gets this error.
    #[error(transparent)]
    Rejected(#[from] RequestError),
    /// The member must stop.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// How soon a store needs the flush that it [requests](Context::request_flush).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushPriority {
    /// Like `Background`, but it waits for more bytes while the [overhead](super::Persistence::flush_overhead) of all stores in the
    /// same file is high. Nothing needs this flush, but a smaller one delays the log less.
    IfEfficient,
    /// Within a tenth of the usual interval.
    Background,
    /// Within a hundredth of the usual interval, for example because a client waits.
    Urgent,
}

/// How a flush ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushOutcome {
    /// The rows are on disk.
    Durable,
    /// The disk was full. The group retries these rows.
    DiskFull,
}

/// The current time, and the buffer for a store's effects.
#[derive(Debug)]
pub struct Context<E: Engine> {
    /// The member's monotonic clock.
    pub now: Nanos,
    /// The store's effects, in order. A test can read them.
    pub effects: Vec<EffectOf<E>>,
}

type EffectOf<E> = Effect<<E as Engine>::Reply, <E as Engine>::Op, <E as Engine>::Event, <E as Engine>::Input>;

/// Something that the group does for a store. See the methods of [`Context`].
#[derive(Debug)]
#[expect(missing_docs, reason = "each is documented at its method")]
pub enum Effect<A, O, V, I> {
    Reply(Ticket, Result<A, RequestError>),
    Emit(V),
    Propose(O),
    Prepared(CommandId, O),
    Flush(FlushPriority),
    Chain(u64),
    Offload(Job<I>),
    Discard(Job<()>),
    Publish(Bytes),
}

/// Long work for another thread. See [`Context::offload`].
pub struct Job<I>(Box<dyn FnOnce() -> I + Send>);

impl<I: 'static> Job<I> {
    pub(crate) fn new(work: impl FnOnce() -> I + Send + 'static) -> Self {
        Self(Box::new(work))
    }

    /// Does the work, and returns the input for the store.
    pub fn run(self) -> I {
        (self.0)()
    }

    pub(crate) fn map<J: 'static>(self, convert: fn(I) -> J) -> Job<J> {
        Job(Box::new(move || convert(self.run())))
    }
}

impl<I> fmt::Debug for Job<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").finish_non_exhaustive()
    }
}

impl<E: Engine> Context<E> {
    /// Starts without effects. The member does this for each call, and so does a test.
    pub const fn new(now: Nanos) -> Self {
        Self { now, effects: Vec::new() }
    }

    /// Sends a deferred response. It is dropped if its client no longer waits.
    pub fn reply(&mut self, ticket: Ticket, result: Result<E::Reply, RequestError>) {
        self.effects.push(Effect::Reply(ticket, result));
    }

    /// Sends an event to this member's process.
    pub fn emit(&mut self, event: E::Event) {
        self.effects.push(Effect::Emit(event));
    }

    /// Runs `work` on another thread. Its result comes back through [`LocalWork::input`](super::LocalWork::input), even while an entry is paused.
    /// Nothing waits for it at a shutdown.
    pub fn offload(&mut self, work: impl FnOnce() -> E::Input + Send + 'static) {
        self.effects.push(Effect::Offload(Job::new(work)));
    }

    /// Drops `value` on another thread. Freeing millions of allocations would be a long turn.
    pub fn discard(&mut self, value: impl Send + 'static) {
        self.effects.push(Effect::Discard(Job::new(move || drop(value))));
    }

    /// Requests an early flush, even if no entry is applied.
    pub fn request_flush(&mut self, priority: FlushPriority) {
        self.effects.push(Effect::Flush(priority));
    }

    /// Adds a result of the current entry to the group's digest. For stores that keep no digest of their own.
    pub fn chain(&mut self, result: u64) {
        self.effects.push(Effect::Chain(result));
    }
}
