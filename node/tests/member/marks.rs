//! The marks of invalidated keys, through failovers, restarts and snapshots.

use triune_cache::internal::store::limits::INVALIDATION_WINDOW_MS;
use triune_member::testing::MemberLimits;

use super::fills::run;
use super::kit::{Cluster, LONG_LOG, put};
use super::serving::secs;

#[test]
fn a_mark_survives_a_failover_and_a_restart_of_all_members_until_its_window_ends() {
    for protocol in ["raft", "paxos", "zab"] {
        let c = &mut Cluster::with_protocols(3, with_window(60_000), LONG_LOG, protocol.parse().unwrap());
        c.settle();
        c.run_for(secs(2));
        let leader = c.leader().unwrap();
        let follower = c.a_follower();
        run(c, leader, "INVALIDATE k");
        c.stop(leader);
        c.settle();
        assert_eq!(run(c, follower, STORE), SUSPECT);

        c.start(leader);
        c.run_for(secs(15));
        (0..3).for_each(|n| c.stop(n));
        (0..3).for_each(|n| c.start(n));
        c.settle();
        assert_eq!(run(c, leader, STORE), SUSPECT);
        c.run_for(secs(60));
        assert_eq!(run(c, leader, STORE), "+OK :600");
        c.check_digests();
    }
}

#[test]
fn a_snapshot_has_the_marks_and_the_window() {
    let c = &mut Cluster::with(3, with_window(3_600_000), 200);
    c.settle();
    c.run_for(secs(2));
    let leader = c.leader().unwrap();
    let behind = c.a_follower();
    c.stop(behind);
    run(c, leader, "INVALIDATE k");
    for _ in 0..20 {
        c.call(leader, put("k", "v")).unwrap();
        c.run_for(secs(1));
    }

    c.start(behind);
    c.run_until(|c| c.nodes[behind].installs > 0);
    assert_eq!(run(c, behind, STORE), SUSPECT);
    run(c, behind, "INVALIDATE other");
    c.check_digests();
}

fn with_window(window_ms: u64) -> MemberLimits {
    let mut limits = MemberLimits::default();
    limits.shared.set(INVALIDATION_WINDOW_MS, window_ms);
    limits
}

const STORE: &str = "SET k v EX 600\nTTL k";
const SUSPECT: &str = "+OK :1";
