//! How much of one connection's input goes into one batch.
//!
//! A connection has one batch in flight, which keeps its commands in order whatever happens to that batch. A second one
//! could not know how far the first has come: a batch may end early, or be turned away by a locked key. So a long
//! pipeline of the durable class saves its round trips by the size of its batches.
//!
//! The commands behind an early end are sent again, and logged again. The limit therefore falls to what the last batch
//! has achieved, and doubles with each complete one. That keeps the waste in proportion to the work.

use super::group_commit::BATCH_BYTES_MAX;
use crate::store::durable::SHORT_PIPELINE_COMMANDS;

/// The most commands in a batch. The most bytes follow from that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchLimit(usize);

impl BatchLimit {
    /// The lowest limit. Jobs for an owner always have it.
    pub(super) const SHORT: Self = Self(SHORT_PIPELINE_COMMANDS);
    /// The highest limit, with which a connection starts.
    pub(super) const LONG: Self = Self(8_192);
    /// The most bytes of commands under any limit. A larger command travels alone.
    pub(super) const BYTES_MAX: usize = 1 << 20;

    pub(super) fn bytes(self) -> usize {
        (self.0 * (BATCH_BYTES_MAX / Self::SHORT.0)).min(Self::BYTES_MAX)
    }

    /// Whether a batch may have this many commands that write, and this many that only read.
    ///
    /// A batch that writes must end at the same command on every replica, and only one of them knows the size of the
    /// replies to its reads. So their number is limited instead.
    pub(super) const fn admits(self, writes: usize, reads: usize) -> bool {
        writes + reads <= self.0 && (writes == 0 || reads <= Self::SHORT.0)
    }

    /// The limit after a batch of `sent` commands, of which `answered` have their replies.
    pub(super) fn after(self, sent: usize, answered: usize) -> Self {
        let commands = if answered < sent { answered } else { 2 * self.0 };
        Self(commands.clamp(Self::SHORT.0, Self::LONG.0))
    }
}
