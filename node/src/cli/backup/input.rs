//! Opens a backup from a file, a pipe or a bucket, decrypts it, and verifies its checksum.
//!
//! A backup is read more than once: first for its checksum, so that no row of a corrupt file is written, and then for
//! its rows. So what comes from a pipe or a bucket is first copied to a spool file.
//!
//! 1. The spool file is unlinked, so it is gone when the process ends, however that happens.
//! 2. It has the bytes as they arrive. An encrypted backup is decrypted in each pass.

use std::fs::{self, File};
use std::io::{self, Cursor, IsTerminal as _, Read, Seek, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use indicatif::ProgressBar;
use triune_member::recovery::archive::Archive;
use triune_storage::bucket::{BucketUrl, ObjectStore};

use super::location::{Location, connect};
use super::show_phase;
use crate::backup::bucket::Download;
use crate::backup::tiered::TieredCheck;
use crate::backup::{Error, ReadSeek, Verified};
use crate::encryption::{self, Identities};
use crate::progress::{self, Unit};
use crate::stores;

/// A backup whose checksum matches.
pub(in crate::cli) struct Backup {
    file: PlainFile,
    pub(in crate::cli) verified: Verified,
}

/// The decrypted bytes of a file.
struct PlainFile {
    reader: Box<dyn ReadSeek>,
    /// The size on disk, which is close enough for a progress bar.
    bytes: u64,
}

impl Backup {
    /// Reads and verifies the backup at `location`. Returns `None` if that is a directory, or a prefix in a bucket
    /// without an object of that name. A spool file goes to the file system on which `spool_dir` is, or would be
    /// created.
    pub(in crate::cli) fn open(
        location: &Location,
        identities: Option<&Identities>,
        spool_dir: &Path,
    ) -> anyhow::Result<Option<Self>> {
        let file = fetch(location, identities, spool_dir).with_context(|| format!("cannot open {location}"))?;
        let backup = file.map(|file| Self::verify(file, identities)).transpose();
        backup.with_context(|| format!("cannot use {location}"))
    }

    /// Runs one more pass over the backup, with a bar that follows its reads.
    pub(in crate::cli) fn read<T>(&mut self, label: &'static str, pass: impl FnOnce(&mut dyn ReadSeek) -> T) -> T {
        self.file.read(label, pass)
    }

    /// Checks the objects of the backup's tiered topics in `bucket`, or only counts them.
    pub(in crate::cli) fn check_tiered(&mut self, bucket: Option<&BucketUrl>) -> anyhow::Result<TieredCheck> {
        let mut check = TieredCheck::new(bucket, show_phase)?;
        let verified = self.verified;
        self.read("looking for tiered topics", |file| check.check_file(file, verified, &stores::list()))?;
        Ok(check)
    }

    fn verify(mut file: File, identities: Option<&Identities>) -> anyhow::Result<Self> {
        let bytes = file.metadata()?.len();
        file.rewind()?;
        let is_encrypted = encryption::is_encrypted(&read_chunk(&mut file)?);
        file.rewind()?;
        let reader: Box<dyn ReadSeek> =
            if is_encrypted { Box::new(decrypt(file, identities)?) } else { Box::new(file) };

        let mut file = PlainFile { reader, bytes };
        match file.read("checking", Verified::check) {
            Ok(verified) => Ok(Self { file, verified }),
            Err(Error::Io(error)) if is_encrypted && encryption::is_corruption(&error) => {
                Err(anyhow!(encryption::CORRUPT))
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl PlainFile {
    fn read<T>(&mut self, label: &'static str, pass: impl FnOnce(&mut dyn ReadSeek) -> T) -> T {
        let bar = progress::bar(label, Unit::Bytes, Some(self.bytes));
        pass(&mut TrackedFile { file: self, bar })
    }
}

/// Returns a regular file with the bytes at `location`, or `None` as [`Backup::open`] does.
fn fetch(location: &Location, identities: Option<&Identities>, spool_dir: &Path) -> anyhow::Result<Option<File>> {
    let mut file = match location {
        Location::Stream(_) => File::from(io::stdin().as_fd().try_clone_to_owned()?),
        Location::Path(path) if path.is_dir() => return Ok(None),
        Location::Path(path) => File::open(path)?,
        Location::Bucket { name, .. } if name.is_empty() => return Ok(None),
        Location::Bucket { directory, name } => {
            let download = Download::begin(connect(directory)?, name)?;
            if download.is_some() && has_archive(&*connect(directory)?, name) {
                eprintln!("warning: an archive has this URL too, and may be newer; add a / at the end to use it");
            }
            return download.map(|mut download| spool(&mut download, identities, spool_dir)).transpose();
        }
    };
    ensure!(!file.is_terminal(), "it is a terminal; pipe a backup into this command, or name a file");
    if file.metadata()?.is_file() { Ok(Some(file)) } else { spool(&mut file, identities, spool_dir).map(Some) }
}

/// Read permission does not imply list permission, so a failure means that no archive was found.
fn has_archive(bucket: &dyn ObjectStore, name: &str) -> bool {
    bucket
        .directories(&format!("{name}/"))
        .is_ok_and(|directories| directories.iter().any(|it| Archive::cluster_of(it).is_some()))
}

/// Copies a stream to a spool file.
fn spool(stream: &mut dyn Read, identities: Option<&Identities>, dir: &Path) -> anyhow::Result<File> {
    let bar = progress::bar("receiving", Unit::Bytes, None);
    let mut chunk = read_chunk(stream)?;
    // A wrong key or a wrong stream must not fail only after hours, or after it has filled the disk.
    ensure!(!chunk.is_empty(), "it is empty; the command that writes it may have failed");
    if encryption::is_encrypted(&chunk) {
        decrypt(Cursor::new(&chunk), identities)?;
    } else {
        Verified::recognize(&chunk)?;
    }

    // A failure must not leave a new directory behind, so none is created.
    let dir = std::path::absolute(dir)?;
    let dir = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(&dir);
    let unwritable = || format!("cannot keep a temporary copy in {}", dir.display());
    let mut file = unnamed_file(dir).with_context(unwritable)?;
    while !chunk.is_empty() {
        file.write_all(&chunk).with_context(unwritable)?;
        bar.inc(chunk.len() as u64);
        chunk = read_chunk(stream)?;
    }
    Ok(file)
}

/// Reads the next [`CHUNK_BYTES`], or all that is left.
fn read_chunk(stream: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    stream.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

/// Creates a file and unlinks it. Some file systems lack `O_TMPFILE`, which does both atomically.
fn unnamed_file(dir: &Path) -> io::Result<File> {
    let unique = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let path = dir.join(format!("triune-{unique:x}.spool"));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

fn decrypt<R: Read + Seek>(file: R, identities: Option<&Identities>) -> anyhow::Result<impl Read + Seek + use<R>> {
    let identities = identities.context("it is encrypted; pass the file with its private key as --identity")?;
    identities.open(file).map_err(anyhow::Error::msg)
}

/// Counts the bytes that are read. `ProgressBar::wrap_read` would also follow the seeks.
struct TrackedFile<'a> {
    file: &'a mut PlainFile,
    bar: ProgressBar,
}

impl Read for TrackedFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.reader.read(buffer)?;
        self.bar.set_position(self.file.bytes.min(self.bar.position() + bytes as u64));
        Ok(bytes)
    }
}

impl Seek for TrackedFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.reader.seek(to)
    }
}

/// The first chunk contains the whole header of an encrypted file, even with hundreds of recipients.
const CHUNK_BYTES: usize = 1 << 20;
