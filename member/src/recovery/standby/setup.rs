//! One member of a standby: its settings, its identity and its status.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use triune_storage::bucket::ObjectStore;
use triune_storage::{Disk, DiskError, Identity, layout};
use triune_transport::ClusterId;

use super::error::StandbyError;
use super::position::Position;
use super::replica::Directory;
use crate::machine::protocols::Protocols;
use crate::random::random_id;
use crate::recovery::archive::{Codec, CutKey};
use crate::recovery::restore;
use crate::store::list::StoreList;
use crate::system::bootstrap::list_hash;
use crate::version::ClusterVersion;

/// One member of a standby. Call [`Self::run`] on a thread, and meanwhile poll [`Self::watch_peers`].
pub struct Standby {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) settings: StandbySettings,
    /// Has the disk ID under which the member will vote.
    pub(super) identity: Identity,
    /// Whether this process has created the identity.
    is_new: bool,
    pub(super) status: Arc<Mutex<StandbyStatus>>,
}

/// What a standby follows, and the settings of the member that it will become.
pub struct StandbySettings {
    /// The bucket that holds the archive.
    pub bucket: Arc<dyn ObjectStore>,
    /// The cluster to follow, if the operator has chosen one.
    pub cluster: Option<ClusterId>,
    /// Decrypts the archive.
    pub decrypt: Option<Codec>,
    /// The path of the locked disk.
    pub data_dir: PathBuf,
    /// This member's name, which must be in `initial_cluster`.
    pub name: String,
    /// The address at which the other members reach this one.
    pub peer_addr: String,
    /// The name and the peer address of each member of the standby.
    pub initial_cluster: Vec<(String, String)>,
    /// The consensus protocols, which may differ from the primary's.
    pub protocols: Protocols,
    /// The stores of the cluster.
    pub stores: StoreList,
    /// The names of the member's SQL sources.
    pub sources: Vec<String>,
    /// Whether the member archives after a promotion.
    pub has_archive: bool,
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
    /// The disk ID of each other member, or why it could not form a cluster with this one.
    pub(super) peers: BTreeMap<String, Result<u64, String>>,
    pub(super) problems: BTreeMap<Check, String>,
}

/// What can fail, from the most to the least urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Bucket,
    Replay,
    Duplicate,
    Peers,
    Rehearsal,
    Succession,
    /// Whether the primary allows a standby.
    Permission,
}

impl Standby {
    /// Whether the directory still is a standby's. Once it is restored or has run, the member starts as usual.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn is_needed(disk: &dyn Disk) -> Result<bool, DiskError> {
        Ok(!restore::has_data(disk)?)
    }

    /// Whether the directory has ever replayed an archive as a standby.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn has_followed(disk: &dyn Disk) -> Result<bool, DiskError> {
        Ok(disk.list("")?.iter().any(|name| name == layout::STANDBY))
    }

    /// Opens a locked directory for which [`Self::is_needed`] holds. An empty one gets a disk ID.
    ///
    /// # Errors
    /// If the disk fails, or the directory belongs to another member.
    pub fn open(disk: Arc<dyn Disk>, settings: StandbySettings) -> Result<Self, StandbyError> {
        let earlier = Identity::load(&*disk)?;
        let is_new = earlier.is_none();
        let disk_id = match earlier {
            Some(earlier) if earlier.name != settings.name => return Err(StandbyError::OtherMember(earlier.name)),
            Some(earlier) => earlier.disk,
            None => random_id().map_err(StandbyError::Random)?,
        };
        // This marks the directory before it has an identity, with which it would start as an empty member.
        if Position::read(&*disk)?.is_none() {
            restore::begin(&*disk)?;
        }
        let identity = Identity {
            initial_cluster: list_hash(&settings.initial_cluster),
            protocols: settings.protocols.to_string(),
            stores: settings.stores.ids(),
            format: ClusterVersion::OLDEST.0.into(),
            ..Identity::blank(&settings.name, disk_id)
        };
        identity.save(&*disk)?;

        let mut status = StandbyStatus::default();
        if settings.initial_cluster.len() > 1 {
            status.problems.insert(Check::Peers, "connecting to the other members".into());
        }
        Ok(Self { disk, settings, identity, is_new, status: Arc::new(Mutex::new(status)) })
    }

    /// Removes the standby's files if this is its first start, and it has imported nothing. Call it after a failure, so
    /// that the directory can start with other settings.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_if_unused(&self) -> Result<(), StandbyError> {
        // After an earlier start, a promotion may already count on the disk ID.
        if self.is_new && Self::is_needed(&*self.disk)? && Position::read(&*self.disk)?.is_none() {
            restore::cancel(&*self.disk)?;
        }
        Ok(())
    }

    /// Returns a function that reads the current status. It does not keep the directory locked.
    pub fn status_reader(&self) -> Arc<dyn Fn() -> StandbyStatus + Send + Sync> {
        let status = Arc::clone(&self.status);
        Arc::new(move || status.lock().clone())
    }

    /// The same for all members of one standby.
    pub(super) const fn id(&self) -> u64 {
        self.identity.initial_cluster
    }

    /// Lists the members in order.
    pub(super) fn names(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.settings.initial_cluster.iter().map(|(name, _)| name.clone()));
        names.sort();
        names
    }

    pub(super) fn directory(&self) -> Directory<'_> {
        Directory { disk: &self.disk, path: &self.settings.data_dir, stores: &self.settings.stores }
    }

    /// Records the result of a check, and logs a new problem.
    pub(super) fn set_problem(&self, check: Check, problem: Option<String>) {
        let mut status = self.status.lock();
        let earlier = status.problems.remove(&check);
        if let Some(problem) = problem {
            if earlier.as_ref() != Some(&problem) {
                tracing::error!("the standby is not ready: {problem}");
            }
            status.problems.insert(check, problem);
        }
    }
}

impl StandbyStatus {
    /// Returns the most urgent reason why `triune promote` would not count this member.
    pub fn problem(&self) -> Option<&str> {
        self.problems.values().next().map(String::as_str)
    }

    /// Whether the member follows the archive and could serve. The primary's permission is left out, because the standby
    /// cannot change it.
    pub fn is_healthy(&self) -> bool {
        self.reached.is_some() && self.problems.keys().all(|check| *check == Check::Permission)
    }
}

impl fmt::Debug for Standby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Standby").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl fmt::Debug for StandbySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StandbySettings").field("name", &self.name).finish_non_exhaustive()
    }
}
