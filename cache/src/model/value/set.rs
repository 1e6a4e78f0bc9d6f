//! A set of strings. A small set of integers lists them in ascending order, as in Redis.
//!
//! Any other set lists its members in the order of their hashes. A member is saved as a *row* with its name and an
//! empty value.
//!
//! An `Edit` is write access that records the changed rows for the next flush, unless it is `unrecorded`. The `short`
//! hash has 32 bits. Its seed is part of the replicated state, so all replicas have the same order.

use super::{Collection, Edit, Row, merge_each, page_of_table};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::number::parse_int;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct Set {
    members: Table<Member>,
    hasher: Hasher,
    /// The bytes of all members.
    payload: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Member {
    name: Box<[u8]>,
    hash: u32,
}

impl Set {
    pub(super) fn new(hasher: Hasher) -> Self {
        Self { members: Table::new(), hasher, payload: 0 }
    }

    pub(crate) fn table(&self) -> &Table<Member> {
        &self.members
    }

    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        self.members.search(self.hasher.short(name), name).is_ok()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.members.iter().map(Item::name)
    }

    /// Returns the members in the order of a reply.
    pub(crate) fn ordered(&self) -> Vec<&Member> {
        sort_small_integers(self.members.iter().collect())
    }

    /// Whether Redis would keep the set in an intset.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX && self.iter().all(|name| parse_int(name).is_some())
    }

    /// Frees one element with each step.
    pub(super) fn into_steps(self) -> impl Iterator<Item = ()> {
        self.members.into_items().map(drop)
    }
}

impl Edit<'_, Set> {
    /// Adds a member, and returns whether it is new.
    pub(crate) fn insert(&mut self, name: &[u8]) -> bool {
        let hash = self.hasher.short(name);
        let Err(place) = self.members.search(hash, name) else { return false };
        self.value.members.insert(place, Member { name: name.into(), hash });
        self.value.payload += name.len();
        self.changes.put(|| row(name));
        true
    }

    /// Removes a member, and returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Ok(place) = self.members.search(self.hasher.short(name), name) else { return false };
        self.value.members.remove(place);
        self.value.payload -= name.len();
        self.changes.delete(name);
        true
    }
}

impl Item for Member {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        &self.name
    }
}

impl Collection for Set {
    fn len(&self) -> usize {
        self.members.len()
    }

    fn bytes(&self) -> usize {
        self.payload + self.len() * MEMBER_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        if self.is_small() { "intset" } else { "hashtable" }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for name in self.iter() {
            visit(row(name));
        }
    }

    fn load(&mut self, name: &[u8], _: &[u8]) -> Result<(), FormatError> {
        let is_new = Edit::unrecorded(self).insert(name);
        if is_new { Ok(()) } else { Err(FormatError::ELEMENT) }
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        page_of_table(&self.members, from, |member| take(row(&member.name)))
    }

    fn merge(&mut self, rows: Vec<Row>) -> Result<Vec<Row>, FormatError> {
        merge_each(self, rows, |edit, name| edit.remove(name))
    }
}

/// Sorts the members if Redis would keep them in an intset.
pub(crate) fn sort_small_integers(mut members: Vec<&Member>) -> Vec<&Member> {
    if members.len() <= SMALL_LEN_MAX && members.iter().all(|member| parse_int(&member.name).is_some()) {
        members.sort_by_cached_key(|member| parse_int(&member.name));
    }
    members
}

fn row(name: &[u8]) -> Row {
    Row { name: name.to_vec(), value: Some(Vec::new()) }
}

/// Redis' `set-max-intset-entries`.
const SMALL_LEN_MAX: usize = 512;
/// The fixed number of bytes that a member is charged in addition to its name.
const MEMBER_OVERHEAD: usize = 40;
