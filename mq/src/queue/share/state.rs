//! The state of share groups in one group: members, settings and windows, and their rows.
//!
//! The members and settings are in group 0, and each window is in the group of its partition. So a window can be here
//! without its share group.
//!
//! Every change also goes to [`Rows`], which keeps the changed rows, the digest and the use of the memory limits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use bytes::Bytes;
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::op::Configure;
use super::settings::{GroupSetting, GroupSettings};
use super::window::Window;
use crate::consumer_group::rows::{Budget, Key, Rows};
use crate::names::TopicPartition;
use crate::tables;
use crate::wire::{DecodeError, ErrorCode, from_stored, messages};

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Shares {
    /// The share groups that this group coordinates.
    pub(super) share_groups: BTreeMap<String, ShareGroup>,
    /// The log time at which each member is removed, with its share group and its id.
    pub(super) expiries: BTreeSet<(u64, String, String)>,
    pub(super) settings: BTreeMap<String, GroupSettings>,
    /// The windows in this group's partitions, by share group, topic and index.
    pub(super) windows: BTreeMap<String, BTreeMap<TopicPartition, Window>>,
    pub(crate) rows: Rows,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct ShareGroup {
    /// Counts the changes of members and assignments.
    pub(super) epoch: i32,
    pub(super) members: BTreeMap<String, Member>,
}

/// A partition of this group.
#[derive(Default)]
pub(super) struct LocalPartition {
    pub(super) name: TopicPartition,
    /// From the start offset to the high watermark.
    pub(super) offsets: Range<i64>,
}

impl Shares {
    pub(crate) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut shares = Self::default();
        let mut intact = true;
        view.scan(tables::SHARES, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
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

    /// Removes all windows in a topic. A later topic of the same name is consumed as a new one.
    pub(crate) fn delete_topic(&mut self, name: &str) {
        let all = TopicPartition::new(name, 0)..TopicPartition::new(name, i32::MAX);
        self.windows.retain(|group_id, windows| {
            for (TopicPartition { topic, index }, _) in windows.extract_if(all.clone(), |_, _| true) {
                self.rows.delete(group_id, Key::Offset(&topic, index));
            }
            !windows.is_empty()
        });
    }

    /// Removes the share group's windows in the selected topics.
    pub(crate) fn forget(&mut self, group_id: &str, selects: impl Fn(&str) -> bool) {
        let Some(windows) = self.windows.get_mut(group_id) else { return };
        for (TopicPartition { topic, index }, _) in windows.extract_if(.., |key, _| selects(&key.topic)) {
            self.rows.delete(group_id, Key::Offset(&topic, index));
        }
        if windows.is_empty() {
            self.windows.remove(group_id);
        }
    }

    pub(super) fn window(&self, group_id: &str, place: &LocalPartition) -> Option<&Window> {
        self.windows.get(group_id)?.get(&place.name)
    }

    /// Returns the lowest start offset of the share groups for which retention by time waits in a partition.
    pub(crate) fn held_from(&self, topic: &str, index: i32) -> Option<i64> {
        let name = TopicPartition::new(topic, index);
        let windows = self.windows.values().filter_map(|windows| windows.get(&name));
        windows.filter(|window| window.holds_records).map(Window::start).min()
    }

    /// Stores a window. It reserves the most memory that acknowledgements can need, so that none of them must be
    /// rejected.
    pub(super) fn put_window(&mut self, group_id: &str, name: TopicPartition, mut window: Window) {
        window.merge();
        self.rows.put_reserving(group_id, Key::Offset(&name.topic, name.index), &window, window.bytes_max());
        self.windows.entry(group_id.into()).or_default().insert(name, window);
    }

    /// Whether the share group may track more partitions or records.
    pub(super) fn has_capacity(&self, group_id: &str) -> bool {
        !self.rows.are_full(group_id, Budget::Offsets)
    }

    /// Creates a share group without members, unless it exists.
    pub(super) fn create(&mut self, id: &str) -> Result<(), ErrorCode> {
        if !self.share_groups.contains_key(id) {
            self.check_capacity(id)?;
            self.share_groups.insert(id.into(), ShareGroup::default());
            self.rows.put(id, Key::Header, &0_i32);
        }
        Ok(())
    }

    /// Checks that the share group may take more memory. Members, settings and the share groups themselves have one
    /// budget.
    pub(super) fn check_capacity(&self, id: &str) -> Result<(), ErrorCode> {
        self.rows.check_capacity(id, Budget::Members, ErrorCode::GROUP_MAX_SIZE_REACHED)
    }

    pub(super) fn check_empty(&self, id: &str) -> Result<(), ErrorCode> {
        let share_group = self.share_groups.get(id).ok_or(ErrorCode::GROUP_ID_NOT_FOUND)?;
        if share_group.members.is_empty() { Ok(()) } else { Err(ErrorCode::NON_EMPTY_GROUP) }
    }

    /// Makes all edits of the settings, or none.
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
            self.check_capacity(group_id).or(Err(ErrorCode::POLICY_VIOLATION))?;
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
            Key::Settings => {
                self.settings.insert(id.into(), from_stored(value)?);
            }
            Key::Member(member_id) => {
                let member: Member = from_stored(value)?;
                self.expiries.insert((member.expires_ms, id.into(), member_id.into()));
                self.share_groups.entry(id.into()).or_default().members.insert(member_id.into(), member);
            }
            Key::Offset(topic, index) => self.put_window(id, TopicPartition::new(topic, index), from_stored(value)?),
            _ => return Err(DecodeError::Malformed("not the key of a share group's row")),
        }
        Ok(())
    }
}

messages! {
    pub(super) struct Member {
        /// The share group's epoch when the member's assignment last changed.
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
