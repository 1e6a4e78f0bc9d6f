//! Raft's hard state: the "persistent state" of the Raft paper's figure 2, without the log.
//!
//! The configurations above the log's base are stored with it, so that a restart need not scan the log for them. The
//! fields, in the encoding of `parts::hard_state`, are term, vote (0 for none), commit, and vote delay in nanoseconds.

use bytes::Bytes;
use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use crate::parts::{Cursor, StateFormat};
use crate::{Configuration, RecoverError, WireError};

/// Identifies Raft in a data directory.
pub(crate) const PROTOCOL_TAG: u8 = 1;
const FORMAT: StateFormat = StateFormat { tag: PROTOCOL_TAG, layout: 2 };

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct HardState {
    pub(super) term: Epoch,
    pub(super) vote: Option<NodeId>,
    /// A lower bound on the commit index.
    pub(super) commit: Index,
    /// How long to withhold votes after a restart, to protect a leader's lease.
    pub(super) vote_delay: Nanos,
    /// The repair target: the last index before the corruption, or 0 if the log is intact.
    pub(super) repair: Index,
    pub(super) configs: Vec<(Index, Configuration)>,
}

impl HardState {
    pub(super) fn encode(&self) -> Bytes {
        let vote = self.vote.map_or(0, |node| node.0);
        FORMAT.encode(&[self.term.0, vote, self.commit.0, self.vote_delay.0], self.repair, &self.configs)
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RecoverError> {
        FORMAT.decode(bytes, Self::decode_body)
    }

    fn decode_body(cursor: &mut Cursor, layout: u8) -> Result<Self, WireError> {
        let term = cursor.epoch()?;
        let vote = Some(NodeId(cursor.u64()?)).filter(|node| node.0 != 0);
        let commit = Index(cursor.u64()?);
        let vote_delay = Nanos(cursor.u64()?);
        let repair = FORMAT.repair(cursor, layout)?;
        let configs = cursor.configs()?;
        Ok(Self { term, vote, commit, vote_delay, repair, configs })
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
            vote_delay: Nanos::from_secs(1),
            repair: Index(0),
            configs: vec![(Index(0), Configuration::of([NodeId(1)])), (Index(41), joint)],
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        assert_eq!(HardState::decode(state().encode()), Ok(state()));
    }

    #[test]
    fn an_unknown_layout_is_rejected() {
        let bytes = [&[PROTOCOL_TAG, 1], &state().encode()[2..]].concat();
        assert_eq!(HardState::decode(bytes.into()), Err(RecoverError::BadState));
    }

    #[test]
    fn a_foreign_or_truncated_state_is_rejected() {
        let bytes = state().encode();
        assert_eq!(HardState::decode(bytes.slice(..20)), Err(RecoverError::BadState));
        assert_eq!(HardState::decode(Bytes::from_static(&[2, 1])), Err(RecoverError::OtherProtocol { found: 2 }));
    }
}
