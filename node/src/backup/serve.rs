//! Serves etcd's call `Maintenance.Snapshot`: streams etcd's snapshot, or Triune's backup if the request has
//! [`BACKUP_HEADER`].
//!
//! The state files cannot reuse space while a file is sent. So the call is cancelled if its client stops reading.

use std::convert::Infallible;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};
use triune_kv::internal::api::{CallOptions, Responder, Responses, spawn_stream, status_of};
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_listener::login::Logins;
use triune_member::View;
use triune_member::api::RequestError;
use triune_member::recovery::backup::{Backup, BackupError, Backups, Chunk, Freshness};
use triune_member::users::Principal;
use triune_storage::StoreView;

use super::{ChecksumWriter, Error, etcd};

/// Request metadata that asks for a backup of all stores. The value is `linearizable` or `allow-stale`.
pub(crate) const BACKUP_HEADER: &str = "triune-backup";

/// The maximum number of concurrent backups per member.
const BACKUPS_MAX: usize = 4;

/// What the calls to one member share.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotService {
    /// One permit for each file that may be sent.
    permits: Arc<Semaphore>,
    backups: Backups,
}

impl SnapshotService {
    pub(crate) fn new(backups: Backups) -> Self {
        Self { permits: Arc::new(Semaphore::new(BACKUPS_MAX)), backups }
    }

    /// Begins a backup in a task of its own, and returns the stream of its chunks.
    pub(crate) fn start(
        &self,
        logins: Logins,
        request: &Request<SnapshotRequest>,
    ) -> Result<Responses<SnapshotResponse>, Status> {
        let format = match request.metadata().get(BACKUP_HEADER).map(|value| value.as_bytes()) {
            None => Format::Etcd,
            Some(b"linearizable") => Format::Triune(Freshness::Linearizable),
            Some(b"allow-stale") => Format::Triune(Freshness::AllowStale),
            Some(_) => return Err(Status::invalid_argument(format!("etcdserver: unknown value of {BACKUP_HEADER}"))),
        };
        let call =
            SnapshotCall { service: self.clone(), logins, principal: CallOptions::of(request).principal, format };
        Ok(spawn_stream(1, |responder| async move {
            let result = call.run(&responder).await;
            if let Err(status) = &result {
                tracing::warn!(reason = status.message(), "backup failed");
            }
            result
        }))
    }
}

#[derive(Clone, Copy, Debug)]
enum Format {
    Etcd,
    Triune(Freshness),
}

/// One client's request for a file.
struct SnapshotCall {
    service: SnapshotService,
    logins: Logins,
    principal: Principal,
    format: Format,
}

impl SnapshotCall {
    async fn run(&self, responder: &Responder<SnapshotResponse>) -> Result<(), Status> {
        let permit =
            Arc::clone(&self.service.permits).try_acquire_owned().map_err(|_| status_of(&RequestError::Busy))?;
        // The number of backups is bounded, so they count as one connection.
        let reader = self.logins.member_client().responses().reader("backup", None);
        let _memory =
            reader.reserve(MEMORY_BYTES).await.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        let freshness = match self.format {
            // etcd's disaster recovery saves a snapshot from a member without a quorum.
            Format::Etcd => Freshness::AllowStale,
            Format::Triune(freshness) => freshness,
        };
        let backup = self.service.backups.prepare(freshness).await.map_err(to_status)?;
        // The request may have been admitted before this member had the user table.
        self.check_permissions()?;

        tracing::info!(format = ?self.format, "backup started");
        let began = Instant::now();
        let (sender, chunks) = mpsc::channel(2);
        let transfer = async { tokio::try_join!(self.encode(backup, sender, permit), forward(chunks, responder)) };
        let ((), bytes) = tokio::select! {
            result = transfer => result?,
            Err(status) = self.watch_permissions() => return Err(status),
        };
        tracing::info!(bytes, took = ?began.elapsed(), "backup sent");
        Ok(())
    }

    async fn encode(
        &self,
        backup: Backup,
        sender: mpsc::Sender<Chunk>,
        permit: OwnedSemaphorePermit,
    ) -> Result<(), Status> {
        let result = match self.format {
            Format::Etcd => send_etcd_snapshot(backup, sender, permit).await,
            Format::Triune(_) => backup.send(sender).await,
        };
        result.map_err(to_status)
    }

    /// Returns only when the client has lost its permissions.
    async fn watch_permissions(&self) -> Result<Infallible, Status> {
        loop {
            sleep(POLL_INTERVAL).await;
            self.check_permissions()?;
        }
    }

    /// Fails unless the client has the role `root`, or authentication is off.
    fn check_permissions(&self) -> Result<(), Status> {
        let accounts = self.logins.accounts();
        // The closure accepts no ordinary permission, which leaves only `root`.
        accounts.authorize(&self.principal, |_| false).map_err(|error| status_of(&error.into()))
    }
}

/// Passes the chunks to the client, and returns their total size. Fails if the client stops reading.
async fn forward(mut chunks: mpsc::Receiver<Chunk>, responder: &Responder<SnapshotResponse>) -> Result<u64, Status> {
    let mut total_bytes = 0;
    while let Some(Chunk { bytes, remaining_bytes }) = chunks.recv().await {
        total_bytes += bytes.len() as u64;
        let response = SnapshotResponse { remaining_bytes, blob: bytes, ..SnapshotResponse::default() };
        let sent = timeout(STALL_TIMEOUT, responder.send(response)).await;
        sent.map_err(|_| {
            Status::deadline_exceeded("etcdserver: backup cancelled because the client stopped reading")
        })??;
    }
    Ok(total_bytes)
}

/// Encodes group 0, which has the key-value store, on another thread.
async fn send_etcd_snapshot(
    backup: Backup,
    sender: mpsc::Sender<Chunk>,
    permit: OwnedSemaphorePermit,
) -> Result<(), BackupError> {
    let View { groups, disk, .. } = backup.view_first_group().await?;
    // The thread ends at its next chunk after the receiver is dropped.
    let encoding = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        write_etcd_snapshot(&**groups.first().expect("the view has group 0"), sender)
    });
    tokio::select! {
        result = encoding => result.map_err(failed)?.map_err(failed),
        Err(error) = backup.watch_disk(&*disk) => Err(error),
    }
}

fn write_etcd_snapshot(rows: &dyn StoreView, sender: mpsc::Sender<Chunk>) -> Result<(), Error> {
    let meta = etcd::measure(rows, etcd::PAGE_BYTES)?;
    let mut chunks = BufWriter::with_capacity(CHUNK_BYTES, Chunks { sender, remaining_bytes: meta.file_bytes() });
    let mut file = ChecksumWriter::new(&mut chunks);
    etcd::write(meta, rows, &mut file)?;
    Ok(file.finish()?)
}

/// A writer that turns each write into a chunk of at most [`CHUNK_BYTES`].
struct Chunks {
    sender: mpsc::Sender<Chunk>,
    /// What is left of the file. As in etcd, this does not count the trailer.
    remaining_bytes: u64,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.get(..CHUNK_BYTES).unwrap_or(bytes);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes.len() as u64);
        let chunk = Chunk { bytes: Bytes::copy_from_slice(bytes), remaining_bytes: self.remaining_bytes };
        self.sender.blocking_send(chunk).map_err(|_| io::Error::other("the call was cancelled"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn to_status(error: BackupError) -> Status {
    let message = format!("etcdserver: {error}");
    match error {
        BackupError::Request(rejection) => status_of(&rejection),
        BackupError::DataGroup(_) => Status::unavailable(message),
        BackupError::DiskFillingUp => Status::resource_exhausted(message),
        _ => Status::failed_precondition(message),
    }
}

fn failed(reason: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(reason.to_string())
}

const CHUNK_BYTES: usize = 128 << 10;
/// The chunks of one backup that are being encoded or wait for their turn.
const MEMORY_BYTES: usize = 8 * CHUNK_BYTES;
/// How long the client may stop reading.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the client's permissions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_is_served_and_a_stalled_one_releases_the_encoder() {
        let (encoder, chunks) = mpsc::channel(8);
        (0..8).for_each(|_| encoder.try_send(Chunk { bytes: Bytes::new(), remaining_bytes: 0 }).unwrap());
        let mut responses = spawn_stream(1, |responder| async move { forward(chunks, &responder).await.map(drop) });
        for _ in 0..4 {
            sleep(STALL_TIMEOUT / 2).await;
            responses.next().await.unwrap().unwrap();
        }
        assert!(!encoder.is_closed());
        timeout(STALL_TIMEOUT * 2, encoder.closed()).await.unwrap();
        assert_eq!(responses.skip(1).next().await.unwrap().unwrap_err().code(), tonic::Code::DeadlineExceeded);
    }
}
