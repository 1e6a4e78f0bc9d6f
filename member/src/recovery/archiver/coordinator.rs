//! The work of group 0's leader: a cut each second, the base snapshots that are due, and the deletion of old objects.
//!
//! [`Chain`] makes the decisions. Everything here is dropped when the term ends, and the next leader continues from the
//! newest manifest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use triune_transport::{GroupId, NodeId};

use super::io::CoordinatorIo;
use super::reachability::{Reachability, has_replica};
use super::settings::ArchiveSettings;
use super::status::SharedStatus;
use super::threads::contain;
use crate::api::RequestError;
use crate::format::cut::{Cut, CutOutcome, Fence};
use crate::format::time::Time;
use crate::handle::Topology;
use crate::recovery::archive::{
    Archive, ArchiveError, Chain, ChainSettings, ClusterRole, CutKey, EntriesObject, EntryRange, Manifest,
    PrimaryRecord, WallTime, prune, prune_former, remaining,
};

pub(super) struct Coordinator<Io> {
    io: Io,
    settings: ArchiveSettings,
    status: Arc<SharedStatus>,
    /// Whether the current series of failures has been logged.
    is_failing: AtomicBool,
    /// The recipients at the last cut of this term. Nothing is uploaded before the first.
    recipients: Mutex<Option<String>>,
    reachability: Reachability,
}

/// Why a round has archived nothing.
enum Failure {
    /// A group is between two leaders, or one has responded too late. The next attempt may succeed immediately.
    NoCut(RequestError),
    /// The bucket or a member has failed, for this reason.
    Upload(String),
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Self {
        Self::Upload(error.to_string())
    }
}

impl<Io: CoordinatorIo> Coordinator<Io> {
    pub(super) fn new(io: Io, settings: ArchiveSettings, status: Arc<SharedStatus>) -> Self {
        Self {
            io,
            settings,
            status,
            is_failing: AtomicBool::new(false),
            recipients: Mutex::default(),
            reachability: Reachability::default(),
        }
    }

    /// Coordinates whenever this member leads group 0.
    pub(super) async fn run(&self, mut topology: watch::Receiver<Topology>) {
        let term = |topology: &Topology| (topology.leader == Some(topology.node)).then_some(topology.epoch);
        while let Ok(own) = topology.wait_for(|topology| term(topology).is_some()).await.map(|it| term(&it)) {
            let has_ended = async { topology.wait_for(|topology| term(topology) != own).await.is_ok() };
            tokio::select! {
                () = self.lead() => {}
                _ = has_ended => {}
            }
        }
    }

    async fn lead(&self) {
        self.is_failing.store(false, Ordering::Relaxed);
        while let Err(cause) = contain(self.coordinate()).await {
            self.report_failure(cause);
            self.io.sleep(PAUSE_MAX).await;
        }
    }

    /// Does the work of one term, until it is dropped. It awaits only [`CoordinatorIo`], so a simulator can poll it.
    pub(super) async fn coordinate(&self) {
        *self.recipients.lock() = None;
        self.reachability.reset(self.io.now());
        tokio::join!(self.extend_chain(), self.follow_role(), self.reachability.watch(&self.io));
    }

    async fn extend_chain(&self) {
        let chain = Mutex::new(self.read_chain().await);
        tokio::join!(
            self.take_cuts(&chain),
            self.request_bases(&chain),
            self.prune(&chain),
            self.follow_standbys(),
            self.answer_roll_calls()
        );
    }

    async fn read_chain(&self) -> Chain {
        let (last, has_skipped) = loop {
            match self.io.on_archive(newest_manifest).await {
                Ok(found) => break found,
                Err(error) => self.report_failure(error.to_string()),
            }
            self.io.sleep(CUT_INTERVAL).await;
        };
        let settings = ChainSettings {
            base_interval_ms: (self.settings.retention / 4).min(BASE_INTERVAL).as_millis() as u64,
            lag_ms_max: self.settings.lag_max.as_millis() as u64,
        };
        let mut chain = Chain::new(settings, last, self.status.get().map_or(0, |status| status.current_at_ms));
        if has_skipped {
            chain.on_object_lost();
        }
        chain
    }

    async fn take_cuts(&self, chain: &Mutex<Chain>) {
        let mut failures = 0;
        let mut succeeded_at = self.io.now();
        loop {
            let began = self.io.now();
            let pause = match self.round(chain).await {
                Ok(()) => {
                    failures = 0;
                    succeeded_at = began;
                    self.reachability.on_round(self.io.now() + CUT_INTERVAL);
                    CUT_INTERVAL
                }
                Err(Failure::NoCut(rejection)) => {
                    tracing::debug!(%rejection, "cannot take a cut for the archive");
                    self.status.update(|status| status.error = Some(NO_CUT.into()));
                    self.reachability.on_round(self.io.now() + CUT_INTERVAL);
                    // Each attempt can delay the writes of the healthy groups, so only an election justifies a fast
                    // retry.
                    if self.io.now() < succeeded_at + ELECTION_MAX { RETRY_INTERVAL } else { CUT_INTERVAL }
                }
                Err(Failure::Upload(cause)) => {
                    self.report_failure(cause);
                    // Each attempt may upload all the entries that wait.
                    failures += 1;
                    CUT_INTERVAL.saturating_mul(failures).min(PAUSE_MAX)
                }
            };
            self.io.sleep((began + pause).saturating_sub(self.io.now())).await;
        }
    }

    /// Archives all that the logs have now.
    async fn round(&self, chain: &Mutex<Chain>) -> Result<(), Failure> {
        // Even an idle cluster needs one cut in each term, to learn the recipients.
        let unless_at = if self.has_had_cut() { chain.lock().unless_at() } else { BTreeMap::new() };
        match self.io.cut(unless_at).await.map_err(Failure::NoCut)? {
            CutOutcome::Unchanged(time) => chain.lock().on_unchanged(time),
            CutOutcome::Taken(cut) => self.put_cut(chain, &cut).await?,
        }
        self.publish(&chain.lock());

        // `promote` relies on this order: without a fence now, it had not begun at the time of the cut. Other members
        // may need that even if this one has no limit on the lag, as during a rolling restart.
        let known = self.status.fence();
        let found = self.io.on_archive(move |archive| archive.fence(known)).await?;
        self.status.on_fence(found, &self.settings);
        if !self.status.fence().is_some_and(Fence::is_raised) {
            self.status.update(|status| status.unfenced_at_ms = status.restorable_at_ms);
        }
        Ok(())
    }

    fn has_had_cut(&self) -> bool {
        self.recipients.lock().is_some()
    }

    async fn put_cut(&self, chain: &Mutex<Chain>, cut: &Cut) -> Result<(), Failure> {
        if !self.has_had_cut() {
            self.review_role(cut.time).await?;
        }
        *self.recipients.lock() = Some(cut.recipients.clone());
        self.status.update(|status| status.recipients = Some(cut.recipients.clone()));

        let log_ms = chain.lock().log_ms_of(cut);
        let wanted = chain.lock().wanted(cut);
        let objects = self.upload_entries(cut, log_ms, wanted).await.map_err(Failure::Upload)?;
        let mut manifest = chain.lock().manifest(cut, objects);
        manifest.retention_ms = self.settings.retention.as_millis() as u64;
        self.put_manifest(&manifest).await;

        let mut chain = chain.lock();
        // The time in which the whole cluster was down is a gap too, but one that the operator knows of.
        let was_down = manifest.key.is_restorable() && self.status.get().is_some_and(|it| it.current_at_ms == 0);
        if chain.last().is_some_and(|last| last.gaps < manifest.gaps) && !was_down {
            tracing::warn!("the archive has a gap, in which no time can be restored; see `triune archive list`");
            self.io.record_failure(ARCHIVE_GAP);
        }
        chain.on_put(manifest);
        Ok(())
    }

    /// Retries the upload until it succeeds. A new cut would upload all the entries of this one again.
    async fn put_manifest(&self, manifest: &Manifest) {
        loop {
            match self.io.put_manifest(manifest.clone()).await {
                Ok(()) => return,
                Err(error) => self.report_failure(error.to_string()),
            }
            self.io.sleep(CUT_INTERVAL).await;
        }
    }

    /// Lets the leaders upload the `wanted` entries. The result lacks those that no member has any more.
    async fn upload_entries(
        &self,
        cut: &Cut,
        log_ms: u64,
        wanted: Vec<EntryRange>,
    ) -> Result<Vec<EntriesObject>, String> {
        let leader_of = |range: &EntryRange| cut.points.get(&GroupId(range.group)).map(|point| NodeId(point.leader));
        let mut by_leader = BTreeMap::<NodeId, Vec<EntryRange>>::new();
        for range in &wanted {
            by_leader.entry(leader_of(range).expect("the cut has each wanted group")).or_default().push(*range);
        }
        let mut uploads = Vec::new();
        let mut deferred = Vec::new();
        for (leader, entries) in by_leader {
            if self.reachability.is_failing(leader) {
                deferred.push((leader, entries));
            } else {
                uploads.push(self.put_entries(leader, cut, log_ms, entries));
            }
        }
        let results = futures_util::future::join_all(uploads).await;
        let failure = results.iter().find_map(|result| result.as_ref().err()).cloned();
        let mut objects = Vec::from_iter(results.into_iter().flatten().flatten());

        // A leader may have failed, or got the entries inside a snapshot. The other replicas still have them.
        let topology = self.io.topology();
        for member in self.reachability.uploaders(&self.io) {
            let mut entries = remaining(wanted.clone(), &objects);
            entries.retain(|range| {
                leader_of(range) != Some(member) && has_replica(&topology, member, GroupId(range.group))
            });
            // A degraded member must not keep the archive from continuing after a gap.
            match self.put_entries(member, cut, log_ms, entries).await {
                Ok(uploaded) => objects.extend(uploaded),
                Err(cause) => tracing::debug!(%member, cause, "a follower failed to upload its entries"),
            }
        }

        // Entries that a leader has failed to upload are not lost, so they must not become a gap.
        for (leader, entries) in deferred {
            let uploaded = self.put_entries(leader, cut, log_ms, remaining(entries, &objects)).await?;
            objects.extend(uploaded);
        }
        match failure {
            Some(cause) if !remaining(wanted, &objects).is_empty() => Err(cause),
            _ => Ok(objects),
        }
    }

    async fn put_entries(
        &self,
        member: NodeId,
        cut: &Cut,
        log_ms: u64,
        entries: Vec<EntryRange>,
    ) -> Result<Vec<EntriesObject>, String> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let result = self.io.put_entries(member, log_ms, entries, cut.recipients.clone()).await;
        self.reachability.on_upload(member, &result);
        result
    }

    async fn request_bases(&self, chain: &Mutex<Chain>) {
        loop {
            let request = chain.lock().due_base();
            let member = request.and_then(|request| self.reachability.base_uploader(&self.io, GroupId(request.group)));
            let recipients = self.recipients.lock().clone();
            let (Some(request), Some(member), Some(recipients)) = (request, member, recipients) else {
                self.io.sleep(RETRY_INTERVAL).await;
                continue;
            };
            let result = self.io.put_base(member, request, recipients.clone()).await;
            self.reachability.on_upload(member, &result);
            match result {
                Ok(base) => {
                    tracing::info!(group = request.group, bytes = base.bytes, "archived a base snapshot");
                    chain.lock().on_base(GroupId(request.group), base.with_recipients(&recipients));
                }
                Err(cause) => {
                    tracing::warn!(group = request.group, cause, "cannot archive a base snapshot; retrying");
                    self.io.record_failure(BASE_FAILS);
                    self.io.sleep(BASE_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Checks that the bucket keeps what it gets, and deletes the objects that have expired.
    async fn prune(&self, chain: &Mutex<Chain>) {
        loop {
            self.io.sleep((self.settings.retention / 4).min(PRUNE_INTERVAL)).await;
            let last = chain.lock().last().cloned();
            let Some(last) = last else { continue };
            let last_cut = last.key;
            let pruned = match self.io.on_archive(move |archive| archive.still_has(&last)).await {
                Ok(true) => self.delete_expired(last_cut).await,
                Ok(false) => {
                    tracing::error!("archived objects are missing from the bucket; taking new base snapshots");
                    self.io.record_failure(OBJECTS_LOST);
                    chain.lock().on_object_lost();
                    continue;
                }
                Err(error) => Err(error),
            };
            if let Err(error) = pruned {
                tracing::warn!(%error, "cannot delete old objects of the archive; retrying later");
                self.io.record_failure(PRUNE_FAILS);
            }
        }
    }

    async fn delete_expired(&self, last_cut: CutKey) -> Result<(), ArchiveError> {
        let Some(now) = self.io.time() else { return Ok(()) };
        let retention_ms = self.settings.retention.as_millis() as u64;
        // A cut after the chain's last one is a deposed leader's, and must not decide what the chain keeps.
        let window_start_ms = now.log_ms.saturating_sub(retention_ms).min(last_cut.log_ms);
        self.io.on_archive(move |archive| prune(archive, window_start_ms)).await?;
        // Until this cluster can be restored, a former one's archive may be the last copy.
        if !last_cut.is_restorable() {
            return Ok(());
        }
        // Log time never steps, so a wall clock that jumps ahead deletes nothing early.
        let now = WallTime(now.wall_time_ms().min(now.log_ms));
        self.io.on_archive(move |archive| prune_former(archive, now, retention_ms)).await
    }

    async fn follow_role(&self) {
        loop {
            let is_current = self.status.get().and_then(|status| status.role).is_some_and(ClusterRole::is_current);
            self.io.sleep(if is_current { ROLE_INTERVAL } else { NOT_CURRENT_INTERVAL }).await;
            let Some(now) = self.io.time() else { continue };
            if let Err(error) = self.review_role(now).await {
                tracing::debug!(%error, "cannot read which cluster is current");
            }
        }
    }

    /// Finds out whether this is the current cluster at its URL, and publishes that in the status.
    async fn review_role(&self, now: Time) -> Result<(), ArchiveError> {
        let now = WallTime(now.wall_time_ms());
        let role = self.io.on_archive(move |archive| archive.review_role(now)).await?;
        if !role.is_current() && self.status.get().and_then(|status| status.role) != Some(role) {
            tracing::warn!("this is not the current cluster of its archive; see `triune status`");
        }
        self.status.update(|status| status.role = Some(role));
        Ok(())
    }

    async fn follow_standbys(&self) {
        loop {
            if let Ok(standbys) = self.io.on_archive(Archive::standbys).await {
                self.status.update(|status| status.standbys = standbys);
            }
            self.io.sleep(STANDBY_INTERVAL).await;
        }
    }

    /// Keeps the primary's record up to date, for the standbys and `triune promote`.
    async fn answer_roll_calls(&self) {
        loop {
            let status = self.status.get().unwrap_or_default();
            let is_archiving = status.error.is_none() && status.last_cut.is_some_and(|cut| cut.is_restorable());
            let allows_standby = self.settings.allows_standby;
            let sources = self.settings.sources.clone();
            let answer = move |archive: &Archive| -> Result<(), ArchiveError> {
                let record = PrimaryRecord { roll_call: archive.roll_call()?, allows_standby, is_archiving, sources };
                // An earlier upload may have arrived late, or the bucket may have lost the record.
                if archive.primary()? != record {
                    archive.put_primary(&record)?;
                }
                Ok(())
            };
            let _repeated_if_failed = self.io.on_archive(answer).await;
            self.io.sleep(ROLL_CALL_INTERVAL).await;
        }
    }

    /// Publishes the tail of the chain in the status.
    fn publish(&self, chain: &Chain) {
        let Some(last) = chain.last() else { return };
        if self.is_failing.swap(false, Ordering::Relaxed) {
            tracing::info!("archiving resumed");
        }
        self.status.update(|status| {
            status.error = None;
            status.indexes = chain.indexes().into_iter().map(|(group, index)| (group.0, index)).collect();
            status.last_cut = Some(last.key);
            status.current_at_ms = chain.current_at_ms();
            if last.key.is_restorable() {
                status.restorable_at_ms = status.current_at_ms;
            }
            status.last_gap = last.last_gap;
            status.gaps = last.gaps;
            status.lag_ms_max = self.settings.lag_max.as_millis() as u64;
        });
    }

    /// Logs the first of a series of failures.
    fn report_failure(&self, cause: String) {
        if !self.is_failing.swap(true, Ordering::Relaxed) {
            tracing::error!(cause, "cannot write the archive; retrying");
        }
        self.status.update(|status| status.error = Some(cause));
    }
}

/// Reads the newest manifest that is intact, and indicates whether a later one is corrupt.
fn newest_manifest(archive: &Archive) -> Result<(Option<Manifest>, bool), ArchiveError> {
    let mut before_ms = u64::MAX;
    while let Some(cut) = archive.newest_cut(|cut| cut.log_ms < before_ms)? {
        match archive.manifest(cut) {
            Err(error @ ArchiveError::Corrupt { .. }) => tracing::error!(%error, "continuing from an earlier cut"),
            result => return Ok((Some(result?), before_ms != u64::MAX)),
        }
        before_ms = cut.log_ms;
    }
    Ok((None, before_ms != u64::MAX))
}

const CUT_INTERVAL: Duration = Duration::from_secs(1);
const ROLL_CALL_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const ELECTION_MAX: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const BASE_INTERVAL: Duration = Duration::from_secs(3_600);
const BASE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);
const STANDBY_INTERVAL: Duration = Duration::from_secs(10);
/// A listing costs as much as an upload, so an idle cluster lists rarely.
const ROLE_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces `ROLE_INTERVAL` while an operator may be waiting for the cluster to become current.
const NOT_CURRENT_INTERVAL: Duration = Duration::from_secs(2);

const NO_CUT: &str = "a group has no leader, or its leader timed out";
// The problems that `triune status` shows.
/// The [failure](crate::MemberClient::record_failure) that is recorded when a gap begins.
pub const ARCHIVE_GAP: &str = "The archive has a gap; see `triune archive list`";
const OBJECTS_LOST: &str = "Objects are missing from the archive; check the bucket's lifecycle rules";
const BASE_FAILS: &str = "A base snapshot cannot be uploaded to the archive";
const PRUNE_FAILS: &str = "Old objects cannot be deleted from the archive";
