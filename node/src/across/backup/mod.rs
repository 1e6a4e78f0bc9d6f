//! `Maintenance.Snapshot`: streams etcd's snapshot, or Triune's backup if the request has [`BACKUP_HEADER`].
//!
//! ```text
//! linearizable read ─ wait for the flush of that index ─ view ─► encoding thread ─► this task ─► client
//! ```
//! 1. A backup makes no copy on the member, and neither the member nor its store thread ever waits for one. With several
//!    groups, `views` pauses some of the queue's calls until it has the views.
//! 2. The store cannot reuse space while the view exists. So the backup ends if its client stops reading, or if half of
//!    the disk's free space is gone.

mod views;

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};
use triune_kv::api::{CallOptions, Responder, Responses, mismatch, spawn_stream, status_of};
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_listener::login::Logins;
use triune_member::View;
use triune_member::api::{AlarmKind, Call, Refusal, Reply};
use triune_member::users::Principal;
use triune_storage::{Disk, StateView};
use triune_transport::{ClusterId, Nanos};

use crate::backup::{self, ChecksumWriter, TRAILER_BYTES, etcd, native};

/// Request metadata that asks for a backup of all stores. The value is `linearizable` or `allow-stale`.
pub(crate) const BACKUP_HEADER: &str = "triune-backup";

/// Backups that one member sends at the same time.
pub(crate) const BACKUPS_MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Format {
    Etcd,
    Triune,
}

struct Backup {
    logins: Logins,
    permits: Arc<Semaphore>,
    principal: Principal,
    format: Format,
    allow_stale: bool,
}

pub(super) fn start(
    logins: Logins,
    permits: Arc<Semaphore>,
    request: &Request<SnapshotRequest>,
) -> Result<Responses<SnapshotResponse>, Status> {
    let (format, allow_stale) = match request.metadata().get(BACKUP_HEADER).map(|value| value.as_bytes()) {
        // etcd's disaster recovery saves a snapshot from a member without a quorum.
        None => (Format::Etcd, true),
        Some(b"linearizable") => (Format::Triune, false),
        Some(b"allow-stale") => (Format::Triune, true),
        Some(_) => return Err(Status::invalid_argument(format!("etcdserver: unknown value of {BACKUP_HEADER}"))),
    };
    let backup = Backup { logins, permits, principal: CallOptions::of(request).principal, format, allow_stale };
    Ok(spawn_stream(1, |responder| async move {
        backup.run(&responder).await.inspect_err(|status| tracing::warn!(reason = status.message(), "backup failed"))
    }))
}

impl Backup {
    async fn run(&self, responder: &Responder<SnapshotResponse>) -> Result<(), Status> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| status_of(&Refusal::Busy))?;
        let (cluster, index) = self.catch_up().await?;
        let View { groups, disk } = self.view_from(index).await?;
        // The request may have been admitted before this member had the user table.
        self.check_rights()?;
        let (format, began, (sender, chunks)) = (self.format, Instant::now(), mpsc::channel(2));
        tracing::info!(?format, "backup started");
        // The thread ends at its next chunk after `chunks` is dropped.
        let encoding = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            encode(format, &groups.iter().map(|rows| &**rows).collect::<Vec<_>>(), cluster, sender)
                .inspect_err(|error| tracing::info!(%error, "backup stopped"))
        });
        tokio::select! {
            result = forward(chunks, responder) => result?,
            result = self.supervise(&*disk) => result?,
        }
        let bytes = encoding.await.map_err(failed)?.map_err(failed)?;
        tracing::info!(bytes, took = ?began.elapsed(), "backup sent");
        Ok(())
    }

    /// Returns the cluster, and a log index at or after every acknowledged write.
    async fn catch_up(&self) -> Result<(ClusterId, u64), Status> {
        let bridge = self.logins.bridge();
        match bridge.call(Call::Health, self.allow_stale.then_some(QUORUM_TIMEOUT), false).await {
            Ok(_) => {}
            Err(_) if self.allow_stale => tracing::warn!("cannot reach a quorum; this backup may lack recent writes"),
            Err(error) => return Err(status_of(&error.refusal)),
        }
        match bridge.call(Call::Status, None, false).await.map_err(|error| status_of(&error.refusal))? {
            (_, Reply::Status(status)) if status.applied == 0 => Err(failed("this member has no data yet")),
            (_, Reply::Status(status))
                if !self.allow_stale && status.alarms.iter().any(|(_, kind)| *kind == AlarmKind::Corrupt) =>
            {
                Err(status_of(&Refusal::Corrupt))
            }
            (header, Reply::Status(status)) => Ok((ClusterId(header.cluster_id), status.applied)),
            _ => Err(mismatch()),
        }
    }

    /// Returns the groups that the format needs. Group 0 has reached `index`.
    async fn view_from(&self, index: u64) -> Result<View, Status> {
        let bridge = self.logins.bridge();
        match (self.format, views::applied_indexes(bridge).await?.len()) {
            (Format::Etcd, _) | (Format::Triune, 1) => {
                let view = timeout(FLUSH_TIMEOUT, views::flushed(bridge, &[index])).await;
                view.map_err(|_| status_of(&Refusal::TimedOut))?
            }
            _ if self.allow_stale => Err(failed("with several groups, a backup needs a quorum; see `triune recover`")),
            (Format::Triune, count) => {
                // A user without the right to a backup must not pause the queue.
                self.check_rights()?;
                let view = timeout(FLUSH_TIMEOUT, views::consistent(bridge, count as u32)).await;
                view.map_err(|_| failed("cache slots keep moving, or the disk is too slow; try again later"))?
            }
        }
    }

    /// Returns only when the backup must end.
    async fn supervise(&self, disk: &dyn Disk) -> Result<(), Status> {
        let free = || disk.space().ok().flatten().map(|space| space.free);
        let free_min = free().unwrap_or(0) / 2;
        while free().is_none_or(|free| free >= free_min) {
            sleep(POLL_INTERVAL).await;
            self.check_rights()?;
        }
        Err(Status::resource_exhausted("etcdserver: backup cancelled because the member's disk is filling up"))
    }

    fn check_rights(&self) -> Result<(), Status> {
        let accounts = self.logins.accounts();
        accounts.authorize(&self.principal, |_| false).map_err(|error| status_of(&error.into()))
    }
}

async fn forward(
    mut chunks: mpsc::Receiver<SnapshotResponse>,
    responder: &Responder<SnapshotResponse>,
) -> Result<(), Status> {
    while let Some(chunk) = chunks.recv().await {
        let sent = timeout(STALL_TIMEOUT, responder.send(chunk)).await;
        sent.map_err(|_| {
            Status::deadline_exceeded("etcdserver: backup cancelled because the client stopped reading")
        })??;
    }
    Ok(())
}

/// Sends the file and returns its length.
fn encode(
    format: Format,
    groups: &[&dyn StateView],
    cluster: ClusterId,
    sender: mpsc::Sender<SnapshotResponse>,
) -> Result<u64, backup::Error> {
    let send = |remaining_bytes, write: &dyn Fn(&mut dyn Write) -> Result<(), backup::Error>| {
        let mut chunks = BufWriter::with_capacity(CHUNK_BYTES, Chunks { sender, remaining_bytes });
        let mut file = ChecksumWriter::new(&mut chunks);
        write(&mut file)?;
        file.finish()?;
        Ok(remaining_bytes + TRAILER_BYTES as u64)
    };
    match format {
        Format::Etcd => {
            let rows = *groups.first().expect("every view has group 0");
            let meta = etcd::measure(rows, etcd::PAGE_BYTES)?;
            send(meta.file_bytes(), &|out| etcd::write(meta, rows, out))
        }
        Format::Triune => {
            let header = native::Header::of(groups, cluster)?;
            send(header.file_bytes - TRAILER_BYTES as u64, &|out| {
                native::write(&header, groups.iter().map(|rows| *rows as _), out)
            })
        }
    }
}

/// Makes a response of each write.
struct Chunks {
    sender: mpsc::Sender<SnapshotResponse>,
    /// As in etcd, this does not count the trailer.
    remaining_bytes: u64,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.get(..CHUNK_BYTES).unwrap_or(bytes);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes.len() as u64);
        let (blob, remaining_bytes) = (Bytes::copy_from_slice(bytes), self.remaining_bytes);
        let sent = self.sender.blocking_send(SnapshotResponse { remaining_bytes, blob, ..SnapshotResponse::default() });
        sent.map(|()| bytes.len()).map_err(|_| io::Error::other("the call has ended"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn failed(reason: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("etcdserver: cannot back up this member: {reason}"))
}

const CHUNK_BYTES: usize = 128 << 10;
/// Long enough for an election.
const QUORUM_TIMEOUT: Nanos = Nanos::from_secs(3);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Half the time between two flushes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_is_served_and_a_stalled_one_releases_the_encoder() {
        let (encoder, chunks) = mpsc::channel(8);
        (0..8).for_each(|_| encoder.try_send(SnapshotResponse::default()).unwrap());
        let mut responses = spawn_stream(1, |responder| async move { forward(chunks, &responder).await });
        for _ in 0..4 {
            sleep(STALL_TIMEOUT / 2).await;
            responses.next().await.unwrap().unwrap();
        }
        assert!(!encoder.is_closed());
        timeout(STALL_TIMEOUT * 2, encoder.closed()).await.unwrap();
        assert_eq!(responses.skip(1).next().await.unwrap().unwrap_err().code(), tonic::Code::DeadlineExceeded);
    }
}
