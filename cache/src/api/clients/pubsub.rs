//! The `SUBSCRIBE` family and the delivery of messages to this member's connections.
//!
//! Every published message passes through an *owner*, the leader of one of the replicated groups. A member *registers*
//! its number of subscribers for each channel and pattern with all owners, which send it the matching messages.
//!
//! A confirmation is withheld until each owner knows the subscription. A message published on any member after the
//! confirmation therefore reaches the subscriber.

use std::mem;

use bytes::Bytes;
use triune_transport::GroupId;

use super::connection::Connection;
use super::progress::{Progress, Stop};
use super::{Clients, SENTINEL_SERVICE, SUBSCRIBER_BYTES_MAX};
use crate::Writer;
use crate::memory::messages::{
    ConnectionId, FIRST, Flow, Interest, Kind, Publication, ToOwner, Topic, matching, publications,
};
use crate::memory::owner::Effect;
use crate::memory::router::{CLOSE_AFTER, Node};
use crate::model::keyspace;

impl Clients {
    /// Runs a command of the `SUBSCRIBE` or `UNSUBSCRIBE` families. Without `names`, it concerns all of this `kind`.
    pub(super) fn change_subscriptions(
        &mut self,
        conn: &mut Connection,
        command: &str,
        kind: Kind,
        names: &[&[u8]],
    ) -> Result<(), Stop> {
        // The handler runs again after each owner's answer, and must not confirm twice. `await_owners` sets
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
                self.set_subscription(conn, (kind, name.clone()), !command.ends_with("unsubscribe"));
                confirm(conn, command, kind, Some(&name));
            }
        }
        // Inside a transaction no handler waits.
        if conn.multi.is_some() {
            return Ok(());
        }
        self.await_owners(conn)
    }

    pub(super) fn unsubscribe_all(&mut self, conn: &mut Connection) {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            for name in mem::take(conn.subscriptions.of(kind)) {
                let subscribed = false;
                self.set_subscription(conn, (kind, name), subscribed);
            }
        }
    }

    /// Tells a new owner about all subscriptions on this member.
    pub(super) fn register_subscriptions(&mut self, group: GroupId) {
        for topic in self.subscribers.keys().cloned().collect::<Vec<_>>() {
            self.register(group, topic);
        }
    }

    /// Writes a message to all its subscribers on this member.
    pub(crate) fn deliver(&mut self, publication: &Publication) {
        let topics = matching(&self.subscribers, publication);
        let audience: Vec<_> =
            topics.map(|(topic, ids)| (topic.clone(), Vec::from_iter(ids.iter().copied()))).collect();
        for (topic, ids) in audience {
            for id in ids {
                self.push_to(id, |conn| write_message(conn, &topic, publication));
            }
        }
    }

    /// Writes a message that answers no request. One message can go to all connections, so each copy is checked against
    /// the memory limit.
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

    /// Publishes keyspace events of the replicated databases. Every member applies the log, so each tells only its own
    /// subscribers.
    pub(super) fn on_durable_notices(&mut self, notices: Vec<keyspace::Notice>) {
        if self.subscribers.is_empty() {
            return;
        }
        for publication in publications(notices, self.router.settings.keyspace_events) {
            self.deliver(&publication);
        }
    }

    /// Tells this member's subscribers of `+switch-master` about a new owner.
    pub(super) fn announce_master(&mut self) {
        // During an election `sentinel_master` names this member, which is no switch to announce.
        if self.router.reachable_leader(FIRST).is_none() {
            return;
        }
        let Some(Node { host, port, .. }) = self.router.sentinel_master() else { return };
        let new = format!("{host} {port}");
        let old = self.announced_master.replace(new.clone());
        if let Some(old) = old
            && old != new
        {
            let payload = format!("{SENTINEL_SERVICE} {old} {new}").into();
            self.deliver(&Publication { sharded: false, channel: "+switch-master".into(), payload });
        }
    }

    /// Closes the subscribers after a long silence of group 0's owner. The other members may have a new owner, which
    /// knows nothing of them, and so they would miss messages without noticing.
    pub(crate) fn check_contact(&mut self) {
        if self.router.time.now.since(self.contact_at) >= CLOSE_AFTER {
            self.close_subscribers();
        }
        // An idle owner on this member has a lease only if it asks for one.
        if self.router.time.now.since(self.contact_at).0 >= CLOSE_AFTER.0 / 2 {
            self.router.with_owner(FIRST, |owner, _| owner.is_used = true);
        }
        let first = &self.router.by_group[FIRST];
        if self.subscribers.is_empty() || first.owner.as_ref().is_some_and(|owner| owner.serves(&self.router.time)) {
            self.contact_at = self.router.time.now;
        } else if let Some(uplink) = first.uplink.as_ref().filter(|uplink| uplink.connected) {
            self.contact_at = self.contact_at.max(uplink.link.heard_at);
        }
    }

    pub(super) fn close_subscribers(&mut self) {
        for id in self.subscribers.values().flatten().copied().collect::<Vec<_>>() {
            self.with_connection(id, |clients, conn| clients.close(conn, Flow::Finish));
        }
    }

    fn set_subscription(&mut self, conn: &mut Connection, topic: Topic, subscribed: bool) {
        let names = conn.subscriptions.of(topic.0);
        let ids = self.subscribers.entry(topic.clone()).or_default();
        let bytes = topic.1.len() + SUBSCRIPTION_BYTES;
        if subscribed {
            names.insert(topic.1.clone());
            if ids.insert(conn.id) {
                conn.subscriptions.bytes += bytes;
            }
        } else {
            names.remove(&topic.1);
            if ids.remove(&conn.id) {
                conn.subscriptions.bytes -= bytes;
            }
        }
        if ids.is_empty() {
            self.subscribers.remove(&topic);
        }
        for group in self.router.groups() {
            self.register(group, topic.clone());
        }
    }

    /// Tells the group's owner how many of this member's connections subscribe to `topic`.
    fn register(&mut self, group: GroupId, topic: Topic) {
        let count = self.subscribers.get(&topic).map_or(0, |ids| ids.len() as u32);
        self.router.send_to_owner(group, ToOwner::Interest(Interest { kind: topic.0.into(), name: topic.1, count }));
    }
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
    // The owner sends a message before the reply to its `PUBLISH`. Redis gives a client its own reply first.
    let is_writing = matches!(conn.progress, Progress::AtOwner(sent) if sent.writes) && !conn.pending.is_blocking();
    let must_wait = is_writing || !conn.pending.messages.is_empty();
    let mut out = Writer::new(if must_wait { &mut conn.pending.messages } else { &mut conn.output }, conn.protocol);
    out.push(parts.len());
    for part in parts {
        out.bulk(part);
    }
}

/// An estimate of a subscription's memory without its name: its entries at the connection, the member and the owner.
const SUBSCRIPTION_BYTES: usize = 640;
