//! Group commit: merges the durable requests of different connections, because most of a request's cost is fixed.
//!
//! A merged request is one log entry or one linearizable read. `calls` adds each connection's [`Part`] with `push`, the
//! server calls `send_due` before it drains its effects, and `split` divides the result.
//!
//! ```text
//! part ─▶ pending batch ── nothing is in flight, it is full, or it has lingered ─▶ one request
//!
//! one request ─┬─▶ replies, split by sections or by the parts' counts
//!              └─▶ a part without a reply is sent again alone
//! ```
//! A single client never waits, and many clients wait while the request before theirs is synced.
//!
//! 1. Sharing is invisible to commands. Either the parts are pipelines that differ only in their commands, or each is a
//!    [`Section`] of a log entry, with its own settings and its own result.
//! 2. Whatever stops a shared request may be one part's fault. Each other part then gets the result of its own request.
//! 3. In group 0, only a leader shares writes. After an election a member resends its unacknowledged entries, but not one whose
//!    client has disconnected. The other clients of a shared entry would lose their writes with it. At a follower, that
//!    could follow from the crash of another member, the leader. A forwarded request is sent only once, so it may be shared.

use std::collections::BTreeMap;
use std::{mem, vec};

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use crate::leader::router::Router;
use crate::messages::{DurableRequest, DurableResult};
use crate::model::error::ErrorCode;
use crate::{Batch, Command, Flags, Replies, Section, Watch};

/// The durable requests of this member that are being gathered or are in flight.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The batches that are not sent yet, oldest first.
    waiting: Vec<PendingBatch>,
    /// The batches in flight, by the number of their request. A part that is alone uses the number of its call.
    sent: BTreeMap<u64, PendingBatch>,
}

/// One connection's pipeline, transactions, blocking command or `WATCH`.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) call: u64,
    pub(super) commands: Bytes,
    /// The [`Batch::flags`] of these commands.
    pub(super) flags: Option<u32>,
    /// The connection's settings and watches. For `WATCH`, the watches are the keys whose versions it wants.
    pub(super) section: Section,
    /// Replaces `section` if the commands are divided already, as those of pipelined transactions are.
    pub(super) sections: Vec<Section>,
    /// The number of replies to a pipeline, or of versions. It is 0 for a transaction, whose section has its replies.
    pub(super) count: usize,
    /// Whether it is a blocking command, which would end a batch without sections.
    pub(super) may_block: bool,
}

/// What the parts of a request have in common.
#[derive(Debug, PartialEq)]
pub(super) struct Kind {
    pub(super) group: GroupId,
    pub(super) access: Access,
    /// The fields of the batch that are not in a [`Part`].
    pub(super) batch: Batch,
}

/// How a request uses the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Write,
    Read,
    /// A read of the versions of keys, for `WATCH`.
    Versions,
}

/// Parts of the same kind that travel in one request.
#[derive(Debug)]
struct PendingBatch {
    kind: Kind,
    parts: Vec<Part>,
    /// The size of the commands and watched keys of all parts.
    bytes: usize,
    /// When the batch is sent even if another one is still in flight.
    due: Nanos,
}

impl GroupCommit {
    /// Whether a command may share a request. A read that may be long would delay the others. A long write delays all
    /// clients anyway. This also excludes the reads whose replies no receipt can store, such as `SCAN`.
    pub(super) fn admits(command: &Command) -> bool {
        command.is_write() || command.is_quick() || command.flags.contains(Flags::FAST)
    }

    /// Whether a command may share a log entry. No estimate knows the size of the replies of `HGET` and `HMGET`, so
    /// they could use up the space for the others' replies.
    pub(super) fn admits_with_writes(command: &Command) -> bool {
        !matches!(command.name, "hget" | "hmget")
    }

    /// Adds a part to the newest batch of its kind, or begins a new batch if that one is full.
    pub(super) fn push(&mut self, router: &mut Router, kind: Kind, part: Part) {
        let now = router.time.now;
        let bytes = part.bytes();
        if let Some(pending) = self.waiting.iter_mut().rfind(|pending| pending.suits(&kind, &part)) {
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

    /// Sends each batch that has lingered long enough, or that has no request of its group and access ahead of it.
    pub(super) fn send_due(&mut self, router: &mut Router) {
        let mut at = 0;
        while let Some(PendingBatch { kind, due, .. }) = self.waiting.get(at) {
            let is_ahead = |sent: &PendingBatch| (sent.kind.group, sent.kind.access) == (kind.group, kind.access);
            if *due > router.time.now && self.sent.values().any(is_ahead) {
                at += 1;
            } else {
                let pending = self.waiting.remove(at);
                self.send(router, pending);
            }
        }
    }

    /// Sends the group's waiting writes. Call it before a write that is not shared, so that the member gets the writes
    /// in the order of their arrival.
    pub(super) fn send_writes(&mut self, router: &mut Router, group: GroupId) {
        let batches =
            self.waiting.extract_if(.., |pending| (pending.kind.group, pending.kind.access) == (group, Access::Write));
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

    /// Cancels a call, unless it is in flight together with others.
    pub(super) fn cancel(&mut self, router: &mut Router, call: u64) {
        self.sent.remove(&call);
        self.withdraw(router, call);
        self.waiting.retain_mut(|pending| {
            pending.parts.retain(|part| part.call != call);
            !pending.parts.is_empty()
        });
    }

    /// Asks the leader not to start the forwarded request of a call. It may be delayed in its link, and must not run after
    /// a client has given up. The other parts are then sent again.
    pub(super) fn withdraw(&self, router: &mut Router, call: u64) {
        if router.has_outstanding() {
            let shared = self.sent.iter().find(|(_, sent)| sent.parts.iter().any(|part| part.call == call));
            router.withdraw(shared.map_or(call, |(request, _)| *request));
        }
    }

    /// Divides the result of a request among its calls. A call that gets no result from it is resent alone, if its
    /// connection still `is_waiting`.
    pub(super) fn split(
        &mut self,
        router: &mut Router,
        request: u64,
        mut result: DurableResult,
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
        let has_sections = kind.access == Access::Write && needs_sections(&parts);
        let mut first = 0;
        let mut sections = match &mut result {
            DurableResult::Replies(replies) => mem::take(&mut replies.sections).into_iter(),
            _ => vec::IntoIter::default(),
        };
        for part in parts {
            let own = match &result {
                DurableResult::Replies(_) if has_sections => {
                    part.take_result(&mut sections).map(DurableResult::Replies)
                }
                DurableResult::Replies(replies) => replies_of(replies, first, part.count).map(DurableResult::Replies),
                DurableResult::Versions(versions) => {
                    versions.get(first..first + part.count).map(|own| DurableResult::Versions(own.to_vec()))
                }
                // `LOADING` means that no leader was found in time, which is true for all parts. Any other rejection
                // may be one part's fault, so each is resent alone.
                DurableResult::Rejected(error) => (ErrorCode::of(error.as_bytes()) == ErrorCode::Loading)
                    .then(|| DurableResult::Rejected(error.clone())),
                DurableResult::NotRun => Some(DurableResult::NotRun),
                _ => Some(DurableResult::Unknown),
            };
            first += part.count;
            match own {
                Some(own) => results.push((part.call, own)),
                None if is_waiting(part.call) => router.submit(part.call, kind.group, kind.request(&[part])),
                None => {}
            }
        }
        results
    }

    fn send(&mut self, router: &mut Router, pending: PendingBatch) {
        let number = match &*pending.parts {
            [part] => part.call,
            _ => router.next_number(),
        };
        router.submit(number, pending.kind.group, pending.kind.request(&pending.parts));
        self.sent.insert(number, pending);
    }
}

impl Part {
    /// Moves a connection's own fields out of `batch`, and leaves those of a [`Kind`].
    pub(super) fn take_from(batch: &mut Batch, call: u64, count: usize) -> Self {
        let commands = mem::take(&mut batch.commands);
        let flags = batch.flags.take();
        let sections = mem::take(&mut batch.sections);
        Self { call, commands, flags, section: Section::take_from(batch), sections, count, may_block: false }
    }

    /// Creates a part that reads the versions of these keys.
    pub(super) fn of_keys(call: u64, db: u8, keys: Vec<Bytes>) -> Self {
        let count = keys.len();
        let watches = keys.into_iter().map(|key| Watch { db: db.into(), key, version: 0 }).collect();
        Self::take_from(&mut Batch { db: db.into(), watches, ..Batch::default() }, call, count)
    }

    /// Takes this part's result from those of an entry's sections. Returns `None` if the entry has ended before it.
    fn take_result(&self, results: &mut impl Iterator<Item = Replies>) -> Option<Replies> {
        if self.sections.is_empty() {
            return results.next();
        }
        let sections: Vec<_> = results.take(self.sections.len()).collect();
        (!sections.is_empty()).then(|| Replies { sections, ..Replies::default() })
    }

    fn bytes(&self) -> usize {
        self.commands.len() + self.section.watches.iter().map(|watch| watch.key.len()).sum::<usize>()
    }
}

impl PendingBatch {
    /// Whether the part could travel in this request. A read has no sections, so its parts must have equal settings.
    fn suits(&self, kind: &Kind, part: &Part) -> bool {
        let is_like = |first: &Part| match kind.access {
            Access::Write => true,
            Access::Read => first.section == part.section,
            Access::Versions => first.section.db == part.section.db,
        };
        self.kind == *kind && self.parts.first().is_some_and(is_like)
    }
}

impl Kind {
    /// The request that has all these `parts`.
    fn request(&self, parts: &[Part]) -> DurableRequest {
        match (self.access, parts) {
            (Access::Write, _) => DurableRequest::Write(self.join(parts)),
            (Access::Read, [_]) => DurableRequest::Read(self.join(parts)),
            // If a shared read turns out to need a log entry, it gets no replies, and each part is resent alone.
            (Access::Read, _) => DurableRequest::TryRead(self.join(parts)),
            (Access::Versions, _) => {
                let db = parts.first().map_or(0, |first| first.section.db as u8);
                let watches = parts.iter().flat_map(|part| &part.section.watches);
                DurableRequest::Versions(db, watches.map(|watch| watch.key.clone()).collect())
            }
        }
    }

    /// Merges the parts into one batch.
    fn join(&self, parts: &[Part]) -> Batch {
        let commands = match parts {
            [part] => part.commands.clone(),
            _ => parts.iter().map(|part| &*part.commands).collect::<Vec<_>>().concat().into(),
        };
        // The union of the parts' flags, or `None` if one part does not state its own.
        let flags = parts.iter().try_fold(0, |all, part| Some(all | part.flags?));
        let mut batch = Batch { commands, flags, ..self.batch.clone() };

        if needs_sections(parts) {
            batch.sections.reserve(parts.len());
            for part in parts {
                if part.sections.is_empty() {
                    batch.sections.push(Section { command_bytes: part.commands.len() as u64, ..part.section.clone() });
                } else {
                    batch.sections.extend_from_slice(&part.sections);
                }
            }
        } else if let Some(first) = parts.first() {
            first.section.clone().put_into(&mut batch);
        }
        batch
    }
}

/// Whether the parts of a write must be kept apart. Pipelines with equal settings run faster as one.
fn needs_sections(parts: &[Part]) -> bool {
    let is_divided = |part: &Part| !part.sections.is_empty();
    let [first, _, ..] = parts else { return parts.iter().any(is_divided) };
    parts.iter().any(|part| is_divided(part) || part.may_block || part.section.multi || part.section != first.section)
}

/// The replies to `count` commands from the `first`, or `None` if the batch has ended before them.
pub(super) fn replies_of(all: &Replies, first: usize, count: usize) -> Option<Replies> {
    let (before, own) = all.ends.split_at_checked(first)?;
    let start = before.last().copied().unwrap_or(0);
    let own = own.get(..count).unwrap_or(own);
    let range = start..*own.last()?;
    let bytes = all.bytes.get(range.clone())?.to_vec();
    let splices = all.splices.slice(range);
    Some(Replies { bytes, splices, ends: own.iter().map(|end| end - start).collect(), ..Replies::default() })
}

/// The maximum bytes of commands in a shared request, or in a job for a leader. A larger command is sent alone.
pub(crate) const BATCH_BYTES_MAX: usize = 64 << 10;
/// The longest wait for the request ahead. It matters if a commit takes longer, as between distant members.
const LINGER: Nanos = Nanos::from_millis(2);
