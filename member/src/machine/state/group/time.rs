//! The time of a group's log. Each operation gets the log time in its `Origin`. The offset of the time of day changes
//! seldom, so the stores keep it.

use super::Group;
use crate::format::command::Envelope;
use crate::machine::queues::{ToClock, ToOrder, Turn};
use crate::store::Notice;

impl Group {
    /// Takes over the time of a command that is about to be applied.
    pub(super) fn advance_time(&mut self, envelope: &Envelope) {
        self.mark.stamp_ms = self.mark.stamp_ms.max(envelope.stamp_ms);
        if self.mark.day_offset_ms != Some(envelope.day_offset_ms) {
            self.mark.day_offset_ms = Some(envelope.day_offset_ms);
            self.pass_day_offset();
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
