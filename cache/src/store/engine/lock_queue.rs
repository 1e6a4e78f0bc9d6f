//! Lets transactions and batches wait at the leader for held keys, oldest first, so that the log does not fill with refusals.
//!
//! It affects only progress. Every entry checks the holds again, and an operation that has waited for long is logged
//! as it is. Its sender then decides whether to go on.
//!
//! A command on all keys, or the move of a slot, needs a moment without holds, which a busy group might never have.
//! When one has to wait, the line *closes*: no further transaction is prepared until that moment has come.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use bytes::Bytes;
use triune_member::api::CommandId;
use triune_transport::Nanos;

use super::Op;
use crate::store::durable::LockedKeys;

/// It starts blank in every term.
#[derive(Debug, Default)]
pub(super) struct LockQueue {
    /// Each with the end of its wait. Bounded by the group's limit on preparations.
    waiting: VecDeque<(CommandId, Op, Nanos)>,
    /// The keys of the prepares that have left the line and are not applied yet. The next ones would only be refused.
    claims: BTreeMap<Bytes, CommandId>,
    opens_at: Option<Nanos>,
    /// When keys became free.
    freed_at: Option<Nanos>,
}

impl LockQueue {
    /// Returns the operation if it need not wait.
    pub(super) fn enter(&mut self, now: Nanos, held: &LockedKeys, command: CommandId, op: Op) -> Option<Op> {
        if matches!(&op, Op::Batch(batch) if self.has_taken_keys(held) && batch.reaches_any_key()) {
            self.close(now);
        }
        self.pass(now, held, (command, op, now.after(WAIT_MAX)))
    }

    /// Returns the operations whose wait is over.
    pub(super) fn advance(&mut self, now: Nanos, held: &LockedKeys) -> Vec<(CommandId, Op)> {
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
    pub(super) fn released(&mut self, now: Nanos, held: &LockedKeys) {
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

    fn pass(&mut self, now: Nanos, held: &LockedKeys, waiter: (CommandId, Op, Nanos)) -> Option<Op> {
        if now < waiter.2 && self.must_wait(now, held, &waiter.1) {
            self.waiting.push_back(waiter);
            return None;
        }
        let (command, op, _) = waiter;
        match &op {
            Op::Txn(txn) if txn.prepare.is_some_and(|prepare| prepare.waits) => {
                self.claims.extend(txn.key_names().map(|key| (key.clone(), command)));
            }
            // It has had its moment. Otherwise a loop of `SCAN`s would keep the line closed.
            Op::Batch(batch) if self.opens_at.is_some() && batch.reaches_any_key() => {
                (self.opens_at, self.freed_at) = (None, Some(now));
            }
            _ => {}
        }
        Some(op)
    }

    fn must_wait(&self, now: Nanos, held: &LockedKeys, op: &Op) -> bool {
        let is_taken = |key: &[u8]| held.contains(key) || self.claims.contains_key(key);
        match op {
            Op::Txn(txn) if txn.prepare.is_some() && self.opens_at.is_some_and(|at| now < at) => true,
            Op::Txn(txn) => self.has_taken_keys(held) && txn.may_wait() && txn.key_names().any(|key| is_taken(key)),
            // If the log turned it away instead, its retry would always come after the next prepare from this line.
            Op::Batch(batch) => self.has_taken_keys(held) && (batch.reaches_any_key() || batch.names_key(is_taken)),
            _ => false,
        }
    }

    fn has_taken_keys(&self, held: &LockedKeys) -> bool {
        !held.is_empty() || !self.claims.is_empty()
    }
}

/// Well below the time after which a write is given up.
const WAIT_MAX: Nanos = Nanos::from_millis(500);
/// A hold whose coordinator has died lasts longer than this. The other transactions should not wait for it.
const CLOSED_MAX: Nanos = Nanos::from_millis(200);
/// For the member that was turned away to learn of the release and to try again.
const RETRY_TIME: Nanos = Nanos::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::txn::{Prepare, Step, Txn};
    use crate::{Batch, encode_request};

    #[test]
    fn a_plain_write_takes_its_turn_among_the_prepares() {
        let (key, mut held, mut line) = (Bytes::from("k"), LockedKeys::default(), LockQueue::default());
        let prepare = Some(Prepare { id: 1, deadline_ms: 1, waits: true });
        let prepare = Op::Txn(Txn { prepare, ..Txn::new(vec![], vec![Step::delete(0, key.clone())], vec![]) });
        let mut commands = Vec::new();
        encode_request(&[b"incr", &key], &mut commands);
        let write = Op::Batch(Batch { commands: commands.into(), ..Batch::default() });
        held.insert([&key].into_iter(), 0);
        for (seq, op) in (1..).zip([write, prepare.clone(), prepare]) {
            assert_eq!(line.enter(Nanos::ZERO, &held, CommandId { session: 1, seq }, op), None);
        }
        held.remove([&key].into_iter(), None);
        assert_eq!(Vec::from_iter(line.advance(Nanos::ZERO, &held).iter().map(|(command, _)| command.seq)), [1, 2]);
    }
}
