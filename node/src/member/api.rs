//! What a member is asked and what it answers: the seam between the pure core and everything that runs it.
//!
//! The core never holds a channel end. A request carries an id drawn by its door; the answer carries it back. Watches
//! are streams with credit: the core sends at most [`WATCH_CREDIT_BYTES`] that the door has not taken yet, and
//! reads the rest from the store when there is room again, so a slow client costs no memory.

use std::fmt;

use bytes::Bytes;
use triune_consensus::{Position, Role, SnapshotEvent, SnapshotOp};
use triune_storage::StoreBatch;
use triune_transport::{GroupId, Nanos, NodeId};
use triune_txn::mvcc;

use super::state::StoredState;
use super::system::MemberRecord;

/// Bytes of watch responses that may be on their way to one stream's door.
pub const WATCH_CREDIT_BYTES: usize = 1 << 20;

/// A request's name at this member; drawn by its door, never reused while the member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A watch stream's name at this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// What enters a member from its own process.
#[derive(Debug)]
#[non_exhaustive]
pub enum Request {
    /// A client's call; answered once by [`Output::Reply`].
    Call {
        /// Its name.
        id: RequestId,
        /// How long the client waits, if it said; the member's own limit holds anyway.
        within: Option<Nanos>,
        /// The client wants no answer at all rather than wait while there is no leader (`hasleader`).
        needs_leader: bool,
        /// What it asks.
        call: Call,
    },
    /// The client of this call is gone; no answer is wanted. A proposal may still be carried out.
    Cancel(RequestId),
    /// Something about a watch stream.
    Watch {
        /// Which stream.
        stream: StreamId,
        /// What.
        event: WatchRequest,
    },
    /// The flush handed out last for this group is durable.
    Flushed {
        /// The group.
        group: GroupId,
        /// The mark that came with it.
        mark: Position,
    },
    /// The disk has no room for the flush handed out last for this group; nothing of it was written.
    FlushRefused {
        /// The group.
        group: GroupId,
        /// The mark that came with it.
        mark: Position,
        /// The flush itself: its rows go out again with the next one.
        batch: StoreBatch,
    },
    /// The state store failed, or a value in it fails its checksum: the member must end.
    StoreFailed {
        /// The group.
        group: GroupId,
        /// A value failed its checksum: the disk id must be retired, not only the process ended.
        corrupt: bool,
    },
    /// An answer to [`Output::Snapshot`].
    Snapshot {
        /// The group.
        group: GroupId,
        /// What happened.
        event: SnapshotEvent,
        /// With [`SnapshotEvent::Installed`]: the state as the snapshot's store holds it, which the shell reads off the
        /// member's thread.
        state: Option<Box<StoredState>>,
    },
    /// The wall clock, in ms since 1970, as of now: every second or so. Drives stamps, never safety.
    WallClock(u64),
    /// An [`Output::FlushLight`] batch is durable.
    LightFlushed {
        /// Its turn.
        turn: u64,
    },
    /// The disk has no room for an [`Output::FlushLight`] batch; nothing of it was written.
    LightRefused {
        /// Its turn.
        turn: u64,
    },
    /// The member begins to shut down: move leaderships away, refuse new calls.
    Drain,
}

/// What a client asks.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Call {
    /// A range read: linearizable, or from this member's state as it is.
    Range {
        /// What to read.
        op: mvcc::RangeOp,
        /// From the local state, without asking anybody.
        serializable: bool,
    },
    /// Continues a range after a [`Reply::RangeChunk`] from this member.
    RangeRest(Box<RangeRest>),
    /// A put.
    Put(mvcc::PutOp),
    /// A delete.
    DeleteRange(mvcc::DeleteRangeOp),
    /// A transaction. A read-only one is served as a read.
    Txn {
        /// Compares and both branches.
        op: mvcc::TxnOp,
        /// Every range in it asked to be serializable (matters for a read-only one).
        serializable: bool,
    },
    /// Forget revisions.
    Compact(mvcc::CompactOp),
    /// Make a lease; id 0: the member draws one.
    LeaseGrant(mvcc::LeaseGrantOp),
    /// End a lease and delete its keys.
    LeaseRevoke(mvcc::LeaseRevokeOp),
    /// Renew a lease. Unknown: TTL 0.
    LeaseKeepAlive(i64),
    /// How long a lease has left. Unknown: TTL −1.
    LeaseTimeToLive {
        /// Which.
        id: i64,
        /// Also its keys.
        keys: bool,
    },
    /// All leases.
    Leases,
    /// Raise, clear or list alarms.
    Alarm {
        /// What to do.
        action: AlarmAction,
        /// Whose; 0: everybody's.
        member: u64,
        /// Which; `None`: all kinds.
        alarm: Option<AlarmKind>,
    },
    /// This member's state, at once.
    Status,
    /// The hash of all revisions up to this one; 0: the current.
    HashKv(i64),
    /// The hash of the whole state.
    Hash,
    /// Hand the leadership to this member (an etcd member id). Only the leader does.
    MoveLeader(u64),
    /// All members.
    MemberList {
        /// Ask the leader first.
        linearizable: bool,
    },
    /// A linearizable read of nothing: whether the cluster serves.
    Health,
    /// Return the free space in this member's store file to the file system. See [`Output::Defragment`].
    Defragment,
    /// Every group, as this member's replicas know it.
    Groups,
    /// Whether a group commits: a command that changes nothing goes through its log and is applied here.
    Probe {
        /// Its number.
        group: u32,
    },
    /// A blank member comes back in place of a lost disk; answered with [`Reply::MemberList`] once the wish is logged.
    /// The leader then makes the new disk a learner and, when it has caught up, a voter in place of the old one.
    Replace {
        /// The member's name, as the member table has it.
        name: String,
        /// The new disk.
        disk: NodeId,
        /// Where peers reach it.
        peer_addr: String,
    },
    /// Add a member that has not started yet; answered with [`Reply::MemberAdd`] once it is logged. The member starts as
    /// a learner; the leader promotes it once it has caught up, or with `learner` waits for [`Call::MemberPromote`].
    MemberAdd {
        /// Where peers will reach it: host and port.
        peer_addr: String,
        /// Its name, if it is settled already; empty: the process that comes says it (etcd's way).
        name: String,
        /// Wait for a promotion by hand.
        learner: bool,
    },
    /// Remove a member; answered with [`Reply::MemberList`] once the configuration without it is committed and applied.
    MemberRemove {
        /// Its etcd member id.
        member: u64,
    },
    /// Let a learner vote; answered with [`Reply::MemberList`] once it does, refused at once while it lags.
    MemberPromote {
        /// Its etcd member id.
        member: u64,
    },
    /// Peers reach a member at another address from now on; answered with [`Reply::MemberList`].
    MemberUpdate {
        /// Its etcd member id.
        member: u64,
        /// The address: host and port.
        peer_addr: String,
    },
    /// The process of an added member announces itself; answered with [`Reply::MemberList`] once its name and disk are
    /// bound to the record that waits for it: the one with this peer address, else the one with this name. Asked again
    /// it changes nothing.
    Join {
        /// The member's name.
        name: String,
        /// Its disk.
        disk: NodeId,
        /// Where peers reach it.
        peer_addr: String,
    },
}

/// The unread part of a large range. While it exists, compactions do not remove the rows that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRest {
    pub(super) scan: mvcc::RangeScan,
    pub(super) pin: Option<mvcc::HistoryPin>,
}

impl RangeRest {
    /// Prepares for a client that may take any time to ask for more. The range then reads only a few MiB ahead and
    /// does not delay compactions. As in etcd, it fails if its revision is removed meanwhile.
    pub fn pace_by_client(&mut self) {
        self.pin = None;
    }
}

/// What to do with alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmAction {
    /// List them.
    Get,
    /// Raise one.
    Activate,
    /// Clear it.
    Deactivate,
}

/// Why a member warns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// No space: the quota or the disk is full; what grows is refused.
    NoSpace,
    /// The state is damaged.
    Corrupt,
}

impl AlarmKind {
    /// The name that etcd uses for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// Calls that may wait for one defragmentation. Further ones get [`Refusal::Busy`].
pub const DEFRAGMENT_CALLS_MAX: usize = 64;

/// What goes with every answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Header {
    /// The cluster.
    pub cluster_id: u64,
    /// This member's etcd id.
    pub member_id: u64,
    /// The store's revision when the answer was made.
    pub revision: i64,
    /// This member's epoch.
    pub raft_term: u64,
}

/// What a call gave.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Reply {
    /// A whole range, or the last chunk of a large one.
    Range(mvcc::RangeResult),
    /// A chunk of a large range.
    RangeChunk {
        /// The next pairs of the answer.
        kvs: Vec<mvcc::KeyValue>,
        /// Pass this to [`Call::RangeRest`] for more, or drop it.
        rest: Box<RangeRest>,
    },
    /// A put.
    Put(mvcc::PutResult),
    /// A delete.
    DeleteRange(mvcc::DeleteRangeResult),
    /// A transaction.
    Txn(mvcc::TxnResult),
    /// Compacted.
    Compact,
    /// A lease.
    LeaseGrant {
        /// Its id.
        id: i64,
        /// Its time to live, in seconds.
        ttl: i64,
    },
    /// Revoked.
    LeaseRevoke,
    /// Renewed.
    LeaseKeepAlive {
        /// Its id.
        id: i64,
        /// Its time to live in seconds; 0: there is no such lease.
        ttl: i64,
    },
    /// What a lease has left.
    LeaseTimeToLive {
        /// Its id.
        id: i64,
        /// Seconds left; −1: there is no such lease.
        ttl: i64,
        /// Seconds at grant.
        granted: i64,
        /// Its keys, if asked.
        keys: Vec<Bytes>,
    },
    /// The ids of all leases, ascending.
    Leases(Vec<i64>),
    /// (Member id, kind) of each alarm concerned.
    Alarms(Vec<(u64, AlarmKind)>),
    /// This member's state.
    Status(Box<Status>),
    /// A hash.
    Hash {
        /// CRC32C.
        hash: u32,
        /// The lowest revision kept.
        compact_revision: i64,
        /// Up to which revision.
        hash_revision: i64,
    },
    /// Handed over.
    MoveLeader,
    /// The members.
    MemberList(Vec<MemberRecord>),
    /// Added.
    MemberAdd {
        /// The new member: it has no disk yet.
        member: MemberRecord,
        /// All members, the new one among them.
        members: Vec<MemberRecord>,
    },
    /// The cluster serves.
    Health,
    /// The store file is defragmented.
    Defragment,
    /// Every group with a replica here, ascending.
    Groups(Vec<GroupStatus>),
    /// A probe went through its group's log.
    Probe {
        /// Where it stands there.
        index: u64,
    },
}

/// One group, as this member's replica knows it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct GroupStatus {
    /// Its number.
    pub group: u32,
    /// The part the replica plays.
    pub role: Role,
    /// Member id of its leader; 0: none known.
    pub leader: u64,
    /// The leader's disk id; 0: none known.
    pub leader_disk: u64,
    /// Its term.
    pub term: u64,
    /// Known committed.
    pub commit: u64,
    /// Applied here.
    pub applied: u64,
    /// How many vote in it.
    pub voters: usize,
    /// It is idle and asleep: it sends nothing until somebody wants something of it.
    pub asleep: bool,
    /// The digest of its state: equal at equal applied index on every member.
    pub digest: u64,
}

/// This member's state.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Status {
    /// The part it plays in group 0.
    pub role: Role,
    /// The leader's etcd member id; 0: unknown.
    pub leader: u64,
    /// The last index committed, as known here.
    pub commit: u64,
    /// The last index applied here.
    pub applied: u64,
    /// The leader is known, and everything it had committed by then is applied here.
    pub caught_up: bool,
    /// A leader is known. In a new cluster this is true before the member table gives the leader an id.
    pub has_leader: bool,
    /// The size of the store's file. The member does not know it: the shell fills it in.
    pub db_bytes: u64,
    /// Bytes of the rows of keys, uncompacted history, leases and members.
    pub db_bytes_in_use: u64,
    /// Bytes of keys, history and leases at which writes are rejected.
    pub quota_bytes: u64,
    /// Keys now.
    pub keys: u64,
    /// Watchers here.
    pub watchers: u64,
    /// Leases.
    pub leases: u64,
    /// The state's digest.
    pub digest: u64,
    /// Alarms in force.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// Proposals that wait for their apply here.
    pub pending: u64,
    /// Leader changes seen since the start.
    pub leader_changes: u64,
    /// Proposals made, and those that failed.
    pub proposals: (u64, u64),
    /// Groups with a replica here.
    pub groups: u64,
    /// Those of them that this member leads.
    pub groups_led: u64,
    /// Those of them whose leader is not known here.
    pub groups_leaderless: u64,
    /// Those of them that are asleep.
    pub groups_asleep: u64,
}

/// What a door says about a watch stream.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum WatchRequest {
    /// A new stream. `needs_leader`: end it when the leader is lost.
    Open {
        /// The `hasleader` wish.
        needs_leader: bool,
    },
    /// A new watcher on it.
    Create(mvcc::WatchCreate),
    /// End one watcher.
    Cancel {
        /// Its id.
        watch_id: i64,
    },
    /// Say how far this stream is.
    Progress,
    /// The door has written so many of the bytes it was given.
    Taken {
        /// As the responses' `bytes` said.
        bytes: usize,
    },
    /// The stream is gone.
    Close,
}

/// What leaves a member for its own process.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// The answer to a call.
    Reply {
        /// The call.
        id: RequestId,
        /// Goes with the answer.
        header: Header,
        /// What it gave.
        result: Result<Reply, Refusal>,
    },
    /// Responses for a watch stream, in order.
    Watch {
        /// The stream.
        stream: StreamId,
        /// Goes with the responses.
        header: Header,
        /// What to write.
        responses: Vec<mvcc::WatchResponse>,
        /// What [`WatchRequest::Taken`] gives back when they are written.
        bytes: usize,
    },
    /// A watch stream ends with this error (the leader was lost, the member drains).
    WatchEnd {
        /// The stream.
        stream: StreamId,
        /// Why.
        refusal: Refusal,
    },
    /// Commit this to the group's store off this thread; answer [`Request::Flushed`], or on a full disk
    /// [`Request::FlushRefused`]. One at a time.
    Flush {
        /// The group.
        group: GroupId,
        /// What to commit.
        batch: StoreBatch,
        /// What it makes durable.
        mark: Position,
    },
    /// Commit this to the store of the groups beside 0 off this thread; answer
    /// [`Request::LightFlushed`], or on a full disk [`Request::LightRefused`]. One at a time.
    FlushLight {
        /// What to commit.
        batch: StoreBatch,
        /// Comes back in the answer.
        turn: u64,
    },
    /// Do this with the group's snapshots; answer [`Request::Snapshot`]. Behind all flushes asked before.
    Snapshot {
        /// The group.
        group: GroupId,
        /// What.
        op: SnapshotOp,
    },
    /// Role, leader or epoch changed.
    Role {
        /// The group.
        group: GroupId,
        /// The part now played.
        role: Role,
        /// The leader, as far as known.
        leader: Option<NodeId>,
        /// The epoch.
        epoch: u64,
    },
    /// The member table changed: these are the addresses to reach.
    Members(Vec<MemberRecord>),
    /// A disk of a removed member still speaks: make it reachable for some seconds, so that it can be told. Said at
    /// each of its words.
    Farewell {
        /// The disk.
        node: NodeId,
        /// Where peers reached it.
        addr: String,
    },
    /// The member must end, and why.
    Fatal(Fatal),
    /// The rows of compacted revisions are removed: defragment the store, then answer this [`Call::Defragment`].
    Defragment {
        /// The call to answer.
        id: RequestId,
        /// The header for the answer.
        header: Header,
    },
    /// After [`Request::Drain`]: nothing here leads any more.
    Drained,
}

/// Why a member must end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// The log or the store failed. Start again from disk.
    #[error("storage failed")]
    Storage,
    /// The store holds damage. Retire the disk id, come back by replacement.
    #[error("the state of group {0} is damaged")]
    Corrupt(GroupId),
    /// The log is damaged, and nobody could lead without this member to repair it from. Keep the disk id: none could take
    /// its place.
    #[error("the log of group {0} is damaged")]
    Faulty(GroupId),
    /// The cluster was formed with another number of groups than this member was told.
    #[error("this cluster has {cluster} groups, not {mine}: start this member with --groups {cluster}")]
    Groups {
        /// What this member was told.
        mine: u32,
        /// What holds.
        cluster: u32,
    },
    /// The cluster was formed with other protocols than this member was told.
    #[error("this cluster replicates by {cluster}, not {mine}: start this member with --protocol {cluster}")]
    Protocols {
        /// What this member was told.
        mine: String,
        /// What holds.
        cluster: String,
    },
    /// The log holds an operation this version does not know.
    #[error("entry {index} of group {group} has operation {op}, which this version does not know: upgrade this member")]
    UnknownOperation {
        /// The group.
        group: GroupId,
        /// The entry.
        index: u64,
        /// The operation's number.
        op: u32,
    },
    /// Another disk took this member's place.
    #[error("this member's disk was replaced; its directory cannot come back")]
    Replaced,
    /// This member was removed from the cluster. What waited, and every call from here on, is answered with
    /// [`Refusal::Stopped`] or [`Refusal::Ended`]. An orderly end: the directory must never start again.
    #[error("this member was removed from the cluster; its directory cannot come back")]
    Removed,
}

impl Fatal {
    /// Says that the member ends: as an error, but for the orderly end.
    pub(super) fn log(&self) {
        match self {
            Self::Removed => tracing::info!(fatal = %self, "the member ends"),
            _ => tracing::error!(fatal = %self, "the member ends"),
        }
    }
}

/// Why a call was refused. One table at each door turns it into the protocol's own words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The request breaks a rule of the key-value store.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// There is no leader, and the client does not want to wait.
    #[error("no leader")]
    NoLeader,
    /// This member does not lead, and only the leader can.
    #[error("not leader")]
    NotLeader,
    /// Too many requests wait here; this one was never proposed. Try again later.
    #[error("too many requests")]
    Busy,
    /// The store was not defragmented, for this reason. No data is lost; remove the cause and retry.
    #[error("cannot defragment: {0}")]
    Defragment(Box<str>),
    /// The quota or the disk is full.
    #[error("no space")]
    NoSpace,
    /// The state is damaged; nothing is written until the alarm is cleared.
    #[error("corrupt")]
    Corrupt,
    /// No answer came in time: the outcome is unknown.
    #[error("timed out: outcome unknown")]
    TimedOut,
    /// The time ran out before the write could be sent to a leader. It has no effect, so a retry is safe.
    #[error("timed out waiting for a leader")]
    NeverProposed,
    /// The entry reached this member inside a snapshot, or the member ends: the outcome is unknown.
    #[error("outcome unknown")]
    Unknown,
    /// The request is too large.
    #[error("request is too large: {bytes} > {bytes_max} bytes")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The transfer's target is not a voter, or did not take over in time.
    #[error("bad leader transferee")]
    BadTransferee,
    /// The transfer did not finish in time.
    #[error("leader transfer timed out")]
    TransferTimedOut,
    /// There is no such member.
    #[error("member not found")]
    MemberNotFound,
    /// The disk that is to be replaced, or another that is coming in its place, is connected to this member or just
    /// takes over: stop that member first, and ask again.
    #[error("member {name} still runs under another disk id: stop it before its disk is replaced")]
    StillHere {
        /// Whose disk.
        name: String,
    },
    /// Another disk came for the member since this one asked: nothing was changed. If it is the living one, ask again.
    #[error("another disk came for member {name} since this was asked: ask again")]
    Overtaken {
        /// Whose disk.
        name: String,
    },
    /// A member with this id, name or disk is there already.
    #[error("there is such a member already: take another name, or remove that member first")]
    MemberExists,
    /// Another member has this peer address.
    #[error("another member has this peer address: give each member its own")]
    PeerUrlExists,
    /// A peer address that is none.
    #[error("the peer address must be one host:port")]
    BadPeerUrl,
    /// The cluster has as many learners as it may: promote or remove one first.
    #[error("the cluster has {max} learners, which is the most it may have: promote or remove one first")]
    TooManyLearners {
        /// How many there may be.
        max: usize,
    },
    /// The cluster has as many voters, with those that wait to become one, as it may.
    #[error("a cluster has at most {max} voters: remove one first, or add this member as a learner")]
    TooManyVoters {
        /// How many there may be.
        max: usize,
    },
    /// Only a learner can be promoted.
    #[error("can only promote a learner member")]
    NotLearner,
    /// The learner has not started, or not caught up: ask again when it has.
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The change would leave a cluster that cannot serve: too few members have started.
    #[error("too few members would be left that have started")]
    NotEnoughStarted,
    /// The change would leave a cluster that cannot serve: too few of its voters are heard of. Mend them first.
    #[error("unhealthy cluster: too few of the voters that would be left are alive")]
    Unhealthy,
    /// Nobody added the member that wants to join.
    #[error("no member was added with this peer address: run `triune member add` first")]
    NotAdded,
    /// The disk that wants to join was removed, or replaced, before: a disk id never comes back.
    #[error("this disk was removed from the cluster: start with an empty data directory")]
    DiskIsGone,
    /// The member is shutting down, or was removed; this call was not carried out.
    #[error("stopped")]
    Stopped,
    /// The member was removed while the call was under way: the outcome is unknown.
    #[error("stopped: outcome unknown")]
    Ended,
    /// The cluster has fewer groups.
    #[error("there is no group {group}: this cluster has {count}")]
    NoSuchGroup {
        /// The group asked for.
        group: u32,
        /// How many there are.
        count: u32,
    },
    /// The key belongs to a store that is not built yet.
    #[error("{store} is not built yet: keys under {prefix} are reserved")]
    Reserved {
        /// Which store.
        store: &'static str,
        /// The prefix.
        prefix: &'static str,
    },
}

/// The rules of the key-value store a request can break, from every one of its operations. etcd's fixed texts stand
/// beside the originals in [`mvcc`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KvError {
    /// etcd: `etcdserver: key is not provided`.
    #[error("key is not provided")]
    EmptyKey,
    /// No such key, or an empty step of a transaction. etcd: `etcdserver: key not found`.
    #[error("key not found")]
    KeyNotFound,
    /// etcd: `etcdserver: value is provided`.
    #[error("value is provided together with ignore_value")]
    ValueProvided,
    /// etcd: `etcdserver: lease is provided`.
    #[error("lease is provided together with ignore_lease")]
    LeaseProvided,
    /// etcd: `etcdserver: too many operations in txn request`.
    #[error("too many operations in the transaction, at most {max}")]
    TooManyOps {
        /// The limit of this level.
        max: usize,
    },
    /// etcd: `etcdserver: duplicate key given in txn request`.
    #[error("a key is written twice, or written and deleted, in one path of the transaction")]
    DuplicateKey,
    /// etcd: `etcdserver: invalid sort option`.
    #[error("invalid sort option")]
    InvalidSortOption,
    /// etcd: `etcdserver: mvcc: required revision has been compacted`.
    #[error("the revision has been compacted, the oldest is {compacted}")]
    Compacted {
        /// The oldest revision that can be read.
        compacted: mvcc::Revision,
    },
    /// etcd: `etcdserver: mvcc: required revision is a future revision`.
    #[error("the revision is a future one, the current is {current}")]
    FutureRev {
        /// The current revision.
        current: mvcc::Revision,
    },
    /// etcd: `etcdserver: requested lease not found`.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// etcd: `etcdserver: lease already exists`.
    #[error("lease already exists")]
    LeaseExists,
    /// etcd: `etcdserver: too large lease TTL`.
    #[error("too large lease time to live, at most {max} s")]
    LeaseTtlTooLarge {
        /// The limit.
        max: i64,
    },
    /// A rule the store has and this list does not name yet.
    #[error("the request breaks a rule of the store")]
    Unnamed,
}

impl From<mvcc::RequestError> for KvError {
    fn from(e: mvcc::RequestError) -> Self {
        match e {
            mvcc::RequestError::EmptyKey => Self::EmptyKey,
            mvcc::RequestError::ValueProvided => Self::ValueProvided,
            mvcc::RequestError::LeaseProvided => Self::LeaseProvided,
            mvcc::RequestError::TooManyOps { max } => Self::TooManyOps { max },
            mvcc::RequestError::DuplicateKey => Self::DuplicateKey,
            mvcc::RequestError::InvalidSortOption => Self::InvalidSortOption,
            mvcc::RequestError::KeyNotFound => Self::KeyNotFound,
            _ => Self::Unnamed,
        }
    }
}

impl From<mvcc::NoRefusal> for KvError {
    fn from(never: mvcc::NoRefusal) -> Self {
        match never {}
    }
}

impl From<mvcc::PutError> for KvError {
    fn from(e: mvcc::PutError) -> Self {
        match e {
            mvcc::PutError::LeaseNotFound => Self::LeaseNotFound,
            mvcc::PutError::KeyNotFound => Self::KeyNotFound,
            _ => Self::Unnamed,
        }
    }
}

impl From<mvcc::TxnError> for KvError {
    fn from(e: mvcc::TxnError) -> Self {
        match e {
            mvcc::TxnError::LeaseNotFound => Self::LeaseNotFound,
            mvcc::TxnError::KeyNotFound => Self::KeyNotFound,
            mvcc::TxnError::Compacted { compacted } => Self::Compacted { compacted },
            mvcc::TxnError::FutureRev { current } => Self::FutureRev { current },
            _ => Self::Unnamed,
        }
    }
}

impl From<mvcc::CompactError> for KvError {
    fn from(e: mvcc::CompactError) -> Self {
        match e {
            mvcc::CompactError::Compacted { compacted } => Self::Compacted { compacted },
            mvcc::CompactError::FutureRev { current } => Self::FutureRev { current },
            _ => Self::Unnamed,
        }
    }
}

impl From<mvcc::LeaseGrantError> for KvError {
    fn from(e: mvcc::LeaseGrantError) -> Self {
        match e {
            mvcc::LeaseGrantError::LeaseNotFound => Self::LeaseNotFound,
            mvcc::LeaseGrantError::LeaseExists => Self::LeaseExists,
            mvcc::LeaseGrantError::LeaseTtlTooLarge { max } => Self::LeaseTtlTooLarge { max },
            _ => Self::Unnamed,
        }
    }
}

impl From<mvcc::LeaseRevokeError> for KvError {
    fn from(e: mvcc::LeaseRevokeError) -> Self {
        match e {
            mvcc::LeaseRevokeError::LeaseNotFound => Self::LeaseNotFound,
            _ => Self::Unnamed,
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
