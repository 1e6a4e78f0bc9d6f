//! Snapshot transfer to a lagging member, which skips the chunks that it already has.
//!
//! A series is the chunks whose keys differ only in their last eight bytes. [`Outgoing`] is the sender, and
//! [`Incoming`] the receiver.
//!
//! ```text
//! │ "TRIUNER1" │ rows len u64 │ rows │ frame … │ frame … │ …        a section for the rows, then one for each series of chunks
//!
//! rows:  the format of `snapshot`, but the value of a chunk's row is      chunk len u32 │ chunk crc32c u32
//! frame: key len u32 │ chunk len u32 │ crc32c u32 of chunk and key │ key │ chunk        one for each such row, in order
//! ```
//! Numbers are little-endian. One stream serves all receivers. From the rows, a receiver knows where each frame lies.
//! It acknowledges each block with the next offset that it needs, and the sender continues there. A read stops at the
//! end of a section, which makes the sender wait for that acknowledgement, so it does not send chunks that the receiver
//! has.
//!
//! 1. What arrives goes into a successor of the receiver's store. That store stays unchanged and in use.
//! 2. Every byte that is used has passed a checksum: that of the rows, or that of its frame. The frames are the listed
//!    ones.
//! 3. Memory is allocated only for bytes that have arrived, and for the keys of the chunks that are kept.

mod incoming;
mod outgoing;
#[cfg(test)]
mod tests;

pub use self::incoming::{Incoming, ReceiveError, Received, StorePair};
pub use self::outgoing::Outgoing;

const MAGIC: &[u8] = b"TRIUNER1";
const HEADER_BYTES: usize = 16;
const FRAME_HEADER_BYTES: usize = 12;

const fn frame_len(key: &[u8], chunk_len: u64) -> u64 {
    (FRAME_HEADER_BYTES + key.len()) as u64 + chunk_len
}

fn frame_crc(key: &[u8], chunk: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(chunk), key)
}
