//! A consumer group: how far it has read, and which consumer holds each entry that is not acknowledged yet.
//!
//! Every pending ID is listed twice: in the group, and in the consumer that its delivery names.

use std::collections::BTreeMap;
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

/// The methods that return an `Option` do nothing if the group or the consumer does not exist.
impl Edit<'_, Stream> {
    /// Creates the group if needed.
    pub(crate) fn set_cursor(&mut self, name: &[u8], cursor: Cursor) {
        let group = self.value.groups.entry(name.into()).or_insert_with(|| {
            self.value.size.add(name.len());
            Group::default()
        });
        self.changes.wakes_readers |= cursor.last_id < group.cursor.last_id;
        group.cursor = cursor;
        self.changes.put(|| rows::group(name, cursor));
    }

    pub(crate) fn remove_group(&mut self, name: &[u8]) -> Option<()> {
        while let Some(consumer) = self.groups.get(name)?.consumers.keys().next().cloned() {
            self.remove_consumer(name, &consumer);
        }
        self.value.groups.remove(name);
        self.value.size.subtract(name.len());
        self.changes.put(|| rows::group(name, Cursor::default()).deleted());
        self.changes.wakes_readers = true;
        Some(())
    }

    /// Creates the consumer if needed. Without `active_ms`, it keeps the one that it has.
    pub(crate) fn touch_consumer(
        &mut self,
        group: &[u8],
        name: &[u8],
        now_ms: u64,
        active_ms: Option<u64>,
    ) -> Option<()> {
        let consumer = self.value.groups.get_mut(group)?.consumers.entry(name.into()).or_insert_with(|| {
            self.value.size.add(group.len() + name.len());
            Consumer::default()
        });
        (consumer.seen_ms, consumer.active_ms) = (now_ms, active_ms.or(consumer.active_ms));
        self.changes.put(|| rows::consumer(group, name, consumer));
        Some(())
    }

    /// Returns the number of entries that it held.
    pub(crate) fn remove_consumer(&mut self, group: &[u8], name: &[u8]) -> Option<usize> {
        let consumer = self.value.groups.get_mut(group)?.consumers.remove(name)?;
        self.value.size.subtract(group.len() + name.len());
        self.changes.put(|| rows::consumer(group, name, &consumer).deleted());
        Some(consumer.pending.into_iter().filter_map(|id| self.acknowledge(group, id)).count())
    }

    /// Replaces any earlier delivery of the entry.
    pub(crate) fn deliver(&mut self, group: &[u8], id: Id, delivery: Delivery) -> Option<()> {
        self.groups.get(group)?.consumers.get(&delivery.consumer)?;
        self.acknowledge(group, id);
        self.value.size.add(group.len() + delivery.consumer.len());
        self.changes.put(|| rows::delivery(group, id, &delivery));
        let Group { pending, consumers, .. } = self.value.groups.get_mut(group)?;
        consumers.get_mut(&delivery.consumer)?.pending.insert(id);
        pending.insert(id, delivery);
        Some(())
    }

    /// Returns `None` if the entry was not pending.
    pub(crate) fn acknowledge(&mut self, group: &[u8], id: Id) -> Option<()> {
        let Group { pending, consumers, .. } = self.value.groups.get_mut(group)?;
        let delivery = pending.remove(&id)?;
        if let Some(consumer) = consumers.get_mut(&delivery.consumer) {
            consumer.pending.remove(&id);
        }
        self.value.size.subtract(group.len() + delivery.consumer.len());
        self.changes.put(|| rows::delivery(group, id, &delivery).deleted());
        Some(())
    }
}
