//! Decides when the leader lends its keyspace to Lua scripts, and holds back other entries meanwhile.
//!
//! Scripts run on the replica's borrowed keyspace (`durable/loan.rs`). Every operation of the cache passes the gate as
//! the last step before it is proposed.
//!
//! ```text
//! open ─ scripts ask ─▶ draining ─ all that has passed is applied ─▶ lent ─ the commit passes ─▶ open
//!  ▲                       │                                          │
//!  └───────────────────────┴─ the time is up, or there is no commit ──┘
//! ```
//! Unless the gate is open, operations are held. They follow the commit in the log, so they cannot make it fail.
//!
//! 1. The gate affects only the progress of writes: each commit checks what its scripts have read.
//! 2. A held operation, or a read, waits for a first attempt only until the idle timeout. Then the store recalls the
//!    keyspace, and the scripts restart. A long undo runs on another thread first. A later attempt keeps the keyspace
//!    for as long as it runs, so other clients cannot starve it. Its timeout only bounds the wait for a lost commit.
//! 3. The keyspace stays lent until it is needed. Expiry and eviction wait for it.
//! 4. Scripts that have only read need no entry: see [`Gate::vouches_for`].

use std::collections::BTreeSet;
use std::mem;

use triune_member::api::CommandId;
use triune_member::store::{Context, Ticket};
use triune_transport::Nanos;

use super::{CacheReply, CacheStore, Job, Op};

#[derive(Debug, Default)]
pub(super) struct Gate {
    state: State,
    /// The operations that wait for the gate to open. The member limits how many a leader may hold back.
    held: Vec<Held>,
    /// The operations that have passed, until they are applied or dropped.
    in_flight: BTreeSet<CommandId>,
    /// The ID of the latest borrow. The first is 1.
    last_loan: u64,
    /// The latest borrow after which the state has changed by something that has not passed this gate.
    last_bypassed_loan: u64,
}

/// An operation that waits at the gate.
#[derive(Debug)]
struct Held {
    command: CommandId,
    op: Op,
    since: Nanos,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// This member does not lead.
    #[default]
    Unused,
    Open,
    /// The receiver of `ticket` waits for the keyspace. `failures` counts the earlier attempts of its scripts.
    Draining {
        ticket: Ticket,
        failures: u32,
        ends_at: Nanos,
    },
    /// The store may have its keyspace back already. The gate still waits for the commit then.
    Lent {
        idle_timeout: Nanos,
        ends_at: Nanos,
        /// Until then the timeout is renewed when it expires. `None` for a first attempt, and once the scripts have
        /// ended.
        renews_until: Option<Nanos>,
    },
}

impl Gate {
    pub(super) const fn begin_term(&mut self) {
        self.state = State::Open;
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.state, State::Open | State::Unused)
    }

    /// When the gate opens even without a commit.
    pub(super) const fn opens_at(&self) -> Option<Nanos> {
        match self.state {
            State::Draining { ends_at, .. } | State::Lent { ends_at, .. } => Some(ends_at),
            State::Unused | State::Open => None,
        }
    }

    /// Records that a request waits for the keyspace, which starts the idle timeout.
    pub(super) fn record_waiter(&mut self, now: Nanos) {
        if let State::Lent { idle_timeout, ends_at, .. } = &mut self.state {
            *ends_at = now.after(*idle_timeout).min(*ends_at);
        }
    }

    /// Records the command that the store begins to apply.
    pub(super) fn applying(&mut self, command: CommandId) {
        if !self.in_flight.contains(&command) {
            self.bypassed();
        }
    }

    /// Records a change of the state that this leader has not proposed.
    pub(super) const fn bypassed(&mut self) {
        self.last_bypassed_loan = self.last_loan;
    }

    /// Drops a command that has been applied or dropped.
    pub(super) fn concluded(&mut self, command: CommandId) {
        if !self.in_flight.remove(&command) {
            self.held.retain(|held| held.command != command);
        }
    }

    /// Whether scripts that have only read during this borrow may reply, however their keys have changed since.
    ///
    /// Call it in a linearizable read that began after the scripts. The replica then has every write that was
    /// acknowledged before them. If all entries since the borrow have passed this gate, they were proposed only after
    /// its end. So the scripts have seen the latest state.
    pub(super) const fn vouches_for(&self, loan: u64) -> bool {
        self.last_bypassed_loan < loan && loan <= self.last_loan
    }

    /// Holds the operation that ends the borrow, so that it passes before those that have waited for the keyspace.
    pub(super) fn hold_first(&mut self, now: Nanos, command: CommandId, op: Op) {
        self.held.insert(0, Held { command, op, since: now });
    }

    pub(super) const fn is_lent_as(&self, loan: u64) -> bool {
        matches!(self.state, State::Lent { .. }) && loan == self.last_loan
    }
}

impl CacheStore {
    /// Returns the operation if it can be proposed now, and holds it otherwise.
    pub(super) fn pass_gate(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        // The member proposes the returned operation before those that the opening releases.
        if let Some(loan) = op.loan() {
            self.end_loan(cx, loan);
        }
        if self.gate.is_open() {
            self.gate.in_flight.insert(command);
            return Some(op);
        }
        self.gate.record_waiter(cx.now);
        self.gate.held.push(Held { command, op, since: cx.now });
        None
    }

    /// Handles a request to borrow the keyspace. The response follows from [`Self::lend_if_drained`], or is a
    /// rejection.
    pub(super) fn request_keyspace(
        &mut self,
        cx: &mut Context<Self>,
        ticket: Ticket,
        failures: u32,
    ) -> Option<CacheReply> {
        if matches!(self.gate.state, State::Unused) {
            return Some(CacheReply::LoanUnavailable);
        }
        // One round of scripts runs at a time, so an earlier borrow is not needed any more.
        self.open_gate(cx);
        self.gate.state = State::Draining { ticket, failures, ends_at: cx.now.after(IDLE_TIMEOUT_MAX) };
        None
    }

    pub(super) fn can_lend(&self) -> bool {
        let is_applying = self.has_job || self.work.is_some();
        matches!(self.gate.state, State::Draining { .. }) && self.gate.in_flight.is_empty() && !is_applying
    }

    pub(super) fn lend_if_drained(&mut self, cx: &mut Context<Self>) {
        let State::Draining { ticket, failures, .. } = self.gate.state else { return };
        if !self.can_lend() {
            return;
        }
        // A flush recalls the keyspace if there are new rows, and might do so in every attempt of a long script. Taking
        // them before every borrow would encode a long string once for each change.
        if failures > 0 {
            self.rows.take_from(&mut self.durable);
        }
        let idle_timeout = Nanos(IDLE_TIMEOUT_MIN.0 << failures.min(16)).min(IDLE_TIMEOUT_MAX);
        let ends_at = cx.now.after(LOAN_MAX);
        self.gate.state = State::Lent { idle_timeout, ends_at, renews_until: (failures > 0).then_some(ends_at) };
        if !self.gate.held.is_empty() || !self.reads.is_empty() {
            self.gate.record_waiter(cx.now);
        }
        self.gate.last_loan += 1;
        let loan = self.durable.lend(self.gate.last_loan, self.bound());
        cx.reply(ticket, Ok(CacheReply::Loan(loan)));
    }

    /// Opens the gate, if it is closed for this borrow.
    pub(super) fn end_loan(&mut self, cx: &mut Context<Self>, loan: u64) {
        if self.gate.is_lent_as(loan) {
            self.open_gate(cx);
        }
    }

    /// Handles the idle timeout: renews it, opens the gate, or starts the job after which it opens.
    pub(super) fn time_out_gate(&mut self, cx: &mut Context<Self>) {
        if let State::Lent { idle_timeout, ends_at, renews_until } = &mut self.gate.state
            && renews_until.is_some_and(|until| cx.now < until)
        {
            *ends_at = cx.now.after(*idle_timeout);
            // The scripts may have ended just now, so their commit gets a full timeout to arrive.
            if !self.durable.has_borrower() {
                *renews_until = None;
            }
            return;
        }
        let Some(loan) = self.durable.recall() else { return self.open_gate(cx) };
        // Waiting for the command and the undo here would stop the heartbeats, and could cause an election.
        self.gate.state = State::Lent { idle_timeout: LOAN_MAX, ends_at: cx.now.after(LOAN_MAX), renews_until: None };
        Job::Undo(loan).offload(cx);
    }

    /// Takes the keyspace back or rejects the request for it, and proposes what was held.
    fn open_gate(&mut self, cx: &mut Context<Self>) {
        if let State::Draining { ticket, .. } = mem::replace(&mut self.gate.state, State::Open) {
            cx.reply(ticket, Ok(CacheReply::LoanUnavailable));
        }
        self.durable.reclaim();
        for Held { command, mut op, since } in self.gate.held.drain(..) {
            // The client may have timed out and written to another store or group, which this must not follow. If it
            // still waits, its member resends the operation.
            if cx.now.since(since) > IDLE_TIMEOUT_MAX {
                match &mut op {
                    Op::Txn(txn) => txn.mark_stale(),
                    Op::Batch(batch) if batch.read_set.is_none() => batch.is_stale = true,
                    _ => {}
                }
            }
            self.gate.in_flight.insert(command);
            cx.prepared(command, op);
        }
    }

    /// Ends the leader's term. The senders of the held operations retry them at the next leader.
    pub(super) fn retire_gate(&mut self, cx: &mut Context<Self>) {
        self.gate.held.clear();
        self.open_gate(cx);
        self.gate.in_flight.clear();
        self.gate.bypassed();
        self.gate.state = State::Unused;
    }
}

/// The idle timeout of a first attempt: several times what a round of short scripts takes.
const IDLE_TIMEOUT_MIN: Nanos = Nanos::from_millis(50);
/// It is well below the write timeout. It also limits the draining.
const IDLE_TIMEOUT_MAX: Nanos = Nanos::from_secs(2);
/// Reclaims a keyspace whose borrower is gone. No script may run this long.
const LOAN_MAX: Nanos = Nanos::from_secs(35);
