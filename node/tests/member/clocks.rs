//! Keys and leases expire by the time that a majority has seen pass.

use triune_member::testing::MemberLimits;

use super::fills::run;
use super::kit::{Cluster, LONG_LOG, get, value_of};
use super::serving::{grant, put_leased, secs};

#[test]
fn a_jump_of_one_members_clock_makes_nothing_expire_early() {
    for protocol in ["raft", "paxos", "zab"] {
        for leader_jumps in [false, true] {
            let c = &mut Cluster::with_protocols(3, MemberLimits::default(), LONG_LOG, protocol.parse().unwrap());
            c.settle();
            let jumper = if leader_jumps { c.leader().unwrap() } else { c.a_follower() };
            assert_eq!(run(c, 0, "SET session x EX 30"), "+OK");
            let lease = grant(c, 0, 30);
            c.call(0, put_leased("lock", lease)).unwrap();

            c.jump_clock(jumper, secs(3_600));
            assert_eq!(run(c, jumper, "SET later y EX 30"), "+OK");
            c.run_for(secs(20));
            for n in 0..3 {
                assert_eq!(count_live(c, n, "session later"), ":2", "{protocol}, member {n}");
                assert!(value_of(c.call(n, get("lock"))).is_some(), "{protocol}, member {n}");
            }

            c.run_for(secs(12));
            assert_eq!(count_live(c, jumper, "session later"), ":0", "{protocol}");
            // An election gives a lease its full TTL again.
            c.run_for(secs(10));
            assert_eq!(value_of(c.call(jumper, get("lock"))), None, "{protocol}");
            c.check_digests();
        }
    }
}

#[test]
fn a_member_whose_clock_has_jumped_makes_nothing_expire_when_it_takes_over() {
    let c = &mut Cluster::ready(3);
    let (leader, jumper) = (c.leader().unwrap(), c.a_follower());
    run(c, leader, "SET session x EX 60");
    c.stop(leader);
    c.jump_clock(jumper, secs(3_600));
    c.settle();
    c.run_for(secs(20));
    assert_eq!(count_live(c, jumper, "session"), ":1");
    c.run_for(secs(45));
    assert_eq!(count_live(c, jumper, "session"), ":0");
}

#[test]
fn a_single_member_is_its_own_majority() {
    let c = &mut Cluster::ready(1);
    run(c, 0, "SET short x EX 600");
    run(c, 0, "SET long x EX 7200");
    c.jump_clock(0, secs(3_600));
    c.run_for(secs(1));
    assert_eq!([count_live(c, 0, "short"), count_live(c, 0, "long")], [":0", ":1"]);
}

#[test]
fn a_day_of_downtime_counts() {
    for count in [1, 3] {
        let c = &mut Cluster::ready(count);
        let started = c.now;
        run(c, 0, "SET hour x EX 3600");
        run(c, 0, &format!("SET day x EX {}", DAY_S + 30));

        (0..c.nodes.len()).for_each(|n| c.stop(n));
        c.wall_ms += started.as_millis() + DAY_S * 1_000;
        (0..c.nodes.len()).for_each(|n| c.start(n));
        c.settle();
        assert_eq!([count_live(c, 0, "hour"), count_live(c, 0, "day")], [":0", ":1"], "{count} members");
        c.run_for(secs(20));
        assert_eq!(count_live(c, 0, "day"), ":1", "{count} members");
        c.run_for(secs(10));
        assert_eq!(count_live(c, 0, "day"), ":0", "{count} members");
    }
}

/// Writes first, because a read sees the time of the last entry.
fn count_live(c: &mut Cluster, n: usize, keys: &str) -> String {
    run(c, n, "SET tick x");
    run(c, n, &format!("EXISTS {keys}"))
}

const DAY_S: u64 = 86_400;
