//! Routes messages from this member to each group's owner, and from its own owners to the other members.
//!
//! ```text
//! Clients ─▶ Router ─┬─ Owner          this member leads the group: a direct call
//!                    └─ Link ─▶ frames  another member leads it
//! ```
//!
//! The router is unaware of client connections. It also holds what all parts of a server need while they handle an
//! event: the settings, the time, and the effects, which are the requests for I/O in the order in which they were made.
//!
//! A write to the read-through source waits for a sync: every owner confirms that it has dropped the values from before
//! the write's revision.
//!
//! 1. A group has a local owner or a link to a remote one, never both.
//! 2. Each other member opens one link to each owner in each term. A link never outlives its term.

mod link;
mod members;
mod memory;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use tracing::debug;
use triune_transport::{GroupId, NodeId};

pub(crate) use self::link::Frame;
use self::link::Link;
pub(crate) use self::members::Node;
pub(crate) use self::memory::EVICTED_PART;
use crate::leader::owner::{Effect, Owner};
use crate::messages::{DurableRequest, FIRST_GROUP, Member, Reading, Settings, ToOwner};
use crate::model::partition::{GROUPS_MAX, Layout, Ownership, Phase};
use crate::slot;

/// This member's view of the groups: their leaders, their slots, and the owner or the link for each.
#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) settings: Settings,
    /// The last reading of the clock.
    pub(crate) time: Reading,
    pub(crate) effects: Vec<Effect>,
    /// Whether the server must drain the effects soon, because a link has something to send or a deadline has moved.
    pub(crate) needs_flush: bool,
    /// The last number given to a call, a link or a stream.
    pub(crate) sequence: u64,

    pub(crate) members: Vec<Member>,
    /// Whether the user table may be stale. No leader counts as reachable then, so commands wait instead of being
    /// rejected.
    pub(crate) awaits_users: bool,
    pub(crate) by_group: PerGroup<GroupState>,
    /// The newest layout of slots in any group's log on this member. A group rejects keys that it does not have.
    pub(crate) layout: Layout,
    /// A count that rises whenever this member learns something about slots, or a transaction releases durable keys. A
    /// command that a group has rejected waits until it changes.
    pub(crate) routing_updates: u64,
    /// The bytes in the buffers of all links, for [`MemoryUsage::links`](crate::api::server::MemoryUsage::links).
    pub(crate) link_bytes: u64,
    /// Whether this member is near its memory budget.
    pub(crate) is_short_of_memory: bool,
    /// The highest revision for which a writer at this member has requested a sync.
    sync_revision: u64,
}

/// What a member keeps for each group that can have slots.
#[derive(Debug, Default)]
pub(crate) struct GroupState {
    pub(crate) leader: Option<NodeId>,
    /// The last term that had a known leader. 0 until this member learns of one.
    pub(crate) epoch: u64,
    /// Whether this member has stopped following the group's log.
    pub(crate) is_log_interrupted: bool,
    /// At most one of `uplink` and `owner` is set.
    pub(crate) uplink: Option<Uplink>,
    pub(crate) owner: Option<Owner>,
    /// The owner's links to the other members.
    pub(crate) downlinks: BTreeMap<NodeId, Link>,
    /// The highest revision whose sync an owner of this group has confirmed.
    synced_revision: u64,
    /// Links that the owner closed in this term. Reopening one would run its jobs twice.
    closed_links: BTreeSet<(NodeId, u64)>,
    /// The slots and owners according to this member's replica.
    pub(crate) ownership: Ownership,
    /// This group's weight when memory is divided.
    weight: u64,
}

/// A member's link to the owner on another member.
#[derive(Debug)]
pub(crate) struct Uplink {
    pub(crate) node: NodeId,
    pub(crate) link: Link,
    /// Whether the owner has responded since the link opened or the connection last broke.
    pub(crate) connected: bool,
}

/// One value for each group that can have slots.
#[derive(Debug)]
pub(crate) struct PerGroup<T>(Vec<T>);

impl Router {
    pub(crate) fn new(settings: Settings, time: Reading) -> Self {
        Self {
            by_group: PerGroup::new(settings.groups),
            // Owners remember the calls of this member's previous process, and must not confuse them with new ones.
            sequence: settings.seed >> 32,
            settings,
            time,
            effects: Vec::new(),
            needs_flush: false,
            members: Vec::new(),
            awaits_users: false,
            layout: Layout::default(),
            routing_updates: 0,
            link_bytes: 0,
            is_short_of_memory: false,
            sync_revision: 0,
        }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Sends a request that no connection waits for, and returns its number.
    pub(crate) fn request(&mut self, group: GroupId, request: DurableRequest) -> u64 {
        let call = self.next_number();
        self.effects.push(Effect::Durable(call, group, request));
        call
    }

    /// The owners on this member.
    #[inline]
    pub(crate) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.by_group.0.iter().filter_map(|state| state.owner.as_ref())
    }

    /// The groups that can have slots.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.by_group.0.len() as u32).map(GroupId)
    }

    pub(crate) fn group_of(&self, key: &[u8]) -> GroupId {
        self.layout.map.sole_group().unwrap_or_else(|| self.layout.map.group_of(slot(key)))
    }

    pub(crate) fn with_owner(&mut self, group: GroupId, work: impl FnOnce(&mut Owner, &Reading)) {
        if let Some(owner) = &mut self.by_group[group].owner {
            work(owner, &self.time);
        }
    }

    pub(crate) fn for_each_owner(&mut self, mut work: impl FnMut(&mut Owner, &Reading)) {
        for group in self.groups() {
            self.with_owner(group, &mut work);
        }
    }

    /// Handles the layout `version` from an owner's reply. If it shows that the owner's group has released the moving
    /// slots, commands go to the target immediately. They need not wait until this member has applied the release too.
    pub(crate) fn infer_release(&mut self, version: u64) {
        // In the phase `Importing` the keys are being copied to the target. The next version is always the release.
        if version == self.layout.version + 1 && self.layout.phase() == Phase::Importing {
            debug!(node = self.settings.node.0, version, "a reply shows that the source has released the moving slots");
            self.layout = self.layout.next();
            self.routing_updates += 1;
        }
    }

    /// Whether group 0 has had no owner yet. The first one decides which databases are durable, so no command can be
    /// routed before it.
    pub(crate) fn awaits_first_owner(&self) -> bool {
        // The log numbers the owners of a group from 1.
        self.by_group[FIRST_GROUP].ownership.owner_number == 0
    }

    /// Requests confirmation from all owners that their read-through keys are at least as new as this revision.
    pub(crate) fn sync(&mut self, revision: u64) {
        if revision > self.sync_revision {
            self.sync_revision = revision;
            for group in self.groups() {
                self.request_sync(group);
            }
        }
    }

    /// Requests the sync from one owner, unless it is already confirmed. A new owner or link needs a new request.
    pub(crate) fn request_sync(&mut self, group: GroupId) {
        if self.by_group[group].synced_revision < self.sync_revision {
            self.send_to_owner(group, ToOwner::Sync(self.sync_revision));
        }
    }

    /// Records an owner's confirmation, and reports the revision that all owners have confirmed.
    pub(crate) fn on_synced(&mut self, group: GroupId, revision: u64) {
        self.by_group[group].synced_revision = revision.max(self.by_group[group].synced_revision);
        let by_all = self.groups().map(|group| self.by_group[group].synced_revision).min();
        if let Some(revision) = by_all {
            self.effects.push(Effect::Synced(revision));
        }
    }

    pub(crate) fn check_invariants(&self) {
        for group in self.groups() {
            let GroupState { leader, epoch, uplink, owner, downlinks, closed_links, ownership, .. } =
                &self.by_group[group];
            assert!(ownership.layout.version <= self.layout.version, "commands are routed by a stale layout");
            let Some(owner) = owner else {
                assert!(downlinks.is_empty() && closed_links.is_empty(), "a link has outlived its owner");
                continue;
            };
            assert!(uplink.is_none(), "a group has both a local owner and a link to another");
            assert_eq!(*leader, Some(self.settings.node), "an owner has outlived its leadership");
            assert!(
                downlinks.iter().all(|(node, link)| !closed_links.contains(&(*node, link.id))),
                "a closed link is open"
            );
            owner.check_invariants(group, *epoch);
        }
    }
}

impl GroupState {
    fn links(&self) -> impl Iterator<Item = &Link> {
        self.uplink.iter().map(|uplink| &uplink.link).chain(self.downlinks.values())
    }
}

impl<T: Default> PerGroup<T> {
    pub(crate) fn new(groups: u32) -> Self {
        Self((0..groups.clamp(1, GROUPS_MAX as u32)).map(|_| T::default()).collect())
    }

    pub(crate) fn has(&self, group: GroupId) -> bool {
        (group.0 as usize) < self.0.len()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut()
    }
}

impl<T> Index<GroupId> for PerGroup<T> {
    type Output = T;

    fn index(&self, group: GroupId) -> &T {
        self.0.get(group.0 as usize).expect("group numbers are checked on arrival")
    }
}

impl<T> IndexMut<GroupId> for PerGroup<T> {
    fn index_mut(&mut self, group: GroupId) -> &mut T {
        self.0.get_mut(group.0 as usize).expect("group numbers are checked on arrival")
    }
}
