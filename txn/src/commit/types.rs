//! The inputs and effects that all commit protocols share.
//!
//! `after: IoSeq` on an effect is the safety contract. Writes are numbered densely per machine; an effect with
//! `after = n` may be executed once every write ≤ n is durable, and 0 waits for nothing. Effects keep their order only
//! within one transaction and receiver, so one transaction never waits for another's write.

use bytes::Bytes;
use triune_storage::IoSeq;
use triune_transport::{Nanos, NodeId};

use super::{Address, CommitError, LowWaterMark, Outcome, Redo, Request, ResolveError, Role, TxnId, Vote};

/// An event that the application passes to a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Input<M> {
    /// A message from another machine.
    Message { from: Address, msg: M },
    /// The deadline passed.
    Timeout,
    /// Every write ≤ this is durable.
    Persisted(IoSeq),
    /// A client requests a commit, or retries one. Answered by [`Effect::Reply`]. Coordinators only.
    Commit(Request),
    /// The resource responds. Participants only.
    Resource(ResourceResponse),
    /// An operator resolves an in-doubt transaction. Answered by [`Effect::Resolved`], logged with `by`.
    Resolve {
        txn: TxnId,
        outcome: Outcome,
        /// The operator and reason, for the audit. At most 1 KiB is kept.
        by: Bytes,
    },
    /// An operator has dealt with a heuristic outcome, so it can be forgotten. Answered by [`Effect::Resolved`].
    Forget { txn: TxnId },
    /// The log is full and writes are waiting. The machine writes a checkpoint as soon as possible, using reserved
    /// space, to free the log.
    NoSpace,
    /// A write or sync failed permanently. The machine stops.
    IoFailed,
}

/// The length at which an operator's audit note is truncated.
pub(super) const AUDIT_BYTES_MAX: usize = 1_024;

/// A participant's request to its resource, answered by a [`ResourceResponse`]. Requests for one transaction are ordered.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ResourceOp {
    /// Do the work so that it can still be committed or aborted, then vote.
    Prepare { txn: TxnId, body: Bytes },
    /// Restore a prepared branch and its locks after a crash.
    Recover { txn: TxnId, redo: Redo },
    /// Apply an outcome. Must be idempotent.
    Finish { txn: TxnId, outcome: Outcome },
    /// Make all applied outcomes durable, so that the log can drop their redo data.
    Flush,
}

impl ResourceOp {
    /// The transaction concerned, if any.
    pub const fn txn(&self) -> Option<TxnId> {
        match self {
            Self::Prepare { txn, .. } | Self::Recover { txn, .. } | Self::Finish { txn, .. } => Some(*txn),
            Self::Flush => None,
        }
    }
}

/// A resource's response. The application responds on its behalf if it fails, hangs or panics.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ResourceResponse {
    /// The response to [`ResourceOp::Prepare`].
    Prepared {
        txn: TxnId,
        vote: Vote,
        /// For the log; only with [`Vote::Yes`].
        redo: Redo,
    },
    /// The response to [`ResourceOp::Finish`]. A failure is retried.
    Finished {
        txn: TxnId,
        /// Whether the resource has applied the outcome.
        is_done: bool,
    },
    /// The response to [`ResourceOp::Recover`]. The branch is either restored or lost.
    Recovered { txn: TxnId, is_restored: bool },
    /// Sent once after startup: the prepared branches that the resource itself has on record.
    Listed { txns: Vec<TxnId> },
    /// The response to [`ResourceOp::Flush`].
    Flushed {
        /// Whether all outcomes applied before the request are durable.
        is_done: bool,
    },
}

/// A write to a machine's log. Writes must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogWrite {
    /// The write's number. Each machine counts its writes without gaps.
    pub seq: IoSeq,
    /// Sync now. An unforced write may be delayed, and a crash may lose it. It must become durable eventually,
    /// because effects can wait for it.
    pub force: bool,
    /// The write is forced, but may wait briefly to share a sync, because no client waits for it.
    pub may_wait: bool,
    /// A checkpoint: once durable, `records` replace everything written before.
    pub replaces: bool,
    /// Opaque records, written atomically.
    pub records: Vec<Bytes>,
}

/// An action that the application must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Effect<M> {
    /// Write this to the machine's log; respond with [`Input::Persisted`].
    Persist(LogWrite),
    /// Send a message to another machine, possibly on the same node.
    Send {
        txn: TxnId,
        to: Address,
        msg: M,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// Call the resource, and report the result as [`Input::Resource`].
    Resource {
        op: ResourceOp,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// Respond to every client that waits for this transaction.
    Reply {
        txn: TxnId,
        /// The outcome, or the reason for rejecting the request.
        result: Result<Outcome, CommitError>,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// The response to [`Input::Resolve`] or [`Input::Forget`].
    Resolved {
        txn: TxnId,
        /// Whether the operation succeeded.
        result: Result<(), ResolveError>,
        /// The write that must be durable first.
        after: IoSeq,
    },
    /// Report an event to the operator immediately.
    Event(Event),
}

/// A condition to report to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Event {
    /// A transaction was resolved here without its coordinator: manually, or by [`Config::heuristic`](super::Config).
    Heuristic {
        txn: TxnId,
        outcome: Outcome,
        /// The operator and reason. Empty for an automatic decision.
        by: Bytes,
    },
    /// A heuristic outcome conflicts with the decision. An operator must repair the data.
    Damage {
        txn: TxnId,
        /// The node that made the heuristic decision.
        node: NodeId,
        /// The outcome that it applied.
        taken: Outcome,
        decided: Outcome,
    },
    /// A peer violated the protocol. Its message was dropped.
    Misbehaved { from: Address, txn: TxnId, what: &'static str },
    /// The resource failed, timed out or gave an invalid response.
    Resource { txn: TxnId, what: &'static str },
    /// A participant is in doubt and its first inquiry did not resolve it.
    InDoubt { txn: TxnId },
}

/// The caller-owned buffer `step` appends to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effects<M>(pub Vec<Effect<M>>);

impl<M> Default for Effects<M> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<M> Effects<M> {
    /// Appends one effect.
    pub(crate) fn push(&mut self, effect: Effect<M>) {
        self.0.push(effect);
    }

    /// Appends a message.
    pub(crate) fn send(&mut self, txn: TxnId, to: Address, msg: M, after: IoSeq) {
        self.push(Effect::Send { txn, to, msg, after });
    }

    /// Appends a request to the resource.
    pub(crate) fn resource(&mut self, op: ResourceOp, after: IoSeq) {
        self.push(Effect::Resource { op, after });
    }

    /// Appends a response to the client.
    pub(crate) fn reply(&mut self, txn: TxnId, result: Result<Outcome, CommitError>, after: IoSeq) {
        self.push(Effect::Reply { txn, result, after });
    }

    /// Appends an event.
    pub(crate) fn event(&mut self, event: Event) {
        self.push(Effect::Event(event));
    }

    /// Drains all effects, and keeps the capacity.
    pub fn drain(&mut self) -> impl Iterator<Item = Effect<M>> + '_ {
        self.0.drain(..)
    }
}

/// The state of a transaction at one machine, in terms common to all protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// The resource is preparing, or the coordinator has not requested votes yet.
    Working,
    /// Votes are collected (coordinator), or promises (leader).
    Voting,
    /// Voted yes and waiting for the outcome: in doubt.
    Prepared,
    /// Pre-committed (3PC, E3PC), and still in doubt.
    PreCommitted,
    /// Pre-aborted (E3PC), and still in doubt.
    PreAborted,
    /// A termination or recovery protocol is running.
    Terminating,
    /// Decided, with notifications or acknowledgements outstanding.
    Deciding,
    /// Complete, and kept to respond to late or repeated messages.
    Finished,
}

impl Phase {
    /// Whether a participant in this phase has voted yes without knowing the outcome.
    pub const fn is_in_doubt(self) -> bool {
        matches!(self, Self::Prepared | Self::PreCommitted | Self::PreAborted | Self::Terminating)
    }
}

/// One transaction at one machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnView {
    /// The id that the coordinator assigned.
    pub txn: TxnId,
    /// The transaction's progress at this machine.
    pub phase: Phase,
    /// The outcome, if known here.
    pub outcome: Option<Outcome>,
    /// The outcome applied here without the coordinator, if any.
    pub heuristic: Option<Outcome>,
    /// The operator and reason given to [`Input::Resolve`]. Empty unless it was resolved manually.
    pub resolved_by: Bytes,
    /// The machines whose responses are outstanding.
    pub waits_for: Vec<Address>,
    /// When this phase began, by the local clock.
    pub since: Nanos,
}

/// The status of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// Which of the node's machines this describes.
    pub role: Role,
    /// The machine's transactions, by id.
    pub txns: Vec<TxnView>,
    /// The low-water mark. Coordinators only.
    pub mark: Option<LowWaterMark>,
    /// Whether the machine stopped after a failed write.
    pub is_stopped: bool,
}

impl View {
    /// The transaction `txn` as seen here.
    pub fn txn(&self, txn: TxnId) -> Option<&TxnView> {
        self.txns.iter().find(|view| view.txn == txn)
    }
}
