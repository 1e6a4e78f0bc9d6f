//! Decides when the groups of one state file are flushed. All that have changed go out together, with one sync.
//!
//! The state machine calls `schedule` after each step of a group, `poll` after each batch of inputs, and `finish` with
//! the host's response.
//!
//! ```text
//! idle ─ a group requests it ─▶ planned ─ due ─▶ in flight ─┬─ durable ────▶ idle
//!                                  ▲────── after a pause ───┴─ disk full
//! ```
//! A file has at most one flush in flight. The next one can be planned meanwhile.
//!
//! A flush is deferred while all entries since the last one allow that. It then waits for more time and more bytes, so
//! that a key that changes often is written once for many changes.
//!
//! A flush that is due only by the clock is postponed while its overhead is high, as when thousands of partitions each
//! have one new record. So the rows that flushes add grow with the bytes, and not with partitions times seconds.
//!
//! Changes pile up behind a slow flush, and take memory. So as this backlog grows, the member first holds back its
//! clients' bulk writes, and then stops applying. Both end with the flush.

use std::collections::BTreeMap;

use triune_transport::{GroupId, Nanos};

use super::group::{Group, Urgency};
use crate::api::{Flush, PlannedFlush, StoreFile};
use crate::machine::config::MemberLimits;
use crate::store::FlushOutcome;

/// The schedule of one state file.
#[derive(Debug)]
pub(super) struct Flusher {
    file: StoreFile,
    /// The usual time that a change waits. Until it is flushed, the log holds it.
    every: Nanos,
    /// The file is flushed immediately when `bytes` reaches this.
    bytes_max: usize,
    /// Replaces `every` for a deferred flush.
    deferred_every: Nanos,
    /// Replaces `bytes_max` for a deferred flush.
    deferred_bytes_max: usize,
    /// The overhead that a flush may have for each `every` that it has waited.
    overhead_max: usize,
    /// The longest that a flush is postponed.
    postponed_every: Nanos,
    /// When the next flush was planned.
    planned_at: Nanos,
    /// The most urgent request since the last flush.
    urgency: Urgency,
    /// The groups for the next flush, each with the most memory that its stores have reported for their rows.
    dirty: BTreeMap<GroupId, usize>,
    /// The sum of that memory.
    row_bytes: usize,
    /// Log bytes applied since the last flush.
    bytes: usize,
    /// When the next flush is due, if one is planned.
    due: Option<Nanos>,
    /// The groups of the flush in flight.
    in_flight: Vec<GroupId>,
    /// The earliest time for the next attempt. It is set from a rejected flush until the next durable one.
    retry_at: Option<Nanos>,
}

impl Flusher {
    pub(super) const fn new(file: StoreFile, limits: &MemberLimits) -> Self {
        Self {
            file,
            every: limits.flush_every,
            bytes_max: limits.flush_bytes,
            deferred_every: limits.deferred_flush_every,
            deferred_bytes_max: limits.deferred_flush_bytes,
            overhead_max: limits.flush_overhead_max,
            postponed_every: limits.postponed_flush_every,
            planned_at: Nanos::ZERO,
            urgency: Urgency::Deferred,
            dirty: BTreeMap::new(),
            row_bytes: 0,
            bytes: 0,
            due: None,
            in_flight: Vec::new(),
            retry_at: None,
        }
    }

    /// Consumes the group's request for a flush, if it has one.
    pub(super) fn schedule(&mut self, now: Nanos, group: &mut Group) {
        let Some(urgency) = group.flush.requested.take() else { return };
        // A store reports less while another thread has its state. Only the end of a flush may end an overload.
        let counted_bytes = self.dirty.entry(group.id).or_default();
        let new_bytes = group.stores.unflushed_bytes().saturating_sub(*counted_bytes);
        *counted_bytes += new_bytes;
        self.row_bytes += new_bytes;
        self.bytes += std::mem::take(&mut group.flush.applied_bytes);
        // `hasten` only moves a planned flush, so plan one with an infinite deadline first.
        if self.due.is_none() {
            self.due = Some(Nanos::MAX);
            self.planned_at = now;
        }
        let is_deferred = self.urgency.max(urgency) == Urgency::Deferred;
        let bytes_max = if is_deferred { self.deferred_bytes_max } else { self.bytes_max };
        self.hasten(now, if self.bytes < bytes_max { urgency } else { Urgency::Now });
    }

    /// Brings the next flush forward, if one is planned.
    pub(super) fn hasten(&mut self, now: Nanos, urgency: Urgency) {
        let Some(planned) = self.due else { return };
        self.urgency = self.urgency.max(urgency);
        let wait = match urgency {
            Urgency::Deferred => self.deferred_every,
            Urgency::Idle => self.every,
            Urgency::EarlyIfEfficient | Urgency::Early => Nanos(self.every.0 / 10),
            Urgency::Soon => Nanos(self.every.0 / 100),
            Urgency::Now => Nanos::ZERO,
        };
        self.due = Some(planned.min(now.after(wait)));
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        if !self.in_flight.is_empty() {
            return None;
        }
        Some(self.due?.max(self.retry_at.unwrap_or(Nanos::ZERO)))
    }

    /// Returns a flush if one is due.
    pub(super) fn poll(&mut self, now: Nanos, groups: &mut BTreeMap<GroupId, Group>) -> Option<PlannedFlush> {
        if self.next_deadline()? > now {
            return None;
        }
        if self.urgency <= Urgency::EarlyIfEfficient {
            let worthwhile_at = self.worthwhile_at(groups);
            if now < worthwhile_at {
                self.due = Some(worthwhile_at);
                return None;
            }
        }
        self.due = None;
        self.bytes = 0;
        self.row_bytes = 0;
        self.urgency = Urgency::Deferred;

        let mut flush = Flush { file: self.file, batches: Vec::new() };
        let mut rejected = BTreeMap::new();
        for id in std::mem::take(&mut self.dirty).into_keys() {
            let Some(group) = groups.get_mut(&id) else { continue };
            if let Some(rows) = group.take_rows() {
                flush.batches.push((id, rows));
                rejected.extend(group.flush.rejected.take().map(|rows| (id, rows)));
            }
        }
        if flush.batches.is_empty() {
            // Nothing is left to write. The groups of a rejected flush may have moved away since, and without a retry
            // the disk would count as full forever.
            self.retry_at = None;
            return None;
        }
        self.in_flight = flush.batches.iter().map(|(id, _)| *id).collect();
        Some(PlannedFlush { flush, rejected })
    }

    /// Returns when the planned flush has waited long enough for its overhead, unless it has enough bytes for it.
    fn worthwhile_at(&self, groups: &BTreeMap<GroupId, Group>) -> Nanos {
        let dirty = self.dirty.keys().filter_map(|id| groups.get(id));
        let overhead = dirty.map(|group| group.stores.flush_overhead()).sum::<Option<usize>>().unwrap_or(0);
        if self.bytes / EFFICIENT_BYTES_EACH >= overhead {
            return Nanos::ZERO;
        }
        let wait = Nanos(self.every.0.saturating_mul((overhead / self.overhead_max) as u64));
        self.planned_at.after(wait.min(self.postponed_every))
    }

    /// Completes the flush in flight and returns its groups.
    pub(super) fn finish(&mut self, now: Nanos, outcome: FlushOutcome) -> Vec<GroupId> {
        self.retry_at = (outcome == FlushOutcome::DiskFull).then(|| now.after(FULL_DISK_PAUSE));
        std::mem::take(&mut self.in_flight)
    }

    /// Whether the backlog is so large that bulk writes must wait, to leave the rest of its limit to small ones.
    pub(super) fn is_congested(&self) -> bool {
        self.backlog_bytes() / CONGESTED_FLUSHES > self.bytes_max
    }

    /// Whether the backlog is so large that applying more would risk running out of memory.
    pub(super) fn is_overloaded(&self) -> bool {
        self.backlog_bytes() / WAITING_FLUSHES_MAX > self.bytes_max
    }

    pub(super) const fn is_disk_full(&self) -> bool {
        self.retry_at.is_some()
    }

    /// The size of the changes that wait behind the flush in flight: as entries or as rows, whichever is more.
    fn backlog_bytes(&self) -> usize {
        if self.in_flight.is_empty() { 0 } else { self.bytes.max(self.row_bytes) }
    }
}

/// The changes that may wait behind a flush, in multiples of `bytes_max`: by default 128 MiB.
const WAITING_FLUSHES_MAX: usize = 8;
/// The backlog at which bulk writes wait, in the same unit. Those that are under way fit into the difference.
const CONGESTED_FLUSHES: usize = 7;
/// With this many bytes for each unit of overhead, waiting for more would hardly save rows.
const EFFICIENT_BYTES_EACH: usize = 32 << 10;
const FULL_DISK_PAUSE: Nanos = Nanos::from_millis(500);
