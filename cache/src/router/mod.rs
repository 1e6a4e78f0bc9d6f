//! What a server keeps for each group that can hold slots, and which group a command belongs to.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use triune_transport::{GroupId, NodeId};

use super::calls::Stop;
use super::commands::cluster::CROSS_SLOT;
use super::connection::Connection;
use super::link::Link;
use super::message::Reply;
use super::owner::Owner;
use super::routing::Uplink;
use super::transfer::Succession;
use super::{Reading, Server};
use crate::partition::{GROUPS_MAX, SlotMap};
use crate::{Class, Command, parse_int, slot};

/// The group of the users, of transactions across stores, and of commands without keys.
pub(super) const FIRST: GroupId = GroupId(0);

#[derive(Debug, Default)]
pub(super) struct Shard {
    pub(super) leader: Option<NodeId>,
    /// The last term that had a known leader.
    pub(super) epoch: u64,
    /// At most one of `uplink` and `owner` is set.
    pub(super) uplink: Option<Uplink>,
    pub(super) owner: Option<Owner>,
    pub(super) downlinks: BTreeMap<NodeId, Link>,
    /// The last revision of the source that an owner has confirmed.
    pub(super) synced_revision: u64,
    /// Links that the owner closed in this term. Reopening one would run its jobs twice.
    pub(super) closed_links: BTreeSet<(NodeId, u64)>,
    pub(super) succession: Succession,
}

impl Shard {
    pub(super) fn links(&self) -> impl Iterator<Item = &Link> {
        self.uplink.iter().map(|uplink| &uplink.link).chain(self.downlinks.values())
    }
}

#[derive(Debug)]
pub(super) struct Shards(Vec<Shard>);

impl Shards {
    pub(super) fn new(groups: u32) -> Self {
        Self((0..groups.clamp(1, GROUPS_MAX as u32)).map(|_| Shard::default()).collect())
    }

    pub(super) fn has(&self, group: GroupId) -> bool {
        (group.0 as usize) < self.0.len()
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.0.iter().filter_map(|shard| shard.owner.as_ref())
    }
}

impl Index<GroupId> for Shards {
    type Output = Shard;

    fn index(&self, group: GroupId) -> &Shard {
        self.0.get(group.0 as usize).expect("group numbers are checked on arrival")
    }
}

impl IndexMut<GroupId> for Shards {
    fn index_mut(&mut self, group: GroupId) -> &mut Shard {
        self.0.get_mut(group.0 as usize).expect("group numbers are checked on arrival")
    }
}

impl Server {
    /// The groups that can hold slots.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.shards.0.len() as u32).map(GroupId)
    }

    pub(super) fn group_of(&self, key: &[u8]) -> GroupId {
        self.map.sole_group().unwrap_or_else(|| self.map.group_of(slot(key)))
    }

    pub(super) fn with_owner(&mut self, group: GroupId, work: impl FnOnce(&mut Owner, &Reading)) {
        if let Some(owner) = &mut self.shards[group].owner {
            work(owner, &self.time);
        }
    }

    pub(super) fn for_each_owner(&mut self, mut work: impl FnMut(&mut Owner, &Reading)) {
        self.groups().for_each(|group| self.with_owner(group, &mut work));
    }

    /// Asks one group after the other. A command can do so once for each class.
    pub(super) fn ask_each(
        &mut self,
        conn: &mut Connection,
        class: Class,
        groups: impl IntoIterator<Item = GroupId>,
        ask: impl Fn(&mut Self, &mut Connection) -> Result<Reply, Stop>,
    ) -> Result<Vec<Reply>, Stop> {
        let mut replies = Vec::new();
        for group in groups {
            conn.progress.group = group;
            conn.progress.select_reply(class, group);
            replies.push(ask(self, conn)?);
        }
        Ok(replies)
    }
}

/// The group in which a command runs. Fails if it needs several.
#[inline]
pub(super) fn locate(map: &SlotMap, command: &Command, args: &[&[u8]]) -> Result<GroupId, &'static str> {
    if map.is_initial() { Ok(FIRST) } else { Ok(group_of_keys(map, command, args)?.unwrap_or(FIRST)) }
}

/// Returns `None` for a command that can run in any group.
pub(super) fn group_of_keys(map: &SlotMap, command: &Command, args: &[&[u8]]) -> Result<Option<GroupId>, &'static str> {
    match args {
        // Its cursor must show whether slots have moved.
        _ if command.name == "scan" && !map.is_initial() => Err(CROSS_SLOT),
        _ if command.spans_slots() => map.sole_group().map(Some).ok_or(CROSS_SLOT),
        [_, _, slot, ..] if command.name.ends_with("keysinslot") => {
            Ok(parse_int(slot).map(|slot| map.group_of(slot as u16)))
        }
        _ => common(command.keys(args).map(|key| map.sole_group().unwrap_or_else(|| map.group_of(slot(key))))),
    }
}

/// The one slot or group that all keys have, or `None` if there are no keys.
pub(super) fn common<T: Copy + Eq>(mut places: impl Iterator<Item = T>) -> Result<Option<T>, &'static str> {
    let first = places.next();
    if places.all(|place| Some(place) == first) { Ok(first) } else { Err(CROSS_SLOT) }
}
