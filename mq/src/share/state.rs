//! The share groups of one shard: their rows, and the operations that concern a whole group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use bytes::Bytes;
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::members::Member;
use super::op::{Configure, Op, Partition, Query, Reset, ShareReply, Start};
use super::settings::{GroupSetting, GroupSettings};
use super::window::Window;
use crate::group::check_id;
use crate::group::rows::{Budget, Key, Rows};
use crate::queue::shard::message::Message;
use crate::wire::{DecodeError, ErrorCode, ListedGroup, ShareOffsetsPartition, ShareOffsetsTopic, from_stored};
use crate::{Queue, tables};

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Shares {
    /// The groups that this shard coordinates.
    pub(super) groups: BTreeMap<String, Group>,
    /// The log time at which each member is removed, with its group and its id.
    pub(super) expiries: BTreeSet<(u64, String, String)>,
    pub(super) settings: BTreeMap<String, GroupSettings>,
    /// By group, topic and index, for the partitions of this shard.
    windows: BTreeMap<String, BTreeMap<(String, i32), Window>>,
    pub(crate) rows: Rows,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Group {
    /// Counts the changes of members and assignments.
    pub(super) epoch: i32,
    pub(super) members: BTreeMap<String, Member>,
}

/// A partition that this shard holds.
pub(super) struct Place {
    /// The topic's name and the index.
    pub(super) name: (String, i32),
    /// From the start offset to the high watermark.
    pub(super) offsets: Range<i64>,
}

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
            Op::Acquire(acquire) => ShareReply::Acquired(self.acquire(acquire, now_ms)),
            Op::Settle(settle) => ShareReply::Settled(self.settle(settle, now_ms)),
        }
    }

    /// Answers a query about share groups.
    pub fn read_share(&self, query: &Query) -> ShareReply {
        let Shares { groups, settings, .. } = &self.shares;
        match query {
            Query::Settings(id) => {
                ShareReply::Settings(settings.get(id).cloned().unwrap_or_default(), groups.contains_key(id))
            }
            Query::Describe(id, now_ms) => self
                .describe_share(id, *now_ms)
                .map_or(ShareReply::Code(ErrorCode::GROUP_ID_NOT_FOUND), ShareReply::Described),
            Query::List(now_ms) => {
                let listed = groups.iter().map(|(id, group)| ListedGroup {
                    group_id: id.clone(),
                    protocol_type: "share".into(),
                    group_state: group.state(*now_ms).into(),
                    group_type: "share".into(),
                });
                ShareReply::Listed(listed.collect())
            }
            Query::Names => {
                let names: BTreeSet<_> = groups.keys().chain(settings.keys()).cloned().collect();
                ShareReply::Names(names.into_iter().collect())
            }
            Query::Offsets(id) => ShareReply::Offsets(self.share_offsets(id)),
        }
    }

    /// Returns whether this shard coordinates a share group with this id. Consumer groups must not use it then.
    pub fn has_share_group(&self, id: &str) -> bool {
        self.shares.groups.contains_key(id)
    }

    /// Returns whether any share group has left state here.
    pub const fn has_shares(&self) -> bool {
        self.shares.digest() != 0
    }

    /// Applies the part of a reset that concerns this shard's partitions.
    pub(crate) fn reset_windows(&mut self, Reset { group_id, starts, forgotten }: &Reset) {
        let names: BTreeSet<_> = forgotten.iter().filter_map(|id| Some(self.topic_by_id(*id)?.name)).collect();
        self.shares.forget(group_id, |topic| names.contains(topic));
        for (partition, offset) in starts {
            let Some(place) = self.place_of(*partition) else { continue };
            if self.shares.window(group_id, &place).is_some() || self.shares.has_room(group_id) {
                self.shares.put_window(group_id, place.name, Window::new(*offset));
            }
        }
    }

    pub(super) fn place_of(&self, (topic_id, index): Partition) -> Option<Place> {
        let name = self.topic_by_id(topic_id)?.name;
        Some(Place { offsets: self.offsets(&name, index)?, name: (name, index) })
    }

    fn start_share(&mut self, Start { group_id, starts }: &Start) -> Result<(), ErrorCode> {
        for (partition, offset) in starts {
            let new = self.place_of(*partition).filter(|place| self.shares.window(group_id, place).is_none());
            let Some(Place { name, offsets }) = new else { continue };
            if !self.shares.has_room(group_id) {
                return Err(ErrorCode::POLICY_VIOLATION);
            }
            self.shares.put_window(group_id, name, Window::new(if *offset < 0 { offsets.end } else { *offset }));
        }
        Ok(())
    }

    fn reset_share(&mut self, reset: &Reset) -> Result<(), ErrorCode> {
        // As in Kafka, setting offsets creates the group.
        if !reset.starts.is_empty() {
            self.shares.create(&reset.group_id)?;
        }
        self.shares.check_empty(&reset.group_id)?;
        self.reset_windows(reset);
        self.send_to_others(&Message::ResetShare(reset.clone()));
        Ok(())
    }

    fn delete_share(&mut self, id: &str) -> Result<(), ErrorCode> {
        self.shares.check_empty(id)?;
        self.shares.groups.remove(id);
        self.shares.rows.delete(id, Key::Header);
        self.shares.forget(id, |_| true);
        self.send_to_others(&Message::DeleteShare(id.into()));
        Ok(())
    }

    fn send_to_others(&mut self, message: &Message) {
        let shard = self.shard();
        (0..shard.count).filter(|other| *other != shard.index).for_each(|other| self.send(other, message));
    }

    fn share_offsets(&self, group_id: &str) -> Vec<ShareOffsetsTopic> {
        let mut topics = Vec::<ShareOffsetsTopic>::new();
        for ((name, index), window) in self.shares.windows.get(group_id).into_iter().flatten() {
            let Some((topic, offsets)) = self.topic(name).zip(self.offsets(name, *index)) else { continue };
            let start_offset = window.start().max(offsets.start);
            let open = window.spans(offsets).filter(|(_, span)| !span.is_done);
            let lag = open.map(|(offsets, _)| offsets.end - offsets.start).sum();
            let partition = ShareOffsetsPartition { partition_index: *index, start_offset, lag, ..Default::default() };
            match topics.last_mut().filter(|last| last.topic_name == *name) {
                Some(last) => last.partitions.push(partition),
                None => topics.push(ShareOffsetsTopic {
                    topic_name: topic.name,
                    topic_id: u128::from_be_bytes(topic.id),
                    partitions: vec![partition],
                }),
            }
        }
        topics
    }
}

impl Shares {
    pub(crate) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let (mut shares, mut intact) = (Self::default(), true);
        view.scan(tables::SHARES, (Bound::Unbounded, Bound::Unbounded), false, &mut |key, value| {
            intact = shares.load_row(key, Bytes::copy_from_slice(value)).is_ok();
            intact
        })?;
        shares.rows.changed.clear();
        if intact { Ok(shares) } else { Err(StoreError::Corrupt { table: tables::SHARES.0 }) }
    }

    pub(crate) fn take_rows(&mut self, batch: &mut StoreBatch) {
        let changed = std::mem::take(&mut self.rows.changed).into_iter();
        batch.ops.extend(changed.map(|(key, value)| (tables::SHARES, key, value)));
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.rows.digest
    }

    /// A later topic of the same name is consumed as a new one.
    pub(crate) fn delete_topic(&mut self, name: &str) {
        let all = (name.to_owned(), 0)..(name.to_owned(), i32::MAX);
        self.windows.retain(|group_id, windows| {
            for ((topic, index), _) in windows.extract_if(all.clone(), |_, _| true) {
                self.rows.delete(group_id, Key::Offset(&topic, index));
            }
            !windows.is_empty()
        });
    }

    /// Removes the group's progress in the selected topics.
    pub(crate) fn forget(&mut self, group_id: &str, selects: impl Fn(&str) -> bool) {
        let Some(windows) = self.windows.get_mut(group_id) else { return };
        for ((topic, index), _) in windows.extract_if(.., |(topic, _), _| selects(topic)) {
            self.rows.delete(group_id, Key::Offset(&topic, index));
        }
        if windows.is_empty() {
            self.windows.remove(group_id);
        }
    }

    pub(super) fn window(&self, group_id: &str, place: &Place) -> Option<&Window> {
        self.windows.get(group_id)?.get(&place.name)
    }

    pub(super) fn put_window(&mut self, group_id: &str, name: (String, i32), mut window: Window) {
        window.merge();
        self.rows.put_reserving(group_id, Key::Offset(&name.0, name.1), &window, window.bytes_max());
        self.windows.entry(group_id.into()).or_default().insert(name, window);
    }

    /// Whether the group may track more partitions or records.
    pub(super) fn has_room(&self, group_id: &str) -> bool {
        !self.rows.are_full(group_id, Budget::Offsets)
    }

    /// Has no effect if the group exists.
    pub(super) fn create(&mut self, id: &str) -> Result<(), ErrorCode> {
        if !self.groups.contains_key(id) {
            self.check_room(id)?;
            self.groups.insert(id.into(), Group::default());
            self.rows.put(id, Key::Header, &0_i32);
        }
        Ok(())
    }

    /// Members, settings and the groups themselves share one budget.
    pub(super) fn check_room(&self, id: &str) -> Result<(), ErrorCode> {
        self.rows.check_room(id, Budget::Members, ErrorCode::GROUP_MAX_SIZE_REACHED)
    }

    fn check_empty(&self, id: &str) -> Result<(), ErrorCode> {
        let group = self.groups.get(id).ok_or(ErrorCode::GROUP_ID_NOT_FOUND)?;
        if group.members.is_empty() { Ok(()) } else { Err(ErrorCode::NON_EMPTY_GROUP) }
    }

    fn configure(&mut self, Configure { group_id, edits }: &Configure) -> Result<(), ErrorCode> {
        let mut settings = self.settings.get(group_id).cloned().unwrap_or_default();
        for (name, value) in edits {
            let setting = GroupSetting::named(name).ok_or(ErrorCode::INVALID_CONFIG)?;
            match value {
                Some(text) => settings.0.insert(name.clone(), setting.parse(text).or(Err(ErrorCode::INVALID_CONFIG))?),
                None => settings.0.remove(name),
            };
        }
        if settings.0.is_empty() {
            self.settings.remove(group_id);
            self.rows.delete(group_id, Key::Settings);
            return Ok(());
        }
        if !self.settings.contains_key(group_id) {
            self.check_room(group_id).or(Err(ErrorCode::POLICY_VIOLATION))?;
        }
        self.rows.put(group_id, Key::Settings, &settings);
        self.settings.insert(group_id.clone(), settings);
        Ok(())
    }

    fn load_row(&mut self, key: &[u8], value: Bytes) -> Result<(), DecodeError> {
        let (id, key) = Key::decode(key)?;
        self.rows.count(id, key, &value);
        match key {
            Key::Header => self.groups.entry(id.into()).or_default().epoch = from_stored(value)?,
            Key::Settings => drop(self.settings.insert(id.into(), from_stored(value)?)),
            Key::Member(member_id) => {
                let member: Member = from_stored(value)?;
                self.expiries.insert((member.expires_ms, id.into(), member_id.into()));
                self.groups.entry(id.into()).or_default().members.insert(member_id.into(), member);
            }
            Key::Offset(topic, index) => self.put_window(id, (topic.into(), index), from_stored(value)?),
            _ => return Err(DecodeError::Malformed("not the key of a share group's row")),
        }
        Ok(())
    }
}
