//! Why a command fails.

use std::io;
use std::path::PathBuf;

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
    #[error(transparent)]
    Scenario(#[from] crate::scenario::Error),
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
}
