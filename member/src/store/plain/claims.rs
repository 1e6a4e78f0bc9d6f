//! Lets members take turns at a row that all of them write.
//!
//! The leader sees each commit first, so its next write reaches the log before those of the others. Without turns, they
//! would be stale every time. But every member applies a stale entry too, and so learns what its call has read. That is
//! the call's *claim*. A run that would write into a claim waits until the call's next entry is applied.
//!
//! 1. Claims are local to a member. They delay runs, and never change the result of an entry.
//! 2. A run waits only for the claims that exist when it arrives, and that are older than its own. All members order
//!    claims as the log does, so the oldest waits for none.
//! 3. A claim expires, because its caller may have gone. It lasts longer with each attempt, for a slow member.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::Nanos;

use super::op::{Guard, PlainOp};
use super::query::PlainRun;
use crate::ids::Ticket;

#[derive(Debug, Default)]
pub(super) struct Claims {
    /// By number, from the oldest.
    claims: BTreeMap<u64, Claim>,
    next_number: u64,
    waiters: Vec<Waiter>,
}

#[derive(Debug)]
struct Claim {
    call: u64,
    guards: Vec<Guard>,
    duration: Nanos,
    /// Set by the first [`Claims::expire`], because a store checks an entry without a clock.
    expires_at: Option<Nanos>,
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    run: PlainRun,
    /// The numbers of the claims that it waits for.
    blockers: Vec<u64>,
}

impl Claims {
    /// Records a stale entry. A call that has a claim keeps its position.
    pub(super) fn claim(&mut self, op: &PlainOp) {
        let number = self.find(op.call).unwrap_or(self.next_number);
        self.next_number += 1;
        let duration = Nanos::from_millis(FIRST_MS << op.attempt.min(DOUBLINGS_MAX));
        self.claims.insert(number, Claim { call: op.call, guards: op.guards.clone(), duration, expires_at: None });
    }

    /// Ends the claim of a call, if it has one.
    pub(super) fn release(&mut self, call: u64) {
        if let Some(number) = self.find(call) {
            self.claims.remove(&number);
        }
    }

    pub(super) fn expire(&mut self, now: Nanos) {
        self.claims.retain(|_, claim| now < *claim.expires_at.get_or_insert(now.after(claim.duration)));
    }

    /// Lists the claims that `op` must wait for.
    pub(super) fn blockers(&self, op: &PlainOp) -> Vec<u64> {
        let older = self.claims.iter().take_while(|(_, claim)| claim.call != op.call);
        older.filter(|(_, claim)| op.breaks(&claim.guards)).map(|(number, _)| *number).collect()
    }

    pub(super) fn wait(&mut self, ticket: Ticket, run: PlainRun, blockers: Vec<u64>) {
        self.waiters.push(Waiter { ticket, run, blockers });
    }

    /// Removes the runs whose turn has come.
    pub(super) fn take_ready(&mut self) -> Vec<(Ticket, PlainRun)> {
        let is_ready = |waiter: &mut Waiter| !waiter.blockers.iter().rev().any(|it| self.claims.contains_key(it));
        self.waiters.extract_if(.., is_ready).map(|waiter| (waiter.ticket, waiter.run)).collect()
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.waiters.retain(|waiter| !tickets.contains(&waiter.ticket));
    }

    /// When the next claim expires, if a run waits.
    pub(super) fn next_expiry(&self) -> Option<Nanos> {
        if self.waiters.is_empty() {
            return None;
        }
        let expiries = self.claims.values().map(|claim| claim.expires_at.unwrap_or(Nanos::ZERO));
        Some(expiries.min().unwrap_or(Nanos::ZERO))
    }

    fn find(&self, call: u64) -> Option<u64> {
        self.claims.iter().find(|(_, claim)| claim.call == call).map(|(number, _)| *number)
    }
}

/// How long the claim of a first attempt lasts.
const FIRST_MS: u64 = 100;
/// The longest claim lasts 1.6 s.
const DOUBLINGS_MAX: u32 = 4;
