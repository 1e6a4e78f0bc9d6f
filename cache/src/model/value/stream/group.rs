//! A consumer group: how far it has read, and which consumer has each entry that is not acknowledged yet.
//!
//! Every pending ID is listed twice: in the group, and in the consumer that its delivery names.
//!
//! Each group, consumer and delivery is saved as one row on disk. So each method here also passes the changed row to
//! `changes`, and keeps the stream's `size`, the number and the bytes of these rows, up to date.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use super::{Consumer, Cursor, Delivery, Id, Stream, rows};
use crate::model::value::Edit;

#[derive(Clone, Debug, Default)]
pub(crate) struct Group {
    pub(crate) cursor: Cursor,
    /// Redis' pending entries list. The entries themselves may have been deleted.
    pub(crate) pending: BTreeMap<Id, Delivery>,
    pub(crate) consumers: BTreeMap<Arc<[u8]>, Consumer>,
}

impl Group {
    /// Whether the entry is pending or not delivered yet.
    pub(crate) fn needs(&self, id: Id) -> bool {
        id > self.cursor.last_id || self.pending.contains_key(&id)
    }
}

impl Edit<'_, Stream> {
    /// Sets how far a group has read. Creates the group if needed.
    pub(crate) fn set_cursor(&mut self, name: &[u8], cursor: Cursor) {
        self.changes.keep(|| match self.value.groups.get(name) {
            Some(group) => rows::group(name, group.cursor),
            None => rows::group(name, cursor).deleted(),
        });
        let group = match self.value.groups.entry(name.into()) {
            Entry::Occupied(group) => group.into_mut(),
            Entry::Vacant(vacant) => {
                self.value.size.add(name.len());
                vacant.insert(Group::default())
            }
        };
        // A cursor that moves back makes entries undelivered again.
        if cursor.last_id < group.cursor.last_id {
            self.changes.wakes_readers = true;
        }
        group.cursor = cursor;
        self.changes.put(|| rows::group(name, cursor));
    }

    /// Removes a group with its consumers, and returns whether it existed.
    pub(crate) fn remove_group(&mut self, name: &[u8]) -> bool {
        if !self.groups.contains_key(name) {
            return false;
        }
        while let Some(consumer) = self.groups.get(name).and_then(|group| group.consumers.keys().next().cloned()) {
            self.remove_consumer(name, &consumer);
        }
        if let Some(group) = self.value.groups.remove(name) {
            self.changes.keep(|| rows::group(name, group.cursor));
        }
        self.value.size.subtract(name.len());
        self.changes.put(|| rows::group(name, Cursor::default()).deleted());
        // Readers that wait in the group must learn that it is gone.
        self.changes.wakes_readers = true;
        true
    }

    /// Marks a consumer as seen but not as active, and creates it if needed.
    pub(crate) fn mark_consumer_seen(&mut self, group: &[u8], name: &[u8], now_ms: u64) {
        self.touch_consumer(group, name, now_ms, None);
    }

    /// Marks a consumer as seen, and creates it if needed. Without `active_ms`, it keeps the one that it has.
    ///
    /// Returns false, and does nothing, if the group does not exist.
    pub(crate) fn touch_consumer(&mut self, group: &[u8], name: &[u8], now_ms: u64, active_ms: Option<u64>) -> bool {
        let Some(Group { consumers, .. }) = self.value.groups.get_mut(group) else { return false };
        self.changes.keep(|| match consumers.get(name) {
            Some(consumer) => rows::consumer(group, name, consumer),
            None => rows::consumer(group, name, &Consumer::default()).deleted(),
        });
        let consumer = match consumers.entry(name.into()) {
            Entry::Occupied(consumer) => consumer.into_mut(),
            Entry::Vacant(vacant) => {
                self.value.size.add(group.len() + name.len());
                vacant.insert(Consumer::default())
            }
        };
        consumer.seen_ms = now_ms;
        consumer.active_ms = active_ms.or(consumer.active_ms);
        self.changes.put(|| rows::consumer(group, name, consumer));
        true
    }

    /// Removes a consumer. Returns the number of its pending entries, or `None` if it did not exist.
    pub(crate) fn remove_consumer(&mut self, group: &[u8], name: &[u8]) -> Option<usize> {
        let consumer = self.value.groups.get_mut(group)?.consumers.remove(name)?;
        self.value.size.subtract(group.len() + name.len());
        self.changes.put(|| rows::consumer(group, name, &consumer).deleted());
        let mut acknowledged = 0;
        for &id in &consumer.pending {
            acknowledged += usize::from(self.acknowledge(group, id));
        }
        // This comes last, so that an undo restores the consumer before its deliveries.
        self.changes.keep(|| rows::consumer(group, name, &consumer));
        Some(acknowledged)
    }

    /// Makes an entry pending, in place of any earlier delivery of it.
    ///
    /// Returns false, and does nothing, if the group or the consumer does not exist.
    pub(crate) fn deliver(&mut self, group: &[u8], id: Id, delivery: Delivery) -> bool {
        if !self.groups.get(group).is_some_and(|group| group.consumers.contains_key(&delivery.consumer)) {
            return false;
        }
        self.acknowledge(group, id);
        self.value.size.add(group.len() + delivery.consumer.len());
        self.changes.keep(|| rows::delivery(group, id, &delivery).deleted());
        self.changes.put(|| rows::delivery(group, id, &delivery));

        let Group { pending, consumers, .. } = self.value.groups.get_mut(group).expect("it was checked above");
        consumers.get_mut(&delivery.consumer).expect("it was checked above").pending.insert(id);
        pending.insert(id, delivery);
        true
    }

    /// Acknowledges an entry, and returns whether it was pending.
    pub(crate) fn acknowledge(&mut self, group: &[u8], id: Id) -> bool {
        let Some(Group { pending, consumers, .. }) = self.value.groups.get_mut(group) else { return false };
        let Some(delivery) = pending.remove(&id) else { return false };
        if let Some(consumer) = consumers.get_mut(&delivery.consumer) {
            consumer.pending.remove(&id);
        }
        self.value.size.subtract(group.len() + delivery.consumer.len());
        self.changes.keep(|| rows::delivery(group, id, &delivery));
        self.changes.put(|| rows::delivery(group, id, &delivery).deleted());
        true
    }
}
