//! The `Wire` trait, which encodes and decodes the messages of a protocol, and its errors. [`crate::BufferedReplica`]
//! calls it, so the protocols themselves handle only typed messages.

use std::fmt;

use bytes::{Bytes, BytesMut};
use triune_storage::Entry;

/// A message between replicas of one protocol, as bytes.
pub trait Wire: Sized + Clone + fmt::Debug + PartialEq {
    /// Appends the encoding to `buf`.
    fn encode(&self, buf: &mut BytesMut) {
        self.encode_with(buf, &mut |buf, section| buf.extend_from_slice(section));
    }

    /// Like [`Wire::encode`], but leaves the sections of [`Wire::entries`] to `put_section`, which need not copy them.
    fn encode_with(&self, buf: &mut BytesMut, put_section: &mut dyn FnMut(&mut BytesMut, &Bytes));

    /// The log entries that the message carries. Most have none.
    fn entries(&self) -> &[Entry];

    /// Estimates how many bytes [`Wire::encode`] appends, so that the buffer is allocated once.
    fn encoded_len(&self) -> usize;

    /// Reads what [`Wire::encode`] wrote; payloads share `frame`'s memory. Entries go into the vector of `spare`.
    ///
    /// # Errors
    /// When the bytes are not a message of this protocol. The caller drops the frame.
    fn decode_into(frame: Bytes, spare: impl FnOnce() -> Vec<Entry>) -> Result<Self, WireError>;

    /// As [`Wire::decode_into`], with a new vector.
    ///
    /// # Errors
    /// See [`Wire::decode_into`].
    fn decode(frame: Bytes) -> Result<Self, WireError> {
        Self::decode_into(frame, Vec::new)
    }

    /// Returns the message's entry vector, if any, for reuse.
    fn into_entries(self) -> Option<Vec<Entry>>;
}

/// Why a peer's message cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum WireError {
    /// The bytes end before the message does.
    #[error("message truncated")]
    Truncated,
    /// A field has an invalid value.
    #[error("malformed {field}")]
    Malformed { field: &'static str },
    /// This build does not know the kind of the message.
    #[error("unknown message kind {kind}")]
    UnknownKind { kind: u8 },
}
