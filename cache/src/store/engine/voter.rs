//! The store as a participant of two-phase commit: it applies prepares, commits and aborts.
//!
//! A prepare locks the transaction's keys (`prepared.rs`) and returns a vote. The vote says whether this group's
//! compares hold, and vetoes each branch that could not run here. After that the group must be able to commit any
//! branch that it has not vetoed.
//!
//! `CacheStore` calls `check_txn`, fills in a [`Ballot`] and calls `vote` for a prepare, and `finish_prepared` for a
//! commit or an abort. Those come from the coordinator. If it is late, the group's leader looks up the outcome and logs
//! it, which is called recovery.

use triune_member::api::RequestError;
use triune_member::store::{Context, Origin, Outcome, Step};
use triune_txn::global::{Branch, PreparedTxn, RetryReason, Vote, Voter};

use super::ballot::{Ballot, explained};
use super::job::Work;
use super::op::Finish;
use super::prepared::{Committed, Prepared};
use super::{CacheReply, CacheStore, Event, Op};
use crate::model::partition;
use crate::store::durable::{ReplyPolicy, Stamp};
use crate::store::txn::{Commit, Txn, TxnError};

impl Voter for CacheStore {
    fn prepared(&self) -> impl Iterator<Item = PreparedTxn> {
        self.prepared.iter().map(|(prepared, _)| prepared)
    }

    fn last_serial(&self) -> u64 {
        self.prepared.last_serial()
    }

    fn finish(id: u64, outcome: Option<Branch>) -> Op {
        Op::Finish(Finish::by_recovery(id, outcome))
    }
}

impl CacheStore {
    /// Rejects a transaction before any store has changed. A prepare is rejected only for reasons that a retry can
    /// remove. Its other errors become vetoes.
    pub(super) fn check_txn(&self, txn: &Txn, succeeded: bool, now_ms: u64) -> Result<(), RequestError> {
        let keys = self.durable.locked_keys();
        if !keys.is_empty() && (txn.scripts_reach_any_key() || txn.key_names().any(|key| keys.contains(key))) {
            return Err(RetryReason::Locked.into());
        }
        let Some(prepare) = txn.prepare else {
            return self.durable.check(txn, succeeded, now_ms).map_err(|error| explained(error, txn));
        };
        self.prepared.check(prepare, now_ms)?;
        // The errors below concern both branches, so checking one finds them. Any other error only vetoes its branch.
        match self.durable.check(txn, Branch::Failure.is_success(), now_ms) {
            // The scripts could not run. After `Locked`, the coordinator's next vote may wait for the keys.
            Err(TxnError::NotEvaluated) if !prepare.waits => Err(RetryReason::Locked.into()),
            Err(TxnError::NotEvaluated | TxnError::OtherGroup) => Err(RetryReason::Moved.into()),
            Err(TxnError::Stale) => Err(RetryReason::Stale.into()),
            _ => Ok(()),
        }
    }

    /// Completes a prepare, which is phase 1: locks the keys.
    pub(super) fn vote(&mut self, ballot: Ballot) -> Vote {
        let Ballot { txn, compares_hold, stamp, vetoes, results } = ballot;
        let serial = self.prepared.insert(self.durable.locked_keys_mut(), txn, stamp);
        Vote { serial, compares_hold, vetoes, results }
    }

    /// Applies a commit or an abort, which is phase 2: releases the keys, and runs the branch if there is one.
    pub(super) fn finish_prepared(
        &mut self,
        cx: &mut Context<Self>,
        origin: &Origin,
        finish: Finish,
    ) -> Outcome<CacheReply> {
        let Finish { id, succeeded, is_from_coordinator } = finish;
        let Some(Prepared { txn, voted_at_ms, seed, .. }) = self.prepared.remove(self.durable.locked_keys_mut(), id)
        else {
            // The transaction has finished already. If it has committed, its results wait for the coordinator.
            let results = if is_from_coordinator { self.prepared.results_of(id) } else { None };
            return Ok(Step::Done(results.map_or(CacheReply::Done, CacheReply::Txn)));
        };

        self.durable.advance(Stamp { now_ms: origin.stamp_ms, seed: origin.seed });
        self.lock_queue.released(cx.now, self.durable.locked_keys());
        self.notify_locks_released(cx);

        let Some(succeeded) = succeeded else { return Ok(Step::Done(CacheReply::Done)) };
        // The coordinator's commit finds no transaction if recovery has been first, or if it is repeated after a failover.
        // Its client still wants the results, and may get them from any later leader, so every replica keeps them.
        self.keeps_results = Some(Committed { id, is_from_coordinator });
        self.tracker = txn.tracker;
        // The branch runs with the stamp of its vote, so that it finds the same keys and makes the same random choices.
        let stamp = Stamp { now_ms: voted_at_ms, seed: seed.unwrap_or(origin.seed) };
        let reply_policy = if origin.ticket.is_some() { ReplyPolicy::Collect } else { ReplyPolicy::Keep };
        self.work = Some(Work::Txn(Box::new(Commit::after_vote(txn, succeeded, stamp, reply_policy))));
        self.advance(cx)
    }

    /// Whether locks will reject the operation, and its retries might never find a gap between them. The caller then
    /// holds back further prepares for a short time.
    pub(super) fn needs_all_released(&self, op: &Op) -> bool {
        match op {
            // Other batches wait at the leader until their keys are free (`lock_queue.rs`). Those of Lua scripts do
            // not.
            Op::Batch(batch) if batch.read_set.is_some() => self.durable.locked_keys().blocks(batch),
            Op::Batch(batch) => batch.reaches_any_key(),
            Op::Step(partition::Step::Advance(layout)) => self.durable.must_postpone(layout),
            _ => false,
        }
    }

    /// Notifies the service to retry the requests that were rejected for locked keys, if there were any.
    pub(super) fn notify_locks_released(&mut self, cx: &mut Context<Self>) {
        if std::mem::take(&mut self.has_lock_conflict) {
            cx.emit(Event::Released);
        }
    }
}
