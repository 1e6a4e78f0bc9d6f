//! A leader resolves stalled transactions in its own ballot (Gray, Lamport 2006, 4.2, "the leader's phase 1"; Lamport
//! 2001, 2.2). There may be several at a time; they only delay each other.
//!
//! A coordinator or an in-doubt participant sends `Resolve`. F+1 is a majority of the acceptors. As in the paper, an
//! instance without a vote in ballot 0 is free.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Resolve` | `Phase1a` to all acceptors, in a new round | PROMISING |
//! | PROMISING | `Phase1b` of F+1 acceptors | chooses the outcome, `Phase2a` to all acceptors | PROPOSING |
//! | PROPOSING | `Phase2b` of F+1 acceptors | `Decide` to the participants, `Resolved` to the coordinator | DECIDED |
//! | PROMISING, PROPOSING | `Preempted` | records the round, waits for its timer | same |
//! | PROMISING, PROPOSING | `resend` passed, preempted | `Phase1a` in a round above | PROMISING |
//! | PROMISING, PROPOSING | `resend` passed | resend to acceptors that have not responded | same |
//! | PROMISING, PROPOSING | `Forgotten` | `Forgotten` to the requesters | – |
//! | PROMISING, PROPOSING | no space for another, and no request since `resend` passed | drop the resolution; requesters retry | – |
//! | DECIDED | `Resolve` | the outcome to the sender | DECIDED |
//!
//! 1. The outcome chosen is that of the highest round among F+1 responses; without one it is commit if every instance
//!    was voted *prepared* in ballot 0 by one of them, else abort. If ballot 0 chose commit, F+1 acceptors voted
//!    *prepared* in all instances, and one of them responds.
//! 2. A ballot proposes only once, because it includes the boot number and rounds increase within a boot. The leader
//!    therefore needs no log.
//! 3. The backoff grows with the round and the leader's position in the list of leaders, so that one of two rivals
//!    succeeds.
//!
//! Deviation: from round 1 on all instances are decided as one. The paper's leader proposes *aborted* in each free
//! instance; here it proposes *abort* for all, which gives the same outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::message::{Ballot, Msg, digest_accepted};
use crate::commit::{
    Address, Base, Config, Digest, Effects, Event, Input, IoSeq, LowWaterMark, LowWaterMarks, Outcome, Phase,
    RecoverError, Recovered, Role, Timers, TxnId, TxnView, View,
};

/// The leader's machine. It writes no log.
#[derive(Clone, Debug)]
pub struct Leader {
    config: Arc<Config>,
    boot: u64,
    timers: Timers,
    marks: LowWaterMarks,
    resolutions: BTreeMap<TxnId, Resolution>,
    /// The number of decided resolutions.
    decided: usize,
    /// New resolutions start above this round, so that ballots of evicted resolutions are not reused. Never decreases.
    rounds_used: u32,
    is_stopped: bool,
}

/// This leader's work on one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Resolution {
    /// Empty while the participants are unknown.
    participants: Vec<NodeId>,
    round: u32,
    /// The highest round that an acceptor has promised to another leader, or 0 if no acceptor has rejected this ballot.
    preempted: u32,
    /// The sites that have requested the outcome.
    requesters: BTreeSet<Address>,
    /// The resolution has timed out since the last request, so it may be evicted.
    is_idle: bool,
    stage: Stage,
    since: Nanos,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Promising(BTreeMap<NodeId, Promise>),
    Proposing { outcome: Outcome, voted: BTreeSet<NodeId> },
    Decided(Outcome),
}

/// An acceptor's response in phase 1.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Promise {
    /// The participants whose yes votes it has accepted in ballot 0.
    prepared: Vec<NodeId>,
    /// Its vote in a leader's ballot.
    accepted: Option<(Ballot, Outcome)>,
}

impl Leader {
    /// Starts a leader. It recovers only its boot number.
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub(super) fn recover(config: Arc<Config>, from: &Recovered) -> Result<Self, RecoverError> {
        config.validate()?;
        let timers = Timers::default();
        let marks = LowWaterMarks::default();
        let resolutions = BTreeMap::new();
        Ok(Self { config, boot: from.boot, timers, marks, resolutions, decided: 0, rounds_used: 0, is_stopped: false })
    }

    /// Processes one input.
    pub(super) fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.is_stopped {
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Timeout => {
                while let Some(txn) = self.timers.pop_due(now) {
                    self.on_resolution_timeout(now, txn, out);
                }
            }
            Input::IoFailed => self.is_stopped = true,
            Input::Resolve { txn, .. } | Input::Forget { txn } => super::nothing_to_resolve(txn, out),
            Input::Persisted(_) | Input::Commit(_) | Input::Resource(_) | Input::NoSpace => {}
        }
    }

    /// When to call `step(Timeout)` next.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.timers.next_deadline()
    }

    /// Returns the status of each transaction.
    pub(super) fn view(&self) -> View {
        let view = |(txn, resolution): (&TxnId, &Resolution)| {
            let silent = |heard: &dyn Fn(&NodeId) -> bool| {
                let acceptors = self.config.paxos.acceptors.iter();
                acceptors.filter(|node| !heard(node)).map(|node| Address::acceptor(*node)).collect()
            };
            let (phase, outcome, waits_for) = match &resolution.stage {
                Stage::Promising(promises) => (Phase::Voting, None, silent(&|node| promises.contains_key(node))),
                Stage::Proposing { voted, .. } => (Phase::Voting, None, silent(&|node| voted.contains(node))),
                Stage::Decided(outcome) => (Phase::Finished, Some(*outcome), Vec::new()),
            };
            TxnView {
                txn: *txn,
                phase,
                outcome,
                heuristic: None,
                resolved_by: Bytes::new(),
                waits_for,
                since: resolution.since,
            }
        };
        let txns = self.resolutions.iter().map(view).collect();
        View { role: Role::Leader, txns, mark: None, is_stopped: self.is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        to.bool(self.is_stopped);
        to.u64(self.boot);
        to.u64(u64::from(self.rounds_used));
        self.timers.digest(to);
        self.marks.digest(to);
        to.ordered(&self.resolutions, |to, (txn, resolution)| {
            to.txn(*txn);
            to.unordered(&resolution.participants, |to, node| to.node(*node));
            to.u64(u64::from(resolution.round));
            to.u64(u64::from(resolution.preempted));
            to.unordered(&resolution.requesters, |to, requester| to.address(*requester));
            // Idleness matters only when the table is full.
            to.bool(resolution.is_idle && self.resolutions.len() >= self.config.limits.transactions_max);
            match &resolution.stage {
                Stage::Promising(promises) => to.unordered(promises, |to, (node, promise)| {
                    to.node(*node);
                    to.unordered(&promise.prepared, |to, node| to.node(*node));
                    digest_accepted(promise.accepted, to);
                }),
                Stage::Proposing { outcome, voted } => {
                    to.outcome(Some(*outcome));
                    to.unordered(voted, |to, node| to.node(*node));
                }
                Stage::Decided(outcome) => {
                    to.u64(2);
                    to.outcome(Some(*outcome));
                }
            }
        });
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        let is_decided = |resolution: &&Resolution| matches!(resolution.stage, Stage::Decided(_));
        assert_eq!(
            self.resolutions.values().filter(is_decided).count(),
            self.decided,
            "decided resolutions are counted"
        );
        for (txn, resolution) in &self.resolutions {
            assert!(resolution.round > 0, "round 0 is the participants': {txn:?}");
            assert_eq!(
                is_decided(&resolution),
                !self.timers.is_armed(*txn),
                "an undecided resolution has a timer: {txn:?}"
            );
        }
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        let is_acceptor = from.role == Role::Acceptor && self.config.paxos.acceptors.contains(&from.node);
        match msg {
            Msg::Resolve { txn, mark, participants } if matches!(from.role, Role::Participant | Role::Coordinator) => {
                self.raise_mark(txn.coordinator, mark);
                self.on_resolve(now, from, txn, participants, out);
            }
            Msg::Phase1b { txn, ballot, participants, prepared, accepted } if is_acceptor => {
                if self.ballot(txn) == Some(ballot) {
                    self.on_phase_1b(now, from.node, txn, participants, Promise { prepared, accepted }, out);
                }
            }
            Msg::Phase2b { txn, ballot } if is_acceptor => self.on_phase_2b(now, from.node, txn, ballot, out),
            Msg::Preempted { txn, ballot, promised } if is_acceptor => {
                let mine = self.ballot(txn);
                if let Some(resolution) = self.resolutions.get_mut(&txn).filter(|_| mine == Some(ballot)) {
                    resolution.preempted = resolution.preempted.max(promised.round);
                }
            }
            Msg::Base(Base::Forgotten { txn }) if is_acceptor => self.on_forgotten(txn, out),
            msg => super::misbehaved(from, &msg, out),
        }
    }

    fn on_resolve(&mut self, now: Nanos, from: Address, txn: TxnId, participants: Vec<NodeId>, out: &mut Effects<Msg>) {
        if self.marks.covers(txn) {
            out.send(txn, from, Base::Forgotten { txn }.into(), IoSeq::NONE);
            return;
        }
        if participants.len() > self.config.limits.participants_max {
            out.event(Event::Misbehaved { from, txn, what: "listed too many participants" });
            return;
        }

        if let Some(resolution) = self.resolutions.get_mut(&txn) {
            if resolution.participants.is_empty() {
                resolution.participants = participants;
            }
            resolution.requesters.insert(from);
            resolution.is_idle = false;
            if matches!(resolution.stage, Stage::Decided(_)) {
                self.send_outcome(txn, [from].into(), out);
            }
            return;
        }
        if self.resolutions.len() - self.decided >= self.config.limits.transactions_max {
            let has_capacity = self.evict_idle();
            if !has_capacity {
                // The sender retries.
                return;
            }
        }
        let resolution = Resolution {
            participants,
            round: self.rounds_used + 1,
            preempted: 0,
            requesters: [from].into(),
            is_idle: false,
            stage: Stage::Promising(BTreeMap::new()),
            since: now,
        };
        self.resolutions.insert(txn, resolution);
        self.send_stage(now, txn, out);
    }

    /// Counts a promise for the current ballot.
    fn on_phase_1b(
        &mut self,
        now: Nanos,
        from: NodeId,
        txn: TxnId,
        participants: Vec<NodeId>,
        promise: Promise,
        out: &mut Effects<Msg>,
    ) {
        let majority = self.majority();
        let Some(resolution) = self.resolutions.get_mut(&txn) else { return };
        let Stage::Promising(promises) = &mut resolution.stage else { return };
        promises.insert(from, promise);
        if resolution.participants.is_empty() {
            resolution.participants = participants;
        }
        if promises.len() >= majority {
            let outcome = choose(&resolution.participants, promises);
            #[cfg(feature = "mutants")]
            let outcome =
                if self.config.has(crate::commit::Mutant::PresumptionReversed) { Outcome::Commit } else { outcome };
            resolution.stage = Stage::Proposing { outcome, voted: BTreeSet::new() };
            self.send_stage(now, txn, out);
        }
    }

    fn on_phase_2b(&mut self, now: Nanos, from: NodeId, txn: TxnId, ballot: Ballot, out: &mut Effects<Msg>) {
        if self.ballot(txn) != Some(ballot) {
            return;
        }
        let majority = self.majority();
        let Some(resolution) = self.resolutions.get_mut(&txn) else { return };
        let Stage::Proposing { outcome, voted } = &mut resolution.stage else { return };
        voted.insert(from);
        if voted.len() >= majority {
            resolution.stage = Stage::Decided(*outcome);
            resolution.since = now;
            self.decided += 1;
            let participants = resolution.participants.iter().map(|node| Address::participant(*node));
            let receivers = participants.chain([Address::coordinator(txn.coordinator)]).collect();
            self.timers.disarm(txn);
            self.send_outcome(txn, receivers, out);
            self.evict_decided();
        }
    }

    /// Ends an undecided resolution that is below an acceptor's low-water mark, and passes `Forgotten` on to the
    /// requesters.
    fn on_forgotten(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        if self.resolutions.get(&txn).is_none_or(|resolution| matches!(resolution.stage, Stage::Decided(_))) {
            return;
        }
        let Some(resolution) = self.forget(txn) else { return };
        for requester in resolution.requesters {
            out.send(txn, requester, Base::Forgotten { txn }.into(), IoSeq::NONE);
        }
    }

    fn on_resolution_timeout(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        if let Some(resolution) = self.resolutions.get_mut(&txn) {
            resolution.is_idle = true;
            if resolution.preempted >= resolution.round {
                resolution.round = resolution.preempted + 1;
                resolution.stage = Stage::Promising(BTreeMap::new());
            }
            self.send_stage(now, txn, out);
        }
    }

    /// Sends the current stage's message to the acceptors that have not responded.
    fn send_stage(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.marks.of(txn.coordinator);
        let Some(ballot) = self.ballot(txn) else { return };
        let Some(resolution) = self.resolutions.get(&txn) else { return };
        for node in &self.config.paxos.acceptors {
            let participants = resolution.participants.clone();
            let msg = match &resolution.stage {
                Stage::Promising(promises) if !promises.contains_key(node) => {
                    Msg::Phase1a { txn, mark, ballot, participants }
                }
                Stage::Proposing { outcome, voted } if !voted.contains(node) => {
                    Msg::Phase2a { txn, ballot, participants, outcome: *outcome }
                }
                _ => continue,
            };
            out.send(txn, Address::acceptor(*node), msg, IoSeq::NONE);
        }

        // A leader waits longer the later it is in the list, so that one of two rivals succeeds (invariant 3).
        let place = self.config.paxos.leaders.iter().position(|node| *node == self.config.node).unwrap_or(0);
        let backoff = u64::from(resolution.round.min(BACKOFF_FACTOR_MAX)) * (place as u64 + 1);
        self.timers.arm(txn, now.after(Nanos(self.config.resend.0.saturating_mul(backoff))));
    }

    fn send_outcome(&mut self, txn: TxnId, receivers: BTreeSet<Address>, out: &mut Effects<Msg>) {
        let mark = self.marks.of(txn.coordinator);
        let Some(Resolution { stage: Stage::Decided(outcome), participants, .. }) = self.resolutions.get(&txn) else {
            return;
        };
        for to in receivers {
            let msg = match to.role {
                Role::Coordinator => Msg::Resolved { txn, outcome: *outcome, participants: participants.clone() },
                _ => Base::Decide { txn, mark, outcome: *outcome }.into(),
            };
            out.send(txn, to, msg, IoSeq::NONE);
        }
    }

    fn ballot(&self, txn: TxnId) -> Option<Ballot> {
        let round = self.resolutions.get(&txn)?.round;
        Some(Ballot { round, leader: self.config.node, boot: self.boot })
    }

    fn majority(&self) -> usize {
        self.config.paxos.acceptors.len() / 2 + 1
    }

    fn raise_mark(&mut self, coordinator: NodeId, mark: LowWaterMark) {
        if self.marks.raise(coordinator, mark) {
            let first = TxnId::new(coordinator, 0, 0);
            let end = TxnId::new(coordinator, mark.incarnation, mark.seq);
            let over: Vec<TxnId> = self.resolutions.range(first..end).map(|(txn, _)| *txn).collect();
            for txn in over {
                self.forget(txn);
            }
        }
    }

    /// Evicts an idle resolution, and returns whether there was one. A later request restarts it.
    fn evict_idle(&mut self) -> bool {
        let is_idle = |(_, resolution): &(&TxnId, &Resolution)| {
            resolution.is_idle && !matches!(resolution.stage, Stage::Decided(_))
        };
        let Some(txn) = self.resolutions.iter().find(is_idle).map(|(txn, _)| *txn) else { return false };
        self.forget(txn);
        true
    }

    /// Forgets the oldest decisions beyond the limit; the acceptors still know them.
    fn evict_decided(&mut self) {
        while self.decided > self.config.limits.remembered_max {
            let is_decided = |(_, resolution): &(&TxnId, &Resolution)| matches!(resolution.stage, Stage::Decided(_));
            let Some(txn) = self.resolutions.iter().find(is_decided).map(|(txn, _)| *txn) else { return };
            self.forget(txn);
        }
    }

    fn forget(&mut self, txn: TxnId) -> Option<Resolution> {
        let resolution = self.resolutions.remove(&txn)?;
        self.timers.disarm(txn);
        if matches!(resolution.stage, Stage::Decided(_)) {
            self.decided -= 1;
        }
        self.rounds_used = self.rounds_used.max(resolution.round);
        Some(resolution)
    }
}

/// Selects the outcome from F+1 promises (invariant 1).
fn choose(participants: &[NodeId], promises: &BTreeMap<NodeId, Promise>) -> Outcome {
    let voted = promises.values().filter_map(|promise| promise.accepted).max_by_key(|(ballot, _)| ballot.round);
    if let Some((_, outcome)) = voted {
        return outcome;
    }
    let is_prepared = |node: &NodeId| promises.values().any(|promise| promise.prepared.binary_search(node).is_ok());
    // If neither the requester nor these acceptors know a participant, a majority has no vote, and abort is safe.
    if !participants.is_empty() && participants.iter().all(is_prepared) { Outcome::Commit } else { Outcome::Abort }
}

/// The largest backoff multiplier.
const BACKOFF_FACTOR_MAX: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    /// The instances voted *prepared*, and the vote of a later round.
    type Given<'a> = (&'a [u64], Option<(u32, Outcome)>);

    fn check(promises: &[Given<'_>], expected: Outcome) {
        let ballot = |round| Ballot { round, leader: NodeId(9), boot: 1 };
        let promise = |(prepared, accepted): &Given<'_>| Promise {
            prepared: prepared.iter().map(|n| NodeId(*n)).collect(),
            accepted: accepted.map(|(round, outcome)| (ballot(round), outcome)),
        };
        let promises = promises.iter().enumerate().map(|(k, given)| (NodeId(20 + k as u64), promise(given)));
        let participants = [NodeId(1), NodeId(2)];
        assert_eq!(choose(&participants, &promises.collect()), expected);
    }

    /// Invariant 1, every case.
    #[test]
    fn the_highest_round_wins_and_free_instances_abort() {
        use Outcome::{Abort, Commit};
        check(&[(&[], None), (&[], None)], Abort);
        check(&[(&[1], None), (&[1], None)], Abort);
        check(&[(&[1, 2], None), (&[], None)], Commit);
        check(&[(&[1], None), (&[2], None)], Commit);
        check(&[(&[1, 2], Some((1, Abort))), (&[1, 2], None)], Abort);
        check(&[(&[], Some((1, Abort))), (&[], Some((2, Commit)))], Commit);
    }
}
