//! Routes messages from this member to each group's leader, and from its own leaders to the other members.
//!
//! ```text
//! Clients ─▶ Router ─┬─ Leader          this member leads the group: a direct call
//!                    └─ Link ─▶ frames  another member leads it
//! ```
//!
//! The router is unaware of client connections. It also holds what all parts of a server need while they handle an
//! event: the settings, the time, and the effects, which are the requests for I/O in the order in which they were made.
//!
//! 1. A group has a local leader or a link to a remote one, never both.
//! 2. Each other member opens one link to each leader in each term. A link never outlives its term.
//! 3. Only the *active* groups have leaders and links: group 0, and the data groups that have slots or take part in a move.

mod forwarding;
mod link;
mod members;
mod receipts;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use self::forwarding::Outstanding;
pub(crate) use self::forwarding::unavailable;
pub(crate) use self::link::Frame;
use self::link::Link;
pub(crate) use self::members::Node;
use self::receipts::Receipts;
use crate::leader::local::{Effect, Leader};
use crate::messages::{DurableResult, FIRST_GROUP, Member, Reading, Settings};
use crate::model::partition::{Layout, Ownership, Phase, Routing};

/// This member's view of the groups: their leaders, their slots, and the leader or the link for each.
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
    /// The other members that respond.
    pub(crate) responsive: Vec<NodeId>,
    /// Whether the user table may be stale. No leader counts as reachable then, so commands wait instead of being
    /// rejected.
    pub(crate) awaits_users: bool,
    pub(crate) by_group: PerGroup<GroupState>,
    /// The active data groups, in order.
    active: GroupList,
    /// The data groups that have a leader on this member, in order.
    led: GroupList,
    /// The newest layout of slots, from a replica on this member or from a leader. A group rejects keys that it does not have.
    pub(crate) layout: Layout,
    /// Follows `layout` within the same step.
    pub(crate) routing: Routing,
    /// The forwarded requests without a response, by the number of their call.
    outstanding: BTreeMap<u64, Outstanding>,
    receipts: Receipts,
    /// The results of the requests that have ended without a response. The server delivers them.
    pub(crate) results: Vec<(u64, DurableResult)>,
    /// A count that rises whenever this member learns something about slots, or a transaction releases durable keys. A
    /// command that a group has rejected waits until it changes.
    pub(crate) routing_updates: u64,
    /// The bytes in the buffers of all links, for [`MemoryUsage::links`](crate::api::server::MemoryUsage::links).
    pub(crate) link_bytes: u64,
}

/// What a member keeps for each group that it has heard of.
#[derive(Debug, Default)]
pub(crate) struct GroupState {
    pub(crate) leader: Option<NodeId>,
    /// The last term that had a known leader. 0 until this member learns of one.
    pub(crate) epoch: u64,
    /// Whether this member leads in `epoch`, and has applied all entries of earlier terms.
    pub(crate) has_begun: bool,
    /// In group 0, whether this member has stopped following the log.
    pub(crate) is_log_interrupted: bool,
    /// When the group became active, or last had a reachable leader.
    pub(crate) reached_at: Nanos,
    /// Since when an active data group has been without slots and moves.
    pub(crate) unused_since: Option<Nanos>,
    /// At most one of `uplink` and `leader` is set.
    pub(crate) uplink: Option<Uplink>,
    pub(crate) local_leader: Option<Leader>,
    /// The leader's links to the other members.
    pub(crate) downlinks: BTreeMap<NodeId, Link>,
    /// Links that the leader closed in this term. Reopening one would run its jobs twice.
    closed_links: BTreeSet<(NodeId, u64)>,
    /// The slots and leaders according to this member's replica.
    pub(crate) ownership: Ownership,
}

/// A member's link to the leader on another member.
#[derive(Debug)]
pub(crate) struct Uplink {
    pub(crate) node: NodeId,
    pub(crate) link: Link,
    /// Whether the leader has responded since the link opened or the connection last broke.
    pub(crate) connected: bool,
    pub(crate) stage: UplinkStage,
    /// Whether the leader reports its ready keys to this member.
    awaits_keys: bool,
}

/// The last boundary that an uplink has delivered. A data group's leader gets requests only between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UplinkStage {
    New,
    Started,
    Ended,
}

/// Some data groups. A copy is cheap, and so a loop over them need not borrow the router.
#[derive(Clone, Debug, Default)]
struct GroupList(Option<Arc<[GroupId]>>);

/// One value for group 0, and one for each data group that was added.
#[derive(Debug, Default)]
pub(crate) struct PerGroup<T> {
    first: T,
    others: BTreeMap<GroupId, Box<T>>,
}

impl Router {
    pub(crate) fn new(settings: Settings, time: Reading) -> Self {
        Self {
            by_group: PerGroup::default(),
            // Leaders remember the calls of this member's previous process, and must not confuse them with new ones.
            sequence: settings.seed >> 32,
            settings,
            time,
            effects: Vec::new(),
            needs_flush: false,
            members: Vec::new(),
            responsive: Vec::new(),
            awaits_users: false,
            active: GroupList::default(),
            led: GroupList::default(),
            layout: Layout::default(),
            routing: Routing::default(),
            outstanding: BTreeMap::new(),
            receipts: Receipts::default(),
            results: Vec::new(),
            routing_updates: 0,
            link_bytes: 0,
        }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// The leaders on this member.
    #[inline]
    pub(crate) fn local_leaders(&self) -> impl Iterator<Item = &Leader> {
        self.led_groups().filter_map(|group| self.by_group[group].local_leader.as_ref())
    }

    /// Iterates over the active groups.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.active.clone().after_first()
    }

    /// Iterates over the groups that may have a leader on this member.
    #[inline]
    pub(crate) fn led_groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.led.clone().after_first()
    }

    pub(crate) fn is_active(&self, group: GroupId) -> bool {
        group == FIRST_GROUP || self.active.as_slice().contains(&group)
    }

    pub(crate) fn set_active(&mut self, group: GroupId, is_active: bool) {
        self.active.set(group, is_active);
    }

    /// Replaces the group's leader on this member, and returns the previous one.
    pub(crate) fn set_local_leader(&mut self, group: GroupId, local_leader: Option<Leader>) -> Option<Leader> {
        self.led.set(group, local_leader.is_some());
        std::mem::replace(&mut self.by_group[group].local_leader, local_leader)
    }

    /// Gives each leader on this member the current settings.
    pub(crate) fn configure_leaders(&mut self) {
        for group in self.led_groups() {
            if let Some(leader) = &mut self.by_group[group].local_leader {
                leader.configure(&self.settings);
            }
        }
    }

    pub(crate) fn measure_links(&mut self) {
        self.link_bytes = self.groups().flat_map(|group| self.by_group[group].links()).map(Link::buffered_bytes).sum();
    }

    pub(crate) fn group_of(&self, db: u8, key: &[u8]) -> GroupId {
        self.layout.map.group_of_key(db, key)
    }

    pub(crate) fn with_leader(&mut self, group: GroupId, work: impl FnOnce(&mut Leader, &Reading)) {
        if let Some(leader) = &mut self.by_group[group].local_leader {
            work(leader, &self.time);
        }
    }

    pub(crate) fn for_each_leader(&mut self, mut work: impl FnMut(&mut Leader, &Reading)) {
        for group in self.led_groups() {
            self.with_leader(group, &mut work);
        }
    }

    /// Handles the layout `version` of a reply or a job. If it shows that the source has released the moving
    /// slots, commands go to the target immediately. They need not wait until this member has applied the release too.
    pub(crate) fn infer_release(&mut self, version: u64) {
        // In the phase `Importing` the keys are being copied to the target. The next version is always the release.
        if version == self.layout.version + 1 && self.layout.phase() == Phase::Importing {
            debug!(
                node = self.settings.node.0,
                version, "a message shows that the source has released the moving slots"
            );
            self.layout = self.layout.next();
            self.routing_updates += 1;
        }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self) {
        for group in self.by_group.groups().filter(|group| !self.is_active(*group)) {
            let GroupState { local_leader, uplink, .. } = &self.by_group[group];
            assert!(local_leader.is_none() && uplink.is_none(), "an inactive group has a leader or a link");
        }
        for group in self.groups() {
            let GroupState { leader, epoch, uplink, local_leader, downlinks, closed_links, ownership, .. } =
                &self.by_group[group];
            assert!(ownership.layout.version <= self.layout.version, "commands are routed by a stale layout");
            let Some(local_leader) = local_leader else {
                assert!(downlinks.is_empty() && closed_links.is_empty(), "a link has outlived its leader");
                continue;
            };
            assert!(self.led_groups().any(|led| led == group), "a leader is not listed");
            assert!(uplink.is_none(), "a group has both a local leader and a link to another");
            assert_eq!(*leader, Some(self.settings.node), "a leader has outlived its leadership");
            assert!(
                downlinks.iter().all(|(node, link)| !closed_links.contains(&(*node, link.id))),
                "a closed link is open"
            );
            local_leader.check_invariants(group, *epoch);
        }
    }
}

impl GroupState {
    fn links(&self) -> impl Iterator<Item = &Link> {
        self.uplink.iter().map(|uplink| &uplink.link).chain(self.downlinks.values())
    }
}

impl GroupList {
    fn as_slice(&self) -> &[GroupId] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Adds or removes a data group. Group 0 is never listed.
    fn set(&mut self, group: GroupId, is_listed: bool) {
        let others = self.as_slice().iter().copied().filter(|other| *other != group);
        let groups = BTreeSet::from_iter(others.chain((is_listed && group != FIRST_GROUP).then_some(group)));
        self.0 = (!groups.is_empty()).then(|| groups.into_iter().collect());
    }

    /// Iterates over group 0, and then over these groups.
    #[inline]
    fn after_first(self) -> impl Iterator<Item = GroupId> {
        once(FIRST_GROUP).chain((0..).map_while(move |position| self.as_slice().get(position).copied()))
    }
}

impl<T: Default> PerGroup<T> {
    /// Gives the group a default value, unless it has one.
    pub(crate) fn add(&mut self, group: GroupId) {
        if group != FIRST_GROUP {
            self.others.entry(group).or_default();
        }
    }

    #[cfg(feature = "testing")]
    fn groups(&self) -> impl Iterator<Item = GroupId> {
        once(FIRST_GROUP).chain(self.others.keys().copied())
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        once(&mut self.first).chain(self.others.values_mut().map(|value| &mut **value))
    }
}

impl<T> Index<GroupId> for PerGroup<T> {
    type Output = T;

    #[inline]
    fn index(&self, group: GroupId) -> &T {
        if group == FIRST_GROUP { &self.first } else { self.others.get(&group).expect("groups are added on arrival") }
    }
}

impl<T> IndexMut<GroupId> for PerGroup<T> {
    #[inline]
    fn index_mut(&mut self, group: GroupId) -> &mut T {
        if group == FIRST_GROUP {
            &mut self.first
        } else {
            self.others.get_mut(&group).expect("groups are added on arrival")
        }
    }
}
