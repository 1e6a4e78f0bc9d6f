//! The coordinator's log: its records, checkpoints and recovery.
//!
//! Paxos Commit reserves blocks of ids, so that it can begin a transaction without a sync and still knows after a crash
//! which ids it may have used.
//!
//! Each [`Record::Entry`] has the whole state of one transaction, so recovery keeps only the last. [`Record::Floor`]
//! bounds the outcomes that were evicted from memory and from the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::{CoordinatorState, Entry, Ledger, Report, Reservation, Stage};
use crate::commit::codec::Fields;
use crate::commit::config::RESERVE_BOUND;
use crate::commit::{
    Config, Effects, IoSeq, Journal, LowWaterMark, Outcome, RecoverError, Recovered, Timers, TxnId, Urgency, WireError,
};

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
            floor: LowWaterMark::default(),
            oldest_unresolved: None,
            lost_count: 0,
            reports: BTreeMap::new(),
            is_stopped: false,
        };

        for (index, record) in from.records.iter().enumerate() {
            let record = Record::decode(record.clone()).map_err(|source| RecoverError::Record { index, source })?;
            // A decision is final, so no later record may reopen or change it.
            if let Record::Entry { txn, stage, .. } = &record
                && let Some(Stage::Decided { outcome: before, .. }) = ledger.entries.get(txn).map(|entry| &entry.stage)
                && !matches!(stage, Stage::Decided { outcome, .. } if outcome == before)
            {
                return Err(RecoverError::Contradiction { index });
            }
            ledger.replay(now, record);
        }

        ledger.live = ledger.unfinished();
        for (txn, entry) in &ledger.entries {
            if let Stage::Decided { missing, .. } = &entry.stage {
                for node in missing {
                    ledger.unacked_by_node.entry(*node).or_default().insert(*txn);
                }
            }
        }
        ledger.arm_ack_timer(now);
        let is_open = |(txn, entry): (&TxnId, &Entry<C>)| matches!(entry.stage, Stage::Open(_)).then_some(*txn);
        let open = ledger.entries.iter().filter_map(is_open).collect();
        Ok((ledger, open))
    }

    /// Logs the state of a transaction.
    pub(crate) fn write<M>(&mut self, txn: TxnId, urgency: Urgency, out: &mut Effects<M>) -> IoSeq {
        let Some(entry) = self.entries.get_mut(&txn) else { return IoSeq::NONE };
        entry.is_logged = true;
        let record = entry.record(txn);
        self.journal.append(vec![record], urgency, out)
    }

    /// Writes a checkpoint if it is worthwhile. Called at the end of each step.
    pub(crate) fn checkpoint_if_due<M>(&mut self, out: &mut Effects<M>) {
        // A recovered log may exceed the limit on remembered outcomes, which would block new transactions.
        self.evict();
        if !self.journal.is_checkpoint_due(self.entries.len() + self.reserved.len() + self.reports.len() + 1) {
            return;
        }

        // A block below the floor has no id that recovery would have to resolve.
        let floor = self.floor;
        self.reserved.retain(|block| {
            let end = LowWaterMark { incarnation: block.boot, seq: block.first.saturating_add(block.count) };
            end > floor
        });
        let mut records = vec![Record::<C>::Floor { mark: floor }.to_bytes()];
        records.extend(self.reserved.iter().map(|block| Record::<C>::Reserved(*block).to_bytes()));
        records.extend(self.entries.iter().filter(|(_, entry)| entry.is_logged).map(|(txn, entry)| entry.record(*txn)));
        for (&txn, reports) in &self.reports {
            for report in reports {
                records.push(Record::<C>::Reported { txn, report: report.clone() }.to_bytes());
            }
        }
        self.journal.checkpoint(records, out);
    }

    fn unfinished(&self) -> BTreeSet<TxnId> {
        self.entries.iter().filter(|(_, e)| !e.stage.is_ended()).map(|(txn, _)| *txn).collect()
    }

    fn replay(&mut self, now: Nanos, record: Record<C>) {
        match record {
            Record::Floor { mark } => self.floor = self.floor.max(mark),
            Record::Reserved(block) => self.reserved.push(block),
            Record::Released { boot } => self.reserved.retain(|block| block.boot >= boot),
            Record::Entry { txn, request, participants, stage } => {
                let entry = Entry { request, participants, stage, is_awaited: false, is_logged: true, since: now };
                self.entries.insert(txn, entry);
            }
            Record::Reported { txn, report } => self.reports.entry(txn).or_default().push(report),
            Record::Cleared { txn } => {
                self.reports.remove(&txn);
            }
        }
    }
}

impl<C: CoordinatorState> Entry<C> {
    fn record(&self, txn: TxnId) -> Bytes {
        let participants = self.participants.clone();
        let stage = self.stage.clone();
        Record::Entry { txn, request: self.request, participants, stage }.to_bytes()
    }
}

/// A coordinator's log record. It supersedes earlier records of the same transaction.
pub(super) enum Record<C> {
    /// A transaction's state. `request` is the hash of the client's request.
    Entry { txn: TxnId, request: u64, participants: Vec<NodeId>, stage: Stage<C> },
    /// The outcomes below `mark` were evicted.
    Floor { mark: LowWaterMark },
    /// A block of ids that may be used without a record of their own.
    Reserved(Reservation),
    /// All ids reserved by the boots before `boot` are resolved and below the low-water mark, so recovery skips those
    /// blocks.
    Released { boot: u64 },
    /// A heuristic decision, made here or by a participant.
    Reported { txn: TxnId, report: Report },
    /// The operator has cleared the transaction's heuristic decisions.
    Cleared { txn: TxnId },
}

impl<C: CoordinatorState> Record<C> {
    pub(super) fn to_bytes(&self) -> Bytes {
        let fields = match self {
            Self::Entry { txn, request, participants, stage } => {
                let entry = Fields { request_hash: *request, ..Fields::about(0, *txn).with_participants(participants) };
                match stage {
                    Stage::Open(txn_state) => txn_state.encode(entry),
                    Stage::Decided { outcome, missing, .. } => entry.with_outcome(*outcome).with_subset(missing),
                }
            }
            Self::Floor { mark } => Fields::new(1).with_mark(*mark),
            Self::Reserved(Reservation { boot, first, count }) => {
                Fields { count: *count, ..Fields::new(2).with_mark(LowWaterMark { incarnation: *boot, seq: *first }) }
            }
            Self::Released { boot } => Fields::new(3).with_mark(LowWaterMark { incarnation: *boot, seq: 0 }),
            Self::Reported { txn, report: Report { node, taken, decided, by } } => {
                let fields = Fields::about(4, *txn).with_outcome(*decided);
                Fields { node: node.0, flag: *taken == Outcome::Commit, body: by.clone(), ..fields }
            }
            Self::Cleared { txn } => Fields::about(5, *txn),
        };
        fields.to_bytes()
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let f = Fields::read(bytes)?;
        Ok(match f.kind {
            0 => {
                let stage = match f.is_commit.map(Outcome::commit_if) {
                    None => Stage::Open(C::decode(&f)?),
                    Some(outcome) => Stage::Decided { outcome, after: IoSeq::NONE, missing: f.subset()? },
                };
                Self::Entry { txn: f.txn()?, request: f.request_hash, participants: f.participants()?, stage }
            }
            1 => Self::Floor { mark: f.mark()? },
            // Recovery keeps each reserved id in memory, so a corrupt count must not pass.
            2 if f.count > RESERVE_BOUND => return Err(WireError::Malformed { field: "count" }),
            2 => Self::Reserved(Reservation { boot: f.mark()?.incarnation, first: f.mark()?.seq, count: f.count }),
            3 => Self::Released { boot: f.mark()?.incarnation },
            4 => {
                let txn = f.txn()?;
                let node = f.node()?;
                let taken = Outcome::commit_if(f.flag);
                let decided = f.outcome()?;
                Self::Reported { txn, report: Report { node, taken, decided, by: f.body } }
            }
            5 => Self::Cleared { txn: f.txn()? },
            kind => return Err(WireError::UnknownKind { kind }),
        })
    }
}
