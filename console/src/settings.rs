//! Compares the settings that all members should share.
//!
//! A setting that one member lacks has no effect until that member leads or serves a request, which can be months later.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// What the console needs to know about its member's configuration.
#[derive(Clone, Debug)]
pub struct Configuration {
    /// The settings that all members should share, by their flags.
    pub shared: SharedSettings,
    /// The files that the member reads when it starts, other than its certificates.
    pub files: Arc<dyn StartFiles>,
}

/// The files that a member needs to start.
pub trait StartFiles: Debug + Send + Sync {
    /// Reads them, and returns those that a start would reject. It blocks.
    fn unusable(&self) -> Vec<UnusableFile>;
}

/// A file that would keep the member from starting.
#[derive(Clone, Debug)]
pub struct UnusableFile {
    /// The flag that names it, as in `--config`.
    pub flag: &'static str,
    /// The role `monitor` can see it, so it must have no secret.
    pub reason: String,
}

/// One member's shared settings, by their flags.
pub type SharedSettings = BTreeMap<String, SharedSetting>;

/// The effective value of a setting. The role `monitor` can see it, so it must have no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct SharedSetting {
    /// The value in a normal form, so that `1h` equals `60m`.
    pub value: String,
    /// Whether it is a default that follows from another setting, such as the memory budget. Such defaults may differ.
    pub is_derived: bool,
}

/// Describes each setting that differs, as in `--mq-retention is 365d on m0, m1 and 7d on m2`.
///
/// A member of another release may not know a setting, and is left out for it.
pub(crate) fn differences(members: &[(&str, &SharedSettings)]) -> Vec<String> {
    let mut by_flag = BTreeMap::<&str, Vec<(&str, &SharedSetting)>>::new();
    for (name, settings) in members {
        for (flag, setting) in *settings {
            by_flag.entry(flag).or_default().push((name, setting));
        }
    }
    by_flag.iter().filter_map(|(flag, settings)| difference(flag, settings)).collect()
}

fn difference(flag: &str, settings: &[(&str, &SharedSetting)]) -> Option<String> {
    let mut names_by_value = BTreeMap::<&str, Vec<&str>>::new();
    for (name, setting) in settings {
        names_by_value.entry(&setting.value).or_default().push(name);
    }
    if names_by_value.len() < 2 || settings.iter().all(|(_, setting)| setting.is_derived) {
        return None;
    }
    let mut values = Vec::from_iter(names_by_value);
    values.sort_by_key(|(_, names)| std::cmp::Reverse(names.len()));
    let parts = Vec::from_iter(values.iter().map(|(value, names)| format!("{value} on {}", names.join(", "))));
    Some(format!("{flag} is {}", parts.join(" and ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(value: &str, is_derived: bool) -> SharedSettings {
        [("--etcd-quota".to_owned(), SharedSetting { value: value.into(), is_derived })].into()
    }

    #[test]
    fn derived_defaults_may_differ_from_each_other_but_not_from_a_chosen_value() {
        let small = quota("1GiB", true);
        assert!(differences(&[("a", &small), ("b", &quota("2GiB", true))]).is_empty());
        assert!(differences(&[("a", &small), ("b", &quota("1GiB", false))]).is_empty());
        let found = differences(&[("a", &quota("8GiB", false)), ("b", &small), ("c", &small)]);
        assert_eq!(found, ["--etcd-quota is 1GiB on b, c and 8GiB on a"]);
    }

    #[test]
    fn a_setting_that_another_release_lacks_does_not_differ() {
        assert!(differences(&[("new", &quota("1GiB", false)), ("old", &SharedSettings::new())]).is_empty());
    }
}
