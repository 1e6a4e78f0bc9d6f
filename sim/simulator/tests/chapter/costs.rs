//! Counts the messages, forced writes and message delays of scenarios, and plots them for the chapter.

use std::fmt::Write as _;

use triune_simulator::scenario;
use triune_simulator::timeline::{Event, Timeline};

use crate::{assert_current, script};

const COLUMNS: [&str; 3] = ["messages", "forced writes to decide", "message delays"];
const STYLE: &str = "<style>
  svg { --paper: #fff; --ink: #1f2328; --dim: #59636e; --bar: #3b82c4 }
  @media (prefers-color-scheme: dark) { svg { --paper: #161b22; --ink: #e6edf3; --dim: #a3adb8; --bar: #58a6ff } }
  text { font: 14px Helvetica, Arial, sans-serif; fill: var(--ink) }
  .title { font-size: 17px; font-weight: bold } .name { font-weight: bold } .side { text-anchor: end }
  .column { fill: var(--dim) } .paper { fill: var(--paper) } .bar { fill: var(--bar) }
</style>";

/// One number for each of [`COLUMNS`].
type Cost = [u64; 3];

/// A heading, and the cost of each protocol.
type Group = (String, Vec<(&'static str, Cost)>);

#[test]
fn the_plot_of_consensus_is_current() {
    let protocols = [("Raft", "raft"), ("Multi-Paxos", "paxos"), ("Zab", "zab")];
    let measure = |case: &str, start: &str| {
        let run = |name: &str| scenario::run(&format!("{name}-{case}")).unwrap();
        Vec::from(protocols.map(|(title, name)| (title, cost(&run(name), start, |decisions| decisions[0]))))
    };
    let write = measure("write", "a client writes x");
    assert!(
        write.iter().all(|(_, cost)| *cost == [6, 3, 2]),
        "the chapter says that a write costs the same: {write:?}"
    );
    let groups = [
        ("A write".to_owned(), write),
        ("A new leader after a crash, from the timeout on".to_owned(), measure("leader-crash", "timeout")),
    ];
    assert_current("consensus-costs.svg", &plot("The cost of consensus among three nodes", &groups));
}

#[test]
fn the_plot_of_atomic_commit_is_current() {
    let protocols = [("2PC", "two-phase"), ("3PC", "three-phase"), ("E3PC", "e3pc"), ("Paxos Commit", "paxos-commit")];
    let groups = [2, 5].map(|n| {
        let costs = protocols.map(|(title, name)| {
            let text = script("two-phase-success").replace("two-phase", name);
            let run = scenario::run_script(&text.replace("participants 2", &format!("participants {n}"))).unwrap();
            (title, cost(&run, "a client asks to commit", |decisions| decisions[decisions.len() - 1]))
        });
        // The formulas of `txn/docs/commit-costs.md`, which another test measures in another way. Its 2N+1 forced
        // writes of 2PC include the participants' N commit records, which follow the decision.
        let formulas = [[4 * n, n + 1, 3], [5 * n, 2 * n + 1, 5], [5 * n, 2 * n + 2, 5], [4 * n + 2, n + 2, 4]];
        assert_eq!(costs.map(|(_, cost)| cost), formulas);
        (format!("{n} participants"), Vec::from(costs))
    });
    assert_current("commit-costs.svg", &plot("The cost of one atomic commit without failures", &groups));
}

/// Counts from the note `start` on: all messages, the forced writes before the first decision, and the delays until the
/// decision that `goal` picks.
fn cost(run: &Timeline, start: &str, goal: fn(&[u64]) -> u64) -> Cost {
    let first = run.events.iter().position(|(_, event)| matches!(event, Event::Note { text, .. } if text == start));
    let events = &run.events[first.unwrap()..];
    let messages = events.iter().filter(|(_, event)| matches!(event, Event::Send { .. }));
    let undecided = events.iter().take_while(|(_, event)| !matches!(event, Event::Decision { .. }));
    let writes = undecided.filter(|(_, event)| matches!(event, Event::ForcedWrite { .. }));
    // In a scenario, each message takes one millisecond and nothing else takes time.
    let decisions = events.iter().filter(|(_, event)| matches!(event, Event::Decision { .. }));
    let delays = Vec::from_iter(decisions.map(|(at, _)| at.since(events[0].0).as_millis()));
    [messages.count() as u64, writes.count() as u64, goal(&delays)]
}

/// Draws a bar for each protocol and column. Each column has its own scale, which starts at 0.
fn plot(title: &str, groups: &[Group]) -> String {
    const LEFT: u64 = 130;
    const COLUMN_WIDTH: u64 = 195;
    const BAR_MAX: u64 = 150;
    let costs = || groups.iter().flat_map(|(_, rows)| rows).map(|(_, cost)| cost);
    let largest = [0, 1, 2].map(|column| costs().map(|cost| cost[column]).max().unwrap());
    let lefts = [0, 1, 2].map(|column| LEFT + column * COLUMN_WIDTH);

    let mut y = 28;
    let mut shapes = format!("<text x=\"16\" y=\"{y}\" class=\"title\">{title}</text>\n");
    for (heading, rows) in groups {
        y += 34;
        writeln!(shapes, r#"<text x="16" y="{y}" class="name">{heading}</text>"#).unwrap();
        y += 20;
        for (x, name) in lefts.into_iter().zip(COLUMNS) {
            writeln!(shapes, r#"<text x="{x}" y="{y}" class="column">{name}</text>"#).unwrap();
        }
        for (protocol, cost) in rows {
            y += 21;
            writeln!(shapes, r#"<text x="{}" y="{y}" class="side">{protocol}</text>"#, LEFT - 10).unwrap();
            for ((x, value), largest) in lefts.into_iter().zip(cost).zip(largest) {
                let length = BAR_MAX * value / largest;
                writeln!(shapes, r#"<rect x="{x}" y="{}" width="{length}" height="16" class="bar"/>"#, y - 13).unwrap();
                writeln!(shapes, r#"<text x="{}" y="{y}">{value}</text>"#, x + length + 6).unwrap();
            }
        }
    }
    let height = y + 18;
    let size = format!(r#"width="720" height="{height}""#);
    let head = format!(r#"<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 720 {height}" role="img">"#);
    format!("{head}\n<title>{title}</title>\n{STYLE}\n<rect {size} class=\"paper\"/>\n{shapes}</svg>\n")
}
