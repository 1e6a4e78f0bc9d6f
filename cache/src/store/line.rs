//! Lets transactions wait at the leader for held keys, oldest first, so that the log does not fill with refusals.
//!
//! It affects only progress. Every entry checks the holds again, and a transaction that has waited for long is logged
//! as it is. Its coordinator then decides whether to go on.
//!
//! A command on all keys, or the move of a slot, needs a moment without holds, which a busy group might never have.
//! When the log turns one away, the line *closes*: no further transaction is prepared until that moment has come.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use bytes::Bytes;
use triune_member::api::CommandId;
use triune_transport::Nanos;

use crate::HeldKeys;
use crate::txn::Txn;

/// It starts blank in every term.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// Each with the end of its wait. Bounded by the group's limit on preparations.
    waiting: VecDeque<(CommandId, Txn, Nanos)>,
    /// The keys of the prepares that have left the line and are not applied yet. The next ones would only be refused.
    claims: BTreeMap<Bytes, CommandId>,
    opens_at: Option<Nanos>,
    /// When keys became free.
    freed_at: Option<Nanos>,
}

impl Line {
    /// Returns the transaction if it need not wait.
    pub(super) fn enter(&mut self, now: Nanos, held: &HeldKeys, command: CommandId, txn: Txn) -> Option<Txn> {
        self.pass(now, held, (command, txn, now.after(WAIT_MAX)))
    }

    /// Returns the transactions whose wait is over.
    pub(super) fn advance(&mut self, now: Nanos, held: &HeldKeys) -> Vec<(CommandId, Txn)> {
        self.freed_at = None;
        self.opens_at.take_if(|at| *at <= now);
        let waiting = mem::take(&mut self.waiting).into_iter();
        waiting.filter_map(|waiter| Some((waiter.0, self.pass(now, held, waiter)?))).collect()
    }

    pub(super) fn next_tick(&self) -> Option<Nanos> {
        let (.., first_ends_at) = self.waiting.front()?;
        [self.freed_at, self.opens_at, Some(*first_ends_at)].into_iter().flatten().min()
    }

    pub(super) fn close(&mut self, now: Nanos) {
        self.opens_at = Some(now.after(CLOSED_MAX));
    }

    /// Follows the end of each hold.
    pub(super) fn released(&mut self, now: Nanos, held: &HeldKeys) {
        self.freed_at = Some(now);
        if held.is_empty() {
            self.opens_at = self.opens_at.map(|at| at.min(now.after(RETRY_TIME)));
        }
    }

    /// The command has been applied or dropped.
    pub(super) fn concluded(&mut self, now: Nanos, command: CommandId) {
        self.waiting.retain(|(waiting, ..)| *waiting != command);
        if self.claims.extract_if(.., |_, claimant| *claimant == command).count() > 0 {
            self.freed_at = Some(now);
        }
    }

    fn pass(&mut self, now: Nanos, held: &HeldKeys, waiter: (CommandId, Txn, Nanos)) -> Option<Txn> {
        let (command, txn, ends_at) = waiter;
        let is_closed = txn.prepare.is_some() && self.opens_at.is_some_and(|at| now < at);
        let is_taken = !(held.is_empty() && self.claims.is_empty())
            && txn.key_names().any(|key| held.contains(key) || self.claims.contains_key(key));
        if now < ends_at && (is_closed || is_taken && txn.may_wait()) {
            self.waiting.push_back((command, txn, ends_at));
            return None;
        }
        if txn.prepare.is_some_and(|prepare| prepare.waits) {
            self.claims.extend(txn.key_names().map(|key| (key.clone(), command)));
        }
        Some(txn)
    }
}

/// Well below the time after which a write is given up.
const WAIT_MAX: Nanos = Nanos::from_millis(500);
/// A hold whose coordinator has died lasts longer than this. The other transactions should not wait for it.
const CLOSED_MAX: Nanos = Nanos::from_millis(200);
/// For the member that was turned away to learn of the release and to try again.
const RETRY_TIME: Nanos = Nanos::from_millis(20);
