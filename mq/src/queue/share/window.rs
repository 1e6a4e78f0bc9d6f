//! The progress of one share group in one partition, which Kafka calls a share-partition.
//!
//! ```text
//!          start                                  end                   limit
//! ── done ───┼─ locked ─┬─ done ─┬─ available ─┬─ locked ─┼── never delivered ──┼──▶ offsets
//! ```
//! A record is done when it is acknowledged or archived. `acknowledge.rs` changes a window, and `offer.rs` reads it to
//! find records for a consumer.
//!
//! 1. Spans cover the offsets from the start to the end without gaps, and the first one is not done.
//! 2. An expired lock stays in its span. The time decides how the span is read.
//! 3. Nothing is delivered from the limit on. At most `window_max` records below it are not done. Kafka counts the done
//!    ones too, which lets the slowest consumer set the pace of the whole partition.

use std::collections::BTreeMap;
use std::ops::Range;

use super::op::LockHolder;
use super::settings::Rules;
use crate::wire::{DecodeError, Reader, Wire, Writer};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Window {
    /// The share-partition start offset (SPSO). All records below it are done.
    start: i64,
    /// The spans, each by the offset after it.
    spans: BTreeMap<i64, Span>,
    /// How many records became done although they were neither accepted nor kept as a dead letter.
    pub(super) discarded: u64,
    /// Whether retention by time waits for the records from the start on. See [`Hold`](super::Hold).
    pub(super) holds_records: bool,
}

/// The state of consecutive records. The default is that of a record that was never delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Span {
    pub(super) is_done: bool,
    pub(super) deliveries: i16,
    pub(super) holder: LockHolder,
    /// The log time at which the lock expires, or 0 without a lock.
    pub(super) locked_until_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum State {
    Available,
    Locked,
    /// The lock of the last delivery attempt has expired.
    Exhausted,
    Done,
}

impl Span {
    pub(super) const DONE: Self =
        Self { is_done: true, deliveries: 0, holder: LockHolder { member: 0, session: 0 }, locked_until_ms: 0 };

    pub(super) const fn state(self, rules: &Rules, now_ms: u64) -> State {
        if self.is_done {
            State::Done
        } else if now_ms < self.locked_until_ms {
            State::Locked
        } else if self.deliveries < rules.deliveries_max {
            State::Available
        } else {
            State::Exhausted
        }
    }

    /// Returns the span without its lock.
    pub(super) fn released(self) -> Self {
        Self { deliveries: self.deliveries, ..Self::default() }
    }
}

impl Window {
    pub(super) fn new(start: i64) -> Self {
        Self { start: start.clamp(0, OFFSET_MAX), spans: BTreeMap::new(), discarded: 0, holds_records: false }
    }

    pub(super) const fn start(&self) -> i64 {
        self.start
    }

    pub(super) fn end(&self) -> i64 {
        self.spans.last_key_value().map_or(self.start, |(end, _)| *end)
    }

    /// Returns the offset from which nothing is delivered. At the memory limit, the window does not grow.
    ///
    /// It takes time linear in the number of spans.
    pub(super) fn limit(&self, rules: &Rules, has_capacity: bool) -> i64 {
        let done = self.stored().filter(|(_, span)| span.is_done).map(|(offsets, _)| offsets.end - offsets.start);
        let limit = self.start + done.sum::<i64>() + i64::from(rules.window_max);
        // An empty window may still deliver one record, so that the share group makes progress.
        if has_capacity { limit } else { limit.min(self.end().max(self.start + 1)) }
    }

    /// Visits the spans within `offsets`, including what lies beyond the end. Offsets below the start are omitted.
    pub(super) fn spans(&self, offsets: Range<i64>) -> impl Iterator<Item = (Range<i64>, Span)> {
        let mut first = offsets.start.max(self.start);
        let stored = self.spans.range(first.saturating_add(1)..).map(|(end, span)| (*end, *span));
        stored.chain([(i64::MAX, Span::default())]).map_while(move |(end, span)| {
            let clipped = first..end.min(offsets.end);
            first = end;
            (!clipped.is_empty()).then_some((clipped, span))
        })
    }

    /// Visits the spans from the start to the end.
    pub(super) fn stored(&self) -> impl Iterator<Item = (Range<i64>, Span)> {
        self.spans(self.start..self.end())
    }

    /// Gives `offsets` the state `span`, and moves the start past what is done. `offsets` must come from
    /// [`Window::spans`].
    pub(super) fn set(&mut self, offsets: Range<i64>, span: Span) {
        // The span that contains the first offset is split there.
        if offsets.start > self.start {
            let before = self.spans.range(offsets.start..).next().map(|(_, span)| *span).unwrap_or_default();
            self.spans.insert(offsets.start, before);
        }
        self.spans.extract_if(offsets.start + 1..=offsets.end, |_, _| true).for_each(drop);
        self.spans.insert(offsets.end, span);
        while let Some(first) = self.spans.first_entry().filter(|first| first.get().is_done) {
            self.start = first.remove_entry().0;
        }
    }

    /// Merges equal neighbours.
    pub(super) fn merge(&mut self) {
        let pairs = self.spans.iter().zip(self.spans.values().skip(1));
        let redundant: Vec<_> = pairs.filter(|((_, span), next)| span == next).map(|((end, _), _)| *end).collect();
        for end in &redundant {
            self.spans.remove(end);
        }
    }

    /// Returns the most memory that acknowledgements can make the window take, by giving each record a span.
    pub(super) fn bytes_max(&self) -> usize {
        let spans = self.stored().map(|(offsets, span)| if span.is_done { 1 } else { offsets.end - offsets.start });
        (spans.sum::<i64>() as usize).saturating_mul(SPAN_BYTES)
    }
}

impl Wire for Window {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (start, spans, discarded) = (reader.read()?, reader.read()?, reader.read()?);
        let window = Self { start, spans, discarded, holds_records: !reader.is_at_end() && reader.read::<bool>()? };
        let is_valid = window.start >= 0 && window.spans.keys().all(|end| *end > window.start);
        // The bound lies above `OFFSET_MAX`, and leaves headroom so that sums of offsets cannot overflow.
        let is_valid = is_valid && window.end() < i64::MAX / 4 * 3;
        if is_valid { Ok(window) } else { Err(DecodeError::Malformed("invalid offsets of a share group")) }
    }

    fn encode(&self, writer: &mut Writer) {
        self.start.encode(writer);
        self.spans.encode(writer);
        self.discarded.encode(writer);
        // Without the flag, the row and its digest are those of a release that does not know it.
        if self.holds_records {
            self.holds_records.encode(writer);
        }
    }
}

impl Wire for Span {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let ((is_done, deliveries), (holder, locked_until_ms)) = reader.read()?;
        Ok(Self { is_done, deliveries, holder, locked_until_ms })
    }

    fn encode(&self, writer: &mut Writer) {
        ((self.is_done, self.deliveries), (self.holder, self.locked_until_ms)).encode(writer);
    }
}

/// No partition accepts records beyond this offset.
const OFFSET_MAX: i64 = i64::MAX / 2;
/// An estimate of one entry in the map.
const SPAN_BYTES: usize = 64;
