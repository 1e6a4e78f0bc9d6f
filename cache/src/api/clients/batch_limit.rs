//! How much of one connection's input goes into one batch.
//!
//! A connection has one batch in flight, which keeps its commands in order whatever happens to that batch. A second one
//! could not know the progress of the first, which may end early or be rejected because of a locked key. So a long
//! pipeline saves round trips by using large batches.
//!
//! The commands after an early end are resent and logged again. The limit therefore falls to what the last batch
//! completed, and doubles after each complete batch. That keeps the waste proportional to the work.

use super::group_commit::BATCH_BYTES_MAX;
use crate::store::durable::SHORT_PIPELINE_COMMANDS;

/// The maximum number of commands in a batch. The byte limit is derived from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchLimit(usize);

impl BatchLimit {
    /// The lowest limit. Jobs for a leader always have it.
    pub(super) const SHORT: Self = Self(SHORT_PIPELINE_COMMANDS);
    /// The highest limit, with which a connection starts.
    pub(super) const LONG: Self = Self(8_192);
    /// The maximum bytes of commands under any limit. A larger command is sent alone.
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
