//! Converts the rows of cluster version 31 to those of version 34, which every later release reads.
//!
//! The tables and tags are numbers here, because they belong to those two versions and must not follow later changes.

use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes};
use triune_member::api::FIRST_GROUP;
use triune_member::recovery::backup::Row;
use triune_storage::Table;
use triune_transport::GroupId;

use super::fields::{Fields, edit, take};
use super::{Error, MALFORMED, unconvertible};

/// Converts the rows of one group.
pub(super) struct Converter {
    is_data_group: bool,
    /// These wait for the end, because they depend on a later table.
    producers: Vec<(Bytes, Bytes)>,
    /// The keys of the producers that have an open transaction in their partition.
    in_transaction: BTreeSet<Bytes>,
}

impl Converter {
    pub(super) fn new(group: GroupId) -> Self {
        Self { is_data_group: group != FIRST_GROUP, producers: Vec::new(), in_transaction: BTreeSet::new() }
    }

    /// Returns `None` for a row that is dropped, or that [`Self::finish`] returns.
    pub(super) fn convert(&mut self, table: Table, key: Bytes, value: Bytes) -> Result<Option<Row>, Error> {
        let value = match (table.0, &key[..]) {
            (MEMBER, b"mark") => edit(value, applied_state)?,
            (MEMBER, b"groups") => return Ok(None),
            (CACHE, [SLOT_MAP]) => edit(value, |map| map.replace(1, |owned| edit(owned, owned_slots)))?,
            (CACHE, [CACHE_KEY, 1..16, ..]) if self.is_data_group => {
                return Err(unconvertible(
                    "a database other than 0 is sharded. With 0.4.0, run `triune slots gather` and take another backup",
                ));
            }
            (PREPARED_IN_CACHE, [_, ..]) => {
                return Err(unconvertible(
                    "a transaction across groups was in progress. With 0.4.0, stop the clients and take another backup",
                ));
            }
            (QUEUE, []) => edit(value, queue_totals)?,
            (PRODUCERS, _) => {
                self.producers.push((key, value));
                return Ok(None);
            }
            (OPEN_TRANSACTIONS, _) => {
                self.in_transaction.insert(key.clone());
                value
            }
            (OUTBOX, [_, _, _, _, _, ..]) => edit(value, |row| row.replace(3, message_between_groups))?,
            // A share group's progress in a partition now ends with the number of its discarded records.
            (SHARE_GROUPS, key) if is_window(key) => [&value[..], &[0; 8]].concat().into(),
            (TOTAL_ORDER, _) => return Ok(None),
            // These IDs belong to a SQL schema that is replaced, and a new one uses the same numbers again.
            (SOURCE_BATCHES, _) => return Ok(None),
            (SOURCES, _) => edit(value, source_cursor)?,
            (FIRST_OWN_TABLE.., _) => return self.own_row(table, &key, value).map(Some),
            (1..=SOURCE_BATCHES, _) => value,
            _ => {
                return Err(unconvertible(
                    "it has rows of an application's own engine. Copy them with the application",
                ));
            }
        };
        Ok(Some((table, key, Some(value))))
    }

    /// Returns the states of the idempotent producers. Each gets a rank, by which the least recently used is evicted.
    pub(super) fn finish(self) -> impl Iterator<Item = Result<Row, Error>> {
        let convert = move |(place, (key, value)): (u64, (Bytes, Bytes))| {
            let mut producer = Fields::decode(value)?;
            // Such a state has stored no record: it only remembers that the producer's first batch was rejected.
            if producer.number(4).is_some() {
                return Ok(None);
            }
            let rank = producer.number(3).unwrap_or(0) << 24 | place;
            producer.set(4, Some(rank).filter(|_| !self.in_transaction.contains(&key)));
            Ok(Some((Table(PRODUCERS), key, Some(producer.encode()))))
        };
        (0..).zip(self.producers).map(convert).filter_map(Result::transpose)
    }

    /// The audit log and each store of an application had a table of their own. Now they share one.
    fn own_row(&self, table: Table, key: &[u8], value: Bytes) -> Result<Row, Error> {
        if self.is_data_group {
            return Err(unconvertible("an application's store has rows in a data group. Move them to group 0 first"));
        }
        let value = match (table.0, key) {
            (AUDIT_LOG, [b'r', ..]) => edit(value, |totals| {
                totals.retag(4, 3);
                Ok(())
            })?,
            _ => value,
        };
        let key = [&[b'r', table.0 - FIRST_OWN_TABLE], key].concat();
        // A row begins with the index of its last change.
        Ok((Table(PLAIN_STORES), key.into(), Some([&[0; 8], &value[..]].concat().into())))
    }
}

fn applied_state(state: &mut Fields) -> Result<(), Error> {
    if state.number(1) != Some(31) {
        return Err(unconvertible(
            "its cluster version is not 31. With 0.4.0, run `triune upgrade finish` and take another backup",
        ));
    }
    state.set(1, Some(34));
    // Whether revisions are short.
    state.remove(25);
    Ok(())
}

/// There are no memory databases, and a slot has one term in place of one for each class of database.
fn owned_slots(owned: &mut Fields) -> Result<(), Error> {
    owned.set(4, owned.number(4));
    owned.replace(1, |layout| {
        edit(layout, |layout| {
            layout.remove(5);
            Ok(())
        })
    })
}

fn queue_totals(totals: &mut Fields) -> Result<(), Error> {
    // These two paced the eviction of producers. Another field has the first tag now.
    totals.remove(40);
    totals.remove(41);
    totals.replace(20, group_layout)
}

/// The number of data groups takes the place of the number of groups that are numbered from 0.
fn group_layout(layout: Bytes) -> Result<Bytes, Error> {
    edit(layout, |layout| {
        layout.retag(4, 2);
        Ok(())
    })
}

/// A message is a version (2 bytes), a kind and its fields. Only `Open` has changed, which begins with a layout.
fn message_between_groups(message: Bytes) -> Result<Bytes, Error> {
    const OPEN: u8 = 1;
    let mut rest = message.clone();
    let head = take(&mut rest, 3)?;
    if head.last() != Some(&OPEN) {
        return Ok(message);
    }
    let length = rest.try_get_u32().or(Err(MALFORMED))?;
    let layout = group_layout(take(&mut rest, length.into())?)?;
    Ok([&head[..], &(layout.len() as u32).to_be_bytes(), &layout, &rest].concat().into())
}

/// A key begins with the length of the group's ID, that ID, and a letter for the kind of row.
fn is_window(key: &[u8]) -> bool {
    key.split_first_chunk()
        .is_some_and(|(length, rest)| rest.get(usize::from(u16::from_be_bytes(*length))) == Some(&b'o'))
}

/// The cursor says that the IDs of no earlier batch are kept.
fn source_cursor(cursor: &mut Fields) -> Result<(), Error> {
    cursor.set(3, cursor.number(2));
    Ok(())
}

// The tables.
const MEMBER: u8 = 4;
const CACHE: u8 = 8;
const PREPARED_IN_CACHE: u8 = 9;
const QUEUE: u8 = 16;
const PRODUCERS: u8 = 19;
const OPEN_TRANSACTIONS: u8 = 26;
const OUTBOX: u8 = 28;
const SHARE_GROUPS: u8 = 29;
const TOTAL_ORDER: u8 = 30;
const SOURCES: u8 = 42;
const SOURCE_BATCHES: u8 = 43;
const PLAIN_STORES: u8 = 44;
const FIRST_OWN_TABLE: u8 = 200;
const AUDIT_LOG: u8 = 244;

// The first byte of a key in the cache's table.
const CACHE_KEY: u8 = 2;
const SLOT_MAP: u8 = 8;
