//! A participant (the paper's resource manager): proposes *prepared* in its own instance of consensus, in ballot 0, and
//! learns what all instances chose (Gray, Lamport 2006, 4.2).
//!
//! `Cohort` calls the resource, writes the log and keeps the branches.
//!
//! F+1 is a majority of the acceptors, and the active ones are the first F+1. With the option `faster`, they report to
//! the participants directly. `inquire` is a timeout of `Config`.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Prepare` | resource works | WORKING |
//! | WORKING | resource: yes | force *prepared*, then `Prepared` to the F+1 active acceptors | PREPARED |
//! | WORKING | resource: no, or a timeout | force *rejected*, then `Rejected` to the coordinator | finished |
//! | – | `Decide` abort | write *aborted* | finished |
//! | PREPARED | `Prepare` again | `Prepared` to all acceptors | PREPARED |
//! | PREPARED | `Decide`; faster: `Accepted` of F+1 acceptors | write the outcome, resource applies it | finished |
//! | PREPARED | `Forgotten` | as `Decide` abort (invariant 4) | finished |
//! | PREPARED | `inquire` passed, first | `Prepared` to all acceptors, `Inquire` to the coordinator | PREPARED |
//! | PREPARED | `inquire` passed, later | `Resolve` to the leaders in turn, then from the start | PREPARED |
//! | finished | `Prepare` | aborted: `Rejected` again; committed: nothing | finished |
//! | finished | `Collect` | `Done`, when the outcome is durable | finished |
//!
//! 1. A participant logs either *prepared* or a rejection, and the record is durable before it is announced. A
//!    rejection decides the outcome, because no ballot can choose *prepared* unless the participant proposed it.
//! 2. The outcome is not forced. Acceptors and leaders can resend it until it is acknowledged.
//! 3. A late `Prepare` never restarts a finished transaction: its id is kept until the low-water mark passes it, and
//!    nothing below the mark is prepared.
//! 4. The low-water mark passes a transaction when every participant has acknowledged its outcome, or when a crash of
//!    the coordinator lost it and a leader aborted it without finding a participant. A participant in doubt has not
//!    acknowledged, so if the mark has passed its transaction, the outcome is abort.

use std::collections::BTreeSet;
use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::Msg;
use crate::commit::codec::Fields;
use crate::commit::cohort::{BranchState, BranchStatus, Cohort, NoVote, Prepare, PrepareResult, digest_write};
use crate::commit::{
    Address, Base, Config, Digest, Effects, Event, Input, IoSeq, Journal, Outcome, Phase, RecoverError, Recovered,
    Role, TxnId, Urgency, View, WireError,
};

/// The participant's machine.
#[derive(Clone, Debug)]
pub struct Participant {
    cohort: Cohort<PaxosBranch>,
}

/// The protocol state of one branch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PaxosBranch {
    participants: Vec<NodeId>,
    /// The write of the yes vote.
    after: IoSeq,
    /// The next site to query: 0 is the coordinator, followed by the leaders.
    next_site: usize,
    /// Acceptors that accepted *prepared* in all instances (faster).
    accepted: BTreeSet<NodeId>,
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
            participant.inquire(now, txn, out);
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
                    self.inquire(now, txn, out);
                }
            }
            Input::Persisted(seq) => self.cohort.on_persisted(seq),
            Input::Resource(answer) => {
                if let Some((txn, after)) = self.cohort.on_resource(now, answer, out) {
                    self.on_voted_yes(txn, after, out);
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
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Base(Base::Prepare { txn, mark, participants, body }) => {
                let branch = PaxosBranch::new(participants.clone());
                let prepare = Prepare { txn, mark, participants: &participants, body };
                if self.cohort.on_prepare(now, from, prepare, branch, out) == PrepareResult::Again {
                    self.propose(txn, ALL_ACCEPTORS, out);
                }
            }
            Msg::Base(Base::Decide { txn, mark, outcome }) if is_decider(from, txn) => {
                self.cohort.raise_mark(txn.coordinator, mark);
                self.cohort.learn(now, from, txn, outcome, Urgency::Lazy, out);
            }
            Msg::Base(Base::Collect { mark, outcomes }) if from.role == Role::Coordinator => {
                self.cohort.on_collect(now, from, mark, &outcomes, out);
            }
            // The low-water mark has passed a branch that is still in doubt here, which means abort (invariant 4).
            Msg::Base(Base::Forgotten { txn }) if from.role != Role::Participant => {
                if self.cohort.prepared_state(txn).is_some() {
                    self.cohort.learn(now, from, txn, Outcome::Abort, Urgency::Lazy, out);
                }
            }
            Msg::Accepted { txn } if self.is_acceptor(from) => self.on_accepted(now, from, txn, out),
            msg => super::misbehaved(from, &msg, out),
        }
    }

    fn on_voted_yes(&mut self, txn: TxnId, after: IoSeq, out: &mut Effects<Msg>) {
        let active = self.cohort.config.paxos.acceptors.len() / 2 + 1;
        if let Some(branch) = self.cohort.prepared_state(txn) {
            branch.after = after;
            self.propose(txn, active, out);
        }
    }

    /// Sends the yes vote, which is phase 2a of ballot 0, to the first `count` acceptors.
    fn propose(&mut self, txn: TxnId, count: usize, out: &mut Effects<Msg>) {
        let mark = self.cohort.marks.of(txn.coordinator);
        let config = Arc::clone(&self.cohort.config);
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let participants = branch.participants.clone();
        let after = branch.after;
        for node in config.paxos.acceptors.iter().take(count) {
            let msg = Msg::Prepared { txn, mark, participants: participants.clone() };
            out.send(txn, Address::acceptor(*node), msg, after);
        }
    }

    /// Counts an acceptor's phase 2b of ballot 0, for all instances in one. F+1 of them commit the transaction.
    fn on_accepted(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        let majority = self.cohort.config.paxos.acceptors.len() / 2 + 1;
        match self.cohort.branch_status(txn) {
            BranchStatus::Prepared(branch) => {
                branch.accepted.insert(from.node);
                if branch.accepted.len() >= majority {
                    self.cohort.learn(now, from, txn, Outcome::Commit, Urgency::Lazy, out);
                }
            }
            BranchStatus::Finished(Outcome::Commit, _) | BranchStatus::Forgotten => {}
            _ => super::misbehaved(from, &Msg::Accepted { txn }, out),
        }
    }

    /// Asks the coordinator and the leaders for the outcome, in rotation.
    fn inquire(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.cohort.marks.of(txn.coordinator);
        let config = Arc::clone(&self.cohort.config);
        let Some(branch) = self.cohort.prepared_state(txn) else { return };
        let next_site = branch.next_site;
        let after = branch.after;
        let participants = branch.participants.clone();
        branch.next_site = (next_site + 1) % (config.paxos.leaders.len() + 1);
        match next_site.checked_sub(1).and_then(|turn| config.paxos.leaders.get(turn)) {
            Some(leader) => {
                out.send(txn, Address::leader(*leader), Msg::Resolve { txn, mark, participants }, after);
            }
            None => {
                out.event(Event::InDoubt { txn });
                self.propose(txn, ALL_ACCEPTORS, out);
                out.send(txn, Address::coordinator(txn.coordinator), Base::Inquire { txn }.into(), after);
            }
        }
        self.cohort.timers.arm(txn, now.after(config.inquire));
    }

    fn is_acceptor(&self, from: Address) -> bool {
        from.role == Role::Acceptor && self.cohort.config.paxos.acceptors.contains(&from.node)
    }
}

impl PaxosBranch {
    const fn new(participants: Vec<NodeId>) -> Self {
        Self { participants, after: IoSeq::NONE, next_site: 0, accepted: BTreeSet::new() }
    }
}

impl BranchState for PaxosBranch {
    type Msg = Msg;

    fn rejection(&self, txn: TxnId) -> NoVote<Msg> {
        NoVote { msg: Base::Rejected { txn }.into(), urgency: Urgency::Forced }
    }

    fn encode(&self, record: Fields) -> Fields {
        record.with_participants(&self.participants)
    }

    fn decode(record: &Fields) -> Result<Self, WireError> {
        record.participants().map(Self::new)
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        digest_write(journal, self.after, to);
        to.unordered(&self.participants, |to, node| to.node(*node));
        to.u64(self.next_site as u64);
        to.unordered(&self.accepted, |to, node| to.node(*node));
    }

    fn show(&self, txn: TxnId) -> (Phase, Vec<Address>) {
        (Phase::Prepared, vec![Address::coordinator(txn.coordinator)])
    }
}

/// A count for `propose` that includes every acceptor. A repeated vote uses it, because an active one may be down.
const ALL_ACCEPTORS: usize = usize::MAX;

/// Whether `from` may announce the outcome of `txn`.
fn is_decider(from: Address, txn: TxnId) -> bool {
    from == Address::coordinator(txn.coordinator) || from.role == Role::Leader
}
