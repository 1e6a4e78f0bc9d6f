//! An acceptor's durable state: the promised ballot, the accepted ballot and the decided index.
//!
//! Its fields in the layout of `parts::hard_state`: promised, accepted, decided, and vote delay (nanoseconds).

use bytes::Bytes;
use triune_storage::{Epoch, Index};
use triune_transport::Nanos;

use crate::parts::{Cursor, StateFormat};
use crate::{Configuration, RecoverError, WireError};

/// Identifies Paxos in a data directory.
pub(crate) const PROTOCOL_TAG: u8 = 2;
const FORMAT: StateFormat = StateFormat { tag: PROTOCOL_TAG, layout: 1 };

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct HardState {
    pub(super) promised: Epoch,
    /// The ballot whose adopted log this replica has accepted in full.
    pub(super) accepted: Epoch,
    /// A lower bound on the decided index. Exact at a stop-sign.
    pub(super) decided: Index,
    /// How long to withhold votes after a restart, to protect a leader's lease.
    pub(super) vote_delay: Nanos,
    /// The repair target: the last index before the corruption, or 0 if the log is intact.
    pub(super) repair: Index,
    pub(super) configs: Vec<(Index, Configuration)>,
}

impl HardState {
    pub(super) fn encode(&self) -> Bytes {
        FORMAT.encode(
            &[self.promised.0, self.accepted.0, self.decided.0, self.vote_delay.0],
            self.repair,
            &self.configs,
        )
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RecoverError> {
        FORMAT.decode(bytes, Self::decode_body)
    }

    fn decode_body(cursor: &mut Cursor, layout: u8) -> Result<Self, WireError> {
        let promised = cursor.epoch()?;
        let accepted = cursor.epoch()?;
        let decided = cursor.index()?;
        let vote_delay = Nanos(cursor.u64()?);
        let repair = FORMAT.repair(cursor, layout)?;
        let configs = cursor.configs()?;
        if accepted > promised {
            return Err(WireError::Malformed { field: "accepted ballot" });
        }
        Ok(Self { promised, accepted, decided, vote_delay, repair, configs })
    }
}

#[cfg(test)]
mod tests {
    use triune_transport::NodeId;

    use super::*;

    fn state() -> HardState {
        HardState {
            promised: Epoch(9),
            accepted: Epoch(7),
            decided: Index(40),
            vote_delay: Nanos::from_secs(1),
            repair: Index::ZERO,
            configs: vec![(Index(0), Configuration::of([NodeId(1)])), (Index(41), Configuration::of([NodeId(2)]))],
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        for repair in [Index(0), Index(50)] {
            let state = HardState { repair, ..state() };
            assert_eq!(HardState::decode(state.encode()), Ok(state));
        }
    }

    #[test]
    fn a_foreign_or_truncated_state_is_rejected() {
        let bytes = state().encode();
        assert_eq!(HardState::decode(bytes.slice(..20)), Err(RecoverError::BadState));
        assert_eq!(HardState::decode(Bytes::from_static(&[1, 2])), Err(RecoverError::OtherProtocol { found: 1 }));
    }

    #[test]
    fn an_accepted_ballot_above_the_promise_is_rejected() {
        let wrong = HardState { promised: Epoch(6), ..state() };
        assert_eq!(HardState::decode(wrong.encode()), Err(RecoverError::BadState));
    }
}
