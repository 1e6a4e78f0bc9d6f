//! One backup, on the member that writes its file.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc;
use triune_storage::Disk;
use triune_transport::{ClusterId, GroupId, Nanos};

use super::checksum::TRAILER_BYTES;
use super::error::{BackupError, failed};
use super::file::{Header, file_bytes};
use super::io::{Io, POLL_INTERVAL};
use super::parts::Parts;
use super::pause;
use super::views::{self, READ_BYTES, Snapshots, free_bytes};
use crate::api::{AlarmKind, Call, FIRST_GROUP, RequestError, WaitPolicy};
use crate::handle::View;
use crate::handle::calls;
use crate::ids::is_data_group;
use crate::random::Rng;

/// A backup whose member has caught up, and has not frozen or read anything yet. See
/// [`Backups::prepare`](super::Backups::prepare).
#[must_use]
pub struct Backup {
    io: Io,
    freshness: Freshness,
    /// An index of group 0 at or after every acknowledged write.
    index: u64,
    /// For the IDs of its attempts.
    seed: u64,
}

/// Which writes a backup must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// All that were acknowledged before it began.
    Linearizable,
    /// Without a quorum, or under the CORRUPT alarm, those that the member has. It works only for one group.
    AllowStale,
}

/// The next bytes of a backup file. The header and the trailer are chunks of their own.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// At most 256 KiB.
    pub bytes: Bytes,
    /// What follows this chunk, not counting the trailer.
    pub remaining_bytes: u64,
}

impl Backup {
    pub(super) async fn prepare(io: Io, freshness: Freshness, seed: u64) -> Result<Self, BackupError> {
        let allows_stale = freshness == Freshness::AllowStale;
        // Only the wait matters: once the health check has passed, this member has applied every acknowledged write.
        let wait = WaitPolicy { timeout: allows_stale.then_some(QUORUM_TIMEOUT), ..WaitPolicy::default() };
        match io.call(Call::Health, wait).await {
            Ok(_) => {}
            Err(_) if allows_stale => tracing::warn!("cannot reach a quorum; this backup may miss recent writes"),
            Err(error) => return Err(error.into()),
        }

        let status = views::execute(&io, calls::status()).await?;
        if status.applied == 0 {
            return Err(failed("this member has no data yet"));
        }
        let is_corrupt = status.alarms.iter().any(|(_, kind)| *kind == AlarmKind::Corrupt);
        if is_corrupt && !allows_stale {
            return Err(RequestError::Corrupt.into());
        }
        Ok(Self { io, freshness, index: status.applied, seed })
    }

    /// Takes the backup, and sends its file to `chunks`. The data directory stays locked meanwhile.
    ///
    /// # Errors
    /// Also if the receiver is dropped. The file then lacks its trailer, so a restore rejects it.
    ///
    /// # Cancel safety
    /// Dropping the future ends the backup. A freeze that it holds expires within 8 s.
    pub fn send(self, chunks: mpsc::Sender<Chunk>) -> BoxFuture<'static, Result<(), BackupError>> {
        Box::pin(async move {
            let (view, parts) = self.view_all().await?;
            let disk = Arc::clone(&view.disk);
            tokio::select! {
                biased;
                Err(error) = self.watch_disk(&*disk) => Err(error),
                Err(error) = parts.keep_alive() => Err(error),
                result = self.write(view, &parts, chunks) => result,
            }
        })
    }

    /// Returns a view of group 0 alone, for an export in another format. Run [`Self::watch_disk`] while it exists.
    ///
    /// # Errors
    /// If the member stops, or its disk fails or stalls.
    pub async fn view_first_group(&self) -> Result<View, BackupError> {
        views::flushed(&self.io, &[FIRST_GROUP], &[self.index]).await
    }

    /// Watches the disk of a view, because the state files cannot reuse space while that exists.
    ///
    /// # Errors
    /// [`BackupError::DiskFillingUp`] when half of the free space is gone. Drop the view then.
    pub async fn watch_disk(&self, disk: &dyn Disk) -> Result<Infallible, BackupError> {
        let free_min = free_bytes(disk).unwrap_or(0) / 2;
        // A disk can also fill between two polls. The store then invalidates the view, and its next read fails.
        while free_bytes(disk).is_none_or(|free| free >= free_min) {
            self.io.sleep(POLL_INTERVAL).await;
        }
        Err(BackupError::DiskFillingUp)
    }

    async fn view_all(&self) -> Result<(View, Parts), BackupError> {
        // One group is consistent by itself.
        if !self.io.topology().placement.has_data_groups() {
            let view = self.view_first_group().await?;
            // The topology may be older than the view.
            if !views::placement(&view)?.has_data_groups() {
                return Ok((view, Parts::none(&self.io)));
            }
        }
        // The pause writes to each group's log, so it cannot work without a quorum.
        if self.freshness == Freshness::AllowStale {
            return Err(failed("with several groups, a backup needs a quorum in each; see `triune recover`"));
        }
        pause::consistent(&self.io, Rng::new(self.seed)).await
    }

    async fn write(&self, view: View, parts: &Parts, chunks: mpsc::Sender<Chunk>) -> Result<(), BackupError> {
        let mut header = self.describe(&view)?;
        let groups = Groups { first: Snapshots::new(&self.io, view), data: parts };
        let lengths = groups.measure().await?;
        header.file_bytes = file_bytes(&lengths);

        let remaining_bytes = header.file_bytes - TRAILER_BYTES as u64;
        let mut out = Output { chunks, hash: Context::new(&SHA256), remaining_bytes };
        out.append(header.encode().into()).await?;
        for (group, length) in header.all_groups().into_iter().zip(lengths) {
            groups.copy(group, length, &mut out).await?;
        }
        out.finish().await
    }

    /// Returns the header for this view of group 0, without the file's length.
    fn describe(&self, view: &View) -> Result<Header, BackupError> {
        let first = views::first_group(view);
        let table = views::placement(view)?;
        Ok(Header {
            file_bytes: 0,
            cluster: ClusterId(self.io.topology().cluster_id),
            index: views::applied_index(first)?,
            revision: self.io.stores().stored_revision(first).map_err(failed)?,
            data_groups: table.data_groups(),
            taken_ms: self.io.wall_time_ms(),
        })
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("index", &self.index).finish_non_exhaustive()
    }
}

/// The snapshots of all groups.
struct Groups<'a> {
    first: Snapshots,
    data: &'a Parts,
}

impl Groups<'_> {
    /// Returns their lengths, in the order of the file.
    async fn measure(&self) -> Result<Vec<u64>, BackupError> {
        tokio::try_join!(self.first.measure(), self.data.measure()).map(|(first, data)| [first, data].concat())
    }

    /// Appends a group's snapshot and its length.
    async fn copy(&self, group: GroupId, length: u64, out: &mut Output) -> Result<(), BackupError> {
        let mut offsets = (0..length).step_by(READ_BYTES);
        let mut reads = FuturesOrdered::new();
        loop {
            for offset in offsets.by_ref().take(READS_IN_FLIGHT - reads.len()) {
                reads.push_back(self.read(group, offset));
            }
            let Some(piece) = reads.next().await else { break };
            out.append(piece?).await?;
        }
        out.append(Bytes::copy_from_slice(&length.to_le_bytes())).await
    }

    async fn read(&self, group: GroupId, offset: u64) -> Result<Bytes, BackupError> {
        if is_data_group(group) { self.data.read(group, offset).await } else { self.first.read(0, offset).await }
    }
}

/// Passes the file on, and computes its trailer.
struct Output {
    chunks: mpsc::Sender<Chunk>,
    hash: Context,
    remaining_bytes: u64,
}

impl Output {
    async fn append(&mut self, bytes: Bytes) -> Result<(), BackupError> {
        self.hash.update(&bytes);
        self.remaining_bytes =
            self.remaining_bytes.checked_sub(bytes.len() as u64).ok_or_else(|| failed(WRONG_LENGTH))?;
        self.send(bytes).await
    }

    async fn finish(self) -> Result<(), BackupError> {
        // An incomplete file must not get a valid checksum.
        if self.remaining_bytes > 0 {
            return Err(failed(WRONG_LENGTH));
        }
        let trailer = Bytes::copy_from_slice(self.hash.clone().finish().as_ref());
        self.send(trailer).await
    }

    async fn send(&self, bytes: Bytes) -> Result<(), BackupError> {
        let chunk = Chunk { bytes, remaining_bytes: self.remaining_bytes };
        self.chunks.send(chunk).await.map_err(|_| failed("the call was cancelled"))
    }
}

/// How long a backup that may be stale waits for a quorum: long enough for an election.
const QUORUM_TIMEOUT: Nanos = Nanos::from_secs(3);
const READS_IN_FLIGHT: usize = 8;
const WRONG_LENGTH: &str = "a snapshot does not have the length that was measured";
