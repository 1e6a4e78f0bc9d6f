//! The participant logic that all protocols share: resource calls, logging and finished branches. The protocol's
//! [`BranchState`] defines what a vote guarantees and which sites are queried.
//!
//! Each protocol's participant owns one `Cohort`, and passes it `Prepare`, outcomes, the resource's responses and
//! timeouts. The resource applies an outcome immediately, but makes it durable only at a later flush.
//!
//! ```text
//!           the resource votes yes            outcome learned              the resource responds
//! WORKING ─────────────────────────▶ PREPARED ───────────────▶ FINISHED ───────────────────────▶ outcome applied
//!    ╰── rejection: a no vote, a timeout, or a peer's inquiry ───▲
//! ```
//!
//! 1. A yes vote is sent only after *prepared* is durable. The same record contains the resource's redo data.
//! 2. A rejection is durable before it is sent, if other sites treat it as final ([`BranchState::rejection`]).
//! 3. A finished id is kept until its coordinator's low-water mark passes it, so a late `Prepare` cannot restart it.
//!    Nothing below the mark is prepared.
//! 4. The log drops redo data only after the resource has made the outcome durable.
//! 5. A branch that an operator resolves stays prepared, and the protocol continues. A conflicting outcome is reported
//!    and kept until the operator clears it.

mod heuristic;
mod log;
mod resource;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use self::log::Record;
use super::base::Base;
use super::codec::Fields;
use super::{
    Address, Config, Digest, Effects, Event, IoSeq, Journal, LowWaterMark, LowWaterMarks, Outcome, Phase, Redo,
    ResourceOp, Timers, TxnId, TxnView, Urgency, WireError,
};

/// Protocol-specific state of a working or prepared branch.
pub(crate) trait BranchState: Clone + fmt::Debug + Eq {
    /// The protocol's messages.
    type Msg;

    /// Returns the vote that rejects this branch.
    fn rejection(&self, txn: TxnId) -> NoVote<Self::Msg>;
    /// Whether a yes vote here commits the whole transaction, because the coordinator has delegated the decision.
    fn decides(&self) -> bool {
        false
    }
    /// Adds the durable part to a record, in fields that the record does not use itself.
    fn encode(&self, record: Fields) -> Fields;
    /// Reads what `encode` wrote.
    fn decode(record: &Fields) -> Result<Self, WireError>;
    /// Hashes all state that affects future behaviour, for the model checker. `journal` identifies the durable writes.
    fn digest(&self, journal: &Journal, to: &mut Digest<'_>);
    /// Returns the phase and the sites whose responses are outstanding.
    fn show(&self, txn: TxnId) -> (Phase, Vec<Address>);
}

/// All branches at one participant.
#[derive(Clone, Debug)]
pub(crate) struct Cohort<S> {
    pub(crate) config: Arc<Config>,
    pub(crate) journal: Journal,
    pub(crate) timers: Timers,
    /// The low-water mark of each coordinator.
    pub(crate) marks: LowWaterMarks,
    /// For each coordinator, the ids below this bound may have read-only votes, which are not logged (see `drop_out`).
    /// Only two-phase commit uses it.
    pub(crate) read_only_bounds: LowWaterMarks,
    branches: BTreeMap<TxnId, Branch<S>>,
    /// Outcomes of forgotten branches that the resource may not have made durable yet.
    unflushed: BTreeMap<TxnId, Completion>,
    /// Numbers outcomes in the order the resource applied them. Recovery replays them in that order.
    completion_count: u64,
    /// The operator and reason of each manual decision, until the operator clears it.
    manual: BTreeMap<TxnId, Bytes>,
    /// The number of unfinished branches.
    live: usize,
    /// An upper bound on the redo bytes kept: the last exact count plus all bytes added since.
    redo_bytes: usize,
    /// Outcomes applied since the last flush request, and their redo bytes.
    applied_count: usize,
    applied_bytes: usize,
    /// Whether space for redo data is low. A flush is then due, and a checkpoint follows it.
    is_low_on_space: bool,
    /// Whether the resource was asked to flush.
    is_flushing: bool,
    pub(crate) is_stopped: bool,
}

#[derive(Clone, Debug)]
struct Branch<S> {
    stage: Stage<S>,
    since: Nanos,
}

#[derive(Clone, Debug)]
enum Stage<S> {
    /// The resource is preparing the branch.
    Working(S),
    /// The participant has voted yes.
    Prepared {
        branch_state: S,
        redo: Redo,
        /// False if the resource voted read-only, so that it needs no outcome.
        has_locks: bool,
        /// An operator's decision. It goes to the resource but does not affect the protocol.
        manual: Option<Completion>,
    },
    Finished(Finished),
}

/// How a branch ended.
#[derive(Clone, Debug)]
struct Finished {
    outcome: Outcome,
    /// The write that records the outcome.
    after: IoSeq,
    completion: Completion,
    /// An operator resolved the branch before the outcome was known, possibly differently.
    is_manual: bool,
}

/// An outcome passed to the resource.
#[derive(Clone, Debug)]
struct Completion {
    outcome: Outcome,
    /// The data needed to replay the outcome. `None` if it is durable, or if the resource had nothing prepared.
    redo: Option<Redo>,
    is_applied: bool,
    /// Whether the flush in progress covers the outcome, because it was requested after the outcome was applied.
    is_covered: bool,
    /// The position in the order of application, or 0 if the outcome is not applied yet.
    number: u64,
}

impl Completion {
    /// Without `redo`, the resource has nothing to do, so the outcome counts as applied.
    const fn new(outcome: Outcome, redo: Option<Redo>) -> Self {
        Self { outcome, is_applied: redo.is_none(), redo, is_covered: false, number: 0 }
    }
}

impl<S> Stage<S> {
    const fn completion(&self) -> Option<&Completion> {
        match self {
            Self::Working(_) => None,
            Self::Prepared { manual, .. } => manual.as_ref(),
            Self::Finished(finished) => Some(&finished.completion),
        }
    }

    /// The heuristic outcome, if there is one.
    const fn heuristic(&self) -> Option<Outcome> {
        match self {
            Self::Prepared { manual: Some(completion), .. }
            | Self::Finished(Finished { completion, is_manual: true, .. }) => Some(completion.outcome),
            _ => None,
        }
    }

    const fn completion_mut(&mut self) -> Option<&mut Completion> {
        match self {
            Self::Working(_) => None,
            Self::Prepared { manual, .. } => manual.as_mut(),
            Self::Finished(finished) => Some(&mut finished.completion),
        }
    }
}

/// What the resource may hold for a branch that ends without a vote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AtResource {
    /// The resource may have done work, so it must get the outcome.
    MayHaveLocks,
    Nothing,
}

/// What this participant knows about a branch.
#[derive(Debug)]
pub(crate) enum BranchStatus<'a, S> {
    /// Unknown, but its `Prepare` may still arrive.
    Unknown,
    /// Unknown and below the low-water mark.
    Forgotten,
    /// The resource is preparing the branch.
    Working(&'a S),
    /// The participant has voted yes.
    Prepared(&'a mut S),
    /// The outcome and the write that records it.
    Finished(Outcome, IoSeq),
}

/// The fields that the `Prepare` messages of all protocols share.
pub(crate) struct Prepare<'a> {
    pub(crate) txn: TxnId,
    pub(crate) mark: LowWaterMark,
    pub(crate) participants: &'a [NodeId],
    pub(crate) body: Bytes,
}

/// A vote to abort.
pub(crate) struct NoVote<M> {
    /// The message to the coordinator.
    pub(crate) msg: M,
    /// How the vote is logged. The message waits for the write unless that is lazy.
    pub(crate) urgency: Urgency,
}

/// The result of handling a `Prepare`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrepareResult {
    /// No response is due yet.
    Nothing,
    /// The branch is already prepared. Resend the vote.
    Again,
}

impl<S: BranchState> Cohort<S> {
    pub(crate) fn branch_status(&mut self, txn: TxnId) -> BranchStatus<'_, S> {
        match self.branches.get_mut(&txn).map(|branch| &mut branch.stage) {
            None if self.marks.covers(txn) => BranchStatus::Forgotten,
            None => BranchStatus::Unknown,
            Some(Stage::Working(branch_state)) => BranchStatus::Working(branch_state),
            Some(Stage::Prepared { branch_state, .. }) => BranchStatus::Prepared(branch_state),
            Some(Stage::Finished(finished)) => BranchStatus::Finished(finished.outcome, finished.after),
        }
    }

    /// The state of a prepared branch.
    pub(crate) fn prepared_state(&mut self, txn: TxnId) -> Option<&mut S> {
        match self.branch_status(txn) {
            BranchStatus::Prepared(branch_state) => Some(branch_state),
            _ => None,
        }
    }

    /// The states of all prepared branches.
    pub(crate) fn prepared_states(&self) -> impl Iterator<Item = &S> {
        self.branches.values().filter_map(|branch| match &branch.stage {
            Stage::Prepared { branch_state, .. } => Some(branch_state),
            _ => None,
        })
    }

    /// Handles a `Prepare`: starts the work, rejects it, or repeats an earlier response. A new branch gets
    /// `branch_state`.
    pub(crate) fn on_prepare(
        &mut self,
        now: Nanos,
        from: Address,
        Prepare { txn, mark, participants, body }: Prepare<'_>,
        branch_state: S,
        out: &mut Effects<S::Msg>,
    ) -> PrepareResult {
        if from != Address::coordinator(txn.coordinator) {
            out.event(Event::Misbehaved { from, txn, what: "sent Prepare for another coordinator's transaction" });
            return PrepareResult::Nothing;
        }

        self.raise_mark(txn.coordinator, mark);
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::LatePrepareJoins)
            && matches!(self.branch_status(txn), BranchStatus::Finished(..) | BranchStatus::Forgotten)
        {
            self.branches.remove(&txn);
            self.begin(now, txn, body, branch_state, out);
            return PrepareResult::Nothing;
        }

        match self.branch_status(txn) {
            BranchStatus::Working(_) | BranchStatus::Forgotten | BranchStatus::Finished(Outcome::Commit, _) => {
                PrepareResult::Nothing
            }
            BranchStatus::Prepared(_) => PrepareResult::Again,
            BranchStatus::Finished(Outcome::Abort, after) => {
                out.send(txn, from, branch_state.rejection(txn).msg, after);
                PrepareResult::Nothing
            }
            BranchStatus::Unknown => {
                let limits = &self.config.limits;
                let is_full = body.len() > limits.request_bytes_max || self.live >= limits.transactions_max;
                let is_invalid =
                    !participants.contains(&self.config.node) || participants.len() > limits.participants_max;
                if is_invalid {
                    out.event(Event::Misbehaved { from, txn, what: "sent an invalid participant list" });
                }
                // A rejected `Prepare` gets an explicit rejection. If it were only dropped, a coordinator that has
                // delegated the decision to this participant would wait forever.
                if is_invalid || is_full || !self.has_capacity(body.len()) {
                    self.reject_with(now, txn, branch_state.rejection(txn), AtResource::MayHaveLocks, out);
                } else {
                    self.begin(now, txn, body, branch_state, out);
                }
                PrepareResult::Nothing
            }
        }
    }

    fn begin<M>(&mut self, now: Nanos, txn: TxnId, body: Bytes, branch_state: S, out: &mut Effects<M>) {
        self.branches.insert(txn, Branch { stage: Stage::Working(branch_state), since: now });
        self.live += 1;
        self.timers.arm(txn, now.after(self.config.resource_timeout));
        out.resource(ResourceOp::Prepare { txn, body }, IoSeq::NONE);
    }

    /// Force-writes the state of a prepared branch.
    pub(crate) fn force_branch_state<M>(&mut self, txn: TxnId, out: &mut Effects<M>) -> IoSeq {
        let Some(branch_state) = self.prepared_state(txn).cloned() else { return IoSeq::NONE };
        self.journal.force(Record::Moved { txn, branch_state }.to_bytes(), out)
    }

    /// Permanently rejects an unprepared branch, because another site inquires about it.
    pub(crate) fn reject<M: From<Base>>(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<M>) {
        self.reject_with(
            now,
            txn,
            NoVote { msg: Base::Rejected { txn }.into(), urgency: Urgency::Forced },
            AtResource::MayHaveLocks,
            out,
        );
    }

    /// Aborts an unprepared branch and notifies the coordinator.
    fn reject_with<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        NoVote { msg, urgency }: NoVote<M>,
        at_resource: AtResource,
        out: &mut Effects<M>,
    ) {
        let write = self.finish_branch(now, txn, Outcome::Abort, urgency, at_resource, out);
        let after = if urgency == Urgency::Lazy { IoSeq::NONE } else { write };
        out.send(txn, Address::coordinator(txn.coordinator), msg, after);
    }

    /// Drops a working branch that votes read-only. The vote is not logged, so a logged range of ids must cover it:
    /// after a crash, the participant must not tell a peer that such a transaction was aborted. Returns the write of a
    /// new range, or `None` if nothing was written.
    pub(crate) fn drop_out<M>(&mut self, txn: TxnId, out: &mut Effects<M>) -> Option<IoSeq> {
        self.branches.remove(&txn)?;
        self.live -= 1;
        self.timers.disarm(txn);
        if self.read_only_bounds.covers(txn) {
            return None;
        }
        let mark = LowWaterMark { incarnation: txn.incarnation, seq: txn.seq.saturating_add(READ_ONLY_RESERVE) };
        self.read_only_bounds.raise(txn.coordinator, mark);
        Some(self.journal.force(Record::<S>::Reserved { node: txn.coordinator, mark }.to_bytes(), out))
    }

    /// Records the outcome. If that is [`Urgency::Forced`], the resource receives it only after the record is durable.
    pub(crate) fn learn<M>(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        outcome: Outcome,
        urgency: Urgency,
        out: &mut Effects<M>,
    ) {
        let node = self.config.node;
        match self.branch_status(txn) {
            BranchStatus::Finished(taken, _) if taken != outcome => {
                out.event(Event::Damage { txn, node, taken, decided: outcome });
            }
            BranchStatus::Finished(..) | BranchStatus::Forgotten => {}
            BranchStatus::Unknown | BranchStatus::Working(_) if outcome == Outcome::Commit => {
                out.event(Event::Misbehaved { from, txn, what: "sent Commit for a branch that was never prepared" });
            }
            BranchStatus::Unknown | BranchStatus::Working(_) | BranchStatus::Prepared(_) => {
                self.finish_branch(now, txn, outcome, urgency, AtResource::MayHaveLocks, out);
            }
        }
    }

    /// Handles the coordinator's `Collect`: learns its outcomes, and acknowledges them once they are durable here.
    pub(crate) fn on_collect<M: From<Base>>(
        &mut self,
        now: Nanos,
        from: Address,
        mark: LowWaterMark,
        outcomes: &[(TxnId, Outcome)],
        out: &mut Effects<M>,
    ) {
        self.raise_mark(from.node, mark);

        let mut txns = Vec::new();
        let mut after = IoSeq::NONE;
        for (txn, outcome) in outcomes {
            if from != Address::coordinator(txn.coordinator) {
                out.event(Event::Misbehaved {
                    from,
                    txn: *txn,
                    what: "tried to collect another coordinator's transaction",
                });
                continue;
            }
            self.learn(now, from, *txn, *outcome, Urgency::Lazy, out);
            match self.branch_status(*txn) {
                BranchStatus::Finished(_, write) => after = after.max(write),
                BranchStatus::Forgotten => {}
                _ => continue,
            }
            txns.push(*txn);
        }
        if let Some(first) = txns.first().copied() {
            out.send(first, from, Base::Done { txns }.into(), after);
        }
    }

    /// Raises a coordinator's low-water mark, and forgets the finished branches below it.
    pub(crate) fn raise_mark(&mut self, coordinator: NodeId, mark: LowWaterMark) {
        if self.marks.raise(coordinator, mark) {
            self.forget_below_mark(coordinator);
        }
    }

    pub(crate) fn on_persisted(&mut self, seq: IoSeq) {
        self.journal.persisted(seq);
    }

    pub(crate) fn views(&self) -> Vec<TxnView> {
        let view = |(txn, branch): (&TxnId, &Branch<S>)| {
            let (phase, outcome, waits_for) = match &branch.stage {
                Stage::Working(_) => (Phase::Working, None, Vec::new()),
                Stage::Prepared { branch_state, manual, .. } => {
                    let (phase, waits_for) = branch_state.show(*txn);
                    (if manual.is_some() { Phase::Finished } else { phase }, None, waits_for)
                }
                Stage::Finished(f) if f.completion.is_applied => (Phase::Finished, Some(f.outcome), Vec::new()),
                Stage::Finished(f) => (Phase::Deciding, Some(f.outcome), Vec::new()),
            };
            let resolved_by = self.manual.get(txn).cloned().unwrap_or_default();
            TxnView {
                txn: *txn,
                phase,
                outcome,
                heuristic: branch.stage.heuristic(),
                resolved_by,
                waits_for,
                since: branch.since,
            }
        };
        self.branches.iter().map(view).collect()
    }

    /// Hashes all state that affects future behaviour.
    pub(crate) fn digest(&self, to: &mut Digest<'_>) {
        to.bool(self.is_stopped);
        to.bool(self.is_flushing);
        to.bool(self.is_low_on_space);
        to.u64(self.applied_count as u64);
        to.u64(self.redo_bytes as u64);
        to.u64(self.applied_bytes as u64);
        digest_journal(&self.journal, to);
        self.timers.digest(to);
        self.marks.digest(to);
        self.read_only_bounds.digest(to);
        to.unordered(&self.unflushed, |to, (txn, completion)| {
            to.txn(*txn);
            to.bool(completion.is_covered);
        });
        to.unordered(&self.branches, |to, (txn, branch)| {
            to.txn(*txn);
            match &branch.stage {
                Stage::Working(branch_state) => {
                    to.u64(0);
                    branch_state.digest(&self.journal, to);
                }
                Stage::Prepared { branch_state, redo, has_locks, .. } => {
                    to.u64(1);
                    branch_state.digest(&self.journal, to);
                    to.bytes(redo);
                    to.bool(*has_locks);
                }
                Stage::Finished(finished) => {
                    to.u64(2);
                    to.outcome(Some(finished.outcome));
                    digest_write(&self.journal, finished.after, to);
                }
            }
            to.outcome(branch.stage.heuristic());
            if let Some(completion) = branch.stage.completion() {
                to.bool(completion.redo.is_some());
                to.bool(completion.is_applied);
                to.bool(completion.is_covered);
            }
        });
    }

    /// Panics if an invariant does not hold.
    pub(crate) fn check_invariants(&self) {
        let live = self.branches.values().filter(|b| !matches!(b.stage, Stage::Finished(_))).count();
        assert_eq!(live, self.live, "live branches are counted");
        assert!(self.count_redo() <= self.redo_bytes, "redo_bytes is an upper bound");
        for (txn, branch) in &self.branches {
            let is_over = matches!(&branch.stage, Stage::Finished(finished) if finished.completion.is_applied);
            assert_eq!(is_over, !self.timers.is_armed(*txn), "exactly the unfinished branches have a timer: {txn:?}");
            if let Stage::Finished(finished) = &branch.stage {
                assert!(finished.after <= self.journal.last(), "a finished branch waits for a write that was issued");
            }
            if let Some(completion) = branch.stage.completion() {
                assert!(
                    completion.is_applied || completion.redo.is_some(),
                    "an unapplied outcome has redo data: {txn:?}"
                );
            }
            let is_manual = branch.stage.heuristic().is_some();
            assert_eq!(is_manual, self.manual.contains_key(txn), "a manual decision needs an audit note: {txn:?}");
        }
    }

    /// Logs the end of a branch, passes the outcome to the resource if that needs it, and returns the write.
    fn finish_branch<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        urgency: Urgency,
        at_resource: AtResource,
        out: &mut Effects<M>,
    ) -> IoSeq {
        let mut records = Vec::new();
        let mut manual = None;
        let redo = match self.branches.get(&txn).map(|branch| &branch.stage) {
            None => None,
            // A completion without redo counts as applied. An empty redo makes sure that the resource gets the abort.
            Some(Stage::Working(_)) => (at_resource == AtResource::MayHaveLocks).then(Bytes::new),
            Some(Stage::Prepared { branch_state, redo, has_locks, manual: completion }) => {
                // A deciding branch must never be in doubt, so its yes vote and its outcome are one atomic write.
                if branch_state.decides() {
                    let redo = redo.clone();
                    let has_locks = *has_locks;
                    let branch_state = branch_state.clone();
                    records.push(Record::Prepared { txn, redo, has_locks, branch_state }.to_bytes());
                }
                manual.clone_from(completion);
                has_locks.then(|| redo.clone())
            }
            Some(Stage::Finished(finished)) => return finished.after,
        };
        if self.branches.contains_key(&txn) {
            self.live -= 1;
        }

        records.push(Record::<S>::Finished { txn, outcome }.to_bytes());
        #[cfg(feature = "mutants")]
        let skips_sync =
            self.config.has(crate::commit::Mutant::RejectionNotForced) && self.prepared_state(txn).is_none();
        #[cfg(feature = "mutants")]
        let urgency = if skips_sync { Urgency::Lazy } else { urgency };
        let after = self.journal.append(records, urgency, out);
        #[cfg(feature = "mutants")]
        let after = if skips_sync { IoSeq::NONE } else { after };

        let is_manual = manual.is_some();
        let completion = manual.unwrap_or_else(|| Completion::new(outcome, redo));
        if completion.outcome != outcome {
            out.event(Event::Damage { txn, node: self.config.node, taken: completion.outcome, decided: outcome });
        }
        let is_applied = completion.is_applied;
        // A heuristic outcome stays in force at the resource, even if the decision differs.
        let resource_outcome = completion.outcome;
        let finished = Finished { outcome, after, completion, is_manual };
        self.branches.insert(txn, Branch { stage: Stage::Finished(finished), since: now });
        self.timers.disarm(txn);

        if !is_applied {
            let after = if urgency == Urgency::Forced { after } else { IoSeq::NONE };
            out.resource(ResourceOp::Finish { txn, outcome: resource_outcome }, after);
            self.timers.arm(txn, now.after(self.config.resource_timeout));
        }
        after
    }

    /// Forgets the finished branches below the low-water mark, except those with an unapplied or a heuristic outcome.
    /// Redo that is not flushed yet moves to `unflushed`.
    fn forget_below_mark(&mut self, coordinator: NodeId) {
        let LowWaterMark { incarnation, seq } = self.marks.of(coordinator);
        let first = TxnId::new(coordinator, 0, 0);
        let end = TxnId::new(coordinator, incarnation, seq);
        let is_over = |branch: &Branch<S>| match &branch.stage {
            Stage::Finished(finished) => finished.completion.is_applied && !finished.is_manual,
            _ => false,
        };
        let over = self.branches.range(first..end).filter(|(_, branch)| is_over(branch)).map(|(txn, _)| *txn);
        for txn in over.collect::<Vec<_>>() {
            let Some(Branch { stage: Stage::Finished(finished), .. }) = self.branches.remove(&txn) else { continue };
            if finished.completion.redo.is_some() {
                self.unflushed.insert(txn, finished.completion);
            }
        }
    }
}

/// Ids reserved per forced write for read-only votes. Small, because the reserved ids cannot be prepared after a crash.
const READ_ONLY_RESERVE: u64 = 64;

/// Hashes the number of writes in progress.
pub(crate) fn digest_journal(journal: &Journal, to: &mut Digest<'_>) {
    let last = journal.last();
    let pending = (0..=last.0).take_while(|back| !journal.is_durable(IoSeq(last.0 - back))).count();
    to.u64(pending as u64);
}

/// Hashes a write's durability and relative position. Its absolute number does not affect behaviour.
pub(crate) fn digest_write(journal: &Journal, seq: IoSeq, to: &mut Digest<'_>) {
    to.u64(if journal.is_durable(seq) { u64::MAX } else { journal.last().0 - seq.0 });
}
