//! `triune sim`: runs a consensus protocol in the deterministic simulation.
//!
//! One seed prints a trace, and several print a summary. Stdout is the same on every machine. Progress goes to stderr
//! if that is a terminal.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
#[cfg(feature = "mutants")]
use triune_consensus::Mutant;
use triune_consensus::invariants::Subject;
use triune_consensus::paxos::Paxos;
use triune_consensus::raft::Raft;
use triune_consensus::world::{self, Plan, TraceEvent};
use triune_consensus::zab::Zab;
use triune_sim::{FaultClass, Plan as Seeds, SeedRun, Summary};

/// The exit code when an invariant is violated.
const EXIT_VIOLATED: u8 = 1;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Args)]
pub(super) struct Options {
    /// Protocol to simulate
    #[arg(long, value_name = "NAME", value_parser = PROTOCOLS)]
    protocol: String,
    /// First seed
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Number of seeds; a single seed prints a trace, several print a summary
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Number of steps per seed during which faults are injected
    #[arg(long, value_name = "N", default_value_t = 5_000)]
    steps: u64,
    /// Inject only these faults, for example `kill,partition`; `none` disables faults
    #[arg(long, value_name = "CLASS", value_delimiter = ',', value_parser = fault)]
    faults: Option<Vec<Option<FaultClass>>>,
    /// Number of threads; does not affect the results
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Inject this known bug into every replica
    #[cfg(feature = "mutants")]
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    mutant: Option<Mutant>,
}

const PROTOCOLS: [&str; 3] = ["raft", "paxos", "zab"];

pub(super) fn run(options: &Options) -> ExitCode {
    match options.protocol.as_str() {
        "raft" => run_protocol::<Raft>(options),
        "paxos" => run_protocol::<Paxos>(options),
        "zab" => run_protocol::<Zab>(options),
        other => unreachable!("clap lets through what it lists, not {other}"),
    }
}

fn run_protocol<S: Subject>(options: &Options) -> ExitCode {
    // A violated invariant panics inside the simulation. The failure report includes the message.
    std::panic::set_hook(Box::new(|_| ()));
    let summary = if options.seeds == 1 { trace_one::<S>(options) } else { run_many::<S>(options) };
    let text = if options.json { json_of(&summary) } else { text_of(&summary) };
    print(&text);
    if summary.failure.is_some() { ExitCode::from(EXIT_VIOLATED) } else { ExitCode::SUCCESS }
}

/// Runs one seed and prints each step.
fn trace_one<S: Subject>(options: &Options) -> Summary {
    let plan = options.plan();
    let json = options.json;
    options.seeds_plan().run(|seed| {
        world::watch::<S>(seed, &plan, move |line: TraceEvent| {
            print(&if json { line.json() } else { line.to_string() });
        })
    })
}

fn run_many<S: Subject>(options: &Options) -> Summary {
    let plan = options.plan();
    let progress = Progress::new(options.seeds);
    let run = |seed| -> Result<SeedRun, String> {
        let ran = world::run::<S>(seed, &plan);
        progress.add(ran.as_ref().map_or(0, |run| run.steps));
        ran
    };
    let summary = options.seeds_plan().run_on_threads(options.threads.into(), None, run);
    progress.end(summary.steps);
    summary
}

impl Options {
    fn plan(&self) -> Plan {
        let faults = self.faults.as_ref().map(|list| list.iter().flatten().copied().collect());
        Plan {
            faults,
            #[cfg(feature = "mutants")]
            mutant: self.mutant,
            ..Plan::of(self.steps)
        }
    }

    /// Returns which seeds to run. `plan` says what happens within each, and limits its steps, so `steps_max` is 0: no
    /// limit on the total.
    fn seeds_plan(&self) -> Seeds {
        Seeds { first_seed: self.seed, seeds: self.seeds, steps_max: 0, replay: self.replay() }
    }

    /// The command that replays one seed.
    fn replay(&self) -> String {
        let mut command = format!("triune sim --protocol {} --seed {{seed}} --steps {}", self.protocol, self.steps);
        if let Some(faults) = &self.faults {
            let names: Vec<_> = faults.iter().map(|class| class.map_or_else(|| NONE.to_owned(), name_of)).collect();
            let _ = write!(command, " --faults {}", names.join(","));
        }
        #[cfg(feature = "mutants")]
        if let Some(mutant) = self.mutant {
            let _ = write!(command, " --mutant {}", mutant.name());
        }
        command
    }
}

/// The value of `--faults` that disables all faults.
const NONE: &str = "none";

/// The name on the command line, such as `power-loss-of-all`.
fn name_of(class: FaultClass) -> String {
    let mut name = String::new();
    for letter in format!("{class:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// Parses one value of `--faults`. [`NONE`] yields `None`.
fn fault(name: &str) -> Result<Option<FaultClass>, String> {
    if name == NONE {
        return Ok(None);
    }
    let classes = world::FAULTS;
    let found = classes.into_iter().find(|class| name_of(*class) == name);
    let known = || classes.map(name_of).join(", ");
    found.map(Some).ok_or_else(|| format!("unknown fault; expected one of {}, or {NONE}", known()))
}

#[cfg(feature = "mutants")]
fn mutant(name: &str) -> Result<Mutant, String> {
    let known = || Mutant::ALL.iter().map(|mutant| mutant.name()).collect::<Vec<_>>().join(", ");
    Mutant::named(name).ok_or_else(|| format!("unknown mutant; expected one of {}", known()))
}

fn print(text: &str) {
    // A closed pipe, as with `| head`, is not an error.
    let _ = writeln!(std::io::stdout(), "{text}");
}

fn text_of(summary: &Summary) -> String {
    let Summary { seeds, steps, faults, hash, .. } = summary;
    let mut text = format!("{seeds} seeds passed, {steps} steps, {faults} faults, trace {hash}");
    for (name, count) in summary.counters.iter() {
        let _ = write!(text, "\n{count:>10}  {name}");
    }
    if let Some(failure) = &summary.failure {
        let _ = write!(text, "\nseed {} fails: {}\n\nreplay: {}", failure.seed, failure.message, failure.replay);
    }
    text
}

fn json_of(summary: &Summary) -> String {
    let counters: serde_json::Map<_, _> =
        summary.counters.iter().map(|(name, count)| (name.to_owned(), count.into())).collect();
    let failure = summary.failure.as_ref().map(
        |failure| serde_json::json!({ "seed": failure.seed, "message": failure.message, "replay": failure.replay }),
    );
    let Summary { seeds, steps, faults, hash, .. } = summary;
    serde_json::json!({
        "seeds": seeds, "steps": steps, "faults": faults, "trace": hash.to_string(),
        "counters": counters, "failure": failure,
    })
    .to_string()
}

/// A progress bar on the terminal.
struct Progress {
    seeds: u64,
    done: AtomicU64,
    steps: AtomicU64,
    started: Instant,
    /// When the bar was last drawn, in ms since the start.
    drawn_ms: AtomicU64,
    shown: bool,
}

impl Progress {
    fn new(seeds: u64) -> Self {
        Self {
            seeds,
            done: AtomicU64::new(0),
            steps: AtomicU64::new(0),
            started: Instant::now(),
            drawn_ms: AtomicU64::new(0),
            shown: std::io::stderr().is_terminal(),
        }
    }

    fn add(&self, steps: u64) {
        let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
        let steps = self.steps.fetch_add(steps, Ordering::Relaxed) + steps;
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let drawn_ms = self.drawn_ms.load(Ordering::Relaxed);
        let due = now >= drawn_ms + PROGRESS_INTERVAL.as_millis() as u64;
        // Only one of the threads redraws the bar.
        if self.shown
            && due
            && self.drawn_ms.compare_exchange(drawn_ms, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        {
            eprint!("\r{} ", self.line(done, steps, now));
        }
    }

    fn line(&self, done: u64, steps: u64, now_ms: u64) -> String {
        const WIDTH: u64 = 30;
        let filled = (done * WIDTH / self.seeds.max(1)).min(WIDTH) as usize;
        let bar = format!("{}{}", "█".repeat(filled), "·".repeat(WIDTH as usize - filled));
        let rate = steps as f64 / (now_ms.max(1) as f64 * 1_000.0);
        format!("{bar} {done}/{} seeds, {rate:.2} M steps/s", self.seeds)
    }

    fn end(&self, steps: u64) {
        if self.shown {
            let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
            eprintln!("\r{} ", self.line(self.done.load(Ordering::Relaxed), steps, now));
        }
    }
}
