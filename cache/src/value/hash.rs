//! A hash: fields with values. A small one lists its fields in the order of insertion, as in Redis.

use super::{Collection, Edit, LISTPACK_STRING_MAX, Row};
use crate::hash::Hasher;
use crate::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct Hash {
    fields: Table<Field>,
    hasher: Hasher,
    payload: usize,
    /// The sequence number of the next new field.
    pub(crate) sequence: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Field {
    /// The name, then the value.
    bytes: Box<[u8]>,
    name_len: u32,
    hash: u32,
    sequence: u64,
}

impl Hash {
    pub(super) fn new(hasher: Hasher) -> Self {
        Self { fields: Table::new(), hasher, payload: 0, sequence: 0 }
    }

    pub(crate) fn table(&self) -> &Table<Field> {
        &self.fields
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.fields.lookup(self.hasher.short(name), name).map(Field::value)
    }

    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX
    }

    pub(crate) fn ordered(&self) -> Vec<&Field> {
        let mut fields: Vec<_> = self.fields.iter().collect();
        if self.is_small() {
            fields.sort_unstable_by_key(|field| field.sequence);
        }
        fields
    }

    /// Returns the field's sequence number, which is `sequence` if the field is new.
    fn put(&mut self, name: &[u8], value: &[u8], sequence: u64) -> u64 {
        let (hash, bytes) = (self.hasher.short(name), [name, value].concat().into_boxed_slice());
        self.payload += bytes.len();
        match self.fields.search(hash, name) {
            Ok(place) => {
                self.payload -= std::mem::replace(&mut self.fields[place].bytes, bytes).len();
                self.fields[place].sequence
            }
            Err(place) => {
                self.fields.insert(place, Field { bytes, name_len: name.len() as u32, hash, sequence });
                sequence
            }
        }
    }
}

impl Edit<'_, Hash> {
    /// Returns whether the field is new.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8]) -> bool {
        let next = self.sequence;
        let sequence = self.value.put(name, value, next);
        self.value.sequence = next.wrapping_add(1);
        self.changes.put(|| row(name, value, sequence));
        sequence == next
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Ok(place) = self.fields.search(self.hasher.short(name), name) else { return false };
        self.value.payload -= self.value.fields.remove(place).bytes.len();
        self.changes.delete(name);
        true
    }
}

impl Field {
    pub(crate) fn value(&self) -> &[u8] {
        self.bytes.split_at(self.name_len as usize).1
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
        self.payload + self.len() * FIELD_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        let is_short = |field: &Field| field.name().len().max(field.value().len()) <= LISTPACK_STRING_MAX;
        if self.is_small() && self.fields.iter().all(is_short) { "listpack" } else { "hashtable" }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        self.fields.iter().for_each(|field| visit(row(field.name(), field.value(), field.sequence)));
    }

    fn load(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let (sequence, value) = value.split_first_chunk()?;
        self.put(name, value, u64::from_be_bytes(*sequence));
        Some(())
    }
}

fn row(name: &[u8], value: &[u8], sequence: u64) -> Row {
    Row { name: name.to_vec(), value: Some([&sequence.to_be_bytes(), value].concat()) }
}

/// Redis' `hash-max-listpack-entries`.
const SMALL_LEN_MAX: usize = 512;
const FIELD_OVERHEAD: usize = 52;
