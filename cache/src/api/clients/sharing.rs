//! Joins the durable pipelines of different connections into one request, because most of its cost is fixed.
//!
//! A *durable* pipeline goes to a group's replicated log, as one entry or one linearizable read. A *part* is one
//! connection's pipeline, and its *call* is the number under which the connection waits. `calls` adds parts with
//! `push`, the server calls `send_due` before it takes its effects, and `split` divides the result.
//!
//! ```text
//! part ─▶ pending batch ── nothing is in flight, it is full, or it has lingered ─▶ one request
//!
//! one request ─┬─▶ replies, split by the parts' counts
//!              └─▶ a part without a reply is sent again alone
//! ```
//! This is group commit. A single client never waits, and many clients wait while the request before theirs is synced.
//!
//! 1. The parts of a request differ only in their commands, so no command can tell that it is shared.
//! 2. Whatever stops a shared request may be one part's fault. Each other part then gets the result of its own request.
//! 3. Only a leader shares writes. After an election a member sends its unanswered entries again, but not one whose
//!    client has hung up. The other clients of a shared entry would lose their writes with it. At a follower, that
//!    could follow from the crash of another member, the leader.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use crate::memory::messages::{DurableRequest, DurableResult};
use crate::memory::owner::Effect;
use crate::memory::router::Router;
use crate::model::error::LOADING;
use crate::{Batch, Command, End, Flags, Replies};

/// The durable requests of this member that are being gathered or are in flight.
#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The batches that are not sent yet, oldest first.
    waiting: Vec<PendingBatch>,
    /// The batches in flight, by the number of their request. A part that is alone uses the number of its call.
    sent: BTreeMap<u64, PendingBatch>,
}

/// One connection's pipeline.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) call: u64,
    pub(super) commands: Bytes,
    /// The [`Batch::flags`] of these commands.
    pub(super) flags: Option<u32>,
    /// The number of commands, and so of replies.
    pub(super) count: usize,
}

/// What the parts of a request have in common.
#[derive(Debug, PartialEq)]
pub(super) struct Kind {
    pub(super) group: GroupId,
    pub(super) writes: bool,
    /// All fields of the batch but its commands and their flags.
    pub(super) batch: Batch,
}

/// Parts of the same kind that travel in one request.
#[derive(Debug)]
struct PendingBatch {
    kind: Kind,
    parts: Vec<Part>,
    /// The size of the commands of all parts.
    bytes: usize,
    /// When the batch is sent even if another one is still in flight.
    due: Nanos,
}

impl Sharing {
    /// Whether a command may share a request. A read that may be long would delay the others. A long write delays
    /// everybody anyway.
    pub(super) fn admits(command: &Command) -> bool {
        command.is_write() || command.is_quick() || command.flags.contains(Flags::FAST)
    }

    /// Whether a command may share a log entry. No estimate knows the size of the replies of `HGET` and `HMGET`, so
    /// they could use up the room for the others' replies.
    pub(super) fn admits_beside_writes(command: &Command) -> bool {
        !matches!(command.name, "hget" | "hmget")
    }

    /// Adds a part to the newest batch of its kind, or begins a new batch if that one is full.
    pub(super) fn push(&mut self, router: &mut Router, kind: Kind, part: Part) {
        let now = router.time.now;
        let bytes = part.commands.len();
        if let Some(pending) = self.waiting.iter_mut().rfind(|pending| pending.kind == kind) {
            if pending.bytes + bytes <= BATCH_BYTES_MAX {
                pending.bytes += bytes;
                pending.parts.push(part);
                return;
            }
            // A full batch gains nothing by waiting.
            pending.due = now;
        }
        self.waiting.push(PendingBatch { kind, parts: vec![part], bytes, due: now.after(LINGER) });
        router.needs_flush = true;
    }

    /// Sends each batch that has lingered long enough, or that has no request of its group and direction ahead of it.
    pub(super) fn send_due(&mut self, router: &mut Router) {
        let mut at = 0;
        while let Some(PendingBatch { kind, due, .. }) = self.waiting.get(at) {
            let is_ahead = |sent: &PendingBatch| (sent.kind.group, sent.kind.writes) == (kind.group, kind.writes);
            if *due > router.time.now && self.sent.values().any(is_ahead) {
                at += 1;
            } else {
                let pending = self.waiting.remove(at);
                self.send(router, pending);
            }
        }
    }

    /// Sends the group's waiting writes. Call it before a write that is not shared, so that the log has the writes in
    /// the order of their arrival.
    pub(super) fn send_writes(&mut self, router: &mut Router, group: GroupId) {
        let batches = self.waiting.extract_if(.., |pending| pending.kind.writes && pending.kind.group == group);
        for pending in batches.collect::<Vec<_>>() {
            self.send(router, pending);
        }
    }

    pub(super) fn next_deadline(&self) -> Nanos {
        self.waiting.iter().map(|pending| pending.due).min().unwrap_or(Nanos::MAX)
    }

    /// The calls that wait for this request: its parts if it is shared, and otherwise the call of the same number.
    pub(super) fn calls_in(&self, request: u64) -> impl Iterator<Item = u64> {
        let shared = self.sent.get(&request);
        let alone = if shared.is_none() { Some(request) } else { None };
        shared.into_iter().flat_map(|pending| &pending.parts).map(|part| part.call).chain(alone)
    }

    pub(super) fn has_sent(&self, request: u64) -> bool {
        self.sent.contains_key(&request)
    }

    /// Forgets a call, unless it is on its way together with others.
    pub(super) fn cancel(&mut self, call: u64) {
        self.sent.remove(&call);
        self.waiting.retain_mut(|pending| {
            pending.parts.retain(|part| part.call != call);
            !pending.parts.is_empty()
        });
    }

    /// Divides the result of a request among its calls. A call that gets no result from it is sent again alone, if its
    /// connection still `is_waiting`.
    pub(super) fn split(
        &mut self,
        router: &mut Router,
        request: u64,
        result: DurableResult,
        is_waiting: impl Fn(u64) -> bool,
    ) -> Vec<(u64, DurableResult)> {
        // A batch may have waited for this request, and can be sent now.
        if !self.waiting.is_empty() {
            router.needs_flush = true;
        }
        let Some(PendingBatch { kind, parts, .. }) =
            self.sent.remove(&request).filter(|pending| pending.parts.len() > 1)
        else {
            return vec![(request, result)];
        };

        let mut results = Vec::with_capacity(parts.len());
        let mut first = 0;
        for part in parts {
            let own = match &result {
                DurableResult::Replies(replies) => replies_of(replies, first, part.count).map(DurableResult::Replies),
                // `LOADING` means that no leader was found in time, which is true for all parts. Any other refusal may
                // be one part's fault, so each is sent again alone.
                DurableResult::Refused(error) => (error == LOADING).then(|| DurableResult::Refused(error.clone())),
                _ => Some(DurableResult::Unknown),
            };
            first += part.count;
            match own {
                Some(own) => results.push((part.call, own)),
                None if is_waiting(part.call) => {
                    let is_shared = false;
                    router.effects.push(kind.request(part.call, part.commands, part.flags, is_shared))
                }
                None => {}
            }
        }
        results
    }

    fn send(&mut self, router: &mut Router, pending: PendingBatch) {
        let (number, commands) = match &*pending.parts {
            [part] => (part.call, part.commands.clone()),
            parts => {
                (router.next_number(), parts.iter().map(|part| &*part.commands).collect::<Vec<_>>().concat().into())
            }
        };
        // The union of the parts' flags, or `None` if one part does not state its own.
        let flags = pending.parts.iter().try_fold(0, |all, part| Some(all | part.flags?));
        router.effects.push(pending.kind.request(number, commands, flags, pending.parts.len() > 1));
        self.sent.insert(number, pending);
    }
}

impl Kind {
    /// Takes the commands and their flags out of `batch`.
    pub(super) fn of(group: GroupId, writes: bool, mut batch: Batch) -> (Self, Bytes) {
        let commands = mem::take(&mut batch.commands);
        batch.flags = None;
        (Self { group, writes, batch }, commands)
    }

    /// The effect that sends `commands` as request `number`.
    fn request(&self, number: u64, commands: Bytes, flags: Option<u32>, is_shared: bool) -> Effect {
        let batch = Batch { commands, flags, ..self.batch.clone() };
        let request = match (self.writes, is_shared) {
            (true, _) => DurableRequest::Write(batch),
            // If a shared read turns out to need a log entry, it gets no replies, and each part is sent again alone.
            (false, true) => DurableRequest::TryRead(batch),
            (false, false) => DurableRequest::Read(batch),
        };
        Effect::Durable(number, self.group, request)
    }
}

/// The replies to `count` commands from the `first`, or `None` if the batch has ended before them.
fn replies_of(all: &Replies, first: usize, count: usize) -> Option<Replies> {
    let (before, own) = all.ends.split_at_checked(first)?;
    let start = before.last().copied().unwrap_or(0);
    let own = own.get(..count).unwrap_or(own);
    let bytes = all.bytes.get(start..*own.last()?)?.to_vec();
    Some(Replies { bytes, ends: own.iter().map(|end| end - start).collect(), end: End::Complete })
}

/// The most bytes of commands in one batch. A larger command travels alone.
pub(super) const BATCH_BYTES_MAX: usize = 64 << 10;
/// The longest wait for the request ahead. It matters if a commit takes longer, as between distant members.
const LINGER: Nanos = Nanos::from_millis(2);
