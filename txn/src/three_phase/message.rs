//! The messages of three-phase commit.

use bytes::{BufMut, Bytes, BytesMut};

use crate::commit::codec::{Cursor, put_txn};
use crate::commit::{Base, Digest, OWN_KINDS, TxnId, Wire, WireError};

/// Identifies the leader: 0 is the coordinator, and k is the k-th participant in id order, wrapping around.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Rank(pub u32);

/// The state of a prepared, undecided site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum State {
    /// w: no site has committed while an operational site is in this state.
    Wait,
    /// p: no site has aborted while an operational site is in this state.
    PreCommit,
}

/// A message of three-phase commit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Msg {
    /// A message shared by three-phase commit, E3PC and Paxos Commit.
    Base(Base),
    /// Participant → coordinator: yes.
    Voted { txn: TxnId },
    /// Leader → participant: all participants voted yes.
    PreCommit {
        txn: TxnId,
        /// The leader's rank.
        rank: Rank,
    },
    /// Participant → leader: acknowledges a `PreCommit`.
    PreCommitted {
        txn: TxnId,
        /// The leader's rank.
        rank: Rank,
    },
    /// Participant → participant: all lower ranks are dead, so the receiver must lead.
    Elected {
        txn: TxnId,
        /// The rank of the receiver.
        rank: Rank,
    },
    /// Backup coordinator → participants: requests their state.
    StateReq {
        txn: TxnId,
        /// The leader's rank.
        rank: Rank,
    },
    /// Participant → backup coordinator.
    Report {
        txn: TxnId,
        /// The leader's rank.
        rank: Rank,
        state: State,
        /// The sender has crashed since it voted, so its state is ignored and it cannot lead.
        has_crashed: bool,
    },
    /// Restarted site → all sites: reports its state before the crash.
    Recovered {
        txn: TxnId,
        state: State,
        /// Whether a response is requested.
        asks: bool,
    },
}

impl Msg {
    /// Returns the message's transaction, or the first one of a batch.
    pub(super) fn txn(&self) -> Option<TxnId> {
        match self {
            Self::Base(base) => base.txn(),
            Self::Voted { txn }
            | Self::PreCommit { txn, .. }
            | Self::PreCommitted { txn, .. }
            | Self::Elected { txn, .. }
            | Self::StateReq { txn, .. }
            | Self::Report { txn, .. }
            | Self::Recovered { txn, .. } => Some(*txn),
        }
    }
}

impl State {
    pub(super) fn decode(cursor: &mut Cursor) -> Result<Self, WireError> {
        Ok(if cursor.bool("state")? { Self::PreCommit } else { Self::Wait })
    }

    pub(super) fn to_u8(self) -> u8 {
        u8::from(self == Self::PreCommit)
    }
}

impl From<Base> for Msg {
    fn from(base: Base) -> Self {
        Self::Base(base)
    }
}

impl Wire for Msg {
    fn encode(&self, buf: &mut BytesMut) {
        let ranked = |buf: &mut BytesMut, kind: u8, txn: TxnId, rank: Rank| {
            buf.put_u8(kind);
            put_txn(buf, txn);
            buf.put_u32_le(rank.0);
        };
        match self {
            Self::Base(base) => base.encode(buf),
            Self::Voted { txn } => {
                buf.put_u8(VOTED);
                put_txn(buf, *txn);
            }
            Self::PreCommit { txn, rank } => ranked(buf, PRE_COMMIT, *txn, *rank),
            Self::PreCommitted { txn, rank } => ranked(buf, PRE_COMMITTED, *txn, *rank),
            Self::Elected { txn, rank } => ranked(buf, ELECTED, *txn, *rank),
            Self::StateReq { txn, rank } => ranked(buf, STATE_REQ, *txn, *rank),
            Self::Report { txn, rank, state, has_crashed } => {
                ranked(buf, REPORT, *txn, *rank);
                buf.put_u8(state.to_u8());
                buf.put_u8(u8::from(*has_crashed));
            }
            Self::Recovered { txn, state, asks } => {
                buf.put_u8(RECOVERED);
                put_txn(buf, *txn);
                buf.put_u8(state.to_u8());
                buf.put_u8(u8::from(*asks));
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
        let txn = c.txn()?;
        let msg = match kind {
            VOTED => Self::Voted { txn },
            PRE_COMMIT => Self::PreCommit { txn, rank: Rank(c.u32()?) },
            PRE_COMMITTED => Self::PreCommitted { txn, rank: Rank(c.u32()?) },
            ELECTED => Self::Elected { txn, rank: Rank(c.u32()?) },
            STATE_REQ => Self::StateReq { txn, rank: Rank(c.u32()?) },
            REPORT => {
                let (rank, state) = (Rank(c.u32()?), State::decode(c)?);
                Self::Report { txn, rank, state, has_crashed: c.bool("has_crashed")? }
            }
            RECOVERED => Self::Recovered { txn, state: State::decode(c)?, asks: c.bool("asks")? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(msg)
    }

    fn digest(&self, to: &mut Digest) {
        match self {
            Self::Base(base) => base.digest(to),
            // The other messages name only the coordinator's node.
            _ => {
                to.u64(u64::from(OWN_KINDS));
                to.bytes(&self.to_bytes());
            }
        }
    }
}

const VOTED: u8 = OWN_KINDS;
const PRE_COMMIT: u8 = OWN_KINDS + 1;
const PRE_COMMITTED: u8 = OWN_KINDS + 2;
const ELECTED: u8 = OWN_KINDS + 3;
const STATE_REQ: u8 = OWN_KINDS + 4;
const REPORT: u8 = OWN_KINDS + 5;
const RECOVERED: u8 = OWN_KINDS + 6;
