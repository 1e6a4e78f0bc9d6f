//! The encoding of [`Replies`], in a response to another member and in a receipt.

use prost::{Enumeration, Message};

use super::{End, Replies};

/// [`Replies`] without splices.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct WireReplies {
    #[prost(bytes = "vec", tag = "1")]
    bytes: Vec<u8>,
    #[prost(uint64, repeated, tag = "2")]
    ends: Vec<u64>,
    #[prost(enumeration = "WireEnd", tag = "3")]
    end: i32,
    /// The timeout of [`End::Blocked`].
    #[prost(uint64, tag = "4")]
    timeout_ms: u64,
    #[prost(message, repeated, tag = "5")]
    sections: Vec<Self>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
enum WireEnd {
    Complete = 0,
    Blocked = 1,
    WatchFailed = 2,
    OutOfMemory = 3,
    TooMuchWork = 4,
    TryAgain = 5,
    Unknown = 6,
}

impl WireReplies {
    pub(crate) fn is_valid(&self) -> bool {
        self.ends.is_sorted()
            && self.ends.last().is_none_or(|end| *end <= self.bytes.len() as u64)
            && self.sections.iter().all(Self::is_valid)
    }
}

impl From<Replies> for WireReplies {
    fn from(Replies { bytes, ends, splices, end, sections }: Replies) -> Self {
        assert_eq!(splices.bytes(), 0, "a forwarded batch accepts no splices");
        let (end, timeout_ms) = match end {
            End::Complete => (WireEnd::Complete, 0),
            End::Blocked { timeout_ms } => (WireEnd::Blocked, timeout_ms),
            End::WatchFailed => (WireEnd::WatchFailed, 0),
            End::OutOfMemory => (WireEnd::OutOfMemory, 0),
            End::TooMuchWork => (WireEnd::TooMuchWork, 0),
            End::TryAgain => (WireEnd::TryAgain, 0),
            End::Unknown => (WireEnd::Unknown, 0),
        };
        let ends = ends.into_iter().map(|end| end as u64).collect();
        Self { bytes, ends, end: end.into(), timeout_ms, sections: sections.into_iter().map(Self::from).collect() }
    }
}

impl From<WireReplies> for Replies {
    fn from(wire: WireReplies) -> Self {
        let end = match wire.end() {
            WireEnd::Complete => End::Complete,
            WireEnd::Blocked => End::Blocked { timeout_ms: wire.timeout_ms },
            WireEnd::WatchFailed => End::WatchFailed,
            WireEnd::OutOfMemory => End::OutOfMemory,
            WireEnd::TooMuchWork => End::TooMuchWork,
            WireEnd::TryAgain => End::TryAgain,
            WireEnd::Unknown => End::Unknown,
        };
        let ends = wire.ends.into_iter().map(|end| end as usize).collect();
        let sections = wire.sections.into_iter().map(Self::from).collect();
        Self { bytes: wire.bytes, ends, end, sections, ..Self::default() }
    }
}
