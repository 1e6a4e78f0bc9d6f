//! The messages between a member's three machines. The machines share nothing else.
//!
//! Each machine has one FIFO inbox, with its own message type: [`ToFrontend`], [`ToReplicator`] and [`ToState`]. A
//! message about one group is wrapped in these: [`ToPipeline`], [`ToReplica`] and [`ToGroup`].
//!
//! In production all three inboxes are emptied after every input. The simulator leaves messages in them and picks the
//! machine that runs next.
//!
//! 1. `replicator → state` carries entries, snapshots and role changes in the order in which the replica produced them.
//! 2. `state → frontend` carries a command's response before the progress report that includes the command.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use triune_consensus::session::{SessionId, SessionTable};
use triune_consensus::{
    AdminError, AdminId, AdminOp, Configuration, Entry, FetchId, Index, MachineEffect, Position, ReadError, ReadId,
    Role, SnapshotDescriptor, SnapshotEvent, SnapshotOp,
};
use triune_storage::{DiskSpace, Epoch, IoSeq};
use triune_transport::{GroupId, LinkSession, Nanos, NodeId};

use super::data_log::Owner;
use super::forward::{self, CutFrame, Forward, LeaderGossip, Rejection};
use super::peer_status::{GroupFootprint, PeerStatus};
use crate::api::{
    Call, DiskLevel, Flush, GroupStatus, Header, Output, Reply, RequestError, RequestId, ResourcePressure, Status,
    StoreFile, Timeline, WaitPolicy,
};
use crate::format::command::Command;
use crate::format::cut::Fence;
use crate::format::time::{Report, Time};
use crate::ids::{CommandId, Ticket};
use crate::limits::footprint::{Allowance, FootprintLimit, Ledger};
use crate::limits::memory::MemoryUse;
use crate::placement::{Placement, Stripe, Transferred};
use crate::store::list::StoredState;
use crate::store::{Input, LeaderRequest, Op, Query};
use crate::system::MemberRecord;
use crate::users::Principal;
use crate::version::ClusterVersion;

/// What the driver must do for the member: writes, frames and outputs.
pub(super) type Effects = Vec<MachineEffect<Output>>;

/// The shortest stall that is reported to the stores. A shorter one endangers no lease: clients renew with two thirds
/// left.
pub(super) const STALL_MIN: Nanos = Nanos::from_millis(500);

/// The inboxes of the three machines.
#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) replicator: VecDeque<ToReplicator>,
    pub(super) state: VecDeque<ToState>,
    pub(super) frontend: VecDeque<ToFrontend>,
    /// The size of all entries that the state machine has applied, in any group. The frontend paces its writes by it.
    /// It changes with every entry, so it is a counter rather than a message.
    pub(super) applied_bytes: u64,
}

/// The time, and everything that a machine can write to during a turn.
pub(super) struct Turn<'a> {
    pub(super) now: Nanos,
    pub(super) queues: &'a mut Queues,
    pub(super) out: &'a mut Effects,
}

impl Turn<'_> {
    pub(super) fn push_replica(&mut self, group: GroupId, message: ToReplica) {
        self.queues.replicator.push_back(ToReplicator::Replica(group, message));
    }

    pub(super) fn push_group(&mut self, group: GroupId, message: ToGroup) {
        self.queues.state.push_back(ToState::Group(group, message));
    }

    pub(super) fn push_pipeline(&mut self, group: GroupId, message: ToPipeline) {
        self.queues.frontend.push_back(ToFrontend::Pipeline(group, message));
    }

    pub(super) fn output(&mut self, output: Output) {
        self.out.push(MachineEffect::Output(output));
    }

    /// Responds to a call that has reached neither a log nor a store.
    pub(super) fn reply(&mut self, id: RequestId, header: Header, result: Result<Reply, RequestError>) {
        self.reply_timed(id, header, result, Timeline::default());
    }

    pub(super) fn reply_timed(
        &mut self,
        id: RequestId,
        header: Header,
        result: Result<Reply, RequestError>,
        timeline: Timeline,
    ) {
        self.output(Output::Reply { id, header, result, timeline });
    }

    pub(super) fn send(&mut self, to: NodeId, group: GroupId, message: &Forward) {
        let frame = forward::encode(group, message).into();
        self.out.push(MachineEffect::Send { to, channel: message.channel(), frame });
    }
}

/// A message for the replicator.
#[derive(Debug)]
pub(super) enum ToReplicator {
    Replica(GroupId, ToReplica),
    /// A peer's frame for one of the replicas, or its shared heartbeat.
    Frame {
        from: NodeId,
        session: LinkSession,
        frame: Bytes,
    },
    /// The link to a peer has opened or closed.
    Link {
        peer: NodeId,
        session: LinkSession,
        up: bool,
    },
    /// The process of this peer seems to have crashed.
    CrashHint(NodeId),
    Timeout,
    DiskSpace(DiskSpace),
    /// Whether the disk is too full for a snapshot that this member needs.
    SnapshotRejected(bool),
    /// Whether the log or a store file has found the disk full.
    DiskFull(bool),
    /// The host has measured the memory of the process.
    Memory(MemoryUse),
    /// The footprint of a group that this member leads has changed. `None` if its term has ended.
    Footprint(GroupId, Option<GroupFootprint>),
    FootprintLimit(FootprintLimit),
    PeerStatus(NodeId, PeerStatus),
    /// The groups in which this member has yet to catch up after its start.
    CatchingUp(BTreeSet<GroupId>),
    CaughtUp(GroupId),
    Clock(ToClock),
    /// The placement table at `index` of group 0, and the voters of group 0 that are not to leave.
    Placement {
        index: Index,
        first_voters: BTreeSet<NodeId>,
        table: Arc<Placement>,
    },
    /// Start the replica of a data group. It has no applied position if it is empty.
    Open {
        group: GroupId,
        replica: NodeId,
        applied: Option<SnapshotDescriptor>,
    },
    /// Stop the replica of a data group if it runs, empty its log, and respond with `ToState::Erased`.
    Erase(GroupId),
    /// Stop the replica of a data group, keep its log, and respond with `ToState::Closed`.
    Close(GroupId),
    /// Make `replica` the only voter in the log of a data group that is not running, and respond with
    /// `ToState::Closed`.
    Force {
        group: GroupId,
        replica: NodeId,
        applied: Option<SnapshotDescriptor>,
    },
    /// Take a cut for this call, unless the logs end at these indexes.
    Cut(RequestId, BTreeMap<GroupId, u64>),
    CutFrame(NodeId, CutFrame),
    /// The archive has each group's log up to this index.
    Archived(BTreeMap<GroupId, u64>),
    /// The member is shutting down, so transfer all leaderships.
    Drain,
    /// List the replicas for this call, and pass the list on to the state machine.
    GroupList(RequestId),
    /// Add the replicas' stats to the status, and pass it on to the state machine.
    Status(RequestId, Box<Status>),
}

/// An input for the cluster's clocks, which the replicator keeps.
#[derive(Clone, Copy, Debug)]
pub(super) enum ToClock {
    /// The system clock read `ms`, as Unix time, when the monotonic clock read `at`.
    Wall { ms: u64, at: Nanos },
    /// Only time has passed.
    Review,
    /// A peer's clocks.
    Report(NodeId, Report),
    /// The time of the last applied command. `is_end` if this member leads and has applied its whole log.
    Logged { group: GroupId, time: Time, is_end: bool },
}

/// A message for the replicator, about one group. `from` is `None` for this member's own commands.
#[derive(Debug)]
pub(super) enum ToReplica {
    /// The replica's writes up to this one are durable.
    Persisted(IoSeq),
    /// The entries that the replica has requested from the log, or `None` if they cannot be read.
    Fetched {
        req: FetchId,
        entries: Option<Vec<Entry>>,
    },
    /// Log these commands if this member leads, and reject them otherwise.
    Propose {
        from: Option<NodeId>,
        commands: Vec<Command>,
    },
    /// The response to [`ToGroup::Prepare`]: propose the command if this member still leads in `epoch`.
    Prepared {
        from: Option<NodeId>,
        command: Command,
        epoch: Epoch,
    },
    /// The response to [`ToGroup::Prepare`]: notify the sender that the command was not logged.
    Reject {
        from: Option<NodeId>,
        id: CommandId,
        why: Rejection,
    },
    /// Get a read index, and respond with `ToPipeline::ReadReady`.
    Read(ReadId),
    /// Like `Read`, for reads that the leader's lease may confirm.
    LeaseRead(ReadId),
    /// Change the configuration, or transfer the leadership.
    Admin {
        id: AdminId,
        op: AdminOp,
    },
    /// The state machine has applied the log up to here. `stamp_ms` is the log time there.
    Applied {
        upto: Index,
        stamp_ms: u64,
    },
    /// The state is durable up to here. On a full disk, entries are not kept for lagging followers either.
    Compact {
        upto: Index,
        keep: KeepLog,
    },
    /// These entries are too old to be kept for lagging followers.
    Expire {
        upto: Index,
    },
    Snapshot(SnapshotEvent),
    /// As the leader, change this group's configuration only after applying group 0 up to this index.
    TableIndexMin(Index),
    /// The response to [`ToGroup::ReportStateAt`].
    StateAtCut(Box<StateAtCut>),
    /// The group's digest after the entry at `position`, to be compared with those of the other replicas.
    Digest {
        position: Position,
        digest: u64,
    },
    /// The group's fence was raised or lifted.
    Fence {
        is_raised: bool,
    },
    /// As the leader, get a lease.
    Lease,
    /// Transfer the leadership to any voter. Group 0 does that through `ToFrontend::Resign`.
    Resign,
    /// The handover of term `epoch` has ended, so the transfer to `to` can continue. `None` if no member is ready.
    HandedOver {
        epoch: u64,
        to: Option<NodeId>,
    },
}

/// Why this member cannot apply entries while the others continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StorageFault {
    /// The disk completes no write.
    Stalled,
    /// The log or a snapshot does not fit on the disk, or the state does not fit in memory.
    Full,
}

/// What a cut records of a group's state after one entry.
#[derive(Debug)]
pub(super) struct StateAtCut {
    pub(super) index: Index,
    pub(super) digest: u64,
    pub(super) is_fenced: bool,
    pub(super) fence_attempt: u64,
    pub(super) version: ClusterVersion,
    /// In group 0, the placement table, the cluster that this one was restored from, and the archive's recipients.
    pub(super) table: Arc<Placement>,
    pub(super) parent: u64,
    pub(super) recipients: String,
}

/// A message for the state machine.
#[derive(Debug)]
pub(super) enum ToState {
    Group(GroupId, ToGroup),
    /// A caller is waiting for the next flush.
    Flush,
    Flushed(StoreFile),
    FlushRejected(Flush),
    /// The log has found the disk full, or can write again.
    LogSpace {
        full: bool,
    },
    /// This member has made no progress since this time, so it could not renew any lease.
    Stalled {
        since: Nanos,
    },
    /// The host has read the rows of a data group.
    Opened(GroupId, Box<StoredState>),
    /// The emptied log of a data group is durable, so its rows may be deleted.
    Erased(GroupId),
    /// The log of a data group is durable, and has no running replica.
    Closed(GroupId, Owner),
    /// The host has deleted the rows of a data group.
    Deleted(GroupId),
    /// What the leader of a data group has published.
    LeaderGossip(GroupId, Bytes),
    /// Log the fence in each group that this member leads.
    Fence(Fence),
    Defragment(RequestId),
    GroupList(RequestId, Vec<GroupStatus>),
    Status(RequestId, Box<Status>),
    /// The clients of these calls have disconnected. The calls may wait in any group.
    Cancel(BTreeSet<Ticket>),
    Timeout,
    Drain,
}

/// A message for the state machine, about one group.
#[derive(Debug)]
pub(super) enum ToGroup {
    /// The role of the local replica has changed.
    Role(RoleState),
    /// This member has stopped following the log, or follows it again.
    Following(bool),
    /// The memory that the group may take has changed.
    Allowance(Allowance),
    /// Committed entries, in order, with the times of their sync and their commit.
    Apply(Vec<Entry>, Timeline),
    /// Serve `reads` once `index` is applied.
    Read {
        index: Index,
        reads: Vec<Read>,
    },
    Input(Input),
    /// Respond with `ToReplica::StateAtCut` when exactly this index is applied. It replaces an earlier request.
    ReportStateAt(Index),
    /// Respond with `ToReplica::Digest`.
    SampleDigest,
    /// Drop the deferred response to the command with this sequence number, because its client no longer waits.
    Abandon(u64),
    /// Let the stores prepare the command, and respond with `ToReplica::Prepared` or `ToReplica::Reject`.
    Prepare {
        from: Option<NodeId>,
        command: Command,
    },
    /// The replica rejected this prepared command.
    Dropped(CommandId),
    /// The replica needs the host to take, read, write or install a snapshot.
    SnapshotOp(SnapshotOp),
    /// The host has replaced the group's rows with a snapshot, and needs the old state's memory to read them.
    Unload,
    /// The host has replaced the group's rows with a snapshot, and has read them.
    Installed {
        descriptor: SnapshotDescriptor,
        state: Box<StoredState>,
    },
    SnapshotFailed,
}

/// A group's resource shortage, which determines the writes that the frontend rejects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shortage {
    /// The level of its quorum's disks.
    pub(super) disk: DiskLevel,
    /// Whether its leader, or a voter that its quorum needs, is short of memory.
    pub(super) lacks_memory: bool,
}

/// Which entries a log keeps after they are in the state file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeepLog {
    /// Those that lagging followers may need.
    ForFollowers,
    /// None, because the disk is full.
    Nothing,
}

/// A message for the frontend.
#[derive(Debug)]
pub(super) enum ToFrontend {
    Pipeline(GroupId, ToPipeline),
    Call {
        id: RequestId,
        wait: WaitPolicy,
        call: Call,
    },
    Cancel(RequestId),
    /// The state machine's report about group 0.
    Progress(Progress),
    /// The result of an administrative request to group 0.
    AdminDone {
        id: AdminId,
        outcome: Result<(), AdminError>,
    },
    /// The disk space of this member or of its quorum has changed, or the memory of a member.
    ResourcePressure(ResourcePressure),
    /// The data groups that are short of disk space or memory.
    ShortGroups(BTreeMap<GroupId, Shortage>),
    /// The bytes that a member can write before its disk counts as low.
    SpareBytes(NodeId, u64),
    /// The memory that a member can take before it is short.
    SpareMemory(NodeId, u64),
    /// The footprints of all groups and the limits of all members.
    Footprints(Ledger),
    /// The other members, as this one sees them as the leader of group 0. It is sent several times a second.
    Followers(BTreeMap<NodeId, Follower>),
    /// Gossip about a data group, from the member that claims to lead it.
    LeaderGossip(GroupId, NodeId, LeaderGossip),
    /// Something to gossip about a data group, whenever this member leads it.
    Report(GroupId, GossipUpdate),
    /// The group has finished the move to other voters that has this version in the placement table. Notify group 0.
    Placed(GroupId, u64),
    /// Until this time, the archive is recent enough for writes.
    WritableUntil(Nanos),
    /// A fault of this member's storage has begun, or has ended.
    StorageFault(Option<StorageFault>),
    Link {
        peer: NodeId,
        up: bool,
    },
    Timeout,
    /// Transfer the leadership of group 0 to any voter.
    Resign,
    Drain,
}

/// What the leader of group 0 has measured about another member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Follower {
    /// When one of its replicas last sent a frame, not counting those since its disk hangs or is stuck full.
    pub(super) last_contact: Nanos,
    /// Whether it has caught up in group 0, has free disk space, and is not slow.
    pub(super) is_healthy: bool,
}

/// What one replica of a data group takes on disk and in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaSize {
    pub(super) stored_bytes: u64,
    pub(super) memory_bytes: u64,
}

/// A new value for a part of `LeaderGossip`, about a data group that has a replica here.
#[derive(Debug)]
pub(super) enum GossipUpdate {
    /// The ID of the local replica.
    Replica(NodeId),
    Size(ReplicaSize),
    /// The progress of the snapshot that is being sent, or `None` when that has ended.
    Transferred(Option<Transferred>),
    /// What the group's store has published for the other members.
    Published(Bytes),
}

/// A message for the frontend, about one group.
#[derive(Debug)]
pub(super) enum ToPipeline {
    Role(RoleState),
    /// Whether the local replica of this data group is one of its voters.
    Hosted(bool),
    /// The group's state file was corrupt, missing or outdated. The group is not served until `Installed` follows.
    StateLost,
    /// The group's state differs from that of a majority. The group is not served until the member has restarted.
    Diverged,
    /// Whether so many changes wait for the state file that bulk writes must be held back.
    Congested(bool),
    /// A store's operation for the group's leader, wherever that is.
    Offer(Op),
    /// A peer's store asks this member, as the leader, to propose this command. It gets no response.
    Offered(Command),
    /// This member's session was opened, or closed. After a close, its pending commands will never be applied.
    Session(Option<SessionId>),
    /// A snapshot replaced the state. `sessions` shows which commands it includes.
    Installed {
        session: Option<SessionId>,
        sessions: Box<SessionTable>,
    },
    /// The leader has not logged these copies of this member's commands.
    Rejected(Vec<(CommandId, Rejection)>),
    /// A copy of this member's command was skipped, because it came before its predecessor.
    Early(CommandId),
    /// The commands whose clients still wait.
    Resend(crate::api::Resend),
    /// A command of this member was applied, with this result.
    Answered {
        id: CommandId,
        header: Header,
        result: Result<Reply, RequestError>,
        /// The pipeline adds when the command was sent.
        timeline: Timeline,
    },
    /// The command is applied and must not be resent. `Answered` follows later.
    Deferred(CommandId),
    /// Like `Deferred`, for a command whose response needs long local work. It has no deadline from now on.
    Reading(CommandId),
    /// A store's own operation, to be proposed only while this member leads in `epoch`.
    Propose {
        epoch: Epoch,
        op: Op,
    },
    /// The response to `ToReplica::Read`.
    ReadReady {
        id: ReadId,
        outcome: Result<Index, ReadError>,
    },
    /// A peer's request to the leader.
    LeaderRequest {
        from: NodeId,
        req: u64,
        request: LeaderRequest,
    },
    /// The leader's response. `None` means that the leader request must be retried.
    Response {
        req: u64,
        response: Option<Bytes>,
    },
    /// The local state could not serve this leader request. It must be retried.
    Retry(Read),
}

/// The role of a local replica, and the leader that it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) struct RoleState {
    pub(super) role: Role,
    pub(super) leader: Option<NodeId>,
    pub(super) epoch: Epoch,
    /// The end of the replica's log when it took this role. A leader has caught up once it has applied this index.
    pub(super) last: Index,
}

impl RoleState {
    pub(super) fn leads(&self) -> bool {
        self.role == Role::Leader
    }

    pub(super) fn leads_in(&self, epoch: Epoch) -> bool {
        self.leads() && self.epoch == epoch
    }
}

/// A read that the frontend passes to the state machine.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Read {
    /// The recipient of the response: a local call, or a peer.
    pub(super) ticket: Ticket,
    pub(super) kind: ReadKind,
    pub(super) deadline: Nanos,
    pub(super) timeline: Timeline,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum ReadKind {
    /// A store's query, with the user whose permissions it needs.
    Query(Query, Option<Principal>),
    /// A request to the leader.
    LeaderRequest(LeaderRequest),
    /// An empty read. Its response shows that the read index is applied.
    Health,
    Digest,
}

/// The frontend's view of group 0's applied state.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    pub(super) version: ClusterVersion,
    pub(super) header: Header,
    /// The bytes that count against the quota.
    pub(super) bytes: u64,
    /// Whether a store has reached its own size limit, so that the writes that need `Space::Spare` are rejected.
    pub(super) spare_is_used: bool,
    /// Whether the alarm `NoSpace` is active. The next field says the same of `Corrupt`.
    pub(super) no_space: bool,
    pub(super) corrupt: bool,
    /// The IDs of the members that have raised the alarm `Quota`.
    pub(super) quota_alarms: Vec<u64>,
    /// The member table. It is the same `Arc` for as long as the table does not change.
    pub(super) members: Arc<Vec<MemberRecord>>,
    /// The disks of removed members, with their peer addresses.
    pub(super) gone: Arc<BTreeMap<NodeId, String>>,
    pub(super) config: Arc<Configuration>,
    pub(super) config_index: Index,
    /// Whether a quorum is known to have `config` on disk. Until then, a voter that it left out may still be needed.
    pub(super) settled: bool,
    pub(super) placement: Arc<Placement>,
    pub(super) stripe: Stripe,
    /// Whether this cluster has continued from the data of another, by a promotion or a restore.
    pub(super) has_parent: bool,
    /// This member leads and has applied everything that earlier leaders committed.
    pub(super) established: bool,
}
