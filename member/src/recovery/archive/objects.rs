//! One cluster's directory in a bucket, and the envelope of each object in it.
//!
//! ```text
//! │ "TRIUNEA4" │ 1 if encrypted, u8 │ body │ crc32c of the key and all before, u32 little-endian │
//! ```
//! The checksum covers the stored body, so a corrupt object can be distinguished from a wrong identity. It also covers
//! the key, so a misplaced object is detected. Only entries and base snapshots are encrypted. The others contain no
//! client data, and the members can read them without a secret.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_storage::bucket::{self, ObjectError, ObjectStore};
use triune_transport::ClusterId;

use super::error::ArchiveError;
use super::parallel::pause;

/// Encrypts or decrypts the body of an object. The error is a text for the operator.
pub type Codec = Arc<dyn Fn(&[u8]) -> Result<Vec<u8>, String> + Send + Sync>;

/// The archive of one cluster. Each method blocks until the bucket has responded.
#[derive(Clone)]
pub struct Archive {
    /// Encrypts the entries and base snapshots that are uploaded. Default: none.
    pub encrypt: Option<Codec>,
    /// Decrypts those that are read. Default: none.
    pub decrypt: Option<Codec>,
    /// How many objects are transferred concurrently, each on a thread and with up to 8 MiB. Default 1, which needs no
    /// thread.
    pub concurrency: usize,
    /// How often the read of an object is retried if the bucket fails, with a second between two attempts. Default 0.
    pub retries: u32,
    store: Arc<dyn ObjectStore>,
    cluster: ClusterId,
}

/// One upload of a base snapshot or of entries.
#[derive(Clone, Copy)]
pub struct Upload<'a> {
    /// Makes the objects' keys unique. No other upload may have it.
    pub id: u64,
    /// Is checked after each object. The upload stops when it returns true.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

impl Upload<'_> {
    /// Returns an upload that is never cancelled.
    pub fn new(id: u64) -> Self {
        Self { id, is_cancelled: &|| false }
    }
}

impl Archive {
    /// The [`concurrency`](Self::concurrency) of a restore.
    pub const DOWNLOADS_MAX: usize = 8;

    /// Opens the directory of `cluster`, without a request. It need not exist.
    pub fn new(store: Arc<dyn ObjectStore>, cluster: ClusterId) -> Self {
        Self { encrypt: None, decrypt: None, concurrency: 1, retries: 0, store, cluster }
    }

    /// Returns the cluster that writes this archive.
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the name of the cluster's directory. Added to the bucket's URL, it selects this archive among others.
    pub fn directory(&self) -> String {
        format!("{DIR_PREFIX}{}", self.cluster)
    }

    /// Returns the cluster whose directory has this name.
    pub fn cluster_of(directory: &str) -> Option<ClusterId> {
        u64::from_str_radix(directory.strip_prefix(DIR_PREFIX)?, 16).ok().map(ClusterId)
    }

    /// Fails unless this process can upload and read an object.
    pub(crate) fn probe(&self) -> Result<(), ArchiveError> {
        self.put_message(PROBE, &())?;
        self.get_message(PROBE)
    }

    /// Returns the bucket, which all clusters at the URL share.
    pub const fn store(&self) -> &Arc<dyn ObjectStore> {
        &self.store
    }

    /// Uploads an object that has clients' data.
    pub(super) fn put_private(&self, key: &str, body: &[u8]) -> Result<(), ArchiveError> {
        let Some(encrypt) = &self.encrypt else { return self.put(key, PLAIN, body) };
        let body = encrypt(body).map_err(|cause| ArchiveError::Bucket { key: self.full(key), cause })?;
        self.put(key, ENCRYPTED, &body)
    }

    /// Copies an object into another archive, where it is not encrypted.
    pub(super) fn copy_to(&self, other: &Self, key: &str) -> Result<(), ArchiveError> {
        other.put(key, PLAIN, &self.get(key)?)
    }

    pub(super) fn put_message(&self, key: &str, message: &impl Message) -> Result<(), ArchiveError> {
        self.put(key, PLAIN, &message.encode_to_vec())
    }

    /// Returns the checked and decrypted body.
    pub(super) fn get(&self, key: &str) -> Result<Bytes, ArchiveError> {
        let object = self.download(&self.full(key)).map_err(|error| self.failed(key, error))?;
        let corrupt = || self.corrupt(key, "it is truncated, or its checksum does not match");
        let (sealed, checksum) = object.split_last_chunk().ok_or_else(corrupt)?;
        if u32::from_le_bytes(*checksum) != checksum_of(key, sealed) {
            return Err(corrupt());
        }

        let key = self.full(key);
        match (sealed.strip_prefix(MAGIC).and_then(<[u8]>::split_first), &self.decrypt) {
            (Some((&PLAIN, body)), _) => Ok(object.slice_ref(body)),
            (Some((&ENCRYPTED, body)), Some(decrypt)) => {
                decrypt(body).map(Bytes::from).map_err(|cause| ArchiveError::Encrypted { key, cause })
            }
            (Some((&ENCRYPTED, _)), None) => {
                Err(ArchiveError::Encrypted { key, cause: "no identity was given".into() })
            }
            _ if OLDER_MAGICS.iter().any(|magic| sealed.starts_with(magic)) => Err(ArchiveError::Older { key }),
            _ => Err(ArchiveError::UnknownFormat { key }),
        }
    }

    pub(super) fn get_message<M: Message + Default>(&self, key: &str) -> Result<M, ArchiveError> {
        M::decode(self.get(key)?).map_err(|error| self.corrupt(key, error))
    }

    /// Returns `None` if the object does not exist.
    pub(super) fn find_message<M: Message + Default>(&self, key: &str) -> Result<Option<M>, ArchiveError> {
        match self.get_message(key) {
            Err(ArchiveError::Missing { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) fn exists(&self, key: &str) -> Result<bool, ArchiveError> {
        let first_byte = bucket::get_if_present(&*self.store, &self.full(key), 0..1);
        Ok(first_byte.map_err(|error| self.failed(key, error))?.is_some())
    }

    /// Deletes an object, which need not exist.
    pub(super) fn delete(&self, key: &str) -> Result<(), ArchiveError> {
        match self.store.delete(&self.full(key)) {
            Ok(()) | Err(ObjectError::Missing) => Ok(()),
            Err(error) => Err(self.failed(key, error)),
        }
    }

    /// As [`ObjectStore::list`], within the cluster's directory.
    pub(super) fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ArchiveError> {
        let keys =
            self.store.list(&self.full(directory), &self.full(after)).map_err(|error| self.failed(directory, error))?;
        let own = self.full("");
        Ok(keys.iter().filter_map(|key| key.strip_prefix(&own)).map(str::to_owned).collect())
    }

    /// As [`ObjectStore::directories`], within the cluster's directory.
    pub(super) fn directories(&self, directory: &str) -> Result<Vec<String>, ArchiveError> {
        self.store.directories(&self.full(directory)).map_err(|error| self.failed(directory, error))
    }

    /// Returns the key in the bucket.
    pub(super) fn full(&self, key: &str) -> String {
        format!("{}/{key}", self.directory())
    }

    pub(super) fn corrupt(&self, key: &str, cause: impl fmt::Display) -> ArchiveError {
        ArchiveError::Corrupt { key: self.full(key), cause: cause.to_string() }
    }

    fn download(&self, full_key: &str) -> Result<Bytes, ObjectError> {
        for _ in 0..self.retries {
            match self.store.get(full_key) {
                Err(ObjectError::Failed(_)) => pause(),
                result => return result,
            }
        }
        self.store.get(full_key)
    }

    fn put(&self, key: &str, kind: u8, body: &[u8]) -> Result<(), ArchiveError> {
        let mut object = Vec::with_capacity(MAGIC.len() + 1 + body.len() + size_of::<u32>());
        object.extend_from_slice(MAGIC);
        object.push(kind);
        object.extend_from_slice(body);
        object.extend_from_slice(&checksum_of(key, &object).to_le_bytes());
        self.store.publish(&self.full(key), object.into()).map_err(|error| {
            // "Not found" means here that a directory was removed meanwhile, not that anything is lost.
            ArchiveError::Bucket { key: self.full(key), cause: error.to_string() }
        })
    }

    fn failed(&self, key: &str, error: ObjectError) -> ArchiveError {
        let key = self.full(key);
        match error {
            ObjectError::Missing => ArchiveError::Missing { key },
            ObjectError::Failed(cause) => ArchiveError::Bucket { key, cause },
        }
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// Returns the beginning of a key in the directory `kind`. Such keys sort by their time, and an hour has its own
/// directory.
pub(super) fn timed_key(kind: &str, log_ms: u64) -> String {
    format!("{kind}{:07}/{log_ms:014}", log_ms / HOUR_MS)
}

fn checksum_of(key: &str, sealed: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key.as_bytes()), sealed)
}

/// The size at which an object of entries or a part of a base snapshot ends. It bounds the memory of a transfer.
pub(super) const OBJECT_BYTES: usize = if cfg!(test) { 1 << 10 } else { 8 << 20 };
pub(super) const HOUR_MS: u64 = 3_600_000;
const DIR_PREFIX: &str = "cluster-";
const PROBE: &str = "probe";
const MAGIC: &[u8] = b"TRIUNEA4";
/// Development builds with other formats wrote these.
const OLDER_MAGICS: [&[u8]; 3] = [b"TRIUNEA1", b"TRIUNEA2", b"TRIUNEA3"];
const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;
