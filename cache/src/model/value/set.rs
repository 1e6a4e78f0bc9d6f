//! A set of strings. A small set of integers lists them in ascending order, as in Redis.
//!
//! Any other set lists its members in the order of their names if it is packed, and else in the order of their hashes.
//! A member is saved as a row with its name and an empty value.
//!
//! The `short` hash has 32 bits. Its seed is part of the replicated state, so all replicas have the same order.

use super::elements::{Elements, Form, FormIter};
use super::packed::{Element, Packed, Reader, Writer, fits};
use super::{Collection, Edit, LARGE_OVERHEAD, Row, merge_each};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::number::parse_int;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct Set(Form<LargeSet>);

#[derive(Clone, Debug)]
struct LargeSet {
    members: Table<StoredMember>,
    hasher: Hasher,
    /// The bytes of all members.
    payload: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct StoredMember {
    name: Box<[u8]>,
    hash: u32,
}

impl Set {
    pub(super) fn new() -> Self {
        Self(Form::Packed(Packed::default()))
    }

    pub(crate) fn elements(&self) -> Elements<'_, &[u8]> {
        match &self.0 {
            Form::Packed(packed) => Elements::Packed(packed),
            Form::Large(large) => Elements::Table(&large.members),
        }
    }

    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        match &self.0 {
            Form::Packed(packed) => packed.get::<&[u8]>(name).is_some(),
            Form::Large(large) => large.members.search(large.hasher.short(name), name).is_ok(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.elements().iter()
    }

    /// Iterates over the members with their hashes. Those of a large set ascend.
    pub(crate) fn hashed(&self, hasher: Hasher) -> impl Iterator<Item = (u32, &[u8])> {
        match &self.0 {
            Form::Packed(_) => FormIter::Packed(self.iter().map(move |name| (hasher.short(name), name))),
            Form::Large(large) => FormIter::Large(large.members.iter().map(|member| (member.hash, &*member.name))),
        }
    }

    /// Returns the members in the order of a reply.
    pub(crate) fn ordered(&self) -> Vec<&[u8]> {
        sort_small_integers(self.iter().collect())
    }

    /// Whether Redis would keep the set in an intset.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX && self.iter().all(|name| parse_int(name).is_some())
    }

    /// Adds a member if it is missing.
    fn put(&mut self, name: &[u8], hasher: Hasher) {
        if let Form::Packed(packed) = &mut self.0
            && let Some(changed) = packed.with(name, 0)
        {
            *packed = changed;
            return;
        }
        self.0.expand(|packed| LargeSet::of(packed, hasher)).put(name);
    }

    /// Removes a member if it exists.
    fn delete(&mut self, name: &[u8]) {
        match &mut self.0 {
            Form::Packed(packed) => {
                let Some(at) = packed.position::<&[u8]>(name) else { return };
                *packed = packed.without::<&[u8]>(at..at + 1);
            }
            Form::Large(large) => {
                large.delete(name);
                if fits(large.members.len(), large.payload) {
                    self.0 = Form::Packed(Packed::of(self.iter(), 0));
                }
            }
        }
    }
}

impl Edit<'_, Set> {
    /// Adds a member, and returns whether it is new.
    pub(crate) fn insert(&mut self, name: &[u8]) -> bool {
        let len = self.len();
        self.value.put(name, self.hasher);
        let is_new = self.len() > len;
        if is_new {
            self.changes.keep_missing(name);
            self.changes.put(|| name.row());
        }
        is_new
    }

    /// Removes a member, and returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let len = self.len();
        self.value.delete(name);
        let existed = self.len() < len;
        if existed {
            self.changes.keep(|| name.row());
            self.changes.delete(name);
        }
        existed
    }
}

impl LargeSet {
    fn of(packed: &Packed, hasher: Hasher) -> Self {
        let mut large = Self { members: Table::new(), hasher, payload: 0 };
        for name in packed.iter::<&[u8]>() {
            large.put(name);
        }
        large
    }

    fn put(&mut self, name: &[u8]) {
        let hash = self.hasher.short(name);
        let Err(place) = self.members.search(hash, name) else { return };
        self.members.insert(place, StoredMember { name: name.into(), hash });
        self.payload += name.len();
    }

    fn delete(&mut self, name: &[u8]) {
        let Ok(place) = self.members.search(self.hasher.short(name), name) else { return };
        self.members.remove(place);
        self.payload -= name.len();
    }
}

impl Item for StoredMember {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        &self.name
    }
}

/// A member is its name.
impl<'a> Element<'a> for &'a [u8] {
    type Stored = StoredMember;

    fn of(stored: &'a StoredMember) -> Self {
        &stored.name
    }

    fn read(reader: &mut Reader<'a>) -> Self {
        reader.string()
    }

    fn write(self, writer: &mut Writer) {
        writer.string(self);
    }

    fn name(self) -> &'a [u8] {
        self
    }

    fn row(self) -> Row {
        Row { name: self.to_vec(), value: Some(Vec::new()) }
    }
}

impl Collection for Set {
    fn len(&self) -> usize {
        self.elements().len()
    }

    fn bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.bytes(),
            Form::Large(large) => LARGE_OVERHEAD + large.payload + self.len() * MEMBER_OVERHEAD,
        }
    }

    fn expanded_bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.bytes() + packed.len() * MEMBER_OVERHEAD,
            Form::Large(_) => self.bytes(),
        }
    }

    fn encoding(&self) -> &'static str {
        if self.is_small() { "intset" } else { "hashtable" }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for name in self.iter() {
            visit(name.row());
        }
    }

    fn load(&mut self, name: &[u8], _: &[u8], hasher: Hasher) -> Result<(), FormatError> {
        let is_new = Edit::unrecorded(self, hasher).insert(name);
        if is_new { Ok(()) } else { Err(FormatError::ELEMENT) }
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        self.elements().page(from, take)
    }

    fn merge(&mut self, rows: Vec<Row>, hasher: Hasher) -> Result<Vec<Row>, FormatError> {
        merge_each(self, rows, hasher, |edit, name| edit.remove(name))
    }
}

/// Sorts the members if Redis would keep them in an intset.
pub(crate) fn sort_small_integers(mut members: Vec<&[u8]>) -> Vec<&[u8]> {
    if members.len() <= SMALL_LEN_MAX && members.iter().all(|name| parse_int(name).is_some()) {
        members.sort_by_cached_key(|name| parse_int(name));
    }
    members
}

/// Redis' `set-max-intset-entries`.
const SMALL_LEN_MAX: usize = 512;
/// The fixed number of bytes that a member of a large set is charged in addition to its name.
const MEMBER_OVERHEAD: usize = 40;
