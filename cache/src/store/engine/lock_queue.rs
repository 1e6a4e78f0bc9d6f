//! Lets transactions and batches wait at the leader for locked keys, oldest first, so that the log does not fill with
//! rejections. `leader.rs` passes each of them through the queue before it is proposed.
//!
//! A transaction with keys in several groups locks them with a prepare entry, and releases them with its commit or
//! abort. Any other entry that needs a locked key is rejected.
//!
//! The queue affects only progress. Every entry checks the locks again, and an operation that has waited for long is
//! logged as it is. Its sender then decides whether to continue.
//!
//! A command on all keys, or the move of a slot, needs a moment without locks, which a busy group might never have.
//! When one has to wait, the queue closes: no further transaction is prepared until that moment has come.
//!
//! A prepare may wait unless its coordinator prepares several groups concurrently, where waiting could deadlock. One
//! that may not wait ignores locked keys here and is rejected by the log, but a closed queue delays it too.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use bytes::Bytes;
use triune_member::api::CommandId;
use triune_transport::Nanos;

use super::Op;
use crate::store::durable::LockedKeys;

/// The operations that wait for locks. It starts empty in every term.
#[derive(Debug, Default)]
pub(super) struct LockQueue {
    /// Oldest first. The member limits how many operations a leader may hold back.
    waiting: VecDeque<Waiter>,
    /// The keys of the prepares that have left the queue and are not applied yet. They count as locked already, because
    /// a later entry for them would only be rejected.
    reserved_keys: BTreeMap<Bytes, CommandId>,
    /// Set while the queue is closed.
    opens_at: Option<Nanos>,
    /// Set if keys have become free since the waiters last checked.
    freed_at: Option<Nanos>,
}

#[derive(Debug)]
struct Waiter {
    command: CommandId,
    op: Op,
    /// When the operation is logged even if its keys are still locked.
    ends_at: Nanos,
}

impl LockQueue {
    /// Returns the operation if it need not wait.
    pub(super) fn enter(&mut self, now: Nanos, locked: &LockedKeys, command: CommandId, op: Op) -> Option<Op> {
        if matches!(&op, Op::Batch(batch) if self.has_taken_keys(locked) && batch.reaches_any_key()) {
            self.close(now);
        }
        self.pass(now, locked, Waiter { command, op, ends_at: now.after(WAIT_MAX) })
    }

    /// Returns the operations whose wait is over.
    pub(super) fn advance(&mut self, now: Nanos, locked: &LockedKeys) -> Vec<(CommandId, Op)> {
        self.freed_at = None;
        if self.opens_at.is_some_and(|at| at <= now) {
            self.opens_at = None;
        }

        let mut passed = Vec::new();
        for waiter in mem::take(&mut self.waiting) {
            let command = waiter.command;
            if let Some(op) = self.pass(now, locked, waiter) {
                passed.push((command, op));
            }
        }
        passed
    }

    pub(super) fn next_tick(&self) -> Option<Nanos> {
        let first = self.waiting.front()?;
        [self.freed_at, self.opens_at, Some(first.ends_at)].into_iter().flatten().min()
    }

    pub(super) fn close(&mut self, now: Nanos) {
        self.opens_at = Some(now.after(CLOSED_MAX));
    }

    /// Records that a transaction has released its keys. If it was the last, a closed queue opens soon, but only after
    /// the rejected operation has had time for its retry.
    pub(super) fn released(&mut self, now: Nanos, locked: &LockedKeys) {
        self.freed_at = Some(now);
        if locked.is_empty() {
            self.opens_at = self.opens_at.map(|at| at.min(now.after(RETRY_TIME)));
        }
    }

    /// Drops a command that has been applied or dropped, together with its reserved keys.
    pub(super) fn concluded(&mut self, now: Nanos, command: CommandId) {
        self.waiting.retain(|waiter| waiter.command != command);
        let reserved_before = self.reserved_keys.len();
        self.reserved_keys.retain(|_, claimant| *claimant != command);
        if self.reserved_keys.len() < reserved_before {
            self.freed_at = Some(now);
        }
    }

    /// Returns the operation if it may be proposed now. Otherwise it goes to the end of the queue.
    fn pass(&mut self, now: Nanos, locked: &LockedKeys, waiter: Waiter) -> Option<Op> {
        if now < waiter.ends_at && self.must_wait(now, locked, &waiter.op) {
            self.waiting.push_back(waiter);
            return None;
        }
        let Waiter { command, op, .. } = waiter;
        match &op {
            Op::Txn(txn) if txn.prepare.is_some_and(|prepare| prepare.waits) => {
                self.reserved_keys.extend(txn.key_names().map(|key| (key.clone(), command)));
            }
            // The queue was closed for a batch on all keys, and one passes now. Open it immediately, or a loop of
            // `SCAN`s would keep it closed.
            Op::Batch(batch) if self.opens_at.is_some() && batch.reaches_any_key() => {
                self.opens_at = None;
                self.freed_at = Some(now);
            }
            _ => {}
        }
        Some(op)
    }

    fn must_wait(&self, now: Nanos, locked: &LockedKeys, op: &Op) -> bool {
        let is_taken = |key: &[u8]| locked.contains(key) || self.reserved_keys.contains_key(key);
        match op {
            Op::Txn(txn) if txn.prepare.is_some() && self.opens_at.is_some_and(|at| now < at) => true,
            Op::Txn(txn) => self.has_taken_keys(locked) && txn.may_wait() && txn.key_names().any(|key| is_taken(key)),
            // A batch waits here too. If it were logged and rejected instead, the next prepare from this queue would
            // always lock the keys before its retry arrives.
            Op::Batch(batch) => self.has_taken_keys(locked) && (batch.reaches_any_key() || batch.names_key(is_taken)),
            _ => false,
        }
    }

    fn has_taken_keys(&self, locked: &LockedKeys) -> bool {
        !locked.is_empty() || !self.reserved_keys.is_empty()
    }
}

/// The longest wait in the queue. It is well below the write timeout.
const WAIT_MAX: Nanos = Nanos::from_millis(500);
/// How long the queue stays closed at most. The locks of a dead coordinator last longer, and the other transactions
/// should not wait for them.
const CLOSED_MAX: Nanos = Nanos::from_millis(200);
/// The time that a rejected member needs to learn of the last release and to retry.
const RETRY_TIME: Nanos = Nanos::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::txn::{Prepare, Step, Txn};
    use crate::{Batch, encode_request};

    #[test]
    fn a_plain_write_takes_its_turn_among_the_prepares() {
        let (key, mut locked, mut line) = (Bytes::from("k"), LockedKeys::default(), LockQueue::default());
        let prepare = Some(Prepare { id: 1, deadline_ms: 1, waits: true });
        let prepare = Op::Txn(Txn { prepare, ..Txn::new(vec![], vec![Step::delete(0, key.clone())], vec![]) });
        let mut commands = Vec::new();
        encode_request(&[b"incr", &key], &mut commands);
        let write = Op::Batch(Batch { commands: commands.into(), ..Batch::default() });
        locked.insert([&key].into_iter(), 0);
        for (seq, op) in (1..).zip([write, prepare.clone(), prepare]) {
            assert_eq!(line.enter(Nanos::ZERO, &locked, CommandId { session: 1, seq }, op), None);
        }
        locked.remove([&key].into_iter(), None);
        assert_eq!(Vec::from_iter(line.advance(Nanos::ZERO, &locked).iter().map(|(command, _)| command.seq)), [1, 2]);
    }
}
