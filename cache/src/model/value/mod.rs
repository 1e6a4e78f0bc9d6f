//! The values that a key can hold.
//!
//! A [`Value`] is a string or a collection. A replica saves each element of a collection as a [`Row`] in the
//! member's state file, so that changing one element writes one row.
//!
//! 1. Everything observable about a value (order, size in bytes, random choices) depends only on its rows and the hash
//!    seed. A replica that loaded the rows behaves like one that ran the commands.
//! 2. Commands change a collection only through [`Edit`], which records the rows that change.
//! 3. An [`Edit`] can also keep each row as it was before. Merging those, last first, restores the collection.

mod blocks;
mod elements;
mod hash;
mod list;
mod packed;
mod ranking;
mod set;
mod sorted_set;
mod stream;

use std::ops::Deref;
use std::sync::Arc;

pub(crate) use elements::Elements;
pub(crate) use hash::{Field, Hash};
pub(crate) use list::{List, Side};
pub(crate) use packed::Element;
pub(crate) use set::{Set, sort_small_integers};
pub(crate) use sorted_set::SortedSet;
pub(crate) use stream::{Cursor, Delivery, Group, Header, Id, Stream, short_name};

use crate::model::error::FormatError;
use crate::model::hash::Hasher;

/// Every key of a collection pays for the largest variant, so no collection takes more than 16 bytes here.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    /// Replies that are not sent yet may share the bytes. A change then works on a copy.
    String(Arc<Vec<u8>>),
    Hash(Hash),
    List(List),
    Set(Set),
    SortedSet(SortedSet),
    Stream(Box<Stream>),
}

/// A value that is stored as one row per element.
pub(crate) trait Collection {
    fn len(&self) -> usize;
    /// An estimate of the heap memory.
    fn bytes(&self) -> usize;
    /// An estimate of the size with each element on its own, as in rows. Packed elements take less memory but no less
    /// time, so limits on work use this.
    fn expanded_bytes(&self) -> usize {
        self.bytes()
    }
    /// The name that `OBJECT ENCODING` reports.
    fn encoding(&self) -> &'static str;
    /// Passes the row of every element to `visit`.
    fn rows(&self, visit: &mut dyn FnMut(Row));
    /// Adds the element in a saved row. Rows come in ascending order of their names.
    fn load(&mut self, name: &[u8], value: &[u8], hasher: Hasher) -> Result<(), FormatError>;
    /// Passes the rows from the position `from` on to `take`, and stops soon after that returns false. Returns the next
    /// position, or `None` at the end. The first position is empty, and all stay valid while the collection changes.
    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>>;
    /// Stores or removes the elements of `rows`, which are pages or changes of another collection. Returns the rows
    /// that have changed here.
    fn merge(&mut self, rows: Vec<Row>, hasher: Hasher) -> Result<Vec<Row>, FormatError>;
}

/// Converts between a collection and its variant of [`Value`].
pub(crate) trait Variant: Collection {
    fn empty() -> Value;
    fn of(value: &Value) -> Option<&Self>;
    fn of_mut(value: &mut Value) -> Option<&mut Self>;
}

/// The saved form of an element.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) name: Vec<u8>,
    /// `None` if the element was removed.
    pub(crate) value: Option<Vec<u8>>,
}

/// Write access to a collection. Each type has its own methods on it, and they record what they change.
pub(crate) struct Edit<'a, T> {
    value: &'a mut T,
    /// The keyspace's hash function, for a packed collection that grows into a table.
    hasher: Hasher,
    pub(crate) changes: Changes,
}

/// What an [`Edit`] has done.
pub(crate) struct Changes {
    /// Whether anything has changed.
    pub(crate) any: bool,
    /// Whether a blocked read of a stream may get a reply now.
    pub(crate) wakes_readers: bool,
    /// The changed rows. `None` if they are not recorded, as while loading.
    pub(crate) rows: Option<Vec<Row>>,
    /// The changed rows as they were before, without a value if they were missing. `None` unless the edit will be undone.
    pub(crate) old_rows: Option<Vec<Row>>,
}

impl<'a, T> Edit<'a, T> {
    /// Edits a collection and records its changed rows.
    pub(crate) fn recorded(value: &'a mut T, hasher: Hasher) -> Self {
        let mut edit = Self::unrecorded(value, hasher);
        edit.changes.rows = Some(Vec::new());
        edit
    }

    /// Edits a collection whose changed rows are neither saved nor exported.
    pub(crate) fn unrecorded(value: &'a mut T, hasher: Hasher) -> Self {
        Self { value, hasher, changes: Changes { any: false, wakes_readers: false, rows: None, old_rows: None } }
    }
}

impl<T> Deref for Edit<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value
    }
}

impl Row {
    fn missing(name: &[u8]) -> Self {
        Self { name: name.to_vec(), value: None }
    }

    fn deleted(self) -> Self {
        Self { value: None, ..self }
    }
}

impl Changes {
    /// Records a change. The row is built only if rows are recorded.
    fn put(&mut self, row: impl FnOnce() -> Row) {
        self.any = true;
        if let Some(rows) = &mut self.rows {
            rows.push(row());
        }
    }

    /// Keeps a row as it is before a change. The row is built only if the edit will be undone.
    fn keep(&mut self, row: impl FnOnce() -> Row) {
        if let Some(rows) = &mut self.old_rows {
            rows.push(row());
        }
    }

    /// Like [`Self::keep`], for a row that is about to be added.
    fn keep_missing(&mut self, name: &[u8]) {
        self.keep(|| Row::missing(name));
    }

    fn delete(&mut self, name: &[u8]) {
        self.put(|| Row::missing(name));
    }
}

/// Implements the methods of [`Value`] and [`Variant`] that are the same for every type of collection.
macro_rules! collections {
    ($($variant:ident = $name:literal),*) => {
        impl Value {
            /// The name that `TYPE` reports and that rows store.
            pub(crate) fn type_name(&self) -> &'static str {
                match self { Self::String(_) => "string", $(Self::$variant(_) => $name),* }
            }

            pub(crate) fn empty_collection(type_name: &str) -> Option<Self> {
                match type_name { $($name => Some($variant::empty()),)* _ => None }
            }

            pub(crate) fn collection(&self) -> Option<&dyn Collection> {
                match self { Self::String(_) => None, $(Self::$variant(inner) => Some(inner as &$variant)),* }
            }

            pub(crate) fn collection_mut(&mut self) -> Option<&mut dyn Collection> {
                match self { Self::String(_) => None, $(Self::$variant(inner) => Some(inner as &mut $variant)),* }
            }

            pub(crate) fn bytes(&self) -> usize {
                match self { Self::String(bytes) => bytes.len(), $(Self::$variant(inner) => inner.bytes()),* }
            }

            /// See [`Collection::expanded_bytes`].
            pub(crate) fn expanded_bytes(&self) -> usize {
                self.collection().map_or_else(|| self.bytes(), Collection::expanded_bytes)
            }

        }

        $(impl Variant for $variant {
            fn empty() -> Value {
                Value::$variant(Self::new().into())
            }

            fn of(value: &Value) -> Option<&Self> {
                if let Value::$variant(inner) = value { Some(inner) } else { None }
            }

            fn of_mut(value: &mut Value) -> Option<&mut Self> {
                if let Value::$variant(inner) = value { Some(inner) } else { None }
            }
        })*
    };
}

collections!(Hash = "hash", List = "list", Set = "set", SortedSet = "zset", Stream = "stream");

/// [`Collection::merge`] for elements that do not depend on each other.
fn merge_each<T: Collection>(
    collection: &mut T,
    rows: Vec<Row>,
    hasher: Hasher,
    remove: impl Fn(&mut Edit<'_, T>, &[u8]) -> bool,
) -> Result<Vec<Row>, FormatError> {
    for Row { name, value } in &rows {
        remove(&mut Edit::unrecorded(collection, hasher), name);
        if let Some(value) = value {
            collection.load(name, value, hasher)?;
        }
    }
    Ok(rows)
}

/// The memory of a hash, set or sorted set that is not packed, apart from its elements.
const LARGE_OVERHEAD: usize = 176;
/// Redis keeps a hash or sorted set in a listpack only while no string in it is longer than this.
const LISTPACK_STRING_MAX: usize = 64;
