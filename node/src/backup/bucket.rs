//! A backup in a bucket. The file is stored in parts, because it can be larger than memory and than the largest object.
//!
//! ```text
//! KEY                     the manifest: "TRIUNEP1 <id> <number of parts>"
//! KEY.parts/<id>/00000000 the file's first bytes
//! KEY.parts/<id>/00000001 …
//! ```
//! 1. Each upload has a random id, so it never writes to the parts of another.
//! 2. The manifest is uploaded last. Until then, the key has the older backup.
//! 3. The older backup's parts are deleted only after that.
//!
//! The parts need no checksums, because the file has one. A download also accepts a whole file that another tool has
//! uploaded to the key. Every call blocks its thread.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Write};

use bytes::{Buf as _, Bytes};
use triune_member::recovery::backup::Header;
use triune_storage::bucket::{ObjectError, ObjectStore};

use crate::encryption;

/// A multipart upload of a backup. Dropping it before [`Self::finish`] deletes its parts.
pub(crate) struct Upload {
    bucket: Box<dyn ObjectStore>,
    key: String,
    /// The parts that may exist so far.
    manifest: Manifest,
    /// The bytes of the next part.
    buffer: Vec<u8>,
    /// Whether the object at the key may name the parts, which must then stay.
    may_be_published: bool,
}

/// Reads a backup from a bucket, one part at a time.
pub(crate) struct Download {
    bucket: Box<dyn ObjectStore>,
    key: String,
    object: Object,
    /// The number of the next part.
    next: u64,
    /// What is left of the current part.
    rest: Bytes,
}

/// What a key holds.
enum Object {
    Manifest(Manifest),
    /// Anything else, with its first bytes.
    Whole {
        bytes: u64,
        start: Bytes,
    },
}

#[derive(Clone, Copy)]
struct Manifest {
    id: u64,
    parts: u64,
}

impl Upload {
    /// Begins an upload. It fails if the bucket does not respond, or the key has something other than a backup.
    pub(crate) fn begin(bucket: Box<dyn ObjectStore>, key: &str) -> io::Result<Self> {
        if let Some(Object::Whole { start, .. }) = Object::find(&*bucket, key)?
            && !(start.is_empty() || start.starts_with(Header::MAGIC) || encryption::is_encrypted(&start))
        {
            return Err(io::Error::other("it exists and is not a backup; remove it, or choose another name"));
        }
        let manifest = Manifest { id: RandomState::new().hash_one(key), parts: 0 };
        Ok(Self { bucket, key: key.to_owned(), manifest, buffer: Vec::new(), may_be_published: false })
    }

    /// Makes the upload the backup at its key, and deletes the parts of the older one.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.put_part()?;
        let older = Object::find(&*self.bucket, &self.key)?;
        // A put that fails may have taken effect, or may still do so.
        self.may_be_published = true;
        self.bucket.publish(&self.key, self.manifest.to_string().into()).map_err(|error| {
            let key = &self.key;
            io::Error::other(format!("cannot upload the manifest, so {key} has the older or the new backup: {error}"))
        })?;
        if let Some(Object::Manifest(older)) = older {
            self.delete_parts(older);
        }
        Ok(())
    }

    fn put_part(&mut self) -> io::Result<()> {
        let key = self.manifest.part_key(&self.key, self.manifest.parts);
        // It counts before the upload, because a failed upload may leave a partial object.
        self.manifest.parts += 1;
        let part = std::mem::take(&mut self.buffer);
        self.bucket.put(&key, part.into()).map_err(|error| io::Error::other(format!("cannot upload {key}: {error}")))
    }

    /// Stops at the first failure, because each request to a bucket that is down takes long.
    fn delete_parts(&self, manifest: Manifest) {
        for number in 0..manifest.parts {
            match self.bucket.delete(&manifest.part_key(&self.key, number)) {
                Ok(()) | Err(ObjectError::Missing) => {}
                Err(error) => {
                    let directory = manifest.directory(&self.key);
                    return eprintln!("warning: cannot delete the unused objects under {directory}: {error}");
                }
            }
        }
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == PART_BYTES {
            self.put_part()?;
        }
        let (taken, _) = bytes.split_at(bytes.len().min(PART_BYTES - self.buffer.len()));
        self.buffer.extend_from_slice(taken);
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.may_be_published {
            self.delete_parts(self.manifest);
        }
    }
}

impl Download {
    /// Returns `None` if there is no object with this key.
    pub(crate) fn begin(bucket: Box<dyn ObjectStore>, key: &str) -> io::Result<Option<Self>> {
        let object = Object::find(&*bucket, key)?;
        Ok(object.map(|object| Self { bucket, key: key.to_owned(), object, next: 0, rest: Bytes::new() }))
    }

    /// Returns `None` after the last part.
    fn get_part(&self, number: u64) -> io::Result<Option<Bytes>> {
        let offset = number.saturating_mul(PART_BYTES as u64);
        let (key, result) = match self.object {
            Object::Manifest(manifest) if number < manifest.parts => {
                let key = manifest.part_key(&self.key, number);
                let result = self.bucket.get(&key);
                (key, result)
            }
            Object::Whole { bytes, .. } if offset < bytes => {
                let range = offset..bytes.min(offset + PART_BYTES as u64);
                (self.key.clone(), self.bucket.get_range(&self.key, range))
            }
            _ => return Ok(None),
        };
        result.map(Some).map_err(|error| io::Error::other(format!("cannot download {key}: {error}")))
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(part) = self.get_part(self.next)? else { return Ok(0) };
            self.rest = part;
            self.next += 1;
        }
        (&mut self.rest).reader().read(buffer)
    }
}

impl Object {
    /// Returns `None` if there is no object with this key.
    fn find(bucket: &dyn ObjectStore, key: &str) -> io::Result<Option<Self>> {
        let bytes = match bucket.size(key) {
            Ok(bytes) => bytes,
            Err(ObjectError::Missing) => return Ok(None),
            Err(error) => return Err(io::Error::other(error)),
        };
        // Servers reject an empty range.
        let start = match bytes.min(MANIFEST_BYTES_MAX) {
            0 => Bytes::new(),
            end => bucket.get_range(key, 0..end).map_err(io::Error::other)?,
        };
        Ok(Some(Manifest::decode(&start).map_or(Self::Whole { bytes, start }, Self::Manifest)))
    }
}

impl Manifest {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, parts) = str::from_utf8(bytes).ok()?.strip_prefix(MAGIC)?.strip_suffix('\n')?.split_once(' ')?;
        Some(Self { id: u64::from_str_radix(id, 16).ok()?, parts: parts.parse().ok()? })
    }

    fn directory(self, key: &str) -> String {
        format!("{key}.parts/{:016x}/", self.id)
    }

    fn part_key(self, key: &str, number: u64) -> String {
        format!("{}{number:08}", self.directory(key))
    }
}

impl fmt::Display for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{MAGIC}{:016x} {}", self.id, self.parts)
    }
}

const MAGIC: &str = "TRIUNEP1 ";
const MANIFEST_BYTES_MAX: u64 = 64;
/// The download from the member waits while a part is uploaded, and the member cancels a backup that stalls for 30 s. A
/// part of this size takes that long at about 2 Mbit/s.
const PART_BYTES: usize = if cfg!(test) { 100 } else { 8 << 20 };

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use triune_storage::bucket::{self, BucketUrl};

    use super::*;

    /// A bucket in a directory, which is deleted on drop.
    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let root = std::env::temp_dir().join(format!("triune-backup-bucket-{}-{name}", std::process::id()));
            fs::create_dir_all(&root).unwrap();
            Self(root)
        }

        fn open(&self) -> Box<dyn ObjectStore> {
            bucket::open(&BucketUrl::Directory(self.0.clone()), "the directory").unwrap()
        }

        fn keys(&self) -> Vec<String> {
            self.open().list("", "").unwrap()
        }

        fn begin(&self, file: &[u8]) -> Upload {
            let mut upload = Upload::begin(self.open(), "k").unwrap();
            upload.write_all(file).unwrap();
            upload
        }

        fn read(&self) -> io::Result<Vec<u8>> {
            let mut file = Vec::new();
            Download::begin(self.open(), "k")?.unwrap().read_to_end(&mut file)?;
            Ok(file)
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _absent = fs::remove_dir_all(&self.0);
        }
    }

    fn file(len: usize) -> Vec<u8> {
        Header::MAGIC.iter().copied().chain(0..=250).cycle().take(len).collect()
    }

    #[test]
    fn a_backup_of_any_size_replaces_the_older_one_and_its_parts() {
        let directory = Directory::new("sizes");
        assert!(Download::begin(directory.open(), "k").unwrap().is_none());
        for len in [350, 99, 100, 101, 200] {
            directory.begin(&file(len)).finish().unwrap();
            assert_eq!(directory.read().unwrap(), file(len));
            assert_eq!(directory.keys().len(), 1 + len.div_ceil(PART_BYTES));
        }
    }

    #[test]
    fn a_failed_backup_leaves_the_older_one_as_it_was() {
        let directory = Directory::new("failed");
        directory.begin(&file(250)).finish().unwrap();
        let before = directory.keys();
        let abandoned = directory.begin(&[1; 350]);
        assert_eq!(directory.read().unwrap(), file(250));
        drop(abandoned);
        assert_eq!(directory.keys(), before);

        let upload = directory.begin(&[1; 350]);
        let away = Directory(directory.0.with_extension("away"));
        fs::rename(&directory.0, &away.0).unwrap();
        assert!(upload.finish().unwrap_err().to_string().contains("cannot upload k.parts/"));
        assert_eq!(away.read().unwrap(), file(250));
    }

    #[test]
    fn a_missing_part_is_named() {
        let directory = Directory::new("missing");
        directory.begin(&file(250)).finish().unwrap();
        let lost = directory.keys().remove(2);
        directory.open().delete(&lost).unwrap();
        assert_eq!(directory.read().unwrap_err().to_string(), format!("cannot download {lost}: not found"));
    }

    #[test]
    fn a_whole_backup_can_be_read_and_replaced_but_no_other_object() {
        let directory = Directory::new("whole");
        directory.open().publish("k", file(250).into()).unwrap();
        assert_eq!(directory.read().unwrap(), file(250));
        directory.begin(&file(10)).finish().unwrap();
        directory.open().publish("k", "a letter".into()).unwrap();
        assert!(Upload::begin(directory.open(), "k").is_err());
    }
}
