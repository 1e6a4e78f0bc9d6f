//! A participant of two-phase commit. It owns a resource, votes and applies the outcome (Gray 1978, 5.8.3.3; Mohan,
//! Lindsay, Obermarck 1986, 2–4). If no outcome arrives, it asks all sites (cooperative termination: Bernstein,
//! Hadzilacos, Goodman 1987, 7.4).
//!
//! ```text
//!            yes             told, or it decides
//! WORKING ─────────▶ PREPARED ─────────▶ FINISHING ── resource done ──▶ finished
//!   │                   ╰─ by hand ──▶ SETTLED ── told ─────────────────────▲
//!   ╰─ no, read-only, too late, asked by a peer, told abort ────────────────╯
//! ```
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Prepare` | resource works | WORKING |
//! | – | `Prepare`, below the mark or perhaps voted on before a crash | vote no | – |
//! | – | `Inquire` of a peer, below the mark or perhaps read-only before a crash | say *unknown* | – |
//! | –, WORKING | `Inquire` of a peer | force *refused*, then say *aborted* | finished |
//! | WORKING | resource: yes | force *prepared* with its redo, then vote yes | PREPARED |
//! | WORKING | resource: yes, and it decides | force *prepared, decided commit*, then answer *committed* | FINISHING |
//! | WORKING | resource: read-only | vote read-only; nothing is written (but see 4) | finished |
//! | WORKING | resource: no, or nothing in time | vote no | finished |
//! | PREPARED | `Decision`, `Answer` decided | write *decided* (forced where it is acknowledged), acknowledge | FINISHING |
//! | PREPARED | `inquire` passed | ask the coordinator, and the others | PREPARED |
//! | PREPARED | settled by hand or by configuration | force *settled*, report | SETTLED |
//! | SETTLED | `Decision` | compare: damage is reported here and in the acknowledgement | finished |
//! | FINISHING | resource: not done, or nothing in time | tell it again | FINISHING |
//! | finished | `Prepare`, `Decision`, `Inquire` | the same answer again; never joins again | finished |
//!
//! 1. A yes vote is sent only after *prepared* is durable. Only a heuristic decision overrides it, and that is
//!    reported.
//! 2. A refusal is durable before a peer receives *aborted*, because the peer treats it as final.
//! 3. A finished id is kept until its coordinator's low-water mark passes it, or longer while the operator has a
//!    heuristic outcome to clear. Below the mark nothing is prepared any more.
//! 4. Read-only votes are not written, yet a crash must not turn one into a refusal. So a participant reserves ids, 64
//!    at a time, before it drops out of the first of them; after a crash it answers *unknown* for the reserved ones,
//!    and refuses to prepare them.
//! 5. The log drops redo data only after the resource has made the outcome durable.
//!
//! Deviations: the work comes with `Prepare`; the redo of the resource travels in the *prepared* record, so that one
//! forced write serves both.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::coordinator::AUDIT_BYTES_MAX;
use super::record::ParticipantRecord;
use super::wire::{Answer, Mode, Msg};
use crate::commit::{
    Address, Config, Digest, Effect, Effects, Event, Input, IoSeq, Journal, Mark, Marks, Outcome, Phase, RecoverError,
    Recovered, Redo, ResourceAnswer, ResourceOp, Role, SettleError, Timers, TxnId, TxnView, View, Vote, Wire,
};

/// The participant's machine.
#[derive(Clone, Debug)]
pub struct Participant {
    config: Arc<Config>,
    journal: Journal,
    timers: Timers,
    /// Unfinished transactions.
    live: BTreeMap<TxnId, Live>,
    /// Finished transactions, until the mark passes them.
    finished: BTreeMap<TxnId, Finished>,
    /// Applied outcomes that the resource may not have made durable yet.
    unflushed: BTreeMap<TxnId, Unflushed>,
    /// While the resource flushes: the number of the last outcome it covers.
    flushing: Option<u64>,
    /// The number of unflushed outcomes that triggers a flush.
    flush_floor: usize,
    /// An upper bound on the redo bytes held: the last exact count plus all bytes added since.
    held_bytes: usize,
    /// Redo bytes applied since the last flush request.
    applied_bytes: usize,
    /// The flush was triggered by a lack of room for redo data, so a checkpoint follows it.
    is_short: bool,
    /// Numbers outcomes in the order the resource applied them. Recovery replays them in that order.
    done_count: u64,
    /// The operator and reason of each manual decision, until the operator clears it.
    by_hand: BTreeMap<TxnId, Bytes>,
    marks: Marks,
    /// Ids reserved for read-only votes of this boot, by coordinator.
    reserved: Marks,
    /// The last write that reserved any.
    reserved_after: IoSeq,
    /// Ids reserved by earlier boots: nothing is known of their read-only votes.
    sealed: Marks,
    is_stopped: bool,
}

#[derive(Clone, Debug)]
struct Live {
    mode: Mode,
    peers: Vec<NodeId>,
    stage: Stage,
    since: Nanos,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Working,
    Prepared {
        redo: Redo,
        /// The write of the promise.
        after: IoSeq,
        /// Unanswered inquiries. Saturates at the highest relevant count.
        inquiries: u32,
    },
    Finishing {
        outcome: Outcome,
        redo: Redo,
        after: IoSeq,
        /// An earlier heuristic decision, which the resource applies instead of the outcome.
        taken: Option<Outcome>,
    },
    Settled {
        taken: Outcome,
        redo: Redo,
        /// Whether the resource has applied the outcome.
        is_done: bool,
    },
}

/// How a transaction ended here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Finished {
    resolution: Resolution,
    /// The write that records the outcome.
    after: IoSeq,
    /// The heuristic outcome, if there is one.
    heuristic: Option<Outcome>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resolution {
    /// A final no vote.
    Refused,
    /// It voted read-only.
    ReadOnly,
    /// The outcome was received or decided here.
    Decided(Outcome),
}

/// An applied outcome that the resource may lose in a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Unflushed {
    mode: Mode,
    redo: Redo,
    outcome: Outcome,
    number: u64,
}

impl Participant {
    /// Rebuilds the participant from its log, restores the resource's branches and inquires about those in doubt.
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
        let mut this = Self {
            journal: Journal::recovered(from, config.checkpoint_records),
            timers: Timers::default(),
            live: BTreeMap::new(),
            finished: BTreeMap::new(),
            unflushed: BTreeMap::new(),
            flushing: None,
            flush_floor: config.checkpoint_records,
            held_bytes: 0,
            applied_bytes: 0,
            is_short: false,
            config,
            done_count: 0,
            by_hand: BTreeMap::new(),
            marks: Marks::default(),
            reserved: Marks::default(),
            reserved_after: IoSeq::NONE,
            sealed: Marks::default(),
            is_stopped: false,
        };
        for (index, bytes) in from.records.iter().enumerate() {
            let record = ParticipantRecord::decode(bytes.clone());
            let record = record.map_err(|source| RecoverError::Record { index, source })?;
            this.replay(now, record).ok_or(RecoverError::Contradiction { index })?;
        }
        this.reserved = this.sealed.clone();
        this.held_bytes = this.count_held();
        this.resume(now, out);
        Ok(this)
    }

    /// As [`Protocol::step`](crate::commit::Protocol::step).
    pub fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.is_stopped {
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Timeout => self.on_timeout(now, out),
            Input::Persisted(seq) => self.journal.persisted(seq),
            Input::Commit(request) => debug_assert!(false, "{:?}: a participant coordinates nothing", request.txn),
            Input::Resource(answer) => self.on_resource(now, answer, out),
            Input::Settle { txn, outcome, by } => self.on_settle(now, txn, outcome, by, out),
            Input::Forget { txn } => self.on_forget(txn, out),
            Input::NoSpace => self.journal.no_space(),
            Input::IoFailed => self.is_stopped = true,
        }
        self.flush_if_due(out);
    }

    /// When to step with [`Input::Timeout`] next.
    pub fn next_deadline(&self) -> Option<Nanos> {
        if self.is_stopped { None } else { self.timers.next_deadline() }
    }

    /// Returns the status of each transaction.
    pub fn view(&self) -> View {
        let mut txns: Vec<TxnView> = self.live.iter().map(|(txn, live)| live.view(*txn)).collect();
        txns.extend(self.finished.iter().map(|(txn, finished)| TxnView {
            txn: *txn,
            phase: Phase::Finished,
            outcome: finished.resolution.outcome(),
            heuristic: finished.heuristic,
            settled_by: Bytes::new(),
            waits_for: Vec::new(),
            since: Nanos::ZERO,
        }));
        for view in txns.iter_mut().filter(|view| view.heuristic.is_some()) {
            view.settled_by = self.by_hand.get(&view.txn).cloned().unwrap_or_default();
        }
        txns.sort_by_key(|view| view.txn);
        View { role: Role::Participant, txns, mark: None, is_stopped: self.is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub fn digest(&self, to: &mut Digest<'_>) {
        to.bool(self.is_stopped);
        self.timers.digest(to);
        to.ordered(&self.live, |to, (txn, live)| {
            to.txn(*txn);
            live.digest(&self.journal, to);
        });
        to.ordered(&self.finished, |to, (txn, finished)| {
            to.txn(*txn);
            to.u64(finished.resolution.number());
            to.outcome(finished.heuristic);
            to.bool(self.journal.is_durable(finished.after));
        });
        to.ordered(&self.unflushed, |to, (txn, unflushed)| {
            to.txn(*txn);
            to.outcome(Some(unflushed.outcome));
            to.bytes(&unflushed.redo);
            to.bool(self.flushing.is_some_and(|upto| unflushed.number <= upto));
        });
        to.bool(self.flushing.is_some());
        to.bool(self.is_short);
        to.u64(self.held_bytes as u64);
        to.u64(self.applied_bytes as u64);
        to.bool(self.journal.is_durable(self.reserved_after));
        [&self.marks, &self.reserved, &self.sealed].into_iter().for_each(|marks| marks.digest(to));
    }

    /// Panics if an invariant does not hold.
    pub fn check_invariants(&self) {
        for txn in self.live.keys() {
            assert!(!self.finished.contains_key(txn), "{txn:?}: live and finished");
        }
        assert!(self.count_held() <= self.held_bytes, "what is kept is counted");
    }
}

impl Participant {
    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        let txn = msg.txn();
        let is_coordinator = from == Address::coordinator(txn.coordinator);
        match msg {
            Msg::Prepare { mark, mode, peers, body, .. } if is_coordinator => {
                self.on_mark(txn.coordinator, mark);
                self.on_prepare(now, from, txn, (mode, peers, body), out);
            }
            Msg::Decision { mark, outcome, ack, .. } if is_coordinator => {
                self.on_mark(txn.coordinator, mark);
                self.on_decision(now, from, txn, outcome, ack, out);
            }
            Msg::Inquire { .. } if is_coordinator || from.role == Role::Participant => {
                self.on_inquire(from, txn, out);
            }
            Msg::Answer { answer, .. } if is_coordinator || self.is_peer(txn, from) => {
                if let Answer::Decided(outcome) = answer {
                    self.on_outcome(now, txn, outcome, out);
                }
            }
            _ => out.event(Event::Misbehaved { from, txn, what: "sent a message that it is not allowed to send" }),
        }
    }

    fn is_peer(&self, txn: TxnId, from: Address) -> bool {
        from.role == Role::Participant && self.live.get(&txn).is_some_and(|live| live.peers.contains(&from.node))
    }

    /// Finished ids below the mark are forgotten.
    fn on_mark(&mut self, coordinator: NodeId, mark: Mark) {
        if !self.marks.raise(coordinator, mark) {
            return;
        }
        let first = TxnId::new(coordinator, 0, 0);
        let end = TxnId::new(coordinator, mark.incarnation, mark.seq);
        let below = self.finished.range(first..end).filter(|(_, finished)| finished.heuristic.is_none());
        let below: Vec<TxnId> = below.map(|(txn, _)| *txn).collect();
        below.iter().for_each(|txn| {
            self.finished.remove(txn);
        });
    }

    fn on_prepare(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        (mode, peers, body): (Mode, Vec<NodeId>, Bytes),
        out: &mut Effects<Msg>,
    ) {
        if self.live.contains_key(&txn) {
            return self.on_prepare_again(txn, mode, out);
        }
        if let Some(Finished { resolution, after, .. }) = self.finished.get(&txn).copied() {
            #[cfg(feature = "mutants")]
            if self.config.has(crate::commit::Mutant::LatePrepareJoins) {
                self.finished.remove(&txn);
                return self.work(now, txn, (mode, peers, body), out);
            }
            return match (resolution, mode.decides) {
                (Resolution::Decided(outcome), true) => self.answer(txn, from, Answer::Decided(outcome), after, out),
                (Resolution::Refused, true) => self.on_inquire(from, txn, out),
                (Resolution::ReadOnly, false) => self.vote(txn, Vote::ReadOnly, IoSeq::NONE, out),
                (Resolution::Refused | Resolution::Decided(Outcome::Abort), false) => {
                    self.vote(txn, Vote::No, IoSeq::NONE, out)
                }
                // A late duplicate. The coordinator already has this vote.
                (Resolution::Decided(Outcome::Commit), false) | (Resolution::ReadOnly, true) => {}
            };
        }
        #[cfg(feature = "mutants")]
        let joins_late = self.config.has(crate::commit::Mutant::LatePrepareJoins);
        #[cfg(not(feature = "mutants"))]
        let joins_late = false;
        // A deciding participant never votes read-only, so reservations do not apply to it.
        let perhaps_read_only = self.sealed.covers(txn) && !mode.decides;
        if !joins_late && (self.marks.covers(txn) || perhaps_read_only) {
            // Finished, or perhaps voted on before a crash. A deciding one below the mark cannot be new either.
            return if mode.decides {
                self.answer(txn, from, Answer::Unknown, IoSeq::NONE, out);
            } else {
                self.vote(txn, Vote::No, IoSeq::NONE, out);
            };
        }
        let limits = &self.config.limits;
        let is_full = self.live.len() >= limits.transactions_max || body.len() > limits.request_bytes_max;
        let is_busy = is_full || !self.has_room(body.len());
        let is_invalid = peers.len() > self.config.limits.participants_max || !peers.contains(&self.config.node);
        if is_busy || is_invalid {
            if is_invalid {
                out.event(Event::Misbehaved { from, txn, what: "sent Prepare without listing this participant" });
            }
            return self.refuse_to(from, txn, mode, out);
        }
        self.work(now, txn, (mode, peers, body), out);
    }

    fn work(
        &mut self,
        now: Nanos,
        txn: TxnId,
        (mode, peers, body): (Mode, Vec<NodeId>, Bytes),
        out: &mut Effects<Msg>,
    ) {
        self.live.insert(txn, Live { mode, peers, stage: Stage::Working, since: now });
        self.timers.arm(txn, now.after(self.config.resource_timeout));
        out.resource(ResourceOp::Prepare { txn, body }, IoSeq::NONE);
    }

    /// Handles a retransmitted `Prepare`.
    fn on_prepare_again(&mut self, txn: TxnId, mode: Mode, out: &mut Effects<Msg>) {
        let Some(live) = self.live.get(&txn) else { return };
        match live.stage {
            Stage::Prepared { after, .. } if !mode.decides => self.vote(txn, Vote::Yes, after, out),
            Stage::Finishing { outcome, after, .. } if mode.decides => {
                let to = Address::coordinator(txn.coordinator);
                self.answer(txn, to, Answer::Decided(outcome), after, out);
            }
            // A settled branch may have broken its promise. Not answering makes the coordinator abort.
            Stage::Working | Stage::Prepared { .. } | Stage::Finishing { .. } | Stage::Settled { .. } => {}
        }
    }

    fn vote(&self, txn: TxnId, vote: Vote, after: IoSeq, out: &mut Effects<Msg>) {
        out.send(txn, Address::coordinator(txn.coordinator), Msg::Vote { txn, vote }, after);
    }

    fn answer(&self, txn: TxnId, to: Address, answer: Answer, after: IoSeq, out: &mut Effects<Msg>) {
        out.send(txn, to, Msg::Answer { txn, answer }, after);
    }

    /// Rejects a `Prepare` with a no vote, or with an abort if this participant decides.
    fn refuse_to(&mut self, from: Address, txn: TxnId, mode: Mode, out: &mut Effects<Msg>) {
        if mode.decides {
            return self.on_inquire(from, txn, out);
        }
        self.refuse(txn, false, out);
        self.vote(txn, Vote::No, IoSeq::NONE, out);
    }

    /// Logs a final refusal and returns the write.
    fn refuse(&mut self, txn: TxnId, force: bool, out: &mut Effects<Msg>) -> IoSeq {
        let record = ParticipantRecord::Refused { txn }.to_bytes();
        let after = if force { self.journal.force(record, out) } else { self.journal.lazy(record, out) };
        self.finished.insert(txn, Finished { resolution: Resolution::Refused, after, heuristic: None });
        after
    }

    fn on_decision(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        outcome: Outcome,
        ack: bool,
        out: &mut Effects<Msg>,
    ) {
        if self.live.contains_key(&txn) {
            self.on_decided(now, txn, outcome, ack, out);
            return;
        }
        let Some(finished) = self.finished.get(&txn).copied() else {
            return self.on_decision_unheard_of(txn, from, outcome, ack, out);
        };
        let is_contrary = match finished.resolution {
            Resolution::Refused => outcome == Outcome::Commit,
            Resolution::ReadOnly => false,
            Resolution::Decided(before) => before != outcome,
        };
        if is_contrary {
            return out.event(Event::Misbehaved { from, txn, what: "sent an impossible decision" });
        }
        if ack {
            let after = self.make_durable(txn, out);
            let heuristic = finished.heuristic.filter(|taken| *taken != outcome);
            out.send(txn, from, Msg::Ack { txn, heuristic }, after);
        }
    }

    /// Handles a decision for an unknown transaction.
    fn on_decision_unheard_of(
        &mut self,
        txn: TxnId,
        from: Address,
        outcome: Outcome,
        ack: bool,
        out: &mut Effects<Msg>,
    ) {
        let is_forgotten = self.marks.covers(txn) || self.sealed.covers(txn);
        if is_forgotten {
            if ack {
                out.send(txn, from, Msg::Ack { txn, heuristic: None }, IoSeq::NONE);
            }
            return;
        }
        match outcome {
            // Its `Prepare` may still arrive, and must be refused.
            Outcome::Abort => {
                let after = self.refuse(txn, ack, out);
                if ack {
                    out.send(txn, from, Msg::Ack { txn, heuristic: None }, after);
                }
            }
            Outcome::Commit => {
                out.event(Event::Misbehaved { from, txn, what: "sent Commit for a branch that was never prepared" });
            }
        }
    }

    /// A live transaction is decided.
    fn on_decided(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, ack: bool, out: &mut Effects<Msg>) {
        let coordinator = Address::coordinator(txn.coordinator);
        let Some(live) = self.live.get_mut(&txn) else { return };
        match live.stage.clone() {
            Stage::Working if outcome == Outcome::Commit => {
                out.event(Event::Misbehaved {
                    from: coordinator,
                    txn,
                    what: "sent Commit for a branch that was never prepared",
                });
            }
            Stage::Working => {
                self.cancel(txn, ack, out);
                if ack {
                    let after = self.make_durable(txn, out);
                    out.send(txn, coordinator, Msg::Ack { txn, heuristic: None }, after);
                }
            }
            Stage::Prepared { redo, .. } => {
                let record = ParticipantRecord::Decided { txn, outcome }.to_bytes();
                let after = if ack { self.journal.force_soon(record, out) } else { self.journal.lazy(record, out) };
                live.stage = Stage::Finishing { outcome, redo, after, taken: None };
                live.since = now;
                if ack {
                    out.send(txn, coordinator, Msg::Ack { txn, heuristic: None }, after);
                }
                self.finish(now, txn, outcome, IoSeq::NONE, out);
            }
            Stage::Finishing { outcome: before, .. } if before != outcome => {
                out.event(Event::Misbehaved { from: coordinator, txn, what: "sent an impossible decision" });
            }
            Stage::Finishing { taken, .. } => {
                if ack {
                    let after = self.make_durable(txn, out);
                    let heuristic = taken.filter(|taken| *taken != outcome);
                    out.send(txn, coordinator, Msg::Ack { txn, heuristic }, after);
                }
            }
            Stage::Settled { taken, redo, is_done } => {
                let after = self.journal.force(ParticipantRecord::Decided { txn, outcome }.to_bytes(), out);
                if ack || taken != outcome {
                    let heuristic = (taken != outcome).then_some(taken);
                    out.send(txn, coordinator, Msg::Ack { txn, heuristic }, after);
                }
                if taken != outcome {
                    out.event(Event::Damage { txn, node: self.config.node, taken, decided: outcome });
                }
                if !is_done {
                    live.stage = Stage::Finishing { outcome, redo, after, taken: Some(taken) };
                    return self.finish(now, txn, taken, IoSeq::NONE, out);
                }
                self.live.remove(&txn);
                self.timers.disarm(txn);
                let finished = Finished { resolution: Resolution::Decided(outcome), after, heuristic: Some(taken) };
                self.finished.insert(txn, finished);
            }
        }
    }

    /// Handles an outcome from the coordinator or a peer.
    fn on_outcome(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        let stage = self.live.get(&txn).map(|live| &live.stage);
        if matches!(stage, Some(Stage::Prepared { .. } | Stage::Settled { .. })) {
            self.on_decided(now, txn, outcome, false, out);
        }
    }

    /// Returns the write that makes the state of `txn` durable, forcing one if necessary.
    fn make_durable(&mut self, txn: TxnId, out: &mut Effects<Msg>) -> IoSeq {
        if let Some(Live { stage: Stage::Finishing { outcome, after, .. }, .. }) = self.live.get_mut(&txn) {
            if !self.journal.is_forced(*after) {
                let record = ParticipantRecord::Decided { txn, outcome: *outcome };
                *after = self.journal.force(record.to_bytes(), out);
            }
            return *after;
        }
        let Some(finished) = self.finished.get_mut(&txn) else { return IoSeq::NONE };
        if !self.journal.is_forced(finished.after) {
            let record = match finished.resolution {
                Resolution::Refused => ParticipantRecord::Refused { txn },
                Resolution::Decided(outcome) => ParticipantRecord::Decided { txn, outcome },
                Resolution::ReadOnly => return IoSeq::NONE,
            };
            finished.after = self.journal.force(record.to_bytes(), out);
        }
        finished.after
    }

    /// Answers a peer in doubt, or a coordinator that delegated its decision here.
    fn on_inquire(&mut self, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        match self.live.get(&txn).map(|live| live.stage.clone()) {
            // It has not voted, so it can still refuse. It must do so before answering.
            Some(Stage::Working) => self.cancel(txn, true, out),
            Some(Stage::Prepared { .. } | Stage::Settled { .. }) => {
                return self.answer(txn, from, Answer::Undecided, IoSeq::NONE, out);
            }
            // A remote decision is already durable. A local one waits for its write.
            Some(Stage::Finishing { outcome, after, .. }) => {
                let made_here = self.live.get(&txn).is_some_and(|live| live.mode.decides);
                let after = if made_here { after } else { IoSeq::NONE };
                return self.answer(txn, from, Answer::Decided(outcome), after, out);
            }
            None => {}
        }
        match self.finished.get(&txn).copied() {
            Some(Finished { resolution: Resolution::ReadOnly, .. }) => {
                return self.answer(txn, from, Answer::Unknown, IoSeq::NONE, out);
            }
            Some(Finished { resolution: Resolution::Decided(outcome), .. }) => {
                // The decision was durable before the resource received it.
                return self.answer(txn, from, Answer::Decided(outcome), IoSeq::NONE, out);
            }
            Some(Finished { resolution: Resolution::Refused, .. }) => {}
            // A coordinator asks only its deciding participant, which never votes read-only.
            None if self.marks.covers(txn) || (self.sealed.covers(txn) && from.role == Role::Participant) => {
                return self.answer(txn, from, Answer::Unknown, IoSeq::NONE, out);
            }
            None => {
                self.refuse(txn, true, out);
            }
        }
        #[cfg_attr(not(feature = "mutants"), expect(unused_mut, reason = "only a mutant changes it"))]
        let mut after = self.make_durable(txn, out);
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::RefusalNotForced) {
            after = IoSeq::NONE;
        }
        self.answer(txn, from, Answer::Decided(Outcome::Abort), after, out);
    }
}

/// Resource responses, timers and operator requests.
impl Participant {
    /// Aborts work in progress and records a refusal.
    fn cancel(&mut self, txn: TxnId, force: bool, out: &mut Effects<Msg>) {
        self.live.remove(&txn);
        self.timers.disarm(txn);
        self.refuse(txn, force, out);
        out.resource(ResourceOp::Finish { txn, outcome: Outcome::Abort }, IoSeq::NONE);
    }

    /// Passes the outcome to the resource and arms the retry timer.
    fn finish(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, after: IoSeq, out: &mut Effects<Msg>) {
        out.resource(ResourceOp::Finish { txn, outcome }, after);
        self.timers.arm(txn, now.after(self.config.resource_timeout));
    }

    fn on_resource(&mut self, now: Nanos, answer: ResourceAnswer, out: &mut Effects<Msg>) {
        match answer {
            ResourceAnswer::Prepared { txn, vote, redo } => self.on_prepared(now, txn, vote, redo, out),
            ResourceAnswer::Finished { txn, is_done } => self.on_finished(now, txn, is_done, out),
            ResourceAnswer::Recovered { txn, is_held: false } => {
                out.event(Event::Resource { txn, what: "lost a prepared branch" });
                if matches!(self.live.get(&txn), Some(Live { stage: Stage::Prepared { .. }, .. })) {
                    // Treat it as a heuristic abort, so that a conflicting outcome is reported.
                    self.settle(now, txn, Outcome::Abort, Bytes::from_static(LOST), out);
                }
            }
            ResourceAnswer::Recovered { is_held: true, .. } => {}
            ResourceAnswer::Holds { txns } => self.on_holds(&txns, out),
            ResourceAnswer::Flushed { is_done } => self.on_flushed(is_done, out),
        }
    }

    fn on_prepared(&mut self, now: Nanos, txn: TxnId, vote: Vote, redo: Redo, out: &mut Effects<Msg>) {
        let Some(live) = self.live.get_mut(&txn) else {
            // A cancelled branch is already being aborted. One that was never requested must be released.
            if !self.finished.contains_key(&txn) {
                out.event(Event::Resource { txn, what: "answered for an unknown transaction" });
                out.resource(ResourceOp::Finish { txn, outcome: Outcome::Abort }, IoSeq::NONE);
            }
            return;
        };
        if live.stage != Stage::Working {
            return out.event(Event::Resource { txn, what: "prepares twice" });
        }
        let mode = live.mode;
        if vote != Vote::No {
            if !self.has_room(redo.len()) {
                out.event(Event::Resource { txn, what: "returned a redo record above the size limit" });
                self.cancel(txn, mode.decides, out);
                return self.refuse_again(txn, mode, out);
            }
            self.held_bytes += redo.len();
        }
        let Some(live) = self.live.get_mut(&txn) else { return };
        match vote {
            Vote::ReadOnly if mode.read_only && !mode.decides => self.drop_out(txn, out),
            Vote::Yes | Vote::ReadOnly if mode.decides => {
                live.since = now;
                let prepared = ParticipantRecord::Prepared { txn, mode, peers: live.peers.clone(), redo: redo.clone() };
                let decided = ParticipantRecord::Decided { txn, outcome: Outcome::Commit };
                let after = self.journal.force_all([prepared, decided].map(|r| r.to_bytes()).into(), out);
                live.stage = Stage::Finishing { outcome: Outcome::Commit, redo, after, taken: None };
                let to = Address::coordinator(txn.coordinator);
                self.answer(txn, to, Answer::Decided(Outcome::Commit), after, out);
                self.finish(now, txn, Outcome::Commit, after, out);
            }
            Vote::Yes | Vote::ReadOnly => {
                live.since = now;
                let record = ParticipantRecord::Prepared { txn, mode, peers: live.peers.clone(), redo: redo.clone() };
                let after = self.journal.force(record.to_bytes(), out);
                live.stage = Stage::Prepared { redo, after, inquiries: 0 };
                self.timers.arm(txn, now.after(self.config.inquire));
                #[cfg(feature = "mutants")]
                if self.config.has(crate::commit::Mutant::VoteBeforeDurable) {
                    return self.vote(txn, Vote::Yes, IoSeq::NONE, out);
                }
                self.vote(txn, Vote::Yes, after, out);
            }
            Vote::No => {
                self.live.remove(&txn);
                self.timers.disarm(txn);
                self.refuse_to(Address::coordinator(txn.coordinator), txn, mode, out);
            }
        }
    }

    /// Votes read-only, with its id reserved.
    fn drop_out(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        self.live.remove(&txn);
        self.timers.disarm(txn);
        if !self.reserved.covers(txn) {
            let mark = Mark { incarnation: txn.incarnation, seq: txn.seq.saturating_add(READ_ONLY_RESERVE) };
            let coordinator = txn.coordinator;
            self.reserved.raise(coordinator, mark);
            let record = ParticipantRecord::Reserved { coordinator, mark };
            self.reserved_after = self.journal.force(record.to_bytes(), out);
        }
        let after = self.reserved_after;
        self.finished.insert(txn, Finished { resolution: Resolution::ReadOnly, after, heuristic: None });
        self.vote(txn, Vote::ReadOnly, after, out);
    }

    fn on_finished(&mut self, now: Nanos, txn: TxnId, is_done: bool, out: &mut Effects<Msg>) {
        if !is_done {
            // Retry when the timer expires.
            self.timers.arm(txn, now.after(self.config.resource_timeout));
            return out.event(Event::Resource { txn, what: "could not apply an outcome" });
        }
        let Some(live) = self.live.get_mut(&txn) else { return };
        let mode = live.mode;
        match live.stage.clone() {
            Stage::Finishing { outcome, redo, after, taken } => {
                self.live.remove(&txn);
                self.timers.disarm(txn);
                self.note_done(txn, mode, redo, taken.unwrap_or(outcome));
                if !self.marks.covers(txn) || taken.is_some() {
                    let finished = Finished { resolution: Resolution::Decided(outcome), after, heuristic: taken };
                    self.finished.insert(txn, finished);
                }
            }
            Stage::Settled { taken, redo, is_done } => {
                live.stage = Stage::Settled { taken, redo: redo.clone(), is_done: true };
                if !is_done && !self.unflushed.contains_key(&txn) {
                    self.note_done(txn, mode, redo, taken);
                }
            }
            Stage::Working | Stage::Prepared { .. } => {
                out.event(Event::Resource { txn, what: "applied an outcome that was not requested" });
            }
        }
    }

    /// Records an applied outcome. The log keeps its redo data until the resource flushes.
    fn note_done(&mut self, txn: TxnId, mode: Mode, redo: Redo, outcome: Outcome) {
        self.done_count += 1;
        self.applied_bytes += redo.len();
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::RedoForgottenBeforeFlush) {
            return;
        }
        self.unflushed.insert(txn, Unflushed { mode, redo, outcome, number: self.done_count });
    }

    /// Handles the resource's list of prepared branches: aborts those without a vote, and finishes the decided ones.
    fn on_holds(&mut self, txns: &[TxnId], out: &mut Effects<Msg>) {
        for txn in txns.iter().copied() {
            if self.live.contains_key(&txn) {
                continue;
            }
            let outcome = match self.finished.get(&txn).map(|finished| finished.resolution) {
                Some(Resolution::Decided(outcome)) => outcome,
                Some(Resolution::Refused | Resolution::ReadOnly) => Outcome::Abort,
                None => {
                    // Refuse a late `Prepare` for it.
                    if !self.marks.covers(txn) {
                        self.refuse(txn, false, out);
                    }
                    Outcome::Abort
                }
            };
            out.resource(ResourceOp::Finish { txn, outcome }, IoSeq::NONE);
        }
    }

    fn on_timeout(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        while let Some(txn) = self.timers.pop_due(now) {
            self.on_txn_timeout(now, txn, out);
        }
    }

    fn on_txn_timeout(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let Some(live) = self.live.get_mut(&txn) else {
            // The resource failed to apply or replay a finished transaction.
            let outcome = match (self.unflushed.get(&txn), self.finished.get(&txn)) {
                (Some(unflushed), _) => unflushed.outcome,
                (None, Some(Finished { heuristic: Some(taken), .. })) => *taken,
                (None, Some(Finished { resolution: Resolution::Decided(outcome), .. })) => *outcome,
                (None, Some(_) | None) => Outcome::Abort,
            };
            return out.resource(ResourceOp::Finish { txn, outcome }, IoSeq::NONE);
        };
        let mode = live.mode;
        match &mut live.stage {
            Stage::Working => {
                out.event(Event::Resource { txn, what: "did not prepare in time" });
                self.cancel(txn, mode.decides, out);
                self.refuse_again(txn, mode, out);
            }
            Stage::Prepared { inquiries, .. } => {
                #[cfg(feature = "mutants")]
                if self.config.has(crate::commit::Mutant::VoteChangedAfterTimeout) {
                    return self.on_decided(now, txn, Outcome::Abort, false, out);
                }
                *inquiries = inquiries.saturating_add(1).min(self.config.heuristic.map_or(2, |h| h.inquiries.max(2)));
                let asked = *inquiries;
                if asked == 2 {
                    out.event(Event::InDoubt { txn });
                }
                match self.config.heuristic {
                    Some(heuristic) if asked >= heuristic.inquiries => {
                        self.settle(now, txn, heuristic.outcome, Bytes::new(), out);
                    }
                    _ => self.inquire(now, txn, out),
                }
            }
            Stage::Settled { taken, is_done, .. } => {
                if !*is_done {
                    out.resource(ResourceOp::Finish { txn, outcome: *taken }, IoSeq::NONE);
                }
                self.inquire(now, txn, out);
            }
            Stage::Finishing { outcome, after, taken, .. } => {
                let after = if mode.decides { *after } else { IoSeq::NONE };
                let outcome = taken.unwrap_or(*outcome);
                out.event(Event::Resource { txn, what: "did not apply an outcome in time" });
                self.finish(now, txn, outcome, after, out);
            }
        }
    }

    fn refuse_again(&mut self, txn: TxnId, mode: Mode, out: &mut Effects<Msg>) {
        if mode.decides {
            self.on_inquire(Address::coordinator(txn.coordinator), txn, out);
        } else {
            self.vote(txn, Vote::No, IoSeq::NONE, out);
        }
    }

    /// Asks the coordinator and the peers for the outcome.
    fn inquire(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let Some(live) = self.live.get(&txn) else { return };
        let presumption = live.mode.presumption;
        let mut ask = |to| out.send(txn, to, Msg::Inquire { txn, presumption }, IoSeq::NONE);
        ask(Address::coordinator(txn.coordinator));
        if live.mode.cooperative {
            let others = live.peers.iter().filter(|node| **node != self.config.node);
            others.for_each(|node| ask(Address::participant(*node)));
        }
        self.timers.arm(txn, now.after(self.config.inquire));
    }

    fn on_settle(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, mut by: Bytes, out: &mut Effects<Msg>) {
        by.truncate(AUDIT_BYTES_MAX);
        let result = match self.live.get(&txn).map(|live| &live.stage) {
            Some(Stage::Prepared { .. }) => {
                self.settle(now, txn, outcome, by, out);
                Ok(())
            }
            Some(Stage::Working) => Err(SettleError::NotInDoubt),
            Some(Stage::Finishing { outcome, .. } | Stage::Settled { taken: outcome, .. }) => {
                Err(SettleError::Decided { outcome: *outcome })
            }
            None => match self.finished.get(&txn).and_then(|finished| finished.resolution.outcome()) {
                Some(outcome) => Err(SettleError::Decided { outcome }),
                None => Err(SettleError::Unknown),
            },
        };
        let after = self.journal.last();
        out.push(Effect::Settled { txn, result, after });
    }

    /// Applies a heuristic decision. Inquiries continue, so that damage is detected.
    fn settle(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, by: Bytes, out: &mut Effects<Msg>) {
        let record = ParticipantRecord::Settled { txn, outcome, by: by.clone(), is_flushed: false };
        let after = self.journal.force(record.to_bytes(), out);
        let Some(live) = self.live.get_mut(&txn) else { return };
        let Stage::Prepared { redo, .. } = &live.stage else { return };
        live.stage = Stage::Settled { taken: outcome, redo: redo.clone(), is_done: false };
        live.since = now;
        self.by_hand.insert(txn, by.clone());
        out.event(Event::Heuristic { txn, outcome, by });
        out.resource(ResourceOp::Finish { txn, outcome }, after);
        self.inquire(now, txn, out);
    }

    /// The operator has cleared the heuristic outcome.
    fn on_forget(&mut self, txn: TxnId, out: &mut Effects<Msg>) {
        let has_heuristic = self.finished.get(&txn).is_some_and(|finished| finished.heuristic.is_some());
        if !has_heuristic {
            let result = match self.live.contains_key(&txn) {
                true => Err(SettleError::NotInDoubt),
                false => Err(SettleError::Unknown),
            };
            return out.push(Effect::Settled { txn, result, after: IoSeq::NONE });
        }
        let after = self.journal.force(ParticipantRecord::Forgotten { txn }.to_bytes(), out);
        self.by_hand.remove(&txn);
        if self.marks.covers(txn) {
            self.finished.remove(&txn);
        } else if let Some(finished) = self.finished.get_mut(&txn) {
            finished.heuristic = None;
        }
        out.push(Effect::Settled { txn, result: Ok(()), after });
    }
}

impl Participant {
    /// Asks the resource to flush when a checkpoint is due.
    fn flush_if_due(&mut self, out: &mut Effects<Msg>) {
        self.is_short |= self.applied_bytes >= self.config.limits.held_bytes_max.div_ceil(4);
        let is_due = self.is_short || self.unflushed.len() >= self.flush_floor || self.is_checkpoint_due();
        if self.flushing.is_none() && is_due {
            self.flushing = Some(self.done_count);
            self.applied_bytes = 0;
            out.resource(ResourceOp::Flush, IoSeq::NONE);
        }
    }

    /// Whether this much additional redo data fits.
    fn has_room(&mut self, bytes: usize) -> bool {
        let has_room = self.held_bytes.saturating_add(bytes) <= self.config.limits.held_bytes_max;
        self.is_short |= !has_room;
        has_room
    }

    /// Bytes of redo that are kept.
    fn count_held(&self) -> usize {
        let redo = |live: &Live| match &live.stage {
            Stage::Working => 0,
            Stage::Prepared { redo, .. } | Stage::Finishing { redo, .. } | Stage::Settled { redo, .. } => redo.len(),
        };
        let unflushed = self.unflushed.iter().filter(|(txn, _)| !self.live.contains_key(txn));
        self.live.values().map(redo).sum::<usize>() + unflushed.map(|(_, u)| u.redo.len()).sum::<usize>()
    }

    fn is_checkpoint_due(&self) -> bool {
        // An upper bound on the checkpoint's size, so that one checkpoint does not trigger the next.
        let ends = self.finished.len() * 2 + self.unflushed.len() * 3;
        let marks = self.marks.iter().count() + self.reserved.iter().count();
        self.journal.is_checkpoint_due(self.live.len() * 3 + ends + marks)
    }

    fn on_flushed(&mut self, is_done: bool, out: &mut Effects<Msg>) {
        let Some(upto) = self.flushing.take() else { return };
        if is_done {
            self.unflushed.retain(|_, unflushed| unflushed.number > upto);
        }
        // A resource that cannot flush is not asked at every step.
        self.flush_floor = self.config.checkpoint_records.max(self.unflushed.len() * 2);
        self.held_bytes = self.count_held();
        let shrinks = std::mem::take(&mut self.is_short) && is_done;
        if !shrinks && !self.is_checkpoint_due() {
            return;
        }
        let mut records = Vec::with_capacity(self.live.len() + self.finished.len());
        self.checkpoint(&mut records);
        self.journal.checkpoint(records.iter().map(Wire::to_bytes).collect(), out);
    }

    fn checkpoint(&self, records: &mut Vec<ParticipantRecord>) {
        records.extend(self.marks.iter().map(|(coordinator, mark)| ParticipantRecord::Mark { coordinator, mark }));
        let reserved = self.reserved.iter();
        records.extend(reserved.map(|(coordinator, mark)| ParticipantRecord::Reserved { coordinator, mark }));
        // Recovery replays the outcomes in this order.
        for (txn, Unflushed { mode, redo, outcome, .. }) in self.unflushed_in_order() {
            if let Some(live) = self.live.get(&txn) {
                self.live_records(txn, live, records);
                continue;
            }
            let (mode, redo) = (*mode, redo.clone());
            records.push(ParticipantRecord::Prepared { txn, mode, peers: Vec::new(), redo });
            // It is below the mark, but the resource may still need it replayed.
            let forgotten = Finished { resolution: Resolution::Decided(*outcome), after: IoSeq::NONE, heuristic: None };
            let Finished { resolution, heuristic, .. } = self.finished.get(&txn).copied().unwrap_or(forgotten);
            let decided = resolution.outcome().unwrap_or(*outcome);
            // The operator has cleared this manual decision, but recovery must still replay it at the resource.
            let is_cleared = heuristic.is_none() && decided != *outcome;
            let taken = if is_cleared { Some(*outcome) } else { heuristic };
            records.extend(taken.map(|taken| self.settled(txn, taken, false)));
            records.push(ParticipantRecord::Decided { txn, outcome: decided });
            records.extend(is_cleared.then_some(ParticipantRecord::Forgotten { txn }));
        }
        for (txn, finished) in self.finished.iter().filter(|(txn, _)| !self.unflushed.contains_key(txn)) {
            let txn = *txn;
            match (finished.resolution, finished.heuristic) {
                (Resolution::Refused, _) => records.push(ParticipantRecord::Refused { txn }),
                (Resolution::Decided(outcome), None) => records.push(ParticipantRecord::Decided { txn, outcome }),
                (Resolution::Decided(outcome), Some(taken)) => {
                    records.push(ParticipantRecord::Decided { txn, outcome });
                    records.push(self.settled(txn, taken, true));
                }
                // Covered by its reservation.
                (Resolution::ReadOnly, _) => {}
            }
        }
        for (txn, live) in self.live.iter().filter(|(txn, _)| !self.unflushed.contains_key(txn)) {
            self.live_records(*txn, live, records);
        }
    }

    fn live_records(&self, txn: TxnId, live: &Live, records: &mut Vec<ParticipantRecord>) {
        let prepared = |redo: &Redo| {
            let (mode, peers, redo) = (live.mode, live.peers.clone(), redo.clone());
            ParticipantRecord::Prepared { txn, mode, peers, redo }
        };
        match &live.stage {
            Stage::Working => {}
            Stage::Prepared { redo, .. } => records.push(prepared(redo)),
            Stage::Finishing { outcome, redo, taken, .. } => {
                records.push(prepared(redo));
                records.extend(taken.map(|taken| self.settled(txn, taken, false)));
                records.push(ParticipantRecord::Decided { txn, outcome: *outcome });
            }
            Stage::Settled { taken, redo, is_done } => {
                let is_flushed = *is_done && !self.unflushed.contains_key(&txn);
                records.extend([prepared(redo), self.settled(txn, *taken, is_flushed)]);
            }
        }
    }

    fn settled(&self, txn: TxnId, outcome: Outcome, is_flushed: bool) -> ParticipantRecord {
        let by = self.by_hand.get(&txn).cloned().unwrap_or_default();
        ParticipantRecord::Settled { txn, outcome, by, is_flushed }
    }

    fn unflushed_in_order(&self) -> Vec<(TxnId, &Unflushed)> {
        let mut unflushed: Vec<_> = self.unflushed.iter().map(|(txn, unflushed)| (*txn, unflushed)).collect();
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::RedoOutOfOrder) {
            return unflushed;
        }
        unflushed.sort_unstable_by_key(|(_, unflushed)| unflushed.number);
        unflushed
    }

    /// Replays one record. Returns `None` if it contradicts earlier records.
    fn replay(&mut self, now: Nanos, record: ParticipantRecord) -> Option<()> {
        match record {
            ParticipantRecord::Prepared { txn, mode, peers, redo } => {
                if self.finished.contains_key(&txn) {
                    return None;
                }
                let stage = Stage::Prepared { redo, after: IoSeq::NONE, inquiries: 0 };
                if self.live.insert(txn, Live { mode, peers, stage, since: now }).is_some() {
                    return None;
                }
            }
            ParticipantRecord::Refused { txn } => {
                if self.live.contains_key(&txn) {
                    return None;
                }
                let refused = Finished { resolution: Resolution::Refused, after: IoSeq::NONE, heuristic: None };
                self.finished.insert(txn, refused);
            }
            ParticipantRecord::Settled { txn, outcome: taken, by, is_flushed } => {
                return self.replay_settled(txn, taken, by, is_flushed);
            }
            ParticipantRecord::Decided { txn, outcome } => return self.replay_decided(txn, outcome),
            ParticipantRecord::Forgotten { txn } => {
                self.by_hand.remove(&txn);
                if let Some(finished) = self.finished.get_mut(&txn) {
                    finished.heuristic = None;
                }
            }
            ParticipantRecord::Mark { coordinator, mark } => {
                self.marks.raise(coordinator, mark);
            }
            ParticipantRecord::Reserved { coordinator, mark } => {
                self.sealed.raise(coordinator, mark);
            }
        }
        Some(())
    }

    fn replay_settled(&mut self, txn: TxnId, taken: Outcome, by: Bytes, is_flushed: bool) -> Option<()> {
        self.by_hand.insert(txn, by);
        if let Some(finished) = self.finished.get_mut(&txn) {
            // Already restored from a checkpoint.
            finished.heuristic = Some(taken);
            return Some(());
        }
        let live = self.live.get_mut(&txn)?;
        let Stage::Prepared { redo, .. } = &live.stage else { return None };
        let (mode, redo) = (live.mode, redo.clone());
        live.stage = Stage::Settled { taken, redo: redo.clone(), is_done: is_flushed };
        if !is_flushed {
            self.note_done(txn, mode, redo, taken);
        }
        Some(())
    }

    fn replay_decided(&mut self, txn: TxnId, outcome: Outcome) -> Option<()> {
        let decided = |heuristic| Finished { resolution: Resolution::Decided(outcome), after: IoSeq::NONE, heuristic };
        let Some(Live { mode, stage, .. }) = self.live.remove(&txn) else {
            // Already restored from a checkpoint, or logged twice.
            let known = self.finished.entry(txn).or_insert_with(|| decided(None));
            return (known.resolution == Resolution::Decided(outcome)).then_some(());
        };
        let heuristic = match stage {
            Stage::Prepared { redo, .. } => {
                self.note_done(txn, mode, redo, outcome);
                None
            }
            Stage::Settled { taken, .. } => Some(taken),
            Stage::Working | Stage::Finishing { .. } => return None,
        };
        self.finished.insert(txn, decided(heuristic));
        Some(())
    }

    /// After reading the log, restores the resource's branches and replays unflushed outcomes.
    fn resume(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        let covered: Vec<TxnId> = self.finished.keys().copied().filter(|txn| self.marks.covers(*txn)).collect();
        for txn in covered {
            if self.finished.get(&txn).is_some_and(|finished| finished.heuristic.is_none()) {
                self.finished.remove(&txn);
            }
        }
        for (txn, Unflushed { redo, outcome, .. }) in self.unflushed_in_order() {
            out.resource(ResourceOp::Recover { txn, redo: redo.clone() }, IoSeq::NONE);
            out.resource(ResourceOp::Finish { txn, outcome: *outcome }, IoSeq::NONE);
        }
        let live: Vec<TxnId> = self.live.keys().copied().collect();
        for txn in live {
            let Some(live) = self.live.get(&txn) else { continue };
            if let Stage::Prepared { redo, .. } = &live.stage {
                out.resource(ResourceOp::Recover { txn, redo: redo.clone() }, IoSeq::NONE);
            }
            self.inquire(now, txn, out);
        }
    }
}

impl Live {
    fn view(&self, txn: TxnId) -> TxnView {
        let coordinator = vec![Address::coordinator(txn.coordinator)];
        let (phase, outcome, heuristic, waits_for) = match &self.stage {
            Stage::Working => (Phase::Working, None, None, Vec::new()),
            Stage::Prepared { .. } => (Phase::Prepared, None, None, coordinator),
            Stage::Settled { taken, .. } => (Phase::Finished, None, Some(*taken), coordinator),
            Stage::Finishing { outcome, taken, .. } => (Phase::Deciding, Some(*outcome), *taken, Vec::new()),
        };
        TxnView { txn, phase, outcome, heuristic, settled_by: Bytes::new(), waits_for, since: self.since }
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.u64(self.mode.presumption as u64);
        to.bool(self.mode.decides);
        to.unordered(&self.peers, |to, node| to.node(*node));
        match &self.stage {
            Stage::Working => to.u64(0),
            Stage::Prepared { redo, after, inquiries } => {
                to.u64(1);
                to.bytes(redo);
                to.bool(journal.is_durable(*after));
                to.u64(u64::from(*inquiries));
            }
            Stage::Finishing { outcome, redo, after, taken } => {
                to.u64(2);
                to.outcome(Some(*outcome));
                to.outcome(*taken);
                to.bytes(redo);
                to.bool(journal.is_durable(*after));
            }
            Stage::Settled { taken, redo, is_done } => {
                to.u64(3);
                to.outcome(Some(*taken));
                to.bytes(redo);
                to.bool(*is_done);
            }
        }
    }
}

impl Resolution {
    const fn outcome(self) -> Option<Outcome> {
        match self {
            Self::Refused => Some(Outcome::Abort),
            Self::ReadOnly => None,
            Self::Decided(outcome) => Some(outcome),
        }
    }

    const fn number(self) -> u64 {
        match self {
            Self::Refused => 0,
            Self::ReadOnly => 1,
            Self::Decided(Outcome::Abort) => 2,
            Self::Decided(Outcome::Commit) => 3,
        }
    }
}

/// Ids reserved per forced write for read-only votes. Small, because the reserved ids cannot be prepared after a crash.
const READ_ONLY_RESERVE: u64 = 64;
/// The audit note for a branch that its resource has lost.
const LOST: &[u8] = b"the resource has lost the branch";
