//! Two-phase commit's messages and their encoding.
//!
//! | message | from → to | Mohan et al. 1986 | deviation |
//! |--|--|--|--|
//! | `Prepare` | coordinator → participant | PREPARE | see below |
//! | `Vote` | participant → coordinator | YES, NO, READ vote | |
//! | `Decision` | coordinator → participant | COMMIT, ABORT | says whether it wants the acknowledgement |
//! | `Ack` | participant → coordinator | ACK | reports a heuristic outcome |
//! | `Inquire` | participant → coordinator or participant; coordinator → deciding participant | inquiry | to participants: cooperative termination (Bernstein, Hadzilacos, Goodman 1987, 7.4) |
//! | `Answer` | the queried site | response | also a deciding participant's decision |
//!
//! `Prepare` also carries the work, the other participants and the low-water mark. With `Mode::decides`, the receiver
//! decides instead of voting. It is then the only participant (one-phase commit), or the last one to be asked (last
//! agent).
//!
//! All messages are encoded as one record, `Fields`. An enum is encoded as `value as u32`, so each list that is passed
//! to `variant` must be in the order of the enum's numbers.

use bytes::{Bytes, BytesMut};
use triune_transport::NodeId;

use crate::commit::codec::{Fields, variant};
use crate::commit::{LowWaterMark, Outcome, Presumption, TxnId, Vote, Wire, WireError};

/// The options that the coordinator chose for a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mode {
    /// What the coordinator presumes.
    pub presumption: Presumption,
    /// Whether a participant without changes may drop out at the vote.
    pub read_only: bool,
    /// Whether participants in doubt query each other.
    pub cooperative: bool,
    /// Whether the receiver decides for all: one-phase, or the last agent.
    pub decides: bool,
}

/// What one site knows of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TxnStatus {
    /// The outcome is known.
    Decided(Outcome),
    /// The transaction is in doubt here too, or not yet decided.
    Undecided,
    /// Nothing is known here, and nothing can be concluded from that.
    Unknown,
}

/// A message of two-phase commit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Msg {
    /// Delivers the work and requests a vote.
    Prepare {
        txn: TxnId,
        /// The coordinator's low-water mark.
        mark: LowWaterMark,
        mode: Mode,
        /// Every participant, the receiver included, by node id.
        peers: Vec<NodeId>,
        /// The receiver's work.
        body: Bytes,
    },
    /// The response to `Prepare`.
    Vote {
        txn: TxnId,
        /// Yes, no or read-only.
        vote: Vote,
    },
    /// Announces the outcome.
    Decision {
        txn: TxnId,
        /// The coordinator's low-water mark.
        mark: LowWaterMark,
        outcome: Outcome,
        /// Whether the coordinator waits for the acknowledgement.
        ack: bool,
    },
    /// The decision is durable here.
    Ack {
        txn: TxnId,
        /// The heuristic outcome applied here, if any.
        heuristic: Option<Outcome>,
    },
    /// Requests the outcome.
    Inquire { txn: TxnId, presumption: Presumption },
    /// The response to `Inquire`.
    Answer { txn: TxnId, answer: TxnStatus },
}

impl Msg {
    /// Returns the message's transaction.
    pub(super) const fn txn(&self) -> TxnId {
        match self {
            Self::Prepare { txn, .. }
            | Self::Vote { txn, .. }
            | Self::Decision { txn, .. }
            | Self::Ack { txn, .. }
            | Self::Inquire { txn, .. }
            | Self::Answer { txn, .. } => *txn,
        }
    }
}

impl Mode {
    pub(super) fn encode(self, fields: Fields) -> Fields {
        let Self { presumption, read_only, cooperative, decides } = self;
        Fields { presumption: presumption as u32, read_only, cooperative, decides, ..fields }
    }

    pub(super) fn decode(f: &Fields) -> Result<Self, WireError> {
        Ok(Self {
            presumption: presumption(f)?,
            read_only: f.read_only,
            cooperative: f.cooperative,
            decides: f.decides,
        })
    }
}

pub(super) fn presumption(f: &Fields) -> Result<Presumption, WireError> {
    variant(&[Presumption::Nothing, Presumption::Abort, Presumption::Commit], f.presumption, "presumption")
}

impl Wire for Msg {
    fn encode(&self, buf: &mut BytesMut) {
        let of = |kind| Fields::about(kind, self.txn());
        let fields = match self {
            Self::Prepare { mark, mode, peers, body, .. } => {
                mode.encode(Fields { body: body.clone(), ..of(1).with_mark(*mark).with_participants(peers) })
            }
            Self::Vote { vote, .. } => Fields { state: *vote as u32, ..of(2) },
            Self::Decision { mark, outcome, ack, .. } => {
                Fields { flag: *ack, ..of(3).with_mark(*mark).with_outcome(*outcome) }
            }
            Self::Ack { heuristic, .. } => of(4).with_outcome(*heuristic),
            Self::Inquire { presumption, .. } => Fields { presumption: *presumption as u32, ..of(5) },
            Self::Answer { answer: TxnStatus::Decided(outcome), .. } => of(6).with_outcome(*outcome),
            Self::Answer { answer: TxnStatus::Undecided, .. } => of(7),
            Self::Answer { answer: TxnStatus::Unknown, .. } => of(8),
        };
        fields.write(buf);
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let f = Fields::read(bytes)?;
        let txn = f.txn()?;
        Ok(match f.kind {
            1 => {
                Self::Prepare { txn, mark: f.mark()?, mode: Mode::decode(&f)?, peers: f.participants()?, body: f.body }
            }
            2 => Self::Vote { txn, vote: variant(&[Vote::No, Vote::Yes, Vote::ReadOnly], f.state, "vote")? },
            3 => Self::Decision { txn, mark: f.mark()?, outcome: f.outcome()?, ack: f.flag },
            // `with_outcome` sets `is_commit`, and leaves it `None` if there was no heuristic outcome.
            4 => Self::Ack { txn, heuristic: f.is_commit.map(Outcome::commit_if) },
            5 => Self::Inquire { txn, presumption: presumption(&f)? },
            6 => Self::Answer { txn, answer: TxnStatus::Decided(f.outcome()?) },
            7 => Self::Answer { txn, answer: TxnStatus::Undecided },
            8 => Self::Answer { txn, answer: TxnStatus::Unknown },
            kind => return Err(WireError::UnknownKind { kind }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_no_prefix_decodes() {
        let txn = TxnId::new(NodeId(9), 2, 7);
        let mode = Mode { presumption: Presumption::Commit, read_only: true, cooperative: false, decides: true };
        let mark = LowWaterMark { incarnation: 2, seq: 3 };
        let msgs = [
            Msg::Prepare { txn, mark, mode, peers: vec![NodeId(1), NodeId(2)], body: "work".into() },
            Msg::Vote { txn, vote: Vote::ReadOnly },
            Msg::Decision { txn, mark, outcome: Outcome::Commit, ack: true },
            Msg::Ack { txn, heuristic: Some(Outcome::Abort) },
            Msg::Inquire { txn, presumption: Presumption::Nothing },
            Msg::Answer { txn, answer: TxnStatus::Unknown },
        ];
        for msg in msgs {
            let bytes = msg.to_bytes();
            assert_eq!(Msg::decode(bytes.clone()), Ok(msg));
            for len in 0..bytes.len() {
                assert!(Msg::decode(bytes.slice(..len)).is_err());
            }
        }
    }
}
