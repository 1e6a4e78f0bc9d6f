//! Links: segment files that are a second name of a file of the log, so that a large batch is written only once.
//!
//! A large batch is in the write-ahead log already, so `SegmentStore` makes a hard link instead of a copy. The link's
//! *ranges* are the bytes in that file that belong to its topic. A commit calls `add`. When none of the batches is
//! needed any more, the store calls `give_up`, and later `remove_unused`.
//!
//! ```text
//! wal/…2a.seg       │ a │ entry │ b │ a │ b │      three names of one file
//! mq/000001-…7.log    a               a            000001-…7.ranges lists where these are
//! mq/000002-…8.log                b       b
//! ```
//! The file system frees the file with its last name. That may belong to another topic, or to another replicated log of
//! this member. So before a link is removed, its ranges become holes.
//!
//! 1. Nothing is written through a link, and it is never shortened.
//! 2. A range belongs to one link permanently, even if its commit fails. So a hole never takes another's bytes.
//! 3. A link stays until the log has given up the file, because the log may still read the ranges.
//! 4. A damaged list loses only the space of its ranges, and only until the file's last name is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Buf as _;
use prost::Message;
use triune_storage::{Disk, DiskError, OpenMode};

use super::location::SegmentId;
use super::lock::lock;

/// The links in one directory of segment files.
#[derive(Debug)]
pub(super) struct Links {
    disk: Arc<dyn Disk>,
    dir: String,
    /// The links that wait for their removal, by the log's name of the file. The log gives up its files in that order.
    unused: Mutex<BTreeMap<String, BTreeSet<SegmentId>>>,
}

/// What one commit adds to a link's list of ranges. It is stored with its length, and followed by a checksum.
#[derive(Message)]
struct Ranges {
    #[prost(string, tag = "1")]
    log_path: String,
    #[prost(uint64, repeated, tag = "2")]
    positions: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    lens: Vec<u64>,
}

impl Links {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: &str) -> Self {
        Self { disk, dir: dir.to_owned(), unused: Mutex::default() }
    }

    /// Gives a link more ranges, each a position and a length. A new link is durable after a sync of the directory.
    pub(super) fn add(
        &self,
        id: SegmentId,
        log_path: &str,
        ranges: &[(u64, u64)],
        is_new: bool,
    ) -> Result<(), DiskError> {
        if is_new {
            self.disk.link(log_path, &id.path(&self.dir, "log"))?;
        }
        let (positions, lens) = ranges.iter().copied().unzip();
        let mut record = Ranges { log_path: log_path.to_owned(), positions, lens }.encode_length_delimited_to_vec();
        record.extend(checksum(id, &record).to_be_bytes());
        let written = self.append_to_list(id, &record);
        if written.is_err() && is_new {
            // Undo the link. The caller needs the error of the write, not this one.
            let _ = self.remove(id);
        }
        written
    }

    fn append_to_list(&self, id: SegmentId, record: &[u8]) -> Result<(), DiskError> {
        let list = self.disk.open(&id.path(&self.dir, "ranges"), OpenMode::Create)?;
        list.write_at(list.len()?, record)?;
        list.sync()
    }

    /// Leaves the file to [`Self::remove_unused`]. Returns false, and does nothing, if it has no ranges.
    pub(super) fn give_up(&self, id: SegmentId) -> Result<bool, DiskError> {
        let Some(list) = self.read_list(id)? else { return Ok(false) };
        let log_path = list.into_iter().next().unwrap_or_default().log_path;
        lock(&self.unused).entry(log_path).or_default().insert(id);
        Ok(true)
    }

    /// Whether the link may have holes.
    pub(super) fn is_given_up(&self, id: SegmentId) -> bool {
        lock(&self.unused).values().any(|ids| ids.contains(&id))
            || matches!(self.disk.open(&id.path(&self.dir, "log"), OpenMode::Read), Err(DiskError::NotFound { .. }))
    }

    /// Frees the space of unused links that the log does not need, and returns whether there was one.
    pub(super) fn remove_unused(&self, count_max: usize) -> bool {
        let mut count = 0;
        while count < count_max {
            match self.remove_oldest() {
                Ok(true) => count += 1,
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot remove an unused segment file; the next start removes it");
                    break;
                }
            }
        }
        if count > 0
            && let Err(error) = self.disk.sync_dir(&self.dir)
        {
            tracing::warn!(%error, "cannot sync the removal of segment files");
        }
        count > 0
    }

    /// Removes the oldest unused link. Returns false if there is none, or if the log still has its file.
    fn remove_oldest(&self) -> Result<bool, DiskError> {
        let oldest = lock(&self.unused).first_key_value().and_then(|(path, ids)| Some((path.clone(), *ids.first()?)));
        let Some((log_path, id)) = oldest else { return Ok(false) };
        // The path is empty if the list is damaged from its start. It then has no ranges, so removing the link makes no
        // holes in a file that the log still reads.
        if !log_path.is_empty() && unless_missing(self.disk.open(&log_path, OpenMode::Read))?.is_some() {
            return Ok(false);
        }
        let removed = self.punch_holes(id).and_then(|()| self.remove(id));
        let mut unused = lock(&self.unused);
        // A link whose removal has failed is forgotten too. The next start finds it again.
        if let Some(ids) = unused.get_mut(&log_path) {
            ids.remove(&id);
            if ids.is_empty() {
                unused.remove(&log_path);
            }
        }
        removed.map(|()| true)
    }

    /// Frees the link's ranges, unless this is the file's last name, whose removal frees all of it.
    fn punch_holes(&self, id: SegmentId) -> Result<(), DiskError> {
        let Some(file) = unless_missing(self.disk.open(&id.path(&self.dir, "log"), OpenMode::Write))? else {
            return Ok(());
        };
        if !file.is_linked()? {
            return Ok(());
        }
        let list = self.read_list(id)?.unwrap_or_default();
        for (position, len) in list.iter().flat_map(|ranges| ranges.positions.iter().zip(&ranges.lens)) {
            match file.punch_hole(*position, *len) {
                // A hole can split an extent, which needs a block. Other holes may fit, and then make room.
                Err(DiskError::NoSpace { .. }) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Removes the link and its list. If a crash brings the names back, the next start removes them again.
    fn remove(&self, id: SegmentId) -> Result<(), DiskError> {
        for extension in ["ranges", "log"] {
            unless_missing(self.disk.remove(&id.path(&self.dir, extension)))?;
        }
        Ok(())
    }

    /// Reads a link's list up to its first damaged record. Returns `None` if there is no list.
    fn read_list(&self, id: SegmentId) -> Result<Option<Vec<Ranges>>, DiskError> {
        let Some(file) = unless_missing(self.disk.open(&id.path(&self.dir, "ranges"), OpenMode::Read))? else {
            return Ok(None);
        };
        let bytes = file.read_bulk_at(0, file.len()? as usize)?;
        let mut rest = &bytes[..];
        let next = || {
            let record = rest;
            let ranges = Ranges::decode_length_delimited(&mut rest).ok()?;
            let expected = checksum(id, record.get(..record.len() - rest.len())?);
            (rest.try_get_u32().ok()? == expected).then_some(ranges)
        };
        Ok(Some(std::iter::from_fn(next).collect()))
    }
}

/// Returns the checksum of a record. It covers the link's name too, so that the blocks of another list are not mistaken
/// for this one's.
fn checksum(id: SegmentId, record: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&id.key()), record)
}

fn unless_missing<T>(result: Result<T, DiskError>) -> Result<Option<T>, DiskError> {
    match result {
        Err(DiskError::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}
