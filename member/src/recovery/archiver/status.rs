//! The archive's progress, which the coordinator reports to all members.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use triune_transport::GroupId;

use super::settings::ArchiveSettings;
use crate::format::cut::Fence;
use crate::recovery::archive::{ClusterRole, CutKey, Gap, StandbyRecord};

/// The archive's progress, as last reported by the leader of group 0. Times are log times, or 0 if unknown.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ArchiveStatus {
    /// A restore would lack the writes of this many ms. It stays small in an idle cluster, although that makes no cuts.
    #[prost(uint64, tag = "1")]
    pub age_ms: u64,
    /// The newest cut in the bucket.
    #[prost(message, optional, tag = "2")]
    pub last_cut: Option<CutKey>,
    /// Why the last attempt failed, unless one has succeeded since.
    #[prost(string, optional, tag = "3")]
    pub error: Option<String>,
    /// How many gaps the cluster's archive has had.
    #[prost(uint64, tag = "4")]
    pub gaps: u64,
    /// The last of them.
    #[prost(message, optional, tag = "5")]
    pub last_gap: Option<Gap>,
    /// The members of all standbys.
    #[prost(message, repeated, tag = "6")]
    pub standbys: Vec<StandbyRecord>,
    /// Whether this is the current cluster at its URL. `None` until the coordinator has read the bucket.
    #[prost(message, optional, tag = "30")]
    pub role: Option<ClusterRole>,
    /// The public keys in the cluster's state. Empty if there are none. `None` until the first cut.
    #[prost(string, optional, tag = "31")]
    pub recipients: Option<String>,
    /// Whether this member is configured with other recipients, which its next start would store.
    #[prost(bool, tag = "32")]
    pub has_other_recipients: bool,
    /// The last archived entry of each group.
    #[prost(btree_map = "uint32, uint64", tag = "7")]
    pub(super) indexes: BTreeMap<u32, u64>,
    /// When the bucket last had all entries.
    #[prost(uint64, tag = "8")]
    pub(super) current_at_ms: u64,
    /// The last such time that can also be restored.
    #[prost(uint64, tag = "9")]
    pub(super) restorable_at_ms: u64,
    /// The last such time after which no fence was found.
    #[prost(uint64, tag = "10")]
    pub(super) unfenced_at_ms: u64,
    /// The coordinator's `--archive-lag-max`, or 0.
    #[prost(uint64, tag = "11")]
    pub(super) lag_ms_max: u64,
    /// The fence that the groups must log.
    #[prost(message, optional, tag = "12")]
    pub(super) fence: Option<Fence>,
}

impl ArchiveStatus {
    /// Returns how far a standby's member is behind the last cut, or `None` while it imports the base snapshots.
    pub fn lag_ms_of(&self, record: &StandbyRecord) -> Option<u64> {
        record.lag_ms(self.last_cut.unwrap_or_default())
    }

    /// Whether a cluster with a limit on the lag has begun to accept writes.
    pub(crate) const fn has_admitted_writes(&self) -> bool {
        self.unfenced_at_ms != 0
    }

    pub(super) fn archived_indexes(&self) -> BTreeMap<GroupId, u64> {
        self.indexes.iter().map(|(group, index)| (GroupId(*group), *index)).collect()
    }
}

/// This member's copy of the status, which its metrics read.
#[derive(Debug, Default)]
pub(crate) struct SharedStatus(Mutex<Option<ArchiveStatus>>);

impl SharedStatus {
    /// Marks the member as having an archive, whose progress is still unknown.
    pub(crate) fn enable(&self) {
        *self.0.lock() = Some(ArchiveStatus::default());
    }

    /// Returns `None` if the member has no archive.
    pub(crate) fn get(&self) -> Option<ArchiveStatus> {
        self.0.lock().clone()
    }

    pub(super) fn fence(&self) -> Option<Fence> {
        self.0.lock().as_ref()?.fence
    }

    /// Records the fence that was `found` in the bucket.
    ///
    /// A member that allows no standby ignores an open attempt. It still obeys an abort, because the groups may have
    /// been fenced under an earlier setting.
    pub(super) fn on_fence(&self, found: Option<Fence>, settings: &ArchiveSettings) {
        let obeyed = match found {
            Some(open) if open.is_raised() && !settings.allows_standby => {
                open.attempt.checked_sub(1).map(Fence::lifted)
            }
            found => found,
        };
        self.update(|status| status.fence = status.fence.max(obeyed));
    }

    pub(super) fn update(&self, update: impl FnOnce(&mut ArchiveStatus)) {
        update(self.0.lock().get_or_insert_default());
    }
}
