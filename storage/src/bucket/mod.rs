//! Object storage in a directory or an S3-compatible service, for tiered records, backups and continuous archiving.
//!
//! [`open`] turns a [`BucketUrl`] into an [`ObjectStore`]. An object key consists of parts that are joined by `/`. Each
//! method blocks until its requests complete, which can take minutes.
//!
//! An S3 request that stalls or loses its connection is sent again. So a put or a deletion can take effect twice, and
//! the second time may be after the method has returned.
//!
//! Only features that all servers support are used. There are no conditional puts and no multipart uploads.

#[cfg(feature = "file")]
mod directory;
#[cfg(feature = "testing")]
pub(crate) mod mem;
#[cfg(feature = "s3")]
mod s3;
#[cfg(test)]
mod tests;
mod url;

use std::ops::Range;

use bytes::Bytes;

pub use self::url::{BucketUrl, S3Url};

/// A bucket, or a prefix within one.
pub trait ObjectStore: Send + Sync {
    /// Stores an object, which is durable when this returns. Until then, and after a failure, a reader may find a part of
    /// it. An object that it replaces must have the same length.
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError>;

    /// Like [`Self::put`], but readers and listings find either the whole object or what was there before.
    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError>;

    /// Reads a part of an object. Some servers silently shorten a range that passes the end.
    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError>;

    /// Reads a whole object.
    fn get(&self, key: &str) -> Result<Bytes, ObjectError>;

    /// Returns the size of an object in bytes.
    fn size(&self, key: &str) -> Result<u64, ObjectError>;

    /// Deletes an object. If there is none, it succeeds or fails with [`ObjectError::Missing`].
    fn delete(&self, key: &str) -> Result<(), ObjectError>;

    /// Lists, in order, the keys that begin with `directory` and are greater than `after`. `directory` is empty or ends with `/`.
    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError>;

    /// Lists, in order, the names of the directories directly in `directory`, which is empty or ends with `/`.
    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError>;
}

/// Why a request to a bucket failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// The object does not exist, or is too short.
    #[error("not found")]
    Missing,
    /// The cause and what to do. It contains no credentials, so it can be logged. The request can be retried.
    #[error("{0}")]
    Failed(String),
}

/// Connects to a bucket, without making a request. Errors refer to `setting`, such as `--archive`.
///
/// # Errors
/// The S3 configuration is invalid, or the feature `s3` is not enabled.
#[cfg(feature = "file")]
pub fn open(url: &BucketUrl, setting: &'static str) -> Result<Box<dyn ObjectStore>, String> {
    match url {
        BucketUrl::Directory(root) => Ok(Box::new(directory::Directory { root: root.clone(), setting })),
        #[cfg(feature = "s3")]
        BucketUrl::S3(url) => Ok(Box::new(s3::S3::new(url, setting)?)),
        #[cfg(not(feature = "s3"))]
        BucketUrl::S3(_) => Err("this binary was built without the feature s3".into()),
    }
}

/// Reads a part of an object. Returns `None` if the object is missing or too short.
///
/// # Errors
/// [`ObjectError::Failed`] only.
pub fn get_if_present(store: &dyn ObjectStore, key: &str, range: Range<u64>) -> Result<Option<Bytes>, ObjectError> {
    let len = range.end - range.start;
    match store.get_range(key, range) {
        Ok(bytes) => Ok((bytes.len() as u64 == len).then_some(bytes)),
        Err(ObjectError::Missing) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Uploads, replaces, reads and deletes an object with this key, and checks the responses.
///
/// # Errors
/// [`ObjectError::Failed`], with the step that failed.
pub fn probe(store: &dyn ObjectStore, key: &str) -> Result<(), ObjectError> {
    let failed_at = |step: &str, error| match error {
        ObjectError::Missing => ObjectError::Failed(format!("{step}: not found; check the bucket's URL")),
        ObjectError::Failed(cause) => ObjectError::Failed(format!("{step}: {cause}")),
    };
    for content in ["an old probe", "a new probe."] {
        store.put(key, content.into()).map_err(|error| failed_at("uploading an object", error))?;
    }
    let found = store.get_range(key, 2..5);
    store.delete(key).map_err(|error| failed_at("deleting an object", error))?;
    if found.map_err(|error| failed_at("reading a range", error))? != "new" {
        return Err(ObjectError::Failed("a range read returned wrong data; use another server".into()));
    }
    // Without permission to list the bucket, AWS denies access to a missing key. Callers must be able to distinguish
    // the two.
    match get_if_present(store, key, 2..5) {
        Ok(None) => Ok(()),
        Ok(Some(_)) => Err(ObjectError::Failed("a deleted object can still be read; use another server".into())),
        Err(error) => Err(failed_at("reading a missing object, which needs s3:ListBucket", error)),
    }
}
