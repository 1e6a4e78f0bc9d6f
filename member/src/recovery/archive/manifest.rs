//! The manifest of a cut: what each group's state is there, and which objects lead to it.
//!
//! The newest manifest is all that a new leader needs to continue. Times are log times, unless documented otherwise.

use std::fmt;
use std::ops::RangeInclusive;

use prost::Message;
use triune_transport::GroupId;

use super::error::ArchiveError;
use super::objects::{Archive, HOUR_MS, timed_key};
use crate::ids::is_data_group;

/// The fields encoded in a manifest's key. Keys sort by `log_ms`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct CutKey {
    /// The log time of the cut. It is higher than that of the previous cut.
    #[prost(uint64, tag = "1")]
    pub log_ms: u64,
    /// The wall-clock time of the cut, as Unix time in ms.
    #[prost(uint64, tag = "2")]
    pub wall_time_ms: u64,
    /// The log time since which every second can be restored, or 0 if this cut cannot.
    #[prost(uint64, tag = "3")]
    pub since_ms: u64,
}

impl CutKey {
    /// Whether every group has a base snapshot, and all entries from there to this cut.
    pub const fn is_restorable(self) -> bool {
        self.since_ms != 0
    }

    pub(super) fn parse(key: &str) -> Option<Self> {
        let mut numbers = key.rsplit('/').next()?.split('-').map(|number| number.parse().ok());
        let key = Self { log_ms: numbers.next()??, wall_time_ms: numbers.next()??, since_ms: numbers.next()?? };
        numbers.next().is_none().then_some(key)
    }
}

/// The key within the cluster's directory.
impl fmt::Display for CutKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", timed_key(CUTS, self.log_ms), self.wall_time_ms, self.since_ms)
    }
}

/// The object that completes a cut.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Manifest {
    /// Identifies the object.
    #[prost(message, required, tag = "1")]
    pub key: CutKey,
    /// The cut at which `objects` begin. `None` for a cluster's first.
    #[prost(message, optional, tag = "2")]
    pub previous: Option<CutKey>,
    /// All groups of the cluster, in order.
    #[prost(message, repeated, tag = "3")]
    pub groups: Vec<GroupManifest>,
    /// The entries since the previous cut, in the order in which they must be applied.
    #[prost(message, repeated, tag = "4")]
    pub objects: Vec<EntriesObject>,
    /// The cluster version at the cut.
    #[prost(uint32, tag = "5")]
    pub version: u32,
    /// The cluster that this one was restored from, or 0.
    #[prost(fixed64, tag = "6")]
    pub parent: u64,
    /// How long the cluster accepts writes after it has lost the bucket, or 0 for no limit.
    #[prost(uint64, tag = "7")]
    pub lag_ms_max: u64,
    /// The last time that could not be restored. While this cut cannot, the gap has no end.
    #[prost(message, optional, tag = "8")]
    pub last_gap: Option<Gap>,
    /// How many gaps the cluster's archive has had.
    #[prost(uint64, tag = "9")]
    pub gaps: u64,
    /// How long a successor keeps this archive at least.
    #[prost(uint64, tag = "30")]
    pub retention_ms: u64,
    /// The CRC-32C of the cluster's recipients at the cut, which is 0 without encryption.
    #[prost(fixed32, tag = "31")]
    pub recipients_crc: u32,
}

/// One group at a cut.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GroupManifest {
    /// The group's number.
    #[prost(uint32, tag = "1")]
    pub group: u32,
    /// The last entry of the cut.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The group's digest after that entry.
    #[prost(fixed64, tag = "3")]
    pub digest: u64,
    /// Whether the group accepts no more writes.
    #[prost(bool, tag = "4")]
    pub is_fenced: bool,
    /// Where a restore of this cut begins. `None` from a gap until the next base snapshot is complete.
    #[prost(message, optional, tag = "5")]
    pub base: Option<Base>,
    /// The last cut that lacks some of the group's entries, or 0.
    #[prost(uint64, tag = "6")]
    pub(super) gap_ms: u64,
    /// See [`CutPoint`](crate::format::cut::CutPoint).
    #[prost(uint64, tag = "7")]
    pub(super) recovered_at: u64,
    /// What a restore must read after the base snapshot, in bytes. It decides when the next base snapshot is due.
    #[prost(uint64, tag = "8")]
    pub(super) weight: u64,
    /// The attempt of the group's last [`Fence`](crate::format::cut::Fence), or 0.
    #[prost(uint64, tag = "9")]
    pub fence_attempt: u64,
}

/// A group's snapshot in the archive. One without parts represents the empty state before the first entry.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Base {
    /// The directory with the parts, which are numbered from 0.
    #[prost(string, tag = "1")]
    pub(super) directory: String,
    #[prost(uint32, tag = "2")]
    pub(super) parts: u32,
    /// The size of the snapshot.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The last entry that the snapshot includes.
    #[prost(uint64, tag = "4")]
    pub index: u64,
    /// All later entries are in the cuts after this time.
    #[prost(uint64, tag = "5")]
    pub(super) after_ms: u64,
    /// The cluster version when it was requested.
    #[prost(uint32, tag = "6")]
    pub(super) version: u32,
    /// Like [`Manifest::recipients_crc`], for the keys to which the snapshot is encrypted.
    #[prost(fixed32, tag = "7")]
    pub(super) recipients_crc: u32,
}

impl Base {
    /// Records the cluster's recipients with which the snapshot was uploaded.
    pub(crate) fn with_recipients(self, recipients: &str) -> Self {
        Self { recipients_crc: crc32c::crc32c(recipients.as_bytes()), ..self }
    }
}

/// An object with entries.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EntriesObject {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    /// Its entries, in their order.
    #[prost(message, repeated, tag = "2")]
    pub ranges: Vec<EntryRange>,
}

/// Consecutive entries of one group.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct EntryRange {
    /// The group's number.
    #[prost(uint32, tag = "1")]
    pub group: u32,
    /// The index of the first entry.
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// The index of the last entry.
    #[prost(uint64, tag = "3")]
    pub last: u64,
    /// The size of the entries in their object, or 0 if they are not in one yet.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
}

/// A period that cannot be restored. The bounds are Unix times in ms.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Gap {
    /// The last time before the gap that can be restored.
    #[prost(uint64, tag = "1")]
    pub from_wall_time_ms: u64,
    /// The first time after it, or `None` while the gap lasts.
    #[prost(uint64, optional, tag = "2")]
    pub to_wall_time_ms: Option<u64>,
}

impl Manifest {
    /// Returns `None` for a group that the cluster did not have at the cut.
    pub fn group(&self, id: GroupId) -> Option<&GroupManifest> {
        self.groups.get(self.groups.binary_search_by_key(&id.0, |group| group.group).ok()?)
    }

    /// Lists the data groups.
    pub fn data_groups(&self) -> impl Iterator<Item = GroupId> + Clone {
        self.groups.iter().map(|group| GroupId(group.group)).filter(|group| is_data_group(*group))
    }

    /// Whether the cluster accepts no write after this cut, unless this attempt to promote a standby is aborted.
    pub fn is_final(&self, attempt: u64) -> bool {
        self.groups.iter().all(|group| group.is_fenced && group.fence_attempt == attempt)
    }

    /// A restore of this cut needs no entries from the cuts up to this time.
    pub(super) fn horizon_ms(&self) -> u64 {
        self.groups.iter().map(|group| group.base.as_ref().map_or(0, |base| base.after_ms)).min().unwrap_or(0)
    }
}

impl Archive {
    /// Uploads a manifest. From then on, its cut is part of the archive.
    ///
    /// # Errors
    /// If the bucket fails. The object may then exist or not.
    pub fn put_manifest(&self, manifest: &Manifest) -> Result<(), ArchiveError> {
        self.put_message(&manifest.key.to_string(), manifest)
    }

    /// Reads a manifest.
    ///
    /// # Errors
    /// If the bucket fails, or the object is missing or corrupt.
    pub fn manifest(&self, key: CutKey) -> Result<Manifest, ArchiveError> {
        self.get_message(&key.to_string())
    }

    /// Rejects the archive of an earlier build. Call it before writing to the directory of another cluster.
    ///
    /// # Errors
    /// Only [`ArchiveError::Older`]. Other failures are left to the requests that follow, which may retry.
    pub fn check_format(&self) -> Result<(), ArchiveError> {
        let Ok(Some(newest)) = self.newest_cut(|_| true) else { return Ok(()) };
        match self.manifest(newest) {
            Err(error @ ArchiveError::Older { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    /// Lists the cuts after this log time, in order.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn cuts_after(&self, log_ms: u64) -> Result<Vec<CutKey>, ArchiveError> {
        self.first_cuts_after(log_ms, usize::MAX)
    }

    /// Like [`Self::cuts_after`], but with a single listing. Use it only if few cuts are expected.
    pub(crate) fn recent_cuts_after(&self, log_ms: u64) -> Result<Vec<CutKey>, ArchiveError> {
        let keys = self.list(CUTS, &timed_key(CUTS, log_ms.saturating_add(1)))?;
        Ok(keys.iter().filter_map(|key| CutKey::parse(key)).collect())
    }

    /// Like [`Self::cuts_after`], but lists no further hour once it has `enough` cuts.
    pub(super) fn first_cuts_after(&self, log_ms: u64, enough: usize) -> Result<Vec<CutKey>, ArchiveError> {
        let after = timed_key(CUTS, log_ms.saturating_add(1));
        let mut cuts = Vec::new();
        for hour in self.hours(log_ms..=u64::MAX)? {
            cuts.extend(self.cuts_in(&hour, &after)?);
            if cuts.len() >= enough {
                break;
            }
        }
        Ok(cuts)
    }

    /// Returns the newest cut that is `wanted`. It lists one hour at a time.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn newest_cut(&self, wanted: impl Fn(CutKey) -> bool) -> Result<Option<CutKey>, ArchiveError> {
        self.newest_cut_until(u64::MAX, wanted)
    }

    /// Like [`Self::newest_cut`], among the cuts up to this log time.
    pub(super) fn newest_cut_until(
        &self,
        log_ms: u64,
        wanted: impl Fn(CutKey) -> bool,
    ) -> Result<Option<CutKey>, ArchiveError> {
        for hour in self.hours(0..=log_ms)?.iter().rev() {
            if let Some(cut) = self.cuts_in(hour, "")?.into_iter().rfind(|cut| cut.log_ms <= log_ms && wanted(*cut)) {
                return Ok(Some(cut));
            }
        }
        Ok(None)
    }

    /// Lists the directories that can have cuts of these log times. One listing of a month would take longer than a
    /// request may.
    fn hours(&self, log_ms: RangeInclusive<u64>) -> Result<Vec<String>, ArchiveError> {
        let wanted = log_ms.start() / HOUR_MS..=log_ms.end() / HOUR_MS;
        let mut hours = self.directories(CUTS)?;
        hours.retain(|hour| hour.parse().is_ok_and(|hour| wanted.contains(&hour)));
        Ok(hours)
    }

    /// Lists the cuts of one hour whose keys are greater than `after`.
    fn cuts_in(&self, hour: &str, after: &str) -> Result<Vec<CutKey>, ArchiveError> {
        Ok(self.list(&format!("{CUTS}{hour}/"), after)?.iter().filter_map(|key| CutKey::parse(key)).collect())
    }
}

pub(super) const CUTS: &str = "cuts/";
