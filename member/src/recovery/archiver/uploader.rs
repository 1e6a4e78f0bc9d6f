//! Uploads the entries and the base snapshots that the coordinator requests from this member.
//!
//! A job can take minutes, and frames can be lost. So the coordinator polls until the job has ended, and each request
//! waits a moment for the result. A job whose requests stop is cancelled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use triune_storage::{Disk, Table, WalReader};
use triune_transport::GroupId;

use super::settings::ArchiveSettings;
use super::threads::{contain, on_archive, on_thread};
use crate::format::applied_state::applied_descriptor;
use crate::handle::calls;
use crate::handle::{MemberClient, View};
use crate::recovery::archive::{Archive, Base, BaseRequest, EntriesObject, EntryRange, Upload, put_base, put_entries};
use crate::store::list::StoreList;

/// A request between members. Without a job, it requests the coordinator's status.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PeerRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) job: Option<Job>,
}

/// A request to upload a base snapshot, a probe, or else the `entries`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Job {
    /// A random number. It is a part of the objects' keys.
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    /// The time of the cut that the entries belong to.
    #[prost(uint64, tag = "2")]
    pub(super) log_ms: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) entries: Vec<EntryRange>,
    #[prost(message, optional, tag = "4")]
    pub(super) base: Option<BaseRequest>,
    /// The cluster's recipients at the last cut. This member's replica of group 0 may be behind that.
    #[prost(string, tag = "30")]
    pub(super) recipients: String,
    #[prost(bool, tag = "31")]
    pub(super) is_probe: bool,
}

/// The response to one request for a job.
#[derive(Clone, PartialEq, Message)]
pub(super) struct JobState {
    /// The other fields are empty until this is set.
    #[prost(bool, tag = "1")]
    pub(super) has_ended: bool,
    #[prost(string, optional, tag = "2")]
    pub(super) error: Option<String>,
    /// They lack the entries that this member does not have.
    #[prost(message, repeated, tag = "3")]
    pub(super) objects: Vec<EntriesObject>,
    #[prost(message, optional, tag = "4")]
    pub(super) base: Option<Base>,
}

/// The jobs of one member.
pub(super) struct Uploader {
    archive: Archive,
    settings: ArchiveSettings,
    log: WalReader,
    tables: BTreeSet<Table>,
    member_client: Arc<MemberClient>,
    jobs: Mutex<BTreeMap<u64, Running>>,
}

#[derive(Clone)]
struct Running {
    state: watch::Receiver<JobState>,
    demand: Demand,
}

/// When the coordinator last polled a job.
#[derive(Clone)]
struct Demand(Arc<Mutex<Instant>>);

impl Demand {
    fn has_ceased(&self) -> bool {
        self.0.lock().elapsed() > SILENCE_MAX
    }
}

impl Uploader {
    pub(super) fn new(
        archive: Archive,
        settings: ArchiveSettings,
        log: WalReader,
        stores: &StoreList,
        member_client: Arc<MemberClient>,
    ) -> Self {
        Self { archive, settings, log, tables: stores.state_tables(), member_client, jobs: Mutex::default() }
    }

    /// Begins the job unless it is known, and waits up to [`POLL_WAIT`] for its end.
    pub(super) async fn poll(self: Arc<Self>, job: Job) -> JobState {
        let Some(mut running) = self.find_or_begin(job) else {
            return ended(Err("earlier uploads of this member are stalled".into()));
        };
        *running.demand.0.lock() = Instant::now();
        let _still_running = timeout(POLL_WAIT, running.state.wait_for(|state| state.has_ended)).await.is_err();
        running.state.borrow().clone()
    }

    /// Returns `None` if too many jobs run.
    fn find_or_begin(self: &Arc<Self>, job: Job) -> Option<Running> {
        let mut jobs = self.jobs.lock();
        let has_ended = |running: &Running| running.state.borrow().has_ended;
        jobs.retain(|_, running| !(has_ended(running) && running.demand.has_ceased()));
        if let Some(running) = jobs.get(&job.id) {
            return Some(running.clone());
        }
        if jobs.values().filter(|running| !has_ended(running)).count() >= JOBS_MAX {
            return None;
        }

        let (sender, state) = watch::channel(JobState::default());
        let running = Running { state, demand: Demand(Arc::new(Mutex::new(Instant::now()))) };
        jobs.insert(job.id, running.clone());
        let uploader = Arc::clone(self);
        let demand = running.demand.clone();
        tokio::spawn(async move {
            let result = match job.base {
                Some(request) => contain(uploader.put_base(request, job, demand)).await,
                None if job.is_probe => contain(uploader.probe()).await,
                None => contain(uploader.put_entries(job, demand)).await,
            };
            sender.send_replace(ended(result.flatten()));
        });
        Some(running)
    }

    fn archive_for(&self, job: &Job) -> Archive {
        let mut archive = self.archive.clone();
        archive.encrypt = self.settings.codec(&job.recipients);
        archive
    }

    async fn probe(&self) -> Result<JobState, String> {
        on_archive(&self.archive, Archive::probe).await.map_err(|error| error.to_string())?;
        Ok(JobState::default())
    }

    async fn put_entries(&self, job: Job, demand: Demand) -> Result<JobState, String> {
        let archive = self.archive_for(&job);
        let ranges = self.applied_of(job.entries).await?;
        let log = self.log.clone();
        let put = move || {
            put_entries(
                &archive,
                &log,
                &ranges,
                job.log_ms,
                Upload { id: job.id, is_cancelled: &|| demand.has_ceased() },
            )
        };
        let objects = on_thread(put).await.map_err(|error| error.to_string())?;
        Ok(JobState { objects, ..JobState::default() })
    }

    /// Returns the ranges that this member has applied. The log can have other entries beyond that, which were never
    /// committed. A follower learns of a commit later than its leader, so it waits a moment.
    async fn applied_of(&self, mut ranges: Vec<EntryRange>) -> Result<Vec<EntryRange>, String> {
        let began = Instant::now();
        loop {
            let Ok(groups) = self.member_client.execute(calls::groups()).await else {
                return Err("the member is not responding".into());
            };
            let applied = BTreeMap::from_iter(groups.iter().map(|group| (group.group, group.applied)));
            ranges.retain(|range| applied.contains_key(&range.group));
            let is_applied = |range: &EntryRange| applied.get(&range.group).is_some_and(|index| *index >= range.last);
            if ranges.iter().all(is_applied) || began.elapsed() > APPLY_WAIT {
                ranges.retain(is_applied);
                return Ok(ranges);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn put_base(&self, request: BaseRequest, job: Job, demand: Demand) -> Result<JobState, String> {
        let view = self.view_from(GroupId(request.group), request.index_min, &demand).await?;
        let archive = self.archive_for(&job);
        let tables = self.tables.clone();
        let put = move || {
            // While the view exists, the state file cannot reuse its space.
            let free_bytes_min = free_bytes(&*view.disk) / 2;
            let is_cancelled = || demand.has_ceased() || free_bytes(&*view.disk) < free_bytes_min;
            let rows = view.groups.first().expect("one group was asked for");
            put_base(&archive, &**rows, tables, request, Upload { id: job.id, is_cancelled: &is_cancelled })
        };
        let base = on_thread(put).await.map_err(|error| error.to_string())?;
        Ok(JobState { base: Some(base), ..JobState::default() })
    }

    /// Returns a view of a group's rows, once a flush has reached `index`.
    async fn view_from(&self, group: GroupId, index: u64, demand: &Demand) -> Result<View, String> {
        let began = Instant::now();
        while !demand.has_ceased() && began.elapsed() < FLUSH_WAIT {
            let view = self.member_client.view(vec![group]).await.or(Err("the member has no replica of the group"))?;
            let view = view.map_err(|error| error.to_string())?;
            let descriptor = view.groups.first().map(|rows| applied_descriptor(&**rows)).transpose();
            if descriptor
                .map_err(|error| error.to_string())?
                .flatten()
                .is_some_and(|descriptor| descriptor.position.index.0 >= index)
            {
                return Ok(view);
            }
            drop(view);
            sleep(RETRY_INTERVAL).await;
        }
        Err("the member's state file is behind its log".into())
    }
}

fn ended(result: Result<JobState, String>) -> JobState {
    let state = result.unwrap_or_else(|error| JobState { error: Some(error), ..JobState::default() });
    JobState { has_ended: true, ..state }
}

/// A disk of unknown size has no limit.
fn free_bytes(disk: &dyn Disk) -> u64 {
    disk.space().ok().flatten().map_or(u64::MAX, |space| space.free)
}

/// How long one request waits for the end of its job.
pub(super) const POLL_WAIT: Duration = Duration::from_millis(500);
/// After this time without a request or a response, each side considers the other dead.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Two are usual: one base snapshot, and the entries of one cut. More run only while probes or cancelled ones wait
/// for the bucket.
const JOBS_MAX: usize = 4;
const APPLY_WAIT: Duration = Duration::from_millis(500);
const FLUSH_WAIT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
