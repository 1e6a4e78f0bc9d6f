//! Follows the layout of the slots, and keeps leaders and links for exactly the groups that need them.
//!
//! A cluster can have hundreds of data groups without a single slot. For those, a member only records the leader. A group
//! becomes *active* when a move to it is planned, and then gets its leader and its links in the current term.
//!
//! ```text
//! inactive ─ slots or a move ─▶ active ─ neither ─▶ unused ─ a few seconds, or the end of this member's term ─▶ inactive
//! ```
//! A member learns layouts from its own replicas and from the leaders of the active groups. Group 0 plans each move, and
//! every member has a replica of it. So all members have links to the source and the target, which log the other phases.

use tracing::debug;
use triune_transport::{GroupId, Nanos};

use super::Server;
use crate::leader::local::{Effect, Leader};
use crate::leader::router::{GroupState, Router};
use crate::messages::{FIRST_GROUP, ToClients};
use crate::model::partition::{Layout, Routing};

impl Server {
    pub(super) fn add_group(&mut self, group: GroupId) {
        self.clients.router.by_group.add(group);
        self.transfers.add_group(group);
    }

    /// Routes by this layout, unless a newer one is known.
    pub(super) fn adopt_layout(&mut self, layout: &Layout) {
        let router = &mut self.clients.router;
        if layout.version > router.layout.version {
            debug!(
                node = router.settings.node.0,
                version = layout.version,
                phase = ?layout.phase(),
                moving = ?layout.moving,
                "routing by a newer slot layout"
            );
            router.layout.clone_from(layout);
        }
        router.routing_updates += 1;
        self.follow_layout();
        self.clients.retry_unsent_calls();
    }

    /// Draws the consequences of a new layout, if there is one.
    #[inline]
    pub(super) fn follow_layout(&mut self) {
        if self.clients.router.routing.layout.version != self.clients.router.layout.version {
            self.on_new_layout();
        }
    }

    /// Passes the layout on to the coordinators of transactions.
    fn publish_routing(&mut self) {
        let router = &mut self.clients.router;
        router.routing = Routing { layout: router.layout.clone() };
        router.effects.push(Effect::Routing);
    }

    /// Deactivates the groups that have had no slots for a while. A leader stays until its term ends, because its replica
    /// may still wait for it, and the log numbers only one leader in each term.
    pub(super) fn retire_unused_groups(&mut self) {
        for group in self.clients.router.groups() {
            let router = &self.clients.router;
            let GroupState { local_leader, unused_since, .. } = &router.by_group[group];
            if local_leader.is_none() && unused_since.is_some_and(|since| router.time.now.since(since) >= RETIRE_AFTER)
            {
                self.deactivate(group);
            }
        }
    }

    pub(super) fn deactivate(&mut self, group: GroupId) {
        self.end_term(group, "the group has no slots");
        self.transfers.forget_group(group);
        self.clients.forget_group(group);
        let router = &mut self.clients.router;
        router.set_active(group, false);
        router.by_group[group].unused_since = None;
    }

    fn on_new_layout(&mut self) {
        let Router { layout, routing, .. } = &self.clients.router;
        let has_new_routes = layout.generation() != routing.layout.generation();
        let acquirable_from = routing.layout.next_move_acquired();
        let needed = layout.groups();
        for group in &needed {
            self.add_group(*group);
        }
        self.publish_routing();
        for group in &needed {
            if !self.clients.router.is_active(*group) {
                self.activate(*group, acquirable_from);
            }
        }
        self.clients.check_new_groups();

        let now = self.clients.router.time.now;
        for group in self.clients.router.groups().filter(|group| *group != FIRST_GROUP) {
            let unused_since = &mut self.clients.router.by_group[group].unused_since;
            if needed.contains(&group) {
                *unused_since = None;
            } else if unused_since.is_none() {
                *unused_since = Some(now);
                self.clients.on_group_unused(group);
            }
        }
        let router = &mut self.clients.router;
        let moving = router.layout.moving.map(|span| [router.layout.source(), span.group()]);
        for group in moving.into_iter().flatten().filter(|group| *group != FIRST_GROUP) {
            router.broadcast(group, &ToClients::Layout(router.layout.clone()));
        }
        if has_new_routes {
            self.clients.on_slots_moved();
        }
    }

    fn activate(&mut self, group: GroupId, acquirable_from: u64) {
        let router = &mut self.clients.router;
        router.set_active(group, true);
        let state = &mut router.by_group[group];
        state.reached_at = router.time.now;
        let (leader, has_begun) = (state.leader, state.has_begun);
        self.clients.on_group_activated(group, acquirable_from);
        if let Some(leader) = leader {
            self.begin_term(group, leader);
        }
        if has_begun {
            self.clients.router.with_leader(group, Leader::begin);
            // A group that is not in use misses the changes of settings.
            self.clients.configure_store(group);
        }
    }
}

/// How long a member keeps its link to a group without slots. The requests in flight get their responses meanwhile.
const RETIRE_AFTER: Nanos = Nanos::from_secs(3);
