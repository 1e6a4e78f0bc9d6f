//! Opens a member's data directory: the lock, the identity, the log and the state files, in this order.
//!
//! The identity is a small file with the member's name, its disk ID and its cluster. `Host::open` calls [`lock`] and
//! [`identity`]. [`open`] follows when the member belongs to a cluster.
//!
//! 1. Nothing is written before the lock is held; the lock is held while any part of the directory is open.
//! 2. A directory whose data was moved aside (retired) never forms a cluster. Its member can only rejoin one.
//! 3. A directory of an earlier build is rejected before it is locked, so none of its files changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use triune_consensus::{Config, Configuration, Index, Recovered};
use triune_storage::{
    Disk, DiskError, FileDisk, Identity, IdentityError, LockError, OpenError, OpenMode, RecoveredStream, StreamId, Wal,
    WalConfig, layout,
};
use triune_transport::{GroupId, Nanos, NodeId};

use super::end::{End, state_failed};
use super::settings::Settings;
use crate::error::{OlderFormat, StoresMismatch};
use crate::ids::FIRST_GROUP;
use crate::random::random_id;
use crate::recovery::{check_format, restore};
use crate::state_files::{OnLostState, StateFiles, read_state};
use crate::store::list::StoreList;
use crate::system::MemberRecord;
use crate::system::bootstrap::list_hash;
use crate::system::initial_placement::Share;
use crate::version::ClusterVersion;

/// The recovered contents of a formed member's directory.
pub(super) struct Stored {
    pub(super) wal: Wal,
    pub(super) logs: Logs,
    pub(super) files: StateFiles,
    pub(super) members: Vec<MemberRecord>,
    /// Whether the member table was lost with the state file.
    pub(super) has_lost_members: bool,
}

/// The recovered logs of group 0 and of the other groups.
pub(super) struct Logs {
    pub(super) first: Recovered,
    pub(super) others: BTreeMap<GroupId, Recovered>,
}

/// Why a data directory cannot be locked, or its data moved aside.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// Stop the other process, and retry.
    #[error("data directory {0} is in use by another process; stop it, or choose another --data-dir")]
    InUse(PathBuf),
    /// Use the build that wrote the directory, or another directory.
    #[error("data directory {0}")]
    OlderFormat(PathBuf, #[source] OlderFormat),
    /// Check the path and its permissions.
    #[error("cannot open data directory {0}; check --data-dir")]
    Open(PathBuf, #[source] LockError),
    /// The disk failed. Retry when it works.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The operating system supplied no random numbers.
    #[error(transparent)]
    Random(io::Error),
}

/// Locks the member's directory without waiting.
///
/// # Errors
/// If another process holds the lock, or the directory cannot be created.
fn open_disk(settings: &Settings) -> Result<Arc<dyn Disk>, DataDirError> {
    let dir = &settings.data_dir;
    Ok(with_disk_mode(FileDisk::open(dir).map_err(|error| lock_failed(dir, error))?, settings))
}

/// Locks a data directory, waiting up to 15 s for another process to release it. `stop` cancels the wait.
///
/// # Errors
/// If the directory is from an earlier build, stays in use or cannot be created, and [`End::Stopped`].
pub async fn lock(dir: &Path, stop: &watch::Receiver<bool>) -> Result<FileDisk, End> {
    check_format(dir).map_err(|error| End::rejected(DataDirError::OlderFormat(dir.to_owned(), error)))?;
    lock_any_format(dir, stop).await
}

/// Like [`lock`], but also for a directory of an earlier build. Use it only to delete the contents.
///
/// # Errors
/// If the directory stays in use or cannot be created, and [`End::Stopped`].
pub async fn lock_any_format(dir: &Path, stop: &watch::Receiver<bool>) -> Result<FileDisk, End> {
    let deadline = Instant::now() + LOCK_WAIT;
    let mut logged = false;
    while !*stop.borrow() {
        match FileDisk::open(dir) {
            Err(LockError::InUse { .. }) if Instant::now() < deadline => {}
            result => return result.map_err(|error| End::rejected(lock_failed(dir, error))),
        }
        if !logged {
            logged = true;
            let dir = dir.display();
            let seconds_max = LOCK_WAIT.as_secs();
            tracing::warn!(%dir, seconds_max, "the data directory is in use by another process; waiting for its lock");
        }
        sleep(LOCK_RETRY).await;
    }
    Err(End::Stopped)
}

/// Applies `--storage-direct-io`, and the fault injection selected by `--disk`.
pub(super) fn with_disk_mode(disk: FileDisk, settings: &Settings) -> Arc<dyn Disk> {
    settings.storage.disk.wrap(Arc::new(disk.with_direct_io(settings.storage.direct_io)))
}

fn lock_failed(dir: &Path, error: LockError) -> DataDirError {
    match error {
        LockError::InUse { .. } => DataDirError::InUse(dir.to_owned()),
        error => DataDirError::Open(dir.to_owned(), error),
    }
}

/// Loads the identity and checks it against the settings. An empty directory gets a new disk ID.
pub(super) fn identity(disk: &dyn Disk, settings: &Settings) -> Result<Identity, End> {
    // A directory that was restored for one initial member must not start as another.
    let share = Share::of(&settings.name, settings.initial_cluster.iter().map(|(name, _)| name.as_str()));
    restore::check_share(disk, share)?;
    // Members with different hashes of this list do not form a cluster. The backup's description joins the list under
    // the empty name, which no member has. So only members that restored the same backup form one.
    let backup = restore::pending(disk)?.map(|backup| (String::new(), backup));
    let initial_cluster = list_hash(&[&settings.initial_cluster, backup.as_slice()].concat());

    let mut identity = match Identity::load(disk) {
        Ok(Some(identity)) => identity,
        Ok(None) => {
            create_identity(disk, settings, backup.is_some()).map_err(|error| reject_directory(settings, error))?
        }
        // After `Corrupt`, the data is moved aside and fetched from the others. A lone member has no other copy.
        Err(error @ IdentityError::Corrupt) if !settings.is_alone() => {
            return Err(End::Corrupt(error.to_string()));
        }
        Err(IdentityError::Corrupt) => {
            return Err(End::rejected(format!(
                "the identity file in {} is corrupt, and the data was left in place. Restore the directory from a \
                 backup, or list the other members with --initial-cluster or --join",
                settings.data_dir.display()
            )));
        }
        Err(error) => return Err(End::rejected(error)),
    };

    let name = &settings.name;
    let dir = settings.data_dir.display();
    if identity.name != *name {
        let owner = &identity.name;
        return Err(End::rejected(format!(
            "data directory {dir} belongs to member {owner}, not {name}: check --name and --data-dir"
        )));
    }
    // `triune recover` sets this while it rewrites the log.
    if identity.forcing.is_some() {
        return Err(End::rejected(format!(
            "the recovery of {dir} was interrupted; run `triune recover --force-new-cluster --data-dir {dir}` again"
        )));
    }
    let stored = identity.protocols.clone();
    let configured = settings.consensus.protocols.to_string();
    if stored != configured && !is_new(&identity) {
        return Err(End::rejected(format!(
            "data directory {dir} holds logs replicated by {stored}, which {configured} cannot read; start {name} with \
             --protocol {stored}"
        )));
    }
    if identity.formed {
        return Ok(identity);
    }

    // Until the list of initial members is saved, the operator may still correct the settings.
    if !settings.is_initial_member() && !identity.listed.is_empty() {
        return Err(End::rejected(format!(
            "data directory {dir} is already forming a cluster; start it with its --initial-cluster, or use an empty \
             directory with --join"
        )));
    }

    let is_unchanged = identity.initial_cluster == initial_cluster && stored == configured;
    if is_unchanged {
        return Ok(identity);
    }
    if !identity.listed.is_empty() {
        return Err(End::rejected(format!(
            "data directory {dir} was first started with another --initial-cluster; use the original list, or empty \
             all data directories"
        )));
    }
    identity.initial_cluster = initial_cluster;
    identity.protocols = configured;
    identity.save(disk).map_err(|error| End::Poisoned(error.to_string()))?;
    Ok(identity)
}

/// Rejects a list of members for a cluster that has never had any of the others. Its one member would continue alone, while
/// the operator takes its data for replicated.
pub(super) fn check_listed_peers(
    identity: &Identity,
    settings: &Settings,
    members: &[MemberRecord],
) -> Result<(), End> {
    let name = &settings.name;
    // After a forced recovery, the settings still list the lost members.
    let has_formed_alone = identity.listed.len() == 1 && identity.log_salt == 0;
    let is_alone = members.iter().all(|member| member.name == *name);
    let others = settings.initial_cluster.iter().map(|(other, _)| other.as_str()).filter(|other| other != name);
    let others = Vec::from_iter(others);
    if !has_formed_alone || !is_alone || others.is_empty() {
        return Ok(());
    }
    Err(End::rejected(format!(
        "data directory {} has a cluster whose only member is {name}, but the settings also list {}. To grow this \
         cluster, start {name} without them and add them as members. To form a new one, use an empty directory",
        settings.data_dir.display(),
        others.join(", ")
    )))
}

fn reject_directory(settings: &Settings, error: impl Into<anyhow::Error>) -> End {
    End::rejected(error.into().context(format!("data directory {}", settings.data_dir.display())))
}

/// Saves the member's stores, and rejects a later start that lacks one. A snapshot would otherwise leave out its rows.
pub(super) fn record_stores(disk: &Arc<dyn Disk>, identity: &mut Identity, stores: &StoreList) -> Result<(), End> {
    let own = stores.ids();
    if !is_new(identity) {
        return StoresMismatch::check(&identity.stores, &own).map_err(End::rejected);
    }
    identity.stores = own;
    identity.save(&**disk).map_err(|error| End::Poisoned(error.to_string()))
}

/// Whether the member has neither formed nor joined a cluster yet.
const fn is_new(identity: &Identity) -> bool {
    !identity.formed && identity.listed.is_empty()
}

/// Marks the directory of a removed member, so that it never votes again. The caller must hold the lock.
pub(super) fn mark_removed(disk: &dyn Disk) -> anyhow::Result<()> {
    let identity = Identity::load(disk)?.context("the identity file is missing")?;
    Ok(Identity { removed: true, ..identity }.save(disk)?)
}

/// Creates and saves a new identity.
fn create_identity(disk: &dyn Disk, settings: &Settings, is_restored: bool) -> anyhow::Result<Identity> {
    let names = disk.list("")?;
    // Data without an identity has lost that file, or retiring it was interrupted.
    let ours = [layout::WAL, layout::GROUPS, layout::MQ];
    if !is_restored && names.iter().any(|name| ours.contains(&name.as_str())) {
        let aside = layout::retire(disk, random_id()?)?;
        tracing::error!(aside, "the data has no identity file, so it was moved aside; rejoining with a new disk ID");
    }
    let names = disk.list("")?;
    let retired = names.iter().filter_map(|name| name.strip_prefix(restore::RETIRED));
    // Data that was moved aside is in `retired-` plus its disk ID. 0 means that there is none, so the member may
    // bootstrap a cluster (rule 2).
    let replaces = retired.filter_map(|id| u64::from_str_radix(id, 16).ok()).next_back().unwrap_or(0);
    let identity = Identity {
        initial_cluster: list_hash(&settings.initial_cluster),
        protocols: settings.consensus.protocols.to_string(),
        replaces,
        format: ClusterVersion::OLDEST.0.into(),
        ..Identity::blank(&settings.name, random_id()?)
    };
    identity.save(disk)?;
    Ok(identity)
}

/// Moves the data aside. The next start generates a new disk ID and rejoins the cluster. Call it after
/// [`End::Corrupt`] or [`End::AddedAgain`]. It is safe to retry.
///
/// # Errors
/// If the directory is in use, or the disk fails.
pub fn retire(settings: &Settings) -> Result<(), DataDirError> {
    let disk = open_disk(settings)?;
    let old = Identity::load(&*disk).ok().flatten();
    let disk_id = old.as_ref().map_or_else(random_id, |old| Ok(old.disk)).map_err(DataDirError::Random)?;
    let aside = layout::retire(&*disk, disk_id)?;
    let dir = settings.data_dir.join(&aside);
    if old.is_some_and(|old| old.removed) {
        tracing::warn!(aside = %dir.display(), "this member was added again; you can delete its old data");
        return Ok(());
    }
    tracing::error!(
        aside = %dir.display(),
        "moved the corrupt data aside; this member rejoins with a new disk ID; if the other members are healthy, \
         delete the old data to free its space"
    );
    Ok(())
}

/// Moves the corrupt state file of `group` aside, unless no other member could replace it. All files must be closed, and
/// the directory still locked.
pub(super) fn retire_state(disk: &Arc<dyn Disk>, settings: &Settings, group: GroupId, reason: String) -> End {
    if let Err(error) = check_repairable(disk, settings) {
        let message = format!("a state file is corrupt ({reason}), and the data was left in place");
        return End::rejected(error.context(message));
    }
    match layout::retire_state(&**disk, group.0) {
        Ok(aside) => {
            tracing::error!(reason, aside, "moved a corrupt state file aside; delete it when this member serves again");
            End::CorruptState(group, reason)
        }
        Err(error) => End::Poisoned(format!("cannot move a corrupt state file aside ({reason}): {error}")),
    }
}

fn check_repairable(disk: &Arc<dyn Disk>, settings: &Settings) -> anyhow::Result<()> {
    let identity = Identity::load(&**disk)?.context("the identity file is missing")?;
    let (_wal, mut found) = Wal::open(Arc::clone(disk), layout::WAL, wal_config(&**disk, &identity, settings))?;
    anyhow::ensure!(!found.is_doubtful(), "the log is corrupt too; start again to rejoin the other members");
    let log = found.streams.remove(&StreamId(FIRST_GROUP.0)).unwrap_or_default();
    anyhow::ensure!(
        can_fetch_state(&log, &identity, settings),
        "no other voter can repair it; restore the data directory from a backup, or start with an empty one"
    );
    Ok(())
}

/// Whether this member could run without its state until another voter sends a snapshot. It checks the `log` of group
/// 0, which has the current voters even if the member table is unreadable.
fn can_fetch_state(log: &RecoveredStream, identity: &Identity, settings: &Settings) -> bool {
    let node = NodeId(identity.disk);
    let initial_members = identity.listed.iter().map(|member| NodeId(member.disk));
    let formed = (!identity.listed.is_empty()).then(|| Configuration::of(initial_members));
    let from = Recovered { formed, ..Recovered::from_log(log) };
    let config = Config::new(FIRST_GROUP, node, 1);
    let replica = settings.consensus.protocols.of(FIRST_GROUP).recover(config, Nanos::ZERO, from);
    replica.is_ok_and(|replica| replica.view().config.voters != BTreeSet::from([node]))
}

fn wal_config(disk: &dyn Disk, identity: &Identity, settings: &Settings) -> WalConfig {
    WalConfig {
        segment_bytes: settings.storage.segment_bytes,
        spare_segments_max: log_share(disk, settings).spares,
        salt: identity.log_salt(),
        ..WalConfig::default()
    }
}

/// The disk space that the log may use beyond what it needs.
pub(super) struct LogShare {
    /// Bytes kept for lagging members.
    pub(super) keep_bytes: u64,
    /// Freed segments kept for reuse.
    pub(super) spares: usize,
}

/// Limits the log on a small disk or with little memory, where it would otherwise leave too little for the state.
pub(super) fn log_share(disk: &dyn Disk, settings: &Settings) -> LogShare {
    let spares_within = |bytes: u64| (bytes / settings.storage.segment_bytes).max(2) as usize;
    // The log's index is in memory. If all entries are tiny, it takes an eighth of their size, so 1/32 of the budget.
    let keep_bytes = settings.consensus.log_bytes_max.min(settings.memory.0 / 4);
    // A disk of unknown size gets the limits of a large one.
    let Ok(Some(space)) = disk.space() else {
        return LogShare { keep_bytes, spares: spares_within(SPARE_BYTES_MAX) };
    };

    let keep_bytes = keep_bytes.min(space.total / 8);
    let share_bytes = space.total / DISK_SEGMENTS_MIN;
    if share_bytes < settings.storage.segment_bytes {
        return LogShare { keep_bytes, spares: 0 };
    }
    LogShare { keep_bytes, spares: spares_within(share_bytes.min(SPARE_BYTES_MAX)) }
}

/// The freed log that is kept for reuse: what one flush can free. Overwriting a segment is cheaper than making one.
const SPARE_BYTES_MAX: u64 = 128 << 20;
/// A disk with capacity for fewer segments keeps no spares.
const DISK_SEGMENTS_MIN: u64 = 64;

/// Whether the directory had a log, and has none now. With a newly created log, the member could vote twice in one term.
fn has_lost_its_log(disk: &dyn Disk, identity: &Identity) -> Result<bool, DiskError> {
    // A full disk can have prevented saving `has_log`.
    let has_state = match disk.list(&layout::group_dir(FIRST_GROUP.0)) {
        Ok(names) => !names.is_empty(),
        Err(DiskError::NotFound { .. }) => false,
        Err(error) => return Err(error),
    };
    Ok((identity.has_log || has_state) && !Wal::exists(disk, layout::WAL)?)
}

/// Opens the log and the state files of a member that belongs to a cluster.
pub(super) fn open(
    disk: &Arc<dyn Disk>,
    identity: &Identity,
    settings: &Settings,
    stores: &StoreList,
) -> Result<Stored, End> {
    let is_restored = restore::pending(&**disk)?.is_some();
    let is_log_lost = has_lost_its_log(&**disk, identity).map_err(|error| End::Poisoned(error.to_string()))?;
    // `--disk nosync` exists to demonstrate data loss, so the member must start anyway.
    if is_log_lost && !is_restored && !settings.storage.disk.nosync {
        return Err(End::Corrupt(format!("the log is missing from {}/", layout::WAL)));
    }

    let wal_config = wal_config(&**disk, identity, settings);
    let (wal, found) = Wal::open(Arc::clone(disk), layout::WAL, wal_config).map_err(|error| match error {
        OpenError::Disk(error @ DiskError::Io { .. }) => End::Poisoned(error.to_string()),
        error => End::rejected(error),
    })?;

    if !identity.has_log || identity.is_newly_recovered {
        match (Identity { has_log: true, is_newly_recovered: false, ..identity.clone() }).save(&**disk) {
            // A full disk must not prevent the start. The next one retries.
            Ok(()) | Err(DiskError::NoSpace { .. }) => {}
            Err(error) => return Err(End::Poisoned(error.to_string())),
        }
    }

    let blank = RecoveredStream::default();
    let stream = found.streams.get(&StreamId(FIRST_GROUP.0)).unwrap_or(&blank);
    let streams = found.streams.iter().filter(|(id, _)| id.0 != FIRST_GROUP.0);
    let streams = streams.map(|(id, stream)| (GroupId(id.0), Recovered::from_log(stream))).collect();
    let stats = found.stats;
    let entries = stats.entries_faulty;
    let batches = stats.batches_faulty;
    // The log may have lost a vote or a promise, so this disk must not vote again. Lost entries alone can be repaired.
    if found.is_doubtful() {
        return Err(End::Corrupt(format!(
            "the log cannot be repaired: {batches} batches and {entries} entries are corrupt"
        )));
    }
    if found.is_faulty() {
        tracing::warn!(entries, batches, "the log is corrupt; fetching the missing entries from the leader");
    }
    tracing::info!(clean = found.clean, boot = found.boot, last = ?stream.last, torn = stats.batches_torn, "log opened");

    if is_restored {
        let finished = StateFiles::open(disk, stores).and_then(|files| restore::finish(&**disk, files, identity));
        finished.map_err(|error| match state_failed(FIRST_GROUP, &error) {
            // The log does not start after the restored rows yet, so nothing would show that they are missing.
            End::CorruptState(_, reason) => End::Corrupt(reason),
            end => end,
        })?;
    }
    let first_path = layout::group_state(FIRST_GROUP.0);
    let is_first_missing = stream.last.index > Index::ZERO && is_missing_or_empty(&**disk, &first_path);
    if is_first_missing {
        warn_of_missing_state(&first_path);
    }
    let needs_shared = found.streams.iter().any(|(id, log)| id.0 != FIRST_GROUP.0 && log.last.index > Index::ZERO);
    if needs_shared && is_missing_or_empty(&**disk, layout::SHARED_STATE) {
        warn_of_missing_state(layout::SHARED_STATE);
    }
    let on_lost_state =
        if can_fetch_state(stream, identity, settings) { OnLostState::Repair } else { OnLostState::Reject };
    let files = StateFiles::open_first(disk, stores, &found.streams, on_lost_state)
        .map_err(|error| state_failed(FIRST_GROUP, &error))?;
    let (applied, members) =
        read_state(&**files.get(FIRST_GROUP)).map_err(|error| state_failed(FIRST_GROUP, &error))?;
    let has_lost_members = members.is_empty() && (stream.base.index > Index::ZERO || is_first_missing);
    let logs = Logs { first: Recovered { applied, ..Recovered::from_log(stream) }, others: streams };
    Ok(Stored { wal, logs, files, members, has_lost_members })
}

fn is_missing_or_empty(disk: &dyn Disk, path: &str) -> bool {
    let len = disk.open(path, OpenMode::Read).and_then(|file| file.len());
    matches!(len, Ok(0) | Err(DiskError::NotFound { .. }))
}

fn warn_of_missing_state(path: &str) {
    tracing::warn!(path, "a state file is missing or empty; it must be rebuilt from the log or from a snapshot");
}

/// How long the lock is awaited. A restart may overlap the previous process, which needs up to 12 s to shut down.
const LOCK_WAIT: Duration = Duration::from_secs(15);
const LOCK_RETRY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::with_causes;
    use crate::recovery::forced::{self, Recover};
    use crate::system::initial_placement::RestoreScope;

    /// A temporary directory.
    struct Dir(PathBuf);

    impl Dir {
        fn new(name: &str) -> Self {
            let dir = std::env::temp_dir().join(format!("triune-home-{}-{name}", std::process::id()));
            let _absent = std::fs::remove_dir_all(&dir);
            Self(dir)
        }

        fn config(&self, name: &str, list: &str) -> Settings {
            Settings::new(name, &self.0, &list.split(',').filter_map(|it| it.split_once('=')).collect::<Vec<_>>())
        }
    }

    fn open(disk: &Arc<dyn Disk>, identity: &Identity, settings: &Settings) -> Result<Stored, End> {
        super::open(disk, identity, settings, &StoreList::default())
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _gone = std::fs::remove_dir_all(&self.0);
        }
    }

    const LIST: &str = "m0=127.0.0.1:7001,m1=127.0.0.1:7002";

    fn rejection(end: End) -> String {
        match end {
            end @ End::Rejected(_) => end.to_string(),
            other => panic!("{other}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_the_lock_ends_with_a_timeout_a_stop_or_the_lock() {
        let dir = Dir::new("lock");
        let held = FileDisk::open(&dir.0).unwrap();
        let (signal, stop) = watch::channel(false);

        let began = Instant::now();
        let message = rejection(lock(&dir.0, &stop).await.unwrap_err());
        assert!(message.contains("in use") && message.contains("--data-dir"), "{message}");
        assert_eq!(began.elapsed().as_secs(), 15);

        let (stopped, _) = tokio::join!(lock(&dir.0, &stop), async {
            sleep(Duration::from_secs(1)).await;
            signal.send_replace(true)
        });
        assert!(matches!(stopped, Err(End::Stopped)));

        signal.send_replace(false);
        let (locked, ()) = tokio::join!(lock(&dir.0, &stop), async {
            sleep(Duration::from_secs(14)).await;
            drop(held);
        });
        assert!(locked.is_ok());
    }

    #[test]
    fn a_directory_keeps_its_disk_id_and_serves_no_other_member() {
        let dir = Dir::new("identity");
        let config = dir.config("m0", LIST);
        let disk = open_disk(&config).unwrap();
        let Ok(first) = identity(&*disk, &config) else { panic!("a blank directory gets an identity") };
        let Ok(again) = identity(&*disk, &config) else { panic!("and keeps it") };
        assert_eq!(first, again);
        assert!(first.disk != 0 && !first.formed && first.replaces == 0);
        let message = rejection(identity(&*disk, &dir.config("m1", "m1=127.0.0.1:7001")).unwrap_err());
        assert!(message.contains("belongs to member m0") && message.contains("--name"), "{message}");
    }

    #[test]
    fn a_directory_is_rejected_without_a_store_that_it_has_recorded() {
        let dir = Dir::new("stores");
        let disk = open_disk(&dir.config("m0", LIST)).unwrap();
        let stores = StoreList::default();
        let mut recorded = Identity { formed: true, stores: stores.ids(), ..Identity::blank("m0", 1) };
        assert!(record_stores(&disk, &mut recorded, &stores).is_ok());
        recorded.stores.push(1_003);
        assert!(record_stores(&disk, &mut recorded, &stores).is_err());
    }

    #[test]
    fn a_failure_to_create_the_identity_names_the_directory() {
        let dir = Dir::new("unwritable");
        let config = dir.config("m0", LIST);
        let disk = open_disk(&config).unwrap();
        std::fs::create_dir(dir.0.join("identity.new")).unwrap();
        let message = rejection(identity(&*disk, &config).unwrap_err());
        assert!(message.contains(&format!("data directory {}", dir.0.display())), "{message}");
    }

    #[test]
    fn a_deleted_log_is_not_recreated() {
        let dir = Dir::new("gone");
        let config = dir.config("m0", "m0=127.0.0.1:7001");
        let disk = open_disk(&config).unwrap();
        let Ok(identity) = identity(&*disk, &config) else { panic!("blank") };
        assert!(open(&disk, &identity, &config).is_ok(), "the first start makes it");
        assert!(open(&disk, &identity, &config).is_ok());
        std::fs::remove_dir_all(dir.0.join(layout::WAL)).unwrap();
        for _ in 0..2 {
            let Err(End::Corrupt(why)) = open(&disk, &identity, &config) else { panic!("it votes again") };
            assert!(why.contains("the log is missing"), "{why}");
        }
    }

    #[tokio::test]
    async fn a_directory_of_an_earlier_build_is_rejected_and_left_unchanged() {
        fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
            let mut files = BTreeMap::new();
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    files.extend(contents(&path));
                } else {
                    files.insert(path.clone(), std::fs::read(path).unwrap());
                }
            }
            files
        }

        /// The file as the last earlier build wrote it.
        const IDENTITY: &[u8] = b"TRIUNEID\
            \x03\x00\x00\x00\x4c\x00\x00\x00\x46\x2b\x48\x51\x0a\x02\x6d\x30\x10\xfe\x8a\x9c\x8a\xd1\xd7\xe6\
            \xe2\x04\x18\xcd\xb7\xb1\xb8\xa0\xee\xfe\x80\x6e\x22\x0e\x0a\x02\x6d\x30\x10\xfe\x8a\x9c\x8a\xd1\
            \xd7\xe6\xe2\x04\x28\x01\x38\x8b\xfa\xe4\xd1\xcc\xa1\x84\x80\x02\x6a\x04\x72\x61\x66\x74\x70\x01\
            \x7a\x08\x11\x20\x40\x60\x80\x01\x94\x08\x80\x01\x1d\x88\x01\x01";

        for is_restored in [false, true] {
            let dir = Dir::new("older");
            let config = dir.config("m0", "m0=127.0.0.1:7001");
            let disk = open_disk(&config).unwrap();
            let Ok(current) = identity(&*disk, &config) else { panic!("blank") };
            assert!(open(&disk, &current, &config).is_ok());
            let format = u32::from(ClusterVersion::OLDEST.0) - 1;
            if is_restored {
                disk.remove(layout::IDENTITY).unwrap();
                std::fs::write(dir.0.join("restored"), format!("format {format}\na backup\n")).unwrap();
            } else {
                std::fs::write(dir.0.join(layout::IDENTITY), IDENTITY).unwrap();
            }
            drop(disk);
            // Taking the lock would create this file again.
            std::fs::remove_file(dir.0.join(layout::LOCK)).unwrap();

            let before = contents(&dir.0);
            let stores = StoreList::default();
            let restored = restore::restore(&dir.0, &stores, RestoreScope::AllGroups, |_| Ok(String::new()));
            let recover =
                Recover { data_dir: dir.0.clone(), name: None, dry_run: false, allow_empty: false, is_exact: false };
            for message in [
                rejection(crate::host::Host::open(config).await.unwrap_err()),
                with_causes(&restored.unwrap_err()),
                with_causes(&forced::recover(&recover, &stores).unwrap_err()),
            ] {
                assert!(message.contains("earlier build") && message.contains("empty data directory"), "{message}");
            }
            assert!(contents(&dir.0) == before, "the directory was changed");
        }
    }

    #[test]
    fn the_initial_cluster_may_change_until_the_disk_list_is_saved() {
        let dir = Dir::new("list");
        let (config, other) = (dir.config("m0", LIST), dir.config("m0", "m0=127.0.0.1:7001"));
        let disk = open_disk(&config).unwrap();
        let Ok(mut saved) = identity(&*disk, &config) else { panic!("blank") };
        let Ok(changed) = identity(&*disk, &other) else { panic!("bootstrap has not begun") };
        assert_ne!(saved.initial_cluster, changed.initial_cluster);
        saved.listed = vec![triune_storage::ListedMember { name: "m0".to_owned(), disk: saved.disk }];
        saved.save(&*disk).unwrap();
        let message = rejection(identity(&*disk, &other).unwrap_err());
        assert!(message.contains("another --initial-cluster"), "{message}");
        saved.formed = true;
        saved.save(&*disk).unwrap();
        assert!(identity(&*disk, &other).is_ok(), "a formed member ignores the list");
    }

    #[test]
    fn the_protocol_cannot_change_after_formation() {
        let dir = Dir::new("protocol");
        let config = dir.config("m0", LIST);
        let disk = open_disk(&config).unwrap();
        let Ok(blank) = identity(&*disk, &config) else { panic!("blank") };
        assert_eq!(blank.protocols, "raft");
        let zab = Identity { protocols: "zab".to_owned(), ..blank.clone() };
        zab.save(&*disk).unwrap();
        assert_eq!(identity(&*disk, &config).ok(), Some(blank), "bootstrap has not begun");
        Identity { formed: true, ..zab }.save(&*disk).unwrap();
        let message = rejection(identity(&*disk, &config).unwrap_err());
        assert!(message.contains("replicated by zab") && message.contains("--protocol zab"), "{message}");
    }

    #[test]
    fn a_half_recovered_directory_does_not_start() {
        let dir = Dir::new("removed");
        let config = dir.config("m0", LIST);
        let disk = open_disk(&config).unwrap();
        let Ok(mut first) = identity(&*disk, &config) else { panic!("blank") };
        first.formed = true;
        first.forcing = Some(triune_storage::Forcing { disk: 1, cluster: 2 });
        first.save(&*disk).unwrap();
        let message = rejection(identity(&*disk, &config).unwrap_err());
        assert!(message.contains("triune recover --force-new-cluster"), "{message}");
        first.forcing = None;
        first.save(&*disk).unwrap();
        assert!(identity(&*disk, &config).is_ok());
    }

    #[test]
    fn a_retired_directory_gets_a_new_disk_id_and_remembers_the_old() {
        let dir = Dir::new("retire");
        let config = dir.config("m0", LIST);
        let old = {
            let disk = open_disk(&config).unwrap();
            let Ok(old) = identity(&*disk, &config) else { panic!("blank") };
            disk.create_dir_all(layout::WAL).unwrap();
            old.disk
        };
        retire(&config).unwrap();
        let disk = open_disk(&config).unwrap();
        let Ok(new) = identity(&*disk, &config) else { panic!("blank again") };
        assert_ne!(new.disk, old);
        assert_eq!(new.replaces, old);
        let names = disk.list("").unwrap();
        assert!(
            names.contains(&format!("retired-{old:016x}")) && !names.contains(&layout::WAL.to_owned()),
            "{names:?}"
        );
    }
}
