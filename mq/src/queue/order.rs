//! The total order of all records in one group, so that a consumer can read several partitions in the order of the
//! appends.
//!
//! Each append calls `RunStarts::record`. The request FetchOrder calls `Queue::total_order`, and finishes the resulting
//! `OrderPlan` on a thread that may read the disk.
//!
//! A record's position is the number of records that the group had appended before it. A run is a series of records
//! with consecutive positions in one partition. The difference between position and offset, its shift, is constant
//! within a run, so a partition stores one run start of a few bytes for each run:
//!
//! ```text
//! position      0  1  2  3  4  5
//! partition A   0  1        2          starts: offset 2 has shift 2
//! partition B         0  1     2       starts: offset 0 has shift 2, offset 2 has shift 3
//! ```
//! 1. The newest run starts are part of the partition's row, so most checkpoints write no further row for them.
//! 2. The run starts of records that were removed or compacted are deleted with them. Compacted records count as
//!    position 0.
//! 3. The gap of a rewind is a run of its own, at `GAP_POSITION`. It has no records, and so no place in the order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use super::Queue;
use super::plan::Store;
use super::rows::PartitionId;
use crate::QueueError;

/// The next record that a reader wants from a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderQuery {
    /// The name of an existing topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The offset of the record. It may equal the high watermark.
    pub offset: i64,
}

/// Records of one partition that follow each other in the total order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OrderedRange {
    /// The index of the partition's [`OrderQuery`].
    pub(crate) query: usize,
    /// The offsets of the records, including markers and aborted records.
    pub(crate) offsets: Range<i64>,
}

/// A read of the total order, which may still need the store. It does not borrow the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderPlan {
    store: Store,
    parts: Vec<Part>,
}

/// A partition that has unread records.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    query: usize,
    id: PartitionId,
    /// From the reader's offset to the high watermark.
    unread: Range<i64>,
    compacted_end: i64,
    /// The last stable offset. No run goes beyond it.
    stable_end: i64,
    /// The run starts that the store may lack, by the offset at which their last run ends.
    recent: BTreeMap<i64, Bytes>,
}

/// The newest run starts of a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct RunStarts {
    /// Pairs of varints: an offset and a shift, each as the difference from the pair before.
    #[prost(bytes = "vec", tag = "1")]
    encoded: Vec<u8>,
    #[prost(uint64, tag = "2")]
    last_offset: u64,
    #[prost(uint64, tag = "3")]
    last_shift: u64,
}

impl Queue {
    /// Finds the order in which the next records of these partitions were appended. A duplicate partition is ignored.
    ///
    /// # Errors
    /// If a partition is not in this group, or an offset is outside its partition.
    pub(crate) fn total_order(&self, queries: &[OrderQuery]) -> Result<OrderPlan, QueueError> {
        let mut parts = Vec::new();
        let mut seen = BTreeSet::new();
        for (query, OrderQuery { topic, partition, offset }) in queries.iter().enumerate() {
            let id = self.topics.partition(topic, *partition)?;
            let partition = self.partitions.get(id);
            let unread = *offset..partition.end_offset();
            let compacted_end = partition.progress().compacted_end;
            if !(partition.start_offset()..=unread.end).contains(offset) {
                return Err(QueueError::OffsetOutOfRange);
            }
            if !unread.is_empty() && seen.insert(id) {
                let rows = self.partitions.unstored_run_starts(id, compacted_end.max(*offset)).take(ROWS_MAX);
                let recent = rows.chain([(unread.end, partition.run_starts.encoded.clone().into())]).collect();
                parts.push(Part { query, id, unread, compacted_end, stable_end: self.last_stable_offset(id), recent });
            }
        }
        Ok(OrderPlan { store: self.store.clone(), parts })
    }
}

impl OrderPlan {
    /// Returns the next runs in order, and reads the store for it.
    ///
    /// The list is bounded, so query again from where it ends. It also ends before the first record of an open Kafka
    /// transaction. It is empty only if no record follows, or such a record is next.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn finish(self) -> Result<Vec<OrderedRange>, QueueError> {
        let runs_max = (RUNS_MAX / self.parts.len().max(1)).max(2);
        let mut runs = Vec::new();
        // From this position on, some partition has records that are not listed, so the order would have holes.
        let mut unknown_from = u64::MAX;
        for part in self.parts {
            unknown_from = unknown_from.min(part.list_runs(&self.store, runs_max, &mut runs)?);
        }
        runs.retain(|(position, _)| *position < unknown_from);
        runs.sort_by_key(|(position, _)| *position);
        Ok(runs.into_iter().map(|(_, run)| run).collect())
    }
}

impl Part {
    /// Appends about `runs_max` runs at most to `out`, each with its position.
    ///
    /// Returns a position below which it has omitted no record: `u64::MAX` if it has listed all.
    fn list_runs(
        mut self,
        store: &Store,
        runs_max: usize,
        out: &mut Vec<(u64, OrderedRange)>,
    ) -> Result<u64, QueueError> {
        // Compacted records have lost their run starts, and form one run at position 0.
        let mut next = self.unread.start.max(self.compacted_end);
        if self.unread.start < next {
            out.push((0, OrderedRange { query: self.query, offsets: self.unread.start..next }));
        }
        // A run start takes at least two bytes, which bounds the runs per row. One more row is read because the first
        // may end just after `next`.
        let rows_max = runs_max.div_ceil(ROW_BYTES / 2).min(ROWS_MAX - 1) + 1;
        self.recent.extend(store.read_run_starts(self.id, next, rows_max)?);
        let runs = self.recent.iter().take(rows_max).flat_map(|(end, run_starts)| decode(run_starts, *end));
        let out_max = out.len() + runs_max;
        let mut next_position = 0;
        for (run_end, shift) in runs {
            let end = run_end.min(self.unread.end);
            if end <= next {
                continue;
            }
            // A gap is listed where the run before it ends, so that the partition's runs stay in their order.
            let position_of = |offset| Some(shift.wrapping_add_signed(offset)).filter(|it| *it < GAP_POSITION);
            next_position = position_of(next).unwrap_or(next_position);
            let visible = next..end.min(self.stable_end);
            if !visible.is_empty() && out.len() < out_max {
                out.push((next_position, OrderedRange { query: self.query, offsets: visible.clone() }));
                next = visible.end;
                next_position = position_of(next).unwrap_or(next_position);
            }
            // The run was cut short by an open transaction, or the list is full.
            if next < end {
                break;
            }
        }
        // The result is at least 1, so that the compacted records at position 0 are always listed.
        Ok(if next < self.unread.end { next_position.max(1) } else { u64::MAX })
    }
}

impl RunStarts {
    pub(super) const NONE: Self = Self { encoded: Vec::new(), last_offset: 0, last_shift: 0 };

    /// Records the position of the next batch. Returns the earlier run starts if they fill a row, which ends at
    /// `offset`.
    pub(super) fn record(&mut self, offset: i64, position: u64) -> Option<Bytes> {
        let offset = offset.cast_unsigned();
        let shift = position.wrapping_sub(offset);
        // No other partition was appended to since the last batch, so the run continues.
        if shift == self.last_shift {
            return None;
        }
        let is_full = self.encoded.len() >= ROW_BYTES;
        let full = if is_full { Some(std::mem::take(self).encoded.into()) } else { None };
        encode_varint(offset.wrapping_sub(self.last_offset), &mut self.encoded);
        encode_varint(shift.wrapping_sub(self.last_shift), &mut self.encoded);
        self.last_offset = offset;
        self.last_shift = shift;
        full
    }
}

/// Lists the end offset and the shift of each run. The records before the first run start have shift 0.
fn decode(mut run_starts: &[u8], end: i64) -> impl Iterator<Item = (i64, u64)> {
    let mut current = Some((0_i64, 0_u64));
    std::iter::from_fn(move || {
        let (offset, shift) = current?;
        let step = decode_varint(&mut run_starts).ok().zip(decode_varint(&mut run_starts).ok());
        current = step.map(|(offsets, shifts)| (offset.wrapping_add_unsigned(offsets), shift.wrapping_add(shifts)));
        Some((current.map_or(end, |(offset, _)| offset), shift))
    })
}

/// The position at which every gap begins. No record reaches it.
pub(super) const GAP_POSITION: u64 = 1 << 63;
/// About the most that the run starts add to a partition's row and to its memory.
const ROW_BYTES: usize = if cfg!(test) { 8 } else { 256 };
/// The maximum number of rows of run starts that a plan reads for one partition.
const ROWS_MAX: usize = 16;
/// The approximate maximum number of runs in one plan.
const RUNS_MAX: usize = if cfg!(test) { 12 } else { 1 << 16 };

#[cfg(test)]
mod tests {
    use triune_sim::Rng;

    use super::super::tests::{append, record, restart, setup, take};
    use super::*;
    use crate::{Append, Batch, DeleteRecords, Marker, NewTopic, RawRecord, Sequence, tables};

    fn queries(offsets: &[i64]) -> Vec<OrderQuery> {
        (0..).zip(offsets).map(|(partition, &offset)| OrderQuery { topic: "t".into(), partition, offset }).collect()
    }

    /// Returns the partition and offset of each record in the next runs, and advances past them.
    fn advance(plan: OrderPlan, offsets: &mut [i64]) -> Vec<(usize, i64)> {
        let runs = plan.finish().unwrap();
        runs.iter().for_each(|run| offsets[run.query] = run.offsets.end);
        runs.into_iter().flat_map(|run| run.offsets.map(move |offset| (run.query, offset))).collect()
    }

    fn read_all(queue: &Queue, offsets: &mut [i64]) -> Vec<(usize, i64)> {
        let pages = std::iter::repeat_with(|| advance(queue.total_order(&queries(offsets)).unwrap(), offsets));
        pages.take_while(|page| !page.is_empty()).flatten().collect()
    }

    #[test]
    fn a_reader_sees_the_order_of_the_appends_through_checkpoints_and_restarts() {
        for seed in 0..20 {
            let (mut rng, (mut queue, _)) = (Rng::new(seed), setup());
            queue.create_topic(&NewTopic::new("other", 1), 0).unwrap();
            let (mut appended, mut read, mut offsets, mut plan) = (Vec::new(), Vec::new(), [0; 2], None);
            for _ in 0..300 {
                match rng.below(20) {
                    0 => restart(&mut queue),
                    1 => {
                        let rows = take(&mut queue);
                        queue.store.rows.commit(rows).unwrap();
                        // The plan is made while the rows are both in memory and in the store.
                        plan.get_or_insert_with(|| queue.total_order(&queries(&offsets)).unwrap());
                        queue.rows_done(0);
                    }
                    2 => _ = plan.get_or_insert_with(|| queue.total_order(&queries(&offsets)).unwrap()),
                    3 => read.extend(plan.take().into_iter().flat_map(|plan| advance(plan, &mut offsets))),
                    4..=6 => queue.forward("other", 0, Batch::build(&[record(1)], None)).unwrap(),
                    _ => {
                        let (partition, count) = (rng.below(2) as usize, 1 + rng.below(3) as i64);
                        let first = append(&mut queue, partition as i32, &vec![record(1); count as usize]);
                        appended.extend((first..first + count).map(|offset| (partition, offset)));
                    }
                }
            }
            read.extend(read_all(&queue, &mut offsets));
            assert_eq!(read, appended, "seed {seed}");
        }
    }

    #[test]
    fn an_open_transaction_holds_back_the_later_records_of_all_partitions() {
        let ((mut queue, _), mut offsets) = (setup(), [0; 2]);
        let producer_id = queue.init_producer();
        append(&mut queue, 0, &[record(1)]);
        append(&mut queue, 1, &[record(1)]);
        let batch = Batch::build_transactional(&[RawRecord::default()], Sequence { producer_id, epoch: 0, first: 0 });
        queue.append_admitted(&Append { topic: "t".into(), partition: 0, batch }, 0).unwrap();
        append(&mut queue, 1, &[record(1)]);
        assert_eq!(read_all(&queue, &mut offsets), [(0, 0), (1, 0)]);
        queue.write_marker("t", 0, Marker { producer_id, epoch: 0, commit: true }, 0);
        assert_eq!(read_all(&queue, &mut offsets), [(0, 1), (1, 1), (0, 2)]);
    }

    #[test]
    fn the_marks_go_with_their_records() {
        let (mut queue, _) = setup();
        let rows = |queue: &mut Queue| {
            (0..2).for_each(|_| restart(queue));
            let (view, mut count) = (queue.store.rows.view().unwrap(), 0);
            let mut visit = |_: &[u8]| (count += 1, true).1;
            view.scan_keys(tables::ORDER, super::super::rows::between(&[], &[0xff]), &mut visit).unwrap();
            count
        };
        (0..100).for_each(|turn| _ = append(&mut queue, turn % 2, &[record(1)]));
        assert!(rows(&mut queue) > 20);
        for partition in 0..2 {
            queue.delete_records(&DeleteRecords { topic: "t".into(), partition, below: Some(45) }).unwrap();
        }
        let mut cleaner = queue.cleaner("", 0, 0);
        std::iter::from_fn(|| cleaner.step()).for_each(|cleanups| assert!(queue.clean(&cleanups)));
        assert!((1..=4).contains(&rows(&mut queue)));
        assert!(read_all(&queue, &mut [45; 2]).into_iter().eq((90..100).map(|turn| (turn % 2, turn as i64 / 2))));
        assert_eq!(queue.total_order(&queries(&[44])), Err(QueueError::OffsetOutOfRange));
        queue.delete_topic("t").unwrap();
        assert_eq!(rows(&mut queue), 0);
    }
}
