//! Invalidated keys of a memory database, through several members. `slots/` has their transfer to another owner.

use triune_cache::testing::server::{Clock as _, Input};
use triune_cache::testing::{Call, Keyspace};
use triune_cache::{Command, Protocol, Writer};

use crate::cluster::{Cluster, FIRST_GROUP, id};
use crate::near::{heat, settings, start};
use crate::tracking::tracker;

/// What a replica reports if its log has just invalidated `k`.
fn logged_mark(cluster: &Cluster) -> Input {
    let args: &[&[u8]] = &[b"INVALIDATE", b"k"];
    let now_ms = cluster.nodes[0].clock.read().unix_ms;
    let call = Call { command: Command::resolve(args).unwrap(), args, db: 0, now_ms, in_multi: false };
    let mut keyspace = Keyspace::new(1);
    keyspace.execute(call, &mut Writer::new(&mut Vec::new(), Protocol::Resp2));
    Input::Marked(FIRST_GROUP, keyspace.marked_memory_keys())
}

#[test]
fn a_suspect_value_leaves_the_near_cache_and_tracking_clients_when_it_expires() {
    let (mut cluster, [owner, near, _]) = start(&settings());
    cluster.check(owner, "INVALIDATE k;SET k stale", ":0 +OK");
    let reader = tracker(&mut cluster, 2, "");
    cluster.check(reader, "GET k", "$5 stale");
    cluster.advance(970);
    heat(&mut cluster, near, "GET k", "$5 stale");
    cluster.advance(40);
    cluster.send(near, "GET k");
    cluster.advance(200);
    cluster.expect(near, "$-1");
    cluster.expect(reader, ">2 $10 invalidate *1 $1 k");
}

#[test]
fn an_owner_without_the_values_of_its_predecessor_gets_the_marks_of_the_log() {
    let (mut cluster, [_, _, client]) = start(&settings());
    let marks = logged_mark(&cluster);
    cluster.nodes[0].isolated = true;
    cluster.step(1, Input::Leader(FIRST_GROUP, Some(id(1)), cluster.epoch + 1));
    cluster.step(1, marks);
    cluster.elect(1);
    cluster.advance(2_000);
    cluster.check(client, "MSET k stale other v;TTL k;TTL other", "+OK :1 :-1");
    cluster.advance(8_100);
    cluster.check(client, "SET k new;TTL k", "+OK :-1");
}

#[test]
fn a_late_mark_limits_the_value_that_was_stored_without_it() {
    let (mut cluster, [client, ..]) = start(&settings());
    cluster.check(client, "SET k stale", "+OK");
    cluster.step(0, logged_mark(&cluster));
    cluster.check(client, "TTL k", ":1");
}
