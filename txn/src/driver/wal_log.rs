//! The log on disk: `triune-storage`'s write-ahead log, a stream for each role.
//!
//! Each record is a log entry. A checkpoint is the stream's hard state, and names the last entry that it replaces:
//!
//! ```text
//! state: | version u8 | upto u64 | length u32, record | length u32, record | …
//! ```
//! Entries up to `upto` are compacted once the checkpoint is durable, and skipped if they reappear after a crash. On a
//! full disk a checkpoint may use the space that the log keeps in reserve, because it frees more than it uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::{
    Disk, Entry, Epoch, Index, OpenError, Position, RecoveredStream, StreamBatch, StreamId, Wal, WalConfig, WalError,
};

use super::log::{DecisionLog, LogError};
use crate::commit::{LogWrite, Recovered, Role};

/// A log on disk.
pub struct WalLog {
    /// `None` once the log is closed.
    wal: Option<Wal>,
    /// What opening the log found in each stream.
    found: BTreeMap<StreamId, RecoveredStream>,
    /// The last entry of each stream.
    last: BTreeMap<StreamId, Index>,
    /// How often the log has been opened, including this time.
    boot: u64,
    /// Whether opening the log could not rule out that a whole stream is lost.
    may_have_lost_stream: bool,
}

const CHECKPOINT_VERSION: u8 = 2;
/// Bytes of records read from the log per call.
const READ_BYTES: usize = 1 << 20;

impl WalLog {
    /// Opens the log in `dir` on `disk`, or creates one.
    ///
    /// # Errors
    /// When the disk fails, or a newer release wrote the log.
    pub fn open(disk: Arc<dyn Disk>, dir: &str, config: WalConfig) -> Result<Self, OpenError> {
        let (wal, recovered) = Wal::open(disk, dir, config)?;
        let last = recovered.streams.iter().map(|(id, stream)| (*id, stream.last.index)).collect();
        let boot = recovered.boot;
        Ok(Self { wal: Some(wal), found: recovered.streams, last, boot, may_have_lost_stream: recovered.doubt })
    }

    fn read(&self, stream: StreamId, first: Index, last: Index, records: &mut Vec<Bytes>) -> Result<(), LogError> {
        let Some(wal) = &self.wal else { return Err(poisoned()) };
        let reader = wal.reader();
        let mut next = first;
        while next <= last {
            let entries = reader.read(stream, next..=last, READ_BYTES);
            let entries = entries.map_err(|error| LogError::Corrupt { what: error.to_string() })?;
            let Some(end) = entries.last().map(|entry| entry.position.index) else {
                return Err(LogError::Corrupt { what: format!("{stream:?}: entry {next:?} is missing") });
            };
            records.extend(entries.into_iter().map(|entry| entry.head));
            next = end.next();
        }
        Ok(())
    }
}

impl std::fmt::Debug for WalLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WalLog").field("boot", &self.boot).finish_non_exhaustive()
    }
}

impl DecisionLog for WalLog {
    fn recover(&mut self, role: Role) -> Result<Recovered, LogError> {
        let id = stream_of(role);
        let Some(found) = self.found.get(&id) else {
            if self.may_have_lost_stream {
                return Err(LogError::Corrupt { what: "an entire stream may be lost".to_owned() });
            }
            return Ok(Recovered { boot: self.boot, ..Recovered::default() });
        };
        if found.is_faulty() {
            let what = match found.holes.first() {
                Some(hole) => format!("{id:?}: entries {:?} to {:?} are lost", hole.first, hole.last),
                None => format!("{id:?}: a checkpoint or the last records may be lost"),
            };
            return Err(LogError::Corrupt { what });
        }

        let mut records = Vec::new();
        let mut upto = found.base.index;
        if let Some(state) = &found.state {
            let checkpoint = decode_checkpoint(state.clone(), &mut records).filter(|end| *end <= found.last.index);
            let replaces_upto =
                checkpoint.ok_or_else(|| LogError::Corrupt { what: format!("{id:?}: no checkpoint") })?;
            upto = upto.max(replaces_upto);
        }
        self.read(id, upto.next(), found.last.index, &mut records)?;
        Ok(Recovered { records, last_seq: found.last_seq, boot: self.boot })
    }

    fn commit(&mut self, writes: &[(Role, LogWrite)]) -> Result<(), LogError> {
        let mut batches = BTreeMap::<StreamId, StreamBatch>::new();
        let mut released = Vec::new();
        let mut last = self.last.clone();
        for (role, write) in writes {
            let stream = stream_of(*role);
            let batch = batches.entry(stream).or_insert_with(|| StreamBatch { stream, ..StreamBatch::default() });
            let end = last.entry(stream).or_default();
            batch.seq = write.seq;
            // The write-ahead log requires a leader's epoch. This log is not replicated, so the epoch never changes.
            batch.epoch = Epoch(1);
            if write.replaces {
                batch.state = Some(encode_checkpoint(*end, &write.records));
                released.push((stream, *end));
                continue;
            }
            for record in &write.records {
                *end = end.next();
                let position = Position { epoch: Epoch(1), index: *end };
                batch.entries.push(Entry { position, head: record.clone(), ..Entry::default() });
            }
        }

        let batches: Vec<StreamBatch> = batches.into_values().collect();
        let wal = self.wal.as_mut().ok_or_else(poisoned)?;
        let has_checkpoint = !released.is_empty();
        let appended = if has_checkpoint { wal.append_reserved(&batches) } else { wal.append(&batches) };
        appended.map_err(failed)?;
        wal.sync().map_err(failed)?;
        self.last = last;
        if !has_checkpoint {
            return Ok(());
        }
        // Compact immediately, because the next write may need the space. An empty append records the compaction.
        for (stream, upto) in released {
            wal.release(stream, upto);
        }
        match wal.append_reserved(&[]).and_then(|_| wal.sync()) {
            // The checkpoint is durable. The next write records the compaction.
            Ok(()) | Err(WalError::NoSpace) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    fn close(&mut self) -> Result<(), LogError> {
        self.wal.take().map_or(Ok(()), Wal::close).map_err(failed)
    }
}

const fn stream_of(role: Role) -> StreamId {
    StreamId(role as u32)
}

fn encode_checkpoint(upto: Index, records: &[Bytes]) -> Bytes {
    let bytes: usize = records.iter().map(|record| record.len() + 4).sum();
    let mut buf = BytesMut::with_capacity(9 + bytes);
    buf.put_u8(CHECKPOINT_VERSION);
    buf.put_u64_le(upto.0);
    for record in records {
        buf.put_u32_le(record.len() as u32);
        buf.put_slice(record);
    }
    buf.freeze()
}

/// Appends the checkpoint's records, and returns the last entry that they replace.
fn decode_checkpoint(mut state: Bytes, records: &mut Vec<Bytes>) -> Option<Index> {
    if state.try_get_u8().ok()? != CHECKPOINT_VERSION {
        return None;
    }
    let upto = Index(state.try_get_u64_le().ok()?);
    while !state.is_empty() {
        let len = state.try_get_u32_le().ok()? as usize;
        if len > state.len() {
            return None;
        }
        records.push(state.split_to(len));
    }
    Some(upto)
}

fn failed(error: WalError) -> LogError {
    match error {
        WalError::NoSpace => LogError::NoSpace,
        error => LogError::Failed(Arc::new(error)),
    }
}

fn poisoned() -> LogError {
    failed(WalError::Poisoned)
}

#[cfg(test)]
mod tests {
    use triune_storage::{IoSeq, MemDisk};

    use super::*;

    fn write(seq: u64, replaces: bool, records: &[&'static str]) -> (Role, LogWrite) {
        let records = records.iter().map(|record| Bytes::from_static(record.as_bytes())).collect();
        (Role::Participant, LogWrite { seq: IoSeq(seq), force: true, may_wait: false, replaces, records })
    }

    #[test]
    fn records_come_back_since_the_checkpoint_and_boots_are_counted() {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        let open =
            || WalLog::open(Arc::clone(&disk), "txn", WalConfig { segment_bytes: 8 << 10, ..Default::default() });
        let mut log = open().unwrap();
        let first = log.recover(Role::Participant).unwrap();
        assert_eq!((first.records.len(), first.boot), (0, 1));
        log.commit(&[write(1, false, &["a", "b"]), write(2, true, &["ab"]), write(3, false, &["c"])]).unwrap();
        drop(log);
        let mut log = open().unwrap();
        let found = log.recover(Role::Participant).unwrap();
        assert_eq!((found.records, found.last_seq, found.boot), (vec!["ab".into(), "c".into()], IoSeq(3), 2));
        // Checkpoints free the entries they replace, so a thousand fit in a few segments.
        for n in 4..1_000 {
            log.commit(&[write(n, n % 10 == 0, &["some record of a transaction"])]).unwrap();
        }
        assert!(log.wal.as_ref().unwrap().bytes_used() <= 64 << 10);
        log.close().unwrap();
        let found = open().unwrap().recover(Role::Participant).unwrap();
        assert_eq!((found.records.len(), found.last_seq), (10, IoSeq(999)));
        assert_eq!(open().unwrap().recover(Role::Coordinator).unwrap().records.len(), 0);
    }

    #[test]
    fn a_checkpoint_gets_through_on_a_full_disk_and_makes_room() {
        let mem = MemDisk::new();
        let disk: Arc<dyn Disk> = Arc::new(mem.clone());
        let open =
            || WalLog::open(Arc::clone(&disk), "txn", WalConfig { segment_bytes: 8 << 10, ..Default::default() });
        let mut log = open().unwrap();
        mem.set_capacity(Some(4 * (8 << 10)));
        let mut seq = 0;
        let mut next = |replaces| {
            seq += 1;
            write(seq, replaces, &["some record of a transaction"])
        };
        for _ in 0..5 {
            let rejected = loop {
                let write = next(false);
                if let Err(error) = log.commit(std::slice::from_ref(&write)) {
                    assert!(matches!(error, LogError::NoSpace), "{error}");
                    break write;
                }
            };
            log.commit(&[next(true)]).unwrap();
            log.commit(&[rejected]).unwrap();
        }
        drop(log);
        assert_eq!(open().unwrap().recover(Role::Participant).unwrap().records.len(), 2);
    }
}
