//! A participant of two-phase commit. It owns a resource, votes and applies the outcome (Gray 1978, 5.8.3.3; Mohan,
//! Lindsay, Obermarck 1986, 2–4). If no outcome arrives, it queries all sites (cooperative termination: Bernstein,
//! Hadzilacos, Goodman 1987, 7.4).
//!
//! `Cohort` calls the resource, writes the log and keeps the branches.
//!
//! A participant that votes read-only drops out: it keeps no branch and needs no outcome. It decides if the coordinator
//! has delegated the decision to it, as the only or the last participant.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | `Prepare` | resource works | WORKING |
//! | – | `Prepare`, perhaps voted on before a crash | vote no | – |
//! | – | `Inquire` of a peer, below the mark or perhaps read-only before a crash | respond *unknown* | – |
//! | –, WORKING | `Inquire` | force *rejected*, then respond *aborted* | finished |
//! | WORKING | resource: yes | force *prepared* with its redo, then vote yes | PREPARED |
//! | WORKING | resource: yes, and it decides | force *prepared, decided commit*, then respond *committed* | finished |
//! | WORKING | resource: read-only | vote read-only; nothing is written except a reservation (invariant 3) | dropped out |
//! | WORKING | resource: no, or a timeout | vote no | finished |
//! | PREPARED | `Decision`, `Answer` decided | write *decided* (forced where it is acknowledged), acknowledge | finished |
//! | PREPARED | `inquire` passed | query the coordinator, and the others | PREPARED |
//! | PREPARED | resolved manually or by configuration | force *resolved*, report, keep inquiring | PREPARED |
//! | finished, dropped out | `Prepare`, `Decision`, `Inquire` | the same response again; never joins again | same |
//!
//! 1. A yes vote is sent only after *prepared* is durable. Only a heuristic decision overrides it. A conflict with the
//!    outcome is reported here and in the acknowledgement.
//! 2. A rejection is durable before a peer receives *aborted*, because the peer treats it as final.
//! 3. Read-only votes are not written, yet a crash must not turn one into a rejection. So a participant reserves ids,
//!    64 at a time, before it drops out of the first of them; after a crash it responds *unknown* for the reserved
//!    ones, and does not prepare them.
//! 4. A late `Prepare` never restarts a finished transaction: its id is kept until the low-water mark passes it, and
//!    nothing below the mark is prepared.
//!
//! Deviations: the work comes with `Prepare`; the redo of the resource travels in the *prepared* record, so that one
//! forced write serves both.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::wire::{Mode, Msg, TxnStatus};
use crate::commit::codec::Fields;
use crate::commit::cohort::{BranchState, BranchStatus, Cohort, NoVote, Prepare, PrepareResult};
use crate::commit::{
    Address, Config, Digest, Effects, Event, Input, IoSeq, Journal, LowWaterMark, LowWaterMarks, Outcome, Phase,
    Presumption, RecoverError, Recovered, ResourceResponse, Role, TxnId, TxnView, Urgency, View, Vote, WireError,
};

/// The participant's machine.
#[derive(Clone, Debug)]
pub struct Participant {
    cohort: Cohort<TwoPhaseBranch>,
    /// The read-only votes of this boot, until the low-water mark passes them.
    dropped_out: BTreeSet<TxnId>,
    /// The last write that reserved ids for such votes.
    reserved_after: IoSeq,
    /// Ids reserved by earlier boots: nothing is known of their read-only votes.
    reserved_by_earlier_boots: LowWaterMarks,
}

/// The protocol state of one branch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TwoPhaseBranch {
    mode: Mode,
    peers: Vec<NodeId>,
    /// The write of the yes vote.
    after: IoSeq,
    /// Unanswered inquiries. Saturates at the highest relevant count.
    inquiries: u32,
}

/// When a participant acknowledges an outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ack {
    Always,
    /// Only if it contradicts a heuristic decision.
    OnDamage,
}

impl Participant {
    /// Rebuilds the participant from its log, restores the resource's branches and inquires about those in doubt.
    ///
    /// # Errors
    /// As [`Protocol::recover`](crate::commit::Protocol::recover).
    pub(super) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        let (cohort, prepared) = Cohort::recover(config, now, from, out)?;
        let reserved_by_earlier_boots = cohort.read_only_bounds.clone();
        let mut participant =
            Self { cohort, dropped_out: BTreeSet::new(), reserved_after: IoSeq::NONE, reserved_by_earlier_boots };
        for txn in prepared {
            participant.inquire(now, txn, out);
        }
        Ok(participant)
    }

    /// As [`Protocol::step`](crate::commit::Protocol::step).
    pub(super) fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        if self.cohort.is_stopped {
            return;
        }
        match input {
            Input::Message { from, msg } => self.on_message(now, from, msg, out),
            Input::Timeout => {
                while let Some(txn) = self.cohort.pop_due(now, out) {
                    self.on_doubt(now, txn, out);
                }
            }
            Input::Persisted(seq) => self.cohort.on_persisted(seq),
            Input::Resource(answer) => self.on_resource(now, answer, out),
            Input::NoSpace => self.cohort.journal.no_space(),
            Input::IoFailed => self.cohort.is_stopped = true,
            Input::Resolve { txn, outcome, by } => self.cohort.on_resolve(now, txn, outcome, by, out),
            Input::Forget { txn } => self.cohort.on_forget(txn, out),
            // Clients' requests go to coordinators only.
            Input::Commit(_) => {}
        }
        self.cohort.flush_if_due(out);
    }

    /// When to step with [`Input::Timeout`] next.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        if self.cohort.is_stopped { None } else { self.cohort.timers.next_deadline() }
    }

    /// Returns the status of each transaction.
    pub(super) fn view(&self) -> View {
        let mut txns = self.cohort.views();
        txns.extend(self.dropped_out.iter().map(|txn| TxnView {
            txn: *txn,
            phase: Phase::Finished,
            outcome: None,
            heuristic: None,
            resolved_by: Bytes::new(),
            waits_for: Vec::new(),
            since: Nanos::ZERO,
        }));
        txns.sort_by_key(|view| view.txn);
        View { role: Role::Participant, txns, mark: None, is_stopped: self.cohort.is_stopped }
    }

    /// Hashes all state that affects future behaviour.
    pub(super) fn digest(&self, to: &mut Digest<'_>) {
        self.cohort.digest(to);
        to.ordered(&self.dropped_out, |to, txn| to.txn(*txn));
        to.bool(self.cohort.journal.is_durable(self.reserved_after));
        self.reserved_by_earlier_boots.digest(to);
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        self.cohort.check_invariants();
        assert!(
            self.dropped_out.iter().all(|txn| self.cohort.read_only_bounds.covers(*txn)),
            "read-only votes are reserved"
        );
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        let txn = msg.txn();
        let is_coordinator = from == Address::coordinator(txn.coordinator);
        match msg {
            Msg::Prepare { mark, mode, peers, body, .. } if is_coordinator => {
                self.raise_mark(txn.coordinator, mark);
                self.on_prepare(now, txn, mark, body, TwoPhaseBranch::new(mode, peers), out);
            }
            Msg::Decision { mark, outcome, ack, .. } if is_coordinator => {
                self.raise_mark(txn.coordinator, mark);
                let ack = if ack { Ack::Always } else { Ack::OnDamage };
                self.on_decision(now, txn, outcome, ack, out);
            }
            Msg::Inquire { .. } if is_coordinator || from.role == Role::Participant => {
                self.on_inquire(now, from, txn, out);
            }
            Msg::Answer { answer, .. } if is_coordinator || from.role == Role::Participant => {
                // Several sites were queried, so all responses but the first find the branch finished.
                let Some(branch) = self.cohort.prepared_state(txn) else { return };
                if !is_coordinator && !branch.peers.contains(&from.node) {
                    out.event(Event::Misbehaved { from, txn, what: "is not a participant in the transaction" });
                } else if let TxnStatus::Decided(outcome) = answer {
                    self.on_decision(now, txn, outcome, Ack::OnDamage, out);
                }
            }
            _ => out.event(Event::Misbehaved { from, txn, what: "sent a message that it is not allowed to send" }),
        }
    }

    fn raise_mark(&mut self, coordinator: NodeId, mark: LowWaterMark) {
        self.cohort.raise_mark(coordinator, mark);
        let below = TxnId::new(coordinator, 0, 0)..TxnId::new(coordinator, mark.incarnation, mark.seq);
        self.dropped_out.extract_if(below, |_| true).for_each(drop);
    }

    fn on_prepare(
        &mut self,
        now: Nanos,
        txn: TxnId,
        mark: LowWaterMark,
        body: Bytes,
        branch: TwoPhaseBranch,
        out: &mut Effects<Msg>,
    ) {
        if self.dropped_out.contains(&txn) {
            return vote(txn, Vote::ReadOnly, self.reserved_after, out);
        }
        let coordinator = Address::coordinator(txn.coordinator);
        let decides = branch.mode.decides;
        match self.cohort.branch_status(txn) {
            // The branch may have voted read-only before a crash, and the transaction may have ended since, so it must
            // not be prepared again (invariant 3). A deciding participant never votes read-only.
            BranchStatus::Unknown if !decides && self.reserved_by_earlier_boots.covers(txn) => {
                vote(txn, Vote::No, IoSeq::NONE, out);
            }
            // The coordinator has missed this participant's decision, so resend it.
            BranchStatus::Finished(Outcome::Commit, _) if decides => self.on_inquire(now, coordinator, txn, out),
            _ => {
                let peers = branch.peers.clone();
                let prepare = Prepare { txn, mark, participants: &peers, body };
                let result = self.cohort.on_prepare(now, coordinator, prepare, branch, out);
                // A heuristically resolved branch may already be rolled back, so it must not repeat its yes vote.
                // Without a response, the coordinator aborts.
                if result == PrepareResult::Again
                    && self.cohort.heuristic(txn).is_none()
                    && let Some(branch) = self.cohort.prepared_state(txn)
                {
                    vote(txn, Vote::Yes, branch.after, out);
                }
            }
        }
    }

    fn on_resource(&mut self, now: Nanos, answer: ResourceResponse, out: &mut Effects<Msg>) {
        if let ResourceResponse::Prepared { txn, vote: Vote::ReadOnly, .. } = answer
            && matches!(self.cohort.branch_status(txn), BranchStatus::Working(branch) if branch.may_drop_out())
        {
            if let Some(write) = self.cohort.drop_out(txn, out) {
                self.reserved_after = write;
            }
            self.dropped_out.insert(txn);
            return vote(txn, Vote::ReadOnly, self.reserved_after, out);
        }
        let Some((txn, after)) = self.cohort.on_resource(now, answer, out) else { return };
        if let Some(branch) = self.cohort.prepared_state(txn) {
            branch.after = after;
            vote(txn, Vote::Yes, after, out);
        } else {
            // This participant decides, so its yes has committed the transaction.
            let msg = Msg::Answer { txn, answer: TxnStatus::Decided(Outcome::Commit) };
            out.send(txn, Address::coordinator(txn.coordinator), msg, after);
        }
    }

    /// Handles an outcome from the coordinator or a peer.
    fn on_decision(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, ack: Ack, out: &mut Effects<Msg>) {
        let from = Address::coordinator(txn.coordinator);
        // Only a heuristic outcome that conflicts with the decision is reported.
        let heuristic = self.cohort.heuristic(txn).filter(|taken| *taken != outcome);
        let is_read_only = self.may_have_dropped_out(txn);
        let mut acknowledges = ack == Ack::Always;
        match self.cohort.branch_status(txn) {
            // The branch has no locks and will never prepare, so there is nothing to write.
            BranchStatus::Unknown if is_read_only => {}
            BranchStatus::Finished(before, _) if before != outcome => {
                return out.event(Event::Misbehaved { from, txn, what: "sent an impossible decision" });
            }
            BranchStatus::Finished(..) => {}
            _ => {
                // The coordinator must learn of heuristic damage, even where it does not wait for acknowledgements.
                if heuristic.is_some() {
                    acknowledges = true;
                }
                let urgency = if acknowledges { Urgency::Soon } else { Urgency::Lazy };
                self.cohort.learn(now, from, txn, outcome, urgency, out);
            }
        }
        let after = match self.cohort.branch_status(txn) {
            BranchStatus::Finished(_, after) => after,
            BranchStatus::Forgotten => IoSeq::NONE,
            BranchStatus::Unknown if is_read_only => self.reserved_after,
            // The cohort has rejected a commit of a branch that never voted yes.
            _ => return,
        };
        if acknowledges {
            out.send(txn, from, Msg::Ack { txn, heuristic }, after);
        }
    }

    /// Responds to a peer in doubt, or a coordinator that delegated its decision here.
    fn on_inquire(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        // A coordinator asks only its deciding participant, to which the reservations of earlier boots do not apply.
        let is_read_only = if from.role == Role::Coordinator {
            self.dropped_out.contains(&txn)
        } else {
            self.may_have_dropped_out(txn)
        };
        let can_reject = match self.cohort.branch_status(txn) {
            BranchStatus::Unknown => !is_read_only,
            status => matches!(status, BranchStatus::Working(_)),
        };
        // A participant that has not voted may still abort, which unblocks the requester. A read-only voter may not,
        // because the transaction may have committed with its vote.
        if can_reject {
            self.cohort.learn(now, from, txn, Outcome::Abort, Urgency::Soon, out);
        }
        // Below the low-water mark, a checkpoint keeps only the outcome that the resource applied. That may be a
        // heuristic one and not the decision, so it must not be passed on.
        let is_below_mark = self.cohort.marks.covers(txn);
        let (answer, after) = match self.cohort.branch_status(txn) {
            BranchStatus::Prepared(_) => (TxnStatus::Undecided, IoSeq::NONE),
            BranchStatus::Finished(outcome, after) if !is_below_mark => (TxnStatus::Decided(outcome), after),
            _ => (TxnStatus::Unknown, IoSeq::NONE),
        };
        out.send(txn, from, Msg::Answer { txn, answer }, after);
    }

    /// Whether a transaction without a branch may have a read-only vote, of this boot or an earlier one.
    fn may_have_dropped_out(&self, txn: TxnId) -> bool {
        self.dropped_out.contains(&txn) || self.reserved_by_earlier_boots.covers(txn)
    }

    /// Handles a prepared branch whose outcome is overdue: reports it, applies the heuristic if due, and inquires
    /// again.
    fn on_doubt(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let heuristic = self.cohort.config.heuristic;
        let is_settled = self.cohort.heuristic(txn).is_some();
        if let Some(branch) = self.cohort.prepared_state(txn).filter(|_| !is_settled) {
            // The second inquiry is reported. Counting further than needed would only add states for the
            // model checker to explore.
            let inquiries_max = heuristic.map_or(2, |heuristic| heuristic.inquiries.max(2));
            if branch.inquiries == 1 {
                out.event(Event::InDoubt { txn });
            }
            branch.inquiries = branch.inquiries.saturating_add(1).min(inquiries_max);
            if let Some(heuristic) = heuristic.filter(|heuristic| branch.inquiries >= heuristic.inquiries) {
                self.cohort.apply_heuristic(now, txn, heuristic.outcome, Bytes::new(), out);
            }
        }
        // A heuristically resolved branch keeps inquiring, so that damage is detected.
        self.inquire(now, txn, out);
    }

    /// Asks the coordinator and the peers for the outcome.
    fn inquire(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let me = self.cohort.config.node;
        let wait = self.cohort.config.inquire;
        let Some(TwoPhaseBranch { mode, peers, .. }) = self.cohort.prepared_state(txn) else { return };
        let peers = peers.iter().filter(|node| mode.cooperative && **node != me).copied().map(Address::participant);
        for to in std::iter::once(Address::coordinator(txn.coordinator)).chain(peers) {
            out.send(txn, to, Msg::Inquire { txn, presumption: mode.presumption }, IoSeq::NONE);
        }
        self.cohort.timers.arm(txn, now.after(wait));
    }
}

impl TwoPhaseBranch {
    const fn new(mode: Mode, peers: Vec<NodeId>) -> Self {
        Self { mode, peers, after: IoSeq::NONE, inquiries: 0 }
    }

    const fn may_drop_out(&self) -> bool {
        self.mode.read_only && !self.mode.decides
    }
}

impl BranchState for TwoPhaseBranch {
    type Msg = Msg;

    fn rejection(&self, txn: TxnId) -> NoVote<Msg> {
        if self.mode.decides {
            let msg = Msg::Answer { txn, answer: TxnStatus::Decided(Outcome::Abort) };
            return NoVote { msg, urgency: Urgency::Forced };
        }
        // If a crash loses the rejection, a late `Prepare` can leave the branch in doubt after the coordinator has
        // forgotten the abort. That is harmless only where abort is presumed.
        let urgency = if self.mode.presumption == Presumption::Commit { Urgency::Forced } else { Urgency::Lazy };
        NoVote { msg: Msg::Vote { txn, vote: Vote::No }, urgency }
    }

    fn decides(&self) -> bool {
        self.mode.decides
    }

    fn encode(&self, record: Fields) -> Fields {
        self.mode.encode(record.with_participants(&self.peers))
    }

    fn decode(record: &Fields) -> Result<Self, WireError> {
        Ok(Self::new(Mode::decode(record)?, record.participants()?))
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.u64(self.mode.presumption as u64);
        to.bool(self.mode.decides);
        to.unordered(&self.peers, |to, node| to.node(*node));
        to.bool(journal.is_durable(self.after));
        to.u64(u64::from(self.inquiries));
    }

    fn show(&self, txn: TxnId) -> (Phase, Vec<Address>) {
        (Phase::Prepared, vec![Address::coordinator(txn.coordinator)])
    }
}

fn vote(txn: TxnId, vote: Vote, after: IoSeq, out: &mut Effects<Msg>) {
    out.send(txn, Address::coordinator(txn.coordinator), Msg::Vote { txn, vote }, after);
}
