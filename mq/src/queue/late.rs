//! The batches of a partition that arrived well after their timestamps, as in an import or a replay.
//!
//! Retention by time counts their age from their arrival. The cleaner removes nothing by time from the first span on
//! that is younger than the retention.
//!
//! 1. A merged span has the later arrival, so merging only keeps records for longer.
//! 2. Only a cleaner decides by the spans, and they are in no digest. Replicas may differ in them, because a release
//!    without spans may have applied more of the log on one than on another.

use std::ops::Range;

use prost::Message;

/// The late arrivals of one partition, in the order of their offsets.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct LateArrivals {
    #[prost(message, repeated, tag = "1")]
    spans: Vec<Span>,
}

/// Offsets that begin and end with a late batch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Span {
    #[prost(int64, tag = "1")]
    start_offset: i64,
    #[prost(int64, tag = "2")]
    end_offset: i64,
    /// The wall-clock time at which the last of them arrived.
    #[prost(int64, tag = "3")]
    arrived_ms: i64,
}

impl LateArrivals {
    pub(super) const NONE: Self = Self { spans: Vec::new() };

    /// Whether a batch of this age would lose a noticeable part of the retention, or of one that is set later.
    pub(super) fn is_late(age_ms: i64, retention_ms: Option<i64>) -> bool {
        age_ms > retention_ms.map_or(TOLERANCE_MS_MAX, |ms| (ms / 100).min(TOLERANCE_MS_MAX))
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Adds the partition's newest batch.
    pub(super) fn record(&mut self, offsets: Range<i64>, arrived_ms: i64, retention_ms: Option<i64>) {
        let period_ms = retention_ms.map_or(TOLERANCE_MS_MAX, |ms| (ms / SPANS_PER_RETENTION).max(1));
        let new = Span { start_offset: offsets.start, end_offset: offsets.end, arrived_ms };
        match self.spans.last_mut() {
            // An earlier period means that the clock was set back.
            Some(last) if arrived_ms / period_ms <= last.arrived_ms / period_ms => last.extend_to(new),
            _ => self.spans.push(new),
        }
        if self.spans.len() > SPANS_MAX {
            // Merging a span delays the expiry of all that has arrived since the one before it. Keep that delay short.
            let arrivals = || self.spans.iter().map(|span| span.arrived_ms);
            let before = arrivals().take(1).chain(arrivals());
            let delays = arrivals().skip(1).zip(before).map(|(next_ms, before_ms)| next_ms.abs_diff(before_ms));
            let index = delays.enumerate().min_by_key(|(_, delay_ms)| *delay_ms).map_or(0, |(index, _)| index);
            let next = self.spans.remove(index + 1);
            self.spans.get_mut(index).expect("it precedes the removed span").extend_to(next);
        }
    }

    /// Drops the spans whose records are all deleted.
    pub(super) fn forget_below(&mut self, start_offset: i64) {
        self.spans.retain(|span| span.end_offset > start_offset);
    }

    /// Returns where the first span begins that has records from `start_offset` on, and arrived at or after `since_ms`.
    pub(super) fn first_since(&self, start_offset: i64, since_ms: i64) -> Option<i64> {
        let is_young = |span: &&Span| span.end_offset > start_offset && span.arrived_ms >= since_ms;
        self.spans.iter().find(is_young).map(|span| span.start_offset)
    }
}

impl Span {
    fn extend_to(&mut self, next: Self) {
        self.end_offset = next.end_offset;
        self.arrived_ms = self.arrived_ms.max(next.arrived_ms);
    }
}

/// A batch that is at most this old on arrival can count as punctual, so ordinary producers create no spans.
const TOLERANCE_MS_MAX: i64 = 60_000;
const SPANS_PER_RETENTION: i64 = 16;
const SPANS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_bounded_and_never_let_a_batch_expire_early() {
        for retention_ms in [None, Some(0), Some(1_600_000), Some(i64::MAX)] {
            let mut late = LateArrivals::NONE;
            (0..500).for_each(|offset| late.record(offset..offset + 1, offset * 70_000, retention_ms));
            assert!(late.spans.len() <= SPANS_MAX);
            for offset in 0..500 {
                assert!(late.first_since(0, offset * 70_000).is_some_and(|first| first <= offset));
            }
            assert_eq!(late.first_since(0, 500 * 70_000), None);
            assert_eq!(late.first_since(500, 0), None);
        }
    }

    #[test]
    fn a_steady_flow_of_late_batches_still_expires() {
        let mut late = LateArrivals::NONE;
        (0..1_000).for_each(|offset| late.record(offset..offset + 1, offset, Some(1_600)));
        assert_eq!(late.first_since(0, 550), Some(500));
    }
}
