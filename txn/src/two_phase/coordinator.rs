//! The coordinator of two-phase commit: begins transactions, collects votes, decides and announces outcomes (Gray 1978,
//! 5.8.3.3; Mohan, Lindsay, Obermarck 1986, 2–4).
//!
//! ```text
//!            all yes, last agent        it says
//! VOTING ───────────────────▶ DELEGATED ───────┐
//!   │ ╰─ all yes / a no / too late ───────────▶ TELLING ── all acknowledged ──▶ remembered
//!   ╰─ all read-only ──────────────────────────────────────────────────────────▶ remembered
//! ```
//!
//! | state | holds | on | does | next |
//! |--|--|--|--|--|
//! | – | | `Commit` | presumed commit: force *begun*; send `Prepare` | VOTING |
//! | – | | `Commit`, one participant | send `Prepare` that decides | DELEGATED |
//! | VOTING | whose votes are missing | `Vote` yes | the last: force *decided commit*, then tell | TELLING |
//! | VOTING | | the last `Vote`, with a last agent | force *delegated*, then send `Prepare` that decides | DELEGATED |
//! | VOTING | | `Vote` no, or asked `vote_attempts` times | decide abort; notify possible yes voters | TELLING |
//! | VOTING | | `Vote` read-only from all | nothing is written | remembered |
//! | DELEGATED | the agent | `Answer` decided | write lazily: the agent can be asked again; tell the others | TELLING |
//! | TELLING | missing acknowledgements | `Ack` | the last: write *ended*, lazily | remembered |
//!
//! `ledger.rs` lists which decisions are logged and acknowledged. `recovery.rs` describes crash recovery.
//!
//! 1. No `Prepare` before *begun* is durable; no `Decision(commit)` before *decided* is; no deciding `Prepare` of a
//!    last agent before *delegated* is.
//! 2. After delegating, the coordinator does not decide, unless an operator intervenes.
//! 3. Once delegated, the coordinator decides nothing (unless an operator does, audited).
//!
//! Deviations: `Prepare` carries the work. A finished commit stays in the log until it is below the horizon, so that a
//! client can retry after a crash. A fully read-only transaction leaves no record and counts as aborted after a crash,
//! which is harmless because it changed nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::ledger::{Decision, Ledger, Logged, logged};
use super::record::CoordinatorRecord;
use super::recovery::{Recovery, presume};
use super::wire::{Answer, Mode, Msg};
use crate::commit::{
    Address, Branch, CommitError, Config, Digest, Effect, Effects, Event, Input, IoSeq, Mark, Outcome, Phase,
    Presumption, RecoverError, Recovered, Request, Role, SettleError, TxnId, TxnView, View, Vote, Wire,
};

/// The coordinator's machine.
#[derive(Clone, Debug)]
pub struct Coordinator {
    ledger: Ledger,
    /// Transactions of this boot without a decision.
    live: BTreeMap<TxnId, Live>,
    /// Unfinished transactions of earlier boots.
    recovery: Recovery,
    is_stopped: bool,
}

#[derive(Clone, Debug)]
struct Live {
    branches: Vec<Branch>,
    request: u128,
    presumption: Presumption,
    /// The write that must be durable before any `Prepare`.
    after: IoSeq,
    stage: Stage,
    since: Nanos,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Voting {
        /// Invariant: not empty.
        missing: BTreeSet<NodeId>,
        yes: BTreeSet<NodeId>,
        /// How often they were asked.
        attempts: u32,
        /// The last agent, which decides once all others have prepared.
        agent: Option<NodeId>,
    },
    Delegated {
        agent: NodeId,
        /// The prepared participants that wait for the outcome.
        others: BTreeSet<NodeId>,
        /// Lone participant: nothing was written.
        is_one_phase: bool,
    },
}

impl Coordinator {
    /// Rebuilds the coordinator from its log; resumes what earlier boots left.
    ///
    /// # Errors
    /// As [`Protocol::recover`](crate::commit::Protocol::recover).
    pub fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        config.validate()?;
        let mut ledger = Ledger::recovered(config, from);
        let recovery = Recovery::replay(&mut ledger, now, from, out)?;
        Ok(Self { ledger, live: BTreeMap::new(), recovery, is_stopped: false })
    }

    /// As [`Protocol::step`](crate::commit::Protocol::step).
    pub fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.is_stopped {
            if let Input::Commit(request) = input {
                out.reply(request.txn, Err(CommitError::Stopped), IoSeq::NONE);
            }
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Timeout => self.on_timeout(now, out),
            Input::Persisted(seq) => self.ledger.on_persisted(seq),
            Input::Commit(request) => self.on_commit(now, request, out),
            Input::Resource(_) => debug_assert!(false, "a coordinator has no resource"),
            Input::Settle { txn, outcome, by } => self.on_settle(now, txn, outcome, by, out),
            Input::Forget { txn } => self.on_forget(txn, out),
            Input::NoSpace => self.ledger.journal.no_space(),
            Input::IoFailed => self.become_stopped(out),
        }
        self.ledger.evict(self.oldest_undecided());
        self.checkpoint_if_due(out);
    }

    /// When to step with [`Input::Timeout`] next.
    pub fn next_deadline(&self) -> Option<Nanos> {
        if self.is_stopped { None } else { self.ledger.timers.next_deadline() }
    }

    /// Returns the status of each transaction.
    pub fn view(&self) -> View {
        let mut txns = Vec::new();
        self.ledger.view(&mut txns);
        self.recovery.view(&mut txns);
        txns.extend(self.live.iter().map(|(txn, live)| live.view(*txn)));
        txns.sort_by_key(|view| view.txn);
        View { role: Role::Coordinator, txns, mark: Some(self.mark()), is_stopped: self.is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub fn digest(&self, to: &mut Digest<'_>) {
        self.ledger.digest(to);
        self.recovery.digest(to);
        to.bool(self.is_stopped);
        to.ordered(&self.live, |to, (txn, live)| {
            to.txn(*txn);
            live.digest(to);
            to.bool(self.ledger.journal.is_durable(live.after));
        });
    }

    /// Panics if an invariant does not hold.
    pub fn check_invariants(&self) {
        self.ledger.check_invariants();
        let mark = self.mark();
        for (txn, live) in &self.live {
            assert!(self.ledger.remembered(*txn).is_none(), "{txn:?}: decided and yet live");
            assert!(txn.mark() >= mark, "{txn:?}: the mark passed it");
            if let Stage::Voting { missing, yes, .. } = &live.stage {
                assert!(!missing.is_empty(), "{txn:?}: all have voted");
                assert!(missing.is_disjoint(yes), "{txn:?}: voted and missing");
            }
        }
    }

    fn on_commit(&mut self, now: Nanos, request: Request, out: &mut Effects<Msg>) {
        let txn = request.txn;
        let hash = hash_of(&request.branches);
        if txn.coordinator != self.ledger.config.node || txn.incarnation > self.ledger.boot || txn.incarnation == 0 {
            return out.reply(txn, Err(CommitError::Foreign), IoSeq::NONE);
        }
        if let Some(live) = self.live.get(&txn) {
            if live.request != hash {
                out.reply(txn, Err(CommitError::Conflict), IoSeq::NONE);
            }
            return;
        }
        if self.ledger.reply_again(txn, hash, out).is_some() {
            return;
        }
        if txn.incarnation < self.ledger.boot {
            return self.recovery.on_commit_again(&mut self.ledger, now, &request, out);
        }
        match self.check(&request) {
            Err(error) => out.reply(txn, Err(error), IoSeq::NONE),
            Ok(()) => self.begin(now, request, hash, out),
        }
    }

    fn check(&self, request: &Request) -> Result<(), CommitError> {
        if request.txn.mark() < self.ledger.horizon() {
            return Err(CommitError::Forgotten);
        }
        let limits = &self.ledger.config.limits;
        limits.check(&request.branches)?;
        let under_way = self.live.len() + self.recovery.len() + self.ledger.unacked_count();
        if under_way >= limits.transactions_max || self.ledger.is_full() {
            return Err(CommitError::Busy { count_max: limits.transactions_max });
        }
        Ok(())
    }

    fn begin(&mut self, now: Nanos, request: Request, hash: u128, out: &mut Effects<Msg>) {
        let Request { txn, branches } = request;
        let options = &self.ledger.config.two_phase;
        let presumption = options.presumption;
        let nodes: BTreeSet<NodeId> = branches.iter().map(|branch| branch.node).collect();
        let last = branches.last().map(|branch| branch.node);
        let stage = match last {
            Some(agent) if branches.len() == 1 && options.one_phase => {
                Stage::Delegated { agent, others: BTreeSet::new(), is_one_phase: true }
            }
            _ => {
                let agent = last.filter(|_| branches.len() > 1 && options.last_agent);
                let missing = nodes.iter().copied().filter(|node| Some(*node) != agent).collect();
                Stage::Voting { missing, yes: BTreeSet::new(), attempts: 1, agent }
            }
        };
        let mut after = IoSeq::NONE;
        if presumption == Presumption::Commit && matches!(stage, Stage::Voting { .. }) {
            let participants = nodes.into_iter().collect();
            after = self.ledger.journal.force(CoordinatorRecord::Begun { txn, participants }.to_bytes(), out);
        }
        self.live.insert(txn, Live { branches, request: hash, presumption, after, stage, since: now });
        self.ask(now, txn, out);
    }

    /// Sends `Prepare` to all whose answer is missing, and waits.
    fn ask(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.mark();
        let Some(live) = self.live.get(&txn) else { return };
        let options = &self.ledger.config.two_phase;
        let peers: Vec<NodeId> = live.branches.iter().map(|branch| branch.node).collect();
        let decides = matches!(live.stage, Stage::Delegated { .. });
        for branch in live.branches.iter().filter(|branch| live.is_asked(branch.node)) {
            let mode = Mode {
                presumption: live.presumption,
                read_only: options.read_only,
                cooperative: options.cooperative,
                decides,
            };
            let msg = Msg::Prepare { txn, mark, mode, peers: peers.clone(), body: branch.body.clone() };
            out.send(txn, Address::participant(branch.node), msg, live.after);
        }
        self.ledger.timers.arm(txn, now.after(self.ledger.config.resend));
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        let txn = msg.txn();
        if txn.coordinator != self.ledger.config.node || from.role != Role::Participant {
            return out.event(Event::Misbehaved { from, txn, what: "sent a message meant for another coordinator" });
        }
        match msg {
            Msg::Vote { vote, .. } => self.on_vote(now, from.node, txn, vote, out),
            Msg::Ack { heuristic, .. } => self.ledger.on_ack(from.node, txn, heuristic, out),
            Msg::Inquire { presumption, .. } => self.on_inquire(from, txn, presumption, out),
            Msg::Answer { answer, .. } => self.on_answer(now, from.node, txn, answer, out),
            Msg::Prepare { .. } | Msg::Decision { .. } => {
                out.event(Event::Misbehaved {
                    from,
                    txn,
                    what: "sent a coordinator a message meant for a participant",
                });
            }
        }
    }

    fn on_vote(&mut self, now: Nanos, from: NodeId, txn: TxnId, vote: Vote, out: &mut Effects<Msg>) {
        let Some(live) = self.live.get_mut(&txn) else { return };
        let Stage::Voting { missing, yes, .. } = &mut live.stage else { return };
        if !missing.remove(&from) {
            #[cfg(feature = "mutants")]
            if self.ledger.config.has(crate::commit::Mutant::VoteCountedTwice) && yes.contains(&from) {
                missing.pop_first();
                if missing.is_empty() {
                    self.on_all_voted(now, txn, out);
                }
            }
            return;
        }
        match vote {
            Vote::Yes => {
                yes.insert(from);
            }
            Vote::ReadOnly => {}
            Vote::No => return self.decide(now, txn, Outcome::Abort, out),
        }
        if missing.is_empty() {
            self.on_all_voted(now, txn, out);
        }
    }

    fn on_all_voted(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let Some(live) = self.live.get_mut(&txn) else { return };
        let Stage::Voting { yes, agent, .. } = &mut live.stage else { return };
        let Some(agent) = *agent else { return self.decide(now, txn, Outcome::Commit, out) };
        let others = std::mem::take(yes);
        let record = CoordinatorRecord::Delegated {
            txn,
            presumption: live.presumption,
            agent,
            others: others.iter().copied().collect(),
        };
        live.stage = Stage::Delegated { agent, others, is_one_phase: false };
        live.since = now;
        live.after = self.ledger.journal.force(record.to_bytes(), out);
        self.ask(now, txn, out);
    }

    /// Decides by the votes.
    fn decide(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        let mark = self.mark();
        let Some(live) = self.live.remove(&txn) else { return };
        self.ledger.timers.disarm(txn);
        let Stage::Voting { missing, mut yes, .. } = live.stage else { return };
        assert!(outcome == Outcome::Abort || missing.is_empty(), "{txn:?}: committed without all votes");
        yes.extend(missing);
        let Live { presumption, request, .. } = live;
        let logged = match outcome {
            // All votes were read-only, so no participant needs the outcome.
            Outcome::Commit if yes.is_empty() && presumption == Presumption::Commit => Logged::Lazily,
            Outcome::Commit if yes.is_empty() => Logged::Never,
            _ => logged(presumption, outcome),
        };
        let decision = Decision { txn, presumption, outcome, participants: yes, request: Some(request) };
        self.ledger.decide(now, decision, logged, mark, out);
    }

    fn on_inquire(&self, from: Address, txn: TxnId, presumption: Presumption, out: &mut Effects<Msg>) {
        let is_open = self.live.contains_key(&txn) || self.recovery.is_asking(txn);
        if is_open {
            return out.send(txn, from, Msg::Answer { txn, answer: Answer::Undecided }, IoSeq::NONE);
        }
        let (outcome, after) = match self.ledger.remembered(txn) {
            Some(known) => (known.outcome, known.after),
            None if txn.incarnation > self.ledger.boot || self.is_never_begun(txn) => {
                return out.event(Event::Misbehaved {
                    from,
                    txn,
                    what: "asked about a transaction that was never started",
                });
            }
            None => (presume(&self.ledger, txn, presumption), IoSeq::NONE),
        };
        out.send(txn, from, Msg::Answer { txn, answer: Answer::Decided(outcome) }, after);
    }

    /// Of this boot, and neither live nor remembered nor forgotten.
    fn is_never_begun(&self, txn: TxnId) -> bool {
        #[cfg(feature = "mutants")]
        if self.ledger.config.has(crate::commit::Mutant::ForgottenBeforeAcks) {
            return false;
        }
        txn.incarnation == self.ledger.boot && txn.mark() >= self.ledger.horizon()
    }

    fn on_answer(&mut self, now: Nanos, from: NodeId, txn: TxnId, answer: Answer, out: &mut Effects<Msg>) {
        if self.recovery.is_asking(txn) {
            return self.recovery.on_answer(&mut self.ledger, now, (from, txn), answer, out);
        }
        let Answer::Decided(outcome) = answer else { return };
        let Some(live) = self.live.get(&txn) else { return self.ledger.on_contradiction(txn, from, outcome, out) };
        if matches!(&live.stage, Stage::Delegated { agent, .. } if *agent == from) {
            self.on_delegate_decided(now, txn, outcome, Logged::Lazily, out);
        }
    }

    fn on_delegate_decided(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        logged: Logged,
        out: &mut Effects<Msg>,
    ) {
        let mark = self.mark();
        let Some(live) = self.live.remove(&txn) else { return };
        self.ledger.timers.disarm(txn);
        let Live { presumption, request, stage, .. } = live;
        let Stage::Delegated { others, is_one_phase, .. } = stage else { return };
        // A lone participant stores the outcome itself, and is asked for it after a crash.
        let logged = if is_one_phase { Logged::Never } else { logged };
        let decision = Decision { txn, presumption, outcome, participants: others, request: Some(request) };
        self.ledger.decide(now, decision, logged, mark, out);
    }

    fn on_timeout(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        while let Some(txn) = self.ledger.timers.pop_due(now) {
            self.on_txn_timeout(now, txn, out);
        }
    }

    fn on_txn_timeout(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        if let Some(live) = self.live.get_mut(&txn) {
            if let Stage::Voting { attempts, .. } = &mut live.stage {
                if *attempts >= self.ledger.config.vote_attempts {
                    return self.decide(now, txn, Outcome::Abort, out);
                }
                *attempts += 1;
            }
            return self.ask(now, txn, out);
        }
        if !self.recovery.on_timeout(&mut self.ledger, now, txn, out) {
            let mark = self.mark();
            self.ledger.on_ack_timeout(now, txn, mark, out);
        }
    }

    fn on_settle(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, mut by: Bytes, out: &mut Effects<Msg>) {
        by.truncate(AUDIT_BYTES_MAX);
        let result = match self.live.get(&txn).map(|live| &live.stage) {
            // Before the decision, the coordinator may abort but not commit.
            Some(Stage::Voting { .. }) if outcome == Outcome::Abort => {
                self.decide(now, txn, outcome, out);
                Ok(())
            }
            Some(Stage::Voting { .. }) => Err(SettleError::NotInDoubt),
            Some(Stage::Delegated { .. }) => {
                self.audit(txn, outcome, by, out);
                self.on_delegate_decided(now, txn, outcome, Logged::Forced, out);
                Ok(())
            }
            None if self.recovery.is_asking(txn) => {
                self.audit(txn, outcome, by, out);
                self.recovery.decide(&mut self.ledger, now, txn, outcome, Logged::Forced, out);
                Ok(())
            }
            None => match self.ledger.remembered(txn) {
                Some(known) => Err(SettleError::Decided { outcome: known.outcome }),
                None => Err(SettleError::Unknown),
            },
        };
        let after = self.ledger.journal.last();
        out.push(Effect::Settled { txn, result, after });
    }

    fn audit(&mut self, txn: TxnId, outcome: Outcome, by: Bytes, out: &mut Effects<Msg>) {
        self.ledger.journal.force(CoordinatorRecord::Audit { txn, outcome, by: by.clone() }.to_bytes(), out);
        self.ledger.audit(txn, outcome, by.clone());
        out.event(Event::Heuristic { txn, outcome, by });
    }

    fn on_forget(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        let (result, after) = if self.ledger.forget_by_hand(txn) {
            (Ok(()), self.ledger.journal.force(CoordinatorRecord::Forgotten { txn }.to_bytes(), out))
        } else {
            (Err(SettleError::Unknown), IoSeq::NONE)
        };
        out.push(Effect::Settled { txn, result, after });
    }

    fn become_stopped(&mut self, out: &mut Effects<Msg>) {
        self.is_stopped = true;
        for txn in self.live.keys() {
            out.reply(*txn, Err(CommitError::Stopped), IoSeq::NONE);
        }
    }

    fn oldest_undecided(&self) -> Option<TxnId> {
        [self.live.keys().next().copied(), self.recovery.oldest()].into_iter().flatten().min()
    }

    fn mark(&self) -> Mark {
        self.ledger.mark(self.oldest_undecided())
    }

    fn checkpoint_if_due(&mut self, out: &mut Effects<Msg>) {
        let live = self.ledger.live_records() + self.live.len() + self.recovery.len();
        if !self.ledger.journal.is_checkpoint_due(live) {
            return;
        }
        let mut records = Vec::with_capacity(live + 1);
        self.ledger.checkpoint(&mut records);
        self.recovery.checkpoint(&mut records);
        records.extend(self.live.iter().filter_map(|(txn, live)| live.record(*txn)));
        self.ledger.journal.checkpoint(records.iter().map(Wire::to_bytes).collect(), out);
    }
}

impl Live {
    /// Whether an answer of `node` is missing.
    fn is_asked(&self, node: NodeId) -> bool {
        match &self.stage {
            Stage::Voting { missing, .. } => missing.contains(&node),
            Stage::Delegated { agent, .. } => *agent == node,
        }
    }

    /// The transaction's log record.
    fn record(&self, txn: TxnId) -> Option<CoordinatorRecord> {
        match &self.stage {
            Stage::Voting { .. } if self.presumption == Presumption::Commit => {
                let participants = self.branches.iter().map(|branch| branch.node).collect();
                Some(CoordinatorRecord::Begun { txn, participants })
            }
            Stage::Voting { .. } | Stage::Delegated { is_one_phase: true, .. } => None,
            Stage::Delegated { agent, others, .. } => {
                let (presumption, agent) = (self.presumption, *agent);
                Some(CoordinatorRecord::Delegated { txn, presumption, agent, others: others.iter().copied().collect() })
            }
        }
    }

    fn view(&self, txn: TxnId) -> TxnView {
        let asked = self.branches.iter().map(|branch| branch.node).filter(|node| self.is_asked(*node));
        TxnView {
            txn,
            phase: match self.stage {
                Stage::Voting { .. } => Phase::Voting,
                Stage::Delegated { .. } => Phase::Terminating,
            },
            outcome: None,
            heuristic: None,
            settled_by: Bytes::new(),
            waits_for: asked.map(Address::participant).collect(),
            since: self.since,
        }
    }

    fn digest(&self, to: &mut Digest<'_>) {
        to.u64(self.presumption as u64);
        to.unordered(&self.branches, |to, branch| {
            to.node(branch.node);
            to.bytes(&branch.body);
        });
        match &self.stage {
            Stage::Voting { missing, yes, attempts, agent } => {
                to.u64(u64::from(*attempts));
                to.unordered(missing, |to, node| to.node(*node));
                to.unordered(yes, |to, node| to.node(*node));
                to.unordered(agent, |to, node| to.node(*node));
            }
            Stage::Delegated { agent, others, is_one_phase } => {
                to.u64(u64::from(u32::MAX) + 1 + u64::from(*is_one_phase));
                to.node(*agent);
                to.unordered(others, |to, node| to.node(*node));
            }
        }
    }
}

/// The length at which an operator's audit note is truncated.
pub(super) const AUDIT_BYTES_MAX: usize = 1_024;

fn hash_of(branches: &[Branch]) -> u128 {
    let mut digest = Digest::default();
    digest.ordered(branches, |to, branch| {
        to.node(branch.node);
        to.bytes(&branch.body);
    });
    digest.finish()
}
