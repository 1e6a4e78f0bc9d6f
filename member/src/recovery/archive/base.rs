//! Base snapshots: one group's [snapshot](crate::format::snapshot), split into numbered objects.
//!
//! A base snapshot is read from a view of the state file while the group keeps running, and does not block writes. So
//! it can take hours.

use std::collections::BTreeSet;

use triune_storage::{OrderedStore, StoreBatch, StoreView, Table};

use super::error::ArchiveError;
use super::manifest::Base;
use super::objects::{Archive, OBJECT_BYTES, Upload};
use super::parallel::in_order;
use crate::error::StateError;
use crate::format::applied_state::applied_descriptor;
use crate::format::snapshot::{ReadError, Reader, Stream};

/// A request for a new base snapshot.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct BaseRequest {
    /// The group's number.
    #[prost(uint32, tag = "1")]
    pub group: u32,
    /// The view must include this entry, which is the group's last in the cut at `after_ms`.
    #[prost(uint64, tag = "2")]
    pub index_min: u64,
    #[prost(uint64, tag = "3")]
    pub(super) after_ms: u64,
    #[prost(uint32, tag = "4")]
    pub(super) version: u32,
}

/// Uploads these `tables` of a group's `view` as a base snapshot.
///
/// # Errors
/// If the view or the bucket fails, or the work is cancelled.
///
/// # Panics
/// If the view is older than the request allows.
pub fn put_base(
    archive: &Archive,
    view: &dyn StoreView,
    tables: BTreeSet<Table>,
    request: BaseRequest,
    upload: Upload<'_>,
) -> Result<Base, ArchiveError> {
    let Upload { id, is_cancelled } = upload;
    let BaseRequest { group, index_min, after_ms, version } = request;
    let index = applied_descriptor(view)?.map_or(0, |descriptor| descriptor.position.index.0);
    assert!(index >= index_min, "the entries between the base and the cut may be in no later cut");
    let directory = format!("{BASES}{after_ms:014}-{group}-{id:016x}");

    let mut stream = Stream::new(tables);
    let mut offset = 0;
    let parts = std::iter::from_fn(|| next_part(view, &mut stream, &mut offset).transpose());
    let put = |(number, part): (u32, Result<Vec<u8>, StateError>)| {
        let part = part?;
        archive.put_private(&part_key(&directory, number), &part).map(|()| part.len() as u64)
    };
    let mut base = Base { directory: directory.clone(), index, after_ms, version, ..Base::default() };
    in_order(archive.concurrency, (0..).zip(parts), put, |bytes| {
        base.bytes += bytes?;
        base.parts += 1;
        if is_cancelled() { Err(ArchiveError::Interrupted) } else { Ok(()) }
    })?;
    Ok(base)
}

/// Returns `None` at the end of the snapshot.
fn next_part(view: &dyn StoreView, stream: &mut Stream, offset: &mut u64) -> Result<Option<Vec<u8>>, StateError> {
    let mut part = Vec::new();
    while part.len() < OBJECT_BYTES {
        let block = stream.read(view, *offset, OBJECT_BYTES - part.len())?;
        if block.is_empty() {
            break;
        }
        *offset += block.len() as u64;
        part.extend_from_slice(&block);
    }
    Ok((!part.is_empty()).then_some(part))
}

/// Reads a whole base snapshot with rows of these `tables`, and discards them.
///
/// # Errors
/// If the bucket fails, or a part is missing or corrupt.
pub fn check_base(archive: &Archive, base: &Base, tables: BTreeSet<Table>) -> Result<(), ArchiveError> {
    read_base(archive, base, tables, |_, _| Ok(()))
}

/// Writes a base snapshot into empty rows. `on_part` gets the size of each part, and can abort the work with an error.
pub(super) fn import_base(
    archive: &Archive,
    base: &Base,
    tables: BTreeSet<Table>,
    rows: &dyn OrderedStore,
    mut on_part: impl FnMut(u64) -> Result<(), ArchiveError>,
) -> Result<(), ArchiveError> {
    read_base(archive, base, tables, |batch, bytes| {
        rows.commit(batch).map_err(StateError::from)?;
        on_part(bytes)
    })
}

/// Passes the rows that each part completes, and the part's size, to `consume`.
fn read_base(
    archive: &Archive,
    base: &Base,
    tables: BTreeSet<Table>,
    mut consume: impl FnMut(StoreBatch, u64) -> Result<(), ArchiveError>,
) -> Result<(), ArchiveError> {
    if base.parts == 0 {
        return Ok(());
    }
    let reject = |error: ReadError| match error {
        ReadError::Older(older) => StateError::from(older).into(),
        // The objects have matched their checksums, so the archive is intact.
        ReadError::UnknownTable(_) => StateError::Invalid(format!("cannot read the archive: {error}")).into(),
        error => archive.corrupt(&base.directory, error),
    };
    let mut reader = Reader::new(tables);
    let get = |number| archive.get(&part_key(&base.directory, number));
    in_order(archive.concurrency, 0..base.parts, get, |part| {
        let part = part?;
        let mut batch = StoreBatch::default();
        reader.push(&part, &mut batch).map_err(reject)?;
        consume(batch, part.len() as u64)
    })?;
    reader.finish().map_err(reject)
}

/// Returns the time and the group in the name of a base snapshot's directory.
pub(super) fn parse_dir(name: &str) -> Option<(u64, u32)> {
    let mut parts = name.strip_prefix(BASES).unwrap_or(name).split('-');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

pub(super) fn part_key(directory: &str, number: u32) -> String {
    format!("{directory}/{number:07}")
}

pub(super) const BASES: &str = "bases/";
