//! The part of [`Server`] that tracks each group's leader and slots, and routes frames and results to the object that
//! waits for them.
//!
//! In each term, this member either is the group's leader or has an uplink to the leader. A leader has a downlink to each
//! other member. A new term stops the leader and closes all links of the old one.

use bytes::Bytes;
use prost::Message as _;
use tracing::debug;
use triune_transport::{GroupId, NodeId};

use super::Server;
use crate::leader::local::{Effect, Leader};
use crate::leader::router::{Frame, Router};
use crate::messages::{Action, DurableResult, FIRST_GROUP, Job, ScriptNotification, ToClients, ToLeader};
use crate::model::partition::Ownership;
use crate::scripting::Round;

impl Server {
    /// Handles what this member's replica knows of the group's leader.
    pub(super) fn on_role(&mut self, group: GroupId, leader: Option<NodeId>, epoch: u64) {
        let router = &self.clients.router;
        let state = &router.by_group[group];
        let concerns_this_member = [leader, state.leader].contains(&Some(router.settings.node));
        // A replica that has left its data group learns of no later leader, so gossip may know better.
        if group == FIRST_GROUP || concerns_this_member || (leader.is_some() && epoch >= state.epoch) {
            self.set_leader(group, leader, epoch);
        }
    }

    /// Handles what gossip says of a data group's leader. It says nothing of this member's own terms.
    pub(super) fn on_gossip(&mut self, group: GroupId, leader: Option<NodeId>, epoch: u64) {
        let router = &self.clients.router;
        let state = &router.by_group[group];
        let is_outdated = match leader {
            None => epoch != state.epoch,
            // After a forced recovery the term may be lower, so a lower one counts unless a leader is known to be there.
            Some(_) => {
                epoch < state.epoch
                    && (state.leader == Some(router.settings.node) || router.reachable_leader(group).is_some())
            }
        };
        if !is_outdated {
            self.set_leader(group, leader, epoch);
        }
    }

    /// Sets the group's current leader and term. If they are new and the group is active, becomes the leader or opens a link to it.
    pub(super) fn set_leader(&mut self, group: GroupId, leader: Option<NodeId>, epoch: u64) {
        let me = self.clients.router.settings.node;
        let state = &mut self.clients.router.by_group[group];
        // The leader whose term this member is in.
        let followed = match state.local_leader {
            Some(_) => Some(me),
            None => state.uplink.as_ref().map(|uplink| uplink.node),
        };
        let is_same_term = leader.is_some() && epoch == state.epoch;
        state.has_begun &= is_same_term && leader == Some(me);
        state.leader = leader;
        match leader {
            // A follower that loses contact keeps its link, because the same leader may come back with the replies.
            None if state.local_leader.is_none() => return,
            None if state.unused_since.is_some() => self.deactivate(group),
            None => self.end_term(group, "this member no longer leads"),
            Some(_) if is_same_term && leader == followed => {}
            Some(node) => {
                if state.unused_since.is_some() {
                    self.deactivate(group);
                }
                self.end_term(group, "a new term started");
                self.clients.router.by_group[group].epoch = epoch;
                if self.clients.router.is_active(group) {
                    self.begin_term(group, node);
                }
            }
        }
        self.clients.retry_unsent_calls();
    }

    /// Becomes the leader of an active group in its current term, or opens a link to `leader`.
    pub(super) fn begin_term(&mut self, group: GroupId, leader: NodeId) {
        let router = &self.clients.router;
        debug!(
            node = router.settings.node.0,
            group = group.0,
            epoch = router.by_group[group].epoch,
            leader = leader.0,
            "cache leader changed after a leader election"
        );
        if leader == router.settings.node {
            self.become_leader(group);
        } else {
            self.open_uplink(group, leader);
        }
    }

    /// Updates slot ownership from this member's replica of the group.
    pub(super) fn set_ownership(&mut self, group: GroupId, ownership: Ownership) {
        let layout = ownership.layout.clone();
        let before = std::mem::replace(&mut self.clients.router.by_group[group].ownership, ownership);
        self.transfers.plan_move(&self.clients.router.by_group[FIRST_GROUP].ownership);
        // Each group's log has only the steps that concern it, and the replicas apply at different speeds.
        self.adopt_layout(&layout);
        // A leader may have reported this layout first, while a blocked command still found its slot in this replica.
        if group == FIRST_GROUP && before.layout.version != layout.version {
            self.clients.on_durable_ready(None);
        }
    }

    /// Retries the durable requests that a transaction's lock has rejected. They wait for `routing_updates` to change,
    /// like those that hit a moving slot. The leader retries its scripts.
    pub(super) fn on_released(&mut self, group: GroupId) {
        self.clients.router.routing_updates += 1;
        self.clients.router.with_leader(group, Leader::wake);
        if group != FIRST_GROUP {
            self.clients.router.broadcast(group, &ToClients::Released(()));
        }
        self.clients.retry_unsent_calls();
    }

    /// Delivers a message of the group's local leader to this member's clients or to another member's.
    pub(super) fn send_to_clients(&mut self, group: GroupId, node: NodeId, message: ToClients) {
        if node == self.clients.router.settings.node {
            self.clients.router.needs_flush = true;
            self.clients.on_message(group, message);
        } else {
            self.clients.router.send_to_member(group, node, message);
        }
    }

    /// Passes a frame from another member to the link that it belongs to.
    pub(super) fn on_frame(&mut self, from: NodeId, frame: Bytes) {
        let Ok(frame) = Frame::decode(frame) else { return };
        let router = &mut self.clients.router;

        let group = GroupId(frame.group);
        // A frame of another term is dropped. If its sender is ahead, it retransmits the frame.
        if !router.is_active(group) || frame.epoch != router.by_group[group].epoch {
            return;
        }

        router.needs_flush = true;
        if router.by_group[group].local_leader.is_some() {
            self.on_frame_from_member(group, from, &frame);
        } else {
            self.on_frame_from_leader(group, from, &frame);
        }
    }

    pub(super) fn on_peer_down(&mut self, group: GroupId, node: NodeId) {
        let router = &mut self.clients.router;
        if let Some(uplink) = router.by_group[group].uplink.as_mut().filter(|uplink| uplink.node == node) {
            uplink.connected = false;
        }
        self.transfers.on_candidate(router, group, node, false);
        // The clients of a dead member may retry elsewhere. A live member resends its jobs.
        router.with_leader(group, |leader, _| leader.cancel_member(node));
    }

    /// Passes a result to the other member, coordinator, leader, connection or transfer that waits for it. All take their call
    /// numbers from one sequence, so the number identifies the receiver.
    pub(super) fn on_durable_result(&mut self, call: u64, result: DurableResult) {
        let router = &mut self.clients.router;
        for group in router.led_groups() {
            let Some(leader) = &mut router.by_group[group].local_leader else { continue };
            if leader.confirms_under(call) {
                return leader.end_confirmation(&result);
            }
            if let Some(caller) = leader.end_request(call) {
                return leader.respond(caller, result);
            }
        }
        // This comes second, because an inquiry runs at this member's own leader if it has become the successor.
        let Some((call, result)) = router.settle(call, result) else { return };
        if self.txn_calls.remove(&call).is_some() {
            return router.effects.push(Effect::Answer(call, result));
        }
        let router = &self.clients.router;
        let commits = |group: &GroupId| {
            router.by_group[*group].local_leader.as_ref().is_some_and(|leader| leader.commits_under(call))
        };
        if let Some(group) = router.led_groups().find(commits) {
            self.clients.router.with_leader(group, |leader, _| leader.end_commit(result));
        } else if self.clients.has_made(call) {
            self.clients.on_durable_result(call, result);
        } else {
            self.transfers.on_result(&mut self.clients.router, call, result);
        }
    }

    /// Makes the read that the messages of the group's local leader wait for, if any do.
    pub(super) fn confirm_term(&mut self, group: GroupId) {
        let router = &mut self.clients.router;
        if router.by_group[group].local_leader.as_ref().is_some_and(Leader::needs_confirmation) {
            let call = router.next_number();
            let leader = router.by_group[group].local_leader.as_mut();
            router.effects.extend(leader.map(|leader| leader.begin_confirmation(call)));
        }
    }

    /// Returns a finished round to its leader, and proposes its writes.
    pub(super) fn on_round(&mut self, round: Round) {
        let router = &mut self.clients.router;
        let group = round.group;
        let call = router.next_number();
        let Some(leader) = router.by_group[group].local_leader.as_mut().filter(|leader| leader.awaits(&round)) else {
            return;
        };
        let (notification, effect) = leader.end_round(round, call);
        if matches!(effect, Some(Effect::Durable(..))) && group != FIRST_GROUP {
            leader.begin_request(call, None);
        }
        router.effects.extend(effect);
        self.announce_scripts(group, notification);
    }

    /// Notifies all members of scripts that have run for too long.
    pub(super) fn watch_rounds(&mut self) {
        for group in self.clients.router.led_groups() {
            let Router { by_group, time, .. } = &mut self.clients.router;
            let notification = by_group[group].local_leader.as_mut().and_then(|leader| leader.watch_round(time));
            self.announce_scripts(group, notification);
        }
    }

    fn announce_scripts(&mut self, group: GroupId, notification: Option<ScriptNotification>) {
        let Some(notification) = notification else { return };
        let router = &self.clients.router;
        let links =
            router.by_group[group].downlinks.iter().filter(|(_, link)| link.backlog_bytes() < BACKLOG_BYTES_MAX);
        for node in links.map(|(node, _)| *node).chain([router.settings.node]).collect::<Vec<_>>() {
            self.send_to_clients(group, node, ToClients::Scripts(notification.clone()));
        }
    }

    fn become_leader(&mut self, group: GroupId) {
        let router = &mut self.clients.router;
        // This includes an unreachable predecessor. After a false crash hint, that member still has subscribers.
        let others = router.members.iter().map(|member| member.node).filter(|node| *node != router.settings.node);
        let leader =
            Leader::new(&router.settings, group, router.by_group[group].epoch, router.time.now, others.collect());
        router.set_local_leader(group, Some(leader));
        self.transfers.begin_term(group);
        self.clients.register_with_leader(group);
    }

    /// Stops this member's leader or link in the group, and retries its unanswered jobs.
    pub(super) fn end_term(&mut self, group: GroupId, reason: &str) {
        let state = &self.clients.router.by_group[group];
        // A group without slots has nothing more to publish.
        let had_leader = (state.local_leader.is_some() || state.uplink.is_some()) && state.unused_since.is_none();
        self.transfers.end_term(&mut self.clients.router, group);
        if let Some(leader) = self.clients.router.set_local_leader(group, None) {
            for (node, message) in leader.end(reason) {
                self.send_to_clients(group, node, message);
            }
        }
        self.clients.router.drop_links(group);
        if had_leader {
            self.clients.on_leader_ended(group);
        }
        self.clients.end_drain(group);
        self.clients.retry_jobs(group);
    }

    fn open_uplink(&mut self, group: GroupId, node: NodeId) {
        self.clients.router.open_uplink(group, node);
        // The leader gets the values of `CONFIG SET`, and then what the clients here need, such as their subscriptions.
        self.clients.gossip_config();
        self.clients.register_with_leader(group);
        // The barrier tells the leader that the registration is complete, and its reply shows that the leader is
        // reachable.
        let barrier = Job { action: Action::Barrier.into(), ..Job::default() };
        self.clients.router.send_to_leader(group, ToLeader::Job(barrier));
    }

    fn on_frame_from_member(&mut self, group: GroupId, from: NodeId, frame: &Frame) {
        let Some((envelopes, is_new)) = self.clients.router.receive_from_member(group, from, frame) else { return };
        for message in envelopes.into_iter().filter_map(|envelope| envelope.to_leader) {
            // A job can use slots that this member has not seen released yet. New links get the layout of this member, and
            // it must show that the group may have published.
            if let ToLeader::Job(job) = &message {
                self.clients.router.infer_release(job.layout_version);
            }
            match message {
                ToLeader::ConfigUpdate(config_update) => self.clients.on_config_update(config_update),
                ToLeader::Used(uses) => self.clients.router.effects.push(Effect::Used(group, uses)),
                ToLeader::Successor(is_ready) => {
                    self.transfers.on_candidate(&mut self.clients.router, group, from, is_ready)
                }
                message => self.clients.router.with_leader(group, |leader, time| leader.receive(time, from, message)),
            }
        }
        // The member behind a new link may have missed a `CONFIG SET`.
        if is_new {
            self.clients.gossip_config();
        }
        let router = &mut self.clients.router;
        if is_new && group != FIRST_GROUP {
            router.send_to_member(group, from, ToClients::Layout(router.layout.clone()));
        }
        router.pace_leader(group);
        router.start_forwarded(group);
    }

    fn on_frame_from_leader(&mut self, group: GroupId, from: NodeId, frame: &Frame) {
        let router = &mut self.clients.router;
        let was_full = router.is_uplink_full(group);
        let Some(uplink) =
            router.by_group[group].uplink.as_mut().filter(|up| (up.node, up.link.id) == (from, frame.link))
        else {
            return;
        };
        // The term continues with a new link.
        if frame.closed {
            debug!(node = router.settings.node.0, group = group.0, "cache leader closed the link; reconnecting");
            self.clients.on_link_closed(group);
            self.open_uplink(group, from);
            return self.clients.retry_jobs(group);
        }

        let was_connected = uplink.connected;
        uplink.connected = true;
        for envelope in uplink.link.receive(router.time.now, frame) {
            if let Some(message) = envelope.to_clients {
                self.on_remote_message(group, message);
            }
        }
        let has_new_capacity = was_full && !self.clients.router.is_uplink_full(group);
        if !was_connected || has_new_capacity {
            self.clients.retry_unsent_calls();
        }
    }
}

/// A member with this many bytes queued in its link gets no script notifications. Correctness does not depend on them.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
