//! The layout that the hard states of all protocols share.
//!
//! Little-endian: protocol tag `u8`, version `u8`, the protocol's own fields as `u64`s, the repair target `u64` (only
//! during a repair), then `u16` configurations of: index `u64` and three sets (voters, outgoing, learners), each
//! `u16` + `u64`s.

use bytes::{BufMut, Bytes, BytesMut};
use triune_storage::Index;

use super::wire::{Cursor, put_configs};
use crate::{Configuration, RecoverError, WireError};

/// The first two bytes of one protocol's hard state.
pub(crate) struct StateFormat {
    pub(crate) tag: u8,
    /// A repair writes the next version instead, so that a program without repair does not treat the log as intact.
    pub(crate) version: u8,
}

impl StateFormat {
    pub(crate) fn encode(&self, fields: &[u64], repair: Index, configs: &[(Index, Configuration)]) -> Bytes {
        let repairing = repair != Index::ZERO;
        let mut buf = BytesMut::with_capacity(128);
        buf.put_u8(self.tag);
        buf.put_u8(self.version + u8::from(repairing));
        fields.iter().for_each(|field| buf.put_u64_le(*field));
        if repairing {
            buf.put_u64_le(repair.0);
        }
        put_configs(&mut buf, configs);
        buf.freeze()
    }

    /// Checks the tag and the version. `body` gets the version and must read all the remaining bytes.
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
        let known = |version: &u8| (1..=self.version + 1).contains(version);
        let version = cursor.u8().ok().filter(known).ok_or(RecoverError::BadState)?;
        let read = body(&mut cursor, version).and_then(|state| cursor.end().map(|()| state));
        read.map_err(|_| RecoverError::BadState)
    }

    /// Reads the repair target, which is 0 if the log is intact.
    pub(crate) fn repair(&self, cursor: &mut Cursor, version: u8) -> Result<Index, WireError> {
        if version > self.version { cursor.index() } else { Ok(Index::ZERO) }
    }
}
