//! The receipts of forwarded writes, which outlive the leader that has made them.
//!
//! A receipt is a hidden key that commits with a request's writes, and holds its serial number and its replies. A script
//! has one too (`scripting/receipts.rs`), but its leader knows the replies before the commit. Those of a batch exist
//! only when it is applied, so every replica computes them, including those of its reads.
//!
//! A member whose write has lost its leader sends an *inquiry*: a batch with the same [`Receipt`] and no commands.
//! `leader/router/receipts.rs` has that side.
//!
//! | the stored serial is | a write | an inquiry |
//! |---|---|---|
//! | missing or lower | runs, and stores its replies | stores and returns [`End::TryAgain`]: the write has not run |
//! | equal | returns the stored replies | returns the stored replies |
//! | higher | returns [`End::Unknown`] | returns [`End::Unknown`] |
//!
//! 1. A write runs at most once, and never after an inquiry has reported that it has not run.
//! 2. A receipt outlasts every inquiry that may report its absence. Both times derive from [`Receipt::sent_ms`], so
//!    this does not depend on the members' clocks.
//! 3. Receipts are replicated state. If one reply can differ between replicas, all are left out. Such a command never
//!    shares its batch with another connection.
//! 4. A reply that takes too much memory is stored as an empty one, which closes only its own connection. A popped element
//!    replaces the memory that it has freed, so it is kept even if the memory is full.

use bytes::Bytes;
use prost::Message;

use super::{End, ReadSet, Replies, WireReplies};
use crate::model::command::Command;
use crate::model::databases::FORWARDED_DB;
use crate::model::keyspace::{Access, Keyspace};

/// Names the receipt of a [`Batch`](super::Batch).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Receipt {
    /// The hidden key. Its sender uses it for one write at a time.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The same for a write and its inquiries, and higher for the next write with this key.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The sender's estimate of log time when it sent the write.
    #[prost(uint64, tag = "3")]
    pub sent_ms: u64,
}

/// The receipt of a batch that is running.
#[derive(Debug)]
pub(super) struct PendingReceipt {
    receipt: Receipt,
    /// For each reply so far, in all sections, whether it is stored.
    is_kept: Vec<bool>,
    /// The size of those that are.
    kept_bytes: u64,
    /// How much memory further replies may add.
    spare_bytes: u64,
    /// False once a read has had a reply that cannot be stored.
    has_replies: bool,
}

/// The value of a receipt's key.
#[derive(Message)]
struct Stored {
    #[prost(uint64, tag = "1")]
    serial: u64,
    /// `None` if they were left out.
    #[prost(message, optional, tag = "2")]
    replies: Option<WireReplies>,
}

impl Receipt {
    /// Replies up to this size add little to a receipt. They are stored even if other receipts take much memory, and
    /// need not be cleared.
    pub(crate) const SHORT_BYTES: usize = 4 << 10;

    /// Returns the result of an earlier batch with this receipt, or `None` if there was none.
    pub(super) fn earlier_result(&self, keyspace: &Keyspace) -> Option<Replies> {
        let encoded = self.encoded(keyspace)?;
        // This skips the replies. A protobuf number is a message with the field 1.
        let Ok(serial) = u64::decode(encoded) else { return Some(ended(End::Unknown)) };
        if serial < self.serial {
            return None;
        }
        let replies = Stored::decode(encoded).ok().and_then(|stored| stored.replies);
        Some(replies.filter(|_| serial == self.serial).map_or_else(|| ended(End::Unknown), Replies::from))
    }

    /// Answers an inquiry that has found no earlier result, and makes sure that the write never runs.
    pub(super) fn fence(&self, keyspace: &mut Keyspace, now_ms: u64) -> Replies {
        // The write may have had a receipt that has expired.
        let is_late = now_ms.saturating_sub(self.sent_ms) >= RECEIPT_LIFETIME_MS;
        let replies = ended(if is_late { End::Unknown } else { End::TryAgain });
        self.store(keyspace, now_ms, Some(replies.clone()));
        replies
    }

    fn encoded<'a>(&self, keyspace: &'a Keyspace) -> Option<&'a [u8]> {
        keyspace.stored(FORWARDED_DB, &self.key)?.string().ok()
    }

    fn store(&self, keyspace: &mut Keyspace, now_ms: u64, replies: Option<Replies>) {
        let encoded = Stored { serial: self.serial, replies: replies.map(WireReplies::from) }.encode_to_vec();
        let deadline_ms = self.sent_ms.clamp(now_ms, now_ms + AHEAD_MS_MAX) + RECEIPT_LIFETIME_MS;
        keyspace.view(FORWARDED_DB, now_ms, Access::Write).set(&self.key, &encoded, Some(deadline_ms));
    }
}

impl PendingReceipt {
    /// `bytes_max` is the memory limit of the keyspace, or 0 for none.
    pub(super) fn new(receipt: Receipt, keyspace: &Keyspace, bytes_max: u64) -> Self {
        let total_bytes_max = if bytes_max == 0 { TOTAL_BYTES_MAX } else { TOTAL_BYTES_MAX.min(bytes_max / 16) };
        let replaced_bytes = receipt.encoded(keyspace).map_or(0, <[u8]>::len) as u64;
        let other_bytes = keyspace.database_bytes(FORWARDED_DB).saturating_sub(replaced_bytes);
        let spare_bytes = total_bytes_max.saturating_sub(other_bytes).max(Receipt::SHORT_BYTES as u64);
        Self { receipt, is_kept: Vec::new(), kept_bytes: 0, spare_bytes, has_replies: true }
    }

    /// Whether the replica must compute the replies, even if no client waits there.
    pub(super) const fn needs_replies(&self) -> bool {
        self.has_replies
    }

    /// Records the next reply, and the memory that its command has freed. `command` is `None` if it is invalid.
    pub(super) fn add_reply(&mut self, command: Option<&Command>, reply_bytes: u64, freed_bytes: u64) {
        self.has_replies &= !command.is_some_and(reveals_storage);
        let added_bytes = reply_bytes.saturating_sub(freed_bytes);
        let has_capacity = added_bytes <= self.spare_bytes.clamp(SHORT_REPLY_BYTES, COPY_BYTES_MAX)
            && self.kept_bytes + reply_bytes <= REPLY_BYTES_MAX;
        let is_kept = reply_bytes <= SHORT_REPLY_BYTES || has_capacity;
        if is_kept {
            self.kept_bytes += reply_bytes;
            self.spare_bytes = self.spare_bytes.saturating_sub(added_bytes);
        }
        self.is_kept.push(is_kept);
    }

    /// Stores the receipt of a batch that has ended.
    pub(super) fn store(self, keyspace: &mut Keyspace, now_ms: u64, replies: &Replies) {
        let kept = self.has_replies.then(|| copy_kept(replies, &mut self.is_kept.into_iter()));
        self.receipt.store(keyspace, now_ms, kept);
    }
}

/// Copies the replies, with an empty one in place of each that is not kept.
fn copy_kept(replies: &Replies, is_kept: &mut impl Iterator<Item = bool>) -> Replies {
    let mut kept = ended(replies.end);
    let mut rest = replies.bytes.as_slice();
    let mut start = 0;
    for (&end, is_kept) in replies.ends.iter().zip(&mut *is_kept) {
        let (reply, later) = rest.split_at(end - start);
        if is_kept {
            kept.bytes.extend_from_slice(reply);
        }
        kept.ends.push(kept.bytes.len());
        rest = later;
        start = end;
    }
    // This is the request to send in place of a command that has blocked.
    kept.bytes.extend_from_slice(rest);
    kept.sections = replies.sections.iter().map(|section| copy_kept(section, is_kept)).collect();
    kept
}

fn ended(end: End) -> Replies {
    Replies { end, ..Replies::default() }
}

/// Whether the reply shows how a replica holds or has used its keys, which need not be the same on all.
fn reveals_storage(command: &Command) -> bool {
    let name = command.name;
    name.starts_with("object") || name.starts_with("memory") || name.ends_with("scan") || name == "dump"
}

// These limits decide what an entry stores, so they are part of the log format.
/// How long a receipt is kept. It outlasts every attempt at a script, even if the members' clocks differ by a minute.
pub(crate) const RECEIPT_LIFETIME_MS: u64 = 2 * ReadSet::AGE_MS_MAX;
/// A reply up to this size is always kept. It covers numbers, statuses and most errors.
const SHORT_REPLY_BYTES: u64 = 128;
/// How much memory one reply may add. Those of `GET` and `LMOVE` are copies of what stays in the keyspace.
const COPY_BYTES_MAX: u64 = 1 << 20;
/// A receipt must fit into a string.
const REPLY_BYTES_MAX: u64 = 32 << 20;
/// Once the receipts of a group have this size, or a sixteenth of its memory limit, new ones hold only short copies.
const TOTAL_BYTES_MAX: u64 = 64 << 20;
/// How far a sender's clock can prolong a receipt. No sender waits for nearly as long.
const AHEAD_MS_MAX: u64 = 24 * 60 * 60 * 1000;
