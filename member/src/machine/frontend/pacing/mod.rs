//! Paces a pipeline's bulk commands, so that small commands can pass them.
//!
//! A log is one queue, and a small write waits for every byte that was proposed before it. So the bulk commands wait
//! here instead, and enter the log no faster than it commits them.
//!
//! ```text
//! small command ──────────────────────────────────────────┐
//!                                                         ├─▶ leader ─▶ log ─▶ applied
//! bulk command ─▶ its store's lane ─ within the budget? ──┘                       │
//!                                            ▲                                    │
//!                                            └─ grows or shrinks by the latency ──┘
//! ```
//! The budget is the bytes that one store may have in flight. It is a delay-based congestion window, as in LEDBAT (RFC
//! 6817), so it fits the disks, the links and the distance between members without a setting.
//!
//! 1. The commands of a lane are released in the order of their arrival.
//! 2. A lane without a command in flight releases one, whatever its size.
//! 3. Each store has its own lane, so its commands do not wait for the backlog of another store.
//! 4. Commands that do not complete stop a lane only for a limited time. They may be lost, or wait for a lock.
//! 5. The state file can be slower than the log. While too many changes wait for it, the pacer is paused, and rule 2
//!    does not apply.

use std::collections::BTreeMap;
use std::mem;

use triune_transport::Nanos;

use super::timing::RESEND_FIRST;
use crate::machine::BulkLimits;

/// Decides when the bulk commands of one pipeline are sent.
#[derive(Debug)]
pub(super) struct Pacer {
    limits: BulkLimits,
    budget_bytes: usize,
    target: Target,
    is_paused: bool,
    /// The lane of each store that has had a bulk command, by the store's ID.
    lanes: BTreeMap<u32, Lane>,
}

/// What a [`Pacer`] knows of a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Paced {
    pub(super) seq: u64,
    pub(super) store: u32,
    pub(super) bytes: usize,
}

/// The bulk commands of one store. Both maps have each command's size, by its sequence number.
#[derive(Debug, Default)]
struct Lane {
    held: BTreeMap<u64, usize>,
    in_flight: BTreeMap<u64, usize>,
    in_flight_bytes: usize,
    /// Since when the first held command has waited for the budget.
    blocked_at: Option<Nanos>,
}

/// A command that was sent once and is now applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) now: Nanos,
    pub(super) latency: Nanos,
    /// See [`Queues::applied_bytes`](crate::machine::queues::Queues::applied_bytes).
    pub(super) applied_bytes: u64,
}

/// Chooses the latency that the budget aims at.
///
/// Other members and groups have pacers too, and fill the same logs and disks. Two pacers that took each other's queue
/// for the path's own latency would raise their targets without end. So the target rests on the lowest latency ever
/// seen, and rises only if no queue can explain the latency. The price: if the path becomes much slower while five or
/// more pacers are equally busy, none can tell, and each stays at its smallest budget until the load is uneven.
#[derive(Debug, Default)]
struct Target {
    /// The lowest latency of any command.
    lowest: Option<Nanos>,
    /// A latency that bulk commands can reach, after the path has become slower. Zero until then.
    reachable: Nanos,
    period: Period,
}

/// The bulk commands that were applied since `began_at`.
#[derive(Debug, Default)]
struct Period {
    began_at: Nanos,
    /// [`Sample::applied_bytes`] at that time.
    applied_bytes_before: u64,
    bytes: u64,
    count: u64,
    latency_sum: Nanos,
    latency_min: Option<Nanos>,
}

impl Pacer {
    pub(super) fn new(limits: BulkLimits) -> Self {
        let budget_bytes = INITIAL_BUDGETS * limits.budget_bytes_min;
        Self { limits, budget_bytes, target: Target::default(), is_paused: false, lanes: BTreeMap::new() }
    }

    /// Queues a command until [`Self::release`] returns it.
    pub(super) fn hold(&mut self, command: Paced) {
        self.lanes.entry(command.store).or_default().held.insert(command.seq, command.bytes);
    }

    /// Stops or resumes the release of commands (rule 5).
    pub(super) const fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn can_release(&self) -> bool {
        let is_ready = |lane: &Lane| !lane.held.is_empty() && lane.in_flight_bytes < self.budget_bytes;
        !self.is_paused && self.lanes.values().any(is_ready)
    }

    /// Returns the sequence number of a held command that fits into the budget, and counts it as in flight.
    pub(super) fn release(&mut self, now: Nanos) -> Option<u64> {
        if self.is_paused {
            return None;
        }
        self.lanes.values_mut().find_map(|lane| lane.release(now, self.budget_bytes))
    }

    /// Stops counting the commands in flight of each lane that has been blocked for too long (rule 4).
    pub(super) fn tick(&mut self, now: Nanos) {
        let wait_max = self.target.latency(self.limits.delay).after(RESEND_FIRST);
        for lane in self.lanes.values_mut() {
            if lane.blocked_at.take_if(|at| now.since(*at) >= wait_max).is_some() {
                lane.in_flight.clear();
                lane.in_flight_bytes = 0;
            }
        }
    }

    /// Learns from a command, bulk or not. [`Self::remove`] must follow.
    pub(super) fn observe(&mut self, command: Paced, sample: Sample) {
        lower(&mut self.target.lowest, sample.latency);
        let Some(lane) = self.lanes.get(&command.store) else { return };
        // A small command is in a lane if it has followed a bulk one.
        if !lane.in_flight.contains_key(&command.seq) || command.bytes < self.limits.write_bytes_min {
            return;
        }
        let is_at_minimum = self.budget_bytes == self.limits.budget_bytes_min;
        self.target.observe_bulk(command.bytes, sample, is_at_minimum);

        // A full budget of commands changes the budget by half of the relative error. The feedback comes a round trip
        // late, so a larger step would oscillate.
        let target = self.target.latency(self.limits.delay);
        let ratio = (target.0 as f64 / sample.latency.0.max(1) as f64).min(RATIO_MAX);
        let step = command.bytes.min(self.budget_bytes) as f64 * (ratio - 1.0) / 2.0;
        // A budget that is not used has not been tested, and must not grow.
        let is_used = !lane.held.is_empty();
        if step < 0.0 || is_used {
            let budget_bytes = self.budget_bytes.saturating_add_signed(step as isize);
            self.budget_bytes = budget_bytes.max(self.limits.budget_bytes_min);
        }
    }

    /// Forgets a command that was applied or abandoned.
    pub(super) fn remove(&mut self, command: Paced) {
        let Some(lane) = self.lanes.get_mut(&command.store) else { return };
        lane.in_flight_bytes -= lane.in_flight.remove(&command.seq).unwrap_or(0);
        if lane.held.remove(&command.seq).is_some() && lane.held.is_empty() {
            lane.blocked_at = None;
        }
    }

    /// Returns the sequence numbers of the held commands, in ascending order.
    pub(super) fn held(&self) -> Vec<u64> {
        let mut held: Vec<_> = self.lanes.values().flat_map(|lane| lane.held.keys().copied()).collect();
        held.sort_unstable();
        held
    }
}

impl Lane {
    fn release(&mut self, now: Nanos, budget_bytes: usize) -> Option<u64> {
        let first = self.held.first_entry()?;
        if self.in_flight_bytes >= budget_bytes {
            self.blocked_at.get_or_insert(now);
            return None;
        }
        let (seq, bytes) = first.remove_entry();
        self.in_flight.insert(seq, bytes);
        self.in_flight_bytes += bytes;
        self.blocked_at = None;
        Some(seq)
    }
}

impl Target {
    fn latency(&self, delay: Nanos) -> Nanos {
        // Under load, a command waits for the sync in progress and then for its own. So twice the lowest latency is no
        // queue yet. The rest allows batches that are large enough to use a disk with slow syncs.
        let usual = Nanos(4 * self.lowest.unwrap_or_default().0).after(delay);
        usual.max(self.reachable)
    }

    fn observe_bulk(&mut self, bytes: usize, sample: Sample, is_budget_at_minimum: bool) {
        let Sample { now, latency, applied_bytes } = sample;
        // This undoes the effect of a stall or an election.
        self.reachable = self.reachable.min(Nanos(2 * latency.0));
        self.period.add(bytes, latency);
        if now.since(self.period.began_at) < PERIOD {
            return;
        }

        let next = Period { began_at: now, applied_bytes_before: applied_bytes, ..Period::default() };
        let period = mem::replace(&mut self.period, next);
        // The path can become slower, as when a distant member replaces a near one in the quorum. The budget then falls
        // to its minimum. It also does that behind the queue of another pacer, but then has a small share of the bytes.
        let has_large_share = 4 * period.bytes >= applied_bytes - period.applied_bytes_before;
        if is_budget_at_minimum && has_large_share {
            self.reachable = period.reachable_latency();
        }
    }
}

impl Period {
    fn add(&mut self, bytes: usize, latency: Nanos) {
        self.bytes += bytes as u64;
        self.count += 1;
        self.latency_sum = self.latency_sum.after(latency);
        lower(&mut self.latency_min, latency);
    }

    /// A little more than the mean, so that the budget can grow. The minimum limits the weight of a stall.
    fn reachable_latency(&self) -> Nanos {
        let mean = self.latency_sum.0 / self.count;
        Nanos((mean + mean / 4).min(2 * self.latency_min.unwrap_or_default().0))
    }
}

fn lower(lowest: &mut Option<Nanos>, latency: Nanos) {
    *lowest = Some(lowest.map_or(latency, |lowest| lowest.min(latency)));
}

/// The first budget, as a multiple of the smallest.
const INITIAL_BUDGETS: usize = 16;
/// With this ratio of the target to the latency, the budget doubles in a round trip.
const RATIO_MAX: f64 = 3.0;
const PERIOD: Nanos = Nanos::from_secs(1);

#[cfg(test)]
mod tests;
