//! Lazy freeing: frees the deleted values and databases of the memory class incrementally, between commands.
//!
//! One thread serves all clients, and freeing millions of elements synchronously would block them for seconds. The
//! durable class has rows to delete too, and uses `garbage.rs`.

use std::fmt;

use super::{Entry, Keyspace};
use crate::model::deadlines::Index;
use crate::model::table::Table;
use crate::model::value::Value;

/// What was deleted and still holds memory. Each step of an iterator frees one element, block or key. For a key it
/// returns the value, which may need many more steps.
#[derive(Default)]
pub(super) struct LazyFree(Vec<Box<dyn Iterator<Item = Option<Value>> + Send>>);

impl LazyFree {
    pub(super) fn add_value(&mut self, value: Value) {
        self.0.push(Box::new(value.into_steps().map(|()| None)));
    }

    pub(super) fn add_database(&mut self, table: Table<Entry>) {
        self.0.push(Box::new(table.into_items().map(|mut entry| entry.take_collection())));
    }

    pub(super) fn add_index(&mut self, deadlines: Index) {
        self.0.push(Box::new(deadlines.into_iter().map(|_| None)));
    }
}

impl fmt::Debug for LazyFree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LazyFree").field(&self.0.len()).finish()
    }
}

impl Keyspace {
    /// From now on, large values and databases are freed only by [`Self::free_slice`].
    pub(crate) fn free_in_slices(&mut self) {
        self.accounting.lazy_free.get_or_insert_default();
    }

    /// Whether [`Self::free_slice`] has work.
    pub(crate) fn has_unfreed(&self) -> bool {
        self.accounting.lazy_free.as_ref().is_some_and(|lazy| !lazy.0.is_empty())
    }

    /// Frees some of what was deleted.
    pub(crate) fn free_slice(&mut self) {
        let Some(lazy) = &mut self.accounting.lazy_free else { return };
        for _ in 0..SLICE_STEPS {
            let Some(newest) = lazy.0.last_mut() else { return };
            match newest.next() {
                Some(Some(value)) => lazy.add_value(value),
                Some(None) => {}
                None => drop(lazy.0.pop()),
            }
        }
    }
}

/// A collection up to this length is freed immediately.
pub(super) const EAGER_LEN_MAX: usize = 256;
/// About a millisecond of work. That is more than clients can store between two slices.
const SLICE_STEPS: usize = 16_384;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::keyspace::ExportPhase;
    use crate::model::keyspace::{Access, View};
    use crate::model::value::Set;

    const LEN: u32 = 40_000;

    fn slices_after(delete: impl FnOnce(&mut View<'_>)) -> usize {
        let mut keyspace = Keyspace::new(1);
        keyspace.free_in_slices();
        keyspace.set_limit(1 << 30, "allkeys-lru".parse().unwrap());
        let mut db = keyspace.view(0, 0, Access::Write);
        db.edit::<Set, _>(b"set", |set| (0..LEN).all(|n| set.insert(&n.to_be_bytes()))).unwrap();
        db.set_deadline(b"set", Some(5));
        for n in 0..5_000_u32 {
            db.set(&n.to_be_bytes(), b"", Some(9));
        }
        db.other(1).set(b"other", b"", None);
        delete(&mut db);
        assert!(keyspace.used_bytes() < 1 << 20);

        let mut slices = 0;
        while keyspace.has_unfreed() {
            keyspace.free_slice();
            slices += 1;
        }
        keyspace.check_invariants();
        while keyspace.exceeds(1) {
            assert!(keyspace.evict_to(1), "the eviction queues count keys that are gone");
        }
        slices
    }

    #[test]
    fn a_large_value_or_database_is_deleted_immediately_and_freed_lazily() {
        assert_eq!(slices_after(|db| assert!(db.delete(b"set"))), 3);
        assert_eq!(slices_after(|db| db.set(b"set", b"", None)), 3);
        assert_eq!(slices_after(|db| db.keyspace.expire(6, 1)), 3);
        assert_eq!(slices_after(|db| db.clear()), 4);
    }

    #[test]
    fn a_flush_does_not_end_a_handover() {
        slices_after(|db| {
            db.keyspace.begin_export(7, db.keyspace.slots());
            db.clear();
            assert!(db.keyspace.export(7, 0, ExportPhase::Live).is_some());
        });
    }
}
