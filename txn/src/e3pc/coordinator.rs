//! The coordinator of enhanced three-phase commit (E3PC): a site without a resource, which counts towards quorums
//! (Keidar, Dolev 1998, 5.1).
//!
//! `Ledger` keeps the transactions, the log and the timers. `resend` and `inquire` are timeouts in `Config`.
//!
//! | state | on | does | next |
//! |--|--|--|--|
//! | – | request | force *begun*, then `Prepare` to the participants | W, voting |
//! | W, voting | `Voted` of all, and no other site elected | force PC, `Move` to PC in attempt 1 | PC |
//! | W, voting | `Rejected` | write *abort*, respond to the client, `Decide` | decided |
//! | W, voting | `resend` passed | `Prepare` again; after `vote_attempts` as on `Rejected` | W, decided |
//! | PC | `Moved` of a quorum, its own write included | write *commit*, respond to the client, `Decide` | decided |
//! | W, PC, PA | `Elect`, `Move` of others | elect the sender or move, unless a rival was elected | same |
//! | W not voting, PC, PA | timer | start or retransmit an attempt of its own | same |
//! | W, PC, PA | `Decide` of others | adopt the outcome | decided |
//! | decided | `inquire` passed | `Collect` | decided |
//! | decided | `Done` of all | write *ended* | ended |
//!
//! The states are W (wait), PC (pre-commit) and PA (pre-abort). `site.rs` has the rules that all sites share.
//!
//! 1. Nothing is sent before *begun* is durable, so a crash loses no transaction.
//! 2. The coordinator may abort unilaterally only before its first move. No site can be in PC then, and it never leads
//!    attempt 1 after a crash. It stops collecting votes when it elects another site.
//! 3. Outcomes are not forced. They follow from state that is durable at a quorum, or, for an abort in W, from the
//!    absence of any move.

use std::collections::BTreeSet;
use std::sync::Arc;

use triune_transport::{Nanos, NodeId};

use super::message::{Msg, State};
use super::recovery::{self, Machine};
use super::site::{FIRST, Report, SiteState};
use crate::commit::codec::Fields;
use crate::commit::ledger::{Admission, CoordinatorState, Ledger, Notify};
use crate::commit::{
    Address, Base, Branch, Config, Digest, Effects, Input, IoSeq, Journal, LowWaterMark, Outcome, Phase, RecoverError,
    Recovered, Request, Role, TxnId, Urgency, View, WireError,
};

/// The coordinator's machine.
#[derive(Clone, Debug)]
pub struct Coordinator {
    ledger: Ledger<OpenTxn>,
    /// Elections and moves that are not durable yet, in order. A leader counts its own response only once it is
    /// durable.
    own_writes: Vec<(IoSeq, TxnId)>,
}

/// A transaction without a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OpenTxn {
    /// The coordinator's elections and moves. `site.after` is the last write of them or of the *begun* record.
    site: SiteState,
    /// Set while the coordinator collects the votes.
    voting: Option<Voting>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Voting {
    branches: Vec<Branch>,
    prepares_sent: u32,
    voted: BTreeSet<NodeId>,
}

impl Coordinator {
    /// Rebuilds the machine from its log.
    ///
    /// # Errors
    /// If the log does not contain valid records of this role.
    pub(super) fn recover(
        config: Arc<Config>,
        now: Nanos,
        from: &Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        let (ledger, open) = Ledger::recover(config, now, from)?;
        let mut coordinator = Self { ledger, own_writes: Vec::new() };
        for txn in open {
            recovery::on_timeout(&mut coordinator, now, txn, out);
        }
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
            Input::Persisted(seq) => self.on_persisted(now, seq, out),
            Input::Commit(request) => self.on_commit(now, request, out),
            Input::NoSpace => self.ledger.journal.no_space(),
            Input::IoFailed => self.ledger.stop(out),
            Input::Resolve { txn, .. } | Input::Forget { txn } => super::nothing_to_resolve(txn, out),
            Input::Resource(_) => {}
        }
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
    }

    /// Panics if an invariant does not hold.
    pub(super) fn check_invariants(&self) {
        self.ledger.check_invariants();
        for open in self.ledger.txn_states() {
            open.site.check_invariants();
            // While the coordinator collects votes, it has neither elected another site nor moved.
            if open.voting.is_some() {
                assert_eq!(open.site, SiteState { after: open.site.after, ..SiteState::new(open.site.elected) });
            }
        }
    }

    fn on_message(&mut self, now: Nanos, from: Address, msg: Msg, out: &mut Effects<Msg>) {
        match msg {
            Msg::Base(Base::Done { txns }) if from.role == Role::Participant => {
                self.ledger.on_done(from.node, &txns, out);
                return;
            }
            // No site's low-water mark is above the coordinator's own, so this message is late.
            Msg::Base(Base::Forgotten { .. }) => return,
            _ => {}
        }

        let Some(txn) = msg.txn() else { return };
        if self.ledger.is_unknown(txn) {
            if txn.coordinator == self.ledger.config.node && self.ledger.is_forgotten(txn) {
                out.send(txn, from, Base::Forgotten { txn }.into(), IoSeq::NONE);
            }
            return;
        }
        if !self.ledger.is_participant(txn, from) {
            super::misbehaved(from, &msg, out);
            return;
        }

        match msg {
            Msg::Voted { .. } => self.on_voted(now, from, txn, out),
            Msg::Base(Base::Rejected { .. }) => self.on_rejected(now, from, txn, out),
            Msg::Base(Base::Decide { outcome, .. }) => {
                // If this site leads an attempt, the others wait for it, so it passes the outcome on.
                let is_leading = self.site(txn).is_some_and(|site| site.lead.is_some());
                let notify = if is_leading { Notify::Participants } else { Notify::ClientOnly };
                self.ledger.learn(now, from, txn, outcome, notify, out);
            }
            Msg::Moved { attempt, .. } => recovery::on_moved(self, now, from, txn, attempt, out),
            Msg::Report { attempt, state, last_attempt, .. } => {
                recovery::on_report(self, now, from, txn, Report { attempt, state, last_attempt }, out);
            }
            Msg::Outdated { attempt, last_elected, .. } => recovery::on_outdated(self, txn, attempt, last_elected),
            Msg::Elect { .. } | Msg::Move { .. } | Msg::Base(Base::Inquire { .. }) => {
                self.on_request(now, from, txn, msg, out);
            }
            msg => super::misbehaved(from, &msg, out),
        }
    }

    /// Responds to a site in doubt with the outcome, or else takes part in its attempt.
    fn on_request(&mut self, now: Nanos, from: Address, txn: TxnId, msg: Msg, out: &mut Effects<Msg>) {
        if let Some((outcome, after)) = self.ledger.outcome(txn) {
            let mark = self.ledger.mark();
            out.send(txn, from, Base::Decide { txn, mark, outcome }.into(), after);
            return;
        }
        match msg {
            Msg::Elect { attempt, .. } => recovery::on_elect(self, now, from, txn, attempt, out),
            Msg::Move { attempt, state, .. } => recovery::on_move(self, now, from, txn, attempt, state, out),
            _ => return,
        }
        // Invariant 2: once another site is elected, the coordinator must not start attempt 1.
        if let Some(open) = self.ledger.txn_state(txn)
            && open.site.last_elected > FIRST
        {
            open.voting = None;
        }
    }

    fn on_commit(&mut self, now: Nanos, request: Request, out: &mut Effects<Msg>) {
        let txn = request.txn;
        match self.ledger.admit(&request, out) {
            Admission::Handled => {}
            // The id is of an earlier boot and has no record. *Begun* is forced, so that boot sent no `Prepare` for it.
            // This boot cannot begin it, because the low-water mark may have passed it.
            Admission::EarlierBoot => out.reply(txn, Ok(Outcome::Abort), IoSeq::NONE),
            Admission::New => {
                let site = SiteState::new(self.me());
                let voting = Voting { branches: request.branches.clone(), prepares_sent: 0, voted: BTreeSet::new() };
                let after = self.ledger.begin_logged(
                    now,
                    &request,
                    OpenTxn { site, voting: Some(voting) },
                    Urgency::Forced,
                    out,
                );
                if let Some(open) = self.ledger.txn_state(txn) {
                    open.site.after = after;
                }
                self.prepare(now, txn, out);
            }
        }
    }

    fn on_voted(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        let me = self.me();
        let count = self.ledger.participants(txn).len();
        let resend = self.ledger.config.resend;
        #[cfg(feature = "mutants")]
        let is_twice_mutant = self.ledger.config.has(crate::commit::Mutant::VoteCountedTwice);
        #[cfg(feature = "mutants")]
        let participants = self.ledger.participants(txn).to_vec();
        let Some(OpenTxn { site, voting }) = self.ledger.txn_state(txn) else { return };
        let Some(Voting { voted, .. }) = voting else { return };
        #[cfg(feature = "mutants")]
        if is_twice_mutant && voted.contains(&from.node) {
            voted.extend(participants.iter().find(|node| !voted.contains(node)).copied());
        }
        voted.insert(from.node);
        if voted.len() < count {
            return;
        }

        *voting = None;
        site.first_attempt(me);
        let after = self.force(txn, out);
        if let Some(open) = self.ledger.txn_state(txn) {
            open.site.after = after;
        }
        recovery::send_stage(self, txn, out);
        self.arm(txn, now.after(resend));
    }

    fn on_rejected(&mut self, now: Nanos, from: Address, txn: TxnId, out: &mut Effects<Msg>) {
        if self.ledger.txn_state(txn).is_some() {
            // This participant never voted yes, so no site can reach PC.
            self.ledger.decide(now, txn, Outcome::Abort, Urgency::Lazy, Notify::Participants, out);
        }
        match self.ledger.outcome(txn) {
            // A rejection is durable at its sender, so it also acknowledges the abort.
            Some((Outcome::Abort, _)) => self.ledger.on_done(from.node, &[txn], out),
            _ => super::misbehaved(from, &Base::Rejected { txn }.into(), out),
        }
    }

    fn on_persisted(&mut self, now: Nanos, seq: IoSeq, out: &mut Effects<Msg>) {
        self.ledger.on_persisted(seq);
        let durable = self.own_writes.partition_point(|(write, _)| *write <= seq);
        let durable: Vec<TxnId> = self.own_writes.drain(..durable).map(|(_, txn)| txn).collect();
        for txn in durable {
            let after = self.site(txn).map(|site| site.after);
            // The site may have written a newer state since, which must not be counted before it is durable too.
            if after.is_some_and(|after| self.ledger.journal.is_durable(after)) {
                recovery::on_durable(self, now, txn, out);
            }
        }
    }

    fn on_timeout(&mut self, now: Nanos, out: &mut Effects<Msg>) {
        // Timers are keyed by transaction id. This unused id keys the timer for outstanding acknowledgements.
        let ack_timer = self.ledger.ack_timer();
        let prepares_max = self.ledger.config.vote_attempts;
        while let Some(txn) = self.ledger.timers.pop_due(now) {
            if txn == ack_timer {
                self.ledger.on_ack_timeout(now, out);
                continue;
            }
            let Some(open) = self.ledger.txn_state(txn) else { continue };
            match open.voting.as_ref().map(|voting| voting.prepares_sent) {
                None => recovery::on_timeout(self, now, txn, out),
                Some(prepares_sent) if prepares_sent < prepares_max => self.prepare(now, txn, out),
                Some(_) => self.ledger.decide(now, txn, Outcome::Abort, Urgency::Lazy, Notify::Participants, out),
            }
        }
    }

    /// Sends or resends the work to participants that have not voted.
    fn prepare(&mut self, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
        let mark = self.ledger.mark();
        let resend = self.ledger.config.resend;
        let participants = self.ledger.participants(txn).to_vec();
        let Some(OpenTxn { site, voting: Some(voting) }) = self.ledger.txn_state(txn) else { return };
        voting.prepares_sent += 1;
        for Branch { node, body } in voting.branches.iter().filter(|branch| !voting.voted.contains(&branch.node)) {
            let participants = participants.clone();
            let body = body.clone();
            let msg = Base::Prepare { txn, mark, participants, body };
            out.send(txn, Address::participant(*node), msg.into(), site.after);
        }
        self.arm(txn, now.after(resend));
    }
}

impl Machine for Coordinator {
    fn config(&self) -> &Config {
        &self.ledger.config
    }

    fn me(&self) -> Address {
        Address::coordinator(self.ledger.config.node)
    }

    fn site(&mut self, txn: TxnId) -> Option<&mut SiteState> {
        self.ledger.txn_state(txn).map(|open| &mut open.site)
    }

    fn participants(&mut self, txn: TxnId) -> Vec<Address> {
        self.ledger.participants(txn).iter().map(|node| Address::participant(*node)).collect()
    }

    fn mark(&self, _: TxnId) -> LowWaterMark {
        self.ledger.mark()
    }

    fn force(&mut self, txn: TxnId, out: &mut Effects<Msg>) -> IoSeq {
        let after = self.ledger.write(txn, Urgency::Forced, out);
        self.own_writes.push((after, txn));
        after
    }

    fn decided(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>) {
        self.ledger.decide(now, txn, outcome, Urgency::Lazy, Notify::Participants, out);
    }

    fn arm(&mut self, txn: TxnId, deadline: Nanos) {
        self.ledger.timers.arm(txn, deadline);
    }
}

impl CoordinatorState for OpenTxn {
    fn encode(&self, record: Fields) -> Fields {
        self.site.encode(record)
    }

    fn decode(record: &Fields) -> Result<Self, WireError> {
        Ok(Self { site: SiteState::decode(record)?, voting: None })
    }

    fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        self.site.digest(journal, to);
        to.bool(self.voting.is_some());
        if let Some(voting) = &self.voting {
            to.u64(u64::from(voting.prepares_sent));
            to.unordered(&voting.voted, |to, node| to.node(*node));
        }
    }

    fn show(&self, participants: &[NodeId]) -> (Phase, Vec<Address>) {
        let sites = participants.iter().map(|node| Address::participant(*node));
        match (&self.voting, self.site.state) {
            (Some(voting), _) => {
                let missing = participants.iter().filter(|node| !voting.voted.contains(node));
                (Phase::Voting, missing.map(|node| Address::participant(*node)).collect())
            }
            (None, state) => {
                let phase = match state {
                    State::Wait => Phase::Terminating,
                    State::PreCommit => Phase::PreCommitted,
                    State::PreAbort => Phase::PreAborted,
                };
                (phase, sites.filter(|site| self.site.is_awaited(*site)).collect())
            }
        }
    }
}
