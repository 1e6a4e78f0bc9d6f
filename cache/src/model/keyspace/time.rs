//! The two clocks of a keyspace. `now_ms` measures elapsed time. The wall-clock time differs from it by an offset.
//!
//! A deadline from `EXPIRE` is on the first clock, so a step of the system clock does not move it. One from `EXPIREAT`
//! is a wall-clock time, and has the bit [`ABSOLUTE`] set. [`Keyspace::resolve`] brings both onto the first clock.
//! Until an offset is set, the two clocks are the same.

use std::ops::Range;

use super::{Entry, Keyspace};
use crate::model::deadlines::{ABSOLUTE, find};
use crate::model::value::Hash;

impl Keyspace {
    /// Sets the wall-clock time minus `now_ms`. If it goes back, the keys that would return are removed first.
    #[inline]
    pub fn set_wall_offset(&mut self, now_ms: u64, offset_ms: i64) {
        if self.accounting.deadlines.wall_offset_ms != Some(offset_ms) {
            self.step_wall_clock(now_ms, offset_ms);
        }
    }

    /// Applies a new offset. `before` and `after` are the present wall-clock time, as a deadline, by the old and the
    /// new one.
    #[cold]
    fn step_wall_clock(&mut self, now_ms: u64, offset_ms: i64) {
        let before = ABSOLUTE | self.wall_time_ms(now_ms);
        let is_first = self.accounting.deadlines.wall_offset_ms.is_none();
        self.accounting.deadlines.wall_offset_ms = Some(offset_ms);
        self.accounting.field_deadlines.wall_offset_ms = Some(offset_ms);
        let after = ABSOLUTE | self.wall_time_ms(now_ms);
        if is_first || after >= before {
            return;
        }

        // The wall-clock time has gone back. Whatever had expired by the old one must not become visible again. The
        // braces end the borrow of the index before the body changes it.
        while let Some(expired) = { self.accounting.deadlines.within(after..before).next() } {
            let (db, place) = find(&self.databases.0, expired);
            self.discard_expired(db, place);
        }
        // The index has only the earliest deadline of each hash, which may lie before `after`. So this range begins at
        // the first wall-clock time.
        while let Some(expired) = { self.accounting.field_deadlines.within(ABSOLUTE..before).next() } {
            self.expire_fields_at(expired, Some(ABSOLUTE..before), usize::MAX);
        }
    }

    pub(crate) const fn wall_offset_ms(&self) -> Option<i64> {
        self.accounting.deadlines.wall_offset_ms
    }

    /// Whether an import keeps keys or fields from expiring.
    pub(crate) fn has_shifted_deadlines(&self, now_ms: u64) -> bool {
        self.accounting.deadlines.has_shifted(now_ms) || self.accounting.field_deadlines.has_shifted(now_ms)
    }

    /// Converts a deadline, or `now_ms`, to Unix milliseconds.
    pub(crate) fn wall_time_ms(&self, time: u64) -> u64 {
        self.accounting.deadlines.wall_time_ms(time)
    }

    /// Returns the deadline for a wall-clock time, which must be below 2^63.
    pub(crate) const fn absolute(&self, wall_time_ms: u64) -> u64 {
        if self.wall_offset_ms().is_some() { wall_time_ms | ABSOLUTE } else { wall_time_ms }
    }

    /// Converts a deadline to the clock of `now_ms`. Deadlines can be compared only after this.
    pub(crate) fn resolve(&self, deadline: u64) -> u64 {
        self.accounting.deadlines.resolve(deadline)
    }

    /// The last `now_ms` at which the entry exists.
    pub(crate) fn expiry(&self, entry: &Entry) -> Option<u64> {
        entry.deadline().map(|deadline| self.resolve(deadline))
    }

    /// Whether the last `now_ms` of the entry, or of one of its fields, is in `span`.
    pub(crate) fn expires_within(&self, entry: &Entry, span: &Range<u64>) -> bool {
        self.expiry(entry).is_some_and(|at| span.contains(&at)) || self.field_expires_within(entry, span)
    }

    pub(crate) fn field_expires_within(&self, entry: &Entry, span: &Range<u64>) -> bool {
        let ranges = self.accounting.deadlines.ranges(span.clone());
        entry.downcast().is_ok_and(|hash: &Hash| ranges.into_iter().any(|range| hash.expiring(range).next().is_some()))
    }

    /// Whether a client may see a key or a field with this deadline. If not, it records the deadline in
    /// `hidden_deadline`. A replica checks that after a read, because it must not report an expiry that its log has not
    /// reached yet.
    #[inline]
    pub(crate) fn is_live(&self, deadline: Option<u64>, now_ms: u64) -> bool {
        let passed = deadline.map(|deadline| self.resolve(deadline)).filter(|expiry| *expiry < now_ms);
        if passed.is_some() {
            // `None` is less than any `Some`.
            self.hidden_deadline.update(|latest| latest.max(passed));
        }
        passed.is_none()
    }

    /// Whether the entry's deadline has passed. Unlike [`Self::is_live`], it records nothing.
    pub(crate) fn is_expired(&self, entry: &Entry, now_ms: u64) -> bool {
        self.expiry(entry).is_some_and(|expiry| expiry < now_ms)
    }
}
