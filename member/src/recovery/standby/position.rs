//! The file `standby`, which says what the rows of a standby are. Without it, they are discarded.
//!
//! It also makes a takeover atomic. The new cluster is recorded before the rows change, and each later step is
//! idempotent. So a start after a crash finishes the takeover without the bucket.

use std::sync::Arc;

use prost::Message;
use triune_storage::{Disk, DiskError, Identity, ListedMember, OpenMode, layout};
use triune_transport::ClusterId;

use super::error::StandbyError;
use crate::format::restore::Rewind;
use crate::recovery::archive::Manifest;
use crate::recovery::restore::{self, Origin, SPOOL};
use crate::state_files::StateFiles;
use crate::store::list::StoreList;
use crate::system::bootstrap::cluster_id;
use crate::system::initial_placement::{RestoreScope, Share};

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Position {
    /// The primary.
    #[prost(fixed64, tag = "1")]
    pub(crate) cluster: u64,
    /// A cut that all groups' rows have reached. Some may be further, but not beyond the spool.
    #[prost(message, required, tag = "4")]
    pub(crate) manifest: Manifest,
    /// This member.
    #[prost(string, tag = "5")]
    pub(crate) name: String,
    /// All members of the standby, on which this member's share of the data groups depends.
    #[prost(string, repeated, tag = "6")]
    pub(crate) names: Vec<String>,
    /// Set when a takeover begins. The rows are then exactly at the cut, and may be detached.
    #[prost(message, optional, tag = "7")]
    pub(crate) founding: Option<Founding>,
}

/// The cluster that a standby's directory joins as an initial member.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Founding {
    /// Sorted by name. It includes this member.
    #[prost(message, repeated, tag = "1")]
    pub(crate) members: Vec<ListedMember>,
    /// See [`Rewind`].
    #[prost(bool, tag = "2")]
    pub(crate) is_exact: bool,
    #[prost(bool, tag = "3")]
    pub(crate) is_promotion: bool,
}

impl Position {
    /// Returns `None` if the file is missing, empty or corrupt.
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, DiskError> {
        let file = match disk.open(layout::STANDBY, OpenMode::Read) {
            Err(DiskError::NotFound { .. }) => return Ok(None),
            result => result?,
        };
        let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
        let len = file.read_at(0, &mut bytes)?;
        bytes.truncate(len);
        Ok(Self::decode(bytes.as_slice()).ok().filter(|position| !position.manifest.groups.is_empty()))
    }

    pub(super) fn save(&self, disk: &dyn Disk) -> Result<(), DiskError> {
        let file = disk.open(NEW_FILE, OpenMode::Create)?;
        file.set_len(0)?;
        file.write_at(0, &self.encode_to_vec())?;
        file.sync()?;
        disk.rename(NEW_FILE, layout::STANDBY)?;
        disk.sync_dir("")
    }

    /// The groups that the directory has.
    pub(crate) fn scope(&self) -> RestoreScope {
        Share::of(&self.name, self.names.iter().map(String::as_str))
            .map_or(RestoreScope::AllGroups, RestoreScope::Member)
    }

    /// Turns the directory into that of a member whose cluster has formed, and has not run yet. The rows must be closed,
    /// and exactly at the cut.
    pub(crate) fn take_over(
        mut self,
        disk: &Arc<dyn Disk>,
        stores: &StoreList,
        identity: &Identity,
        founding: Founding,
    ) -> Result<(), StandbyError> {
        let own = founding.members.iter().find(|member| member.name == self.name);
        let disk_id = own.ok_or(StandbyError::MemberPromoted)?.disk;
        self.founding = Some(founding.clone());
        self.save(&**disk)?;
        disk.remove_dir_all(SPOOL)?;

        let Founding { members, is_exact, is_promotion } = founding;
        let mut files = StateFiles::open(disk, stores)?;
        for group in self.manifest.data_groups().filter(|group| self.scope().has(*group)) {
            files.add(group)?;
        }
        let origin = Origin::of_cut(ClusterId(self.cluster), &self.manifest);
        let rewind = Rewind { is_exact, is_promotion };
        let revision = restore::detach_all(&files, &origin, rewind)?;
        drop(files);

        let cluster = cluster_id(&members);
        Identity { disk: disk_id, cluster, listed: members, formed: true, ..identity.clone() }.save(&**disk)?;
        // The identity fixes this member's share, so the start need not compare that with its settings.
        Ok(restore::complete(&**disk, &origin.describe(revision, rewind), RestoreScope::AllGroups)?)
    }
}

/// Returns the cluster from which this directory has taken over by a promotion.
pub(crate) fn promoted_from(disk: &dyn Disk) -> Option<ClusterId> {
    let position = Position::read(disk).ok()??;
    position.founding?.is_promotion.then_some(ClusterId(position.cluster))
}

const NEW_FILE: &str = "standby.new";
/// Far more than any manifest.
const BYTES_MAX: u64 = 64 << 20;
