//! The resident memory of a real member under `--maxmemory`, with greedy clients.

use std::fs;

use crate::harness::{Cluster, until};
use crate::redis::{Redis, one_member};

/// Reads a line of `/proc/PID/status`.
fn megabytes(cluster: &Cluster, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(0))).unwrap();
    status.split(field).nth(1).unwrap().split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
}

fn stat(redis: &mut Redis, name: &str) -> u64 {
    redis.call("INFO").split(&format!("\n{name}:")).nth(1).unwrap().lines().next().unwrap().parse().unwrap()
}

#[test]
fn greedy_clients_do_not_grow_the_process_and_a_small_client_is_served() {
    let (cluster, addr) = one_member(&["--maxmemory=64MiB", "--maxmemory-policy=allkeys-lru"]);
    let mut small = Redis::connect(&addr);
    let before = megabytes(&cluster, "VmHWM:");
    assert_eq!(small.call("SETRANGE big 999999 x"), ":1000000");
    let block = "x".repeat(1_000_000);
    let habits = [
        ("*1\r\n$50000000\r\n", block.clone()),
        ("MULTI\r\n", format!("*2\r\n$3\r\nGET\r\n$1000000\r\n{block}\r\n")),
        ("", format!("*2\r\n$5\r\nWATCH\r\n$1000000\r\n{block}\r\n")),
        ("MGET big big big big big big big big\r\n", block.clone()),
    ];
    // Together they request 640 MB.
    let mut greedy = Vec::new();
    for (opening, more) in habits.iter().cycle().take(64) {
        let mut redis = Redis::connect(&addr);
        redis.send(opening);
        (0..8).for_each(|_| redis.send(more));
        greedy.push(redis);
        assert_eq!(small.call("SET a 1;STRLEN big"), "+OK :1000000");
        assert!(stat(&mut small, "mem_clients_normal") <= 64 << 20);
    }
    until("most are closed", || (stat(&mut small, "evicted_clients") >= 48).then_some(()));
    let grown = megabytes(&cluster, "VmHWM:") - before;
    assert!(grown < 4 * 64, "the process has grown by {grown} MiB");
    drop(greedy);
    until("the buffers are freed", || (stat(&mut small, "mem_clients_normal") < 100_000).then_some(()));
}

#[test]
fn the_flag_maxmemory_takes_the_units_of_redis() {
    let (_cluster, addr) = one_member(&["--maxmemory=100mb"]);
    assert_eq!(stat(&mut Redis::connect(&addr), "maxmemory"), 100 << 20);
}
