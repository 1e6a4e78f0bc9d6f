//! Reads a backup of 0.4.0 as if this release had written it. Nothing else knows that format.
//!
//! It has the magic `TRIUNEB5`, and one more field in its header: the number of groups that are numbered from 0. The
//! snapshots are framed as today. `rows.rs` converts the rows that have changed, and `fields.rs` edits their encoding.
//!
//! [`Backup::verify`] converts every row once without writing it. So a backup that cannot be converted changes nothing.

mod fields;
mod rows;
#[cfg(test)]
mod tests;

use std::io::{BufReader, Read, SeekFrom};

use bytes::Bytes;
use triune_member::format::snapshot::ROW_BYTES_MAX;
use triune_member::recovery::backup::{BackupFile, Header, Importer, Row, TRAILER_BYTES, Verifier};
use triune_member::recovery::restore::{Destination, RestoreError};
use triune_storage::Table;
use triune_transport::GroupId;

use self::rows::Converter;
use super::{Error, ReadSeek};

/// A backup of 0.4.0 whose checksum matches, and all of whose rows can be converted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backup(pub(super) BackupFile);

impl Backup {
    /// Whether a file that begins with these bytes is such a backup.
    pub(super) fn has_magic(start: &[u8]) -> bool {
        start.starts_with(b"TRIUNEB5")
    }

    pub(super) fn verify(file: &mut dyn ReadSeek) -> Result<Self, Error> {
        file.rewind()?;
        let old: [u8; HEADER_BYTES] = array(file)?;
        let (before, rest) = old.split_at(GROUP_COUNT_AT);
        let (group_count, after) = rest.split_at(4);
        let header = Header::decode(&[b"TRIUNEB8", before.split_at(8).1, after].concat())?;
        let backup = Self(BackupFile { header, checksum: Verifier::check_file(file, header.file_bytes)? });
        if group_count != 1_u32.to_le_bytes() {
            return Err(unconvertible(
                "its cluster was created with --groups, which no longer exists. Restore it with 0.4.0, and copy the data \
                 with clients",
            ));
        }
        for group in header.all_groups() {
            backup.read_rows(file, group, &mut |_| Ok(()))?;
        }
        Ok(backup)
    }

    /// Like [`BackupFile::restore`].
    pub(super) fn restore(&self, file: &mut dyn ReadSeek, destination: Destination<'_>) -> Result<i64, RestoreError> {
        destination.fill(&self.0.origin(), |files| {
            for group in self.0.header.all_groups().into_iter().filter(|group| destination.scope.has(*group)) {
                let store = files.rows(group)?;
                let mut importer = Importer::new(&*store);
                self.read_rows(file, group, &mut |row| importer.push(row))?;
                importer.commit()?;
            }
            Ok(())
        })
    }

    /// Passes each converted row of a group to `visit`. The file's checksum has covered them, so theirs is not checked.
    pub(super) fn read_rows(
        &self,
        file: &mut dyn ReadSeek,
        group: GroupId,
        visit: &mut dyn FnMut(Row) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.seek_to(file, group)?;
        let mut input = BufReader::with_capacity(1 << 16, file);
        if &array(&mut input)? != b"TRIUNES1" {
            return Err(MALFORMED);
        }
        let mut converter = Converter::new(group);
        while let [table @ 1..=u8::MAX] = array(&mut input)? {
            let key_bytes = u32::from_le_bytes(array(&mut input)?);
            let value_bytes = u32::from_le_bytes(array(&mut input)?);
            let (key, value) = (bytes(&mut input, key_bytes)?, bytes(&mut input, value_bytes)?);
            if let Some(row) = converter.convert(Table(table), key, value)? {
                visit(row)?;
            }
        }
        converter.finish().try_for_each(|row| visit(row?))
    }

    /// Finds a group's snapshot. Each is followed by its length.
    fn seek_to(&self, file: &mut dyn ReadSeek, group: GroupId) -> Result<(), Error> {
        let mut start = file.seek(SeekFrom::End(0))?.saturating_sub(TRAILER_BYTES as u64);
        for _ in self.0.header.all_groups().into_iter().filter(|other| *other >= group) {
            let end = file.seek(SeekFrom::Start(start.checked_sub(8).ok_or(MALFORMED)?))?;
            start = end.checked_sub(u64::from_le_bytes(array(file)?)).ok_or(MALFORMED)?;
        }
        file.seek(SeekFrom::Start(start))?;
        Ok(())
    }
}

fn array<const N: usize>(input: &mut (impl Read + ?Sized)) -> Result<[u8; N], Error> {
    bytes(input, N as u32)?.as_ref().try_into().or(Err(MALFORMED))
}

/// Memory grows with the bytes that are read, and not with the length that the file claims.
fn bytes(input: &mut (impl Read + ?Sized), count: u32) -> Result<Bytes, Error> {
    let mut bytes = Vec::new();
    input.take(u64::from(count).min(ROW_BYTES_MAX as u64)).read_to_end(&mut bytes)?;
    if bytes.len() == count as usize { Ok(bytes.into()) } else { Err(MALFORMED) }
}

fn unconvertible(why: &str) -> Error {
    Error::Unsupported(format!("this backup of 0.4.0 cannot be converted, and nothing was changed: {why}"))
}

const HEADER_BYTES: usize = 56;
const GROUP_COUNT_AT: usize = 40;
const MALFORMED: Error = Error::Corrupt("it is truncated, or a row cannot be decoded");
