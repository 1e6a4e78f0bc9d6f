//! The coordinator of two-phase commit: begins transactions, collects votes, decides and announces outcomes, and
//! finishes what its earlier boots left (Gray 1978, 5.8.3.3; Mohan, Lindsay, Obermarck 1986, 2–4).
//!
//! `Ledger` keeps the transactions, the log and the timers.
//!
//! The coordinator may delegate the decision to an agent: the only participant (one-phase commit), or the last one once
//! all others have voted (last agent).
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Commit` | presumed commit: force *begun*; send `Prepare` | VOTING |
//! | – | `Commit`, one participant | send `Prepare` that decides | DELEGATED |
//! | – | `Commit` of an earlier boot | respond *abort*; but query a lone participant, which may have decided | –, DELEGATED |
//! | – | `Inquire` | respond by presumption | – |
//! | VOTING | the last `Vote` | force *decided commit*, then announce; nothing is written if all are read-only | DECIDED |
//! | VOTING | the last `Vote`, with a last agent | force *delegated*, then send `Prepare` that decides | DELEGATED |
//! | VOTING | `Vote` no, asked `vote_attempts` times, or a crash | decide abort; notify possible yes voters | DECIDED |
//! | DELEGATED | `Answer` decided | write lazily: the agent can be queried again; notify the others | DECIDED |
//! | DELEGATED | a crash | `Inquire` to the agent, until it responds | DELEGATED |
//! | DECIDED | `inquire` passed, or a crash | `Decision` again, where an acknowledgement is missing | DECIDED |
//! | DECIDED | the last `Ack` | write *ended*, lazily | ENDED |
//!
//! | presumption | commit: record, acknowledged | abort: record, acknowledged | unknown means |
//! |--|--|--|--|
//! | nothing | forced, yes | forced, yes | abort (the "hidden presumption" of basic 2PC) |
//! | abort | forced, yes | none, no | abort |
//! | commit | forced, no | lazy, yes | commit, if it may have been evicted; otherwise nothing was begun |
//!
//! 1. No `Prepare` before *begun* is durable; no `Decision(commit)` before *decided* is; no deciding `Prepare` of a
//!    last agent before *delegated* is.
//! 2. After delegating, the coordinator neither decides nor presumes, unless an operator intervenes.
//! 3. A decision is forgotten only when the presumption gives the correct outcome to every participant that may be in
//!    doubt (Mohan, Lindsay, Obermarck 1986, 3).
//!
//! Deviations: `Prepare` carries the work. A finished commit stays in the log until it is evicted, so that a client can
//! retry after a crash. A fully read-only transaction leaves no record and counts as aborted after a crash, which is
//! harmless because it changed nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::wire::{Mode, Msg, TxnStatus, presumption};
use crate::commit::codec::Fields;
use crate::commit::ledger::{Admission, CoordinatorState, Decision, Ledger};
use crate::commit::{
    Address, Branch, Config, Digest, Effect, Effects, Event, Input, IoSeq, Journal, Outcome, Phase, Presumption,
    RecoverError, Recovered, Request, ResolveError, Role, TxnId, Urgency, View, Vote, WireError,
};

/// The coordinator's machine.
#[derive(Clone, Debug)]
pub struct Coordinator {
    ledger: Ledger<Undecided>,
}

/// A transaction without a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Undecided {
    presumption: Presumption,
    /// The work, for retransmission. Empty if an earlier boot began the transaction.
    branches: Vec<Branch>,
    /// The participants that are or may be prepared, and so need the outcome. Never includes the agent.
    voters: BTreeSet<NodeId>,
    /// The voters that have not voted yet.
    missing: BTreeSet<NodeId>,
    /// The lone participant or last agent, which decides once no vote is missing.
    agent: Option<NodeId>,
    /// How often the votes were requested.
    attempts: u32,
    /// The write that must be durable before any `Prepare`.
    after: IoSeq,
}

impl Coordinator {
    /// Rebuilds the coordinator from its log; resumes what earlier boots left.
    ///
    /// # Errors
    /// As [`Protocol::recover`](crate::commit::Protocol::recover).
    pub(super) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        let (ledger, open) = Ledger::recover(config, now, from)?;
        let mut coordinator = Self { ledger };
        coordinator.resend_decisions(now, out);
        for txn in open {
            coordinator.ledger.await_outcome(txn);
            // The agent may have committed, so it must be asked. Without one, no site can have committed.
            if coordinator.deciding_agent(txn).is_some() {
                coordinator.request_votes(now, txn, out);
            } else {
                coordinator.decide(now, txn, Outcome::Abort, out);
            }
        }
        Ok(coordinator)
    }

    /// As [`Protocol::step`](crate::commit::Protocol::step).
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
            Input::Commit(request) => self.on_commit(now, &request, out),
            Input::Resolve { txn, outcome, by } => self.on_resolve(now, txn, outcome, by, out),
            Input::Forget { txn } => self.ledger.on_forget(txn, out),
            Input::NoSpace => self.ledger.journal.no_space(),
            Input::IoFailed => self.ledger.stop(out),
            Input::Resource(_) => {}
        }
        self.ledger.checkpoint_if_due(out);
    }

    /// When to step with [`Input::Timeout`] next.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        if self.ledger.is_stopped { None } else { self.ledger.timers.next_deadline() }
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
        for Undecided { voters, missing, agent, .. } in self.ledger.txn_states() {
            assert!(!missing.is_empty() || agent.is_some(), "all have voted, and it still waits");
            assert!(missing.is_subset(voters), "a silent participant may be prepared");
        }
    }

    fn on_commit(&mut self, now: Nanos, request: &Request, out: &mut Effects<Msg>) {
        let txn = request.txn;
        let options = self.ledger.config.two_phase.clone();
        let presumption = options.presumption;
        let is_lone = request.branches.len() == 1;
        let last = request.branches.last().map(|branch| branch.node);
        match self.ledger.admit(request, out) {
            Admission::Handled => {}
            // A lone participant may have decided without any record here.
            Admission::EarlierBoot if is_lone => {
                self.ledger.begin(now, request, Undecided::new(presumption, BTreeSet::new(), last));
                self.request_votes(now, txn, out);
            }
            Admission::EarlierBoot => out.reply(txn, Ok(self.presume(txn, presumption)), IoSeq::NONE),
            Admission::New => {
                let may_delegate = if is_lone { options.one_phase } else { options.last_agent };
                let agent = last.filter(|_| may_delegate);
                let voters = request.branches.iter().map(|branch| branch.node).filter(|node| Some(*node) != agent);
                let mut undecided = Undecided::new(presumption, voters.collect(), agent);
                undecided.branches = request.branches.clone();
                undecided.missing = undecided.voters.clone();
                // Without this record, a crash would leave the voters to a presumption of commit.
                let needs_record = presumption == Presumption::Commit && !undecided.voters.is_empty();
                self.ledger.begin(now, request, undecided);
                if needs_record {
                    self.force(txn, out);
                }
                self.request_votes(now, txn, out);
            }
        }
    }

    /// Logs an undecided transaction. Its next `Prepare` waits for this write.
    fn force(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        let after = self.ledger.write(txn, Urgency::Forced, out);
        if let Some(undecided) = self.ledger.txn_state(txn) {
            undecided.after = after;
        }
    }

    /// Requests the missing votes, or the agent's decision.
    fn request_votes(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        let config = Arc::clone(&self.ledger.config);
        let peers = self.ledger.participants(txn).to_vec();
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        let presumption = undecided.presumption;
        let decides = undecided.deciding_agent().is_some();
        let read_only = config.two_phase.read_only;
        let cooperative = config.two_phase.cooperative;
        let mode = Mode { presumption, read_only, cooperative, decides };

        // An agent may have committed, so a timeout must never cause an abort.
        undecided.attempts = if decides { 0 } else { undecided.attempts + 1 };
        for node in undecided.awaited() {
            let msg = match undecided.branches.iter().find(|branch| branch.node == node) {
                Some(branch) => Msg::Prepare { txn, mark, mode, peers: peers.clone(), body: branch.body.clone() },
                // The work was lost in a crash. An agent that never received it aborts.
                None => Msg::Inquire { txn, presumption },
            };
            out.send(txn, Address::participant(node), msg, undecided.after);
        }
        self.ledger.timers.arm(txn, now.after(config.resend));
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        let txn = msg.txn();
        if txn.coordinator != self.ledger.config.node || from.role != Role::Participant {
            return out.event(Event::Misbehaved { from, txn, what: "sent a message meant for another coordinator" });
        }
        match msg {
            Msg::Vote { vote, .. } => self.on_vote(now, from.node, txn, vote, out),
            Msg::Ack { heuristic, .. } => self.on_ack(from.node, txn, heuristic, out),
            Msg::Inquire { presumption, .. } => self.on_inquire(from, txn, presumption, out),
            Msg::Answer { answer, .. } => self.on_answer(now, from.node, txn, answer, out),
            Msg::Prepare { .. } | Msg::Decision { .. } => {
                out.event(Event::Misbehaved { from, txn, what: "sent a message meant for a participant" });
            }
        }
    }

    fn on_vote(&mut self, now: Nanos, from: NodeId, txn: TxnId, vote: Vote, out: &mut Effects<Msg>) {
        #[cfg(feature = "mutants")]
        let counts_twice = self.ledger.config.has(crate::commit::Mutant::VoteCountedTwice);
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        let is_new = undecided.missing.remove(&from);
        #[cfg(feature = "mutants")]
        let is_new = is_new || counts_twice && vote == Vote::Yes && undecided.missing.pop_first().is_some();
        if !is_new {
            return;
        }

        if vote != Vote::Yes {
            undecided.voters.remove(&from);
        }
        if vote == Vote::No {
            self.decide(now, txn, Outcome::Abort, out);
        } else if undecided.deciding_agent().is_some() {
            self.force(txn, out);
            self.request_votes(now, txn, out);
        } else if undecided.missing.is_empty() {
            self.decide(now, txn, Outcome::Commit, out);
        }
    }

    /// Decides by the votes.
    fn decide(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        assert!(outcome == Outcome::Abort || undecided.missing.is_empty(), "{txn:?}: committed without all votes");
        let urgency = match outcome {
            // If all votes were read-only, no participant needs the outcome.
            Outcome::Commit if undecided.voters.is_empty() => Urgency::Lazy,
            Outcome::Abort if undecided.presumption != Presumption::Nothing => Urgency::Lazy,
            Outcome::Commit | Outcome::Abort => Urgency::Forced,
        };
        self.announce(now, txn, outcome, urgency, out);
    }

    /// Records an outcome, responds to the client and notifies the participants that may be in doubt.
    fn announce(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, urgency: Urgency, out: &mut Effects<Msg>) {
        let Some(undecided) = self.ledger.txn_state(txn) else { return };
        let voters = std::mem::take(&mut undecided.voters);
        // The presumed outcome needs no acknowledgement, because it is still the response after it is forgotten.
        let ack = match undecided.presumption {
            Presumption::Nothing => true,
            Presumption::Abort => outcome == Outcome::Commit,
            Presumption::Commit => outcome == Outcome::Abort,
        };
        let missing = if ack { voters.clone() } else { BTreeSet::new() };
        let force = urgency != Urgency::Lazy;
        let Some(after) = self.ledger.conclude(now, txn, Decision { outcome, force, missing }, out) else { return };
        let mark = self.ledger.mark();
        for node in voters {
            out.send(txn, Address::participant(node), Msg::Decision { txn, mark, outcome, ack }, after);
        }
    }

    /// Resends the decisions that are not acknowledged.
    fn resend_decisions(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        for (node, txn) in self.ledger.unacked() {
            let Some((outcome, after)) = self.ledger.outcome(txn) else { continue };
            out.send(txn, Address::participant(node), Msg::Decision { txn, mark, outcome, ack: true }, after);
        }
        self.ledger.arm_ack_timer(now);
    }

    fn on_ack(&mut self, from: NodeId, txn: TxnId, heuristic: Option<Outcome>, out: &mut Effects<Msg>) {
        if let Some(taken) = heuristic {
            // A participant reports this only after receiving the opposite outcome, possibly by presumption.
            let opposite = Outcome::commit_if(taken == Outcome::Abort);
            let decided = self.ledger.outcome(txn).map_or(opposite, |(outcome, _)| outcome);
            self.ledger.report_if_damaged(txn, from, taken, decided, out);
        }
        self.ledger.on_done(from, &[txn], out);
    }

    fn on_inquire(&self, from: Address, txn: TxnId, presumption: Presumption, out: &mut Effects<Msg>) {
        let (answer, after) = match self.ledger.outcome(txn) {
            #[cfg(feature = "mutants")]
            Some(_) if self.ledger.config.has(crate::commit::Mutant::ForgottenBeforeAcks) => {
                (TxnStatus::Decided(self.presume(txn, presumption)), IoSeq::NONE)
            }
            Some((outcome, after)) => (TxnStatus::Decided(outcome), after),
            None if !self.ledger.is_unknown(txn) => (TxnStatus::Undecided, IoSeq::NONE),
            // This id can still be begun and committed, so nothing may be presumed.
            None if txn.incarnation >= self.ledger.boot && !self.ledger.is_below_floor(txn) => {
                let what = "asked about a transaction that was never started";
                return out.event(Event::Misbehaved { from, txn, what });
            }
            None => (TxnStatus::Decided(self.presume(txn, presumption)), IoSeq::NONE),
        };
        out.send(txn, from, Msg::Answer { txn, answer }, after);
    }

    /// The outcome of a transaction without a record.
    fn presume(&self, txn: TxnId, presumption: Presumption) -> Outcome {
        // Presumed commit logs *begun* before any `Prepare`. At or above the floor no record was evicted, so a
        // transaction without one was never begun, and counts as aborted.
        let is_committed = presumption == Presumption::Commit && self.ledger.is_below_floor(txn);
        #[cfg(feature = "mutants")]
        let is_committed = is_committed != self.ledger.config.has(crate::commit::Mutant::PresumptionReversed);
        Outcome::commit_if(is_committed)
    }

    /// Handles an agent's response.
    fn on_answer(&mut self, now: Nanos, from: NodeId, txn: TxnId, answer: TxnStatus, out: &mut Effects<Msg>) {
        if let (Some((decided, _)), TxnStatus::Decided(taken)) = (self.ledger.outcome(txn), answer) {
            // An operator may have decided otherwise in the agent's place.
            return self.ledger.report_if_damaged(txn, from, taken, decided, out);
        }
        if self.deciding_agent(txn) != Some(from) {
            return;
        }
        // A lone participant of an earlier boot is only assumed to be the agent. It may have been a plain voter.
        let is_assumed_agent = txn.incarnation < self.ledger.boot && self.ledger.participants(txn) == [from];
        // After a crash the agent can be asked again, so the outcome needs no sync here.
        match answer {
            TxnStatus::Decided(outcome) => self.announce(now, txn, outcome, Urgency::Lazy, out),
            // The lone participant was not asked to decide. It waits for a decision that was never written.
            TxnStatus::Undecided if is_assumed_agent => self.announce(now, txn, Outcome::Abort, Urgency::Lazy, out),
            // A later boot has announced a low-water mark above this id, so the agent has forgotten the outcome. No
            // other participant waits for it, and the client gets `CommitError::Forgotten`.
            TxnStatus::Unknown if is_assumed_agent => self.ledger.abandon(txn, out),
            TxnStatus::Undecided | TxnStatus::Unknown => {}
        }
    }

    fn on_timeout(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        // Timers are keyed by transaction id. This unused id keys the timer for outstanding acknowledgements.
        let ack_timer = self.ledger.ack_timer();
        let attempts_max = self.ledger.config.vote_attempts;
        while let Some(txn) = self.ledger.timers.pop_due(now) {
            if txn == ack_timer {
                self.resend_decisions(now, out);
            } else if self.ledger.txn_state(txn).is_some_and(|undecided| undecided.attempts >= attempts_max) {
                self.decide(now, txn, Outcome::Abort, out);
            } else {
                self.request_votes(now, txn, out);
            }
        }
    }

    fn on_resolve(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, by: Bytes, out: &mut Effects<Msg>) {
        let result = match self.ledger.outcome(txn) {
            Some((outcome, _)) => Err(ResolveError::Decided { outcome }),
            None if self.ledger.is_unknown(txn) => Err(ResolveError::Unknown),
            None if self.deciding_agent(txn).is_some() => {
                self.ledger.record_heuristic(txn, outcome, by, out);
                // The operator decides in the agent's place, so no other site could repeat this outcome.
                self.announce(now, txn, outcome, Urgency::Forced, out);
                Ok(())
            }
            // While votes are missing, the coordinator may abort but not commit.
            None if outcome == Outcome::Abort => {
                self.decide(now, txn, outcome, out);
                Ok(())
            }
            None => Err(ResolveError::NotInDoubt),
        };
        out.push(Effect::Resolved { txn, result, after: self.ledger.journal.last() });
    }

    fn deciding_agent(&mut self, txn: TxnId) -> Option<NodeId> {
        self.ledger.txn_state(txn)?.deciding_agent()
    }
}

impl Undecided {
    fn new(presumption: Presumption, voters: BTreeSet<NodeId>, agent: Option<NodeId>) -> Self {
        let branches = Vec::new();
        let missing = BTreeSet::new();
        Self { presumption, branches, voters, missing, agent, attempts: 0, after: IoSeq::NONE }
    }

    /// The agent, once the decision lies with it.
    fn deciding_agent(&self) -> Option<NodeId> {
        self.agent.filter(|_| self.missing.is_empty())
    }

    /// The participants whose responses are outstanding.
    fn awaited(&self) -> impl Iterator<Item = NodeId> {
        self.missing.iter().copied().chain(self.deciding_agent())
    }
}

impl CoordinatorState for Undecided {
    /// The record is *delegated* if it names an agent, and otherwise *begun*.
    fn encode(&self, record: Fields) -> Fields {
        // Node 0 is no valid id and means no agent. `decode` turns it back into `None`.
        let node = self.deciding_agent().map_or(0, |agent| agent.0);
        Fields { presumption: self.presumption as u32, node, ..record.with_subset(&self.voters) }
    }

    fn decode(record: &Fields) -> Result<Self, WireError> {
        Ok(Self::new(presumption(record)?, record.subset()?, record.node().ok()))
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.u64(self.presumption as u64);
        to.bool(self.branches.is_empty());
        to.unordered(&self.voters, |to, node| to.node(*node));
        to.unordered(&self.missing, |to, node| to.node(*node));
        to.unordered(self.agent, |to, node| to.node(node));
        to.u64(u64::from(self.attempts));
        to.bool(journal.is_durable(self.after));
    }

    fn show(&self, _: &[NodeId]) -> (Phase, Vec<Address>) {
        let phase = if self.deciding_agent().is_some() { Phase::Terminating } else { Phase::Voting };
        (phase, self.awaited().map(Address::participant).collect())
    }
}
