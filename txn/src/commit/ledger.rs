//! The half of a coordinator that three-phase commit, E3PC and Paxos Commit share: who may begin what, which outcomes
//! are remembered, who has acknowledged them, and the low-water mark. How a decision comes about is the protocol's.
//!
//! ```text
//!             decided, told        all acknowledged        beyond `remembered_max`
//! OPEN ─────────────────▶ DECIDED ─────────────────▶ ENDED ──────────────────────▶ below the mark
//! ```
//!
//! 1. One id, one request: asked again, it is answered and not done again.
//! 2. The mark never passes a transaction that somebody has not acknowledged, nor one whose outcome is not durable here:
//!    below the mark nobody else remembers it, and a crash must not leave this coordinator asking for ever.
//! 3. Every list is bounded: `transactions_max` that are not ended, `remembered_max` that are.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::{Nanos, NodeId};

use super::base::{Base, COLLECT_MAX, is_set};
use super::codec::{Cursor, put_mark, put_nodes, put_outcome, put_txn};
use super::cohort::{digest_journal, digest_write};
use super::config::RESERVE_BOUND;
use super::{
    Address, CommitError, Config, Digest, Effects, Event, IoSeq, Journal, Mark, Outcome, Phase, RecoverError,
    Recovered, Request, Timers, TxnId, TxnView, WireError,
};

/// What a protocol's coordinator keeps about an undecided transaction.
pub(crate) trait CoordinatorState: Clone + fmt::Debug + Eq {
    /// Appends what must survive a crash.
    fn encode(&self, buf: &mut BytesMut);
    /// Reads what `encode` wrote.
    fn decode(cursor: &mut Cursor) -> Result<Self, WireError>;
    /// Adds everything that influences the future; `journal` tells of writes which are durable.
    fn digest(&self, journal: &Journal, to: &mut Digest<'_>);
    /// How it shows, and whose answer is awaited.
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
    /// Transactions that are not ended. Invariant: exactly those.
    live: BTreeSet<TxnId>,
    /// Outcomes written without force, and the write. Invariant: the mark passes none, and none is durable.
    unsure: BTreeMap<TxnId, IoSeq>,
    /// Whose acknowledgement is missing, of what. Invariant: no set is empty; exactly the `missing` of the entries.
    undone: BTreeMap<NodeId, BTreeSet<TxnId>>,
    /// Ids that may have been given out: boot, first, how many. Only for protocols that begin without a forced write.
    reserved: Vec<(u64, u64, u64)>,
    /// What is remembered no longer lies below; something that is may lie there too. Invariant: never falls.
    floor: Mark,
    /// The oldest id of an earlier boot that may have been begun, and of which nothing is known. Only for protocols that
    /// begin without a forced write. Invariant: the mark does not pass it, and it does not fall.
    unknown: Option<TxnId>,
    /// How many such ids there are: each may fill a place elsewhere that a new transaction would need.
    lost: usize,
    pub(crate) is_stopped: bool,
}

#[derive(Clone, Debug)]
struct Entry<C> {
    /// A hash of the request; 0 when it was never seen here.
    request: u128,
    participants: Vec<NodeId>,
    stage: Stage<C>,
    /// Whether a client waits for the answer.
    is_awaited: bool,
    since: Nanos,
}

#[derive(Clone, Debug)]
enum Stage<C> {
    Open(C),
    Decided { outcome: Outcome, after: IoSeq, missing: BTreeSet<NodeId> },
    Ended { outcome: Outcome },
}

/// What to do about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Nothing: it is answered, or will be.
    Answered,
    /// Begin it.
    New,
    /// It may have been begun by an earlier boot that did not write it.
    Lost,
}

impl<C: CoordinatorState> Ledger<C> {
    /// Rebuilds the ledger from the log. Undecided transactions are returned for the protocol to go on with.
    pub(crate) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
    ) -> Result<(Self, Vec<TxnId>), RecoverError> {
        config.validate()?;
        let journal = Journal::recovered(from, config.checkpoint_records);
        let mut ledger = Self {
            config,
            boot: from.boot,
            journal,
            timers: Timers::default(),
            entries: BTreeMap::new(),
            live: BTreeSet::new(),
            unsure: BTreeMap::new(),
            undone: BTreeMap::new(),
            reserved: Vec::new(),
            floor: Mark::default(),
            unknown: None,
            lost: 0,
            is_stopped: false,
        };
        for (index, record) in from.records.iter().enumerate() {
            let record = Record::decode(record.clone()).map_err(|source| RecoverError::Record { index, source })?;
            ledger.replay(now, record);
        }
        ledger.live = ledger.unfinished();
        for (txn, entry) in &ledger.entries {
            if let Stage::Decided { missing, .. } = &entry.stage {
                missing.iter().for_each(|node| {
                    ledger.undone.entry(*node).or_default().insert(*txn);
                });
            }
        }
        if !ledger.undone.is_empty() {
            let collection = ledger.collection();
            ledger.timers.arm(collection, now.after(ledger.config.inquire));
        }
        let is_open = |(txn, entry): (&TxnId, &Entry<C>)| matches!(entry.stage, Stage::Open(_)).then_some(*txn);
        let open = ledger.entries.iter().filter_map(is_open).collect();
        Ok((ledger, open))
    }

    /// The timer of the collection of acknowledgements; no transaction has this id.
    pub(crate) fn collection(&self) -> TxnId {
        TxnId::new(self.config.node, 0, 0)
    }

    /// The timer of what a boot must find out; no transaction has this id.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn recovery_scan(&self) -> TxnId {
        TxnId::new(self.config.node, 0, 1)
    }

    /// Every transaction below is finished everywhere.
    pub(crate) fn mark(&self) -> Mark {
        let known = Mark { incarnation: self.boot, seq: 1 }.max(self.floor);
        self.oldest().map_or(known, |txn| known.min(txn.mark()))
    }

    /// The oldest transaction that the mark must not pass.
    fn oldest(&self) -> Option<TxnId> {
        [self.live.first(), self.unsure.keys().next(), self.unknown.as_ref()].into_iter().flatten().min().copied()
    }

    /// Every write up to `seq` is durable.
    pub(crate) fn on_persisted(&mut self, seq: IoSeq) {
        self.journal.persisted(seq);
        self.unsure.retain(|_, write| *write > seq);
    }

    /// Judges a request, and answers it where it needs no more.
    pub(crate) fn admit<M>(&mut self, request: &Request, out: &mut Effects<M>) -> Admission {
        match self.judge(request) {
            Ok(Some((outcome, after))) => out.reply(request.txn, Ok(outcome), after),
            Ok(None) if self.entries.contains_key(&request.txn) => {}
            Ok(None) if request.txn.incarnation < self.boot => return Admission::Lost,
            Ok(None) => return Admission::New,
            Err(error) => out.reply(request.txn, Err(error), IoSeq::NONE),
        }
        Admission::Answered
    }

    fn judge(&mut self, request: &Request) -> Result<Option<(Outcome, IoSeq)>, CommitError> {
        let (txn, limits) = (request.txn, &self.config.limits);
        if self.is_stopped {
            return Err(CommitError::Stopped);
        }
        if txn.coordinator != self.config.node || txn.incarnation == 0 || txn.incarnation > self.boot || txn.seq == 0 {
            return Err(CommitError::Foreign);
        }
        if let Some(entry) = self.entries.get_mut(&txn) {
            if entry.request != 0 && entry.request != hash_of(request) {
                return Err(CommitError::Conflict);
            }
            return Ok(match &entry.stage {
                Stage::Open(_) => {
                    entry.is_awaited = true;
                    None
                }
                Stage::Decided { outcome, after, .. } => Some((*outcome, *after)),
                Stage::Ended { outcome } => Some((*outcome, IoSeq::NONE)),
            });
        }
        if txn.mark() < self.floor {
            return Err(CommitError::Forgotten);
        }
        limits.check(&request.branches)?;
        let is_full = self.entries.len() + self.lost >= limits.remembered_max.saturating_add(limits.transactions_max);
        if self.live.len() >= limits.transactions_max || is_full {
            return Err(CommitError::Busy { count_max: limits.transactions_max });
        }
        Ok(None)
    }

    /// Enters a new transaction, awaited by a client, and writes it.
    pub(crate) fn open<M>(
        &mut self,
        now: Nanos,
        request: &Request,
        course: C,
        force: bool,
        out: &mut Effects<M>,
    ) -> IoSeq {
        let mut participants: Vec<NodeId> = request.branches.iter().map(|branch| branch.node).collect();
        participants.sort_unstable();
        let entry =
            Entry { request: hash_of(request), participants, stage: Stage::Open(course), is_awaited: true, since: now };
        self.entries.insert(request.txn, entry);
        self.live.insert(request.txn);
        self.write(request.txn, force, out)
    }

    /// Enters a transaction of an earlier boot that others have told about.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn adopt<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        participants: Vec<NodeId>,
        course: C,
        out: &mut Effects<M>,
    ) {
        debug_assert!(is_set(&participants), "decoding has checked it");
        if self.entries.contains_key(&txn) {
            return;
        }
        let entry = Entry { request: 0, participants, stage: Stage::Open(course), is_awaited: false, since: now };
        self.entries.insert(txn, entry);
        self.live.insert(txn);
        self.write(txn, false, out);
    }

    /// Others have heard a mark above `txn` that a crash has lost here: it and all before it are over everywhere, and
    /// how they ended is known no longer, but for those that are remembered.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn forget_upto<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        let Mark { incarnation, seq } = txn.mark();
        let floor = Mark { incarnation, seq: seq.saturating_add(1) };
        if floor > self.floor {
            self.floor = floor;
            self.journal.lazy(Record::<C>::Floor { mark: floor }.to_bytes(), out);
        }
    }

    /// Reserves the ids of this boot from `first` on.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn reserve<M>(&mut self, first: u64, count: u64, out: &mut Effects<M>) -> IoSeq {
        self.reserved.push((self.boot, first, count));
        self.journal.force(Record::<C>::Reserved { boot: self.boot, first, count }.to_bytes(), out)
    }

    /// Every id that an earlier boot may have given out and of which nothing is known, in order.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn lost(&self) -> BTreeSet<TxnId> {
        let node = self.config.node;
        let before = self.reserved.iter().filter(|(boot, _, _)| *boot < self.boot);
        let ids = |(boot, first, count): &(u64, u64, u64)| {
            let boot = *boot;
            (*first..first.saturating_add(*count)).map(move |seq| TxnId::new(node, boot, seq))
        };
        let is_lost = |txn: &TxnId| !self.entries.contains_key(txn) && txn.mark() >= self.floor;
        before.flat_map(ids).filter(is_lost).collect()
    }

    /// The oldest id of which nothing is known, and something may be.
    #[cfg(feature = "paxos-commit")]
    pub(crate) const fn unknown(&self) -> Option<TxnId> {
        self.unknown
    }

    /// Notes of which ids nothing is known.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn set_lost(&mut self, ids: &BTreeSet<TxnId>) {
        (self.unknown, self.lost) = (ids.first().copied(), ids.len());
    }

    /// Of what earlier boots reserved all is known, and below the mark: the next boot need not ask again.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn close<M>(&mut self, out: &mut Effects<M>) {
        let boot = self.boot;
        self.reserved.retain(|(of, _, _)| *of >= boot);
        self.journal.lazy(Record::<C>::Closed { boot }.to_bytes(), out);
    }

    /// Gives up an undecided transaction of which everybody else knows the outcome and nobody remembers it.
    #[cfg(feature = "paxos-commit")]
    pub(crate) fn abandon<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        if self.course(txn).is_none() {
            return;
        }
        self.timers.disarm(txn);
        self.live.remove(&txn);
        if self.entries.remove(&txn).is_some_and(|entry| entry.is_awaited) {
            out.reply(txn, Err(CommitError::Forgotten), IoSeq::NONE);
        }
    }

    /// Writes how an undecided transaction stands.
    pub(crate) fn write<M>(&mut self, txn: TxnId, force: bool, out: &mut Effects<M>) -> IoSeq {
        let Some(record) = self.record(txn) else { return IoSeq::NONE };
        if force { self.journal.force(record, out) } else { self.journal.lazy(record, out) }
    }

    /// What the protocol keeps about an undecided transaction.
    pub(crate) fn course(&mut self, txn: TxnId) -> Option<&mut C> {
        match &mut self.entries.get_mut(&txn)?.stage {
            Stage::Open(course) => Some(course),
            _ => None,
        }
    }

    /// What the protocol keeps about all undecided transactions.
    #[cfg(any(feature = "three-phase", feature = "e3pc"))]
    pub(crate) fn courses(&self) -> impl Iterator<Item = &C> {
        self.entries.values().filter_map(|entry| match &entry.stage {
            Stage::Open(course) => Some(course),
            _ => None,
        })
    }

    /// Who takes part, as far as the transaction is known.
    pub(crate) fn participants(&self, txn: TxnId) -> &[NodeId] {
        self.entries.get(&txn).map_or(&[], |entry| &entry.participants)
    }

    /// Whether `from` is a participant of `txn`.
    pub(crate) fn is_participant(&self, txn: TxnId, from: Address) -> bool {
        from == Address::participant(from.node) && self.participants(txn).binary_search(&from.node).is_ok()
    }

    /// How a decided transaction ended, and what whoever is told waits for.
    pub(crate) fn outcome(&self, txn: TxnId) -> Option<(Outcome, IoSeq)> {
        match &self.entries.get(&txn)?.stage {
            Stage::Open(_) => None,
            Stage::Decided { outcome, after, .. } => Some((*outcome, *after)),
            Stage::Ended { outcome } => Some((*outcome, IoSeq::NONE)),
        }
    }

    /// Whether nothing is known of `txn` because it lies below the mark.
    pub(crate) fn is_forgotten(&self, txn: TxnId) -> bool {
        !self.entries.contains_key(&txn) && txn.mark() < self.mark()
    }

    /// Whether nothing at all is known of `txn`.
    pub(crate) fn is_unheard(&self, txn: TxnId) -> bool {
        !self.entries.contains_key(&txn)
    }

    /// Decides `txn`: writes it, answers the client, and with `tell` the participants. Everybody waits for the write
    /// if it is forced.
    pub(crate) fn decide<M: From<Base>>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        outcome: Outcome,
        force: bool,
        tell: bool,
        out: &mut Effects<M>,
    ) {
        let Some(entry) = self.entries.get_mut(&txn) else { return };
        if !matches!(entry.stage, Stage::Open(_)) {
            return;
        }
        let participants = entry.participants.clone();
        let missing = participants.iter().copied().collect();
        entry.stage = Stage::Decided { outcome, after: IoSeq::NONE, missing };
        entry.since = now;
        let is_awaited = std::mem::take(&mut entry.is_awaited);
        let write = self.write(txn, force, out);
        self.unsure.insert(txn, write);
        let after = if force { write } else { IoSeq::NONE };
        #[cfg(feature = "mutants")]
        let after = if self.config.has(super::Mutant::DecisionBeforeDurable) { IoSeq::NONE } else { after };
        if let Some(Entry { stage: Stage::Decided { after: waits, .. }, .. }) = self.entries.get_mut(&txn) {
            *waits = after;
        }
        if is_awaited {
            out.reply(txn, Ok(outcome), after);
        }
        self.timers.disarm(txn);
        let mark = self.mark();
        for node in participants {
            if tell {
                out.send(txn, Address::participant(node), Base::Decide { txn, mark, outcome }.into(), after);
            }
            let undone = self.undone.entry(node).or_default();
            undone.insert(txn);
            if undone.len().is_multiple_of(COLLECT_MAX) {
                self.collect_from(node, out);
            }
        }
        let collection = self.collection();
        if !self.timers.is_armed(collection) {
            self.timers.arm(collection, now.after(self.config.inquire));
        }
    }

    /// Another has decided: adopts it, or reports that this contradicts.
    pub(crate) fn learn<M: From<Base>>(
        &mut self,
        now: Nanos,
        from: Address,
        txn: TxnId,
        outcome: Outcome,
        tell: bool,
        out: &mut Effects<M>,
    ) {
        match self.outcome(txn) {
            Some((ours, _)) if ours != outcome => {
                out.event(Event::Damage { txn, node: from.node, taken: outcome, decided: ours });
            }
            Some(_) => {}
            None => self.decide(now, txn, outcome, false, tell, out),
        }
    }

    /// Outcomes are durable at `from`.
    pub(crate) fn on_done<M>(&mut self, from: NodeId, txns: &[TxnId], out: &mut Effects<M>) {
        for txn in txns {
            let Some(entry) = self.entries.get_mut(txn) else { continue };
            let Stage::Decided { outcome, missing, .. } = &mut entry.stage else { continue };
            missing.remove(&from);
            #[cfg(feature = "mutants")]
            if self.config.has(super::Mutant::ForgottenBeforeAcks) {
                missing.clear();
                self.undone.values_mut().for_each(|undone| {
                    undone.remove(txn);
                });
                self.undone.retain(|node, undone| *node == from || !undone.is_empty());
            }
            let (outcome, is_ended) = (*outcome, missing.is_empty());
            if let Some(undone) = self.undone.get_mut(&from) {
                undone.remove(txn);
                if undone.is_empty() {
                    self.undone.remove(&from);
                }
            }
            if is_ended {
                entry.stage = Stage::Ended { outcome };
                self.live.remove(txn);
                self.write(*txn, false, out);
            }
        }
        if self.undone.is_empty() {
            let collection = self.collection();
            self.timers.disarm(collection);
        }
        self.evict();
    }

    /// The timer of the collection: asks everybody for what is missing.
    pub(crate) fn on_collection_timeout<M: From<Base>>(&mut self, now: Nanos, out: &mut Effects<M>) {
        let nodes: Vec<NodeId> = self.undone.keys().copied().collect();
        for node in nodes {
            self.collect_from(node, out);
        }
        if !self.undone.is_empty() {
            let collection = self.collection();
            self.timers.arm(collection, now.after(self.config.inquire));
        }
    }

    fn collect_from<M: From<Base>>(&mut self, node: NodeId, out: &mut Effects<M>) {
        let mark = self.mark();
        let undone: Vec<TxnId> = self.undone.get(&node).into_iter().flatten().take(COLLECT_MAX).copied().collect();
        let known = |txn: &TxnId| self.outcome(*txn).map(|(outcome, after)| (*txn, outcome, after));
        let outcomes: Vec<_> = undone.iter().filter_map(known).collect();
        let after = outcomes.iter().map(|(_, _, after)| *after).max().unwrap_or(IoSeq::NONE);
        let outcomes: Vec<_> = outcomes.into_iter().map(|(txn, outcome, _)| (txn, outcome)).collect();
        if let Some((first, _)) = outcomes.first().copied() {
            out.send(first, Address::participant(node), Base::Collect { mark, outcomes }.into(), after);
        }
    }

    /// Forgets the oldest ended transactions beyond the limit; the mark follows.
    fn evict(&mut self) {
        while self.entries.len() > self.config.limits.remembered_max {
            let Some((txn, Entry { stage: Stage::Ended { .. }, .. })) = self.entries.first_key_value() else { return };
            if self.unsure.contains_key(txn) || self.unknown.is_some_and(|unknown| unknown < *txn) {
                return;
            }
            let Mark { incarnation, seq } = txn.mark();
            self.floor = self.floor.max(Mark { incarnation, seq: seq + 1 });
            self.entries.pop_first();
        }
    }

    /// Replaces the log when that pays; called at the end of each step.
    pub(crate) fn checkpoint_if_due<M>(&mut self, out: &mut Effects<M>) {
        // The log a crash left may hold more than is to be remembered, and nothing new is begun while it is too much.
        self.evict();
        if !self.journal.is_checkpoint_due(self.entries.len() + self.reserved.len() + 1) {
            return;
        }
        let floor = self.floor;
        self.reserved.retain(|(of, first, count)| {
            let end = Mark { incarnation: *of, seq: first.saturating_add(*count) };
            end > floor
        });
        let mut records = vec![Record::<C>::Floor { mark: floor }.to_bytes()];
        let reserved = self.reserved.iter();
        records.extend(reserved.map(|&(boot, first, count)| Record::<C>::Reserved { boot, first, count }.to_bytes()));
        records.extend(self.entries.keys().filter_map(|txn| self.record(*txn)));
        self.journal.checkpoint(records, out);
    }

    /// A write failed: clients are told, and nothing more is said.
    pub(crate) fn stop<M>(&mut self, out: &mut Effects<M>) {
        self.is_stopped = true;
        for (txn, entry) in &mut self.entries {
            if std::mem::take(&mut entry.is_awaited) {
                out.reply(*txn, Err(CommitError::Stopped), IoSeq::NONE);
            }
        }
    }

    /// A line for each transaction.
    pub(crate) fn views(&self) -> Vec<TxnView> {
        let view = |(txn, entry): (&TxnId, &Entry<C>)| {
            let (phase, outcome, waits_for) = match &entry.stage {
                Stage::Open(course) => {
                    let (phase, waits_for) = course.show(&entry.participants);
                    (phase, None, waits_for)
                }
                Stage::Decided { outcome, missing, .. } => {
                    let waits_for = missing.iter().map(|node| Address::participant(*node)).collect();
                    (Phase::Deciding, Some(*outcome), waits_for)
                }
                Stage::Ended { outcome } => (Phase::Finished, Some(*outcome), Vec::new()),
            };
            TxnView {
                txn: *txn,
                phase,
                outcome,
                heuristic: None,
                settled_by: Bytes::new(),
                waits_for,
                since: entry.since,
            }
        };
        self.entries.iter().map(view).collect()
    }

    /// Adds everything that influences the future.
    pub(crate) fn digest(&self, to: &mut Digest<'_>) {
        to.bool(self.is_stopped);
        to.u64(self.lost as u64);
        to.u64(self.boot);
        to.mark(self.floor);
        digest_journal(&self.journal, to);
        self.timers.digest(to);
        to.ordered(self.unsure.keys(), |to, txn| to.txn(*txn));
        to.ordered(&self.entries, |to, (txn, entry)| {
            to.txn(*txn);
            to.u64(entry.request as u64);
            to.bool(entry.is_awaited);
            to.unordered(&entry.participants, |to, node| to.node(*node));
            match &entry.stage {
                Stage::Open(course) => {
                    to.u64(0);
                    course.digest(&self.journal, to);
                }
                Stage::Decided { outcome, after, missing } => {
                    to.u64(1);
                    to.outcome(Some(*outcome));
                    digest_write(&self.journal, *after, to);
                    to.unordered(missing, |to, node| to.node(*node));
                }
                Stage::Ended { outcome } => {
                    to.u64(2);
                    to.outcome(Some(*outcome));
                }
            }
        });
    }

    /// Panics if an invariant does not hold.
    pub(crate) fn check_invariants(&self) {
        let oldest = self.oldest();
        assert!(oldest.is_none_or(|txn| txn.mark() >= self.mark()), "the mark passes nothing unfinished or unsure");
        for (txn, write) in &self.unsure {
            assert!(!self.journal.is_durable(*write), "what is durable is sure: {txn:?}");
            assert!(self.outcome(*txn).is_some(), "only an outcome is unsure: {txn:?}");
        }
        let (mut live, mut undone) = (0, 0);
        for (txn, entry) in &self.entries {
            assert!(is_set(&entry.participants), "participants are a set: {txn:?}");
            let is_open = matches!(entry.stage, Stage::Open(_));
            assert_eq!(is_open, self.timers.is_armed(*txn), "what is undecided has a timer: {txn:?}");
            let is_live = !matches!(entry.stage, Stage::Ended { .. });
            assert_eq!(is_live, self.live.contains(txn), "live transactions are indexed: {txn:?}");
            live += usize::from(is_live);
            let Stage::Decided { missing, .. } = &entry.stage else { continue };
            assert!(!missing.is_empty(), "decided, and nobody is missing: {txn:?}");
            for node in missing {
                let is_known = self.undone.get(node).is_some_and(|undone| undone.contains(txn));
                assert!(is_known, "what is missing is indexed: {txn:?}");
            }
            undone += missing.len();
        }
        assert_eq!(live, self.live.len(), "nothing else is live");
        assert_eq!(undone, self.undone.values().map(BTreeSet::len).sum(), "nothing else is missing");
        assert!(self.undone.values().all(|undone| !undone.is_empty()), "no set is empty");
        assert!(self.undone.is_empty() || self.timers.is_armed(self.collection()), "what is missing is asked for");
    }

    fn unfinished(&self) -> BTreeSet<TxnId> {
        self.entries.iter().filter(|(_, e)| !matches!(e.stage, Stage::Ended { .. })).map(|(txn, _)| *txn).collect()
    }

    fn record(&self, txn: TxnId) -> Option<Bytes> {
        let entry = self.entries.get(&txn)?;
        let end = match &entry.stage {
            Stage::Open(course) => End::Open(course.clone()),
            Stage::Decided { outcome, .. } => End::Decided(*outcome),
            Stage::Ended { outcome } => End::Ended(*outcome),
        };
        let (request, participants) = (entry.request, entry.participants.clone());
        Some(Record::Entry { txn, request, participants, end }.to_bytes())
    }

    fn replay(&mut self, now: Nanos, record: Record<C>) {
        match record {
            Record::Floor { mark } => self.floor = self.floor.max(mark),
            Record::Reserved { boot, first, count } => self.reserved.push((boot, first, count)),
            Record::Closed { boot } => self.reserved.retain(|(of, _, _)| *of >= boot),
            Record::Entry { txn, request, participants, end } => {
                let stage = match end {
                    End::Open(course) => Stage::Open(course),
                    End::Decided(outcome) => {
                        let missing = participants.iter().copied().collect();
                        Stage::Decided { outcome, after: IoSeq::NONE, missing }
                    }
                    End::Ended(outcome) => Stage::Ended { outcome },
                };
                self.entries.insert(txn, Entry { request, participants, stage, is_awaited: false, since: now });
            }
        }
    }
}

/// A record of a coordinator's log: how a transaction stands now, in place of how it stood.
enum Record<C> {
    Entry {
        txn: TxnId,
        request: u128,
        participants: Vec<NodeId>,
        end: End<C>,
    },
    Floor {
        mark: Mark,
    },
    Reserved {
        boot: u64,
        first: u64,
        count: u64,
    },
    /// Of what boots before this one reserved all is known, and below the mark.
    Closed {
        boot: u64,
    },
}

enum End<C> {
    Open(C),
    Decided(Outcome),
    Ended(Outcome),
}

impl<C: CoordinatorState> Record<C> {
    fn to_bytes(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(96);
        match self {
            Self::Entry { txn, request, participants, end } => {
                buf.put_u8(0);
                put_txn(&mut buf, *txn);
                buf.put_u128_le(*request);
                put_nodes(&mut buf, participants);
                match end {
                    End::Open(course) => {
                        buf.put_u8(0);
                        course.encode(&mut buf);
                    }
                    End::Decided(outcome) => {
                        buf.put_u8(1);
                        put_outcome(&mut buf, *outcome);
                    }
                    End::Ended(outcome) => {
                        buf.put_u8(2);
                        put_outcome(&mut buf, *outcome);
                    }
                }
            }
            Self::Floor { mark } => {
                buf.put_u8(1);
                put_mark(&mut buf, *mark);
            }
            Self::Reserved { boot, first, count } => {
                buf.put_u8(2);
                buf.put_u64_le(*boot);
                buf.put_u64_le(*first);
                buf.put_u64_le(*count);
            }
            Self::Closed { boot } => {
                buf.put_u8(3);
                buf.put_u64_le(*boot);
            }
        }
        buf.freeze()
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(bytes);
        let record = match cursor.u8()? {
            0 => {
                let txn = cursor.txn()?;
                let request = u128::from(cursor.u64()?) | u128::from(cursor.u64()?) << 64;
                let participants = cursor.nodes()?;
                if !is_set(&participants) {
                    return Err(WireError::Malformed { field: "participants" });
                }
                let end = match cursor.u8()? {
                    0 => End::Open(C::decode(&mut cursor)?),
                    1 => End::Decided(cursor.outcome()?),
                    2 => End::Ended(cursor.outcome()?),
                    kind => return Err(WireError::UnknownKind { kind }),
                };
                Self::Entry { txn, request, participants, end }
            }
            1 => Self::Floor { mark: cursor.mark()? },
            2 => {
                let (boot, first, count) = (cursor.u64()?, cursor.u64()?, cursor.u64()?);
                if count > RESERVE_BOUND {
                    return Err(WireError::Malformed { field: "count" });
                }
                Self::Reserved { boot, first, count }
            }
            3 => Self::Closed { boot: cursor.u64()? },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(record)
    }
}

/// What tells two requests under one id apart; never 0. The order of the branches does not count.
fn hash_of(request: &Request) -> u128 {
    let mut digest = Digest::default();
    digest.unordered(&request.branches, |to, branch| {
        to.node(branch.node);
        to.bytes(&branch.body);
    });
    digest.finish().max(1)
}
