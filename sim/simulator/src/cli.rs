//! The commands of the program, and its exit codes.

use std::env;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Parser, Subcommand};

use crate::error::Error;
#[cfg(feature = "member")]
use crate::member;
#[cfg(feature = "mutants")]
use crate::mutants;
use crate::{commit, consensus, scenario, search};

/// Runs Triune's protocols and whole members in a deterministic simulation with faults.
///
/// The same arguments give the same run on any machine. The exit code is 1 if a check fails, even if an injected bug or a
/// scenario is meant to show that. It is 2 for any other error.
#[derive(Parser)]
#[command(name = "triune-simulator", bin_name = search::PROGRAM)]
#[cfg_attr(
    not(feature = "member"),
    command(
        after_help = "This build lacks the command `member`. `scripts/simulate member --help` builds and describes it."
    )
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one scripted scenario of a protocol, and print or draw it
    Scenario {
        /// A scenario's name, or the path of a script; without it, list the scenarios
        #[arg(value_name = "NAME|FILE")]
        name: Option<String>,
        /// Draw the run instead of printing it
        #[arg(long, value_name = "FILE.svg", value_parser = search::svg_path, requires = "name")]
        svg: Option<PathBuf>,
    },
    /// Run seeds of a consensus protocol
    Consensus {
        #[command(flatten)]
        world: consensus::Options,
        #[command(flatten)]
        search: search::Options,
    },
    /// Run seeds of an atomic commit protocol
    Commit {
        #[command(flatten)]
        world: commit::Options,
        #[command(flatten)]
        search: search::Options,
    },
    /// Run seeds of whole members with their stores and clients
    #[cfg(feature = "member")]
    Member {
        #[command(flatten)]
        world: member::Options,
        #[command(flatten)]
        search: search::Options,
    },
    /// Check that the simulations find each injected bug
    #[cfg(feature = "mutants")]
    Mutants(mutants::Options),
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    match parse().and_then(run) {
        Ok(()) => ExitCode::SUCCESS,
        // The report has the details.
        Err(Error::CheckFailed) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

/// Exits if the arguments are wrong, or ask for help.
fn parse() -> Result<Command, Error> {
    let error = match Arguments::try_parse() {
        Ok(arguments) => return Ok(arguments.command),
        Err(error) => error,
    };
    let first = env::args_os().nth(1).unwrap_or_default();
    match scenario::list().find(|(name, _)| first == name.as_str()) {
        Some((name, _)) if error.kind() == ErrorKind::InvalidSubcommand => Err(Error::ScenarioAsCommand(name)),
        _ => error.exit(),
    }
}

fn run(command: Command) -> Result<(), Error> {
    match command {
        Command::Scenario { name: Some(name), svg } => run_scenario(&name, svg.as_deref()),
        Command::Scenario { name: None, .. } => {
            scenario::list().for_each(|(name, summary)| search::print(format!("{name:<24} {summary}")));
            Ok(())
        }
        Command::Consensus { world, search } => search.run(&world),
        Command::Commit { world, search } => search.run(&world),
        #[cfg(feature = "member")]
        Command::Member { world, search } => search.run(&world),
        #[cfg(feature = "mutants")]
        Command::Mutants(options) => options.run(),
    }
}

fn run_scenario(name: &str, svg: Option<&Path>) -> Result<(), Error> {
    let timeline = scenario::run(name)?;
    match svg {
        Some(path) => search::write_svg(&timeline, path)?,
        None => search::print(timeline.to_string().trim_end()),
    }
    let Some(violation) = timeline.violation() else { return Ok(()) };
    eprintln!("violation: {violation}");
    Err(Error::CheckFailed)
}
