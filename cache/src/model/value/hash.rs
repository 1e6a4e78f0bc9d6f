//! A hash: fields with values. A small one lists its fields in the order of insertion, as in Redis.
//!
//! A field may have a deadline. One below `ABSOLUTE` is in elapsed time, and any other stands for a time of day. The
//! hash knows no time: the keyspace hides and removes the fields that have expired.
//!
//! Each field has a *sequence number*, which gives the order of insertion. A field is saved as one *row* on disk.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Collection, Edit, LISTPACK_STRING_MAX, Row, merge_each, page_of_table};
use crate::model::deadlines::ABSOLUTE;
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct Hash {
    fields: Table<Field>,
    hasher: Hasher,
    /// The bytes of all fields.
    payload: usize,
    /// The sequence number of the next new field.
    pub(crate) sequence: u64,
    /// The deadline, the name's hash code and the sequence number of each field that expires.
    deadlines: BTreeSet<(u64, u32, u64)>,
}

#[derive(Clone, Debug)]
pub(crate) struct Field {
    /// The name, the value, and 8 bytes of deadline if there is one.
    bytes: Box<[u8]>,
    name_len: u32,
    hash: u32,
    /// The sequence number, and [`HAS_DEADLINE`].
    tag: u64,
}

impl Hash {
    pub(super) fn new(hasher: Hasher) -> Self {
        Self { fields: Table::new(), hasher, payload: 0, sequence: 0, deadlines: BTreeSet::new() }
    }

    pub(crate) fn table(&self) -> &Table<Field> {
        &self.fields
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.field(name).map(Field::value)
    }

    pub(crate) fn field(&self, name: &[u8]) -> Option<&Field> {
        self.fields.lookup(self.hasher.short(name), name)
    }

    /// The earliest deadline in elapsed time, and the earliest that is a time of day.
    pub(crate) fn first_deadlines(&self) -> [Option<u64>; 2] {
        [0..ABSOLUTE, ABSOLUTE..u64::MAX].map(|range| self.expiring(range).next().and_then(Field::deadline))
    }

    /// Iterates over the fields whose deadlines are in the range, earliest first.
    pub(crate) fn expiring(&self, Range { start, end }: Range<u64>) -> impl Iterator<Item = &Field> {
        self.deadlines.range((start, 0, 0)..(end.max(start), 0, 0)).map(|&(_, hash, sequence)| {
            let place = self.fields.find(hash, |field| field.sequence() == sequence);
            &self.fields[place.expect("every deadline belongs to a field")]
        })
    }

    /// Whether Redis would keep this many fields in a listpack, and so in the order of insertion.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX
    }

    /// Returns the fields in the order of a reply.
    pub(crate) fn ordered(&self) -> Vec<&Field> {
        let mut fields: Vec<_> = self.fields.iter().collect();
        if self.is_small() {
            fields.sort_unstable_by_key(|field| field.sequence());
        }
        fields
    }

    /// Stores a field. It keeps its sequence number, or gets `sequence` if it is new.
    fn put(&mut self, name: &[u8], value: &[u8], deadline: Option<u64>, sequence: u64) {
        let hash = self.hasher.short(name);
        let trailer = deadline.map(u64::to_be_bytes);
        let found = self.fields.search(hash, name);
        let sequence = found.map_or(sequence, |place| self.fields[place].sequence());
        let field = Field {
            bytes: [name, value, trailer.as_slice().as_flattened()].concat().into(),
            name_len: name.len() as u32,
            hash,
            tag: sequence | deadline.map_or(0, |_| HAS_DEADLINE),
        };
        self.payload += field.bytes.len();
        match found {
            Ok(place) => {
                let old = std::mem::replace(&mut self.fields[place], field);
                self.forget(&old);
            }
            Err(place) => self.fields.insert(place, field),
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, hash, sequence));
        }
    }

    /// Takes a field that has left the table out of the size and the index of deadlines.
    fn forget(&mut self, field: &Field) {
        self.payload -= field.bytes.len();
        if let Some(deadline) = field.deadline() {
            self.deadlines.remove(&(deadline, field.hash, field.sequence()));
        }
    }

    /// Frees one element with each step.
    pub(super) fn into_steps(self) -> impl Iterator<Item = ()> {
        self.fields.into_items().map(drop).chain(self.deadlines.into_iter().map(drop))
    }
}

impl Edit<'_, Hash> {
    /// Replaces the value and the deadline. Returns whether the field is new.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8], deadline: Option<u64>) -> bool {
        let len = self.len();
        let next = self.sequence;
        self.value.put(name, value, deadline, next);
        // The counter advances even for a field that exists. It wraps around below the bit `HAS_DEADLINE`.
        self.value.sequence = (next + 1) % HAS_DEADLINE;
        self.changes.put(|| self.value.field(name).expect("it was just stored").row());
        self.len() > len
    }

    /// Replaces the value and keeps the deadline.
    pub(crate) fn update(&mut self, name: &[u8], value: &[u8]) {
        self.insert(name, value, self.field(name).and_then(Field::deadline));
    }

    /// Sets or removes the deadline of a field. Does nothing if the field is missing.
    pub(crate) fn set_deadline(&mut self, name: &[u8], deadline: Option<u64>) {
        if let Some(value) = self.get(name).map(<[u8]>::to_vec) {
            self.insert(name, &value, deadline);
        }
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Ok(place) = self.fields.search(self.hasher.short(name), name) else { return false };
        let field = self.value.fields.remove(place);
        self.value.forget(&field);
        self.changes.delete(name);
        true
    }
}

impl Field {
    pub(crate) fn value(&self) -> &[u8] {
        let end = self.bytes.len() - if self.tag & HAS_DEADLINE == 0 { 0 } else { 8 };
        self.bytes.get(self.name_len as usize..end).unwrap_or_default()
    }

    /// The last millisecond in which the field exists.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.bytes.last_chunk().filter(|_| self.tag & HAS_DEADLINE != 0).copied().map(u64::from_be_bytes)
    }

    fn sequence(&self) -> u64 {
        self.tag & !HAS_DEADLINE
    }

    /// Returns the saved form. Its value is 8 bytes of `tag`, the field's value, and the deadline if there is one.
    fn row(&self) -> Row {
        let (name, rest) = self.bytes.split_at(self.name_len as usize);
        Row { name: name.to_vec(), value: Some([&self.tag.to_be_bytes(), rest].concat()) }
    }
}

impl Item for Field {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        self.bytes.split_at(self.name_len as usize).0
    }
}

impl Collection for Hash {
    fn len(&self) -> usize {
        self.fields.len()
    }

    fn bytes(&self) -> usize {
        self.payload + self.len() * FIELD_OVERHEAD + self.deadlines.len() * DEADLINE_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        let is_short = |field: &Field| field.name().len().max(field.value().len()) <= LISTPACK_STRING_MAX;
        match self.is_small() && self.fields.iter().all(is_short) {
            true if self.deadlines.is_empty() => "listpack",
            true => "listpackex",
            false => "hashtable",
        }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for field in self.fields.iter() {
            visit(field.row());
        }
    }

    fn load(&mut self, name: &[u8], row: &[u8]) -> Result<(), FormatError> {
        let (tag, rest) = row.split_first_chunk().ok_or(FormatError::ELEMENT)?;
        let tag = u64::from_be_bytes(*tag);
        if tag & HAS_DEADLINE == 0 {
            self.put(name, rest, None, tag);
        } else {
            let (value, deadline) = rest.split_last_chunk().ok_or(FormatError::ELEMENT)?;
            self.put(name, value, Some(u64::from_be_bytes(*deadline)), tag & !HAS_DEADLINE);
        }
        Ok(())
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        page_of_table(&self.fields, from, |field| take(field.row()))
    }

    fn merge(&mut self, rows: Vec<Row>) -> Result<Vec<Row>, FormatError> {
        merge_each(self, rows, |edit, name| edit.remove(name))
    }
}

/// Redis' `hash-max-listpack-entries`.
const SMALL_LEN_MAX: usize = 512;
const FIELD_OVERHEAD: usize = 52;
const DEADLINE_OVERHEAD: usize = 40;
const HAS_DEADLINE: u64 = 1 << 63;
