//! The work of group 0's leader: a cut each second, the base snapshots that are due, and the deletion of old objects.
//!
//! [`Chain`] makes the decisions. Everything here is dropped when the term ends, and the next leader continues from the
//! newest manifest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use triune_transport::{GroupId, NodeId};

use super::io::CoordinatorIo;
use super::settings::ArchiveSettings;
use super::status::SharedStatus;
use super::threads::contain;
use crate::api::RequestError;
use crate::cut::{Cut, CutOutcome};
use crate::handle::Topology;
use crate::ids::is_data_group;
use crate::recovery::archive::{
    Archive, ArchiveError, Chain, ChainSettings, EntriesObject, EntryRange, Manifest, prune, remaining,
};

pub(super) struct Coordinator<Io> {
    io: Io,
    settings: ArchiveSettings,
    status: Arc<SharedStatus>,
    /// Whether the current series of failures has been logged.
    is_failing: AtomicBool,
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
        Self { io, settings, status, is_failing: AtomicBool::new(false) }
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
        let chain = Mutex::new(self.read_chain().await);
        tokio::join!(self.take_cuts(&chain), self.request_bases(&chain), self.prune(&chain), self.follow_standbys());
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
                    CUT_INTERVAL
                }
                Err(Failure::NoCut(rejection)) => {
                    tracing::debug!(%rejection, "cannot take a cut for the archive");
                    self.status.update(|status| status.error = Some(NO_CUT.into()));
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
        let unless_at = chain.lock().unless_at();
        match self.io.cut(unless_at).await.map_err(Failure::NoCut)? {
            CutOutcome::Unchanged(time) => chain.lock().on_unchanged(time),
            CutOutcome::Taken(cut) => self.put_cut(chain, &cut).await?,
        }
        self.publish(&chain.lock());

        // `promote` relies on this order: without a fence now, it had not begun at the time of the cut. Other members
        // may need that even if this one has no limit on the lag, as during a rolling restart.
        if !self.io.on_archive(Archive::is_fenced).await? {
            self.status.update(|status| status.unfenced_at_ms = status.restorable_at_ms);
        }
        Ok(())
    }

    async fn put_cut(&self, chain: &Mutex<Chain>, cut: &Cut) -> Result<(), Failure> {
        let log_ms = chain.lock().log_ms_of(cut);
        let wanted = chain.lock().wanted(cut);
        let objects = self.upload_entries(cut, log_ms, wanted).await.map_err(Failure::Upload)?;
        let manifest = chain.lock().manifest(cut, objects);
        self.put_manifest(&manifest).await;

        let mut chain = chain.lock();
        // The time in which the whole cluster was down is a gap too, but one that the operator knows of.
        let was_down = manifest.key.is_restorable() && self.status.get().is_some_and(|it| it.current_at_ms == 0);
        if chain.last().is_some_and(|last| last.gaps < manifest.gaps) && !was_down {
            tracing::warn!("the archive has a gap, in which no time can be restored; see `triune archive list`");
            self.io.record_failure(GAP);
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
        let upload = |leader: NodeId| {
            let entries = wanted.iter().copied().filter(|range| leader_of(range) == Some(leader)).collect();
            self.io.put_entries(leader, log_ms, entries)
        };
        let leaders = BTreeSet::from_iter(wanted.iter().filter_map(leader_of));
        let results = futures_util::future::join_all(leaders.into_iter().map(upload)).await;
        let failure = results.iter().find_map(|result| result.as_ref().err()).cloned();
        let mut objects = Vec::from_iter(results.into_iter().flatten().flatten());

        // A leader may have failed, or got the entries inside a snapshot. The other replicas still have them.
        let topology = self.io.topology();
        for member in topology.members.iter().map(|record| record.node()).filter(|member| self.io.is_connected(*member))
        {
            let is_there = |range: &EntryRange| {
                let row = topology.placement.rows.get(&GroupId(range.group));
                !is_data_group(GroupId(range.group)) || row.is_some_and(|row| row.names(member))
            };
            let mut entries = remaining(wanted.clone(), &objects);
            entries.retain(|range| leader_of(range) != Some(member) && is_there(range));
            if entries.is_empty() {
                continue;
            }
            // A degraded member must not keep the archive from continuing after a gap.
            match self.io.put_entries(member, log_ms, entries).await {
                Ok(uploaded) => objects.extend(uploaded),
                Err(cause) => tracing::debug!(%member, cause, "a follower failed to upload its entries"),
            }
        }
        // Entries that a leader has failed to upload are not lost, so they must not become a gap.
        match failure {
            Some(cause) if !remaining(wanted, &objects).is_empty() => Err(cause),
            _ => Ok(objects),
        }
    }

    async fn request_bases(&self, chain: &Mutex<Chain>) {
        loop {
            let request = chain.lock().due_base();
            let leader = request.and_then(|request| self.io.topology().leader_of(GroupId(request.group)));
            let (Some(request), Some(leader)) = (request, leader) else {
                self.io.sleep(RETRY_INTERVAL).await;
                continue;
            };
            match self.io.put_base(leader, request).await {
                Ok(base) => {
                    tracing::info!(group = request.group, bytes = base.bytes, "archived a base snapshot");
                    chain.lock().on_base(GroupId(request.group), base);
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
        let keep = self.settings.retention;
        loop {
            let earlier = chain.lock().last().cloned();
            self.io.sleep((keep / 4).min(PRUNE_INTERVAL)).await;
            if let Some(earlier) = earlier
                && self.io.on_archive(move |archive| archive.still_has(&earlier)).await == Ok(false)
            {
                tracing::error!("archived objects are missing from the bucket; taking new base snapshots");
                chain.lock().on_object_lost();
                continue;
            }

            let Some(now) = self.io.time() else { continue };
            // A cut after the chain's last one is a deposed leader's, and must not decide what the chain keeps.
            let last_ms = chain.lock().last().map_or(0, |last| last.key.log_ms);
            let window_start_ms = now.log_ms.saturating_sub(keep.as_millis() as u64).min(last_ms);
            if let Err(error) = self.io.on_archive(move |archive| prune(archive, window_start_ms)).await {
                tracing::warn!(%error, "cannot delete old objects of the archive; retrying later");
                self.io.record_failure(PRUNE_FAILS);
            }
        }
    }

    async fn follow_standbys(&self) {
        loop {
            if let Ok(standbys) = self.io.on_archive(Archive::standbys).await {
                self.status.update(|status| status.standbys = standbys);
            }
            self.io.sleep(STANDBY_INTERVAL).await;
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
const PAUSE_MAX: Duration = Duration::from_secs(5);
const ELECTION_MAX: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const BASE_INTERVAL: Duration = Duration::from_secs(3_600);
const BASE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);
const STANDBY_INTERVAL: Duration = Duration::from_secs(2);

const NO_CUT: &str = "a group has no leader, or its leader timed out";
// The problems that `triune status` shows.
const GAP: &str = "The archive has a gap; see `triune archive list`";
const BASE_FAILS: &str = "A base snapshot cannot be uploaded to the archive";
const PRUNE_FAILS: &str = "Old objects cannot be deleted from the archive";
