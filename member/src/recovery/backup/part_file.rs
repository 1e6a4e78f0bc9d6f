//! A temporary file that is renamed into place only when it is complete and synced. Backups and `triune export`
//! write through it, so that a failure never leaves half a file, and never destroys the previous one.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// A temporary file beside the destination. Dropping it removes it.
#[derive(Debug)]
pub struct PartFile {
    /// Open for writing, and readable only by its owner.
    pub file: File,
    path: PathBuf,
}

impl PartFile {
    /// Creates the temporary file.
    ///
    /// # Errors
    /// Also if `destination` exists and is not of the same `kind`, which means that it begins with one of `magics`.
    pub fn create(destination: &Path, kind: &str, magics: &[&[u8]]) -> io::Result<Self> {
        // Renaming would replace a device or a link such as /dev/stdout.
        if destination.symlink_metadata().is_ok_and(|existing| !existing.is_file()) {
            return Err(io::Error::other("it exists and is not a regular file"));
        }
        let mut start = Vec::new();
        let _missing = File::open(destination).and_then(|old| old.take(64).read_to_end(&mut start));
        // Only the bytes that exist are compared, so a missing or empty file passes.
        let may_replace = magics.iter().any(|magic| start.iter().zip(*magic).all(|(a, b)| a == b));
        if !may_replace {
            return Err(io::Error::other(format!("it exists and is not {kind}; remove it, or choose another name")));
        }
        // Process IDs repeat in containers, so the time makes the name unique.
        let unique = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let path = std::path::absolute(destination)?.with_added_extension(format!("{unique:x}.part"));
        Ok(Self { file: File::options().write(true).create_new(true).mode(0o600).open(&path)?, path })
    }

    /// Renames the file into place, durably.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn rename(self, destination: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, destination)?;
        self.path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        let _renamed = fs::remove_file(&self.path);
    }
}
