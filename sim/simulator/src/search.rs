//! Runs the seeds of a world on all cores, and reports the result. It stops at the first seed that fails.
//!
//! The report goes to stdout, and does not depend on the machine or on the number of threads. Only a time budget does.
//! Progress goes to stderr, if that is a terminal.

use std::fmt::Display;
use std::io::{self, Write as _};
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, thread};

use clap::{Args, value_parser};
use indicatif::{ProgressBar, ProgressStyle};
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use tracing::Level;
use triune_sim::{Plan, Summary};

use crate::error::Error;
use crate::recording::without_prefixes;
use crate::timeline::Timeline;
use crate::world::World;

/// How a user starts this program.
pub(crate) const PROGRAM: &str = "scripts/simulate";
/// More threads than this only exhaust the machine.
const THREADS_MAX: i64 = 1_024;

#[derive(Args)]
#[group(skip)]
#[command(next_help_heading = "Search")]
pub(crate) struct Options {
    /// First seed [default: 1]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of seeds [default: 1; no limit with --budget; enough to find the bug with --mutant and no --seed]
    #[arg(long, value_name = "N")]
    seeds: Option<NonZeroU64>,
    /// Start no seed after this time, such as `90s` or `10m`
    #[arg(long, value_name = "TIME", value_parser = duration)]
    budget: Option<Duration>,
    /// Number of threads; does not affect the results [default: one for each core]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=THREADS_MAX))]
    threads: Option<u16>,
    /// Print every event and log message of the seed that fails, or else of the first seed
    #[arg(long)]
    trace: bool,
    /// Draw the steps that lead to the violation, or else the beginning of the first seed
    #[arg(long, value_name = "FILE.svg", value_parser = svg_path)]
    svg: Option<PathBuf>,
    /// Number of events in the picture
    #[arg(long, value_name = "N", default_value = "80", requires = "svg")]
    rows: NonZeroUsize,
}

impl Options {
    pub(crate) fn run(&self, world: &impl World) -> Result<(), Error> {
        world.check_options()?;
        let plan = self.plan(world)?;
        let summary = self.search(&plan, world);
        let seed = summary.failure.as_ref().map_or(plan.first_seed, |failure| failure.seed);
        if self.trace {
            with_log(|| world.trace(seed));
        }
        let verdict = report(&summary, world);
        if let Some(path) = &self.svg {
            let title = format!("{} --seed {seed}", world.arguments());
            write_svg(&Timeline { title, ..world.timeline(seed, self.rows.get()) }, path)?;
        }
        verdict
    }

    fn plan(&self, world: &impl World) -> Result<Plan, Error> {
        let first_seed = self.seed.unwrap_or(1);
        let seeds_left = u64::MAX - first_seed;
        let seeds = match self.seeds {
            Some(seeds) => seeds.get(),
            None if self.budget.is_some() => seeds_left.max(1),
            None if self.seed.is_some() => 1,
            None => world.seeds_for_bug().unwrap_or(1),
        };
        if seeds > seeds_left {
            return Err(Error::SeedTooLarge);
        }
        let replay = format!("{PROGRAM} {} --seed {{seed}}", world.arguments());
        Ok(Plan { first_seed, seeds, steps_max: 0, replay })
    }

    fn search(&self, plan: &Plan, world: &impl World) -> Summary {
        let progress = Progress::new(plan.seeds, self.budget);
        plan.run_on_threads(self.threads.map_or_else(cores, usize::from), self.budget, |seed| {
            let result = world.run(seed);
            progress.count_seed();
            result
        })
    }
}

fn duration(text: &str) -> Result<Duration, jiff::Error> {
    SpanParser::new().parse_span(text)?.to_duration(SpanRelativeTo::days_are_24_hours())?.try_into()
}

/// Prints the log messages of the simulated code while `run` runs. They have no timestamp, so each run prints the same.
fn with_log(run: impl FnOnce()) {
    let log = tracing_subscriber::fmt().with_max_level(Level::DEBUG).without_time().with_ansi(false);
    // A closed pipe is not an error.
    tracing::subscriber::with_default(log.log_internal_errors(false).finish(), run);
}

/// Prints the result of a search, and fails if a seed has failed or a required event has never occurred.
fn report(summary: &Summary, world: &impl World) -> Result<(), Error> {
    let Summary { seeds, steps, faults, hash, next_seed, counters, failure } = summary;
    let passed = if *seeds == 1 { "1 seed".to_owned() } else { format!("{seeds} seeds") };
    print(format!("{passed} passed, {steps} steps, {faults} faults, next seed {next_seed}, trace {hash}"));
    if let Some(failure) = failure {
        print(format!("\nseed {} fails: {}\n", failure.seed, without_prefixes(failure.message.trim_end())));
        print(format!("replay: {} --trace", failure.replay));
        print(format!("draw:   {} --svg seed-{}.svg", failure.replay, failure.seed));
        return Err(Error::CheckFailed);
    }
    for (name, count) in counters.iter() {
        print(format!("{count:>10}  {name}"));
    }
    if let Some(seeds_max) = world.seeds_for_bug() {
        print(format!("\nthe injected bug was not found in {passed}; finding it can take {seeds_max} seeds"));
    } else if let Err(missing) = counters.require(&world.required_events(*seeds)) {
        print(format!("\nthe simulation no longer reaches all that it must test in {seeds} seeds; {missing}"));
        return Err(Error::CheckFailed);
    }
    Ok(())
}

/// Parses the name of a picture. Its extension keeps a slip from overwriting another file, such as a script.
pub(crate) fn svg_path(name: &str) -> Result<PathBuf, &'static str> {
    if name.ends_with(".svg") { Ok(name.into()) } else { Err("the name must end in `.svg`") }
}

pub(crate) fn write_svg(timeline: &Timeline, path: &Path) -> Result<(), Error> {
    fs::write(path, timeline.to_svg()).map_err(|source| Error::Write { path: path.to_owned(), source })?;
    print(format!("wrote {}", path.display()));
    Ok(())
}

pub(crate) fn print(text: impl Display) {
    // A closed pipe, as with `| head`, is not an error.
    let _ = writeln!(io::stdout(), "{text}");
}

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// A bar that is full when the seeds or the time run out. It disappears when it is dropped.
struct Progress {
    bar: ProgressBar,
    done: AtomicU64,
    seeds: u64,
    budget: Option<Duration>,
}

impl Progress {
    const LENGTH: u64 = 1_000;

    fn new(seeds: u64, budget: Option<Duration>) -> Self {
        let style = ProgressStyle::with_template("{elapsed_precise} {bar:30} {msg}").expect("a valid template");
        Self { bar: ProgressBar::new(Self::LENGTH).with_style(style), done: AtomicU64::new(0), seeds, budget }
    }

    fn count_seed(&self) {
        let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
        let elapsed = self.bar.elapsed();
        let share_of_time = self.budget.map_or(0.0, |budget| elapsed.div_duration_f64(budget));
        let share = share_of_time.max(done as f64 / self.seeds as f64);
        self.bar.set_position((share * Self::LENGTH as f64) as u64);
        self.bar.set_message(format!("{done} seeds, {:.0} a minute", 60.0 * done as f64 / elapsed.as_secs_f64()));
    }
}
