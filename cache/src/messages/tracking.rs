//! The names of changed keys, for client-side caches.
//!
//! The leader of a data group sends `Changes` to the members that have clients with `CLIENT TRACKING`. The protocol is in
//! `api/clients/tracking/`.

use bytes::Bytes;
use prost::Message;

use crate::ChangedKeys;

/// Identifies a client with `CLIENT TRACKING`. It is random, so that the trackers of all members differ.
pub(crate) type TrackerId = u64;

/// Keys that have changed.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Changes {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    /// Whether any key may have changed.
    #[prost(bool, tag = "2")]
    pub(crate) all: bool,
    /// The tracker of the client that wrote them.
    #[prost(fixed64, optional, tag = "3")]
    pub(crate) by: Option<TrackerId>,
}

impl Changes {
    /// Converts a keyspace's report.
    pub(crate) fn of(keys: ChangedKeys) -> Vec<Self> {
        let mut list = Vec::new();
        for (key, by) in keys.into_changes() {
            Self::append(&mut list, key, by);
        }
        list
    }

    /// Adds a key, or all keys. Consecutive changes by the same client share an element.
    fn append(list: &mut Vec<Self>, key: Option<Bytes>, by: Option<TrackerId>) {
        let mut last = list.pop_if(|last| last.by == by).unwrap_or(Self { by, ..Self::default() });
        match key {
            Some(key) => last.keys.push(key),
            None => last.all = true,
        }
        list.push(last);
    }
}
