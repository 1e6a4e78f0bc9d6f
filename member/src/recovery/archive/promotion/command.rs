//! The steps of `triune promote`. It keeps no state outside the bucket, so a second run continues where the first ended.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::decision::{Proposer, has_vote};
use super::quorum;
use super::records::{End, StandbyRecord, Target};
use crate::format::cut::Fence;
use crate::recovery::archive::error::{ArchiveError, WallTime};
use crate::recovery::archive::manifest::Manifest;
use crate::recovery::archive::objects::Archive;

/// One run of the command. Its methods block.
#[derive(Clone, Copy)]
pub struct Promotion<'a> {
    /// The primary's archive.
    pub archive: &'a Archive,
    /// The clocks, and the receiver of the progress.
    pub io: &'a dyn PromotionIo,
    /// What may be lost.
    pub mode: PromotionMode,
    /// The standby to promote. It is needed only if there are several.
    pub standby: Option<u64>,
    /// The limit of each step. Failed requests are retried within it.
    pub timeout: Duration,
}

/// What a [`Promotion`] needs besides the bucket.
pub trait PromotionIo {
    /// Returns the monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Returns the Unix time in ms.
    fn wall_ms(&self) -> u64;

    /// Blocks for `duration`.
    fn sleep(&self, duration: Duration);

    /// Returns a number that no other run will draw.
    fn random(&self) -> u64;

    /// Reports that a step begins.
    fn on_step(&self, step: PromotionStep);
}

/// What a promotion requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromotionMode {
    /// The primary runs, and the standby gets all its writes.
    Switchover,
    /// The standby gets all that the archive has.
    Failover,
    /// The standby takes over at its last whole cut, even if it reports a problem or the primary ignores the fence.
    Forced,
}

/// The steps of a promotion, numbered in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromotionStep {
    /// Both sides show that they are ready.
    RollCall = 1,
    /// The primary begins to reject clients.
    Fence,
    /// The standby applies the last cut.
    CatchUp,
    /// The attempt becomes a promotion or an abort.
    Decide,
    /// Both sides learn the decision.
    Publish,
    /// The new cluster starts.
    FirstWrite,
}

/// Why a promotion has not succeeded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PromotionError {
    /// A check has failed. Remove the cause, and retry.
    #[error("nothing was changed: {0}")]
    Rejected(ArchiveError),
    /// Remove the cause, and retry.
    #[error("the promotion was aborted, and the primary serves again when it has read that from the bucket: {0}")]
    Aborted(ArchiveError),
    /// Retry, or [abort](Promotion::abort).
    #[error("the promotion is unfinished, and the primary may reject clients until you run this command again: {0}")]
    Undecided(ArchiveError),
    /// The bucket cannot be read, so an attempt may be open or decided. Retry.
    #[error(
        "{0}. Correct the URL or restore the access, and run this command again. If an earlier promotion was \
         interrupted, the primary may be paused until then"
    )]
    Unknown(ArchiveError),
    /// Repair the standby. A retry only waits for it again.
    #[error("the standby was promoted, but {0}. Check that its members run with --standby, and run this command again")]
    NotServing(ArchiveError),
    /// The standby with this ID has taken over, and that is not what was requested.
    #[error("the standby {0:016x} was promoted already, which cannot be undone")]
    AlreadyPromoted(u64),
}

/// A standby that has answered a roll call.
#[derive(Clone, Copy)]
struct Candidate {
    standby: u64,
    roll_call: u64,
}

/// Each of these fails as [`PromotionError`] describes.
#[expect(clippy::missing_errors_doc, reason = "see above")]
impl Promotion<'_> {
    /// Promotes the standby, and returns when it has committed a write. It continues an open attempt, or aborts it if a
    /// check fails.
    pub fn run(&self) -> Result<End, PromotionError> {
        let end = match self.read(Archive::end)? {
            Some(end) => end,
            None => self.attempt()?,
        };
        if self.standby.is_some_and(|standby| standby != end.standby) {
            return Err(PromotionError::AlreadyPromoted(end.standby));
        }
        self.io.on_step(PromotionStep::FirstWrite);
        let has_written = || require(self.archive.is_serving()?, "it has not reported its first write");
        self.retry(self.timeout, has_written).map_err(PromotionError::NotServing)?;
        Ok(end)
    }

    /// Runs only the roll call, which affects neither cluster. Returns the ID of the standby that would take over.
    pub fn dry_run(&self) -> Result<u64, PromotionError> {
        if let Some(end) = self.read(Archive::end)? {
            return Err(PromotionError::AlreadyPromoted(end.standby));
        }
        let last = self.read(|archive| archive.fence(None))?;
        let candidate = self.call_roll(current_attempt(last)).map_err(PromotionError::Rejected)?;
        Ok(candidate.standby)
    }

    /// Describes the members of the standby that would not serve, and the primary's settings that they lack. Neither
    /// prevents a promotion by itself.
    pub fn warnings(&self) -> Result<Vec<String>, PromotionError> {
        let mut warnings = Vec::new();
        // After a promotion, nobody updates the records.
        if self.read(Archive::end)?.is_some() {
            return Ok(warnings);
        }
        let primary = self.read(Archive::primary)?;
        let mut records = self.read(Archive::standbys)?;
        let standby = self.choose_standby(&records).ok();
        records.retain(|record| Some(record.standby) == standby);
        for (name, cause) in quorum::failing_members(&records) {
            warnings.push(format!("{name} may not serve, so the new cluster would survive fewer failures: {cause}"));
        }
        for record in &records {
            let name = &record.member;
            if !record.has_archive {
                warnings.push(format!("{name} has no --archive, so it will not archive after the promotion"));
            }
            for source in primary.sources.iter().filter(|source| !record.sources.contains(source)) {
                warnings.push(format!("{name} has no --source {source}=URL, so it will not read that database"));
            }
        }
        Ok(warnings)
    }

    /// Aborts the open attempt, if there is one.
    pub fn abort(&self) -> Result<(), PromotionError> {
        let end = match self.read(|archive| archive.fence(None))? {
            Some(open) if open.is_raised() => self.decide(open.attempt, None)?,
            _ => None,
        };
        end.map_or(Ok(()), |end| Err(PromotionError::AlreadyPromoted(end.standby)))
    }

    /// Fails unless the cluster that writes the archive has a leader now.
    pub fn ping(&self) -> Result<(), PromotionError> {
        let number = self.read(|_| self.next_roll_call())?;
        let has_answered = || {
            self.announce_roll_call(number)?;
            require(self.archive.primary()?.roll_call >= number, PRIMARY_SILENT)
        };
        self.retry(self.check_timeout(), has_answered).map_err(PromotionError::Rejected)
    }

    fn attempt(&self) -> Result<End, PromotionError> {
        let last = self.read(|archive| archive.fence(None))?;
        let attempt = current_attempt(last);
        let proposal = match self.call_roll(attempt) {
            Ok(candidate) => {
                self.io.on_step(PromotionStep::Fence);
                self.retry(self.timeout, || self.archive.put_fence(attempt)).map_err(PromotionError::Undecided)?;
                self.await_fence(attempt).and_then(|()| self.catch_up(attempt, candidate))
            }
            Err(reason) if last.is_some_and(Fence::is_raised) => Err(reason),
            // A standby does not answer if a concurrent command has promoted it.
            Err(reason) => return self.archive.end().ok().flatten().ok_or(PromotionError::Rejected(reason)),
        };
        let decision = self.decide(attempt, proposal.clone().ok())?;
        let reason = proposal.err().unwrap_or_else(|| unavailable("another run of this command has decided so"));
        decision.ok_or(PromotionError::Aborted(reason))
    }

    /// Waits for answers that were given after this run began.
    fn call_roll(&self, attempt: u64) -> Result<Candidate, ArchiveError> {
        self.io.on_step(PromotionStep::RollCall);
        let timeout = self.check_timeout();
        let standby = self.choose_standby(&self.retry(timeout, || self.archive.standbys())?)?;
        let roll_call = self.retry(timeout, || self.next_roll_call())?;
        let candidate = Candidate { standby, roll_call };
        self.retry_until_ended(timeout, || {
            self.announce_roll_call(roll_call)?;
            let last = self.last_manifest()?;
            // After its final cut, nothing depends on the primary any more.
            if !last.is_final(attempt) {
                self.check_primary(roll_call)?;
            }
            quorum::check(&self.records_of(candidate)?, &last, &|record| self.obstacle(candidate, record))
        })?;
        Ok(candidate)
    }

    fn choose_standby(&self, records: &[StandbyRecord]) -> Result<u64, ArchiveError> {
        let mut standbys = BTreeSet::from_iter(records.iter().map(|record| record.standby));
        standbys.retain(|standby| self.standby.is_none_or(|wanted| wanted == *standby));
        require(
            standbys.len() <= 1,
            "several standbys follow the archive; see `triune archive list`, and pass --standby",
        )?;
        standbys.pop_first().ok_or_else(|| {
            let directory = self.archive.directory();
            ArchiveError::Unavailable(if self.standby.is_some() {
                format!("no such standby follows {directory}; see `triune archive list`")
            } else {
                format!("no standby follows {directory}; start one with --standby")
            })
        })
    }

    /// A late put can lower the number in the bucket. The clock keeps an answered number from being used again then.
    fn next_roll_call(&self) -> Result<u64, ArchiveError> {
        Ok(self.archive.roll_call()?.saturating_add(1).max(self.io.wall_ms()))
    }

    fn announce_roll_call(&self, number: u64) -> Result<(), ArchiveError> {
        if self.archive.roll_call()? < number {
            self.archive.put_roll_call(number)?;
        }
        Ok(())
    }

    fn check_primary(&self, roll_call: u64) -> Result<(), ArchiveError> {
        let primary = self.archive.primary()?;
        match (self.mode, primary.refusal()) {
            (PromotionMode::Forced, _) | (PromotionMode::Failover, None) => Ok(()),
            (PromotionMode::Failover, Some(refusal)) => {
                Err(unavailable(&format!("{refusal}, or make sure that it stays down and pass --force")))
            }
            (PromotionMode::Switchover, Some(refusal)) => Err(unavailable(refusal)),
            (PromotionMode::Switchover, None) => {
                require(primary.roll_call >= roll_call, PRIMARY_SILENT)?;
                require(primary.is_archiving, "the primary's archive fails or has a gap; see `triune status`")
            }
        }
    }

    /// Says why a member of the standby does not count towards a majority.
    fn obstacle(&self, candidate: Candidate, record: &StandbyRecord) -> Option<String> {
        match (&record.error, record.cut) {
            (None, None) => Some("is still importing the base snapshots".into()),
            _ if record.roll_call < candidate.roll_call => Some("does not respond".into()),
            (Some(error), None) => Some(format!("has no data: {error}")),
            (Some(_), Some(_)) if self.mode == PromotionMode::Forced => None,
            // Even --force needs a majority.
            (Some(error), Some(_)) if !record.reaches_majority() => Some(format!("reports a problem: {error}")),
            (Some(error), Some(cut)) => Some(format!(
                "is at {} and reports a problem, which --force would ignore: {error}",
                WallTime(cut.wall_time_ms)
            )),
            // The primary would be paused while it catches up.
            (None, Some(_)) if self.mode == PromotionMode::Switchover && record.backlog_ms > BACKLOG_MS_MAX => {
                Some(format!("is {} s behind", record.backlog_ms / 1_000))
            }
            (None, Some(_)) => None,
        }
    }

    /// Waits until the primary accepts no more writes, as far as the mode can know that.
    fn await_fence(&self, attempt: u64) -> Result<(), ArchiveError> {
        let is_paused = || require(self.last_manifest()?.is_final(attempt), NO_FINAL_CUT);
        if self.mode == PromotionMode::Switchover {
            return self.retry_until_ended(self.timeout, is_paused);
        }
        let lag_ms_max = self.retry(self.timeout, || self.last_manifest())?.lag_ms_max;
        if lag_ms_max > 0 {
            // A cluster that cannot reach the bucket accepts writes for this long. Its clocks may drift by 2 %.
            let lag_max = Duration::from_millis(lag_ms_max + lag_ms_max / 50);
            let _paused_either_way = self.retry(lag_max + COMMIT_MAX, is_paused);
        }
        Ok(())
    }

    /// Waits until a majority has the last cut on its disks, and so no longer needs the archive.
    fn catch_up(&self, attempt: u64, candidate: Candidate) -> Result<End, ArchiveError> {
        self.io.on_step(PromotionStep::CatchUp);
        self.retry(self.timeout, || self.set_target(attempt))?;
        self.retry_until_ended(self.timeout, || self.propose_target(attempt, candidate))
    }

    fn set_target(&self, attempt: u64) -> Result<(), ArchiveError> {
        // The decision adopts an earlier run's vote, and a member that has passed the end must import its data again.
        // That vote may also still be on its way, so a target stays whenever a later one would gain nothing.
        if let Some(earlier) = self.archive.target(attempt)?
            && (has_vote(self.archive, attempt)? || self.archive.manifest(earlier.cut)?.is_final(attempt))
        {
            return Ok(());
        }
        self.archive.put_target(&Target { attempt, cut: self.last_manifest()?.key })
    }

    fn propose_target(&self, attempt: u64, candidate: Candidate) -> Result<End, ArchiveError> {
        let target = self.archive.target(attempt)?.ok_or_else(|| unavailable("the attempt's target is missing"))?;
        let manifest = self.archive.manifest(target.cut)?;
        let is_lossless = manifest.is_final(attempt);
        require(is_lossless || self.mode != PromotionMode::Switchover, NO_FINAL_CUT)?;

        let records = self.records_of(candidate)?;
        let obstacle = |record: &StandbyRecord| {
            let is_busy = record.settled != Some(target);
            self.obstacle(candidate, record).or_else(|| is_busy.then(|| BEHIND.to_owned()))
        };
        quorum::check(&records, &manifest, &obstacle)?;
        let furthest = records.iter().filter(|record| obstacle(record).is_none()).filter_map(|record| record.cut).max();
        if self.mode == PromotionMode::Forced
            && let Some(cut) = furthest.filter(|cut| *cut < target.cut)
        {
            // An object is missing, so the check below fails until the members have settled on the last whole cut.
            self.archive.put_target(&Target { attempt, cut })?;
        }

        let mut members = quorum::check(&records, &manifest, &|record| {
            obstacle(record).or_else(|| (record.cut != Some(target.cut)).then(|| BEHIND.to_owned()))
        })?;
        // A member that has never started joins later, like one that has lost its disk.
        for member in members.iter_mut().filter(|member| member.disk == 0) {
            member.disk = self.io.random().max(1);
        }
        Ok(End { cut: target.cut, standby: candidate.standby, members, is_lossless })
    }

    /// Returns the decision, which may be that of another run. `None` is an abort, also as the `proposal`.
    fn decide(&self, attempt: u64, proposal: Option<End>) -> Result<Option<End>, PromotionError> {
        self.io.on_step(PromotionStep::Decide);
        let mut proposer = Proposer::new(attempt, self.io.random(), proposal);
        let choose = || -> Result<(), ArchiveError> {
            while !proposer.is_chosen() {
                proposer.step(self.archive)?;
            }
            Ok(())
        };
        self.retry(self.timeout, choose).map_err(PromotionError::Undecided)?;

        self.io.on_step(PromotionStep::Publish);
        self.retry(self.timeout, || proposer.step(self.archive)).map_err(PromotionError::Undecided)?;
        Ok(proposer.into_decision())
    }

    fn records_of(&self, candidate: Candidate) -> Result<Vec<StandbyRecord>, ArchiveError> {
        let mut records = self.archive.standbys()?;
        records.retain(|record| record.standby == candidate.standby);
        Ok(records)
    }

    fn last_manifest(&self) -> Result<Manifest, ArchiveError> {
        let mut before_ms = u64::MAX;
        while let Some(cut) = self.archive.newest_cut(|cut| cut.is_restorable() && cut.log_ms < before_ms)? {
            match self.archive.manifest(cut) {
                Err(ArchiveError::Corrupt { .. }) if self.mode == PromotionMode::Forced => before_ms = cut.log_ms,
                result => return result,
            }
        }
        Err(unavailable("the archive has no restore point yet"))
    }

    fn check_timeout(&self) -> Duration {
        self.timeout.min(CHECK_TIMEOUT_MAX)
    }

    /// Reads from the bucket, before this run has changed anything.
    fn read<T>(&self, read: impl Fn(&Archive) -> Result<T, ArchiveError>) -> Result<T, PromotionError> {
        self.retry(self.check_timeout(), || read(self.archive)).map_err(PromotionError::Unknown)
    }

    /// Like [`Self::retry`], but gives up when a concurrent run has promoted the standby.
    fn retry_until_ended<T>(
        &self,
        limit: Duration,
        mut work: impl FnMut() -> Result<T, ArchiveError>,
    ) -> Result<T, ArchiveError> {
        self.retry(limit, || match work() {
            Err(error) if self.archive.end()?.is_none() => Err(error),
            result => Ok(result),
        })?
    }

    /// Repeats `work` until it succeeds. After `limit`, it returns the last error.
    fn retry<T>(&self, limit: Duration, mut work: impl FnMut() -> Result<T, ArchiveError>) -> Result<T, ArchiveError> {
        let deadline = self.io.now().saturating_add(limit);
        loop {
            let result = work();
            if result.is_ok() || self.io.now() >= deadline {
                return result;
            }
            // Jitter keeps two proposers from overtaking each other again.
            self.io.sleep(Duration::from_millis(PAUSE_MS_MIN + self.io.random() % JITTER_MS));
        }
    }
}

impl fmt::Debug for Promotion<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Promotion").field("mode", &self.mode).finish_non_exhaustive()
    }
}

/// Returns the attempt that is open, or else the next one.
const fn current_attempt(last: Option<Fence>) -> u64 {
    Fence::after(last).attempt
}

fn require(condition: bool, otherwise: &str) -> Result<(), ArchiveError> {
    if condition { Ok(()) } else { Err(unavailable(otherwise)) }
}

fn unavailable(reason: &str) -> ArchiveError {
    ArchiveError::Unavailable(reason.to_owned())
}

const PRIMARY_SILENT: &str = "the primary does not respond; it is down, has no leader, or cannot reach the bucket";
const NO_FINAL_CUT: &str = "the primary has not archived its last write";
const BEHIND: &str = "has not reached the last restore point";
/// A side that is healthy answers a roll call within a few seconds.
const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(15);
/// The maximum time that an admitted write can wait for its commit.
const COMMIT_MAX: Duration = Duration::from_secs(6);
const BACKLOG_MS_MAX: u64 = 10_000;
const PAUSE_MS_MIN: u64 = 50;
const JITTER_MS: u64 = 250;
