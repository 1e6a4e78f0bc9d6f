//! The messages of E3PC, and their encoding. `mod.rs` shows their order.

use bytes::{Bytes, BytesMut};

use crate::commit::codec::{Fields, variant};
use crate::commit::{Base, LowWaterMark, OWN_KINDS, TxnId, Wire, WireError};

/// Numbers an attempt by one site to move a quorum to pre-commit or pre-abort. A quorum first elects that site, as in
/// phase 1 of Paxos. Attempt 1 is the coordinator's and needs no election; a recovering site picks a higher number.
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
    pub(super) fn decode(f: &Fields) -> Result<Self, WireError> {
        variant(&[Self::Wait, Self::PreCommit, Self::PreAbort], f.state, "state")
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
        mark: LowWaterMark,
        attempt: Attempt,
    },
    /// Site → recovering site: grants the election and reports its state.
    Report {
        txn: TxnId,
        /// The attempt for which the receiver is elected.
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
        let of = |kind, txn, attempt: Attempt| Fields { attempt: attempt.0, ..Fields::about(kind, txn) };
        let fields = match *self {
            Self::Base(ref base) => base.to_fields(),
            Self::Voted { txn } => Fields::about(VOTED, txn),
            Self::Elect { txn, mark, attempt } => of(ELECT, txn, attempt).with_mark(mark),
            Self::Report { txn, attempt, state, last_attempt } => {
                Fields { state: state as u32, last_attempt: last_attempt.0, ..of(REPORT, txn, attempt) }
            }
            Self::Outdated { txn, attempt, last_elected } => {
                Fields { last_elected: last_elected.0, ..of(OUTDATED, txn, attempt) }
            }
            Self::Move { txn, attempt, state } => Fields { state: state as u32, ..of(MOVE, txn, attempt) },
            Self::Moved { txn, attempt } => of(MOVED, txn, attempt),
        };
        fields.write(buf);
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let f = Fields::read(bytes)?;
        let attempt = Attempt(f.attempt);
        let state = State::decode(&f)?;
        Ok(match f.kind {
            VOTED => Self::Voted { txn: f.txn()? },
            ELECT => Self::Elect { txn: f.txn()?, mark: f.mark()?, attempt },
            REPORT => Self::Report { txn: f.txn()?, attempt, state, last_attempt: Attempt(f.last_attempt) },
            OUTDATED => Self::Outdated { txn: f.txn()?, attempt, last_elected: Attempt(f.last_elected) },
            MOVE if state == State::Wait => return Err(WireError::Malformed { field: "state" }),
            MOVE => Self::Move { txn: f.txn()?, attempt, state },
            MOVED => Self::Moved { txn: f.txn()?, attempt },
            _ => Self::Base(Base::from_fields(f)?),
        })
    }
}

const VOTED: u32 = OWN_KINDS;
const ELECT: u32 = OWN_KINDS + 1;
const REPORT: u32 = OWN_KINDS + 2;
const OUTDATED: u32 = OWN_KINDS + 3;
const MOVE: u32 = OWN_KINDS + 4;
const MOVED: u32 = OWN_KINDS + 5;
