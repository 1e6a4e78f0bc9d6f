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
use crate::server::message::{Action, Interest, Publication, ToOwner};
use crate::server::{Effect, Flow, Server};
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
        let mut overflowed = Vec::new();
        for (topic, ids) in matching(&self.subscribers, publication) {
            for id in ids {
                let Some(Some(conn)) = self.connections.get_mut(id) else { continue };
                if conn.output.len() > SUBSCRIBER_BYTES_MAX {
                    overflowed.push(*id);
                    continue;
                }
                if conn.output.is_empty() {
                    self.effects.push(Effect::Wake(*id));
                }
                write_message(conn, topic, publication);
            }
        }
        for id in overflowed {
            self.counters.overflows += 1;
            self.with_connection(id, |server, conn| server.close(conn, Flow::Abort));
        }
    }

    fn set_subscription(&mut self, conn: &mut Connection, topic: Topic, subscribed: bool) {
        let (names, ids) = (conn.subscriptions.of(topic.0), self.subscribers.entry(topic.clone()).or_default());
        if subscribed {
            names.insert(topic.1.clone());
            ids.insert(conn.id);
        } else {
            names.remove(&topic.1);
            ids.remove(&conn.id);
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
