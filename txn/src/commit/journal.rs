//! A machine's view of its log: numbered writes, recovery and checkpoints.
//!
//! A machine of a commit protocol does no I/O. `Journal` turns each record into an `Effect::Persist` with the next
//! number, and the application later reports up to which number the writes are durable.

use bytes::Bytes;
use triune_storage::IoSeq;

use super::{Effect, Effects, LogWrite};

/// The contents of a machine's log at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The records since the last checkpoint, that of the checkpoint included, in the order they were written.
    pub records: Vec<Bytes>,
    /// The number of the last write found. Numbering continues after it.
    pub last_seq: IoSeq,
    /// Increases each time the log is opened, from 1. A coordinator uses it as its incarnation.
    pub boot: u64,
}

/// Numbers the writes of one machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Journal {
    last: IoSeq,
    durable: IoSeq,
    /// The number of records in the log.
    records: usize,
    /// A log with fewer records gets a checkpoint only if it has no space.
    records_max: usize,
    /// Whether the log has had no space since the last checkpoint.
    is_full: bool,
}

impl Journal {
    /// Continues after the recovered writes. A checkpoint is due every `records_max` records.
    pub(crate) const fn recovered(from: &Recovered, records_max: usize) -> Self {
        Self { last: from.last_seq, durable: from.last_seq, records: from.records.len(), records_max, is_full: false }
    }

    /// Force-writes a record and returns the write's number.
    pub(crate) fn force<M>(&mut self, record: Bytes, out: &mut Effects<M>) -> IoSeq {
        self.append(vec![record], Urgency::Forced, out)
    }

    /// Writes several records atomically and returns the write's number.
    pub(crate) fn append<M>(&mut self, records: Vec<Bytes>, urgency: Urgency, out: &mut Effects<M>) -> IoSeq {
        let write = self.next_write(records, urgency);
        out.push(Effect::Persist(write));
        self.last
    }

    /// Writes a record without forcing it.
    pub(crate) fn lazy<M>(&mut self, record: Bytes, out: &mut Effects<M>) -> IoSeq {
        self.append(vec![record], Urgency::Lazy, out)
    }

    /// Replaces the log with `records`, without forcing the write.
    pub(crate) fn checkpoint<M>(&mut self, records: Vec<Bytes>, out: &mut Effects<M>) -> IoSeq {
        self.records = 0;
        self.is_full = false;
        let write = self.next_write(records, Urgency::Lazy);
        out.push(Effect::Persist(LogWrite { replaces: true, ..write }));
        self.last
    }

    /// Whether a checkpoint of `live` records is worthwhile. It must free at least half of the log, unless the log is
    /// full.
    pub(crate) const fn is_checkpoint_due(&self, live: usize) -> bool {
        let is_long = self.records >= self.records_max;
        let frees_half = self.records >= live.saturating_mul(2);
        self.is_full || (is_long && frees_half)
    }

    /// Records that the log has no space: a checkpoint is due.
    pub(crate) const fn no_space(&mut self) {
        self.is_full = true;
    }

    /// Records that every write ≤ `seq` is durable.
    pub(crate) fn persisted(&mut self, seq: IoSeq) {
        assert!(seq <= self.last, "a write was confirmed that was never issued");
        self.durable = self.durable.max(seq);
    }

    /// Whether the write `seq` is durable.
    pub(crate) fn is_durable(&self, seq: IoSeq) -> bool {
        seq <= self.durable
    }

    /// The sequence number of the last write issued.
    pub(crate) const fn last(&self) -> IoSeq {
        self.last
    }

    fn next_write(&mut self, records: Vec<Bytes>, urgency: Urgency) -> LogWrite {
        self.last = self.last.next();
        self.records += records.len();
        let force = urgency != Urgency::Lazy;
        let may_wait = urgency == Urgency::Soon;
        LogWrite { seq: self.last, force, may_wait, replaces: false, records }
    }
}

/// How soon a write must be durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The write is synced immediately.
    Forced,
    /// Forced, but no client waits for it, so it may share the next sync.
    Soon,
    /// The write may be delayed, and a crash may lose it.
    Lazy,
}
