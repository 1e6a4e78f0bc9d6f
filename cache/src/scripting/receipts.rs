//! Deduplicates retries of jobs with receipts, and bounds their memory.
//!
//! A receipt is a hidden key, one per connection, that commits with a job's writes and holds its sequence number and
//! reply. If the job is resent after a failover, the new leader returns that reply and runs nothing.
//!
//! A receipt counts towards `maxmemory` on every replica, and outlives its connection. It is always written, but may
//! omit the reply. The client's connection is then closed if the leader changes before the reply has arrived.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use prost::Message as _;

use super::draft::{Draft, Interruption};
use crate::messages::{Context, Reply, Status};
use crate::model::databases::RECEIPTS_DB;
use crate::store::durable::RECEIPT_LIFETIME_MS;

/// The receipts of a round, by key. No script can read them, so they skip the speculation and are appended to the
/// commit.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    encoded: BTreeMap<Bytes, Vec<u8>>,
    /// Their approximate memory, and that of the receipts that they replace.
    bytes: u64,
    replaced_bytes: u64,
}

/// A connection's receipt, as a job finds it.
pub(super) struct Receipt {
    pub(super) reply: Reply,
    bytes: u64,
}

impl Receipts {
    const fn added_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.replaced_bytes)
    }

    /// Writes all receipts with one command, because every replica pays for each command of the commit.
    pub(super) fn append_to(&mut self, draft: &mut Draft) {
        let receipts = mem::take(&mut self.encoded);
        if receipts.is_empty() {
            return;
        }
        let count = receipts.len().to_string();
        let lifetime = RECEIPT_LIFETIME_MS.to_string();
        let mut args: Vec<&[u8]> = vec![b"msetex", count.as_bytes()];
        args.extend(receipts.iter().flat_map(|(key, receipt)| [key.as_ref(), receipt.as_slice()]));
        args.extend([b"px".as_slice(), lifetime.as_bytes()]);
        draft.append(RECEIPTS_DB, &args);
    }

    /// The size that the replica will have after the commit.
    pub(super) const fn used_bytes(&self, draft: &Draft) -> u64 {
        draft.used_bytes() + self.added_bytes()
    }

    /// Returns the connection's receipt, and makes the commit depend on it.
    pub(super) fn find(&self, draft: &mut Draft, context: &Context) -> Result<Option<Receipt>, Interruption> {
        let decode = |encoded: &[u8]| {
            Some(Receipt { reply: Reply::decode(encoded).ok()?, bytes: encoded.len() as u64 + OVERHEAD_BYTES })
        };
        // A job that was resent can be in the same round as its first copy.
        match self.encoded.get(&context.receipt_key) {
            Some(encoded) => Ok(decode(encoded)),
            None => draft.read_string(RECEIPTS_DB, &context.receipt_key, |encoded| decode(encoded?)),
        }
    }

    /// Replaces the connection's receipt, which was `old`.
    pub(super) fn replace(&mut self, context: &Context, old: Option<&Receipt>, reply: Reply) {
        let encoded = Reply { call: context.serial, ..reply }.encode_to_vec();
        self.bytes += encoded.len() as u64 + OVERHEAD_BYTES;
        self.replaced_bytes += old.map_or(0, |old| old.bytes);
        self.encoded.insert(context.receipt_key.clone(), encoded);
    }

    /// Whether a connection that has no receipt yet may get one. Scripts that delete run even above the limit.
    /// `bytes_max` is `maxmemory`, or 0 for no limit.
    pub(super) fn has_capacity(&self, draft: &Draft, bytes_max: u64) -> bool {
        self.fits(draft, 0, bytes_max) || self.total_bytes(draft) < replies_bytes_max(bytes_max) + RESERVE_BYTES
    }

    /// Returns the reply if a receipt has space for it, and otherwise one that says that the result is unknown.
    pub(super) fn reply_to_keep(&self, draft: &Draft, reply: &Reply, bytes_max: u64) -> Reply {
        let bytes = reply.encoded_len() as u64;
        let has_capacity = bytes <= REPLY_BYTES_MAX
            && self.fits(draft, bytes, bytes_max)
            && self.total_bytes(draft) + bytes <= replies_bytes_max(bytes_max);
        if bytes <= SHORT_REPLY_BYTES || has_capacity { reply.clone() } else { Reply::with_status(Status::Unknown) }
    }

    fn fits(&self, draft: &Draft, bytes: u64, maxmemory: u64) -> bool {
        let bytes_max = draft.bytes_max(maxmemory);
        bytes_max == 0 || self.used_bytes(draft) + bytes <= bytes_max
    }

    const fn total_bytes(&self, draft: &Draft) -> u64 {
        draft.receipt_bytes() + self.added_bytes()
    }
}

/// Once all receipts have this size, new ones hold only short replies.
fn replies_bytes_max(bytes_max: u64) -> u64 {
    if bytes_max == 0 { REPLIES_BYTES_MAX } else { REPLIES_BYTES_MAX.min(bytes_max / 16) }
}

/// A reply up to this size is always kept, because it adds little to a receipt. It covers the numbers and statuses of
/// locks and counters.
const SHORT_REPLY_BYTES: u64 = 64;
/// The approximate memory of a receipt besides its value: its key, its deadline and its place in the table.
const OVERHEAD_BYTES: u64 = 116;
const REPLY_BYTES_MAX: u64 = 64 << 10;
const REPLIES_BYTES_MAX: u64 = 64 << 20;
/// The short receipts of about 100,000 connections.
const RESERVE_BYTES: u64 = 16 << 20;
