//! Fill tokens, through failovers, restarts and snapshots.

use triune_cache::internal::Batch;
use triune_cache::internal::store::{CacheReply, Op, Query};
use triune_cache::internal::txn::{Step, Txn};
use triune_member::api::{Call, Consistency};
use triune_member::testing::MemberLimits;

use super::kit::{Cluster, LONG_LOG, put};
use super::serving::secs;
use crate::typed::{Reply, read_call};

#[test]
fn a_token_and_its_revocation_survive_a_failover_and_a_restart_of_all_members() {
    for protocol in ["raft", "paxos", "zab"] {
        let c = &mut Cluster::with_protocols(3, MemberLimits::default(), LONG_LOG, protocol.parse().unwrap());
        c.settle();
        let leader = c.leader().unwrap();
        let follower = c.a_follower();
        let kept = miss(c, leader, "kept");
        let revoked = miss(c, follower, "revoked");

        c.stop(leader);
        c.settle();
        assert_eq!(run(c, follower, "FILL.GET kept 1 0"), "*-1");
        // An invalidation from a SQL source is such a step.
        let delete = Txn::new(vec![], vec![Step::delete(DB, "revoked".into())], vec![]);
        c.call(follower, Call::write(Op::Txn(delete))).unwrap();

        c.start(leader);
        c.run_for(secs(2));
        (0..3).for_each(|n| c.stop(n));
        (0..3).for_each(|n| c.start(n));
        c.settle();
        assert_ne!(miss(c, leader, "revoked"), revoked);
        assert_eq!(run(c, leader, &format!("FILL.SET revoked {revoked} stale")), ":0");
        assert_eq!(run(c, follower, &format!("FILL.SET kept {kept} v")), ":1");

        c.run_for(secs(5));
        let entries = c.log_len();
        for n in 0..3 {
            assert_eq!(run(c, n, "FILL.GET kept 1 0"), "*2 $1 v $-1");
        }
        assert_eq!(c.log_len(), entries, "a hit was logged");
        c.check_digests();
    }
}

#[test]
fn a_snapshot_has_the_tokens() {
    let c = &mut Cluster::with(3, MemberLimits::default(), 200);
    c.settle();
    let leader = c.leader().unwrap();
    let behind = c.a_follower();
    let revoked = miss(c, behind, "revoked");
    c.stop(behind);
    run(c, leader, "DEL revoked");
    let kept = miss(c, leader, "kept");
    for _ in 0..20 {
        c.call(leader, put("k", "v")).unwrap();
        c.run_for(secs(1));
    }

    c.start(behind);
    c.run_until(|c| c.nodes[behind].installs > 0);
    assert_eq!(run(c, behind, &format!("FILL.SET revoked {revoked} stale")), ":0");
    assert_eq!(run(c, behind, &format!("FILL.SET kept {kept} v")), ":1");
    c.check_digests();
}

#[test]
fn a_new_leader_expires_a_token_without_any_client() {
    let c = &mut Cluster::ready(3);
    let leader = c.leader().unwrap();
    let follower = c.a_follower();
    assert!(run(c, leader, "FILL.GET k 3000 0").starts_with(TOKEN));
    c.stop(leader);
    c.settle();
    c.run_for(secs(10));
    miss(c, follower, "k");
}

/// Returns a token that lasts for an hour.
pub(super) fn miss(c: &mut Cluster, n: usize, key: &str) -> String {
    let reply = run(c, n, &format!("FILL.GET {key} 3600000 0"));
    reply.strip_prefix(TOKEN).expect(&reply).to_owned()
}

/// Tries the command as a read, and logs it if the replica requires that. A read sees the time of the last entry.
pub(super) fn run(c: &mut Cluster, n: usize, command: &str) -> String {
    let commands = format!("{command}\n").into();
    let batch = Batch { db: DB.into(), commands, revision: Batch::REVISION, ..Batch::default() };
    let reply = match c.call(n, read_call(Query::Batch { batch, now_ms: 0 }, Consistency::Linearizable)).unwrap() {
        Reply::Cache(CacheReply::NeedsLog(batch)) => c.call(n, Call::write(Op::Batch(batch))).unwrap(),
        reply => reply,
    };
    let Reply::Cache(CacheReply::Replies(replies)) = reply else { panic!("{reply:?}") };
    String::from_utf8_lossy(&replies.bytes).trim_end().replace("\r\n", " ")
}

const DB: u8 = 8;
const TOKEN: &str = "*2 $-1 $16 ";
