//! The values that a key can hold.
//!
//! A [`Value`] is a string or a *collection*. The replicated databases, the *durable class*, save each element of a
//! collection as a [`Row`] in the member's state file, so that changing one element writes one row.
//!
//! 1. Everything observable about a value (order, size in bytes, random choices) depends only on its rows and the hash
//!    seed. A replica that loaded the rows behaves like one that ran the commands.
//! 2. Commands change a collection only through [`Edit`], which records the rows that change.

mod blocks;
mod hash;
mod list;
mod ranking;
mod set;
mod sorted_set;
mod stream;

use std::ops::Deref;

pub(crate) use hash::{Field, Hash};
pub(crate) use list::{List, Side};
pub(crate) use set::{Member, Set, sort_small_integers};
pub(crate) use sorted_set::SortedSet;
pub(crate) use stream::{Cursor, Delivery, Group, Header, Id, Stream, short_name};

use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) enum Value {
    String(Vec<u8>),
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
    fn load(&mut self, name: &[u8], value: &[u8]) -> Result<(), FormatError>;
    /// Passes the rows from the position `from` on to `take`, and stops soon after that returns false. Returns the next
    /// position, or `None` at the end. The first position is empty, and all stay valid while the collection changes.
    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>>;
    /// Stores or removes the elements of `rows`, which are pages or changes of another collection. Returns the rows
    /// that have changed here.
    fn merge(&mut self, rows: Vec<Row>) -> Result<Vec<Row>, FormatError>;
}

/// Converts between a collection and its variant of [`Value`].
pub(crate) trait Variant: Collection {
    fn empty(hasher: Hasher) -> Value;
    fn of(value: &Value) -> Option<&Self>;
    fn of_mut(value: &mut Value) -> Option<&mut Self>;
}

/// The saved form of an element.
#[derive(Clone)]
pub(crate) struct Row {
    pub(crate) name: Vec<u8>,
    /// `None` if the element was removed.
    pub(crate) value: Option<Vec<u8>>,
}

/// Write access to a collection. Each type has its own methods on it, and they record what they change.
pub(crate) struct Edit<'a, T> {
    value: &'a mut T,
    pub(crate) changes: Changes,
}

/// What an [`Edit`] has done.
pub(crate) struct Changes {
    /// Whether anything has changed.
    pub(crate) any: bool,
    /// Whether a blocked read of a stream may get a reply now.
    pub(crate) wakes_readers: bool,
    /// The changed rows. `None` if they are not recorded, as in a database that is only in memory, or while loading.
    pub(crate) rows: Option<Vec<Row>>,
}

impl<'a, T> Edit<'a, T> {
    pub(crate) fn new(value: &'a mut T, record_rows: bool) -> Self {
        Self { value, changes: Changes { any: false, wakes_readers: false, rows: record_rows.then(Vec::new) } }
    }

    /// Edits a collection that is not in a keyspace yet, so that its changed rows need not be recorded.
    pub(crate) fn unrecorded(value: &'a mut T) -> Self {
        let record_rows = false;
        Self::new(value, record_rows)
    }
}

impl<T> Deref for Edit<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value
    }
}

impl Row {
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

    fn delete(&mut self, name: &[u8]) {
        self.put(|| Row { name: name.to_vec(), value: None });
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

            pub(crate) fn empty_collection(type_name: &str, hasher: Hasher) -> Option<Self> {
                match type_name { $($name => Some($variant::empty(hasher)),)* _ => None }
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

            /// Returns an iterator that frees one element or block with each step.
            pub(crate) fn into_steps(self) -> Box<dyn Iterator<Item = ()> + Send> {
                match self {
                    Self::String(_) => Box::new(std::iter::empty()),
                    $(Self::$variant(inner) => Box::new(inner.into_steps())),*
                }
            }
        }

        $(impl Variant for $variant {
            fn empty(hasher: Hasher) -> Value {
                Value::$variant(Self::new(hasher).into())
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

/// [`Collection::page`] for elements in a table. A position is a hash, so a page never ends between equal ones.
fn page_of_table<T: Item>(table: &Table<T>, from: &[u8], mut take: impl FnMut(&T) -> bool) -> Option<Vec<u8>> {
    let mut last_hash = None;
    for item in table.iter_from(from.try_into().map_or(0, u32::from_be_bytes)) {
        if last_hash.is_some_and(|last| last != item.hash()) {
            return Some(item.hash().to_be_bytes().into());
        }
        if !take(item) {
            last_hash = Some(item.hash());
        }
    }
    None
}

/// [`Collection::merge`] for elements that do not depend on each other.
fn merge_each<T: Collection>(
    collection: &mut T,
    rows: Vec<Row>,
    remove: impl Fn(&mut Edit<'_, T>, &[u8]) -> bool,
) -> Result<Vec<Row>, FormatError> {
    for Row { name, value } in &rows {
        remove(&mut Edit::unrecorded(collection), name);
        if let Some(value) = value {
            collection.load(name, value)?;
        }
    }
    Ok(rows)
}

/// Redis keeps a hash or sorted set in a listpack only while no string in it is longer than this.
const LISTPACK_STRING_MAX: usize = 64;
