//! The messages of E3PC.

use bytes::{BufMut, Bytes, BytesMut};

use crate::commit::codec::{Cursor, put_mark, put_txn};
use crate::commit::{Base, Digest, Mark, OWN_KINDS, TxnId, Wire, WireError};

/// The number of an attempt to decide. The coordinator starts with 1, and a recovering site picks a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Attempt(pub u32);

/// The state of an undecided coordinator or prepared participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum State {
    /// W: waits.
    Wait = 0,
    /// PC: a quorum may be about to commit.
    PreCommit = 1,
    /// PA: a quorum may be about to abort.
    PreAbort = 2,
}

impl State {
    pub(super) const fn from_u8(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::Wait),
            1 => Some(Self::PreCommit),
            2 => Some(Self::PreAbort),
            _ => None,
        }
    }

    pub(super) fn decode(cursor: &mut Cursor) -> Result<Self, WireError> {
        Self::from_u8(cursor.u8()?).ok_or(WireError::Malformed { field: "state" })
    }
}

/// A message of E3PC.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Msg {
    /// A message shared by three-phase commit, E3PC and Paxos Commit.
    Base(Base),
    /// Participant → coordinator: yes.
    Voted { txn: TxnId },
    /// Recovering site → sites: requests election for this attempt, and the receiver's state.
    Elect {
        txn: TxnId,
        /// The low-water mark of the coordinator as the sender knows it.
        mark: Mark,
        attempt: Attempt,
    },
    /// Site → recovering site: grants the election and reports its state.
    Report {
        txn: TxnId,
        /// The attempt it is elected for.
        attempt: Attempt,
        /// The state of the site.
        state: State,
        /// The attempt in which the site came to that state; 0 for none (the paper's last attempt).
        last_attempt: Attempt,
    },
    /// Site → coordinator or recovering site: another has been elected.
    Outdated {
        txn: TxnId,
        /// The rejected attempt.
        attempt: Attempt,
        /// The paper's last elected attempt.
        last_elected: Attempt,
    },
    /// Coordinator or recovering site → sites: move to PC or PA.
    Move {
        txn: TxnId,
        attempt: Attempt,
        /// PC or PA.
        state: State,
    },
    /// Site → leader: acknowledges a `Move`.
    Moved { txn: TxnId, attempt: Attempt },
}

impl Msg {
    /// Returns the message's transaction, or the first one of a batch.
    pub(super) fn txn(&self) -> Option<TxnId> {
        match self {
            Self::Base(base) => base.txn(),
            Self::Voted { txn }
            | Self::Elect { txn, .. }
            | Self::Report { txn, .. }
            | Self::Outdated { txn, .. }
            | Self::Move { txn, .. }
            | Self::Moved { txn, .. } => Some(*txn),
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
        let head = |buf: &mut BytesMut, kind: u8, txn: TxnId| {
            buf.put_u8(kind);
            put_txn(buf, txn);
        };
        match self {
            Self::Base(base) => base.encode(buf),
            Self::Voted { txn } => head(buf, VOTED, *txn),
            Self::Elect { txn, mark, attempt } => {
                head(buf, ELECT, *txn);
                put_mark(buf, *mark);
                buf.put_u32_le(attempt.0);
            }
            Self::Report { txn, attempt, state, last_attempt } => {
                head(buf, REPORT, *txn);
                buf.put_u32_le(attempt.0);
                buf.put_u8(*state as u8);
                buf.put_u32_le(last_attempt.0);
            }
            Self::Outdated { txn, attempt, last_elected } => {
                head(buf, OUTDATED, *txn);
                buf.put_u32_le(attempt.0);
                buf.put_u32_le(last_elected.0);
            }
            Self::Move { txn, attempt, state } => {
                head(buf, MOVE, *txn);
                buf.put_u32_le(attempt.0);
                buf.put_u8(*state as u8);
            }
            Self::Moved { txn, attempt } => {
                head(buf, MOVED, *txn);
                buf.put_u32_le(attempt.0);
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
            ELECT => Self::Elect { txn, mark: c.mark()?, attempt: Attempt(c.u32()?) },
            REPORT => {
                let (attempt, state) = (Attempt(c.u32()?), State::decode(c)?);
                Self::Report { txn, attempt, state, last_attempt: Attempt(c.u32()?) }
            }
            OUTDATED => Self::Outdated { txn, attempt: Attempt(c.u32()?), last_elected: Attempt(c.u32()?) },
            MOVE => match (Attempt(c.u32()?), State::decode(c)?) {
                (_, State::Wait) => return Err(WireError::Malformed { field: "state" }),
                (attempt, state) => Self::Move { txn, attempt, state },
            },
            MOVED => Self::Moved { txn, attempt: Attempt(c.u32()?) },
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
const ELECT: u8 = OWN_KINDS + 1;
const REPORT: u8 = OWN_KINDS + 2;
const OUTDATED: u8 = OWN_KINDS + 3;
const MOVE: u8 = OWN_KINDS + 4;
const MOVED: u8 = OWN_KINDS + 5;
