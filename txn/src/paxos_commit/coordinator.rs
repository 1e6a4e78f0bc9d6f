//! The coordinator is the failure-free part of the paper's transaction manager. It begins transactions, learns the
//! result of ballot 0 and announces it. It passes stalled transactions to a leader (Gray, Lamport 2006, 4.2).
//!
//! `Ledger` keeps the transactions, the log and the timers. `Prepare`, `Resolve` and `Decide` carry the low-water mark,
//! and participants and leaders forward it to the acceptors.
//!
//! A lost id (`commit/ledger/reserved.rs`) is unresolved until a leader has decided it, or a client's retry has given
//! it an entry.
//!
//! In the table, F+1 is a majority of the acceptors, `resend` and `inquire` are timeouts of `Config`, and numbers in
//! parentheses refer to the invariants below. With the option `faster`, the acceptors notify the participants directly.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | request | write *begun* (no force), `Prepare` to the participants | VOTING |
//! | – | request with an unresolved lost id (2) | write *begun*, `Resolve` to a leader: it may be in progress | RESOLVING |
//! | VOTING | `Accepted` of F+1 acceptors | write *commit* (no force), respond to the client, `Decide` to the participants (unless `faster`) | DECIDED |
//! | VOTING, RESOLVING | `Rejected` | write *abort* (no force), respond to the client, `Decide` to the participants | DECIDED |
//! | VOTING | `resend` passed | `Prepare` again; after `vote_attempts` `Resolve` to a leader | VOTING, RESOLVING |
//! | VOTING, RESOLVING | `Resolved` | adopt the outcome; the leader has notified the participants | DECIDED |
//! | RESOLVING | `resend` passed | `Resolve` to the next leader | RESOLVING |
//! | DECIDED | `inquire` passed | `Collect` | DECIDED |
//! | DECIDED | `Done` of all | write *ended* (no force) | ENDED |
//! | – | request with any other unrecorded id of an earlier boot | respond *abort*: it was never begun, or a leader has aborted it | – |
//! | recovered | – | `Resolve` for each undecided transaction and each lost id (2) | RESOLVING |
//!
//! 1. No write is forced on the critical path, because the acceptors store the outcome. A crash may lose the begin
//!    record.
//! 2. Ids are therefore reserved in advance, `PaxosOptions::reserve` per forced write. After a crash, a leader resolves
//!    every lost id, and aborts it if no acceptor knows it. Each such id takes an entry at the acceptors until the
//!    low-water mark passes it. So the oldest are resolved first, a limited number at a time, and the acceptors have
//!    space however often the coordinator crashes. For the same reason, unresolved ids count towards the limit on
//!    transactions.
//! 3. The low-water mark passes a transaction when every participant has acknowledged its outcome, or when it was a
//!    lost id and the leader found no participant, which means abort. A participant that is still in doubt below the
//!    mark can therefore conclude that it was aborted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::Msg;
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
    ledger: Ledger<Voting>,
    /// This boot's reserved blocks of ids, by block number, each with the write that reserves it.
    reserved: BTreeMap<u64, IoSeq>,
    /// The unresolved lost ids. None has an entry in the ledger. The ledger is told the oldest, which its low-water
    /// mark must not pass, and their number.
    unresolved: BTreeSet<TxnId>,
    /// The lost ids that the low-water mark has not passed, resolved or not, oldest first. Acceptors store a resolved
    /// id until the mark passes it, so only the first `lost_window` of these are sent to a leader.
    lost_above_mark: VecDeque<TxnId>,
    /// The last lost id that was sent to a leader. `None` before the first.
    last_requested: Option<TxnId>,
    /// The index of the leader to ask about lost ids.
    leader_index: usize,
}

/// A transaction without a decision.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
struct Voting {
    /// The work, for retransmission; none after a crash.
    branches: Vec<Branch>,
    /// The write that reserves the transaction's id.
    after: IoSeq,
    /// How often `Prepare` was sent.
    attempts: u32,
    /// The index of the next leader to ask. `None` until one was asked.
    resolving: Option<usize>,
    /// The acceptors that have accepted the yes votes of all participants.
    accepted: BTreeSet<NodeId>,
}

impl Coordinator {
    /// Rebuilds the machine from its log, reserves ids, and starts to resolve undecided transactions.
    ///
    /// # Errors
    /// If the log does not contain valid records of this role.
    pub(super) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        let (mut ledger, open) = Ledger::recover(config, now, from)?;
        let unresolved = ledger.find_lost();
        let lost_above_mark = unresolved.iter().copied().collect();
        ledger.set_unresolved(&unresolved);
        let mut coordinator = Self {
            ledger,
            reserved: BTreeMap::new(),
            unresolved,
            lost_above_mark,
            last_requested: None,
            leader_index: 0,
        };
        // Reserve the first block now, so that the first transaction need not wait for that write.
        coordinator.reserve(0, out);
        for txn in open {
            coordinator.resolve(now, txn, out);
        }
        coordinator.resolve_lost(now, out);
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
        self.drop_lost_below_mark(now, out);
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
        to.ordered(self.reserved.keys(), |to, block| to.u64(*block));
        to.ordered(&self.unresolved, |to, txn| to.txn(*txn));
        to.u64(self.lost_above_mark.len() as u64);
        to.u64(self.lost_above_mark.iter().filter(|txn| Some(**txn) <= self.last_requested).count() as u64);
        to.u64(self.leader_index as u64);
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        self.ledger.check_invariants();
        assert!(self.unresolved.iter().all(|txn| self.ledger.is_unknown(*txn)), "an unresolved id has no entry");
        assert_eq!(
            self.ledger.oldest_unresolved(),
            self.unresolved.first().copied(),
            "the mark waits for unresolved ids"
        );
        let is_listed = self
            .unresolved
            .first()
            .is_none_or(|first| self.lost_above_mark.front().is_some_and(|front| front <= first));
        assert!(is_listed, "a lost id is listed until the mark passes it");
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Accepted { txn } if self.is_acceptor(from) => self.on_accepted(now, from, txn, out),
            Msg::Resolved { txn, outcome, participants } if from.role == Role::Leader => {
                self.on_resolved(now, from, txn, outcome, participants, out);
            }
            Msg::Base(Base::Rejected { txn }) if from.role == Role::Participant => {
                self.on_rejected(now, from, txn, out)
            }
            Msg::Base(Base::Done { txns }) if from.role == Role::Participant => {
                self.ledger.on_done(from.node, &txns, out);
            }
            Msg::Base(Base::Inquire { txn }) if from.role == Role::Participant => self.on_inquire(from, txn, out),
            Msg::Base(Base::Forgotten { txn }) if from.role == Role::Leader => {
                if self.unresolved.contains(&txn) || self.ledger.txn_state(txn).is_some() {
                    // The acceptors know a low-water mark that a crash lost here, so all ids up to `txn` are finished
                    // everywhere. `forget_upto` restores that mark. `abandon` drops the undecided entry, if there is
                    // one, and responds to its waiting client with `CommitError::Forgotten`.
                    self.ledger.forget_upto(txn, out);
                    self.ledger.abandon(txn, out);
                    let upto: Vec<TxnId> = self.unresolved.range(..=txn).copied().collect();
                    for txn in upto {
                        self.remove_unresolved(txn);
                    }
                }
            }
            msg => super::misbehaved(from, &msg, out),
        }
    }

    fn on_commit(&mut self, now: Nanos, request: Request, out: &mut Effects<Msg>) {
        let txn = request.txn;
        let txn_state = |after| Voting { branches: request.branches.clone(), after, ..Voting::default() };
        match self.ledger.admit(&request, out) {
            Admission::Handled => {}
            Admission::New => {
                let after = self.reserve_for(txn.seq, out);
                self.ledger.begin_logged(now, &request, txn_state(after), Urgency::Lazy, out);
                self.prepare(now, txn, out);
            }
            // The id is of an earlier boot, has no entry and is not unresolved. Either it was never reserved and so
            // never begun, or a leader has found no participant for it. Both mean abort.
            Admission::EarlierBoot if !self.unresolved.contains(&txn) => {
                out.reply(txn, Ok(Outcome::Abort), IoSeq::NONE);
            }
            // The request names the participants, so the lost id becomes an ordinary undecided transaction.
            Admission::EarlierBoot => {
                self.ledger.begin_logged(now, &request, Voting::default(), Urgency::Lazy, out);
                self.remove_unresolved(txn);
                self.resolve(now, txn, out);
            }
        }
    }

    /// Counts an acceptor's phase 2b of ballot 0, for all instances in one. F+1 of them commit the transaction.
    fn on_accepted(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        let config = Arc::clone(&self.ledger.config);
        let majority = config.paxos.acceptors.len() / 2 + 1;
        let notify = if config.paxos.faster { Notify::ClientOnly } else { Notify::Participants };
        let Some(voting) = self.ledger.txn_state(txn) else { return };
        #[cfg(feature = "mutants")]
        let is_twice = config.has(crate::commit::Mutant::VoteCountedTwice) && voting.accepted.contains(&from.node);
        #[cfg(feature = "mutants")]
        let majority = if is_twice { 0 } else { majority };
        voting.accepted.insert(from.node);
        if voting.accepted.len() >= majority {
            self.ledger.decide(now, txn, Outcome::Commit, Urgency::Lazy, notify, out);
        }
    }

    fn on_rejected(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        if !self.ledger.is_participant(txn, from) {
            // The transaction has ended and is forgotten, or a crash lost it and a leader will resolve it.
            return;
        }
        match self.ledger.outcome(txn) {
            Some((Outcome::Commit, _)) => super::misbehaved(from, &Base::Rejected { txn }.into(), out),
            _ => {
                self.ledger.decide(now, txn, Outcome::Abort, Urgency::Lazy, Notify::Participants, out);
                // A rejection is durable at its sender, so it also acknowledges the abort.
                self.ledger.on_done(from.node, &[txn], out);
            }
        }
    }

    fn on_resolved(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        outcome: Outcome,
        participants: Vec<NodeId>,
        out: &mut Effects<Msg>,
    ) {
        if self.unresolved.contains(&txn) {
            // Known participants must acknowledge the outcome, so `adopt` creates an entry for the lost id.
            if !participants.is_empty() {
                self.ledger.adopt(now, txn, participants, Voting::default(), out);
            }
            self.remove_unresolved(txn);
        }
        // Only a transaction with an entry, old or just adopted, has an outcome to record.
        if !self.ledger.is_unknown(txn) {
            self.ledger.learn(now, from, txn, outcome, Notify::ClientOnly, out);
        }
    }

    fn on_inquire(&mut self, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        if let Some((outcome, after)) = self.ledger.outcome(txn) {
            let mark = self.ledger.mark();
            out.send(txn, from, Base::Decide { txn, mark, outcome }.into(), after);
        } else if txn.coordinator == self.ledger.config.node && self.ledger.is_forgotten(txn) {
            out.send(txn, from, Base::Forgotten { txn }.into(), IoSeq::NONE);
        }
    }

    fn on_timeout(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        // Timers are keyed by transaction id. This unused id keys the timer for outstanding acknowledgements.
        let ack_timer = self.ledger.ack_timer();
        // Another unused id keys the timer that retries the resolution of lost ids, with the next leader.
        let lost_timer = self.ledger.lost_timer();
        while let Some(txn) = self.ledger.timers.pop_due(now) {
            if txn == ack_timer {
                self.ledger.on_ack_timeout(now, out);
            } else if txn == lost_timer {
                self.leader_index = (self.leader_index + 1) % self.ledger.config.paxos.leaders.len().max(1);
                self.resolve_lost(now, out);
            } else {
                self.on_vote_timeout(now, txn, out);
            }
        }
    }

    fn on_vote_timeout(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let attempts_max = self.ledger.config.vote_attempts;
        let Some(voting) = self.ledger.txn_state(txn) else { return };
        let has_asked_leader = voting.resolving.is_some();
        let has_work = !voting.branches.is_empty();
        if !has_asked_leader && has_work && voting.attempts < attempts_max {
            self.prepare(now, txn, out);
        } else {
            self.resolve(now, txn, out);
        }
    }

    /// Sends or resends the work.
    fn prepare(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        let participants = self.ledger.participants(txn).to_vec();
        let resend = self.ledger.config.resend;
        let Some(voting) = self.ledger.txn_state(txn) else { return };
        voting.attempts += 1;
        for Branch { node, body } in &voting.branches {
            let participants = participants.clone();
            let body = body.clone();
            let msg = Base::Prepare { txn, mark, participants, body };
            out.send(txn, Address::participant(*node), msg.into(), voting.after);
        }
        self.ledger.timers.arm(txn, now.after(resend));
    }

    /// Asks the next leader to resolve the transaction.
    fn resolve(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        let config = Arc::clone(&self.ledger.config);
        let participants = self.ledger.participants(txn).to_vec();
        let Some(voting) = self.ledger.txn_state(txn) else { return };
        let leader_index = voting.resolving.unwrap_or(0);
        voting.resolving = Some((leader_index + 1) % config.paxos.leaders.len().max(1));
        let after = voting.after;
        if let Some(leader) = config.paxos.leaders.get(leader_index) {
            out.send(txn, Address::leader(*leader), Msg::Resolve { txn, mark, participants }, after);
        }
        self.ledger.timers.arm(txn, now.after(config.resend));
    }

    /// Asks a leader to decide the oldest lost ids, and arms the retransmission timer.
    fn resolve_lost(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        if self.unresolved.is_empty() {
            return;
        }
        let mark = self.ledger.mark();
        let config = Arc::clone(&self.ledger.config);
        let oldest = self.lost_above_mark.iter().copied().take(self.lost_window());
        if let Some(leader) = config.paxos.leaders.get(self.leader_index) {
            for txn in oldest.filter(|txn| self.unresolved.contains(txn)) {
                let msg = Msg::Resolve { txn, mark, participants: Vec::new() };
                out.send(txn, Address::leader(*leader), msg, IoSeq::NONE);
                self.last_requested = Some(txn);
            }
        }
        let lost_timer = self.ledger.lost_timer();
        self.ledger.timers.arm(lost_timer, now.after(config.resend));
    }

    /// Marks a lost id as resolved, so that only its entry, if it has one, holds the low-water mark back.
    fn remove_unresolved(&mut self, txn: TxnId) {
        if self.unresolved.remove(&txn) {
            self.ledger.set_unresolved(&self.unresolved);
        }
        if self.unresolved.is_empty() {
            let lost_timer = self.ledger.lost_timer();
            self.ledger.timers.disarm(lost_timer);
        }
    }

    /// Drops the lost ids that the low-water mark has passed. Acceptors drop them too, which frees capacity to resolve
    /// more.
    fn drop_lost_below_mark(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        if self.lost_above_mark.front().is_none_or(|txn| txn.position() >= mark) {
            return;
        }
        while self.lost_above_mark.front().is_some_and(|txn| txn.position() < mark) {
            self.lost_above_mark.pop_front();
        }
        if self.lost_above_mark.is_empty() {
            self.ledger.release_earlier_reservations(out);
            return;
        }
        let window_end = self.lost_above_mark.iter().take(self.lost_window()).next_back().copied();
        let has_unasked =
            window_end.is_some_and(|end| self.last_requested.is_none_or(|last_requested| end > last_requested));
        if has_unasked {
            self.resolve_lost(now, out);
        }
    }

    /// How many lost ids above the low-water mark may have been sent to a leader at a time.
    fn lost_window(&self) -> usize {
        LOST_WINDOW_MAX.min(self.ledger.config.limits.transactions_max)
    }

    /// Reserves the id if necessary, and returns the write to wait for. The next block is reserved halfway through this
    /// one, so that it is durable in time.
    fn reserve_for(&mut self, seq: u64, out: &mut Effects<Msg>) -> IoSeq {
        let size = self.block_size();
        let block = seq.saturating_sub(1) / size;
        let place = seq.saturating_sub(1) % size;
        let after = self.reserve(block, out);
        if size > 1 && place >= size / 2 {
            self.reserve(block.saturating_add(1), out);
        }
        after
    }

    /// Reserves a block of ids unless it is reserved, and returns its write. Blocks are counted from 0, and ids from 1.
    fn reserve(&mut self, block: u64, out: &mut Effects<Msg>) -> IoSeq {
        if let Some(after) = self.reserved.get(&block) {
            return *after;
        }
        let size = self.block_size();
        let after = self.ledger.reserve(block.saturating_mul(size).saturating_add(1), size, out);
        self.reserved.insert(block, after);
        // Forget the blocks that lie wholly below the low-water mark. A mark in an earlier boot has passed none of
        // them.
        let mark = self.ledger.mark();
        if mark.incarnation == self.ledger.boot {
            let passed = mark.seq.saturating_sub(1) / size;
            self.reserved.retain(|block, _| *block >= passed);
        }
        after
    }

    /// The ids per block. At most the limit on active transactions, because a crash requires resolving each one.
    fn block_size(&self) -> u64 {
        let Config { paxos, limits, .. } = &*self.ledger.config;
        paxos.reserve.min(limits.transactions_max as u64)
    }

    fn is_acceptor(&self, from: Address) -> bool {
        from.role == Role::Acceptor && self.ledger.config.paxos.acceptors.contains(&from.node)
    }
}

impl CoordinatorState for Voting {
    fn encode(&self, record: Fields) -> Fields {
        record
    }

    fn decode(_: &Fields) -> Result<Self, WireError> {
        Ok(Self::default())
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        digest_write(journal, self.after, to);
        to.bool(self.branches.is_empty());
        to.u64(u64::from(self.attempts));
        to.u64(self.resolving.map_or(0, |leader_index| leader_index as u64 + 1));
        to.unordered(&self.accepted, |to, node| to.node(*node));
    }

    fn show(&self, participants: &[NodeId]) -> (Phase, Vec<Address>) {
        let waits_for = participants.iter().map(|node| Address::participant(*node)).collect();
        (if self.resolving.is_some() { Phase::Terminating } else { Phase::Voting }, waits_for)
    }
}

/// The maximum number of lost ids that are resolved ahead of the low-water mark, or
/// [`Limits::transactions_max`](crate::commit::Limits) if that is less. Acceptors have space for this many.
const LOST_WINDOW_MAX: usize = 1_024;
