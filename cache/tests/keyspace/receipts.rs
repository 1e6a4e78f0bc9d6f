//! The receipts of forwarded writes, on a replica that had no client for them.

use triune_cache::internal::{Batch, End, Receipt, Replies};
use triune_cache::testing::{ReplyPolicy, Stamp};

use crate::durable::{Replica, STAMP, batch};
use crate::readable;

fn forwarded(serial: u64, batch: Batch) -> Batch {
    Batch { receipt: Some(Box::new(Receipt { key: "m1".into(), serial, sent_ms: STAMP.now_ms })), ..batch }
}

fn write(replica: &mut Replica, serial: u64, commands: &str) {
    replica.state.apply(&forwarded(serial, Batch { multi: true, ..batch(commands) }), STAMP, ReplyPolicy::Discard);
}

fn inquire(replica: &mut Replica, serial: u64, now_ms: u64) -> Replies {
    replica.state.apply(&forwarded(serial, Batch::default()), Stamp { now_ms, ..STAMP }, ReplyPolicy::Collect)
}

#[test]
fn a_follower_has_the_replies_to_writes_and_reads_after_a_restart() {
    let replica = &mut Replica::default();
    replica.run("RPUSH jobs a b");
    write(replica, 1, "LPOP jobs;LRANGE jobs 0 -1;DEL jobs");
    replica.restart();
    for _ in 0..2 {
        assert_eq!(readable(&inquire(replica, 1, STAMP.now_ms).bytes), "$1 a *1 $1 b :1");
    }
}

#[test]
fn a_write_does_not_run_after_its_inquiry_or_after_the_next_write() {
    let replica = &mut Replica::default();
    assert_eq!(inquire(replica, 1, STAMP.now_ms).end, End::TryAgain);
    write(replica, 1, "INCR n");
    write(replica, 3, "INCRBY n 10");
    write(replica, 2, "INCR n");
    assert_eq!(replica.run("GET n"), "$2 10");
}

#[test]
fn an_inquiry_that_comes_after_the_receipt_has_expired_does_not_deny_the_write() {
    let replica = &mut Replica::default();
    write(replica, 1, "INCR n");
    assert_eq!(inquire(replica, 1, STAMP.now_ms + 120_000).end, End::Complete);
    assert_eq!(inquire(replica, 1, STAMP.now_ms + 120_002).end, End::Unknown);
}

#[test]
fn a_receipt_has_a_large_popped_element_but_no_large_read_and_no_reply_that_differs_between_replicas() {
    let replica = &mut Replica::default();
    replica.run("SETRANGE a 2000000 x");
    write(replica, 1, "INCR n;GET a;INCR n");
    let replies = inquire(replica, 1, STAMP.now_ms);
    assert_eq!(readable(&replies.bytes), ":1 :2");
    assert_eq!(replies.ends, [4, 4, 8]);

    write(replica, 2, "INCR n;OBJECT IDLETIME a");
    assert_eq!(inquire(replica, 2, STAMP.now_ms).end, End::Unknown);
    write(replica, 3, "GETDEL a");
    assert!(inquire(replica, 3, STAMP.now_ms).bytes.len() > 2_000_000);
}

#[test]
fn under_a_memory_limit_a_receipt_has_a_popped_element_but_no_large_copy() {
    let replica = &mut Replica::default();
    replica.run(&format!("RPUSH jobs {} y", "x".repeat(50_000)));
    for (serial, command, is_kept) in [(1, "LMOVE jobs jobs LEFT LEFT", false), (2, "LPOP jobs", true)] {
        let write = forwarded(serial, Batch { bytes_max: 1 << 19, ..batch(command) });
        replica.state.apply(&write, STAMP, ReplyPolicy::Discard);
        assert!(replica.state.stats().used_bytes < 60_000, "{command}");
        assert_eq!(inquire(replica, serial, STAMP.now_ms).bytes.len() > 50_000, is_kept, "{command}");
    }
}
