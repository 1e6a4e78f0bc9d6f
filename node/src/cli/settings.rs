//! Generates the flags of `start` and `dev` from the table of settings. The two differ only in the settings that apply
//! to one member, such as its name and addresses: `dev` chooses those itself.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use triune_member::settings::Key;

use crate::config::keys::{KEYS, heading, value_name};
use crate::config::{ConfigError, Layers, Resolved};

pub(super) type StartSettings = Settings<true>;
pub(super) type DevSettings = Settings<false>;

/// The settings given as flags, and the file given by `--config`.
///
/// Flags that do not apply to the command are parsed but hidden, so that the error can explain that.
#[derive(Debug)]
pub(super) struct Settings<const IS_START: bool> {
    file: Option<PathBuf>,
    pub(super) flags: Vec<(&'static Key, String)>,
}

impl<const IS_START: bool> Settings<IS_START> {
    /// Merges the flags with the environment and the file.
    pub(super) fn layers(self) -> Result<Layers, ConfigError> {
        let environment = std::env::vars_os()
            .filter_map(|(name, text)| Some((name.into_string().ok()?, text.to_string_lossy().into_owned())));
        let file = self.file.or_else(|| std::env::var_os("TRIUNE_CONFIG").map(PathBuf::from));
        Layers::read(file, environment, self.flags)
    }

    /// Merges the flags with the file of `--config` only.
    pub(super) fn layers_without_environment(self) -> Result<Layers, ConfigError> {
        Layers::read(self.file, std::iter::empty(), self.flags)
    }
}

/// Resolves the settings of `start`, and waits until the names to listen on are in DNS.
pub(super) fn resolve_when_in_dns(layers: &Layers) -> Result<Resolved, ConfigError> {
    let mut attempts = 0_u64;
    loop {
        match Resolved::start(layers) {
            Err(error @ ConfigError::Unresolved { .. }) if attempts.is_multiple_of(5) => {
                eprintln!("triune: {error}; waiting for DNS");
            }
            Err(ConfigError::Unresolved { .. }) => {}
            result => return result,
        }
        attempts += 1;
        std::thread::sleep(Duration::from_secs(1));
    }
}

impl<const IS_START: bool> Args for Settings<IS_START> {
    fn augment_args(mut command: Command) -> Command {
        command = command.arg(
            Arg::new("config").long("config").value_name("FILE").value_parser(clap::value_parser!(PathBuf)).help(
                "TOML configuration file; TRIUNE_* variables override it, flags override both [env: TRIUNE_CONFIG]",
            ),
        );
        let common = if IS_START { COMMON_IN_START } else { COMMON_IN_DEV };
        for key in KEYS.iter() {
            let applies = IS_START || !key.is_per_member;
            let arg = documented_arg(key).hide(!applies).hide_short_help(!common.contains(&key.flag));
            // A switch takes a value only after `=`, so that it cannot swallow the next argument.
            command = command.arg(if key.default == "false" {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_name(value_name(key))
            } else if matches!(key.flag, "source" | "limit-override") {
                arg.action(ArgAction::Append).value_name(value_name(key))
            } else {
                arg.action(ArgAction::Set).allow_negative_numbers(true).value_name(value_name(key))
            });
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_START: bool> FromArgMatches for Settings<IS_START> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let text = |key: &Key| Some(Vec::from_iter(matches.get_many::<String>(key.path)?.cloned()).join(","));
        let flags = KEYS.iter().filter_map(|key| Some((key, text(key)?))).collect();
        Ok(Self { file: matches.get_one::<PathBuf>("config").cloned(), flags })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Returns the flag of a setting. `-h` shows the first sentence of its help text, and `--help` all of it.
fn documented_arg(key: &Key) -> Arg {
    // A help text ends with the default if the program computes that.
    let (text, default) = match (key.help.split_once(" [default: "), key.default) {
        (Some((text, computed)), _) => (text, format!(" [default: {computed}")),
        (None, "" | "false") => (key.help, String::new()),
        (None, default) => (key.help, format!(" [default: {default}]")),
    };
    let summary = text.split_once(". ").map_or(text, |(first, _)| first);
    Arg::new(key.path)
        .long(key.flag)
        .help(format!("{summary}{default}"))
        .long_help(format!("{text}{default}"))
        .help_heading(heading(key))
}

/// The settings that `start -h` shows.
const COMMON_IN_START: &[&str] = &[
    "name",
    "data-dir",
    "listen-host",
    "advertise-host",
    "initial-cluster",
    "join",
    "memory-budget",
    "insecure",
    "zone",
    "source",
    "archive",
    "tls-cert",
    "tls-key",
    "tls-ca",
    "root-password-file",
];

/// The settings that `dev -h` shows, besides the command's own options.
const COMMON_IN_DEV: &[&str] = &[
    "data-dir",
    "listeners",
    "listen-host",
    "insecure",
    "port-offset",
    "memory-budget",
    "log-level",
    "source",
    "root-password-file",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_common_flags_exist() {
        for flag in COMMON_IN_START.iter().chain(COMMON_IN_DEV) {
            assert!(KEYS.iter().any(|key| key.flag == *flag), "{flag}");
        }
    }
}
