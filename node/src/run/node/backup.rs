//! Saves a [`Node`]'s backup to a file. The bytes are those that `triune backup` gets from the etcd port.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use futures_util::StreamExt as _;
use tonic::{Code, Status};
use triune_member::{Error, ErrorKind};

use super::{Node, blocking};
use crate::backup::Verifier;
use crate::backup::native::MAGIC;
use crate::part_file::PartFile;

impl Node {
    /// Saves a consistent backup of all stores, with every write that was acknowledged before the call. See
    /// [`Restore`](super::Restore). The file is not encrypted.
    ///
    /// It gets its name only when it is complete and durable, so a failure or a dropped future leaves an earlier
    /// backup of that name intact.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] without a quorum, and [`ErrorKind::Exhausted`] if a disk fills up.
    /// [`ErrorKind::Invalid`] if the file cannot be written, or exists and is not a backup.
    pub async fn backup(&self, to: impl AsRef<Path>) -> Result<(), Error> {
        let path = to.as_ref().to_owned();
        let entry = self.audit("Snapshot", &path.to_string_lossy());
        let result = tokio::select! {
            biased;
            // A running backup keeps the data directory locked.
            () = self.services.session.closed() => Err(Error::stopped()),
            result = self.save(path) => result,
        };
        entry.finish(result)
    }

    async fn save(&self, path: PathBuf) -> Result<(), Error> {
        let services = &self.services;
        let mut output = blocking(move || Output::create(path)).await?;
        let mut chunks = services.backups.start_local(services.admin.logins.clone(), services.session.principal());
        while let Some(chunk) = chunks.next().await {
            let bytes = chunk.map_err(|status| error_of_status(&status))?.blob;
            output = blocking(move || output.append(&bytes)).await?;
        }
        blocking(move || output.finish()).await
    }
}

/// The file that is being written. Dropping it removes the file.
struct Output {
    part: PartFile,
    verifier: Verifier,
    path: PathBuf,
}

impl Output {
    fn create(path: PathBuf) -> anyhow::Result<Self> {
        let part = PartFile::create(&path, "a backup", &[MAGIC]).with_context(|| cannot_save(&path))?;
        Ok(Self { part, verifier: Verifier::default(), path })
    }

    fn append(mut self, bytes: &[u8]) -> anyhow::Result<Self> {
        self.verifier.write_all(bytes)?;
        self.part.file.write_all(bytes).with_context(|| cannot_save(&self.path))?;
        Ok(self)
    }

    fn finish(self) -> anyhow::Result<()> {
        let Self { part, verifier, path } = self;
        verifier.finish().with_context(|| cannot_save(&path))?;
        part.rename(&path).with_context(|| cannot_save(&path))
    }
}

fn cannot_save(path: &Path) -> String {
    format!("cannot save to {}", path.display())
}

fn error_of_status(status: &Status) -> Error {
    let kind = if status.code() == Code::ResourceExhausted { ErrorKind::Exhausted } else { ErrorKind::Unavailable };
    Error::new(kind, status.message().trim_start_matches("etcdserver: "))
}
