//! State shared by the coordinator and recovery: the log, remembered outcomes and unacknowledged decisions.
//!
//! 1. A commit is remembered and durable before it is announced.
//! 2. A decision is forgotten only when the presumption gives the right answer to every participant that may be in
//!    doubt (Mohan, Lindsay, Obermarck 1986, 3).
//! 3. The low-water mark never passes a transaction that is not finished, or whose decision, made by an agent, is not
//!    yet durable here: the agent forgets it below the mark. It never decreases.
//!
//! | presumption | commit: record, acknowledged | abort: record, acknowledged | unknown means |
//! |--|--|--|--|
//! | nothing | forced, yes | forced, yes | abort (the "hidden presumption" of basic 2PC) |
//! | abort | forced, yes | none, no | abort |
//! | commit | forced, no | lazy, yes | commit, if below the horizon; above it nothing was begun |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::record::CoordinatorRecord;
use super::wire::Msg;
use crate::commit::{
    Address, CommitError, Config, Digest, Effects, Event, IoSeq, Journal, Mark, Outcome, Phase, Presumption, Recovered,
    Timers, TxnId, TxnView, Wire,
};

#[derive(Clone, Debug)]
pub(super) struct Ledger {
    pub(super) config: Arc<Config>,
    /// This boot: the incarnation of the transactions begun now.
    pub(super) boot: u64,
    pub(super) journal: Journal,
    pub(super) timers: Timers,
    unacked_decisions: BTreeMap<TxnId, UnackedDecision>,
    /// The outcomes of transactions, for repeated queries. Holds every key of `unacked_decisions`.
    remembered: BTreeMap<TxnId, Remembered>,
    /// Outcomes below this may have been evicted. Never decreases within a boot.
    horizon: Mark,
    /// Unforced outcomes that are not durable yet, with their writes. The mark does not pass them.
    unsynced_outcomes: BTreeMap<TxnId, IoSeq>,
    /// Participants whose heuristic outcome conflicts with the decision.
    damaged: BTreeMap<TxnId, Vec<Damage>>,
    /// Manual decisions made in place of an agent, with their audit notes, until they are cleared.
    by_hand: BTreeMap<TxnId, (Outcome, Bytes)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct UnackedDecision {
    presumption: Presumption,
    outcome: Outcome,
    /// Invariant: not empty.
    unacked: BTreeSet<NodeId>,
    since: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Remembered {
    pub(super) outcome: Outcome,
    /// The write that makes it durable. There is none if it matches the presumption.
    pub(super) after: IoSeq,
    /// A hash of the request, if this boot saw it.
    pub(super) request: Option<u128>,
    /// The outcome is logged and must be kept in checkpoints.
    is_logged: bool,
    /// The outcome stays in the log until the transaction ends.
    is_written: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Damage {
    node: NodeId,
    taken: Outcome,
    decided: Outcome,
}

/// A decision to announce.
pub(super) struct Decision {
    pub(super) txn: TxnId,
    pub(super) presumption: Presumption,
    pub(super) outcome: Outcome,
    /// The participants that may be in doubt.
    pub(super) participants: BTreeSet<NodeId>,
    pub(super) request: Option<u128>,
}

/// How a decision is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Logged {
    /// It must be durable before it is announced.
    Forced,
    /// It can be recovered from another site.
    Lazily,
    /// It matches the presumption.
    Never,
}

/// Whether the coordinator remembers the outcome until all have acknowledged it.
pub(super) fn is_acknowledged(presumption: Presumption, outcome: Outcome) -> bool {
    match presumption {
        Presumption::Nothing => true,
        Presumption::Abort => outcome == Outcome::Commit,
        Presumption::Commit => outcome == Outcome::Abort,
    }
}

/// How the outcome of an ordinary vote is written.
pub(super) fn logged(presumption: Presumption, outcome: Outcome) -> Logged {
    match (presumption, outcome) {
        (_, Outcome::Commit) | (Presumption::Nothing, Outcome::Abort) => Logged::Forced,
        (Presumption::Commit, Outcome::Abort) => Logged::Lazily,
        (Presumption::Abort, Outcome::Abort) => Logged::Never,
    }
}

impl Ledger {
    pub(super) fn recovered(config: Arc<Config>, from: &Recovered) -> Self {
        let journal = Journal::recovered(from, config.checkpoint_records);
        Self {
            config,
            boot: from.boot,
            journal,
            timers: Timers::default(),
            unacked_decisions: BTreeMap::new(),
            remembered: BTreeMap::new(),
            horizon: Mark::default(),
            unsynced_outcomes: BTreeMap::new(),
            damaged: BTreeMap::new(),
            by_hand: BTreeMap::new(),
        }
    }

    pub(super) const fn horizon(&self) -> Mark {
        self.horizon
    }

    pub(super) fn raise_horizon(&mut self, mark: Mark) {
        self.horizon = self.horizon.max(mark);
    }

    pub(super) fn remembered(&self, txn: TxnId) -> Option<Remembered> {
        self.remembered.get(&txn).copied()
    }

    /// How many decisions are still to be acknowledged.
    pub(super) fn unacked_count(&self) -> usize {
        self.unacked_decisions.len()
    }

    /// Whether too many outcomes are remembered to begin a transaction, because an old one holds back the mark.
    pub(super) fn is_full(&self) -> bool {
        let limits = &self.config.limits;
        self.remembered.len() >= limits.remembered_max.saturating_add(limits.transactions_max)
    }

    /// The low-water mark, given the oldest transaction that has no decision.
    pub(super) fn mark(&self, undecided: Option<TxnId>) -> Mark {
        let new = Mark { incarnation: self.boot, seq: 1 }.max(self.horizon);
        let oldest = self.oldest(undecided).map(TxnId::mark);
        oldest.map_or(new, |oldest| oldest.min(new))
    }

    /// The oldest transaction that the mark must not pass.
    fn oldest(&self, undecided: Option<TxnId>) -> Option<TxnId> {
        let (unacked_decisions, unsynced_outcomes) =
            (self.unacked_decisions.keys().next().copied(), self.unsynced_outcomes.keys().next().copied());
        [undecided, unacked_decisions, unsynced_outcomes].into_iter().flatten().min()
    }

    /// Every write up to `seq` is durable.
    pub(super) fn on_persisted(&mut self, seq: IoSeq) {
        self.journal.persisted(seq);
        self.unsynced_outcomes.retain(|_, write| *write > seq);
    }

    /// Restores a fully acknowledged decision of an earlier boot.
    pub(super) fn remember(&mut self, txn: TxnId, outcome: Outcome, is_logged: bool) {
        let known = Remembered { outcome, after: IoSeq::NONE, request: None, is_logged, is_written: is_logged };
        self.remembered.insert(txn, known);
    }

    /// Restores a logged decision of an earlier boot, which may still need announcing.
    pub(super) fn remember_written(&mut self, txn: TxnId, outcome: Outcome) {
        let is_logged = outcome == Outcome::Commit;
        let known = Remembered { outcome, after: IoSeq::NONE, request: None, is_logged, is_written: true };
        self.remembered.insert(txn, known);
    }

    /// Writes a decision, remembers it, answers the client, and tells the participants.
    pub(super) fn decide(
        &mut self,
        now: Nanos,
        decision: Decision,
        logged: Logged,
        mark: Mark,
        out: &mut Effects<Msg>,
    ) {
        let Decision { txn, presumption, outcome, request, .. } = decision;
        let record = || {
            let participants = decision.participants.iter().copied().collect();
            CoordinatorRecord::Decided { txn, presumption, outcome, participants }.to_bytes()
        };
        #[cfg_attr(not(feature = "mutants"), expect(unused_mut, reason = "only a mutant changes it"))]
        let mut after = match logged {
            Logged::Forced => self.journal.force(record(), out),
            Logged::Lazily => {
                // The agent forgets its decision below the mark, so the mark must wait for this write.
                let write = self.journal.lazy(record(), out);
                self.unsynced_outcomes.insert(txn, write);
                IoSeq::NONE
            }
            Logged::Never => IoSeq::NONE,
        };
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::DecisionBeforeDurable) {
            after = IoSeq::NONE;
        }
        let is_written = logged != Logged::Never;
        let is_logged = is_written && outcome == Outcome::Commit;
        self.remembered.insert(txn, Remembered { outcome, after, request, is_logged, is_written });
        out.reply(txn, Ok(outcome), after);
        self.tell(now, decision, mark, after, out);
    }

    /// Announces a logged decision, and waits for acknowledgements if the presumption requires them.
    pub(super) fn tell(&mut self, now: Nanos, decision: Decision, mark: Mark, after: IoSeq, out: &mut Effects<Msg>) {
        let Decision { txn, presumption, outcome, participants, .. } = decision;
        let ack = is_acknowledged(presumption, outcome);
        for node in &participants {
            out.send(txn, Address::participant(*node), Msg::Decision { txn, mark, outcome, ack }, after);
        }
        #[cfg(feature = "mutants")]
        let ack = ack && !self.config.has(crate::commit::Mutant::ForgottenBeforeAcks);
        if participants.is_empty() {
            // No acknowledgement is outstanding, and a one-phase commit has no record, so no *ended* record is needed.
            self.unacked_decisions.remove(&txn);
            self.timers.disarm(txn);
            return;
        }
        if !ack {
            return self.end(txn, presumption, out);
        }
        self.unacked_decisions.insert(txn, UnackedDecision { presumption, outcome, unacked: participants, since: now });
        self.timers.arm(txn, now.after(self.config.resend));
    }

    /// Ends a transaction whose outcome all participants know.
    fn end(&mut self, txn: TxnId, presumption: Presumption, out: &mut Effects<Msg>) {
        self.unacked_decisions.remove(&txn);
        self.timers.disarm(txn);
        let Some(known) = self.remembered.get(&txn) else { return };
        if is_acknowledged(presumption, known.outcome) && known.is_written {
            self.journal.lazy(CoordinatorRecord::Ended { txn }.to_bytes(), out);
        }
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::ForgottenBeforeAcks) {
            self.remembered.remove(&txn);
        }
    }

    /// Forgets the oldest outcomes beyond the limit, as far as no unfinished transaction is older.
    pub(super) fn evict(&mut self, undecided: Option<TxnId>) {
        let oldest = self.oldest(undecided);
        while self.remembered.len() > self.config.limits.remembered_max {
            let Some((first, _)) = self.remembered.first_key_value() else { return };
            if oldest.is_some_and(|oldest| oldest <= *first) {
                return;
            }
            let Mark { incarnation, seq } = first.mark();
            self.horizon = self.horizon.max(Mark { incarnation, seq: seq + 1 });
            self.remembered.pop_first();
        }
    }

    pub(super) fn on_ack(&mut self, from: NodeId, txn: TxnId, heuristic: Option<Outcome>, out: &mut Effects<Msg>) {
        if let Some(taken) = heuristic {
            // A participant reports this only after receiving the opposite outcome, possibly by presumption.
            let told = if taken == Outcome::Commit { Outcome::Abort } else { Outcome::Commit };
            let decided = self.remembered.get(&txn).map_or(told, |known| known.outcome);
            if taken != decided {
                self.on_damage(txn, Damage { node: from, taken, decided }, out);
            }
        }
        let Some(unacked_decisions) = self.unacked_decisions.get_mut(&txn) else { return };
        unacked_decisions.unacked.remove(&from);
        if unacked_decisions.unacked.is_empty() {
            let presumption = unacked_decisions.presumption;
            self.end(txn, presumption, out);
        }
    }

    fn on_damage(&mut self, txn: TxnId, damage: Damage, out: &mut Effects<Msg>) {
        let known = self.damaged.entry(txn).or_default();
        if known.contains(&damage) {
            return;
        }
        known.push(damage);
        let Damage { node, taken, decided } = damage;
        self.journal.force(CoordinatorRecord::Damaged { txn, node, taken, decided }.to_bytes(), out);
        out.event(Event::Damage { txn, node, taken, decided });
    }

    /// Restores heuristic damage from the log.
    pub(super) fn recover_damage(&mut self, txn: TxnId, node: NodeId, taken: Outcome, decided: Outcome) {
        self.damaged.entry(txn).or_default().push(Damage { node, taken, decided });
    }

    /// Records that a manual decision conflicts with the agent's.
    pub(super) fn on_contradiction(&mut self, txn: TxnId, agent: NodeId, theirs: Outcome, out: &mut Effects<Msg>) {
        let Some(ours) = self.remembered.get(&txn).map(|known| known.outcome) else { return };
        if ours != theirs {
            self.on_damage(txn, Damage { node: agent, taken: theirs, decided: ours }, out);
        }
    }

    /// An operator decided in place of the agent.
    pub(super) fn audit(&mut self, txn: TxnId, outcome: Outcome, by: Bytes) {
        self.by_hand.insert(txn, (outcome, by));
    }

    /// Clears a manual decision and its damage. Returns whether there was any.
    pub(super) fn forget_by_hand(&mut self, txn: TxnId) -> bool {
        let is_audited = self.by_hand.remove(&txn).is_some();
        self.damaged.remove(&txn).is_some() || is_audited
    }

    /// Resends the decision to participants that have not acknowledged it.
    pub(super) fn on_ack_timeout(&mut self, now: Nanos, txn: TxnId, mark: Mark, out: &mut Effects<Msg>) {
        let Some(unacked_decisions) = self.unacked_decisions.get(&txn) else { return };
        let after = self.remembered.get(&txn).map_or(IoSeq::NONE, |known| known.after);
        for node in &unacked_decisions.unacked {
            let msg = Msg::Decision { txn, mark, outcome: unacked_decisions.outcome, ack: true };
            out.send(txn, Address::participant(*node), msg, after);
        }
        self.timers.arm(txn, now.after(self.config.resend));
    }

    /// Returns the records of a checkpoint.
    pub(super) fn checkpoint(&self, records: &mut Vec<CoordinatorRecord>) {
        records.push(CoordinatorRecord::Horizon { mark: self.horizon });
        for (txn, known) in &self.remembered {
            let unacked_decisions = self.unacked_decisions.get(txn);
            if !known.is_logged && unacked_decisions.is_none() {
                continue;
            }
            let participants = unacked_decisions.map(|t| t.unacked.iter().copied().collect()).unwrap_or_default();
            let presumption = unacked_decisions.map_or(Presumption::Abort, |t| t.presumption);
            records.push(CoordinatorRecord::Decided { txn: *txn, presumption, outcome: known.outcome, participants });
        }
        for (txn, (outcome, by)) in &self.by_hand {
            records.push(CoordinatorRecord::Audit { txn: *txn, outcome: *outcome, by: by.clone() });
        }
        for (txn, list) in &self.damaged {
            records.extend(list.iter().map(|damage| {
                let Damage { node, taken, decided } = *damage;
                CoordinatorRecord::Damaged { txn: *txn, node, taken, decided }
            }));
        }
    }

    /// About how many records a checkpoint would write.
    pub(super) fn live_records(&self) -> usize {
        self.remembered.len() + self.damaged.len() + self.by_hand.len()
    }

    pub(super) fn view(&self, txns: &mut Vec<TxnView>) {
        for (txn, known) in &self.remembered {
            let unacked_decisions = self.unacked_decisions.get(txn);
            txns.push(TxnView {
                txn: *txn,
                phase: if unacked_decisions.is_some() { Phase::Deciding } else { Phase::Finished },
                outcome: Some(known.outcome),
                heuristic: self.heuristic(*txn),
                settled_by: self.settled_by(*txn),
                waits_for: unacked_decisions
                    .map(|t| t.unacked.iter().map(|n| Address::participant(*n)).collect())
                    .unwrap_or_default(),
                since: unacked_decisions.map_or(Nanos::ZERO, |t| t.since),
            });
        }
        // Uncleared damage and manual decisions are shown even below the horizon.
        let kept: BTreeSet<TxnId> = self.damaged.keys().chain(self.by_hand.keys()).copied().collect();
        txns.extend(kept.into_iter().filter(|txn| !self.remembered.contains_key(txn)).map(|txn| {
            let damage = self.damaged.get(&txn).and_then(|list| list.first());
            let by_hand = self.by_hand.get(&txn).map(|(outcome, _)| *outcome);
            TxnView {
                txn,
                phase: Phase::Finished,
                outcome: damage.map(|damage| damage.decided).or(by_hand),
                heuristic: self.heuristic(txn),
                settled_by: self.settled_by(txn),
                waits_for: Vec::new(),
                since: Nanos::ZERO,
            }
        }));
    }

    /// The heuristic outcome applied here or by a participant.
    fn heuristic(&self, txn: TxnId) -> Option<Outcome> {
        let damage = self.damaged.get(&txn).and_then(|list| list.first()).map(|damage| damage.taken);
        damage.or_else(|| self.by_hand.get(&txn).map(|(outcome, _)| *outcome))
    }

    fn settled_by(&self, txn: TxnId) -> Bytes {
        self.by_hand.get(&txn).map(|(_, by)| by.clone()).unwrap_or_default()
    }

    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        to.u64(self.boot);
        to.mark(self.horizon);
        self.timers.digest(to);
        to.ordered(&self.unacked_decisions, |to, (txn, unacked_decisions)| {
            to.txn(*txn);
            to.u64(unacked_decisions.presumption as u64);
            to.outcome(Some(unacked_decisions.outcome));
            to.unordered(&unacked_decisions.unacked, |to, node| to.node(*node));
        });
        to.ordered(&self.remembered, |to, (txn, known)| {
            to.txn(*txn);
            to.outcome(Some(known.outcome));
            to.bool(known.is_logged);
            to.bool(self.journal.is_durable(known.after));
        });
        to.ordered(&self.unsynced_outcomes, |to, (txn, _)| to.txn(*txn));
        to.ordered(&self.damaged, |to, (txn, list)| {
            to.txn(*txn);
            to.unordered(list, |to, damage| {
                to.node(damage.node);
                to.outcome(Some(damage.taken));
            });
        });
    }

    pub(super) fn check_invariants(&self) {
        for (txn, unacked_decisions) in &self.unacked_decisions {
            let known = self.remembered.get(txn).map(|known| known.outcome);
            assert_eq!(known, Some(unacked_decisions.outcome), "{txn:?}: the announced and remembered outcomes differ");
            assert!(!unacked_decisions.unacked.is_empty(), "{txn:?}: fully acknowledged but not ended");
        }
    }

    /// Answers a client that asks about a finished transaction; `None`: nothing is remembered.
    pub(super) fn reply_again(&self, txn: TxnId, request: u128, out: &mut Effects<Msg>) -> Option<()> {
        let known = self.remembered(txn)?;
        let is_same = known.request.is_none_or(|first| first == request);
        let result = if is_same { Ok(known.outcome) } else { Err(CommitError::Conflict) };
        out.reply(txn, result, known.after);
        Some(())
    }
}
