//! Three `Server` cores on a simulated network: scripted cases, and seeded runs with faults.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

mod access;
mod administration;
mod cluster;
mod coherence_seeds;
mod commands;
mod commits;
mod failover;
mod fills;
mod group_commit;
mod hot_keys;
mod import;
mod log;
mod memory;
#[cfg(feature = "lua")]
mod scripts;
mod slots;
mod streams;
mod tracking;

/// The seeds of a run: `SEEDS` of them, or `default` if that is not set, from `SEED` on.
fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let first = number("SEED").unwrap_or(0);
    first..first + number("SEEDS").unwrap_or(default)
}
