//! The objects by which a standby takes over from the primary, the cluster that writes the archive.
//!
//! ```text
//! promote:  claim ─ write `fence` ─ [wait for the primary's final cut] ─ list the cuts ─ write `end` with the last one
//! standby:  list the cuts ─ look for `fence` ─┬─ none: apply them
//!                                             └─ wait for `end` ─ apply up to it ─ become a cluster
//! primary:  look for `fence` each second ─ log it, and reject all clients ─ stop when there is an `end`
//! ```
//! 1. A standby applies a cut only if it saw no fence *after* it saw the cut. So `end` is never before that cut.
//! 2. A promotion writes a lock object (`claim`), and continues only if it then finds no other. So only one uploads
//!    `end`.
//! 3. `end` names one standby. Any other stays a standby.
//!
//! These need only that a listing or a read shows every upload that has returned.

use prost::Message;

use super::error::ArchiveError;
use super::manifest::CutKey;
use super::objects::Archive;

/// The last cut that the successor of a cluster has.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct End {
    /// Later cuts can exist, but are not part of the successor's history.
    #[prost(message, required, tag = "1")]
    pub cut: CutKey,
    /// The [ID](StandbyRecord::standby) of the standby that takes over.
    #[prost(fixed64, tag = "2")]
    pub standby: u64,
}

/// The progress of one member of a standby.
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
    /// How many members the standby has. It needs all of them to form a cluster.
    #[prost(uint32, tag = "4")]
    pub initial_members: u32,
    /// Why the member does not follow the archive.
    #[prost(string, optional, tag = "5")]
    pub error: Option<String>,
    /// The Unix time in ms at which the member uploaded this record, rounded down to [`Self::RENEWAL_MS`].
    #[prost(uint64, tag = "6")]
    pub put_at_ms: u64,
    /// The random ID of the process that has uploaded this record, or 0 if it has stopped. A process that finds another
    /// ID in place of its own has a duplicate: one with the same settings, which a promotion would start too.
    #[prost(fixed64, tag = "7")]
    pub process: u64,
}

impl StandbyRecord {
    /// A member that follows the archive uploads its record at least this often.
    pub const RENEWAL_MS: u64 = 10_000;

    fn key(&self) -> String {
        format!("{STANDBYS}{:016x}/{}", self.standby, self.member)
    }

    /// Returns why the standby that has these `records` could not take over at the wall-clock time `now_ms`, if there
    /// is a reason.
    pub fn not_ready_reason(records: &[Self], now_ms: u64) -> Option<String> {
        if let Some(record) = records.iter().find(|record| records.len() < record.initial_members as usize) {
            return Some(format!("only {} of its {} members have started", records.len(), record.initial_members));
        }
        records.iter().find_map(|Self { member, cut, error, put_at_ms, .. }| {
            let silence_ms = now_ms.saturating_sub(*put_at_ms);
            match (error, cut) {
                (Some(error), _) => Some(format!("{member} does not follow the archive: {error}")),
                (None, None) => Some(format!("{member} is still importing the base snapshots")),
                _ if silence_ms > SILENCE_MS_MAX => {
                    Some(format!("{member} has not reported for {} s", silence_ms / 1_000))
                }
                _ => None,
            }
        })
    }
}

/// Each of these fails if the bucket does, or if an object is corrupt.
#[expect(clippy::missing_errors_doc, reason = "see above")]
impl Archive {
    /// Whether a promotion has begun. That cannot be undone.
    pub fn is_fenced(&self) -> Result<bool, ArchiveError> {
        self.exists(FENCE)
    }

    /// Fences the primary, which then rejects writes. The standbys wait for the end.
    pub fn put_fence(&self) -> Result<(), ArchiveError> {
        self.put_message(FENCE, &())
    }

    /// Returns the end, if a promotion is complete.
    pub fn end(&self) -> Result<Option<End>, ArchiveError> {
        self.find_message(END)
    }

    /// Completes a promotion. The caller holds the promotion lock, and has listed the cuts after it uploaded the fence.
    pub fn put_end(&self, end: &End) -> Result<(), ArchiveError> {
        self.put_message(END, end)
    }

    /// Tries to acquire the promotion lock, which allows writing the end, until the Unix time `until_ms`. `id` is a
    /// random number.
    ///
    /// Returns `false` if another promotion holds a lock that lasts beyond `now_ms`. Then both may have failed.
    pub fn try_lock_promotion(&self, id: u64, now_ms: u64, until_ms: u64) -> Result<bool, ArchiveError> {
        let own = format!("{LOCKS}{until_ms:014}-{id:016x}");
        self.put_message(&own, &())?;
        let is_alone = self.list(LOCKS, &format!("{LOCKS}{now_ms:014}"))?.iter().all(|lock| *lock == own);
        if !is_alone {
            self.delete(&own)?;
        }
        Ok(is_alone)
    }

    /// Replaces the record of a standby's member.
    pub fn put_standby(&self, record: &StandbyRecord) -> Result<(), ArchiveError> {
        self.put_message(&record.key(), record)
    }

    /// Whether a running process has replaced the record that this one has uploaded.
    pub fn has_duplicate_process(&self, own: &StandbyRecord) -> Result<bool, ArchiveError> {
        let found = self.standby(&own.key())?;
        Ok(found.is_some_and(|found| found.process != 0 && found.process != own.process))
    }

    /// Records that a member of the standby has joined the successor.
    pub fn put_promoted(&self, member: &str) -> Result<(), ArchiveError> {
        self.put_message(&format!("{PROMOTED}{member}"), &())
    }

    /// Whether a member of this name has joined the successor.
    pub fn is_promoted(&self, member: &str) -> Result<bool, ArchiveError> {
        self.exists(&format!("{PROMOTED}{member}"))
    }

    /// Reads the records of all members of all standbys, in the order of their IDs.
    pub fn standbys(&self) -> Result<Vec<StandbyRecord>, ArchiveError> {
        self.list(STANDBYS, "")?.iter().filter_map(|key| self.standby(key).transpose()).collect()
    }

    /// A corrupt record counts as absent. Its member replaces it soon, and a retired one must not prevent a promotion.
    fn standby(&self, key: &str) -> Result<Option<StandbyRecord>, ArchiveError> {
        match self.find_message(key) {
            Err(ArchiveError::Corrupt { .. }) => Ok(None),
            result => result,
        }
    }
}

const FENCE: &str = "fence";
const END: &str = "end";
const LOCKS: &str = "promotions/";
const STANDBYS: &str = "standbys/";
const PROMOTED: &str = "promoted/";
/// Several renewals, and a margin for clock skew.
const SILENCE_MS_MAX: u64 = 6 * StandbyRecord::RENEWAL_MS;
