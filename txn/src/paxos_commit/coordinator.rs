//! The coordinator is the failure-free part of the paper's transaction manager. It begins transactions, learns the
//! result of ballot 0 and announces it. It passes stalled transactions to a leader (Gray, Lamport 2006, 4.2).
//!
//! `Ledger`, which the coordinators of all protocols share, keeps the transactions, the log and the timers. A *boot* is
//! one run of the coordinator, and is part of each transaction id. The *mark* is the coordinator's low-water mark: its
//! transactions below the mark are finished, and every site may forget them. `Prepare`, `Resolve` and `Decide` carry
//! the mark, and participants and leaders pass it on to the acceptors.
//!
//! An id is *lost* if an earlier boot reserved it and the log has no record of it: the transaction may or may not have
//! been begun. To *close* a lost id is to have a leader decide it.
//!
//! In the table, F+1 is a majority of the acceptors, `resend` and `inquire` are timeouts of `Config`, and numbers in
//! parentheses refer to the invariants below. With the option `faster`, the acceptors tell the participants themselves.
//! The coordinator sends `Collect` to get outcomes acknowledged in batches, and `Done` is the answer.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | request | write *begun* (no force), `Prepare` to the participants | VOTING |
//! | – | request with a lost id that is not closed yet (2) | write *begun*, `Resolve` to a leader: it may be under way | RESOLVING |
//! | VOTING | `Accepted` of F+1 acceptors | write *commit* (no force), answer the client, `Decide` to the participants (unless `faster`) | DECIDED |
//! | VOTING, RESOLVING | `Refused` | write *abort* (no force), answer the client, `Decide` to the participants | DECIDED |
//! | VOTING | `resend` passed | `Prepare` again; after `vote_attempts` `Resolve` to a leader | VOTING, RESOLVING |
//! | VOTING, RESOLVING | `Resolved` | adopt the outcome; the leader has notified the participants | DECIDED |
//! | RESOLVING | `resend` passed | `Resolve` to the next leader | RESOLVING |
//! | DECIDED | `inquire` passed | `Collect` | DECIDED |
//! | DECIDED | `Done` of all | write *ended* (no force) | ENDED |
//! | – | request with any other unrecorded id of an earlier boot | answer *abort*: it was never begun, or closing has aborted it | – |
//! | recovered | – | `Resolve` for each undecided transaction; close the lost ids (2) | RESOLVING |
//!
//! 1. No write is forced on the critical path, because the acceptors store the outcome. A crash may lose the begin
//!    record.
//! 2. Ids are therefore reserved in advance, `PaxosOptions::reserve` per forced write. After a crash, a leader resolves
//!    (*closes*) every reserved id without a record, and aborts it if no acceptor knows it. The oldest are closed first
//!    and the mark follows, so that acceptors have room however often the coordinator crashes. For the same reason, ids
//!    that are not closed count towards the limit on transactions.
//! 3. The mark passes a transaction when every participant has acknowledged its outcome, or when it was closed and no
//!    participant is known. A participant that is still in doubt below the mark can therefore conclude that it was
//!    aborted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::Msg;
use crate::commit::codec::Fields;
use crate::commit::cohort::digest_write;
use crate::commit::ledger::{Admission, CoordinatorState, Ledger, Tell};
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
    /// The lost ids that are not closed yet. None has an entry in the ledger. The ledger is told the oldest, which its
    /// mark must not pass, and their number.
    closing: BTreeSet<TxnId>,
    /// The lost ids that the mark has not passed, closed or not, oldest first. Acceptors store a closed id until the
    /// mark passes it, so only the first `closing_max` of these are sent to a leader.
    recovery_scan: VecDeque<TxnId>,
    /// The last lost id that was sent to a leader. `None` before the first.
    asked: Option<TxnId>,
    /// The index of the leader to ask about lost ids.
    turn: usize,
}

/// A transaction without a decision.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
struct Voting {
    /// The work, to be sent again; none after a crash.
    branches: Vec<Branch>,
    /// The write that reserves the transaction's id.
    after: IoSeq,
    attempts: u32,
    /// The index of the next leader to ask. `None` until one was asked.
    resolving: Option<usize>,
    accepted: BTreeSet<NodeId>,
}

impl Coordinator {
    /// Rebuilds the machine from its log, reserves ids, and asks about what is open.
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
        let closing = ledger.lost();
        let recovery_scan = closing.iter().copied().collect();
        // `lost` only computes the set. `set_lost` makes the ledger hold its mark back and count the ids.
        ledger.set_lost(&closing);
        let mut coordinator = Self { ledger, reserved: BTreeMap::new(), closing, recovery_scan, asked: None, turn: 0 };
        coordinator.reserve(0, out);
        for txn in open {
            coordinator.resolve(now, txn, out);
        }
        coordinator.close(now, out);
        Ok(coordinator)
    }

    /// Processes one input.
    pub(super) fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.ledger.is_stopped {
            // After a failed write, `admit` only answers the client with `CommitError::Stopped`.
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
            Input::Settle { txn, .. } | Input::Forget { txn } => super::nothing_to_settle(txn, out),
            Input::Resource(_) => {}
        }
        self.pass(now, out);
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
        to.ordered(&self.closing, |to, txn| to.txn(*txn));
        to.u64(self.recovery_scan.len() as u64);
        to.u64(self.recovery_scan.iter().filter(|txn| Some(**txn) <= self.asked).count() as u64);
        to.u64(self.turn as u64);
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        self.ledger.check_invariants();
        // In these messages, "what is closed" means the ids that are still being closed.
        assert!(self.closing.iter().all(|txn| self.ledger.is_unheard(*txn)), "what is closed has no entry");
        assert_eq!(self.ledger.unknown(), self.closing.first().copied(), "the mark waits for what is closed");
        let is_listed =
            self.closing.first().is_none_or(|first| self.recovery_scan.front().is_some_and(|front| front <= first));
        assert!(is_listed, "what is closed is counted until the mark passes it");
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Accepted { txn } if self.is_acceptor(from) => self.on_accepted(now, from, txn, out),
            Msg::Resolved { txn, outcome, participants } if from.role == Role::Leader => {
                self.on_resolved(now, from, txn, outcome, participants, out);
            }
            Msg::Base(Base::Refused { txn }) if from.role == Role::Participant => self.on_refused(now, from, txn, out),
            Msg::Base(Base::Done { txns }) if from.role == Role::Participant => {
                self.ledger.on_done(from.node, &txns, out);
            }
            Msg::Base(Base::Inquire { txn }) if from.role == Role::Participant => self.on_inquire(from, txn, out),
            Msg::Base(Base::Forgotten { txn }) if from.role == Role::Leader => {
                if self.closing.contains(&txn) || self.ledger.txn_state(txn).is_some() {
                    // The acceptors know a mark that a crash lost here, so all ids up to `txn` are finished everywhere.
                    // `forget_upto` restores that mark. `abandon` drops the undecided entry, if there is one, and
                    // answers its waiting client with `CommitError::Forgotten`.
                    self.ledger.forget_upto(txn, out);
                    self.ledger.abandon(txn, out);
                    let upto: Vec<TxnId> = self.closing.range(..=txn).copied().collect();
                    for txn in upto {
                        self.closed(txn);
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
            Admission::Answered => {}
            Admission::New => {
                let after = self.reserve_for(txn.seq, out);
                self.ledger.open(now, &request, txn_state(after), Urgency::Lazy, out);
                self.prepare(now, txn, out);
            }
            // `Admission::Lost` is any id of an earlier boot without an entry. If it is not waiting to be closed, it
            // was never reserved, or it was closed with no participant known, which means abort.
            Admission::Lost if !self.closing.contains(&txn) => out.reply(txn, Ok(Outcome::Abort), IoSeq::NONE),
            // The request names the participants, so the lost id becomes an ordinary undecided transaction.
            Admission::Lost => {
                self.ledger.open(now, &request, Voting::default(), Urgency::Lazy, out);
                self.closed(txn);
                self.resolve(now, txn, out);
            }
        }
    }

    /// Counts an acceptor's phase 2b of ballot 0, for all instances in one. F+1 of them commit the transaction.
    fn on_accepted(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        let config = Arc::clone(&self.ledger.config);
        let majority = config.paxos.acceptors.len() / 2 + 1;
        let tell = if config.paxos.faster { Tell::Nobody } else { Tell::Participants };
        let Some(voting) = self.ledger.txn_state(txn) else { return };
        #[cfg(feature = "mutants")]
        let is_twice = config.has(crate::commit::Mutant::VoteCountedTwice) && voting.accepted.contains(&from.node);
        #[cfg(feature = "mutants")]
        let majority = if is_twice { 0 } else { majority };
        voting.accepted.insert(from.node);
        if voting.accepted.len() >= majority {
            self.ledger.decide(now, txn, Outcome::Commit, Urgency::Lazy, tell, out);
        }
    }

    fn on_refused(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        if !self.ledger.is_participant(txn, from) {
            // The transaction has ended and is forgotten, or a crash lost it and it is being closed.
            return;
        }
        match self.ledger.outcome(txn) {
            Some((Outcome::Commit, _)) => super::misbehaved(from, &Base::Refused { txn }.into(), out),
            _ => {
                self.ledger.decide(now, txn, Outcome::Abort, Urgency::Lazy, Tell::Participants, out);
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
        if self.closing.contains(&txn) {
            // Known participants must acknowledge the outcome, so `adopt` creates an entry for the lost id.
            if !participants.is_empty() {
                self.ledger.adopt(now, txn, participants, Voting::default(), out);
            }
            self.closed(txn);
        }
        // Only a transaction with an entry, old or just adopted, has an outcome to record.
        if !self.ledger.is_unheard(txn) {
            self.ledger.learn(now, from, txn, outcome, Tell::Nobody, out);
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
        let collection = self.ledger.collection();
        // Another unused id keys the timer that repeats the questions about lost ids, with the next leader.
        let recovery_scan = self.ledger.recovery_scan();
        while let Some(txn) = self.ledger.timers.pop_due(now) {
            if txn == collection {
                self.ledger.on_collection_timeout(now, out);
            } else if txn == recovery_scan {
                self.turn = (self.turn + 1) % self.ledger.config.paxos.leaders.len().max(1);
                self.close(now, out);
            } else {
                self.on_vote_timeout(now, txn, out);
            }
        }
    }

    fn on_vote_timeout(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let attempts_max = self.ledger.config.vote_attempts;
        let Some(voting) = self.ledger.txn_state(txn) else { return };
        if voting.resolving.is_none() && !voting.branches.is_empty() && voting.attempts < attempts_max {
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
        let turn = voting.resolving.unwrap_or(0);
        voting.resolving = Some((turn + 1) % config.paxos.leaders.len().max(1));
        let after = voting.after;
        if let Some(leader) = config.paxos.leaders.get(turn) {
            out.send(txn, Address::leader(*leader), Msg::Resolve { txn, mark, participants }, after);
        }
        self.ledger.timers.arm(txn, now.after(config.resend));
    }

    /// Asks a leader to decide the oldest lost ids, and arms the timer that repeats the question.
    fn close(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        if self.closing.is_empty() {
            return;
        }
        let mark = self.ledger.mark();
        let config = Arc::clone(&self.ledger.config);
        let oldest = self.recovery_scan.iter().copied().take(self.closing_max());
        if let Some(leader) = config.paxos.leaders.get(self.turn) {
            for txn in oldest.filter(|txn| self.closing.contains(txn)) {
                let msg = Msg::Resolve { txn, mark, participants: Vec::new() };
                out.send(txn, Address::leader(*leader), msg, IoSeq::NONE);
                self.asked = Some(txn);
            }
        }
        let recovery_scan = self.ledger.recovery_scan();
        self.ledger.timers.arm(recovery_scan, now.after(config.resend));
    }

    /// Takes a lost id off the list to close, so that only its entry, if it has one, holds the mark back.
    fn closed(&mut self, txn: TxnId) {
        if self.closing.remove(&txn) {
            self.ledger.set_lost(&self.closing);
        }
        if self.closing.is_empty() {
            let recovery_scan = self.ledger.recovery_scan();
            self.ledger.timers.disarm(recovery_scan);
        }
    }

    /// Drops the lost ids that the mark has passed. Acceptors drop them too, which makes room to close more.
    fn pass(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        if self.recovery_scan.front().is_none_or(|txn| txn.mark() >= mark) {
            return;
        }
        while self.recovery_scan.front().is_some_and(|txn| txn.mark() < mark) {
            self.recovery_scan.pop_front();
        }
        if self.recovery_scan.is_empty() {
            // Log that the reservations of earlier boots are done with, so that the next boot skips them.
            self.ledger.close(out);
        } else if self.recovery_scan.iter().take(self.closing_max()).next_back().copied() > self.asked {
            // The first `closing_max` ids now include one that no leader was asked about. `None` sorts below any id.
            self.close(now, out);
        }
    }

    /// How many ids of earlier boots may be closed and above the mark at a time.
    fn closing_max(&self) -> usize {
        CLOSING_MAX.min(self.ledger.config.limits.transactions_max)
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
        let passed = self.ledger.mark().seq.saturating_sub(1) / size;
        self.reserved.retain(|block, _| *block >= passed);
        after
    }

    /// The ids per block. At most the limit on active transactions, because a crash requires closing each one.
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
        to.u64(self.resolving.map_or(0, |turn| turn as u64 + 1));
        to.unordered(&self.accepted, |to, node| to.node(*node));
    }

    fn show(&self, participants: &[NodeId]) -> (Phase, Vec<Address>) {
        let waits_for = participants.iter().map(|node| Address::participant(*node)).collect();
        (if self.resolving.is_some() { Phase::Terminating } else { Phase::Voting }, waits_for)
    }
}

/// Ids closed ahead of the mark, or [`Limits::transactions_max`](crate::commit::Limits) if that is less: acceptors have
/// room for this many.
const CLOSING_MAX: usize = 1_024;
