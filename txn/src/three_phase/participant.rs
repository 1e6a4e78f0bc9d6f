//! A participant of three-phase commit (Skeen 1981, 5; Bernstein, Hadzilacos, Goodman 1987, 7.5).
//!
//! The states are Skeen's: q (not voted), w (voted yes, waiting), p (pre-committed), a (aborted) and c (committed). If
//! the coordinator fails, the participants take over as backup coordinator in the order of their `Rank`. A backup
//! requests all states. It aborts if no running participant has pre-committed, and otherwise pre-commits the others and
//! commits (`termination.rs`).
//!
//! `Cohort` calls the resource, writes the log and keeps the branches.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Prepare` | resource works | q |
//! | q | resource: yes | force *prepared*, then `Voted` | w |
//! | q | resource: no, or a timeout | force *rejected*, then `Rejected` to the coordinator | a |
//! | –, q | a backup coordinator or a recovered site asks | force *rejected*, then `Decide` abort | a |
//! | w, p | `PreCommit`, from its leader or a higher rank | force *pre-committed*, then `PreCommitted` | p |
//! | w, p | `Decide` | write the outcome, resource applies it | a, c |
//! | w, p | timeout | `Inquire` to the leader, then the next is elected: see `termination` | w, p |
//! | w, p | `Elected` | leads: see `termination` | w, p |
//! | w, p | `StateReq`, from its leader or a higher rank | `Report` | w, p |
//! | w, p, recovered | – | `Recovered` to every site; no longer leads | w, p |
//! | a, c | any request | `Decide` | a, c |
//! | a, c | `Collect` | `Done`, when the outcome is durable | a, c |
//!
//! 1. *Prepared*, *rejected* and *pre-committed* are durable before they are sent.
//! 2. A received outcome is not forced. One decided by the termination protocol is.
//! 3. A late `Prepare` never restarts a finished transaction: its id is kept until the low-water mark passes it, and
//!    nothing below the mark is prepared.

use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::{Msg, Rank, State};
use super::termination::{Lead, Rule, Silent, Stage, Termination, leader_of};
use crate::commit::codec::Fields;
use crate::commit::cohort::{BranchState, BranchStatus, Cohort, NoVote, Prepare, PrepareResult};
use crate::commit::{
    Address, Base, Config, Digest, Effects, Event, Input, IoSeq, Journal, Outcome, Phase, RecoverError, Recovered,
    Role, TxnId, Urgency, View, WireError,
};

/// The participant's machine.
#[derive(Clone, Debug)]
pub struct Participant {
    cohort: Cohort<ThreePhaseBranch>,
}

/// The protocol state of one branch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ThreePhaseBranch {
    coordinator: NodeId,
    me: NodeId,
    participants: Vec<NodeId>,
    /// The state (w or p) and the leader that this site follows. `follow` switches to a rank, and returns false for
    /// one that is lower than the current one.
    termination: Termination,
}

impl Participant {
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
        let (cohort, prepared) = Cohort::recover(config, now, from, out)?;
        let mut participant = Self { cohort };
        for txn in prepared {
            participant.announce_recovery(now, txn, out);
        }
        Ok(participant)
    }

    /// Processes one input.
    pub(super) fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.cohort.is_stopped {
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Timeout => {
                while let Some(txn) = self.cohort.pop_due(now, out) {
                    self.on_doubt(now, txn, out);
                }
            }
            Input::Persisted(seq) => self.cohort.on_persisted(seq),
            Input::Resource(answer) => {
                if let Some((txn, after)) = self.cohort.on_resource(now, answer, out) {
                    if let Some(branch) = self.cohort.prepared_state(txn) {
                        branch.termination.after = after;
                    }
                    self.vote(txn, out);
                }
            }
            Input::NoSpace => self.cohort.journal.no_space(),
            Input::IoFailed => self.cohort.is_stopped = true,
            Input::Resolve { txn, outcome, by } => self.cohort.on_resolve(now, txn, outcome, by, out),
            Input::Forget { txn } => self.cohort.on_forget(txn, out),
            // Clients' requests go to coordinators only.
            Input::Commit(_) => {}
        }
        self.cohort.flush_if_due(out);
    }

    /// When to call `step(Timeout)` next.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.cohort.timers.next_deadline()
    }

    /// Returns the status of each transaction.
    pub(super) fn view(&self) -> View {
        let is_stopped = self.cohort.is_stopped;
        View { role: Role::Participant, txns: self.cohort.views(), mark: None, is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        self.cohort.digest(to);
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        self.cohort.check_invariants();
        for branch in self.cohort.prepared_states() {
            let Termination { has_crashed, lead, .. } = &branch.termination;
            assert!(!has_crashed || lead.is_none(), "a restarted participant must not lead");
            assert!(branch.participants.contains(&branch.me), "it takes part");
        }
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Base(Base::Prepare { txn, mark, participants, body }) => {
                let branch = ThreePhaseBranch::new(txn.coordinator, self.cohort.config.node, participants.clone());
                let prepare = Prepare { txn, mark, participants: &participants, body };
                if self.cohort.on_prepare(now, from, prepare, branch, out) == PrepareResult::Again {
                    self.vote(txn, out);
                }
            }
            Msg::Base(Base::Decide { txn, mark, outcome }) if self.may_decide(from, txn) => {
                self.cohort.raise_mark(txn.coordinator, mark);
                self.on_decide(now, from, txn, outcome, out);
            }
            Msg::Base(Base::Collect { mark, outcomes }) if from.role == Role::Coordinator => {
                self.cohort.on_collect(now, from, mark, &outcomes, out);
            }
            // `Forgotten` says that the transaction is below the low-water mark. The mark passes it only after this
            // participant has acknowledged the outcome, so the message is of no use to a branch in doubt.
            Msg::Base(Base::Forgotten { .. }) => {}
            Msg::PreCommitted { txn, rank } if from.role == Role::Participant => {
                self.on_pre_committed(now, from, txn, rank, out);
            }
            Msg::Report { txn, rank, state, has_crashed } if from.role == Role::Participant => {
                let reported = (!has_crashed).then_some(state);
                self.on_report(now, from, txn, rank, reported, out);
            }
            Msg::PreCommit { txn, .. }
            | Msg::Elected { txn, .. }
            | Msg::StateReq { txn, .. }
            | Msg::Recovered { txn, .. }
            | Msg::Base(Base::Inquire { txn })
                if has_site_role(from, txn) =>
            {
                if self.check_in_doubt(now, from, txn, out) {
                    self.on_request(now, from, txn, msg, out);
                }
            }
            msg => super::misbehaved(from, &msg, out),
        }
    }

    /// Whether `from` can know the outcome of `txn`. A branch in doubt accepts it only from a site of the transaction.
    fn may_decide(&mut self, from: Address, txn: TxnId) -> bool {
        has_site_role(from, txn) && self.cohort.prepared_state(txn).is_none_or(|branch| branch.includes(from))
    }

    /// Returns true if the branch is in doubt, so that the caller must handle the request of `from`. Otherwise this
    /// responds to it, normally with the outcome. A branch that has not voted is first rejected permanently: the
    /// transaction cannot commit without its vote, so the sender may abort.
    fn check_in_doubt(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) -> bool {
        let mark = self.cohort.marks.of(txn.coordinator);
        if matches!(self.cohort.branch_status(txn), BranchStatus::Unknown | BranchStatus::Working(_)) {
            self.cohort.reject(now, txn, out);
        }
        match self.cohort.branch_status(txn) {
            BranchStatus::Prepared(branch) if !branch.includes(from) => {
                out.event(Event::Misbehaved { from, txn, what: "is not a participant in the transaction" });
                false
            }
            BranchStatus::Prepared(_) => true,
            BranchStatus::Finished(outcome, after) => {
                out.send(txn, from, Base::Decide { txn, mark, outcome }.into(), after);
                false
            }
            BranchStatus::Forgotten => {
                out.send(txn, from, Base::Forgotten { txn }.into(), IoSeq::NONE);
                false
            }
            BranchStatus::Unknown | BranchStatus::Working(_) => false,
        }
    }

    /// Handles another site's request about a prepared branch.
    fn on_request(&mut self, now: Nanos, from: Address, txn: TxnId, msg: Msg, out: &mut Effects<Msg>) {
        let inquire = self.cohort.config.inquire;
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let is_leader = |rank| leader_of(rank, branch.coordinator, &branch.participants) == from;
        let is_mine = |rank| leader_of(rank, branch.coordinator, &branch.participants) == branch.address();
        match msg {
            Msg::PreCommit { rank, .. } if is_leader(rank) => {
                if branch.termination.follow(rank) {
                    self.pre_commit(txn, out);
                    let after = self.cohort.prepared_state(txn).map_or(IoSeq::NONE, |branch| branch.termination.after);
                    #[cfg(feature = "mutants")]
                    let is_early = self.cohort.config.has(crate::commit::Mutant::DecisionBeforeDurable);
                    #[cfg(feature = "mutants")]
                    let after = if is_early { IoSeq::NONE } else { after };
                    out.send(txn, from, Msg::PreCommitted { txn, rank }, after);
                    self.cohort.timers.arm(txn, now.after(inquire));
                }
            }
            Msg::StateReq { rank, .. } if is_leader(rank) => {
                if branch.termination.follow(rank) {
                    branch.send_report(txn, from, rank, out);
                    self.cohort.timers.arm(txn, now.after(inquire));
                }
            }
            Msg::Elected { rank, .. } if is_mine(rank) => self.on_elected(now, from, txn, rank, out),
            Msg::Recovered { state, wants_reply, .. } => self.on_recovered(now, from, txn, state, wants_reply, out),
            Msg::Base(Base::Inquire { .. }) => self.send_stage(txn, Some(from.node), out),
            msg => super::misbehaved(from, &msg, out),
        }
    }

    /// Handles a request to lead in `rank`. A participant that has crashed since it voted may not lead, and reports
    /// that instead, so that the sender elects the next one.
    fn on_elected(&mut self, now: Nanos, from: Address, txn: TxnId, rank: Rank, out: &mut Effects<Msg>) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        if branch.termination.has_crashed {
            branch.send_report(txn, from, rank, out);
        } else if rank == branch.termination.rank && branch.termination.lead.is_some() {
            self.send_stage(txn, Some(from.node), out);
        } else if branch.termination.follow(rank) {
            self.lead(now, txn, out);
        }
    }

    /// Handles the state report of a restarted site. With `wants_reply`, that site wants this one's state in return.
    fn on_recovered(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        state: State,
        wants_reply: bool,
        out: &mut Effects<Msg>,
    ) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let leader = branch.leader();
        let termination = &mut branch.termination;
        if termination.has_crashed {
            termination.recovered_states.insert(from, state);
            let state = termination.state;
            let after = termination.after;
            if wants_reply {
                out.send(txn, from, Msg::Recovered { txn, state, wants_reply: false }, after);
            }
            self.on_total_failure(now, txn, out);
        } else if termination.lead.is_some() {
            self.send_stage(txn, Some(from.node), out);
        } else if from == leader {
            // A restarted site never leads, so there is no need to wait for its timeout.
            self.suspect(now, txn, out);
        }
    }

    /// Decides once every site has reported a restart, because no site is left that may lead. The outcome is commit if
    /// any of them had pre-committed.
    fn on_total_failure(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        // The coordinator is a site too.
        let site_count = branch.participants.len() + 1;
        if let Some(outcome) = branch.termination.total_failure(site_count) {
            self.decide(now, txn, outcome, out);
        }
    }

    /// Handles a participant's state, which is `None` if that participant has crashed since it voted.
    fn on_report(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        rank: Rank,
        reported: Option<State>,
        out: &mut Effects<Msg>,
    ) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        if rank != branch.termination.rank || !branch.includes(from) {
            return;
        }
        if branch.termination.lead.is_none() {
            // The elected site has crashed since, so elect the next one.
            if reported.is_none() && from == branch.leader() {
                self.suspect(now, txn, out);
            }
            return;
        }
        if let Some(Lead { stage: Stage::Collecting(all), .. }) = &mut branch.termination.lead {
            all.insert(from.node, reported);
            self.advance_termination(now, txn, Silent::Awaited, out);
        }
    }

    fn on_pre_committed(&mut self, now: Nanos, from: Address, txn: TxnId, rank: Rank, out: &mut Effects<Msg>) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        if rank != branch.termination.rank {
            return;
        }
        if let Some(Lead { stage: Stage::PreCommitting(waiting), .. }) = &mut branch.termination.lead {
            waiting.remove(&from.node);
            self.advance_termination(now, txn, Silent::Awaited, out);
        }
    }

    /// Records an outcome, and forwards it if this site leads.
    fn on_decide(&mut self, now: Nanos, from: Address, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        let is_leading = self.cohort.prepared_state(txn).is_some_and(|branch| branch.termination.lead.is_some());
        if is_leading && from.role == Role::Participant {
            self.decide(now, txn, outcome, out);
        } else {
            self.cohort.learn(now, from, txn, outcome, Urgency::Lazy, out);
        }
    }

    /// Handles the timeout of a prepared branch: queries the leader once, then elects the next one.
    fn on_doubt(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let inquire = self.cohort.config.inquire;
        let attempts_max = self.cohort.config.vote_attempts;
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let leader = branch.leader();
        let after = branch.termination.after;
        let termination = &mut branch.termination;
        if termination.has_crashed {
            self.announce_recovery(now, txn, out);
        } else if let Some(lead) = &termination.lead {
            let silent = if lead.attempts >= attempts_max { Silent::Dead } else { Silent::Awaited };
            self.advance_termination(now, txn, silent, out);
        } else if termination.has_inquired {
            self.suspect(now, txn, out);
        } else {
            termination.has_inquired = true;
            out.event(Event::InDoubt { txn });
            out.send(txn, leader, Base::Inquire { txn }.into(), after);
            self.cohort.timers.arm(txn, now.after(inquire));
        }
    }

    /// Treats the leader as dead and elects the next one.
    fn suspect(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let inquire = self.cohort.config.inquire;
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let rank = Rank(branch.termination.rank.0.saturating_add(1));
        branch.termination.follow(rank);
        let leader = branch.leader();
        let after = branch.termination.after;
        if leader == branch.address() {
            self.lead(now, txn, out);
        } else {
            // A newly elected leader gets only one timeout.
            branch.termination.has_inquired = true;
            out.send(txn, leader, Msg::Elected { txn, rank }, after);
            self.cohort.timers.arm(txn, now.after(inquire));
        }
    }

    fn lead(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        if let Some(branch) = self.cohort.prepared_state(txn) {
            branch.termination.begin();
            self.advance_termination(now, txn, Silent::Awaited, out);
        }
    }

    /// Advances the termination protocol that this site leads, or retransmits.
    fn advance_termination(&mut self, now: Nanos, txn: TxnId, silent: Silent, out: &mut Effects<Msg>) {
        let resend = self.cohort.config.resend;
        #[cfg(feature = "mutants")]
        let is_reversed = self.cohort.config.has(crate::commit::Mutant::PresumptionReversed);
        let Some(branch) = self.cohort.prepared_state(txn).filter(|branch| branch.termination.lead.is_some()) else {
            return;
        };

        let awaited = branch.termination.awaited(branch.me, &branch.participants);
        let is_new = branch.termination.lead.as_ref().is_some_and(|lead| lead.attempts == 0);
        if !awaited.is_empty() && silent == Silent::Awaited {
            // Send only at the start of a stage or after a timeout, not after each response.
            if is_new || !self.cohort.timers.is_armed(txn) {
                self.send_stage(txn, None, out);
                self.cohort.timers.arm(txn, now.after(resend));
            }
            return;
        }

        match branch.termination.rule() {
            #[cfg(feature = "mutants")]
            Some(Rule::Abort) if is_reversed => {
                self.decide(now, txn, Outcome::Commit, out);
            }
            Some(Rule::Abort) => self.decide(now, txn, Outcome::Abort, out),
            Some(Rule::PreCommit(waiting)) => {
                branch.termination.lead = Some(Lead { attempts: 0, stage: Stage::PreCommitting(waiting) });
                self.pre_commit(txn, out);
                self.advance_termination(now, txn, Silent::Awaited, out);
            }
            // The rule was applied earlier, and the pre-commit is now complete.
            None => self.decide(now, txn, Outcome::Commit, out),
        }
    }

    /// Sends the current stage's message to the participants that have not responded: to `only`, or with `None` to all.
    /// It does nothing unless this site leads.
    fn send_stage(&mut self, txn: TxnId, only: Option<NodeId>, out: &mut Effects<Msg>) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let awaited = branch.termination.awaited(branch.me, &branch.participants);
        let rank = branch.termination.rank;
        let after = branch.termination.after;
        let Some(lead) = &mut branch.termination.lead else { return };
        if only.is_none() {
            lead.attempts += 1;
        }
        for node in awaited.into_iter().filter(|node| only.is_none_or(|only| only == *node)) {
            let msg = match lead.stage {
                Stage::Collecting(_) => Msg::StateReq { txn, rank },
                Stage::PreCommitting(_) => Msg::PreCommit { txn, rank },
            };
            out.send(txn, Address::participant(node), msg, after);
        }
    }

    /// Moves the branch to state p with a forced write, unless it is there already.
    fn pre_commit(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        if branch.termination.state == State::PreCommit {
            return;
        }
        branch.termination.state = State::PreCommit;
        let after = self.cohort.force_branch_state(txn, out);
        if let Some(branch) = self.cohort.prepared_state(txn) {
            branch.termination.after = after;
        }
    }

    /// Force-writes an outcome decided here, then sends it to all sites.
    fn decide(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        let mark = self.cohort.marks.of(txn.coordinator);
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let me = branch.address();
        let others = branch.others();
        self.cohort.learn(now, me, txn, outcome, Urgency::Forced, out);
        if let BranchStatus::Finished(outcome, after) = self.cohort.branch_status(txn) {
            for to in others {
                out.send(txn, to, Base::Decide { txn, mark, outcome }.into(), after);
            }
        }
    }

    /// After a crash, reports this site's state and requests the outcome.
    fn announce_recovery(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let inquire = self.cohort.config.inquire;
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let state = branch.termination.state;
        let after = branch.termination.after;
        let silent = branch.others().into_iter().filter(|site| !branch.termination.recovered_states.contains_key(site));
        for to in silent {
            out.send(txn, to, Msg::Recovered { txn, state, wants_reply: true }, after);
        }
        self.cohort.timers.arm(txn, now.after(inquire));
    }

    fn vote(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        if let Some(after) = self.cohort.prepared_state(txn).map(|branch| branch.termination.after) {
            out.send(txn, Address::coordinator(txn.coordinator), Msg::Voted { txn }, after);
        }
    }
}

impl ThreePhaseBranch {
    const fn new(coordinator: NodeId, me: NodeId, participants: Vec<NodeId>) -> Self {
        Self { coordinator, me, participants, termination: Termination::new(State::Wait) }
    }

    const fn address(&self) -> Address {
        Address::participant(self.me)
    }

    fn leader(&self) -> Address {
        leader_of(self.termination.rank, self.coordinator, &self.participants)
    }

    /// All other sites.
    fn others(&self) -> Vec<Address> {
        let participants = self.participants.iter().filter(|node| **node != self.me);
        let coordinator = Address::coordinator(self.coordinator);
        participants.map(|node| Address::participant(*node)).chain([coordinator]).collect()
    }

    /// Whether `from` is the coordinator or one of this transaction's participants.
    fn includes(&self, from: Address) -> bool {
        from == Address::coordinator(self.coordinator)
            || from.role == Role::Participant && self.participants.binary_search(&from.node).is_ok()
    }

    /// Sends this site's state to the leader of `rank`.
    fn send_report(&self, txn: TxnId, to: Address, rank: Rank, out: &mut Effects<Msg>) {
        let Termination { state, has_crashed, after, .. } = self.termination;
        out.send(txn, to, Msg::Report { txn, rank, state, has_crashed }, after);
    }
}

impl BranchState for ThreePhaseBranch {
    type Msg = Msg;

    fn rejection(&self, txn: TxnId) -> NoVote<Msg> {
        NoVote { msg: Base::Rejected { txn }.into(), urgency: Urgency::Forced }
    }

    fn encode(&self, record: Fields) -> Fields {
        Fields { node: self.me.0, state: self.termination.state as u32, ..record.with_participants(&self.participants) }
    }

    /// Only recovery decodes a record, so the result is marked as having crashed.
    fn decode(record: &Fields) -> Result<Self, WireError> {
        let coordinator = record.txn()?.coordinator;
        let me = record.node()?;
        let participants = record.participants()?;
        if !participants.contains(&me) {
            return Err(WireError::Malformed { field: "participants" });
        }
        Ok(Self { coordinator, me, participants, termination: Termination::after_crash(State::decode(record)?) })
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.ordered(&self.participants, |to, node| to.node(*node));
        self.termination.digest(journal, to);
    }

    fn show(&self, _: TxnId) -> (Phase, Vec<Address>) {
        let Termination { state, has_crashed, lead, recovered_states, .. } = &self.termination;
        let waits_for = if *has_crashed {
            self.others().into_iter().filter(|site| !recovered_states.contains_key(site)).collect()
        } else if lead.is_some() {
            let awaited = self.termination.awaited(self.me, &self.participants);
            awaited.into_iter().map(Address::participant).collect()
        } else {
            vec![self.leader()]
        };
        let phase = match (lead.is_some(), state) {
            (true, _) => Phase::Terminating,
            (false, State::Wait) => Phase::Prepared,
            (false, State::PreCommit) => Phase::PreCommitted,
        };
        (phase, waits_for)
    }
}

/// Whether `from` is the coordinator of `txn` or any participant. This check needs no list of participants, which is
/// known only while the branch is working or prepared.
fn has_site_role(from: Address, txn: TxnId) -> bool {
    from == Address::coordinator(txn.coordinator) || from.role == Role::Participant
}
