//! The recovery procedure of enhanced three-phase commit (E3PC), the same at every site, coordinator or participant
//! (Keidar, Dolev 1998, 5.2, 5.3).
//!
//! Both machines call it, through `Machine`, with the messages and timeouts of an undecided transaction. `Elect` asks
//! the others to ignore lower attempts and to report their states, as in phase 1 of Paxos. `Move` asks them to adopt
//! the state that follows from the reports.
//!
//! ```text
//!  in doubt too long ── elect myself, forced ──▶ Elect ──▶ a quorum Report ── decide, forced ──▶ Move
//!        ▲                                                                                        │
//!        ╰── a rival was elected: back off, then try again with a higher number ◀─────────── or a quorum Moved: decided
//! ```
//!
//! 1. `Elect` is sent only after this site's own election is durable, so a crash cannot cause an attempt to be reused.
//! 2. `Move` need not wait for this site's own move, because an attempt has only one target state.
//! 3. A decided site responds to every message with the outcome, and an unprepared site first votes no durably. The
//!    first two cases of the paper's rule (a site aborted, a site committed) therefore need no quorum.
//! 4. Sites keep retrying. A site with a quorum and no rival succeeds in its next attempt.

use triune_transport::Nanos;

use super::message::{Attempt, Msg, State};
use super::site::{Lead, Next, Report, SiteState, Stage, quorum_of};
use crate::commit::{Address, Config, Effects, IoSeq, LowWaterMark, Outcome, TxnId};

/// The interface between the recovery procedure and its machine.
pub(super) trait Machine {
    fn config(&self) -> &Config;
    fn me(&self) -> Address;
    /// Returns `None` unless the transaction is undecided here and, at a participant, prepared.
    fn site(&mut self, txn: TxnId) -> Option<&mut SiteState>;
    fn participants(&mut self, txn: TxnId) -> Vec<Address>;
    /// Returns the low-water mark of the coordinator of `txn`, as far as it is known here.
    fn mark(&self, txn: TxnId) -> LowWaterMark;
    /// Force-writes this site's state and returns the write's number.
    fn force(&mut self, txn: TxnId, out: &mut Effects<Msg>) -> IoSeq;
    /// Records and announces the outcome of an attempt that this site has led.
    fn decided(&mut self, now: Nanos, txn: TxnId, outcome: Outcome, out: &mut Effects<Msg>);
    fn arm(&mut self, txn: TxnId, deadline: Nanos);
}

/// Handles another site's request for election.
pub(super) fn on_elect<S: Machine>(
    machine: &mut S,
    now: Nanos,
    from: Address,
    txn: TxnId,
    attempt: Attempt,
    out: &mut Effects<Msg>,
) {
    let Some(site) = machine.site(txn) else { return };
    if !site.admits(attempt, from) {
        let last_elected = site.last_elected;
        out.send(txn, from, Msg::Outdated { txn, attempt, last_elected }, IoSeq::NONE);
        return;
    }
    if site.elect(attempt, from) {
        force_state(machine, txn, out);
        arm_backoff(machine, now, txn, FOLLOWER_BACKOFF);
    }
    let Some(site) = machine.site(txn) else { return };
    let state = site.state;
    let last_attempt = site.last_attempt;
    let after = site.after;
    out.send(txn, from, Msg::Report { txn, attempt, state, last_attempt }, after);
}

/// Handles a request to move this site to PC or PA.
pub(super) fn on_move<S: Machine>(
    machine: &mut S,
    now: Nanos,
    from: Address,
    txn: TxnId,
    attempt: Attempt,
    state: State,
    out: &mut Effects<Msg>,
) {
    let Some(site) = machine.site(txn) else { return };
    if !site.admits(attempt, from) {
        let last_elected = site.last_elected;
        out.send(txn, from, Msg::Outdated { txn, attempt, last_elected }, IoSeq::NONE);
        return;
    }
    if site.move_to(attempt, from, state) {
        force_state(machine, txn, out);
        arm_backoff(machine, now, txn, FOLLOWER_BACKOFF);
    }
    let Some(after) = machine.site(txn).map(|site| site.after) else { return };
    #[cfg(feature = "mutants")]
    let is_early = machine.config().has(crate::commit::Mutant::DecisionBeforeDurable);
    #[cfg(feature = "mutants")]
    let after = if is_early { IoSeq::NONE } else { after };
    out.send(txn, from, Msg::Moved { txn, attempt }, after);
}

/// Handles a site's response to `Elect`.
pub(super) fn on_report<S: Machine>(
    machine: &mut S,
    now: Nanos,
    from: Address,
    txn: TxnId,
    report: Report,
    out: &mut Effects<Msg>,
) {
    let quorum = quorum_of(machine.participants(txn).len());
    let Some(site) = machine.site(txn) else { return };
    let next = site.on_report(from, report, quorum);
    advance_termination(machine, now, txn, next, out);
}

/// Handles a site's response to `Move`.
pub(super) fn on_moved<S: Machine>(
    machine: &mut S,
    now: Nanos,
    from: Address,
    txn: TxnId,
    attempt: Attempt,
    out: &mut Effects<Msg>,
) {
    let quorum = quorum_of(machine.participants(txn).len());
    let Some(site) = machine.site(txn) else { return };
    let next = site.on_moved(from, attempt, quorum);
    advance_termination(machine, now, txn, next, out);
}

/// Records that a site has elected a rival, so the next attempt needs a higher number.
pub(super) fn on_outdated<S: Machine>(machine: &mut S, txn: TxnId, attempt: Attempt, last_elected: Attempt) {
    if let Some(site) = machine.site(txn) {
        site.on_outdated(attempt, last_elected);
    }
}

/// Counts this site's own response, now that its write for `txn` is durable.
pub(super) fn on_durable<S: Machine>(machine: &mut S, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
    let me = machine.me();
    let quorum = quorum_of(machine.participants(txn).len());
    let Some(site) = machine.site(txn) else { return };
    let next = site.on_own_durable(me, quorum);
    advance_termination(machine, now, txn, next, out);
}

/// Retransmits the attempt that this site leads. Starts a new one if there is none, or if a rival was elected.
pub(super) fn on_timeout<S: Machine>(machine: &mut S, now: Nanos, txn: TxnId, out: &mut Effects<Msg>) {
    let me = machine.me();
    let Some(site) = machine.site(txn) else { return };
    if site.needs_new_attempt() {
        site.start_attempt(me);
        force_state(machine, txn, out);
    }
    send_stage(machine, txn, out);
    let number = machine.site(txn).map_or(FOLLOWER_BACKOFF, |site| site.last_elected.0);
    arm_backoff(machine, now, txn, number);
}

/// Sends the current attempt's message to the sites that have not responded.
pub(super) fn send_stage<S: Machine>(machine: &mut S, txn: TxnId, out: &mut Effects<Msg>) {
    let me = machine.me();
    let mark = machine.mark(txn);
    let coordinator = Address::coordinator(txn.coordinator);
    let others = machine.participants(txn).into_iter().chain([coordinator]).filter(|to| *to != me);
    let others: Vec<Address> = others.collect();
    let Some(site) = machine.site(txn) else { return };
    let Some(Lead { attempt, stage, .. }) = &site.lead else { return };
    for to in others.into_iter().filter(|to| site.is_awaited(*to)) {
        let attempt = *attempt;
        let (msg, after) = match stage {
            Stage::Collecting(_) => (Msg::Elect { txn, mark, attempt }, site.after),
            Stage::Moving(state, _) => (Msg::Move { txn, attempt, state: *state }, IoSeq::NONE),
        };
        out.send(txn, to, msg, after);
    }
}

/// Acts on a counted response: starts moving the sites, or announces the outcome.
fn advance_termination<S: Machine>(machine: &mut S, now: Nanos, txn: TxnId, next: Next, out: &mut Effects<Msg>) {
    match next {
        Next::Nothing => {}
        Next::Move(state) => {
            let me = machine.me();
            #[cfg(feature = "mutants")]
            let is_reversed = machine.config().has(crate::commit::Mutant::PresumptionReversed);
            #[cfg(feature = "mutants")]
            let state = if is_reversed { State::PreCommit } else { state };
            if let Some(site) = machine.site(txn) {
                site.start_moving(me, state);
            }
            force_state(machine, txn, out);
            send_stage(machine, txn, out);
        }
        Next::Decided(outcome) => machine.decided(now, txn, outcome, out),
    }
}

/// Force-writes this site's state, and makes its later messages wait for that write.
fn force_state<S: Machine>(machine: &mut S, txn: TxnId, out: &mut Effects<Msg>) {
    let after = machine.force(txn, out);
    if let Some(site) = machine.site(txn) {
        site.after = after;
    }
}

/// Arms the timer. The backoff grows with the site's position among the participants (0 for the coordinator) and with
/// `number`, so that one of several rivals wins. `number` is the attempt that this site leads, or 1 if it follows.
fn arm_backoff<S: Machine>(machine: &mut S, now: Nanos, txn: TxnId, number: u32) {
    let me = machine.me();
    let place = machine.participants(txn).iter().position(|site| *site == me).map_or(0, |place| place as u64 + 1);
    let config = machine.config();
    let backoff = config.resend.0.saturating_mul(place * u64::from(number.min(BACKOFF_FACTOR_MAX)));
    let deadline = now.after(config.inquire).after(Nanos(backoff));
    machine.arm(txn, deadline);
}

/// The largest backoff multiplier.
const BACKOFF_FACTOR_MAX: u32 = 8;
/// The backoff multiplier of a site that follows another's attempt.
const FOLLOWER_BACKOFF: u32 = 1;
