//! The output and exit codes of `triune sim`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use std::process::{Command, Output, Stdio};

const PROTOCOLS: [&str; 3] = ["raft", "paxos", "zab"];

fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_triune")).arg("sim").args(args).stdin(Stdio::null()).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn one_seed_prints_the_same_trace_twice() {
    for protocol in PROTOCOLS {
        let run = || sim(&["--protocol", protocol, "--seed", "7", "--steps", "600"]);
        let (first, second) = (run(), run());
        assert!(first.status.success(), "{}", text(&first.stdout));
        assert_eq!(first.stdout, second.stdout, "{protocol}");
        assert!(first.stderr.is_empty(), "{}", text(&first.stderr));
        let printed = text(&first.stdout);
        for kind in ["timeout", "message", "send", "write", "apply", "role", "propose"] {
            assert!(
                printed.lines().any(|line| line.split_whitespace().nth(2) == Some(kind)),
                "no {kind} in\n{printed}"
            );
        }
        assert!(printed.contains("1 seeds passed, "), "{printed}");
        assert!(printed.contains("  writes acknowledged"), "{printed}");
    }
}

#[test]
fn json_is_one_object_a_line_and_the_last_is_the_sum() {
    let run = || sim(&["--protocol", "raft", "--seed", "7", "--steps", "600", "--json"]);
    let (first, second) = (run(), run());
    assert!(first.status.success());
    assert_eq!(first.stdout, second.stdout);
    let printed = text(&first.stdout);
    let lines: Vec<serde_json::Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (sum, lines) = lines.split_last().unwrap();
    assert_eq!((sum["seeds"].as_u64(), sum["failure"].is_null()), (Some(1), true));
    assert!(sum["steps"].as_u64() >= Some(600) && sum["counters"]["leader changes"].as_u64() >= Some(1), "{sum}");
    assert!(lines.len() > 600, "{}", lines.len());
    assert!(lines.iter().all(|line| line["at_ns"].is_u64() && line["kind"].is_string()));
}

#[test]
fn many_seeds_are_counted_the_same_on_one_thread_and_on_two() {
    let run = |threads| sim(&["--protocol", "raft", "--seeds", "6", "--steps", "500", "--threads", threads]);
    let (one, two) = (run("1"), run("2"));
    assert!(one.status.success());
    assert!(text(&one.stdout).starts_with("6 seeds passed, "), "{}", text(&one.stdout));
    assert_eq!(one.stdout, two.stdout);
    assert!(one.stderr.is_empty(), "progress is for terminals: {}", text(&one.stderr));
}

#[test]
fn a_fault_free_simulation_draws_no_fault() {
    let calm = sim(&["--protocol", "raft", "--seeds", "3", "--steps", "500", "--faults", "none"]);
    assert!(text(&calm.stdout).contains(" 0 faults, "), "{}", text(&calm.stdout));
    let some = sim(&["--protocol", "raft", "--seeds", "6", "--steps", "3000", "--faults", "pause,power-loss"]);
    let printed = text(&some.stdout);
    assert!(
        printed.contains("  pauses") && printed.contains("  power losses") && !printed.contains("partitions"),
        "{printed}"
    );
}

#[test]
fn wrong_flags_exit_with_2_and_list_the_valid_values() {
    let unknown = sim(&["--protocol", "viewstamped"]);
    assert_eq!(unknown.status.code(), Some(2));
    assert!(text(&unknown.stderr).contains("raft"), "{}", text(&unknown.stderr));
    let fault = sim(&["--protocol", "raft", "--faults", "earthquake"]);
    assert_eq!(fault.status.code(), Some(2));
    assert!(text(&fault.stderr).contains("power-loss-of-all"), "{}", text(&fault.stderr));
    assert_eq!(sim(&["--protocol", "raft", "--seeds", "0"]).status.code(), Some(2));
    assert_eq!(sim(&[]).status.code(), Some(2));
}

#[cfg(feature = "mutants")]
#[test]
fn a_violated_invariant_exits_with_1_and_its_command_replays_it() {
    let found = sim(&["--protocol", "raft", "--seeds", "500", "--mutant", "no-log-match"]);
    let printed = text(&found.stdout);
    assert_eq!(found.status.code(), Some(1), "{printed}");
    let replay = printed.lines().find_map(|line| line.strip_prefix("replay: triune sim ")).unwrap();
    let again = sim(&replay.split_whitespace().collect::<Vec<_>>());
    assert_eq!(again.status.code(), Some(1));
    let message = printed.lines().find(|line| line.contains(" fails: ")).unwrap();
    assert!(text(&again.stdout).contains(message), "{message}");
    assert_eq!(sim(&["--protocol", "raft", "--mutant", "no-such"]).status.code(), Some(2));
}

#[cfg(not(feature = "mutants"))]
#[test]
fn a_binary_for_production_has_no_bugs_to_switch_on() {
    assert_eq!(sim(&["--protocol", "raft", "--mutant", "no-log-match"]).status.code(), Some(2));
}
