//! A bucket in a local or mounted directory. An object is a file, and its key is the path.
//!
//! A file that is being published has a name that ends with [`PARTIAL`]. Listings leave it out.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use super::{ObjectError, ObjectStore};
use crate::private::{DIR_MODE, FILE_MODE};

pub(super) struct Directory {
    pub(super) root: PathBuf,
    /// The setting to correct if the directory does not exist.
    pub(super) setting: &'static str,
}

impl Directory {
    /// Runs `action` on the path of `key`, and translates its error.
    fn with_path<T>(&self, key: &str, action: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, ObjectError> {
        self.check_root()?;
        // A key from a backup could otherwise name any file.
        if key.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err(ObjectError::Missing);
        }
        action(&self.root.join(key)).map_err(|error| self.explain(&error))
    }

    /// The directory itself is never created: if it is missing, its volume may not be mounted.
    fn check_root(&self) -> Result<(), ObjectError> {
        if self.root.is_dir() {
            return Ok(());
        }
        let Self { root, setting } = self;
        Err(ObjectError::Failed(format!(
            "{} is not a directory; create or mount it, or correct {setting}",
            root.display()
        )))
    }

    fn explain(&self, error: &io::Error) -> ObjectError {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::UnexpectedEof => ObjectError::Missing,
            _ => ObjectError::Failed(format!(
                "{error}; check the free space and the permissions of {}",
                self.root.display()
            )),
        }
    }

    /// Writes and syncs a file, and creates its directories.
    fn write(&self, path: &Path, object: &[u8]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(DIR_MODE).create(path.parent().unwrap_or(&self.root))?;
        // The file is not truncated, so that neither a reader nor a crash ever finds a replaced object empty.
        let mut file = File::options().write(true).create(true).truncate(false).mode(FILE_MODE).open(path)?;
        let is_new = file.metadata()?.len() == 0;
        let written = file.write_all(object).and_then(|()| file.sync_all());
        if written.is_err() && is_new {
            let _deleted_later = fs::remove_file(path);
        }
        written
    }

    /// Syncs all directories above a file, because any of them may be new.
    fn sync_parents(&self, path: &Path) -> io::Result<()> {
        for dir in path.ancestors().skip(1).take_while(|dir| dir.starts_with(&self.root)) {
            File::open(dir)?.sync_all()?;
        }
        Ok(())
    }

    /// Returns the name of each file and directory in `directory`, and whether it is a directory.
    fn read_dir(&self, directory: &str) -> io::Result<Vec<(String, bool)>> {
        let entries = match fs::read_dir(self.root.join(directory)) {
            Ok(entries) => entries,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            if name.ends_with(PARTIAL) {
                remove_if_abandoned(&entry.path());
            } else if name != FINDER_FILE {
                found.push((name, entry.file_type()?.is_dir()));
            }
        }
        Ok(found)
    }

    fn add_keys(&self, directory: &str, after: &str, keys: &mut Vec<String>) -> io::Result<()> {
        for (name, is_dir) in self.read_dir(directory)? {
            let key = format!("{directory}{name}");
            if is_dir {
                let inner = format!("{key}/");
                // All keys in any other directory precede `after`.
                if inner.as_str() > after || after.starts_with(&inner) {
                    self.add_keys(&inner, after, keys)?;
                }
            } else if key.as_str() > after {
                keys.push(key);
            }
        }
        Ok(())
    }
}

impl ObjectStore for Directory {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.with_path(key, |path| {
            self.write(path, &object)?;
            self.sync_parents(path)
        })
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        // Several machines may publish one key at the same time.
        let partial = self.root.join(format!("{key}.{:016x}{PARTIAL}", RandomState::new().hash_one(key)));
        self.with_path(key, |path| {
            self.write(&partial, &object)?;
            fs::rename(&partial, path)?;
            self.sync_parents(path)
        })
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.with_path(key, |path| File::open(path)?.read_exact_at(&mut bytes, range.start))?;
        Ok(bytes.into())
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.with_path(key, |path| Ok(fs::read(path)?.into()))
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        self.with_path(key, |path| Ok(path.metadata()?.len()))
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        self.with_path(key, |path| {
            fs::remove_file(path)?;
            let dir = path.parent().unwrap_or(&self.root);
            File::open(dir)?.sync_all()?;
            if dir != self.root {
                let _not_empty = fs::remove_dir(dir);
            }
            Ok(())
        })
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        self.check_root()?;
        let mut keys = Vec::new();
        self.add_keys(directory, after, &mut keys).map_err(|error| self.explain(&error))?;
        keys.sort_unstable();
        Ok(keys)
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        self.check_root()?;
        let entries = self.read_dir(directory).map_err(|error| self.explain(&error))?;
        let mut names = Vec::from_iter(entries.into_iter().filter(|(_, is_dir)| *is_dir).map(|(name, _)| name));
        names.sort_unstable();
        Ok(names)
    }
}

/// Removes a partial file whose writer has died.
fn remove_if_abandoned(path: &Path) {
    let age = path.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|at| at.elapsed().ok());
    if age.is_some_and(|age| age > ABANDONED_AFTER) {
        let _may_be_read_only = fs::remove_file(path);
    }
}

const PARTIAL: &str = ".triune-partial";
/// The Finder of macOS leaves this file in the directories that it shows. It is not an object.
const FINDER_FILE: &str = ".DS_Store";
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);
