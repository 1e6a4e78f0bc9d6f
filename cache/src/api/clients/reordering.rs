//! Lets a pipeline in the sharded database take one round through the log for each group, on both ports.
//!
//! The keys of a pipeline alternate between the groups. In their own order, nearly each command would need a batch of its
//! own. So a batch also takes the later commands for its group. Their replies wait in the connection until the commands
//! before them are answered.
//!
//! ```text
//! input     a1  b1  a2  c1  b2  a3
//! batches   a1 a2 a3 │ b1 b2 │ c1
//! output    a1       │ b1 a2 │ c1 b2 a3
//! ```
//! 1. Replies keep the order of the commands.
//! 2. Commands on one slot run in order. Redis Cluster promises no more, because other slots may be on other nodes.
//! 3. Only commands on keys pass each other. Nothing passes a script, `MULTI`, `SELECT`, `DBSIZE` or the like.
//! 4. A command is passed only if it runs in another group. So the other databases, which are in one, keep their order.

use std::ops::Range;

use super::connection::Connection;
use super::progress::EarlyReply;
use super::route::slot_of;
use crate::Command;

// A command is identified by `unread_bytes`: the size of the input from its start on.
impl Connection {
    /// Whether the commands on keys may run out of order.
    pub(super) fn may_reorder(&self) -> bool {
        // A tracking client would cache a delayed reply although it has got the invalidation of its key.
        self.tracker.is_none()
    }

    /// Moves the output from the offset `start` on aside, as the reply to the `command` in the input.
    pub(super) fn hold_reply(&mut self, command: &Range<usize>, start: usize) {
        let splices = self.splices.slice(start..self.output.len());
        self.splices.truncate(start);
        let reply = EarlyReply { input_bytes: command.len(), bytes: self.output.split_off(start), splices };
        self.early_replies.bytes += reply.bytes.len() + reply.splices.bytes();
        self.early_replies.by_position.insert(self.position(self.input.len() - command.start), reply);
    }

    /// The size of the command, if it has already run.
    pub(super) fn early_command_bytes(&self, unread_bytes: usize) -> Option<usize> {
        self.early_replies.by_position.get(&self.position(unread_bytes)).map(|reply| reply.input_bytes)
    }

    /// Writes the reply to the command if it has already run, and returns the size of the command.
    #[inline]
    pub(super) fn write_early_reply(&mut self, unread_bytes: usize) -> Option<usize> {
        let position = self.position(unread_bytes);
        let reply = self.early_replies.by_position.first_entry().filter(|first| *first.key() == position)?.remove();
        self.early_replies.bytes -= reply.bytes.len() + reply.splices.bytes();
        self.splices.append(self.output.len(), reply.splices);
        self.output.extend_from_slice(&reply.bytes);
        Some(reply.input_bytes)
    }

    fn position(&self, unread_bytes: usize) -> u64 {
        self.received_bytes - unread_bytes as u64
    }
}

/// Whether the command may pass, and be passed by, such a command of another group.
pub(super) fn is_reorderable(command: &Command, args: &[&[u8]]) -> bool {
    command.is_data() && matches!(slot_of(command, args), Ok(Some(_)))
}
