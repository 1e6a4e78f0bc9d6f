//! A standby cluster: a continuous restore from the [archive](crate::recovery::archive), until `triune promote`
//! promotes it.
//!
//! Each initial member of the future cluster follows the archive by itself, without consensus and without client ports.
//!
//! ```text
//! import the bases ─▶ apply each new cut ─ `end` names this standby ─▶ detach ─▶ a restored directory
//!        ▲───────────────┘ a gap, or an object has expired
//! ```
//! The file `standby` names the archive and a cut that all groups' rows have reached, so a restart continues from
//! there. Without that file, the rows are discarded.

use std::io;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use triune_storage::bucket::ObjectStore;
use triune_storage::{Disk, DiskError, OpenMode, StoreError, layout};
use triune_transport::ClusterId;

use super::restore::{self, STANDBY_FILE};
use crate::bootstrap::list_hash;
use crate::clock::wall_ms;
use crate::error::{BoxError, StateError};
use crate::list::StoreList;
use crate::random::random_id;
use crate::recovery::archive::{Archive, ArchiveError, Codec, CutKey, Manifest, Restorer, StandbyRecord, Timeline};
use crate::state_files::StateFiles;
use crate::system::initial_placement::{RestoreScope, Share};

/// One member of a standby.
pub struct Standby<'a> {
    /// The locked data directory.
    pub disk: Arc<dyn Disk>,
    /// The bucket that holds the archive.
    pub bucket: Arc<dyn ObjectStore>,
    /// The cluster to follow, if the operator has chosen one.
    pub cluster: Option<ClusterId>,
    /// Decrypts the archive.
    pub decrypt: Option<Codec>,
    /// This member's name.
    pub name: &'a str,
    /// The name and the peer address of each member of the standby, sorted by name.
    pub initial_cluster: &'a [(String, String)],
    /// The number of global groups, which must equal the primary's.
    pub groups: u32,
    /// The stores of the cluster.
    pub stores: &'a StoreList,
    /// Kept up to date, for the admin port.
    pub status: &'a Mutex<StandbyStatus>,
    /// Polled several times a second. The standby stops when it returns true.
    pub is_stopped: &'a dyn Fn() -> bool,
}

/// The progress of a member of a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StandbyStatus {
    /// The last cut that was applied. `None` while the base snapshots are imported.
    pub reached: Option<CutKey>,
    /// The newest cut that was seen in the bucket.
    pub newest: Option<CutKey>,
    /// When the bucket was last listed successfully.
    pub listed_at: Option<Instant>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// The rows of a standby that has been promoted. They are flushed, and still belong to the old cluster.
#[derive(Debug)]
pub struct Promoted<'a> {
    /// Has the groups of this initial member's share.
    pub files: &'a mut StateFiles,
    /// The cut that the rows are at.
    pub manifest: &'a Manifest,
    /// The old cluster.
    pub parent: ClusterId,
}

/// How [`Standby::run`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyEnd {
    /// The directory is restored, and the member can start.
    Promoted,
    /// [`Standby::is_stopped`] returned true before a promotion.
    Stopped,
}

/// Why a standby cannot continue until the operator acts.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StandbyError {
    /// The bucket holds several clusters. The text says how to choose one.
    #[error("{0}")]
    AmbiguousCluster(String),
    /// The archive under this prefix belongs to the cluster that this standby became.
    #[error(
        "a standby with this --initial-cluster was promoted already. To rejoin it, start without --standby. To follow \
         it as a new standby, add /{0} to the URL"
    )]
    ClusterPromoted(String),
    /// This member lost its directory after its promotion.
    #[error("a member of this name was promoted already. To rejoin its cluster, start without --standby")]
    MemberPromoted,
    /// The primary has another successor.
    #[error("another standby was promoted; to follow it, empty the data directory and start again")]
    OtherStandbyPromoted,
    /// Set [`Standby::groups`] to this number.
    #[error("the archive has {0} groups; start this member with --groups {0}")]
    GroupCount(u32),
    /// The archive cannot be decrypted or applied. Transient errors are retried instead.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The file `standby` is unreadable.
    #[error("cannot read the standby's position")]
    Position(#[source] DiskError),
    /// The disk failed or is full.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The state files cannot be opened.
    #[error(transparent)]
    State(#[from] StateError),
    /// The state files cannot be compacted.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The operating system supplied no random numbers.
    #[error(transparent)]
    Random(io::Error),
    /// The caller's `finish` failed.
    #[error(transparent)]
    Finish(BoxError),
}

/// The content of the file `standby`.
#[derive(Clone, Copy, PartialEq, Message)]
struct Saved {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(message, required, tag = "2")]
    reached: CutKey,
    /// The standby's ID, on which this member's share of the data groups depends.
    #[prost(fixed64, tag = "3")]
    standby: u64,
}

/// The rows, while they are open.
struct Copy {
    restorer: Restorer,
    files: StateFiles,
    /// The cut that the file `standby` names, and when that was written.
    saved: Option<(CutKey, Instant)>,
}

/// What this process has reported to the primary and `triune promote`.
struct Announcer {
    /// See [`StandbyRecord::process`].
    process: u64,
    last: Option<StandbyRecord>,
    /// When it last checked for a duplicate process.
    checked_at: Instant,
    twin_seen_at: Option<Instant>,
}

/// The result of one poll of the archive.
enum Step {
    Applied,
    Idle,
    /// The rows are at the end, which names this standby.
    Promoted(Box<Manifest>),
}

impl Standby<'_> {
    /// Whether the directory still is a standby's. Once it is restored or has run, the member starts as usual.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn is_needed(disk: &dyn Disk) -> Result<bool, DiskError> {
        Ok(!restore::has_data(disk)?)
    }

    /// Follows the archive. At a promotion, `finish` detaches the rows and returns what [`restore::restore`]'s `fill` does.
    /// It blocks its thread, and waits for a bucket that is down.
    ///
    /// # Errors
    /// If the operator must act: the settings do not fit the archive, the disk fails, or this binary is too old.
    pub fn run(
        &self,
        finish: impl FnOnce(Promoted<'_>) -> Result<String, BoxError>,
    ) -> Result<StandbyEnd, StandbyError> {
        let Some(archive) = self.find_archive()? else { return Ok(StandbyEnd::Stopped) };
        tracing::info!(cluster = %archive.cluster(), standby = %format_args!("{:016x}", self.id()), "running as a standby");
        let mut copy = None;
        let mut announcer = Announcer::new(random_id().map_err(StandbyError::Random)?);
        let manifest = match self.follow(&archive, &mut copy, &mut announcer) {
            Ok(Some(manifest)) => manifest,
            ended => {
                self.status.lock().error = Some("it has stopped".into());
                self.announce(&archive, &mut Announcer::new(0));
                ended?;
                if let Some(copy) = &mut copy {
                    self.save(&archive, copy)?;
                }
                return Ok(StandbyEnd::Stopped);
            }
        };

        tracing::info!(is_lossless = manifest.is_final(), "promoted; starting as a member of a new cluster");
        let Copy { mut restorer, mut files, .. } = copy.expect("the rows have reached the end");
        restorer.flush()?;
        drop(restorer);
        // After a crash from here on, the rows may be detached in part. The next start must discard them.
        self.forget()?;
        let text = finish(Promoted { files: &mut files, manifest: &manifest, parent: archive.cluster() })
            .map_err(StandbyError::Finish)?;
        let scope = self.scope().for_data_groups(manifest.data_groups());
        restore::complete(&*self.disk, &text, scope)?;
        if let Err(error) = archive.put_promoted(self.name) {
            tracing::warn!(%error, "cannot record the promotion in the bucket; remove --standby before the next start");
        }
        Ok(StandbyEnd::Promoted)
    }

    /// Applies cuts until the promotion, and returns the last one. `None` if the standby was stopped.
    fn follow(
        &self,
        archive: &Archive,
        copy: &mut Option<Copy>,
        announcer: &mut Announcer,
    ) -> Result<Option<Box<Manifest>>, StandbyError> {
        let mut resume_at = Instant::now();
        let mut idle_since = Instant::now();
        let mut replacement = None;
        while !(self.is_stopped)() {
            self.announce(archive, announcer);
            let began = Instant::now();
            if began < resume_at {
                sleep(POLL_INTERVAL);
                continue;
            }
            match self.step(archive, copy) {
                Ok(Step::Promoted(manifest)) => return Ok(Some(manifest)),
                Ok(Step::Applied) => {
                    idle_since = Instant::now();
                    replacement = None;
                    self.status.lock().error = None;
                }
                Ok(Step::Idle) => {
                    if idle_since.elapsed() >= REPLACEMENT_INTERVAL {
                        idle_since = Instant::now();
                        replacement = self.find_replacement(archive);
                    }
                    self.status.lock().error.clone_from(&replacement);
                    sleep(POLL_INTERVAL);
                }
                Err(error) => {
                    // The next attempt downloads the base snapshots again, and will mostly end at the same object.
                    if copy.is_none()
                        && matches!(&error, StandbyError::Archive(error) if error.bad_object_ms().is_some())
                    {
                        resume_at = Instant::now() + (began.elapsed() * REIMPORT_PAUSE_FACTOR).min(REIMPORT_PAUSE_MAX);
                    }
                    self.wait_after(error)?;
                }
            }
        }
        Ok(None)
    }

    /// Returns advice if the primary seems idle because a restored or recovered cluster has taken its place.
    fn find_replacement(&self, archive: &Archive) -> Option<String> {
        let timelines = Timeline::list(&self.bucket).ok()?;
        let primary = timelines.iter().find(|timeline| timeline.archive.cluster() == archive.cluster())?;
        // A primary can have several children, as when its first restore went to the wrong time.
        let is_successor = |child: &&Timeline| child.has_succeeded(vec![primary.clone()]) == Ok(true);
        let successor = timelines.iter().rfind(is_successor)?.archive.directory();
        let advice = format!("{successor} has replaced the primary; empty the data directory and start again");
        tracing::error!("{advice}");
        Some(advice)
    }

    /// Returns the archive that the rows are from, or else waits for one. `None` if the standby was stopped.
    fn find_archive(&self) -> Result<Option<Archive>, StandbyError> {
        let mut cluster = self.cluster.or(self.read_saved()?.map(|saved| ClusterId(saved.cluster)));
        while cluster.is_none() && !(self.is_stopped)() {
            match self.choose_cluster() {
                Ok(found) => cluster = Some(found),
                Err(error) => self.wait_after(error)?,
            }
        }
        Ok(cluster.map(|cluster| {
            let mut archive = Archive::new(Arc::clone(&self.bucket), cluster);
            archive.decrypt.clone_from(&self.decrypt);
            archive.concurrency = Archive::DOWNLOADS_MAX;
            archive
        }))
    }

    fn choose_cluster(&self) -> Result<ClusterId, StandbyError> {
        let store = &self.bucket;
        let timelines = Timeline::list(store)?;
        let is_ambiguous = timelines.len() > 1;
        let Timeline { archive, parent, .. } = match Timeline::choose(timelines, None) {
            Err(ArchiveError::Unavailable(advice)) if is_ambiguous => {
                return Err(StandbyError::AmbiguousCluster(advice));
            }
            result => result?,
        };
        // A member that has lost its disk after the promotion would otherwise become a standby of its own cluster.
        let parent_end = parent.map(|parent| Archive::new(Arc::clone(store), parent).end()).transpose()?.flatten();
        if parent_end.is_some_and(|end| end.standby == self.id()) {
            return Err(StandbyError::ClusterPromoted(archive.directory()));
        }
        Ok(archive.cluster())
    }

    /// Applies the cuts that are new, as far as a fence allows.
    fn step(&self, archive: &Archive, copy: &mut Option<Copy>) -> Result<Step, StandbyError> {
        let reached = copy.as_ref().and_then(|copy| copy.restorer.reached());
        let newest = match reached {
            Some(reached) => archive.cuts_after(reached.log_ms)?.into_iter().rfind(|cut| cut.is_restorable()),
            None => archive.newest_cut(CutKey::is_restorable)?,
        };
        // The fence must be read after the cuts, or a cut could lie beyond the end.
        let (target, is_end) = if archive.is_fenced()? {
            let end = archive.end()?;
            if end.is_some_and(|end| end.standby != self.id()) {
                return Err(StandbyError::OtherStandbyPromoted);
            }
            // A second cluster from the same end would lack the first one's writes, and issue its numbers again.
            if archive.is_promoted(self.name)? {
                return Err(StandbyError::MemberPromoted);
            }
            (end.map(|end| end.cut), true)
        } else {
            (newest, false)
        };
        {
            let mut status = self.status.lock();
            status.newest = newest.or(reached);
            status.listed_at = Some(Instant::now());
        }

        let Some(target) = target else {
            if let Some(copy) = copy {
                self.tidy(archive, copy)?;
            }
            return Ok(Step::Idle);
        };
        let manifest = archive.manifest(target)?;
        self.advance(archive, copy, &manifest)?;
        Ok(if is_end { Step::Promoted(Box::new(manifest)) } else { Step::Applied })
    }

    /// Brings the rows to `target`. They start again from its base snapshots if the entries since their last cut do not
    /// lead there.
    fn advance(&self, archive: &Archive, slot: &mut Option<Copy>, target: &Manifest) -> Result<(), StandbyError> {
        let groups = target.global_groups();
        if groups != self.groups {
            return Err(StandbyError::GroupCount(groups));
        }
        let mut copy = match slot.take() {
            Some(copy) => copy,
            None => self.open(archive)?,
        };
        if !copy.restorer.can_reach(target) {
            tracing::warn!("the archive has a gap; restarting from its newest base snapshots");
            drop(copy);
            self.forget()?;
            copy = self.open(archive)?;
        }

        let Copy { restorer, files, .. } = &mut copy;
        self.status.lock().reached = restorer.reached();
        let result = restorer.advance(target, &mut |group| files.rows(group), &mut |_| !(self.is_stopped)());
        self.status.lock().reached = restorer.reached();
        match &result {
            // The rows in memory may lack a part of the entries, so they must not be saved.
            Err(ArchiveError::Replay(_) | ArchiveError::State(_)) => drop(copy),
            Err(error) if restorer.reached().is_none() || Restorer::can_avoid(error, target) => {
                drop(copy);
                self.forget()?;
            }
            _ => self.tidy(archive, slot.insert(copy))?,
        }
        Ok(result?)
    }

    /// Opens the rows that an earlier run has left, or else empty ones.
    fn open(&self, archive: &Archive) -> Result<Copy, StandbyError> {
        let is_own = |saved: &Saved| saved.cluster == archive.cluster().0 && saved.standby == self.id();
        let reached = self.read_saved()?.filter(is_own).map(|saved| saved.reached);
        if reached.is_none() {
            restore::begin(&*self.disk)?;
        }
        let mut archive = archive.clone();
        archive.retries = DOWNLOAD_RETRIES;
        Ok(Copy {
            restorer: Restorer::new(archive, self.stores, self.scope()).resuming(reached),
            files: StateFiles::open(&self.disk, self.stores, self.groups)?,
            saved: reached.map(|reached| (reached, Instant::now())),
        })
    }

    /// Saves the rows if that is due, and frees some unused space.
    fn tidy(&self, archive: &Archive, copy: &mut Copy) -> Result<(), StandbyError> {
        if copy.saved.is_none_or(|(_, at)| at.elapsed() >= SAVE_INTERVAL) {
            self.save(archive, copy)?;
        }
        let began = Instant::now();
        while began.elapsed() < POLL_INTERVAL && copy.files.reclaim()? {}
        Ok(())
    }

    /// Flushes the rows, and records their cut.
    fn save(&self, archive: &Archive, copy: &mut Copy) -> Result<(), StandbyError> {
        let is_new = |reached: &CutKey| copy.saved.is_none_or(|(saved, _)| saved != *reached);
        let Some(reached) = copy.restorer.reached().filter(is_new) else { return Ok(()) };
        copy.restorer.flush()?;
        self.disk.sync_dir(layout::GROUPS)?;

        let bytes = Saved { cluster: archive.cluster().0, reached, standby: self.id() }.encode_to_vec();
        let file = self.disk.open(NEW_FILE, OpenMode::Create)?;
        file.set_len(0)?;
        file.write_at(0, &bytes)?;
        file.sync()?;
        self.disk.rename(NEW_FILE, STANDBY_FILE)?;
        self.disk.sync_dir("")?;
        copy.saved = Some((reached, Instant::now()));
        Ok(())
    }

    fn read_saved(&self) -> Result<Option<Saved>, StandbyError> {
        let mut bytes = [0; 128];
        match self.disk.open(STANDBY_FILE, OpenMode::Read).and_then(|file| file.read_at(0, &mut bytes)) {
            Ok(len) => Ok(bytes.get(..len).and_then(|bytes| Saved::decode(bytes).ok())),
            Err(DiskError::NotFound { .. }) => Ok(None),
            Err(error) => Err(StandbyError::Position(error)),
        }
    }

    /// Invalidates the rows.
    fn forget(&self) -> Result<(), DiskError> {
        restore::forget_standby(&*self.disk)
    }

    /// Notifies the primary and `triune promote` of this member, whenever its record changes.
    fn announce(&self, archive: &Archive, announcer: &mut Announcer) {
        let StandbyStatus { reached, error, .. } = self.status.lock().clone();
        let record = StandbyRecord {
            standby: self.id(),
            member: self.name.to_owned(),
            cut: reached,
            initial_members: self.initial_cluster.len() as u32,
            error,
            put_at_ms: wall_ms() / StandbyRecord::RENEWAL_MS * StandbyRecord::RENEWAL_MS,
            process: announcer.process,
        };
        if let Err(error) = announcer.update(archive, record) {
            tracing::warn!(%error, "cannot report progress to the primary; the standby needs write permission on the bucket");
            sleep(POLL_INTERVAL);
        }
    }

    /// Pauses after a transient error, and returns any other.
    fn wait_after(&self, error: StandbyError) -> Result<(), StandbyError> {
        use ArchiveError::{Bucket, Corrupt, Diverged, Interrupted, Missing, Unavailable};
        match &error {
            StandbyError::Archive(Interrupted) => return Ok(()),
            StandbyError::Archive(
                Bucket { .. } | Missing { .. } | Corrupt { .. } | Diverged { .. } | Unavailable(_),
            ) => {}
            _ => return Err(error),
        }
        let text = error.to_string();
        if self.status.lock().error.replace(text.clone()) != Some(text) {
            tracing::error!(%error, "cannot follow the archive; retrying");
        }
        sleep(RETRY_INTERVAL);
        Ok(())
    }

    /// The same for all members of one standby.
    fn id(&self) -> u64 {
        list_hash(self.initial_cluster)
    }

    fn scope(&self) -> RestoreScope {
        Share::of(self.name, self.initial_cluster.iter().map(|(name, _)| name.as_str()))
            .map_or(RestoreScope::AllGroups, RestoreScope::Member)
    }
}

impl Announcer {
    fn new(process: u64) -> Self {
        Self { process, last: None, checked_at: Instant::now(), twin_seen_at: None }
    }

    /// Uploads the record unless the bucket has it. While the process has a duplicate, that is its error, so `promote`
    /// fails.
    fn update(&mut self, archive: &Archive, mut record: StandbyRecord) -> Result<(), ArchiveError> {
        self.twin_seen_at.take_if(|at| at.elapsed() > TWIN_MEMORY);
        let mut is_replaced = false;
        // Before its first upload, a process would find the record of its own earlier run.
        if let Some(last) = &self.last
            && (last.cut != record.cut || self.checked_at.elapsed() >= TWIN_INTERVAL)
        {
            self.checked_at = Instant::now();
            is_replaced = archive.has_duplicate_process(last)?;
        }
        if is_replaced && self.twin_seen_at.replace(Instant::now()).is_none() {
            tracing::error!("{TWIN}");
        }
        if self.twin_seen_at.is_some() {
            record.error = Some(TWIN.into());
        }
        if is_replaced || self.last.as_ref() != Some(&record) {
            archive.put_standby(&record)?;
            self.last = Some(record);
        }
        Ok(())
    }
}

impl std::fmt::Debug for Standby<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Standby").field("name", &self.name).finish_non_exhaustive()
    }
}

const NEW_FILE: &str = "standby.new";
/// One failed read would otherwise discard the whole import of the base snapshots. A stop signal waits for these
/// attempts.
const DOWNLOAD_RETRIES: u32 = 10;
const TWIN: &str =
    "another process has the same --name and --initial-cluster; stop one, or give each standby its own list";
const TWIN_INTERVAL: Duration = Duration::from_secs(1);
/// Duplicate processes replace each other's record whenever they check. One that has not done so for this long is gone.
const TWIN_MEMORY: Duration = Duration::from_secs(15);
/// After a bad object, the standby waits this many times as long as the import has taken.
const REIMPORT_PAUSE_FACTOR: u32 = 10;
const REIMPORT_PAUSE_MAX: Duration = Duration::from_secs(600);
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A restart applies at most this much again.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
