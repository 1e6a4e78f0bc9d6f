//! Triune's own backup file, which holds every store.
//!
//! The global groups are written from local read views. A data group may come from another member.
//!
//! ```text
//! │ header │ snapshot of group 0 │ its length │ … other global groups … │ … data groups … │ SHA-256 │
//! ```
//! A [snapshot] is the stream of rows that also brings a lagging member up to date. Each length follows its snapshot, so
//! a reader finds a group by stepping back from the end. `docs/internals/formats-backup.md` describes the bytes.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, SeekFrom, Write};
use std::ops::Range;

use bytes::Buf as _;
use triune_member::StoreList;
use triune_member::format::snapshot::{self, WriteError};
use triune_member::placement::{DATA_GROUPS_MAX, FIRST_DATA_GROUP};
use triune_mq::GLOBAL_GROUPS_MAX;
use triune_storage::{OrderedStore, StateView, StoreBatch, StoreView};
use triune_transport::{ClusterId, GroupId};

use super::{Error, Importer, READ_BYTES, ReadSeek, Row, TRAILER_BYTES, kv_metadata};

/// The first [`HEADER_BYTES`] of a backup. They describe it without reading its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The length of the file, including this header and the trailer.
    pub(crate) file_bytes: u64,
    /// The cluster that the backup was taken from.
    pub(crate) cluster: ClusterId,
    /// The last entry of group 0's log that the rows include.
    pub(crate) index: u64,
    /// The key-value store's revision at `index`.
    pub(crate) revision: i64,
    /// The number of global groups, from 1 to [`GLOBAL_GROUPS_MAX`]. A cluster can have more, but those hold no data
    /// and are left out.
    pub(crate) groups: u32,
    /// The number of data groups, at most [`DATA_GROUPS_MAX`].
    pub(crate) data_groups: u32,
    /// The cluster's wall-clock time after the views were taken, as Unix time in ms.
    pub(crate) taken_ms: u64,
}

impl Header {
    /// Measures the backup of these global groups, and of data groups whose snapshots have `data_bytes`. It visits
    /// every row, but does not read the queue's records.
    pub(crate) fn of(
        stores: &StoreList,
        views: &[&dyn StateView],
        data_bytes: &[u64],
        cluster: ClusterId,
        taken_ms: u64,
    ) -> Result<Self, Error> {
        let metadata = kv_metadata(*views.first().expect("a backup has group 0"))?;
        let tables = stores.state_tables();
        let global_bytes: u64 = views.iter().map(|view| snapshot::length(*view, &tables)).sum::<Result<_, _>>()?;
        let framing_bytes = HEADER_BYTES + (views.len() + data_bytes.len()) * LENGTH_BYTES + TRAILER_BYTES;
        Ok(Self {
            file_bytes: global_bytes + data_bytes.iter().sum::<u64>() + framing_bytes as u64,
            cluster,
            index: metadata.applied,
            revision: metadata.revision,
            groups: views.len() as u32,
            data_groups: data_bytes.len() as u32,
            taken_ms,
        })
    }

    /// Lists the groups in the order of the file.
    pub(crate) fn all_groups(self) -> impl Iterator<Item = GroupId> {
        (0..self.groups).chain(FIRST_DATA_GROUP.0..FIRST_DATA_GROUP.0 + self.data_groups).map(GroupId)
    }

    /// Decodes the first bytes of a file.
    pub(crate) fn decode(start: &[u8]) -> Result<Self, Error> {
        let fields = start.get(..HEADER_BYTES).and_then(|header| header.strip_prefix(MAGIC));
        let mut fields = fields.ok_or(Error::Unrecognized)?;
        match fields.get_u8() {
            VERSION => {}
            b'1'..VERSION => return Err(Error::Older),
            _ => return Err(Error::Unsupported("the file has an unknown format version; use a newer release".into())),
        }

        let header = Self {
            file_bytes: fields.get_u64_le(),
            cluster: ClusterId(fields.get_u64_le()),
            index: fields.get_u64_le(),
            revision: fields.get_i64_le(),
            groups: fields.get_u32_le(),
            data_groups: fields.get_u32_le(),
            taken_ms: fields.get_u64_le(),
        };
        if !(1..=GLOBAL_GROUPS_MAX).contains(&header.groups) || header.data_groups > DATA_GROUPS_MAX {
            return Err(Error::Corrupt("its number of groups is invalid"));
        }
        Ok(header)
    }

    fn encode(&self) -> Vec<u8> {
        let fields: [&[u8]; _] = [
            MAGIC,
            &[VERSION],
            &self.file_bytes.to_le_bytes(),
            &self.cluster.0.to_le_bytes(),
            &self.index.to_le_bytes(),
            &self.revision.to_le_bytes(),
            &self.groups.to_le_bytes(),
            &self.data_groups.to_le_bytes(),
            &self.taken_ms.to_le_bytes(),
        ];
        fields.concat()
    }
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a backup of cluster {} at log index {}, revision {}", self.cluster, self.index, self.revision)?;
        match (self.groups, self.data_groups) {
            (1, 0) => {}
            (groups, 0) => write!(f, ", with {groups} groups")?,
            (groups, data_groups) => write!(f, ", with {groups} global and {data_groups} data groups")?,
        }
        write!(f, ", taken at {} UTC", triune_console::utc(self.taken_ms))
    }
}

/// Writes the file up to the end of its global groups. Each data group must follow, and then its [`length_field`].
pub(crate) fn write<'a>(
    header: &Header,
    stores: &StoreList,
    views: impl IntoIterator<Item = &'a dyn StoreView>,
    out: &mut dyn Write,
) -> Result<(), Error> {
    out.write_all(&header.encode())?;
    let tables = stores.state_tables();
    for view in views {
        let written = snapshot::write(view, &tables, |piece| out.write_all(&piece)).map_err(|error| match error {
            WriteError::State(error) => error.into(),
            WriteError::Sink(error) => error.into(),
            WriteError::Blank => Error::Unsupported(error.to_string()),
        })?;
        out.write_all(&length_field(written.bytes))?;
    }
    Ok(())
}

/// Returns what follows a snapshot of this length.
pub(crate) const fn length_field(bytes: u64) -> [u8; LENGTH_BYTES] {
    bytes.to_le_bytes()
}

/// Writes the rows of one group to `store`.
pub(super) fn import(
    header: &Header,
    file: &mut dyn ReadSeek,
    stores: &StoreList,
    group: GroupId,
    store: &dyn OrderedStore,
) -> Result<(), Error> {
    let mut importer = Importer::new(store);
    read_rows(header, file, stores, group, &mut |row| importer.push(row))?;
    importer.commit()
}

/// Passes each row of one group to `visit`.
pub(super) fn read_rows(
    header: &Header,
    file: &mut dyn ReadSeek,
    stores: &StoreList,
    group: GroupId,
    visit: &mut dyn FnMut(Row) -> Result<(), Error>,
) -> Result<(), Error> {
    let place = locate(header, file, group)?;
    file.seek(SeekFrom::Start(place.start))?;
    let mut pieces = BufReader::with_capacity(READ_BYTES, file.take(place.end.saturating_sub(place.start)));

    let mut reader = snapshot::Reader::new(stores.state_tables());
    let mut rows = StoreBatch::default();
    while let len @ 1.. = pieces.fill_buf()?.len() {
        reader.push(pieces.buffer(), &mut rows)?;
        pieces.consume(len);
        for row in rows.ops.drain(..) {
            visit(row)?;
        }
    }
    Ok(reader.finish()?)
}

/// Returns the offsets of a group's snapshot in the file.
fn locate(header: &Header, file: &mut dyn ReadSeek, group: GroupId) -> Result<Range<u64>, Error> {
    let trailer_at = file.seek(SeekFrom::End(0))?.saturating_sub(TRAILER_BYTES as u64);
    let steps_back = header.all_groups().filter(|other| *other >= group).count();

    let mut snapshot = trailer_at..trailer_at;
    for _ in 0..steps_back {
        let end = snapshot.start.saturating_sub(LENGTH_BYTES as u64);
        let mut length = [0; LENGTH_BYTES];
        file.seek(SeekFrom::Start(end))?;
        file.read_exact(&mut length)?;
        let start = end.checked_sub(u64::from_le_bytes(length)).filter(|start| *start >= HEADER_BYTES as u64);
        snapshot = start.ok_or(Error::Corrupt("the length of a group is wrong"))?..end;
    }
    Ok(snapshot)
}

pub(crate) const HEADER_BYTES: usize = 56;
pub(crate) const MAGIC: &[u8] = b"TRIUNEB";
/// The character after [`MAGIC`]. A file with a lower digit is rejected.
const VERSION: u8 = b'5';
const LENGTH_BYTES: usize = 8;
