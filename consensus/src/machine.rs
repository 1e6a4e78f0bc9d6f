//! The `Machine` trait: what the driver runs.
//!
//! A machine is a pure composition of replicas: one [`crate::BufferedReplica`] with a state machine, or a whole member
//! with many groups. The driver owns the clock, network, log and threads; the machine makes all decisions. Its effects
//! have passed the durability gate, so the driver executes them immediately, in order.

use bytes::Bytes;
use triune_storage::{Entry, Index, IoSeq, StreamBatch};
use triune_transport::{Channel, FrameParts, GroupId, Lane, LinkSession, Nanos, NodeId};

use crate::FetchId;

/// An event that the driver passes to a machine.
#[derive(Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum MachineInput<R> {
    /// A frame from a peer.
    Frame {
        from: NodeId,
        /// The link session that carried the frame.
        session: LinkSession,
        channel: Channel,
        frame: Bytes,
    },
    /// A link session from a peer started or ended.
    Link {
        peer: NodeId,
        /// Which of the peer's connections changed.
        lane: Lane,
        session: LinkSession,
        up: bool,
    },
    /// The process of this peer seems to be gone: see [`triune_transport::Event::CrashHint`].
    CrashHint { peer: NodeId },
    /// The deadline passed.
    Timeout,
    /// Every write ≤ `seq` of this group's replica is durable.
    Persisted { group: GroupId, seq: IoSeq },
    /// A response to [`MachineEffect::Fetch`].
    Fetched {
        group: GroupId,
        req: FetchId,
        /// `None` if the entries are no longer in the log.
        entries: Option<Vec<Entry>>,
    },
    /// The disk is full and the log is using its reserve. Reject commands that add data and allow those that free
    /// space. If the reserve fills too, the driver delays further writes and retries.
    NoSpace,
    /// The disk accepts ordinary writes again.
    SpaceAvailable,
    /// A write or sync failed permanently. The machine stops, and the application must stop the member.
    IoFailed,
    /// A request from the application.
    Request(R),
}

/// An action that the driver executes for a machine.
#[derive(Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum MachineEffect<O> {
    /// Append and sync in request order, then report [`MachineInput::Persisted`].
    Persist(StreamBatch),
    /// Send immediately. A rejected frame is treated as lost.
    Send { to: NodeId, channel: Channel, frame: FrameParts },
    /// Read entries from the log; respond with [`MachineInput::Fetched`].
    Fetch {
        group: GroupId,
        /// Identifies the response.
        req: FetchId,
        first: Index,
        last: Index,
        /// Payload limit. At least one entry is returned.
        bytes_max: usize,
    },
    /// The group's log can be discarded up to an index.
    Release {
        group: GroupId,
        /// The last index that can be discarded.
        upto: Index,
    },
    /// Remove the compacted entries of all groups from the disk, also from files that the log would reuse.
    Purge,
    /// An output for the application.
    Output(O),
}

/// A pure composition of replicas that a driver can run.
pub trait Machine: Send {
    /// Input from the application.
    type Request: Send + 'static;
    /// Responses and events for the application.
    type Output: Send + 'static;

    /// Handles one input and appends its effects to `out`.
    fn step(&mut self, now: Nanos, input: MachineInput<Self::Request>, out: &mut Vec<MachineEffect<Self::Output>>);

    /// Whether the steps have left work for [`Machine::idle`] that their effects need not wait for. The driver then
    /// executes those effects first, so that the disk works meanwhile.
    fn has_postponed_work(&self) -> bool {
        false
    }

    /// Called when no more input is ready. Use it for batched work.
    fn idle(&mut self, now: Nanos, out: &mut Vec<MachineEffect<Self::Output>>) {
        let _ = (now, out);
    }

    /// Receives the emptied entry vector of a completed [`MachineEffect::Persist`] for reuse.
    fn recycle(&mut self, group: GroupId, entries: Vec<Entry>) {
        let _ = (group, entries);
    }

    /// Whether the machine has paused long work that [`Machine::idle`] continues. Its deadline must then be in the
    /// past. The driver lets other tasks and the sockets run, and runs the next turn without waiting for a timer.
    fn has_backlog(&self) -> bool {
        false
    }

    /// When to step with [`MachineInput::Timeout`] next.
    fn next_deadline(&self) -> Option<Nanos>;
}
