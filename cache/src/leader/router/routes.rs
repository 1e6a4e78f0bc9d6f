//! Sends messages to leaders and members, and monitors the links that carry them.
//!
//! An uplink leads from this member to a leader elsewhere, and a downlink from a leader here to another member.
//!
//! Sending only fills a link's buffer. The server calls `flush_links` when it drains its effects, and `tick_links`
//! every 100 ms.

use prost::Message as _;
use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use super::link::{Frame, Link};
use super::{GroupState, Router, Uplink, UplinkStage};
use crate::KeyUses;
use crate::leader::local::{Effect, Stage};
use crate::messages::{CLOSE_AFTER, Envelope, FIRST_GROUP, LINK_BYTES_MAX, SUSPECT_AFTER, ToClients, ToLeader};

impl Router {
    /// The group's leader, or `None` if a command should wait at this member. A command that was never sent can be
    /// rejected safely, while one that was sent to an unreachable leader has an unknown outcome.
    pub(crate) fn reachable_leader(&self, group: GroupId) -> Option<NodeId> {
        let GroupState { leader, uplink, local_leader, .. } = &self.by_group[group];
        let is_connected = match (local_leader, uplink) {
            _ if group == FIRST_GROUP => uplink.as_ref().is_none_or(|uplink| uplink.connected),
            (Some(local_leader), _) => local_leader.stage != Stage::Frozen,
            (None, Some(uplink)) => uplink.connected && uplink.stage == UplinkStage::Started,
            (None, None) => false,
        };
        if is_connected && !self.awaits_users { *leader } else { None }
    }

    pub(crate) fn is_uplink_full(&self, group: GroupId) -> bool {
        self.by_group[group].uplink.as_ref().is_some_and(|uplink| uplink.link.call_bytes() > LINK_BYTES_MAX)
    }

    /// How long a leader on another member has sent nothing. While calls wait, it is probed several times a second.
    pub(crate) fn leader_silence(&self, group: GroupId) -> Nanos {
        self.by_group[group]
            .uplink
            .as_ref()
            .map_or(Nanos::ZERO, |uplink| self.time.now.since(uplink.link.last_received_at))
    }

    /// Whether the group's changes reach this member, apart from an election. Those of group 0 come from its log and its
    /// leader, and those of a data group from its leader alone.
    pub(crate) fn is_following(&self, group: GroupId) -> bool {
        let GroupState { is_log_interrupted, reached_at, .. } = self.by_group[group];
        let is_interrupted = if group == FIRST_GROUP {
            is_log_interrupted
        } else {
            self.reachable_leader(group).is_none() && self.time.now.since(reached_at) >= UNREACHABLE_AFTER
        };
        !is_interrupted && self.leader_silence(group) < CLOSE_AFTER
    }

    /// Whether the group's leader has sent its last publication, and each responsive member has what its clients need.
    pub(crate) fn is_drained(&self, group: GroupId) -> bool {
        let GroupState { local_leader: Some(leader), downlinks, .. } = &self.by_group[group] else { return true };
        let mut responsive =
            downlinks.iter().filter(|(_, link)| self.time.now.since(link.last_received_at) < SUSPECT_AFTER);
        let is_behind = |(node, link): (&NodeId, &Link)| {
            // In a data group, the `End` boundary also tells a member that its remaining requests have not run.
            let needs_end = group != FIRST_GROUP || leader.has_subscribers_at(*node);
            (link.publication_bytes > 0 && needs_end) || link.has_unacknowledged_reply()
        };
        leader.has_sent_all_publications() && !responsive.any(is_behind)
    }

    /// Sends a message to the group's leader, here or elsewhere. Without a leader it is dropped.
    pub(crate) fn send_to_leader(&mut self, group: GroupId, message: ToLeader) {
        self.needs_flush = true;
        if let Some(leader) = &mut self.by_group[group].local_leader {
            leader.receive(&self.time, self.settings.node, message);
        } else if let Some(uplink) = &mut self.by_group[group].uplink {
            uplink.link.send(&Envelope { to_leader: Some(message), to_clients: None });
        }
    }

    /// Tells the group's leader on another member which keys were read here. The report is dropped if the link is behind.
    pub(crate) fn report_uses(&mut self, group: GroupId, uses: KeyUses) {
        let state = &self.by_group[group];
        let has_capacity =
            state.uplink.as_ref().is_some_and(|uplink| uplink.link.buffered_bytes() < REPORT_BACKLOG_BYTES_MAX);
        if has_capacity && state.local_leader.is_none() {
            self.send_to_leader(group, ToLeader::Used(uses));
        }
    }

    /// Sends a message of the group's local leader to another member.
    pub(crate) fn send_to_member(&mut self, group: GroupId, node: NodeId, message: ToClients) {
        self.needs_flush = true;
        let Some(link) = self.by_group[group].downlinks.get_mut(&node) else { return };
        // Nothing limits the number of publications and invalidations. Dropping one would go unnoticed, so the link is
        // closed instead. The member then disconnects its subscribers.
        if message.can_pile_up() && link.publication_bytes > BACKLOG_BYTES_MAX {
            self.close_downlink(group, node, "its backlog is full");
        } else {
            // A handover waits for the acknowledgement.
            if matches!(message, ToClients::Boundary(_)) {
                link.probe();
            }
            link.send(&Envelope { to_leader: None, to_clients: Some(message) });
        }
        self.pace_leader(group);
    }

    /// Sends a message of the group's local leader to all other members.
    pub(crate) fn broadcast(&mut self, group: GroupId, message: &ToClients) {
        for node in Vec::from_iter(self.by_group[group].downlinks.keys().copied()) {
            self.send_to_member(group, node, message.clone());
        }
    }

    /// Returns the messages that a member's frame completes, and whether its link is new. `None` if the link is closed.
    pub(crate) fn receive_from_member(
        &mut self,
        group: GroupId,
        from: NodeId,
        frame: &Frame,
    ) -> Option<(Vec<Envelope>, bool)> {
        if self.by_group[group].closed_links.contains(&(from, frame.link)) {
            self.effects.push(Effect::Send(from, frame.rejection().encode_to_vec().into()));
            return None;
        }
        // The member has restarted, or has abandoned its old link.
        if self.by_group[group].downlinks.get(&from).is_some_and(|link| link.id != frame.link) {
            self.close_downlink(group, from, "the member opened a new link");
        }

        let downlinks = &mut self.by_group[group].downlinks;
        let now = self.time.now;
        let is_new = !downlinks.contains_key(&from);
        let link = downlinks.entry(from).or_insert_with(|| Link::new(group, frame.epoch, frame.link, now));
        Some((link.receive(now, frame), is_new))
    }

    pub(crate) fn open_uplink(&mut self, group: GroupId, node: NodeId) {
        let id = self.settings.seed.wrapping_add(self.next_number());
        let link = Link::new(group, self.by_group[group].epoch, id, self.time.now);
        self.abandon_requests(group);
        self.by_group[group].uplink =
            Some(Uplink { node, link, connected: false, stage: UplinkStage::New, awaits_keys: false });
    }

    /// Sends what is left in the links of a term that has ended, and drops them.
    pub(crate) fn drop_links(&mut self, group: GroupId) {
        self.abandon_requests(group);
        self.by_group[group].uplink = None;
        self.flush_links(group);
        self.by_group[group].downlinks.clear();
        self.by_group[group].closed_links.clear();
    }

    /// Does the periodic work on a group's links: resends, probes, and closing those of dead members. `is_listening` is
    /// true while clients wait for anything from a leader.
    pub(crate) fn tick_links(&mut self, group: GroupId, is_listening: bool) {
        self.needs_flush = true;
        if self.reachable_leader(group).is_some() {
            self.by_group[group].reached_at = self.time.now;
        }
        if let Some(Uplink { link, connected, .. }) = &mut self.by_group[group].uplink {
            link.tick();
            // Even an idle link is probed periodically. The leader may have closed it, and could then not pass another
            // member's `CLIENT KILL` on to this one.
            let silence = self.time.now.since(link.last_received_at);
            let is_due = is_listening && (group == FIRST_GROUP || silence >= DATA_PROBE_AFTER);
            if !*connected || is_due || silence >= IDLE_PROBE_AFTER {
                link.probe();
            }
        }

        let GroupState { local_leader: Some(leader), downlinks, .. } = &mut self.by_group[group] else { return };
        let mut dead = Vec::new();
        for (node, link) in downlinks {
            link.tick();
            let silence = self.time.now.since(link.last_received_at);
            // The clients of a dead member may retry elsewhere. A live member resends its jobs.
            if silence >= SUSPECT_AFTER {
                leader.cancel_member(*node);
            }
            // Silence alone proves nothing, because an idle member is silent too. The link is closed only if the member
            // fails to acknowledge bytes, or has subscribers, for which it would send probes.
            if silence >= CLOSE_AFTER && (link.is_stalled() || leader.has_subscribers_at(*node)) {
                dead.push(*node);
            }
        }
        for node in dead {
            self.close_downlink(group, node, "it timed out");
        }
        self.pace_leader(group);
    }

    /// Turns what the group's links have to send into effects.
    pub(crate) fn flush_links(&mut self, group: GroupId) {
        let GroupState { uplink, downlinks, .. } = &mut self.by_group[group];
        let uplink = uplink.iter_mut().map(|uplink| (&uplink.node, &mut uplink.link));
        for (node, link) in uplink.chain(downlinks) {
            while let Some(frame) = link.next_frame() {
                self.effects.push(Effect::Send(*node, frame));
            }
        }
    }

    /// Reports the backlog of its links to the leader. Neither replies nor publishers may outrun the link to a live
    /// member. A dead member must not stop a publisher.
    pub(crate) fn pace_leader(&mut self, group: GroupId) {
        let mut living = self.by_group[group]
            .downlinks
            .values()
            .filter(|link| self.time.now.since(link.last_received_at) < SUSPECT_AFTER);
        let congested = living.any(|link| link.publication_bytes > CONGESTION_BYTES);
        let GroupState { local_leader: Some(leader), downlinks, .. } = &mut self.by_group[group] else { return };
        leader.set_congested(congested);
        for (node, link) in downlinks {
            leader.set_backlog(*node, link.call_bytes());
        }
    }

    fn close_downlink(&mut self, group: GroupId, node: NodeId, reason: &str) {
        debug!(
            node = self.settings.node.0,
            group = group.0,
            member = node.0,
            reason,
            "cache leader closed a member's link"
        );
        if let Some(link) = self.by_group[group].downlinks.remove(&node) {
            self.by_group[group].closed_links.insert((node, link.id));
            self.with_leader(group, |leader, _| leader.forget(node));
        }
    }
}

/// With more publications waiting in a link, the leader closes it.
const BACKLOG_BYTES_MAX: usize = 256 << 20;

/// With more publications waiting in a link, `PUBLISH` waits.
const CONGESTION_BYTES: usize = 8 << 20;

/// The silence after which a listening member probes the leader of a data group, of which there can be hundreds. Several
/// probes fit into [`SUSPECT_AFTER`].
const DATA_PROBE_AFTER: Nanos = Nanos::from_millis(400);
/// The silence after which a member probes a leader that it needs nothing from.
const IDLE_PROBE_AFTER: Nanos = Nanos::from_secs(10);
/// How long a data group may be without a reachable leader before its commands are rejected without a wait. An election is
/// quicker.
const UNREACHABLE_AFTER: Nanos = Nanos::from_secs(5);
/// Reports of reads wait on a link only up to this size, so that they never displace requests.
const REPORT_BACKLOG_BYTES_MAX: u64 = 512 << 10;
