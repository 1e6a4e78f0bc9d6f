//! Every data command costs what it touches: its work grows with the data no faster than `complexity.txt` allows.
//!
//! Each row of that table runs on a small and on a large database, and two counts are compared. The estimate decides
//! whether a command is rejected or leaves the member's thread. The allocated bytes represent the real work. They show
//! every copy, reply and changed row, but not a search that only compares. Nothing is timed.
//!
//! The table runs once for a client and once for a script. A script's command also pays for borrowing the keyspace, for
//! the undo and for the commit. The Lua interpreter has no part in that, and is left out.

use std::collections::BTreeSet;

use triune_cache::internal::{Batch, Budget, Command, End, Protocol, Writer};
use triune_cache::testing::{BatchExecution, Call, CallOrigin, Draft, Durable, ReplyPolicy, Stamp, estimate};

use crate::costs::allocated_bytes;
use crate::durable::{STAMP, batch};
use crate::{readable, request, slices};

/// A line of the table.
struct Row {
    complexity: String,
    /// The last one is measured, and the others prepare for it.
    commands: Vec<String>,
    /// Whether the last command is expected to fail.
    fails: bool,
}

/// What one command has cost.
#[derive(Clone, Copy, Debug)]
struct Work {
    estimate: u64,
    allocated_bytes: u64,
}

/// What sends the commands that are measured.
#[derive(Clone, Copy)]
enum Caller {
    Client,
    Script,
}

/// A replica with the keys that the table describes.
struct Database {
    state: Durable,
    stamp: Stamp,
    /// The number of keys, and of elements in each large key.
    len: u64,
}

#[test]
fn every_data_command_has_a_row() {
    let name = |row: &Row| Command::resolve(&slices(&words(row.measured(), 0, b""))).unwrap().name;
    let listed: BTreeSet<_> = table().iter().map(name).collect();
    let names = Command::rows().filter(|command| command.is_data()).map(|command| command.name);
    let missing: Vec<_> = names.filter(|name| !listed.contains(name)).collect();
    assert!(missing.is_empty(), "complexity.txt has no row for {missing:?}");
}

#[test]
fn both_counts_show_work_that_grows() {
    let row = Row::parse("O(1) | LRANGE list 0 -1");
    let mut databases = [100, 1_000].map(Database::new);
    for caller in [Caller::Client, Caller::Script] {
        let [small, large] = databases.each_mut().map(|database| database.measure(&row, caller));
        assert_eq!(row.violations(small, large, 10), [ESTIMATE_GROWS, WORK_GROWS]);
    }
}

#[test]
fn no_command_grows_faster_than_the_table_allows() {
    check_table(10_000, Caller::Client);
}

#[test]
fn no_command_of_a_script_grows_faster_than_the_table_allows() {
    check_table(10_000, Caller::Script);
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn no_command_grows_faster_than_the_table_allows_up_to_100_000_elements() {
    check_table(100_000, Caller::Client);
    check_table(100_000, Caller::Script);
}

fn check_table(len: u64, caller: Caller) {
    let mut databases = [SMALL_LEN, len].map(Database::new);
    let mut failures = Vec::new();
    for row in table() {
        let [small, large] = databases.each_mut().map(|database| database.measure(&row, caller));
        let line = format!("{} | {}: {small:?}, then {large:?}", row.complexity, row.measured());
        println!("{line}");
        for violation in row.violations(small, large, len / SMALL_LEN) {
            failures.push(format!("{violation}: {line}"));
        }
    }
    assert!(failures.is_empty(), "from {SMALL_LEN} to {len} elements:\n{}", failures.join("\n"));
}

fn table() -> Vec<Row> {
    let text = std::fs::read_to_string("tests/keyspace/complexity.txt").unwrap();
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(Row::parse).collect()
}

impl Row {
    fn parse(line: &str) -> Self {
        let (complexity, commands) = line.split_once(" | ").unwrap();
        Self {
            complexity: complexity.trim().to_owned(),
            commands: commands.trim_end_matches(" (fails)").split("; ").map(str::to_owned).collect(),
            fails: commands.ends_with(" (fails)"),
        }
    }

    fn measured(&self) -> &str {
        self.commands.last().unwrap()
    }

    fn is_linear(&self) -> bool {
        self.complexity.replace("log N", "").contains('N')
    }

    /// Compares the work on two databases, of which the second has `factor` times as many elements.
    fn violations(&self, small: Work, large: Work, factor: u64) -> Vec<&'static str> {
        // Twice the factor leaves space for a logarithm, and for buffers that grow by doubling.
        let exceeds = |count: fn(Work) -> u64, factor: u64| count(large) > 2 * factor * count(small) + SLACK;
        let estimate_exceeds = |factor| exceeds(|work| work.estimate, factor);
        let work_exceeds = |factor| exceeds(|work| work.allocated_bytes, factor);
        let allowed = if self.is_linear() { factor } else { 1 };
        let checks = [
            (estimate_exceeds(allowed), ESTIMATE_GROWS),
            (work_exceeds(allowed), WORK_GROWS),
            (work_exceeds(1) && !estimate_exceeds(1), ESTIMATE_LAGS),
        ];
        checks.into_iter().filter_map(|(is_violated, text)| is_violated.then_some(text)).collect()
    }
}

impl Database {
    fn new(len: u64) -> Self {
        let mut database = Self { state: Durable::default(), stamp: STAMP, len };
        database.fill("MSET", len, |n| format!("k{n:06} 1"));
        database.fill("RPUSH list", len, |n| format!("m{n:06}"));
        database.fill("SADD set", len, |n| format!("m{n:06}"));
        database.fill("ZADD zset", len, |n| format!("{n} m{n:06}"));
        database.fill(&format!("HSETEX hash EX 99999 FIELDS {CHUNK}"), len, |n| format!("m{n:06} 1"));
        database.fill("GEOADD geo", len, |n| format!("{} 0 m{n:06}", n as f64 / 1000.0));
        database.fill("", len, |n| format!("XADD stream {} f v;", n + 1));
        // A counter has a bounded size, which this many elements reach.
        database.fill("PFADD counter", 3_000, |n| n.to_string());
        database.prepare("XGROUP CREATE stream group 0");
        database.prepare(&format!("XREADGROUP GROUP group busy COUNT {} STREAMS stream >", len / 2));
        database.prepare(&format!("SETRANGE text {} x", 16 * len));
        database.prepare("SET word hello; SADD few m000001 m000002 x; XADD quiet 1 f v");
        database
    }

    /// Runs `command` with the arguments for each number below `count`.
    fn fill(&mut self, command: &str, count: u64, arguments: impl Fn(u64) -> String) {
        for first in (0..count).step_by(CHUNK as usize) {
            let arguments: Vec<_> = (first..first + CHUNK).map(&arguments).collect();
            self.prepare(&format!("{command} {}", arguments.join(" ")));
        }
    }

    fn prepare(&mut self, commands: &str) {
        let replies = self.state.apply(&batch(commands), self.stamp, ReplyPolicy::Collect);
        assert!(!replies.bytes.starts_with(b"-"), "{commands:.60}: {}", readable(&replies.bytes));
    }

    /// Returns the work of the row's last command. A row that must not grow runs three times, and the least allocation
    /// counts, because any one write may be the one that resizes a table.
    fn measure(&mut self, row: &Row, caller: Caller) -> Work {
        // The previous row has emptied the database.
        if self.state.keyspace().stats().databases[8].keys == 0 {
            *self = Self::new(self.len);
        }
        let rounds = if row.is_linear() { 1 } else { 3 };
        let works: Vec<_> = (0..rounds).map(|round| self.run_row(row, round, caller)).collect();
        Work {
            estimate: works.iter().map(|work| work.estimate).max().unwrap(),
            allocated_bytes: works.iter().map(|work| work.allocated_bytes).min().unwrap(),
        }
    }

    fn run_row(&mut self, row: &Row, round: u64, caller: Caller) -> Work {
        let mut reply = Vec::new();
        for command in &row.commands[..row.commands.len() - 1] {
            (reply, _) = self.run(&words(command, round, &reply), Caller::Client);
            assert!(!reply.starts_with(b"-"), "{command}: {}", readable(&reply));
        }
        let (reply, work) = self.run(&words(row.measured(), round, &reply), caller);
        assert_eq!(reply.starts_with(b"-"), row.fails, "{}: {:.200}", row.measured(), readable(&reply));
        self.prepare("DEL tmp out");
        work
    }

    /// Runs a command, and returns its reply.
    fn run(&mut self, words: &[Vec<u8>], caller: Caller) -> (Vec<u8>, Work) {
        // The rows of earlier commands must not count.
        self.state.take_garbage();
        self.state.take_rows(|_, _| {});
        self.state.take_changes(None);
        self.stamp.now_ms += 10;

        let args = &slices(words);
        let command = Command::resolve(args).unwrap();
        let call = Call { command, args, db: 8, now_ms: self.stamp.now_ms, in_multi: false };
        let estimate = estimate(self.state.keyspace(), call);
        let plain = Batch { commands: request(words).into(), ..batch("") };
        let before = allocated_bytes();
        let reply = match caller {
            Caller::Client => self.apply(plain),
            Caller::Script => self.call_from_script(call),
        };
        (reply, Work { estimate, allocated_bytes: (allocated_bytes() - before) as u64 })
    }

    /// Tries a command on the lent keyspace, undoes it, and applies its commit.
    fn call_from_script(&mut self, call: Call<'_>) -> Vec<u8> {
        let mut reply = Vec::new();
        let mut draft = Draft::new(&self.state.lend(1, None), call.now_ms, self.stamp.seed, 0).unwrap();
        let mut out = Writer::new(&mut reply, Protocol::Resp2);
        draft.execute(Call { in_multi: true, ..call }, CallOrigin::Script, &mut out).unwrap();
        self.apply(draft.finish(&Batch::default()));
        reply
    }

    /// Applies a batch as a member does, and returns its replies.
    fn apply(&mut self, batch: Batch) -> Vec<u8> {
        let mut run = BatchExecution::new(batch, self.stamp, ReplyPolicy::Collect);
        // With any budget but the unlimited one, the replica computes the estimate, which is work too.
        assert!(self.state.resume(&mut run, &mut Budget(u64::MAX - 1)));
        let replies = run.into_replies();
        assert_eq!(replies.end, End::Complete);
        replies.bytes
    }
}

/// Splits a command of the table, and fills in its placeholders.
fn words(command: &str, round: u64, previous_reply: &[u8]) -> Vec<Vec<u8>> {
    let payload = previous_reply.splitn(2, |byte| *byte == b'\n').nth(1).and_then(|rest| rest.strip_suffix(b"\r\n"));
    let word = |word: &str| match word {
        "%" => payload.unwrap_or_default().to_vec(),
        _ => word.replace('@', &round.to_string()).into_bytes(),
    };
    command.split(' ').map(word).collect()
}

const SMALL_LEN: u64 = 1_000;
/// How many elements one command adds to a new database.
const CHUNK: u64 = 100;
/// Growth up to this many bytes or units is not judged. It is far less than one for each added element.
const SLACK: u64 = 2_000;

const ESTIMATE_GROWS: &str = "the estimate grows too fast";
const WORK_GROWS: &str = "the work grows too fast";
const ESTIMATE_LAGS: &str = "the work grows, but its estimate does not";
