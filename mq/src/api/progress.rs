//! Tracks the in-sync replicas (ISR).
//!
//! Every member reports the [`ReplicaProgress`] of its groups to its peers. Reports bypass the logs, so they do not
//! wake quiescent groups.
//!
//! The rule is Kafka's: a replica is in sync if it has applied all that was committed at some moment of the last
//! [`LAG_MAX`]. A busy replica is always a little behind, so each report is also compared with the goal, which is the
//! commit index at the time of an earlier report.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use triune_member::Observer;
use triune_member::api::{Output, ReplicaProgress};
use triune_transport::{GroupId, NodeId};

/// The reported progress of all members' replicas.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    replicas: BTreeMap<NodeId, BTreeMap<GroupId, Replica>>,
    /// The highest commit index that was recently reported for each group.
    committed: BTreeMap<GroupId, CommitSample>,
}

/// What is known of one member's replica of a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replica {
    /// The last index that it has applied.
    pub(super) applied: u64,
    /// When its last report arrived.
    pub(super) reported_at: Instant,
    /// The latest moment of which it is known to have all committed entries.
    pub(super) caught_up_at: Option<Instant>,
    goal: CommitSample,
}

/// A commit index, and when it was known here.
#[derive(Clone, Copy, Debug)]
struct CommitSample {
    index: u64,
    at: Instant,
}

impl Progress {
    /// Whether the member's replica of `group` has recently had all that was committed.
    pub(super) fn is_in_sync(&self, node: NodeId, group: GroupId) -> bool {
        self.replica(node, group).is_some_and(|replica| replica.is_in_sync(Instant::now()))
    }

    /// Whether a report of the member's replica of `group` has arrived within [`SILENCE_MAX`].
    pub(super) fn has_reported_recently(&self, node: NodeId, group: GroupId) -> bool {
        self.replica(node, group).is_some_and(|replica| replica.reported_at.elapsed() < SILENCE_MAX)
    }

    /// Returns `None` if the member's last report, if any, did not have the group.
    pub(super) fn replica(&self, node: NodeId, group: GroupId) -> Option<Replica> {
        self.0.lock().replicas.get(&node)?.get(&group).copied()
    }
}

impl Observer for Progress {
    fn observe(&self, output: Output) -> Option<Output> {
        match &output {
            Output::Replicas { member, replicas } => self.0.lock().record(Instant::now(), *member, replicas),
            Output::Disconnected(peer) => self.0.lock().on_disconnected(*peer),
            Output::Members(members) => {
                self.0.lock().replicas.retain(|node, _| members.iter().any(|member| member.node() == *node));
            }
            _ => {}
        }
        Some(output)
    }
}

impl Table {
    /// The member may come back without its newest entries, and is connected before its first report says so.
    fn on_disconnected(&mut self, peer: NodeId) {
        for replica in self.replicas.get_mut(&peer).into_iter().flat_map(BTreeMap::values_mut) {
            replica.caught_up_at = None;
        }
    }

    fn record(&mut self, now: Instant, from: NodeId, report: &[ReplicaProgress]) {
        let before = self.replicas.remove(&from).unwrap_or_default();
        let mut replicas = BTreeMap::new();
        for position in report {
            let group = GroupId(position.group);
            let reported = CommitSample { index: position.commit, at: now };
            let committed = self.committed.entry(group).or_insert(reported);
            // An index that no member reports any more is dropped, because a forced recovery can continue a group from
            // a lower one.
            if reported.index >= committed.index || now - committed.at >= LAG_MAX {
                *committed = reported;
            }
            let current = CommitSample { index: committed.index, at: now };
            replicas.insert(group, Replica::after(before.get(&group), position, current));
        }
        self.replicas.insert(from, replicas);
    }
}

impl Replica {
    /// Returns what is known after a report. `current` is the group's commit index at its arrival.
    fn after(before: Option<&Self>, position: &ReplicaProgress, current: CommitSample) -> Self {
        let mut replica =
            Self { applied: position.applied, reported_at: current.at, caught_up_at: None, goal: current };
        if position.is_starting {
            return replica;
        }
        replica.caught_up_at = before.and_then(|before| before.caught_up_at);
        if !position.has_leader {
            return replica;
        }
        match before.map(|before| before.goal) {
            _ if position.applied >= current.index => replica.caught_up_at = Some(current.at),
            Some(goal) if position.applied >= goal.index => replica.caught_up_at = Some(goal.at),
            // The goal stays until it is reached. If it moved with each report, a replica that is a steady second
            // behind would never reach one.
            Some(goal) if goal.index <= current.index => replica.goal = goal,
            _ => {}
        }
        replica
    }

    fn is_in_sync(&self, now: Instant) -> bool {
        self.caught_up_at.is_some_and(|at| now - at < LAG_MAX)
    }
}

/// How long a replica stays in sync after it falls behind or stops reporting. It outlasts an election.
const LAG_MAX: Duration = Duration::from_secs(5);
/// How long a member may be silent before clients are sent to another replica.
const SILENCE_MAX: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(1);
    const FOLLOWER: NodeId = NodeId(2);

    struct Observer {
        table: Table,
        now: Instant,
    }

    impl Observer {
        fn new() -> Self {
            Self { table: Table::default(), now: Instant::now() }
        }

        /// Lets a second pass, takes a report of each member, and returns whether the follower is in sync.
        fn second(&mut self, committed: u64, follower: ReplicaProgress) -> bool {
            self.now += Duration::from_secs(1);
            self.table.record(self.now, LEADER, &[at(committed)]);
            self.table.record(self.now, FOLLOWER, &[follower]);
            self.table.replicas[&FOLLOWER][&GroupId(0)].is_in_sync(self.now)
        }
    }

    fn at(index: u64) -> ReplicaProgress {
        ReplicaProgress { group: 0, commit: index, applied: index, is_starting: false, has_leader: true }
    }

    #[test]
    fn a_busy_follower_stays_in_sync_although_it_is_never_level() {
        let mut observer = Observer::new();
        assert!(observer.second(0, at(0)));
        assert!((2..50).all(|second| observer.second(second * 100, at(second * 100 - 150))));
    }

    #[test]
    fn a_follower_that_falls_behind_is_out_of_sync_until_it_has_the_entries() {
        let mut observer = Observer::new();
        assert!(observer.second(10, at(10)));
        let verdicts: Vec<_> = (1..20).map(|second| observer.second(1_000, at(10 * second))).collect();
        assert_eq!(verdicts.iter().rposition(|is_in_sync| *is_in_sync), Some(3));
        assert!(!observer.second(2_000, at(1_000)), "it has only what was committed long ago");
        assert!(observer.second(2_000, at(2_000)));
    }

    #[test]
    fn a_restart_voids_what_was_known_and_a_member_without_a_leader_drops_out() {
        let mut observer = Observer::new();
        assert!(observer.second(10, at(10)));
        assert!(!observer.second(10, ReplicaProgress { is_starting: true, ..at(10) }));
        assert!(observer.second(10, at(10)));
        let verdicts = [(); 5].map(|()| observer.second(10, ReplicaProgress { has_leader: false, ..at(10) }));
        assert_eq!(verdicts, [true, true, true, true, false]);
    }

    #[test]
    fn replicas_are_in_sync_again_after_a_forced_recovery_has_lowered_the_commit_index() {
        let mut observer = Observer::new();
        observer.second(1_000, at(10));
        assert_eq!([(); 6].map(|()| observer.second(20, at(20))).last(), Some(&true));
    }
}
