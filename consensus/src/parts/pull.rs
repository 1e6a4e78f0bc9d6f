//! Requests for entries outside normal replication: a candidate's copy of a newer log, and the repair of a corrupt one.

use super::Cursor;
use crate::WireError;

/// The kind of a request for entries.
///
/// A late response may be lost, or large and still arriving. Repeating the request would make a busy link carry the
/// entries twice, so the requester sends a probe instead. Both responses use one ordered channel. If the probe's comes
/// first, the entries were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullKind {
    /// The next entries, up to [`crate::Config::append_bytes_max`].
    Entries = 0,
    /// The same response without entries. There is none while the entries are read from disk, which it would overtake.
    Probe = 1,
}

impl PullKind {
    pub(crate) fn read(cursor: &mut Cursor) -> Result<Self, WireError> {
        Ok(if cursor.bool("kind")? { Self::Probe } else { Self::Entries })
    }
}
