//! The participant's log: its records, checkpoints and recovery.
//!
//! Recovery replays the [`Record`]s to rebuild the branches. It then gives the resource every outcome that it may have
//! lost, in the original order, and restores the branches that are still in doubt.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::{Branch, BranchState, Cohort, Completion, Finished, Stage};
use crate::commit::codec::Fields;
use crate::commit::{
    Config, Effects, IoSeq, Journal, LowWaterMark, LowWaterMarks, Outcome, RecoverError, Recovered, Redo, ResourceOp,
    Timers, TxnId, WireError,
};

impl<S: BranchState> Cohort<S> {
    /// Rebuilds the branches from the log. Returns the prepared ones, which the protocol must resume.
    pub(crate) fn recover<M>(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<M>,
    ) -> Result<(Self, Vec<TxnId>), RecoverError> {
        config.validate()?;
        let journal = Journal::recovered(from, config.checkpoint_records);
        let mut cohort = Self {
            config,
            journal,
            timers: Timers::default(),
            marks: LowWaterMarks::default(),
            read_only_bounds: LowWaterMarks::default(),
            branches: BTreeMap::new(),
            unflushed: BTreeMap::new(),
            completion_count: 0,
            manual: BTreeMap::new(),
            live: 0,
            redo_bytes: 0,
            applied_count: 0,
            applied_bytes: 0,
            is_low_on_space: false,
            is_flushing: false,
            is_stopped: false,
        };

        for (index, record) in from.records.iter().enumerate() {
            let record = Record::decode(record.clone()).map_err(|source| RecoverError::Record { index, source })?;
            cohort.replay(now, record).map_err(|Contradiction| RecoverError::Contradiction { index })?;
        }
        let prepared = cohort.resume(now, out);
        cohort.redo_bytes = cohort.count_redo();
        Ok((cohort, prepared))
    }

    /// Builds a checkpoint. Applied outcomes come first, in the order in which they must be replayed.
    pub(super) fn records(&self) -> Vec<Bytes> {
        let mut records: Vec<Bytes> = Vec::with_capacity(self.branches.len() * 2);
        records.extend(self.marks.iter().map(|(node, mark)| Record::<S>::LowWaterMark { node, mark }.to_bytes()));
        records
            .extend(self.read_only_bounds.iter().map(|(node, mark)| Record::<S>::Reserved { node, mark }.to_bytes()));

        // Number 0 means that the resource has not applied the outcome. Such branches, and undecided ones, go last.
        let number = |completion: Option<&Completion>| {
            completion.map(|completion| completion.number).filter(|number| *number > 0).unwrap_or(u64::MAX)
        };
        let branches = self.branches.iter().map(|(txn, branch)| (number(branch.stage.completion()), *txn));
        let unflushed = self.unflushed.iter().map(|(txn, completion)| (number(Some(completion)), *txn));
        let mut order: Vec<(u64, TxnId)> = branches.chain(unflushed).collect();
        order.sort_unstable();

        for (_, txn) in order {
            if let Some(completion) = self.unflushed.get(&txn) {
                if let Some(redo) = &completion.redo {
                    records.push(Record::<S>::Redo { txn, redo: redo.clone() }.to_bytes());
                }
                records.push(Record::<S>::Finished { txn, outcome: completion.outcome }.to_bytes());
            }
            let Some(branch) = self.branches.get(&txn) else { continue };
            match &branch.stage {
                Stage::Working(_) => {}
                Stage::Prepared { branch_state, redo, has_locks, .. } => {
                    let branch_state = branch_state.clone();
                    let redo = redo.clone();
                    records.push(Record::Prepared { txn, redo, has_locks: *has_locks, branch_state }.to_bytes());
                }
                Stage::Finished(Finished { outcome, completion, is_manual, .. }) => {
                    if let Some(redo) = &completion.redo {
                        records.push(Record::<S>::Redo { txn, redo: redo.clone() }.to_bytes());
                    }
                    records.push(Record::<S>::Finished { txn, outcome: *outcome }.to_bytes());
                    let was_overridden = completion.outcome != *outcome;
                    let is_unflushed = completion.redo.is_some();
                    if was_overridden && !is_manual && is_unflushed {
                        // An operator gave the resource the opposite outcome, and has since cleared that decision.
                        // Until a flush, recovery must still replay the operator's outcome, so log it and its clearing
                        // again.
                        let resolved = Record::<S>::Resolved {
                            txn,
                            outcome: completion.outcome,
                            by: Bytes::new(),
                            is_flushed: false,
                        };
                        records.extend([resolved.to_bytes(), Record::<S>::Forgotten { txn }.to_bytes()]);
                    }
                }
            }
            if let (Some(outcome), Some(completion)) = (branch.stage.heuristic(), branch.stage.completion()) {
                let by = self.manual.get(&txn).cloned().unwrap_or_default();
                let is_flushed = completion.redo.is_none();
                records.push(Record::<S>::Resolved { txn, outcome, by, is_flushed }.to_bytes());
            }
        }
        records
    }

    /// Applies one record to the branches.
    fn replay(&mut self, now: Nanos, record: Record<S>) -> Result<(), Contradiction> {
        match record {
            Record::Prepared { txn, redo, has_locks, branch_state } => {
                if self.branches.contains_key(&txn) {
                    return Err(Contradiction);
                }
                let stage = Stage::Prepared { branch_state, redo, has_locks, manual: None };
                self.branches.insert(txn, Branch { stage, since: now });
                self.live += 1;
            }
            Record::Moved { txn, branch_state } => match &mut self.branches.get_mut(&txn).ok_or(Contradiction)?.stage {
                Stage::Prepared { branch_state: before, .. } => *before = branch_state,
                _ => return Err(Contradiction),
            },
            Record::Redo { txn, redo } => {
                // The outcome is a placeholder. The `Finished` record that follows replaces it, and keeps the redo.
                let outcome = Outcome::Abort;
                let completion = Completion::new(Outcome::Abort, Some(redo));
                let finished = Finished { outcome, after: IoSeq::NONE, completion, is_manual: false };
                self.branches.insert(txn, Branch { stage: Stage::Finished(finished), since: now });
            }
            Record::Finished { txn, outcome } => {
                let mut manual = None;
                let redo = match self.branches.remove(&txn).map(|branch| branch.stage) {
                    None => None,
                    Some(Stage::Prepared { redo, has_locks, manual: completion, .. }) => {
                        self.live -= 1;
                        manual = completion;
                        has_locks.then_some(redo)
                    }
                    Some(Stage::Finished(finished)) => finished.completion.redo,
                    Some(Stage::Working(_)) => return Err(Contradiction),
                };
                #[cfg(feature = "mutants")]
                let redo = redo.filter(|_| !self.config.has(crate::commit::Mutant::RedoForgottenBeforeFlush));
                let is_manual = manual.is_some();
                let completion = manual.unwrap_or_else(|| Completion::new(outcome, redo));
                let finished = Finished { outcome, after: IoSeq::NONE, completion, is_manual };
                self.branches.insert(txn, Branch { stage: Stage::Finished(finished), since: now });
                self.assign_replay_position(txn);
            }
            Record::Resolved { txn, outcome, by, is_flushed } => {
                match &mut self.branches.get_mut(&txn).ok_or(Contradiction)?.stage {
                    Stage::Working(_) => return Err(Contradiction),
                    Stage::Prepared { redo, has_locks, manual, .. } => {
                        let needs_replay = *has_locks && !is_flushed;
                        *manual = Some(Completion::new(outcome, needs_replay.then(|| redo.clone())));
                    }
                    Stage::Finished(finished) => {
                        finished.is_manual = true;
                        finished.completion.outcome = outcome;
                    }
                }
                self.manual.insert(txn, by);
                self.assign_replay_position(txn);
            }
            Record::Forgotten { txn } => {
                self.manual.remove(&txn).ok_or(Contradiction)?;
                if let Some(Branch { stage: Stage::Finished(finished), .. }) = self.branches.get_mut(&txn) {
                    finished.is_manual = false;
                }
            }
            Record::LowWaterMark { node, mark } => {
                self.marks.raise(node, mark);
            }
            Record::Reserved { node, mark } => {
                self.read_only_bounds.raise(node, mark);
            }
        }
        Ok(())
    }

    /// Assigns an outcome its position in the replay order.
    fn assign_replay_position(&mut self, txn: TxnId) {
        let Some(completion) = self.branches.get_mut(&txn).and_then(|branch| branch.stage.completion_mut()) else {
            return;
        };
        // Without redo there is nothing to replay. Number 0 means that the outcome has no position yet.
        if completion.redo.is_some() && completion.number == 0 {
            self.completion_count += 1;
            completion.number = self.completion_count;
        }
    }

    /// After a crash, replays unflushed outcomes in order and restores in-doubt branches at the resource. Returns the
    /// prepared branches.
    fn resume<M>(&mut self, now: Nanos, out: &mut Effects<M>) -> Vec<TxnId> {
        let to_redo = |(txn, branch): (&TxnId, &Branch<S>)| {
            let completion = branch.stage.completion()?;
            Some((completion.number, *txn, completion.redo.clone()?, completion.outcome))
        };
        let mut replays: Vec<_> = self.branches.iter().filter_map(to_redo).collect();
        replays.sort_unstable_by_key(|(number, ..)| *number);
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::RedoOutOfOrder) {
            replays.sort_unstable_by_key(|(_, txn, ..)| *txn);
        }
        for (_, txn, redo, outcome) in replays {
            out.resource(ResourceOp::Recover { txn, redo }, IoSeq::NONE);
            out.resource(ResourceOp::Finish { txn, outcome }, IoSeq::NONE);
            self.timers.arm(txn, now.after(self.config.resource_timeout));
        }

        let mut prepared = Vec::new();
        for (txn, branch) in &self.branches {
            let Stage::Prepared { redo, has_locks, manual, .. } = &branch.stage else { continue };
            prepared.push(*txn);
            if *has_locks && manual.is_none() {
                out.resource(ResourceOp::Recover { txn: *txn, redo: redo.clone() }, IoSeq::NONE);
            }
        }
        prepared
    }
}

/// A record does not fit the records before it.
struct Contradiction;

/// A record of a participant's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record<S> {
    /// The participant voted yes. `has_locks` is false if its resource was read-only and needs no outcome.
    Prepared { txn: TxnId, redo: Redo, has_locks: bool, branch_state: S },
    /// The protocol state of a prepared branch changed.
    Moved { txn: TxnId, branch_state: S },
    /// Redo data of an unflushed outcome. In checkpoints only, before `Finished`.
    Redo { txn: TxnId, redo: Redo },
    /// The branch has an outcome.
    Finished { txn: TxnId, outcome: Outcome },
    /// An operator's decision. `is_flushed`: the resource has made that durable (checkpoints only).
    Resolved { txn: TxnId, outcome: Outcome, by: Bytes, is_flushed: bool },
    /// The operator has cleared the heuristic outcome.
    Forgotten { txn: TxnId },
    /// A coordinator's low-water mark. In checkpoints only.
    LowWaterMark { node: NodeId, mark: LowWaterMark },
    /// The transactions of coordinator `node` below `mark` may have unlogged read-only votes. This is not a low-water
    /// mark.
    Reserved { node: NodeId, mark: LowWaterMark },
}

impl<S: BranchState> Record<S> {
    pub(super) fn to_bytes(&self) -> Bytes {
        let fields = match self {
            Self::Prepared { txn, redo, has_locks, branch_state } => {
                branch_state.encode(Fields { body: redo.clone(), flag: *has_locks, ..Fields::about(0, *txn) })
            }
            Self::Moved { txn, branch_state } => branch_state.encode(Fields::about(1, *txn)),
            Self::Redo { txn, redo } => Fields { body: redo.clone(), ..Fields::about(2, *txn) },
            Self::Finished { txn, outcome } => Fields::about(3, *txn).with_outcome(*outcome),
            Self::Resolved { txn, outcome, by, is_flushed } => {
                Fields { body: by.clone(), flag: *is_flushed, ..Fields::about(4, *txn).with_outcome(*outcome) }
            }
            Self::Forgotten { txn } => Fields::about(5, *txn),
            Self::LowWaterMark { node, mark } => Fields { node: node.0, ..Fields::new(6).with_mark(*mark) },
            Self::Reserved { node, mark } => Fields { node: node.0, ..Fields::new(7).with_mark(*mark) },
        };
        fields.to_bytes()
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let f = Fields::read(bytes)?;
        Ok(match f.kind {
            0 => Self::Prepared { txn: f.txn()?, branch_state: S::decode(&f)?, redo: f.body, has_locks: f.flag },
            1 => Self::Moved { txn: f.txn()?, branch_state: S::decode(&f)? },
            2 => Self::Redo { txn: f.txn()?, redo: f.body },
            3 => Self::Finished { txn: f.txn()?, outcome: f.outcome()? },
            4 => Self::Resolved { txn: f.txn()?, outcome: f.outcome()?, by: f.body, is_flushed: f.flag },
            5 => Self::Forgotten { txn: f.txn()? },
            6 => Self::LowWaterMark { node: f.node()?, mark: f.mark()? },
            7 => Self::Reserved { node: f.node()?, mark: f.mark()? },
            kind => return Err(WireError::UnknownKind { kind }),
        })
    }
}
