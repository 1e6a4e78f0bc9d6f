//! Finishes the transactions of the coordinator's earlier boots (the recovery process of Mohan, Lindsay, Obermarck
//! 1986, 2). It reads the log, resends decisions, queries last agents and answers by presumption.
//!
//! | the log says | the transaction is | what happens |
//! |--|--|--|
//! | nothing | never committed | inquiries get *abort*; a lone participant, which may have decided by itself, is asked |
//! | begun | presumed commit, undecided | abort: written, announced, acknowledged |
//! | delegated | with the agent | *asking*: the agent is asked until it says, and a refusal it must force first counts |
//! | decided | possibly announced | *telling*, until acknowledged, where the presumption requires that |
//! | ended | finished | remembered for clients |
//! | below the horizon | forgotten | participants hear the presumption, clients `Forgotten` |
//!
//! 1. Only a transaction's own coordinator presumes its outcome, and never for a future boot.
//! 2. Nothing is presumed if the decision may have been delegated.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::ledger::{Decision, Ledger, Logged, is_acknowledged, logged};
use super::record::CoordinatorRecord;
use super::wire::{Answer, Msg};
use crate::commit::{
    Address, CommitError, Digest, Effects, IoSeq, Mark, Outcome, Phase, Presumption, RecoverError, Recovered, Request,
    TxnId, TxnView, Wire,
};

/// The transactions that earlier boots delegated.
#[derive(Clone, Debug, Default)]
pub(super) struct Recovery {
    asking: BTreeMap<TxnId, AgentInquiry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct AgentInquiry {
    agent: NodeId,
    /// The prepared participants that wait for the outcome.
    others: BTreeSet<NodeId>,
    presumption: Presumption,
    /// Whether the delegation is logged. Otherwise it is inferred from a client's retry.
    is_logged: bool,
    since: Nanos,
}

/// A transaction's last logged state.
enum LoggedState {
    Begun(Vec<NodeId>),
    Delegated { presumption: Presumption, agent: NodeId, others: Vec<NodeId> },
    Decided { presumption: Presumption, outcome: Outcome, participants: Vec<NodeId> },
    Ended(Option<Outcome>),
}

impl Recovery {
    /// Reads the log and resumes.
    pub(super) fn replay(
        ledger: &mut Ledger,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        let mut left = BTreeMap::new();
        for (index, bytes) in from.records.iter().enumerate() {
            let record = CoordinatorRecord::decode(bytes.clone());
            let record = record.map_err(|source| RecoverError::Record { index, source })?;
            replay_record(ledger, &mut left, record).ok_or(RecoverError::Contradiction { index })?;
        }
        let mut recovery = Self::default();
        let first = left.iter().find(|(_, l)| !matches!(l, LoggedState::Ended(_))).map(|(txn, _)| *txn);
        let mark = ledger.mark(first);
        for (txn, left) in left {
            recovery.resume(ledger, now, (txn, mark), left, out);
        }
        Ok(recovery)
    }

    fn resume(
        &mut self,
        ledger: &mut Ledger,
        now: Nanos,
        (txn, mark): (TxnId, Mark),
        left: LoggedState,
        out: &mut Effects<Msg>,
    ) {
        match left {
            LoggedState::Begun(participants) => {
                let (presumption, outcome) = (Presumption::Commit, Outcome::Abort);
                let participants = participants.into_iter().collect();
                let decision = Decision { txn, presumption, outcome, participants, request: None };
                ledger.decide(now, decision, logged(presumption, outcome), mark, out);
            }
            LoggedState::Delegated { presumption, agent, others } => {
                let others = others.into_iter().collect();
                self.ask(
                    ledger,
                    now,
                    txn,
                    AgentInquiry { agent, others, presumption, is_logged: true, since: now },
                    out,
                );
            }
            LoggedState::Decided { presumption, outcome, participants } => {
                ledger.remember_written(txn, outcome);
                if is_acknowledged(presumption, outcome) && !participants.is_empty() {
                    let participants = participants.into_iter().collect();
                    let decision = Decision { txn, presumption, outcome, participants, request: None };
                    ledger.tell(now, decision, mark, IoSeq::NONE, out);
                }
            }
            LoggedState::Ended(Some(outcome)) => ledger.remember(txn, outcome, outcome == Outcome::Commit),
            LoggedState::Ended(None) => {}
        }
    }

    fn ask(&mut self, ledger: &mut Ledger, now: Nanos, txn: TxnId, asking: AgentInquiry, out: &mut Effects<Msg>) {
        let AgentInquiry { agent, presumption, .. } = asking;
        out.send(txn, Address::participant(agent), Msg::Inquire { txn, presumption }, IoSeq::NONE);
        ledger.timers.arm(txn, now.after(ledger.config.resend));
        self.asking.insert(txn, asking);
    }

    /// A client asks again for a transaction of an earlier boot.
    pub(super) fn on_commit_again(
        &mut self,
        ledger: &mut Ledger,
        now: Nanos,
        request: &Request,
        out: &mut Effects<Msg>,
    ) {
        let txn = request.txn;
        if self.asking.contains_key(&txn) {
            return;
        }
        if txn.mark() < ledger.horizon() {
            return out.reply(txn, Err(CommitError::Forgotten), IoSeq::NONE);
        }
        let limits = &ledger.config.limits;
        if let Err(error) = limits.check(&request.branches) {
            return out.reply(txn, Err(error), IoSeq::NONE);
        }
        if self.asking.len() + ledger.unacked_count() >= limits.transactions_max {
            return out.reply(txn, Err(CommitError::Busy { count_max: limits.transactions_max }), IoSeq::NONE);
        }
        if let [lone] = request.branches.as_slice() {
            let presumption = ledger.config.two_phase.presumption;
            let others = BTreeSet::new();
            let asking = AgentInquiry { agent: lone.node, others, presumption, is_logged: false, since: now };
            return self.ask(ledger, now, txn, asking, out);
        }
        let outcome = presume(ledger, txn, ledger.config.two_phase.presumption);
        ledger.remember(txn, outcome, false);
        out.reply(txn, Ok(outcome), IoSeq::NONE);
    }

    /// Handles an agent's decision.
    pub(super) fn on_answer(
        &mut self,
        ledger: &mut Ledger,
        now: Nanos,
        (from, txn): (NodeId, TxnId),
        answer: Answer,
        out: &mut Effects<Msg>,
    ) {
        let Some(asking) = self.asking.get(&txn).filter(|asking| asking.agent == from) else { return };
        match answer {
            Answer::Decided(outcome) => self.decide(ledger, now, txn, outcome, Logged::Lazily, out),
            // A lone participant that is prepared waits for a decision that was never written.
            Answer::Undecided if !asking.is_logged => {
                let outcome = presume(ledger, txn, asking.presumption);
                self.asking.remove(&txn);
                ledger.timers.disarm(txn);
                ledger.remember(txn, outcome, false);
                out.reply(txn, Ok(outcome), IoSeq::NONE);
            }
            Answer::Undecided => {}
            // The agent forgot it below our mark, so all participants already know the outcome.
            Answer::Unknown => {
                let was_logged = asking.is_logged;
                self.asking.remove(&txn);
                ledger.timers.disarm(txn);
                if was_logged {
                    ledger.journal.lazy(CoordinatorRecord::Ended { txn }.to_bytes(), out);
                }
                out.reply(txn, Err(CommitError::Forgotten), IoSeq::NONE);
            }
        }
    }

    /// Adopts the decision of an agent or an operator.
    pub(super) fn decide(
        &mut self,
        ledger: &mut Ledger,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        logged: Logged,
        out: &mut Effects<Msg>,
    ) {
        let mark = ledger.mark(self.asking.keys().next().copied());
        let Some(AgentInquiry { others, presumption, is_logged, .. }) = self.asking.remove(&txn) else { return };
        ledger.timers.disarm(txn);
        let decision = Decision { txn, presumption, outcome, participants: others, request: None };
        ledger.decide(now, decision, if is_logged { logged } else { Logged::Never }, mark, out);
    }

    /// Asks the agent again.
    pub(super) fn on_timeout(&mut self, ledger: &mut Ledger, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) -> bool {
        let Some(asking) = self.asking.get(&txn).cloned() else { return false };
        self.ask(ledger, now, txn, asking, out);
        true
    }

    /// Whether the decision of `txn` lies with an agent.
    pub(super) fn is_asking(&self, txn: TxnId) -> bool {
        self.asking.contains_key(&txn)
    }

    /// The oldest transaction whose decision lies with an agent.
    pub(super) fn oldest(&self) -> Option<TxnId> {
        self.asking.keys().next().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.asking.len()
    }

    pub(super) fn checkpoint(&self, records: &mut Vec<CoordinatorRecord>) {
        for (txn, asking) in self.asking.iter().filter(|(_, asking)| asking.is_logged) {
            let AgentInquiry { agent, presumption, .. } = *asking;
            let others = asking.others.iter().copied().collect();
            records.push(CoordinatorRecord::Delegated { txn: *txn, presumption, agent, others });
        }
    }

    pub(super) fn view(&self, txns: &mut Vec<TxnView>) {
        txns.extend(self.asking.iter().map(|(txn, asking)| TxnView {
            txn: *txn,
            phase: Phase::Terminating,
            outcome: None,
            heuristic: None,
            settled_by: Bytes::new(),
            waits_for: vec![Address::participant(asking.agent)],
            since: asking.since,
        }));
    }

    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        to.ordered(&self.asking, |to, (txn, asking)| {
            to.txn(*txn);
            to.node(asking.agent);
            to.unordered(&asking.others, |to, node| to.node(*node));
            to.u64(asking.presumption as u64);
            to.bool(asking.is_logged);
        });
    }
}

/// The presumed outcome of a transaction without a log record.
pub(super) fn presume(ledger: &Ledger, txn: TxnId, presumption: Presumption) -> Outcome {
    let is_forgotten = txn.mark() < ledger.horizon();
    let outcome = match presumption {
        Presumption::Commit if is_forgotten => Outcome::Commit,
        // Above the horizon every commit is remembered, whatever is presumed.
        _ => Outcome::Abort,
    };
    #[cfg(feature = "mutants")]
    if ledger.config.has(crate::commit::Mutant::PresumptionReversed) {
        return if outcome == Outcome::Commit { Outcome::Abort } else { Outcome::Commit };
    }
    outcome
}

/// Replays one record. Returns `None` if it contradicts earlier records.
fn replay_record(
    ledger: &mut Ledger,
    left: &mut BTreeMap<TxnId, LoggedState>,
    record: CoordinatorRecord,
) -> Option<()> {
    match record {
        CoordinatorRecord::Begun { txn, participants } => {
            if left.insert(txn, LoggedState::Begun(participants)).is_some() {
                return None;
            }
        }
        CoordinatorRecord::Delegated { txn, presumption, agent, others } => {
            if !matches!(left.get(&txn), None | Some(LoggedState::Begun(_))) {
                return None;
            }
            left.insert(txn, LoggedState::Delegated { presumption, agent, others });
        }
        CoordinatorRecord::Decided { txn, presumption, outcome, participants } => {
            if let Some(LoggedState::Decided { outcome: before, .. } | LoggedState::Ended(Some(before))) =
                left.get(&txn)
                && *before != outcome
            {
                return None;
            }
            left.insert(txn, LoggedState::Decided { presumption, outcome, participants });
        }
        CoordinatorRecord::Ended { txn } => {
            let outcome = match left.get(&txn)? {
                LoggedState::Decided { outcome, .. } => Some(*outcome),
                LoggedState::Delegated { .. } => None,
                LoggedState::Begun(_) | LoggedState::Ended(_) => return None,
            };
            left.insert(txn, LoggedState::Ended(outcome));
        }
        CoordinatorRecord::Horizon { mark } => ledger.raise_horizon(mark),
        CoordinatorRecord::Damaged { txn, node, taken, decided } => ledger.recover_damage(txn, node, taken, decided),
        CoordinatorRecord::Forgotten { txn } => {
            ledger.forget_by_hand(txn);
        }
        CoordinatorRecord::Audit { txn, outcome, by } => ledger.audit(txn, outcome, by),
    }
    Some(())
}
