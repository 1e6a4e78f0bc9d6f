//! The settings that were renamed or removed. Using one is an error that names its replacement, so that an upgrade
//! never falls back to a default silently.

use super::error::ConfigError;
use super::keys::{self, KEYS};
use super::origin::Origin;

/// A setting as an earlier release has named it. If only its path or only its flag has changed, the other stays valid.
#[derive(Debug)]
pub(crate) struct Obsolete {
    path: &'static str,
    pub(crate) flag: &'static str,
    /// The path of the setting to use instead, if there is one.
    replacement: Option<&'static str>,
}

const OBSOLETE: &[Obsolete] = &[Obsolete {
    path: "mq.scrub_interval_ms",
    flag: "mq-scrub-interval-ms",
    replacement: Some("storage.scrub_interval_ms"),
}];

impl Obsolete {
    /// Lists the settings whose flag and variable no longer exist.
    pub(crate) fn flags() -> impl Iterator<Item = &'static Self> {
        OBSOLETE.iter().filter(|old| KEYS.iter().all(|key| key.flag != old.flag))
    }

    /// Finds a setting by its former TOML path.
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        OBSOLETE.iter().find(|old| old.path == path)
    }

    /// Returns the error for a use of this setting. It spells both names as they are written in `origin`.
    pub(crate) fn error(&self, origin: Origin) -> ConfigError {
        let spell = |path: &str, flag: &str| match &origin {
            Origin::Flag => format!("--{flag}"),
            Origin::Environment => keys::variable_of_flag(flag),
            Origin::File(_) | Origin::Default => path.to_owned(),
        };
        let key = spell(self.path, self.flag);
        let Some(new) = self.replacement.and_then(keys::find) else { return ConfigError::Removed { key, origin } };
        let replacement = spell(new.path, new.flag);
        ConfigError::Replaced { key, origin, replacement }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_replacement_is_a_current_setting() {
        for path in OBSOLETE.iter().filter_map(|old| old.replacement) {
            assert!(keys::find(path).is_some(), "{path}");
        }
    }
}
