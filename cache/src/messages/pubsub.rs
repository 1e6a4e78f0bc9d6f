//! Turns key events into messages on Redis' channels.
//!
//! The owner publishes those of the memory class like any message. Every member applies the log, so each gives the
//! events of the durable class to its own subscribers.

use bytes::Bytes;

use super::Server;
use super::message::Publication;
use crate::EventClasses;
use crate::keyspace::Notice;

impl Server {
    /// While this is false, the embedder may drop [`Input::DurableChanges`](super::Input::DurableChanges).
    pub fn wants_durable_changes(&self) -> bool {
        self.has_trackers() || self.settings.keyspace_events != EventClasses::default()
    }

    pub(super) fn on_durable_notices(&mut self, notices: Vec<Notice>) {
        if !self.subscribers.is_empty() {
            publications(notices, self.settings.keyspace_events).for_each(|publication| self.deliver(&publication));
        }
    }
}

pub(super) fn publications(notices: Vec<Notice>, wanted: EventClasses) -> impl Iterator<Item = Publication> {
    notices.into_iter().filter(move |notice| wanted.has(notice.event.0)).flat_map(move |notice| {
        let (db, key, event) = (notice.db, notice.key, Bytes::from(notice.event.1));
        let channels = [('K', "keyspace", key.clone(), event.clone()), ('E', "keyevent", event, key)];
        channels.into_iter().filter(move |(letter, ..)| wanted.has(*letter)).map(move |(_, kind, suffix, payload)| {
            let channel = [format!("__{kind}@{db}__:").as_bytes(), &suffix].concat().into();
            Publication { sharded: false, channel, payload }
        })
    })
}
