//! The Redis ports of a member with several workers, which then read and write the sockets for the cache's thread.

use std::fs;
use std::io::{self, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::harness::{Cluster, Server, TIMEOUT, until};
use crate::redis::{Redis, leader};

fn one_member(workers: &str, flags: &[&'static str]) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    for flag in flags {
        cluster.flag(flag);
    }
    cluster.env(0, "TOKIO_WORKER_THREADS", workers);
    cluster.start_by(0, &[]);
    cluster.launch(0);
    cluster.await_ready(0);
    let addr = cluster.redis_addrs().swap_remove(0);
    (cluster, addr)
}

fn open(addr: &str) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Sends all commands before it reads their replies.
///
/// It ends with `QUIT`. A half-close that a busy server sees late counts as a timeout, and cancels a command.
fn exchange(addr: &str, commands: &str) -> String {
    let mut stream = open(addr);
    stream.write_all(format!("{commands}QUIT\r\n").as_bytes()).unwrap();
    let replies = io::read_to_string(stream).unwrap();
    replies.strip_suffix("+OK\r\n").expect("QUIT is answered").to_owned()
}

fn info(redis: &mut Redis, name: &str) -> u64 {
    let info = redis.call("INFO");
    let value = info.split_whitespace().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("{name} is missing in {info}")).parse().unwrap()
}

/// Linux counts vectored writes to a socket here, so it counts the large strings of replies.
fn bytes_written_by_the_cache_thread(cluster: &Cluster) -> u64 {
    let mut threads = fs::read_dir(format!("/proc/{}/task", cluster.pid(0))).unwrap().map(|task| task.unwrap().path());
    let thread = threads.find(|thread| fs::read_to_string(thread.join("comm")).is_ok_and(|name| name == "cache\n"));
    let counters = fs::read_to_string(thread.unwrap().join("io")).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

#[test]
fn the_cache_thread_writes_to_sockets_only_if_there_is_a_single_worker() {
    for (workers, writes) in [("1", true), ("2", false)] {
        let (cluster, addr) = one_member(workers, &[]);
        let mut redis = Redis::connect(&addr);
        redis.call("SETRANGE big 3999999 x");
        assert!(redis.call("GET big").len() > 4_000_000);
        assert_eq!(bytes_written_by_the_cache_thread(&cluster) > 1_000_000, writes, "{workers} workers");
    }
}

#[test]
fn an_invalid_number_of_workers_is_an_error() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.env(0, "TOKIO_WORKER_THREADS", "0");
    cluster.launch(0);
    assert!(!until("the member exits", || cluster.exited(0)).success());
    assert!(cluster.log_text(0).contains("TOKIO_WORKER_THREADS is \"0\"; set it to a positive integer"));
}

#[test]
fn concurrent_pipelines_get_all_their_replies_in_order() {
    let (_cluster, addr) = one_member("3", &[]);
    Redis::connect(&addr);
    let replies: String = (1..=5_000).map(|count| format!(":{count}\r\n")).collect();
    std::thread::scope(|scope| {
        for client in 0..20 {
            let (addr, replies) = (&addr, &replies);
            scope.spawn(move || {
                let commands = format!("INCR counter{client}\r\n").repeat(5_000);
                assert!(exchange(addr, &commands) == *replies, "client {client}");
            });
        }
    });
}

#[test]
fn a_client_that_half_closes_still_gets_more_replies_than_the_socket_buffers() {
    let (_cluster, addr) = one_member("3", &[]);
    Redis::connect(&addr).call("SETRANGE big 999999 x");
    let mut stream = open(&addr);
    stream.write_all("GET big\r\n".repeat(30).as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let reply = format!("$1000000\r\n{}x\r\n", "\0".repeat(999_999));
    assert!(io::read_to_string(stream).unwrap() == reply.repeat(30));
}

#[test]
fn large_values_arrive_intact_in_both_directions() {
    let (_cluster, addr) = one_member("3", &["--cache-request-size-max=8MiB"]);
    Redis::connect(&addr);
    let value: String = (0..500_000).map(|number| format!("{number:07} ")).collect();
    let bulk = format!("${}\r\n{value}\r\n", value.len());
    let commands = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{bulk}{}", "GET k\r\nPING\r\n".repeat(4));
    let replies = format!("+OK\r\n{}", format!("{bulk}+PONG\r\n").repeat(4));
    assert!(exchange(&addr, &commands) == replies);
}

#[test]
fn a_client_that_does_not_read_holds_a_few_counted_replies_until_it_is_killed() {
    const VALUE_BYTES: u64 = 16_000_000;
    let (_cluster, addr) = one_member("3", &[]);
    let mut admin = Redis::connect(&addr);
    admin.call(&format!("SETRANGE big {} x", VALUE_BYTES - 1));
    let mut slow = open(&addr);
    slow.write_all("GET big\r\n".repeat(1_000).as_bytes()).unwrap();

    // One reply is at the socket, whose buffers are smaller, and one waits for it.
    until("two replies count", || (info(&mut admin, "mem_clients_normal") >= 2 * VALUE_BYTES).then_some(()));
    for _ in 0..100 {
        assert!(info(&mut admin, "mem_clients_normal") < 3 * VALUE_BYTES);
    }

    assert_eq!(admin.call(&format!("CLIENT KILL ADDR {}", slow.local_addr().unwrap())), ":1");
    // The socket closes although the client has still read nothing.
    until("the socket is closed", || slow.write_all(b"PING\r\n").err());
    until("the replies are freed", || (info(&mut admin, "mem_clients_normal") < VALUE_BYTES).then_some(()));
}

#[test]
fn a_blocked_client_that_disconnects_takes_no_element() {
    let (_cluster, addr) = one_member("3", &[]);
    let [mut pusher, mut gone] = [&addr; 2].map(|addr| Redis::connect(addr));
    gone.send("BLPOP q 0\r\n");
    pusher.await_blocked(1);
    drop(gone);
    pusher.await_blocked(0);
    assert_eq!(pusher.call("RPUSH q a;LLEN q"), ":1 :1");
}

#[test]
fn a_full_port_replaces_a_silent_connection_but_not_one_that_has_sent_a_command() {
    let (_cluster, addr) = one_member("3", &["--redis-connections-max=1"]);
    let mut silent = Redis::open(&addr).unwrap();
    let mut served = Redis::open(&addr).unwrap();
    assert_eq!(served.call("PING"), "+PONG");
    assert_eq!(silent.reply(), "CLOSED");
    assert_eq!(Redis::open(&addr).unwrap().reply(), "-ERR max number of clients reached");
    assert_eq!([served.call("QUIT"), served.reply()], ["+OK", "CLOSED"]);
    Redis::connect(&addr);
}

#[test]
fn a_plain_port_closes_the_connection_of_a_tls_client() {
    let (_cluster, addr) = one_member("3", &[]);
    let mut client = Redis::open(&addr).unwrap();
    client.send(b"\x16\x03\x01\x02\x00");
    assert_eq!(client.reply(), "CLOSED");
}

#[test]
fn a_member_stops_although_clients_are_idle_blocked_or_not_reading() {
    let (mut cluster, addr) = one_member("3", &[]);
    let [mut idle, mut blocked, mut slow] = [&addr; 3].map(|addr| Redis::connect(addr));
    idle.call("SETRANGE big 999999 x");
    slow.send("GET big\r\n".repeat(1_000));
    blocked.send("BLPOP q 0\r\n");
    idle.await_blocked(1);

    cluster.terminate(0);
    assert!(until("the member exits", || cluster.exited(0)).success());
    assert_eq!(idle.reply(), "CLOSED");
}

#[test]
fn the_write_of_a_client_that_left_a_paused_member_does_not_run() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    (0..3).for_each(|at| cluster.env(at, "TOKIO_WORKER_THREADS", "2"));
    cluster.bootstrap();
    let paused = (leader(&cluster) + 1) % 3;
    let addr = cluster.redis_addrs().swap_remove(paused);
    let mut client = Redis::connect(&addr);

    cluster.pause(paused);
    client.send("SET k late\r\n");
    drop(client);
    // A shorter pause is no stall.
    std::thread::sleep(Duration::from_millis(1_200));
    cluster.resume(paused);

    let mut redis = Redis::connect(&addr);
    until("the client is gone", || (info(&mut redis, "connected_clients") == 1).then_some(()));
    // A write follows any earlier one of this member.
    assert_eq!(redis.call("SET other 1;GET k"), "+OK $-1");
}
