//! Chooses items to evict with S3-FIFO, by weight (Yang et al., SOSP 2023).
//!
//! ```text
//! new key ─▶ small queue (10 %) ── used again ──▶ main queue ── used again: another round
//!                │ not used                        ▲     └───── not used: evicted
//!                ▼                                 │
//!      evicted, hash kept as a ghost ── set again ─┘
//! ```
//!
//! The items live in the caller's hash tables. A queue holds a ticket for each: the index of its table, its hash, and a
//! tag that the item stores too. Deleting an item leaves its ticket behind, because finding it would take long. A
//! ticket is therefore valid only while an item with its hash carries its tag.

use std::collections::VecDeque;

use crate::model::table::{Item, Place, Table};

/// An item that can be evicted. It stores its own [`Usage`].
pub(crate) trait Weighted: Item {
    fn weight(&self) -> u64;
    fn usage(&self) -> Usage;
    fn usage_mut(&mut self) -> &mut Usage;
}

/// An item's recent accesses and the tag of its ticket. The default represents an item that is in no queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage(u16);

#[derive(Debug, Default)]
pub(crate) struct S3Fifo {
    small: Queue,
    main: Queue,
    /// Hashes of recently evicted keys. A new one overwrites an old one, which approximates the paper's ghost queue.
    ghosts: Vec<u32>,
    /// Makes the tags of consecutive tickets differ.
    serial: u16,
}

#[derive(Debug, Default)]
struct Queue {
    tickets: VecDeque<Ticket>,
    /// The number of valid tickets.
    items: usize,
    /// The total weight of their items.
    weight: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ticket {
    hash: u32,
    tag: u16,
    table: u8,
}

impl S3Fifo {
    /// Queues a new item, or updates the weight of a queued one, which was `old_weight`. Call it after every write.
    pub(crate) fn update(&mut self, table: u8, item: &mut impl Weighted, old_weight: u64) {
        let Usage(usage) = item.usage();
        if usage & QUEUED != 0 {
            let queue = self.queue(usage);
            queue.weight = queue.weight - old_weight + item.weight();
        } else {
            let was_evicted_recently = self.ghost(item.hash()).is_some_and(|ghost| *ghost == item.hash());
            self.enqueue(table, item, if was_evicted_recently { MAIN } else { 0 });
        }
    }

    /// Takes an item out of its queue. `weight` is its weight at the last [`Self::update`].
    pub(crate) fn forget(&mut self, item: &mut impl Weighted, weight: u64) {
        let Usage(usage) = std::mem::take(item.usage_mut());
        if usage & QUEUED != 0 {
            let queue = self.queue(usage);
            queue.items -= 1;
            queue.weight -= weight;
        }
    }

    /// Takes all items of the table with this index out of the queues. O(tickets), at a few nanoseconds each.
    pub(crate) fn forget_table<T: Weighted>(&mut self, index: u8, table: &mut Table<T>) {
        if self.small.items + self.main.items == 0 {
            return;
        }
        for item in table.iter_mut() {
            self.forget(item, item.weight());
        }
        for queue in [&mut self.small, &mut self.main] {
            queue.tickets.retain(|ticket| ticket.table != index);
        }
    }

    /// Returns an item that the caller must remove and [forget](Self::forget).
    pub(crate) fn victim<T: Weighted>(&mut self, tables: &mut [Table<T>]) -> Option<(u8, Place)> {
        let mut reinsertions = 0;
        loop {
            // Evict from the small queue while it has more than a tenth of the weight.
            let from_small = self.small.weight * 9 > self.main.weight;
            let queue = if from_small { &mut self.small } else { &mut self.main };
            let ticket = queue.tickets.pop_front()?;
            let Some(place) = ticket.find(tables) else { continue };
            let item = &mut tables.get_mut(usize::from(ticket.table))?[place];
            let hits = item.usage().hits();
            if hits == 0 || reinsertions == REINSERTIONS_MAX {
                if from_small {
                    self.add_ghost(ticket.hash);
                }
                return Some((ticket.table, place));
            }
            // The item was used, so it gets another round in the main queue.
            reinsertions += 1;
            self.forget(item, item.weight());
            self.enqueue(ticket.table, item, MAIN | (hits - 1));
        }
    }

    /// Drops a few invalid tickets if they are the majority. Otherwise a cache that is never full would collect them.
    pub(crate) fn compact<T: Weighted>(&mut self, tables: &[Table<T>]) {
        for queue in [&mut self.small, &mut self.main] {
            for _ in 0..queue.tickets.len().saturating_sub(2 * queue.items).min(4) {
                if let Some(ticket) = queue.tickets.pop_front()
                    && ticket.find(tables).is_some()
                {
                    queue.tickets.push_back(ticket);
                }
            }
            // The small queue holds everything until the first eviction, and a ring buffer touches all of its memory.
            if queue.tickets.capacity() > 64 + 3 * queue.tickets.len() {
                queue.tickets.shrink_to(queue.tickets.len() * 3 / 2);
            }
        }
    }

    /// An estimate of the memory of the tickets and the ghosts.
    pub(crate) fn bytes(&self) -> u64 {
        (self.small.items + self.main.items) as u64 * ITEM_BYTES
    }

    #[cfg(test)]
    pub(crate) fn tickets(&self) -> usize {
        self.small.tickets.len() + self.main.tickets.len()
    }

    fn enqueue(&mut self, table: u8, item: &mut impl Weighted, usage: u16) {
        self.serial = self.serial.wrapping_add(SERIAL_STEP);
        *item.usage_mut() = Usage(self.serial | QUEUED | usage);
        let queue = self.queue(usage);
        queue.tickets.push_back(Ticket { hash: item.hash(), tag: item.usage().tag(), table });
        queue.items += 1;
        queue.weight += item.weight();
    }

    fn queue(&mut self, usage: u16) -> &mut Queue {
        if usage & MAIN == 0 { &mut self.small } else { &mut self.main }
    }

    fn ghost(&mut self, hash: u32) -> Option<&mut u32> {
        let index = (hash as usize).checked_rem(self.ghosts.len())?;
        self.ghosts.get_mut(index)
    }

    fn add_ghost(&mut self, hash: u32) {
        let items = self.small.items + self.main.items;
        // Keep about one ghost for each item. Resizing forgets all ghosts, which only makes eviction less exact.
        if !(items / 2..=items * 2).contains(&self.ghosts.len()) {
            self.ghosts = vec![0; items];
        }
        if let Some(ghost) = self.ghost(hash) {
            *ghost = hash;
        }
    }
}

impl Usage {
    /// Recent accesses, at most 3.
    pub(crate) fn hits(self) -> u16 {
        self.0 & HITS
    }

    pub(crate) fn touch(&mut self) {
        if self.hits() < HITS {
            self.0 += 1;
        }
    }

    /// Decrements the access count.
    pub(crate) fn age(&mut self) {
        self.0 -= self.hits().min(1);
    }

    fn tag(self) -> u16 {
        self.0 & !HITS
    }
}

impl Ticket {
    fn find<T: Weighted>(self, tables: &[Table<T>]) -> Option<Place> {
        tables.get(usize::from(self.table))?.find(self.hash, |item| item.usage().tag() == self.tag)
    }
}

// The bits of a `Usage`. All but the hits form the tag.
const HITS: u16 = 0b11;
const MAIN: u16 = 1 << 2;
const QUEUED: u16 = 1 << 3;
const SERIAL_STEP: u16 = 1 << 4;
/// The memory for each item: a ticket in a queue that is two thirds full, and a ghost.
const ITEM_BYTES: u64 = 16;
/// Bounds the time of one eviction when nearly all keys were used recently.
const REINSERTIONS_MAX: usize = 1024;
