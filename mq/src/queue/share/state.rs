//! The share groups of one group: their members, their progress, and their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use bytes::Bytes;
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::op::Configure;
use super::settings::{GroupSetting, GroupSettings};
use super::window::Window;
use crate::consumer_group::rows::{Budget, Key, Rows};
use crate::tables;
use crate::wire::{DecodeError, ErrorCode, from_stored, messages};

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Shares {
    /// The groups that this group coordinates.
    pub(super) share_groups: BTreeMap<String, ShareGroup>,
    /// The log time at which each member is removed, with its group and its id.
    pub(super) expiries: BTreeSet<(u64, String, String)>,
    pub(super) settings: BTreeMap<String, GroupSettings>,
    /// By group, topic and index, for the partitions of this group.
    pub(super) windows: BTreeMap<String, BTreeMap<(String, i32), Window>>,
    pub(crate) rows: Rows,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct ShareGroup {
    /// Counts the changes of members and assignments.
    pub(super) epoch: i32,
    pub(super) members: BTreeMap<String, Member>,
}

/// A partition that this group holds.
pub(super) struct Place {
    /// The topic's name and the index.
    pub(super) name: (String, i32),
    /// From the start offset to the high watermark.
    pub(super) offsets: Range<i64>,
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
        if !self.share_groups.contains_key(id) {
            self.check_room(id)?;
            self.share_groups.insert(id.into(), ShareGroup::default());
            self.rows.put(id, Key::Header, &0_i32);
        }
        Ok(())
    }

    /// Members, settings and the groups themselves share one budget.
    pub(super) fn check_room(&self, id: &str) -> Result<(), ErrorCode> {
        self.rows.check_room(id, Budget::Members, ErrorCode::GROUP_MAX_SIZE_REACHED)
    }

    pub(super) fn check_empty(&self, id: &str) -> Result<(), ErrorCode> {
        let share_group = self.share_groups.get(id).ok_or(ErrorCode::GROUP_ID_NOT_FOUND)?;
        if share_group.members.is_empty() { Ok(()) } else { Err(ErrorCode::NON_EMPTY_GROUP) }
    }

    pub(super) fn configure(&mut self, Configure { group_id, edits }: &Configure) -> Result<(), ErrorCode> {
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
            Key::Header => self.share_groups.entry(id.into()).or_default().epoch = from_stored(value)?,
            Key::Settings => drop(self.settings.insert(id.into(), from_stored(value)?)),
            Key::Member(member_id) => {
                let member: Member = from_stored(value)?;
                self.expiries.insert((member.expires_ms, id.into(), member_id.into()));
                self.share_groups.entry(id.into()).or_default().members.insert(member_id.into(), member);
            }
            Key::Offset(topic, index) => self.put_window(id, (topic.into(), index), from_stored(value)?),
            _ => return Err(DecodeError::Malformed("not the key of a share group's row")),
        }
        Ok(())
    }
}

messages! {
    pub(super) struct Member {
        /// The group's epoch when the member's assignment last changed.
        epoch: i32,
        expires_ms: u64,
        /// A checksum of the assignment that the member has for its epoch.
        assigned: i32,
        topics: BTreeSet<String>,
        rack_id: Option<String>,
        client_id: String,
        client_host: String,
    }
}
