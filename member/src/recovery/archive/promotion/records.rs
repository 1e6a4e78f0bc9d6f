//! The objects of a promotion.
//!
//! | key | written by | content |
//! |---|---|---|
//! | `roll-call` | the command | a number, which both sides repeat in their records |
//! | `primary` | the primary's leader | [`PrimaryRecord`] |
//! | `standbys/ID/NAME` | each member of a standby | [`StandbyRecord`] |
//! | `attempts/N/fence`, `attempts/N/aborted` | the command | nothing |
//! | `attempts/N/target` | the command | [`Target`] |
//! | `attempts/N/ballots/` | the command | see `decision.rs` |
//! | `end` | the command | [`End`] |
//! | `serving` | the new cluster, after its first write | nothing |

use prost::Message;
use triune_storage::ListedMember;
use triune_transport::ClusterId;

use crate::format::cut::Fence;
use crate::recovery::archive::error::ArchiveError;
use crate::recovery::archive::manifest::CutKey;
use crate::recovery::archive::objects::Archive;
use crate::system::bootstrap::cluster_id;

/// The decision that a standby succeeds a cluster. It cannot be undone.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct End {
    /// The last cut that the successor has. Later cuts can exist, but are not part of its history.
    #[prost(message, required, tag = "1")]
    pub cut: CutKey,
    /// The [ID](StandbyRecord::standby) of the standby that takes over.
    #[prost(fixed64, tag = "2")]
    pub standby: u64,
    /// The initial members of the successor, sorted by name. This replaces its bootstrap, which would need all of them.
    #[prost(message, repeated, tag = "3")]
    pub members: Vec<ListedMember>,
    /// Whether the cut has every write that the old cluster has acknowledged.
    #[prost(bool, tag = "4")]
    pub is_lossless: bool,
}

impl End {
    /// Returns the ID of the new cluster.
    pub fn successor(&self) -> ClusterId {
        ClusterId(cluster_id(&self.members))
    }
}

/// The cut that the standby must reach before an attempt is decided.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Target {
    #[prost(uint64, tag = "1")]
    pub(crate) attempt: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) cut: CutKey,
}

/// What the primary's leader has last reported.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct PrimaryRecord {
    /// The last roll call that it has read.
    #[prost(uint64, tag = "1")]
    pub(crate) roll_call: u64,
    /// Whether it obeys a fence.
    #[prost(bool, tag = "2")]
    pub(crate) allows_standby: bool,
    /// Whether its last cut has succeeded, and can be restored.
    #[prost(bool, tag = "3")]
    pub(crate) is_archiving: bool,
    /// The names of its SQL sources.
    #[prost(string, repeated, tag = "4")]
    pub(crate) sources: Vec<String>,
}

impl PrimaryRecord {
    /// Returns the text for the operator if the primary would ignore a fence.
    pub(crate) fn refusal(&self) -> Option<&'static str> {
        (!self.allows_standby)
            .then_some("the primary allows no standby; start its members with --archive-allow-standby")
    }
}

/// What one member of a standby has last reported.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StandbyRecord {
    /// The standby's ID, which is a hash of its `--initial-cluster`.
    #[prost(fixed64, tag = "1")]
    pub standby: u64,
    /// The member's name.
    #[prost(string, tag = "2")]
    pub member: String,
    /// The last cut that it has applied. `None` while it imports the base snapshots.
    #[prost(message, optional, tag = "3")]
    pub cut: Option<CutKey>,
    /// Why the member does not follow the archive, or could not take over.
    #[prost(string, optional, tag = "5")]
    pub error: Option<String>,
    /// The Unix time in ms at which the member uploaded this record.
    #[prost(uint64, tag = "6")]
    pub(crate) put_at_ms: u64,
    /// The random ID of the process that has uploaded this record, or 0 if it has stopped. A process that finds another
    /// ID in place of its own has a duplicate, and a promotion could choose the wrong one.
    #[prost(fixed64, tag = "7")]
    pub(crate) process: u64,
    /// All members of the standby, sorted by name. Those that do not respond on their peer ports have the disk ID 0.
    #[prost(message, repeated, tag = "8")]
    pub(crate) members: Vec<ListedMember>,
    /// The last roll call after which the member has rehearsed its start.
    #[prost(uint64, tag = "9")]
    pub(crate) roll_call: u64,
    /// The target of the open attempt, once `cut` is as close to it as the bucket allows.
    #[prost(message, optional, tag = "10")]
    pub(crate) settled: Option<Target>,
    /// How far `cut` was behind the newest cut in the bucket.
    #[prost(uint64, tag = "11")]
    pub(crate) backlog_ms: u64,
    /// The names of its SQL sources.
    #[prost(string, repeated, tag = "12")]
    pub(crate) sources: Vec<String>,
    /// Whether it archives after a promotion.
    #[prost(bool, tag = "13")]
    pub(crate) has_archive: bool,
}

impl StandbyRecord {
    /// Progress alone is uploaded only this often, because a bucket with versioning keeps each upload.
    pub(crate) const RENEWAL_MS: u64 = 60_000;

    /// Returns how far the member is behind the `newest` cut, or `None` while it imports the base snapshots.
    ///
    /// A member that reports no error is assumed to keep pace until its next record is overdue.
    pub fn lag_ms(&self, newest: CutKey) -> Option<u64> {
        let lag_ms = newest.log_ms.saturating_sub(self.cut?.log_ms);
        let is_overdue = newest.wall_time_ms.saturating_sub(self.put_at_ms) > Self::RENEWAL_MS * 3 / 2;
        Some(if is_overdue || self.error.is_some() { lag_ms } else { lag_ms.min(self.backlog_ms) })
    }

    /// Returns the disk ID with which `name` has responded to this member.
    pub(super) fn disk_of(&self, name: &str) -> Option<u64> {
        self.members.iter().find(|member| member.name == name && member.disk != 0).map(|member| member.disk)
    }

    pub(super) fn reaches_majority(&self) -> bool {
        2 * self.members.iter().filter(|member| member.disk != 0).count() > self.members.len()
    }

    fn key(&self) -> String {
        format!("{STANDBYS}{:016x}/{}", self.standby, self.member)
    }
}

/// Each of these fails if the bucket does, or if an object is corrupt.
#[expect(clippy::missing_errors_doc, reason = "see above")]
impl Archive {
    /// Whether an attempt has begun, and has not been aborted.
    pub fn is_fenced(&self) -> Result<bool, ArchiveError> {
        Ok(self.fence(None)?.is_some_and(Fence::is_raised))
    }

    /// Returns the state of the last attempt. If that is still the `known` one, it takes one read.
    pub fn fence(&self, mut known: Option<Fence>) -> Result<Option<Fence>, ArchiveError> {
        while self.exists(&fence_key(Fence::after(known)))? {
            known = Some(Fence::after(known));
        }
        Ok(known)
    }

    /// Begins an attempt. The previous one must have been aborted.
    pub fn put_fence(&self, attempt: u64) -> Result<(), ArchiveError> {
        self.put_message(&fence_key(Fence::raised(attempt)), &())
    }

    /// Returns the end, if a standby was promoted.
    pub fn end(&self) -> Result<Option<End>, ArchiveError> {
        self.find_message(END)
    }

    /// Reads the records of all members of all standbys, in the order of their IDs.
    pub fn standbys(&self) -> Result<Vec<StandbyRecord>, ArchiveError> {
        self.list(STANDBYS, "")?.iter().filter_map(|key| self.find_replaceable(key).transpose()).collect()
    }

    /// Publishes a decision to promote.
    pub(crate) fn put_end(&self, end: &End) -> Result<(), ArchiveError> {
        self.put_message(END, end)
    }

    /// Publishes a decision to abort.
    pub(super) fn put_aborted(&self, attempt: u64) -> Result<(), ArchiveError> {
        self.put_message(&fence_key(Fence::lifted(attempt)), &())
    }

    pub(crate) fn target(&self, attempt: u64) -> Result<Option<Target>, ArchiveError> {
        self.find_replaceable(&attempt_key(attempt, TARGET))
    }

    pub(super) fn put_target(&self, target: &Target) -> Result<(), ArchiveError> {
        self.put_message(&attempt_key(target.attempt, TARGET), target)
    }

    /// Returns 0 before the first roll call.
    pub(crate) fn roll_call(&self) -> Result<u64, ArchiveError> {
        Ok(self.find_replaceable(ROLL_CALL)?.unwrap_or(0))
    }

    pub(super) fn put_roll_call(&self, number: u64) -> Result<(), ArchiveError> {
        self.put_message(ROLL_CALL, &number)
    }

    /// A primary without a record allows no standby.
    pub(crate) fn primary(&self) -> Result<PrimaryRecord, ArchiveError> {
        Ok(self.find_replaceable(PRIMARY)?.unwrap_or_default())
    }

    pub(crate) fn put_primary(&self, record: &PrimaryRecord) -> Result<(), ArchiveError> {
        self.put_message(PRIMARY, record)
    }

    /// Reads what the bucket has under the key of `own`.
    pub(crate) fn standby(&self, own: &StandbyRecord) -> Result<Option<StandbyRecord>, ArchiveError> {
        self.find_replaceable(&own.key())
    }

    pub(crate) fn put_standby(&self, record: &StandbyRecord) -> Result<(), ArchiveError> {
        self.put_message(&record.key(), record)
    }

    pub(super) fn is_serving(&self) -> Result<bool, ArchiveError> {
        self.exists(SERVING)
    }

    pub(crate) fn put_serving(&self) -> Result<(), ArchiveError> {
        self.put_message(SERVING, &())
    }

    /// Reads an object that its writer replaces. A corrupt one counts as absent, so that it cannot prevent a promotion.
    fn find_replaceable<M: Message + Default>(&self, key: &str) -> Result<Option<M>, ArchiveError> {
        match self.find_message(key) {
            Err(ArchiveError::Corrupt { .. }) => Ok(None),
            result => result,
        }
    }
}

pub(super) fn attempt_key(attempt: u64, name: &str) -> String {
    format!("attempts/{attempt}/{name}")
}

fn fence_key(fence: Fence) -> String {
    attempt_key(fence.attempt, if fence.is_lifted { "aborted" } else { "fence" })
}

const ROLL_CALL: &str = "roll-call";
const PRIMARY: &str = "primary";
const STANDBYS: &str = "standbys/";
const TARGET: &str = "target";
const END: &str = "end";
const SERVING: &str = "serving";
