//! A log in memory: for tests, benches and applications whose state need not survive the process.
//!
//! It is not durable, but a later driver in the same process can reopen it. A test can therefore crash a driver and
//! recover its replica.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use triune_storage::{Entry, EpochRange, Index, IoSeq, Position, StreamBatch, StreamId};

use super::log::{DriverLog, LogError, LogRead, LogWrite, Space};
use crate::Recovered;

/// A log in memory. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct MemLog {
    streams: Arc<Mutex<BTreeMap<StreamId, Stream>>>,
}

#[derive(Debug, Default)]
struct Stream {
    state: Option<Bytes>,
    base: Position,
    /// Contiguous, starting directly after `base`.
    entries: VecDeque<Entry>,
    last_seq: IoSeq,
}

impl MemLog {
    /// An empty log.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a writer and a reader for a driver.
    pub fn open(&self) -> DriverLog {
        DriverLog { writer: Box::new(self.clone()), reader: Box::new(self.clone()) }
    }

    /// Returns the stored state of `stream`. The caller fills in `applied`, the position of its state machine, and
    /// `formed`, the initial configuration.
    pub fn recover(&self, stream: StreamId) -> Recovered {
        let streams = self.lock();
        let Some(stream) = streams.get(&stream) else { return Recovered::default() };
        let mut runs = Vec::<EpochRange>::new();
        for entry in &stream.entries {
            let Position { epoch, index } = entry.position;
            match runs.last_mut() {
                Some(run) if run.epoch == epoch => run.last = index,
                _ => runs.push(EpochRange { epoch, first: index, last: index }),
            }
        }

        Recovered {
            state: stream.state.clone(),
            base: stream.base,
            runs,
            payload_bytes: stream.entries.iter().map(|entry| entry.payload_bytes() as u64).sum(),
            last_seq: stream.last_seq,
            ..Recovered::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<StreamId, Stream>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Stream {
    /// Applies `batch`, but takes its entries from `entries`, so that the caller can move or clone them.
    fn write(&mut self, batch: &StreamBatch, entries: impl Iterator<Item = Entry>) {
        if let Some(base) = batch.reset {
            self.entries.clear();
            self.base = base;
        }
        if let Some(from) = batch.truncate_from {
            self.entries.truncate(self.offset(from));
        }
        for entry in entries {
            let expected = self.entries.back().map_or(self.base.index, |last| last.position.index).next();
            assert_eq!(entry.position.index, expected, "entries of one log are contiguous");
            self.entries.push_back(entry);
        }
        if let Some(state) = &batch.state {
            self.state = Some(state.clone());
        }
        self.last_seq = batch.seq;
    }

    fn release(&mut self, upto: Index) {
        for _ in 0..self.offset(upto.next()) {
            if let Some(entry) = self.entries.pop_front() {
                self.base = entry.position;
            }
        }
    }

    /// How many entries lie before `index`.
    fn offset(&self, index: Index) -> usize {
        let before = index.prev().0.saturating_sub(self.base.index.0);
        usize::try_from(before).unwrap_or(usize::MAX).min(self.entries.len())
    }
}

impl LogWrite for MemLog {
    fn commit(&mut self, batches: &[StreamBatch], _space: Space) -> Result<(), LogError> {
        let mut streams = self.lock();
        for batch in batches {
            streams.entry(batch.stream).or_default().write(batch, batch.entries.iter().cloned());
        }
        Ok(())
    }

    fn commit_taking(&mut self, batches: &mut [StreamBatch], _space: Space) -> Result<(), LogError> {
        let mut streams = self.lock();
        for batch in batches {
            let mut entries = std::mem::take(&mut batch.entries);
            streams.entry(batch.stream).or_default().write(batch, entries.drain(..));
            batch.entries = entries;
        }
        Ok(())
    }

    fn is_immediate(&self) -> bool {
        true
    }

    fn release(&mut self, stream: StreamId, upto: Index) -> Result<(), LogError> {
        if let Some(stream) = self.lock().get_mut(&stream) {
            stream.release(upto);
        }
        Ok(())
    }
}

impl LogRead for MemLog {
    fn entries(
        &mut self,
        stream: StreamId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, LogError> {
        let streams = self.lock();
        let Some(stream) = streams.get(&stream) else { return Ok(None) };
        if first <= stream.base.index {
            return Ok(None);
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in stream.entries.range(stream.offset(first)..) {
            let fits = entries.is_empty() || bytes + entry.payload_bytes() <= bytes_max;
            if !fits || entry.position.index > last {
                break;
            }
            bytes += entry.payload_bytes().max(1);
            entries.push(entry.clone());
        }
        Ok((!entries.is_empty()).then_some(entries))
    }
}
