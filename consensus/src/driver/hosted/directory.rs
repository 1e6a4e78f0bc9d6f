//! The files of a hosted replica.
//!
//! ```text
//! LOCK           locked while the replica runs
//! identity       the node, group and protocol, and the first voters
//! wal/           the log and the votes
//! snapshot       the last saved state, with a checksum
//! snapshot.new   its successor, until that is durable
//! ```
//!
//! 1. A replica exists once `identity` records that it has a log. It has sent nothing before, so an interrupted first
//!    start can be repeated.
//! 2. A replica that may have lost a vote does not open. Corrupt entries alone are repaired from the leader.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Disk, DiskError, Identity, ListedMember, OpenMode, StreamId, Wal, WalConfig, layout};
use triune_transport::NodeId;

use super::config::{HostedConfig, Start};
use super::error::OpenError;
use crate::{Configuration, Recovered};

/// A directory whose owner has been checked. It stays locked until this value and the log are dropped.
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    identity: Identity,
}

impl Directory {
    pub(super) fn open(disk: Arc<dyn Disk>, config: &HostedConfig, protocol: &str) -> Result<Self, OpenError> {
        let node = config.protocol.node;
        let owner = format!("node {} of {protocol} group {}", node.0, config.protocol.group.0);
        let has_log = Wal::exists(&*disk, layout::WAL)?;
        match Identity::load(&*disk)? {
            Some(found) if found.name != owner => Err(OpenError::Mismatch { found: found.name, expected: owner }),
            Some(identity) if identity.has_log => {
                if identity.removed {
                    return Err(OpenError::DataLost("the log lacks entries that it had acknowledged"));
                }
                if !has_log {
                    return Err(OpenError::DataLost("the log is missing"));
                }
                if config.start != Start::Restart {
                    return Err(OpenError::Exists);
                }
                Ok(Self { disk, identity })
            }
            None if has_log || disk.list("")?.iter().any(|name| name == SNAPSHOT) => {
                Err(OpenError::DataLost("the file `identity` is missing"))
            }
            Some(_) | None => Self::create(disk, Identity::blank(&owner, node.0), &config.start),
        }
    }

    fn create(disk: Arc<dyn Disk>, mut identity: Identity, start: &Start) -> Result<Self, OpenError> {
        let listed = |node: &NodeId| ListedMember { name: String::new(), disk: node.0 };
        identity.listed = match start {
            Start::Bootstrap(voters) => voters.iter().map(listed).collect(),
            Start::Join => Vec::new(),
            Start::Restart => return Err(OpenError::Empty),
        };
        identity.log_salt = random();
        identity.save(&*disk)?;
        // An interrupted first start has left an empty log with another salt.
        if Wal::exists(&*disk, layout::WAL)? {
            disk.remove_dir_all(layout::WAL)?;
        }
        Ok(Self { disk, identity })
    }

    /// Recovers the log, or creates it at the first start.
    pub(super) fn open_log(&mut self, config: &HostedConfig) -> Result<(Wal, Recovered), OpenError> {
        // After a crash during a save, the log may need this space.
        self.remove_partial_snapshot()?;
        let salt = self.identity.log_salt();
        let wal_config = WalConfig { segment_bytes: config.segment_bytes, salt, ..WalConfig::default() };
        let (wal, found) = Wal::open(Arc::clone(&self.disk), layout::WAL, wal_config)?;
        if found.is_doubtful() {
            return Err(OpenError::DataLost("the log is corrupt, and may have lost a vote"));
        }
        if !self.identity.has_log {
            self.identity.has_log = true;
            self.identity.save(&*self.disk)?;
        }

        let stream = found.streams.get(&StreamId(config.protocol.group.0));
        let mut recovered = stream.map(Recovered::from_log).unwrap_or_default();
        if !self.identity.listed.is_empty() {
            recovered.formed = Some(Configuration::of(self.identity.listed.iter().map(|voter| NodeId(voter.disk))));
        }
        Ok((wal, recovered))
    }

    pub(super) fn read_snapshot(&self) -> Result<Option<Bytes>, OpenError> {
        let file = match self.disk.open(SNAPSHOT, OpenMode::Read) {
            Err(DiskError::NotFound { .. }) => return Ok(None),
            opened => opened?,
        };
        let len = usize::try_from(file.len()?).map_err(|_| OpenError::CorruptSnapshot)?;
        Ok(Some(file.read_bytes_at(0, len)?))
    }

    /// Replaces the snapshot atomically and durably. Each attempt writes a new file, so no failed sync is trusted.
    pub(super) fn save_snapshot(&self, state: &[u8]) -> Result<(), DiskError> {
        let saved = self.write_and_rename(state);
        if let Err(DiskError::NoSpace { .. }) = saved {
            self.remove_partial_snapshot()?;
        }
        saved
    }

    /// Prevents any further start.
    pub(super) fn retire(&self) -> Result<(), DiskError> {
        Identity { removed: true, ..self.identity.clone() }.save(&*self.disk)
    }

    fn write_and_rename(&self, state: &[u8]) -> Result<(), DiskError> {
        let file = self.disk.open(SNAPSHOT_NEW, OpenMode::CreateNew)?;
        file.write_at(0, state)?;
        file.sync()?;
        self.disk.rename(SNAPSHOT_NEW, SNAPSHOT)?;
        self.disk.sync_dir("")
    }

    fn remove_partial_snapshot(&self) -> Result<(), DiskError> {
        match self.disk.remove(SNAPSHOT_NEW) {
            Err(DiskError::NotFound { .. }) => Ok(()),
            removed => removed,
        }
    }
}

/// Returns a new number with each call. The standard library seeds its hashers from the operating system.
pub(super) fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
}

const SNAPSHOT: &str = "snapshot";
const SNAPSHOT_NEW: &str = "snapshot.new";
