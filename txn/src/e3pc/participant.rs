//! A participant of enhanced three-phase commit (E3PC): a site with a resource (Keidar, Dolev 1998, 5).
//!
//! `Cohort` calls the resource, writes the log and keeps the branches. A message is outdated if this site has elected
//! another leader for the same or a later attempt.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Prepare` | resource works | WORKING |
//! | WORKING | resource: yes | force *prepared*, then `Voted` | W |
//! | WORKING | resource: no, or a timeout | force *rejected*, then `Rejected` to the coordinator | finished |
//! | –, WORKING | `Elect` | force *rejected*, then `Decide` abort to the sender | finished |
//! | W, PC, PA | `Move` to PC or PA, not outdated | force it, then `Moved` | PC, PA |
//! | W, PC, PA | `Elect`, not outdated | force the election, then `Report` | same |
//! | W, PC, PA | `Decide` | write the outcome, resource applies it | finished |
//! | W, PC, PA | `inquire` passed | first `Inquire` to the coordinator, then recovery | same |
//! | finished | `Elect`, `Move` | `Decide` | finished |
//! | finished | `Prepare` | aborted: `Rejected` again; committed: nothing | finished |
//! | finished | `Collect` | `Done`, when the outcome is durable | finished |
//!
//! The states are W (wait), PC (pre-commit) and PA (pre-abort). `site.rs` has the rules that all sites share.
//!
//! 1. Votes, elections and moves are durable before they are sent.
//! 2. The outcome is not forced, because it follows from the state of a quorum.
//! 3. A late `Prepare` never restarts a finished transaction: its id is kept until the low-water mark passes it, and
//!    nothing below the mark is prepared.

use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::{Msg, State};
use super::recovery::{self, Machine};
use super::site::{Report, SiteState};
use crate::commit::codec::Fields;
use crate::commit::cohort::{BranchState, BranchStatus, Cohort, NoVote, Prepare, PrepareResult};
use crate::commit::{
    Address, Base, Config, Digest, Effects, Event, Input, IoSeq, Journal, LowWaterMark, Outcome, Phase, RecoverError,
    Recovered, Role, TxnId, Urgency, View, WireError,
};

/// The participant's machine.
#[derive(Clone, Debug)]
pub struct Participant {
    cohort: Cohort<E3pcBranch>,
    /// Elections and moves that are not durable yet, in order. A leader counts its own response only once it is
    /// durable.
    own_writes: Vec<(IoSeq, TxnId)>,
}

/// The protocol state of one branch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct E3pcBranch {
    participants: Vec<NodeId>,
    /// This site's elections and moves in the transaction. `site.after` is the last write of them or of the vote.
    site: SiteState,
    /// The coordinator has been queried, so the next timeout starts recovery.
    has_inquired: bool,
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
        let mut participant = Self { cohort, own_writes: Vec::new() };
        for txn in prepared {
            participant.on_doubt(now, txn, out);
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
            Input::Persisted(seq) => self.on_persisted(now, seq, out),
            Input::Resource(answer) => {
                if let Some((txn, after)) = self.cohort.on_resource(now, answer, out) {
                    if let Some(site) = self.site(txn) {
                        site.after = after;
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
            branch.site.check_invariants();
        }
    }

    /// Counts this site's own response in each attempt that it leads and whose state is now durable.
    fn on_persisted(&mut self, now: Nanos, seq: IoSeq, out: &mut Effects<Msg>) {
        self.cohort.on_persisted(seq);
        let durable = self.own_writes.partition_point(|(write, _)| *write <= seq);
        let durable: Vec<TxnId> = self.own_writes.drain(..durable).map(|(_, txn)| txn).collect();
        for txn in durable {
            let after = self.site(txn).map(|site| site.after);
            // The site may have written a newer state since, which must not be counted before it is durable too.
            if after.is_some_and(|after| self.cohort.journal.is_durable(after)) {
                recovery::on_durable(self, now, txn, out);
            }
        }
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Base(Base::Prepare { txn, mark, participants, body }) => {
                let branch = E3pcBranch::new(txn, participants.clone());
                let prepare = Prepare { txn, mark, participants: &participants, body };
                if self.cohort.on_prepare(now, from, prepare, branch, out) == PrepareResult::Again {
                    self.vote(txn, out);
                }
            }
            Msg::Base(Base::Decide { txn, mark, outcome }) if self.may_decide(from, txn) => {
                self.cohort.raise_mark(txn.coordinator, mark);
                // If this site leads an attempt, the others wait for it, so it passes the outcome on.
                if self.site(txn).is_some_and(|site| site.lead.is_some()) {
                    self.decided(now, txn, outcome, out);
                } else {
                    self.cohort.learn(now, from, txn, outcome, Urgency::Lazy, out);
                }
            }
            Msg::Base(Base::Collect { mark, outcomes }) if from.role == Role::Coordinator => {
                self.cohort.on_collect(now, from, mark, &outcomes, out);
            }
            // `Forgotten` says that the transaction is below the low-water mark. The mark passes it only after this
            // participant has acknowledged the outcome, so the message is of no use to a branch in doubt.
            Msg::Base(Base::Forgotten { .. }) => {}
            Msg::Elect { txn, mark, attempt } if has_site_role(from, txn) => {
                self.cohort.raise_mark(txn.coordinator, mark);
                if self.check_in_doubt(now, from, txn, out) {
                    recovery::on_elect(self, now, from, txn, attempt, out);
                }
            }
            Msg::Move { txn, attempt, state } if has_site_role(from, txn) => {
                if self.check_in_doubt(now, from, txn, out) {
                    recovery::on_move(self, now, from, txn, attempt, state, out);
                }
            }
            Msg::Report { txn, attempt, state, last_attempt } if self.is_other_site(from, txn) => {
                recovery::on_report(self, now, from, txn, Report { attempt, state, last_attempt }, out);
            }
            Msg::Moved { txn, attempt } if self.is_other_site(from, txn) => {
                recovery::on_moved(self, now, from, txn, attempt, out);
            }
            Msg::Outdated { txn, attempt, last_elected } if has_site_role(from, txn) => {
                recovery::on_outdated(self, txn, attempt, last_elected);
            }
            msg => super::misbehaved(from, &msg, out),
        }
    }

    /// Whether `from` can know the outcome of `txn`. A branch in doubt accepts it only from a site of the transaction.
    fn may_decide(&mut self, from: Address, txn: TxnId) -> bool {
        has_site_role(from, txn) && self.cohort.prepared_state(txn).is_none_or(|branch| branch.includes(from, txn))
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
            BranchStatus::Prepared(branch) if !branch.includes(from, txn) => {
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

    /// Whether `from` may count towards this site's quorum: it is another site of the transaction. Without a prepared
    /// branch any other sender passes, because a late response is no misbehaviour and its handler ignores it.
    fn is_other_site(&mut self, from: Address, txn: TxnId) -> bool {
        let me = self.me();
        from != me && self.cohort.prepared_state(txn).is_none_or(|branch| branch.includes(from, txn))
    }

    fn vote(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        if let Some(after) = self.site(txn).map(|site| site.after) {
            out.send(txn, Address::coordinator(txn.coordinator), Msg::Voted { txn }, after);
        }
    }

    /// Handles the timeout of a prepared branch: queries the coordinator once, then starts recovery.
    fn on_doubt(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let inquire = self.cohort.config.inquire;
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        if branch.has_inquired {
            recovery::on_timeout(self, now, txn, out);
            return;
        }
        branch.has_inquired = true;
        let after = branch.site.after;
        out.event(Event::InDoubt { txn });
        out.send(txn, Address::coordinator(txn.coordinator), Base::Inquire { txn }.into(), after);
        self.cohort.timers.arm(txn, now.after(inquire));
    }
}

impl Machine for Participant {
    fn config(&self) -> &Config {
        &self.cohort.config
    }

    fn me(&self) -> Address {
        Address::participant(self.cohort.config.node)
    }

    fn site(&mut self, txn: TxnId) -> Option<&mut SiteState> {
        self.cohort.prepared_state(txn).map(|branch| &mut branch.site)
    }

    fn participants(&mut self, txn: TxnId) -> Vec<Address> {
        let participants = self.cohort.prepared_state(txn).map(|branch| branch.participants.as_slice());
        participants.unwrap_or_default().iter().map(|node| Address::participant(*node)).collect()
    }

    fn mark(&self, txn: TxnId) -> LowWaterMark {
        self.cohort.marks.of(txn.coordinator)
    }

    fn force(&mut self, txn: TxnId, out: &mut Effects<Msg>) -> IoSeq {
        let after = self.cohort.force_branch_state(txn, out);
        self.own_writes.push((after, txn));
        after
    }

    fn decided(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        let me = self.me();
        let mark = self.mark(txn);
        let others = self.participants(txn).into_iter().chain([Address::coordinator(txn.coordinator)]);
        for to in others.filter(|to| *to != me) {
            out.send(txn, to, Base::Decide { txn, mark, outcome }.into(), IoSeq::NONE);
        }
        self.cohort.learn(now, me, txn, outcome, Urgency::Lazy, out);
    }

    fn arm(&mut self, txn: TxnId, deadline: Nanos) {
        self.cohort.timers.arm(txn, deadline);
    }
}

impl E3pcBranch {
    const fn new(txn: TxnId, participants: Vec<NodeId>) -> Self {
        Self { participants, site: SiteState::new(Address::coordinator(txn.coordinator)), has_inquired: false }
    }

    /// Whether `from` is the coordinator or one of this transaction's participants.
    fn includes(&self, from: Address, txn: TxnId) -> bool {
        from == Address::coordinator(txn.coordinator)
            || from.role == Role::Participant && self.participants.binary_search(&from.node).is_ok()
    }
}

impl BranchState for E3pcBranch {
    type Msg = Msg;

    fn rejection(&self, txn: TxnId) -> NoVote<Msg> {
        NoVote { msg: Base::Rejected { txn }.into(), urgency: Urgency::Forced }
    }

    fn encode(&self, record: Fields) -> Fields {
        self.site.encode(record.with_participants(&self.participants))
    }

    fn decode(record: &Fields) -> Result<Self, WireError> {
        Ok(Self { participants: record.participants()?, site: SiteState::decode(record)?, has_inquired: false })
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.unordered(&self.participants, |to, node| to.node(*node));
        self.site.digest(journal, to);
        to.bool(self.has_inquired);
    }

    fn show(&self, _: TxnId) -> (Phase, Vec<Address>) {
        let phase = match (&self.site.lead, self.site.state) {
            (Some(_), _) => Phase::Terminating,
            (None, State::Wait) => Phase::Prepared,
            (None, State::PreCommit) => Phase::PreCommitted,
            (None, State::PreAbort) => Phase::PreAborted,
        };
        (phase, vec![self.site.elected])
    }
}

/// Whether `from` is the coordinator of `txn` or any participant. This check needs no list of participants, which is
/// known only while the branch is working or prepared.
fn has_site_role(from: Address, txn: TxnId) -> bool {
    from == Address::coordinator(txn.coordinator) || from.role == Role::Participant
}
