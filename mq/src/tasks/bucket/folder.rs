//! The backend of the bucket's client for a local or mounted folder. An object is a file, and its key is the path.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{Backend, Fault};

pub(super) struct Folder(pub(super) PathBuf);

impl Folder {
    /// Runs `action` on the path of `key`, and translates its error. The folder itself is never created: if it is
    /// missing, its volume may not be mounted.
    fn with_path<T>(&self, key: &str, action: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, Fault> {
        let root = self.0.display();
        if !self.0.is_dir() {
            return Err(Fault::Failed(format!("{root} is not a folder; create or mount it, or correct --mq-bucket")));
        }
        // A key from a backup could otherwise name any file.
        if key.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err(Fault::Missing);
        }
        action(&self.0.join(key)).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::UnexpectedEof => Fault::Missing,
            _ => Fault::Failed(format!("{error}; check the space and the permissions of {root}")),
        })
    }
}

impl Backend for Folder {
    /// Writes and syncs the file. Nobody reads an object before it is committed, so it needs no temporary name.
    ///
    /// Only a token replaces an object, and it has the same length. The file is not truncated, so that neither a reader
    /// nor a crash ever finds it empty.
    fn put(&self, key: &str, object: Bytes) -> Result<(), Fault> {
        self.with_path(key, |path| {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&self.0))?;
            let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
            let is_new = file.metadata()?.len() == 0;
            if let Err(error) = file.write_all(&object).and_then(|()| file.sync_all()) {
                if is_new {
                    let _deleted_later = fs::remove_file(path);
                }
                return Err(error);
            }
            // Any of the directories may be new.
            for dir in path.ancestors().skip(1).take_while(|dir| dir.starts_with(&self.0)) {
                File::open(dir)?.sync_all()?;
            }
            Ok(())
        })
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Bytes, Fault> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.with_path(key, |path| File::open(path)?.read_exact_at(&mut bytes, range.start))?;
        Ok(bytes.into())
    }

    fn delete(&self, key: &str) -> Result<(), Fault> {
        self.with_path(key, |path| {
            fs::remove_file(path)?;
            let dir = path.parent().unwrap_or(&self.0);
            File::open(dir)?.sync_all()?;
            let _not_empty = fs::remove_dir(dir);
            Ok(())
        })
    }
}
