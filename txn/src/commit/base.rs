//! The messages that three-phase commit, E3PC and Paxos Commit share. They distribute work, announce outcomes and
//! collect acknowledgements.
//!
//! | message | from → to | when |
//! |--|--|--|
//! | `Prepare` | coordinator → participant | the work, the participants, the low-water mark |
//! | `Rejected` | participant → coordinator | it has not voted yes, and has logged that it never will |
//! | `Decide` | deciding site → participants, coordinator | the outcome |
//! | `Inquire` | participant → any site | it is in doubt |
//! | `Collect` | coordinator → participant | outcomes not yet acknowledged, many at a time |
//! | `Done` | participant → coordinator | these outcomes are durable here |
//! | `Forgotten` | any site → requester | below the low-water mark, and no record |
//!
//! Outcomes are acknowledged in batches. The coordinator sends `Collect` when the timeout `Config::inquire` has passed
//! after a decision, or as soon as [`COLLECT_MAX`] outcomes are outstanding at one participant. As in Gray and
//! Lamport's count, a transaction therefore needs no acknowledgement of its own.

use bytes::Bytes;
use triune_transport::NodeId;

use super::codec::Fields;
use super::{LowWaterMark, Outcome, TxnId, WireError};

/// The maximum number of outcomes in one `Collect`.
pub(crate) const COLLECT_MAX: usize = 256;

/// A message shared by three-phase commit, E3PC and Paxos Commit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Base {
    /// The work of one participant.
    Prepare {
        txn: TxnId,
        /// The coordinator's low-water mark.
        mark: LowWaterMark,
        /// All participants, by node id.
        participants: Vec<NodeId>,
        /// The work for the resource.
        body: Bytes,
    },
    /// A final no vote.
    Rejected { txn: TxnId },
    /// Announces the outcome.
    Decide {
        txn: TxnId,
        /// The low-water mark of its coordinator as the sender knows it.
        mark: LowWaterMark,
        outcome: Outcome,
    },
    /// The outcomes that this participant has not acknowledged.
    Collect {
        /// The coordinator's low-water mark.
        mark: LowWaterMark,
        /// The transactions and their outcomes.
        outcomes: Vec<(TxnId, Outcome)>,
    },
    /// Acknowledges the outcomes of these transactions, which are durable at the sender.
    Done { txns: Vec<TxnId> },
    /// Requests the outcome.
    Inquire { txn: TxnId },
    /// The transaction is below the low-water mark, and the sender has no record of it.
    Forgotten { txn: TxnId },
}

impl Base {
    /// Returns the message's transaction, or the first one of a batch.
    pub(crate) fn txn(&self) -> Option<TxnId> {
        match self {
            Self::Prepare { txn, .. }
            | Self::Rejected { txn }
            | Self::Decide { txn, .. }
            | Self::Inquire { txn }
            | Self::Forgotten { txn } => Some(*txn),
            Self::Collect { outcomes, .. } => outcomes.first().map(|(txn, _)| *txn),
            Self::Done { txns } => txns.first().copied(),
        }
    }

    pub(crate) fn to_fields(&self) -> Fields {
        match self {
            Self::Prepare { txn, mark, participants, body } => {
                let fields = Fields::about(PREPARE, *txn).with_mark(*mark).with_participants(participants);
                Fields { body: body.clone(), ..fields }
            }
            Self::Rejected { txn } => Fields::about(REJECTED, *txn),
            Self::Decide { txn, mark, outcome } => Fields::about(DECIDE, *txn).with_mark(*mark).with_outcome(*outcome),
            Self::Collect { mark, outcomes } => {
                let fields = Fields::new(COLLECT).with_mark(*mark).with_txns(outcomes.iter().map(|(txn, _)| *txn));
                Fields { commits: outcomes.iter().map(|(_, outcome)| *outcome == Outcome::Commit).collect(), ..fields }
            }
            Self::Done { txns } => Fields::new(DONE).with_txns(txns.iter().copied()),
            Self::Inquire { txn } => Fields::about(INQUIRE, *txn),
            Self::Forgotten { txn } => Fields::about(FORGOTTEN, *txn),
        }
    }

    pub(crate) fn from_fields(f: Fields) -> Result<Self, WireError> {
        Ok(match f.kind {
            PREPARE => Self::Prepare { txn: f.txn()?, mark: f.mark()?, participants: f.participants()?, body: f.body },
            REJECTED => Self::Rejected { txn: f.txn()? },
            DECIDE => Self::Decide { txn: f.txn()?, mark: f.mark()?, outcome: f.outcome()? },
            COLLECT => {
                let mark = f.mark()?;
                let txns = f.txns()?;
                if txns.len() != f.commits.len() {
                    return Err(WireError::Malformed { field: "outcomes" });
                }
                let outcomes = f.commits.into_iter().map(Outcome::commit_if);
                Self::Collect { mark, outcomes: txns.into_iter().zip(outcomes).collect() }
            }
            DONE => Self::Done { txns: f.txns()? },
            INQUIRE => Self::Inquire { txn: f.txn()? },
            FORGOTTEN => Self::Forgotten { txn: f.txn()? },
            kind => return Err(WireError::UnknownKind { kind }),
        })
    }
}

/// Whether the list is non-empty and strictly ascending.
pub(crate) fn is_set(nodes: &[NodeId]) -> bool {
    !nodes.is_empty() && nodes.windows(2).all(|pair| matches!(pair, [a, b] if a < b))
}

const PREPARE: u32 = 0;
const REJECTED: u32 = 1;
const DECIDE: u32 = 2;
const COLLECT: u32 = 3;
const DONE: u32 = 4;
const INQUIRE: u32 = 5;
const FORGOTTEN: u32 = 6;
/// The kinds of a protocol's own messages begin here.
pub(crate) const OWN_KINDS: u32 = 16;
