//! A key's [`Record`]: the form in which its entry is saved in a row, or sent to another keyspace.
//!
//! The elements of a collection have rows of their own, under its `id`. So have the bytes of a long string
//! (`fragments.rs`), but a record that is sent has the whole string.

use prost::Message;

use super::entry::{Entry, Key};
use super::entry_meta::VERSION_MAX;
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::value::Value;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    /// The type as `TYPE` reports it.
    #[prost(string, tag = "1")]
    pub(super) type_name: String,
    /// The keyspace's change counter at the last write of the key. `WATCH` compares it.
    #[prost(uint64, tag = "2")]
    pub(super) version: u64,
    #[prost(uint64, optional, tag = "3")]
    pub(super) deadline: Option<u64>,
    /// The value of a string. Empty for a collection.
    #[prost(bytes = "vec", tag = "4")]
    pub(super) string: Vec<u8>,
    /// The ID of a collection.
    #[prost(uint64, tag = "5")]
    pub(super) id: u64,
    /// In a hash, the counter that numbers its fields in the order of their insertion.
    #[prost(uint64, tag = "6")]
    pub(super) sequence: u64,
    /// The length of a string whose bytes are saved in fragments, or else 0.
    #[prost(uint32, tag = "7")]
    pub(super) long_len: u32,
    /// Whether those fragments are many small ones.
    #[prost(bool, tag = "8")]
    pub(super) is_split: bool,
}

impl Record {
    pub(super) fn of(entry: &Entry) -> Self {
        let mut record = Self::default();
        record.set_to(entry);
        record
    }

    /// Returns the record for the row of the key. It leaves the bytes of a long string to the fragments.
    pub(super) fn saved(entry: &Entry) -> Self {
        let len = entry.string().map_or(0, <[u8]>::len);
        if !is_long(len) {
            return Self::of(entry);
        }
        let (version, deadline) = (entry.version(), entry.deadline());
        Self { version, deadline, long_len: len as u32, is_split: entry.is_split(), ..Self::stub(entry) }
    }

    /// Like [`Self::of`], without the value of a string and without the deadline.
    pub(super) fn stub(entry: &Entry) -> Self {
        Self { type_name: entry.type_name().to_owned(), sequence: sequence_of(entry), ..Self::default() }
    }

    /// Gives an entry that is in no table this record's deadline and counter.
    pub(super) fn update(&self, entry: &mut Entry) {
        entry.set_deadline(self.deadline);
        set_sequence(entry, self.sequence);
    }

    /// Like [`Self::of`], but reuses the buffers.
    pub(super) fn set_to(&mut self, entry: &Entry) {
        entry.type_name().clone_into(&mut self.type_name);
        entry.string().unwrap_or_default().clone_into(&mut self.string);
        self.version = entry.version();
        self.deadline = entry.deadline();
        self.id = entry.id();
        self.sequence = sequence_of(entry);
    }

    /// Builds the entry of the key `name`. A collection is still empty.
    pub(super) fn to_entry(&self, hasher: Hasher, name: &[u8]) -> Result<Entry, FormatError> {
        if self.id > VERSION_MAX {
            return Err(FormatError("collection id"));
        }
        let key = Key { name, hash: hasher.short(name) };
        let mut entry = match Value::empty_collection(&self.type_name) {
            Some(value) => Entry::with_value(key, value, self.id, self.deadline),
            None if self.type_name == "string" => Entry::with_string(key, &self.string, self.deadline),
            None => return Err(FormatError("value type")),
        };
        set_sequence(&mut entry, self.sequence);
        if self.version > VERSION_MAX {
            return Err(FormatError("key version"));
        }
        entry.meta.set_version(self.version);
        Ok(entry)
    }
}

/// Whether a string of this length has fragments.
pub(crate) const fn is_long(len: usize) -> bool {
    len > SHORT_BYTES_MAX
}

pub(super) fn sequence_of(entry: &Entry) -> u64 {
    if let Some(Value::Hash(hash)) = entry.value() { hash.sequence() } else { 0 }
}

pub(super) fn set_sequence(entry: &mut Entry, sequence: u64) {
    if let Some(Value::Hash(hash)) = entry.value_mut() {
        hash.set_sequence(sequence);
    }
}

/// The longest string that is saved in the row of its key.
pub(super) const SHORT_BYTES_MAX: usize = 4096;
