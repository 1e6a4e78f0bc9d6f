//! Assigns the members to zones, and injects zone outages. It checks that:
//!
//! 1. With three zones, no zone has half the voters of any group once the cluster is at rest.
//! 2. All groups then commit while a zone is down.
//! 3. The replacement of the dead voters gives no other zone the majority of a group.

use std::collections::BTreeSet;

use triune_member::testing::are_voters_final;
use triune_sim::Rng;
use triune_transport::{Nanos, NodeId};

use super::{Ev, Simulation};
use crate::member::node::Node;

/// What a seed has drawn for the choice of voters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Zones {
    /// The members are assigned to this many zones round-robin. With 0 they have none.
    count: usize,
    /// When a voter counts as dead. 0 means never.
    replace_after: Nanos,
}

impl Zones {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let count = *rng.pick(&[0, 2, 3, 3]).expect("there are four");
        // A fault lasts seconds, so only a short time makes voters change during the faults.
        let replace_after = Nanos::from_millis(if rng.coin() { rng.range(500, 3_000) } else { 300_000 });
        Self { count, replace_after }
    }

    /// Sets up the process with the number `n`.
    pub(super) fn configure(self, n: usize, node: &mut Node) {
        node.zone = n.checked_rem(self.count);
        node.replace_after = self.replace_after;
    }
}

impl Simulation {
    /// Occasionally, a process that was killed takes the rest of its zone with it for a few seconds.
    pub(super) fn spread_to_zone(&mut self, killed: usize) {
        let Some(zone) = self.nodes[killed].zone else { return };
        if self.rng.below(3) > 0 {
            return;
        }
        for n in self.running_in(zone) {
            self.stop(n, false);
            self.counters.hit("zone lost among other faults");
            self.events.push(self.now.after(self.rng.exponential(Nanos::from_secs(2))), Ev::Restart(n));
        }
    }

    /// Stops a random zone of a healthy cluster that has three, and starts it again after the checks.
    pub(super) fn lose_zone(&mut self, all: &[usize]) -> Result<(), String> {
        let Some(member) = self.newest() else { return Ok(()) };
        let may_vote = |n: &usize| member.members().any(|it| it.node() == self.nodes[*n].id && !it.stays_learner);
        let hosts = Vec::from_iter(all.iter().copied().filter(may_vote));
        let zones = BTreeSet::from_iter(hosts.iter().filter_map(|n| self.nodes[*n].zone));
        if zones.len() < 3 {
            return Ok(());
        }
        // A member that was down or slow gets its leaderships back only after many seconds, in which nothing else happens.
        let slowdown = std::mem::replace(&mut self.slowdown, 30);
        self.await_balance()?;
        self.slowdown = slowdown;
        // The transition between three voters and five leads through four, of which one zone has half. So it must not
        // be pending.
        self.expect("the voters are final, and no zone has half of a group's", Nanos::from_secs(30), |w| {
            Ok(w.has_final_voters() && zones.iter().all(|zone| w.each_group_keeps(|node| node.zone != Some(*zone))))
        })?;

        let zone = self.rng.below(3) as usize;
        let lost = self.running_in(zone);
        for n in &lost {
            self.stop(*n, false);
        }
        self.counters.hit("zone lost");
        let puts = self.puts;
        self.probed.clear();
        self.expect("writes continue without a zone", Nanos::from_secs(30), |w| {
            Ok(w.puts > puts + 10 && w.have_all_groups_committed())
        })?;

        let left = hosts.iter().filter(|n| !lost.contains(n)).count();
        if left >= 3 && self.zones.replace_after < Nanos::from_secs(30) {
            self.let_pass(self.zones.replace_after.after(HEALING_TIME))?;
            if let Some(zone) = zones.iter().find(|zone| self.has_a_majority(**zone)) {
                return Err(format!("zone {zone} has got the majority of a group"));
            }
            self.counters.hit("zone down until its voters count as dead");
        }

        for n in lost {
            self.start(n)?;
        }
        self.expect("the zone serves again", Nanos::from_secs(30), |w| w.each_answers(all))
    }

    /// Whether no running member knows of a change of the voters that is still to come.
    fn has_final_voters(&self) -> bool {
        let mut members = self.nodes.iter().flat_map(|node| &node.member);
        members.all(|member| are_voters_final(&Vec::from_iter(member.members().cloned())))
    }

    fn running_in(&self, zone: usize) -> Vec<usize> {
        let runs = |node: &Node| node.zone == Some(zone) && node.member.is_some() && !node.paused;
        (0..self.nodes.len()).filter(|n| runs(&self.nodes[*n])).collect()
    }

    /// Whether the zone has the majority of any group, or is about to get it.
    fn has_a_majority(&self, zone: usize) -> bool {
        let is_majority = |voters: Vec<NodeId>| {
            let in_zone = self.nodes.iter().filter(|node| voters.contains(&node.id) && node.zone == Some(zone));
            in_zone.count() > voters.len() / 2
        };
        self.nodes.iter().flat_map(|node| &node.member).any(|member| {
            is_majority(member.configuration().voters.iter().copied().collect())
                || member.placement().rows.values().any(|row| is_majority(row.target().collect()))
        })
    }

    /// Whether each group is at rest, and has a majority on the processes that `counts` selects.
    fn each_group_keeps(&self, counts: impl Fn(&Node) -> bool) -> bool {
        let is_enough = |voters: Vec<NodeId>| {
            let counted = self.nodes.iter().filter(|node| voters.contains(&node.id) && counts(node)).count();
            counted > voters.len() / 2
        };
        self.nodes.iter().flat_map(|node| &node.member).all(|member| {
            let mut rows = member.placement().rows.values();
            member
                .view()
                .is_none_or(|view| !view.config.is_joint() && is_enough(view.config.voters.iter().copied().collect()))
                && rows.all(|row| !row.is_moving() && is_enough(row.voters().collect()))
        })
    }
}

/// Enough for several changes of the voters.
const HEALING_TIME: Nanos = Nanos::from_secs(2);
