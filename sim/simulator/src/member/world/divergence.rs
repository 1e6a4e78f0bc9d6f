//! Plants a divergence in one replica, and does the host's part of the repair.
//!
//! 1. Until a divergence is planted, no member finds two digests that differ.
//! 2. Only the replica with the divergence is repaired, unless it has taken part in a snapshot. That can replace its
//!    state, or pass it on and make it the majority.

use triune_consensus::{Role, SnapshotOp};
use triune_member::api::{FIRST_GROUP, StoreFile};
use triune_member::testing::Member;
use triune_transport::{GroupId, Nanos};

use super::Simulation;
use crate::member::files::Files;
use crate::member::node::Job;

/// Events that must occur over many seeds.
pub const OF_DIVERGENCE: [&str; 4] =
    ["divergence planted in a leader", "divergence planted in a follower", "divergence found", "digests confirmed"];

pub(super) struct Divergence {
    node: usize,
    group: GroupId,
    is_repaired: bool,
    may_have_spread: bool,
    /// The nodes that have reported it, and wait for their repair.
    reported: Vec<usize>,
}

impl Divergence {
    /// Whether this replica may have another digest than the others.
    pub(super) fn affects(&self, n: usize, group: GroupId) -> bool {
        group == self.group && (self.may_have_spread || (n == self.node && !self.is_repaired))
    }

    pub(super) fn observe_snapshot(&mut self, n: usize, group: GroupId, op: &SnapshotOp) {
        self.may_have_spread |=
            matches!(op, SnapshotOp::Take { .. } | SnapshotOp::Install { .. }) && self.affects(n, group);
    }
}

impl Simulation {
    /// Changes the digest of one voter while the clients run, and waits for its repair.
    pub(super) fn diverge_one_replica(&mut self, all: &[usize]) -> Result<(), String> {
        // A cut records the digest of a leader, and cannot be restored if that is wrong.
        if self.archiver.is_some() || !self.groups_are_whole() {
            return Ok(());
        }
        self.await_repairs()?;
        let voters = self.voters();
        let Some(id) = self.rng.pick(&voters).copied() else { return Ok(()) };
        let Some(node) = self.nodes.iter().position(|node| node.id == id) else { return Ok(()) };
        let Some(member) = &mut self.nodes[node].member else { return Ok(()) };
        // With an odd number of voters, one of the two digests has a majority however far the divergence spreads.
        let views = Vec::from_iter(member.views().filter(|(_, view)| matches!(view.config.voters.len(), 3 | 5 | 7)));
        let Some((group, view)) = self.rng.pick(&views) else { return Ok(()) };
        let group = *group;
        if group != FIRST_GROUP && member.groups().all(|(open, ..)| open != group) {
            return Ok(());
        }
        member.plant_divergence(group);
        self.counters.hit(OF_DIVERGENCE[usize::from(view.role != Role::Leader)]);
        // A snapshot that was requested earlier may still be taken from later rows, or replace them.
        let may_have_spread = self.nodes[node].jobs.iter().any(|job| matches!(job, Job::Snapshot(..) | Job::Load(_)));
        self.divergence = Some(Divergence { node, group, is_repaired: false, may_have_spread, reported: Vec::new() });

        let life = self.nodes[node].life;
        let spread_until = self.now.after(Nanos::from_secs(15));
        self.expect("a diverged replica is found", Nanos::from_secs(60), |w| {
            let Some(divergence) = &w.divergence else { return Ok(false) };
            // The repair restarts the member. A crash before the next flush, or a move, ends the divergence too.
            let has_ended = w.nodes[node].life != life || !w.nodes[node].hosts(group);
            Ok(divergence.reported.is_empty()
                && if divergence.may_have_spread { w.now > spread_until } else { has_ended })
        })?;
        self.await_repairs()?;
        self.expect("all serve after a divergence", Nanos::from_secs(60), |w| w.each_answers(all))
    }

    pub(super) fn on_diverged(&mut self, n: usize, group: GroupId) -> Result<(), String> {
        let Some(divergence) = self.divergence.as_mut().filter(|it| it.affects(n, group)) else {
            return Err(format!("false alarm: {} reports a divergence in group {group}", self.nodes[n].name));
        };
        divergence.reported.push(n);
        self.counters.hit("divergence found");
        Ok(())
    }

    /// Restarts one member that has reported a divergence, without its state file. Like the host, it waits for other
    /// repairs.
    pub(super) fn repair_divergence(&mut self) -> Result<(), String> {
        let is_blocked = self.nodes.iter().any(|node| node.is_state_corrupt) || !self.bit_rot.is_repaired();
        let Some(divergence) = self.divergence.as_mut().filter(|_| !is_blocked) else { return Ok(()) };
        let Some(n) = divergence.reported.pop() else { return Ok(()) };
        divergence.is_repaired |= n == divergence.node;
        let file = if divergence.group == FIRST_GROUP { StoreFile::First } else { StoreFile::Shared };
        self.stop(n, false);
        self.nodes[n].files.replace(file, Files::default());
        self.nodes[n].is_state_corrupt = true;
        self.start(n)
    }

    /// Checks rule 1. That also covers the samples between two checks of the simulation, and disputes.
    pub(super) fn check_digest_status(&mut self) -> Result<(), String> {
        for node in &self.nodes {
            let Some(status) = node.member.as_ref().map(Member::digest_status) else { continue };
            if status.mismatches > 0 && self.divergence.is_none() {
                return Err(format!("false alarm: {} has found digests that differ: {status:?}", node.name));
            }
            self.counters.add("digests confirmed", u64::from(status.confirmations > 0));
        }
        Ok(())
    }
}
