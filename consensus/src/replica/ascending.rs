//! A map for the pending proposals of a [`super::Replica`]. Their ids and indexes arrive and leave almost in order, so
//! a sorted ring buffer serves them without the allocations of a tree.

use std::collections::VecDeque;

/// A map as a sorted ring buffer. The usual insertion is at the end, and the usual removal at the front.
pub(super) struct Ascending<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for Ascending<K, V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: Ord, V> Ascending<K, V> {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Inserts a value, and returns the one that it replaces.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.0.back().is_none_or(|(last, _)| *last < key) {
            self.0.push_back((key, value));
            return None;
        }
        let place = self.0.partition_point(|(at, _)| *at < key);
        match self.0.get_mut(place).filter(|(at, _)| *at == key) {
            Some((_, old)) => Some(std::mem::replace(old, value)),
            None => {
                self.0.insert(place, (key, value));
                None
            }
        }
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        if let Some((_, value)) = self.0.pop_front_if(|(first, _)| first == key) {
            return Some(value);
        }
        let place = self.0.binary_search_by(|(at, _)| at.cmp(key)).ok()?;
        self.0.remove(place).map(|(_, value)| value)
    }

    /// Removes the value with the smallest key, if that key is at most `key`.
    pub(super) fn pop_upto(&mut self, key: &K) -> Option<V> {
        self.0.pop_front_if(|(first, _)| *first <= *key).map(|(_, value)| value)
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = V> {
        self.0.into_iter().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::Ascending;

    proptest! {
        #[test]
        fn the_sorted_ring_is_a_map(steps in prop::collection::vec((0..3_u8, 0..12_u8, any::<u8>()), 0..60)) {
            let (mut ring, mut map) = (Ascending::default(), BTreeMap::new());
            for (what, key, value) in steps {
                match what {
                    0 => prop_assert_eq!(ring.insert(key, value), map.insert(key, value)),
                    1 => prop_assert_eq!(ring.remove(&key), map.remove(&key)),
                    _ => {
                        let first = map.first_entry().filter(|first| *first.key() <= key).map(|first| first.remove());
                        prop_assert_eq!(ring.pop_upto(&key), first);
                    }
                }
                prop_assert_eq!((ring.len(), ring.is_empty()), (map.len(), map.is_empty()));
            }
            prop_assert_eq!(ring.into_values().collect::<Vec<_>>(), map.into_values().collect::<Vec<_>>());
        }
    }
}
