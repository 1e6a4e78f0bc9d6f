//! Two-phase commit's messages and their bytes.
//!
//! | message | from → to | Mohan et al. 1986 | deviation |
//! |--|--|--|--|
//! | `Prepare` | coordinator → participant | PREPARE | carries the work, the low-water mark, the other participants; `decides` makes it one-phase and last-agent's COMMIT |
//! | `Vote` | participant → coordinator | YES, NO, READ vote | |
//! | `Decision` | coordinator → participant | COMMIT, ABORT | says whether it wants the acknowledgement |
//! | `Ack` | participant → coordinator | ACK | reports a heuristic outcome |
//! | `Inquire` | participant → coordinator or participant; coordinator → deciding participant | inquiry | to participants: cooperative termination (Bernstein, Hadzilacos, Goodman 1987, 7.4) |
//! | `Answer` | the queried site | response | also a deciding participant's decision |

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::NodeId;

use crate::commit::codec::{Cursor, put_bytes, put_mark, put_nodes, put_option, put_outcome, put_txn};
use crate::commit::{Mark, Outcome, Presumption, TxnId, Vote, Wire, WireError};

/// The options that the coordinator chose for a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mode {
    /// What its coordinator presumes.
    pub presumption: Presumption,
    /// Whether a participant without changes may drop out at the vote.
    pub read_only: bool,
    /// Whether participants in doubt ask each other.
    pub cooperative: bool,
    /// Whether the receiver decides for all: one-phase, or the last agent.
    pub decides: bool,
}

/// What one site knows of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Answer {
    /// The outcome is known.
    Decided(Outcome),
    /// It is in doubt here too, or not yet decided.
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
        /// Its coordinator's low-water mark.
        mark: Mark,
        mode: Mode,
        /// Every participant, the receiver included.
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
        /// Its coordinator's low-water mark.
        mark: Mark,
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
    Answer { txn: TxnId, answer: Answer },
}

impl Msg {
    /// The transaction it is about.
    pub const fn txn(&self) -> TxnId {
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

const READ_ONLY: u8 = 1;
const COOPERATIVE: u8 = 2;
const DECIDES: u8 = 4;

pub(super) fn put_mode(buf: &mut BytesMut, mode: Mode) {
    let flag = |is_set, bit| if is_set { bit } else { 0 };
    buf.put_u8(mode.presumption as u8);
    buf.put_u8(flag(mode.read_only, READ_ONLY) | flag(mode.cooperative, COOPERATIVE) | flag(mode.decides, DECIDES));
}

pub(super) fn mode(cursor: &mut Cursor) -> Result<Mode, WireError> {
    let presumption = presumption(cursor)?;
    let flags = cursor.u8()?;
    if flags & !(READ_ONLY | COOPERATIVE | DECIDES) != 0 {
        return Err(WireError::Malformed { field: "mode" });
    }
    let [read_only, cooperative, decides] = [READ_ONLY, COOPERATIVE, DECIDES].map(|bit| flags & bit != 0);
    Ok(Mode { presumption, read_only, cooperative, decides })
}

pub(super) fn presumption(cursor: &mut Cursor) -> Result<Presumption, WireError> {
    Presumption::from_u8(cursor.u8()?).ok_or(WireError::Malformed { field: "presumption" })
}

impl Wire for Msg {
    fn encode(&self, buf: &mut BytesMut) {
        let head = |buf: &mut BytesMut, kind: u8, txn: &TxnId| {
            buf.put_u8(kind);
            put_txn(buf, *txn);
        };
        match self {
            Self::Prepare { txn, mark, mode, peers, body } => {
                head(buf, 1, txn);
                put_mark(buf, *mark);
                put_mode(buf, *mode);
                put_nodes(buf, peers);
                put_bytes(buf, body);
            }
            Self::Vote { txn, vote } => {
                head(buf, 2, txn);
                buf.put_u8(match vote {
                    Vote::No => 0,
                    Vote::Yes => 1,
                    Vote::ReadOnly => 2,
                });
            }
            Self::Decision { txn, mark, outcome, ack } => {
                head(buf, 3, txn);
                put_mark(buf, *mark);
                put_outcome(buf, *outcome);
                buf.put_u8(u8::from(*ack));
            }
            Self::Ack { txn, heuristic } => {
                head(buf, 4, txn);
                put_option(buf, *heuristic, put_outcome);
            }
            Self::Inquire { txn, presumption } => {
                head(buf, 5, txn);
                buf.put_u8(*presumption as u8);
            }
            Self::Answer { txn, answer } => {
                head(buf, 6, txn);
                buf.put_u8(match answer {
                    Answer::Decided(Outcome::Abort) => 0,
                    Answer::Decided(Outcome::Commit) => 1,
                    Answer::Undecided => 2,
                    Answer::Unknown => 3,
                });
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(bytes);
        let kind = cursor.u8()?;
        let txn = cursor.txn()?;
        let msg = match kind {
            1 => Self::Prepare {
                txn,
                mark: cursor.mark()?,
                mode: mode(&mut cursor)?,
                peers: cursor.nodes()?,
                body: cursor.bytes()?,
            },
            2 => {
                let vote = match cursor.u8()? {
                    0 => Vote::No,
                    1 => Vote::Yes,
                    2 => Vote::ReadOnly,
                    _ => return Err(WireError::Malformed { field: "vote" }),
                };
                Self::Vote { txn, vote }
            }
            3 => {
                let (mark, outcome) = (cursor.mark()?, cursor.outcome()?);
                Self::Decision { txn, mark, outcome, ack: cursor.bool("ack")? }
            }
            4 => Self::Ack { txn, heuristic: cursor.option(Cursor::outcome)? },
            5 => Self::Inquire { txn, presumption: presumption(&mut cursor)? },
            6 => {
                let answer = match cursor.u8()? {
                    0 => Answer::Decided(Outcome::Abort),
                    1 => Answer::Decided(Outcome::Commit),
                    2 => Answer::Undecided,
                    3 => Answer::Unknown,
                    _ => return Err(WireError::Malformed { field: "answer" }),
                };
                Self::Answer { txn, answer }
            }
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(msg)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_back_as_they_went_and_no_prefix_of_one_is_one() {
        let txn = TxnId::new(NodeId(9), 2, 7);
        let mode = Mode { presumption: Presumption::Commit, read_only: true, cooperative: false, decides: true };
        let mark = Mark { incarnation: 2, seq: 3 };
        let msgs = [
            Msg::Prepare { txn, mark, mode, peers: vec![NodeId(1), NodeId(2)], body: "work".into() },
            Msg::Vote { txn, vote: Vote::ReadOnly },
            Msg::Decision { txn, mark, outcome: Outcome::Commit, ack: true },
            Msg::Ack { txn, heuristic: Some(Outcome::Abort) },
            Msg::Inquire { txn, presumption: Presumption::Nothing },
            Msg::Answer { txn, answer: Answer::Unknown },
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
