//! The messages that three-phase commit, E3PC and Paxos Commit share. They distribute work, announce outcomes and
//! collect acknowledgements.
//!
//! | message | from → to | when |
//! |--|--|--|
//! | `Prepare` | coordinator → participant | the work, the participants, the low-water mark |
//! | `Refused` | participant → coordinator | it has no promise and, durably, will give none |
//! | `Decide` | deciding site → participants, coordinator | the outcome |
//! | `Inquire` | participant → anybody | it is in doubt |
//! | `Collect` | coordinator → participant | outcomes not yet acknowledged, many at a time |
//! | `Done` | participant → coordinator | these outcomes are durable here |
//! | `Forgotten` | any site → requester | below the low-water mark, and no record |
//!
//! Outcomes are acknowledged in batches. The coordinator asks `Config::inquire` after a decision, or as soon as
//! [`COLLECT_MAX`] are outstanding at one participant. As in Gray and Lamport's count, a transaction therefore needs no
//! acknowledgement of its own.

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::NodeId;

use super::codec::{Cursor, put_bytes, put_list, put_mark, put_nodes, put_outcome, put_txn};
use super::{Digest, Mark, Outcome, TxnId, WireError};

/// Outcomes in one `Collect`.
pub(crate) const COLLECT_MAX: usize = 256;

/// A message shared by three-phase commit, E3PC and Paxos Commit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Base {
    /// The work of one participant.
    Prepare {
        txn: TxnId,
        /// The coordinator's low-water mark.
        mark: Mark,
        /// All participants, by node id.
        participants: Vec<NodeId>,
        /// The work for the resource.
        body: Bytes,
    },
    /// A final no vote.
    Refused { txn: TxnId },
    /// Announces the outcome.
    Decide {
        txn: TxnId,
        /// The low-water mark of its coordinator as the sender knows it.
        mark: Mark,
        outcome: Outcome,
    },
    /// The outcomes that this participant has not acknowledged.
    Collect {
        /// The coordinator's low-water mark.
        mark: Mark,
        /// The transactions and their outcomes.
        outcomes: Vec<(TxnId, Outcome)>,
    },
    /// These outcomes are durable here.
    Done { txns: Vec<TxnId> },
    /// Requests the outcome.
    Inquire { txn: TxnId },
    /// Below the low-water mark, and no record.
    Forgotten { txn: TxnId },
}

impl Base {
    /// Returns the message's transaction, or the first one of a batch.
    pub(crate) fn txn(&self) -> Option<TxnId> {
        match self {
            Self::Prepare { txn, .. }
            | Self::Refused { txn }
            | Self::Decide { txn, .. }
            | Self::Inquire { txn }
            | Self::Forgotten { txn } => Some(*txn),
            Self::Collect { outcomes, .. } => outcomes.first().map(|(txn, _)| *txn),
            Self::Done { txns } => txns.first().copied(),
        }
    }

    /// Appends kind and fields.
    pub(crate) fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Prepare { txn, mark, participants, body } => {
                buf.put_u8(PREPARE);
                put_txn(buf, *txn);
                put_mark(buf, *mark);
                put_nodes(buf, participants);
                put_bytes(buf, body);
            }
            Self::Decide { txn, mark, outcome } => {
                buf.put_u8(DECIDE);
                put_txn(buf, *txn);
                put_mark(buf, *mark);
                put_outcome(buf, *outcome);
            }
            Self::Collect { mark, outcomes } => {
                buf.put_u8(COLLECT);
                put_mark(buf, *mark);
                put_list(buf, outcomes, |buf, (txn, outcome)| {
                    put_txn(buf, *txn);
                    put_outcome(buf, *outcome);
                });
            }
            Self::Done { txns } => {
                buf.put_u8(DONE);
                put_list(buf, txns, |buf, txn| put_txn(buf, *txn));
            }
            Self::Refused { txn } => put_about(buf, REFUSED, *txn),
            Self::Inquire { txn } => put_about(buf, INQUIRE, *txn),
            Self::Forgotten { txn } => put_about(buf, FORGOTTEN, *txn),
        }
    }

    /// Reads the fields of `kind`; `None` when the kind is the protocol's own.
    pub(crate) fn decode(kind: u8, cursor: &mut Cursor) -> Result<Option<Self>, WireError> {
        let base = match kind {
            PREPARE => {
                let (txn, mark) = (cursor.txn()?, cursor.mark()?);
                let participants = cursor.nodes()?;
                if !is_set(&participants) {
                    return Err(WireError::Malformed { field: "participants" });
                }
                Self::Prepare { txn, mark, participants, body: cursor.bytes()? }
            }
            REFUSED => Self::Refused { txn: cursor.txn()? },
            DECIDE => Self::Decide { txn: cursor.txn()?, mark: cursor.mark()?, outcome: cursor.outcome()? },
            COLLECT => {
                let mark = cursor.mark()?;
                let outcomes = cursor.list(25, |cursor| Ok((cursor.txn()?, cursor.outcome()?)))?;
                Self::Collect { mark, outcomes }
            }
            DONE => Self::Done { txns: cursor.list(24, Cursor::txn)? },
            INQUIRE => Self::Inquire { txn: cursor.txn()? },
            FORGOTTEN => Self::Forgotten { txn: cursor.txn()? },
            _ => return Ok(None),
        };
        Ok(Some(base))
    }

    /// Hashes the message for exhaustive search, treating participants as interchangeable.
    pub(crate) fn digest(&self, to: &mut Digest<'_>) {
        match self {
            Self::Prepare { txn, mark, participants, body } => {
                to.u64(u64::from(PREPARE));
                to.txn(*txn);
                to.mark(*mark);
                to.unordered(participants, |to, node| to.node(*node));
                to.bytes(body);
            }
            Self::Decide { txn, mark, outcome } => {
                to.u64(u64::from(DECIDE));
                to.txn(*txn);
                to.mark(*mark);
                to.outcome(Some(*outcome));
            }
            Self::Collect { mark, outcomes } => {
                to.u64(u64::from(COLLECT));
                to.mark(*mark);
                to.unordered(outcomes, |to, (txn, outcome)| {
                    to.txn(*txn);
                    to.outcome(Some(*outcome));
                });
            }
            Self::Done { txns } => {
                to.u64(u64::from(DONE));
                to.unordered(txns, |to, txn| to.txn(*txn));
            }
            Self::Refused { txn } => digest_about(to, REFUSED, *txn),
            Self::Inquire { txn } => digest_about(to, INQUIRE, *txn),
            Self::Forgotten { txn } => digest_about(to, FORGOTTEN, *txn),
        }
    }
}

/// Whether the list is non-empty and strictly ascending.
pub(crate) fn is_set(nodes: &[NodeId]) -> bool {
    !nodes.is_empty() && nodes.windows(2).all(|pair| matches!(pair, [a, b] if a < b))
}

fn put_about(buf: &mut BytesMut, kind: u8, txn: TxnId) {
    buf.put_u8(kind);
    put_txn(buf, txn);
}

fn digest_about(to: &mut Digest<'_>, kind: u8, txn: TxnId) {
    to.u64(u64::from(kind));
    to.txn(txn);
}

const PREPARE: u8 = 0;
const REFUSED: u8 = 1;
const DECIDE: u8 = 2;
const COLLECT: u8 = 3;
const DONE: u8 = 4;
const INQUIRE: u8 = 5;
const FORGOTTEN: u8 = 6;
/// The kinds of a protocol's own messages begin here.
pub(crate) const OWN_KINDS: u8 = 16;
