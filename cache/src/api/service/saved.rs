//! The file to which a stopping member saves the memory class if no successor accepts it.
//!
//! The event loop calls `try_save` at shutdown, and `load` before the member starts. A running script borrows its
//! group's values, so saving waits for it.
//!
//! Each record is preceded by its length and its CRC-32C. The server ignores a group whose records are incomplete, and
//! values that are stale because another member has led since. So a failure here only empties the cache.

use std::time::Duration;

use anyhow::ensure;
use triune_storage::{Disk, DiskError, DiskFile, OpenMode, layout};

use crate::api::server::Server;

/// Saves the values, or returns false if it is worth waiting longer for a script that has them.
pub(super) fn try_save(disk: &dyn Disk, server: &mut Server, waited: Duration) -> bool {
    if !server.prepare_save() {
        if waited < SCRIPT_WAIT_MAX {
            return false;
        }
        tracing::warn!(
            "a script that has written is still running; its group's keys in the cache's memory databases are lost"
        );
    }
    match write(disk, server) {
        Ok(0) => {}
        Ok(bytes) => tracing::info!(bytes, file = path(), "saved the cache's memory databases"),
        Err(error) => {
            tracing::warn!(%error, file = path(), "cannot save the cache's memory databases; their keys are lost");
            let _absent = disk.remove(&path());
        }
    }
    true
}

/// Gives the saved values to the server, if there is a file, and deletes the file.
pub(super) fn load(disk: &dyn Disk, server: &mut Server) {
    let result = match disk.open(&path(), OpenMode::Read) {
        Err(DiskError::NotFound { .. }) => return,
        file => file.map_err(Into::into).and_then(|file| read(&*file, server)),
    };
    let removed = disk.remove(&path()).map_err(Into::into);
    match result.and(removed) {
        Ok(()) => {
            tracing::info!("loaded the cache's memory databases; they are used unless another member has led since")
        }
        Err(error) => tracing::warn!(%error, file = path(), "cannot load all of the cache's memory databases"),
    }
}

/// Writes and syncs the file, and returns its size. Without values it creates no file.
fn write(disk: &dyn Disk, server: &mut Server) -> Result<u64, DiskError> {
    let mut opened = None;
    let mut offset = 0;
    server.save(|record| {
        let file = match &opened {
            Some(file) => file,
            None => {
                disk.create_dir_all(layout::CACHE)?;
                &*opened.insert(disk.open(&path(), OpenMode::CreateNew)?)
            }
        };
        let header = [record.len() as u32, crc32c::crc32c(record)].map(u32::to_le_bytes);
        file.write_vectored_at(offset, &[header.as_flattened(), record])?;
        offset += HEADER_BYTES + record.len() as u64;
        Ok::<(), DiskError>(())
    })?;
    if let Some(file) = opened {
        file.sync()?;
        disk.sync_dir(layout::CACHE)?;
        disk.sync_dir("")?;
    }
    Ok(offset)
}

fn read(file: &dyn DiskFile, server: &mut Server) -> anyhow::Result<()> {
    let mut offset = 0;
    let end = file.len()?;
    while offset < end {
        let mut header = [[0; 4]; 2];
        file.read_at(offset, header.as_flattened_mut())?;
        let [length, checksum] = header.map(u32::from_le_bytes);
        let next = offset + HEADER_BYTES + u64::from(length);
        ensure!(next <= end, "the file is truncated");

        let mut record = vec![0; length as usize];
        file.read_at(offset + HEADER_BYTES, &mut record)?;
        ensure!(crc32c::crc32c(&record) == checksum, "the record at byte {offset} is corrupt");
        let is_valid = server.load(record.into());
        ensure!(is_valid, "the record at byte {offset} is corrupt");
        offset = next;
    }
    Ok(())
}

fn path() -> String {
    format!("{}/memory", layout::CACHE)
}

const HEADER_BYTES: u64 = 8;
const SCRIPT_WAIT_MAX: Duration = Duration::from_secs(5);
