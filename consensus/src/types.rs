//! The inputs, effects and errors that all protocols share: the vocabulary of [`crate::Protocol::step`].
//!
//! The `after` field of an effect is the safety contract. Each replica numbers its writes without gaps. An effect with
//! `after = n` may be executed once every write ≤ n is durable, and 0 waits for nothing. Effects keep their order per
//! queue: there is one for each peer and channel, one for applying and one for replies. A waiting effect blocks only
//! its own queue, so a vote that waits for its sync never delays a heartbeat. [`crate::Gate`] implements this.

use bytes::Bytes;
use triune_storage::{Entry, Epoch, EpochRange, Index, IoSeq, Position, RecoveredStream, StreamBatch};
use triune_transport::{Channel, LinkSession, Nanos, NodeId};

use crate::{ConfigChange, ConfigError, Configuration, QuorumError};

/// What a log entry is. Stored as [`Entry::kind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// A command for the state machine.
    Command = 0,
    /// A no-op that a new leader appends first.
    Barrier = 1,
    /// A configuration: [`crate::ConfigEntry`] as head.
    Config = 2,
    /// A command without head and payload, as stored by a witness. Applied as a no-op.
    Withheld = 3,
}

impl EntryKind {
    /// The kind with this number.
    pub const fn from_u8(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::Command),
            1 => Some(Self::Barrier),
            2 => Some(Self::Config),
            3 => Some(Self::Withheld),
            _ => None,
        }
    }
}

/// The contents of a replica's disk at startup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recovered {
    /// The last durable hard state, as the protocol wrote it.
    pub state: Option<Bytes>,
    /// The log starts after this position.
    pub base: Position,
    /// The log's epochs, ascending, without gap from `base`.
    pub runs: Vec<EpochRange>,
    /// The ranges of corrupt entries, as first and last index.
    pub holes: Vec<(Index, Index)>,
    /// The payload of all entries together, which counts towards [`Config::keep_bytes`](crate::Config::keep_bytes). An
    /// estimate will do.
    pub payload_bytes: u64,
    /// The position that the state machine has durably applied, and the configuration there.
    ///
    /// If it is before `base`, the state was lost. The replica then votes and stores entries, but neither applies nor
    /// leads until it has installed a snapshot from a leader.
    pub applied: Option<SnapshotDescriptor>,
    /// The number of the last write found durable; numbering continues after it.
    pub last_seq: IoSeq,
    /// The initial configuration. Used only if nothing newer is on disk.
    pub formed: Option<Configuration>,
}

impl Recovered {
    /// Converts one group's part of the recovered write-ahead log. The application fills in `applied` and `formed`.
    ///
    /// Check [`RecoveredStream::is_doubtful`] first: a replica whose hard state is lost or in doubt must not vote.
    /// Corrupt entries alone are repaired from the leader.
    pub fn from_log(stream: &RecoveredStream) -> Self {
        Self {
            state: stream.state.clone(),
            base: stream.base,
            runs: stream.runs.clone(),
            holes: stream.holes.iter().map(|hole| (hole.first, hole.last)).collect(),
            payload_bytes: stream.payload_bytes,
            last_seq: stream.last_seq,
            ..Self::default()
        }
    }
}

/// Why a replica cannot be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum RecoverError {
    /// The replica's settings are invalid.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// The directory was written by another protocol.
    #[error("the directory was written by another protocol (tag {found})")]
    OtherProtocol { found: u8 },
    /// The hard state does not decode.
    #[error("the hard state is malformed")]
    BadState,
    /// The initial configuration has an invalid quorum system.
    #[error("invalid quorum settings for these voters: {0}")]
    Quorums(#[from] QuorumError),
    /// The log is corrupt, and the other replicas cannot elect a leader to repair it.
    #[error("log entries {first:?} to {last:?} are corrupt")]
    Faulty {
        /// The first corrupt index.
        first: Index,
        /// The last corrupt index.
        last: Index,
    },
    /// The log, hard state and applied position do not agree.
    #[error("the data directory is inconsistent: {0}")]
    Inconsistent(&'static str),
}

/// Identifies a proposal locally. It is never sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// Identifies a read locally. It is never sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// Matches an administrative request to its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AdminId(pub u64);

/// Matches a read of log entries or a snapshot chunk to its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

/// A command to be put into the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// Returned with the outcome.
    pub id: ProposalId,
    /// The small first part of the command. The protocols do not interpret it.
    pub head: Bytes,
    /// The command's payload sections.
    pub sections: Vec<Bytes>,
}

/// An administrative operation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum AdminOp {
    /// Transfer leadership to `to`, or to the best follower. Proposals are rejected meanwhile. It times out after the
    /// minimum election timeout, or after the maximum if this replica has stepped down by then.
    Transfer { to: Option<NodeId> },
    /// Step down as after a lost quorum. Unlike a transfer, it also ends the epoch of the only voter.
    StepDown,
    /// Campaign without waiting for the election timer. It has no effect on a replica that leads, may not campaign, or
    /// has heard from a leader within the minimum election timeout. A campaign that is in progress continues, and may
    /// resend its requests. In Raft, it starts again if a voter has granted the pre-vote and rejected the vote. The
    /// outcome is `Ok` in any case.
    Campaign,
    /// Change the configuration.
    Change {
        change: ConfigChange,
        /// Opaque bytes that are stored in the configuration entry.
        context: Bytes,
    },
}

/// An event that the application passes to a replica.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Input<M> {
    /// A message from a peer.
    Message {
        from: NodeId,
        /// The link session that carried the frame.
        link: LinkSession,
        msg: M,
    },
    /// The deadline of [`crate::Protocol::next_deadline`] has passed. An early one is harmless.
    Timeout,
    /// Commands to replicate, in this order.
    Propose(Vec<Proposal>),
    /// A peer has forwarded proposals and waits for their commit, so the leader does not batch its messages to it.
    Waiting { peer: NodeId },
    /// Linearizable reads to confirm. Any replica accepts them.
    Read(Vec<ReadId>),
    /// A read that a leader confirms without a message while it has a lease, which it requests as for [`Self::Lease`].
    /// It is linearizable as long as the clocks keep within [`Config::drift_ppm`](crate::Config::drift_ppm).
    ///
    /// Without a lease, at any other replica, or with [`ReadMode::ReadIndex`](crate::ReadMode::ReadIndex), it is an
    /// ordinary [`Self::Read`].
    LeaseRead(ReadId),
    /// An administrative request.
    Admin {
        /// Returned with the outcome.
        id: AdminId,
        op: AdminOp,
    },
    /// Every write ≤ this number is durable.
    Persisted(IoSeq),
    /// The state machine has applied everything ≤ `upto`.
    Applied { upto: Index },
    /// The state machine has durably applied everything ≤ `upto`, so the log can be compacted.
    Compact {
        /// The last durably applied index.
        upto: Index,
    },
    /// Compacts the log on a full disk: keeps only the entries that followers are about to receive.
    ForceCompact {
        /// The last durably applied index.
        upto: Index,
    },
    /// A response to [`Effect::Fetch`].
    Entries {
        req: FetchId,
        /// Contiguous entries from the requested first index: at least one, but possibly fewer than requested. `None`
        /// if they are gone.
        entries: Option<Vec<Entry>>,
    },
    /// The result of a [`SnapshotOp`].
    Snapshot(SnapshotEvent),
    /// A link session from a peer started or ended.
    Link { peer: NodeId, session: LinkSession, up: bool },
    /// The process of this peer seems to be gone. If it leads, its followers elect another without waiting for a
    /// timeout. A false hint shortens no lease, and deposes no leader that a quorum still hears from.
    CrashHint(NodeId),
    /// The application needs [`View::lease`] for the next [`LEASE_RENEWED_FOR`]. A replica that does not lead ignores it.
    ///
    /// The lease is shorter than a heartbeat interval, and extra heartbeats renew it. So it hardly delays the election
    /// after a crash, but a short stall of the followers interrupts it.
    Lease,
    /// A monitored node went silent or returned. Harmless if the replica is awake.
    Wake(Wake),
    /// A write failed. The replica stops permanently.
    IoFailed,
}

/// How long a leader renews its lease after an [`Input::Lease`]. Repeat the input earlier to keep the lease.
pub const LEASE_RENEWED_FOR: Nanos = Nanos::from_millis(500);

/// Why a quiescent replica should wake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// This node sent no frame, for any group, during the minimum election timeout.
    Silent(NodeId),
    /// A silent node sent a frame again.
    Heard(NodeId),
}

/// Identifies a snapshot by its last position and configuration.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SnapshotDescriptor {
    /// The last position in the snapshot.
    pub position: Position,
    /// The configuration that is active at `position`.
    pub config: Configuration,
    /// The log index of `config`.
    pub config_index: Index,
}

/// A snapshot that can be sent: its descriptor, size and checksum.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SnapshotMeta {
    /// The state that the snapshot contains.
    pub descriptor: SnapshotDescriptor,
    /// The snapshot's length in bytes.
    pub bytes: u64,
    /// A checksum that distinguishes snapshots with the same descriptor, such as the CRC32C of all bytes.
    pub crc: u32,
}

/// A snapshot operation for the application, which stores the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SnapshotOp {
    /// Make a snapshot at or above this index available; the result is [`SnapshotEvent::Taken`]. At most one is
    /// pending.
    Take {
        /// The least useful index.
        at_least: Index,
    },
    /// Read a chunk of the snapshot at `position`; the result is [`SnapshotEvent::Chunk`].
    ///
    /// After a chunk below `len_max`, the sender waits until the receiver has said which offset it needs next. A read
    /// that takes longer than the minimum election timeout counts as lost, and is repeated.
    Read {
        /// Identifies the response.
        req: FetchId,
        position: Position,
        /// The chunk's byte offset.
        offset: u64,
        /// The maximum chunk size in bytes.
        len_max: usize,
    },
    /// Store a received chunk; the result is [`SnapshotEvent::Written`]. Offset 0 of another snapshot discards the
    /// older.
    Write {
        meta: SnapshotMeta,
        /// The chunk's byte offset.
        offset: u64,
        data: Bytes,
    },
    /// Verify the complete snapshot, replace the state durably, then respond with [`SnapshotEvent::Installed`].
    Install { meta: SnapshotMeta },
    /// The snapshot is no longer needed.
    Drop { position: Position },
}

/// What happened to a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SnapshotEvent {
    /// A snapshot can be sent. `None`: it could not be created; retry later.
    Taken(Option<SnapshotMeta>),
    /// A chunk to send. `data` is `None` when that snapshot is gone.
    Chunk {
        req: FetchId,
        /// The chunk's byte offset.
        offset: u64,
        data: Option<Bytes>,
    },
    /// All bytes below `upto` are stored or not needed. An offset beyond the written chunk makes the sender skip ahead.
    ///
    /// An application that skips must respond to a write beyond its own offset, or an early install, with `Failed`.
    Written { position: Position, upto: u64 },
    /// The state is now the snapshot's, durably.
    Installed(SnapshotDescriptor),
    /// The snapshot is corrupt or could not be stored. The transfer restarts.
    Failed { position: Position },
}

/// An action that the application must execute.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Effect<M> {
    /// Make this durable; respond with [`Input::Persisted`]. Writes are executed in request order.
    Persist(StreamBatch),
    /// Send a message to a peer.
    Send {
        to: NodeId,
        channel: Channel,
        msg: M,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// Apply these entries, in order; they are committed. Respond with [`Input::Applied`].
    Apply {
        /// Contiguous entries that follow the last applied one.
        entries: Vec<Entry>,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// Report whether a proposal entered the log. Clients get their result when it is applied.
    Reply {
        id: ProposalId,
        outcome: ProposeOutcome,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// A read is confirmed or rejected. Serve a confirmed read once its index is applied locally.
    Read {
        id: ReadId,
        /// The index that must be applied before reading.
        outcome: Result<Index, ReadError>,
    },
    /// An administrative request was executed or rejected.
    Admin {
        id: AdminId,
        /// `Ok` once the request is executed. For a configuration change, that is its commit.
        outcome: Result<(), AdminError>,
    },
    /// Entries `first ..= last` are needed from the log on disk; respond with [`Input::Entries`].
    Fetch {
        /// Identifies the response.
        req: FetchId,
        first: Index,
        last: Index,
        /// Payload limit. At least one entry is returned.
        bytes_max: usize,
    },
    /// Execute a snapshot operation. Boxed because it is large and rare.
    Snapshot(Box<SnapshotOp>),
    /// The log before and at this index is no longer needed.
    Release {
        /// The last index that can be discarded.
        upto: Index,
    },
    /// Role, leader or epoch changed.
    Role(RoleChange),
    /// The disk lost entries that it had acknowledged (amnesia). The replica no longer acknowledges or votes. Retire
    /// the disk id and rejoin with a new one.
    LogLost,
}

impl<M> Effect<M> {
    /// The write that this effect waits for.
    pub(crate) const fn after(&self) -> IoSeq {
        match self {
            Self::Send { after, .. } | Self::Apply { after, .. } | Self::Reply { after, .. } => *after,
            _ => IoSeq::NONE,
        }
    }

    /// Boxes a snapshot operation as an effect.
    pub fn snapshot(op: SnapshotOp) -> Self {
        Self::Snapshot(Box::new(op))
    }
}

/// The caller-owned buffer `step` appends to, and the spare vectors it fills them from.
///
/// Reuse is optional. With [`Effects::recycle`] and [`Effects::spare_proposals`], a replica in steady state does not
/// allocate.
#[derive(Clone, Debug)]
pub struct Effects<M> {
    list: Vec<Effect<M>>,
    /// Spare vectors. Invariant: each is empty, and no larger than [`SPARE_ITEMS_MAX`].
    entries: Vec<Vec<Entry>>,
    /// Spare vectors, with the same invariant as `entries`.
    proposals: Vec<Vec<Proposal>>,
}

/// Spare vectors kept of each kind.
const SPARES_MAX: usize = 64;
/// Larger vectors are not reused, so that one burst does not hold memory permanently.
const SPARE_ITEMS_MAX: usize = 4096;

impl<M> Default for Effects<M> {
    fn default() -> Self {
        Self::from(Vec::new())
    }
}

impl<M> From<Vec<Effect<M>>> for Effects<M> {
    fn from(list: Vec<Effect<M>>) -> Self {
        Self { list, entries: Vec::new(), proposals: Vec::new() }
    }
}

impl<M> Effects<M> {
    /// Appends one effect.
    pub fn push(&mut self, effect: Effect<M>) {
        self.list.push(effect);
    }

    /// The effects, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Effect<M>> {
        self.list.iter()
    }

    /// Takes all effects out, leaving the capacity.
    pub fn drain(&mut self) -> impl Iterator<Item = Effect<M>> + '_ {
        self.list.drain(..)
    }

    /// The newest write that any of the effects waits for.
    pub(crate) fn wait_for(&self) -> IoSeq {
        self.list.iter().map(Effect::after).max().unwrap_or(IoSeq::NONE)
    }

    /// Moves all effects to the end of `into`.
    pub(crate) fn take_into(&mut self, into: &mut Vec<Effect<M>>) {
        if into.is_empty() {
            std::mem::swap(&mut self.list, into);
        } else {
            into.append(&mut self.list);
        }
    }

    /// Returns the entry vector of a completed effect for reuse.
    pub fn recycle(&mut self, mut entries: Vec<Entry>) {
        if worth_keeping(&entries, &self.entries) {
            entries.clear();
            self.entries.push(entries);
        }
    }

    /// Returns an empty entry vector, reusing an allocation if possible.
    pub(crate) fn spare_entries(&mut self) -> Vec<Entry> {
        self.entries.pop().unwrap_or_default()
    }

    /// Returns a consumed proposal vector for reuse.
    #[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
    pub(crate) fn recycle_proposals(&mut self, mut proposals: Vec<Proposal>) {
        if worth_keeping(&proposals, &self.proposals) {
            proposals.clear();
            self.proposals.push(proposals);
        }
    }

    /// Returns an empty vector for the next [`Input::Propose`], reusing an allocation if possible.
    pub fn spare_proposals(&mut self) -> Vec<Proposal> {
        self.proposals.pop().unwrap_or_default()
    }
}

fn worth_keeping<T>(one: &Vec<T>, kept: &[Vec<T>]) -> bool {
    (1..=SPARE_ITEMS_MAX).contains(&one.capacity()) && kept.len() < SPARES_MAX
}

/// Whether a proposal entered the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProposeOutcome {
    /// The proposal is in the leader's log at this position. It may still be lost in a leader change.
    Accepted(Position),
    /// The proposal was never put into a log, so a retry is safe.
    Rejected(ProposeError),
}

/// Why a proposal was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// This replica does not lead. Retry on `leader`, if it is known.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Too many uncommitted bytes. Wait for some to commit, then retry.
    #[error("too many uncommitted bytes")]
    Busy,
    /// Leadership is being transferred. Retry on the new leader.
    #[error("leadership is being transferred")]
    Transferring,
    /// The replica stopped after a failed write. Use another member.
    #[error("storage failed")]
    Stopped,
}

/// Why a read was rejected. A retry with a new id is always safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader is known, or it could not confirm its leadership within an election timeout.
    #[error("no leader")]
    NoLeader,
    /// Too many reads are pending.
    #[error("too many pending reads; retry later")]
    Busy,
    /// This replica is a witness and has no state to read. Use another replica.
    #[error("a witness cannot serve reads; use another member")]
    Witness,
}

/// Why an administrative request was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// This replica does not lead. Retry on `leader`, if it is known.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Another change or transfer is in progress. Retry when it is done.
    #[error("another change is in progress")]
    InProgress,
    /// This leader has not yet committed an entry of its own epoch. Retry shortly.
    #[error("the leader has not yet committed in its own epoch")]
    NotReady,
    /// The learner is too far behind. Retry when it has caught up.
    #[error("the learner has not caught up with the leader")]
    LearnerLags,
    /// The removal would leave too few reachable voters for a quorum. Retry when they are back.
    #[error("the change would leave too few reachable voters for a quorum")]
    NoQuorum,
    /// The quorum system would be invalid for the new voters. Change it first.
    #[error("invalid quorum settings for the resulting voters: {0}")]
    Quorums(#[from] QuorumError),
    /// The request is impossible for the current members. Do not retry it.
    #[error("invalid change: {0}")]
    Invalid(&'static str),
    /// The transfer's deadline passed; the old leader continues.
    #[error("the transfer timed out")]
    TimedOut,
    /// The leader lost its role; the outcome is unknown.
    #[error("the leader stepped down")]
    Unknown,
}

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Role {
    /// Receives the log, votes.
    #[default]
    Follower,
    /// Runs a pre-vote, which changes no state.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
    /// Receives the log, does not vote.
    Learner,
}

/// A change of role, leader or epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// The role after the change.
    pub role: Role,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The term, ballot or epoch after the change.
    pub epoch: Epoch,
}

/// The status of a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct View<D> {
    /// The replica's role in the current epoch.
    pub role: Role,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The current term, ballot or epoch.
    pub epoch: Epoch,
    /// The position of the last log entry.
    pub last: Position,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The highest index that the state machine has applied.
    pub applied: Index,
    /// The log starts after this.
    pub base: Position,
    /// The active configuration.
    pub config: Configuration,
    /// No other leader can be elected before this time on the leader's clock. Unless [`crate::ReadMode::Lease`] or
    /// [`Input::Lease`] requests a lease, the time may stay in the past.
    pub lease: Option<Nanos>,
    /// Protocol-specific status.
    pub detail: D,
}
