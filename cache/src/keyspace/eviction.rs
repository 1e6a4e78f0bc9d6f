//! Chooses keys to evict with S3-FIFO, weighted by bytes (Yang et al., SOSP 2023).
//!
//! ```text
//! new key ─▶ small queue (10 %) ── used again ──▶ main queue ── used again: another round
//!                │ not used                        ▲     └───── not used: evicted
//!                ▼                                 │
//!      evicted, hash kept as a ghost ── set again ─┘
//! ```
//!
//! A queue holds tickets, not keys. Deleting a key leaves its ticket behind; a ticket is valid only while an entry
//! with its hash carries its tag.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use super::entry::Entry;
use super::{Databases, PerDatabase};
use crate::table::{Item, Place};

/// What happens above `maxmemory`. It parses from and prints as Redis' names.
///
/// | name | evicts |
/// |---|---|
/// | `noeviction` (default) | nothing: commands that add data answer OOM |
/// | `allkeys-lru`, `allkeys-lfu`, `allkeys-random` | any key, by S3-FIFO |
/// | `volatile-lru`, `volatile-lfu`, `volatile-random` | keys with an expiry, by S3-FIFO |
/// | `volatile-ttl` | the key that expires next |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    name: &'static str,
    pub(super) victims: Victims,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    None,
    All,
    Volatile,
    NextToExpire,
}

/// The text names no [`Policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be one of the following: {}", POLICIES.map(|policy| policy.name).join(", "))]
#[non_exhaustive]
pub struct UnknownPolicy;

#[derive(Debug, Default)]
pub(super) struct Eviction {
    pub(super) policy: Policy,
    small: Queue,
    main: Queue,
    /// Hashes of recently evicted keys. A new one overwrites an old one, which approximates the paper's ghost queue.
    ghosts: Vec<u32>,
    serial: u16,
}

#[derive(Debug, Default)]
struct Queue {
    tickets: VecDeque<Ticket>,
    entries: usize,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ticket {
    hash: u32,
    tag: u16,
    db: u8,
}

impl Eviction {
    /// Queues all entries that `policy` may evict. O(keys) if that set changes.
    pub(super) fn set_policy(&mut self, policy: Policy, PerDatabase(tables): &mut Databases) {
        if std::mem::replace(&mut self.policy, policy).victims == policy.victims {
            return;
        }
        *self = Self { policy, ..Self::default() };
        for (table, db) in tables.iter_mut().zip(0..) {
            for entry in table.iter_mut() {
                entry.usage = 0;
                self.update(db, entry, 0);
            }
        }
    }

    /// Follows every write. The entry had `old_bytes` before.
    pub(super) fn update(&mut self, db: u8, entry: &mut Entry, old_bytes: u64) {
        let evictable = match self.policy.victims {
            Victims::None | Victims::NextToExpire => return,
            Victims::All => true,
            Victims::Volatile => entry.deadline().is_some(),
        };
        if !evictable {
            self.forget(entry, old_bytes);
        } else if entry.usage & QUEUED != 0 {
            let queue = self.queue(entry.usage);
            queue.bytes = queue.bytes - old_bytes + entry.bytes();
        } else {
            let returned = self.ghost(entry.hash()).is_some_and(|ghost| *ghost == entry.hash());
            self.enqueue(db, entry, if returned { MAIN } else { 0 });
        }
    }

    pub(super) fn forget(&mut self, entry: &mut Entry, bytes: u64) {
        let usage = std::mem::take(&mut entry.usage);
        if usage & QUEUED != 0 {
            let queue = self.queue(usage);
            queue.entries -= 1;
            queue.bytes -= bytes;
        }
    }

    /// Returns an entry that the caller must remove.
    pub(super) fn victim(&mut self, databases: &mut Databases) -> Option<(u8, Place)> {
        let mut reprieves = 0;
        loop {
            let from_small = self.small.bytes * 9 > self.main.bytes;
            let ticket = if from_small { &mut self.small } else { &mut self.main }.tickets.pop_front()?;
            let Some(place) = ticket.find(databases) else { continue };
            let entry = &mut databases[ticket.db][place];
            let hits = entry.hits();
            if hits == 0 || reprieves == REPRIEVES_MAX {
                if from_small {
                    self.add_ghost(ticket.hash);
                }
                return Some((ticket.db, place));
            }
            reprieves += 1;
            self.forget(entry, entry.bytes());
            self.enqueue(ticket.db, entry, MAIN | (hits - 1));
        }
    }

    /// Drops a few invalid tickets if they are the majority. Otherwise a cache that is never full would collect them.
    pub(super) fn compact(&mut self, databases: &Databases) {
        for queue in [&mut self.small, &mut self.main] {
            for _ in 0..queue.tickets.len().saturating_sub(2 * queue.entries).min(4) {
                let valid = queue.tickets.pop_front().filter(|ticket| ticket.find(databases).is_some());
                queue.tickets.extend(valid);
            }
        }
    }

    fn enqueue(&mut self, db: u8, entry: &mut Entry, usage: u16) {
        self.serial = self.serial.wrapping_add(SERIAL_STEP);
        entry.usage = self.serial | QUEUED | usage;
        let queue = self.queue(usage);
        queue.tickets.push_back(Ticket { hash: entry.hash(), tag: entry.usage & !HITS, db });
        queue.entries += 1;
        queue.bytes += entry.bytes();
    }

    fn queue(&mut self, usage: u16) -> &mut Queue {
        if usage & MAIN == 0 { &mut self.small } else { &mut self.main }
    }

    fn ghost(&mut self, hash: u32) -> Option<&mut u32> {
        let index = (hash as usize).checked_rem(self.ghosts.len())?;
        self.ghosts.get_mut(index)
    }

    fn add_ghost(&mut self, hash: u32) {
        let entries = self.small.entries + self.main.entries;
        if !(entries / 2..=entries * 2).contains(&self.ghosts.len()) {
            self.ghosts = vec![0; entries];
        }
        if let Some(ghost) = self.ghost(hash) {
            *ghost = hash;
        }
    }
}

impl Ticket {
    fn find(self, databases: &Databases) -> Option<Place> {
        databases[self.db].find(self.hash, |entry| entry.usage & !HITS == self.tag)
    }
}

impl Entry {
    /// Recent uses, at most 3.
    pub(crate) fn hits(&self) -> u16 {
        self.usage & HITS
    }

    pub(super) fn touch(&mut self) {
        if self.hits() < HITS {
            self.usage += 1;
        }
    }
}

impl Default for Policy {
    fn default() -> Self {
        NO_EVICTION
    }
}

impl FromStr for Policy {
    type Err = UnknownPolicy;

    fn from_str(name: &str) -> Result<Self, UnknownPolicy> {
        POLICIES.into_iter().find(|policy| policy.name.eq_ignore_ascii_case(name)).ok_or(UnknownPolicy)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

const NO_EVICTION: Policy = Policy { name: "noeviction", victims: Victims::None };
const POLICIES: [Policy; 8] = [
    Policy { name: "volatile-lru", victims: Victims::Volatile },
    Policy { name: "volatile-lfu", victims: Victims::Volatile },
    Policy { name: "volatile-random", victims: Victims::Volatile },
    Policy { name: "volatile-ttl", victims: Victims::NextToExpire },
    Policy { name: "allkeys-lru", victims: Victims::All },
    Policy { name: "allkeys-lfu", victims: Victims::All },
    Policy { name: "allkeys-random", victims: Victims::All },
    NO_EVICTION,
];

// The bits of `Entry::usage`. All but the hits form the tag.
const HITS: u16 = 0b11;
const MAIN: u16 = 1 << 2;
const QUEUED: u16 = 1 << 3;
const SERIAL_STEP: u16 = 1 << 4;
/// Bounds the time of one eviction when nearly all keys were used recently.
const REPRIEVES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use crate::keyspace::{Access, Keyspace};

    #[test]
    fn tickets_of_deleted_keys_do_not_pile_up() {
        let mut keyspace = Keyspace::new(1);
        keyspace.set_limit(1 << 30, "allkeys-lru".parse().unwrap());
        let mut db = keyspace.view(0, 0, Access::Write);
        (0..100).for_each(|key| db.set(&[key], b"", None));
        for _ in 0..10_000 {
            db.set(b"lock", b"", None);
            db.delete(b"lock");
        }
        assert!(keyspace.ledger.eviction.small.tickets.len() < 300);
    }
}
