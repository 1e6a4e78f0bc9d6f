//! The rows of a stream, as described in `docs/internals/formats-cache.md`. A row sorts after those that it refers to.

use super::{Consumer, Cursor, Delivery, Header, Id, Stream};
use crate::model::value::{Collection, Edit, Row};

impl Collection for Stream {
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
        self.entries.iter().for_each(|(id, fields)| visit(entry(*id, fields)));
        for (name, state) in &self.groups {
            visit(group(name, state.cursor));
            state.consumers.iter().for_each(|(member, state)| visit(consumer(name, member, state)));
            state.pending.iter().for_each(|(id, state)| visit(delivery(name, *id, state)));
        }
    }

    fn load(&mut self, mut name: &[u8], mut value: &[u8]) -> Option<()> {
        let (name, value) = (&mut name, &mut value);
        match *name.split_off_first()? {
            HEADER => {
                let (last_id, deleted_id) = (take_id(value)?, take_id(value)?);
                self.header = Some(Header { last_id, deleted_id, added: take_count(value)?? });
            }
            ENTRY => {
                let id = take_id(name).filter(|id| *id <= self.header().last_id && !self.entries.contains_key(id))?;
                self.size.add(value.len());
                self.entries.insert(id, (*value).into());
            }
            GROUP => {
                Edit::new(self, false).set_cursor(name, Cursor { last_id: take_id(value)?, read: take_count(value)? })
            }
            CONSUMER => {
                let len = u32::from_be_bytes(take(name)?);
                let (group, name) = name.split_at_checked(len as usize)?;
                let (seen_ms, active_ms) = (u64::from_be_bytes(take(value)?), take(value).map(u64::from_be_bytes));
                Edit::new(self, false).touch_consumer(group, name, seen_ms, active_ms)?;
            }
            DELIVERY => {
                let (id, at_ms, count) = (take_id(name)?, u64::from_be_bytes(take(value)?), take_count(value)??);
                Edit::new(self, false).deliver(name, id, Delivery { consumer: (*value).into(), at_ms, count })?;
            }
            _ => return None,
        }
        Some(())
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

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_id(bytes: &mut &[u8]) -> Option<Id> {
    take(bytes).map(u128::from_be_bytes).map(Id)
}

/// A negative count is unknown.
fn take_count(bytes: &mut &[u8]) -> Option<Option<i64>> {
    take(bytes).map(i64::from_be_bytes).map(|count| (count >= 0).then_some(count))
}

// The first byte of a row's name.
const HEADER: u8 = 0;
const ENTRY: u8 = 1;
const GROUP: u8 = 2;
const CONSUMER: u8 = 3;
const DELIVERY: u8 = 4;
/// Keys that ascend leave the nodes of a B-tree half full.
const ROW_OVERHEAD: usize = 96;
