//! Raft's durable state (figure 2, "persistent state").
//!
//! The configurations above the log's base are kept with term and vote so that a start never scans the log for configurations.
//!
//! Its fields in the layout of `parts::hard_state`: term, vote (0: nobody), commit, and silence (nanoseconds; absent in
//! version 1).

use bytes::Bytes;
use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use crate::parts::{Cursor, StateFormat};
use crate::{Configuration, RecoverError, WireError};

/// Names Raft in a data directory.
pub(crate) const PROTOCOL_TAG: u8 = 1;
const FORMAT: StateFormat = StateFormat { tag: PROTOCOL_TAG, version: 2 };

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct HardState {
    pub(super) term: Epoch,
    pub(super) vote: Option<NodeId>,
    /// A lower bound on the commit index.
    pub(super) commit: Index,
    /// How long to withhold votes after a restart. `None` if an older version wrote the state.
    pub(super) silence: Option<Nanos>,
    /// The repair target: the last index before the damage, or 0 if the log is intact.
    pub(super) repair: Index,
    pub(super) configs: Vec<(Index, Configuration)>,
}

impl HardState {
    pub(super) fn encode(&self) -> Bytes {
        let (vote, silence) = (self.vote.map_or(0, |node| node.0), self.silence.unwrap_or(Nanos::MAX));
        FORMAT.encode(&[self.term.0, vote, self.commit.0, silence.0], self.repair, &self.configs)
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RecoverError> {
        FORMAT.decode(bytes, Self::decode_body)
    }

    fn decode_body(cursor: &mut Cursor, version: u8) -> Result<Self, WireError> {
        let term = cursor.epoch()?;
        let vote = Some(NodeId(cursor.u64()?)).filter(|node| node.0 != 0);
        let commit = Index(cursor.u64()?);
        let silence = if version == 1 { Nanos::MAX } else { Nanos(cursor.u64()?) };
        let silence = Some(silence).filter(|silence| *silence != Nanos::MAX);
        let repair = FORMAT.repair(cursor, version)?;
        let configs = cursor.configs()?;
        Ok(Self { term, vote, commit, silence, repair, configs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> HardState {
        let joint = Configuration {
            voters: [NodeId(1), NodeId(2)].into(),
            outgoing: [NodeId(1), NodeId(3)].into(),
            learners: [NodeId(9)].into(),
            ..Configuration::default()
        };
        HardState {
            term: Epoch(7),
            vote: Some(NodeId(3)),
            commit: Index(40),
            silence: Some(Nanos::from_secs(1)),
            repair: Index(0),
            configs: vec![(Index(0), Configuration::of([NodeId(1)])), (Index(41), joint)],
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        assert_eq!(HardState::decode(state().encode()), Ok(state()));
    }

    #[test]
    fn version_1_has_no_vote_delay() {
        let new = state().encode();
        let old = [&[PROTOCOL_TAG, 1], &new[2..26], &new[34..]].concat();
        assert_eq!(HardState::decode(old.into()), Ok(HardState { silence: None, ..state() }));
    }

    #[test]
    fn another_protocols_directory_is_named_and_a_cut_one_is_refused() {
        let bytes = state().encode();
        assert_eq!(HardState::decode(bytes.slice(..20)), Err(RecoverError::BadState));
        assert_eq!(HardState::decode(Bytes::from_static(&[2, 1])), Err(RecoverError::OtherProtocol { found: 2 }));
    }
}
