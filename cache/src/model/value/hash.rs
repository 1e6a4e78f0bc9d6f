//! A hash: fields with values. A small one lists its fields in the order of insertion, as in Redis.
//!
//! A field may have a deadline. One below `ABSOLUTE` is in elapsed time, and any other represents a wall-clock time.
//! The hash knows no time: the keyspace hides and removes the fields that have expired. Only the large form has an
//! index of deadlines, so a hash is packed only while no field has one.
//!
//! Each field has a sequence number, which gives the order of insertion. A field is saved as one row on disk.

use std::collections::BTreeSet;
use std::ops::Range;

use super::elements::{Elements, Form};
use super::packed::{Element, Packed, Reader, Writer, fits};
use super::{Collection, Edit, LARGE_OVERHEAD, LISTPACK_STRING_MAX, Row, merge_each};
use crate::model::deadlines::ABSOLUTE;
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct Hash(Form<LargeHash>);

#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    name: &'a [u8],
    value: &'a [u8],
    deadline: Option<u64>,
    sequence: u64,
}

#[derive(Clone, Debug)]
struct LargeHash {
    fields: Table<StoredField>,
    hasher: Hasher,
    /// The bytes of all fields.
    payload: usize,
    /// See [`Hash::sequence`].
    sequence: u64,
    /// The deadline, the name's hash code and the sequence number of each field that expires.
    deadlines: BTreeSet<(u64, u32, u64)>,
}

#[derive(Clone, Debug)]
pub(crate) struct StoredField {
    /// The name, the value, and 8 bytes of deadline if there is one.
    bytes: Box<[u8]>,
    name_len: u32,
    hash: u32,
    /// See [`Field::tag`].
    tag: u64,
}

impl Hash {
    pub(super) fn new() -> Self {
        Self(Form::Packed(Packed::default()))
    }

    pub(crate) fn elements(&self) -> Elements<'_, Field<'_>> {
        match &self.0 {
            Form::Packed(packed) => Elements::Packed(packed),
            Form::Large(large) => Elements::Table(&large.fields),
        }
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.field(name).map(Field::value)
    }

    pub(crate) fn field(&self, name: &[u8]) -> Option<Field<'_>> {
        match &self.0 {
            Form::Packed(packed) => packed.get(name),
            Form::Large(large) => large.fields.lookup(large.hasher.short(name), name).map(Field::of),
        }
    }

    /// The sequence number of the next new field.
    pub(crate) fn sequence(&self) -> u64 {
        match &self.0 {
            Form::Packed(packed) => packed.counter(),
            Form::Large(large) => large.sequence,
        }
    }

    /// Restores the [counter](Self::sequence). That does not change [`Collection::bytes`].
    pub(crate) fn set_sequence(&mut self, sequence: u64) {
        // The number may come from a corrupt row.
        let sequence = sequence % HAS_DEADLINE;
        match &mut self.0 {
            Form::Packed(packed) => packed.set_counter(sequence),
            Form::Large(large) => large.sequence = sequence,
        }
    }

    /// The earliest deadline in elapsed time, and the earliest that is a wall-clock time.
    pub(crate) fn first_deadlines(&self) -> [Option<u64>; 2] {
        [0..ABSOLUTE, ABSOLUTE..u64::MAX].map(|range| self.expiring(range).next().and_then(Field::deadline))
    }

    /// Iterates over the fields whose deadlines are in the range, earliest first.
    pub(crate) fn expiring(&self, range: Range<u64>) -> impl Iterator<Item = Field<'_>> {
        self.0.large().map(|large| large.expiring(range)).into_iter().flatten()
    }

    /// Whether Redis would keep this many fields in a listpack, and so in the order of insertion.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX
    }

    /// Returns the fields in the order of a reply.
    pub(crate) fn ordered(&self) -> Vec<Field<'_>> {
        let mut fields: Vec<_> = self.elements().iter().collect();
        if self.is_small() {
            fields.sort_unstable_by_key(|field| field.sequence);
        }
        fields
    }

    /// Stores a field and sets the [counter](Self::sequence). A field that exists keeps its sequence number.
    fn put(&mut self, field: Field<'_>, counter: u64, hasher: Hasher) {
        if let Form::Packed(packed) = &mut self.0
            && field.deadline.is_none()
        {
            let sequence = packed.get::<Field>(field.name).map_or(field.sequence, |old| old.sequence);
            if let Some(changed) = packed.with(Field { sequence, ..field }, counter) {
                *packed = changed;
                return;
            }
        }
        let large = self.0.expand(|packed| LargeHash::of(packed, hasher));
        large.put(field);
        large.sequence = counter;
        // The field may have lost a long value, or the last deadline of the hash.
        self.pack_if_small();
    }

    /// Removes a field if it exists.
    fn delete(&mut self, name: &[u8]) {
        match &mut self.0 {
            Form::Packed(packed) => {
                let Some(at) = packed.position::<Field>(name) else { return };
                *packed = packed.without::<Field>(at..at + 1);
            }
            Form::Large(large) => {
                large.delete(name);
                self.pack_if_small();
            }
        }
    }

    fn pack_if_small(&mut self) {
        if self.0.large().is_some_and(|large| large.deadlines.is_empty() && fits(large.fields.len(), large.payload)) {
            let packed = Packed::of(self.elements().iter(), self.sequence());
            self.0 = Form::Packed(packed);
        }
    }
}

impl Edit<'_, Hash> {
    /// Replaces the value and the deadline. Returns whether the field is new.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8], deadline: Option<u64>) -> bool {
        let len = self.len();
        let sequence = self.sequence();
        self.changes.keep(|| self.value.field(name).map_or_else(|| Row::missing(name), Field::row));
        // The counter advances even for a field that exists. It wraps around below the bit `HAS_DEADLINE`.
        self.value.put(Field { name, value, deadline, sequence }, (sequence + 1) % HAS_DEADLINE, self.hasher);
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
        let len = self.len();
        self.changes.keep(|| self.value.field(name).map_or_else(|| Row::missing(name), Field::row));
        self.value.delete(name);
        let existed = self.len() < len;
        if existed {
            self.changes.delete(name);
        }
        existed
    }
}

impl LargeHash {
    fn of(packed: &Packed, hasher: Hasher) -> Self {
        let sequence = packed.counter();
        let mut large = Self { fields: Table::new(), hasher, payload: 0, sequence, deadlines: BTreeSet::new() };
        for field in packed.iter::<Field>() {
            large.put(field);
        }
        large
    }

    fn expiring(&self, Range { start, end }: Range<u64>) -> impl Iterator<Item = Field<'_>> {
        self.deadlines.range((start, 0, 0)..(end.max(start), 0, 0)).map(|&(_, hash, sequence)| {
            let place = self.fields.find(hash, |field| Field::of(field).sequence == sequence);
            Field::of(&self.fields[place.expect("every deadline belongs to a field")])
        })
    }

    /// Stores a field. One that exists keeps its sequence number.
    fn put(&mut self, field: Field<'_>) {
        let Field { name, value, deadline, sequence } = field;
        let hash = self.hasher.short(name);
        let trailer = deadline.map(u64::to_be_bytes);
        let found = self.fields.search(hash, name);
        let sequence = found.map_or(sequence, |place| Field::of(&self.fields[place]).sequence);
        let stored = StoredField {
            bytes: [name, value, trailer.as_slice().as_flattened()].concat().into(),
            name_len: name.len() as u32,
            hash,
            tag: Field { sequence, ..field }.tag(),
        };
        self.payload += stored.bytes.len();
        match found {
            Ok(place) => {
                let old = std::mem::replace(&mut self.fields[place], stored);
                self.forget(&old);
            }
            Err(place) => self.fields.insert(place, stored),
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, hash, sequence));
        }
    }

    fn delete(&mut self, name: &[u8]) {
        let Ok(place) = self.fields.search(self.hasher.short(name), name) else { return };
        let stored = self.fields.remove(place);
        self.forget(&stored);
    }

    /// Takes a field that has left the table out of the size and the index of deadlines.
    fn forget(&mut self, stored: &StoredField) {
        self.payload -= stored.bytes.len();
        if let Field { deadline: Some(deadline), sequence, .. } = Field::of(stored) {
            self.deadlines.remove(&(deadline, stored.hash, sequence));
        }
    }
}

impl<'a> Field<'a> {
    pub(crate) fn value(self) -> &'a [u8] {
        self.value
    }

    /// The last millisecond in which the field exists.
    pub(crate) fn deadline(self) -> Option<u64> {
        self.deadline
    }

    /// The sequence number, and [`HAS_DEADLINE`].
    fn tag(self) -> u64 {
        self.sequence | self.deadline.map_or(0, |_| HAS_DEADLINE)
    }

    /// Splits `rest` into the value and the deadline that the [tag](Self::tag) announces. `None` if it is too short.
    fn parse(name: &'a [u8], tag: u64, rest: &'a [u8]) -> Option<Self> {
        if tag & HAS_DEADLINE == 0 {
            return Some(Self { name, value: rest, deadline: None, sequence: tag });
        }
        let (value, deadline) = rest.split_last_chunk()?;
        Some(Self { name, value, deadline: Some(u64::from_be_bytes(*deadline)), sequence: tag & !HAS_DEADLINE })
    }
}

/// A packed field is its name, its value and its sequence number.
impl<'a> Element<'a> for Field<'a> {
    type Stored = StoredField;

    fn of(stored: &'a StoredField) -> Self {
        let (name, rest) = stored.bytes.split_at(stored.name_len as usize);
        Self::parse(name, stored.tag, rest).expect("the deadline is stored with its tag")
    }

    fn read(reader: &mut Reader<'a>) -> Self {
        Self { name: reader.string(), value: reader.string(), deadline: None, sequence: reader.number() }
    }

    fn write(self, writer: &mut Writer) {
        writer.string(self.name);
        writer.string(self.value);
        writer.number(self.sequence);
    }

    fn name(self) -> &'a [u8] {
        self.name
    }

    /// The row's value is 8 bytes of [tag](Self::tag), the field's value, and the deadline if there is one.
    fn row(self) -> Row {
        let trailer = self.deadline.map(u64::to_be_bytes);
        let value = [&self.tag().to_be_bytes(), self.value, trailer.as_slice().as_flattened()].concat();
        Row { name: self.name.to_vec(), value: Some(value) }
    }

    fn payload(self) -> usize {
        self.name.len() + self.value.len()
    }
}

impl Item for StoredField {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        self.bytes.split_at(self.name_len as usize).0
    }
}

impl Collection for Hash {
    fn len(&self) -> usize {
        self.elements().len()
    }

    fn bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.bytes(),
            Form::Large(large) => {
                LARGE_OVERHEAD + large.payload + self.len() * FIELD_OVERHEAD + large.deadlines.len() * DEADLINE_OVERHEAD
            }
        }
    }

    fn expanded_bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.bytes() + packed.len() * FIELD_OVERHEAD,
            Form::Large(_) => self.bytes(),
        }
    }

    fn encoding(&self) -> &'static str {
        let is_short = |field: Field| field.name.len().max(field.value.len()) <= LISTPACK_STRING_MAX;
        match self.is_small() && self.elements().iter().all(is_short) {
            true if self.0.large().is_none_or(|large| large.deadlines.is_empty()) => "listpack",
            true => "listpackex",
            false => "hashtable",
        }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for field in self.elements().iter() {
            visit(field.row());
        }
    }

    fn load(&mut self, name: &[u8], row: &[u8], hasher: Hasher) -> Result<(), FormatError> {
        let (tag, rest) = row.split_first_chunk().ok_or(FormatError::ELEMENT)?;
        let field = Field::parse(name, u64::from_be_bytes(*tag), rest).ok_or(FormatError::ELEMENT)?;
        self.put(field, self.sequence(), hasher);
        Ok(())
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        self.elements().page(from, take)
    }

    fn merge(&mut self, rows: Vec<Row>, hasher: Hasher) -> Result<Vec<Row>, FormatError> {
        merge_each(self, rows, hasher, |edit, name| edit.remove(name))
    }
}

/// Redis' `hash-max-listpack-entries`.
const SMALL_LEN_MAX: usize = 512;
const FIELD_OVERHEAD: usize = 52;
const DEADLINE_OVERHEAD: usize = 40;
const HAS_DEADLINE: u64 = 1 << 63;
