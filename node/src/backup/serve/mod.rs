//! Serves etcd's call `Maintenance.Snapshot`: streams etcd's snapshot, or Triune's backup if the request has
//! [`BACKUP_HEADER`]. The file is encoded from read views of each group's rows.
//!
//! ```text
//! linearizable read ─ wait for the flush of that index ─ view ─► encoding thread ─► this task ─► client
//! ```
//! 1. A backup makes no copy on the member, and neither the member nor its store thread ever waits for one. With several
//!    groups, `pause.rs` stops some of the queue's calls until it has the views.
//! 2. The store cannot reuse space while the view exists. So the backup is cancelled if its client stops reading, or if
//!    half of the disk's free space is gone.
//! 3. The data groups follow the global groups in the file. `parts.rs` fetches each from one of its voters, where
//!    `source.rs` serves it.

mod parts;
mod pause;
mod source;
mod views;

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};
use triune_kv::api::{CallOptions, Responder, Responses, spawn_stream, status_of};
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_listener::login::Logins;
use triune_member::api::{AlarmKind, Call, FIRST_GROUP, RequestError, WaitPolicy};
use triune_member::host::{Host, Relay};
use triune_member::users::Principal;
use triune_member::{StoreList, View, calls};
use triune_storage::{Disk, StateView};
use triune_transport::{ClusterId, Nanos};

use self::parts::Parts;
use crate::backup::{self, ChecksumWriter, TRAILER_BYTES, etcd, native};

/// Request metadata that asks for a backup of all stores. The value is `linearizable` or `allow-stale`.
pub(crate) const BACKUP_HEADER: &str = "triune-backup";

/// The maximum number of concurrent backups per member.
const BACKUPS_MAX: usize = 4;

/// What the backups of one member share.
#[derive(Clone, Debug)]
pub(crate) struct Backups {
    /// One permit for each backup that may be sent.
    permits: Arc<Semaphore>,
    /// Carries the requests for the data groups of other members.
    relay: Arc<Relay>,
    stores: StoreList,
}

impl Backups {
    /// Call it after the last store has been added.
    pub(crate) fn add(host: &mut Host) -> Self {
        Self { permits: Arc::new(Semaphore::new(BACKUPS_MAX)), relay: source::add(host), stores: host.stores().clone() }
    }

    /// Like [`start`], for a linearizable backup of all stores that the member's own process takes.
    pub(crate) fn start_local(&self, logins: Logins, principal: Principal) -> Responses<SnapshotResponse> {
        Backup { logins, shared: self.clone(), principal, format: Format::Triune, allow_stale: false }.spawn()
    }
}

#[derive(Clone, Copy, Debug)]
enum Format {
    Etcd,
    Triune,
}

/// One client's request for a file.
struct Backup {
    logins: Logins,
    shared: Backups,
    principal: Principal,
    format: Format,
    /// Whether a file without the latest writes is acceptable, as from a member without a quorum.
    allow_stale: bool,
}

/// Begins a backup in a task of its own, and returns the stream of its chunks.
pub(crate) fn start(
    logins: Logins,
    shared: Backups,
    request: &Request<SnapshotRequest>,
) -> Result<Responses<SnapshotResponse>, Status> {
    let (format, allow_stale) = match request.metadata().get(BACKUP_HEADER).map(|value| value.as_bytes()) {
        // etcd's disaster recovery saves a snapshot from a member without a quorum.
        None => (Format::Etcd, true),
        Some(b"linearizable") => (Format::Triune, false),
        Some(b"allow-stale") => (Format::Triune, true),
        Some(_) => return Err(Status::invalid_argument(format!("etcdserver: unknown value of {BACKUP_HEADER}"))),
    };
    let backup = Backup { logins, shared, principal: CallOptions::of(request).principal, format, allow_stale };
    Ok(backup.spawn())
}

impl Backup {
    fn spawn(self) -> Responses<SnapshotResponse> {
        spawn_stream(1, |responder| async move {
            let result = self.run(&responder).await;
            if let Err(status) = &result {
                tracing::warn!(reason = status.message(), "backup failed");
            }
            result
        })
    }

    async fn run(&self, responder: &Responder<SnapshotResponse>) -> Result<(), Status> {
        let permit =
            Arc::clone(&self.shared.permits).try_acquire_owned().map_err(|_| status_of(&RequestError::Busy))?;
        let (cluster, index) = self.catch_up().await?;
        let (View { groups, disk, .. }, parts) = self.view_from(index).await?;
        // The request may have been admitted before this member had the user table.
        self.check_permissions()?;
        // Only `send` can succeed. The other two run until they find a reason to cancel the backup.
        tokio::select! {
            result = self.send(responder, groups, &parts, cluster, permit) => result,
            result = self.supervise(&*disk) => result,
            result = parts.keep_alive() => result,
        }
    }

    /// Encodes the file on another thread, feeds that thread the data groups, and passes its chunks to the client.
    async fn send(
        &self,
        responder: &Responder<SnapshotResponse>,
        groups: Vec<Box<dyn StateView>>,
        parts: &Parts,
        cluster: ClusterId,
        permit: OwnedSemaphorePermit,
    ) -> Result<(), Status> {
        let format = self.format;
        let began = Instant::now();
        let taken_ms = self.logins.member_client().clock.now().wall_time_ms();
        let origin = Origin { cluster, stores: self.shared.stores.clone(), taken_ms };
        let lengths = parts.measure().await?;
        let (sender, chunks) = mpsc::channel(2);
        let (fetched, pieces) = mpsc::channel(2);
        let data = DataGroups { lengths: lengths.clone(), pieces };

        tracing::info!(?format, "backup started");
        // The thread ends at its next chunk after `chunks` is dropped.
        let encoding = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let views = Vec::from_iter(groups.iter().map(|rows| &**rows));
            let result = encode(format, &views, data, origin, sender);
            if let Err(error) = &result {
                tracing::info!(%error, "backup stopped");
            }
            result
        });
        tokio::try_join!(parts.fetch(&lengths, fetched), forward(chunks, responder))?;
        let bytes = encoding.await.map_err(failed)?.map_err(failed)?;
        tracing::info!(bytes, took = ?began.elapsed(), "backup sent");
        Ok(())
    }

    /// Returns the cluster, and a log index at or after every acknowledged write.
    async fn catch_up(&self) -> Result<(ClusterId, u64), Status> {
        let member_client = self.logins.member_client();
        // Only the wait matters: once the health check has passed, this member has applied every acknowledged write.
        let wait = WaitPolicy { timeout: self.allow_stale.then_some(QUORUM_TIMEOUT), ..WaitPolicy::default() };
        match member_client.call(Call::Health).wait_policy(wait).await {
            Ok(_) => {}
            Err(_) if self.allow_stale => tracing::warn!("cannot reach a quorum; this backup may miss recent writes"),
            Err(error) => return Err(status_of(&error.rejection)),
        }

        let (header, status) =
            member_client.call(calls::status()).await.map_err(|error| status_of(&error.rejection))?;
        if status.applied == 0 {
            return Err(failed("this member has no data yet"));
        }
        let is_corrupt = status.alarms.iter().any(|(_, kind)| *kind == AlarmKind::Corrupt);
        if is_corrupt && !self.allow_stale {
            return Err(status_of(&RequestError::Corrupt));
        }
        Ok((ClusterId(header.cluster_id), status.applied))
    }

    /// Returns views of the groups that the format needs. Group 0's view has reached `index`.
    async fn view_from(&self, index: u64) -> Result<(View, Parts), Status> {
        let member_client = self.logins.member_client();
        let is_etcd = matches!(self.format, Format::Etcd);
        let global = views::global_groups(member_client).await?;
        // One group is consistent by itself, and needs no pause. etcd's snapshot has only group 0, which has the
        // key-value store.
        if is_etcd || global.len() == 1 {
            let view = timeout(FLUSH_TIMEOUT, views::flushed(member_client, &[(FIRST_GROUP, index)].into())).await;
            let view = view.map_err(|_| status_of(&RequestError::TimedOut))??;
            // A cluster with data groups needs the pause. Their number never falls, so 0 after the view proves that
            // there was none when the view was taken.
            if is_etcd || views::data_groups(member_client).await? == 0 {
                return Ok((view, Parts::default()));
            }
        }
        // The pause writes to each group's log, so it cannot work without a quorum.
        if self.allow_stale {
            return Err(failed("with several groups, a backup needs a quorum in each; see `triune recover`"));
        }
        // A user without permission to take a backup must not pause the queue.
        self.check_permissions()?;
        // `consistent` retries while cache slots move between groups, so only this timeout ends it.
        let views = timeout(FLUSH_TIMEOUT, pause::consistent(member_client, &self.shared.relay, &global)).await;
        views.map_err(|_| failed("cache slots keep moving, or a disk is too slow; try again later"))?
    }

    /// Returns only when the backup must end, because the disk fills up or the client has lost its permissions.
    async fn supervise(&self, disk: &dyn Disk) -> Result<(), Status> {
        let free = || free_bytes(disk);
        let free_min = free().unwrap_or(0) / 2;
        while free().is_none_or(|free| free >= free_min) {
            sleep(POLL_INTERVAL).await;
            self.check_permissions()?;
        }
        // A disk can also fill between two polls. The store then drops the view, and `failed` begins with the same words.
        Err(Status::resource_exhausted("etcdserver: cannot back up this member: its disk is filling up"))
    }

    /// Fails unless the client has the role `root`, or authentication is off.
    fn check_permissions(&self) -> Result<(), Status> {
        let accounts = self.logins.accounts();
        // The closure accepts no ordinary permission, which leaves only `root`.
        accounts.authorize(&self.principal, |_| false).map_err(|error| status_of(&error.into()))
    }
}

/// Passes the encoder's chunks to the client. Fails if the client stops reading.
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

/// The snapshots of the data groups, as they arrive.
struct DataGroups {
    /// The size of each snapshot in bytes, known in advance because the file's header states the total.
    lengths: Vec<u64>,
    pieces: mpsc::Receiver<Bytes>,
}

/// Where and when the views were taken.
struct Origin {
    cluster: ClusterId,
    stores: StoreList,
    taken_ms: u64,
}

/// Encodes the file into `sender`, and returns its length. It blocks its thread.
fn encode(
    format: Format,
    groups: &[&dyn StateView],
    mut data: DataGroups,
    origin: Origin,
    sender: mpsc::Sender<SnapshotResponse>,
) -> Result<u64, backup::Error> {
    let send = |remaining_bytes, write: &mut dyn FnMut(&mut dyn Write) -> Result<(), backup::Error>| {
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
            send(meta.file_bytes(), &mut |out| etcd::write(meta, rows, out))
        }
        Format::Triune => {
            let header = native::Header::of(&origin.stores, groups, &data.lengths, origin.cluster, origin.taken_ms)?;
            send(header.file_bytes - TRAILER_BYTES as u64, &mut |out| {
                native::write(&header, &origin.stores, groups.iter().map(|rows| *rows as _), out)?;
                let expected: u64 =
                    data.lengths.iter().map(|bytes| bytes + native::length_field(*bytes).len() as u64).sum();
                let mut found = 0;
                while let Some(piece) = data.pieces.blocking_recv() {
                    out.write_all(&piece)?;
                    found += piece.len() as u64;
                }
                // An incomplete file must not get a valid checksum.
                if found == expected { Ok(()) } else { Err(backup::Error::Incomplete { found, expected }) }
            })
        }
    }
}

/// A writer that turns each write into a response of at most [`CHUNK_BYTES`].
struct Chunks {
    sender: mpsc::Sender<SnapshotResponse>,
    /// What is left of the file. As in etcd, this does not count the trailer.
    remaining_bytes: u64,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.get(..CHUNK_BYTES).unwrap_or(bytes);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes.len() as u64);
        let blob = Bytes::copy_from_slice(bytes);
        let chunk = SnapshotResponse { remaining_bytes: self.remaining_bytes, blob, ..SnapshotResponse::default() };
        self.sender.blocking_send(chunk).map_err(|_| io::Error::other("the call was cancelled"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn free_bytes(disk: &dyn Disk) -> Option<u64> {
    disk.space().ok().flatten().map(|space| space.free)
}

fn failed(reason: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("etcdserver: cannot back up this member: {reason}"))
}

const CHUNK_BYTES: usize = 128 << 10;
/// How long a backup that may be stale waits for a quorum: long enough for an election.
const QUORUM_TIMEOUT: Nanos = Nanos::from_secs(3);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the client, or a member that serves a data group, may be silent.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Half the time between two flushes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
