//! `CLIENT TRACKING` across members. Redis' own suite covers the options.

use triune_cache::testing::server::Input;

use crate::cluster::{Cluster, Conn, FIRST_GROUP, start};

const K: &str = ">2 $10 invalidate *1 $1 k";
const ALL: &str = ">2 $10 invalidate _";

pub(crate) fn tracker(cluster: &mut Cluster, member: usize, options: &str) -> Conn {
    let conn = cluster.connect(member);
    cluster.send(conn, &format!("HELLO 3;CLIENT TRACKING ON {options}"));
    cluster.deliver();
    assert!(cluster.output(conn).ends_with("+OK"));
    conn
}

#[test]
fn a_write_on_any_member_invalidates_once_on_every_member() {
    let (mut cluster, writers) = start();
    let readers = [0, 1, 2].map(|member| tracker(&mut cluster, member, ""));
    for writer in writers {
        readers.iter().for_each(|reader| cluster.check(*reader, "GET k", "_"));
        cluster.check(writer, "SET j 1;SET k 1;DEL k", "+OK +OK :1");
        readers.iter().for_each(|reader| cluster.expect(*reader, K));
    }
}

#[test]
fn an_invalidation_never_overtakes_the_reply_that_it_concerns() {
    let (mut cluster, [writer, ..]) = start();
    let reader = tracker(&mut cluster, 1, "");
    cluster.check(reader, "GET k;SET k 1", &format!("_ +OK {K}"));
    cluster.check(reader, "CLIENT TRACKING ON NOLOOP;SET k 2;GET k", "+OK +OK $1 2");
    cluster.check(writer, "DEL k", ":1");
    cluster.expect(reader, K);
}

#[test]
fn a_read_that_could_not_be_tracked_is_invalidated_immediately() {
    let (mut cluster, _) = start();
    let reader = tracker(&mut cluster, 1, "OPTIN");
    cluster.check(reader, "MULTI;CLIENT CACHING YES;GET k;EXEC", &format!("+OK +QUEUED +QUEUED *2 +OK _ {ALL}"));
}

#[test]
fn a_blocked_read_does_not_hold_back_invalidations() {
    let (mut cluster, [writer, ..]) = start();
    let reader = tracker(&mut cluster, 1, "");
    cluster.check(reader, "GET k;XREAD BLOCK 0 STREAMS s $", "_");
    cluster.check(writer, "SET k 1", "+OK");
    cluster.advance(500);
    cluster.expect(reader, K);
}

#[test]
fn a_client_drops_everything_when_changes_may_be_lost() {
    for gap in ["not following", "snapshot", "too many keys"] {
        let (mut cluster, [writer, ..]) = start();
        let reader = tracker(&mut cluster, 1, "");
        cluster.check(reader, "GET k", "_");
        // Too many ready keys are not a gap.
        cluster.step(1, Input::DurableReady(FIRST_GROUP, None));
        cluster.advance(5000);
        cluster.expect(reader, "");
        match gap {
            "not following" => cluster.step(1, Input::Following(false)),
            "snapshot" => cluster.step(1, Input::DurableInstalled),
            _ => set_long_key(&mut cluster, writer, 1 << 20),
        }
        cluster.advance(3100);
        assert_eq!(cluster.output(reader), ALL, "{gap}");
    }
}

#[test]
fn an_election_loses_no_invalidation() {
    let (mut cluster, [.., writer]) = start();
    let reader = tracker(&mut cluster, 1, "");
    cluster.check(reader, "GET k", "_");
    cluster.elect(2);
    cluster.check(writer, "SET k 1", "+OK");
    cluster.expect(reader, K);
}

#[test]
fn a_suspect_value_is_invalidated_when_it_expires() {
    let (mut cluster, [writer, ..]) = start();
    cluster.check(writer, "INVALIDATE k;SET k stale", ":0 +OK");
    let reader = tracker(&mut cluster, 2, "");
    cluster.check(reader, "GET k", "$5 stale");
    cluster.advance(970);
    cluster.expect(reader, "");
    cluster.advance(40);
    cluster.expect(reader, K);
}

#[test]
fn prefixes_and_deferred_invalidations_are_bounded() {
    let (mut cluster, [writer, ..]) = start();
    let many: String = (1000..2000).map(|prefix| format!(" PREFIX {prefix}")).collect();
    cluster.check(
        writer,
        &format!("CLIENT TRACKING ON BCAST{many}"),
        "-LIMIT too many tracking prefixes, or they are too long",
    );
    let reader = tracker(&mut cluster, 1, "BCAST");
    cluster.check(reader, "XREAD BLOCK 0 STREAMS s 0", "");
    set_long_key(&mut cluster, writer, 256 << 10);
    cluster.advance(500);
    cluster.expect(reader, ALL);
}

fn set_long_key(cluster: &mut Cluster, writer: Conn, length: usize) {
    let mut request = Vec::new();
    triune_cache::internal::encode_request(&[b"SET", &vec![b'x'; length], b"1"], &mut request);
    cluster.send_bytes(writer, &request);
    cluster.expect(writer, "+OK");
}
