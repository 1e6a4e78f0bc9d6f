//! An entry's version and last access time, packed so that the entry stays at 32 bytes.
//!
//! ```text
//! word:  last use, low 13 bits │ has a deadline, 1 bit │ version, 50 bits
//! high:  last use, high part, from 1 to 254; 255 if the key has not been used on this member
//! ```
//! The last access counts in ticks of [`TICK_MS`] and wraps around. It serves eviction and `OBJECT IDLETIME`, and is local to a
//! member: it is neither saved nor sent, and no write depends on it.

use std::num::NonZeroU8;

#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
pub(super) struct EntryMeta {
    word: u64,
    /// Never 0, so that an empty slot of a table needs no flag.
    high: NonZeroU8,
}

impl EntryMeta {
    /// Version 0, no deadline, and never used.
    pub(super) const UNUSED: Self = Self { word: 0, high: NonZeroU8::MAX };

    pub(super) fn version(self) -> u64 {
        self.word & VERSION_MAX
    }

    pub(super) fn set_version(&mut self, version: u64) {
        assert!(version <= VERSION_MAX, "the keyspace has run out of versions");
        self.word = self.word & !VERSION_MAX | version;
    }

    pub(super) fn has_deadline(self) -> bool {
        self.word & HAS_DEADLINE != 0
    }

    pub(super) fn with_deadline(self, has_deadline: bool) -> Self {
        Self { word: self.word & !HAS_DEADLINE | if has_deadline { HAS_DEADLINE } else { 0 }, ..self }
    }

    /// Records an access. One that is reported late does not set the time back.
    #[inline]
    pub(super) fn touch(&mut self, now_ms: u64) {
        let tick = now_ms / TICK_MS % TICKS;
        if self.tick() != tick && self.idle_ticks(now_ms) != Some(0) {
            self.word = self.word & (VERSION_MAX | HAS_DEADLINE) | tick << (u64::BITS - LOW_BITS);
            self.high = NonZeroU8::MIN.saturating_add((tick >> LOW_BITS) as u8);
        }
    }

    pub(super) fn is_in_tick_of(self, now_ms: u64) -> bool {
        self.tick() == now_ms / TICK_MS % TICKS
    }

    /// Returns the time since the end of the tick of the last access, so it is never too high. `None` if there was
    /// none.
    pub(super) fn idle_ms(self, now_ms: u64) -> Option<u64> {
        let whole_ticks = self.idle_ticks(now_ms)?.checked_sub(1);
        Some(whole_ticks.map_or(0, |ticks| ticks * TICK_MS + now_ms % TICK_MS))
    }

    /// Returns how many periods of [`PERIOD_TICKS`] have begun since the last access, or 0 if there was none.
    pub(super) fn idle_periods(self, now_ms: u64) -> u64 {
        let now = now_ms / TICK_MS;
        let used = now.saturating_sub(self.idle_ticks(now_ms).unwrap_or(0));
        now / PERIOD_TICKS - used / PERIOD_TICKS
    }

    /// Returns how many ticks have begun since the last access. `None` if there was none.
    pub(super) fn idle_ticks(self, now_ms: u64) -> Option<u64> {
        let used = Some(self.tick()).filter(|tick| *tick < TICKS)?;
        let ticks = (now_ms / TICK_MS + TICKS - used) % TICKS;
        // A logged command has the leader's time, which can be behind that of an earlier read on this member. Such an
        // access appears to be almost `TICKS` ago. It counts as now, like one in the current tick.
        Some(if ticks < TICKS - SKEW_TICKS { ticks } else { 0 })
    }

    /// The tick of the last access, or at least [`TICKS`] if there was none.
    fn tick(self) -> u64 {
        u64::from(self.high.get() - 1) << LOW_BITS | self.word >> (u64::BITS - LOW_BITS)
    }
}

/// Enough for 35 years of a million changes a second in one keyspace.
pub(super) const VERSION_MAX: u64 = HAS_DEADLINE - 1;
const HAS_DEADLINE: u64 = 1 << 50;
const LOW_BITS: u32 = 13;
pub(super) const TICK_MS: u64 = 8000;
/// An LFU counter loses 1 in each period. That is about a minute, Redis' default `lfu-decay-time`.
const PERIOD_TICKS: u64 = 8;
/// The time wraps around after 192 days. Redis' does after 194.
const TICKS: u64 = 254 << LOW_BITS;
/// An access up to an hour in the future counts as now, not as one that has wrapped around.
const SKEW_TICKS: u64 = 450;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_time_is_at_most_one_tick_too_low_and_leaves_the_other_fields_alone() {
        for used_ms in [0, 7999, (TICK_MS << LOW_BITS) - 1, TICKS * TICK_MS - 1, 1_800_000_000_123] {
            let mut meta = EntryMeta::UNUSED.with_deadline(true);
            meta.set_version(VERSION_MAX);
            assert_eq!(meta.idle_ms(used_ms), None);
            meta.touch(used_ms);
            assert_eq!((meta.version(), meta.has_deadline()), (VERSION_MAX, true));
            assert_eq!(meta.idle_ms(used_ms.saturating_sub(60_000)), Some(0));
            meta.touch(used_ms.saturating_sub(60_000));
            for idle_ms in [0, 1, 8000, 100_000, 192 * 86_400_000] {
                let found_ms = meta.idle_ms(used_ms + idle_ms).unwrap();
                assert!((found_ms..=found_ms + TICK_MS).contains(&idle_ms), "{used_ms} {idle_ms} {found_ms}");
            }
        }
    }
}
