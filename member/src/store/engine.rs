//! What a group requires of every store: [`Engine`] for its replicated state, and [`Operation`] for what it logs.
//!
//! A store persists its state as rows: keys and values in the state file.
//!
//! The member calls `load` and `new` at its start, `execute` on every member for each write, `read` on one member for each
//! read, and `take_rows` for each flush.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Disk, Epoch, Index, OrderedStore, StateFile, StoreBatch, StoreError, StoreView, Table};
use triune_transport::{GroupId, Nanos, NodeId};

use super::status::Status;
use super::{BackupGuard, Groups, KeptReplies, LeaderReply, LeaderRequest};
use crate::error::{AuthError, RequestError, StateError};
use crate::format::command::{Body, CommandError, Payload};
use crate::format::rewind::{Jump, Rewound};
use crate::format::time::Time;
use crate::ids::{CommandId, Ticket};
use crate::limits::LimitValues;
use crate::limits::footprint::{Allowance, Footprint, FootprintLimit};
use crate::placement::Stripe;
use crate::random::Rng;
use crate::users::Account;
use crate::value::Message;
use crate::version::ClusterVersion;

/// The replicated state of one store in one group. The methods with a default are hooks that only some stores need.
/// To override one is to opt in. Only [`prepare`](Engine::prepare) also needs a constant, and a few hooks work in pairs.
///
/// 1. The state depends only on the operations, their [`Origin`] and the replicated limits, never on
///    [`Context::now`], a [`Ticket`] or a local setting.
/// 2. A rejected operation changes no data.
/// 3. A store rejects operations in [`check`](Engine::check). `execute` may reject only the first
///    operation of an entry, because no store has changed before it.
/// 4. The rows taken so far, read back with `load`, are the state. A snapshot is these rows.
/// 5. No call runs long. Long work continues in `resume` or `turn`, or goes to [`Context::offload`].
///
/// [`conformance`](super::conformance) tests rules 1 to 4. A [`Failure::Rejected`] goes to the client, and any other
/// error stops the member.
#[expect(unused_variables, reason = "default methods name their parameters for the reader")]
pub trait Engine: Sized + fmt::Debug + Send + 'static {
    /// A write. It goes through the log.
    type Op: Operation;
    /// A read.
    type Query: Message;
    /// The result of an operation or a query.
    type Reply: Message;
    /// A one-way message from this member's process, for [`Engine::input`].
    type Input: fmt::Debug + Send + 'static;
    /// A one-way message to this member's process. See [`Context::emit`].
    type Event: fmt::Debug + Send + 'static;
    /// Local settings. They may differ between members.
    type Settings: fmt::Debug + Send + Sync + 'static;
    /// What `load` reads.
    type Stored: fmt::Debug + Send + 'static;

    /// The store's tables, and what else the member must know about it.
    const PROPERTIES: Properties;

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
    fn encode_reply(reply: &Self::Reply, bytes_max: usize) -> Option<Bytes> {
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

    // Admission: validates calls at the member that the client called.

    /// Validates and completes an operation before it is proposed.
    fn admit(op: &mut Self::Op, settings: &Self::Settings, rng: &mut Rng) -> Result<(), RequestError> {
        Ok(())
    }
    /// Validates a query. `corrupt` is true while the CORRUPT alarm is active.
    fn admit_query(query: &Self::Query, settings: &Self::Settings, corrupt: bool) -> Result<(), RequestError> {
        if corrupt { Err(RequestError::Corrupt) } else { Ok(()) }
    }
    /// Whether the query continues an earlier one. Those are still served during a shutdown.
    fn is_continuation(query: &Self::Query) -> bool {
        false
    }

    // Permissions: lets users without the role `root` call the store.

    /// Denies `op` unless this user, who lacks the role `root`, may apply it. See [`Account::require`]. It is called at
    /// apply, so it is part of the log's format.
    fn may_apply(&self, account: &Account, op: &Self::Op) -> Result<(), RequestError> {
        Err(AuthError::PermissionDenied.into())
    }
    /// Whether a user without the role `root` may make a read. It is called when the read is served, and not for a
    /// continuation.
    fn may_read(&self, account: &Account, query: &Self::Query) -> bool {
        false
    }

    // Preconditions: in an entry for several stores, all run `compares_hold`, then all run `check`, and only then `execute`.

    /// Precedes `compares_hold`. A store that has lent its state to another thread takes it back here.
    fn before_entry(&mut self) {}
    /// Evaluates the operation's compares. An entry takes its success branch if they hold in all its stores.
    fn compares_hold(&self, origin: &Origin, op: &Self::Op) -> Result<bool, Failure> {
        Ok(true)
    }
    /// Rejects the operation if its `branch` cannot run. No store of the entry changes then.
    fn check(&self, origin: &Origin, op: &Self::Op, branch: Branch) -> Result<(), Failure> {
        Ok(())
    }
    /// Applies an operation that is alone in its entry. Override it if the separate steps would repeat work.
    fn apply(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Self::Op) -> Outcome<Self::Reply> {
        self.before_entry();
        let branch = Branch::of(self.compares_hold(origin, &op)?);
        self.check(origin, &op, branch)?;
        self.execute(cx, origin, op, branch)
    }

    // Long operations, which take several turns.

    /// Continues after `Step::Paused`, once per turn. In between, only the result of [`Context::offload`] reaches
    /// any store.
    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<Self::Reply> {
        unreachable!("a store that returns `Step::Paused` implements `resume`")
    }
    /// Whether the paused operation waits for [`Context::offload`]. The member then takes no turns on its behalf.
    fn awaits_input(&self) -> bool {
        false
    }

    // Local work between entries. None of it runs on all members at the same index, except for the notices that say so.

    /// Drops the deferred responses whose clients no longer wait. Some of the tickets may belong to other stores.
    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {}
    /// Handles a message from this member's process, or the result of [`Context::offload`].
    fn input(&mut self, cx: &mut Context<Self>, input: Self::Input) {}
    /// Handles a change in the group or the member.
    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {}
    /// Does a slice of local work. Runs at the end of each turn that has called a method with `&mut self`, or has
    /// reached a deadline of the group.
    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        Ok(())
    }
    /// When `turn` must run next. [`Nanos::ZERO`] means that work is left over. The member caches the result, and that
    /// of `next_tick`, until it calls a method with `&mut self`.
    fn next_turn(&self) -> Option<Nanos> {
        None
    }

    // Persistence: `take_rows` and `rows_done` enclose each flush.

    /// Wraps a group's rows in a state file that keeps large values (chunks) in its own files on `disk`. At most one
    /// store of a member does this.
    fn open_file(
        group: GroupId,
        rows: &Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<dyn StateFile>>, StoreError> {
        Ok(None)
    }
    /// Frees the bulk of the state, so that a snapshot's state fits in memory. Until the `install` that follows, the
    /// store gets no entry, query, input, turn or flush. Notices, `report` and `coordinate` continue.
    fn unload(&mut self) {}
    /// Whether the flush may come later than usual, for more time and more entries. It is called after each entry that
    /// has only an operation of this store. That pays off if later changes replace earlier rows, and if the store calls
    /// [`Context::request_flush`] before its rows take too much memory.
    fn can_defer_flush(&self) -> bool {
        false
    }
    /// The memory of the rows that wait for `take_rows`, if that can be more than the size of their entries. The member
    /// slows its writers while too much waits behind a flush. It is called after every batch of entries, so it must be quick.
    fn unflushed_bytes(&self) -> usize {
        0
    }
    /// The number of things, such as partitions, for which the next flush adds rows however little each has changed. The
    /// more there are, the longer a flush waits for further bytes. `None` forbids that wait.
    fn flush_overhead(&self) -> Option<usize> {
        Some(0)
    }
    /// Completes the flush that `take_rows` began.
    fn rows_done(&mut self, cx: &mut Context<Self>, outcome: FlushOutcome) {}
    /// Whether later flushes will remove rows that are already dead. A defragmentation waits for them.
    fn is_removing_rows(&self) -> bool {
        false
    }

    // Resources: the limits that a store obeys, and the space that it takes.

    /// Sets the group's replicated limits. Called after `new` and `install`, and each entry that changes them.
    fn set_limits(&mut self, limits: &LimitValues) {}
    /// The bytes in group 0 that count against the member's quota. See [`Space::Quota`].
    fn quota_bytes(&self) -> u64 {
        0
    }
    /// The bytes that a replica of this store takes on disk. The sum over the stores of a data group decides where it fits.
    fn stored_bytes(&self) -> u64 {
        0
    }
    /// The memory that a replica of this store takes. Like `stored_bytes`, it is called after every batch of
    /// entries, so it must be quick.
    fn memory_bytes(&self) -> u64 {
        0
    }
    /// What this group counts against the [limit that a member's replicas share](crate::limits::footprint), or `None` if
    /// it has never had data. In a cluster with data groups, it is called at the leader after each turn of the group. The
    /// store gets [`Notice::Allowance`] in return. At most one store of a member has footprints.
    fn footprint(&self) -> Option<Footprint> {
        None
    }
    /// This member's limit on the sum of the footprints. It is called in group 0, also at a follower.
    fn footprint_limit(&self) -> Option<FootprintLimit> {
        None
    }
    /// Whether the stores of all groups on this member together have used up their [`Space::Spare`].
    /// It runs in every turn of a busy member.
    fn is_full<'a>(groups: impl Iterator<Item = &'a Self>) -> bool {
        false
    }

    // Diagnostics, for operators and simulators.

    /// Adds this store's stats. It is called every few seconds for every group, so it must be quick.
    fn report(&self, status: &mut Status) {}
    /// Panics if the state contradicts itself. A simulator calls it between entries, and it may visit everything.
    fn check_invariants(&self) {}

    // Revisions.

    /// A counter of changes for the header of every response. At most one store of a member has one.
    fn revision(&self) -> i64 {
        0
    }
    /// Reads the [`Self::revision`] from the rows of group 0, without loading them. It describes a backup.
    fn stored_revision(rows: &dyn StoreView) -> Result<i64, StateError> {
        Ok(0)
    }

    // Several groups: for a store whose state in one group refers to another.

    /// Does the work that concerns several groups, if there are several. A store that only group 0 has gets it too.
    ///
    /// It runs at the end of each turn in which any group has had an input or reached a deadline, and of the next turn.
    /// A read that is served immediately does not count. Work that waits for a time needs [`Engine::next_turn`].
    fn coordinate(groups: &mut impl Groups<Self>) {}
    /// Handles what the leader of a data group has [published](Context::publish). Every store of group 0 gets it.
    fn on_gossip(&mut self, group: GroupId, gossip: Bytes) {}
    /// The data groups over which the store divides its load evenly. It is called in group 0 after every batch of
    /// entries, so it must be quick. At most one store of a member has a stripe.
    fn stripe(&self) -> Stripe {
        Stripe::default()
    }
    /// How a backup keeps this store consistent across groups. A store whose groups are independent needs no guard.
    fn backup_guard() -> Option<BackupGuard<Self>> {
        None
    }

    // The leader's state, such as lease timers. It starts empty in every term.

    /// Begins a term: this member leads, and has applied everything that earlier leaders committed.
    fn begin(&mut self, cx: &mut Context<Self>, epoch: Epoch) {}
    /// The term is over. Prepared commands get no `conclude`.
    /// They may still be applied, but only before the next `begin` on any member.
    fn end(&mut self, cx: &mut Context<Self>) {}

    /// Responds to a request that only the leader can serve, with [`LeaderRequest::serve`]. A quorum has confirmed the
    /// leadership since the request arrived. It may arrive more than once. Override `decode_response` too.
    fn request(&mut self, cx: &mut Context<Self>, request: &LeaderRequest) -> LeaderReply<Bytes> {
        LeaderReply::Retry
    }
    /// Decodes the response of `request`, at the member that the client called.
    fn decode_response(response: Bytes) -> Option<Self::Reply> {
        None
    }
    /// When `tick` must run next.
    fn next_tick(&self) -> Option<Nanos> {
        None
    }
    /// Runs the leader's timers, for example to propose an expiry.
    fn tick(&mut self, cx: &mut Context<Self>) {}

    /// Returns the operation to log in place of `op`, or `None` and passes it to [`Context::prepared`] later. It is
    /// called only with [`Operation::NEEDS_PREPARE`]. The command is proposed in this term or not at all. To reject,
    /// log an operation that `check` rejects.
    fn prepare(&mut self, cx: &mut Context<Self>, id: CommandId, op: Self::Op) -> Option<Self::Op> {
        Some(op)
    }
    /// Called after each `prepare`, once the whole entry is applied or the command is known to have no effect.
    fn conclude(&mut self, cx: &mut Context<Self>, id: CommandId) {}
}

/// The constants of a store. Start from [`Properties::new`], which has the defaults.
#[derive(Clone, Copy, Debug)]
pub struct Properties {
    /// The tables that hold this store's rows. No two stores share one. Tables from 200 on are free for your own.
    pub tables: &'static [Table],
    /// The `tables` whose writes are scattered over their keys, and which are seldom read after `load`. The member keeps
    /// them in an [`LsmStore`](triune_storage::LsmStore). A table can join this list, but never leave it.
    pub scattered_tables: &'static [Table],
    /// The tables that [`Engine::open_file`] needs for itself. They are not part of
    /// the state.
    pub file_tables: &'static [Table],
    /// Whether the [data groups](crate::placement) have this store too. If false, only group 0 has it.
    pub in_every_group: bool,
    /// Whether a cluster that was formed without this store may gain it. It must then propose nothing until a client
    /// uses it, because a member that still lacks it stops at its first operation. With several groups, a backup
    /// uses each store that has a [freeze](BackupGuard::Freeze), so take none until all members have the store.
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
    /// Whether the leader must pass this store's operations to [`Engine::prepare`] first.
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
    /// [`Engine::is_full`].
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
    /// The [footprint](Engine::footprint) that the group may have has changed. It differs between members.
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
    /// The operation is half applied. The member calls [`Engine::resume`] in each following turn, until it is done.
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
    /// Like `Background`, but it waits for more bytes while the [overhead](Engine::flush_overhead) of all stores in the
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

    /// Runs `work` on another thread. Its result comes back through [`Engine::input`], even while an entry is paused.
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

    /// Proposes an operation in this term or not at all. The store learns of success only by applying it.
    pub fn propose(&mut self, op: E::Op) {
        self.effects.push(Effect::Propose(op));
    }

    /// Sends `gossip` to [`Engine::on_gossip`] on every other member, if this one leads a data group. They get the last
    /// gossip of a term soon, and may miss earlier ones. Keep it small, and publish again in [`Engine::begin`]. At most
    /// one store of a member publishes.
    pub fn publish(&mut self, gossip: Bytes) {
        self.effects.push(Effect::Publish(gossip));
    }

    /// Completes a deferred [`Engine::prepare`].
    pub fn prepared(&mut self, id: CommandId, op: E::Op) {
        self.effects.push(Effect::Prepared(id, op));
    }
}
