//! Heuristic decisions: outcomes that a participant applies without its coordinator.
//!
//! An operator or `Config::heuristic` can resolve an in-doubt branch. If the real outcome differs, that is heuristic
//! damage, as in XA. The decision is kept with its author until an operator clears it.

use bytes::Bytes;
use triune_transport::Nanos;

use super::log::Record;
use super::{BranchState, Cohort, Completion, Stage};
use crate::commit::types::AUDIT_BYTES_MAX;
use crate::commit::{Effect, Effects, Event, IoSeq, Outcome, ResolveError, ResourceOp, TxnId};

impl<S: BranchState> Cohort<S> {
    /// The heuristic outcome of a branch, until the operator clears it.
    pub(crate) fn heuristic(&self, txn: TxnId) -> Option<Outcome> {
        self.branches.get(&txn)?.stage.heuristic()
    }

    /// Applies an operator's decision to the resource. The branch stays prepared, so that a conflicting outcome is
    /// detected.
    pub(crate) fn on_resolve<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        mut by: Bytes,
        out: &mut Effects<M>,
    ) {
        by.truncate(AUDIT_BYTES_MAX);
        let result = match self.branches.get(&txn).map(|branch| &branch.stage) {
            Some(Stage::Prepared { manual: None, .. }) => {
                self.apply_heuristic(now, txn, outcome, by, out);
                Ok(())
            }
            Some(Stage::Prepared { manual: Some(completion), .. }) => {
                Err(ResolveError::Decided { outcome: completion.outcome })
            }
            Some(Stage::Working(_)) => Err(ResolveError::NotInDoubt),
            Some(Stage::Finished(finished)) => Err(ResolveError::Decided { outcome: finished.outcome }),
            None => Err(ResolveError::Unknown),
        };
        out.push(Effect::Resolved { txn, result, after: self.journal.last() });
    }

    /// Applies a heuristic decision to a prepared branch, unless it already has one.
    pub(crate) fn apply_heuristic<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        by: Bytes,
        out: &mut Effects<M>,
    ) {
        let Some(branch) = self.branches.get_mut(&txn) else { return };
        let Stage::Prepared { redo, has_locks, manual: manual @ None, .. } = &mut branch.stage else { return };
        let completion = Completion::new(outcome, has_locks.then(|| redo.clone()));
        let is_applied = completion.is_applied;
        *manual = Some(completion);
        branch.since = now;

        let record = Record::<S>::Resolved { txn, outcome, by: by.clone(), is_flushed: false };
        let after = self.journal.force(record.to_bytes(), out);
        self.manual.insert(txn, by.clone());
        out.event(Event::Heuristic { txn, outcome, by });
        if !is_applied {
            out.resource(ResourceOp::Finish { txn, outcome }, after);
        }
    }

    /// Clears the heuristic outcome of a finished branch, at an operator's request.
    pub(crate) fn on_forget<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        let (result, after) = match self.branches.get_mut(&txn).map(|branch| &mut branch.stage) {
            Some(Stage::Finished(finished)) if finished.is_manual => {
                finished.is_manual = false;
                self.manual.remove(&txn);
                let after = self.journal.force(Record::<S>::Forgotten { txn }.to_bytes(), out);
                // Below the coordinator's low-water mark, only the heuristic outcome kept the branch in memory.
                if self.marks.covers(txn) {
                    self.forget_below_mark(txn.coordinator);
                }
                (Ok(()), after)
            }
            Some(Stage::Working(_) | Stage::Prepared { .. }) => (Err(ResolveError::NotInDoubt), IoSeq::NONE),
            Some(Stage::Finished(_)) | None => (Err(ResolveError::Unknown), IoSeq::NONE),
        };
        out.push(Effect::Resolved { txn, result, after });
    }
}
