//! The messages and ballots of Paxos Commit.

use bytes::{Bytes, BytesMut};
use triune_transport::NodeId;

use crate::commit::codec::{Fields, IdFields};
use crate::commit::{Base, Digest, LowWaterMark, OWN_KINDS, Outcome, TxnId, Wire, WireError};

/// The number of a ballot. Ballot 0 is the participants' own; the others belong to one boot of one leader.
///
/// The protocol compares only rounds, and an acceptor promises one ballot per round. The derived order is for sorting.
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
    pub(super) const ZERO: Self = Self { round: 0, leader: NodeId(0), boot: 0 };

    /// Whether an acceptor that has promised `promised` may still vote in this one.
    pub(super) fn is_allowed_after(self, promised: Self) -> bool {
        self.round > promised.round || self == promised
    }

    pub(super) fn encode(self) -> Option<IdFields> {
        Some(IdFields { node: self.leader.0, boot: self.boot, number: self.round.into() })
    }

    pub(super) fn decode(id: Option<IdFields>) -> Result<Self, WireError> {
        let read =
            |id: IdFields| Some(Self { round: id.number.try_into().ok()?, leader: NodeId(id.node), boot: id.boot });
        let ballot = id.and_then(read).ok_or(WireError::Malformed { field: "ballot" })?;
        // Round 0 has exactly one ballot, and every other round names a leader.
        let is_valid = if ballot.round == 0 { ballot == Self::ZERO } else { ballot.leader.0 != 0 };
        if !is_valid {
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
        mark: LowWaterMark,
        participants: Vec<NodeId>,
    },
    /// Acceptor → coordinator, phase 2b of ballot 0: it has accepted *prepared* in every instance. With the setting
    /// `faster`, the participants get it too, and learn the outcome one message earlier.
    Accepted { txn: TxnId },
    /// Any site → leader: requests a decision.
    Resolve {
        txn: TxnId,
        /// The coordinator's low-water mark as the sender knows it.
        mark: LowWaterMark,
        /// All participants; empty if the sender does not know them.
        participants: Vec<NodeId>,
    },
    /// Leader → coordinator: the outcome and the known participants.
    Resolved {
        txn: TxnId,
        outcome: Outcome,
        /// All participants; empty if no acceptor knows any.
        participants: Vec<NodeId>,
    },
    /// Leader → acceptors.
    Phase1a {
        txn: TxnId,
        /// The coordinator's low-water mark as the leader knows it.
        mark: LowWaterMark,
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
        /// The instances in which the acceptor voted *prepared* in ballot 0.
        prepared: Vec<NodeId>,
        /// The acceptor's vote in a later ballot.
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
        /// The ballot that the acceptor has promised.
        promised: Ballot,
    },
}

impl Msg {
    /// Returns the message's transaction, or the first one of a `Base::Collect`, which has several.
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
        let of = |kind, txn: &TxnId, ballot: &Ballot| Fields { ballot: ballot.encode(), ..Fields::about(kind, *txn) };
        let fields = match self {
            Self::Base(base) => base.to_fields(),
            Self::Prepared { txn, mark, participants } => {
                Fields::about(PREPARED, *txn).with_mark(*mark).with_participants(participants)
            }
            Self::Accepted { txn } => Fields::about(ACCEPTED, *txn),
            Self::Resolve { txn, mark, participants } => {
                Fields::about(RESOLVE, *txn).with_mark(*mark).with_participants(participants)
            }
            Self::Resolved { txn, outcome, participants } => {
                Fields::about(RESOLVED, *txn).with_outcome(*outcome).with_participants(participants)
            }
            Self::Phase1a { txn, mark, ballot, participants } => {
                of(PHASE_1A, txn, ballot).with_mark(*mark).with_participants(participants)
            }
            Self::Phase1b { txn, ballot, participants, prepared, accepted } => with_accepted(
                of(PHASE_1B, txn, ballot).with_participants(participants).with_subset(prepared),
                *accepted,
            ),
            Self::Phase2a { txn, ballot, participants, outcome } => {
                of(PHASE_2A, txn, ballot).with_participants(participants).with_outcome(*outcome)
            }
            Self::Phase2b { txn, ballot } => of(PHASE_2B, txn, ballot),
            Self::Preempted { txn, ballot, promised } => {
                Fields { promised: promised.encode(), ..of(PREEMPTED, txn, ballot) }
            }
        };
        fields.write(buf);
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let f = Fields::read(bytes)?;
        if f.kind < OWN_KINDS {
            return Base::from_fields(f).map(Self::Base);
        }
        let txn = f.txn()?;
        let participants = f.participants_if_known()?;
        let ballot = Ballot::decode(f.ballot);
        Ok(match f.kind {
            PREPARED => Self::Prepared { txn, mark: f.mark()?, participants: f.participants()? },
            ACCEPTED => Self::Accepted { txn },
            RESOLVE => Self::Resolve { txn, mark: f.mark()?, participants },
            RESOLVED => Self::Resolved { txn, outcome: f.outcome()?, participants },
            PHASE_1A => Self::Phase1a { txn, mark: f.mark()?, ballot: ballot?, participants },
            PHASE_1B => {
                Self::Phase1b { txn, ballot: ballot?, participants, prepared: f.subset()?, accepted: accepted(&f)? }
            }
            PHASE_2A => Self::Phase2a { txn, ballot: ballot?, participants, outcome: f.outcome()? },
            PHASE_2B => Self::Phase2b { txn, ballot: ballot? },
            PREEMPTED => Self::Preempted { txn, ballot: ballot?, promised: Ballot::decode(f.promised)? },
            kind => return Err(WireError::UnknownKind { kind }),
        })
    }
}

pub(super) fn digest_accepted(accepted: Option<(Ballot, Outcome)>, to: &mut Digest<'_>) {
    to.outcome(accepted.map(|(_, outcome)| outcome));
    accepted.unwrap_or((Ballot::ZERO, Outcome::Abort)).0.digest(to);
}

pub(super) fn with_accepted(fields: Fields, accepted: Option<(Ballot, Outcome)>) -> Fields {
    let Some((ballot, outcome)) = accepted else { return fields };
    Fields { accepted: ballot.encode(), ..fields.with_outcome(outcome) }
}

pub(super) fn accepted(f: &Fields) -> Result<Option<(Ballot, Outcome)>, WireError> {
    f.accepted.map(|id| Ok((Ballot::decode(Some(id))?, f.outcome()?))).transpose()
}

const PREPARED: u32 = OWN_KINDS;
const ACCEPTED: u32 = OWN_KINDS + 1;
const RESOLVE: u32 = OWN_KINDS + 2;
const RESOLVED: u32 = OWN_KINDS + 3;
const PHASE_1A: u32 = OWN_KINDS + 4;
const PHASE_1B: u32 = OWN_KINDS + 5;
const PHASE_2A: u32 = OWN_KINDS + 6;
const PHASE_2B: u32 = OWN_KINDS + 7;
const PREEMPTED: u32 = OWN_KINDS + 8;
