//! The messages of three-phase commit, and their encoding. `mod.rs` shows their order.

use bytes::{Bytes, BytesMut};

use crate::commit::codec::{Fields, variant};
use crate::commit::{Base, OWN_KINDS, TxnId, Wire, WireError};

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
        wants_reply: bool,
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
    pub(super) fn decode(f: &Fields) -> Result<Self, WireError> {
        variant(&[Self::Wait, Self::PreCommit], f.state, "state")
    }
}

impl From<Base> for Msg {
    fn from(base: Base) -> Self {
        Self::Base(base)
    }
}

impl Wire for Msg {
    fn encode(&self, buf: &mut BytesMut) {
        let fields = match *self {
            Self::Base(ref base) => base.to_fields(),
            Self::Voted { txn } => Fields::about(VOTED, txn),
            Self::PreCommit { txn, rank } => Fields { rank: rank.0, ..Fields::about(PRE_COMMIT, txn) },
            Self::PreCommitted { txn, rank } => Fields { rank: rank.0, ..Fields::about(PRE_COMMITTED, txn) },
            Self::Elected { txn, rank } => Fields { rank: rank.0, ..Fields::about(ELECTED, txn) },
            Self::StateReq { txn, rank } => Fields { rank: rank.0, ..Fields::about(STATE_REQ, txn) },
            Self::Report { txn, rank, state, has_crashed } => {
                Fields { rank: rank.0, state: state as u32, flag: has_crashed, ..Fields::about(REPORT, txn) }
            }
            Self::Recovered { txn, state, wants_reply } => {
                Fields { state: state as u32, flag: wants_reply, ..Fields::about(RECOVERED, txn) }
            }
        };
        fields.write(buf);
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let f = Fields::read(bytes)?;
        let rank = Rank(f.rank);
        Ok(match f.kind {
            VOTED => Self::Voted { txn: f.txn()? },
            PRE_COMMIT => Self::PreCommit { txn: f.txn()?, rank },
            PRE_COMMITTED => Self::PreCommitted { txn: f.txn()?, rank },
            ELECTED => Self::Elected { txn: f.txn()?, rank },
            STATE_REQ => Self::StateReq { txn: f.txn()?, rank },
            REPORT => Self::Report { txn: f.txn()?, rank, state: State::decode(&f)?, has_crashed: f.flag },
            RECOVERED => Self::Recovered { txn: f.txn()?, state: State::decode(&f)?, wants_reply: f.flag },
            _ => Self::Base(Base::from_fields(f)?),
        })
    }
}

const VOTED: u32 = OWN_KINDS;
const PRE_COMMIT: u32 = OWN_KINDS + 1;
const PRE_COMMITTED: u32 = OWN_KINDS + 2;
const ELECTED: u32 = OWN_KINDS + 3;
const STATE_REQ: u32 = OWN_KINDS + 4;
const REPORT: u32 = OWN_KINDS + 5;
const RECOVERED: u32 = OWN_KINDS + 6;
