//! The time of a group's log. Each operation gets the log time in its `Origin`. The offset of the time of day changes
//! seldom, so the stores keep it.

use super::Group;
use crate::format::command::Envelope;
use crate::machine::queues::{ToClock, ToOrder, Turn};
use crate::store::Notice;

impl Group {
    /// Begins to apply a command.
    pub(super) fn advance_time(&mut self, envelope: &Envelope) {
        let (before_ms, was_unset) = (self.mark.stamp_ms, self.mark.day_offset_ms.is_none());
        self.mark.stamp_ms = before_ms.max(envelope.stamp_ms);
        let Some(offset_ms) = envelope.day_offset_ms.filter(|new| self.mark.day_offset_ms != Some(*new)) else {
            return;
        };
        self.mark.day_offset_ms = Some(offset_ms);
        self.pass_day_offset();
        // Until now, this group's stamps were the time of day. If another group's were ahead, log time goes on from
        // there, and this group's keys must not expire by that jump.
        let jump_ms = self.mark.stamp_ms.saturating_sub(before_ms.max(self.mark.time().day_ms()));
        if was_unset && jump_ms >= JUMP_MS_MIN {
            self.notice(Notice::TimeJump(jump_ms));
        }
    }

    /// Call it whenever the offset has changed or the stores were loaded.
    pub(super) fn pass_day_offset(&mut self) {
        if self.mark.day_offset_ms.is_some() {
            self.notice(Notice::DayOffset(self.mark.time()));
        }
    }

    pub(in super::super) fn report_time(&mut self, turn: &mut Turn<'_>) {
        let (time, is_end) = (self.mark.time(), self.established);
        if std::mem::replace(&mut self.time_reported, (time.day_offset_ms, is_end)) != self.time_reported {
            turn.queues.order.push_back(ToOrder::Clock(ToClock::Logged { group: self.id, time, is_end }));
        }
    }
}

const JUMP_MS_MIN: u64 = 1_000;
