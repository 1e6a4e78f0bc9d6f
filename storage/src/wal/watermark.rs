//! The file `watermark`, which records the number of the last synced batch outside the segments.
//!
//! A segment cannot prove its own end. If its tail is zeroed, if an older copy replaces it, or if it is deleted, the rest
//! is a valid shorter log. Recovery notices that because the log ends before the watermark.
//!
//! ```text
//! 0  8  batch number, little-endian
//! 8  4  CRC32C of 0..8, salted with the log's salt
//! ```
//! 1. A number is written only after its batch is durable. So every version of the file is a lower bound, and a torn or
//!    missing file counts as 0.
//! 2. The file is synced only with a new segment and at a shutdown, so a commit needs no second sync. It is exact after a
//!    crash of the process. After a power failure it is as recent as the operating system's last writeback.

use std::sync::Arc;

use super::format::Salt;
use crate::{Disk, DiskError, DiskFile, OpenMode};

pub(super) struct Watermark {
    /// `None` if the disk had no space for the file.
    file: Option<Arc<dyn DiskFile>>,
    salt: Salt,
}

impl Watermark {
    /// Opens or creates the file. The caller syncs `dir`.
    pub(super) fn open(disk: &dyn Disk, dir: &str, salt: u64) -> Result<Self, DiskError> {
        let file = match disk.open(&format!("{dir}/watermark"), OpenMode::Create) {
            Ok(file) => Some(file),
            Err(DiskError::NoSpace { .. }) => None,
            Err(error) => return Err(error),
        };
        Ok(Self { file, salt: Salt::new(salt) })
    }

    /// Returns the last batch that is known to have been durable, or 0.
    pub(super) fn read(&self) -> Result<u64, DiskError> {
        let Some(file) = &self.file else { return Ok(0) };
        let mut bytes = [0; 12];
        file.read_at(0, &mut bytes)?;
        let [seq @ .., _, _, _, _] = bytes;
        let seq = u64::from_le_bytes(seq);
        Ok(if bytes == self.encode(seq) { seq } else { 0 })
    }

    /// Records that all batches up to `seq` are durable.
    pub(super) fn write(&self, seq: u64) -> Result<(), DiskError> {
        let Some(file) = &self.file else { return Ok(()) };
        ignore_full_disk(file.write_at(0, &self.encode(seq)))
    }

    pub(super) fn sync(&self) -> Result<(), DiskError> {
        let Some(file) = &self.file else { return Ok(()) };
        ignore_full_disk(file.sync())
    }

    fn encode(&self, seq: u64) -> [u8; 12] {
        let mut bytes = [0; 12];
        let (number, crc) = bytes.split_at_mut(8);
        number.copy_from_slice(&seq.to_le_bytes());
        crc.copy_from_slice(&self.salt.crc(number).to_le_bytes());
        bytes
    }
}

/// The log must continue to commit the deletions that free a full disk, and an older watermark is still true.
fn ignore_full_disk(result: Result<(), DiskError>) -> Result<(), DiskError> {
    match result {
        Err(DiskError::NoSpace { .. }) => Ok(()),
        result => result,
    }
}
