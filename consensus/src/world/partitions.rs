//! Measures outages under the three partial partitions that make leader elections fail or flap.
//!
//! ```text
//!   quorum loss            constrained election          chained
//!   L   B                  L   B                         L ── A ── C
//!    ╲ ╱                      ╱
//!     A                      A   (A's log is behind,     (all three are up to date;
//!    ╱ ╲                    ╱ ╲   L is isolated)         L still has a quorum)
//!   C   D                  C   D
//! ```
//! L is the old leader. Only A reaches a quorum, except in the last shape, where L does too.
//!
//! Source: Ng, Haridi and Carbone, "Omni-Paxos: breaking the barriers of partial connectivity" (EuroSys 2023), §2.

use std::collections::BTreeSet;

use triune_sim::{Rng, Topology};
use triune_transport::{Nanos, NodeId};

use super::{Setup, Simulation};
use crate::invariants::Subject;

/// A partial partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// All members but one lose the quorum, including the leader.
    QuorumLoss,
    /// Like `QuorumLoss`, but the connected member has an older log than its peers.
    Constrained,
    /// Two of three no longer reach each other.
    Chained,
}

/// The unavailability that a partition caused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// From the partition to the first acknowledgement of a write made since.
    pub first_ack: Nanos,
    /// The longest silence between two acknowledgements after that.
    pub longest_gap: Nanos,
    /// Leaders elected since the partition.
    pub elections: u64,
}

/// The observation time, in maximum election timeouts.
const WATCHED: u64 = 20;
/// How long the hub of a constrained partition is isolated first, so that its log lags.
const ALONE: Nanos = Nanos::from_secs(5);

/// Partitions a working cluster into `shape`, and observes it for 20 maximum election timeouts.
///
/// # Errors
/// When no write is acknowledged in that time.
pub fn outage<S: Subject>(seed: u64, shape: Shape) -> Result<Outage, String> {
    let setup = Setup::fault_free(if shape == Shape::Chained { 3 } else { 5 });
    let mut sim = Simulation::<S>::build(seed, Rng::new(seed).fork("world"), &setup);
    let middle = sim.cut(shape)?;
    let cut_at = sim.now;
    let elections = sim.counters.of("leader changes");
    // Writes are numbered upwards, so those above `first` were made after the partition. `acked_max` is the highest
    // number that was acknowledged.
    let first = sim.next_id;
    let end = cut_at.after(Nanos(setup.config.election_max.0 * WATCHED));
    let mut last = cut_at;
    let mut first_ack = None;
    let mut longest_gap = Nanos::ZERO;
    while sim.now < end {
        let seen = sim.acked_max;
        sim.run_until(|sim| sim.acked_max > seen.max(first) || sim.now >= end);
        let gap = sim.now.since(last);
        match first_ack {
            None if sim.acked_max > first => first_ack = Some(gap),
            None => {}
            Some(_) => longest_gap = longest_gap.max(gap),
        }
        last = sim.now;
    }

    let elections = sim.counters.of("leader changes") - elections;
    let first_ack = first_ack.ok_or_else(|| format!("nothing is acknowledged around {middle:?}\n{}", sim.states()))?;
    Ok(Outage { first_ack, longest_gap, elections })
}

impl<S: Subject> Simulation<S> {
    /// Waits for a leader, then partitions the cluster around another member, which it returns.
    fn cut(&mut self, shape: Shape) -> Result<NodeId, String> {
        self.await_acks(50)?;
        let leader = self.leader().ok_or("there is no leader")?.node.id();
        let others: Vec<NodeId> = self.members.ids().into_iter().filter(|node| *node != leader).collect();
        let middle = *others.first().ok_or("there is no other member")?;
        let mut deliveries = Vec::new();
        match shape {
            Shape::QuorumLoss => self.net.apply(self.now, &Topology::Star(middle), &mut deliveries),
            Shape::Constrained => {
                self.net.apply(self.now, &Topology::Isolate(middle), &mut deliveries);
                self.schedule(std::mem::take(&mut deliveries));
                let end = self.now.after(ALONE);
                self.run_until(|sim| sim.now >= end);
                // The leader may have changed meanwhile, as long as it is not the one that is alone.
                let leader = self.leader().ok_or("there is no leader")?.node.id();
                self.net.heal(self.now, &mut deliveries);
                self.net.apply(self.now, &Topology::Isolate(leader), &mut deliveries);
                self.net.apply(self.now, &Topology::Star(middle), &mut deliveries);
            }
            Shape::Chained => {
                let ends: BTreeSet<NodeId> = others.iter().copied().filter(|node| *node != middle).collect();
                let order = [leader, middle].into_iter().chain(ends).collect();
                self.net.apply(self.now, &Topology::Chain(order), &mut deliveries);
            }
        }
        self.schedule(deliveries);
        Ok(middle)
    }

    fn await_acks(&mut self, count: u64) -> Result<(), String> {
        let end = self.now.after(Nanos::from_secs(60));
        self.run_until(|sim| sim.now >= end || sim.counters.of("writes acknowledged") >= count);
        if self.now < end { Ok(()) } else { Err(format!("no progress in 60 s\n{}", self.states())) }
    }
}
