//! Recognizes the data directory of an earlier build, without changing it.
//!
//! Locking a directory creates a file and reserves space in it, so [`check_format`] comes before the lock.

use std::fs;
use std::path::Path;

use triune_storage::{Identity, IdentityError, layout};

use crate::error::OlderFormat;

/// Reads the format from the files `identity` and `restored`. A restored directory has no identity until it starts.
///
/// # Errors
/// If an earlier build wrote one of them. A file that is unreadable or corrupt is reported when the directory is opened.
pub fn check_format(dir: &Path) -> Result<(), OlderFormat> {
    if let Ok(bytes) = fs::read(dir.join(layout::IDENTITY)) {
        match Identity::decode_file(&bytes) {
            Ok(identity) => OlderFormat::check(identity.format)?,
            Err(IdentityError::Outdated { .. }) => return Err(OlderFormat),
            Err(_) => {}
        }
    }
    let marker = fs::read_to_string(dir.join(MARKER)).unwrap_or_default();
    // The file is empty until the restore has finished.
    let Some(first_line) = marker.lines().next() else { return Ok(()) };
    let format = first_line.strip_prefix(FORMAT_LABEL).and_then(|number| number.parse().ok());
    OlderFormat::check(format.unwrap_or(0))
}

/// The file in which a restore records its progress. Its first line is [`FORMAT_LABEL`] and a cluster version.
pub(super) const MARKER: &str = layout::RESTORED;
pub(super) const FORMAT_LABEL: &str = "format ";
