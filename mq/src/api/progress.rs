//! Measures which replicas are in sync.
//!
//! A *group* is one replicated log. Every member with the queue sends a *report* to the members with a Kafka port: how
//! far it has applied each of its groups, and how far it knows each to be committed. Reports bypass the logs, so they
//! wake no idle group. A busy member sends up to five a second, and an idle one sends one.
//!
//! The rule is Kafka's: a replica is in sync if it has applied all that was committed at some moment of the last
//! [`LAG_MAX`]. A busy replica is always a little behind, so each report is also compared with the *goal*, which is the
//! commit index at the time of an earlier report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout_at};
use triune_member::Bridge;
use triune_member::api::{Call, GroupStatus, Reply};
use triune_transport::{Channel, GroupId, NodeId, Service, ServiceId};

use crate::store::has_queue;

/// How far the replicas of all members have come, as their reports say.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    replicas: BTreeMap<NodeId, BTreeMap<GroupId, Replica>>,
    /// The highest commit index that was lately reported for each group.
    committed: BTreeMap<GroupId, Mark>,
}

/// What is known of one member's replica of a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replica {
    /// The last index that it has applied.
    pub(super) applied: u64,
    /// When its last report arrived.
    pub(super) heard_at: Instant,
    /// The latest moment of which it is known to have all committed entries.
    pub(super) caught_up_at: Option<Instant>,
    goal: Mark,
}

/// A commit index, and when it was known here.
#[derive(Clone, Copy, Debug)]
struct Mark {
    index: u64,
    at: Instant,
}

#[derive(Clone, PartialEq, Message)]
struct Report(#[prost(message, repeated, tag = "1")] Vec<Position>);

/// One replica in a [`Report`].
#[derive(Clone, PartialEq, Message)]
struct Position {
    #[prost(uint32, tag = "1")]
    group: u32,
    #[prost(uint64, tag = "2")]
    commit: u64,
    #[prost(uint64, tag = "3")]
    applied: u64,
    /// The member has not caught up since its start. Whatever was known of it before is void.
    #[prost(bool, tag = "4")]
    is_starting: bool,
    /// Without a leader, the replica cannot know what it lacks.
    #[prost(bool, tag = "5")]
    has_leader: bool,
}

/// Decides when this member samples its replicas, and which samples it sends.
struct Schedule {
    last: Report,
    /// When a sample last differed from the one before.
    changed_at: Instant,
    /// When a report is due even without a change.
    repeat_at: Instant,
}

impl Progress {
    /// Whether the member's replica of `group` has lately had all that was committed.
    pub(super) fn is_in_sync(&self, node: NodeId, group: GroupId) -> bool {
        self.replica(node, group).is_some_and(|replica| replica.is_in_sync(Instant::now()))
    }

    /// Whether a report of the member's replica of `group` has arrived within [`SILENCE_MAX`].
    pub(super) fn has_reported_lately(&self, node: NodeId, group: GroupId) -> bool {
        self.replica(node, group).is_some_and(|replica| replica.heard_at.elapsed() < SILENCE_MAX)
    }

    /// Returns `None` if the member's last report, if any, did not have the group.
    pub(super) fn replica(&self, node: NodeId, group: GroupId) -> Option<Replica> {
        self.0.lock().replicas.get(&node)?.get(&group).copied()
    }

    /// Records this member's own reports, and forgets the members that have left. It never returns.
    pub(super) async fn follow_own(&self, bridge: &Bridge) {
        each_report(bridge, |report| {
            let topology = bridge.topology();
            let topology = topology.borrow();
            let mut table = self.0.lock();
            table.replicas.retain(|node, _| topology.members.iter().any(|member| member.node() == *node));
            table.record(Instant::now(), topology.node, report);
        })
        .await;
    }
}

impl Service for Progress {
    fn receive(&self, from: NodeId, body: Bytes) {
        match Report::decode(body) {
            Ok(report) => self.0.lock().record(Instant::now(), from, &report),
            Err(error) => tracing::warn!(peer = %from, %error, "cannot decode a report of progress"),
        }
    }

    /// The member may come back without its newest entries, and is connected before its first report says so.
    fn peer_down(&self, peer: NodeId) {
        for replica in self.0.lock().replicas.get_mut(&peer).into_iter().flat_map(BTreeMap::values_mut) {
            replica.caught_up_at = None;
        }
    }
}

impl Table {
    fn record(&mut self, now: Instant, from: NodeId, report: &Report) {
        let before = self.replicas.remove(&from).unwrap_or_default();
        let mut replicas = BTreeMap::new();
        for position in &report.0 {
            let group = GroupId(position.group);
            let reported = Mark { index: position.commit, at: now };
            let committed = self.committed.entry(group).or_insert(reported);
            // An index that nobody repeats is dropped, because a forced recovery can continue a group from a lower one.
            if reported.index >= committed.index || now - committed.at >= LAG_MAX {
                *committed = reported;
            }
            let current = Mark { index: committed.index, at: now };
            replicas.insert(group, Replica::after(before.get(&group), position, current));
        }
        self.replicas.insert(from, replicas);
    }
}

impl Replica {
    /// Returns what is known after a report. `current` is the group's commit index at its arrival.
    fn after(before: Option<&Self>, position: &Position, current: Mark) -> Self {
        let mut replica = Self { applied: position.applied, heard_at: current.at, caught_up_at: None, goal: current };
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

impl Position {
    /// Whether the replica waits for nothing but new entries.
    fn is_settled(&self) -> bool {
        self.has_leader && !self.is_starting && self.applied >= self.commit
    }
}

impl Schedule {
    /// Creates the schedule of a busy member whose first report is due.
    fn new(now: Instant) -> Self {
        Self { last: Report::default(), changed_at: now, repeat_at: now }
    }

    /// Takes a sample, and returns it if it must be sent.
    fn on_sample(&mut self, now: Instant, report: Report) -> Option<&Report> {
        if report != self.last {
            self.last = report;
            self.changed_at = now;
        } else if now < self.repeat_at {
            return None;
        }
        self.repeat_at = now + REPEAT_EVERY;
        Some(&self.last)
    }

    /// Whether the next sample can wait until a report is due. That saves much, because a sample visits every group.
    fn is_idle(&self, now: Instant) -> bool {
        let is_quiet = now - self.changed_at >= REPEAT_EVERY && self.last.0.iter().all(Position::is_settled);
        // A report stays due while the member does not answer. Waiting for that time would be a busy loop.
        is_quiet && now < self.repeat_at
    }
}

/// Sends this member's reports to the other members that have an address of number `address`. It never returns.
pub(super) async fn announce(bridge: Arc<Bridge>, address: u32) {
    each_report(&bridge, |report| {
        let Some(transport) = bridge.transport() else { return };
        let frame = SERVICE.frame(&report.encode_to_vec());
        let topology = bridge.topology();
        let topology = topology.borrow();
        let brokers =
            topology.members.iter().filter(|it| it.addrs.as_ref().is_some_and(|it| it.get(address).is_some()));
        let peers = brokers.map(|member| member.node()).filter(|node| *node != topology.node);
        for peer in peers.filter(|peer| transport.is_connected(*peer)) {
            let _repeated_if_lost = transport.send(peer, SERVICE.channel, frame.clone());
        }
    })
    .await;
}

/// Samples this member's replicas. Passes the report to `take` if it has changed, and at least each [`REPEAT_EVERY`].
async fn each_report(bridge: &Bridge, take: impl Fn(&Report)) {
    let mut schedule = Schedule::new(Instant::now());
    let mut topology = bridge.topology();
    loop {
        topology.mark_unchanged();
        // A member that does not answer sends nothing, and so drops out of sync.
        if let Ok(Reply::Groups(groups)) = bridge.ask(Call::Groups).await {
            let of_queue = groups.iter().filter(|status| has_queue(GroupId(status.group)));
            let report = Report(of_queue.map(|status| position(bridge, status)).collect());
            if let Some(report) = schedule.on_sample(Instant::now(), report) {
                take(report);
            }
        }

        if !schedule.is_idle(Instant::now()) {
            sleep(SAMPLE_EVERY).await;
        } else if timeout_at(schedule.repeat_at, topology.changed()).await.is_ok() {
            // A new group is reported at once, because clients are sent only to replicas that have reported.
            schedule = Schedule::new(Instant::now());
        }
    }
}

fn position(bridge: &Bridge, status: &GroupStatus) -> Position {
    let is_starting = !bridge.has_caught_up_in(GroupId(status.group));
    let has_leader = status.leader_disk != 0;
    Position { group: status.group, commit: status.commit, applied: status.applied, is_starting, has_leader }
}

pub(super) const SERVICE: ServiceId = ServiceId { number: 0x112, channel: Channel::Forward };
/// How long a replica stays in sync after it has fallen behind or silent. It outlasts an election.
const LAG_MAX: Duration = Duration::from_secs(5);
/// How long a member may be silent before clients are sent to another replica.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const SAMPLE_EVERY: Duration = Duration::from_millis(200);
const REPEAT_EVERY: Duration = Duration::from_secs(1);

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
        fn second(&mut self, committed: u64, follower: Position) -> bool {
            self.now += Duration::from_secs(1);
            self.table.record(self.now, LEADER, &Report(vec![at(committed)]));
            self.table.record(self.now, FOLLOWER, &Report(vec![follower]));
            self.table.replicas[&FOLLOWER][&GroupId(0)].is_in_sync(self.now)
        }
    }

    fn at(index: u64) -> Position {
        Position { group: 0, commit: index, applied: index, is_starting: false, has_leader: true }
    }

    #[test]
    fn a_member_is_idle_after_a_second_without_a_change_and_until_a_report_is_due() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        let samples = [
            // The time in ms, the index, whether the sample is sent, and whether the member is idle after it.
            (0, 1, true, false),
            (800, 1, false, false),
            (1_000, 1, true, true),
            (2_000, 2, true, false),
            (2_200, 3, true, false),
            (3_200, 3, true, true),
        ];
        for (ms, index, is_sent, is_idle) in samples {
            let now = start + Duration::from_millis(ms);
            assert_eq!(schedule.on_sample(now, Report(vec![at(index)])).is_some(), is_sent, "at {ms} ms");
            assert_eq!(schedule.is_idle(now), is_idle, "at {ms} ms");
        }
        assert!(!schedule.is_idle(schedule.repeat_at));
    }

    #[test]
    fn a_member_is_not_idle_while_one_of_its_replicas_waits() {
        let starting = Position { is_starting: true, ..at(10) };
        let leaderless = Position { has_leader: false, ..at(10) };
        let applying = Position { applied: 9, ..at(10) };
        for position in [starting, leaderless, applying] {
            let start = Instant::now();
            let report = Report(vec![position, Position { group: 1, ..at(10) }]);
            let mut schedule = Schedule::new(start);
            schedule.on_sample(start, report.clone());
            schedule.on_sample(start + REPEAT_EVERY, report);
            assert!(!schedule.is_idle(start + REPEAT_EVERY));
        }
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
        assert!(!observer.second(10, Position { is_starting: true, ..at(10) }));
        assert!(observer.second(10, at(10)));
        let verdicts = [(); 5].map(|()| observer.second(10, Position { has_leader: false, ..at(10) }));
        assert_eq!(verdicts, [true, true, true, true, false]);
    }

    #[test]
    fn replicas_are_in_sync_again_after_a_forced_recovery_has_lowered_the_commit_index() {
        let mut observer = Observer::new();
        observer.second(1_000, at(10));
        assert_eq!([(); 6].map(|()| observer.second(20, at(20))).last(), Some(&true));
    }
}
