//! The pending commands of a pipeline, indexed by sequence number.
//!
//! The pipeline adds each command here, and removes it when it completes or is abandoned. The group's session table
//! discards duplicates by these numbers.
//!
//! ```text
//!  acked below = base                     next
//!        ├──┬──┬──┬──┬──┬──┬──┬──┬──┬──┬───┤
//!        │▓▓│  │▓▓│▓▓│  │  │▓▓│▓▓│▓▓│▓▓│▓▓ │     ▓ pending   blank: completed or abandoned
//! ```
//! Sequence numbers are consecutive and continue across sessions. Every command below `base` was completed or
//! abandoned, so the session table forgets it and skips late copies.

use std::collections::{BTreeMap, VecDeque};

use triune_storage::Epoch;
use triune_transport::Nanos;

use super::pacing::Paced;
use crate::format::command::{Body, Command, Envelope};
use crate::ids::RequestId;
use crate::store::{Op, Ops};
use crate::users::Principal;

/// A command without a response.
#[derive(Debug)]
pub(super) struct Pending {
    /// Who gets the result.
    pub(super) waiter: Waiter,
    pub(super) command: Command,
    /// The store of the command's first operation, or 0 for an operation on the group itself.
    pub(super) store: u32,
    /// See [`Body::exempt_bytes`].
    pub(super) exempt_bytes: usize,
    pub(super) deadline: Nanos,
    /// When a client's write arrived. Zero for any other command.
    pub(super) received_at: Nanos,
    /// When the last copy was sent.
    pub(super) sent_at: Nanos,
    /// The epoch of the last copy, and when the first copy in that epoch was sent.
    pub(super) first_sent: Option<(Epoch, Nanos)>,
    /// Whether the command waits in the [`Pacer`](super::pacing::Pacer) for its first copy to be sent. The member's own
    /// commands never do: a store may rely on their order, or need them to release a lock.
    pub(super) is_held: bool,
    /// The number of copies sent.
    pub(super) tries: u32,
    /// The next tick must retry. Either the leader has rejected the last copy, or the pipeline holds the command back
    /// until the API confirms that its client still waits.
    pub(super) needs_retry: bool,
    /// The epoch in which the client was confirmed to wait. One copy may go to the leader of that epoch. With `None`,
    /// the API must confirm it first: a client that has timed out continues, and a late copy could undo its next write.
    pub(super) confirmed_in: Option<Epoch>,
    /// Set for a command that this member has decided as the leader. It is abandoned when that epoch ends.
    pub(super) decided_in: Option<Epoch>,
    /// The sequence number of the command that names this one as its predecessor.
    pub(super) successor: Option<u64>,
}

impl Pending {
    pub(super) fn new(waiter: Waiter, body: Body, deadline: Nanos) -> Self {
        Self::of_command(waiter, Command::new(Envelope::default(), body), deadline)
    }

    pub(super) const fn of_command(waiter: Waiter, command: Command, deadline: Nanos) -> Self {
        Self {
            waiter,
            command,
            store: 0,
            exempt_bytes: 0,
            deadline,
            received_at: Nanos::ZERO,
            sent_at: Nanos::ZERO,
            first_sent: None,
            is_held: false,
            tries: 0,
            needs_retry: false,
            confirmed_in: None,
            decided_in: None,
            successor: None,
        }
    }

    /// Creates a command of the member's own, which no client waits for and which needs no permissions.
    pub(super) fn internal(op: Op, deadline: Nanos) -> Self {
        Self::of(Waiter::Nobody, Ops::One(op), None, deadline)
    }

    /// Creates a command from the operations of stores. `principal` is the user whose permissions they need, if any.
    pub(super) fn of(waiter: Waiter, ops: Ops, principal: Option<&Principal>, deadline: Nanos) -> Self {
        let needs_prepare = ops.as_slice().iter().any(Op::needs_prepare);
        let store = ops.as_slice().first().map_or(0, Op::store);
        let body = ops.encode(principal);
        let exempt_bytes = body.exempt_bytes;
        let mut pending = Self { store, exempt_bytes, ..Self::new(waiter, body, deadline) };
        pending.command.envelope.needs_prepare = needs_prepare;
        pending
    }

    pub(super) fn paced(&self, seq: u64) -> Paced {
        Paced { seq, store: self.store, bytes: self.command.bytes() }
    }
}

/// Who waits for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiter {
    Call(RequestId),
    Internal(InternalCommand),
    /// The result is dropped, as for a command that a store proposes by itself.
    Nobody,
}

/// A kind of command that a member proposes by itself, one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InternalCommand {
    /// Detect whether earlier commands were lost on their way to the leader.
    LossProbe,
    /// Write the first member table.
    Form,
    /// Write this member's addresses into the member table.
    Announce,
    /// Raise or clear the quota's alarm.
    Alarm,
    /// Cancel a promotion or removal that is not possible.
    Withdraw,
    /// Record that a quorum has the configuration on disk.
    Settle,
    /// Begin the moves of groups to other members, as the planner has chosen them.
    Move,
    /// Promote or demote a member of group 0, to improve fault tolerance.
    Vote,
}

impl InternalCommand {
    /// Whether only the leader decides this. The command is then invalid in any later term.
    pub(super) const fn is_for_leader(self) -> bool {
        !matches!(self, Self::Announce | Self::Alarm)
    }
}

/// The pending commands of one pipeline.
#[derive(Debug)]
pub(super) struct Window {
    /// The sequence number of the first slot.
    base: u64,
    /// One slot for each sequence number from `base` on. The first is never empty.
    slots: VecDeque<Option<Pending>>,
    /// The number of slots that are not empty.
    live: usize,
    /// The size of the waiting commands, by the ID of their store. The member limits the share of each store.
    bytes_by_store: BTreeMap<u32, usize>,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self { base: 1, slots: VecDeque::new(), live: 0, bytes_by_store: BTreeMap::new() }
    }

    /// Adds a command and returns its sequence number.
    pub(super) fn push(&mut self, pending: Pending) -> u64 {
        let seq = self.next_seq();
        self.live += 1;
        *self.bytes_by_store.entry(pending.store).or_default() += pending.command.bytes();
        self.slots.push_back(Some(pending));
        seq
    }

    /// Removes a command that was completed or abandoned.
    pub(super) fn take(&mut self, seq: u64) -> Option<Pending> {
        let pending = self.slot(seq)?.take()?;
        self.live -= 1;
        *self.bytes_by_store.entry(pending.store).or_default() -= pending.command.bytes();
        while matches!(self.slots.front(), Some(None)) {
            self.slots.pop_front();
            self.base += 1;
        }
        Some(pending)
    }

    pub(super) fn get_mut(&mut self, seq: u64) -> Option<&mut Pending> {
        self.slot(seq)?.as_mut()
    }

    /// Returns the sequence numbers of the commands that `which` selects, in ascending order.
    pub(super) fn find(&self, mut which: impl FnMut(&Pending) -> bool) -> Vec<u64> {
        let slots = (self.base..).zip(&self.slots);
        slots.filter(|(_, slot)| slot.as_ref().is_some_and(&mut which)).map(|(seq, _)| seq).collect()
    }

    /// Returns the sequence number of the call's command, if it is among the last `count`.
    pub(super) fn find_recent(&self, call: RequestId, count: usize) -> Option<u64> {
        let is_wanted = |slot: &Option<Pending>| slot.as_ref().is_some_and(|it| it.waiter == Waiter::Call(call));
        let from_end = self.slots.iter().rev().take(count).position(is_wanted)?;
        Some(self.base + (self.slots.len() - 1 - from_end) as u64)
    }

    /// Returns the sequence number below which every command was completed or abandoned.
    pub(super) const fn acked_below(&self) -> u64 {
        self.base
    }

    /// Returns the sequence number that the next command gets.
    pub(super) fn next_seq(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    pub(super) const fn len(&self) -> usize {
        self.live
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes_by_store.values().sum()
    }

    pub(super) fn bytes_of(&self, store: u32) -> usize {
        self.bytes_by_store.get(&store).copied().unwrap_or(0)
    }

    /// The number of slots, including empty ones. One stuck command makes it grow.
    pub(super) fn span(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn check_invariants(&self) {
        assert!(!matches!(self.slots.front(), Some(None)), "an answered command is not acknowledged");
        assert_eq!(self.slots.iter().flatten().count(), self.live, "the commands are miscounted");
        let bytes: usize = self.slots.iter().flatten().map(|pending| pending.command.bytes()).sum();
        assert_eq!(bytes, self.bytes(), "their bytes are miscounted");
    }

    fn slot(&mut self, seq: u64) -> Option<&mut Option<Pending>> {
        let at = usize::try_from(seq.checked_sub(self.base)?).ok()?;
        self.slots.get_mut(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(bytes: usize) -> Pending {
        let mut body = Body::default();
        body.sections.push(vec![0; bytes].into());
        Pending::new(Waiter::Nobody, body, Nanos::ZERO)
    }

    #[test]
    fn the_base_follows_the_oldest_that_waits() {
        let mut window = Window::new();
        assert_eq!([window.push(pending(1)), window.push(pending(2)), window.push(pending(4))], [1, 2, 3]);
        assert!(window.take(2).is_some());
        assert!(window.take(2).is_none());
        assert_eq!((window.acked_below(), window.len(), window.bytes(), window.span()), (1, 2, 2 * 56 + 5, 3));
        assert!(window.take(1).is_some());
        assert_eq!((window.acked_below(), window.span()), (3, 1));
        assert!(window.take(1).is_none());
        assert!(window.take(3).is_some());
        assert_eq!((window.acked_below(), window.len(), window.bytes(), window.span()), (4, 0, 0, 0));
        assert_eq!(window.push(pending(1)), 4);
        assert!(window.take(u64::MAX).is_none());
    }

    #[test]
    fn only_what_waits_is_seen() {
        let mut window = Window::new();
        for bytes in 0..5 {
            window.push(pending(bytes));
        }
        window.take(3);
        assert_eq!(window.find(|_| true), [1, 2, 4, 5]);
        assert_eq!(window.find(|p| p.command.sections[0].len() > 2), [4, 5]);
    }
}
