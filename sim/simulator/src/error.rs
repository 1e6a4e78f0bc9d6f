//! Why a command fails.

use std::io;
use std::path::PathBuf;

use crate::search::PROGRAM;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The simulation has found something. The command has printed its report.
    #[error("a check failed")]
    CheckFailed,
    #[cfg(feature = "mutants")]
    #[error("the bug `{mutant}` exists only in {protocol}")]
    OtherProtocol { mutant: String, protocol: &'static str },
    #[cfg(feature = "mutants")]
    #[error("no injected bug has the name `{0}`; consensus/docs/injected-bugs.md lists them")]
    UnknownMutant(String),
    #[cfg(feature = "member")]
    #[error("`--placed` has no effect here: the workload `slots` always has more members than replicas")]
    AlwaysPlaced,
    #[error("the seeds must be below {}", u64::MAX)]
    SeedTooLarge,
    #[error("`{0}` is a scenario; run it with `{PROGRAM} scenario {0}`")]
    ScenarioAsCommand(String),
    #[error(transparent)]
    Scenario(#[from] crate::scenario::Error),
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
}
