//! The language of scenarios: mistakes are errors that name their line, and no script makes a correct protocol fail.

use triune_sim::Rng;
use triune_simulator::scenario::{self, Error};

#[test]
fn a_mistake_is_reported_with_its_line_and_what_is_expected() {
    let cases = [
        ("", "line 1: expected `protocol NAME` as the first command, where NAME is one of raft, paxos, zab, two-phase"),
        (
            "# a comment\n\nprotocol vr",
            "line 3: there is no protocol `vr`; expected one of raft, paxos, zab, two-phase",
        ),
        ("protocol", "line 1: expected `protocol NAME`"),
        ("protocol raft\nnodes 0", "line 2: expected `nodes N`, where N is from 1 to 7"),
        ("protocol e3pc\nnodes 3", "line 2: expected `participants N`"),
        ("protocol raft\nsettle\nnodes 3", "line 3: `nodes` may appear only once, at the start"),
        ("protocol raft\nelect 1", "line 2: there is no command `elect`; expected one of propose, begin, vote"),
        ("protocol raft\npropose 1", "line 2: expected `propose NODE WORD`"),
        ("protocol raft\npropose 1 sixteen-letters!", "line 2: expected a word of at most 12 ASCII characters"),
        ("protocol raft\nbegin", "line 2: `begin` is for atomic commit"),
        ("protocol e3pc\npropose c x", "line 2: `propose` is for consensus"),
        ("protocol zab\ncrash 4", "line 2: there is no node `4`; expected one of 1, 2, 3"),
        ("protocol zab\nwait 5", "line 2: expected a duration such as `500ms` or `2s`"),
        ("protocol zab\nwait 18446744073709551615s", "line 2: expected a duration"),
        ("protocol zab\npartition 1 | 1 2", "line 2: `1` is named twice"),
        ("protocol zab\npartition 1 2 3", "line 2: a partition needs two sides"),
        ("protocol paxos\ncrash 1\ntimeout 1", "line 3: node 1 is down; restart it first"),
        ("protocol paxos\nrestart 1", "line 2: node 1 is running; crash it first"),
        ("protocol raft\ndeliver", "line 2: no message is in transit; a request or a timeout must come first"),
        (
            "protocol two-phase\nbegin\ndrop p1 c",
            "line 3: no message is in transit from participant p1 to coordinator c, only PREPARE from",
        ),
        ("protocol two-phase\nbegin\nbegin", "line 3: a scenario has one transaction"),
        ("protocol two-phase\ncrash c\nbegin", "line 3: the coordinator is down"),
        ("protocol two-phase\nvote c no", "line 2: only a participant votes"),
        ("protocol two-phase\nbegin\nvote p1 no", "line 3: `vote` must come before `begin`"),
    ];
    for (script, expected) in cases {
        let error = scenario::run_script(script).expect_err(script).to_string();
        assert!(error.starts_with(expected), "{script:?} gives {error:?}");
    }
}

#[test]
fn a_run_that_is_too_long_is_an_error() {
    let script = format!("protocol raft\nnodes 1\n{}", "wait 600s\n".repeat(1_000));
    let error = scenario::run_script(&script).unwrap_err().to_string();
    assert!(error.contains("the run has more than"), "{error}");
}

#[test]
fn a_scenario_is_found_by_its_name_or_its_path() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/raft-write.txt");
    assert_eq!(scenario::run(path).unwrap(), scenario::run("raft-write").unwrap());
}

#[test]
fn an_unknown_name_is_answered_with_the_nearest_one_if_that_is_similar() {
    let cases = [
        ("raft-wirte", "Did you mean `raft-write`? "),
        ("zab-crash", "Did you mean `zab-leader-crash`? "),
        ("my.txt", ""),
    ];
    for (name, suggestion) in cases {
        let expected =
            format!("`{name}` is neither a file nor a scenario. {suggestion}`scripts/simulate scenario` lists them");
        assert_eq!(scenario::run(name).unwrap_err().to_string(), expected);
    }
}

/// A reader who changes a script keeps its title, and may get another outcome.
#[test]
fn each_scenario_has_a_title_that_names_no_outcome() {
    for (name, summary) in scenario::list() {
        let outcomes = ["commits", "abort", "decide", "wait", "elected", "deleted"];
        assert!(!summary.is_empty() && !outcomes.iter().any(|word| summary.contains(word)), "{name}: {summary:?}");
    }
}

#[test]
fn a_script_that_ends_with_messages_in_transit_is_told_to_settle() {
    let text = |script: &str| scenario::run_script(script).unwrap().to_string();
    let unfinished = text("protocol two-phase\nbegin");
    assert!(unfinished.ends_with("Messages still in transit: 2. Add `settle` to deliver them\n"), "{unfinished}");
    assert!(!text("protocol two-phase\nbegin\nsettle").contains("in transit"));
}

/// Only 3PC may end in a violation, and only in that of atomicity. Any other is a bug in a protocol or in the player.
#[test]
fn random_scripts_break_no_invariant() {
    for protocol in ["raft", "paxos", "zab", "two-phase", "three-phase", "e3pc", "paxos-commit"] {
        for seed in 0..40 {
            let mut rng = Rng::new(seed);
            let mut lines = random_script(protocol, &mut rng);
            // Removes the commands that are impossible at their point, such as a second crash.
            let run = loop {
                match scenario::run_script(&lines.join("\n")) {
                    Ok(run) => break run,
                    Err(Error::Script { line, .. }) => lines.remove(line - 1),
                    Err(error) => panic!("{error}"),
                };
            };
            let violation = run.violation().filter(|text| protocol != "three-phase" || !text.contains(" decides "));
            assert_eq!(violation, None, "seed {seed}:\n{}", lines.join("\n"));
            assert!(run.to_svg().ends_with("</svg>\n"));
        }
    }
}

fn random_script(protocol: &str, rng: &mut Rng) -> Vec<String> {
    let count = 1 + rng.below(4);
    let is_consensus = ["raft", "paxos", "zab"].contains(&protocol);
    let mut nodes = Vec::from_iter((1..=count).map(|n| if is_consensus { n.to_string() } else { format!("p{n}") }));
    let mut lines = vec![format!("protocol {protocol}")];
    if is_consensus {
        lines.push(format!("nodes {count}"));
    } else {
        lines.push(format!("participants {count}"));
        nodes.push("c".to_owned());
        lines.extend((rng.below(5) == 0).then(|| "vote p1 no".to_owned()));
        lines.push("begin".to_owned());
    }
    if protocol == "paxos-commit" {
        nodes.extend(["a1", "a2", "a3"].map(str::to_owned));
    }
    for _ in 0..30 {
        let [a, b] = [(); 2].map(|()| &nodes[rng.below(nodes.len() as u64) as usize]);
        lines.push(match rng.below(16) {
            0 | 1 if is_consensus => format!("propose {a} x"),
            0..4 => "deliver".to_owned(),
            4 => format!("deliver {a} {b}"),
            5 => format!("drop {a} {b}"),
            6 | 7 => format!("timeout {a}"),
            8 => format!("crash {a}"),
            9 | 10 => format!("restart {a}"),
            11 => format!("partition {a}"),
            12 => "heal".to_owned(),
            13 => "wait 900ms".to_owned(),
            14 => "settle".to_owned(),
            _ => ["status", "clear", "heartbeats on", "skip 300ms"][rng.below(4) as usize].to_owned(),
        });
    }
    lines
}
