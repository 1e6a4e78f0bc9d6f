//! A key with its value: 32 bytes in the table, and for a short string one allocation.
//!
//! A short string with a short key is packed: key, value and deadline share one block of bytes. Everything else is
//! boxed, which for a small collection with a short key makes two allocations: the box and the elements. Only the
//! keyspace changes an entry, because it must count the memory and index the deadline.

use std::mem;
use std::sync::Arc;

use super::entry_meta::EntryMeta;
use super::label::Label;
use super::usage::Usage;
use crate::model::deadlines::Expiring;
use crate::model::error::{Error, Result};
use crate::model::table::Item;
use crate::model::value::{Collection, Value, Variant};

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    body: Body,
    /// The version and the access time.
    pub(super) meta: EntryMeta,
    hash: u32,
    /// The recent accesses, for eviction.
    pub(super) usage: Usage,
    /// The length of the key in a packed body. With [`EntryMeta::has_deadline`] it tells where the string lies.
    key_len: u8,
}

#[derive(Clone, Debug)]
enum Body {
    /// The key, the string, and 8 bytes of deadline if there is one.
    Packed(Box<[u8]>),
    Boxed(Box<Boxed>),
}

#[derive(Clone, Debug)]
struct Boxed {
    label: Label,
    value: Value,
}

/// A key with its hash.
#[derive(Clone, Copy)]
pub(super) struct Key<'a> {
    pub(super) name: &'a [u8],
    pub(super) hash: u32,
}

impl Entry {
    pub(super) fn with_string(key: Key<'_>, string: &[u8], deadline: Option<u64>) -> Self {
        // A key above 255 bytes or a long string is boxed, with 0 as its unused collection ID. The form depends only on
        // the lengths, so that `bytes` is the same after a restart.
        let (Ok(key_len), 0..=PACKED_STRING_MAX) = (u8::try_from(key.name.len()), string.len()) else {
            return Self::with_value(key, Value::String(string.to_vec().into()), 0, deadline);
        };
        let trailer = deadline.map(u64::to_le_bytes);
        let body = Body::Packed([key.name, string, trailer.as_slice().as_flattened()].concat().into());
        let meta = EntryMeta::UNUSED.with_deadline(deadline.is_some());
        Self { body, meta, hash: key.hash, usage: Usage::default(), key_len }
    }

    pub(super) fn with_value(key: Key<'_>, value: Value, id: u64, deadline: Option<u64>) -> Self {
        let body = Body::Boxed(Box::new(Boxed { label: Label::new(key.name, id, deadline), value }));
        Self { body, meta: EntryMeta::UNUSED, hash: key.hash, usage: Usage::default(), key_len: 0 }
    }

    /// Marks a key that a command creates as used now.
    pub(super) fn used_at(mut self, now_ms: u64) -> Self {
        self.meta.touch(now_ms);
        self
    }

    /// The keyspace's change counter at the last write.
    pub(crate) fn version(&self) -> u64 {
        self.meta.version()
    }

    /// The last millisecond in which the key exists. It is either elapsed time or a wall-clock time, so pass it through
    /// `Keyspace::resolve` before comparing it.
    pub(crate) fn deadline(&self) -> Option<u64> {
        match &self.body {
            Body::Packed(bytes) if self.meta.has_deadline() => bytes.last_chunk().copied().map(u64::from_le_bytes),
            Body::Packed(_) => None,
            Body::Boxed(boxed) => boxed.label.deadline(),
        }
    }

    /// For a hash, the earliest deadline of a field in elapsed time, and the earliest that is a wall-clock time. Other
    /// types have none.
    #[inline]
    pub(crate) fn field_deadlines(&self) -> [Option<u64>; 2] {
        if let Some(Value::Hash(hash)) = self.value() { hash.first_deadlines() } else { [None; 2] }
    }

    pub(crate) fn string(&self) -> Result<&[u8]> {
        match (&self.body, self.value()) {
            (Body::Packed(bytes), _) => {
                let end = bytes.len() - 8 * usize::from(self.meta.has_deadline());
                Ok(bytes.get(self.key_len.into()..end).unwrap_or_default())
            }
            (_, Some(Value::String(string))) => Ok(string),
            _ => Err(Error::WRONG_TYPE),
        }
    }

    /// Returns the value, or `None` for a packed string.
    pub(crate) fn value(&self) -> Option<&Value> {
        if let Body::Boxed(boxed) = &self.body { Some(&boxed.value) } else { None }
    }

    pub(crate) fn downcast<T: Variant>(&self) -> Result<&T> {
        self.value().and_then(T::of).ok_or(Error::WRONG_TYPE)
    }

    pub(crate) fn collection(&self) -> Option<&dyn Collection> {
        self.value()?.collection()
    }

    pub(crate) fn type_name(&self) -> &'static str {
        self.value().map_or("string", Value::type_name)
    }

    /// An estimate of the memory. It decides when replicas fail with OOM, so it is equal on all platforms.
    pub(crate) fn bytes(&self) -> u64 {
        let body = match &self.body {
            Body::Packed(bytes) => bytes.len().next_multiple_of(16),
            Body::Boxed(boxed) => BOXED_OVERHEAD + boxed.label.heap_bytes() + boxed.value.bytes(),
        };
        (SLOT_OVERHEAD + body + self.deadline().map_or(0, |_| DEADLINE_OVERHEAD)) as u64
    }

    /// Like [`Self::bytes`], but with [`Collection::expanded_bytes`].
    pub(crate) fn expanded_bytes(&self) -> u64 {
        self.value().map_or(self.bytes(), |value| self.bytes() - value.bytes() as u64 + value.expanded_bytes() as u64)
    }

    /// The allocation that holds a string, if it has one.
    #[inline]
    pub(super) fn block(&self) -> Option<&[u8]> {
        match (&self.body, self.value()) {
            (Body::Packed(bytes), _) => Some(bytes),
            (_, Some(Value::String(string))) => Some(string),
            _ => None,
        }
    }

    /// The ID that names the rows of a collection's elements. It is 0 for a string.
    pub(super) fn id(&self) -> u64 {
        match &self.body {
            Body::Boxed(boxed) if !matches!(boxed.value, Value::String(_)) => boxed.label.id(),
            _ => 0,
        }
    }

    /// Whether this is a long string that is saved in many small rows (`fragments.rs`).
    pub(crate) fn is_split(&self) -> bool {
        matches!(&self.body, Body::Boxed(boxed) if matches!(boxed.value, Value::String(_)) && boxed.label.id() == SPLIT)
    }

    /// Marks a long string as [split](Self::is_split), until another value replaces it.
    pub(super) fn split(&mut self) {
        if let Body::Boxed(boxed) = &mut self.body {
            boxed.label.set_id(SPLIT);
        }
    }

    pub(super) fn value_mut(&mut self) -> Option<&mut Value> {
        if let Body::Boxed(boxed) = &mut self.body { Some(&mut boxed.value) } else { None }
    }

    /// Takes the value if it is a collection, and leaves an empty string.
    pub(super) fn take_collection(&mut self) -> Option<Value> {
        let value = self.value_mut().filter(|value| value.collection().is_some())?;
        Some(mem::replace(value, Value::String(Arc::default())))
    }

    /// Replaces the value by a string. A packed string of the same length is overwritten in place.
    pub(super) fn set_string(&mut self, string: &[u8], deadline: Option<u64>) {
        let packed_len = usize::from(self.key_len) + string.len() + 8 * usize::from(deadline.is_some());
        if let Body::Packed(bytes) = &mut self.body
            && self.meta.has_deadline() == deadline.is_some()
            && bytes.len() == packed_len
        {
            let (old, trailer) = bytes.split_at_mut(self.key_len.into()).1.split_at_mut(string.len());
            old.copy_from_slice(string);
            if let Some(deadline) = deadline {
                trailer.copy_from_slice(&deadline.to_le_bytes());
            }
        } else {
            *self = self.rebuilt(string, deadline);
        }
    }

    /// Overwrites part of a string, which is padded with zeros as needed. A long string changes in place.
    pub(super) fn write_at(&mut self, offset: usize, bytes: &[u8]) {
        let write = |string: &mut Vec<u8>| {
            string.resize(string.len().max(offset + bytes.len()), 0);
            string.split_at_mut(offset).1.split_at_mut(bytes.len()).0.copy_from_slice(bytes);
        };
        if let Some(Value::String(string)) = self.value_mut() {
            return write(Arc::make_mut(string));
        }
        let mut string = self.string().unwrap_or_default().to_vec();
        write(&mut string);
        self.set_string(&string, self.deadline());
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<u64>) {
        match &mut self.body {
            Body::Boxed(boxed) => boxed.label.set_deadline(deadline),
            Body::Packed(_) => *self = self.rebuilt(self.string().unwrap_or_default(), deadline),
        }
    }

    /// Returns an entry with the same value and deadline under another key. A collection gets this `id`.
    pub(super) fn renamed(self, key: Key<'_>, id: u64) -> Self {
        match self.body {
            Body::Boxed(boxed) if boxed.value.collection().is_some() => {
                let deadline = boxed.label.deadline();
                Self::with_value(key, boxed.value, id, deadline)
            }
            // The end of a speculation renames a key back, and the entry must then agree with its rows again.
            _ if self.is_split() => {
                let value = Value::String(self.string().unwrap_or_default().to_vec().into());
                Self::with_value(key, value, SPLIT, self.deadline())
            }
            _ => Self::with_string(key, self.string().unwrap_or_default(), self.deadline()),
        }
    }

    /// Returns an entry with the same key, version and usage, but another string and deadline.
    fn rebuilt(&self, string: &[u8], deadline: Option<u64>) -> Self {
        let new = Self::with_string(Key { name: self.name(), hash: self.hash }, string, deadline);
        Self { usage: self.usage, meta: self.meta.with_deadline(new.meta.has_deadline()), ..new }
    }
}

impl Item for Entry {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        match &self.body {
            Body::Packed(bytes) => bytes.split_at(self.key_len.into()).0,
            Body::Boxed(boxed) => boxed.label.key(),
        }
    }
}

impl Expiring for Entry {
    fn deadline(&self) -> Option<u64> {
        self.deadline()
    }
}

const PACKED_STRING_MAX: usize = 4096;
/// A string needs no collection ID, so its label has this number there if it is split, and otherwise 0.
const SPLIT: u64 = 1;
/// The memory of an entry's place in a table that is four fifths full, and its share of the holes that growth leaves.
const SLOT_OVERHEAD: usize = 44;
const BOXED_OVERHEAD: usize = 48;
const DEADLINE_OVERHEAD: usize = 32;
const _: () = assert!(size_of::<Option<Entry>>() <= 32);
const _: () = assert!(size_of::<Boxed>() <= BOXED_OVERHEAD);
