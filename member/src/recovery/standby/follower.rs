//! The loop of a standby's member: it applies new cuts, answers roll calls, and takes over at the end.
//!
//! A member applies a cut only if it found no open attempt *after* it listed the cut. During an attempt, it goes only as
//! far as the target. So it does not pass the end, which would cost a new import.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use triune_storage::ListedMember;
use triune_transport::ClusterId;

use super::error::StandbyError;
use super::position::{Founding, Position};
use super::replica::Replica;
use super::reporter::Reporter;
use super::setup::{Check, Standby};
use crate::clock::wall_ms;
use crate::format::cut::Fence;
use crate::random::random_id;
use crate::recovery::archive::{
    Archive, ArchiveError, CutKey, End, Restorer, StandbyRecord, Succession, Target, check_base,
};
use crate::state_files::StateFiles;

/// What a standby needs from the program that it runs in.
pub trait StandbyHooks {
    /// Polled several times a second. The standby stops when it returns true.
    fn is_stopped(&self) -> bool;

    /// Goes through the member's start as far as possible, without the standby's data. `files` has that, once it is
    /// imported. It is called at the start, every ten minutes, and for each roll call.
    ///
    /// # Errors
    /// The reason why the member could not serve, for the operator.
    fn rehearse(&self, files: Option<&StateFiles>) -> Result<(), String>;
}

/// How [`Standby::run`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyEnd {
    /// The directory belongs to the new cluster, and the member can start.
    Promoted,
    /// [`StandbyHooks::is_stopped`] returned true before a promotion.
    Stopped,
}

struct Follower<'a> {
    standby: &'a Standby,
    hooks: &'a dyn StandbyHooks,
    archive: Archive,
    /// `None` until an import has succeeded.
    replica: Option<Replica>,
    /// The cuts that may be applied next. The last one is restorable.
    pending: Vec<CutKey>,
    /// The log time of the missing or corrupt object that has stopped the last replay or import.
    bad_object_ms: Option<u64>,
    fence: Option<Fence>,
    /// The cut of the end or of the open attempt, which the rows must not pass.
    limit: Option<CutKey>,
    /// The last roll call that was answered.
    roll_call: u64,
    /// See [`StandbyRecord::process`].
    process: u64,
    reporter: Reporter,
    schedule: Schedule,
}

/// When each kind of work is due. A listing costs twelve times as much as a read, so it has its own pace.
struct Schedule {
    listing: Instant,
    import: Instant,
    review: Instant,
    succession: Instant,
    rehearsal: Instant,
    /// Until then a fence is likely, so the bucket is read more often.
    alert_until: Instant,
    /// From then on the primary counts as idle.
    busy_until: Instant,
    /// Until then another process counts as running under this name.
    duplicate_until: Instant,
}

impl Standby {
    /// Follows the archive until a promotion. It blocks its thread, and waits for a bucket that is down.
    ///
    /// # Errors
    /// If the operator must act: the settings do not fit the archive, the disk fails, or this binary is too old.
    pub fn run(&self, hooks: &dyn StandbyHooks) -> Result<StandbyEnd, StandbyError> {
        let saved = Position::read(&*self.disk)?;
        if let Some(position) = &saved
            && let Some(founding) = &position.founding
        {
            return self.take_over(position.clone(), founding.clone());
        }
        let known = self.settings.cluster.or(saved.as_ref().map(|position| ClusterId(position.cluster)));
        let Some(cluster) = self.await_cluster(known, hooks)? else { return Ok(StandbyEnd::Stopped) };
        tracing::info!(%cluster, standby = %format_args!("{:016x}", self.id()), "running as a standby");

        let mut follower = Follower::new(self, hooks, cluster)?;
        if let Some(position) = saved.filter(|saved| saved.cluster == cluster.0 && saved.names == self.names()) {
            follower.resume(position)?;
        }
        let followed = follower.follow();
        let Ok(Some(end)) = &followed else {
            let record =
                StandbyRecord { error: Some("it has stopped".into()), process: 0, roll_call: 0, ..follower.record() };
            let _bucket_may_be_down = follower.archive.put_standby(&record);
            return followed.map(|_| StandbyEnd::Stopped);
        };
        let position = follower.replica.expect("the rows have reached the end").close()?;
        // After a final cut, no client has seen anything that the new cluster lacks.
        self.take_over(
            position,
            Founding { members: end.members.clone(), is_exact: end.is_lossless, is_promotion: true },
        )
    }

    fn take_over(&self, position: Position, founding: Founding) -> Result<StandbyEnd, StandbyError> {
        tracing::info!(is_lossless = founding.is_exact, "promoted; starting as a member of a new cluster");
        position.take_over(&self.disk, &self.settings.stores, &self.identity, founding)?;
        Ok(StandbyEnd::Promoted)
    }

    /// Waits until there is a cluster to follow. Returns `None` if the standby was stopped.
    fn await_cluster(
        &self,
        mut cluster: Option<ClusterId>,
        hooks: &dyn StandbyHooks,
    ) -> Result<Option<ClusterId>, StandbyError> {
        while cluster.is_none() && !hooks.is_stopped() {
            match self.choose_cluster() {
                Ok(found) => cluster = Some(found),
                Err(error) => {
                    self.set_problem(Check::Bucket, Some(error.into_transient()?));
                    sleep(POLL_INTERVAL);
                }
            }
        }
        self.set_problem(Check::Bucket, None);
        Ok(cluster)
    }

    fn choose_cluster(&self) -> Result<ClusterId, StandbyError> {
        let succession = Succession::read(&self.settings.bucket)?;
        let current = succession.choose(None)?;
        if let Some(end) = current.end()? {
            let waiting = ArchiveError::Unavailable("the promoted cluster has no archive at this URL yet".into());
            return if end.standby == self.id() { Ok(current.cluster()) } else { Err(waiting.into()) };
        }
        let Some(previous) = succession.previous() else { return Ok(current.cluster()) };
        match Archive::new(Arc::clone(&self.settings.bucket), previous).end()? {
            // This member was still importing when the others took over.
            Some(end) if self.is_founder(&end) => Ok(previous),
            // It has lost its disk since, and would become a standby of its own cluster.
            Some(end) if end.standby == self.id() => Err(StandbyError::ClusterPromoted(current.directory())),
            _ => Ok(current.cluster()),
        }
    }

    fn is_founder(&self, end: &End) -> bool {
        end.members.iter().any(|member| member.disk == self.identity.disk)
    }
}

impl<'a> Follower<'a> {
    fn new(standby: &'a Standby, hooks: &'a dyn StandbyHooks, cluster: ClusterId) -> Result<Self, StandbyError> {
        let mut archive = Archive::new(Arc::clone(&standby.settings.bucket), cluster);
        archive.decrypt.clone_from(&standby.settings.decrypt);
        archive.concurrency = Archive::DOWNLOADS_MAX;
        // A standby writes its record into this directory.
        archive.check_format()?;
        let now = Instant::now();
        Ok(Self {
            standby,
            hooks,
            archive,
            replica: None,
            pending: Vec::new(),
            bad_object_ms: None,
            fence: None,
            limit: None,
            roll_call: 0,
            process: random_id().map_err(StandbyError::Random)?,
            reporter: Reporter::default(),
            schedule: Schedule {
                listing: now,
                import: now,
                review: now,
                succession: now,
                rehearsal: now,
                alert_until: now,
                busy_until: now + IDLE_AFTER,
                duplicate_until: now,
            },
        })
    }

    /// Opens the rows of an earlier run.
    fn resume(&mut self, position: Position) -> Result<(), StandbyError> {
        match self.standby.directory().open(position) {
            Err(error) if error.bad_object_ms().is_some() => tracing::warn!(%error, "importing the data again"),
            result => self.replica = Some(result?),
        }
        Ok(())
    }

    /// Returns when the rows are at an end that names this disk, or with `None` if the standby was stopped.
    fn follow(&mut self) -> Result<Option<End>, StandbyError> {
        while !self.hooks.is_stopped() {
            let began = Instant::now();
            let problem = match self.poll() {
                Ok(Some(end)) => return Ok(Some(end)),
                Ok(None) => None,
                Err(error) => Some(error.into_transient()?),
            };
            let has_work = problem.is_none() && !self.pending.is_empty();
            self.standby.set_problem(Check::Bucket, problem);
            self.standby.status.lock().reached = self.reached();
            if let Some(replica) = &mut self.replica {
                replica.tidy()?;
            }

            let is_alert = began < self.schedule.alert_until || self.open_attempt().is_some();
            let interval = if is_alert { ALERT_POLL_INTERVAL } else { POLL_INTERVAL };
            while !has_work && began.elapsed() < interval && !self.hooks.is_stopped() {
                sleep(STOP_POLL_INTERVAL);
            }
        }
        Ok(None)
    }

    fn poll(&mut self) -> Result<Option<End>, StandbyError> {
        let listed = if self.open_attempt().is_none() { self.list_if_due()? } else { Vec::new() };
        self.fence = self.archive.fence(self.fence)?;
        let end = match self.open_attempt() {
            Some(attempt) => self.follow_attempt(attempt)?,
            None => {
                self.limit = None;
                self.pending.extend(listed);
                None
            }
        };
        self.advance()?;
        if end.as_ref().is_some_and(|end| Some(end.cut) == self.reached()) {
            return Ok(end);
        }

        self.check_readiness()?;
        let record = self.record();
        self.reporter.report(&self.archive, record)?;
        Ok(None)
    }

    /// Queues the cuts up to the end, or else up to the attempt's target. Returns the end.
    fn follow_attempt(&mut self, attempt: u64) -> Result<Option<End>, StandbyError> {
        let end = self.archive.end()?;
        let limit = match &end {
            Some(end) if end.standby != self.standby.id() => return Err(StandbyError::OtherStandbyPromoted),
            Some(end) if !self.standby.is_founder(end) => return Err(StandbyError::MemberPromoted),
            Some(end) => Some(end.cut),
            None => self.archive.target(attempt)?.map(|target| target.cut),
        };
        if limit != self.limit {
            self.limit = limit;
            self.pending.clear();
            self.bad_object_ms = None;
            self.schedule.listing = Instant::now();
            self.schedule.import = Instant::now();
        }
        if end.is_some() && self.reached() > limit {
            tracing::warn!("this member has passed the cut at which the others took over; importing that cut");
            self.replica = None;
        }
        if self.reached() < limit {
            let listed = self.list_if_due()?;
            self.pending.extend(listed);
        }
        Ok(end)
    }

    /// Returns the new cuts up to the limit. Without rows, it returns only the cut to import.
    fn list_if_due(&mut self) -> Result<Vec<CutKey>, ArchiveError> {
        let now = Instant::now();
        if now < self.schedule.listing || !self.pending.is_empty() {
            return Ok(Vec::new());
        }
        let is_wanted = |cut: CutKey| cut.is_restorable() && self.limit.is_none_or(|limit| cut <= limit);
        let is_in_step = self.standby.status.lock().listed_at.is_some_and(|at| at.elapsed() < IN_STEP_MAX);
        let mut cuts = match self.reached() {
            Some(reached) if is_in_step => self.archive.recent_cuts_after(reached.log_ms)?,
            Some(reached) => self.archive.cuts_after(reached.log_ms)?,
            None => Vec::from_iter(self.cut_to_import(&is_wanted)?),
        };
        let len = cuts.iter().rposition(|cut| is_wanted(*cut)).map_or(0, |last| last + 1);
        cuts.truncate(len);

        if !cuts.is_empty() {
            self.schedule.busy_until = now + IDLE_AFTER;
        }
        let interval = if now < self.schedule.busy_until { POLL_INTERVAL } else { IDLE_LIST_INTERVAL };
        // The poll in which it is due may begin slightly early.
        self.schedule.listing = now + (interval - STOP_POLL_INTERVAL);
        let mut status = self.standby.status.lock();
        status.newest = cuts.last().copied().or(self.reached());
        status.listed_at = Some(now);
        Ok(cuts)
    }

    /// Prefers a cut that does not need the bad object. In a replica of a bucket, the newest may never be whole.
    fn cut_to_import(&self, is_wanted: &dyn Fn(CutKey) -> bool) -> Result<Option<CutKey>, ArchiveError> {
        if let Some(bad_ms) = self.bad_object_ms
            && let Some(earlier) = self.archive.newest_cut(|cut| is_wanted(cut) && cut.log_ms < bad_ms)?
        {
            return Ok(Some(earlier));
        }
        self.archive.newest_cut(is_wanted)
    }

    /// Works on the pending cuts. A transient error only becomes a problem, so that the member still reports it.
    fn advance(&mut self) -> Result<(), StandbyError> {
        let Some(&newest) = self.pending.last() else { return Ok(()) };
        let result = match self.replica.take() {
            Some(replica) => self.replay(replica, newest),
            None if Instant::now() < self.schedule.import => {
                self.pending.clear();
                return Ok(());
            }
            None => self.import(newest),
        };
        let error = result.err();
        if error.is_some() {
            self.pending.clear();
        }
        self.bad_object_ms = error.as_ref().and_then(StandbyError::bad_object_ms);
        self.standby.set_problem(Check::Replay, error.map(StandbyError::into_transient).transpose()?);
        Ok(())
    }

    /// Applies a batch of the pending cuts. If they do not lead to `newest` but its base snapshots do, it imports those.
    fn replay(&mut self, mut replica: Replica, newest: CutKey) -> Result<(), StandbyError> {
        let last = self.pending.iter().copied().skip(BATCH_CUTS).find(|cut| cut.is_restorable()).unwrap_or(newest);
        let batch = Vec::from_iter(self.pending.extract_if(.., |cut| *cut <= last));
        let fetched = replica.fetch(&self.archive, &batch);
        // An error leaves the rows between two cuts, so they are not put back.
        replica.apply()?;
        let replica = self.replica.insert(replica);
        if replica.reached() == last {
            return Ok(());
        }

        let target = self.archive.manifest(newest)?;
        let error = fetched.err().unwrap_or_else(|| ArchiveError::Unavailable("the archive has a gap".into()));
        let needs_import = !replica.can_reach(&target) || Restorer::can_avoid(&error, &target);
        if !needs_import || Instant::now() < self.schedule.import {
            return Err(error.into());
        }
        tracing::warn!(%error, "restarting from the newest base snapshots");
        self.import(newest)
    }

    fn import(&mut self, cut: CutKey) -> Result<(), StandbyError> {
        self.pending.clear();
        let began = Instant::now();
        let result = self.replace_rows(cut);
        // The next import downloads the base snapshots again, and may end at the same object.
        if result.as_ref().is_err_and(|error| error.bad_object_ms().is_some()) {
            self.schedule.import = Instant::now() + (began.elapsed() * IMPORT_PAUSE_FACTOR).min(IMPORT_PAUSE_MAX);
        }
        result
    }

    fn replace_rows(&mut self, cut: CutKey) -> Result<(), StandbyError> {
        let standby = self.standby;
        let mut archive = self.archive.clone();
        archive.retries = DOWNLOAD_RETRIES;
        let manifest = archive.manifest(cut)?;
        // Old rows are better than none, so they stay until their replacement is known to be readable.
        if self.replica.is_some() {
            for base in manifest.groups.iter().flat_map(|group| &group.base) {
                check_base(&archive, base, standby.settings.stores.state_tables())?;
            }
        }

        self.replica = None;
        standby.status.lock().reached = None;
        let record = self.record();
        let _reported_after_the_import = self.reporter.report(&self.archive, record);
        let name = standby.settings.name.clone();
        let position =
            Position { cluster: archive.cluster().0, manifest, name, names: standby.names(), founding: None };
        standby.directory().import(archive, &position, &|| self.hooks.is_stopped())?;
        self.replica = Some(standby.directory().open(position)?);
        Ok(())
    }

    /// Makes the checks that are due. A roll call makes all of them due.
    fn check_readiness(&mut self) -> Result<(), ArchiveError> {
        let standby = self.standby;
        let roll_call = self.archive.roll_call()?;
        let is_called = roll_call != self.roll_call;
        let now = Instant::now();
        if is_called || now >= self.schedule.review {
            if self.reporter.find_duplicate(&self.archive)? {
                self.schedule.duplicate_until = now + DUPLICATE_MEMORY;
            }
            standby.set_problem(Check::Duplicate, (now < self.schedule.duplicate_until).then(|| DUPLICATE.into()));
            standby.set_problem(Check::Permission, self.archive.primary()?.refusal().map(str::to_owned));
            self.schedule.review = now + REVIEW_INTERVAL;
        }
        if is_called || now >= self.schedule.succession {
            let replacement = Succession::read(&standby.settings.bucket)?.replacement_of(self.archive.cluster());
            let advice = replacement.map(|cluster| {
                format!("cluster-{cluster} has replaced the primary; empty the data directory and start again")
            });
            standby.set_problem(Check::Succession, advice.filter(|_| self.open_attempt().is_none()));
            self.schedule.succession = now + SUCCESSION_INTERVAL;
        }
        if is_called || now >= self.schedule.rehearsal {
            let failure = self.hooks.rehearse(self.replica.as_ref().map(Replica::files)).err();
            let pause = if failure.is_some() { REHEARSAL_RETRY } else { REHEARSAL_INTERVAL };
            self.schedule.rehearsal = Instant::now() + pause;
            standby.set_problem(Check::Rehearsal, failure.map(|cause| format!("it could not serve: {cause}")));
        }
        if is_called {
            self.roll_call = roll_call;
            self.schedule.alert_until = Instant::now() + ALERT_TIME;
        }
        Ok(())
    }

    /// The record leaves out a failure of the bucket, which is over by the time that anybody can read it.
    fn record(&self) -> StandbyRecord {
        let standby = self.standby;
        let mut status = standby.status.lock().clone();
        status.problems.remove(&Check::Bucket);
        status.peers.insert(standby.settings.name.clone(), Ok(standby.identity.disk));
        let listed = |name: String| {
            let disk = status.peers.get(&name).and_then(|result| result.as_ref().ok().copied());
            ListedMember { name, disk: disk.unwrap_or(0) }
        };
        let cut = self.reached();
        let target = self.open_attempt().zip(self.limit).map(|(attempt, cut)| Target { attempt, cut });
        StandbyRecord {
            standby: standby.id(),
            member: standby.settings.name.clone(),
            cut,
            error: status.problem().map(str::to_owned),
            put_at_ms: wall_ms(),
            process: self.process,
            members: standby.names().into_iter().map(listed).collect(),
            roll_call: self.roll_call,
            sources: standby.settings.sources.clone(),
            has_archive: standby.settings.has_archive,
            settled: target.filter(|_| cut >= self.limit || self.bad_object_ms.is_some()),
            backlog_ms: self
                .pending
                .last()
                .zip(cut)
                .map_or(0, |(newest, cut)| newest.log_ms.saturating_sub(cut.log_ms)),
        }
    }

    fn reached(&self) -> Option<CutKey> {
        self.replica.as_ref().map(Replica::reached)
    }

    fn open_attempt(&self) -> Option<u64> {
        self.fence.filter(|fence| fence.is_raised()).map(|fence| fence.attempt)
    }
}

const DUPLICATE: &str =
    "another process has the same --name and --initial-cluster; stop one, or give each standby its own list";
/// Bounds the spool, and the time until a roll call is answered.
const BATCH_CUTS: usize = 32;
/// One failed read would otherwise discard the whole import of the base snapshots. A stop signal waits for these
/// attempts.
const DOWNLOAD_RETRIES: u32 = 10;
/// After a bad object, the next import waits this many times as long as the last has taken.
const IMPORT_PAUSE_FACTOR: u32 = 10;
const IMPORT_PAUSE_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ALERT_POLL_INTERVAL: Duration = Duration::from_millis(200);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
const ALERT_TIME: Duration = Duration::from_secs(5);
const IDLE_AFTER: Duration = Duration::from_secs(10);
const IDLE_LIST_INTERVAL: Duration = Duration::from_secs(2);
/// The cuts of this time fit into one page of a listing.
const IN_STEP_MAX: Duration = Duration::from_secs(600);
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// Duplicate processes replace each other's record at each review. One that has not done so for this long is gone.
const DUPLICATE_MEMORY: Duration = Duration::from_secs(20);
/// A certificate can expire, and the primary can begin to need a setting, long after the standby has started.
const REHEARSAL_INTERVAL: Duration = Duration::from_secs(600);
const REHEARSAL_RETRY: Duration = Duration::from_secs(10);
const SUCCESSION_INTERVAL: Duration = Duration::from_secs(60);
