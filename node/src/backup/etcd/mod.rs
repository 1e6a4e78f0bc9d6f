//! etcd's snapshot: a [bbolt] file with the key-value store, its leases, and the users and roles.
//!
//! The bucket `key` has the same rows as Triune's table of revisions, except that deletions share none. Members and
//! alarms are not converted in either direction.
//!
//! Source: `server/storage/schema` of etcd 3.7. These buckets are the same in 3.4.

mod auth;

use std::io::Write;
use std::ops::Bound::Unbounded;

use bytes::{Buf as _, Bytes};
use prost::Message;
use triune_kv::internal::mvcc::{LeaseRow, MetaRow, Revision, etcd_rows};
use triune_kv::internal::store::TABLES;
use triune_member::format::snapshot::ROW_BYTES_MAX;
use triune_member::users::Accounts;
use triune_storage::{OrderedStore, StoreView, Table};

use super::bbolt::{self, Meta, Writer};
use super::{Error, Importer, ReadSeek, unrecognized};
use crate::backup::kv_metadata;

/// The page size that etcd uses on most machines. It can read any other.
pub(crate) const PAGE_BYTES: u32 = 4096;

/// `leasepb.Lease`.
#[derive(Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_s: i64,
    #[prost(int64, tag = "3")]
    remaining_s: i64,
}

/// Reads all rows once, to find the length and the root of the file.
pub(crate) fn measure(view: &dyn StoreView, page_bytes: u32) -> Result<Meta, Error> {
    write_buckets(view, Writer::measure(page_bytes))
}

/// Writes the file up to its trailer.
///
/// # Panics
/// If `meta` was measured on other rows.
pub(crate) fn write(meta: Meta, view: &dyn StoreView, out: &mut dyn Write) -> Result<(), Error> {
    assert_eq!(write_buckets(view, Writer::new(meta, out)?)?, meta, "a view does not change between the passes");
    Ok(())
}

fn write_buckets(view: &dyn StoreView, mut file: Writer<'_>) -> Result<Meta, Error> {
    scan(view, TABLES.revisions, |key, row| {
        for (key, value) in etcd_rows(key, row).ok_or(Error::Corrupt("a row of the key-value store is invalid"))? {
            file.put(&key, &value)?;
        }
        Ok(())
    })?;
    file.end_bucket(KEY)?;

    scan(view, TABLES.leases, |key, row| {
        let LeaseRow { ttl_s, remaining_s, .. } = LeaseRow::decode(row)?;
        Ok(file.put(key, &Lease { id: leading_number(key)?, ttl_s, remaining_s }.encode_to_vec())?)
    })?;
    file.end_bucket(LEASE)?;

    // The store's row of metadata (`MetaRow`) has the compaction in force (`compacted`), and the last one whose rows
    // are all removed (`gc_revision`). If the two differ, etcd finishes the compaction at its first start.
    let metadata = kv_metadata(view)?;
    for (key, revision) in [(FINISHED_COMPACTION, metadata.gc_revision), (SCHEDULED_COMPACTION, metadata.compacted)] {
        if revision > 0 {
            // etcd's encoding of a revision: the main revision, an underscore, and the sub-revision 0.
            file.put(key, &[&revision.to_be_bytes()[..], b"_", &[0; 8]].concat())?;
        }
    }
    file.end_bucket(META)?;

    auth::write_buckets(&Accounts::read(view)?, &mut file)?;
    for empty in ["alarm", "cluster", "members", "members_removed"] {
        file.end_bucket(empty)?;
    }
    Ok(file.finish()?)
}

/// Writes the snapshot's keys, leases and users to `store`, as the rows of group 0.
pub(crate) fn import(file: &mut dyn ReadSeek, store: &dyn OrderedStore) -> Result<(), Error> {
    let (mut reader, buckets) = bbolt::Reader::open(file)?;
    if ![KEY, META].iter().all(|required| buckets.iter().any(|(name, _)| name == required)) {
        return Err(unrecognized());
    }

    let mut rows = Importer::new(store);
    let mut accounts = auth::Import::default();
    let mut metadata = MetaRow { applied: IMPORT_INDEX, ..MetaRow::BLANK };
    for (name, bucket) in buckets {
        let name = String::from_utf8_lossy(&name);
        reader.scan(bucket, &mut |key, value| match &*name {
            KEY => import_change(&mut rows, &mut metadata.revision, key, value),
            LEASE => {
                let Lease { ttl_s, remaining_s, .. } = Lease::decode(value)?;
                let row = LeaseRow { ttl_s, remaining_s, granted: IMPORT_INDEX };
                rows.push((TABLES.leases, key, Some(row.encode_to_vec().into())))
            }
            META if key == FINISHED_COMPACTION || key == SCHEDULED_COMPACTION => {
                metadata.compacted = metadata.compacted.max(leading_number(&value)?);
                Ok(())
            }
            _ => accounts.add(&name, &key, &value),
        })?;
    }
    // etcd does not store its revision, and a compaction may have removed the last change.
    metadata.revision = metadata.revision.max(metadata.compacted);
    for row in accounts.into_rows().ops {
        rows.push(row)?;
    }
    rows.push(metadata.row(TABLES))?;
    rows.commit()
}

/// Imports one change of the history. They come in the order of their revisions, so `revision` ends as the last one.
fn import_change(rows: &mut Importer<'_>, revision: &mut Revision, key: Bytes, value: Bytes) -> Result<(), Error> {
    *revision = leading_number(&key)?;
    match value.len() {
        // `etcdutl snapshot restore --bump-revision` leaves a row that only raises the revision.
        0 => Ok(()),
        1..=ROW_BYTES_MAX => rows.push((TABLES.revisions, key, Some(value))),
        _ => Err(Error::Unsupported(format!("a value at revision {revision} is larger than {ROW_BYTES_MAX} bytes"))),
    }
}

fn scan(
    view: &dyn StoreView,
    table: Table,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut result = Ok(());
    view.scan(table, (Unbounded, Unbounded), &mut |key, value| {
        result = visit(key, value);
        result.is_ok()
    })?;
    result
}

/// Reads the big-endian number at the start of a key or value.
fn leading_number(mut bytes: &[u8]) -> Result<i64, Error> {
    bytes.try_get_i64().map_err(|_| Error::Corrupt("a number is too short"))
}

/// The whole snapshot counts as the first entry of the new log. A restore gives this index to rows without an applied
/// state.
const IMPORT_INDEX: u64 = 1;

const KEY: &str = "key";
const LEASE: &str = "lease";
const META: &str = "meta";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
