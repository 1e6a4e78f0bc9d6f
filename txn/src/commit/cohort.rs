//! The participant logic that three-phase commit, E3PC and Paxos Commit share: resource calls, logging and finished
//! branches. The protocol's [`BranchState`] defines what a vote guarantees and which sites are queried.
//!
//! ```text
//!            yes, forced          told, asked, or agreed
//! WORKING ───────────────▶ PREPARED ───────────────────▶ FINISHED ── resource done ──▶ carried out
//!    ╰── no, too late, asked before the promise: a refusal, forced ────────▲
//! ```
//!
//! 1. A yes vote is sent only after *prepared* is durable. The same record holds the resource's redo data.
//! 2. A refusal is durable before it is sent, because other sites treat it as final.
//! 3. A finished id is kept until its coordinator's mark passes it, so a late `Prepare` cannot restart it. Nothing
//!    below the mark is prepared.
//! 4. The log drops redo data only after the resource has made the outcome durable.
//! 5. A branch that an operator settles stays prepared, and the protocol continues. A conflicting outcome is reported
//!    and kept until the operator clears it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::{Nanos, NodeId};

use super::base::Base;
use super::codec::{Cursor, put_bytes, put_mark, put_outcome, put_txn};
use super::{
    Address, Config, Digest, Effect, Effects, Event, IoSeq, Journal, Mark, Marks, Outcome, Phase, RecoverError,
    Recovered, Redo, ResourceAnswer, ResourceOp, SettleError, Timers, TxnId, TxnView, Vote, WireError,
};

/// Protocol-specific state of a working or prepared branch.
pub(crate) trait BranchState: Clone + fmt::Debug + Eq {
    /// Encodes the durable part.
    fn encode(&self, buf: &mut BytesMut);
    /// Reads what `encode` wrote.
    fn decode(cursor: &mut Cursor) -> Result<Self, WireError>;
    /// Hashes all state that affects future behaviour. `journal` identifies the durable writes.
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
    pub(crate) marks: Marks,
    branches: BTreeMap<TxnId, Branch<S>>,
    /// Outcomes of forgotten branches that the resource may not have made durable yet.
    unflushed: BTreeMap<TxnId, Completion>,
    /// Numbers outcomes in the order the resource applied them. Recovery replays them in that order.
    completion_count: u64,
    /// The operator and reason of each manual decision, until the operator clears it.
    by_hand: BTreeMap<TxnId, Bytes>,
    /// The number of unfinished branches.
    live: usize,
    /// An upper bound on the redo bytes held: the last exact count plus all bytes added since.
    held_bytes: usize,
    /// Outcomes applied since the last flush request, and their redo bytes.
    applied_count: usize,
    applied_bytes: usize,
    /// The flush was triggered by a lack of room for redo data, so a checkpoint follows it.
    is_short: bool,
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
    Working(S),
    /// `by_hand` is an operator's decision. It goes to the resource but does not affect the protocol.
    Prepared {
        branch_state: S,
        redo: Redo,
        holds: bool,
        by_hand: Option<Completion>,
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
    /// An operator settled the branch before the outcome was known, possibly differently.
    is_by_hand: bool,
}

/// An outcome passed to the resource.
#[derive(Clone, Debug)]
struct Completion {
    outcome: Outcome,
    /// The data needed to replay it. `None` if it is durable or the resource held nothing.
    redo: Option<Redo>,
    is_applied: bool,
    /// Whether the flush in progress covers it.
    is_covered: bool,
    /// Its position in the order of application, or 0 if not applied yet.
    number: u64,
}

impl Completion {
    const fn new(outcome: Outcome, redo: Option<Redo>) -> Self {
        Self { outcome, is_applied: redo.is_none(), redo, is_covered: false, number: 0 }
    }
}

impl<S> Stage<S> {
    const fn completion(&self) -> Option<&Completion> {
        match self {
            Self::Working(_) => None,
            Self::Prepared { by_hand, .. } => by_hand.as_ref(),
            Self::Finished(finished) => Some(&finished.completion),
        }
    }

    /// The heuristic outcome, if there is one.
    const fn heuristic(&self) -> Option<Outcome> {
        match self {
            Self::Prepared { by_hand: Some(completion), .. }
            | Self::Finished(Finished { completion, is_by_hand: true, .. }) => Some(completion.outcome),
            _ => None,
        }
    }

    const fn completion_mut(&mut self) -> Option<&mut Completion> {
        match self {
            Self::Working(_) => None,
            Self::Prepared { by_hand, .. } => by_hand.as_mut(),
            Self::Finished(finished) => Some(&mut finished.completion),
        }
    }
}

#[derive(Debug)]
pub(crate) enum BranchStatus<'a, S> {
    /// Unknown, but its `Prepare` may still arrive.
    Unheard,
    /// Unknown and below the low-water mark.
    Forgotten,
    /// The resource is preparing it.
    Working,
    /// Voted yes.
    Prepared(&'a mut S),
    /// The outcome and the write that records it.
    Finished(Outcome, IoSeq),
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
            marks: Marks::default(),
            branches: BTreeMap::new(),
            unflushed: BTreeMap::new(),
            completion_count: 0,
            by_hand: BTreeMap::new(),
            live: 0,
            held_bytes: 0,
            applied_count: 0,
            applied_bytes: 0,
            is_short: false,
            is_flushing: false,
            is_stopped: false,
        };
        for (index, record) in from.records.iter().enumerate() {
            let record = Record::decode(record.clone()).map_err(|source| RecoverError::Record { index, source })?;
            cohort.replay(now, record).ok_or(RecoverError::Contradiction { index })?;
        }
        let prepared = cohort.resume(now, out);
        cohort.held_bytes = cohort.count_held();
        Ok((cohort, prepared))
    }

    pub(crate) fn branch_status(&mut self, txn: TxnId) -> BranchStatus<'_, S> {
        if !self.branches.contains_key(&txn) && self.marks.covers(txn) {
            return BranchStatus::Forgotten;
        }
        match self.branches.get_mut(&txn).map(|branch| &mut branch.stage) {
            None => BranchStatus::Unheard,
            Some(Stage::Working(_)) => BranchStatus::Working,
            Some(Stage::Prepared { branch_state, .. }) => BranchStatus::Prepared(branch_state),
            Some(Stage::Finished(finished)) => BranchStatus::Finished(finished.outcome, finished.after),
        }
    }

    /// The state of a prepared branch.
    pub(crate) fn promised(&mut self, txn: TxnId) -> Option<&mut S> {
        match self.branch_status(txn) {
            BranchStatus::Prepared(branch_state) => Some(branch_state),
            _ => None,
        }
    }

    /// The states of all prepared branches.
    #[cfg(any(feature = "three-phase", feature = "e3pc"))]
    pub(crate) fn promises(&self) -> impl Iterator<Item = &S> {
        self.branches.values().filter_map(|branch| match &branch.stage {
            Stage::Prepared { branch_state, .. } => Some(branch_state),
            _ => None,
        })
    }

    /// Work comes from the coordinator. `branch_state` is what the branch begins with.
    pub(crate) fn on_prepare<M: From<Base>>(
        &mut self,
        now: Nanos,
        from: Address,
        (txn, mark, participants, body): (TxnId, Mark, &[NodeId], Bytes),
        branch_state: S,
        out: &mut Effects<M>,
    ) -> PrepareResult {
        if from != Address::coordinator(txn.coordinator) {
            out.event(Event::Misbehaved { from, txn, what: "sent Prepare for another coordinator's transaction" });
            return PrepareResult::Nothing;
        }
        self.raise_mark(txn.coordinator, mark);
        #[cfg(feature = "mutants")]
        if self.config.has(super::Mutant::LatePrepareJoins)
            && matches!(self.branch_status(txn), BranchStatus::Finished(..) | BranchStatus::Forgotten)
        {
            self.branches.remove(&txn);
            self.begin(now, txn, body, branch_state, out);
            return PrepareResult::Nothing;
        }
        match self.branch_status(txn) {
            BranchStatus::Working | BranchStatus::Forgotten | BranchStatus::Finished(Outcome::Commit, _) => {
                PrepareResult::Nothing
            }
            BranchStatus::Prepared(_) => PrepareResult::Again,
            BranchStatus::Finished(Outcome::Abort, after) => {
                out.send(txn, from, Base::Refused { txn }.into(), after);
                PrepareResult::Nothing
            }
            BranchStatus::Unheard => {
                let limits = &self.config.limits;
                let is_full = body.len() > limits.request_bytes_max || self.live >= limits.transactions_max;
                if !participants.contains(&self.config.node) || participants.len() > limits.participants_max {
                    out.event(Event::Misbehaved { from, txn, what: "sent an invalid participant list" });
                } else if is_full || !self.has_room(body.len()) {
                    self.refuse(now, txn, out);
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

    /// Handles a resource's response. Returns a newly prepared branch and the write that its vote waits for.
    pub(crate) fn on_resource<M: From<Base>>(
        &mut self,
        now: Nanos,
        answer: ResourceAnswer,
        out: &mut Effects<M>,
    ) -> Option<(TxnId, IoSeq)> {
        match answer {
            ResourceAnswer::Prepared { txn, vote, redo } => return self.on_vote(now, txn, vote, redo, out),
            ResourceAnswer::Finished { txn, is_done } => self.on_applied(txn, is_done, out),
            ResourceAnswer::Recovered { txn, is_held: false } => {
                out.event(Event::Resource { txn, what: "lost a prepared branch" });
                if matches!(self.branch_status(txn), BranchStatus::Prepared(_)) {
                    // Treat it as a heuristic abort, so that a conflicting outcome is reported.
                    self.become_settled(now, txn, Outcome::Abort, Bytes::from_static(LOST), out);
                }
            }
            ResourceAnswer::Recovered { .. } => {}
            ResourceAnswer::Flushed { is_done } => self.on_flushed(is_done, out),
            ResourceAnswer::Holds { txns } => self.on_holds(now, &txns, out),
        }
        None
    }

    fn on_vote<M: From<Base>>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        vote: Vote,
        redo: Redo,
        out: &mut Effects<M>,
    ) -> Option<(TxnId, IoSeq)> {
        let Some(branch) = self.branches.get_mut(&txn) else {
            // The resource must release a branch that was not requested.
            out.event(Event::Resource { txn, what: "answered for an unknown transaction" });
            out.resource(ResourceOp::Finish { txn, outcome: Outcome::Abort }, IoSeq::NONE);
            return None;
        };
        let Stage::Working(branch_state) = &branch.stage else {
            if matches!(branch.stage, Stage::Prepared { .. }) {
                out.event(Event::Resource { txn, what: "prepared twice" });
            }
            return None; // finished: it was too late, and has been told to abort
        };
        if vote == Vote::No {
            self.settle(now, txn, Outcome::Abort, true, false, out);
            self.send_refusal(txn, out);
            return None;
        }
        let (branch_state, holds) = (branch_state.clone(), vote == Vote::Yes);
        if holds && !self.has_room(redo.len()) {
            out.event(Event::Resource { txn, what: "returned a redo record above the size limit" });
            self.refuse(now, txn, out);
            return None;
        }
        self.held_bytes += if holds { redo.len() } else { 0 };
        let branch = self.branches.get_mut(&txn)?;
        let record = Record::Prepared { txn, redo: redo.clone(), holds, branch_state: branch_state.clone() };
        branch.stage = Stage::Prepared { branch_state, redo, holds, by_hand: None };
        branch.since = now;
        let after = self.journal.force(record.to_bytes(), out);
        self.timers.arm(txn, now.after(self.config.inquire));
        #[cfg(feature = "mutants")]
        let after = if self.config.has(super::Mutant::VoteBeforeDurable) { IoSeq::NONE } else { after };
        Some((txn, after))
    }

    /// Force-writes the state of a prepared branch.
    #[cfg(any(feature = "three-phase", feature = "e3pc"))]
    pub(crate) fn force_branch_state<M>(&mut self, txn: TxnId, out: &mut Effects<M>) -> IoSeq {
        let Some(branch_state) = self.promised(txn).cloned() else { return IoSeq::NONE };
        self.journal.force(Record::Moved { txn, branch_state }.to_bytes(), out)
    }

    /// Permanently refuses an unprepared branch. Returns the write that the refusal waits for.
    pub(crate) fn refuse<M: From<Base>>(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<M>) -> IoSeq {
        #[cfg(feature = "mutants")]
        if self.config.has(super::Mutant::RefusalNotForced) {
            self.settle(now, txn, Outcome::Abort, false, true, out);
            if let Some(Branch { stage: Stage::Finished(finished), .. }) = self.branches.get_mut(&txn) {
                finished.after = IoSeq::NONE;
            }
            self.send_refusal(txn, out);
            return IoSeq::NONE;
        }
        let after = self.settle(now, txn, Outcome::Abort, true, true, out);
        self.send_refusal(txn, out);
        after
    }

    fn send_refusal<M: From<Base>>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        if let BranchStatus::Finished(Outcome::Abort, after) = self.branch_status(txn) {
            out.send(txn, Address::coordinator(txn.coordinator), Base::Refused { txn }.into(), after);
        }
    }

    /// Records the outcome. With `force`, the resource receives it only after the record is durable.
    pub(crate) fn learn<M>(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        outcome: Outcome,
        force: bool,
        out: &mut Effects<M>,
    ) {
        let node = self.config.node;
        match self.branch_status(txn) {
            BranchStatus::Finished(taken, _) if taken != outcome => {
                out.event(Event::Damage { txn, node, taken, decided: outcome });
            }
            BranchStatus::Finished(..) | BranchStatus::Forgotten => {}
            BranchStatus::Unheard | BranchStatus::Working if outcome == Outcome::Commit => {
                out.event(Event::Misbehaved { from, txn, what: "sent Commit for a branch that was never prepared" });
            }
            BranchStatus::Unheard | BranchStatus::Working | BranchStatus::Prepared(_) => {
                self.settle(now, txn, outcome, force, true, out);
            }
        }
    }

    /// Reports to the coordinator which outcomes are durable here.
    pub(crate) fn on_collect<M: From<Base>>(
        &mut self,
        now: Nanos,
        from: Address,
        mark: Mark,
        outcomes: &[(TxnId, Outcome)],
        out: &mut Effects<M>,
    ) {
        self.raise_mark(from.node, mark);
        let (mut txns, mut after) = (Vec::new(), IoSeq::NONE);
        for (txn, outcome) in outcomes {
            if from != Address::coordinator(txn.coordinator) {
                out.event(Event::Misbehaved {
                    from,
                    txn: *txn,
                    what: "tried to collect another coordinator's transaction",
                });
                continue;
            }
            self.learn(now, from, *txn, *outcome, false, out);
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

    /// Notes a mark; finished branches below it are forgotten.
    pub(crate) fn raise_mark(&mut self, coordinator: NodeId, mark: Mark) {
        if self.marks.raise(coordinator, mark) {
            self.sweep(coordinator);
        }
    }

    /// Handles expired timers. Returns a prepared branch that timed out; the protocol must rearm its timer.
    pub(crate) fn pop_due<M: From<Base>>(&mut self, now: Nanos, out: &mut Effects<M>) -> Option<TxnId> {
        while let Some(txn) = self.timers.pop_due(now) {
            match self.branches.get(&txn).map(|branch| &branch.stage) {
                #[cfg(feature = "mutants")]
                Some(Stage::Prepared { .. }) if self.config.has(super::Mutant::VoteChangedAfterTimeout) => {
                    self.settle(now, txn, Outcome::Abort, false, true, out);
                }
                Some(Stage::Prepared { by_hand, .. }) => {
                    if let Some(Completion { outcome, is_applied: false, .. }) = by_hand {
                        out.resource(ResourceOp::Finish { txn, outcome: *outcome }, IoSeq::NONE);
                    }
                    return Some(txn);
                }
                Some(Stage::Working(_)) => {
                    out.event(Event::Resource { txn, what: "did not prepare in time" });
                    self.refuse(now, txn, out);
                }
                Some(Stage::Finished(finished)) if !finished.completion.is_applied => {
                    let (outcome, after) = (finished.completion.outcome, IoSeq::NONE);
                    out.event(Event::Resource { txn, what: "did not apply the outcome in time" });
                    out.resource(ResourceOp::Finish { txn, outcome }, after);
                    self.timers.arm(txn, now.after(self.config.resource_timeout));
                }
                Some(Stage::Finished(_)) | None => {}
            }
        }
        None
    }

    pub(crate) fn on_persisted(&mut self, seq: IoSeq) {
        self.journal.persisted(seq);
    }

    /// Requests a flush when a checkpoint is worthwhile or room is short. Called at the end of each step.
    pub(crate) fn flush_if_due<M>(&mut self, out: &mut Effects<M>) {
        self.is_short |= self.applied_bytes >= self.config.limits.held_bytes_max.div_ceil(4);
        // Unflushed outcomes enlarge a checkpoint and could postpone it indefinitely, so they trigger a flush too.
        let is_due = self.is_short || self.applied_count >= self.config.checkpoint_records || self.is_checkpoint_due();
        if self.is_flushing || !is_due {
            return;
        }
        (self.is_flushing, self.applied_count, self.applied_bytes) = (true, 0, 0);
        self.unflushed.values_mut().for_each(|completion| completion.is_covered = true);
        for completion in self.branches.values_mut().filter_map(|branch| branch.stage.completion_mut()) {
            completion.is_covered = completion.is_applied;
        }
        out.resource(ResourceOp::Flush, IoSeq::NONE);
    }

    fn is_checkpoint_due(&self) -> bool {
        // An upper bound on the checkpoint's size, so that one checkpoint does not trigger the next.
        let records = (self.branches.len() + self.unflushed.len()) * 3 + self.marks.iter().count();
        self.journal.is_checkpoint_due(records)
    }

    /// Whether this much additional redo data fits.
    fn has_room(&mut self, bytes: usize) -> bool {
        let has_room = self.held_bytes.saturating_add(bytes) <= self.config.limits.held_bytes_max;
        self.is_short |= !has_room;
        has_room
    }

    /// Bytes of redo that are kept.
    fn count_held(&self) -> usize {
        let redo = |branch: &Branch<S>| match &branch.stage {
            Stage::Working(_) => 0,
            Stage::Prepared { redo, .. } => redo.len(),
            Stage::Finished(finished) => finished.completion.redo.as_ref().map_or(0, Bytes::len),
        };
        let unflushed = self.unflushed.values().filter_map(|completion| completion.redo.as_ref());
        self.branches.values().map(redo).sum::<usize>() + unflushed.map(Bytes::len).sum::<usize>()
    }

    pub(crate) fn views(&self) -> Vec<TxnView> {
        let view = |(txn, branch): (&TxnId, &Branch<S>)| {
            let (phase, outcome, waits_for) = match &branch.stage {
                Stage::Working(_) => (Phase::Working, None, Vec::new()),
                Stage::Prepared { branch_state, by_hand, .. } => {
                    let (phase, waits_for) = branch_state.show(*txn);
                    (if by_hand.is_some() { Phase::Finished } else { phase }, None, waits_for)
                }
                Stage::Finished(f) if f.completion.is_applied => (Phase::Finished, Some(f.outcome), Vec::new()),
                Stage::Finished(f) => (Phase::Deciding, Some(f.outcome), Vec::new()),
            };
            let settled_by = self.by_hand.get(txn).cloned().unwrap_or_default();
            TxnView {
                txn: *txn,
                phase,
                outcome,
                heuristic: branch.stage.heuristic(),
                settled_by,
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
        to.bool(self.is_short);
        to.u64(self.applied_count as u64);
        to.u64(self.held_bytes as u64);
        to.u64(self.applied_bytes as u64);
        digest_journal(&self.journal, to);
        self.timers.digest(to);
        self.marks.digest(to);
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
                Stage::Prepared { branch_state, redo, holds, .. } => {
                    to.u64(1);
                    branch_state.digest(&self.journal, to);
                    to.bytes(redo);
                    to.bool(*holds);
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
        assert!(self.count_held() <= self.held_bytes, "what is kept is counted");
        for (txn, branch) in &self.branches {
            let is_over = matches!(&branch.stage, Stage::Finished(finished) if finished.completion.is_applied);
            assert_eq!(is_over, !self.timers.is_armed(*txn), "what is not over has a timer: {txn:?}");
            if let Stage::Finished(finished) = &branch.stage {
                assert!(finished.after <= self.journal.last(), "an end waits for a write that was asked for");
            }
            if let Some(completion) = branch.stage.completion() {
                assert!(
                    completion.is_applied || completion.redo.is_some(),
                    "what is to be carried out can be: {txn:?}"
                );
            }
            let is_by_hand = branch.stage.heuristic().is_some();
            assert_eq!(is_by_hand, self.by_hand.contains_key(txn), "a manual decision needs an audit note: {txn:?}");
        }
    }

    /// Logs the end of a branch, and passes the outcome to the resource if `notify_resource`.
    fn settle<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        force: bool,
        notify_resource: bool,
        out: &mut Effects<M>,
    ) -> IoSeq {
        let mut by_hand = None;
        let redo = match self.branches.get(&txn).map(|branch| &branch.stage) {
            None => None,
            Some(Stage::Working(_)) => notify_resource.then(Bytes::new),
            Some(Stage::Prepared { redo, holds, by_hand: completion, .. }) => {
                by_hand.clone_from(completion);
                holds.then(|| redo.clone())
            }
            Some(Stage::Finished(finished)) => return finished.after,
        };
        self.live -= usize::from(self.branches.contains_key(&txn));
        let record = Record::<S>::Finished { txn, outcome }.to_bytes();
        let after = if force { self.journal.force(record, out) } else { self.journal.lazy(record, out) };
        let is_by_hand = by_hand.is_some();
        let completion = by_hand.unwrap_or_else(|| Completion::new(outcome, redo));
        if completion.outcome != outcome {
            out.event(Event::Damage { txn, node: self.config.node, taken: completion.outcome, decided: outcome });
        }
        let (is_applied, tell) = (completion.is_applied, completion.outcome);
        let finished = Finished { outcome, after, completion, is_by_hand };
        self.branches.insert(txn, Branch { stage: Stage::Finished(finished), since: now });
        self.timers.disarm(txn);
        if !is_applied {
            out.resource(ResourceOp::Finish { txn, outcome: tell }, if force { after } else { IoSeq::NONE });
            self.timers.arm(txn, now.after(self.config.resource_timeout));
        }
        after
    }

    /// Applies an operator's decision to the resource. The branch stays prepared, so that a conflicting outcome is
    /// detected.
    pub(crate) fn on_settle<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        mut by: Bytes,
        out: &mut Effects<M>,
    ) {
        by.truncate(AUDIT_BYTES_MAX);
        let result = match self.branches.get(&txn).map(|branch| &branch.stage) {
            Some(Stage::Prepared { by_hand: None, .. }) => {
                self.become_settled(now, txn, outcome, by, out);
                Ok(())
            }
            Some(Stage::Prepared { by_hand: Some(completion), .. }) => {
                Err(SettleError::Decided { outcome: completion.outcome })
            }
            Some(Stage::Working(_)) => Err(SettleError::NotInDoubt),
            Some(Stage::Finished(finished)) => Err(SettleError::Decided { outcome: finished.outcome }),
            None => Err(SettleError::Unknown),
        };
        out.push(Effect::Settled { txn, result, after: self.journal.last() });
    }

    fn become_settled<M>(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, by: Bytes, out: &mut Effects<M>) {
        let Some(branch) = self.branches.get_mut(&txn) else { return };
        let Stage::Prepared { redo, holds, by_hand, .. } = &mut branch.stage else { return };
        let completion = Completion::new(outcome, holds.then(|| redo.clone()));
        let is_applied = completion.is_applied;
        *by_hand = Some(completion);
        branch.since = now;
        let record = Record::<S>::Settled { txn, outcome, by: by.clone(), is_flushed: false };
        let after = self.journal.force(record.to_bytes(), out);
        self.by_hand.insert(txn, by.clone());
        out.event(Event::Heuristic { txn, outcome, by });
        if !is_applied {
            out.resource(ResourceOp::Finish { txn, outcome }, after);
        }
    }

    /// The operator has cleared the heuristic outcome.
    pub(crate) fn on_forget<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        let (result, after) = match self.branches.get_mut(&txn).map(|branch| &mut branch.stage) {
            Some(Stage::Finished(finished)) if finished.is_by_hand => {
                finished.is_by_hand = false;
                self.by_hand.remove(&txn);
                let after = self.journal.force(Record::<S>::Forgotten { txn }.to_bytes(), out);
                if self.marks.covers(txn) {
                    self.sweep(txn.coordinator);
                }
                (Ok(()), after)
            }
            Some(Stage::Working(_) | Stage::Prepared { .. }) => (Err(SettleError::NotInDoubt), IoSeq::NONE),
            Some(Stage::Finished(_)) | None => (Err(SettleError::Unknown), IoSeq::NONE),
        };
        out.push(Effect::Settled { txn, result, after });
    }

    fn on_applied<M>(&mut self, txn: TxnId, is_done: bool, out: &mut Effects<M>) {
        let Some(branch) = self.branches.get_mut(&txn) else { return }; // one it held by itself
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
        if completion.number == 0 {
            self.completion_count += 1;
            completion.number = self.completion_count;
        }
        if is_finished {
            self.timers.disarm(txn);
            if self.marks.covers(txn) {
                self.sweep(txn.coordinator);
            }
        }
    }

    /// Handles the resource's list of prepared branches. One without a durable *prepared* record never voted yes. It is
    /// refused and aborted, so that a late `Prepare` cannot revive it.
    fn on_holds<M>(&mut self, now: Nanos, txns: &[TxnId], out: &mut Effects<M>) {
        for txn in txns.iter().copied() {
            match self.branch_status(txn) {
                BranchStatus::Working | BranchStatus::Prepared(_) => continue,
                BranchStatus::Unheard | BranchStatus::Forgotten => {
                    self.settle(now, txn, Outcome::Abort, true, false, out);
                }
                BranchStatus::Finished(..) => {}
            }
            let completion = self.branches.get_mut(&txn).and_then(|branch| branch.stage.completion_mut());
            let Some(Completion { outcome, redo, is_applied, is_covered, .. }) = completion else { continue };
            let outcome = *outcome;
            redo.get_or_insert_default();
            // A flush in progress does not cover an outcome that must be applied again.
            (*is_applied, *is_covered) = (false, false);
            out.resource(ResourceOp::Finish { txn, outcome }, IoSeq::NONE);
            self.timers.arm(txn, now.after(self.config.resource_timeout));
        }
    }

    fn on_flushed<M>(&mut self, is_done: bool, out: &mut Effects<M>) {
        if !std::mem::take(&mut self.is_flushing) {
            return;
        }
        for completion in self.branches.values_mut().filter_map(|branch| branch.stage.completion_mut()) {
            if std::mem::take(&mut completion.is_covered) && is_done {
                completion.redo = None;
            }
        }
        self.unflushed.retain(|_, completion| !(std::mem::take(&mut completion.is_covered) && is_done));
        self.held_bytes = self.count_held();
        let shrinks = std::mem::take(&mut self.is_short) && is_done;
        // Write a checkpoint even if the flush failed. Otherwise every step would request another flush.
        if shrinks || self.is_checkpoint_due() {
            let records = self.records();
            self.journal.checkpoint(records, out);
        }
    }

    /// Forgets finished branches below the mark.
    fn sweep(&mut self, coordinator: NodeId) {
        let Mark { incarnation, seq } = self.marks.of(coordinator);
        let (first, end) = (TxnId::new(coordinator, 0, 0), TxnId::new(coordinator, incarnation, seq));
        let is_over = |branch: &Branch<S>| matches!(&branch.stage, Stage::Finished(f) if f.completion.is_applied && !f.is_by_hand);
        let over = self.branches.range(first..end).filter(|(_, branch)| is_over(branch)).map(|(txn, _)| *txn);
        for txn in over.collect::<Vec<_>>() {
            let Some(Branch { stage: Stage::Finished(finished), .. }) = self.branches.remove(&txn) else { continue };
            if finished.completion.redo.is_some() {
                self.unflushed.insert(txn, finished.completion);
            }
        }
    }

    /// Builds a checkpoint. Applied outcomes come first, in the order in which they must be replayed.
    fn records(&self) -> Vec<Bytes> {
        let mut records: Vec<Bytes> = Vec::with_capacity(self.branches.len() * 2);
        records.extend(self.marks.iter().map(|(node, mark)| Record::<S>::Mark { node, mark }.to_bytes()));
        let number = |completion: Option<&Completion>| {
            completion.map(|completion| completion.number).filter(|number| *number > 0).unwrap_or(u64::MAX)
        };
        let branches = self.branches.iter().map(|(txn, branch)| (number(branch.stage.completion()), *txn));
        let unflushed = self.unflushed.iter().map(|(txn, completion)| (number(Some(completion)), *txn));
        let mut order: Vec<(u64, TxnId)> = branches.chain(unflushed).collect();
        order.sort_unstable();
        for (_, txn) in order {
            if let Some(completion) = self.unflushed.get(&txn) {
                records.extend(completion.redo.clone().map(|redo| Record::<S>::Held { txn, redo }.to_bytes()));
                records.push(Record::<S>::Finished { txn, outcome: completion.outcome }.to_bytes());
            }
            let Some(branch) = self.branches.get(&txn) else { continue };
            match &branch.stage {
                Stage::Working(_) => {}
                Stage::Prepared { branch_state, redo, holds, .. } => {
                    let (branch_state, redo) = (branch_state.clone(), redo.clone());
                    records.push(Record::Prepared { txn, redo, holds: *holds, branch_state }.to_bytes());
                }
                Stage::Finished(Finished { outcome, completion, is_by_hand, .. }) => {
                    records.extend(completion.redo.clone().map(|redo| Record::<S>::Held { txn, redo }.to_bytes()));
                    records.push(Record::<S>::Finished { txn, outcome: *outcome }.to_bytes());
                    if !is_by_hand && completion.outcome != *outcome && completion.redo.is_some() {
                        // The operator has cleared this manual decision, but recovery must still replay it at the
                        // resource.
                        let settled = Record::<S>::Settled {
                            txn,
                            outcome: completion.outcome,
                            by: Bytes::new(),
                            is_flushed: false,
                        };
                        records.extend([settled.to_bytes(), Record::<S>::Forgotten { txn }.to_bytes()]);
                    }
                }
            }
            if let (Some(outcome), Some(completion)) = (branch.stage.heuristic(), branch.stage.completion()) {
                let (by, is_flushed) = (self.by_hand.get(&txn).cloned().unwrap_or_default(), completion.redo.is_none());
                records.push(Record::<S>::Settled { txn, outcome, by, is_flushed }.to_bytes());
            }
        }
        records
    }

    /// Replays one record. Returns `None` if it contradicts earlier records.
    fn replay(&mut self, now: Nanos, record: Record<S>) -> Option<()> {
        match record {
            Record::Prepared { txn, redo, holds, branch_state } => {
                if self.branches.contains_key(&txn) {
                    return None;
                }
                let stage = Stage::Prepared { branch_state, redo, holds, by_hand: None };
                self.branches.insert(txn, Branch { stage, since: now });
                self.live += 1;
            }
            Record::Moved { txn, branch_state } => match &mut self.branches.get_mut(&txn)?.stage {
                Stage::Prepared { branch_state: before, .. } => *before = branch_state,
                _ => return None,
            },
            Record::Held { txn, redo } => {
                let (outcome, completion) = (Outcome::Abort, Completion::new(Outcome::Abort, Some(redo)));
                let finished = Finished { outcome, after: IoSeq::NONE, completion, is_by_hand: false };
                self.branches.insert(txn, Branch { stage: Stage::Finished(finished), since: now });
            }
            Record::Finished { txn, outcome } => {
                let mut by_hand = None;
                let redo = match self.branches.remove(&txn).map(|branch| branch.stage) {
                    None => None,
                    Some(Stage::Prepared { redo, holds, by_hand: completion, .. }) => {
                        self.live -= 1;
                        by_hand = completion;
                        holds.then_some(redo)
                    }
                    Some(Stage::Finished(finished)) => finished.completion.redo,
                    Some(Stage::Working(_)) => return None,
                };
                let is_by_hand = by_hand.is_some();
                let completion = by_hand.unwrap_or_else(|| Completion::new(outcome, redo));
                let finished = Finished { outcome, after: IoSeq::NONE, completion, is_by_hand };
                self.branches.insert(txn, Branch { stage: Stage::Finished(finished), since: now });
                self.number(txn);
            }
            Record::Settled { txn, outcome, by, is_flushed } => {
                match &mut self.branches.get_mut(&txn)?.stage {
                    Stage::Working(_) => return None,
                    Stage::Prepared { redo, holds, by_hand, .. } => {
                        *by_hand = Some(Completion::new(outcome, (*holds && !is_flushed).then(|| redo.clone())));
                    }
                    Stage::Finished(finished) => {
                        finished.is_by_hand = true;
                        finished.completion.outcome = outcome;
                    }
                }
                self.by_hand.insert(txn, by);
                self.number(txn);
            }
            Record::Forgotten { txn } => {
                self.by_hand.remove(&txn)?;
                if let Some(Branch { stage: Stage::Finished(finished), .. }) = self.branches.get_mut(&txn) {
                    finished.is_by_hand = false;
                }
            }
            Record::Mark { node, mark } => {
                self.marks.raise(node, mark);
            }
        }
        Some(())
    }

    /// Assigns an outcome its position in the replay order.
    fn number(&mut self, txn: TxnId) {
        let Some(completion) = self.branches.get_mut(&txn).and_then(|branch| branch.stage.completion_mut()) else {
            return;
        };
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
        let mut again: Vec<_> = self.branches.iter().filter_map(to_redo).collect();
        again.sort_unstable_by_key(|(number, ..)| *number);
        #[cfg(feature = "mutants")]
        if self.config.has(super::Mutant::RedoOutOfOrder) {
            again.sort_unstable_by_key(|(_, txn, ..)| *txn);
        }
        for (_, txn, redo, outcome) in again {
            out.resource(ResourceOp::Recover { txn, redo }, IoSeq::NONE);
            out.resource(ResourceOp::Finish { txn, outcome }, IoSeq::NONE);
            self.timers.arm(txn, now.after(self.config.resource_timeout));
        }
        let mut prepared = Vec::new();
        for (txn, branch) in &self.branches {
            let Stage::Prepared { redo, holds, by_hand, .. } = &branch.stage else { continue };
            prepared.push(*txn);
            if *holds && by_hand.is_none() {
                out.resource(ResourceOp::Recover { txn: *txn, redo: redo.clone() }, IoSeq::NONE);
            }
        }
        prepared
    }
}

/// A record of a participant's log.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Record<S> {
    /// Voted yes.
    Prepared { txn: TxnId, redo: Redo, holds: bool, branch_state: S },
    /// The protocol state of a prepared branch changed.
    Moved { txn: TxnId, branch_state: S },
    /// Redo data of an unflushed outcome. In checkpoints only, before `Finished`.
    Held { txn: TxnId, redo: Redo },
    /// The branch has an outcome.
    Finished { txn: TxnId, outcome: Outcome },
    /// An operator's decision. `is_flushed`: the resource has made that durable (checkpoints only).
    Settled { txn: TxnId, outcome: Outcome, by: Bytes, is_flushed: bool },
    /// The operator has cleared the heuristic outcome.
    Forgotten { txn: TxnId },
    /// A coordinator's low-water mark. In checkpoints only.
    Mark { node: NodeId, mark: Mark },
}

impl<S: BranchState> Record<S> {
    fn to_bytes(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(64);
        match self {
            Self::Prepared { txn, redo, holds, branch_state } => {
                buf.put_u8(0);
                put_txn(&mut buf, *txn);
                put_bytes(&mut buf, redo);
                buf.put_u8(u8::from(*holds));
                branch_state.encode(&mut buf);
            }
            Self::Moved { txn, branch_state } => {
                buf.put_u8(1);
                put_txn(&mut buf, *txn);
                branch_state.encode(&mut buf);
            }
            Self::Held { txn, redo } => {
                buf.put_u8(2);
                put_txn(&mut buf, *txn);
                put_bytes(&mut buf, redo);
            }
            Self::Finished { txn, outcome } => {
                buf.put_u8(3);
                put_txn(&mut buf, *txn);
                put_outcome(&mut buf, *outcome);
            }
            Self::Mark { node, mark } => {
                buf.put_u8(4);
                buf.put_u64_le(node.0);
                put_mark(&mut buf, *mark);
            }
            Self::Settled { txn, outcome, by, is_flushed } => {
                buf.put_u8(5);
                put_txn(&mut buf, *txn);
                put_outcome(&mut buf, *outcome);
                put_bytes(&mut buf, by);
                buf.put_u8(u8::from(*is_flushed));
            }
            Self::Forgotten { txn } => {
                buf.put_u8(6);
                put_txn(&mut buf, *txn);
            }
        }
        buf.freeze()
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(bytes);
        let record = match cursor.u8()? {
            0 => {
                let (txn, redo, holds) = (cursor.txn()?, cursor.bytes()?, cursor.bool("holds")?);
                Self::Prepared { txn, redo, holds, branch_state: S::decode(&mut cursor)? }
            }
            1 => Self::Moved { txn: cursor.txn()?, branch_state: S::decode(&mut cursor)? },
            2 => Self::Held { txn: cursor.txn()?, redo: cursor.bytes()? },
            3 => Self::Finished { txn: cursor.txn()?, outcome: cursor.outcome()? },
            4 => Self::Mark { node: cursor.node()?, mark: cursor.mark()? },
            5 => {
                let (txn, outcome, by) = (cursor.txn()?, cursor.outcome()?, cursor.bytes()?);
                Self::Settled { txn, outcome, by, is_flushed: cursor.bool("is_flushed")? }
            }
            6 => Self::Forgotten { txn: cursor.txn()? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(record)
    }
}

/// The length at which an operator's audit note is truncated.
const AUDIT_BYTES_MAX: usize = 1_024;
/// The audit note for a branch that its resource has lost.
const LOST: &[u8] = b"the resource has lost the branch";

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
