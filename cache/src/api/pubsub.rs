//! The `SUBSCRIBE` family and the delivery of messages to this member's connections.
//!
//! A confirmation is withheld until each owner knows the subscription. A message published on any member after the
//! confirmation therefore reaches the subscriber.

use std::mem;

use bytes::Bytes;
use triune_transport::GroupId;

use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::interests::{Kind, Topic, matching};
use crate::server::memory::SUBSCRIPTION_BYTES;
use crate::server::message::{Action, Interest, Publication, ToOwner};
use crate::server::{ConnectionId, Effect, Flow, Server};
use crate::{Batch, Class};

impl Server {
    pub(super) fn change_subscriptions(
        &mut self,
        conn: &mut Connection,
        command: &str,
        kind: Kind,
        names: &[&[u8]],
    ) -> Result<(), Stop> {
        if !conn.progress.withholds_output {
            let mut names: Vec<_> = names.iter().map(|name| Bytes::copy_from_slice(name)).collect();
            if names.is_empty() {
                names.extend(conn.subscriptions.of(kind).iter().cloned());
            }
            if names.is_empty() {
                confirm(conn, command, kind, None);
            }
            for name in names {
                self.set_subscription(conn, (kind, name.clone()), !command.ends_with("unsubscribe"));
                confirm(conn, command, kind, Some(&name));
            }
        }
        if conn.multi.is_some() {
            return Ok(());
        }
        conn.progress.withholds_output = true;
        let barrier =
            |server: &mut Self, conn: &mut Connection| server.ask_owner(conn, Action::Barrier, Batch::default());
        match self.ask_each(conn, Class::Memory, self.groups(), barrier) {
            Err(Stop::Wait) => Err(Stop::Wait),
            // If there is no owner, the next one learns the subscription when this member registers.
            _ => Ok(()),
        }
    }

    pub(in crate::server) fn unsubscribe_all(&mut self, conn: &mut Connection) {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            for name in mem::take(conn.subscriptions.of(kind)) {
                self.set_subscription(conn, (kind, name), false);
            }
        }
    }

    /// Tells a new owner about all subscriptions on this member.
    pub(in crate::server) fn register_subscriptions(&mut self, group: GroupId) {
        for topic in self.subscribers.keys().cloned().collect::<Vec<_>>() {
            self.register(group, topic);
        }
    }

    pub(in crate::server) fn deliver(&mut self, publication: &Publication) {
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
    pub(in crate::server) fn push_to(&mut self, id: ConnectionId, write: impl FnOnce(&mut Connection)) {
        self.with_connection(id, |server, conn| {
            if !conn.is_open() {
                return;
            }
            if conn.output.len() > SUBSCRIBER_BYTES_MAX {
                server.counters.overflows += 1;
                return server.close(conn, Flow::Abort);
            }
            server.effects.extend(conn.output.is_empty().then_some(Effect::Wake(id)));
            write(conn);
        });
        self.limit_memory();
    }

    fn set_subscription(&mut self, conn: &mut Connection, topic: Topic, subscribed: bool) {
        let (names, ids) = (conn.subscriptions.of(topic.0), self.subscribers.entry(topic.clone()).or_default());
        let bytes = topic.1.len() + SUBSCRIPTION_BYTES;
        if subscribed {
            names.insert(topic.1.clone());
            conn.subscriptions.bytes += if ids.insert(conn.id) { bytes } else { 0 };
        } else {
            names.remove(&topic.1);
            conn.subscriptions.bytes -= if ids.remove(&conn.id) { bytes } else { 0 };
        }
        if ids.is_empty() {
            self.subscribers.remove(&topic);
        }
        self.groups().for_each(|group| self.register(group, topic.clone()));
    }

    fn register(&mut self, group: GroupId, topic: Topic) {
        let count = self.subscribers.get(&topic).map_or(0, |ids| ids.len() as u32);
        self.send_to_owner(group, ToOwner::Interest(Interest { kind: topic.0.into(), name: topic.1, count }));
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
    let mut out = conn.reply();
    out.push(parts.len());
    parts.iter().for_each(|part| out.bulk(part));
}

/// A subscriber with more unsent output is disconnected. This is Redis' default hard limit.
pub(in crate::server) const SUBSCRIBER_BYTES_MAX: usize = 32 << 20;
