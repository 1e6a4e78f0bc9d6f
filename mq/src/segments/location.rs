//! The name of a segment file, and the location of a chunk in it.
//!
//! `SegmentStore` appends each chunk to a file of its topic, and keeps a [`Location`] as its row.

use bytes::{Buf as _, Bytes};
use prost::Message;
use triune_storage::StoreError;

use crate::tables::RECORDS;

/// Identifies a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentId {
    pub(super) topic: u64,
    /// The file's number. It is unique in the directory, and higher for newer files.
    pub(super) number: u64,
}

impl SegmentId {
    pub(super) fn key(self) -> Bytes {
        [self.topic.to_be_bytes(), self.number.to_be_bytes()].concat().into()
    }

    pub(super) fn from_key(mut key: &[u8]) -> Option<Self> {
        Some(Self { topic: key.try_get_u64().ok()?, number: key.try_get_u64().ok()? })
    }

    pub(super) fn path(self, dir: &str) -> String {
        format!("{dir}/{:06}-{:010}.log", self.topic, self.number)
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        let (topic, number) = name.strip_suffix(".log")?.split_once('-')?;
        Some(Self { topic: topic.parse().ok()?, number: number.parse().ok()? })
    }
}

/// What the inner store holds in place of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Location {
    #[prost(uint64, tag = "1")]
    segment: u64,
    #[prost(uint64, tag = "2")]
    pub(super) position: u64,
    #[prost(uint64, tag = "3")]
    pub(super) len: u64,
    /// The checksum of the chunk. Unlike the batches' own, it covers their offsets and detects another partition's
    /// bytes.
    #[prost(fixed32, tag = "4")]
    pub(super) crc: u32,
}

impl Location {
    pub(super) fn new(id: SegmentId, position: u64, chunk: &[u8]) -> Self {
        Self { segment: id.number, position, len: chunk.len() as u64, crc: crc32c::crc32c(chunk) }
    }

    pub(super) fn matches(self, chunk: &[u8]) -> bool {
        chunk.len() as u64 == self.len && crc32c::crc32c(chunk) == self.crc
    }

    /// Decodes a row of [`RECORDS`] in the inner store.
    pub(super) fn from_row(key: &[u8], row: &[u8]) -> Result<(SegmentId, Self), StoreError> {
        let location = Self::decode(row).map_err(|_| CORRUPT)?;
        Ok((SegmentId { topic: topic_of(key), number: location.segment }, location))
    }
}

/// The topic in a key of [`RECORDS`].
pub(super) fn topic_of(mut key: &[u8]) -> u64 {
    key.try_get_u64().unwrap_or(0)
}

pub(super) const CORRUPT: StoreError = StoreError::Corrupt { table: RECORDS.0 };
