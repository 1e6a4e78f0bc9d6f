//! The format of a snapshot: all rows of a group's state, independent of the storage engine.
//!
//! ```text
//! │ "TRIUNES1" │ row … │ end │        row: table u8 │ key len u32 │ value len u32 │ key │ value
//!                                     end: 0 u8 │ rows u64 │ crc32c u32 of all before it
//! ```
//! Numbers are little-endian. Rows are ordered by table and key. One row is the applied state, which gives the
//! snapshot's log position. Both the writer and the reader work in blocks and never hold the whole snapshot. A backup
//! holds it as it is. For a lagging member, `transfer` wraps it and sends the chunks separately.
//!
//! 1. A snapshot with a flipped, lost or added byte is rejected as a whole.
//! 2. Memory is allocated only for bytes that have arrived, and a length above [`ROW_BYTES_MAX`] is rejected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_consensus::{SnapshotDescriptor, SnapshotMeta};
use triune_storage::{StateView, StoreBatch, StoreError, StoreView, Table};

use super::applied_state::{applied_descriptor, check_format};
use crate::error::{OlderFormat, StateError};

/// A longer key or value means that the snapshot is corrupt: no request can create one.
pub const ROW_BYTES_MAX: usize = crate::limits::MESSAGE_BYTES_MAX;

/// A block ends with the row that brings it to this size.
const BLOCK_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// The blocks that a [`Stream`] keeps. They cover the chunks in flight to several receivers.
const RECENT_BLOCKS: usize = 8;
/// About the most that a [`Stream`] encodes again to reach an earlier offset.
const RESTART_BYTES: u64 = 32 * BLOCK_BYTES as u64;

/// Why a snapshot was not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError<E: std::error::Error + 'static> {
    /// The store could not be read.
    #[error(transparent)]
    State(#[from] StateError),
    /// The store holds nothing yet.
    #[error("there is no state yet")]
    Blank,
    /// The sink failed.
    #[error("snapshot: {0}")]
    Sink(#[source] E),
}

/// Why a snapshot was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The magic number or version is unknown.
    #[error("not a snapshot of a known version")]
    Header,
    /// A row belongs to none of the reader's stores.
    #[error("it has rows of a store that this program lacks (table {0}); use a program with all stores of the cluster")]
    UnknownTable(u8),
    /// A row is too long, or does not decode.
    #[error("malformed row")]
    Row,
    /// The end is missing, or not where it should be.
    #[error("the snapshot is truncated or has trailing bytes")]
    End,
    /// The checksum does not match.
    #[error("the checksum does not match")]
    Checksum,
    /// The snapshot is from an earlier build.
    #[error(transparent)]
    Older(#[from] OlderFormat),
}

/// Writes these `tables` of `view` to `sink` in blocks. Returns the snapshot's applied state, length and checksum.
///
/// # Errors
/// When the store or the sink fails, or there is no state yet.
pub fn write<E: std::error::Error + 'static>(
    view: &dyn StoreView,
    tables: &BTreeSet<Table>,
    mut sink: impl FnMut(Bytes) -> Result<(), E>,
) -> Result<SnapshotMeta, WriteError<E>> {
    let descriptor = applied_descriptor(view)?.ok_or(WriteError::Blank)?;
    let mut cursor = Cursor::default();
    while !cursor.ended {
        sink(cursor.next_block(view, tables).map_err(StateError::from)?).map_err(WriteError::Sink)?;
    }
    Ok(SnapshotMeta { descriptor, bytes: cursor.offset, crc: cursor.crc })
}

/// Returns how many bytes [`write()`] produces. It visits every row, but reads no chunk: a large value that the state
/// file keeps outside its rows.
///
/// # Errors
/// When the store fails.
pub fn length(view: &dyn StateView, tables: &BTreeSet<Table>) -> Result<u64, StoreError> {
    let mut bytes = length_of(view, tables.iter().copied().filter(|table| Some(*table) != view.chunk_table()))?;
    view.scan_summaries(Unbounded, &mut |key, chunk| {
        bytes += (ROW_HEADER_BYTES + key.len()) as u64 + chunk.len;
        true
    })?;
    Ok(bytes)
}

fn length_of(view: &dyn StoreView, tables: impl IntoIterator<Item = Table>) -> Result<u64, StoreError> {
    let mut bytes = (MAGIC.len() + END_BYTES) as u64;
    for table in tables {
        view.scan(table, (Unbounded, Unbounded), &mut |key, value| {
            bytes += (ROW_HEADER_BYTES + key.len() + value.len()) as u64;
            true
        })?;
    }
    Ok(bytes)
}

/// Reads a snapshot at any offset, by encoding it from a view on demand. Each call must pass the same view.
pub struct Stream {
    tables: BTreeSet<Table>,
    /// The newest blocks, each with the cursor at its end.
    recent: VecDeque<(Bytes, Cursor)>,
    /// One cursor for each multiple of `RESTART_BYTES` that was passed.
    restarts: BTreeMap<u64, Cursor>,
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream").finish_non_exhaustive()
    }
}

impl Stream {
    /// Starts the snapshot that [`write()`] would make of these `tables`.
    pub const fn new(tables: BTreeSet<Table>) -> Self {
        Self { tables, recent: VecDeque::new(), restarts: BTreeMap::new() }
    }

    /// Returns up to `len_max` bytes. The result is empty only at the end.
    ///
    /// # Errors
    /// When the store fails.
    pub fn read(&mut self, view: &dyn StoreView, offset: u64, len_max: usize) -> Result<Bytes, StoreError> {
        loop {
            for (block, end) in &self.recent {
                let start = end.offset - block.len() as u64;
                if (start..end.offset).contains(&offset) {
                    let rest = block.slice((offset - start) as usize..);
                    return Ok(rest.slice(..rest.len().min(len_max)));
                }
            }
            let mut cursor = self.cursor_before(offset);
            if cursor.ended {
                return Ok(Bytes::new());
            }
            let block = cursor.next_block(view, &self.tables)?;
            self.restarts.entry(cursor.offset / RESTART_BYTES).or_insert_with(|| cursor.clone());
            self.recent.truncate(RECENT_BLOCKS - 1);
            self.recent.push_front((block, cursor));
        }
    }

    /// Returns the known cursor that is closest before `offset`, or the one at the start.
    fn cursor_before(&self, offset: u64) -> Cursor {
        // The cursor in the same interval as `offset` may lie after it, so the one before is a candidate too.
        let restarts = self.restarts.range(..=offset / RESTART_BYTES).rev().take(2).map(|(_, cursor)| cursor);
        let known = restarts.chain(self.recent.iter().map(|(_, cursor)| cursor));
        known.filter(|cursor| cursor.offset <= offset).max_by_key(|cursor| cursor.offset).cloned().unwrap_or_default()
    }
}

/// The writer's state between two blocks.
#[derive(Clone, Default)]
struct Cursor {
    offset: u64,
    crc: u32,
    rows: u64,
    /// The row after which the next block continues. `None` before the first block and after the last row.
    last_row: Option<(Table, Vec<u8>)>,
    ended: bool,
}

impl Cursor {
    fn next_block(&mut self, view: &dyn StoreView, tables: &BTreeSet<Table>) -> Result<Bytes, StoreError> {
        let mut block = if self.offset == 0 { MAGIC.to_vec() } else { Vec::new() };
        self.put_rows(view, tables, &mut block)?;
        if self.last_row.is_none() {
            block.put_u8(END);
            block.put_u64_le(self.rows);
            block.put_u32_le(crc32c::crc32c_append(self.crc, &block));
            self.ended = true;
        }
        self.offset += block.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, &block);
        Ok(block.into())
    }

    /// Appends rows until the block is full. If the rows end before that, `last_row` is left empty.
    fn put_rows(
        &mut self,
        view: &dyn StoreView,
        tables: &BTreeSet<Table>,
        block: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        // Without a last row, the scan starts before all tables: `END` is 0, which no table has.
        let (first, after) = self.last_row.take().unwrap_or((Table(END), Vec::new()));
        for &table in tables.range(first..) {
            let from = if table == first { Excluded(after.as_slice()) } else { Unbounded };
            view.scan(table, (from, Unbounded), &mut |key, value| {
                block.put_u8(table.0);
                block.put_u32_le(u32::try_from(key.len()).unwrap_or(u32::MAX));
                block.put_u32_le(u32::try_from(value.len()).unwrap_or(u32::MAX));
                block.put_slice(key);
                block.put_slice(value);
                self.rows += 1;
                self.last_row = (block.len() >= BLOCK_BYTES).then(|| (table, key.to_vec()));
                self.last_row.is_none()
            })?;
            if self.last_row.is_some() {
                break;
            }
        }
        Ok(())
    }
}

/// Reads a snapshot in blocks of any size.
#[derive(Debug)]
pub struct Reader {
    tables: BTreeSet<Table>,
    /// The bytes of an incomplete row.
    buf: BytesMut,
    /// Whether the magic number has been read.
    begun: bool,
    ended: bool,
    crc: u32,
    rows: u64,
}

impl Reader {
    /// Creates a reader that expects the magic number next, and accepts rows of these `tables`.
    pub fn new(tables: BTreeSet<Table>) -> Self {
        Self { tables, buf: BytesMut::new(), begun: false, ended: false, crc: 0, rows: 0 }
    }

    /// Consumes the next block, and appends its complete rows to `batch` for import into an empty store.
    ///
    /// # Errors
    /// If the snapshot is corrupt. Discard what was imported.
    pub fn push(&mut self, block: &[u8], batch: &mut StoreBatch) -> Result<(), ReadError> {
        self.buf.extend_from_slice(block);
        if !self.begun {
            if self.buf.len() < MAGIC.len() {
                return Ok(());
            }
            if !self.buf.starts_with(MAGIC) {
                return Err(ReadError::Header);
            }
            self.take(MAGIC.len());
            self.begun = true;
        }
        while !self.ended {
            let Some(first) = self.buf.first().copied() else { return Ok(()) };
            if first == END {
                return self.end();
            }

            let Some(mut lens) = self.buf.get(1..ROW_HEADER_BYTES) else { return Ok(()) };
            let key_len = lens.get_u32_le() as usize;
            let value_len = lens.get_u32_le() as usize;
            if !self.tables.contains(&Table(first)) {
                return Err(ReadError::UnknownTable(first));
            }
            if key_len > ROW_BYTES_MAX || value_len > ROW_BYTES_MAX {
                return Err(ReadError::Row);
            }
            let row_len = ROW_HEADER_BYTES + key_len + value_len;
            if self.buf.len() < row_len {
                return Ok(());
            }

            let mut row = self.take(row_len);
            row.advance(ROW_HEADER_BYTES);
            let key = row.split_to(key_len);
            // The applied state precedes the tables of most stores, whose older rows would fail with a less helpful
            // error.
            check_format(Table(first), &key, &row)?;
            batch.ops.push((Table(first), key, Some(row)));
            self.rows += 1;
        }
        if self.buf.is_empty() { Ok(()) } else { Err(ReadError::End) }
    }

    /// Checks that the snapshot is complete.
    ///
    /// # Errors
    /// [`ReadError::End`] if the snapshot is incomplete.
    pub fn finish(&self) -> Result<(), ReadError> {
        if self.ended && self.buf.is_empty() { Ok(()) } else { Err(ReadError::End) }
    }

    /// Checks the number of rows and the checksum, once they have arrived.
    fn end(&mut self) -> Result<(), ReadError> {
        if self.buf.len() < END_BYTES {
            return Ok(());
        }
        // The checksum covers everything but its own four bytes.
        let mut end = self.take(END_BYTES - 4);
        end.advance(1);
        if end.get_u64_le() != self.rows {
            return Err(ReadError::End);
        }
        if self.buf.get_u32_le() != self.crc {
            return Err(ReadError::Checksum);
        }
        self.ended = true;
        if self.buf.is_empty() { Ok(()) } else { Err(ReadError::End) }
    }

    /// Removes bytes from the buffer, and adds them to the checksum.
    fn take(&mut self, len: usize) -> Bytes {
        let taken = self.buf.split_to(len).freeze();
        self.crc = crc32c::crc32c_append(self.crc, &taken);
        taken
    }
}

/// Checks that an imported snapshot has the expected applied state.
///
/// # Errors
/// When the applied state row cannot be read.
pub(crate) fn has_descriptor(view: &dyn StoreView, descriptor: &SnapshotDescriptor) -> Result<bool, StateError> {
    Ok(applied_descriptor(view)?.as_ref() == Some(descriptor))
}

const MAGIC: &[u8] = b"TRIUNES1";
/// The table number that marks the end. No table has it: storage reserves it for its own metadata.
const END: u8 = 0;
const ROW_HEADER_BYTES: usize = 9;
const END_BYTES: usize = 13;

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use triune_storage::{MemStore, OrderedStore};

    use super::*;
    use crate::format::applied_state::{AppliedState, META_TABLE};

    fn tables() -> BTreeSet<Table> {
        [Table(1), META_TABLE].into()
    }

    #[test]
    fn a_row_may_hold_the_largest_request_and_its_revisions() {
        let read_row_header = |value_bytes: usize| {
            let mut block = MAGIC.to_vec();
            block.put_u8(META_TABLE.0);
            block.put_u32_le(16);
            block.put_u32_le(u32::try_from(value_bytes).unwrap());
            Reader::new(tables()).push(&block, &mut StoreBatch::default())
        };
        assert!(read_row_header(crate::limits::REQUEST_BYTES_CEILING + 64).is_ok());
        assert!(matches!(read_row_header(ROW_BYTES_MAX + 1), Err(ReadError::Row)));
    }

    fn sample(rows: usize) -> MemStore {
        let store = MemStore::new();
        let mut batch = StoreBatch::default();
        for n in 0..rows {
            let key = Bytes::from(format!("key{n:05}"));
            batch.ops.push((Table(1), key, Some(Bytes::from(vec![b'v'; n % 300]))));
        }
        batch.ops.push(AppliedState::default().row());
        store.commit(batch).unwrap();
        store
    }

    fn bytes_of(store: &MemStore) -> (SnapshotMeta, Vec<u8>) {
        let mut all = Vec::new();
        let meta = write(&*store.view().unwrap(), &tables(), |block| {
            all.extend_from_slice(&block);
            Ok::<_, Infallible>(())
        });
        (meta.unwrap(), all)
    }

    fn read(bytes: &[u8], block: usize) -> Result<StoreBatch, ReadError> {
        let (mut reader, mut batch) = (Reader::new(tables()), StoreBatch::default());
        for chunk in bytes.chunks(block) {
            reader.push(chunk, &mut batch)?;
        }
        reader.finish()?;
        Ok(batch)
    }

    #[test]
    fn a_snapshot_has_the_released_bytes() {
        let released = "545249554e4553310108000000000000006b657930303030300108000000010000006b65793030303031760404\
            000000040000006d61726b08226a000003000000000000009bcdb73e";
        assert_eq!(format!("{:x}", Bytes::from(bytes_of(&sample(2)).1)), released);
    }

    #[test]
    fn every_row_arrives_whatever_the_pieces() {
        let store = sample(3_000);
        let (meta, bytes) = bytes_of(&store);
        assert_eq!((meta.bytes, meta.crc), (bytes.len() as u64, crc32c::crc32c(&bytes)));
        for block in [1, 7, 4096, bytes.len()] {
            let copy = MemStore::new();
            copy.commit(read(&bytes, block).unwrap()).unwrap();
            assert!(has_descriptor(&*copy.view().unwrap(), &meta.descriptor).unwrap());
            assert_eq!(bytes_of(&copy), (meta.clone(), bytes.clone()));
        }
    }

    #[test]
    fn a_stream_gives_the_same_bytes_in_any_order() {
        let store = sample(1_000);
        let ((meta, bytes), view) = (bytes_of(&store), store.view().unwrap());
        let mut stream = Stream::new(tables());
        assert_eq!(length_of(&*view, tables()), Ok(meta.bytes));
        for offset in (1..100).map(|n| n * n * 70_001 % bytes.len()).chain([0, bytes.len() - 1]) {
            let read = stream.read(&*view, offset as u64, 700).unwrap();
            assert!((1..=700).contains(&read.len()) && bytes[offset..].starts_with(&read), "at {offset}");
        }
        assert!(stream.read(&*view, meta.bytes, 700).unwrap().is_empty());
    }

    #[test]
    fn any_flipped_bit_or_cut_is_rejected() {
        let (_, bytes) = bytes_of(&sample(5));
        for at in 0..bytes.len() {
            assert!(read(&bytes[..at], 64).is_err(), "cut at {at}");
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x10;
            assert!(read(&flipped, 64).is_err(), "flipped at {at}");
        }
        let longer = [&bytes[..], b"x"].concat();
        assert_eq!(read(&longer, 64), Err(ReadError::End));
        assert_eq!(read(&longer, longer.len()), Err(ReadError::End));
    }

    #[test]
    fn a_snapshot_of_an_older_format_is_rejected_at_its_applied_state() {
        let older = AppliedState { version: crate::ClusterVersion(12), ..AppliedState::default() };
        let store = MemStore::new();
        store.commit(StoreBatch { ops: vec![older.row()] }).unwrap();
        let block = Cursor::default().next_block(&*store.view().unwrap(), &tables()).unwrap();
        assert_eq!(read(&block, 64), Err(OlderFormat.into()));
    }

    #[test]
    fn a_blank_store_gives_no_snapshot() {
        let store = MemStore::new();
        let written = write(&*store.view().unwrap(), &tables(), |_| Ok::<_, Infallible>(()));
        assert!(matches!(written, Err(WriteError::Blank)));
        assert!(store.get(META_TABLE, b"mark").unwrap().is_none());
    }
}
