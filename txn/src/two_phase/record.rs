//! The log records of both roles.
//!
//! A log is replayed from its last checkpoint in the order it was written. Records of one write are atomic.

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::NodeId;

use super::wire::{Mode, mode, presumption, put_mode};
use crate::commit::codec::{Cursor, put_bytes, put_mark, put_nodes, put_outcome, put_txn};
use crate::commit::{Mark, Outcome, Presumption, Redo, TxnId, Wire, WireError};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CoordinatorRecord {
    /// Presumed commit's initiation ("collecting") record: if nothing follows, it aborts.
    Begun { txn: TxnId, participants: Vec<NodeId> },
    /// The decision was handed to `agent`; `others` are prepared and wait.
    Delegated { txn: TxnId, presumption: Presumption, agent: NodeId, others: Vec<NodeId> },
    /// `participants` must be notified, and must acknowledge if the presumption requires it.
    Decided { txn: TxnId, presumption: Presumption, outcome: Outcome, participants: Vec<NodeId> },
    /// No acknowledgement is outstanding.
    Ended { txn: TxnId },
    /// Outcomes below this were evicted (checkpoints only).
    Horizon { mark: Mark },
    /// A participant applied the opposite outcome.
    Damaged { txn: TxnId, node: NodeId, taken: Outcome, decided: Outcome },
    /// The operator has cleared the damage.
    Forgotten { txn: TxnId },
    /// An operator decided in place of the agent.
    Audit { txn: TxnId, outcome: Outcome, by: Bytes },
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ParticipantRecord {
    /// A yes vote, with the resource's redo data.
    Prepared { txn: TxnId, mode: Mode, peers: Vec<NodeId>, redo: Redo },
    /// A final no vote.
    Refused { txn: TxnId },
    /// The outcome was received or decided here.
    Decided { txn: TxnId, outcome: Outcome },
    /// A heuristic decision. `is_flushed`: the resource has made that durable (checkpoints only).
    Settled { txn: TxnId, outcome: Outcome, by: Bytes, is_flushed: bool },
    /// The operator has cleared the heuristic outcome.
    Forgotten { txn: TxnId },
    /// The low-water mark of a coordinator (checkpoints only).
    Mark { coordinator: NodeId, mark: Mark },
    /// This coordinator's transactions below `mark` may have unlogged read-only votes.
    Reserved { coordinator: NodeId, mark: Mark },
}

impl Wire for CoordinatorRecord {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Begun { txn, participants } => {
                buf.put_u8(1);
                put_txn(buf, *txn);
                put_nodes(buf, participants);
            }
            Self::Delegated { txn, presumption, agent, others } => {
                buf.put_u8(2);
                put_txn(buf, *txn);
                buf.put_u8(*presumption as u8);
                buf.put_u64_le(agent.0);
                put_nodes(buf, others);
            }
            Self::Decided { txn, presumption, outcome, participants } => {
                buf.put_u8(3);
                put_txn(buf, *txn);
                buf.put_u8(*presumption as u8);
                put_outcome(buf, *outcome);
                put_nodes(buf, participants);
            }
            Self::Ended { txn } => {
                buf.put_u8(4);
                put_txn(buf, *txn);
            }
            Self::Horizon { mark } => {
                buf.put_u8(5);
                put_mark(buf, *mark);
            }
            Self::Damaged { txn, node, taken, decided } => {
                buf.put_u8(6);
                put_txn(buf, *txn);
                buf.put_u64_le(node.0);
                put_outcome(buf, *taken);
                put_outcome(buf, *decided);
            }
            Self::Forgotten { txn } => {
                buf.put_u8(7);
                put_txn(buf, *txn);
            }
            Self::Audit { txn, outcome, by } => {
                buf.put_u8(8);
                put_txn(buf, *txn);
                put_outcome(buf, *outcome);
                put_bytes(buf, by);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut c = Cursor::new(bytes);
        let record = match c.u8()? {
            1 => Self::Begun { txn: c.txn()?, participants: c.nodes()? },
            2 => Self::Delegated {
                txn: c.txn()?,
                presumption: presumption(&mut c)?,
                agent: c.node()?,
                others: c.nodes()?,
            },
            3 => Self::Decided {
                txn: c.txn()?,
                presumption: presumption(&mut c)?,
                outcome: c.outcome()?,
                participants: c.nodes()?,
            },
            4 => Self::Ended { txn: c.txn()? },
            5 => Self::Horizon { mark: c.mark()? },
            6 => Self::Damaged { txn: c.txn()?, node: c.node()?, taken: c.outcome()?, decided: c.outcome()? },
            7 => Self::Forgotten { txn: c.txn()? },
            8 => Self::Audit { txn: c.txn()?, outcome: c.outcome()?, by: c.bytes()? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        c.end()?;
        Ok(record)
    }
}

impl Wire for ParticipantRecord {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Prepared { txn, mode, peers, redo } => {
                buf.put_u8(1);
                put_txn(buf, *txn);
                put_mode(buf, *mode);
                put_nodes(buf, peers);
                put_bytes(buf, redo);
            }
            Self::Refused { txn } => {
                buf.put_u8(2);
                put_txn(buf, *txn);
            }
            Self::Decided { txn, outcome } => {
                buf.put_u8(3);
                put_txn(buf, *txn);
                put_outcome(buf, *outcome);
            }
            Self::Settled { txn, outcome, by, is_flushed } => {
                buf.put_u8(if *is_flushed { 8 } else { 4 });
                put_txn(buf, *txn);
                put_outcome(buf, *outcome);
                put_bytes(buf, by);
            }
            Self::Forgotten { txn } => {
                buf.put_u8(5);
                put_txn(buf, *txn);
            }
            Self::Mark { coordinator, mark } => {
                buf.put_u8(6);
                buf.put_u64_le(coordinator.0);
                put_mark(buf, *mark);
            }
            Self::Reserved { coordinator, mark } => {
                buf.put_u8(7);
                buf.put_u64_le(coordinator.0);
                put_mark(buf, *mark);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut c = Cursor::new(bytes);
        let record = match c.u8()? {
            1 => Self::Prepared { txn: c.txn()?, mode: mode(&mut c)?, peers: c.nodes()?, redo: c.bytes()? },
            2 => Self::Refused { txn: c.txn()? },
            3 => Self::Decided { txn: c.txn()?, outcome: c.outcome()? },
            kind @ (4 | 8) => {
                let (txn, outcome, by) = (c.txn()?, c.outcome()?, c.bytes()?);
                Self::Settled { txn, outcome, by, is_flushed: kind == 8 }
            }
            5 => Self::Forgotten { txn: c.txn()? },
            6 => Self::Mark { coordinator: c.node()?, mark: c.mark()? },
            7 => Self::Reserved { coordinator: c.node()?, mark: c.mark()? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        c.end()?;
        Ok(record)
    }
}
