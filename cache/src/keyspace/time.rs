//! The two clocks of a keyspace. `now_ms` measures elapsed time. The time of day differs from it by an offset.

use super::{Entry, Keyspace};
use crate::deadlines::{ABSOLUTE, find};

impl Keyspace {
    /// Sets the time of day minus `now_ms`. If it goes back, the keys that would return are removed first.
    #[inline]
    pub fn set_day_offset(&mut self, now_ms: u64, offset_ms: i64) {
        if self.ledger.deadlines.day_offset_ms != Some(offset_ms) {
            self.step_day(now_ms, offset_ms);
        }
    }

    #[cold]
    fn step_day(&mut self, now_ms: u64, offset_ms: i64) {
        let before = ABSOLUTE | self.day_ms(now_ms);
        let is_first = self.ledger.deadlines.day_offset_ms.replace(offset_ms).is_none();
        let after = ABSOLUTE | self.day_ms(now_ms);
        while let Some(slot) =
            (!is_first && after < before).then(|| self.ledger.deadlines.within(after..before).next()).flatten()
        {
            let (db, place) = find(&self.databases.0, slot);
            self.discard_expired(db, place);
        }
    }

    pub(crate) const fn day_offset_ms(&self) -> Option<i64> {
        self.ledger.deadlines.day_offset_ms
    }

    /// Converts a deadline, or `now_ms`, to milliseconds since 1970.
    pub(crate) fn day_ms(&self, time: u64) -> u64 {
        self.ledger.deadlines.day_ms(time)
    }

    /// Returns the deadline for a time of day, which must be below 2^63.
    pub(crate) const fn absolute(&self, day_ms: u64) -> u64 {
        if self.day_offset_ms().is_some() { day_ms | ABSOLUTE } else { day_ms }
    }

    /// Converts a deadline to the clock of `now_ms`. Deadlines can be compared only after this.
    pub(crate) fn resolve(&self, deadline: u64) -> u64 {
        self.ledger.deadlines.resolve(deadline)
    }

    /// The last `now_ms` at which the entry exists.
    pub(crate) fn expiry(&self, entry: &Entry) -> Option<u64> {
        entry.deadline().map(|deadline| self.resolve(deadline))
    }

    pub(crate) fn is_expired(&self, entry: &Entry, now_ms: u64) -> bool {
        self.expiry(entry).is_some_and(|expiry| expiry < now_ms)
    }

    /// Moves the deadlines that follow elapsed time. O(keys with a deadline).
    pub(crate) fn postpone_deadlines(&mut self, by_ms: u64) {
        let slots: Vec<_> = self.ledger.deadlines.within(0..!ABSOLUTE).collect();
        // The latest first, so that no key moves twice. A slot can hold several keys.
        for (deadline, db, hash) in slots.into_iter().rev().filter(|_| by_ms > 0) {
            let later = deadline.saturating_add(by_ms).min(!ABSOLUTE);
            while let Some(place) = self.databases[db].find(hash, |entry| entry.deadline() == Some(deadline)) {
                self.view(db, 0, super::Access::Write).modify(place, |entry| entry.set_deadline(Some(later)));
            }
        }
    }
}
