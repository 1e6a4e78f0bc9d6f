//! Runs the [archive](crate::recovery::archive) on a member: the tasks, threads and timers around it.
//!
//! | task | on | work |
//! |---|---|---|
//! | `coordinator` | the leader of group 0 | takes a cut each second, requests uploads, writes manifests, prunes |
//! | `reachability` | the leader of group 0 | works around the members that cannot write to the bucket |
//! | `uploader` | each member | uploads the entries and base snapshots that the coordinator requests |
//! | `follow_reports` | each member | polls the coordinator for the archive's progress, and notifies the member's core |
//! | `watch_fence` | each member | follows the attempts to promote a standby, and stops the member when one succeeds |
//!
//! Each request to the bucket runs on a thread of its own. So a bucket that hangs blocks neither the member's runtime
//! nor its shutdown.

mod continuity;
mod coordinator;
mod io;
mod reachability;
mod settings;
mod shell;
#[cfg(feature = "testing")]
pub(crate) mod simulated;
mod status;
mod threads;
mod uploader;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use triune_storage::bucket::{self, ObjectStore};
use triune_storage::{Disk, DiskError, OpenMode, WalReader};
use triune_transport::{Channel, ClusterId, Nanos, ServiceId};

pub use self::continuity::ARCHIVE_MISSING;
use self::continuity::ContinuedBucket;
pub use self::coordinator::ARCHIVE_GAP;
use self::coordinator::Coordinator;
pub use self::settings::ArchiveSettings;
use self::shell::MemberIo;
pub use self::status::ArchiveStatus;
pub(crate) use self::status::SharedStatus;
pub(crate) use self::threads::on_archive;
use self::threads::on_thread;
use self::uploader::{PeerRequest, Uploader};
use super::StartError;
use crate::api::{Call, Fatal, Request, RequestError};
use crate::format::cut::Fence;
use crate::handle::clock::boot_time;
use crate::handle::{MemberClient, Relay};
use crate::random::random_id;
use crate::recovery::archive::Archive;
use crate::store::list::StoreList;
use crate::system::Op;

/// A member's part in the archive, before the member runs.
pub(crate) struct Archiver {
    pub(crate) settings: ArchiveSettings,
    pub(crate) member_client: Arc<MemberClient>,
    pub(crate) relay: Arc<Relay>,
    pub(crate) status: Arc<SharedStatus>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) stores: StoreList,
}

impl Archiver {
    /// Fails unless the bucket does all that the archive needs. Only a new cluster is rejected for that: any other must
    /// be able to start while the bucket is down.
    pub(crate) async fn probe(&self) -> Result<(), StartError> {
        let store = Arc::clone(&self.settings.store);
        let id = random_id().map_err(|error| StartError::BucketUnusable(error.to_string()))?;
        match timeout(PROBE_TIMEOUT, on_thread(move || probe(&*store, id))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(cause)) => Err(StartError::BucketUnusable(cause)),
            Err(_) => Err(StartError::BucketUnusable(format!("no response within {PROBE_TIMEOUT:?}"))),
        }
    }

    /// Fails if a standby has taken over while this member was down. If the bucket does not respond, the member starts.
    pub(crate) async fn check_not_succeeded(&self, cluster: ClusterId) -> Result<(), StartError> {
        let archive = self.archive(cluster);
        if self.settings.allows_standby
            && let Ok(Ok(Some(_))) = timeout(FENCE_TIMEOUT, on_thread(move || archive.end())).await
        {
            record_fence(&*self.disk, cluster);
            return Err(StartError::Fenced);
        }
        Ok(())
    }

    /// Runs all tasks until it is dropped. It sends to `fatal` when the member must stop.
    pub(crate) async fn run(mut self, cluster: ClusterId, log: WalReader, fatal: watch::Sender<Option<Fatal>>) {
        let bucket = Arc::new(ContinuedBucket::new(&self.settings, cluster, Arc::clone(&self.disk)));
        self.settings.store = bucket.clone();
        let archive = self.archive(cluster);
        let member_client = Arc::clone(&self.member_client);
        let uploader =
            Arc::new(Uploader::new(archive.clone(), self.settings.clone(), log, &self.stores, member_client));
        let io = MemberIo {
            archive: archive.clone(),
            member_client: Arc::clone(&self.member_client),
            relay: Arc::clone(&self.relay),
            uploader: Arc::clone(&uploader),
            started: Instant::now(),
        };
        let coordinator = Coordinator::new(io, self.settings.clone(), Arc::clone(&self.status));
        let respond = |request| respond(Arc::clone(&uploader), Arc::clone(&self.status), request);
        let coordinate = async {
            // This comes first, so that a restored cluster with new keys uploads nothing for the old ones.
            self.store_recipients().await;
            coordinator.run(self.member_client.topology()).await;
        };
        tokio::join!(
            coordinate,
            Arc::clone(&self.relay).serve(respond),
            self.follow_reports(),
            self.mark_location(bucket),
            self.watch_fence(&archive, &fatal),
        );
    }

    fn archive(&self, cluster: ClusterId) -> Archive {
        let mut archive = Archive::new(Arc::clone(&self.settings.store), cluster);
        archive.concurrency = UPLOADS_MAX;
        archive
    }

    /// Writes this member's recipients into the cluster's state, if it is configured with any.
    async fn store_recipients(&self) {
        let Some(keys) = &self.settings.recipients else { return };
        loop {
            match self.member_client.execute(Call::write(Op::SetRecipients(keys.clone()))).await {
                Ok(_) => return,
                Err(error @ RequestError::TooLarge { .. }) => {
                    tracing::error!(%error, "cannot store --archive-recipient in the cluster's state");
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot store the archive's recipients; retrying"),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Records where the archive is, once the cluster has one.
    async fn mark_location(&self, bucket: Arc<ContinuedBucket>) {
        while !bucket.is_marked() {
            sleep(FIRST_REPORT_INTERVAL).await;
            if self.status.get().is_none_or(|status| status.last_cut.is_none()) {
                continue;
            }
            let marking = Arc::clone(&bucket);
            if let Err(error) = on_thread(move || marking.mark()).await {
                tracing::debug!(%error, "cannot record the archive's location; retrying");
            }
            sleep(MARK_RETRY_INTERVAL).await;
        }
    }

    async fn follow_reports(&self) {
        let started = boot_time();
        loop {
            self.fetch_report().await;
            let status = self.status.get().unwrap_or_default();
            let now = boot_time();
            let log_ms = self.member_client.clock.known().map(|time| time.log_ms);
            // Until a report says otherwise, the archive is as old as this process.
            let age = |at_ms: u64| match log_ms.filter(|_| at_ms != 0) {
                Some(log_ms) => Nanos::from_millis(log_ms.saturating_sub(at_ms)),
                None => now.since(started),
            };
            let age_ms = age(status.restorable_at_ms).as_millis();
            self.status.update(|status| {
                status.age_ms = age_ms;
                let recipients = self.settings.recipients.as_ref().zip(status.recipients.as_ref());
                status.has_other_recipients = recipients.is_some_and(|(own, stored)| own != stored);
            });

            let is_known = log_ms.is_some() && status.unfenced_at_ms != 0;
            let time_left = self.lag_max(&status).since(age(status.unfenced_at_ms));
            let writable_until = if is_known { now.after(time_left) } else { Nanos::ZERO };
            let indexes = status.archived_indexes();
            let _repeated_if_lost = self.member_client.request(Request::Archived { indexes, writable_until });
            if let Some(fence) = status.fence {
                let _repeated_if_lost = self.member_client.request(Request::Fence(fence));
            }
            sleep(if is_known { REPORT_INTERVAL } else { FIRST_REPORT_INTERVAL }).await;
        }
    }

    /// Returns this member's limit, or the coordinator's if that is lower. `triune promote` waits only for that one.
    fn lag_max(&self, status: &ArchiveStatus) -> Nanos {
        let own = Nanos::from(self.settings.lag_max);
        if status.lag_ms_max == 0 {
            return own;
        }
        own.min(Nanos::from_millis(status.lag_ms_max))
    }

    /// Fetches the status of the coordinator, unless that is this member.
    async fn fetch_report(&self) {
        let leader = {
            let topology = self.member_client.topology();
            let topology = topology.borrow();
            topology.leader.filter(|leader| *leader != topology.node)
        };
        let Some(leader) = leader else { return };
        let request = PeerRequest { job: None }.encode_to_vec().into();
        if let Ok(response) = timeout(REPORT_INTERVAL, self.relay.call(leader, request)).await
            && let Ok(report) = ArchiveStatus::decode(response)
        {
            self.status.update(|status| {
                let fence = status.fence.max(report.fence);
                // A leader that has just started knows less than this member.
                if report.current_at_ms >= status.current_at_ms {
                    *status = report;
                }
                status.fence = fence;
            });
        }
    }

    /// Reads the fence independently of the coordinator, so that a member without a leader stops too.
    async fn watch_fence(&self, archive: &Archive, fatal: &watch::Sender<Option<Fatal>>) {
        let mut was_raised = false;
        loop {
            let known = self.status.fence();
            if let Ok(found) = on_archive(archive, move |archive| archive.fence(known)).await {
                self.status.on_fence(found, &self.settings);
            }
            let is_raised = self.status.fence().is_some_and(Fence::is_raised);
            match (was_raised, is_raised) {
                (false, true) => tracing::warn!("a standby is being promoted; rejecting clients until that is decided"),
                (true, false) => tracing::warn!("the promotion was aborted; serving clients again"),
                _ => {}
            }
            was_raised = is_raised;
            self.member_client.is_paused.store(is_raised, Ordering::Relaxed);
            if is_raised {
                self.member_client.record_failure(FENCED);
                if matches!(on_archive(archive, Archive::end).await, Ok(Some(_))) {
                    break;
                }
            }
            sleep(if is_raised { REPORT_INTERVAL } else { FENCE_INTERVAL }).await;
        }
        let disk = Arc::clone(&self.disk);
        let cluster = archive.cluster();
        on_thread(move || record_fence(&*disk, cluster)).await;
        Fatal::Fenced.log();
        fatal.send_replace(Some(Fatal::Fenced));
    }
}

/// Fails if this directory's cluster has been succeeded by a standby, even if the member has no archive any more.
pub(crate) fn check_not_fenced(disk: &dyn Disk, cluster: ClusterId) -> Result<(), StartError> {
    match disk.open(&fence_file(cluster), OpenMode::Read) {
        Ok(_) => Err(StartError::Fenced),
        Err(DiskError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn record_fence(disk: &dyn Disk, cluster: ClusterId) {
    if let Err(error) = disk.open(&fence_file(cluster), OpenMode::Create).and_then(|_| disk.sync_dir("")) {
        tracing::warn!(%error, "cannot record the fence; do not start this member without its --archive");
    }
}

/// The name has the cluster's ID, so that it does not apply to the cluster that `triune recover` creates from the
/// directory.
fn fence_file(cluster: ClusterId) -> String {
    format!("fenced-{cluster}")
}

async fn respond(uploader: Arc<Uploader>, status: Arc<SharedStatus>, request: Bytes) -> Bytes {
    match PeerRequest::decode(request).ok().and_then(|request| request.job) {
        Some(job) => uploader.poll(job).await.encode_to_vec().into(),
        None => status.get().unwrap_or_default().encode_to_vec().into(),
    }
}

fn probe(store: &dyn ObjectStore, id: u64) -> Result<(), String> {
    let key = format!("probe-{id:016x}/object");
    bucket::probe(store, &key).map_err(|error| error.to_string())?;
    store.publish(&key, "a probe".into()).map_err(|error| format!("uploading an object: {error}"))?;
    let listed = store.list(key.trim_end_matches("object"), "");
    store.delete(&key).map_err(|error| format!("deleting an object: {error}"))?;
    match listed {
        Ok(keys) if keys == [key] => Ok(()),
        Ok(_) => Err("a listing does not show a new object immediately; use another server".into()),
        Err(error) => Err(format!("listing objects: {error}")),
    }
}

/// The service of [`Archiver::relay`].
pub(crate) const SERVICE: ServiceId = ServiceId { number: 0x109, channel: Channel::Service };
/// Objects that one job uploads concurrently.
const UPLOADS_MAX: usize = 3;
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Replaces `REPORT_INTERVAL` while a client may be waiting.
const FIRST_REPORT_INTERVAL: Duration = Duration::from_millis(50);
const FENCE_INTERVAL: Duration = Duration::from_secs(2);
const FENCE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const MARK_RETRY_INTERVAL: Duration = Duration::from_secs(10);

// The problems that `triune status` shows.
const FENCED: &str =
    "A promotion was attempted; if it still pauses this cluster, repeat `triune promote` or run it with --abort";
