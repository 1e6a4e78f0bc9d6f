//! The encoding that the hard states of Raft, Multi-Paxos and Zab share. The hard state is what a replica must persist
//! besides its log, such as its term and vote.
//!
//! All numbers are little-endian:
//!
//! | field | size |
//! |--|--|
//! | protocol tag | `u8` |
//! | layout: [`StateFormat::layout`], plus 1 if the repair target is present | `u8` |
//! | the protocol's own fields | `u64` each |
//! | repair target, only while the log is being repaired (see `repair`) | `u64` |
//! | configurations: a count, then each with its log index | `u16`, then `u64` and [`Configuration::put`] |

use bytes::{BufMut, Bytes, BytesMut};
use triune_storage::Index;

use super::wire::{Cursor, put_configs};
use crate::{Configuration, RecoverError, WireError};

/// The first two bytes of one protocol's hard state.
pub(crate) struct StateFormat {
    /// Identifies the protocol.
    pub(crate) tag: u8,
    /// The layout byte of a state without a repair target. The next number means that the target is present.
    pub(crate) layout: u8,
}

impl StateFormat {
    /// Encodes a hard state. `repair` is the repair target, or 0 if the log is intact.
    pub(crate) fn encode(&self, fields: &[u64], repair: Index, configs: &[(Index, Configuration)]) -> Bytes {
        let repairing = repair != Index::ZERO;
        let mut buf = BytesMut::with_capacity(128);
        buf.put_u8(self.tag);
        buf.put_u8(self.layout + u8::from(repairing));
        for field in fields {
            buf.put_u64_le(*field);
        }
        if repairing {
            buf.put_u64_le(repair.0);
        }
        put_configs(&mut buf, configs);
        buf.freeze()
    }

    /// Checks the tag and the layout byte, then calls `body` with that byte. `body` must read all remaining bytes.
    pub(crate) fn decode<T>(
        &self,
        bytes: Bytes,
        body: impl FnOnce(&mut Cursor, u8) -> Result<T, WireError>,
    ) -> Result<T, RecoverError> {
        let mut cursor = Cursor::new(bytes);
        let found = cursor.u8().map_err(|_| RecoverError::BadState)?;
        if found != self.tag {
            return Err(RecoverError::OtherProtocol { found });
        }
        let layout = cursor.u8().map_err(|_| RecoverError::BadState)?;
        if layout != self.layout && layout != self.layout + 1 {
            return Err(RecoverError::BadState);
        }

        let state = body(&mut cursor, layout).map_err(|_| RecoverError::BadState)?;
        cursor.end().map_err(|_| RecoverError::BadState)?;
        Ok(state)
    }

    /// Reads the repair target, which is 0 if the log is intact.
    pub(crate) fn repair(&self, cursor: &mut Cursor, layout: u8) -> Result<Index, WireError> {
        if layout > self.layout { cursor.index() } else { Ok(Index::ZERO) }
    }
}
