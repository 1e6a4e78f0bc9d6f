//! What a search needs of a simulation, and what the three simulations share.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::Cell;
use std::fmt::Debug;
use std::panic::{self, AssertUnwindSafe, PanicHookInfo};
use std::sync::Once;

use clap::ValueEnum;
use triune_sim::SeedRun;

use crate::error::Error;
use crate::timeline::Timeline;

/// A simulation with all its parameters except the seed.
///
/// [`Self::trace`] and [`Self::timeline`] run a seed again, and observe it without changing it. So a search records
/// nothing.
pub(crate) trait World: Sync {
    /// The arguments of the program that select this world.
    fn arguments(&self) -> String;

    /// Rejects options that would have no effect.
    fn check_options(&self) -> Result<(), Error>;

    /// The number of seeds within which a search must find the injected bug, if there is one.
    fn seeds_for_bug(&self) -> Option<u64>;

    /// Runs one seed. The error describes a violation, or any other panic.
    fn run(&self, seed: u64) -> Result<SeedRun, String>;

    /// Prints each event of a seed, up to its end or its violation.
    fn trace(&self, seed: u64);

    /// Returns about `rows` events of a seed: those that lead to its violation, or else its first.
    fn timeline(&self, seed: u64, rows: usize) -> Timeline;

    /// The rare events that must have occurred after this many seeds. Otherwise the simulation no longer tests them.
    fn required_events(&self, seeds: u64) -> Vec<&'static str>;
}

/// A consensus protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consensus {
    /// Raft
    Raft,
    /// Multi-Paxos
    Paxos,
    /// ZooKeeper's atomic broadcast
    Zab,
}

/// Runs a seed, and turns a panic into its violation.
///
/// Most checks are assertions, so a panic is a result and is not printed. The violation ends with its location.
pub(crate) fn catch(run: impl FnOnce() -> Result<SeedRun, String>) -> Result<SeedRun, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| if IS_IN_SEED.get() { PANIC.set(describe(info)) } else { print(info) }));
    });

    IS_IN_SEED.set(true);
    // After a panic, callers only read the record of the run.
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    IS_IN_SEED.set(false);
    result.unwrap_or_else(|_| Err(PANIC.take()))
}

thread_local! {
    static IS_IN_SEED: Cell<bool> = const { Cell::new(false) };
    /// The description of the last panic in a seed.
    static PANIC: Cell<String> = const { Cell::new(String::new()) };
}

/// Includes a backtrace if `RUST_BACKTRACE` asks for one.
fn describe(info: &PanicHookInfo<'_>) -> String {
    let mut lines = vec![info.payload_as_str().unwrap_or("a panic without a message").to_owned()];
    lines.extend(info.location().map(|location| format!("detected at {}:{}", location.file(), location.line())));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        lines.push(backtrace.to_string());
    }
    lines.join("\n")
}

/// The name of a variant on the command line, such as `power-loss-of-all`.
pub(crate) fn name_of(variant: &impl Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// Parses the [name](name_of) of one of the `variants`.
pub(crate) fn one_of<T>(variants: &'static [T]) -> impl clap::builder::TypedValueParser<Value = T>
where
    T: Copy + Debug + Send + Sync,
{
    move |name: &str| {
        let found = variants.iter().copied().find(|variant| name_of(variant) == name);
        found.ok_or_else(|| format!("expected one of {}", Vec::from_iter(variants.iter().map(name_of)).join(", ")))
    }
}
