//! Scripts when memory or the disk is full, and under steady load.

use triune_cache::internal::{Batch, ReadSet};
use triune_cache::testing::RequestLimit;
use triune_cache::testing::server::{DurableRequest, DurableResult, Effect, Input, Settings};

use super::{Simulation, assert_has};

/// Writes without adding data, and returns as many bytes as its argument says.
const POP: &str = "redis.call('lpop', 'list') return ('x'):rep(ARGV[1])";
const MISS: &str = "return redis.call('fill.get', 'k', 60000, 0)";
const TOKEN: &str = "*2 $-1 $16 ";

#[test]
fn a_read_only_script_gets_no_fill_token() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    assert_has(sim.call(conn, &["EVAL_RO", MISS, "0"]), "not allowed from read-only scripts");
    assert_has(sim.eval(conn, MISS), TOKEN);
}

#[test]
fn replies_in_receipts_leave_the_memory_to_the_keys() {
    let mut sim = Simulation::with_list(1 << 20);
    (0..30).for_each(|_| assert_has(sim.pop_on_new_connection(60_000), "$60000"));
    assert!(sim.used_bytes() < 100_000);
    let conn = sim.connect(0, 9);
    sim.check(conn, "SET k 1", "+OK");
}

#[test]
fn above_maxmemory_a_script_deletes_once_and_its_receipt_is_small() {
    let mut sim = Simulation::with_list(1 << 20);
    let conn = sim.connect(2, 9);
    sim.check(conn, "SETRANGE large 1100000 x", ":1100001");
    let before = sim.used_bytes();
    sim.send(conn, &["EVAL", POP, "0", "10000"]);
    sim.carry_out(0, &mut |_| ());
    sim.cluster.elect(1);
    assert_eq!(sim.output(conn), "CLOSED");
    assert!(sim.used_bytes() < before + 300);
    let conn = sim.connect(2, 9);
    sim.check(conn, "LLEN list", ":39");
}

#[test]
fn above_maxmemory_the_number_of_receipts_is_limited() {
    let mut sim = Simulation::with_list(1 << 20);
    let known = sim.connect(0, 9);
    assert_eq!(sim.call(known, &["EVAL", POP, "0", "1"]), "$1 x");
    // This represents the receipts of many connections.
    let read_set = Some(Box::new(ReadSet { now_ms: sim.cluster.now.as_millis(), ..ReadSet::default() }));
    let commands = "SELECT 17\nSETRANGE others 18000000 x\n".into();
    let others = Batch { db: 8, commands, read_set, revision: Batch::REVISION, ..Batch::default() };
    sim.log.serve(DurableRequest::Write(others), sim.cluster.now);
    assert_has(sim.pop_on_new_connection(1), "-OOM");
    assert_eq!(sim.call(known, &["EVAL", POP, "0", "1"]), "$1 x");
    let reader = sim.connect(0, 9);
    assert_eq!(sim.eval(reader, "return redis.call('llen', 'list')"), ":38");
    // A script that gets a fill token is logged, so it needs a receipt too.
    assert_has(sim.eval(reader, MISS), "-OOM");
}

#[test]
fn reads_do_not_count_towards_the_size_limit() {
    let mut sim = Simulation::with(Settings { request_limit: RequestLimit(1_000), ..Settings::default() });
    let conn = sim.connect(0, 9);
    let script = "local name = ('x'):rep(1024):rep(1024) for i = 1, 20 do redis.call('get', name .. i) end
        return redis.call('incr', 'n')";
    assert_eq!(sim.eval(conn, script), ":1");
}

#[test]
fn each_script_of_a_round_has_the_whole_size_limit() {
    let mut sim = Simulation::with(Settings { request_limit: RequestLimit(1_000), ..Settings::default() });
    // The first entry of a log sets the hash seed, which a commit of scripts cannot know.
    sim.log.write("DEL k", sim.cluster.now);
    let [first, second, too_large, last] = [900, 900, 1_000, 900].map(|bytes| {
        let conn = sim.connect(0, 9);
        sim.send(conn, &["EVAL", &format!("return redis.call('append', 'k', ('x'):rep({bytes}))"), "0"]);
        conn
    });
    assert_eq!([first, second, last].map(|conn| sim.output(conn)), [":900", ":1800", ":2700"]);
    assert_has(sim.output(too_large), "-LIMIT request is too large");
    assert_eq!(sim.log.entries.len(), 2, "the scripts share one entry");
}

#[test]
fn the_scripts_of_a_multi_share_the_size_limit() {
    let mut sim = Simulation::with(Settings { request_limit: RequestLimit(1_000), ..Settings::default() });
    let conn = sim.connect(0, 9);
    let eval = "EVAL \"redis.call('append', 'k', ('x'):rep(600))\" 0";
    sim.cluster.send(conn, &format!("MULTI;{eval};{eval};EXEC"));
    assert_has(sim.output(conn), "-EXECABORT Transaction discarded because of: LIMIT");
    sim.check(conn, "EXISTS k", ":0");
}

#[test]
fn a_script_waits_for_the_long_commit_of_another() {
    let mut sim = Simulation::with_list(0);
    let [first, second] = [0, 1].map(|member| sim.connect(member, 9));
    sim.send(first, &["EVAL", "return redis.call('incr', 'n')", "0"]);
    sim.carry_out(0, &mut |_| ());
    sim.send(second, &["EVAL", "return redis.call('incr', 'n')", "0"]);
    sim.cluster.advance(6_000);
    assert_eq!(sim.output(second), ":2");
}

#[test]
fn a_busy_script_is_answered_although_its_commit_times_out() {
    let mut sim = Simulation::with_list(0);
    let conn = sim.connect(0, 9);
    sim.send(conn, &["EVAL", "redis.log(redis.LOG_WARNING, 'slow') return redis.call('incr', 'n')", "0"]);
    sim.while_running(|cluster| cluster.advance(6_000));
    let Some((member, Effect::Durable(call, _, commit))) = sim.cluster.effects.pop() else { panic!("no commit") };
    sim.log.serve(commit, sim.cluster.now);
    sim.cluster.step(member, Input::Durable(call, DurableResult::Unknown));
    assert_eq!(sim.output(conn), ":1");
}

#[test]
fn a_script_may_run_for_nearly_30_seconds() {
    let mut sim = Simulation::with_list(0);
    let conn = sim.connect(0, 9);
    sim.send(conn, &["EVAL", "redis.log(redis.LOG_WARNING, 'slow') return redis.call('incr', 'n')", "0"]);
    sim.while_running(|cluster| cluster.advance(29_000));
    assert_eq!(sim.output(conn), ":1");
}

#[test]
fn blocked_clients_are_served_after_a_script_has_made_too_many_keys_ready_to_list() {
    let mut sim = Simulation::new();
    let [conn, early, late, unserved] = [0; 4].map(|member| sim.connect(member, 0));
    for (conn, key) in [(early, "early"), (late, "late"), (unserved, "other")] {
        sim.check(conn, &format!("BLPOP {key} 0"), "");
    }
    let script = "redis.call('rpush', 'early', 1) local name = ('x'):rep(1024):rep(100)
        for i = 1, 20 do redis.call('rpush', name .. i, 1) redis.call('del', name .. i) end
        return redis.call('rpush', 'late', 2)";
    assert_eq!(sim.eval(conn, script), ":1");
    assert_eq!([early, late, unserved].map(|conn| sim.output(conn)), ["*2 $5 early $1 1", "*2 $4 late $1 2", ""]);
}

#[test]
fn a_full_disk_stops_only_the_scripts_that_add_data() {
    assert_eq!(replies_if_new_data_is_rejected("MISCONF"), ["+PONG", ":40", "-MISCONF", "$1 x"]);
}

#[test]
fn the_rejection_of_a_shared_entry_reaches_only_the_script_that_causes_it() {
    assert_eq!(replies_if_new_data_is_rejected("OOM"), ["+PONG", ":40", "-OOM", "$1 x"]);
    assert_eq!(replies_if_new_data_is_rejected("LIMIT"), ["+PONG", ":40", "-LIMIT", "$1 x"]);
}

/// Runs four scripts, of which only the third adds data.
fn replies_if_new_data_is_rejected(error: &str) -> [String; 4] {
    let mut sim = Simulation::with_list(0);
    let calls = ["'ping'", "'llen', 'list'", "'set', 'k', 1", "'lpop', 'list'"];
    let conns = calls.map(|_| sim.connect(0, 9));
    // They all share the first round.
    for (conn, call) in conns.into_iter().zip(calls) {
        sim.send(conn, &["EVAL", &format!("return redis.call({call})"), "0"]);
    }
    while let Some((member, effect)) = sim.cluster.effects.first() {
        match effect {
            Effect::Durable(call, _, DurableRequest::Write(batch)) if batch.adds_data() => {
                let member = *member;
                let rejection = Input::Durable(*call, DurableResult::Rejected(error.into()));
                sim.cluster.effects.remove(0);
                sim.cluster.step(member, rejection);
            }
            _ => sim.carry_out(0, &mut |_| ()),
        }
    }
    conns.map(|conn| sim.output(conn))
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn a_script_is_not_rejected_for_its_reads_or_the_number_of_its_writes() {
    let mut sim = Simulation::with_list(0);
    sim.log.replica.set_work_max(10_000);
    let conn = sim.connect(0, 9);
    assert_eq!(sim.eval(conn, "for i = 1, 100 do redis.call('sort_ro', 'list', 'alpha') end"), "$-1");
    assert_eq!(sim.eval(conn, "for i = 1, 1000 do redis.call('rpush', 'jobs', i) end"), "$-1");
    assert_eq!(sim.eval(conn, "for i = 1, 999 do redis.call('lpop', 'jobs') end"), "$-1");
    sim.check(conn, "LLEN jobs", ":1");
}

#[test]
fn a_script_may_repeat_an_expensive_write_only_up_to_a_multiple_of_the_limit_on_work() {
    let mut sim = Simulation::with_list(0);
    // One sort takes about half of this.
    sim.log.replica.set_work_max(100_000);
    let conn = sim.connect(0, 9);
    let sorts = |count: u32| format!("for i = 1, {count} do redis.pcall('sort', 'list', 'alpha', 'store', 'out') end");
    assert_has(sim.eval(conn, &sorts(25)), "-LIMIT the request would block the log");
    sim.check(conn, "EXISTS out", ":0");
    assert_eq!(sim.eval(conn, &sorts(8)), "$-1");
    sim.check(conn, "LLEN out", ":40");
}

#[test]
fn a_script_does_not_lift_the_limit_on_work_for_the_rest_of_its_multi() {
    let mut sim = Simulation::with_list(0);
    sim.log.replica.set_work_max(100_000);
    let conn = sim.connect(0, 9);
    let sorts = "SORT list ALPHA STORE out;".repeat(8);
    sim.cluster.send(conn, &format!("MULTI;EVAL return 0;{sorts}EXEC"));
    assert_has(sim.output(conn), "LIMIT the request would block the log");
    sim.check(conn, "EXISTS out", ":0");
}

#[test]
fn a_script_does_not_see_that_its_first_attempt_exhausted_its_work_reserve() {
    let mut sim = Simulation::with_list(0);
    let conn = sim.connect(0, 9);
    sim.check(conn, "SETRANGE x 500000 x", ":500001");
    assert_eq!(sim.eval(conn, "return #redis.pcall('sort_ro', 'list', 'by', '*', 'alpha')"), ":40");
}

impl Simulation {
    /// Database 9 has a list of 40 elements.
    fn with_list(maxmemory: u64) -> Self {
        let mut sim = Self::with(Settings { maxmemory, ..Settings::default() });
        sim.log.write(&format!("RPUSH list{}", " x".repeat(40)), sim.cluster.now);
        sim
    }

    fn pop_on_new_connection(&mut self, reply_bytes: usize) -> String {
        let conn = self.connect(0, 9);
        self.call(conn, &["EVAL", POP, "0", &reply_bytes.to_string()])
    }

    fn used_bytes(&self) -> u64 {
        self.log.replica.stats().used_bytes
    }
}
