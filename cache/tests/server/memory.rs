//! The memory limit of the buffers (I9): scripted cases, and seeded runs with greedy clients, elections and lost frames.
//!
//! `SEED` is the first seed, and `SEEDS` their number.

use std::collections::BTreeSet;

use triune_cache::internal::{Splices, encode_request};
use triune_cache::testing::RequestLimit;
use triune_cache::testing::server::{Flow, Input, MemoryUsage, Settings};
use triune_sim::Rng;
use triune_transport::Nanos;

use crate::cluster::{Cluster, Conn, id};

fn start(maxmemory: u64) -> Cluster {
    Cluster::with(&Settings { maxmemory, request_limit: RequestLimit(512 << 20), ..Settings::default() })
}

impl Cluster {
    pub(crate) fn request(&mut self, conn: Conn, args: &[&[u8]]) {
        let mut bytes = Vec::new();
        encode_request(args, &mut bytes);
        self.send_bytes(conn, &bytes);
    }

    /// Opens a connection that stops in the middle of a request.
    pub(crate) fn stall(&mut self, member: usize, bytes: u64) -> Conn {
        let conn = self.connect(member);
        self.send_bytes(conn, &[b"*1\r\n$500000000\r\n", &*vec![0; bytes as usize]].concat());
        conn
    }

    /// Takes no output.
    pub(crate) fn is_aborted(&mut self, conn: Conn) -> bool {
        self.nodes[conn.0].server.take_output(conn.1, &mut vec![0]) == Flow::Abort
    }

    pub(crate) fn usage(&self, member: usize) -> MemoryUsage {
        self.nodes[member].server.memory_usage()
    }

    pub(crate) fn fill(&mut self, conn: Conn, megabytes: u64) {
        (0..megabytes).for_each(|key| self.check(conn, &format!("SETRANGE {key} 999999 x"), ":1000000"));
    }
}

#[test]
fn a_request_that_announces_too_much_is_rejected_at_once_and_never_buffered() {
    let mut request = Vec::new();
    encode_request(&[b"MSET", b"a", &vec![b'\n'; 300_000], b"b", b"*1\r\n$4\r\nPING\r\n"], &mut request);
    for piece_bytes in [1, 7, 4_096] {
        let mut cluster = Cluster::with(&Settings { request_limit: RequestLimit(1_000), ..Settings::default() });
        let conn = cluster.connect(0);
        cluster.check(conn, "MULTI;SET c 1", "+OK +QUEUED");
        let (head, rest) = request.split_at(40);
        cluster.send_bytes(conn, head);
        assert!(cluster.output(conn).starts_with("-LIMIT request is too large"));

        let (value, tail) = rest.split_at(rest.len() - 100);
        value.chunks(4_096).chain(tail.chunks(piece_bytes)).for_each(|piece| cluster.send_bytes(conn, piece));
        cluster.expect(conn, "");
        cluster.send(conn, "EXEC");
        assert!(cluster.output(conn).starts_with("-EXECABORT"));
        cluster.check(conn, "EXISTS a b c", ":0");
    }
}

#[test]
fn the_connection_with_the_largest_buffers_is_closed_first() {
    let mut cluster = start(16 * MIB);
    let small = cluster.connect(0);
    let stalled = [5, 7, 3].map(|size| cluster.stall(0, size * MIB));
    assert_eq!(stalled.map(|conn| cluster.is_aborted(conn)), [false; 3]);
    let last = cluster.stall(0, 2 * MIB);
    assert_eq!(stalled.map(|conn| cluster.is_aborted(conn)), [false, true, false]);
    assert!(!cluster.is_aborted(last));
    cluster.check(small, "SET a 1;GET a", "+OK $1 1");
}

#[test]
fn buffers_and_keys_each_have_the_whole_limit() {
    let mut cluster = start(32 * MIB);
    let small = cluster.connect(0);
    let stalled = cluster.stall(0, 20 * MIB);
    cluster.fill(small, 34);
    assert!(!cluster.is_aborted(stalled));
    cluster.check(small, "SET a 1;DEL 0", "-OOM command not allowed when used memory > 'maxmemory'. :1");
    cluster.check(small, "SET a 1", "+OK");
}

#[test]
fn each_old_copy_of_a_changed_string_counts_for_the_slow_reader_that_keeps_it() {
    let mut cluster = start(16 * MIB);
    let writer = cluster.connect(0);
    let readers = [(); 40].map(|()| cluster.connect(0));
    cluster.fill(writer, 1);
    // The sockets take the replies, and never finish sending them.
    let mut unsent = Vec::new();
    for conn in readers {
        cluster.send(conn, "GET 0");
        cluster.deliver();
        let mut splices = Splices::default();
        cluster.nodes[0].server.take_spliced_output(conn.1, &mut Vec::new(), &mut splices);
        unsent.push((conn, splices));
        cluster.check(writer, "SETRANGE 0 0 y", ":1000000");
    }
    unsent.retain(|(conn, _)| !cluster.is_aborted(*conn));
    let kept_bytes: u64 = unsent.iter().map(|(_, splices)| splices.bytes() as u64).sum();
    assert!((10 * MIB..16 * MIB).contains(&kept_bytes), "{kept_bytes}");
    assert!(cluster.usage(0).clients >= kept_bytes);
}

#[test]
fn a_message_that_does_not_fit_for_all_closes_subscribers_and_not_its_publisher() {
    let mut cluster = start(16 * MIB);
    let publisher = cluster.connect(0);
    let subscribers = [(); 40].map(|()| cluster.connect(0));
    subscribers.iter().for_each(|conn| cluster.check(*conn, "SUBSCRIBE n", "*3 $9 subscribe $1 n :1"));
    cluster.request(publisher, &[b"PUBLISH", b"n", &vec![0; MIB as usize]]);
    cluster.expect(publisher, ":40");
    assert!((10..16).contains(&subscribers.iter().filter(|conn| !cluster.is_aborted(**conn)).count()));
}

#[test]
fn a_transaction_whose_replies_exceed_the_limit_runs_and_loses_its_connection() {
    let mut cluster = start(8 * MIB);
    let conn = cluster.connect(1);
    let other = cluster.connect(1);
    cluster.fill(conn, 1);
    cluster.send(conn, &format!("MULTI;{}INCR done;EXEC", "GET 0;".repeat(20)));
    cluster.deliver();
    assert!(cluster.output(conn).ends_with("CLOSED"));
    cluster.check(other, "GET done", "$1 1");
}

#[test]
fn large_requests_wait_for_link_capacity_and_all_arrive() {
    let mut cluster = start(0);
    let conns = [(); 20].map(|()| cluster.connect(1));
    let message = vec![b'x'; MIB as usize];
    conns.iter().for_each(|conn| cluster.request(*conn, &[b"PUBLISH", b"ch", &message]));
    while let Some((from, to, frame)) = cluster.frames.pop_front() {
        cluster.step(to, Input::Frame(id(from), frame));
        assert!(cluster.usage(to).links < 7 * MIB);
    }
    assert_eq!(conns.map(|conn| cluster.output(conn)), [":0"; 20]);
}

#[test]
fn a_client_that_waits_for_the_link_is_paused_and_may_end_its_input() {
    let mut cluster = start(0);
    let [first, loader, half_closed] = [(); 3].map(|()| cluster.connect(1));
    let value = vec![b'x'; MIB as usize];
    cluster.request(first, &[b"PUBLISH", b"first", &value.repeat(5)]);
    (0..3).for_each(|_| cluster.request(loader, &[b"PUBLISH", b"loaded", &value]));
    assert_eq!(cluster.output(loader), "PAUSED");
    cluster.request(half_closed, &[b"PUBLISH", b"last", &value]);
    cluster.step(1, Input::HalfClosed(half_closed.1));
    cluster.expect(loader, ":0 :0 :0");
    assert_eq!(cluster.output(half_closed), ":0 CLOSED");
}

#[test]
fn the_wait_for_the_link_ends_at_the_hold_limit() {
    let mut cluster = start(0);
    let [first, conn] = [(); 2].map(|()| cluster.connect(1));
    cluster.nodes[0].isolated = true;
    cluster.request(first, &[b"PUBLISH", b"first", &vec![0; 5 * MIB as usize]]);
    cluster.request(conn, &[b"PUBLISH", b"last", &vec![0; MIB as usize]]);
    cluster.step(1, Input::HalfClosed(conn.1));
    cluster.advance(2600);
    cluster.expect(conn, "-LOADING Redis is loading the dataset in memory CLOSED");
}

#[test]
fn greedy_clients_never_take_a_member_past_its_limit_under_seeds() {
    let mut closed = BTreeSet::new();
    for seed in crate::seeds(3) {
        closed.extend(Simulation::new(seed, MAXMEMORY).run().unwrap_or_else(|error| panic!("seed {seed}: {error}")));
    }
    assert!(HABITS.iter().all(|habit| closed.contains(habit)), "only {closed:?} were closed");
    assert!(Simulation::new(0, 0).run().is_err_and(|error| error.starts_with("I9")));
}

struct Simulation {
    cluster: Cluster,
    rng: Rng,
    greedy: Vec<Greedy>,
    /// One on each member, with the step of its unanswered request.
    small: Vec<(Conn, Option<u64>)>,
    closed: BTreeSet<Habit>,
    block: Vec<u8>,
}

/// A client that never reads.
struct Greedy {
    conn: Conn,
    habit: Habit,
    /// What the member must be holding for it, by the client's own count.
    sent_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Habit {
    HalfRequest,
    Queue,
    Watch,
    Subscribe,
    Read,
    Listen,
}

impl Simulation {
    fn new(seed: u64, maxmemory: u64) -> Self {
        let mut cluster = start(maxmemory);
        let small = (0..3).map(|member| (cluster.connect(member), None)).collect();
        let block = vec![b'x'; MIB as usize];
        let conn = cluster.connect(0);
        cluster.request(conn, &[b"SET", b"big", &block]);
        cluster.expect(conn, "+OK");
        cluster.step(0, Input::Closed(conn.1));
        Self { cluster, rng: Rng::new(seed), greedy: Vec::new(), small, closed: BTreeSet::new(), block }
    }

    fn run(mut self) -> Result<BTreeSet<Habit>, String> {
        for step in 0..STEPS {
            if step % 150 == 149 {
                self.cluster.elect(self.rng.index(3).unwrap());
                // An election disconnects the subscribers, which frees their subscriptions.
                for client in self.greedy.extract_if(.., |it| matches!(it.habit, Habit::Subscribe | Habit::Listen)) {
                    self.cluster.step(client.conn.0, Input::Closed(client.conn.1));
                }
            }
            self.write();
            self.misbehave();
            self.carry_frames()?;
            self.serve_small(step)?;
        }
        for conn in self.greedy.iter().map(|client| client.conn).chain(self.small.iter().map(|(conn, _)| *conn)) {
            self.cluster.step(conn.0, Input::Closed(conn.1));
        }
        self.cluster.advance(2000);
        match (0..3).map(|member| self.cluster.usage(member)).find(|usage| usage.clients + usage.links > 0) {
            Some(usage) => Err(format!("I9: {usage:?} without any connection")),
            None => Ok(self.closed),
        }
    }

    /// A client that disconnects immediately leaves its request in the link or in the log.
    fn write(&mut self) {
        let conn = self.cluster.connect(self.rng.index(3).unwrap());
        let key = self.rng.below(8).to_string();
        let value = &self.block[self.rng.below(MIB) as usize..];
        if self.rng.below(4) == 0 {
            self.cluster.request(conn, &[b"PUBLISH", b"news", value]);
        } else {
            self.cluster.request(conn, &[b"SET", key.as_bytes(), value]);
            self.cluster.serve_next(conn.0);
        }
        self.cluster.step(conn.0, Input::Closed(conn.1));
    }

    fn misbehave(&mut self) {
        if self.greedy.len() < 12 {
            let conn = self.cluster.connect(*self.rng.pick(&[0, 0, 0, 1]).unwrap());
            let habit = *self.rng.pick(&HABITS).unwrap();
            match habit {
                Habit::HalfRequest => self.cluster.send_bytes(conn, b"*1\r\n$500000000\r\n"),
                Habit::Queue => self.cluster.send(conn, "MULTI"),
                Habit::Listen => self.cluster.send(conn, "SUBSCRIBE news"),
                Habit::Watch | Habit::Subscribe | Habit::Read => {}
            }
            self.greedy.push(Greedy { conn, habit, sent_bytes: 0 });
        }
        let index = self.rng.index(self.greedy.len()).unwrap();
        let Greedy { conn, habit, sent_bytes } = &mut self.greedy[index];
        let name = &[&self.rng.next_u64().to_le_bytes(), &self.block[self.rng.below(MIB) as usize..]].concat();
        match habit {
            Habit::HalfRequest => self.cluster.send_bytes(*conn, name),
            Habit::Queue => self.cluster.request(*conn, &[b"GET", name]),
            Habit::Watch => self.cluster.request(*conn, &[b"WATCH", name]),
            Habit::Subscribe => self.cluster.request(*conn, &[b"SUBSCRIBE", name]),
            Habit::Read => return self.cluster.send(*conn, "MGET big big big big"),
            Habit::Listen => return,
        }
        *sent_bytes += name.len() as u64;
    }

    fn carry_frames(&mut self) -> Result<(), String> {
        self.cluster.now = self.cluster.now.after(Nanos::from_millis(20));
        (0..3).for_each(|member| self.cluster.wake_if_due(member));
        for member in 0..3 {
            while self.cluster.serve_next(member) {}
            self.cluster.apply(member);
            self.check(member)?;
        }
        while let Some((from, to, frame)) = self.cluster.frames.pop_front() {
            if self.rng.below(200) > 0 {
                self.cluster.step(to, Input::Frame(id(from), frame));
                self.check(to)?;
            }
        }
        Ok(())
    }

    fn check(&mut self, member: usize) -> Result<(), String> {
        for client in self.greedy.extract_if(.., |client| self.cluster.is_aborted(client.conn)).collect::<Vec<_>>() {
            self.closed.insert(client.habit);
            self.cluster.step(client.conn.0, Input::Closed(client.conn.1));
        }
        let usage = self.cluster.usage(member);
        let sent: u64 =
            self.greedy.iter().filter(|client| client.conn.0 == member).map(|client| client.sent_bytes).sum();
        // Connections may always hold 8 MiB.
        let holds = usage.total() <= MAXMEMORY || usage.clients <= 8 * MIB;
        if holds && sent <= usage.clients { Ok(()) } else { Err(format!("I9: {usage:?} with {sent} bytes sent")) }
    }

    fn serve_small(&mut self, step: u64) -> Result<(), String> {
        for (conn, asked_at) in &mut self.small {
            match (self.cluster.output(*conn).as_str(), *asked_at) {
                ("", None) => {
                    self.cluster.send(*conn, "SET small 1");
                    *asked_at = Some(step);
                }
                ("", Some(at)) if step - at < 120 => {}
                ("+OK", _) => *asked_at = None,
                (reply, _) => return Err(format!("a small client of member {} got {reply:?}", conn.0)),
            }
        }
        Ok(())
    }
}

const HABITS: [Habit; 6] =
    [Habit::HalfRequest, Habit::Queue, Habit::Watch, Habit::Subscribe, Habit::Read, Habit::Listen];
pub(crate) const MIB: u64 = 1 << 20;
const MAXMEMORY: u64 = 16 * MIB;
const STEPS: u64 = 250;
