//! What the queue needs from object storage to read tiered records.
//!
//! A tiered topic has its older records only in the objects of a bucket. A fetch finds their [`Block`]s in the queue's
//! rows, and reads them through the caller's [`Bucket`]. Uploads and deletions are not part of this trait.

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

    /// Hints at a later [`Bucket::read`] of the block. It must not block.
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
    /// The index of the batches' partition.
    pub partition: i32,
    /// The offset after the partition's last batch in this object.
    pub object_end_offset: i64,
    /// The CRC-32C of the bytes.
    pub(crate) crc: u32,
}

impl Block {
    /// Returns the size of the block in bytes.
    pub(crate) const fn size(&self) -> usize {
        (self.bytes.end - self.bytes.start) as usize
    }

    /// Reads and verifies the block. Some servers silently shorten a range that passes the end of the object, so the
    /// length is checked too.
    pub(crate) fn read_from(&self, bucket: &dyn Bucket) -> Result<Bytes, QueueError> {
        let bytes = bucket.read(self)?;
        if bytes.len() == self.size() && crc32c::crc32c(&bytes) == self.crc {
            return Ok(bytes);
        }
        bucket.reject(self);
        Err(QueueError::ObjectLost)
    }
}
