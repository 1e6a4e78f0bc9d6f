//! The rows in which a stream is saved: its header, entries, groups, consumers and deliveries.
//!
//! The first byte of a row's name gives its kind, and numbers are big-endian. So a row sorts after those that it refers
//! to, and loading in order always finds them. `docs/internals/formats-cache.md` has the layouts.

use super::{Consumer, Cursor, Delivery, Header, Id, Stream};
use crate::model::error::FormatError;
use crate::model::value::{Collection, Edit, Row};

impl Collection for Stream {
    /// Counts the rows, including the header. So a stream without entries is not empty, and its key stays.
    fn len(&self) -> usize {
        self.header.map_or(0, |_| 1 + self.size.rows)
    }

    fn bytes(&self) -> usize {
        self.size.payload + self.len() * ROW_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        "stream"
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        visit(header(self.header()));
        for (id, fields) in self.entries.iter() {
            visit(entry(*id, fields));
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

    fn load(&mut self, mut name: &[u8], mut value: &[u8]) -> Result<(), FormatError> {
        let name = &mut name;
        let value = &mut value;
        let [kind] = take(name)?;
        let is_valid = match kind {
            HEADER => {
                let last_id = take_id(value)?;
                let deleted_id = take_id(value)?;
                let added = take_count(value)?.ok_or(FormatError::ELEMENT)?;
                self.header = Some(Header { last_id, deleted_id, added });
                true
            }
            ENTRY => {
                let id = take_id(name)?;
                if id > self.header().last_id || self.entries.contains_key(&id) {
                    return Err(FormatError::ELEMENT);
                }
                self.size.add(value.len());
                self.entries.insert(id, (*value).into());
                true
            }
            GROUP => {
                let cursor = Cursor { last_id: take_id(value)?, read: take_count(value)? };
                Edit::unrecorded(self).set_cursor(name, cursor);
                true
            }
            CONSUMER => {
                let len = u32::from_be_bytes(take(name)?);
                let (group, name) = name.split_at_checked(len as usize).ok_or(FormatError::ELEMENT)?;
                let seen_ms = u64::from_be_bytes(take(value)?);
                let active_ms = take(value).ok().map(u64::from_be_bytes);
                Edit::unrecorded(self).touch_consumer(group, name, seen_ms, active_ms)
            }
            DELIVERY => {
                let id = take_id(name)?;
                let at_ms = u64::from_be_bytes(take(value)?);
                let count = take_count(value)?.ok_or(FormatError::ELEMENT)?;
                Edit::unrecorded(self).deliver(name, id, Delivery { consumer: (*value).into(), at_ms, count })
            }
            _ => false,
        };
        if is_valid { Ok(()) } else { Err(FormatError::ELEMENT) }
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

/// Takes the next `N` bytes.
fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], FormatError> {
    bytes.split_off(..N).and_then(|taken| taken.try_into().ok()).ok_or(FormatError::ELEMENT)
}

fn take_id(bytes: &mut &[u8]) -> Result<Id, FormatError> {
    take(bytes).map(u128::from_be_bytes).map(Id)
}

/// Takes a count. A negative one stands for `None`, which means unknown.
fn take_count(bytes: &mut &[u8]) -> Result<Option<i64>, FormatError> {
    take(bytes).map(i64::from_be_bytes).map(|count| (count >= 0).then_some(count))
}

// The first byte of a row's name.
const HEADER: u8 = 0;
const ENTRY: u8 = 1;
const GROUP: u8 = 2;
const CONSUMER: u8 = 3;
const DELIVERY: u8 = 4;
/// The memory of a row besides its bytes. Keys that ascend leave the nodes of a B-tree half full.
const ROW_OVERHEAD: usize = 96;
