//! Many clients on one key: blocked commands and `WATCH`. The tests count log entries.

use std::collections::BTreeSet;

use triune_cache::internal::{Batch, Budget, Replies};
use triune_cache::testing::server::{DurableRequest, DurableResult, Effect, Input};
use triune_cache::testing::{BatchExecution, Durable, ReplyPolicy, Stamp};
use triune_sim::Rng;

use crate::cluster::{Cluster, Conn, FIRST_GROUP};

const MISS: &str = "FILL.GET k 1000 5000";
/// What precedes the token in the reply to a miss.
const TOKEN: &str = "*2 $-1 $16 ";

/// Three members, each with its own replica. Member 0 leads.
struct Simulation {
    cluster: Cluster,
    replicas: [Durable; 3],
    entries: u64,
    version_reads: u64,
}

impl Simulation {
    fn new() -> Self {
        Self { cluster: Cluster::new().holding_log(), replicas: Default::default(), entries: 0, version_reads: 0 }
    }

    fn connect(&mut self, member: usize) -> Conn {
        let conn = self.cluster.connect(member);
        self.cluster.check(conn, "SELECT 8", "+OK");
        conn
    }

    /// Sends the commands on a new connection, and does not serve the log.
    fn send(&mut self, member: usize, commands: &str) -> Conn {
        let conn = self.connect(member);
        self.cluster.send(conn, commands);
        conn
    }

    fn call(&mut self, member: usize, commands: &str) -> String {
        let conn = self.send(member, commands);
        self.settle();
        self.cluster.output(conn)
    }

    /// Blocks clients sequentially.
    fn block<const N: usize>(&mut self, member: usize, command: &str) -> [Conn; N] {
        [(); N].map(|()| {
            let conn = self.send(member, command);
            self.settle();
            self.cluster.expect(conn, "");
            conn
        })
    }

    /// Starts a write at the leader, behind which the next ones gather. It takes one entry.
    fn occupy_log(&mut self) {
        self.send(0, "SET ahead 1");
    }

    /// Serves requests until there are none, and returns the number of entries that this took.
    fn settle(&mut self) -> u64 {
        let before = self.entries;
        while self.serve_next() {}
        self.entries - before
    }

    /// Serves the oldest request. Returns false if there is none.
    fn serve_next(&mut self) -> bool {
        self.cluster.effects.retain(|(_, effect)| matches!(effect, Effect::Durable(..)));
        let Some((member, Effect::Durable(call, _, request))) = self.cluster.effects.extract_if(.., |_| true).next()
        else {
            return false;
        };
        let result = match request {
            DurableRequest::Write(batch) => DurableResult::Replies(self.apply(member, &batch)),
            DurableRequest::Read(batch) | DurableRequest::TryRead(batch) => {
                let replies = self.replicas[member].read(&batch, 1, &mut { Budget::UNLIMITED });
                DurableResult::Replies(replies.unwrap_or_else(|| self.apply(member, &batch)))
            }
            DurableRequest::Versions(db, keys) => {
                self.version_reads += 1;
                DurableResult::Versions(self.replicas[member].versions(db, &keys).unwrap())
            }
            other => panic!("{other:?}"),
        };
        self.cluster.step(member, Input::Durable(call, result));
        true
    }

    /// Applies an entry to all replicas. The proposer's replica pauses as often as it can.
    fn apply(&mut self, proposer: usize, batch: &Batch) -> Replies {
        self.entries += 1;
        let stamp = Stamp { now_ms: 1, seed: self.entries };
        let mut run = BatchExecution::new(batch.clone(), stamp, ReplyPolicy::Collect);
        for (member, replica) in self.replicas.iter_mut().enumerate() {
            if member == proposer {
                (1..).find(|turn| replica.resume(&mut run, &mut Budget(turn * 500)));
            } else {
                replica.apply(batch, stamp, ReplyPolicy::Discard);
            }
            self.cluster.step(member, Input::DurableReady(FIRST_GROUP, replica.take_ready()));
        }
        assert!(self.replicas.iter().all(|replica| replica.digest() == self.replicas[0].digest()));
        run.into_replies()
    }

    fn outputs<const N: usize>(&mut self, conns: [Conn; N]) -> [String; N] {
        conns.map(|conn| self.cluster.output(conn))
    }
}

#[test]
fn a_push_and_the_pops_of_its_elements_take_one_entry() {
    for (pop, push, first, second) in [
        ("BRPOP q 0", "LPUSH q a b", "*2 $1 q $1 a", "*2 $1 q $1 b"),
        ("BLPOP other q 0", "RPUSH q a;RPUSH q b", "*2 $1 q $1 a", "*2 $1 q $1 b"),
        ("BLMOVE q active LEFT RIGHT 0", "MULTI;RPUSH q a b;EXEC", "$1 a", "$1 b"),
        ("BLMPOP 0 1 q LEFT", "RPUSH q a b", "*2 $1 q *1 $1 a", "*2 $1 q *1 $1 b"),
        ("BZPOPMIN q 0", "ZADD q 1 a 2 b", "*3 $1 q $1 a $1 1", "*3 $1 q $1 b $1 2"),
    ] {
        let mut sim = Simulation::new();
        let waiters = sim.block(0, pop);
        sim.send(0, push);
        assert_eq!(sim.settle(), 1, "{pop}");
        assert_eq!(sim.outputs(waiters), [first, second, "", ""]);
    }
}

#[test]
fn the_pushes_of_many_clients_and_their_pops_share_an_entry() {
    let mut sim = Simulation::new();
    let waiters: [_; 25] = sim.block(0, "BRPOP q 0");
    sim.occupy_log();
    for element in 10..30 {
        sim.send(0, &format!("LPUSH q {element}"));
    }
    assert_eq!(sim.settle(), 2);
    let expected = (10..35).map(|element| if element < 30 { format!("*2 $1 q $2 {element}") } else { String::new() });
    assert_eq!(Vec::from(sim.outputs(waiters)), Vec::from_iter(expected));
}

#[test]
fn a_push_at_another_member_wakes_as_many_waiters_as_it_has_elements() {
    // A follower shares no entry, but has all its attempts in flight concurrently.
    for (member, entries) in [(0, 1), (2, 3)] {
        let mut sim = Simulation::new();
        let waiters = sim.block(member, "BLPOP q 0");
        sim.send(1, "RPUSH q a b c");
        sim.serve_next();
        assert_eq!(sim.cluster.effects.len() as u64, entries);
        // While a follower's pops are applied individually, the elements that remain may wake further waiters.
        assert!(sim.settle() < 2 * entries);
        assert_eq!(sim.outputs(waiters), ["*2 $1 q $1 a", "*2 $1 q $1 b", "*2 $1 q $1 c", "", ""]);
    }
}

#[test]
fn a_long_queue_of_waiters_is_served_in_order_and_in_few_entries() {
    for member in [0, 1] {
        let mut sim = Simulation::new();
        let waiters: [_; 300] = sim.block(0, "BLPOP q 0");
        sim.send(member, &format!("RPUSH q {}", Vec::from_iter((100..400).map(|n| n.to_string())).join(" ")));
        assert!(sim.settle() <= 5);
        assert!(sim.outputs(waiters).into_iter().eq((100..400).map(|n| format!("*2 $1 q $3 {n}"))));
    }
}

#[test]
fn misses_on_all_members_cause_one_load_and_two_entries() {
    let mut sim = Simulation::new();
    let token = sim.call(1, MISS).replace(TOKEN, "");
    let herds: [[_; 200]; 3] = [0, 1, 2].map(|member| sim.block(member, MISS));
    assert_eq!(sim.call(2, &format!("FILL.SET k {token} v")), ":1");
    for herd in herds {
        assert_eq!(sim.outputs(herd), ["*2 $1 v $-1"; 200]);
    }
    assert_eq!(sim.entries, 2);
}

#[test]
fn pipelined_misses_without_a_wait_share_one_entry() {
    for member in [0, 1] {
        let mut sim = Simulation::new();
        let misses = Vec::from_iter((0..100).map(|key| format!("FILL.GET k{} 1000 0", key % 50)));
        let replies = sim.call(member, &misses.join(";"));
        assert_eq!(replies.matches(TOKEN).count(), 50);
        assert_eq!(replies.matches("*-1").count(), 50);
        assert_eq!(sim.entries, 1);
    }
}

#[test]
fn one_waiter_at_a_time_takes_over_a_fill() {
    for end in ["FILL.CANCEL k TOKEN", "DEL k", "MULTI;SET k 1;DEL k;EXEC", "FLUSHDB"] {
        let mut sim = Simulation::new();
        let mut token = sim.call(0, MISS).replace(TOKEN, "");
        let waiters = [0, 0, 0, 1, 1, 2].map(|member| sim.block::<1>(member, MISS)[0]);
        for _ in waiters {
            sim.call(1, &end.replace("TOKEN", &token));
            assert_eq!(sim.call(2, &format!("FILL.SET k {token} stale")), ":0", "{end}");
            let replies = sim.outputs(waiters).concat();
            assert_eq!(replies.matches(TOKEN).count(), 1, "{end}: {replies}");
            token = replies.replace(TOKEN, "");
        }
        assert_eq!(sim.call(0, &format!("FILL.SET k {token} v")), ":1", "{end}");
    }
}

#[test]
fn a_waiter_that_leaves_the_element_in_place_is_followed_by_the_next() {
    for member in [0, 1] {
        let mut sim = Simulation::new();
        sim.call(0, "SET string 1");
        let [failing] = sim.block(0, "BLMOVE q string LEFT LEFT 0");
        let [next] = sim.block(0, "BLPOP q 0");
        sim.call(member, "RPUSH q a");
        assert!(sim.cluster.output(failing).starts_with("-WRONGTYPE"));
        sim.cluster.expect(next, "*2 $1 q $1 a");
    }
}

#[test]
fn waiters_keep_their_order_while_the_oldest_checks_for_what_another_has_left() {
    for member in [0, 1] {
        let mut sim = Simulation::new();
        let [leaving, first, second] = sim.block(0, "BLPOP q 0");
        let admin = sim.connect(0);
        sim.cluster.check(admin, &format!("CLIENT UNBLOCK {}", leaving.1.0), ":1");
        sim.call(member, "RPUSH q a b");
        assert_eq!(sim.outputs([first, second]), ["*2 $1 q $1 a", "*2 $1 q $1 b"]);
    }
}

#[test]
fn a_rider_of_a_push_that_fails_keeps_its_place() {
    let mut sim = Simulation::new();
    let waiters = sim.block(0, "BZPOPMIN q 0");
    assert!(sim.call(0, "ZADD q nonsense a").starts_with("-ERR"));
    sim.call(0, "ZADD q 1 b");
    assert_eq!(sim.outputs(waiters), ["*3 $1 q $1 b $1 1", ""]);
}

#[test]
fn a_rider_gets_its_element_although_it_times_out_or_is_unblocked_meanwhile() {
    let mut sim = Simulation::new();
    let waiters @ [_, unblocked] = sim.block(0, "BLPOP q 0.05");
    sim.send(0, "RPUSH q a b");
    let admin = sim.connect(0);
    sim.cluster.check(admin, &format!("CLIENT UNBLOCK {}", unblocked.1.0), ":1");
    sim.cluster.advance(100);
    assert_eq!(sim.outputs(waiters), ["", ""]);
    sim.settle();
    assert_eq!(sim.outputs(waiters), ["*2 $1 q $1 a", "*2 $1 q $1 b"]);
}

#[test]
fn the_next_waiter_replaces_a_rider_that_hangs_up_before_the_entry_is_sent() {
    let mut sim = Simulation::new();
    let [gone, next] = sim.block(0, "BLPOP q 0");
    sim.occupy_log();
    sim.send(0, "RPUSH q a");
    sim.cluster.step(0, Input::Closed(gone.1));
    assert_eq!(sim.settle(), 2);
    sim.cluster.expect(next, "*2 $1 q $1 a");
}

#[test]
fn a_tracking_waiter_is_not_overtaken_by_piggybacked_waiters() {
    let mut sim = Simulation::new();
    let tracking = sim.send(0, "CLIENT TRACKING ON;BLPOP q 0");
    sim.settle();
    let [next] = sim.block(0, "BLPOP q 0");
    sim.call(0, "RPUSH q a");
    assert_eq!(sim.outputs([tracking, next]), ["+OK *2 $1 q $1 a", ""]);
}

#[test]
fn a_consumer_of_a_stream_rides_and_the_others_do_not_take_turns() {
    let mut sim = Simulation::new();
    sim.call(0, "XGROUP CREATE s g $ MKSTREAM");
    let [first, others @ ..]: [_; 32] = sim.block(0, "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >");
    sim.send(0, &format!("{}XADD s * f v", "XADD s * f v;".repeat(31)));
    sim.serve_next();
    assert!(sim.cluster.output(first).starts_with("*1 *2 $1 s"));
    assert!(sim.settle() <= 5);
    assert!(sim.outputs(others).iter().all(|output| output.starts_with("*1 *2 $1 s")));
}

#[test]
fn watches_share_a_read_and_transactions_an_entry_in_which_each_fails_alone() {
    let mut sim = Simulation::new();
    sim.call(0, "MSET hot 0 cold 0");
    let conns = ["hot", "cold missing", "hot", "hot"].map(|keys| sim.send(0, &format!("WATCH {keys}")));
    sim.settle();
    assert_eq!(sim.version_reads, 2);

    sim.occupy_log();
    for conn in conns {
        sim.cluster.send(conn, "MULTI;INCR hot;GET hot;EXEC");
    }
    assert_eq!(sim.settle(), 2);
    let results = ["*2 :1 $1 1", "*2 :2 $1 2", "*-1", "*-1"];
    assert_eq!(sim.outputs(conns), results.map(|result| format!("+OK +OK +QUEUED +QUEUED {result}")));
}

#[test]
fn each_section_has_its_own_database_and_protocol() {
    let mut sim = Simulation::new();
    sim.occupy_log();
    let [moves, blocks, resp3, other, plain] =
        ["MULTI;SELECT 9;INCR n;EXEC", "BLPOP none 0", "HELLO 3;LPOP none", "SELECT 9;INCR n", "INCR n;LPOP none"]
            .map(|commands| sim.send(0, commands));
    assert_eq!(sim.settle(), 2);
    assert!(sim.cluster.output(resp3).ends_with(" _"));
    assert_eq!(sim.outputs([moves, blocks, other, plain]), ["+OK +QUEUED +QUEUED *2 +OK :1", "", "+OK :2", ":1 $-1"]);
}

#[test]
fn sections_beyond_the_work_of_an_entry_run_once_and_only_the_long_one_is_rejected() {
    let mut sim = Simulation::new();
    sim.call(0, &format!("RPUSH long {}", "1 ".repeat(1_000)));
    for replica in &mut sim.replicas {
        replica.set_work_max(200_000);
    }
    for (long, error) in [("MULTI;COPY long copy;EXEC", "-EXECABORT"), ("COPY long copy", "-LIMIT")] {
        sim.call(0, "DEL n");
        sim.occupy_log();
        let [before, long, after] = ["MULTI;INCR n;EXEC", long, "INCR n"].map(|commands| sim.send(0, commands));
        assert_eq!(sim.settle(), 4);
        assert_eq!(sim.outputs([before, after]), ["+OK +QUEUED *1 :1", ":2"]);
        assert!(sim.cluster.output(long).contains(error));
    }
}

#[test]
fn a_full_memory_discards_only_the_transactions_that_add_data() {
    let mut sim = Simulation::new();
    sim.call(0, "MSET a 1 b 1");
    sim.occupy_log();
    let [adds, removes] = ["MULTI;SET c 1;EXEC", "MULTI;DEL a;EXEC"].map(|commands| sim.send(0, commands));
    sim.serve_next();
    let [(_, Effect::Durable(_, _, DurableRequest::Write(batch)))] = &mut *sim.cluster.effects else {
        panic!("the transactions do not share an entry");
    };
    batch.bytes_max = 1;
    assert_eq!(sim.settle(), 1);
    assert!(sim.cluster.output(adds).contains("OOM"));
    sim.cluster.expect(removes, "+OK +QUEUED *1 :1");
}

#[test]
fn every_element_is_popped_once_and_no_waiter_sleeps_beside_one() {
    for seed in crate::seeds(40) {
        let mut rng = Rng::new(seed);
        let mut sim = Simulation::new();
        let mut waiters = Vec::new();
        let mut pushed = 0;
        for _ in 0..150 {
            let member = *rng.pick(&[0, 0, 0, 1]).unwrap();
            let keys = *rng.pick(&["a", "b", "a b", "b a"]).unwrap();
            match rng.below(8) {
                0 | 1 => waiters.push((sim.send(member, &format!("BLPOP {keys} 0")), keys)),
                2 => {
                    sim.send(member, &format!("RPUSH {} e{pushed} e{}", &keys[..1], pushed + 1));
                    pushed += 2;
                }
                3 => {
                    if let Some(((member, id), _)) = rng.pick(&waiters) {
                        sim.send(*member, &format!("CLIENT UNBLOCK {}", id.0));
                    }
                }
                _ => _ = sim.serve_next(),
            }
        }
        sim.settle();

        let left = ["a", "b"].map(|key| (key, sim.call(2, &format!("LRANGE {key} 0 -1"))));
        let mut outputs = Vec::from_iter(left.iter().map(|(_, list)| list.clone()));
        for (conn, keys) in waiters {
            let output = sim.cluster.output(conn);
            let has_element = left.iter().any(|(key, list)| keys.contains(key) && list != "*0");
            assert!(!output.is_empty() || !has_element, "seed {seed}: a waiter for {keys} sleeps beside {left:?}");
            outputs.push(output);
        }
        let words = outputs.iter().flat_map(|output| output.split(' '));
        let elements = Vec::from_iter(words.filter(|word| word.starts_with('e')));
        assert_eq!((elements.len(), BTreeSet::from_iter(&elements).len()), (pushed, pushed), "seed {seed}");
    }
}
