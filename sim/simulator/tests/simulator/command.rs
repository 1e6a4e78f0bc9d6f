//! The options, the output and the exit codes of the program.

use crate::{CONSENSUS, passes, simulate, take_picture};

#[test]
fn one_seed_prints_the_same_trace_twice() {
    for protocol in CONSENSUS {
        let [first, second] = [(); 2].map(|()| passes(&format!("consensus {protocol} --seed 7 --steps 600 --trace")));
        assert_eq!(first, second, "{protocol}");
        for kind in ["timeout", "message", "send", "write", "apply", "role", "propose"] {
            assert!(first.lines().any(|line| line.split_whitespace().nth(2) == Some(kind)), "no {kind} in\n{first}");
        }
        assert!(first.contains("1 seed passed, ") && first.contains("  writes acknowledged"), "{first}");
    }
    assert!(passes("commit presumed-abort --steps 100 --trace").contains(" Participant Message {"));
}

#[test]
fn a_trace_has_the_log_messages_between_the_events() {
    for world in ["consensus raft --steps 600", "member raft --steps 100"] {
        let trace = passes(&format!("{world} --trace"));
        let is_logged = |line: &str| line.starts_with("DEBUG ") && line.contains("triune_consensus::raft");
        let first = trace.lines().position(is_logged).expect(world);
        assert!(first > 0 && trace.lines().skip(first).any(|line| line.contains(" send ")), "{world}");
    }
}

#[test]
fn many_seeds_are_counted_the_same_on_one_thread_and_on_two() {
    let [one, two] = [1, 2].map(|threads| passes(&format!("consensus raft --seeds 6 --steps 500 --threads {threads}")));
    assert!(one.starts_with("6 seeds passed, "), "{one}");
    assert_eq!(one, two);
}

#[test]
fn a_search_ends_with_its_budget_or_its_seeds() {
    assert!(passes("consensus raft --budget 0s").starts_with("0 seeds passed, "));
    assert!(passes("consensus raft --budget 1day --seeds 2 --steps 100").starts_with("2 seeds passed, "));
}

#[test]
fn only_the_named_faults_are_injected() {
    let calm = passes("consensus raft --seeds 3 --steps 500 --faults");
    assert!(calm.contains(" 0 faults, "), "{calm}");
    let some = passes("consensus raft --seeds 6 --steps 3000 --faults pause,power-loss");
    assert!(some.contains("  pauses") && some.contains("  power losses") && !some.contains("partitions"), "{some}");
}

#[test]
fn a_seed_of_each_world_is_drawn() {
    for (world, labels) in [
        ("consensus raft --steps 100", ["RequestVote", "leader in t1"]),
        ("consensus raft --steps 100", ["vote granted", "term 1, vote for "]),
        ("consensus paxos --steps 100", ["Prepare", "promised b1."]),
        ("consensus zab --steps 100", ["NEWEPOCH", "acceptedEpoch 1, currentEpoch 0"]),
        ("commit presumed-abort --steps 100", ["PREPARE", "client submits"]),
        ("member raft --seed 10 --workload restore --steps 100", ["leader of g0", "g0 #1"]),
    ] {
        passes(&format!("{world} --svg passing.svg"));
        let picture = take_picture("passing.svg");
        assert!(labels.iter().all(|label| picture.contains(label)), "{world}: {picture}");
    }
}

#[test]
fn scenarios_are_listed_printed_and_drawn() {
    assert!(passes("scenario").lines().any(|line| line.starts_with("raft-election ")));
    assert!(passes("scenario raft-election").contains("RequestVote"));
    assert_eq!(passes("scenario raft-election --svg scenario.svg"), "wrote scenario.svg\n");
    assert!(take_picture("scenario.svg").contains("RequestVote"));
}

#[test]
fn a_scenario_with_a_violation_is_drawn_and_exits_with_1() {
    let run = simulate("scenario three-phase-partition --svg violation.svg");
    assert!(run.code == Some(1) && run.stderr.starts_with("violation: "), "{run:?}");
    assert!(take_picture("violation.svg").contains("Violation: "));
}

#[test]
fn two_phase_commit_has_the_name_that_scenarios_use() {
    assert_eq!(passes("commit two-phase --steps 100"), passes("commit presumed-abort --steps 100"));
}

#[test]
fn the_last_seed_runs() {
    assert!(passes("consensus raft --steps 100 --seed 18446744073709551614").starts_with("1 seed passed, "));
}

#[test]
fn wrong_arguments_exit_with_2_and_list_the_valid_values() {
    for (arguments, hint) in [
        ("consensus viewstamped", "raft"),
        ("consensus raft --faults earthquake", "power-loss-of-all"),
        ("consensus raft --seeds 0", "--seeds"),
        ("scenario earthquake", "`earthquake` is neither a file nor a scenario"),
        ("commit e3pc --steps 1 --svg no/such/directory.svg", "cannot write"),
        ("commit e3pc --svg script.txt", "must end in `.svg`"),
        ("scenario raft-election --svg script.txt", "must end in `.svg`"),
        ("consensus raft --seed 18446744073709551615", "must be below"),
        ("consensus raft --seed 18446744073709551615 --budget 1s", "must be below"),
        ("consensus raft --seed 18446744073709551614 --seeds 2", "must be below"),
        ("consensus raft --threads 1025", "1..=1024"),
        ("member raft --placed --workload slots", "no effect"),
        ("paxos-election", "`scripts/simulate scenario paxos-election`"),
        ("", "consensus"),
    ] {
        let run = simulate(arguments);
        assert!(run.code == Some(2) && run.stderr.contains(hint), "{arguments}: {run:?}");
    }
}
