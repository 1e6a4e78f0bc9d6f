//! The coordinator's log: its records, checkpoints and recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::{Nanos, NodeId};

use super::{CoordinatorState, Entry, Ledger, Report, Stage};
use crate::commit::codec::{Cursor, put_bytes, put_mark, put_nodes, put_outcome, put_txn};
use crate::commit::config::RESERVE_BOUND;
use crate::commit::{Config, Effects, IoSeq, Journal, Mark, RecoverError, Recovered, Timers, TxnId, WireError, is_set};

impl<C: CoordinatorState> Ledger<C> {
    /// Rebuilds the ledger from the log. Returns the undecided transactions, which the protocol must resume.
    pub(crate) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
    ) -> Result<(Self, Vec<TxnId>), RecoverError> {
        config.validate()?;
        let journal = Journal::recovered(from, config.checkpoint_records);
        let mut ledger = Self {
            config,
            boot: from.boot,
            journal,
            timers: Timers::default(),
            entries: BTreeMap::new(),
            live: BTreeSet::new(),
            unsynced_outcomes: BTreeMap::new(),
            unacked_by_node: BTreeMap::new(),
            reserved: Vec::new(),
            floor: Mark::default(),
            unknown: None,
            lost: 0,
            reports: BTreeMap::new(),
            is_stopped: false,
        };
        for (index, record) in from.records.iter().enumerate() {
            let record = Record::decode(record.clone()).map_err(|source| RecoverError::Record { index, source })?;
            ledger.replay(now, record);
        }
        ledger.live = ledger.unfinished();
        for (txn, entry) in &ledger.entries {
            if let Stage::Decided { missing, .. } = &entry.stage {
                missing.iter().for_each(|node| {
                    ledger.unacked_by_node.entry(*node).or_default().insert(*txn);
                });
            }
        }
        ledger.arm_collection(now);
        let is_open = |(txn, entry): (&TxnId, &Entry<C>)| matches!(entry.stage, Stage::Open(_)).then_some(*txn);
        let open = ledger.entries.iter().filter_map(is_open).collect();
        Ok((ledger, open))
    }

    /// Logs the state of a transaction.
    pub(crate) fn write<M>(&mut self, txn: TxnId, force: bool, out: &mut Effects<M>) -> IoSeq {
        let Some(entry) = self.entries.get_mut(&txn) else { return IoSeq::NONE };
        entry.is_logged = true;
        let record = entry.record(txn);
        if force { self.journal.force(record, out) } else { self.journal.lazy(record, out) }
    }

    /// Writes a checkpoint if it is worthwhile. Called at the end of each step.
    pub(crate) fn checkpoint_if_due<M>(&mut self, out: &mut Effects<M>) {
        // A recovered log may exceed the limit on remembered outcomes, which would block new transactions.
        self.evict();
        if !self.journal.is_checkpoint_due(self.entries.len() + self.reserved.len() + self.reports.len() + 1) {
            return;
        }
        let floor = self.floor;
        self.reserved.retain(|(of, first, count)| {
            let end = Mark { incarnation: *of, seq: first.saturating_add(*count) };
            end > floor
        });
        let mut records = vec![Record::<C>::Floor { mark: floor }.to_bytes()];
        let reserved = self.reserved.iter();
        records.extend(reserved.map(|&(boot, first, count)| Record::<C>::Reserved { boot, first, count }.to_bytes()));
        records.extend(self.entries.iter().filter(|(_, entry)| entry.is_logged).map(|(txn, entry)| entry.record(*txn)));
        for (&txn, reports) in &self.reports {
            records
                .extend(reports.iter().map(|report| Record::<C>::Reported { txn, report: report.clone() }.to_bytes()));
        }
        self.journal.checkpoint(records, out);
    }

    fn unfinished(&self) -> BTreeSet<TxnId> {
        self.entries.iter().filter(|(_, e)| !e.stage.is_ended()).map(|(txn, _)| *txn).collect()
    }

    fn replay(&mut self, now: Nanos, record: Record<C>) {
        match record {
            Record::Floor { mark } => self.floor = self.floor.max(mark),
            Record::Reserved { boot, first, count } => self.reserved.push((boot, first, count)),
            Record::Closed { boot } => self.reserved.retain(|(of, _, _)| *of >= boot),
            Record::Entry { txn, request, participants, stage } => {
                let entry = Entry { request, participants, stage, is_awaited: false, is_logged: true, since: now };
                self.entries.insert(txn, entry);
            }
            Record::Reported { txn, report } => self.reports.entry(txn).or_default().push(report),
            Record::Cleared { txn } => drop(self.reports.remove(&txn)),
        }
    }
}

impl<C: CoordinatorState> Entry<C> {
    fn record(&self, txn: TxnId) -> Bytes {
        let (participants, stage) = (self.participants.clone(), self.stage.clone());
        Record::Entry { txn, request: self.request, participants, stage }.to_bytes()
    }
}

/// A coordinator's log record. It supersedes earlier records of the same transaction.
pub(super) enum Record<C> {
    /// A transaction's state.
    Entry { txn: TxnId, request: u128, participants: Vec<NodeId>, stage: Stage<C> },
    /// Outcomes below this were evicted.
    Floor { mark: Mark },
    /// These ids may be used without a record of their own.
    Reserved { boot: u64, first: u64, count: u64 },
    /// All ids reserved by earlier boots are resolved and below the mark.
    Closed { boot: u64 },
    /// A heuristic decision, made here or by a participant.
    Reported { txn: TxnId, report: Report },
    /// The operator has cleared the transaction's heuristic decisions.
    Cleared { txn: TxnId },
}

impl<C: CoordinatorState> Record<C> {
    pub(super) fn to_bytes(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(96);
        match self {
            Self::Entry { txn, request, participants, stage } => {
                buf.put_u8(0);
                put_txn(&mut buf, *txn);
                buf.put_u128_le(*request);
                put_nodes(&mut buf, participants);
                match stage {
                    Stage::Open(txn_state) => {
                        buf.put_u8(0);
                        txn_state.encode(&mut buf);
                    }
                    Stage::Decided { outcome, missing, .. } => {
                        buf.put_u8(1);
                        put_outcome(&mut buf, *outcome);
                        put_nodes(&mut buf, &missing.iter().copied().collect::<Vec<_>>());
                    }
                }
            }
            Self::Reported { txn, report } => {
                buf.put_u8(4);
                put_txn(&mut buf, *txn);
                buf.put_u64_le(report.node.0);
                put_outcome(&mut buf, report.taken);
                put_outcome(&mut buf, report.decided);
                put_bytes(&mut buf, &report.by);
            }
            Self::Cleared { txn } => {
                buf.put_u8(5);
                put_txn(&mut buf, *txn);
            }
            Self::Floor { mark } => {
                buf.put_u8(1);
                put_mark(&mut buf, *mark);
            }
            Self::Reserved { boot, first, count } => {
                buf.put_u8(2);
                buf.put_u64_le(*boot);
                buf.put_u64_le(*first);
                buf.put_u64_le(*count);
            }
            Self::Closed { boot } => {
                buf.put_u8(3);
                buf.put_u64_le(*boot);
            }
        }
        buf.freeze()
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(bytes);
        let record = match cursor.u8()? {
            0 => {
                let txn = cursor.txn()?;
                let request = u128::from(cursor.u64()?) | u128::from(cursor.u64()?) << 64;
                let participants = cursor.nodes()?;
                if !is_set(&participants) {
                    return Err(WireError::Malformed { field: "participants" });
                }
                let stage = match cursor.u8()? {
                    0 => Stage::Open(C::decode(&mut cursor)?),
                    1 => {
                        let (outcome, missing) = (cursor.outcome()?, cursor.nodes()?.into_iter().collect());
                        Stage::Decided { outcome, after: IoSeq::NONE, missing }
                    }
                    kind => return Err(WireError::UnknownKind { kind }),
                };
                Self::Entry { txn, request, participants, stage }
            }
            1 => Self::Floor { mark: cursor.mark()? },
            2 => {
                let (boot, first, count) = (cursor.u64()?, cursor.u64()?, cursor.u64()?);
                if count > RESERVE_BOUND {
                    return Err(WireError::Malformed { field: "count" });
                }
                Self::Reserved { boot, first, count }
            }
            3 => Self::Closed { boot: cursor.u64()? },
            4 => {
                let (txn, node, taken, decided) = (cursor.txn()?, cursor.node()?, cursor.outcome()?, cursor.outcome()?);
                Self::Reported { txn, report: Report { node, taken, decided, by: cursor.bytes()? } }
            }
            5 => Self::Cleared { txn: cursor.txn()? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(record)
    }
}
