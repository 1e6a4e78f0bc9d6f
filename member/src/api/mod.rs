//! The interface between the pure member and the code that runs it.
//!
//! The member holds no channels. A call carries an ID chosen by its API, and the reply carries the ID back.

mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use triune_consensus::Role;
use triune_consensus::{SnapshotEvent, SnapshotOp};
use triune_storage::{DiskSpace, Epoch, StoreBatch};
use triune_transport::{GroupId, Nanos, NodeId};

pub use self::timeline::Timeline;
pub use crate::error::{AuthError, Fatal, OwnError, RequestError, TokenError};
use crate::format::cut::Fence;
pub use crate::format::time::{ClusterClock, Time};
pub use crate::ids::{CommandId, FIRST_GROUP, RequestId};
use crate::limits::memory::MemoryUse;
use crate::placement::{Placement, Throttle};
pub use crate::store::Reply;
use crate::store::list::StoredState;
pub use crate::store::status::{
    AlarmKind, Condition, DigestStatus, DiskLevel, GroupStatus, Header, Health, MemoryLevel, ReplicaProgress, Reports,
    ResourcePressure, Status,
};
use crate::store::{Engine, Event, Input, Job, LeaderRequest, Op, Ops, Query};
use crate::system::MemberRecord;
use crate::users::Principal;

/// A message to the member from its own process.
#[derive(Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Request {
    /// Gets exactly one [`Output::Reply`].
    Call { id: RequestId, wait: WaitPolicy, call: Call },
    /// The client no longer waits for this call. A write may still take effect.
    Cancel(RequestId),
    /// The response to [`Output::Resend`] with the writes whose clients still wait.
    Resend(Resend),
    /// A one-way message to a store.
    Store { group: GroupId, input: Input },
    /// Like `Store`, for the result of an [`Output::Offload`]. It overtakes the messages behind a paused entry.
    Resume { group: GroupId, input: Input },
    /// The last [`Output::Flush`] of this file is durable.
    Flushed(StoreFile),
    /// The disk was too full for this flush. Each group's batch was written completely or not at all.
    FlushRejected(Flush),
    /// The size and the free space of the disk. Send it when they change.
    DiskSpace(DiskSpace),
    /// The memory of the process. Send it when it changes, and at least each second.
    Memory(MemoryUse),
    /// Whether the disk is too full for a snapshot that this member needs. Send it when that changes.
    SnapshotRejected(bool),
    /// A store file failed, and the member must stop. If it is `corrupt`, the disk ID must be retired too.
    StoreFailed { group: GroupId, corrupt: bool },
    /// The response to [`Output::Snapshot`]. `state` accompanies [`SnapshotEvent::Installed`].
    Snapshot { group: GroupId, event: SnapshotEvent, state: Option<Box<StoredState>> },
    /// A snapshot has replaced the group's rows, and both states do not fit in memory. The member frees the old one,
    /// and the group's reads wait. [`SnapshotEvent::Installed`] must follow.
    Unload(GroupId),
    /// The response to [`Output::OpenGroup`].
    GroupOpened { group: GroupId, state: Box<StoredState> },
    /// The response to [`Output::DeleteGroup`].
    GroupDeleted(GroupId),
    /// The member has caught up in group 0 after its start, and is still catching up in these groups.
    CatchingUp(BTreeSet<GroupId>),
    /// The member has caught up in one of the groups of `CatchingUp`.
    CaughtUp(GroupId),
    /// The system clock read `ms`, as Unix time, when the monotonic clock read `at`. Send it about once a second.
    WallClock { ms: u64, at: Nanos },
    /// Transfers the leadership of the group to any other voter, if this member has it. The only voter begins a new term.
    Resign(GroupId),
    /// Requests an [`Output::Lease`] on the group, if this member leads it. The lease is renewed for
    /// [`LEASE_RENEWED_FOR`](triune_consensus::LEASE_RENEWED_FOR), and keeps an idle group from quiescing.
    Lease(GroupId),
    /// The response to [`Output::HandOver`]. If `to` is `None`, the transfer fails.
    HandedOver { group: GroupId, epoch: u64, to: Option<NodeId> },
    /// Expedites the next flush, because a caller needs the applied changes in the state files. It has no response.
    Flush,
    /// The archive has each group's log up to its index. With [`ArchiveMode::Required`](crate::format::cut::ArchiveMode),
    /// writes are accepted until the monotonic clock reaches `writable_until`.
    Archived { indexes: BTreeMap<GroupId, u64>, writable_until: Nanos },
    /// Raises or lifts the fence in each group that this member leads. Resend it periodically, because leaders change.
    Fence(Fence),
    /// Begins a shutdown: the member transfers its leaderships and rejects new calls.
    Drain,
}

impl Request {
    /// Wraps a call with the default [`WaitPolicy`].
    pub fn call(id: RequestId, call: Call) -> Self {
        Self::Call { id, wait: WaitPolicy::default(), call }
    }
}

/// How long a call may wait. By default it waits through an election, up to the member's own timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitPolicy {
    /// Shortens the member's own timeout.
    pub timeout: Option<Nanos>,
    /// Fails the call with [`RequestError::NoLeader`] if there is no leader when it arrives.
    pub require_leader: bool,
    /// When a large write waits at this member, so that small ones can pass it.
    pub pacing: Pacing,
    /// Fails the call with [`RequestError::NotLeader`] unless this member leads its group in this epoch. A write then
    /// never goes to a later leader, and has an unknown outcome if the epoch ends first. This is for a call on behalf of
    /// another member's client, whose disconnect this member cannot see. It is served during a shutdown too.
    pub leader_epoch: Option<u64>,
}

/// When a write of 8 KiB or more is held back. A smaller one never is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pacing {
    /// While the log or the state file has a backlog.
    #[default]
    Always,
    /// Only while the state file is so far behind that the member would soon stop applying.
    IfCongested,
    /// For a write that merges the small writes of many clients.
    Never,
}

/// Which writes a read must see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Every write that any member acknowledged before the read began.
    Linearizable,
    /// The same, as long as the members' clocks keep within their drift. The leader serves it under its lease, without a
    /// message, unless `consensus.read` is `read-index`. While it has such reads, an election after its crash waits for
    /// that lease. No write may depend on the result.
    Leased,
    /// Those that this member has applied. The read may be stale, but needs no leader. etcd calls it serializable.
    Local,
}

impl Consistency {
    /// Returns `Linearizable` if `condition` holds, and `Local` otherwise.
    pub const fn linearizable_if(condition: bool) -> Self {
        if condition { Self::Linearizable } else { Self::Local }
    }
}

/// A client's request to a store or to the cluster. `member` is always an etcd member ID.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Call {
    /// One log entry. It is applied at most once, and completes when this member applies it. Concurrent writes may be
    /// applied in any order: a small one can pass a large one, and any can pass one that is resent.
    Write { group: GroupId, ops: Ops },
    /// Like `Write`, but applied only after `previous`, a write to the same group that still waits for its response. An
    /// election or a lost message cannot reorder the two.
    ///
    /// If `previous` is not applied, or its outcome is unknown, this call fails with the same rejection. It fails with
    /// [`RequestError::Busy`] if `previous` has completed, or is followed by another call already.
    WriteAfter { previous: RequestId, group: GroupId, ops: Ops },
    /// Served from this member's state.
    Read { group: GroupId, query: Query, consistency: Consistency },
    /// Served by the group's leader.
    LeaderRequest { group: GroupId, request: LeaderRequest },
    /// Like `call`, but a write or read is rejected unless `principal` has the permissions. Outside group 0, the
    /// permissions are those that this member knows when the call arrives. For any other call, the API must check them.
    By { principal: Principal, call: Box<Self> },
    /// Raises, clears or lists alarms. Member 0 selects all members, and `None` all kinds.
    Alarm { action: AlarmAction, member: u64, alarm: Option<AlarmKind> },
    /// Returns this member's [`Status`]. It is served locally, even during a shutdown.
    Status,
    /// Returns the digest of group 0 on this member.
    Digest,
    /// Transfers the leadership of group 0 to this member. Only the leader accepts it.
    MoveLeader(u64),
    /// Returns the member table.
    MemberList(Consistency),
    /// An empty linearizable read. It succeeds if the cluster is available.
    Health,
    /// Like `Health`, in any group. It succeeds once this replica has applied all that was committed before.
    CatchUp(GroupId),
    /// Returns the free space in group 0's store file to the file system. See [`Output::Defragment`].
    Defragment,
    /// Lists the groups that have a replica here, as those replicas see them.
    Groups,
    /// Lists all groups with their voters and their moves. It is served locally.
    Placement,
    /// Adds data groups until the cluster has this many. They are spread over the running members.
    AddDataGroups { total: u32 },
    /// Begins to move a group to these disks; the first should lead. Unless it is paused, the planner may undo that.
    MoveGroup { group: GroupId, target: Vec<NodeId> },
    /// Recovers a data group from its surviving replica after a permanent loss of quorum. Unless `allow_empty`, it is
    /// rejected with [`RequestError::Invalid`] if no voter is left. If several replicas are, `from` must name the disk
    /// of one. Make a linearizable read first.
    RecoverGroup { group: GroupId, from: Option<NodeId>, allow_empty: bool },
    /// Sets how fast groups move.
    SetThrottle(Throttle),
    /// Takes a [cut](crate::format::cut), unless the logs end exactly at these indexes. Only the leader of group 0 accepts it,
    /// one at a time. It fails while a group has no leader, and can be retried.
    Cut { unless_at: BTreeMap<GroupId, u64> },
    /// Appends a no-op to a group's log.
    Probe { group: u32 },
    /// Raises the cluster version to the newest that any member understands. Rejected with [`RequestError::Invalid`]
    /// while a member is older or unreachable. It uses this member's table, so make a linearizable read first.
    RaiseVersion,
    /// Registers an empty disk in place of a member's lost one. The leader then adds it as a learner, and swaps it for
    /// the old voter when it has caught up.
    Replace { name: String, disk: NodeId, peer_addr: String },
    /// Adds a member that has not started. It is promoted when it has caught up, unless it is to stay a `learner`. If
    /// `name` is empty, the process that joins supplies it. With data groups, the planner chooses the voters among all
    /// members, and `learner` is rejected.
    MemberAdd { peer_addr: String, name: String, learner: bool },
    /// Completes when the configuration without the member is applied. Its groups move away first, and that continues
    /// after the call has timed out. Rejected with [`RequestError::Invalid`] if the other members cannot take them.
    MemberRemove { member: u64 },
    /// Cancels a pending removal.
    MemberKeep { member: u64 },
    /// Completes when the learner has become a voter. Rejected while it lags.
    MemberPromote { member: u64 },
    /// Changes a member's peer address until its next start.
    MemberUpdate { member: u64, peer_addr: String },
    /// Binds a process to the added member with this peer address, or else with this name. It is idempotent.
    Join { name: String, disk: NodeId, peer_addr: String },
}

/// Shorthands for calls to group 0.
impl Call {
    /// Writes to one store.
    pub fn write(op: impl Into<Op>) -> Self {
        Self::Write { group: FIRST_GROUP, ops: Ops::One(op.into()) }
    }

    /// Writes to several stores atomically. See [`Ops::All`].
    pub const fn commit(ops: Vec<Op>) -> Self {
        Self::Write { group: FIRST_GROUP, ops: Ops::All(ops) }
    }

    /// Performs a linearizable read of one store.
    pub fn read<E: Engine>(query: E::Query) -> Self {
        Self::read_with::<E>(query, Consistency::Linearizable)
    }

    /// Reads this member's replica of one store, which may be stale.
    pub fn read_local<E: Engine>(query: E::Query) -> Self {
        Self::read_with::<E>(query, Consistency::Local)
    }

    /// Reads one store with a consistency that is chosen at run time.
    pub fn read_with<E: Engine>(query: E::Query, consistency: Consistency) -> Self {
        Self::Read { group: FIRST_GROUP, query: Query::new::<E>(query), consistency }
    }

    /// Sends a request to the leader.
    pub fn leader_request<E: Engine>(request: &impl prost::Message) -> Self {
        Self::LeaderRequest { group: FIRST_GROUP, request: LeaderRequest::new::<E>(request) }
    }

    /// Directs a write, a read or a leader request to another group.
    #[must_use]
    pub const fn in_group(mut self, other: GroupId) -> Self {
        if let Self::Write { group, .. }
        | Self::WriteAfter { group, .. }
        | Self::Read { group, .. }
        | Self::LeaderRequest { group, .. } = &mut self
        {
            *group = other;
        }
        self
    }

    /// Makes the member check the permissions of `principal`. See [`Call::By`].
    #[must_use]
    pub fn by(self, principal: Principal) -> Self {
        Self::By { principal, call: Box::new(self) }
    }
}

/// The actions of etcd's `AlarmRequest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum AlarmAction {
    Get,
    Activate,
    Deactivate,
}

/// A message from the member to its own process.
#[derive(Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Output {
    /// The response to a [`Request::Call`].
    Reply { id: RequestId, header: Header, result: Result<Reply, RequestError>, timeline: Timeline },
    /// Remove the writes whose clients have disconnected, and send the rest back as [`Request::Resend`].
    Resend(Resend),
    /// A one-way message from a store.
    Store { group: GroupId, header: Header, event: Event },
    /// Run this on another thread, then send its result as [`Request::Resume`].
    Offload { group: GroupId, job: Job<Input> },
    /// Commit these rows on another thread, then send [`Request::Flushed`] or [`Request::FlushRejected`].
    Flush(PlannedFlush),
    /// Execute this after all earlier flushes, then send [`Request::Snapshot`].
    Snapshot { group: GroupId, op: SnapshotOp },
    /// Open the rows of this data group, or create them, after all earlier outputs for the state files. Then send
    /// [`Request::GroupOpened`].
    OpenGroup(GroupId),
    /// Remove this data group's rows atomically, in order with the other outputs. Then send [`Request::GroupDeleted`].
    DeleteGroup(GroupId),
    /// The placement table has changed.
    Placement(Arc<Placement>),
    /// This member starts or stops serving a data group. Its writes and reads get [`RequestError::NotHosted`]
    /// otherwise.
    Hosting { group: GroupId, is_hosted: bool },
    /// Gossip reports a new leader or epoch of this data group, or the last report has expired.
    Leader { group: GroupId, leader: Option<NodeId>, epoch: u64 },
    /// The data groups whose leaders reject the writes that need [`Space::Spare`](crate::store::Space::Spare).
    ShortOfSpace(BTreeSet<GroupId>),
    /// The role of the local replica, the leader or the epoch has changed.
    Role { group: GroupId, role: Role, leader: Option<NodeId>, epoch: u64 },
    /// This member has stopped following the group's log, or follows it again. It stops if its storage fails, or if it
    /// is cut off or applies nothing for longer than an election takes. Cancel everything that waits for a change then,
    /// so that clients fail over to another member. A replica is initially following.
    Following { group: GroupId, is_following: bool },
    /// The new member table. The transport must reach all of [`MemberRecord::peers`].
    Members(Vec<MemberRecord>),
    /// The members that fall behind for lack of disk space or memory, or because their disks hang. This one may be
    /// among them. Send no clients to them.
    Stuck(Vec<NodeId>),
    /// The members that are [`Condition::Slow`] or worse, possibly this one. Clients should prefer other members.
    Slow(Vec<NodeId>),
    /// The peers that are connected, and have reported in the last few seconds. At first there are none.
    Responsive(Vec<NodeId>),
    /// The peers that are shutting down, or wait for a snapshot to replace a corrupt state.
    OutOfService(Vec<NodeId>),
    /// The peers that have [diverged](Self::Diverged) in any group, and have not begun their repair.
    DivergedPeers(Vec<NodeId>),
    /// The peers whose election priority is lower than this member's.
    LowerPriority(Vec<NodeId>),
    /// The progress of all replicas of `member`, which may be this one. It is sent at least once a second.
    Replicas { member: NodeId, replicas: Vec<ReplicaProgress> },
    /// The link to this peer has closed.
    Disconnected(NodeId),
    /// A removed member still sends frames. Keep it reachable for some seconds, so that it learns of its removal.
    RemovedPeer { node: NodeId, addr: String },
    /// The group's state differs from that of a majority of its voters, so this member no longer serves or leads it.
    /// Move its state file aside, and restart the member.
    Diverged(GroupId),
    /// The member has stopped for this reason.
    Fatal(Fatal),
    /// The rows of compacted revisions are removed. Defragment the file, then respond to this [`Call::Defragment`].
    Defragment { id: RequestId, header: Header },
    /// This member's lease on the group in term `epoch` lasts `until` this time, or has ended. An early end must take
    /// effect before any later frame is sent, because that frame may start an election.
    Lease { group: GroupId, epoch: u64, until: Option<Nanos> },
    /// A transfer of the leadership waits until a leased store has finished its work, and picked one of the `candidates`.
    /// The only candidate is this member itself if a change of the configuration is about to begin a new term.
    HandOver { group: GroupId, epoch: u64, candidates: Vec<NodeId> },
    /// The cluster's time is known, or has changed. It precedes every entry that this member stamps with it.
    Clock(ClusterClock),
    /// Sent after [`Request::Drain`] when this member no longer leads any group.
    Drained,
}

/// Delayed writes that could be sent to the leader now. A client may have timed out meanwhile and failed over to
/// another member. Its old write must not take effect after its next one.
#[derive(Clone, Debug)]
pub struct Resend {
    pub(crate) group: GroupId,
    /// The response is invalid in any other epoch.
    pub(crate) epoch: Epoch,
    /// Each call with the sequence number of its command.
    pub(crate) calls: Vec<(RequestId, u64)>,
}

impl Resend {
    /// Keeps the calls for which `waits` holds.
    pub fn retain(&mut self, mut waits: impl FnMut(RequestId) -> bool) {
        self.calls.retain(|(id, _)| waits(*id));
    }
}

/// Rows to commit, atomically for each group. Each file has at most one flush in flight.
#[derive(Debug)]
pub struct Flush {
    /// The file that all of `batches` belong to.
    pub file: StoreFile,
    /// What each group has changed since its last durable flush.
    pub batches: Vec<(GroupId, StoreBatch)>,
}

/// A [`Flush`] that is not yet merged with the rows that a full disk has rejected before.
#[derive(Debug)]
pub struct PlannedFlush {
    pub(crate) flush: Flush,
    /// Only groups of `flush` are listed.
    pub(crate) rejected: BTreeMap<GroupId, StoreBatch>,
}

impl PlannedFlush {
    /// Returns the rows to commit. After a rejection this sorts them all, so it belongs on the thread that commits.
    #[must_use]
    pub fn merge(self) -> Flush {
        let Self { mut flush, mut rejected } = self;
        for (group, batch) in &mut flush.batches {
            if let Some(earlier) = rejected.remove(group) {
                *batch = earlier.followed_by(std::mem::take(batch));
            }
        }
        flush
    }
}

/// A file that holds the rows of groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFile {
    /// Group 0's own file.
    First,
    /// The file of all other groups. One sync flushes any number of them.
    Shared,
}

/// Calls that may wait for one defragmentation. Further ones get [`RequestError::Busy`].
pub(crate) const DEFRAGMENT_CALLS_MAX: usize = 64;
