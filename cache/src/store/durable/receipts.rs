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
//! 3. Receipts are replicated state. Replies that can differ between replicas are left out, and so are very large ones.

use bytes::Bytes;
use prost::Message;

use super::{End, ReadSet, Replies, WireReplies};
use crate::model::command::Command;
use crate::model::databases::RECEIPTS_DB;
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
    /// The size of the replies to reads so far.
    read_bytes: usize,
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
        let encoded = keyspace.stored(RECEIPTS_DB, &self.key)?.string().ok()?;
        // This skips the replies. A protobuf number is a message with the field 1.
        let serial = u64::decode(encoded).ok().filter(|serial| *serial >= self.serial)?;
        let replies = Stored::decode(encoded).ok().and_then(|stored| stored.replies);
        Some(replies.filter(|_| serial == self.serial).map_or_else(|| ended(End::Unknown), Replies::from))
    }

    /// Answers an inquiry that has found no earlier result, and makes sure that the write never runs.
    pub(super) fn fence(&self, keyspace: &mut Keyspace, now_ms: u64) -> Replies {
        // The write may have had a receipt that has expired.
        let is_late = now_ms.saturating_sub(self.sent_ms) >= RECEIPT_LIFETIME_MS;
        let replies = ended(if is_late { End::Unknown } else { End::TryAgain });
        self.store(keyspace, now_ms, Some(&replies));
        replies
    }

    fn store(&self, keyspace: &mut Keyspace, now_ms: u64, replies: Option<&Replies>) {
        let encoded = Stored { serial: self.serial, replies: replies.cloned().map(WireReplies::from) }.encode_to_vec();
        let deadline_ms = self.sent_ms.clamp(now_ms, now_ms + AHEAD_MS_MAX) + RECEIPT_LIFETIME_MS;
        keyspace.view(RECEIPTS_DB, now_ms, Access::Write).set(&self.key, &encoded, Some(deadline_ms));
    }
}

impl PendingReceipt {
    pub(super) const fn new(receipt: Receipt) -> Self {
        Self { receipt, read_bytes: 0, has_replies: true }
    }

    /// Whether the replica must compute the replies, even if no client waits there.
    pub(super) const fn needs_replies(&self) -> bool {
        self.has_replies
    }

    /// Records a command that changes nothing, and the size of its reply.
    pub(super) fn add_read(&mut self, command: &Command, reply_bytes: usize) {
        self.read_bytes += reply_bytes;
        self.has_replies &= self.read_bytes <= READ_BYTES_MAX && !reveals_storage(command);
    }

    /// Stores the receipt of a batch that has ended.
    pub(super) fn store(self, keyspace: &mut Keyspace, now_ms: u64, replies: &Replies) {
        let bytes = replies.bytes_with_sections();
        let has_capacity = bytes <= REPLY_BYTES_MAX && keyspace.database_bytes(RECEIPTS_DB) < TOTAL_BYTES_MAX;
        let keeps_replies = self.has_replies && (bytes <= Receipt::SHORT_BYTES || has_capacity);
        self.receipt.store(keyspace, now_ms, keeps_replies.then_some(replies));
    }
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
/// The replies to reads are new copies of keys, and count towards `maxmemory`. Those to pops replace what they remove.
const READ_BYTES_MAX: usize = 1 << 20;
/// A receipt must fit into a string.
const REPLY_BYTES_MAX: usize = 32 << 20;
/// Once the receipts of a group have this size, new ones hold only short replies. Scripts use at most half of it for theirs.
const TOTAL_BYTES_MAX: u64 = 128 << 20;
/// How far a sender's clock can prolong a receipt. No sender waits for nearly as long.
const AHEAD_MS_MAX: u64 = 24 * 60 * 60 * 1000;
