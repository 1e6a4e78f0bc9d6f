//! Finds out what has become of a forwarded write whose leader has not responded.
//!
//! Each forwarded write names a receipt, which every replica stores with it (`store/durable/receipts.rs`). The write
//! itself is sent only once. If its outcome is unknown, this member sends inquiries to the group's next leader:
//!
//! ```text
//! sent ─┬─ a response ─────────────────────────────────────────▶ its result
//!       └─ no response ─▶ in doubt ─ inquiry ─┬─ it has run ───▶ the replies from its receipt
//!                            ▲                ├─ it has not ───▶ NotRun
//!                            └─ no response ──┴─ for too long ─▶ Unknown
//! ```
//! After `NotRun`, each connection dispatches its commands again, as after a planned change of leader. So a write follows
//! its slot, is dropped if its client has disconnected, and is rejected if it is overdue.
//!
//! 1. A receipt's key belongs to one write at a time, and is then reused. A group therefore has as many receipts of this
//!    member as there were writes in flight, whatever their rate.
//! 2. The serials of a key rise, so a write that was cancelled cannot run after the next one.

use std::collections::BTreeMap;

use bytes::Bytes;
use tracing::debug;
use triune_transport::{GroupId, Nanos};

use super::Router;
use crate::messages::{DOUBT_WAIT, DurableRequest, DurableResult};
use crate::store::durable::Receipt;
use crate::{Batch, End, Replies};

/// The receipts that this member has in the data groups.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    /// The forwarded writes without a result, by the number of their call.
    writes: BTreeMap<u64, Write>,
    /// The call of the write that each inquiry in flight is about.
    inquiries: BTreeMap<u64, u64>,
    /// The keys that no write uses.
    free: BTreeMap<GroupId, Vec<FreeKey>>,
}

#[derive(Debug)]
struct Write {
    group: GroupId,
    receipt: Receipt,
    /// Whether its key had a large receipt. That stays if this write stores none.
    follows_large: bool,
    /// Set once its outcome is unknown.
    in_doubt_since: Option<Nanos>,
    /// The call of its inquiry in flight.
    inquiry: Option<u64>,
}

#[derive(Debug)]
struct FreeKey {
    key: Bytes,
    /// Whether its receipt may hold long replies, which nobody needs any more.
    is_large: bool,
}

impl Router {
    /// Returns the receipt for the write `call`, which is about to be forwarded.
    pub(super) fn begin_write(&mut self, call: u64, group: GroupId) -> Receipt {
        let serial = self.next_number();
        let free = self.receipts.free.get_mut(&group).and_then(Vec::pop);
        let follows_large = free.as_ref().is_some_and(|free| free.is_large);
        let key = match free {
            Some(free) => free.key,
            None => [self.settings.node.0, self.settings.seed, serial].map(u64::to_be_bytes).concat().into(),
        };
        let receipt = Receipt { key, serial, sent_ms: self.time.unix_ms };
        let write = Write { group, receipt: receipt.clone(), follows_large, in_doubt_since: None, inquiry: None };
        self.receipts.writes.insert(call, write);
        receipt
    }

    /// Takes the result of any request. Returns what to deliver, or `None` if it leaves a write in doubt.
    pub(crate) fn settle(&mut self, call: u64, result: DurableResult) -> Option<(u64, DurableResult)> {
        if let Some(call) = self.receipts.inquiries.remove(&call) {
            self.receipts.writes.get_mut(&call)?.inquiry = None;
            // A rejection concerns only the inquiry, and says nothing about the write.
            let DurableResult::Replies(replies) = result else { return None };
            debug!(node = self.settings.node.0, call, end = ?replies.end, "a receipt has settled a forwarded write");
            self.end_write(call, replies.bytes_with_sections() > Receipt::SHORT_BYTES);
            let has_not_run = replies.end == End::TryAgain;
            return Some((call, if has_not_run { DurableResult::NotRun } else { result_of(replies) }));
        }

        let Some(write) = self.receipts.writes.get_mut(&call) else { return Some((call, result)) };
        match result {
            DurableResult::Unknown => {
                write.in_doubt_since = Some(self.time.now);
                None
            }
            DurableResult::Replies(replies) => {
                self.end_write(call, replies.bytes_with_sections() > Receipt::SHORT_BYTES);
                Some((call, result_of(replies)))
            }
            result => {
                self.end_write(call, false);
                Some((call, result))
            }
        }
    }

    /// Stops waiting for the outcome, if `call` is a forwarded write.
    pub(super) fn forget_write(&mut self, call: u64) {
        self.end_write(call, true);
    }

    /// Sends the inquiries that are due, gives up on the overdue writes, and clears the long replies that have arrived.
    pub(crate) fn tick_receipts(&mut self) {
        let in_doubt = self.receipts.writes.iter().filter_map(|(call, write)| Some((*call, write.in_doubt_since?)));
        for (call, since) in Vec::from_iter(in_doubt) {
            self.inquire(call, since);
        }
        for group in self.groups() {
            self.clear_receipts(group);
        }
    }

    fn inquire(&mut self, call: u64, in_doubt_since: Nanos) {
        let Some(Write { group, receipt, inquiry, .. }) = self.receipts.writes.get(&call) else { return };
        let group = *group;
        // A group that has lost its last slot takes no requests after its term.
        if self.time.now.since(in_doubt_since) >= DOUBT_WAIT || !self.is_active(group) {
            self.forget_write(call);
            self.results.push((call, DurableResult::Unknown));
        } else if inquiry.is_none() && self.reachable_leader(group).is_some() {
            let inquiry = self.request(group, inquiry_for(receipt.clone()));
            self.receipts.inquiries.insert(inquiry, call);
            self.receipts.writes.entry(call).and_modify(|write| write.inquiry = Some(inquiry));
        }
    }

    /// Replaces the large receipts of free keys, by an inquiry about a write that was never sent. If that is lost, they
    /// expire.
    fn clear_receipts(&mut self, group: GroupId) {
        if self.reachable_leader(group).is_none() {
            return;
        }
        let mut keys = Vec::new();
        for free in self.receipts.free.get_mut(&group).into_iter().flatten().filter(|free| free.is_large) {
            free.is_large = false;
            keys.push(free.key.clone());
        }
        for key in keys {
            let receipt = Receipt { key, serial: self.next_number(), sent_ms: self.time.unix_ms };
            self.request(group, inquiry_for(receipt));
        }
    }

    fn end_write(&mut self, call: u64, is_large: bool) {
        let Some(Write { group, receipt, follows_large, inquiry, .. }) = self.receipts.writes.remove(&call) else {
            return;
        };
        let is_large = is_large || follows_large;
        self.receipts.free.entry(group).or_default().push(FreeKey { key: receipt.key, is_large });
        if let Some(inquiry) = inquiry {
            self.receipts.inquiries.remove(&inquiry);
            self.cancel(inquiry);
        }
    }
}

/// No connection gets [`End::Unknown`]. It has no replies, and so would look like a batch that has not run.
fn result_of(replies: Replies) -> DurableResult {
    if replies.end == End::Unknown { DurableResult::Unknown } else { DurableResult::Replies(replies) }
}

fn inquiry_for(receipt: Receipt) -> DurableRequest {
    let receipt = Some(Box::new(receipt));
    DurableRequest::Write(Batch { receipt, flags: Some(0), revision: Batch::REVISION, ..Batch::default() })
}
