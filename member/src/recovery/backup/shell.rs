//! Backups in a running member: their handle, and their timers, threads and files.

use std::fmt;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use triune_storage::Disk;
use triune_transport::{Channel, GroupId, NodeId, ServiceId};

use super::error::{BackupError, failed};
use super::file::Header;
use super::io::{BackupIo, Io, STALL_TIMEOUT};
use super::part_file::PartFile;
use super::source::OpenSources;
use super::writer::{Backup, Chunk, Freshness};
use crate::api::{Call, Reply, RequestError, WaitPolicy};
use crate::handle::error::{Error, ErrorKind};
use crate::handle::{MemberClient, Relay, Topology, View};
use crate::random::random_id;
use crate::store::list::StoreList;

/// Takes backups of the whole cluster through one member. Get it from [`Host::backups`](crate::host::Host::backups).
/// A clone is cheap.
#[derive(Clone)]
pub struct Backups {
    member_client: Arc<MemberClient>,
    closing: watch::Receiver<bool>,
    /// Set when the member starts, and so has all its stores.
    io: Arc<OnceLock<Io>>,
}

impl Backups {
    /// Saves a backup of all stores, with every write that was acknowledged before the call. The file is not encrypted.
    ///
    /// It gets its name only when it is complete and durable, so a failure or a dropped future leaves an earlier
    /// backup of that name intact.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] without a quorum, [`ErrorKind::Exhausted`] if a disk fills up, and
    /// [`ErrorKind::Stopped`] if the member stops. [`ErrorKind::Invalid`] if the file cannot be written, or exists and
    /// is not a backup.
    pub async fn save(&self, to: impl AsRef<Path>) -> Result<(), Error> {
        let path = to.as_ref().to_owned();
        self.save_boxed(path).await
    }

    /// Begins a backup that goes elsewhere than to a file: waits until the member has applied the writes that
    /// `freshness` asks for. Its users are then current too, so this is the time to check a client's permissions.
    ///
    /// # Errors
    /// If the member does not run, has no data, or cannot provide that freshness.
    pub async fn prepare(&self, freshness: Freshness) -> Result<Backup, BackupError> {
        let io = self.io.get().cloned().ok_or(RequestError::NoLeader)?;
        let seed = random_id().map_err(failed)?;
        Backup::prepare(io, freshness, seed).await
    }

    pub(crate) fn new(member_client: Arc<MemberClient>, closing: watch::Receiver<bool>) -> Self {
        Self { member_client, closing, io: Arc::default() }
    }

    /// Enables backups. Returns the task that serves this member's data groups to the backups of others.
    pub(crate) fn start(&self, stores: StoreList, relay: Arc<Relay>, disk: Arc<dyn Disk>) -> BoxFuture<'static, ()> {
        let member_client = Arc::clone(&self.member_client);
        let io = MemberIo { member_client, relay: Arc::clone(&relay), stores, started: Instant::now() };
        let io: Io = Arc::new(io);
        let sources = OpenSources::new(self.io.get_or_init(|| io), disk);
        let expiring = Arc::clone(&sources).expire();
        let serving = relay.serve(move |request| Arc::clone(&sources).serve(request));
        Box::pin(async move {
            join(expiring, serving).await;
        })
    }

    fn save_boxed(&self, path: PathBuf) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                // A running backup keeps the data directory locked.
                () = self.closed() => Err(Error::stopped()),
                result = self.write_file(&path) => result,
            }
        })
    }

    async fn closed(&self) {
        let mut closing = self.closing.clone();
        let _host_is_gone = closing.wait_for(|is_closing| *is_closing).await.is_err();
    }

    async fn write_file(&self, path: &Path) -> Result<(), Error> {
        let part = on_file(path, |path| PartFile::create(&path, "a backup", &[Header::MAGIC])).await?;
        let backup = self.prepare(Freshness::Linearizable).await?;
        let (sender, chunks) = mpsc::channel(2);
        let (sent, part) = tokio::join!(backup.send(sender), append_all(part, path, chunks));
        // A failed write cancels the backup, so its error is the cause of the other.
        let part = part?;
        sent?;
        on_file(path, move |path| part.rename(&path)).await
    }
}

impl fmt::Debug for Backups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backups").finish_non_exhaustive()
    }
}

async fn append_all(mut part: PartFile, path: &Path, mut chunks: mpsc::Receiver<Chunk>) -> Result<PartFile, Error> {
    while let Some(chunk) = chunks.recv().await {
        part = on_file(path, move |_| part.file.write_all(&chunk.bytes).map(|()| part)).await?;
    }
    Ok(part)
}

/// Runs `work` on a thread that may block, and names the file in its error.
async fn on_file<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let owned = path.to_owned();
    let result = spawn_blocking(move || work(owned)).await.map_err(|error| Error::new(ErrorKind::Stopped, error))?;
    result.map_err(|error| {
        let kind = if error.kind() == io::ErrorKind::StorageFull { ErrorKind::Exhausted } else { ErrorKind::Invalid };
        Error::new(kind, format!("cannot save to {}: {error}", path.display()))
    })
}

struct MemberIo {
    member_client: Arc<MemberClient>,
    relay: Arc<Relay>,
    stores: StoreList,
    /// The origin of [`BackupIo::now`].
    started: Instant,
}

#[async_trait]
impl BackupIo for MemberIo {
    fn stores(&self) -> &StoreList {
        &self.stores
    }

    fn freeze_ms(&self) -> u64 {
        FREEZE_MS
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn wall_time_ms(&self) -> u64 {
        self.member_client.clock.now().wall_time_ms()
    }

    fn topology(&self) -> Topology {
        self.member_client.topology().borrow().clone()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.member_client.transport().is_some_and(|transport| transport.is_connected(peer))
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    async fn call(&self, call: Call, wait: WaitPolicy) -> Result<Reply, RequestError> {
        let result = self.member_client.call(call).wait_policy(wait).await;
        result.map(|(_, reply)| reply).map_err(|error| error.rejection)
    }

    async fn view(&self, groups: Vec<GroupId>) -> Result<View, BackupError> {
        match timeout(STALL_TIMEOUT, self.member_client.view(groups)).await {
            Ok(Ok(view)) => view.map_err(failed),
            Ok(Err(_)) => Err(failed("it has stopped, or a data group has moved away")),
            Err(_) => Err(failed("its disk is too slow")),
        }
    }

    async fn call_peer(&self, peer: NodeId, request: Bytes, limit: Duration) -> Option<Bytes> {
        // The relay retransmits a request that has no response after this interval. A step without a timeout needs that
        // too, or one lost frame would stall the backup while the keep-alives succeed.
        let pause = limit.min(STALL_TIMEOUT) / 8;
        timeout(limit, self.relay.call_with_retry_delay(peer, request, pause)).await.ok()
    }

    fn notify_peer(&self, peer: NodeId, request: Bytes) {
        let relay = Arc::clone(&self.relay);
        tokio::spawn(async move { timeout(STALL_TIMEOUT, relay.call(peer, request)).await.is_ok() });
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        spawn_blocking(work);
    }
}

pub(crate) const SERVICE: ServiceId = ServiceId { number: 0x108, channel: Channel::Bulk };
/// The Kafka port and the coordinator of a transaction retry a rejected call for longer, so clients see no error.
const FREEZE_MS: u64 = 8_000;
