//! Triune's backup file: a header, the [snapshot] of each group, and the trailer.
//!
//! Version 1 has only group 0. Version 2 adds the number of groups to the header, and its length to each snapshot.
//! Version 3 adds the data groups, which follow the global ones.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, SeekFrom, Write};
use std::ops::Range;

use bytes::Buf as _;
use triune_member::format::snapshot::{self, WriteError};
use triune_member::placement::{DATA_GROUPS_MAX, FIRST_DATA_GROUP};
use triune_mq::GLOBAL_GROUPS_MAX;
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
    /// The global groups, from 1 to [`GLOBAL_GROUPS_MAX`]. Further ones hold no data.
    pub groups: u32,
    /// At most [`DATA_GROUPS_MAX`].
    pub data_groups: u32,
}

impl Header {
    /// Measures the backup of these global groups, and of data groups whose snapshots have `data_bytes`. It visits
    /// every row, but reads no segment file.
    ///
    /// # Errors
    /// If the rows cannot be read.
    ///
    /// # Panics
    /// If there is no group.
    pub fn of(views: &[&dyn StateView], data_bytes: &[u64], cluster: ClusterId) -> Result<Self, Error> {
        let (mark, groups) = (kv_mark(*views.first().expect("a backup has group 0"))?, views.len() as u32);
        let count = views.len() + data_bytes.len();
        let framing_bytes = if count == 1 { SINGLE_HEADER_BYTES } else { HEADER_BYTES + count * LENGTH_BYTES };
        let tables = stores::list().state_tables();
        let snapshot_bytes: u64 = views.iter().map(|view| snapshot::length(*view, &tables)).sum::<Result<_, _>>()?;
        let file_bytes = snapshot_bytes + data_bytes.iter().sum::<u64>() + (framing_bytes + TRAILER_BYTES) as u64;
        let data_groups = data_bytes.len() as u32;
        Ok(Self { file_bytes, cluster, index: mark.applied, revision: mark.revision, groups, data_groups })
    }

    /// Lists the groups in the order of the file.
    pub fn all_groups(self) -> impl Iterator<Item = GroupId> {
        (0..self.groups).chain(FIRST_DATA_GROUP.0..FIRST_DATA_GROUP.0 + self.data_groups).map(GroupId)
    }

    const fn version(&self) -> u8 {
        match (self.groups, self.data_groups) {
            (1, 0) => b'1',
            (_, 0) => b'2',
            _ => b'3',
        }
    }

    /// Decodes the first bytes of a file.
    ///
    /// # Errors
    /// If they are not a header of a known version.
    pub fn decode(start: &[u8]) -> Result<Self, Error> {
        let mut fields =
            start.get(..HEADER_BYTES).and_then(|all| all.strip_prefix(MAGIC)).ok_or(Error::Unrecognized)?;
        let version = fields.get_u8();
        let [file_bytes, cluster, index, revision] = [(); 4].map(|()| fields.get_u64_le());
        let (groups, data_groups) = match (version, fields.get_u32_le(), fields.get_u32_le()) {
            (b'1', ..) => (1, 0),
            (b'2', groups @ 2..=GLOBAL_GROUPS_MAX, 0) => (groups, 0),
            (b'3', groups @ 1..=GLOBAL_GROUPS_MAX, data_groups @ 1..=DATA_GROUPS_MAX) => (groups, data_groups),
            _ => return Err(Error::Unsupported("the file has an unknown format version; use a newer release".into())),
        };
        Ok(Self {
            file_bytes,
            cluster: ClusterId(cluster),
            index,
            revision: revision.cast_signed(),
            groups,
            data_groups,
        })
    }
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a backup of cluster {} at log index {}, revision {}", self.cluster, self.index, self.revision)?;
        match (self.groups, self.data_groups) {
            (1, 0) => Ok(()),
            (groups, 0) => write!(f, ", with {groups} groups"),
            (groups, data_groups) => write!(f, ", with {groups} global and {data_groups} data groups"),
        }
    }
}

/// Writes the file up to the end of its global groups. Each data group must follow, and then its [`length_field`].
///
/// # Errors
/// If the rows cannot be read, or the output fails.
pub fn write<'a>(
    header: &Header,
    views: impl IntoIterator<Item = &'a dyn StoreView>,
    out: &mut dyn Write,
) -> Result<(), Error> {
    let (is_single, revision) = (header.version() == b'1', header.revision.cast_unsigned());
    let counts = u64::from(header.groups) | u64::from(header.data_groups) << 32;
    let fields = [header.file_bytes, header.cluster.0, header.index, revision, counts];
    let mut start = [MAGIC, &[header.version()], fields.map(u64::to_le_bytes).as_flattened()].concat();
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
            out.write_all(&length_field(written.bytes))?;
        }
    }
    Ok(())
}

/// Returns what follows a snapshot of this length.
pub const fn length_field(bytes: u64) -> [u8; LENGTH_BYTES] {
    bytes.to_le_bytes()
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
    if header.version() == b'1' {
        return Ok(SINGLE_HEADER_BYTES as u64..end);
    }
    header.all_groups().filter(|other| *other >= group).try_fold(end..end, |later, _| {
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
