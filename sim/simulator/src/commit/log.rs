//! The log of a simulated node: for speed a list of records of which a crash keeps a prefix; in some seeds the real
//! one, `driver::WalLog` on a simulated disk whose power cuts tear the tail and whose syncs fail half way.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use triune_sim::{DiskOp, Rng, SimDisk};
use triune_storage::WalConfig;
use triune_txn::commit::{IoSeq, LogWrite, Recovered, Role};
use triune_txn::driver::{DecisionLog, LogError, WalLog};

/// The result of a sync.
#[derive(Debug)]
pub enum Synced {
    /// Up to here all is durable, role by role.
    Done(Vec<(Role, IoSeq)>),
    /// The disk is full. Retry later.
    Full,
    /// The log is unusable until a restart.
    Failed,
}

pub struct Log {
    /// Written, not durable.
    pub pending: VecDeque<(Role, LogWrite)>,
    /// The disk is full.
    pub is_full: bool,
    /// The next sync or write fails.
    pub fails: Option<DiskOp>,
    medium: Medium,
}

enum Medium {
    Model { streams: BTreeMap<Role, Stream>, boot: u64 },
    Real { disk: SimDisk, log: Option<Box<WalLog>> },
}

#[derive(Default)]
struct Stream {
    records: Vec<Bytes>,
    last_seq: IoSeq,
}

impl Log {
    pub fn model() -> Self {
        Self::new(Medium::Model { streams: BTreeMap::new(), boot: 0 })
    }

    pub fn real(seed: &Rng) -> Self {
        Self::new(Medium::Real { disk: SimDisk::new(seed), log: None })
    }

    const fn new(medium: Medium) -> Self {
        Self { pending: VecDeque::new(), is_full: false, fails: None, medium }
    }

    /// The process starts: what each role finds.
    pub fn open(&mut self, roles: &[Role]) -> Vec<Recovered> {
        match &mut self.medium {
            Medium::Model { streams, boot } => {
                *boot += 1;
                let found = |role: &Role| {
                    let stream = streams.entry(*role).or_default();
                    Recovered { records: stream.records.clone(), last_seq: stream.last_seq, boot: *boot }
                };
                roles.iter().map(found).collect()
            }
            Medium::Real { disk, log } => {
                let config = WalConfig { segment_bytes: 64 << 10, ..WalConfig::default() };
                let mut wal = WalLog::open(Arc::new(disk.clone()), "txn", config).expect("the log opens");
                let found = roles.iter().map(|role| wal.recover(*role).expect("what it acknowledged is there"));
                let found = found.collect();
                *log = Some(Box::new(wal));
                found
            }
        }
    }

    /// Makes the first `count` writes durable.
    pub fn sync(&mut self, count: usize, rng: &mut Rng) -> Synced {
        if let Some(op) = self.fails.take() {
            self.fail(op, count, rng);
            return Synced::Failed;
        }
        if self.is_full {
            return Synced::Full;
        }
        let writes: Vec<(Role, LogWrite)> = self.pending.drain(..count).collect();
        if let Medium::Real { log: Some(log), .. } = &mut self.medium {
            log.commit(&writes).expect("nothing fails unasked");
        }
        let mut upto = Vec::<(Role, IoSeq)>::new();
        for (role, write) in writes {
            match upto.iter_mut().find(|(of, _)| *of == role) {
                Some((_, seq)) => *seq = write.seq,
                None => upto.push((role, write.seq)),
            }
            self.keep(role, write);
        }
        Synced::Done(upto)
    }

    fn keep(&mut self, role: Role, write: LogWrite) {
        let Medium::Model { streams, .. } = &mut self.medium else { return };
        let stream = streams.entry(role).or_default();
        if write.replaces {
            stream.records.clear();
        }
        stream.records.extend(write.records);
        stream.last_seq = write.seq;
    }

    /// A sync or write fails: a part of it may be durable.
    fn fail(&mut self, op: DiskOp, count: usize, rng: &mut Rng) {
        let writes: Vec<(Role, LogWrite)> = self.pending.drain(..).take(count).collect();
        match &mut self.medium {
            Medium::Model { .. } => {
                let kept = rng.range(0, writes.len() as u64) as usize;
                writes.into_iter().take(kept).for_each(|(role, write)| self.keep(role, write));
            }
            Medium::Real { disk, log } => {
                disk.fail_nth(op, 1);
                let failed = log.take().expect("it is open").commit(&writes);
                assert!(matches!(failed, Err(LogError::Failed(_))), "an operation of the disk failed: {failed:?}");
            }
        }
    }

    /// Crashes the process, with or without a power cut. A random part of the unsynced writes survives. Returns how
    /// many were lost.
    pub fn crash(&mut self, power: bool, rng: &mut Rng) -> usize {
        let pending = self.pending.len();
        let kept = rng.range(0, pending as u64) as usize;
        if let Medium::Real { disk, log } = &mut self.medium {
            let writes: Vec<(Role, LogWrite)> = self.pending.drain(..).take(kept).collect();
            if let (Some(mut log), false) = (log.take(), writes.is_empty()) {
                // It dies in the middle of the sync: sectors of it are there, others not.
                disk.fail_nth(DiskOp::Sync, 1);
                let _ = log.commit(&writes);
            }
            if power {
                disk.crash(rng);
            } else {
                disk.kill();
            }
            return pending;
        }
        let writes: Vec<(Role, LogWrite)> = self.pending.drain(..).take(kept).collect();
        writes.into_iter().for_each(|(role, write)| self.keep(role, write));
        self.fails = None;
        pending - kept
    }
}
