//! How the program reports a violation, and the page that lists the injected bugs. `scripts/simulate mutants` searches
//! for all of them.

use std::fmt::Write as _;

use triune_consensus::{Mutant, MutantSpec};

use crate::{CONSENSUS, passes, simulate, take_picture};

#[test]
fn a_violation_exits_with_1_and_its_commands_replay_and_draw_it() {
    let found = simulate("consensus raft --seeds 3000 --mutant commit-older-term");
    assert_eq!(found.code, Some(1), "{found:?}");
    let message = found.stdout.lines().find(|line| line.contains(" fails: ")).unwrap();
    let command = |heading| {
        let line = found.stdout.lines().find_map(|line| line.strip_prefix(heading)).unwrap();
        line.trim_start().strip_prefix("scripts/simulate ").unwrap()
    };
    for heading in ["replay:", "draw:"] {
        let again = simulate(command(heading));
        assert!(again.code == Some(1) && again.stdout.contains(message), "{again:?}");
    }
    let picture = take_picture(command("draw:").rsplit(' ').next().unwrap());
    assert!(picture.contains("R6: committed an older term"), "{picture}");
}

#[test]
fn the_search_for_one_bug_names_its_seed() {
    let printed = passes("mutants no-log-match");
    assert!(printed.starts_with("found  scripts/simulate consensus raft --mutant no-log-match --seed "), "{printed}");
}

#[test]
fn an_unknown_bug_and_one_of_another_protocol_are_rejected() {
    for arguments in [
        "consensus raft --mutant no-such",
        "consensus zab --mutant no-log-match",
        "member zab --mutant lease-outlasts-promise",
        "mutants no-such",
    ] {
        assert_eq!(simulate(arguments).code, Some(2), "{arguments}");
    }
}

/// `TRIUNE_REWRITE=1` updates the first table of the page.
#[test]
fn the_page_lists_every_bug_of_consensus() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../consensus/docs/injected-bugs.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (start, end) = (page.find("| bug |").unwrap(), page.find("\n## ").unwrap());
    let mut table = "| bug | protocol | what goes wrong | source | seeds |\n|--|--|--|--|--|\n".to_owned();
    for mutant in Mutant::ALL {
        let MutantSpec { protocol, source, seeds_max, description } = mutant.spec();
        writeln!(table, "| `{}` | {protocol} | {description} | {source} | {seeds_max} |", mutant.name()).unwrap();
    }
    if std::env::var_os("TRIUNE_REWRITE").is_some() {
        return std::fs::write(path, [&page[..start], &table, &page[end..]].concat()).unwrap();
    }
    assert!(page[start..end] == table, "{path} is out of date: run this test with TRIUNE_REWRITE=1");
}

#[test]
fn every_bug_of_consensus_has_a_name_of_its_own_and_a_protocol() {
    for mutant in Mutant::ALL {
        assert_eq!(Mutant::named(&mutant.name()), Some(*mutant));
        assert!(CONSENSUS.contains(&mutant.spec().protocol), "{mutant:?}");
        assert!(mutant.spec().seeds_max > 0, "{mutant:?} has no seed budget");
    }
    assert_eq!(Mutant::CommitOlderTerm.name(), "commit-older-term");
}
