//! The layer that a setting comes from. Errors and the log name it, so that the operator knows where to look.

use std::fmt;
use std::path::PathBuf;

/// Where a value was written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    /// The operator did not set it.
    Default,
    /// The file given by `--config`.
    File(PathBuf),
    /// A `TRIUNE_*` variable.
    #[cfg(feature = "cli")]
    Environment,
    /// The command line.
    #[cfg(feature = "cli")]
    Flag,
    /// The [`Config`](crate::Config) of a program that embeds the member.
    Program,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "{}", path.display()),
            #[cfg(feature = "cli")]
            Self::Environment => f.write_str("environment"),
            #[cfg(feature = "cli")]
            Self::Flag => f.write_str("flag"),
            Self::Program => f.write_str("Config"),
        }
    }
}
