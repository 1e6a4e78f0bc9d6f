//! The messages and ballots of Paxos Commit.

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::NodeId;

use crate::commit::codec::{Cursor, put_mark, put_nodes, put_option, put_outcome, put_txn};
use crate::commit::{Base, Digest, Mark, OWN_KINDS, Outcome, TxnId, Wire, WireError, is_set};

/// The number of a ballot. Ballot 0 is the participants' own; the others belong to one boot of one leader.
///
/// Only rounds are compared. An acceptor promises one ballot per round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// 0 for the participants.
    pub round: u32,
    /// The ballot's owner. Unused in round 0.
    pub leader: NodeId,
    /// The leader's boot number, which prevents it from reusing a ballot after a crash.
    pub boot: u64,
}

impl Ballot {
    /// The participants' ballot.
    pub const ZERO: Self = Self { round: 0, leader: NodeId(0), boot: 0 };

    /// Whether an acceptor that has promised `promised` may still vote in this one.
    pub(super) fn is_open(self, promised: Self) -> bool {
        self.round > promised.round || self == promised
    }

    pub(super) fn encode(self, buf: &mut BytesMut) {
        buf.put_u32_le(self.round);
        buf.put_u64_le(self.leader.0);
        buf.put_u64_le(self.boot);
    }

    pub(super) fn decode(cursor: &mut Cursor) -> Result<Self, WireError> {
        let ballot = Self { round: cursor.u32()?, leader: NodeId(cursor.u64()?), boot: cursor.u64()? };
        if (ballot.round == 0) != (ballot == Self::ZERO) || (ballot.leader.0 == 0) != (ballot.round == 0) {
            return Err(WireError::Malformed { field: "ballot" });
        }
        Ok(ballot)
    }

    pub(super) fn digest(self, to: &mut Digest<'_>) {
        to.u64(u64::from(self.round));
        to.node(self.leader);
        to.u64(self.boot);
    }
}

/// A message of Paxos Commit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Msg {
    /// A message shared by three-phase commit, E3PC and Paxos Commit.
    Base(Base),
    /// Participant → acceptors, phase 2a of ballot 0 of its own instance: prepared.
    Prepared {
        txn: TxnId,
        /// The coordinator's low-water mark as the participant knows it.
        mark: Mark,
        participants: Vec<NodeId>,
    },
    /// Acceptor → coordinator (faster: and participants), phase 2b of ballot 0, all instances in one: prepared.
    Accepted { txn: TxnId },
    /// Any site → leader: requests a decision.
    Resolve {
        txn: TxnId,
        /// The coordinator's low-water mark as the sender knows it.
        mark: Mark,
        /// All participants; empty if the sender does not know them.
        participants: Vec<NodeId>,
    },
    /// Leader → coordinator: the outcome and the known participants.
    Resolved {
        txn: TxnId,
        outcome: Outcome,
        /// All participants; empty if no acceptor ever heard of one.
        participants: Vec<NodeId>,
    },
    /// Leader → acceptors.
    Phase1a {
        txn: TxnId,
        /// The coordinator's low-water mark as the leader knows it.
        mark: Mark,
        ballot: Ballot,
        /// All participants; empty if the leader does not know them.
        participants: Vec<NodeId>,
    },
    /// Acceptor → leader: a promise, with the acceptor's earlier votes.
    Phase1b {
        txn: TxnId,
        ballot: Ballot,
        /// All participants; empty if the acceptor does not know them.
        participants: Vec<NodeId>,
        /// Instances in which it voted *prepared* in ballot 0.
        prepared: Vec<NodeId>,
        /// Its vote in a later ballot.
        accepted: Option<(Ballot, Outcome)>,
    },
    /// Leader → acceptors, all instances in one.
    Phase2a {
        txn: TxnId,
        ballot: Ballot,
        /// All participants, or empty if they are unknown.
        participants: Vec<NodeId>,
        /// Commit: prepared in every instance. Abort: aborted in one that was free.
        outcome: Outcome,
    },
    /// Acceptor → leader.
    Phase2b { txn: TxnId, ballot: Ballot },
    /// Acceptor → leader: it has promised another ballot.
    Preempted {
        txn: TxnId,
        /// The rejected ballot.
        ballot: Ballot,
        /// The one it has promised.
        promised: Ballot,
    },
}

impl Msg {
    /// Returns the message's transaction, or the first one of a batch.
    pub(super) fn txn(&self) -> Option<TxnId> {
        match self {
            Self::Base(base) => base.txn(),
            Self::Prepared { txn, .. }
            | Self::Accepted { txn }
            | Self::Resolve { txn, .. }
            | Self::Resolved { txn, .. }
            | Self::Phase1a { txn, .. }
            | Self::Phase1b { txn, .. }
            | Self::Phase2a { txn, .. }
            | Self::Phase2b { txn, .. }
            | Self::Preempted { txn, .. } => Some(*txn),
        }
    }
}

impl From<Base> for Msg {
    fn from(base: Base) -> Self {
        Self::Base(base)
    }
}

impl Wire for Msg {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Base(base) => base.encode(buf),
            Self::Prepared { txn, mark, participants } => {
                put_head(buf, PREPARED, *txn);
                put_mark(buf, *mark);
                put_nodes(buf, participants);
            }
            Self::Accepted { txn } => put_head(buf, ACCEPTED, *txn),
            Self::Resolve { txn, mark, participants } => {
                put_head(buf, RESOLVE, *txn);
                put_mark(buf, *mark);
                put_nodes(buf, participants);
            }
            Self::Resolved { txn, outcome, participants } => {
                put_head(buf, RESOLVED, *txn);
                put_outcome(buf, *outcome);
                put_nodes(buf, participants);
            }
            Self::Phase1a { txn, mark, ballot, participants } => {
                put_head(buf, PHASE_1A, *txn);
                put_mark(buf, *mark);
                ballot.encode(buf);
                put_nodes(buf, participants);
            }
            Self::Phase1b { txn, ballot, participants, prepared, accepted } => {
                put_head(buf, PHASE_1B, *txn);
                ballot.encode(buf);
                put_nodes(buf, participants);
                put_nodes(buf, prepared);
                put_option(buf, *accepted, put_accepted);
            }
            Self::Phase2a { txn, ballot, participants, outcome } => {
                put_head(buf, PHASE_2A, *txn);
                ballot.encode(buf);
                put_nodes(buf, participants);
                put_outcome(buf, *outcome);
            }
            Self::Phase2b { txn, ballot } => {
                put_head(buf, PHASE_2B, *txn);
                ballot.encode(buf);
            }
            Self::Preempted { txn, ballot, promised } => {
                put_head(buf, PREEMPTED, *txn);
                ballot.encode(buf);
                promised.encode(buf);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(bytes);
        let kind = cursor.u8()?;
        if let Some(base) = Base::decode(kind, &mut cursor)? {
            cursor.end()?;
            return Ok(Self::Base(base));
        }
        let c = &mut cursor;
        let msg = match kind {
            PREPARED => Self::Prepared { txn: c.txn()?, mark: c.mark()?, participants: known_set(c)? },
            ACCEPTED => Self::Accepted { txn: c.txn()? },
            RESOLVE => Self::Resolve { txn: c.txn()?, mark: c.mark()?, participants: set(c)? },
            RESOLVED => Self::Resolved { txn: c.txn()?, outcome: c.outcome()?, participants: set(c)? },
            PHASE_1A => {
                let (txn, mark, ballot) = (c.txn()?, c.mark()?, Ballot::decode(c)?);
                Self::Phase1a { txn, mark, ballot, participants: set(c)? }
            }
            PHASE_1B => {
                let (txn, ballot) = (c.txn()?, Ballot::decode(c)?);
                let (participants, prepared) = (set(c)?, set(c)?);
                Self::Phase1b { txn, ballot, participants, prepared, accepted: c.option(accepted)? }
            }
            PHASE_2A => {
                let (txn, ballot) = (c.txn()?, Ballot::decode(c)?);
                Self::Phase2a { txn, ballot, participants: set(c)?, outcome: c.outcome()? }
            }
            PHASE_2B => Self::Phase2b { txn: c.txn()?, ballot: Ballot::decode(c)? },
            PREEMPTED => Self::Preempted { txn: c.txn()?, ballot: Ballot::decode(c)?, promised: Ballot::decode(c)? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(msg)
    }

    fn digest(&self, to: &mut Digest) {
        let nodes = |to: &mut Digest<'_>, nodes: &[NodeId]| to.unordered(nodes, |to, node| to.node(*node));
        match self {
            Self::Base(base) => base.digest(to),
            Self::Prepared { txn, mark, participants } => {
                digest_head(to, PREPARED, *txn);
                to.mark(*mark);
                nodes(to, participants);
            }
            Self::Accepted { txn } => digest_head(to, ACCEPTED, *txn),
            Self::Resolve { txn, mark, participants } => {
                digest_head(to, RESOLVE, *txn);
                to.mark(*mark);
                nodes(to, participants);
            }
            Self::Resolved { txn, outcome, participants } => {
                digest_head(to, RESOLVED, *txn);
                to.outcome(Some(*outcome));
                nodes(to, participants);
            }
            Self::Phase1a { txn, mark, ballot, participants } => {
                digest_head(to, PHASE_1A, *txn);
                to.mark(*mark);
                ballot.digest(to);
                nodes(to, participants);
            }
            Self::Phase1b { txn, ballot, participants, prepared, accepted } => {
                digest_head(to, PHASE_1B, *txn);
                ballot.digest(to);
                nodes(to, participants);
                nodes(to, prepared);
                digest_accepted(*accepted, to);
            }
            Self::Phase2a { txn, ballot, participants, outcome } => {
                digest_head(to, PHASE_2A, *txn);
                ballot.digest(to);
                nodes(to, participants);
                to.outcome(Some(*outcome));
            }
            Self::Phase2b { txn, ballot } => {
                digest_head(to, PHASE_2B, *txn);
                ballot.digest(to);
            }
            Self::Preempted { txn, ballot, promised } => {
                digest_head(to, PREEMPTED, *txn);
                ballot.digest(to);
                promised.digest(to);
            }
        }
    }
}

pub(super) fn digest_accepted(accepted: Option<(Ballot, Outcome)>, to: &mut Digest<'_>) {
    to.outcome(accepted.map(|(_, outcome)| outcome));
    accepted.unwrap_or((Ballot::ZERO, Outcome::Abort)).0.digest(to);
}

pub(super) fn put_accepted(buf: &mut BytesMut, (ballot, outcome): (Ballot, Outcome)) {
    ballot.encode(buf);
    put_outcome(buf, outcome);
}

pub(super) fn accepted(cursor: &mut Cursor) -> Result<(Ballot, Outcome), WireError> {
    Ok((Ballot::decode(cursor)?, cursor.outcome()?))
}

/// Reads a strictly ascending list of nodes, which may be empty.
pub(super) fn set(cursor: &mut Cursor) -> Result<Vec<NodeId>, WireError> {
    let nodes = cursor.nodes()?;
    if nodes.is_empty() || is_set(&nodes) { Ok(nodes) } else { Err(WireError::Malformed { field: "nodes" }) }
}

/// Reads a strictly ascending, non-empty list of nodes.
pub(super) fn known_set(cursor: &mut Cursor) -> Result<Vec<NodeId>, WireError> {
    let nodes = cursor.nodes()?;
    if is_set(&nodes) { Ok(nodes) } else { Err(WireError::Malformed { field: "nodes" }) }
}

fn put_head(buf: &mut BytesMut, kind: u8, txn: TxnId) {
    buf.put_u8(kind);
    put_txn(buf, txn);
}

fn digest_head(to: &mut Digest<'_>, kind: u8, txn: TxnId) {
    to.u64(u64::from(kind));
    to.txn(txn);
}

const PREPARED: u8 = OWN_KINDS;
const ACCEPTED: u8 = OWN_KINDS + 1;
const RESOLVE: u8 = OWN_KINDS + 2;
const RESOLVED: u8 = OWN_KINDS + 3;
const PHASE_1A: u8 = OWN_KINDS + 4;
const PHASE_1B: u8 = OWN_KINDS + 5;
const PHASE_2A: u8 = OWN_KINDS + 6;
const PHASE_2B: u8 = OWN_KINDS + 7;
const PREEMPTED: u8 = OWN_KINDS + 8;
