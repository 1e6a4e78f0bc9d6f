//! What the three machines of a member say to each other.
//!
//! Each machine has one inbox, first in first out. Running to completion empties all three at every step, so what is
//! in them is the work of one input; the simulator leaves them full and picks which machine goes on.
//!
//! 1. `order → state` carries entries, installs and role changes in the order the replica gave them: the state machine
//!    never sees an entry of a new leader before that leader's role, nor one behind a snapshot before the snapshot.
//! 2. `state → edge` carries a command's answer before the progress that includes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use triune_consensus::session::{SessionId, SessionTable};
use triune_consensus::{AdminError, AdminId, AdminOp, Entry, FetchId, Index, Position, ReadError, ReadId};
use triune_consensus::{Role, SnapshotEvent, SnapshotMark, SnapshotOp};
use triune_storage::{Epoch, IoSeq, StoreBatch};
use triune_transport::{GroupId, LinkSession, Nanos, NodeId};
use triune_txn::mvcc;

use super::api::{AlarmKind, Call, GroupStatus, Header, Refusal, Reply, RequestId, Status, StreamId, WatchRequest};
use super::command::Command;
use super::forward::{LeaseAnswer, LeaseAsk, Refused};
use super::light::LightEvent;
use super::reads::Query;
use super::state::StoredState;
use super::system::MemberRecord;

/// The inboxes.
#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) order: VecDeque<ToOrder>,
    pub(super) state: VecDeque<ToState>,
    pub(super) edge: VecDeque<ToEdge>,
}

/// What enters the order machine.
#[derive(Debug)]
pub(super) enum ToOrder {
    Frame {
        from: NodeId,
        session: LinkSession,
        frame: Bytes,
    },
    Link {
        peer: NodeId,
        session: LinkSession,
        up: bool,
    },
    Timeout,
    Persisted {
        group: GroupId,
        seq: IoSeq,
    },
    Fetched {
        group: GroupId,
        req: FetchId,
        entries: Option<Vec<Entry>>,
    },
    WallClock(u64),
    /// Commands from the own door, or forwarded by a peer's.
    Propose {
        from: Option<NodeId>,
        commands: Vec<Command>,
    },
    Read(ReadId),
    Admin {
        id: AdminId,
        op: AdminOp,
    },
    Applied {
        group: GroupId,
        upto: Index,
        stamp_ms: u64,
    },
    Compact {
        group: GroupId,
        upto: Index,
    },
    /// The same on a full disk: followers are kept no more than what they are about to take.
    Squeeze {
        group: GroupId,
        upto: Index,
    },
    Snapshot {
        group: GroupId,
        event: SnapshotEvent,
    },
    /// These groups exist beside 0; with what each has applied, if anything.
    Groups {
        marks: Vec<(GroupId, Option<SnapshotMark>)>,
    },
    /// This group's configuration may be changed here only once group 0 is applied up to `index`.
    TableIndexMin {
        group: GroupId,
        index: Index,
    },
    /// Where the groups beside 0 should have their replicas, as group 0 says at `index`.
    Placement {
        index: Index,
        config: Arc<triune_consensus::Configuration>,
    },
    /// Hand all groups over.
    Drain,
    /// Names all replicas, then passes the list on to the state.
    GroupList {
        id: RequestId,
    },
    /// Fills in the replica's part of a status, then passes it on to the state.
    Status {
        id: RequestId,
        status: Box<Status>,
    },
}

/// What enters the state machine.
#[derive(Debug)]
pub(super) enum ToState {
    Role(RoleNow),
    Apply(Vec<Entry>),
    SnapshotOp(SnapshotOp),
    Installed {
        mark: SnapshotMark,
        state: Box<StoredState>,
    },
    SnapshotFailed,
    Flushed(Position),
    /// The disk had no room for it.
    FlushRefused {
        mark: Position,
        batch: StoreBatch,
    },
    /// The log has no space left, or has it again.
    LogSpace {
        full: bool,
    },
    /// Of a group beside 0.
    Light {
        group: GroupId,
        event: LightEvent,
    },
    /// The rows of the groups beside 0 are durable.
    LightFlushed(u64),
    LightRefused(u64),
    /// Fills in the state's part of a list of groups, and answers.
    GroupList {
        id: RequestId,
        groups: Vec<GroupStatus>,
    },
    /// Reads that may be answered once everything ≤ `index` is applied.
    Read {
        index: Index,
        reads: Vec<Read>,
    },
    /// Ask the shell to defragment the store once the rows of compacted revisions are removed.
    Defragment(RequestId),
    /// Answer once the removal behind the compaction in force is durable.
    AwaitRemoval {
        id: RequestId,
        deadline: Nanos,
    },
    Watch {
        stream: StreamId,
        event: WatchRequest,
    },
    Status {
        id: RequestId,
        status: Box<Status>,
    },
    Timeout,
    Cancel(BTreeSet<RequestId>),
    /// The member shuts down: streams end.
    Drain,
}

/// What enters the edge machine.
#[derive(Debug)]
pub(super) enum ToEdge {
    Call {
        id: RequestId,
        within: Option<Nanos>,
        needs_leader: bool,
        call: Call,
    },
    Cancel(RequestId),
    Timeout,
    Drain,
    /// The disk is full, or takes writes again.
    Space {
        full: bool,
    },
    Link {
        peer: NodeId,
        up: bool,
    },
    Frame {
        from: NodeId,
        message: EdgeFrame,
    },
    Role(RoleNow),
    Refused {
        refused: Vec<(u64, u64, Refused)>,
    },
    ReadReady {
        id: ReadId,
        outcome: Result<Index, ReadError>,
    },
    AdminDone {
        id: AdminId,
        outcome: Result<(), AdminError>,
    },
    /// A command of this door's session took effect, or never will.
    Applied {
        session: SessionId,
        seq: u64,
        header: Header,
        result: Result<Reply, Refusal>,
    },
    /// A command of this door's session took effect, and what it asks for comes to pass later: do not send it again.
    Parked {
        session: SessionId,
        seq: u64,
    },
    /// A probe of this member went through its group's log.
    Probed {
        id: u64,
        index: Index,
        /// The group's configuration there.
        config: triune_consensus::Configuration,
    },
    /// So many groups beside 0 are led here.
    GroupsLed(usize),
    /// This boot's session is open.
    SessionOpened(SessionId),
    /// This boot's session was closed by an entry applied here: what was not answered yet was not carried out.
    SessionClosed,
    /// A snapshot replaced the state. `session`: this boot's, if it is open there; `sessions`: what was applied inside.
    Leapt {
        header: Header,
        session: Option<SessionId>,
        sessions: Box<SessionTable>,
    },
    /// A lease read found that this member no longer leads.
    LeaseRetry(Read),
    /// What everybody at the edge may know of the state.
    Progress(Progress),
    /// The leader's clock: end these leases.
    Expired {
        epoch: Epoch,
        leases: Vec<mvcc::LeaseRevokeOp>,
    },
    /// The leader's clock: record how long these still have.
    Checkpoint {
        epoch: Epoch,
        checkpoints: Vec<mvcc::LeaseCheckpoint>,
    },
}

/// Messages of peers that concern the edge.
#[derive(Debug)]
pub(super) enum EdgeFrame {
    Rejected { refused: Vec<(u64, u64, Refused)> },
    LeaseAsk { req: u64, ask: LeaseAsk },
    LeaseAnswer { req: u64, answer: LeaseAnswer },
}

/// The part the replica of group 0 plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) struct RoleNow {
    pub(super) role: Role,
    pub(super) leader: Option<NodeId>,
    pub(super) epoch: Epoch,
    /// Where its log ended when this was so.
    pub(super) last: Index,
}

impl RoleNow {
    pub(super) fn leads(&self) -> bool {
        self.role == Role::Leader
    }
}

/// A read that was, or need not be, let through by the leader.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Read {
    pub(super) asker: Asker,
    pub(super) what: ReadWhat,
    pub(super) deadline: Nanos,
}

/// Who waits for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asker {
    Door(RequestId),
    Peer { node: NodeId, req: u64 },
}

/// What is read.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ReadWhat {
    Kv(Query),
    Lease(LeaseAsk),
    Leases,
    Alarms { member: u64, alarm: Option<AlarmKind> },
    MemberList,
    Health,
    Hash,
}

/// What the edge knows of the state, as of some applied index.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    pub(super) header: Header,
    /// The index applied.
    pub(super) index: Index,
    pub(super) bytes: u64,
    pub(super) no_space: bool,
    pub(super) corrupt: bool,
    /// The member table; the same `Arc` as long as it did not change.
    pub(super) members: Arc<Vec<MemberRecord>>,
    /// Disks of removed members, and where peers reached them.
    pub(super) gone: Arc<BTreeMap<NodeId, String>>,
    /// The configuration in force at `applied`: (voters, learners) as far as replacing a disk needs it.
    pub(super) config: Arc<triune_consensus::Configuration>,
    /// The configurations that the groups beside 0 have applied here.
    pub(super) others: Arc<BTreeSet<triune_consensus::Configuration>>,
    /// The index of `config`.
    pub(super) config_index: Index,
    /// A quorum of its voters is known to have it on disk.
    pub(super) settled: bool,
    /// This member leads and has applied all that its log held when it began to.
    pub(super) proven: bool,
}
