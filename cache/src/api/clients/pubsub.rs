//! The `SUBSCRIBE` family and the delivery of messages to this member's connections.
//!
//! Every published message passes through a leader. A member registers its subscriber count for each channel and
//! pattern with all leaders, which send it the matching messages.
//!
//! A confirmation is withheld until each leader knows the subscription. A message published on any member after the
//! confirmation therefore reaches the subscriber.
//!
//! As in Redis, an open connection means that no message was missed. Whenever one may have been, the connection is
//! closed.

use std::collections::BTreeSet;
use std::mem;

use bytes::Bytes;
use triune_transport::GroupId;

use super::connection::Connection;
use super::progress::{Progress, Stop};
use super::{Clients, SENTINEL_SERVICE, SUBSCRIBER_BYTES_MAX};
use crate::leader::local::Effect;
use crate::leader::router::Node;
use crate::messages::{
    Action, Boundary, BoundaryKind, ConnectionId, FIRST_GROUP, Flow, Interest, Job, Kind, Mode, Publication,
    PublicationKind, ToLeader, Topic, matching, publications,
};
use crate::model::keyspace;
use crate::{EventClasses, Writer};

/// A group whose leader may not know this member's subscribers yet.
#[derive(Debug)]
pub(super) struct NewGroup {
    /// The lowest version of a layout that can have given it slots, since this member last knew it to have none.
    acquirable_from: u64,
    /// Whether it has had slots since it became active.
    may_have_published: bool,
}

impl Clients {
    /// Runs a command of the `SUBSCRIBE` or `UNSUBSCRIBE` families. Without `names`, it concerns all of this `kind`.
    pub(super) fn change_subscriptions(
        &mut self,
        conn: &mut Connection,
        command: &str,
        kind: Kind,
        names: &[&[u8]],
    ) -> Result<(), Stop> {
        // The handler runs again after each leader's response, and must not confirm twice. `reach_leaders` sets
        // `withholds_output`, so the flag is false only in the first run.
        if !conn.pending.withholds_output {
            let mut names: Vec<_> = names.iter().map(|name| Bytes::copy_from_slice(name)).collect();
            if names.is_empty() {
                names.extend(conn.subscriptions.of(kind).iter().cloned());
            }
            // Redis confirms an `UNSUBSCRIBE` even without subscriptions, with a null name.
            if names.is_empty() {
                confirm(conn, command, kind, None);
            }
            for name in names {
                let topic = (kind, name.clone());
                if command.ends_with("unsubscribe") {
                    self.remove_subscription(conn, &topic);
                } else {
                    self.add_subscription(conn, &topic);
                }
                confirm(conn, command, kind, Some(&name));
            }
        }
        // Handlers cannot wait inside a transaction.
        if conn.multi.is_some() {
            return Ok(());
        }
        match self.reach_leaders(conn) {
            Err(Stop::Wait) => Err(Stop::Wait),
            // A leader may publish without knowing of the subscription. Few clients would retry after an error.
            Err(Stop::Error(_)) if !command.ends_with("unsubscribe") && !names.iter().all(|name| is_local(name)) => {
                self.close(conn, Flow::Abort);
                Err(Stop::Wait)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn unsubscribe_all(&mut self, conn: &mut Connection) {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            for name in mem::take(conn.subscriptions.of(kind)) {
                self.remove_subscription(conn, &(kind, name));
            }
        }
    }

    /// Registers all of this member's subscriptions with a new leader.
    pub(super) fn register_subscriptions(&mut self, group: GroupId) {
        for topic in self.subscribers.keys().cloned().collect::<Vec<_>>() {
            self.register(group, topic);
        }
    }

    /// Writes a message of `group` to its subscribers on this member.
    pub(crate) fn deliver(&mut self, group: GroupId, publication: &Publication) {
        let topics = matching(&self.subscribers, publication);
        let audience: Vec<_> =
            topics.map(|(topic, ids)| (topic.clone(), Vec::from_iter(ids.iter().copied()))).collect();
        if audience.is_empty() {
            return;
        }
        let is_for_standalone_port = publication.kind() != PublicationKind::ClusterEvent;
        let is_for_cluster_port = match publication.kind() {
            PublicationKind::Message => true,
            PublicationKind::StandaloneEvent => false,
            // A cluster client subscribes to the events at every master, and must get each from only one.
            PublicationKind::Event | PublicationKind::ClusterEvent => self.router.reports_events_of(group),
        };
        for (topic, ids) in audience {
            for id in ids {
                let is_wanted = if self.is_on_cluster_port(id) { is_for_cluster_port } else { is_for_standalone_port };
                if is_wanted {
                    self.push_to(id, |conn| write_message(conn, &topic, publication));
                }
            }
        }
    }

    fn is_on_cluster_port(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).and_then(Option::as_deref).is_some_and(|conn| conn.client.mode == Mode::Cluster)
    }

    /// Writes a push message. One message can go to all connections, so each copy is checked against the memory limit.
    pub(super) fn push_to(&mut self, id: ConnectionId, write: impl FnOnce(&mut Connection)) {
        self.with_connection(id, |clients, conn| {
            if !conn.is_open() {
                return;
            }
            if conn.output.len() + conn.pending.messages.len() > SUBSCRIBER_BYTES_MAX {
                clients.counters.overflows += 1;
                return clients.close(conn, Flow::Abort);
            }
            if conn.output.is_empty() {
                clients.router.effects.push(Effect::Wake(id));
            }
            write(conn);
        });
        self.limit_memory();
    }

    /// Publishes keyspace events of group 0. Every member applies that log, so each notifies only its own
    /// subscribers.
    pub(super) fn on_durable_notifications(&mut self, notifications: Vec<keyspace::Notification>) {
        if self.subscribers.is_empty() {
            return;
        }
        for publication in
            publications(notifications, self.router.settings.keyspace_events, self.router.cluster_database())
        {
            self.deliver(FIRST_GROUP, &publication);
        }
    }

    /// Notifies this member's `+switch-master` subscribers of a new leader.
    pub(super) fn announce_master(&mut self) {
        // During an election `sentinel_master` names this member, which is no switch to announce.
        if self.router.reachable_leader(FIRST_GROUP).is_none() {
            return;
        }
        let Some(Node { host, port, .. }) = self.router.sentinel_master() else { return };
        let new = format!("{host} {port}");
        let old = self.announced_master.replace(new.clone());
        if let Some(old) = old
            && old != new
        {
            let payload = format!("{SENTINEL_SERVICE} {old} {new}").into();
            self.deliver(FIRST_GROUP, &Publication::new(false, "+switch-master".into(), payload));
        }
    }

    /// Records that the subscribers so far are unknown to a group that has just become active.
    pub(crate) fn on_group_activated(&mut self, group: GroupId, acquirable_from: u64) {
        if !self.subscribers.is_empty() {
            self.new_groups.insert(group, NewGroup { acquirable_from, may_have_published: false });
        }
    }

    /// Records which of those groups can publish by now. Call it for each new layout.
    pub(crate) fn check_new_groups(&mut self) {
        let layout = &self.router.layout;
        for (group, new) in &mut self.new_groups {
            // This member may have skipped the layouts in which the group had slots.
            let is_awaiting_slots = layout.moving.is_some_and(|span| span.group() == *group);
            new.may_have_published |= !is_awaiting_slots || layout.map.slots_of(*group).count() > 0;
        }
    }

    /// Starts to wait for the last publications of a group that has lost all slots. Its leader sends no `End`.
    pub(crate) fn on_group_unused(&mut self, group: GroupId) {
        if !self.subscribers.is_empty() {
            let call = self.router.next_number();
            self.draining_groups.insert(group, call);
            // Unlike a barrier, a read is confirmed, so its reply also shows that no later leader has published.
            let read = Job { call, action: Action::Read.into(), ..Job::default() };
            self.router.send_to_leader(group, ToLeader::Job(read));
        }
    }

    /// Closes the subscribers if the last publications of an unused group can no longer arrive.
    pub(crate) fn end_drain(&mut self, group: GroupId) {
        if self.draining_groups.contains_key(&group) {
            self.on_publication_gap();
        }
    }

    /// Checks that the publications of one leader continue those of the previous one.
    pub(super) fn on_boundary(&mut self, group: GroupId, boundary: Boundary) {
        // The leader's backlog has all that a new group has published, unless an earlier leader had its slots too.
        let has_full_backlog = |new: &NewGroup| {
            let is_first = boundary.leader_number == 1 || boundary.first_layout_version < new.acquirable_from;
            boundary.kind() == BoundaryKind::Start && is_first
        };
        if self.new_groups.remove(&group).is_some_and(|new| new.may_have_published && !has_full_backlog(&new)) {
            self.on_publication_gap();
        }

        let has_notifications = self.router.settings.keyspace_events != EventClasses::default();
        let follows = |end: Boundary| {
            end.leader_number + 1 == boundary.leader_number
                && (end.change_count == boundary.change_count || !has_notifications)
        };
        match (boundary.kind(), self.ended_leaders.remove(&group)) {
            (BoundaryKind::End, _) => {
                self.ended_leaders.insert(group, boundary);
            }
            (BoundaryKind::Start, Some(end)) if follows(end) => self.has_carried_subscribers = true,
            // Only they can have the messages of the previous leader.
            (BoundaryKind::Repeat, None) if !self.has_carried_subscribers => {}
            // The previous leader's subscribers are closed already. All others have subscribed at this one.
            (BoundaryKind::Start | BoundaryKind::LateStart, None) => {}
            _ => self.on_publication_gap(),
        }
    }

    /// Closes the subscribers at the end of a term, unless all publications of its leader have arrived.
    pub(crate) fn on_leader_ended(&mut self, group: GroupId) {
        if !self.ended_leaders.contains_key(&group) {
            self.on_publication_gap();
        }
    }

    /// Closes the subscribers, because a message from a leader or from the log may be lost or repeated.
    pub(crate) fn on_publication_gap(&mut self) {
        self.has_carried_subscribers = false;
        self.new_groups.clear();
        self.draining_groups.clear();
        self.close_subscribers(|name| !is_local(name));
    }

    /// Closes the subscribers of the channels and patterns whose names are selected.
    pub(super) fn close_subscribers(&mut self, is_selected: fn(&[u8]) -> bool) {
        let selected = self.subscribers.iter().filter(|((_, name), _)| is_selected(name));
        for id in selected.flat_map(|(_, ids)| ids).copied().collect::<BTreeSet<_>>() {
            self.with_connection(id, |clients, conn| clients.close(conn, Flow::Finish));
        }
    }

    fn add_subscription(&mut self, conn: &mut Connection, topic: &Topic) {
        conn.subscriptions.of(topic.0).insert(topic.1.clone());
        if self.subscribers.entry(topic.clone()).or_default().insert(conn.id) {
            conn.subscriptions.bytes += topic.1.len() + SUBSCRIPTION_BYTES;
        }
        self.register_with_leaders(topic);
    }

    fn remove_subscription(&mut self, conn: &mut Connection, topic: &Topic) {
        conn.subscriptions.of(topic.0).remove(&topic.1);
        if let Some(ids) = self.subscribers.get_mut(topic) {
            if ids.remove(&conn.id) {
                conn.subscriptions.bytes -= topic.1.len() + SUBSCRIPTION_BYTES;
            }
            if ids.is_empty() {
                self.subscribers.remove(topic);
            }
        }
        self.register_with_leaders(topic);
    }

    fn register_with_leaders(&mut self, topic: &Topic) {
        for group in self.router.groups() {
            self.register(group, topic.clone());
        }
    }

    /// Reports to the group's leader how many of this member's connections subscribe to `topic`.
    fn register(&mut self, group: GroupId, topic: Topic) {
        let count = self.subscribers.get(&topic).map_or(0, |ids| ids.len() as u32);
        self.router.send_to_leader(group, ToLeader::Interest(Interest { kind: topic.0.into(), name: topic.1, count }));
    }
}

/// Whether this member produces the channel's messages itself, for Sentinel's clients or for tracking. They are needed
/// most when a leader fails.
fn is_local(channel: &[u8]) -> bool {
    matches!(channel, b"+switch-master" | b"+replica-reconf-done" | b"+slave-reconf-done" | b"__redis__:invalidate")
}

fn confirm(conn: &mut Connection, command: &str, kind: Kind, name: Option<&[u8]>) {
    let count = conn.subscriptions.count(kind);
    let mut out = conn.reply();
    out.push(3);
    out.bulk(command.as_bytes());
    out.optional(name);
    out.count(count);
}

fn write_message(conn: &mut Connection, (kind, name): &Topic, Publication { channel, payload, .. }: &Publication) {
    let parts: &[&[u8]] = match kind {
        Kind::Channel => &[b"message", channel, payload],
        Kind::Shard => &[b"smessage", channel, payload],
        Kind::Pattern => &[b"pmessage", name, channel, payload],
    };
    // The leader sends a message before the reply to its `PUBLISH`. Redis gives a client its own reply first.
    let is_writing = matches!(conn.progress, Progress::AtLeader(sent) if sent.writes);
    let must_wait = is_writing || !conn.pending.messages.is_empty();
    let mut out = Writer::new(if must_wait { &mut conn.pending.messages } else { &mut conn.output }, conn.protocol);
    out.push(parts.len());
    for part in parts {
        out.bulk(part);
    }
}

/// An estimate of a subscription's memory without its name: its entries at the connection, the member and the leader.
const SUBSCRIPTION_BYTES: usize = 640;
