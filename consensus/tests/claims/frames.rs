//! What an entry and a read cost in frames on each protocol, and how long a busy leader may delay one.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(any(feature = "raft", feature = "paxos", feature = "zab"), feature = "check"))]

use triune_consensus::invariants::Subject;
use triune_consensus::world::Notification;
use triune_consensus::{Config, ConfigChange, Index, Input};
use triune_transport::{Channel, Nanos, NodeId};

use crate::pump::Pump;

const DELAY: Nanos = Nanos::from_millis(2);
/// The time between two writes of a busy client: eight fit into the delay.
const GAP: Nanos = Nanos(DELAY.0 / 8);

struct Cluster<S: Subject> {
    pump: Pump<S>,
    leader: NodeId,
    /// The frames on the log's channel so far.
    frames: usize,
}

impl<S: Subject> Cluster<S> {
    /// Starts three replicas, and writes until the leader batches.
    fn busy() -> Self {
        Self::busy_with(|_| {})
    }

    fn busy_with(configure: impl Fn(&mut Config)) -> Self {
        let mut pump = Pump::<S>::with(3, |cfg| {
            cfg.batch_after = 4;
            cfg.batch_delay = DELAY;
            configure(cfg);
        });
        let leader = pump.elect();
        pump.pass(Nanos::from_secs(1));
        let mut cluster = Self { pump, leader, frames: 0 };
        cluster.write_many(18, GAP);
        cluster
    }

    /// Like `Pump::settle`, but counts. The leader's disk is the fastest, as it gets each entry first.
    fn settle(&mut self) {
        self.pump.finish_all_io(self.leader);
        while let Some(flying) = self.pump.net.pop_front() {
            let to = flying.to;
            self.frames += usize::from(flying.channel == Channel::Log);
            self.pump.deliver(flying);
            self.pump.finish_all_io(to);
        }
    }

    /// Lets `span` pass, with only the timeouts that the leader requests.
    fn pass(&mut self, span: Nanos) {
        let end = self.pump.now.after(span);
        while let Some(at) = self.pump.nodes[&self.leader].up().next_deadline().filter(|at| *at <= end) {
            self.pump.now = at;
            self.pump.step(self.leader, Input::Timeout);
            self.settle();
        }
        self.pump.now = end;
    }

    /// Writes `count` entries, each `gap` after the one before, and returns the frames that this took.
    fn write_many(&mut self, count: u64, gap: Nanos) -> usize {
        let before = self.frames;
        for value in 0..count {
            self.pass(gap);
            self.pump.put(self.leader, 0, value);
            self.settle();
        }
        self.frames - before
    }

    /// Lets a read arrive during each round, and returns the peers that each of `count` rounds goes to.
    fn read_many(&mut self, count: usize) -> Vec<Vec<NodeId>> {
        self.pump.read(self.leader);
        let mut audiences = Vec::new();
        for _ in 0..count {
            self.pump.read(self.leader);
            audiences.push(self.pump.net.iter().map(|flying| flying.to).collect());
            // The requests, and then their replies. The first reply starts the next round.
            for _ in 0..2 {
                for flying in std::mem::take(&mut self.pump.net) {
                    self.pump.deliver(flying);
                }
            }
        }
        audiences
    }

    /// The followers, the one with the longer log first.
    fn followers(&self) -> [NodeId; 2] {
        let mut followers = [1, 2].map(|step| NodeId((self.leader.0 + step - 1) % 3 + 1));
        followers.sort_by_key(|id| std::cmp::Reverse(self.pump.view(*id).last.index));
        followers
    }

    /// The leader's entries that this replica does not know to be committed.
    fn lag(&self, id: NodeId) -> u64 {
        let Index(last) = self.pump.view(self.leader).last.index;
        last - self.pump.view(id).commit.0
    }
}

fn a_busy_leader_sends_two_frames_and_a_quarter_for_an_entry<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    // An append and its acknowledgement for one follower, and the same for each batch of the other.
    assert_eq!(cluster.write_many(80, GAP), 2 * 80 + 2 * 10);
    assert_eq!(cluster.lag(cluster.leader), 0, "the leader's clients do not wait");

    cluster.pass(DELAY);
    assert_eq!(cluster.followers().map(|id| cluster.lag(id)), [0, 0]);
}

fn a_single_write_is_not_delayed<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    cluster.pass(DELAY);
    for _ in 0..10 {
        assert_eq!(cluster.write_many(1, DELAY), 6);
        assert_eq!(cluster.followers().map(|id| cluster.lag(id)), [0, 0]);
    }
}

fn a_follower_with_clients_does_not_wait<S: Subject>() {
    for reads in [false, true] {
        let mut cluster = Cluster::<S>::busy();
        let [_, spare] = cluster.followers();
        assert!(cluster.lag(spare) > 0);
        for _ in 0..10 {
            if reads {
                cluster.pump.read(spare);
            } else {
                cluster.pump.step(cluster.leader, Input::Waiting { peer: spare });
            }
            cluster.settle();
            assert_eq!(cluster.lag(spare), 0);
            cluster.write_many(1, GAP);
            assert_eq!(cluster.lag(spare), 0);
        }
    }
}

fn the_spare_follower_replaces_a_late_one_after_one_delay<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    let [first, _] = cluster.followers();
    cluster.pump.slow.insert(first);
    cluster.write_many(1, GAP);
    assert_eq!(cluster.lag(cluster.leader), 1, "the other follower does not have the entry yet");

    cluster.pass(DELAY);
    for _ in 0..20 {
        assert_eq!(cluster.lag(cluster.leader), 0);
        cluster.write_many(1, GAP);
    }
}

fn the_spare_follower_keeps_up_if_its_window_is_smaller_than_a_batch<S: Subject>() {
    let mut cluster = Cluster::<S>::busy_with(|cfg| {
        cfg.append_bytes_max = 1;
        cfg.inflight_msgs_max = 1;
    });
    cluster.write_many(200, GAP);
    let [_, spare] = cluster.followers();
    let lag = cluster.lag(spare);
    assert!(lag <= 2 * DELAY.0 / GAP.0, "it lacks {lag} entries, more than two batches");
}

fn a_learner_gets_its_entries_in_batches<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    let learner = NodeId(4);
    cluster.pump.add(learner.0, None, |_| {});
    cluster.pump.change(cluster.leader, ConfigChange::AddLearner(learner));
    cluster.pump.pass(Nanos::from_secs(1));
    cluster.write_many(18, GAP);

    // The followers respond only after the next write, so the log always ends beyond the commit index. Zab's observers
    // get only committed entries, and must not count as behind because of that.
    let mut frames = 0;
    for value in 0..80 {
        let in_flight = std::mem::take(&mut cluster.pump.net);
        cluster.pump.now = cluster.pump.now.after(GAP);
        cluster.pump.put(cluster.leader, 0, value);
        cluster.pump.finish_all_io(cluster.leader);
        for flying in in_flight {
            let to = flying.to;
            frames += usize::from(to == learner && flying.channel == Channel::Log);
            cluster.pump.deliver(flying);
            cluster.pump.finish_all_io(to);
        }
    }
    assert!((8..=12).contains(&frames), "{frames} frames in the time of ten batches");
    let lag = cluster.lag(learner);
    assert!(lag <= 2 * DELAY.0 / GAP.0, "it lacks {lag} entries, more than two batches");
}

fn a_busy_leader_asks_one_follower_to_confirm_reads<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    cluster.pass(DELAY);
    let sizes: Vec<_> = cluster.read_many(8).iter().map(Vec::len).collect();
    assert_eq!(sizes, [2, 2, 2, 2, 1, 1, 1, 1]);
}

fn a_late_round_of_reads_goes_to_all_after_one_delay<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    cluster.pass(DELAY);
    cluster.read_many(8);
    let lost = cluster.pump.net.pop_front().unwrap();
    cluster.pump.isolate(lost.to);
    cluster.pump.notifications.clear();

    cluster.pass(GAP);
    assert!(cluster.pump.notifications.is_empty());
    cluster.pass(DELAY);
    assert!(matches!(cluster.pump.notifications[..], [(_, Notification::Read(_, Ok(_)))]));
}

fn rounds_of_reads_do_not_replace_the_spare_follower_s_heartbeats<S: Subject>() {
    let mut cluster = Cluster::<S>::busy();
    cluster.pass(DELAY);
    cluster.read_many(8);
    let due = cluster.pump.now.after(Nanos::from_secs(1));
    let mut rounds_for_all = 0;
    while cluster.pump.now < due {
        cluster.pump.now = cluster.pump.now.after(Nanos(DELAY.0 / 2));
        cluster.pump.step(cluster.leader, Input::Timeout);
        rounds_for_all += usize::from(cluster.read_many(1)[0].len() > 1);
    }
    assert!((9..=30).contains(&rounds_for_all), "{rounds_for_all} of 1,000 rounds");
}

macro_rules! on_each_protocol {
    ($($test:ident),*) => {$(
        mod $test {
            #[test]
            #[cfg(feature = "raft")]
            fn in_raft() {
                super::$test::<triune_consensus::raft::Raft>();
            }

            #[test]
            #[cfg(feature = "paxos")]
            fn in_paxos() {
                super::$test::<triune_consensus::paxos::Paxos>();
            }

            #[test]
            #[cfg(feature = "zab")]
            fn in_zab() {
                super::$test::<triune_consensus::zab::Zab>();
            }
        }
    )*};
}

on_each_protocol!(
    a_busy_leader_sends_two_frames_and_a_quarter_for_an_entry,
    a_single_write_is_not_delayed,
    a_follower_with_clients_does_not_wait,
    the_spare_follower_replaces_a_late_one_after_one_delay,
    the_spare_follower_keeps_up_if_its_window_is_smaller_than_a_batch,
    a_learner_gets_its_entries_in_batches,
    a_busy_leader_asks_one_follower_to_confirm_reads,
    a_late_round_of_reads_goes_to_all_after_one_delay,
    rounds_of_reads_do_not_replace_the_spare_follower_s_heartbeats
);
