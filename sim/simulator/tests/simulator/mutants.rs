//! How the program reports a violation, and the page that lists the injected bugs. `scripts/simulate mutants` searches
//! for all of them.

use std::fmt::Write as _;

use triune_consensus::{Mutant, MutantSpec};

use crate::{CONSENSUS, passes, simulate, take_picture};

#[test]
fn a_violation_exits_with_1_and_its_commands_replay_and_draw_it() {
    let found = simulate("consensus raft --mutant commit-older-term");
    assert!(found.code == Some(1) && found.stderr.is_empty(), "{found:?}");
    assert!(found.stdout.contains("detected at consensus/src/invariants/raft.rs:"), "{found:?}");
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
    assert!(picture.contains("Violation: committed an older term"), "{picture}");
}

#[test]
fn a_search_says_that_it_has_not_found_its_bug() {
    let printed = passes("consensus raft --mutant commit-older-term --seed 1");
    assert!(printed.contains("the injected bug was not found in 1 seed;"), "{printed}");
}

#[test]
fn the_picture_of_a_commit_from_an_older_term_shows_the_entry_that_lacks_a_quorum() {
    let text = text_of_failure("consensus raft --mutant commit-older-term --seed 4", "older-term.svg");
    for label in [
        "term 13, vote for 1",
        "AppendEntries(t13, #267 no-op)",
        "#267 no-op of t13",
        "n1 commits #266 of t12 in t13",
        "#267, is on the disk of n1, n3 (",
    ] {
        assert!(text.contains(label), "no `{label}` in {text}");
    }
}

#[test]
fn the_picture_of_a_torn_transaction_shows_its_forgotten_decision_and_no_replication() {
    // Any change of a member gives its seeds another meaning, so this searches, as the book's command does.
    let text = text_of_failure("member raft --mutant decision-forgotten-early", "torn.svg");
    let (before, _) = text.split_once(" is a transaction across groups").expect(&text);
    let txn = before.rsplit(' ').next().unwrap();
    for label in [
        format!(": decide to commit {txn}"),
        format!("g0 forgets the decision to commit {txn}, which is still prepared in g"),
        format!("abort {txn}, because g0 has no decision"),
        "Violation: across groups".to_owned(),
    ] {
        assert!(text.contains(&label), "no `{label}` in {text}");
    }
    assert!(!text.contains("AppendEntries") && !text.contains("leader of"), "{text}");
}

/// Draws a seed that fails, and returns the words of its picture without markup and line breaks.
fn text_of_failure(arguments: &str, file: &str) -> String {
    let run = simulate(&format!("{arguments} --svg {file}"));
    assert_eq!(run.code, Some(1), "{run:?}");
    let picture = take_picture(file);
    let texts = picture.split('<').filter_map(|element| Some(element.split_once('>')?.1));
    Vec::from_iter(texts.flat_map(str::split_whitespace)).join(" ")
}

#[test]
fn the_search_for_one_bug_names_its_seed() {
    let printed = passes("mutants no-log-match");
    assert!(printed.starts_with("found  scripts/simulate consensus raft --mutant no-log-match --seed "), "{printed}");
}

#[test]
fn an_unknown_bug_and_options_without_effect_are_rejected() {
    for arguments in [
        "consensus raft --mutant no-such",
        "consensus zab --mutant no-log-match",
        "member zab --mutant lease-outlasts-promise",
        "commit presumed-abort --mutant vote-after-promise",
        "member raft --placed --mutant no-receipts",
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
        assert_eq!(Mutant::ALL.iter().filter(|other| other.name() == mutant.name()).count(), 1, "{mutant:?}");
        assert!(CONSENSUS.contains(&mutant.spec().protocol), "{mutant:?}");
        assert!(mutant.spec().seeds_max > 0, "{mutant:?} has no seed budget");
    }
    assert_eq!(Mutant::CommitOlderTerm.name(), "commit-older-term");
}
