//! What the binary adds to the member's [backups](triune_member::recovery::backup).
//!
//! [`etcd`] converts between rows and a second kind of file, etcd's snapshot. [`serve`] streams either kind to a client.
//! `bucket` keeps a file in a bucket, and [`tiered`] checks the queue's objects that a file refers to.
//! `member/docs/backup-format.md` describes the bytes.

pub(crate) mod archive;
pub(crate) mod bbolt;
#[cfg(feature = "cli")]
pub(crate) mod bucket;
mod checksum;
pub(crate) mod etcd;
mod from_0_4;
pub(crate) mod phase;
pub(crate) mod serve;
#[cfg(test)]
mod tests;
pub(crate) mod tiered;

use std::fmt;
use std::io::Read as _;

use triune_kv::internal::mvcc::MetaRow;
use triune_member::StoreList;
use triune_member::api::FIRST_GROUP;
use triune_member::recovery::backup::{BackupFile, Checksum, Header, Importer, Row, TRAILER_BYTES, Verifier};
pub(crate) use triune_member::recovery::backup::{FileError as Error, ReadSeek};
use triune_member::recovery::restore::{Destination, Origin};
use triune_member::store::StateError;
use triune_storage::StoreView;
use triune_transport::GroupId;

pub(crate) use checksum::ChecksumWriter;

/// A file of any kind whose checksum matches.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verified {
    Triune(BackupFile),
    Converted(from_0_4::Backup),
    Etcd(Checksum),
}

impl Verified {
    /// Reads the whole file once, and fails unless it is complete and intact.
    pub(crate) fn check(file: &mut dyn ReadSeek) -> Result<Self, Error> {
        let mut start = Vec::new();
        file.rewind()?;
        file.take(Header::BYTES as u64).read_to_end(&mut start)?;
        Self::recognize(&start)?;
        if from_0_4::Backup::has_magic(&start) {
            return from_0_4::Backup::verify(file).map(Self::Converted);
        }
        if !bbolt::has_magic(&start) {
            return BackupFile::verify(file).map(Self::Triune);
        }
        let expected = bbolt::stated_len(file)?.saturating_add(TRAILER_BYTES as u64);
        Verifier::check_file(file, expected).map(Self::Etcd)
    }

    /// Fails unless a file of any kind can begin with these bytes.
    pub(crate) fn recognize(start: &[u8]) -> Result<(), Error> {
        if bbolt::has_magic(start) || from_0_4::Backup::has_magic(start) {
            return Ok(());
        }
        match Header::decode(start) {
            Err(Error::Unrecognized) => Err(unrecognized()),
            result => result.map(drop),
        }
    }

    /// Lists the groups of a Triune backup. An etcd snapshot has none.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        match self {
            Self::Triune(backup) | Self::Converted(from_0_4::Backup(backup)) => backup.header.all_groups(),
            Self::Etcd(_) => Vec::new(),
        }
    }

    /// Passes each row of one of the [groups](Self::groups) to `visit`.
    pub(crate) fn read_rows(
        &self,
        file: &mut dyn ReadSeek,
        stores: &StoreList,
        group: GroupId,
        visit: &mut dyn FnMut(Row) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match self {
            Self::Triune(backup) => backup.read_rows(file, stores, group, visit),
            Self::Converted(backup) => backup.read_rows(file, group, visit),
            Self::Etcd(_) => Ok(()),
        }
    }

    /// Fills a data directory, and returns the revision. A failed attempt removes what it wrote.
    pub(crate) fn restore(&self, file: &mut dyn ReadSeek, destination: Destination<'_>) -> anyhow::Result<i64> {
        Ok(match self {
            Self::Triune(backup) => backup.restore(file, destination)?,
            Self::Converted(backup) => backup.restore(file, destination)?,
            Self::Etcd(checksum) => {
                let origin = Origin {
                    name: format!("sha256 {checksum}"),
                    cluster: None,
                    data_groups: Vec::new(),
                    cut_log_ms: 0,
                };
                destination.fill(&origin, |files| Ok(etcd::import(file, &*files.rows(FIRST_GROUP)?)?))?
            }
        })
    }
}

impl fmt::Display for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupFile { header, checksum } = match self {
            Self::Triune(backup) | Self::Converted(from_0_4::Backup(backup)) => backup,
            Self::Etcd(checksum) => return write!(f, "an etcd snapshot, without cache or queue\nsha256 {checksum}"),
        };
        write!(
            f,
            "a backup of cluster {} at log index {}, revision {}",
            header.cluster, header.index, header.revision
        )?;
        match header.all_groups().len() - 1 {
            0 => {}
            1 => write!(f, ", with 1 data group")?,
            data_groups => write!(f, ", with {data_groups} data groups")?,
        }
        write!(f, ", taken at {} UTC\nsha256 {checksum}", triune_console::utc(header.taken_ms))?;
        if let Self::Converted(_) = self {
            write!(f, "\nit is from 0.4.0, whose backups lack the memory databases; see the book's page on upgrades")?;
        }
        Ok(())
    }
}

fn unrecognized() -> Error {
    Error::Unsupported("the file is neither a Triune backup nor an etcd snapshot".into())
}

/// Reads the key-value store's row of metadata: its applied log index, its revision and its compaction.
fn kv_metadata(view: &dyn StoreView) -> Result<MetaRow, StateError> {
    MetaRow::read(view, triune_kv::internal::store::TABLES).map_err(StateError::invalid)
}
