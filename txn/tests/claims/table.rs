//! Measures the cost of each protocol and compares it with the papers. This test generates `txn/docs/commit-costs.md`;
//! `TRIUNE_TABLE_WRITE=1` updates it.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]

use crate::scripted;

use std::fmt::Write as _;

use triune_transport::NodeId;
use triune_txn::commit::{Address, Config, Presumption, Protocol, Vote};
use triune_txn::e3pc::E3pc;
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::TwoPhase;

use scripted::{Simulation, a, c, l, p, request, txn};

/// What one failure-free commit cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cost {
    messages: usize,
    forced: usize,
    /// The delays until the client gets the outcome, and until the last resource releases its locks.
    delays: (usize, usize),
    /// The sequential forced writes on these paths.
    writes: (usize, usize),
}

/// A row's name, expected cost for `n` participants, and measurement.
struct Row {
    name: &'static str,
    messages: (&'static str, fn(usize) -> usize),
    forced: (&'static str, fn(usize) -> usize),
    delays: (usize, usize),
    writes: (usize, usize),
    from: usize,
    measure: fn(usize) -> Cost,
}

const F: usize = 1;

const ROWS: [Row; 11] = [
    Row {
        name: "2PC, presumed nothing",
        messages: ("4N", |n| 4 * n),
        forced: ("2N+1", |n| 2 * n + 1),
        delays: (2, 3),
        writes: (2, 2),
        from: 2,
        measure: |n| two_phase(n, Presumption::Nothing, false, 0),
    },
    Row {
        name: "2PC, presumed abort",
        messages: ("4N", |n| 4 * n),
        forced: ("2N+1", |n| 2 * n + 1),
        delays: (2, 3),
        writes: (2, 2),
        from: 2,
        measure: |n| two_phase(n, Presumption::Abort, false, 0),
    },
    Row {
        name: "2PC, presumed commit",
        messages: ("3N", |n| 3 * n),
        forced: ("N+2", |n| n + 2),
        delays: (2, 3),
        writes: (3, 3),
        from: 2,
        measure: |n| two_phase(n, Presumption::Commit, false, 0),
    },
    Row {
        name: "presumed abort, all but one read-only",
        messages: ("2N+2", |n| 2 * n + 2),
        forced: ("3", |_| 3),
        delays: (2, 3),
        writes: (2, 2),
        from: 2,
        measure: |n| two_phase(n, Presumption::Abort, false, n - 1),
    },
    Row {
        name: "presumed abort, all read-only",
        messages: ("2N", |n| 2 * n),
        forced: ("0", |_| 0),
        delays: (2, 1),
        writes: (0, 0),
        from: 2,
        measure: |n| two_phase(n, Presumption::Abort, false, n),
    },
    Row {
        name: "presumed abort, last agent",
        messages: ("4N−2", |n| 4 * n - 2),
        forced: ("2N", |n| 2 * n),
        delays: (4, 5),
        writes: (3, 3),
        from: 2,
        measure: |n| two_phase(n, Presumption::Abort, true, 0),
    },
    Row {
        name: "one phase (N = 1)",
        messages: ("2", |_| 2),
        forced: ("1", |_| 1),
        delays: (2, 1),
        writes: (1, 1),
        from: 1,
        measure: |_| two_phase(1, Presumption::Abort, false, 0),
    },
    Row {
        name: "3PC",
        messages: ("5N", |n| 5 * n),
        forced: ("2N+1", |n| 2 * n + 1),
        delays: (4, 5),
        writes: (3, 3),
        from: 2,
        measure: three_phase,
    },
    Row {
        name: "E3PC",
        messages: ("5N", |n| 5 * n),
        forced: ("2N+2", |n| 2 * n + 2),
        delays: (4, 5),
        writes: (3, 3),
        from: 2,
        measure: e3pc,
    },
    Row {
        name: "Paxos Commit",
        messages: ("N(F+3)+F+1", |n| n * (F + 3) + F + 1),
        forced: ("N+F+1", |n| n + F + 1),
        delays: (3, 4),
        writes: (2, 2),
        from: 2,
        measure: |n| paxos(n, false),
    },
    Row {
        name: "faster Paxos Commit",
        messages: ("N(2F+3)+F+1", |n| n * (2 * F + 3) + F + 1),
        forced: ("N+F+1", |n| n + F + 1),
        delays: (3, 3),
        writes: (2, 2),
        from: 2,
        measure: |n| paxos(n, true),
    },
];

fn sites(n: usize) -> Vec<Address> {
    (1..=n as u64).map(p).chain([c()]).collect()
}

fn two_phase(n: usize, presumption: Presumption, last_agent: bool, read_only: usize) -> Cost {
    let config = move |node: NodeId| {
        let mut config = Config::new(node);
        (config.two_phase.presumption, config.two_phase.last_agent) = (presumption, last_agent);
        config
    };
    measure::<TwoPhase>(n, sites(n), config, read_only)
}

fn three_phase(n: usize) -> Cost {
    measure::<ThreePhase>(n, sites(n), Config::new, 0)
}

fn e3pc(n: usize) -> Cost {
    measure::<E3pc>(n, sites(n), Config::new, 0)
}

fn paxos(n: usize, faster: bool) -> Cost {
    let config = move |node: NodeId| {
        let mut config = Config::new(node);
        config.paxos.acceptors = (1..=2 * F as u64 + 1).map(|n| a(n).node).collect();
        config.paxos.leaders = vec![l(1).node];
        config.paxos.faster = faster;
        config
    };
    let more = (1..=2 * F as u64 + 1).map(a).chain([l(1)]);
    measure::<PaxosCommit>(n, sites(n).into_iter().chain(more).collect(), config, 0)
}

/// A simulation that has committed once, so that amortised costs are already paid.
fn warm<P: Protocol>(
    n: usize,
    sites: &[Address],
    config: impl Fn(NodeId) -> Config + Copy,
    read_only: usize,
) -> Simulation<P> {
    let mut sim = Simulation::<P>::new(sites.iter().copied(), config);
    (1..=read_only as u64).for_each(|n| sim.votes(p(n), Vote::ReadOnly));
    sim.commit(request(txn(1), n as u64));
    sim.run();
    assert!(matches!(sim.replies[&txn(1)][..], [Ok(_)]));
    sim.forget_counts();
    sim
}

fn measure<P: Protocol>(
    n: usize,
    sites: Vec<Address>,
    config: impl Fn(NodeId) -> Config + Copy,
    read_only: usize,
) -> Cost {
    let mut sim = warm::<P>(n, &sites, config, read_only);
    let delays = ways(&mut sim, n, |sim| {
        // Disks and resources take no time, messages one unit each.
        let letters = sim.take(|_| true);
        let is_any = !letters.is_empty();
        letters.into_iter().for_each(|letter| sim.arrive(letter));
        quiet(sim, |sim| sim.sync_all());
        is_any
    });
    let (messages, forced) = (sim.sent, sim.forced());
    let mut sim = warm::<P>(n, &sites, config, read_only);
    let mut known = 0;
    let writes = ways(&mut sim, n, |sim| {
        // Messages and resources take no time, forced writes one unit each.
        quiet(sim, |sim| while sim.deliver_one(|_| true) {});
        let is_any = sim.forced() > known;
        known = sim.forced();
        sim.sync_all();
        quiet(sim, |sim| while sim.deliver_one(|_| true) {});
        is_any
    });
    Cost { messages, forced, delays, writes }
}

/// Repeats `act` and completes resource calls until the simulation is idle.
fn quiet<P: Protocol>(sim: &mut Simulation<P>, act: impl Fn(&mut Simulation<P>)) {
    loop {
        let steps = sim.steps;
        act(sim);
        while sim.addresses().into_iter().any(|at| sim.answer(at)) {}
        if sim.steps == steps {
            return;
        }
    }
}

/// The delays until the client gets the outcome, and until the last resource releases its locks.
fn ways<P: Protocol>(
    sim: &mut Simulation<P>,
    n: usize,
    mut unit: impl FnMut(&mut Simulation<P>) -> bool,
) -> (usize, usize) {
    let (mut units, mut told, mut released) = (0, None, 0);
    sim.commit(request(txn(2), n as u64));
    let mut ended = 0;
    let mut is_first = true;
    loop {
        if sim.replies.contains_key(&txn(2)) && told.is_none() {
            told = Some(units);
        }
        let now = (1..=n as u64).filter(|n| is_rid(sim, *n)).count();
        if now > ended {
            (ended, released) = (now, units);
        }
        let goes_on = unit(sim);
        if !goes_on && !is_first {
            break;
        }
        is_first = false;
        units += usize::from(goes_on);
    }
    assert_eq!(ended, n, "every participant is rid of it");
    (told.expect("the client is told"), released)
}

/// Whether the participant has applied the outcome, or has voted read-only.
fn is_rid<P: Protocol>(sim: &Simulation<P>, n: u64) -> bool {
    let view = sim.machine(p(n)).view();
    view.txn(txn(2)).is_some_and(|txn| txn.phase == triune_txn::commit::Phase::Finished)
}

/// The measured table.
fn measured() -> String {
    let mut text = String::from(
        "| protocol | messages | N = 2, 3, 4, 5 | forced writes | N = 2, 3, 4, 5 | δ to the decision, to the last release | \
         forced writes on these ways |\n|--|--|--|--|--|--|--|\n",
    );
    for row in &ROWS {
        let counts: Vec<usize> = if row.from == 1 { vec![1] } else { (2..=5).collect() };
        let costs: Vec<Cost> = counts.iter().map(|n| (row.measure)(*n)).collect();
        for (n, cost) in counts.iter().zip(&costs) {
            let expected = Cost {
                messages: (row.messages.1)(*n),
                forced: (row.forced.1)(*n),
                delays: row.delays,
                writes: row.writes,
            };
            assert_eq!(*cost, expected, "{} with {n} participants", row.name);
        }
        let list =
            |of: fn(&Cost) -> usize| costs.iter().map(|cost| of(cost).to_string()).collect::<Vec<_>>().join(", ");
        writeln!(
            text,
            "| {} | **{}** | {} | **{}** | {} | {}, {} | {}, {} |",
            row.name,
            row.messages.0,
            list(|cost| cost.messages),
            row.forced.0,
            list(|cost| cost.forced),
            row.delays.0,
            row.delays.1,
            row.writes.0,
            row.writes.1,
        )
        .unwrap();
    }
    text
}

#[test]
fn the_page_matches_the_measurements() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/commit-costs.md");
    let page = std::fs::read_to_string(path).expect("the page");
    let (begin, end) = ("<!-- measured -->\n", "<!-- end -->");
    let (head, rest) = page.split_once(begin).expect("where the table begins");
    let (_, tail) = rest.split_once(end).expect("where it ends");
    let table = measured();
    println!("{table}");
    let made = format!("{head}{begin}{table}{end}{tail}");
    if std::env::var("TRIUNE_TABLE_WRITE").is_ok() {
        std::fs::write(path, &made).expect("written");
    }
    assert!(
        made == page || std::env::var("TRIUNE_TABLE_WRITE").is_ok(),
        "the page differs; regenerate it: TRIUNE_TABLE_WRITE=1 cargo test -p triune-txn --test claims table::"
    );
}
