//! Share groups (KIP-932): consumers acquire individual records under a lock, and a record that fails moves to a
//! dead-letter topic (KIP-1191).
//!
//! ```text
//!               ┌── release, or the lock ends ──┐
//!               ▼                               │
//! appended ─▶ available ────── acquire ─────▶ locked ─ accept ──────────────────────────▶ done
//!               │                               ├─ reject, or release of the last delivery ─▶ done, and a dead letter
//!               └─ marker, aborted, gone ─▶ done └─ the last lock ends ─▶ exhausted ─────────▶ done, and a dead letter
//! ```
//! The state is part of the `Queue`. With several groups, a share group's members and settings are in group 0.
//! Its progress in a partition, a window, is in the group of that partition.
//!
//! 1. The state depends only on the [`Op`]s and the log time of their entries. Acquisition locks expire by log time, so
//!    no timer is needed.
//! 2. A record has at most one unexpired lock, and only its holder can acknowledge the record.
//! 3. With a dead-letter topic, a failed record becomes done in the entry that appends its dead letter, and in no
//!    other.
//! 4. Applying reads no records. The proposer reads them, and logs what it has found.
//! 5. Every member gets every partition of its topics, so membership has no effect on records.
//! 6. Retention by time waits for a share group that keeps dead letters, from its first poll of a partition on.
//!
//! To serve a consumer, the caller reads the [`Availability`]. It logs the resulting [`Acquisition`]s, which list the
//! offsets to lock, and sends the records that [`Op::Acquire`] has locked. It logs acknowledgements as
//! [`Op::Acknowledge`]. The reply's [`Remainder`] lists the records whose dead letters are still missing. The caller
//! reads [`Copies`] of those, and acknowledges again until none is left.

mod acknowledge;
mod backlog;
mod members;
mod offer;
mod op;
mod settings;
mod state;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeSet;

pub(crate) use self::members::are_valid_ids;
pub use self::offer::{Availability, CopyPlan, Offer, OfferPlan, Poll};
pub use self::op::{
    Ack, Acknowledge, AcknowledgeType, Acquire, Acquisition, Configure, Copies, Heartbeat, Hold, LockHolder,
    OffsetRange, Op, Partition, PartitionAcks, Query, Remainder, ShareReply, Start,
};
pub(crate) use self::settings::GroupSetting;
pub use self::settings::{GroupSettings, Rules};
use self::state::LocalPartition;
pub(crate) use self::state::Shares;
use self::window::Window;
use super::Queue;
use super::groups::message::Message;
pub use super::groups::message::Reset;
use crate::consumer_group::check_id;
use crate::consumer_group::rows::Key;
use crate::names::TopicPartition;
use crate::wire::{ErrorCode, ListedGroup};

impl Queue {
    /// Applies a logged operation. `now_ms` is the log time, which never decreases.
    pub fn apply_share(&mut self, op: &Op, now_ms: u64) -> ShareReply {
        if let Err(code) = check_id(op.group_id()) {
            return ShareReply::Code(code);
        }
        self.shares.expire_members(now_ms);
        match op {
            Op::Heartbeat(heartbeat) => self.share_heartbeat(heartbeat, now_ms).unwrap_or_else(ShareReply::Code),
            Op::Configure(configure) => ShareReply::Code(self.shares.configure(configure).into()),
            Op::Reset(reset) => ShareReply::Code(self.reset_share(reset).into()),
            Op::Delete(id) => ShareReply::Code(self.delete_share(id).into()),
            Op::Start(start) => ShareReply::Code(self.start_share(start).into()),
            Op::Hold(hold) => {
                self.hold_records(hold);
                ShareReply::Code(ErrorCode::NONE)
            }
            Op::Acquire(acquire) => ShareReply::Acquired(self.acquire_records(acquire, now_ms)),
            Op::Acknowledge(ack_op) => ShareReply::Acknowledged(self.acknowledge_records(ack_op, now_ms)),
        }
    }

    /// Serves a query about share groups.
    pub fn read_share(&self, query: &Query) -> ShareReply {
        let Shares { share_groups, settings, .. } = &self.shares;
        match query {
            Query::Settings(id) => {
                ShareReply::Settings(settings.get(id).cloned().unwrap_or_default(), share_groups.contains_key(id))
            }
            Query::Describe(id, now_ms) => self
                .describe_share(id, *now_ms)
                .map_or(ShareReply::Code(ErrorCode::GROUP_ID_NOT_FOUND), ShareReply::Described),
            Query::List(now_ms) => {
                let listed = share_groups.iter().map(|(id, share_group)| ListedGroup {
                    group_id: id.clone(),
                    protocol_type: "share".into(),
                    group_state: share_group.state(*now_ms).into(),
                    group_type: "share".into(),
                });
                ShareReply::Listed(listed.collect())
            }
            Query::Names => {
                let names: BTreeSet<_> = share_groups.keys().chain(settings.keys()).cloned().collect();
                ShareReply::Names(names.into_iter().collect())
            }
            Query::Offsets(id) => ShareReply::Offsets(self.share_offsets(id)),
            Query::Backlogs(first_id, now_ms) => ShareReply::Backlogs(self.share_backlogs(first_id, *now_ms)),
        }
    }

    /// Returns whether this group coordinates a share group with this id. Consumer groups must not use it then.
    pub(crate) fn has_share_group(&self, id: &str) -> bool {
        self.shares.share_groups.contains_key(id)
    }

    /// Applies the part of a reset that concerns this group's partitions.
    pub(crate) fn reset_windows(&mut self, Reset { group_id, starts, forgotten }: &Reset) {
        let names: BTreeSet<_> = forgotten.iter().filter_map(|id| Some(self.topic_by_id(*id)?.name)).collect();
        self.shares.forget(group_id, |topic| names.contains(topic));
        for (partition, offset) in starts {
            let Some(place) = self.local_partition(*partition) else { continue };
            // Replacing a window needs no more memory. A new one is omitted if the share group is at its memory limit.
            let old = self.shares.window(group_id, &place);
            if old.is_some() || self.shares.has_capacity(group_id) {
                // Records that were deleted before the reset are not discarded by it.
                let mut window = Window::new(place.offsets.start.max(*offset));
                // The count is exported as a counter, so it must not fall. The reset ends every lock.
                window.discarded = old.map_or(0, |old| self.discarded(&place.name, old, u64::MAX));
                window.holds_records = old.is_some_and(|old| old.holds_records);
                self.shares.put_window(group_id, place.name, window);
            }
        }
    }

    /// Looks up a partition. Returns `None` unless it exists and is in this group.
    fn local_partition(&self, (topic_id, index): Partition) -> Option<LocalPartition> {
        let name = self.topic_by_id(topic_id)?.name;
        Some(LocalPartition { offsets: self.offsets(&name, index)?, name: TopicPartition::new(name, index) })
    }

    /// Gives the share group a window in each of the partitions in which it has none.
    fn start_share(&mut self, Start { group_id, starts }: &Start) -> Result<(), ErrorCode> {
        for (partition, offset) in starts {
            let new = self.local_partition(*partition).filter(|place| self.shares.window(group_id, place).is_none());
            let Some(LocalPartition { name, offsets }) = new else { continue };
            if !self.shares.has_capacity(group_id) {
                return Err(ErrorCode::POLICY_VIOLATION);
            }
            // A negative offset means the end of the partition.
            self.shares.put_window(group_id, name, Window::new(if *offset < 0 { offsets.end } else { *offset }));
        }
        Ok(())
    }

    /// Marks the windows that exist.
    fn hold_records(&mut self, Hold { group_id, partitions, holds_records }: &Hold) {
        for partition in partitions {
            let Some(place) = self.local_partition(*partition) else { continue };
            let Some(mut window) = self.shares.window(group_id, &place).cloned() else { continue };
            window.holds_records = *holds_records;
            self.shares.put_window(group_id, place.name, window);
        }
    }

    /// Sets the start offsets here, and sends them to the other groups.
    fn reset_share(&mut self, reset: &Reset) -> Result<(), ErrorCode> {
        // As in Kafka, setting offsets creates the share group.
        if !reset.starts.is_empty() {
            self.shares.create(&reset.group_id)?;
        }
        self.shares.check_empty(&reset.group_id)?;
        self.reset_windows(reset);
        self.send_to_others(&Message::ResetShare(reset.clone()));
        Ok(())
    }

    /// Removes a share group without members here, and notifies the other groups.
    fn delete_share(&mut self, id: &str) -> Result<(), ErrorCode> {
        self.shares.check_empty(id)?;
        self.shares.share_groups.remove(id);
        self.shares.rows.delete(id, Key::Header);
        self.shares.forget(id, |_| true);
        self.send_to_others(&Message::DeleteShare(id.into()));
        Ok(())
    }

    fn send_to_others(&mut self, message: &Message) {
        for other in self.layout().others() {
            self.send(other, message);
        }
    }
}
