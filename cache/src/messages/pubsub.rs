//! Subscriptions and published messages, including the keyspace notifications.
//!
//! Each member reports its subscriptions as `Interest`s to the groups' leaders. A leader sends a `Publication` to each
//! member that has a subscriber for it.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Enumeration, Message};

use super::PublicationKind;
use crate::model::keyspace;
use crate::{EventClasses, Publication, Writer, glob_match};

/// What a subscription names: a channel, one of Redis' shard channels (`SSUBSCRIBE`), or a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub(crate) enum Kind {
    Channel = 0,
    Shard = 1,
    Pattern = 2,
}

/// Something that a connection can subscribe to.
pub(crate) type Topic = (Kind, Bytes);

/// The number of a member's connections that subscribe to a channel or a pattern.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Interest {
    #[prost(enumeration = "Kind", tag = "1")]
    pub(crate) kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) name: Bytes,
    #[prost(uint32, tag = "3")]
    pub(crate) count: u32,
}

/// A marker among a leader's publications, by which a member detects whether it has missed any.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Boundary {
    #[prost(enumeration = "BoundaryKind", tag = "1")]
    pub(crate) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(crate) leader_number: u64,
    /// In a data group, the keyspace's count of changes at this boundary. If it differs between an end and the next
    /// start, keyspace notifications are missing.
    #[prost(uint64, tag = "3")]
    pub(crate) change_count: u64,
    /// The version of the last layout in the group's log when this leader began.
    #[prost(uint64, tag = "4")]
    pub(crate) first_layout_version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum BoundaryKind {
    /// Publications may be missing here.
    Gap = 0,
    /// All publications of this leader follow.
    Start = 1,
    /// Only the publications from now on follow, because the member has registered too late for the others.
    LateStart = 2,
    /// This leader publishes nothing more.
    End = 3,
    /// The publications that follow may repeat some of the previous leader.
    Repeat = 4,
}

/// The entries that a message matches: first its channel, then the patterns.
pub(crate) fn matching<'a, T>(
    topics: &'a BTreeMap<Topic, T>,
    publication: &'a Publication,
) -> impl Iterator<Item = (&'a Topic, &'a T)> {
    let Publication { sharded, channel, .. } = publication;
    let exact = topics.get_key_value(&(if *sharded { Kind::Shard } else { Kind::Channel }, channel.clone()));
    let patterns = topics.range((Kind::Pattern, Bytes::new())..).take_while(|_| !*sharded);
    exact.into_iter().chain(patterns.filter(|((_, pattern), _)| glob_match(pattern, channel)))
}

/// Runs the subcommand of `PUBSUB` that has this full `name`. `count` returns the number of a topic's subscribers.
pub(crate) fn describe_topics<T>(
    topics: &BTreeMap<Topic, T>,
    count: impl Fn(&T) -> usize,
    name: &str,
    operands: &[&[u8]],
    out: &mut Writer<'_>,
) {
    let kind = if name.starts_with("pubsub|shard") { Kind::Shard } else { Kind::Channel };
    let names = |kind| topics.keys().filter(move |topic| topic.0 == kind).map(|topic| &topic.1);
    if name.ends_with("numpat") {
        out.count(names(Kind::Pattern).count());
    } else if name.ends_with("numsub") {
        out.array(2 * operands.len());
        for channel in operands {
            out.bulk(channel);
            out.count(topics.get(&(kind, Bytes::copy_from_slice(channel))).map_or(0, &count));
        }
    } else if operands.len() > 1 {
        let name = name.trim_start_matches("pubsub|");
        out.error(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."));
    } else {
        let wanted = |name: &&Bytes| operands.first().is_none_or(|pattern| glob_match(pattern, name));
        out.array(names(kind).filter(wanted).count());
        for name in names(kind).filter(wanted) {
            out.bulk(name);
        }
    }
}

/// Turns key events into messages on Redis' channels. `wanted` has the letters of `notify-keyspace-events`.
pub(crate) fn publications(
    notifications: Vec<keyspace::Notification>,
    wanted: EventClasses,
    cluster_database: u8,
) -> Vec<Publication> {
    let mut publications = Vec::new();
    for keyspace::Notification { event: (class, event), db, key } in notifications {
        if !wanted.has(class) {
            continue;
        }
        let numbers: &[_] = match db {
            _ if db != cluster_database => &[(db, PublicationKind::StandaloneEvent)],
            0 => &[(0, PublicationKind::Event)],
            _ => &[(db, PublicationKind::StandaloneEvent), (0, PublicationKind::ClusterEvent)],
        };
        let event = Bytes::from(event);
        let channels = [('K', "keyspace", &key, &event), ('E', "keyevent", &event, &key)];
        for (_, prefix, suffix, payload) in channels.into_iter().filter(|(letter, ..)| wanted.has(*letter)) {
            for &(number, kind) in numbers {
                let channel = [format!("__{prefix}@{number}__:").as_bytes(), suffix].concat().into();
                publications.push(Publication { sharded: false, channel, payload: payload.clone(), kind: kind.into() });
            }
        }
    }
    publications
}
