//! What one entry costs a member, in counts that do not depend on the machine.

#![allow(unsafe_code, reason = "a counting allocator needs it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use triune_transport::Nanos;

use super::kit::*;
use crate::counter::Counter;

/// What a member has done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    pub(super) turns: u64,
    /// The turns in which a write could begin before committed entries were applied.
    pub(super) early_writes: u64,
    pub(super) allocations: u64,
    /// The size of all allocations.
    pub(super) bytes: u64,
    /// The most that one turn has added to `bytes`.
    pub(super) turn_bytes_max: u64,
    /// The most allocations that one turn has freed.
    pub(super) turn_frees_max: u64,
}

const PUTS: u64 = 200;
/// The allocations for sending and receiving the digests once. That happens each second, and the puts take less.
const DIGEST_ALLOCATIONS: u64 = 7;

/// Sends one put after the other to the leader.
fn send_puts(cluster: &mut Cluster) {
    let leader = cluster.leader().unwrap();
    for number in 0..PUTS {
        cluster.call(leader, put(&format!("key{}", number % 10), "value")).unwrap();
    }
}

#[test]
fn a_put_takes_few_turns_and_allocations() {
    let mut cluster = Cluster::ready(3);
    send_puts(&mut cluster);
    for node in &mut cluster.nodes {
        node.work = Work::default();
    }
    send_puts(&mut cluster);

    // Timers and flushes add a little. One more turn or allocation for each put does not fit.
    let is_within = |total: u64, per_put: u64| total <= per_put * PUTS + PUTS / 2;
    let leader = cluster.nodes[cluster.leader().unwrap()].work;
    assert!(is_within(leader.turns, 4) && is_within(leader.allocations - DIGEST_ALLOCATIONS, 16), "{leader:?}");
    let follower = cluster.nodes[cluster.a_follower()].work;
    assert!(is_within(follower.turns, 3) && is_within(follower.allocations - DIGEST_ALLOCATIONS, 7), "{follower:?}");
}

#[test]
fn a_busy_follower_begins_its_write_before_it_applies_the_entry_before() {
    let mut cluster = Cluster::ready(3);
    cluster.batch_after = 1;
    cluster.latency = Nanos::from_micros(100);
    for n in 0..3 {
        cluster.stop(n);
        cluster.start(n);
    }
    cluster.settle();
    send_puts(&mut cluster);
    let early_writes = cluster.nodes.iter().map(|node| node.work.early_writes).max().unwrap();
    assert!(early_writes > PUTS / 2, "{early_writes}");
}

#[test]
fn the_entries_of_one_store_give_the_other_stores_no_turn() {
    let mut cluster = Cluster::ready(3);
    let turns = |cluster: &Cluster| (0..3).map(|n| cluster.member(n).store::<Counter>().unwrap().turns).sum::<u64>();
    let before = turns(&cluster);
    send_puts(&mut cluster);
    // Only timers and flushes concern all stores.
    let added = turns(&cluster) - before;
    assert!(added < PUTS / 2, "the counter has had {added} turns");
}

/// The allocations of this thread so far. Other tests run on other threads.
pub(super) fn allocations() -> u64 {
    ALLOCATIONS.get()
}

/// The size of those allocations.
pub(super) fn allocated_bytes() -> u64 {
    ALLOCATED_BYTES.get()
}

/// The allocations that this thread has freed so far.
pub(super) fn frees() -> u64 {
    FREES.get()
}

thread_local! {
    static FREES: Cell<u64> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    static ALLOCATED_BYTES: Cell<u64> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call goes to the system allocator unchanged. The default `realloc` calls `alloc`, so it counts too.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get() + layout.size() as u64);
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        FREES.set(FREES.get() + 1);
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(at, layout) }
    }
}
