//! The states that an exhaustive search has found: their fingerprints, and how each was first reached.
//!
//! The states themselves are not kept. A state is rebuilt by replaying choices, the indexes of the actions that lead to
//! it from a root. That takes 33 to 46 bytes for each state: its fingerprint, its parent, its choice, and its share of
//! a hash table with linear probing.
//!
//! 1. Ids count from 0 in the order of discovery, so a parent's id is smaller than its child's.
//! 2. The table is at most half full, and its size is a power of two.

/// A state's number, in the order of discovery.
pub(super) type Id = u32;

/// Represents no state: in a free slot of the hash table, and as the parent of a root.
const EMPTY: Id = Id::MAX;
const SLOTS_MIN: usize = 1 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Visited {
    fingerprints: Vec<u128>,
    /// The parent state, or `EMPTY` for a root.
    parents: Vec<Id>,
    /// The parent's action, or a root's number.
    choices: Vec<u16>,
    /// `levels[d]` is the first state at depth `d`. The search is breadth first, so depths rise with the ids.
    levels: Vec<Id>,
    /// The hash table from fingerprints to ids.
    slots: Vec<Id>,
}

impl Visited {
    /// Adds a state unless its fingerprint is known. Returns its id, and whether it is new.
    pub(super) fn insert(&mut self, fingerprint: u128, parent: Option<Id>, choice: usize) -> (Id, bool) {
        if (self.fingerprints.len() + 1) * 2 > self.slots.len() {
            self.grow();
        }
        let slot = match self.find(fingerprint) {
            Ok(id) => return (id, false),
            Err(slot) => slot,
        };
        let id = Id::try_from(self.fingerprints.len()).unwrap_or(EMPTY);
        assert_ne!(id, EMPTY, "the search stops before it runs out of numbers");
        if let Some(entry) = self.slots.get_mut(slot) {
            *entry = id;
        }
        let depth = parent.map_or(0, |parent| self.depth(parent) + 1);
        if depth >= self.levels.len() as u64 {
            self.levels.push(id);
        }
        self.fingerprints.push(fingerprint);
        self.parents.push(parent.unwrap_or(EMPTY));
        self.choices.push(u16::try_from(choice).unwrap_or(u16::MAX));
        (id, true)
    }

    /// How many actions from the nearest root. O(log depth).
    pub(super) fn depth(&self, id: Id) -> u64 {
        (self.levels.partition_point(|first| *first <= id) as u64).saturating_sub(1)
    }

    /// Returns the number of a state's root, and the choices that lead from there to the state.
    pub(super) fn path_to(&self, id: Id) -> (usize, Vec<usize>) {
        let mut at = id as usize;
        let mut choices = Vec::new();
        loop {
            let choice = self.choices.get(at).copied().map_or(0, usize::from);
            match self.parents.get(at) {
                Some(&parent) if parent != EMPTY => {
                    choices.push(choice);
                    at = parent as usize;
                }
                _ => {
                    // A root stores its own number in place of a choice.
                    choices.reverse();
                    return (choice, choices);
                }
            }
        }
    }

    /// The memory in use.
    pub(super) const fn bytes(&self) -> u64 {
        let per_state = size_of::<u128>() + size_of::<Id>() + size_of::<u16>();
        (self.fingerprints.capacity() * per_state + self.slots.capacity() * size_of::<Id>()) as u64
    }

    /// The id with this fingerprint, or the slot where it belongs.
    fn find(&self, fingerprint: u128) -> Result<Id, usize> {
        let mask = self.slots.len() - 1;
        let mut slot = first_slot(fingerprint) & mask;
        loop {
            match self.slots.get(slot).copied() {
                None | Some(EMPTY) => return Err(slot),
                Some(id) if self.fingerprints.get(id as usize) == Some(&fingerprint) => return Ok(id),
                Some(_) => slot = (slot + 1) & mask,
            }
        }
    }

    /// Doubles the hash table.
    fn grow(&mut self) {
        let size = (self.slots.len() * 2).max(SLOTS_MIN);
        self.slots = vec![EMPTY; size];
        for id in 0..self.fingerprints.len() {
            if let Some(Err(slot)) = self.fingerprints.get(id).map(|fingerprint| self.find(*fingerprint))
                && let (Some(entry), Ok(id)) = (self.slots.get_mut(slot), Id::try_from(id))
            {
                *entry = id;
            }
        }
    }
}

/// The first slot to probe for a fingerprint. Fingerprints are hashes, but perhaps badly mixed ones.
const fn first_slot(fingerprint: u128) -> usize {
    crate::rng::mix64(fingerprint as u64 ^ (fingerprint >> 64) as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_is_found_again_also_after_the_table_grew() {
        let mut visited = Visited::default();
        for n in 0..10_000_u32 {
            assert_eq!(visited.insert(u128::from(n) << 64, n.checked_sub(1), 3), (n, true));
        }
        for n in 0..10_000_u32 {
            assert_eq!(visited.insert(u128::from(n) << 64, None, 0), (n, false));
        }
        assert_eq!(visited.depth(77), 77);
        let (root, way) = visited.path_to(5);
        assert_eq!((root, way), (3, vec![3; 5]));
    }
}
