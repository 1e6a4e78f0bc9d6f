//! Links on which one entry takes longer than any retransmission timeout. Each entry must cross each link once.

use triune_member::ProtocolKind;
use triune_member::testing::MemberLimits;
use triune_transport::{Channel, Nanos};

use super::kit::*;
use super::serving::secs;

const VALUE_BYTES: usize = 1_000_000;

/// A cluster for each protocol, in which a value takes 2.5 s from one member to another.
fn slow_clusters() -> impl Iterator<Item = Cluster> {
    [ProtocolKind::Raft, ProtocolKind::Paxos, ProtocolKind::Zab].into_iter().map(|protocol| {
        println!("{protocol:?}");
        let mut c = Cluster::with_protocols(3, MemberLimits::default(), LONG_LOG, protocol.into());
        c.settle();
        c.bytes_per_s = Some(400_000);
        c
    })
}

fn value() -> String {
    "v".repeat(VALUE_BYTES)
}

fn values_sent(c: &Cluster) -> usize {
    c.nodes.iter().map(|node| node.sent_bytes / VALUE_BYTES).sum()
}

#[test]
fn a_slow_link_causes_no_retransmission_and_no_election() {
    for mut c in slow_clusters() {
        let follower = c.a_follower();
        let epoch = c.member(follower).position().epoch;
        c.call(follower, put("k", &value())).unwrap();
        c.run_for(secs(5));
        assert_eq!(values_sent(&c), 3, "once to the leader, and once to each follower");
        assert_eq!(c.member(follower).view().unwrap().epoch, epoch);
    }
}

#[test]
fn a_discarded_frame_is_resent_once() {
    for channel in [Channel::Forward, Channel::Log] {
        for mut c in slow_clusters() {
            let via = if channel == Channel::Forward { c.a_follower() } else { c.leader().unwrap() };
            c.mute = Some(channel);
            let id = c.ask(via, put("k", &value()));
            c.run_for(Nanos::from_millis(100));
            c.mute = None;
            c.answer(via, id).1.unwrap();
            c.run_for(secs(5));
            // The leader sends two copies. Either those are repeated, or the follower sends two.
            assert_eq!(values_sent(&c), 4, "{channel:?}");
        }
    }
}

#[test]
fn a_follower_catches_up_over_a_slow_link() {
    for mut c in slow_clusters() {
        let leader = c.leader().unwrap();
        let follower = c.a_follower();
        c.stop(follower);
        c.call(leader, put("k", &value())).unwrap();
        let before = values_sent(&c);
        c.start(follower);
        assert!(value_of(c.call(follower, get("k"))) == Some(value()));
        c.run_for(secs(5));
        assert_eq!(values_sent(&c) - before, 1);
    }
}

#[test]
fn a_leader_is_elected_while_a_voter_lacks_a_large_entry() {
    for offset in [1, 2] {
        for mut c in slow_clusters() {
            let leader = c.leader().unwrap();
            let lagging = (leader + offset) % 3;
            c.stop(lagging);
            c.call(leader, put("k", &value())).unwrap();
            c.stop(leader);
            let before = values_sent(&c);
            let position = c.member((leader + 3 - offset) % 3).view().unwrap().last;
            c.start(lagging);
            c.run_until(|c| c.member(lagging).position() >= position);
            c.call(lagging, put("next", "v")).unwrap();
            assert!(values_sent(&c) - before <= 2, "at most once for the election, and once from its winner");
        }
    }
}

#[test]
fn a_leader_is_elected_although_the_newest_log_is_slow_to_read() {
    for offset in [1, 2] {
        for mut c in slow_clusters() {
            let leader = c.leader().unwrap();
            let lagging = (leader + offset) % 3;
            let newest = (leader + 3 - offset) % 3;
            c.stop(lagging);
            c.call(leader, put("k", "v")).unwrap();
            c.stop(leader);
            // After a restart, the entries are only on disk.
            c.stop(newest);
            c.read_time = Some(Nanos::from_millis(400));
            c.start(newest);
            c.start(lagging);
            c.run_until(|c| c.leader().is_some());
            assert_eq!(value_of(c.call(lagging, get("k"))), Some("v".into()));
        }
    }
}
