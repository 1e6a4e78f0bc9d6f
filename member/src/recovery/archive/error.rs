//! Why the archive cannot be written or read, and the times that its messages name.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;

use crate::error::{Fatal, StateError};

/// Why an operation on the archive failed. A `key` includes the cluster's directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum ArchiveError {
    /// A request to the bucket failed. Retry.
    #[error("a request for {key} failed: {cause}")]
    Bucket { key: String, cause: String },
    /// Replace the object from a copy, or restore to an earlier time.
    #[error("the object {key} is missing")]
    Missing { key: String },
    /// Replace the object with an intact copy, or restore to an earlier time.
    #[error("the object {key} is corrupt: {cause}")]
    Corrupt { key: String, cause: String },
    /// Supply the right identity.
    #[error("the object {key} is encrypted, and cannot be read: {cause}")]
    Encrypted { key: String, cause: String },
    /// Use the release that has written the archive.
    #[error("the object {key} has a format that this binary does not know; upgrade it")]
    UnknownFormat { key: String },
    /// The entries before this cut do not lead to its state. Restore an earlier time, or one after the next base
    /// snapshot.
    #[error("the entries of group {group} do not lead to the state that {key} records")]
    Diverged { key: String, group: u32 },
    /// Use the build that has written the archive.
    #[error(
        "the object {key} was written by an earlier build of Triune, in a format that this build cannot read; the \
         archive was not changed. Restore it with 0.4.0, run `triune backup` there, and restore that file with this build"
    )]
    Older { key: String },
    /// Choose another time or another URL. The text says which.
    #[error("{0}")]
    Unavailable(String),
    /// The local rows cannot be read or written.
    #[error(transparent)]
    State(#[from] StateError),
    /// An entry cannot be applied.
    #[error(transparent)]
    Replay(#[from] Fatal),
    /// The caller cancelled the work.
    #[error("interrupted")]
    Interrupted,
}

impl ArchiveError {
    /// Returns the log time of the object that is missing, corrupt or wrong. Cuts before it do not need that object.
    pub fn bad_object_ms(&self) -> Option<u64> {
        let (Self::Missing { key } | Self::Corrupt { key, .. } | Self::Diverged { key, .. }) = self else {
            return None;
        };
        // After the cluster's directory, only the name that begins with the time has a dash.
        key.split('/').skip(1).find_map(|part| part.split_once('-')?.0.parse().ok())
    }
}

/// A Unix time in ms. As text it is RFC 3339 in UTC, such as `2026-12-29T14:03:07.250Z`. Parsing also accepts an
/// offset, such as `+02:00`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WallTime(pub u64);

impl fmt::Display for WallTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The format ends with the year 9999.
        let time = i64::try_from(self.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        write!(f, "{:.3}", time.unwrap_or(Timestamp::MAX))
    }
}

impl FromStr for WallTime {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ms = text.parse::<Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
        ms.map(Self).ok_or("expected an RFC 3339 time such as 2026-12-29T14:03:07Z, as `date -u +%FT%TZ` prints it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_printed_with_milliseconds_and_parsed_back() {
        for (ms, text) in [(0, "1970-01-01T00:00:00.000Z"), (1_798_552_987_250, "2026-12-29T14:03:07.250Z")] {
            assert_eq!(WallTime(ms).to_string(), text);
            assert_eq!(text.parse(), Ok(WallTime(ms)));
        }
        assert!(WallTime(u64::MAX).to_string().starts_with("9999-"));
    }

    #[test]
    fn a_time_needs_an_offset_and_begins_in_1970() {
        for text in ["2026-12-29T14:03:07Z", "2026-12-29T16:03:07+02:00", "2026-12-29T14:03:07.000999Z"] {
            assert_eq!(text.parse(), Ok(WallTime(1_798_552_987_000)), "{text}");
        }
        for text in ["", "2026-12-29", "2026-12-29T14:03:07", "1969-12-31T23:59:59Z"] {
            assert!(text.parse::<WallTime>().is_err(), "{text}");
        }
    }
}
