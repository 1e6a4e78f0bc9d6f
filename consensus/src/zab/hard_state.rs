//! Zab's durable state: f.p and f.a (paper, section 4), and the configurations above the log's base.
//!
//! Its fields in the layout of `parts::hard_state`: accepted epoch, promised to (0 for none), current epoch, committed,
//! and vote delay (nanoseconds).
//!
//! Deviation: the replica also remembers to which leader it promised the accepted epoch, so that a lost response can be
//! resent to the same leader and to no other.

use bytes::Bytes;
use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use crate::parts::{Cursor, StateFormat};
use crate::{Configuration, RecoverError, WireError};

/// Identifies Zab in a data directory.
pub(crate) const PROTOCOL_TAG: u8 = 3;
const FORMAT: StateFormat = StateFormat { tag: PROTOCOL_TAG, layout: 1 };

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct HardState {
    /// f.p: the newest epoch promised (`acceptedEpoch`).
    pub(super) accepted: Epoch,
    /// The leader that received this promise.
    pub(super) promised: Option<NodeId>,
    /// f.a: the epoch of the newest leader whose history was adopted (`currentEpoch`).
    pub(super) current: Epoch,
    /// A lower bound on the commit index.
    pub(super) committed: Index,
    /// How long to withhold votes after a restart, to protect a leader's lease.
    pub(super) vote_delay: Nanos,
    /// The repair target: the last index before the corruption, or 0 if the log is intact.
    pub(super) repair: Index,
    pub(super) configs: Vec<(Index, Configuration)>,
}

impl HardState {
    pub(super) fn encode(&self) -> Bytes {
        let promised = self.promised.map_or(0, |node| node.0);
        let fields = [self.accepted.0, promised, self.current.0, self.committed.0, self.vote_delay.0];
        FORMAT.encode(&fields, self.repair, &self.configs)
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RecoverError> {
        FORMAT.decode(bytes, Self::decode_body)
    }

    fn decode_body(cursor: &mut Cursor, layout: u8) -> Result<Self, WireError> {
        let accepted = cursor.epoch()?;
        let promised = Some(NodeId(cursor.u64()?)).filter(|node| node.0 != 0);
        let current = cursor.epoch()?;
        if current > accepted {
            return Err(WireError::Malformed { field: "current epoch" });
        }
        let committed = Index(cursor.u64()?);
        let vote_delay = Nanos(cursor.u64()?);
        let repair = FORMAT.repair(cursor, layout)?;
        let configs = cursor.configs()?;
        Ok(Self { accepted, promised, current, committed, vote_delay, repair, configs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> HardState {
        HardState {
            accepted: Epoch(7),
            promised: Some(NodeId(3)),
            current: Epoch(5),
            committed: Index(40),
            vote_delay: Nanos::from_secs(1),
            repair: Index::ZERO,
            configs: vec![
                (Index(0), Configuration::of([NodeId(1)])),
                (Index(41), Configuration::of([NodeId(1), NodeId(2)])),
            ],
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        let repairing = HardState { repair: Index(44), ..state() };
        for state in [state(), repairing] {
            assert_eq!(HardState::decode(state.encode()), Ok(state));
        }
    }

    #[test]
    fn the_layout_byte_says_whether_a_repair_target_follows() {
        assert_eq!(state().encode()[1], 1);
        assert_eq!(HardState { repair: Index(44), ..state() }.encode()[1], 2);
    }

    #[test]
    fn a_foreign_or_truncated_state_is_rejected() {
        let bytes = state().encode();
        assert_eq!(HardState::decode(bytes.slice(..20)), Err(RecoverError::BadState));
        assert_eq!(HardState::decode(Bytes::from_static(&[1, 2])), Err(RecoverError::OtherProtocol { found: 1 }));
    }

    #[test]
    fn a_current_epoch_above_the_promised_one_is_rejected() {
        let wrong = HardState { current: Epoch(8), ..state() };
        assert_eq!(HardState::decode(wrong.encode()), Err(RecoverError::BadState), "Z2");
    }
}
