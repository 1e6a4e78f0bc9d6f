//! Arithmetic on the offsets of a partition that has been through a rewind. `queue/rewind` makes the gaps.

use std::ops::Range;

use prost::Message;

/// The offsets that rewinds have skipped in one partition, including their markers. No record has one of them.
///
/// The gaps are in order and do not touch. They outlive their markers, because a committed offset can be older than all
/// records.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Gaps(#[prost(message, repeated, tag = "1")] Vec<Gap>);

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Gap {
    #[prost(int64, tag = "1")]
    start: i64,
    #[prost(int64, tag = "2")]
    end: i64,
}

impl Gaps {
    pub(crate) const NONE: Self = Self(Vec::new());

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a gap after all others.
    pub(crate) fn push(&mut self, Range { start, end }: Range<i64>) {
        match self.0.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => self.0.push(Gap { start, end }),
        }
        if self.0.len() > GAPS_MAX {
            self.0.remove(0);
        }
    }

    /// Returns the first offset after the newest gap.
    pub(crate) fn end(&self) -> Option<i64> {
        self.0.last().map(|gap| gap.end)
    }

    /// Moves an offset in a gap to the end of that gap. A reader gets the same records from both.
    pub(crate) fn skip(&self, offset: i64) -> i64 {
        self.0.iter().find(|gap| (gap.start..gap.end).contains(&offset)).map_or(offset, |gap| gap.end)
    }

    /// Counts those of `offsets` that are not in a gap.
    pub(crate) fn count_outside(&self, offsets: Range<i64>) -> i64 {
        let overlap = |gap: &Gap| (gap.end.min(offsets.end) - gap.start.max(offsets.start)).max(0);
        (offsets.end - offsets.start).max(0) - self.0.iter().map(overlap).sum::<i64>()
    }
}

/// Bounds a partition's row. An older gap still works for readers, but counts as lag.
const GAPS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipping_and_counting_agree_with_a_list_of_the_records() {
        let mut gaps = Gaps::NONE;
        for gap in [0..2, 4..6, 6..9, 10..12] {
            gaps.push(gap);
        }
        let records = [2, 3, 9, 12, 13];
        for start in 0..14 {
            assert_eq!(Some(gaps.skip(start)), records.into_iter().find(|record| *record >= start));
            for end in 0..=14 {
                let expected = records.into_iter().filter(|record| (start..end).contains(record)).count();
                assert_eq!(gaps.count_outside(start..end), expected as i64, "{start}..{end}");
            }
        }
        assert_eq!(gaps.skip(-1), -1, "a missing offset stays missing");
    }

    #[test]
    fn the_oldest_gap_is_forgotten_first() {
        let mut gaps = Gaps::NONE;
        for number in 0..=GAPS_MAX as i64 {
            gaps.push(10 * number..10 * number + 5);
        }
        assert_eq!([gaps.skip(0), gaps.skip(10)], [0, 15]);
    }
}
