//! An acceptor's durable state: the promised ballot, the accepted ballot and the decided index.
//!
//! Layout, little-endian: protocol tag `u8` = 2, version `u8` = 1, or 2 with `repair`, promised `u64`, accepted `u64`, decided
//! `u64`, silence `u64` (nanoseconds), repair `u64` (in version 2), then `u16` configurations of: index `u64` and three sets
//! (voters, outgoing, learners), each `u16` + `u64`s.

use bytes::{BufMut, Bytes, BytesMut};
use triune_storage::{Epoch, Index};
use triune_transport::Nanos;

use crate::parts::{Cursor, decode_tagged, put_configs};
use crate::{Configuration, RecoverError, WireError};

/// Names Paxos in a data directory.
pub(crate) const PROTOCOL_TAG: u8 = 2;
const VERSION: u8 = 1;
/// Written only during a repair, so that a version without repair does not treat the log as intact.
const VERSION_REPAIRING: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct HardState {
    pub(super) promised: Epoch,
    /// The ballot whose adopted log this replica has accepted in full.
    pub(super) accepted: Epoch,
    /// A lower bound on the decided index. Exact at a stop-sign.
    pub(super) decided: Index,
    /// How long to withhold votes after a restart, to protect a leader's lease.
    pub(super) silence: Nanos,
    /// The repair target: the last index before the damage, or 0 if the log is intact.
    pub(super) repair: Index,
    pub(super) configs: Vec<(Index, Configuration)>,
}

impl HardState {
    pub(super) fn encode(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(128);
        buf.put_u8(PROTOCOL_TAG);
        let version = if self.repair == Index::ZERO { VERSION } else { VERSION_REPAIRING };
        buf.put_u8(version);
        buf.put_u64_le(self.promised.0);
        buf.put_u64_le(self.accepted.0);
        buf.put_u64_le(self.decided.0);
        buf.put_u64_le(self.silence.0);
        if version == VERSION_REPAIRING {
            buf.put_u64_le(self.repair.0);
        }
        put_configs(&mut buf, &self.configs);
        buf.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RecoverError> {
        decode_tagged(PROTOCOL_TAG, bytes, Self::decode_body)
    }

    /// Decodes the bytes after the protocol tag.
    fn decode_body(cursor: &mut Cursor) -> Result<Self, WireError> {
        let version = cursor.u8()?;
        if ![VERSION, VERSION_REPAIRING].contains(&version) {
            return Err(WireError::Malformed { field: "hard state version" });
        }
        let (promised, accepted, decided) = (cursor.epoch()?, cursor.epoch()?, cursor.index()?);
        let silence = Nanos(cursor.u64()?);
        let repair = if version == VERSION_REPAIRING { cursor.index()? } else { Index::ZERO };
        let configs = cursor.configs()?;
        if accepted > promised {
            return Err(WireError::Malformed { field: "accepted ballot" });
        }
        Ok(Self { promised, accepted, decided, silence, repair, configs })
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
            silence: Nanos::from_secs(1),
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
    fn another_protocols_directory_is_named_and_a_cut_one_is_refused() {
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
