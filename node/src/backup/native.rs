//! Triune's backup file: a header, the [snapshot] of each group, and the trailer.
//!
//! Version 1 has only group 0. Version 2 adds the number of groups to the header, and its length to each snapshot.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, SeekFrom, Write};
use std::ops::Range;

use bytes::Buf as _;
use triune_member::format::snapshot::{self, WriteError};
use triune_mq::SHARDS_MAX;
use triune_storage::{OrderedStore, StateView, StoreBatch, StoreView};
use triune_transport::{ClusterId, GroupId};

use super::{Error, Importer, READ_BYTES, Source, TRAILER_BYTES};
use crate::backup::kv_mark;
use crate::stores;

/// Enough for [`Header::decode`]. In version 1, the last eight belong to the snapshot.
pub const HEADER_BYTES: usize = 48;

/// Describes a backup without reading its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Includes this header and the trailer.
    pub file_bytes: u64,
    /// The cluster that the backup was taken from.
    pub cluster: ClusterId,
    /// The last entry of group 0's log that the rows include.
    pub index: u64,
    /// The key-value store's revision at that entry.
    pub revision: i64,
    /// From 1 to [`SHARDS_MAX`]. Further groups hold no data.
    pub groups: u32,
}

impl Header {
    /// Measures the backup of these groups. It visits every row, but reads no segment file.
    ///
    /// # Errors
    /// If the rows cannot be read.
    ///
    /// # Panics
    /// If there is no group.
    pub fn of(views: &[&dyn StateView], cluster: ClusterId) -> Result<Self, Error> {
        let (mark, groups) = (kv_mark(*views.first().expect("a backup has group 0"))?, views.len() as u32);
        let framing_bytes = if groups == 1 { SINGLE_HEADER_BYTES } else { HEADER_BYTES + views.len() * LENGTH_BYTES };
        let tables = stores::list().state_tables();
        let snapshot_bytes: u64 = views.iter().map(|view| snapshot::length(*view, &tables)).sum::<Result<_, _>>()?;
        let file_bytes = snapshot_bytes + (framing_bytes + TRAILER_BYTES) as u64;
        Ok(Self { file_bytes, cluster, index: mark.applied, revision: mark.revision, groups })
    }

    /// Decodes the first bytes of a file.
    ///
    /// # Errors
    /// If they are not a header of a known version.
    pub fn decode(start: &[u8]) -> Result<Self, Error> {
        let mut fields =
            start.get(..HEADER_BYTES).and_then(|all| all.strip_prefix(MAGIC)).ok_or(Error::Unrecognized)?;
        let version = fields.get_u8();
        Ok(Self {
            file_bytes: fields.get_u64_le(),
            cluster: ClusterId(fields.get_u64_le()),
            index: fields.get_u64_le(),
            revision: fields.get_i64_le(),
            groups: match (version, u32::try_from(fields.get_u64_le())) {
                (b'1', _) => 1,
                (b'2', Ok(groups @ 2..=SHARDS_MAX)) => groups,
                _ => {
                    return Err(Error::Unsupported(
                        "the file has an unknown format version; use a newer release".into(),
                    ));
                }
            },
        })
    }
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a backup of cluster {} at log index {}, revision {}", self.cluster, self.index, self.revision)?;
        if self.groups > 1 { write!(f, ", with {} groups", self.groups) } else { Ok(()) }
    }
}

/// Writes the file up to its trailer.
///
/// # Errors
/// If the rows cannot be read, or the output fails.
pub fn write<'a>(
    header: &Header,
    views: impl IntoIterator<Item = &'a dyn StoreView>,
    out: &mut dyn Write,
) -> Result<(), Error> {
    let (is_single, revision) = (header.groups == 1, header.revision.cast_unsigned());
    let fields = [header.file_bytes, header.cluster.0, header.index, revision, header.groups.into()];
    let mut start = [MAGIC, if is_single { b"1" } else { b"2" }, fields.map(u64::to_le_bytes).as_flattened()].concat();
    start.truncate(if is_single { SINGLE_HEADER_BYTES } else { HEADER_BYTES });
    out.write_all(&start)?;
    for view in views {
        let written =
            snapshot::write(view, &stores::list().state_tables(), |piece| out.write_all(&piece)).map_err(|error| {
                match error {
                    WriteError::State(error) => error.into(),
                    WriteError::Sink(error) => error.into(),
                    WriteError::Blank => Error::Unsupported(error.to_string()),
                }
            })?;
        if !is_single {
            out.write_all(&written.bytes.to_le_bytes())?;
        }
    }
    Ok(())
}

pub(super) fn import(
    header: &Header,
    file: &mut dyn Source,
    group: GroupId,
    store: &dyn OrderedStore,
) -> Result<(), Error> {
    let bytes = locate(header, file, group)?;
    file.seek(SeekFrom::Start(bytes.start))?;
    let mut pieces = BufReader::with_capacity(READ_BYTES, file.take(bytes.end.saturating_sub(bytes.start)));
    let (mut reader, mut rows, mut importer) =
        (snapshot::Reader::new(stores::list().state_tables()), StoreBatch::default(), Importer::new(store));
    while let len @ 1.. = pieces.fill_buf()?.len() {
        reader.push(pieces.buffer(), &mut rows)?;
        pieces.consume(len);
        rows.ops.drain(..).try_for_each(|row| importer.push(row))?;
    }
    reader.finish()?;
    importer.commit()
}

/// Finds a group's snapshot. Each is followed by its length, so the search begins at the end.
fn locate(header: &Header, file: &mut dyn Source, group: GroupId) -> Result<Range<u64>, Error> {
    let end = file.seek(SeekFrom::End(0))?.saturating_sub(TRAILER_BYTES as u64);
    if header.groups == 1 {
        return Ok(SINGLE_HEADER_BYTES as u64..end);
    }
    (group.0..header.groups).try_fold(end..end, |later, _| {
        let (end, mut length) = (later.start.saturating_sub(LENGTH_BYTES as u64), [0; LENGTH_BYTES]);
        file.seek(SeekFrom::Start(end))?;
        file.read_exact(&mut length)?;
        let start = end.checked_sub(u64::from_le_bytes(length)).filter(|start| *start >= HEADER_BYTES as u64);
        Ok(start.ok_or(Error::Damaged("the length of a group is wrong"))?..end)
    })
}

pub(crate) const MAGIC: &[u8] = b"TRIUNEB";
const SINGLE_HEADER_BYTES: usize = 40;
const LENGTH_BYTES: usize = 8;
