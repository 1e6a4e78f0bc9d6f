//! The coordinator logic that all protocols share: admission, remembered outcomes, acknowledgements and the low-water
//! mark. Each protocol makes its own decisions.
//!
//! Each protocol's coordinator owns one `Ledger`. It calls `admit` for a request, then `begin` or `begin_logged`. It
//! records the outcome with `decide`, or with `conclude` if it sends its own messages, and calls `on_done` for each
//! acknowledgement. The oldest ended transactions are evicted.
//!
//! ```text
//!             decided, sent        all acknowledged        beyond `remembered_max`
//! OPEN ─────────────────▶ DECIDED ─────────────────▶ ENDED ──────────────────────▶ below the mark
//! ```
//!
//! 1. A retried request gets a response, but is not executed again.
//! 2. The low-water mark passes a transaction only when its outcome is durable here and no acknowledgement is
//!    outstanding. Other sites forget it below the mark, so this coordinator could not query them after a crash.
//! 3. At most `transactions_max` transactions are active, and at most `remembered_max` ended ones are kept.

mod heuristic;
mod log;
mod reserved;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::base::{Base, COLLECT_MAX, is_set};
use super::codec::Fields;
use super::cohort::{digest_journal, digest_write};
use super::{
    Address, CommitError, Config, Digest, Effects, Event, IoSeq, Journal, LowWaterMark, Outcome, Phase, Request,
    Timers, TxnId, TxnView, Urgency, WireError,
};

/// Protocol-specific state of an undecided transaction.
pub(crate) trait CoordinatorState: Clone + fmt::Debug + Eq {
    /// Adds the durable part to a record, in fields that the record does not use itself.
    fn encode(&self, record: Fields) -> Fields;
    /// Reads what `encode` wrote.
    fn decode(record: &Fields) -> Result<Self, WireError>;
    /// Hashes all state that affects future behaviour. `journal` identifies the durable writes.
    fn digest(&self, journal: &Journal, to: &mut Digest<'_>);
    /// Returns the phase and the sites whose responses are outstanding.
    fn show(&self, participants: &[NodeId]) -> (Phase, Vec<Address>);
}

/// All transactions of one coordinator.
#[derive(Clone, Debug)]
pub(crate) struct Ledger<C> {
    pub(crate) config: Arc<Config>,
    pub(crate) boot: u64,
    pub(crate) journal: Journal,
    pub(crate) timers: Timers,
    entries: BTreeMap<TxnId, Entry<C>>,
    /// Exactly the transactions that have not ended.
    live: BTreeSet<TxnId>,
    /// Unforced outcomes that are not durable yet, with their writes. The low-water mark does not pass them.
    unsynced_outcomes: BTreeMap<TxnId, IoSeq>,
    /// Outstanding acknowledgements by participant. Mirrors the entries' `missing`; no set is empty.
    unacked_by_node: BTreeMap<NodeId, BTreeSet<TxnId>>,
    /// Ids that may have been issued. Only for protocols that begin without a forced write.
    reserved: Vec<Reservation>,
    /// Every evicted outcome is below this mark, which never decreases.
    floor: LowWaterMark,
    /// The oldest lost id that is not resolved yet. It never decreases, and the low-water mark does not pass it.
    oldest_unresolved: Option<TxnId>,
    /// The number of unresolved lost ids. They count towards the limit, because an acceptor may have an entry for each.
    lost_count: usize,
    /// Heuristic decisions that an operator has not cleared. They outlive their entries.
    reports: BTreeMap<TxnId, Vec<Report>>,
    pub(crate) is_stopped: bool,
}

/// A block of ids of one boot: `count` sequence numbers from `first` on.
#[derive(Clone, Copy, Debug)]
struct Reservation {
    boot: u64,
    first: u64,
    count: u64,
}

#[derive(Clone, Debug)]
struct Entry<C> {
    /// A hash of the request; 0 when it was never seen here.
    request: u64,
    participants: Vec<NodeId>,
    stage: Stage<C>,
    /// Whether a client waits for the response.
    is_awaited: bool,
    /// Whether the log has a record of the transaction. Later states must then supersede that record.
    is_logged: bool,
    since: Nanos,
}

#[derive(Clone, Debug)]
enum Stage<C> {
    Open(C),
    /// The transaction has ended when no acknowledgement is `missing`. Announcements wait for the write `after`.
    Decided {
        outcome: Outcome,
        after: IoSeq,
        missing: BTreeSet<NodeId>,
    },
}

impl<C> Stage<C> {
    fn is_ended(&self) -> bool {
        matches!(self, Self::Decided { missing, .. } if missing.is_empty())
    }
}

/// A heuristic decision that the coordinator knows of. It is damage if `taken` differs from `decided`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Report {
    /// The node that made the decision.
    node: NodeId,
    taken: Outcome,
    decided: Outcome,
    /// The operator and reason, if it was made here.
    by: Bytes,
}

/// An outcome, and what the coordinator must do about it.
pub(crate) struct Decision {
    pub(crate) outcome: Outcome,
    /// Whether the outcome must be durable before it is announced.
    pub(crate) force: bool,
    /// The participants that must acknowledge the outcome.
    pub(crate) missing: BTreeSet<NodeId>,
}

/// Whom the coordinator notifies of a decision, in addition to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notify {
    Participants,
    /// Another site notifies the participants.
    ClientOnly,
}

/// What to do about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request has a response, or will get one.
    Handled,
    New,
    /// The id is of an earlier boot and has no entry. That boot may have begun the transaction without logging it.
    EarlierBoot,
}

impl<C: CoordinatorState> Ledger<C> {
    /// The key of the timer that requests outstanding acknowledgements. Timers are keyed by transaction id, and no
    /// transaction has this one, because boots count from 1.
    pub(crate) fn ack_timer(&self) -> TxnId {
        TxnId::new(self.config.node, 0, 0)
    }

    /// Returns the low-water mark. Every transaction below it is finished everywhere.
    pub(crate) fn mark(&self) -> LowWaterMark {
        // A client may allocate id 5 of this boot and submit it after id 6 has ended. So within this boot, the
        // low-water mark rises only with the floor, below which requests are rejected. It never passes an unfinished
        // transaction.
        let ceiling = LowWaterMark { incarnation: self.boot, seq: 1 }.max(self.floor);
        self.oldest().map_or(ceiling, |txn| ceiling.min(txn.position()))
    }

    /// Whether the outcome of `txn` may have been evicted.
    pub(crate) fn is_below_floor(&self, txn: TxnId) -> bool {
        txn.position() < self.floor
    }

    /// The oldest transaction that the low-water mark must not pass.
    fn oldest(&self) -> Option<TxnId> {
        [self.live.first(), self.unsynced_outcomes.keys().next(), self.oldest_unresolved.as_ref()]
            .into_iter()
            .flatten()
            .min()
            .copied()
    }

    /// Records that every write up to `seq` is durable.
    pub(crate) fn on_persisted(&mut self, seq: IoSeq) {
        self.journal.persisted(seq);
        self.unsynced_outcomes.retain(|_, write| *write > seq);
    }

    /// Checks a request, and responds to it if it is invalid or already decided.
    pub(crate) fn admit<M>(&mut self, request: &Request, out: &mut Effects<M>) -> Admission {
        match self.check_request(request) {
            Ok(Some((outcome, after))) => out.reply(request.txn, Ok(outcome), after),
            // The request is a retry of one in progress, and the decision completes both.
            Ok(None) if self.entries.contains_key(&request.txn) => {}
            Ok(None) if request.txn.incarnation < self.boot => return Admission::EarlierBoot,
            Ok(None) => return Admission::New,
            Err(error) => out.reply(request.txn, Err(error), IoSeq::NONE),
        }
        Admission::Handled
    }

    /// Returns the outcome of a decided request and its write, or `None` for a new or undecided one.
    ///
    /// An undecided transaction is marked as awaited, so that the client is notified of its decision.
    fn check_request(&mut self, request: &Request) -> Result<Option<(Outcome, IoSeq)>, CommitError> {
        let txn = request.txn;
        let limits = &self.config.limits;
        if self.is_stopped {
            return Err(CommitError::Stopped);
        }
        let is_ours = txn.coordinator == self.config.node && (1..=self.boot).contains(&txn.incarnation);
        if !is_ours || txn.seq == 0 {
            return Err(CommitError::Foreign);
        }

        if let Some(entry) = self.entries.get_mut(&txn) {
            // The hash is 0 for a transaction that another site reported after a crash, so there is nothing to compare.
            if entry.request != 0 && entry.request != hash_of(request) {
                return Err(CommitError::Conflict);
            }
            return Ok(match &entry.stage {
                Stage::Open(_) => {
                    entry.is_awaited = true;
                    None
                }
                Stage::Decided { outcome, after, .. } => Some((*outcome, *after)),
            });
        }

        if self.is_below_floor(txn) {
            return Err(CommitError::Forgotten);
        }
        limits.check(&request.branches)?;
        // Eviction is in id order, so ended entries accumulate behind one old transaction that has not ended.
        let is_full =
            self.entries.len() + self.lost_count >= limits.remembered_max.saturating_add(limits.transactions_max);
        if self.live.len() >= limits.transactions_max || is_full {
            return Err(CommitError::Busy { count_max: limits.transactions_max });
        }
        Ok(None)
    }

    /// Adds and logs a new transaction for which a client waits.
    pub(crate) fn begin_logged<M>(
        &mut self,
        now: Nanos,
        request: &Request,
        txn_state: C,
        urgency: Urgency,
        out: &mut Effects<M>,
    ) -> IoSeq {
        self.begin(now, request, txn_state);
        self.write(request.txn, urgency, out)
    }

    /// Adds a new transaction for which a client waits, without logging it.
    pub(crate) fn begin(&mut self, now: Nanos, request: &Request, txn_state: C) {
        let mut participants: Vec<NodeId> = request.branches.iter().map(|branch| branch.node).collect();
        participants.sort_unstable();
        let entry = Entry {
            request: hash_of(request),
            participants,
            stage: Stage::Open(txn_state),
            is_awaited: true,
            is_logged: false,
            since: now,
        };
        self.entries.insert(request.txn, entry);
        self.live.insert(request.txn);
    }

    /// Reports the outcome of a recovered transaction even if its client does not retry.
    pub(crate) fn await_outcome(&mut self, txn: TxnId) {
        if let Some(entry) = self.entries.get_mut(&txn) {
            entry.is_awaited = true;
        }
    }

    /// Drops an undecided transaction that all other sites have finished and forgotten.
    pub(crate) fn abandon<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        if self.txn_state(txn).is_none() {
            return;
        }
        self.timers.disarm(txn);
        self.live.remove(&txn);
        let entry = self.entries.remove(&txn);
        if entry.is_some_and(|entry| entry.is_awaited) {
            out.reply(txn, Err(CommitError::Forgotten), IoSeq::NONE);
        }
    }

    /// The protocol state of an undecided transaction.
    pub(crate) fn txn_state(&mut self, txn: TxnId) -> Option<&mut C> {
        match &mut self.entries.get_mut(&txn)?.stage {
            Stage::Open(txn_state) => Some(txn_state),
            _ => None,
        }
    }

    /// The protocol states of all undecided transactions.
    pub(crate) fn txn_states(&self) -> impl Iterator<Item = &C> {
        self.entries.values().filter_map(|entry| match &entry.stage {
            Stage::Open(txn_state) => Some(txn_state),
            _ => None,
        })
    }

    /// The participants, if the transaction is known.
    pub(crate) fn participants(&self, txn: TxnId) -> &[NodeId] {
        self.entries.get(&txn).map_or(&[], |entry| &entry.participants)
    }

    /// Whether `from` is a participant of `txn`.
    pub(crate) fn is_participant(&self, txn: TxnId, from: Address) -> bool {
        from == Address::participant(from.node) && self.participants(txn).binary_search(&from.node).is_ok()
    }

    /// Returns the outcome and the write that must be durable before it is announced.
    pub(crate) fn outcome(&self, txn: TxnId) -> Option<(Outcome, IoSeq)> {
        match &self.entries.get(&txn)?.stage {
            Stage::Open(_) => None,
            Stage::Decided { outcome, after, .. } => Some((*outcome, *after)),
        }
    }

    /// Whether nothing is known of `txn` because it lies below the low-water mark.
    pub(crate) fn is_forgotten(&self, txn: TxnId) -> bool {
        !self.entries.contains_key(&txn) && txn.position() < self.mark()
    }

    /// Whether `txn` has no entry, because it was never begun, was lost in a crash or was evicted.
    pub(crate) fn is_unknown(&self, txn: TxnId) -> bool {
        !self.entries.contains_key(&txn)
    }

    /// Logs the outcome, responds to the client and notifies the sites that `notify` selects. With [`Urgency::Forced`],
    /// these messages wait for the write.
    pub(crate) fn decide<M: From<Base>>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        urgency: Urgency,
        notify: Notify,
        out: &mut Effects<M>,
    ) {
        let participants = self.participants(txn).to_vec();
        let force = urgency == Urgency::Forced;
        let decision = Decision { outcome, force, missing: participants.iter().copied().collect() };
        let Some(after) = self.conclude(now, txn, decision, out) else { return };

        let mark = self.mark();
        for node in participants {
            if notify == Notify::Participants {
                out.send(txn, Address::participant(node), Base::Decide { txn, mark, outcome }.into(), after);
            }
            // A full batch of acknowledgements is requested immediately, without waiting for the timer.
            if self.unacked_by_node.get(&node).is_some_and(|txns| txns.len().is_multiple_of(COLLECT_MAX)) {
                self.collect_from(node, out);
            }
        }
    }

    /// Records the outcome of an undecided transaction and responds to the client. Returns the write that announcements
    /// must wait for.
    pub(crate) fn conclude<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        Decision { outcome, force, missing }: Decision,
        out: &mut Effects<M>,
    ) -> Option<IoSeq> {
        let entry = self.entries.get_mut(&txn).filter(|entry| matches!(entry.stage, Stage::Open(_)))?;

        for node in &missing {
            self.unacked_by_node.entry(*node).or_default().insert(txn);
        }
        if missing.is_empty() {
            self.live.remove(&txn);
        }
        entry.stage = Stage::Decided { outcome, after: IoSeq::NONE, missing };
        entry.since = now;
        let is_awaited = std::mem::take(&mut entry.is_awaited);

        let mut write = IoSeq::NONE;
        // An unforced outcome can be presumed or queried, so it is written only to supersede an earlier record.
        if force || entry.is_logged {
            write = self.write(txn, if force { Urgency::Forced } else { Urgency::Lazy }, out);
            self.unsynced_outcomes.insert(txn, write);
        }
        let after = if force { write } else { IoSeq::NONE };
        #[cfg(feature = "mutants")]
        let after = if self.config.has(crate::commit::Mutant::DecisionBeforeDurable) { IoSeq::NONE } else { after };
        if let Some(Entry { stage: Stage::Decided { after: waits, .. }, .. }) = self.entries.get_mut(&txn) {
            *waits = after;
        }

        if is_awaited {
            out.reply(txn, Ok(outcome), after);
        }
        self.timers.disarm(txn);
        self.arm_ack_timer(now);
        Some(after)
    }

    /// Starts the timer for outstanding acknowledgements, unless it is running.
    pub(crate) fn arm_ack_timer(&mut self, now: Nanos) {
        let ack_timer = self.ack_timer();
        if !self.unacked_by_node.is_empty() && !self.timers.is_armed(ack_timer) {
            self.timers.arm(ack_timer, now.after(self.config.inquire));
        }
    }

    /// The outstanding acknowledgements.
    pub(crate) fn unacked(&self) -> impl Iterator<Item = (NodeId, TxnId)> {
        self.unacked_by_node.iter().flat_map(|(node, txns)| txns.iter().map(|txn| (*node, *txn)))
    }

    /// Adopts another site's decision, or reports a conflict.
    pub(crate) fn learn<M: From<Base>>(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        outcome: Outcome,
        notify: Notify,
        out: &mut Effects<M>,
    ) {
        match self.outcome(txn) {
            Some((ours, _)) if ours != outcome => {
                out.event(Event::Damage { txn, node: from.node, taken: outcome, decided: ours });
            }
            Some(_) => {}
            None => self.decide(now, txn, outcome, Urgency::Lazy, notify, out),
        }
    }

    /// Records that the outcomes of `txns` are durable at the participant `from`.
    pub(crate) fn on_done<M>(&mut self, from: NodeId, txns: &[TxnId], out: &mut Effects<M>) {
        for txn in txns {
            let Some(entry) = self.entries.get_mut(txn) else { continue };
            let Stage::Decided { missing, .. } = &mut entry.stage else { continue };
            if !missing.remove(&from) {
                continue;
            }
            #[cfg(feature = "mutants")]
            if self.config.has(crate::commit::Mutant::ForgottenBeforeAcks) {
                missing.clear();
                for unacked in self.unacked_by_node.values_mut() {
                    unacked.remove(txn);
                }
                self.unacked_by_node.retain(|node, unacked| *node == from || !unacked.is_empty());
            }
            if let Some(unacked) = self.unacked_by_node.get_mut(&from) {
                unacked.remove(txn);
                if unacked.is_empty() {
                    self.unacked_by_node.remove(&from);
                }
            }
            if missing.is_empty() {
                self.live.remove(txn);
                self.write(*txn, Urgency::Lazy, out);
            }
        }

        if self.unacked_by_node.is_empty() {
            let ack_timer = self.ack_timer();
            self.timers.disarm(ack_timer);
        }
        self.evict();
    }

    /// Requests all outstanding acknowledgements.
    pub(crate) fn on_ack_timeout<M: From<Base>>(&mut self, now: Nanos, out: &mut Effects<M>) {
        let nodes: Vec<NodeId> = self.unacked_by_node.keys().copied().collect();
        for node in nodes {
            self.collect_from(node, out);
        }
        self.arm_ack_timer(now);
    }

    /// Sends `node` one batch of the outcomes that it has not acknowledged.
    fn collect_from<M: From<Base>>(&mut self, node: NodeId, out: &mut Effects<M>) {
        let mark = self.mark();
        let mut outcomes = Vec::new();
        let mut after = IoSeq::NONE;
        for txn in self.unacked_by_node.get(&node).into_iter().flatten().take(COLLECT_MAX) {
            if let Some((outcome, write)) = self.outcome(*txn) {
                outcomes.push((*txn, outcome));
                after = after.max(write);
            }
        }
        if let Some((first, _)) = outcomes.first().copied() {
            out.send(first, Address::participant(node), Base::Collect { mark, outcomes }.into(), after);
        }
    }

    /// Forgets the oldest ended transactions beyond the limit; the low-water mark follows.
    fn evict(&mut self) {
        while self.entries.len() > self.config.limits.remembered_max {
            let Some((txn, _)) = self.entries.first_key_value().filter(|(_, e)| e.stage.is_ended()) else { return };
            // The floor moves the low-water mark, which must not pass an outcome that a crash can lose, or an
            // unresolved id.
            if self.unsynced_outcomes.contains_key(txn) || self.oldest_unresolved.is_some_and(|lost| lost < *txn) {
                return;
            }
            let LowWaterMark { incarnation, seq } = txn.position();
            self.floor = self.floor.max(LowWaterMark { incarnation, seq: seq + 1 });
            self.entries.pop_first();
        }
    }

    /// Fails all waiting clients after a write error. The machine sends nothing afterwards.
    pub(crate) fn stop<M>(&mut self, out: &mut Effects<M>) {
        self.is_stopped = true;
        for (txn, entry) in &mut self.entries {
            if std::mem::take(&mut entry.is_awaited) {
                out.reply(*txn, Err(CommitError::Stopped), IoSeq::NONE);
            }
        }
    }

    pub(crate) fn views(&self) -> Vec<TxnView> {
        let view = |(txn, entry): (&TxnId, &Entry<C>)| {
            let (phase, outcome, waits_for) = match &entry.stage {
                Stage::Open(txn_state) => {
                    let (phase, waits_for) = txn_state.show(&entry.participants);
                    (phase, None, waits_for)
                }
                Stage::Decided { outcome, missing, .. } => {
                    let waits_for = missing.iter().map(|node| Address::participant(*node)).collect();
                    (if missing.is_empty() { Phase::Finished } else { Phase::Deciding }, Some(*outcome), waits_for)
                }
            };
            TxnView {
                txn: *txn,
                phase,
                outcome,
                heuristic: None,
                resolved_by: Bytes::new(),
                waits_for,
                since: entry.since,
            }
        };
        let mut views = self.entries.iter().map(view).collect();
        self.show_reports(&mut views);
        views
    }

    /// Hashes all state that affects future behaviour.
    pub(crate) fn digest(&self, to: &mut Digest<'_>) {
        to.bool(self.is_stopped);
        to.u64(self.lost_count as u64);
        to.u64(self.boot);
        to.mark(self.floor);
        digest_journal(&self.journal, to);
        self.timers.digest(to);
        to.ordered(self.unsynced_outcomes.keys(), |to, txn| to.txn(*txn));
        self.digest_reports(to);
        to.ordered(&self.entries, |to, (txn, entry)| {
            to.txn(*txn);
            to.u64(entry.request);
            to.bool(entry.is_awaited);
            to.bool(entry.is_logged);
            to.unordered(&entry.participants, |to, node| to.node(*node));
            match &entry.stage {
                Stage::Open(txn_state) => {
                    to.u64(0);
                    txn_state.digest(&self.journal, to);
                }
                Stage::Decided { outcome, after, missing } => {
                    to.u64(1);
                    to.outcome(Some(*outcome));
                    digest_write(&self.journal, *after, to);
                    to.unordered(missing, |to, node| to.node(*node));
                }
            }
        });
    }

    /// Panics if an invariant does not hold.
    pub(crate) fn check_invariants(&self) {
        let oldest = self.oldest();
        assert!(
            oldest.is_none_or(|txn| txn.position() >= self.mark()),
            "the low-water mark passes only durably finished transactions"
        );
        for (txn, write) in &self.unsynced_outcomes {
            assert!(!self.journal.is_durable(*write), "an unsynced outcome is not durable: {txn:?}");
            assert!(self.outcome(*txn).is_some(), "an unsynced outcome is known: {txn:?}");
        }
        let mut live = 0;
        let mut unacked_count = 0;
        for (txn, entry) in &self.entries {
            assert!(is_set(&entry.participants), "participants are a set: {txn:?}");
            let is_open = matches!(entry.stage, Stage::Open(_));
            assert_eq!(is_open, self.timers.is_armed(*txn), "exactly the undecided transactions have a timer: {txn:?}");
            let is_live = !entry.stage.is_ended();
            assert_eq!(is_live, self.live.contains(txn), "live transactions are indexed: {txn:?}");
            live += usize::from(is_live);
            let Stage::Decided { missing, .. } = &entry.stage else { continue };
            for node in missing {
                let is_known = self.unacked_by_node.get(node).is_some_and(|unacked| unacked.contains(txn));
                assert!(is_known, "missing acknowledgements are indexed: {txn:?}");
            }
            unacked_count += missing.len();
        }
        assert_eq!(live, self.live.len(), "nothing else is live");
        assert_eq!(
            unacked_count,
            self.unacked_by_node.values().map(BTreeSet::len).sum::<usize>(),
            "only missing acknowledgements are indexed"
        );
        assert!(self.unacked_by_node.values().all(|unacked| !unacked.is_empty()), "no set is empty");
        assert!(
            self.unacked_by_node.is_empty() || self.timers.is_armed(self.ack_timer()),
            "missing acknowledgements have a timer"
        );
    }
}

/// Distinguishes different requests with the same id. Never 0, and independent of the order of branches.
fn hash_of(request: &Request) -> u64 {
    let mut digest = Digest::default();
    digest.unordered(&request.branches, |to, branch| {
        to.node(branch.node);
        to.bytes(&branch.body);
    });
    (digest.finish() as u64).max(1)
}
