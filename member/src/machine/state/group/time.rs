//! Passes the time in a group's log to its stores, and to the replicator, which keeps the cluster's clocks.
//!
//! Each command is stamped with log time and with the offset from that to the wall-clock time. An operation gets the
//! log time in its `Origin`. The offset changes seldom, so the stores get a notice and keep it.

use super::Group;
use crate::format::command::Envelope;
use crate::machine::queues::{ToClock, ToReplicator, Turn};
use crate::store::Notice;

impl Group {
    /// Adopts the time of a command that is about to be applied.
    pub(super) fn advance_time(&mut self, envelope: &Envelope) {
        self.applied.stamp_ms = self.applied.stamp_ms.max(envelope.stamp_ms);
        if self.applied.wall_offset_ms != Some(envelope.wall_offset_ms) {
            self.applied.wall_offset_ms = Some(envelope.wall_offset_ms);
            self.pass_wall_offset();
        }
    }

    /// Notifies the stores of the offset. Call it whenever that has changed, or the stores were loaded.
    pub(super) fn pass_wall_offset(&mut self) {
        if self.applied.wall_offset_ms.is_some() {
            self.notice(Notice::WallTimeOffset(self.applied.time()));
        }
    }

    /// Notifies the replicator if the offset has changed, or if this member has become the established leader.
    pub(in super::super) fn report_time(&mut self, turn: &mut Turn<'_>) {
        let time = self.applied.time();
        let current = (time.wall_offset_ms, self.established);
        if self.time_reported != current {
            self.time_reported = current;
            let logged = ToClock::Logged { group: self.id, time, is_end: self.established };
            turn.queues.replicator.push_back(ToReplicator::Clock(logged));
        }
    }
}
