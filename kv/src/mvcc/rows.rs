//! The lease rows and the metadata row, which records the applied index. They are public for tools that convert a store
//! without opening it.

use bytes::Bytes;
use prost::Message;
use triune_storage::{StoreView, Table};

use super::error::OpenError;

/// The only row of [`Tables::meta`]. Every flush includes it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct MetaRow {
    /// The version of the store's format.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The index of the last entry that the rows include.
    #[prost(fixed64, tag = "2")]
    pub applied: u64,
    /// The revision after that entry.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The oldest revision that can be read, or -1 before the first compaction.
    #[prost(sint64, tag = "4")]
    pub compacted: i64,
    /// The hash of all entries applied so far, which members compare: `Store::digest`.
    #[prost(fixed64, tag = "5")]
    pub digest: u64,
    /// The newest compaction whose rows are all removed, or -1.
    #[prost(sint64, tag = "6")]
    pub gc_revision: i64,
}

/// A row of [`Tables::leases`]. Its key is the lease's id, big-endian.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
#[expect(missing_docs, reason = "the fields of `Lease`")]
pub struct LeaseRow {
    #[prost(int64, tag = "1")]
    pub ttl_s: i64,
    #[prost(int64, tag = "2")]
    pub remaining_s: i64,
    #[prost(fixed64, tag = "3")]
    pub granted: u64,
}

impl MetaRow {
    /// The metadata of an empty store.
    pub const BLANK: Self = Self { format: FORMAT, applied: 0, revision: 1, compacted: -1, digest: 0, gc_revision: -1 };

    /// Reads the metadata, or returns [`Self::BLANK`] if there is none.
    ///
    /// # Errors
    /// If the row is unreadable, invalid or of a newer format.
    pub fn read(view: &dyn StoreView, tables: Tables) -> Result<Self, OpenError> {
        match view.get(tables.meta, META_KEY)?.map_or(Ok(Self::BLANK), Self::decode) {
            Ok(meta) if meta.format > FORMAT => Err(OpenError::Newer { found: meta.format, known: FORMAT }),
            // Revisions start at 1. The upper bound keeps later additions from overflowing.
            Ok(meta) if (1..=i64::MAX / 2).contains(&meta.revision) => Ok(meta),
            _ => Err(OpenError::Corrupt { table: tables.meta.0 }),
        }
    }

    /// Returns the operation that stores this metadata.
    #[must_use]
    pub fn row(&self, tables: Tables) -> (Table, Bytes, Option<Bytes>) {
        (tables.meta, Bytes::from_static(META_KEY), Some(self.encode_to_vec().into()))
    }
}

/// Part of the on-disk format.
const META_KEY: &[u8] = b"mark";
const FORMAT: u32 = 1;

/// The store's tables. The application must reserve their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tables {
    /// One row for each put, and one for several deletions: see [`etcd_rows`](super::etcd_rows).
    pub revisions: Table,
    /// One row per lease.
    pub leases: Table,
    /// The metadata row: applied index, revision, compaction, digest.
    pub meta: Table,
}
