//! What the queue needs from object storage to read tiered records.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::QueueError;

/// Reads objects. The queue verifies all bytes that it gets.
pub trait Bucket: fmt::Debug + Send + Sync {
    /// Returns the bytes of a block. It may wait for a few seconds.
    ///
    /// # Errors
    /// [`QueueError::BucketUnavailable`] or [`QueueError::ObjectLost`].
    fn read(&self, block: &Block) -> Result<Bytes, QueueError>;

    /// Announces a [`Bucket::read`]. It must not wait.
    fn prefetch(&self, block: &Block);

    /// Reports that [`Bucket::read`] has returned wrong bytes. They must not be cached.
    fn reject(&self, block: &Block);
}

/// Consecutive batches of one partition in an object, which are read and verified together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The name of the object.
    pub key: String,
    /// Where the batches are in the object.
    pub bytes: Range<u64>,
    /// The index of their partition.
    pub partition: i32,
    /// The offset after the partition's last batch in this object.
    pub object_end_offset: i64,
    pub(crate) crc: u32,
}

impl Block {
    /// Returns its size.
    pub const fn size(&self) -> usize {
        (self.bytes.end - self.bytes.start) as usize
    }

    /// Some servers silently shorten a range that passes the end of the object, so the length is checked too.
    pub(crate) fn read_from(&self, bucket: &dyn Bucket) -> Result<Bytes, QueueError> {
        let bytes = bucket.read(self)?;
        if bytes.len() == self.size() && crc32c::crc32c(&bytes) == self.crc {
            return Ok(bytes);
        }
        bucket.reject(self);
        Err(QueueError::ObjectLost)
    }
}
