//! Remembers how long the log took to sync each of a replica's writes, until their entries are committed. The result
//! becomes [`Timeline::sync`](crate::api::Timeline::sync).

use std::collections::VecDeque;

use triune_consensus::Index;
use triune_storage::IoSeq;
use triune_transport::Nanos;

/// The writes of one replica that have uncommitted entries, in the order of the log.
#[derive(Debug, Default)]
pub(super) struct SyncTimes(VecDeque<Write>);

#[derive(Debug)]
struct Write {
    seq: IoSeq,
    first: Index,
    last: Index,
    began_at: Nanos,
    /// `None` until the write is durable.
    took: Option<Nanos>,
}

impl SyncTimes {
    /// Records a write of the entries from `first` to `last`.
    pub(super) fn begin(&mut self, now: Nanos, seq: IoSeq, first: Index, last: Index) {
        // A new leader has replaced these entries.
        while self.0.back().is_some_and(|write| write.first >= first) {
            self.0.pop_back();
        }
        // A leader without a quorum commits nothing.
        if self.0.len() == WRITES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Write { seq, first, last, began_at: now, took: None });
    }

    /// Records that all writes up to `seq` are durable.
    pub(super) fn complete(&mut self, now: Nanos, seq: IoSeq) {
        for write in self.0.iter_mut().rev().take_while(|write| write.took.is_none()) {
            if write.seq <= seq {
                write.took = Some(now.since(write.began_at));
            }
        }
    }

    /// Returns the longest time that a write of the entries up to `upto` has taken so far, and forgets those entries.
    pub(super) fn commit(&mut self, now: Nanos, upto: Index) -> Nanos {
        let committed = self.0.iter().take_while(|write| write.first <= upto);
        let longest = committed.map(|write| write.took.unwrap_or(now.since(write.began_at))).max();
        while self.0.front().is_some_and(|write| write.last <= upto) {
            self.0.pop_front();
        }
        longest.unwrap_or_default()
    }
}

const WRITES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_commit_does_not_count_as_a_slow_sync() {
        let mut times = SyncTimes::default();
        times.begin(Nanos(0), IoSeq(1), Index(1), Index(2));
        times.complete(Nanos(5), IoSeq(1));
        times.begin(Nanos(900), IoSeq(2), Index(3), Index(3));
        times.complete(Nanos(903), IoSeq(2));
        times.begin(Nanos(990), IoSeq(3), Index(4), Index(4));
        assert_eq!(times.commit(Nanos(1000), Index(1)), Nanos(5));
        assert_eq!(times.commit(Nanos(1000), Index(3)), Nanos(5));
        assert_eq!(times.commit(Nanos(1000), Index(4)), Nanos(10), "the others were faster");
        assert!(times.0.is_empty());
    }

    #[test]
    fn replaced_entries_are_forgotten() {
        let mut times = SyncTimes::default();
        times.begin(Nanos(0), IoSeq(1), Index(1), Index(9));
        times.complete(Nanos(500), IoSeq(1));
        times.begin(Nanos(600), IoSeq(2), Index(1), Index(1));
        times.complete(Nanos(602), IoSeq(2));
        assert_eq!(times.commit(Nanos(700), Index(1)), Nanos(2));
    }
}
