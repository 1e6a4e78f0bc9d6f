//! Scenarios: short scripts that lead the real protocol code through one chosen run, and record its [`Timeline`].
//!
//! `docs/protocols/scenarios.md` describes the language, and the directory `scenarios` has the book's scripts.
//!
//! | file | contents |
//! |--|--|
//! | `script` | the commands and their parser |
//! | `player` | the clock and the network, which execute the commands |
//! | `cluster` | what the player needs of a protocol's nodes |
//! | `replicas` | the nodes of Raft, Multi-Paxos and Zab |
//! | `sites` | the nodes of the atomic commit protocols |
//!
//! Nothing is random: a script always gives the same timeline.
//!
//! A scenario has a clock, so that messages and syncs take time and a picture has a time axis. The scripted tests of
//! `consensus` and `txn` have none, and instead choose the order of single messages and writes.

mod cluster;
mod player;
mod replicas;
mod script;
mod sites;

use std::path::{Path, PathBuf};
use std::{fs, io};

use triune_consensus::{paxos::Paxos, raft::Raft, zab::Zab};
use triune_txn::{e3pc::E3pc, paxos_commit::PaxosCommit, three_phase::ThreePhase, two_phase::TwoPhase};

use self::player::play;
use self::replicas::Replicas;
use self::script::{ProtocolName, Script};
use self::sites::Sites;
use crate::timeline::Timeline;

/// The named scenarios. They are read when they run, so a changed one needs no new build.
const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");

/// Why a scenario could not run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no such scenario or file. Choose a name from [`list`].
    #[error("`{name}` is neither a file nor a scenario. {}`scripts/simulate scenario` lists them", suggestion(name))]
    Unknown {
        /// The name that was requested.
        name: String,
    },
    /// The file exists, but cannot be read as text.
    #[error("cannot read {}: {cause}", path.display())]
    Read {
        /// The scenario's file.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
    /// A line is malformed, or impossible at that point of the run. Correct the script.
    #[error("line {line}: {problem}")]
    Script {
        /// The line's number, from 1.
        line: usize,
        /// What is wrong, and what is expected.
        problem: String,
    },
}

/// Returns the name and the summary of each named scenario, in alphabetical order.
pub fn list() -> impl Iterator<Item = (String, String)> {
    names().into_iter().map(|name| {
        let text = fs::read_to_string(path_of(&name)).unwrap_or_default();
        (name, script::summary(&text).unwrap_or_default().to_owned())
    })
}

/// Runs the scenario with this name, or else the file at this path.
///
/// A broken invariant is not an error. It ends the run, as [`Timeline::violation`].
///
/// # Errors
/// If the script cannot be read, or has a mistake.
pub fn run(name_or_path: &str) -> Result<Timeline, Error> {
    let is_named = names().iter().any(|name| name == name_or_path);
    let path = if is_named { path_of(name_or_path) } else { PathBuf::from(name_or_path) };
    match triune_storage::text::read_to_string(&path) {
        Ok(text) => run_script(&text),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Err(Error::Unknown { name: name_or_path.to_owned() }),
        Err(cause) => Err(Error::Read { path, cause }),
    }
}

/// Runs the text of a scenario, like [`run`].
///
/// # Errors
/// [`Error::Script`], for the first line with a mistake.
pub fn run_script(text: &str) -> Result<Timeline, Error> {
    let script = Script::parse(text)?;
    match script.protocol {
        ProtocolName::Raft => play(&script, Replicas::<Raft>::new(&script)),
        ProtocolName::Paxos => play(&script, Replicas::<Paxos>::new(&script)),
        ProtocolName::Zab => play(&script, Replicas::<Zab>::new(&script)),
        ProtocolName::TwoPhase => play(&script, Sites::<TwoPhase>::new(&script)),
        ProtocolName::ThreePhase => play(&script, Sites::<ThreePhase>::new(&script)),
        ProtocolName::E3pc => play(&script, Sites::<E3pc>::new(&script)),
        ProtocolName::PaxosCommit => play(&script, Sites::<PaxosCommit>::new(&script)),
    }
}

fn names() -> Vec<String> {
    let files = fs::read_dir(DIRECTORY).into_iter().flatten().flatten();
    let mut names =
        Vec::from_iter(files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".txt")?.to_owned())));
    names.sort();
    names
}

/// A sentence that names the scenario most similar to `name`. It is empty if none is similar.
fn suggestion(name: &str) -> String {
    const SIMILARITY_MIN: f64 = 0.5;
    let scored = names().into_iter().map(|other| (strsim::sorensen_dice(name, &other), other));
    let nearest = scored.filter(|(score, _)| *score >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0));
    nearest.map(|(_, other)| format!("Did you mean `{other}`? ")).unwrap_or_default()
}

fn path_of(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{name}.txt"))
}
