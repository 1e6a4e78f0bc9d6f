//! Checks the files that the member's next start would read, for `triune status`. The certificates have a check of their
//! own.

use std::path::{Path, PathBuf};

use triune_console::{StartFiles, UnusableFile};

use super::resolve::Resolved;
#[cfg(feature = "cli")]
use super::{layers::Layers, origin::Origin, resolve::Setting};

#[derive(Debug)]
pub(super) struct Files {
    /// The files with a password or a key, each with its flag.
    secrets: Vec<(&'static str, PathBuf)>,
    #[cfg(feature = "cli")]
    config: Option<ConfigFile>,
}

/// The file of `--config`.
#[cfg(feature = "cli")]
#[derive(Debug)]
struct ConfigFile {
    path: PathBuf,
    /// The settings from flags and variables, which the next start is assumed to get again.
    overrides: Vec<Setting>,
}

impl Files {
    pub(super) fn of(config: &Resolved) -> Self {
        let secrets = [
            ("--root-password-file", &config.auth.root_password_file),
            ("--auth-jwt-key", &config.auth.jwt_key),
            ("--oidc-ca", &config.oidc.ca),
            ("--oidc-bearer-file", &config.oidc.bearer_file),
        ];
        // Whatever starts the member provides a pipe again, and opening it now could block.
        let secrets =
            secrets.into_iter().filter_map(|(flag, path)| Some((flag, path.clone().filter(|it| it.is_file())?)));
        Self {
            secrets: secrets.collect(),
            #[cfg(feature = "cli")]
            config: ConfigFile::of(config),
        }
    }
}

impl StartFiles for Files {
    fn unusable(&self) -> Vec<UnusableFile> {
        let results = self.secrets.iter().map(|(flag, path)| (*flag, check_secret(path)));
        #[cfg(feature = "cli")]
        let results = results.chain(self.config.iter().map(|file| ("--config", file.check())));
        results.filter_map(|(flag, result)| Some(UnusableFile { flag, reason: result.err()? })).collect()
    }
}

#[cfg(feature = "cli")]
impl ConfigFile {
    fn of(config: &Resolved) -> Option<Self> {
        let path = config.settings().iter().find_map(|setting| match &setting.origin {
            Origin::File(path) if path.is_file() => Some(path.clone()),
            _ => None,
        })?;
        let overrides = config.settings().iter().filter(|it| matches!(it.origin, Origin::Flag | Origin::Environment));
        let file = Self { path, overrides: overrides.cloned().collect() };
        // A program need not read its file again. And `triune dev` accepts files that `triune start` rejects.
        (!config.is_embedded && file.check().is_ok()).then_some(file)
    }

    /// Resolves the settings as `triune start` would now.
    fn check(&self) -> Result<(), String> {
        let mut layers = Layers::default();
        layers.read_file(self.path.clone()).map_err(|error| first_line(&error))?;
        for Setting { key, value, .. } in &self.overrides {
            layers.set_flag(key, value.clone());
        }
        Resolved::start(&layers).map(drop).map_err(|error| first_line(&error))
    }
}

fn check_secret(path: &Path) -> Result<(), String> {
    let content = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if content.trim_ascii().is_empty() { Err(format!("{} is empty", path.display())) } else { Ok(()) }
}

/// The lines that follow quote the file, which the role `monitor` must not read.
#[cfg(feature = "cli")]
fn first_line(error: &impl ToString) -> String {
    error.to_string().lines().next().unwrap_or_default().to_owned()
}
