//! The rows in which a stream is saved: its header, entries, groups, consumers and deliveries.
//!
//! The first byte of a row's name gives its kind, and numbers are big-endian. So a row sorts after those that it refers
//! to, and loading in order always finds them. `cache/docs/formats.md` has the layouts.

use std::ops::Bound;

use super::{Consumer, Cursor, Delivery, Header, Id, Stream};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::value::{Collection, Edit, Row};

impl Collection for Stream {
    /// Counts the rows, including the header. So a stream without entries is not empty, and its key stays.
    fn len(&self) -> usize {
        self.header.map_or(0, |_| 1 + self.entries.len() + self.size.rows)
    }

    fn bytes(&self) -> usize {
        let entries = self.entries.payload() + self.entries.len() * ENTRY_OVERHEAD;
        STREAM_OVERHEAD + entries + self.size.payload + self.size.rows * ROW_OVERHEAD
    }

    fn expanded_bytes(&self) -> usize {
        self.entries.payload() + self.size.payload + self.len() * ROW_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        "stream"
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        visit(header(self.header()));
        for (id, fields) in self.entries.iter() {
            visit(entry(id, fields));
        }
        for (name, state) in &self.groups {
            visit(group(name, state.cursor));
            for (member, state) in state.consumers.iter() {
                visit(consumer(name, member, state));
            }
            for (id, state) in state.pending.iter() {
                visit(delivery(name, *id, state));
            }
        }
    }

    fn load(&mut self, name: &[u8], value: &[u8], hasher: Hasher) -> Result<(), FormatError> {
        if Edit::unrecorded(self, hasher).put_row(name, value)? { Ok(()) } else { Err(FormatError::ELEMENT) }
    }

    /// The first page has the header, the groups and their consumers. A later position is the name of an entry's row,
    /// and after those of a delivery's.
    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        if from.is_empty() {
            take(header(self.header()));
            for (name, state) in &self.groups {
                take(group(name, state.cursor));
                for (member, state) in &state.consumers {
                    take(consumer(name, member, state));
                }
            }
        }
        let mut name = from.get(1..).unwrap_or_default();
        let id = take_id(&mut name).unwrap_or(Id::MIN);
        let is_past_entries = from.first() == Some(&DELIVERY);

        let entries = self.entries.range(id..).take_while(|_| !is_past_entries).map(|(id, fields)| entry(id, fields));
        let groups = self.groups.range::<[u8], _>((Bound::Included(name), Bound::Unbounded));
        let deliveries = groups.flat_map(|(group, state)| {
            let start = if is_past_entries && **group == *name { id } else { Id::MIN };
            state.pending.range(start..).map(move |(id, state)| delivery(group, *id, state))
        });
        let mut rest = entries.chain(deliveries);
        while take(rest.next()?) {}
        rest.next().map(|row| row.name)
    }

    /// A row of a page may refer to a group, a consumer or an ID that is newer than the first page. It is skipped, and
    /// comes again among the changes, after what it refers to.
    fn merge(&mut self, rows: Vec<Row>, hasher: Hasher) -> Result<Vec<Row>, FormatError> {
        let mut edit = Edit::recorded(self, hasher);
        for Row { name, value } in &rows {
            match value {
                Some(value) => edit.put_row(name, value)?,
                None => edit.remove_row(name)?,
            };
        }
        Ok(edit.changes.rows.unwrap_or_default())
    }
}

impl Edit<'_, Stream> {
    /// Stores a row. Returns false, and does nothing, if the stream lacks what the row refers to.
    fn put_row(&mut self, mut name: &[u8], mut value: &[u8]) -> Result<bool, FormatError> {
        let name = &mut name;
        let value = &mut value;
        let [kind] = take(name)?;
        match kind {
            HEADER => {
                let last_id = take_id(value)?;
                let deleted_id = take_id(value)?;
                let added = take_count(value)?.ok_or(FormatError::ELEMENT)?;
                self.set_header(Header { last_id, deleted_id, added });
                // `XSETID` can lower the last ID after entries were deleted. Their removals may come in a later merge,
                // and the rows saved until then could not be loaded.
                self.remove_range(self.entries.range(..=last_id).len()..self.entries.len());
                Ok(true)
            }
            ENTRY => {
                let id = take_id(name)?;
                if id > self.header().last_id {
                    return Ok(false);
                }
                self.remove(id);
                self.value.entries.set(id, Some(value));
                self.changes.put(|| entry(id, value));
                Ok(true)
            }
            GROUP => {
                self.set_cursor(name, Cursor { last_id: take_id(value)?, read: take_count(value)? });
                Ok(true)
            }
            CONSUMER => {
                let (group, name) = split_consumer(name)?;
                let seen_ms = u64::from_be_bytes(take(value)?);
                let active_ms = take(value).ok().map(u64::from_be_bytes);
                // The consumer may have been deleted and created again, and must not keep its old time then.
                if let Some(old) = self.value.groups.get_mut(group).and_then(|group| group.consumers.get_mut(name)) {
                    old.active_ms = None;
                }
                Ok(self.touch_consumer(group, name, seen_ms, active_ms))
            }
            DELIVERY => {
                let id = take_id(name)?;
                let at_ms = u64::from_be_bytes(take(value)?);
                let count = take_count(value)?.ok_or(FormatError::ELEMENT)?;
                Ok(self.deliver(name, id, Delivery { consumer: (*value).into(), at_ms, count }))
            }
            _ => Err(FormatError::ELEMENT),
        }
    }

    /// Removes a row with those that refer to it. Returns whether it existed.
    fn remove_row(&mut self, mut name: &[u8]) -> Result<bool, FormatError> {
        let name = &mut name;
        let [kind] = take(name)?;
        match kind {
            ENTRY => Ok(self.remove(take_id(name)?)),
            GROUP => Ok(self.remove_group(name)),
            CONSUMER => {
                let (group, name) = split_consumer(name)?;
                Ok(self.remove_consumer(group, name).is_some())
            }
            DELIVERY => {
                let id = take_id(name)?;
                Ok(self.acknowledge(name, id))
            }
            _ => Err(FormatError::ELEMENT),
        }
    }
}

pub(super) fn header(Header { last_id, deleted_id, added }: Header) -> Row {
    row(&[&[HEADER]], &[&last_id.0.to_be_bytes(), &deleted_id.0.to_be_bytes(), &added.to_be_bytes()])
}

pub(super) fn entry(id: Id, fields: &[u8]) -> Row {
    row(&[&[ENTRY], &id.0.to_be_bytes()], &[fields])
}

pub(super) fn group(name: &[u8], Cursor { last_id, read }: Cursor) -> Row {
    row(&[&[GROUP], name], &[&last_id.0.to_be_bytes(), &read.unwrap_or(-1).to_be_bytes()])
}

pub(super) fn consumer(group: &[u8], name: &[u8], Consumer { seen_ms, active_ms, .. }: &Consumer) -> Row {
    let times = [&seen_ms.to_be_bytes(), active_ms.map(u64::to_be_bytes).as_slice().as_flattened()].concat();
    row(&[&[CONSUMER], &(group.len() as u32).to_be_bytes(), group, name], &[&times])
}

pub(super) fn delivery(group: &[u8], id: Id, Delivery { consumer, at_ms, count }: &Delivery) -> Row {
    row(&[&[DELIVERY], &id.0.to_be_bytes(), group], &[&at_ms.to_be_bytes(), &count.to_be_bytes(), consumer])
}

fn row(name: &[&[u8]], value: &[&[u8]]) -> Row {
    Row { name: name.concat(), value: Some(value.concat()) }
}

/// Splits the name of a consumer's row, after its first byte, into the group and the consumer.
fn split_consumer(mut name: &[u8]) -> Result<(&[u8], &[u8]), FormatError> {
    let len = u32::from_be_bytes(take(&mut name)?);
    name.split_at_checked(len as usize).ok_or(FormatError::ELEMENT)
}

/// Takes the next `N` bytes.
fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], FormatError> {
    bytes.split_off(..N).and_then(|taken| taken.try_into().ok()).ok_or(FormatError::ELEMENT)
}

fn take_id(bytes: &mut &[u8]) -> Result<Id, FormatError> {
    take(bytes).map(u128::from_be_bytes).map(Id)
}

/// Takes a count. A negative one represents `None`, which means unknown.
fn take_count(bytes: &mut &[u8]) -> Result<Option<i64>, FormatError> {
    take(bytes).map(i64::from_be_bytes).map(|count| (count >= 0).then_some(count))
}

// The first byte of a row's name.
const HEADER: u8 = 0;
const ENTRY: u8 = 1;
const GROUP: u8 = 2;
const CONSUMER: u8 = 3;
const DELIVERY: u8 = 4;
/// The memory of a stream without entries and groups.
const STREAM_OVERHEAD: usize = 128;
/// The memory of an entry besides its fields: its length and ID in its block, and its share of the tree.
const ENTRY_OVERHEAD: usize = 6;
/// The memory of any other row besides its bytes. Keys that ascend leave the nodes of a B-tree half full.
const ROW_OVERHEAD: usize = 96;
