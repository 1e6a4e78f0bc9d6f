//! Holds a leader's messages until it is certain that no later leader existed when they were made.
//!
//! The lease alone cannot show that, because a machine can be paused together with its clock. A script's result is
//! confirmed by its commit. `PUBLISH` and `PUBSUB` do not use the log, so a read of the member confirms them, in the way
//! that `--consensus-read` says. One read runs at a time, and covers all jobs before it.

use std::collections::VecDeque;

use triune_transport::NodeId;

use crate::messages::ToClients;

/// Messages in the order in which they must be sent.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// Each has the number of the read that it waits for. Reads are numbered from 1.
    messages: VecDeque<(u64, NodeId, ToClients)>,
    /// The read that new messages wait for.
    awaited: u64,
    begun: u64,
    succeeded: u64,
    /// The call of the last read that has begun, until its result arrives.
    running: Option<u64>,
}

impl Unconfirmed {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn has_publications(&self) -> bool {
        self.messages.iter().any(|(.., message)| matches!(message, ToClients::Publication(_)))
    }

    /// Makes the following messages wait for a read that has not begun yet.
    pub(super) const fn require_read(&mut self) {
        self.awaited = self.begun + 1;
    }

    pub(super) fn push(&mut self, to: NodeId, message: ToClients) {
        self.messages.push_back((self.awaited, to, message));
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.messages.retain(|(_, to, _)| *to != node);
    }

    pub(super) const fn needs_read(&self) -> bool {
        self.running.is_none() && self.succeeded < self.awaited
    }

    pub(super) const fn begin_read(&mut self, call: u64) {
        self.begun += 1;
        self.running = Some(call);
    }

    pub(super) fn reads_under(&self, call: u64) -> bool {
        self.running == Some(call)
    }

    pub(super) const fn end_read(&mut self, has_succeeded: bool) {
        self.running = None;
        if has_succeeded {
            self.succeeded = self.begun;
        }
    }

    /// Moves the messages whose read has succeeded to `outbox`.
    pub(super) fn release(&mut self, outbox: &mut Vec<(NodeId, ToClients)>) {
        let count = self.messages.partition_point(|(read, ..)| *read <= self.succeeded);
        outbox.extend(self.messages.drain(..count).map(|(_, to, message)| (to, message)));
    }
}
