//! What a search needs of a simulation, and what the three simulations share.

use std::fmt::Debug;
use std::panic::{self, AssertUnwindSafe};

use clap::ValueEnum;
use triune_sim::SeedRun;

use crate::timeline::Timeline;

/// A simulation with all its parameters except the seed.
///
/// [`Self::trace`] and [`Self::timeline`] run a seed again, and observe it without changing it. So a search records
/// nothing.
pub(crate) trait World: Sync {
    /// The arguments of the program that select this world.
    fn arguments(&self) -> String;

    /// Runs one seed. The error describes a violation, or any other panic.
    fn run(&self, seed: u64) -> Result<SeedRun, String>;

    /// Describes each event of a seed, up to its end or its violation.
    fn trace(&self, seed: u64) -> Vec<String>;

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
pub(crate) fn catch(run: impl FnOnce() -> Result<SeedRun, String>) -> Result<SeedRun, String> {
    // After a panic, callers only read the record of the run.
    panic::catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
        Err(text.unwrap_or("a panic without a message").to_owned())
    })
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
