//! The participant's interaction with its resource: votes, applied outcomes, timeouts and flushes.
//!
//! Each protocol's participant calls these methods with the resource's responses, on timeouts and at the end of each
//! step.
//!
//! The log keeps the redo of an applied outcome until a flush has made it durable at the resource. A checkpoint then
//! drops it. `Limits::redo_bytes_max` bounds what is kept, and the participant votes no above it.

use bytes::Bytes;
use triune_transport::Nanos;

use super::log::Record;
use super::{AtResource, Branch, BranchState, BranchStatus, Cohort, Completion, Stage};
use crate::commit::{Effects, Event, IoSeq, Outcome, Redo, ResourceOp, ResourceResponse, TxnId, Urgency, Vote};

impl<S: BranchState> Cohort<S> {
    /// Handles a resource's response. Returns a branch that has voted yes, and the write that its vote waits for.
    pub(crate) fn on_resource(
        &mut self,
        now: Nanos,
        response: ResourceResponse,
        out: &mut Effects<S::Msg>,
    ) -> Option<(TxnId, IoSeq)> {
        match response {
            ResourceResponse::Prepared { txn, vote, redo } => return self.on_vote(now, txn, vote, redo, out),
            ResourceResponse::Finished { txn, is_done } => self.on_applied(txn, is_done, out),
            ResourceResponse::Recovered { txn, is_restored: false } => {
                out.event(Event::Resource { txn, what: "lost a prepared branch" });
                // Treat it as a heuristic abort, so that a conflicting outcome is reported.
                self.apply_heuristic(now, txn, Outcome::Abort, Bytes::from_static(LOST), out);
            }
            ResourceResponse::Recovered { .. } => {}
            ResourceResponse::Flushed { is_done } => self.on_flushed(is_done, out),
            ResourceResponse::Listed { txns } => self.on_listed(now, &txns, out),
        }
        None
    }

    /// Handles the resource's vote. For a yes, returns the branch and the write that the vote waits for.
    fn on_vote(
        &mut self,
        now: Nanos,
        txn: TxnId,
        vote: Vote,
        redo: Redo,
        out: &mut Effects<S::Msg>,
    ) -> Option<(TxnId, IoSeq)> {
        let Some(branch) = self.branches.get_mut(&txn) else {
            // The resource must release a branch that was not requested.
            out.event(Event::Resource { txn, what: "responded for an unknown transaction" });
            out.resource(ResourceOp::Finish { txn, outcome: Outcome::Abort }, IoSeq::NONE);
            return None;
        };
        let Stage::Working(branch_state) = &branch.stage else {
            if matches!(branch.stage, Stage::Prepared { .. }) {
                out.event(Event::Resource { txn, what: "prepared twice" });
            }
            // A finished branch timed out before this vote, and the resource was already told to abort it.
            return None;
        };

        let branch_state = branch_state.clone();
        let has_locks = vote == Vote::Yes;
        let is_too_large = has_locks && !self.has_capacity(redo.len());
        if is_too_large {
            out.event(Event::Resource { txn, what: "returned a redo record above the size limit" });
        }
        if vote == Vote::No || is_too_large {
            let at_resource = if has_locks { AtResource::MayHaveLocks } else { AtResource::Nothing };
            self.reject_with(now, txn, branch_state.rejection(txn), at_resource, out);
            return None;
        }

        if has_locks {
            self.redo_bytes += redo.len();
        }
        let branch = self.branches.get_mut(&txn)?;
        branch.stage =
            Stage::Prepared { branch_state: branch_state.clone(), redo: redo.clone(), has_locks, manual: None };
        branch.since = now;
        // The coordinator has delegated the decision to this participant, so its yes is the commit.
        if branch_state.decides() {
            let after = self.finish_branch(now, txn, Outcome::Commit, Urgency::Forced, AtResource::MayHaveLocks, out);
            return Some((txn, after));
        }
        let after = self.journal.force(Record::Prepared { txn, redo, has_locks, branch_state }.to_bytes(), out);
        self.timers.arm(txn, now.after(self.config.inquire));
        #[cfg(feature = "mutants")]
        let after = if self.config.has(crate::commit::Mutant::VoteBeforeDurable) { IoSeq::NONE } else { after };
        Some((txn, after))
    }

    /// Handles expired timers. Returns a prepared branch that timed out; the protocol must rearm its timer.
    pub(crate) fn pop_due(&mut self, now: Nanos, out: &mut Effects<S::Msg>) -> Option<TxnId> {
        while let Some(txn) = self.timers.pop_due(now) {
            match self.branches.get(&txn).map(|branch| &branch.stage) {
                #[cfg(feature = "mutants")]
                Some(Stage::Prepared { .. }) if self.config.has(crate::commit::Mutant::VoteChangedAfterTimeout) => {
                    self.finish_branch(now, txn, Outcome::Abort, Urgency::Lazy, AtResource::MayHaveLocks, out);
                }
                Some(Stage::Prepared { manual, .. }) => {
                    if let Some(Completion { outcome, is_applied: false, .. }) = manual {
                        out.resource(ResourceOp::Finish { txn, outcome: *outcome }, IoSeq::NONE);
                    }
                    return Some(txn);
                }
                Some(Stage::Working(branch_state)) => {
                    out.event(Event::Resource { txn, what: "did not prepare in time" });
                    self.reject_with(now, txn, branch_state.rejection(txn), AtResource::MayHaveLocks, out);
                }
                Some(Stage::Finished(finished)) if !finished.completion.is_applied => {
                    let outcome = finished.completion.outcome;
                    let after = IoSeq::NONE;
                    out.event(Event::Resource { txn, what: "did not apply the outcome in time" });
                    out.resource(ResourceOp::Finish { txn, outcome }, after);
                    self.timers.arm(txn, now.after(self.config.resource_timeout));
                }
                Some(Stage::Finished(_)) | None => {}
            }
        }
        None
    }

    /// Requests a flush when a checkpoint is worthwhile or space is low. Called at the end of each step.
    pub(crate) fn flush_if_due<M>(&mut self, out: &mut Effects<M>) {
        // Flush after each quarter of the limit, so that space is freed before the participant has to vote no.
        if self.applied_bytes >= self.config.limits.redo_bytes_max.div_ceil(4) {
            self.is_low_on_space = true;
        }
        // Unflushed outcomes enlarge a checkpoint and could postpone it indefinitely, so they trigger a flush too.
        let is_due =
            self.is_low_on_space || self.applied_count >= self.config.checkpoint_records || self.is_checkpoint_due();
        if self.is_flushing || !is_due {
            return;
        }

        self.is_flushing = true;
        self.applied_count = 0;
        self.applied_bytes = 0;
        for completion in self.unflushed.values_mut() {
            completion.is_covered = true;
        }
        for completion in self.branches.values_mut().filter_map(|branch| branch.stage.completion_mut()) {
            completion.is_covered = completion.is_applied;
        }
        out.resource(ResourceOp::Flush, IoSeq::NONE);
    }

    fn is_checkpoint_due(&self) -> bool {
        // Estimate the checkpoint's records from above, at three for each branch, so that one checkpoint does not
        // trigger the next.
        let marks = self.marks.iter().count() + self.read_only_bounds.iter().count();
        self.journal.is_checkpoint_due((self.branches.len() + self.unflushed.len()) * 3 + marks)
    }

    /// Returns whether `bytes` more of redo data fit. If not, it also makes a flush due.
    pub(super) fn has_capacity(&mut self, bytes: usize) -> bool {
        let has_capacity = self.redo_bytes.saturating_add(bytes) <= self.config.limits.redo_bytes_max;
        if !has_capacity {
            self.is_low_on_space = true;
        }
        has_capacity
    }

    /// Counts the bytes of redo that are kept.
    pub(super) fn count_redo(&self) -> usize {
        let redo = |branch: &Branch<S>| match &branch.stage {
            Stage::Working(_) => 0,
            Stage::Prepared { redo, .. } => redo.len(),
            Stage::Finished(finished) => finished.completion.redo.as_ref().map_or(0, Bytes::len),
        };
        let unflushed = self.unflushed.values().filter_map(|completion| completion.redo.as_ref());
        self.branches.values().map(redo).sum::<usize>() + unflushed.map(Bytes::len).sum::<usize>()
    }

    fn on_applied<M>(&mut self, txn: TxnId, is_done: bool, out: &mut Effects<M>) {
        // Without a branch, this was the abort of work that was never requested.
        let Some(branch) = self.branches.get_mut(&txn) else { return };
        let is_finished = matches!(branch.stage, Stage::Finished(_));
        let Some(completion) = branch.stage.completion_mut() else { return };
        if !is_done {
            if !completion.is_applied {
                // Retry on the timer. An immediate retry would spin.
                out.event(Event::Resource { txn, what: "could not apply the outcome" });
            }
            return;
        }

        if !completion.is_applied {
            self.applied_count += 1;
            self.applied_bytes += completion.redo.as_ref().map_or(0, Bytes::len);
        }
        completion.is_applied = true;
        // Number 0 means not applied before. Recovery replays the outcomes in the order of their numbers.
        if completion.number == 0 {
            self.completion_count += 1;
            completion.number = self.completion_count;
        }
        if is_finished {
            self.timers.disarm(txn);
            // The coordinator's low-water mark has passed the branch, which was kept only until it was applied.
            if self.marks.covers(txn) {
                self.forget_below_mark(txn.coordinator);
            }
        }
    }

    /// Handles the resource's list of prepared branches. One without a durable *prepared* record never voted yes. It is
    /// rejected and aborted, so that a late `Prepare` cannot revive it.
    fn on_listed<M>(&mut self, now: Nanos, txns: &[TxnId], out: &mut Effects<M>) {
        for txn in txns.iter().copied() {
            match self.branch_status(txn) {
                BranchStatus::Working(_) | BranchStatus::Prepared(_) => continue,
                BranchStatus::Unknown | BranchStatus::Forgotten => {
                    self.finish_branch(now, txn, Outcome::Abort, Urgency::Forced, AtResource::Nothing, out);
                }
                BranchStatus::Finished(..) => {}
            }
            let completion = self.branches.get_mut(&txn).and_then(|branch| branch.stage.completion_mut());
            let Some(Completion { outcome, redo, is_applied, is_covered, .. }) = completion else { continue };
            let outcome = *outcome;
            // The resource still lists the branch, so it needs the outcome again. An unapplied outcome must have redo.
            redo.get_or_insert_default();
            // A flush in progress does not cover an outcome that must be applied again.
            *is_applied = false;
            *is_covered = false;
            out.resource(ResourceOp::Finish { txn, outcome }, IoSeq::NONE);
            self.timers.arm(txn, now.after(self.config.resource_timeout));
        }
    }

    /// Drops the redo of the outcomes that a successful flush has covered, and writes a checkpoint if one is due.
    fn on_flushed<M>(&mut self, is_done: bool, out: &mut Effects<M>) {
        if !std::mem::take(&mut self.is_flushing) {
            return;
        }
        for completion in self.branches.values_mut().filter_map(|branch| branch.stage.completion_mut()) {
            if completion.is_covered && is_done {
                completion.redo = None;
            }
            completion.is_covered = false;
        }

        self.unflushed.retain(|_, completion| !(completion.is_covered && is_done));
        for completion in self.unflushed.values_mut() {
            completion.is_covered = false;
        }
        self.redo_bytes = self.count_redo();
        let has_freed_space = self.is_low_on_space && is_done;
        self.is_low_on_space = false;
        // Write a checkpoint even if the flush failed. Otherwise every step would request another flush.
        if has_freed_space || self.is_checkpoint_due() {
            let records = self.records();
            self.journal.checkpoint(records, out);
        }
    }
}

/// The audit note for a branch that its resource has lost.
const LOST: &[u8] = b"the resource has lost the branch";
