//! The two forms of a hash, set or sorted set, and the reads that are the same for all three types.
//!
//! A small collection is [`Packed`]. A large one has a [`Table`] of its elements.
//!
//! 1. The form depends only on the elements: a collection is packed again as soon as they [fit](super::packed::fits).
//!    Order, size and random choices may therefore differ between the forms without depending on history.
//! 2. A packed collection does not store the hash seed, which would take a quarter of a small block. The methods that
//!    add elements get it from their caller.

use super::Row;
use super::packed::{Element, Packed};
use crate::model::hash::Rng;
use crate::model::table::{Item, Table};

/// How a collection is stored. `L` is the large form of its type.
#[derive(Clone, Debug)]
pub(super) enum Form<L> {
    Packed(Packed),
    Large(Box<L>),
}

/// All elements of a collection.
pub(crate) enum Elements<'a, E: Element<'a>> {
    Packed(&'a Packed),
    Table(&'a Table<E::Stored>),
}

/// An iterator over either form.
pub(super) enum FormIter<P, L> {
    Packed(P),
    Large(L),
}

impl<L> Form<L> {
    /// Returns the large form. If the collection is packed, `build` converts it first.
    pub(super) fn expand(&mut self, build: impl FnOnce(&Packed) -> L) -> &mut L {
        if let Self::Packed(packed) = self {
            *self = Self::Large(Box::new(build(packed)));
        }
        let Self::Large(large) = self else { unreachable!("it was just converted") };
        large
    }

    pub(super) fn large(&self) -> Option<&L> {
        if let Self::Large(large) = self { Some(large) } else { None }
    }
}

impl<'a, E: Element<'a>> Elements<'a, E> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.len(),
            Self::Table(table) => table.len(),
        }
    }

    /// Iterates in the order of the form: see [`Element::precedes`] and [`Table`].
    pub(crate) fn iter(self) -> impl Iterator<Item = E> {
        match self {
            Self::Packed(packed) => FormIter::Packed(packed.iter::<E>()),
            Self::Table(table) => FormIter::Large(table.iter().map(E::of)),
        }
    }

    /// Iterates over all elements, beginning with a random one.
    pub(crate) fn iter_random(&self, rng: &mut Rng) -> impl Iterator<Item = E> + use<'a, E> {
        match *self {
            Self::Packed(packed) => {
                let twice = packed.iter::<E>().chain(packed.iter::<E>());
                FormIter::Packed(twice.skip(rng.below(packed.len())).take(packed.len()))
            }
            Self::Table(table) => FormIter::Large(table.iter_random(rng).map(E::of)),
        }
    }

    /// Returns `count` distinct random elements, or all if there are fewer.
    pub(crate) fn sample(self, count: usize, rng: &mut Rng) -> Vec<E> {
        match self {
            Self::Packed(packed) => rng.choose(packed.iter().collect(), count),
            Self::Table(table) => table.sample(count, rng).into_iter().map(E::of).collect(),
        }
    }

    /// Like [`Table::scan`]. A packed collection is one page, whatever the cursor, as in Redis.
    pub(crate) fn scan(self, cursor: u32, count: usize) -> (Vec<E>, u32) {
        match self {
            Self::Packed(packed) => (packed.iter().collect(), 0),
            Self::Table(table) => {
                let (items, next) = table.scan(cursor, count);
                (items.into_iter().map(E::of).collect(), next)
            }
        }
    }

    /// [`Collection::page`](super::Collection::page). A position is a hash, so a page never ends between equal ones.
    pub(super) fn page(self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        let Self::Table(table) = self else {
            // If the collection has shrunk since the last page, this repeats some rows and misses none.
            for element in self.iter() {
                take(element.row());
            }
            return None;
        };
        let mut last_hash = None;
        for item in table.iter_from(from.try_into().map_or(0, u32::from_be_bytes)) {
            if last_hash.is_some_and(|last| last != item.hash()) {
                return Some(item.hash().to_be_bytes().into());
            }
            if !take(E::of(item).row()) {
                last_hash = Some(item.hash());
            }
        }
        None
    }
}

impl<P: Iterator, L: Iterator<Item = P::Item>> Iterator for FormIter<P, L> {
    type Item = P::Item;

    fn next(&mut self) -> Option<P::Item> {
        match self {
            Self::Packed(packed) => packed.next(),
            Self::Large(large) => large.next(),
        }
    }
}

impl<P: DoubleEndedIterator, L: DoubleEndedIterator<Item = P::Item>> DoubleEndedIterator for FormIter<P, L> {
    fn next_back(&mut self) -> Option<P::Item> {
        match self {
            Self::Packed(packed) => packed.next_back(),
            Self::Large(large) => large.next_back(),
        }
    }
}
