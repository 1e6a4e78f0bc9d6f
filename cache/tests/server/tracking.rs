//! `CLIENT TRACKING` across members, and `CLIENT RESUME`. Redis' own suite covers the options.

use triune_cache::testing::server::Input;

use crate::cluster::{Cluster, Conn, FIRST};
use crate::near::{settings, start};

const K: &str = ">2 $10 invalidate *1 $1 k";
const ALL: &str = ">2 $10 invalidate _";

pub(crate) fn tracker(cluster: &mut Cluster, member: usize, options: &str) -> Conn {
    let conn = cluster.connect(member);
    cluster.send(conn, &format!("HELLO 3;CLIENT TRACKING ON {options}"));
    cluster.deliver();
    assert!(cluster.output(conn).ends_with("+OK"));
    conn
}

/// Returns the new ticket and the keys to drop.
pub(crate) fn resume(cluster: &mut Cluster, conn: Conn, operands: &str) -> (String, String) {
    cluster.send(conn, &format!("CLIENT RESUME {operands}"));
    let output = cluster.output(conn);
    let words: Vec<_> = output.splitn(4, ' ').collect();
    (words[2].to_owned(), words[3].to_owned())
}

#[test]
fn a_write_on_any_member_invalidates_once_on_every_member() {
    let (mut cluster, writers) = start(&settings());
    let readers = [0, 1, 2].map(|member| tracker(&mut cluster, member, ""));
    for writer in writers {
        readers.iter().for_each(|reader| cluster.check(*reader, "GET k", "_"));
        cluster.check(writer, "SET j 1;SET k 1;DEL k", "+OK +OK :1");
        readers.iter().for_each(|reader| cluster.expect(*reader, K));
    }
}

#[test]
fn an_invalidation_never_overtakes_the_reply_that_it_concerns() {
    let (mut cluster, [writer, ..]) = start(&settings());
    let reader = tracker(&mut cluster, 1, "");
    cluster.check(reader, "GET k;SET k 1", &format!("_ +OK {K}"));
    cluster.check(reader, "CLIENT TRACKING ON NOLOOP;SET k 2;GET k", "+OK +OK $1 2");
    cluster.check(writer, "DEL k", ":1");
    cluster.expect(reader, K);
}

#[test]
fn a_read_that_could_not_be_tracked_is_invalidated_at_once() {
    let (mut cluster, _) = start(&settings());
    let reader = tracker(&mut cluster, 1, "OPTIN");
    cluster.check(reader, "MULTI;CLIENT CACHING YES;GET k;EXEC", &format!("+OK +QUEUED +QUEUED *2 +OK _ {ALL}"));
}

#[test]
fn a_blocked_read_does_not_hold_back_invalidations() {
    let (mut cluster, [writer, ..]) = start(&settings());
    let reader = tracker(&mut cluster, 1, "");
    cluster.check(reader, "GET k;XREAD BLOCK 0 STREAMS s $", "_");
    cluster.check(writer, "SET k 1", "+OK");
    cluster.advance(500);
    cluster.expect(reader, K);
}

#[test]
fn a_client_drops_everything_when_changes_may_be_lost() {
    for gap in ["election", "not following", "silence", "snapshot", "too many keys"] {
        let (mut cluster, [writer, ..]) = start(&settings());
        let reader = tracker(&mut cluster, 1, "");
        cluster.check(reader, "GET k", "_");
        // Too many ready keys are no gap.
        cluster.step(1, Input::DurableReady(None));
        cluster.advance(5000);
        cluster.expect(reader, "");
        match gap {
            "election" => cluster.elect(2),
            "not following" => cluster.step(1, Input::Following(FIRST, false)),
            "silence" => cluster.nodes[1].isolated = true,
            "snapshot" => cluster.step(1, Input::DurableInstalled),
            _ => set_long_key(&mut cluster, writer, 1 << 20),
        }
        cluster.advance(3100);
        assert_eq!(cluster.output(reader), ALL, "{gap}");
    }
}

#[test]
fn a_client_that_reconnects_learns_what_it_missed_and_stays_tracked() {
    for is_closed in [true, false] {
        let (mut cluster, [writer, ..]) = start(&settings());
        let old = tracker(&mut cluster, 1, "");
        let (ticket, _) = resume(&mut cluster, old, "");
        cluster.check(old, "EXISTS seen lost later k", ":0");
        cluster.check(writer, "MSET seen 1 lost 1", "+OK");
        if is_closed {
            cluster.step(1, Input::Closed(old.1));
        }
        cluster.advance(1000);
        cluster.check(writer, "SET later 1", "+OK");
        let new = tracker(&mut cluster, 1, "");
        assert_eq!(resume(&mut cluster, new, &format!("{ticket} 1")).1, "*2 $5 later $4 lost");
        cluster.check(writer, "SET k 1", "+OK");
        cluster.expect(new, K);
        let third = tracker(&mut cluster, 1, "");
        assert_eq!(resume(&mut cluster, third, &format!("{ticket} 0")).1, "_", "a ticket works once");
    }
}

#[test]
fn a_client_that_cannot_resume_is_told_to_drop_its_cache() {
    for obstacle in ["none", "member", "mode", "time", "election", "history", "crowd"] {
        let (mut cluster, [writer, ..]) = start(&settings());
        let ticket = park(&mut cluster);
        match obstacle {
            "time" => cluster.advance(60_100),
            "election" => cluster.elect(2),
            "history" => set_long_key(&mut cluster, writer, 256 << 10),
            "crowd" => (0..1024).for_each(|_| drop(park(&mut cluster))),
            _ => {}
        }
        let new =
            tracker(&mut cluster, 1 + usize::from(obstacle == "member"), if obstacle == "mode" { "" } else { "BCAST" });
        let (_, missed) = resume(&mut cluster, new, &format!("{ticket} 0"));
        assert_eq!(missed, if obstacle == "none" { "*0" } else { "_" }, "{obstacle}");
    }
}

#[test]
fn prefixes_and_deferred_invalidations_are_bounded() {
    let (mut cluster, [writer, ..]) = start(&settings());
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

fn park(cluster: &mut Cluster) -> String {
    let conn = tracker(cluster, 1, "BCAST");
    let (ticket, _) = resume(cluster, conn, "");
    cluster.step(1, Input::Closed(conn.1));
    ticket
}

fn set_long_key(cluster: &mut Cluster, writer: Conn, length: usize) {
    let mut request = Vec::new();
    triune_cache::encode_request(&[b"SET", &vec![b'x'; length], b"1"], &mut request);
    cluster.send_bytes(writer, &request);
    cluster.expect(writer, "+OK");
}
