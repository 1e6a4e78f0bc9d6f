//! An acceptor stores votes and promises (Gray, Lamport 2006, 4.1, 4.2; Lamport 2001, 2.5).
//!
//! Participants send it their yes votes. A leader decides a stalled transaction with Paxos's phases 1 and 2, in a round
//! above 0.
//!
//! Each participant has its own instance of consensus. It proposes in ballot 0, and a leader in the higher ones.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | –, COLLECTING | `Prepared` of some | records the vote, in memory | COLLECTING |
//! | COLLECTING | `Prepared` of the last | force all votes in one record, then one bundled `Accepted` | VOTED |
//! | VOTED | `Prepared` again | `Accepted` again | VOTED |
//! | –, COLLECTING, VOTED | `Phase1a` of a higher round | force the promise, then `Phase1b` with the votes | PROMISED |
//! | PROMISED | `Prepared` | nothing: ballot 0 is over | PROMISED |
//! | PROMISED | `Phase1a`, `Phase2a` of another ballot, round not higher | `Preempted` | PROMISED |
//! | any | `Phase2a` of its promise or of a higher round | force the vote, then `Phase2b` | PROMISED |
//! | any | anything about what lies below the mark | `Forgotten` | – |
//!
//! 1. A vote or promise is durable before it is sent.
//! 2. Promises never decrease, and only one ballot per round is promised.
//! 3. In ballot 0 an instance is either *prepared* or has no vote. A participant that votes no notifies the coordinator
//!    and proposes nothing.
//! 4. An entry is dropped only below the coordinator's low-water mark. Later requests for it get `Forgotten`.
//! 5. Each coordinator has its own quota (`entries_max`). Beyond it, only the transaction at its low-water mark is
//!    admitted.
//!
//! Deviation: ballot 0 votes stay in memory until all have arrived, so one write and one message serve all instances
//! (the bundling of section 4.2). A crash may lose them, which is safe because they were not announced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::message::{Ballot, Msg, accepted, digest_accepted, with_accepted};
use crate::commit::codec::Fields;
use crate::commit::cohort::{digest_journal, digest_write};
use crate::commit::{
    Address, Base, Config, Digest, Effects, Event, Input, IoSeq, Journal, Limits, LowWaterMark, LowWaterMarks, Outcome,
    Phase, RecoverError, Recovered, Role, TxnId, TxnView, View, WireError,
};

/// The acceptor's machine.
#[derive(Clone, Debug)]
pub struct Acceptor {
    config: Arc<Config>,
    journal: Journal,
    /// The low-water mark of each coordinator.
    marks: LowWaterMarks,
    entries: BTreeMap<TxnId, Entry>,
    /// The number of entries per coordinator. A coordinator without entries is absent.
    counts: BTreeMap<NodeId, usize>,
    is_stopped: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    /// Empty while the participants are unknown.
    participants: Vec<NodeId>,
    promised: Ballot,
    /// Instances in which this acceptor voted *prepared* in ballot 0.
    prepared: BTreeSet<NodeId>,
    /// The vote in a later ballot, all instances in one. Invariant: its ballot is not above `promised`.
    accepted: Option<(Ballot, Outcome)>,
    /// The last write about this entry.
    after: IoSeq,
    since: Nanos,
}

/// What a leader asks the acceptors to accept in phase 2a.
struct Proposal {
    ballot: Ballot,
    participants: Vec<NodeId>,
    outcome: Outcome,
}

impl Acceptor {
    /// Rebuilds the machine from its log.
    ///
    /// # Errors
    /// If the log does not contain valid records of this role.
    pub(super) fn recover(config: Arc<Config>, now: Nanos, from: &Recovered) -> Result<Self, RecoverError> {
        config.validate()?;
        let journal = Journal::recovered(from, config.checkpoint_records);
        let marks = LowWaterMarks::default();
        let entries = BTreeMap::new();
        let counts = BTreeMap::new();
        let mut acceptor = Self { config, journal, marks, entries, counts, is_stopped: false };
        for (index, record) in from.records.iter().enumerate() {
            let read = acceptor.replay(now, record.clone());
            read.map_err(|source| RecoverError::Record { index, source })?;
        }
        Ok(acceptor)
    }

    /// Processes one input.
    pub(super) fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.is_stopped {
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Persisted(seq) => self.journal.persisted(seq),
            Input::NoSpace => self.journal.no_space(),
            Input::IoFailed => self.is_stopped = true,
            Input::Resolve { txn, .. } | Input::Forget { txn } => super::nothing_to_resolve(txn, out),
            Input::Timeout | Input::Commit(_) | Input::Resource(_) => {}
        }
        self.checkpoint_if_due(out);
    }

    /// Always `None`, because acceptors have no timers.
    pub(super) const fn next_deadline(&self) -> Option<Nanos> {
        None
    }

    /// Returns the status of each transaction.
    pub(super) fn view(&self) -> View {
        let view = |(txn, entry): (&TxnId, &Entry)| {
            let phase = if entry.is_complete() || entry.accepted.is_some() { Phase::Prepared } else { Phase::Voting };
            let waits_for = if phase == Phase::Prepared || entry.promised.round > 0 {
                Vec::new()
            } else {
                let missing = entry.participants.iter().filter(|node| !entry.prepared.contains(node));
                missing.map(|node| Address::participant(*node)).collect()
            };
            TxnView {
                txn: *txn,
                phase,
                outcome: None,
                heuristic: None,
                resolved_by: Bytes::new(),
                waits_for,
                since: entry.since,
            }
        };
        let txns = self.entries.iter().map(view).collect();
        View { role: Role::Acceptor, txns, mark: None, is_stopped: self.is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        to.bool(self.is_stopped);
        digest_journal(&self.journal, to);
        self.marks.digest(to);
        to.unordered(&self.entries, |to, (txn, entry)| {
            to.txn(*txn);
            to.unordered(&entry.participants, |to, node| to.node(*node));
            entry.promised.digest(to);
            to.unordered(&entry.prepared, |to, node| to.node(*node));
            digest_accepted(entry.accepted, to);
            digest_write(&self.journal, entry.after, to);
        });
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        for (coordinator, count) in &self.counts {
            let first = TxnId::new(*coordinator, 0, 0);
            let last = TxnId::new(*coordinator, u64::MAX, u64::MAX);
            assert_eq!(self.entries.range(first..=last).count(), *count, "entries are counted: {coordinator:?}");
        }
        assert_eq!(self.counts.values().sum::<usize>(), self.entries.len(), "the counts cover all entries");
        for (txn, entry) in &self.entries {
            assert!(!self.marks.covers(*txn), "entries lie above the mark: {txn:?}");
            assert!(entry.accepted.is_none_or(|(ballot, _)| ballot.round <= entry.promised.round), "{txn:?}");
            assert!(entry.after <= self.journal.last(), "{txn:?} waits for a write that was issued");
        }
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Prepared { txn, mark, participants } if from.role == Role::Participant => {
                self.raise_mark(txn.coordinator, mark);
                self.on_prepared(now, from, txn, participants, out);
            }
            Msg::Phase1a { txn, mark, ballot, participants } if is_leader_ballot_of(ballot, from) => {
                self.raise_mark(txn.coordinator, mark);
                self.on_phase_1a(now, from, txn, ballot, participants, out);
            }
            Msg::Phase2a { txn, ballot, participants, outcome } if is_leader_ballot_of(ballot, from) => {
                self.on_phase_2a(now, from, txn, Proposal { ballot, participants, outcome }, out);
            }
            msg => super::misbehaved(from, &msg, out),
        }
    }

    /// Handles a participant's yes vote, which is phase 2a of ballot 0 in its own instance.
    fn on_prepared(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        participants: Vec<NodeId>,
        out: &mut Effects<Msg>,
    ) {
        if !participants.contains(&from.node) {
            out.event(Event::Misbehaved { from, txn, what: "voted in a transaction without being a participant" });
            return;
        }
        let is_faster = self.config.paxos.faster;
        let coordinator = Address::coordinator(txn.coordinator);
        #[cfg(feature = "mutants")]
        let accepts_late_vote = self.config.has(crate::commit::Mutant::VoteAfterPromise);
        #[cfg(not(feature = "mutants"))]
        let accepts_late_vote = false;
        let Some(entry) = self.entry(now, from, txn, participants, out) else { return };
        // After a promise to a leader, a vote of ballot 0 could contradict the outcome that the leader chooses.
        if entry.promised.round > 0 && !accepts_late_vote {
            return;
        }

        let was_complete = entry.is_complete();
        entry.prepared.insert(from.node);
        if !entry.is_complete() {
            return;
        }
        // In faster Paxos Commit the participants receive the result directly. For a duplicate vote, only its sender is
        // notified.
        let also_notified = if !is_faster {
            vec![]
        } else if was_complete {
            vec![from]
        } else {
            entry.participants.iter().map(|node| Address::participant(*node)).collect()
        };
        let after = if was_complete { entry.after } else { self.force(txn, out) };
        for to in std::iter::once(coordinator).chain(also_notified) {
            out.send(txn, to, Msg::Accepted { txn }, after);
        }
    }

    fn on_phase_1a(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        ballot: Ballot,
        participants: Vec<NodeId>,
        out: &mut Effects<Msg>,
    ) {
        let Some(entry) = self.entry(now, from, txn, participants, out) else { return };
        let promised = entry.promised;
        if !ballot.is_allowed_after(promised) {
            out.send(txn, from, Msg::Preempted { txn, ballot, promised }, IoSeq::NONE);
            return;
        }

        let after = if ballot == promised {
            entry.after
        } else {
            entry.promised = ballot;
            self.force(txn, out)
        };
        let Some(entry) = self.entries.get(&txn) else { return };
        let prepared = entry.prepared.iter().copied().collect();
        let participants = entry.participants.clone();
        let accepted = entry.accepted;
        out.send(txn, from, Msg::Phase1b { txn, ballot, participants, prepared, accepted }, after);
    }

    fn on_phase_2a(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        Proposal { ballot, participants, outcome }: Proposal,
        out: &mut Effects<Msg>,
    ) {
        let Some(entry) = self.entry(now, from, txn, participants, out) else { return };
        let promised = entry.promised;
        if !ballot.is_allowed_after(promised) {
            out.send(txn, from, Msg::Preempted { txn, ballot, promised }, IoSeq::NONE);
            return;
        }

        let vote = Some((ballot, outcome));
        let after = if entry.accepted == vote {
            entry.after
        } else {
            entry.promised = ballot;
            entry.accepted = vote;
            self.force(txn, out)
        };
        out.send(txn, from, Msg::Phase2b { txn, ballot }, after);
    }

    /// Finds or creates the entry of `txn`. Returns `None` if there is no space, or after responding with `Forgotten`.
    fn entry(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        participants: Vec<NodeId>,
        out: &mut Effects<Msg>,
    ) -> Option<&mut Entry> {
        if self.marks.covers(txn) {
            out.send(txn, from, Base::Forgotten { txn }.into(), IoSeq::NONE);
            return None;
        }
        if participants.len() > self.config.limits.participants_max {
            out.event(Event::Misbehaved { from, txn, what: "listed too many participants" });
            return None;
        }

        if !self.entries.contains_key(&txn) {
            let count = self.counts.get(&txn.coordinator).copied().unwrap_or_default();
            // Only a rising low-water mark frees space, so the transaction that holds it back must always be admitted.
            let is_at_mark = txn.position() == self.marks.of(txn.coordinator);
            if count >= entries_max(&self.config.limits) && !is_at_mark {
                // The sender retries.
                return None;
            }
            let fresh = Entry {
                participants: Vec::new(),
                promised: Ballot::ZERO,
                prepared: BTreeSet::new(),
                accepted: None,
                after: IoSeq::NONE,
                since: now,
            };
            self.insert(txn, fresh);
        }

        let entry = self.entries.get_mut(&txn)?;
        if entry.participants.is_empty() {
            entry.participants = participants;
        } else if !participants.is_empty() && entry.participants != participants {
            out.event(Event::Misbehaved { from, txn, what: "sent a conflicting participant list" });
            return None;
        }
        Some(entry)
    }

    /// Records a coordinator's low-water mark, and drops its entries below it.
    fn raise_mark(&mut self, coordinator: NodeId, mark: LowWaterMark) {
        if self.marks.raise(coordinator, mark) {
            let first = TxnId::new(coordinator, 0, 0);
            let end = TxnId::new(coordinator, mark.incarnation, mark.seq);
            let over: Vec<TxnId> = self.entries.range(first..end).map(|(txn, _)| *txn).collect();
            for txn in &over {
                self.entries.remove(txn);
            }
            if let Some(count) = self.counts.get_mut(&coordinator) {
                *count -= over.len();
            }
            self.counts.retain(|_, count| *count > 0);
        }
    }

    fn insert(&mut self, txn: TxnId, entry: Entry) {
        if self.entries.insert(txn, entry).is_none() {
            *self.counts.entry(txn.coordinator).or_default() += 1;
        }
    }

    fn force(&mut self, txn: TxnId, out: &mut Effects<Msg>) -> IoSeq {
        let Some(entry) = self.entries.get_mut(&txn) else { return IoSeq::NONE };
        let mark = self.marks.of(txn.coordinator);
        entry.after = self.journal.force(entry.record(txn, mark), out);
        #[cfg(feature = "mutants")]
        if self.config.has(crate::commit::Mutant::DecisionBeforeDurable) {
            entry.after = IoSeq::NONE;
        }
        entry.after
    }

    fn checkpoint_if_due(&mut self, out: &mut Effects<Msg>) {
        if !self.journal.is_checkpoint_due(self.entries.len() + self.marks.iter().count()) {
            return;
        }
        let mut records: Vec<Bytes> = self.marks.iter().map(|(node, mark)| mark_record(node, mark)).collect();
        // An entry that was never written was never announced, so it need not survive. A recovered entry has no
        // `after`, and is recognized by its votes or its promise.
        let is_written = |entry: &Entry| entry.after > IoSeq::NONE || entry.is_complete() || entry.promised.round > 0;
        for (txn, entry) in self.entries.iter().filter(|(_, entry)| is_written(entry)) {
            records.push(entry.record(*txn, self.marks.of(txn.coordinator)));
        }
        self.journal.checkpoint(records, out);
    }

    fn replay(&mut self, now: Nanos, record: Bytes) -> Result<(), WireError> {
        let f = Fields::read(record)?;
        match f.kind {
            0 => {
                let txn = f.txn()?;
                self.raise_mark(txn.coordinator, f.mark()?);
                let entry = Entry {
                    participants: f.participants_if_known()?,
                    promised: Ballot::decode(f.promised)?,
                    prepared: f.subset()?,
                    accepted: accepted(&f)?,
                    after: IoSeq::NONE,
                    since: now,
                };
                self.insert(txn, entry);
            }
            1 => self.raise_mark(f.node()?, f.mark()?),
            kind => return Err(WireError::UnknownKind { kind }),
        }
        Ok(())
    }
}

impl Entry {
    /// Whether all instances are *prepared* in ballot 0.
    fn is_complete(&self) -> bool {
        !self.participants.is_empty() && self.participants.iter().all(|node| self.prepared.contains(node))
    }

    /// Encodes the entry for the log. The record includes the low-water mark, so that recovery does not restore dropped
    /// entries.
    fn record(&self, txn: TxnId, mark: LowWaterMark) -> Bytes {
        let fields = Fields { promised: self.promised.encode(), ..Fields::about(0, txn).with_mark(mark) };
        with_accepted(fields.with_participants(&self.participants).with_subset(&self.prepared), self.accepted)
            .to_bytes()
    }
}

/// The quota per coordinator. It covers active transactions, remembered ones and ids being resolved after a crash.
const fn entries_max(limits: &Limits) -> usize {
    limits.remembered_max.saturating_add(limits.transactions_max.saturating_mul(2))
}

/// Whether `ballot` is a leader's ballot, and `from` is that leader.
fn is_leader_ballot_of(ballot: Ballot, from: Address) -> bool {
    ballot.round > 0 && from == Address::leader(ballot.leader)
}

fn mark_record(node: NodeId, mark: LowWaterMark) -> Bytes {
    Fields { node: node.0, ..Fields::new(1).with_mark(mark) }.to_bytes()
}
