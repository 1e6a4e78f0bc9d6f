//! Follows each group's leader and carries messages between the members and the owner.
//!
//! Each other member opens one link to each owner in each term. A link never outlives its term.

use bytes::Bytes;
use prost::Message as _;
use triune_transport::{GroupId, Nanos, NodeId};

use super::link::{Frame, Link};
use super::memory::LINK_BYTES_MAX;
use super::message::{Action, Envelope, Job, ToClients, ToOwner};
use super::owner::Owner;
use super::shard::{FIRST, Shard};
use super::{Effect, Flow, Server};

/// A member's link to the owner on another member.
#[derive(Debug)]
pub(super) struct Uplink {
    node: NodeId,
    pub(super) link: Link,
    /// The owner has answered since the link opened or the connection last broke.
    connected: bool,
}

impl Server {
    /// The leader, if it is worth sending it a command. A command that is held instead has a definite outcome.
    pub(super) fn reachable_leader(&self, group: GroupId) -> Option<NodeId> {
        self.shards[group].leader.filter(|_| {
            !self.users.is_outdated && self.shards[group].uplink.as_ref().is_none_or(|uplink| uplink.connected)
        })
    }

    pub(super) fn is_uplink_full(&self, group: GroupId) -> bool {
        self.shards[group].uplink.as_ref().is_some_and(|uplink| uplink.link.call_bytes() > LINK_BYTES_MAX)
    }

    /// How long an owner on another member has sent nothing. While calls wait, it is probed at every tick.
    pub(super) fn owner_silence(&self, group: GroupId) -> Nanos {
        self.shards[group].uplink.as_ref().map_or(Nanos::ZERO, |uplink| self.time.now.since(uplink.link.heard_at))
    }

    /// Whether this member would have heard of the group's recent changes.
    pub(super) fn has_contact(&self, group: GroupId) -> bool {
        match &self.shards[group] {
            Shard { owner: Some(owner), .. } => owner.has_lease(&self.time),
            Shard { uplink: Some(Uplink { connected: true, .. }), .. } => self.owner_silence(group) < SUSPECT_AFTER,
            _ => false,
        }
    }

    pub(super) fn set_leader(&mut self, group: GroupId, leader: Option<NodeId>, epoch: u64) {
        let me = self.settings.node;
        let followed = self.shards[group]
            .owner
            .as_ref()
            .map(|_| me)
            .or(self.shards[group].uplink.as_ref().map(|uplink| uplink.node));
        self.shards[group].leader = leader;
        match leader {
            // A follower that loses contact keeps its link, because the same owner may come back with the replies.
            None if self.shards[group].owner.is_none() => return,
            None => self.end_term(group),
            Some(_) if (leader, epoch) == (followed, self.shards[group].epoch) => {}
            Some(node) => {
                let lost =
                    self.shards[group].uplink.as_ref().filter(|uplink| !uplink.connected).map(|uplink| uplink.node);
                let is_cold = self.shards[group].epoch == 0;
                self.end_term(group);
                self.shards[group].epoch = epoch;
                if node == me {
                    let others = self.members.iter().map(|member| member.node).filter(|node| *node != me);
                    self.shards[group].owner =
                        Some(Owner::new(&self.settings, group, epoch, self.time.now, others.collect()));
                    self.configure_owners();
                    self.begin_succession(group, lost, is_cold);
                    self.register_with_owner(group);
                } else {
                    self.open_uplink(group, node);
                }
            }
        }
        self.retry_unsent_calls();
    }

    pub(super) fn send_to_owner(&mut self, group: GroupId, message: ToOwner) {
        self.needs_flush = true;
        if let Some(owner) = &mut self.shards[group].owner {
            owner.receive(&self.time, self.settings.node, message);
        } else if let Some(uplink) = &mut self.shards[group].uplink {
            uplink.link.send(&Envelope { to_owner: Some(message), to_clients: None });
        }
    }

    pub(super) fn send_to_clients(&mut self, group: GroupId, node: NodeId, message: ToClients) {
        self.needs_flush = true;
        if node == self.settings.node {
            return self.on_message(group, message);
        }
        let Some(link) = self.shards[group].downlinks.get_mut(&node) else { return };
        if message.can_pile_up() && link.publication_bytes > BACKLOG_BYTES_MAX {
            self.close_downlink(group, node);
        } else {
            link.send(&Envelope { to_owner: None, to_clients: Some(message) });
        }
        self.pace_owner(group);
    }

    pub(super) fn on_frame(&mut self, from: NodeId, frame: Bytes) {
        let Ok(frame) = Frame::decode(frame) else { return };
        if let Some(receipt) = &frame.receipt {
            return self.on_receipt(receipt);
        }
        let group = GroupId(frame.group);
        if !self.shards.has(group) || frame.epoch != self.shards[group].epoch {
            return;
        }
        self.needs_flush = true;
        if let Some(message) = &frame.chunk {
            self.on_chunk(group, from, message)
        } else if self.shards[group].owner.is_some() {
            self.on_frame_from_member(group, from, &frame)
        } else {
            self.on_frame_from_owner(group, from, &frame)
        }
    }

    pub(super) fn on_peer_down(&mut self, group: GroupId, node: NodeId) {
        if let Some(uplink) = self.shards[group].uplink.as_mut().filter(|uplink| uplink.node == node) {
            uplink.connected = false;
        }
        self.on_successor_down(group, node);
        // An element popped for a dead member would be lost. A living member sends its jobs again.
        self.with_owner(group, |owner, _| owner.cancel_member(node));
    }

    pub(super) fn tick_links(&mut self, group: GroupId) {
        self.needs_flush = true;
        if let Some(Uplink { link, connected, .. }) = &mut self.shards[group].uplink {
            link.tick();
            if !*connected || !self.calls.is_empty() || !self.subscribers.is_empty() || !self.tracking.is_empty() {
                link.probe();
            }
        }
        let Shard { owner: Some(owner), downlinks, .. } = &mut self.shards[group] else { return };
        let mut dead = Vec::new();
        for (node, link) in downlinks {
            link.tick();
            let silence = self.time.now.since(link.heard_at);
            if silence >= SUSPECT_AFTER {
                owner.cancel_member(*node);
            }
            if silence >= CLOSE_AFTER && (link.backlog_bytes() > 0 || owner.has_subscribers_at(*node)) {
                dead.push(*node);
            }
        }
        dead.into_iter().for_each(|node| self.close_downlink(group, node));
        self.pace_owner(group);
    }

    pub(super) fn flush_links(&mut self, group: GroupId) {
        let Shard { uplink, downlinks, .. } = &mut self.shards[group];
        let uplink = uplink.iter_mut().map(|uplink| (&uplink.node, &mut uplink.link));
        for (node, link) in uplink.chain(downlinks) {
            while let Some(frame) = link.next_frame() {
                self.effects.push(Effect::Send(*node, frame));
            }
        }
    }

    /// Neither replies nor publishers may outrun the link to a living member. A dead member must not stop a publisher.
    fn pace_owner(&mut self, group: GroupId) {
        let mut living =
            self.shards[group].downlinks.values().filter(|link| self.time.now.since(link.heard_at) < SUSPECT_AFTER);
        let congested = living.any(|link| link.publication_bytes > CONGESTION_BYTES);
        let Shard { owner: Some(owner), downlinks, .. } = &mut self.shards[group] else { return };
        owner.set_congested(congested);
        downlinks.iter().for_each(|(node, link)| owner.set_backlog(*node, link.call_bytes()));
    }

    /// The other members may have a new owner, which knows nothing of this member's subscribers.
    pub(super) fn check_contact(&mut self) {
        if self.time.now.since(self.contact_at) >= CLOSE_AFTER {
            self.close_subscribers();
        }
        let first = &self.shards[FIRST];
        if self.subscribers.is_empty() || first.owner.as_ref().is_some_and(|owner| owner.serves(&self.time)) {
            self.contact_at = self.time.now;
        } else if let Some(uplink) = first.uplink.as_ref().filter(|uplink| uplink.connected) {
            self.contact_at = self.contact_at.max(uplink.link.heard_at);
        }
    }

    fn close_subscribers(&mut self) {
        for id in self.subscribers.values().flatten().copied().collect::<Vec<_>>() {
            self.with_connection(id, |server, conn| server.close(conn, Flow::Finish));
        }
    }

    fn end_term(&mut self, group: GroupId) {
        self.end_succession(group);
        for (node, message) in self.shards[group].owner.take().map(Owner::end).unwrap_or_default() {
            self.send_to_clients(group, node, message);
        }
        self.shards[group].uplink = None;
        self.flush_links(group);
        self.shards[group].downlinks.clear();
        self.shards[group].closed_links.clear();
        self.share_memory();
        self.retry_jobs(group);
    }

    fn register_with_owner(&mut self, group: GroupId) {
        self.register_subscriptions(group);
        self.register_trackers(group);
        self.request_sync(group);
    }

    fn open_uplink(&mut self, group: GroupId, node: NodeId) {
        self.sequence += 1;
        let link =
            Link::new(group, self.shards[group].epoch, self.settings.seed.wrapping_add(self.sequence), self.time.now);
        self.shards[group].uplink = Some(Uplink { node, link, connected: false });
        self.spread_assignments();
        self.register_with_owner(group);
        self.send_to_owner(group, ToOwner::Job(Job { action: Action::Barrier.into(), ..Job::default() }));
    }

    fn close_downlink(&mut self, group: GroupId, node: NodeId) {
        self.note_unanswered(group);
        if let Some(link) = self.shards[group].downlinks.remove(&node) {
            self.shards[group].closed_links.insert((node, link.id));
            self.with_owner(group, |owner, _| owner.forget(node));
        }
    }

    fn on_frame_from_member(&mut self, group: GroupId, from: NodeId, frame: &Frame) {
        if self.shards[group].closed_links.contains(&(from, frame.link)) {
            return self.effects.push(Effect::Send(from, frame.refusal().encode_to_vec().into()));
        }
        if self.shards[group].downlinks.get(&from).is_some_and(|link| link.id != frame.link) {
            self.close_downlink(group, from);
        }
        let is_new = !self.shards[group].downlinks.contains_key(&from);
        let link = self.shards[group]
            .downlinks
            .entry(from)
            .or_insert_with(|| Link::new(group, frame.epoch, frame.link, self.time.now));
        for message in link.receive(self.time.now, frame).into_iter().filter_map(|envelope| envelope.to_owner) {
            match message {
                ToOwner::Assignment(assignment) => self.on_assignment(assignment),
                message => self.with_owner(group, |owner, time| owner.receive(time, from, message)),
            }
        }
        if is_new {
            self.spread_assignments();
        }
        self.pace_owner(group);
    }

    fn on_frame_from_owner(&mut self, group: GroupId, from: NodeId, frame: &Frame) {
        let was_full = self.is_uplink_full(group);
        let Some(uplink) = self.shards[group].uplink.as_mut().filter(|up| (up.node, up.link.id) == (from, frame.link))
        else {
            return;
        };
        if frame.closed {
            return self.on_uplink_closed(group, from);
        }
        let was_connected = std::mem::replace(&mut uplink.connected, true);
        for message in uplink.link.receive(self.time.now, frame).into_iter().filter_map(|envelope| envelope.to_clients)
        {
            self.on_message(group, message);
        }
        if !was_connected || was_full && !self.is_uplink_full(group) {
            self.retry_unsent_calls();
        }
    }

    /// The owner still has its values but has dropped replies and messages. The clients concerned must find out.
    fn on_uplink_closed(&mut self, group: GroupId, node: NodeId) {
        self.for_each_call(|server, conn| {
            if conn.progress.has_write_at_owner() && conn.progress.group == group {
                server.close_in_doubt(conn);
            }
        });
        self.close_subscribers();
        self.open_uplink(group, node);
        self.retry_jobs(group);
    }

    fn on_message(&mut self, group: GroupId, message: ToClients) {
        if let ToClients::Reply(reply) = &message {
            self.infer_release(reply.layout_version);
        }
        match message {
            ToClients::Reply(reply) => self.with_caller(reply.call, |server, conn| {
                if conn.progress.group == group {
                    server.complete_call(conn, reply);
                }
            }),
            ToClients::Scripts(notice) => self.on_script_notice(group, notice),
            ToClients::Publication(publication) => self.deliver(&publication),
            ToClients::Assignment(assignment) => self.on_assignment(assignment),
            ToClients::Loan(loan) => self.copies.insert(loan, self.settings.drift_ppm),
            ToClients::Recall(recall) => {
                self.copies.remove(&recall.key);
                self.send_to_owner(group, ToOwner::Returned(recall));
            }
            ToClients::Changes(changes) => self.tracking.on_changes(changes),
            ToClients::Synced(revision) => self.on_synced(group, revision),
        }
    }
}

/// The silence after which the other end of a link is presumed unreachable.
pub(super) const SUSPECT_AFTER: Nanos = Nanos::from_secs(1);
/// The silence after which the owner frees what it keeps for a member.
const CLOSE_AFTER: Nanos = Nanos::from_secs(15);
const BACKLOG_BYTES_MAX: usize = 256 << 20;
const CONGESTION_BYTES: usize = 8 << 20;
