//! The coordinator of three-phase commit (Skeen 1981, 5, figure 3; Bernstein, Hadzilacos, Goodman 1987, 7.5).
//!
//! The states are Skeen's: w (wait), p (pre-commit), a (aborted) and c (committed).
//!
//! `Ledger` keeps the transactions, the log and the timers.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | request | force *begun*, then `Prepare` to the participants | w |
//! | w | `Voted` of all | `PreCommit` to the participants | p |
//! | w | `Rejected` | write *abort*, respond to the client, `Decide` | a |
//! | w | `resend` passed | `Prepare` again; after `vote_attempts` silent sites count as dead: as on `Rejected` | w, a |
//! | p | `PreCommitted` of all | write *commit*, respond to the client, `Decide` | c |
//! | p | `resend` passed | `PreCommit` again; after `vote_attempts` silent sites count as dead: commit (invariant 3) | p, c |
//! | w, p | `Decide` of a backup coordinator | adopt the outcome | a, c |
//! | recovered | – | `Recovered` to every participant; no longer leads | – |
//! | recovered | `Decide` | adopt the outcome | a, c |
//! | a, c | `Collect` is due | requests acknowledgements | a, c |
//!
//! 1. Nothing is sent before *begun* is durable, so a crash loses no transaction.
//! 2. It aborts only before any pre-commit, and commits only when no operational participant is in state w.
//! 3. A commit is forced only if no participant has durably pre-committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::{Msg, Rank, State};
use crate::commit::codec::Fields;
use crate::commit::cohort::digest_write;
use crate::commit::ledger::{Admission, CoordinatorState, Ledger, Notify};
use crate::commit::{
    Address, Base, Branch, Config, Digest, Effects, Input, IoSeq, Journal, Outcome, Phase, RecoverError, Recovered,
    Request, Role, TxnId, Urgency, View, WireError,
};

/// The coordinator's machine.
#[derive(Clone, Debug)]
pub struct Coordinator {
    ledger: Ledger<Undecided>,
}

/// A transaction without a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Undecided {
    stage: Stage,
    /// How often this stage's message was sent.
    attempts: u32,
    /// The write of the *begun* record.
    after: IoSeq,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// State w: the coordinator waits for the votes.
    Voting { branches: Vec<Branch>, voted: BTreeSet<NodeId> },
    /// State p: the coordinator waits for the acknowledgements of the pre-commit.
    PreCommitting { done: BTreeSet<NodeId> },
    /// The coordinator has crashed since it began, so it only waits for the participants to decide.
    Recovered { recovered_states: BTreeMap<Address, State> },
}

impl Coordinator {
    /// Rebuilds the machine from its log.
    ///
    /// # Errors
    /// If the log does not contain valid records of this role.
    pub(super) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        let (ledger, open) = Ledger::recover(config, now, from)?;
        let mut coordinator = Self { ledger };
        for txn in open {
            coordinator.send_stage(now, txn, None, out);
        }
        Ok(coordinator)
    }

    /// Processes one input.
    pub(super) fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.ledger.is_stopped {
            // After a failed write, `admit` only responds to the client with `CommitError::Stopped`.
            if let Input::Commit(request) = input {
                self.ledger.admit(&request, out);
            }
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Timeout => self.on_timeout(now, out),
            Input::Persisted(seq) => self.ledger.on_persisted(seq),
            Input::Commit(request) => self.on_commit(now, request, out),
            Input::NoSpace => self.ledger.journal.no_space(),
            Input::IoFailed => self.ledger.stop(out),
            Input::Resolve { txn, .. } | Input::Forget { txn } => super::nothing_to_resolve(txn, out),
            Input::Resource(_) => {}
        }
        self.ledger.checkpoint_if_due(out);
    }

    /// When to call `step(Timeout)` next.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.ledger.timers.next_deadline()
    }

    /// Returns the status of each transaction.
    pub(super) fn view(&self) -> View {
        let txns = self.ledger.views();
        let mark = Some(self.ledger.mark());
        View { role: Role::Coordinator, txns, mark, is_stopped: self.ledger.is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        self.ledger.digest(to);
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        self.ledger.check_invariants();
        for undecided in self.ledger.txn_states() {
            if let Stage::Voting { branches, voted } = &undecided.stage {
                assert!(voted.len() < branches.len(), "all have voted, and it still waits");
            }
        }
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Base(Base::Done { txns }) if from.role == Role::Participant => {
                self.ledger.on_done(from.node, &txns, out);
                return;
            }
            // No site's low-water mark is above the coordinator's own, so this message is late.
            Msg::Base(Base::Forgotten { .. }) => return,
            _ => {}
        }

        let Some(txn) = msg.txn() else { return };
        if self.ledger.is_unknown(txn) {
            if txn.coordinator == self.ledger.config.node && self.ledger.is_forgotten(txn) {
                out.send(txn, from, Base::Forgotten { txn }.into(), IoSeq::NONE);
            }
            return;
        }
        if !self.ledger.is_participant(txn, from) {
            super::misbehaved(from, &msg, out);
            return;
        }

        match msg {
            Msg::Voted { .. } => self.on_voted(now, from, txn, out),
            Msg::Base(Base::Rejected { .. }) => self.on_rejected(now, from, txn, out),
            Msg::Base(Base::Decide { outcome, .. }) => {
                self.ledger.learn(now, from, txn, outcome, Notify::ClientOnly, out)
            }
            Msg::PreCommitted { rank: Rank(0), .. } => self.on_pre_committed(now, from, txn, out),
            Msg::Recovered { state, wants_reply, .. } => self.on_recovered(now, from, txn, state, wants_reply, out),
            Msg::Base(Base::Inquire { .. }) => self.on_inquire(now, from, txn, out),
            msg => super::misbehaved(from, &msg, out),
        }
    }

    fn on_commit(&mut self, now: Nanos, request: Request, out: &mut Effects<Msg>) {
        let txn = request.txn;
        match self.ledger.admit(&request, out) {
            Admission::Handled => {}
            // The id is of an earlier boot and has no record. *Begun* is forced, so that boot sent no `Prepare` for it.
            // This boot cannot begin it, because the low-water mark may have passed it.
            Admission::EarlierBoot => out.reply(txn, Ok(Outcome::Abort), IoSeq::NONE),
            Admission::New => {
                let stage = Stage::Voting { branches: request.branches.clone(), voted: BTreeSet::new() };
                let undecided = Undecided { stage, attempts: 0, after: IoSeq::NONE };
                let after = self.ledger.begin_logged(now, &request, undecided, Urgency::Forced, out);
                if let Some(undecided) = self.ledger.txn_state(txn) {
                    undecided.after = after;
                }
                self.send_stage(now, txn, None, out);
            }
        }
    }

    fn on_voted(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        let count = self.ledger.participants(txn).len();
        #[cfg(feature = "mutants")]
        let is_twice_mutant = self.ledger.config.has(crate::commit::Mutant::VoteCountedTwice);
        #[cfg(feature = "mutants")]
        let participants = self.ledger.participants(txn).to_vec();
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        let Stage::Voting { voted, .. } = &mut undecided.stage else { return };
        #[cfg(feature = "mutants")]
        if is_twice_mutant && voted.contains(&from.node) {
            voted.extend(participants.iter().find(|node| !voted.contains(node)).copied());
        }
        voted.insert(from.node);
        if voted.len() == count {
            undecided.stage = Stage::PreCommitting { done: BTreeSet::new() };
            undecided.attempts = 0;
            self.send_stage(now, txn, None, out);
        }
    }

    fn on_rejected(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        if self.ledger.txn_state(txn).is_some() {
            // This participant never voted yes, so no site can pre-commit.
            self.ledger.decide(now, txn, Outcome::Abort, Urgency::Lazy, Notify::Participants, out);
        }
        match self.ledger.outcome(txn) {
            // A rejection is durable at its sender, so it also acknowledges the abort.
            Some((Outcome::Abort, _)) => self.ledger.on_done(from.node, &[txn], out),
            _ => super::misbehaved(from, &Base::Rejected { txn }.into(), out),
        }
    }

    fn on_pre_committed(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        let count = self.ledger.participants(txn).len();
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        let Stage::PreCommitting { done } = &mut undecided.stage else { return };
        done.insert(from.node);
        if done.len() == count {
            self.ledger.decide(now, txn, Outcome::Commit, Urgency::Lazy, Notify::Participants, out);
        }
    }

    /// Handles the report of a participant that has restarted.
    fn on_recovered(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        state: State,
        wants_reply: bool,
        out: &mut Effects<Msg>,
    ) {
        match self.ledger.txn_state(txn) {
            Some(Undecided { stage: Stage::Recovered { recovered_states }, after, .. }) => {
                recovered_states.insert(from, state);
                // The coordinator does not log its pre-commit, so after a crash it always reports state w.
                if wants_reply {
                    out.send(txn, from, Msg::Recovered { txn, state: State::Wait, wants_reply: false }, *after);
                }
            }
            _ => self.on_inquire(now, from, txn, out),
        }
    }

    /// Responds to a participant in doubt with the outcome or the current stage's message.
    fn on_inquire(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        match self.ledger.outcome(txn) {
            Some((outcome, after)) => {
                let mark = self.ledger.mark();
                out.send(txn, from, Base::Decide { txn, mark, outcome }.into(), after);
            }
            None => self.send_stage(now, txn, Some(from.node), out),
        }
    }

    fn on_timeout(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        // Timers are keyed by transaction id. This unused id keys the timer for outstanding acknowledgements.
        let ack_timer = self.ledger.ack_timer();
        let attempts_max = self.ledger.config.vote_attempts;
        while let Some(txn) = self.ledger.timers.pop_due(now) {
            if txn == ack_timer {
                self.ledger.on_ack_timeout(now, out);
                continue;
            }
            match self.ledger.txn_state(txn) {
                None => {}
                Some(Undecided { stage: Stage::Voting { .. }, attempts, .. }) if *attempts >= attempts_max => {
                    self.ledger.decide(now, txn, Outcome::Abort, Urgency::Lazy, Notify::Participants, out);
                }
                Some(Undecided { stage: Stage::PreCommitting { done }, attempts, .. }) if *attempts >= attempts_max => {
                    // Invariant 3: if no participant has pre-committed, only this record proves the commit.
                    let urgency = if done.is_empty() { Urgency::Forced } else { Urgency::Lazy };
                    self.ledger.decide(now, txn, Outcome::Commit, urgency, Notify::Participants, out);
                }
                Some(_) => self.send_stage(now, txn, None, out),
            }
        }
    }

    /// Sends the current stage's message to the participants that have not responded: to `only`, or with `None` to all.
    /// Only a message to all counts as an attempt and restarts the timer.
    fn send_stage(&mut self, now: Nanos, txn: TxnId, only: Option<NodeId>, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        let config = Arc::clone(&self.ledger.config);
        let participants = self.ledger.participants(txn).to_vec();
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        let after = undecided.after;
        let mut silent = undecided.silent(&participants);
        if only.is_none() && silent.is_empty() && matches!(undecided.stage, Stage::Recovered { .. }) {
            // All were undecided when they responded. One may have decided since, and its message may be lost.
            silent.clone_from(&participants);
        }

        for node in silent.into_iter().filter(|node| only.is_none_or(|only| only == *node)) {
            let msg = match &undecided.stage {
                Stage::Voting { branches, .. } => {
                    let body = branches.iter().find(|branch| branch.node == node).map(|branch| branch.body.clone());
                    let participants = participants.clone();
                    Base::Prepare { txn, mark, participants, body: body.unwrap_or_default() }.into()
                }
                Stage::PreCommitting { .. } => Msg::PreCommit { txn, rank: Rank(0) },
                Stage::Recovered { .. } => Msg::Recovered { txn, state: State::Wait, wants_reply: true },
            };
            out.send(txn, Address::participant(node), msg, after);
        }

        if only.is_none() {
            let is_recovered = matches!(undecided.stage, Stage::Recovered { .. });
            // A restarted coordinator never declares a participant dead, so it counts no attempts.
            undecided.attempts = if is_recovered { 0 } else { undecided.attempts + 1 };
            let wait = if is_recovered { config.inquire } else { config.resend };
            self.ledger.timers.arm(txn, now.after(wait));
        }
    }
}

impl Undecided {
    /// The participants that have not responded.
    fn silent(&self, participants: &[NodeId]) -> Vec<NodeId> {
        let has_answered = |node: &NodeId| match &self.stage {
            Stage::Voting { voted, .. } => voted.contains(node),
            Stage::PreCommitting { done } => done.contains(node),
            Stage::Recovered { recovered_states } => recovered_states.contains_key(&Address::participant(*node)),
        };
        participants.iter().filter(|node| !has_answered(node)).copied().collect()
    }
}

impl CoordinatorState for Undecided {
    fn encode(&self, record: Fields) -> Fields {
        record
    }

    /// Only recovery decodes a record, so the result is in the stage after a crash.
    fn decode(_: &Fields) -> Result<Self, WireError> {
        Ok(Self { stage: Stage::Recovered { recovered_states: BTreeMap::new() }, attempts: 0, after: IoSeq::NONE })
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.u64(u64::from(self.attempts));
        digest_write(journal, self.after, to);
        match &self.stage {
            Stage::Voting { voted, .. } => {
                to.u64(0);
                to.unordered(voted, |to, node| to.node(*node));
            }
            Stage::PreCommitting { done } => {
                to.u64(1);
                to.unordered(done, |to, node| to.node(*node));
            }
            Stage::Recovered { recovered_states } => {
                to.u64(2);
                to.unordered(recovered_states, |to, (site, state)| {
                    to.address(*site);
                    to.u64(*state as u64);
                });
            }
        }
    }

    fn show(&self, participants: &[NodeId]) -> (Phase, Vec<Address>) {
        let waits_for = self.silent(participants).into_iter().map(Address::participant).collect();
        let phase = match &self.stage {
            Stage::Voting { .. } => Phase::Voting,
            Stage::PreCommitting { .. } => Phase::PreCommitted,
            Stage::Recovered { .. } => Phase::Terminating,
        };
        (phase, waits_for)
    }
}
