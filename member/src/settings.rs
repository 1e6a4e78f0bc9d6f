//! Settings, each declared once: with its type, parser, flag, default and help text.
//!
//! [`settings!`](crate::settings!) turns the declarations into a struct that is a [`Section`] and implements
//! `Deserialize`. A value is written in the same way in a file, in a variable and as a flag, so all parsers take text.
//!
//! ```
//! use triune_member::settings::{local, positive, size};
//!
//! triune_member::settings! {
//!     /// The settings of a custom store.
//!     pub struct Settings: Default {
//!         /// Maximum number of counters
//!         counters_max: u32 = positive, local("own.counters_max", "own-counters-max", "1000");
//!         /// Memory for all counters
//!         memory_bytes: u64 = size, local("own.memory", "own-memory", "64MiB").named("SIZE");
//!     }
//! }
//!
//! let settings: Settings = toml::from_str("memory = '1.5KiB'")?;
//! assert_eq!(settings, Settings { counters_max: 1_000, memory_bytes: 1_536 });
//! assert!(toml::from_str::<Settings>("counters_max = 0").is_err());
//! assert!(toml::from_str::<Settings>("counter_max = 1").is_err());
//! # Ok::<(), toml::de::Error>(())
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Declares a struct of settings. See [the module](mod@crate::settings) for an example.
///
/// A row is its help text, then `field: Type = parser, key;`. The parser is a `fn(&str) -> Parsed<Type>`, and the key a
/// [`Key`](crate::settings::Key). `check = …;` after the struct validates the fields together.
#[macro_export]
macro_rules! settings {
    (
        $(#[$meta:meta])*
        pub struct $name:ident $(: $default:ident)? {
            $($(#[doc = $help:literal])+ $field:ident: $type:ty = $parse:expr, $key:expr;)*
        }
        $(check = $check:expr;)?
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "help texts are plain text")]
        pub struct $name {
            $($(#[doc = $help])+ pub $field: $type,)*
        }

        impl $crate::settings::Section for $name {
            const KEYS: &'static [$crate::settings::Key] =
                &[$($crate::settings::Key { help: concat!($($help),+).trim_ascii(), ..$key }),*];

            fn parse(text_of: &$crate::settings::TextOf<'_>) -> Result<Self, $crate::settings::Invalid> {
                let section = Self { $($field: $key.read(text_of, $parse)?,)* };
                $($check(&section)?;)?
                Ok(section)
            }
        }

        impl<'de> $crate::internal::serde::Deserialize<'de> for $name {
            fn deserialize<D: $crate::internal::serde::Deserializer<'de>>(table: D) -> Result<Self, D::Error> {
                $crate::settings::Section::from_table(table)
            }
        }

        $(impl $default for $name {
            fn default() -> Self {
                $crate::settings::Section::parse(&|_| None).expect("the defaults are valid")
            }
        })?
    };
}

/// A struct of settings. [`settings!`](crate::settings!) implements it.
pub trait Section: Sized {
    /// One for each field, in their order.
    const KEYS: &'static [Key];

    /// Parses the configured values, and uses the defaults for the rest.
    ///
    /// # Errors
    /// Names the first invalid setting.
    fn parse(text_of: &TextOf<'_>) -> Result<Self, Invalid>;

    /// Parses a table of a configuration file. This is the section's `Deserialize`.
    ///
    /// # Errors
    /// Names the first unknown or invalid setting.
    fn from_table<'de, D: Deserializer<'de>>(table: D) -> Result<Self, D::Error> {
        let mut texts = BTreeMap::new();
        for (name, text) in BTreeMap::<String, Text>::deserialize(table)? {
            let key = Self::KEYS.iter().find(|key| key.name() == name);
            let key = key.ok_or_else(|| D::Error::custom(format!("unknown setting {name}")))?;
            texts
                .insert(key.path, text.for_key(key).ok_or_else(|| D::Error::custom(format!("{name} takes no table")))?);
        }
        Self::parse(&|path| texts.get(path).cloned()).map_err(D::Error::custom)
    }
}

/// Returns the configured value of the setting with this [path](Key::path).
pub type TextOf<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// The result of a parser. The error describes the valid values, and follows the word "expected".
pub type Parsed<T> = Result<T, &'static str>;

/// A setting has an invalid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: expected {expected}")]
pub struct Invalid {
    /// See [`Key::path`].
    pub path: &'static str,
    /// The valid values.
    pub expected: &'static str,
}

/// The names of a setting, its default and its description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// `section.name`, as in a configuration file.
    pub path: &'static str,
    /// The setting's name on a command line, without dashes in front.
    pub flag: &'static str,
    /// The default, as a person would write it. Empty if there is none, or if the application computes it.
    pub default: &'static str,
    /// One sentence, without a full stop.
    pub help: &'static str,
    /// What a help page calls the value. Empty for a count or a boolean.
    pub value_name: &'static str,
    /// All members should have the same value, so `triune status` compares it.
    pub is_shared: bool,
    /// The setting says where one member is, or names its files. Members in one process cannot take it from one flag.
    pub is_per_member: bool,
}

/// Starts the key of a setting that may differ between members.
pub const fn local(path: &'static str, flag: &'static str, default: &'static str) -> Key {
    Key { path, flag, default, help: "", value_name: "", is_shared: false, is_per_member: false }
}

/// Starts the key of a setting that [is shared](Key::is_shared).
pub const fn shared(path: &'static str, flag: &'static str, default: &'static str) -> Key {
    Key { is_shared: true, ..local(path, flag, default) }
}

impl Key {
    /// Sets [`Self::value_name`].
    #[must_use]
    pub const fn named(self, value_name: &'static str) -> Self {
        Self { value_name, ..self }
    }

    /// Sets [`Self::is_per_member`].
    #[must_use]
    pub const fn per_member(self) -> Self {
        Self { is_per_member: true, ..self }
    }

    /// Returns the part of the path after the dot.
    pub fn name(&self) -> &'static str {
        self.path.split_once('.').map_or(self.path, |(_, name)| name)
    }

    /// Parses this setting.
    ///
    /// # Errors
    /// If `parse` rejects it.
    pub fn read<T>(&self, text_of: &TextOf<'_>, parse: fn(&str) -> Parsed<T>) -> Result<T, Invalid> {
        let text = text_of(self.path);
        parse(text.as_deref().unwrap_or(self.default)).map_err(|expected| Invalid { path: self.path, expected })
    }
}

/// A value in a configuration file.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "a string, an integer, a boolean, or a list or table of strings")]
#[expect(missing_docs, reason = "the types of TOML")]
pub enum Text {
    String(String),
    Integer(i64),
    Boolean(bool),
    List(Vec<String>),
    Table(BTreeMap<String, String>),
}

impl Text {
    /// Returns the value as the flag of `key` would take it. `None` for a table, unless the flag takes `NAME=VALUE` pairs.
    pub fn for_key(self, key: &Key) -> Option<String> {
        Some(match self {
            Self::String(text) => text,
            Self::Integer(number) => number.to_string(),
            Self::Boolean(flag) => flag.to_string(),
            Self::List(items) => items.join(","),
            Self::Table(_) if !key.value_name.contains('=') => return None,
            Self::Table(pairs) => Vec::from_iter(pairs.iter().map(|(name, text)| format!("{name}={text}"))).join(","),
        })
    }
}

/// Finds a word among `choices`, in any case.
pub fn keyword<T: Copy>(text: &str, choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(text.trim())).map(|(_, value)| *value)
}

/// Splits a comma-separated list, without the white space around its items and without empty ones.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Splits `name=value`, without the white space around either.
pub fn pair(text: &str) -> Option<(&str, &str)> {
    text.split_once('=').map(|(name, value)| (name.trim(), value.trim()))
}

/// Parses `true` or `false`, or their spellings in the settings of Redis, PostgreSQL and etcd.
pub fn boolean(text: &str) -> Parsed<bool> {
    let spellings = [("true", "false"), ("yes", "no"), ("on", "off"), ("1", "0")];
    spellings.iter().find_map(|(yes, no)| keyword(text, &[(yes, true), (no, false)])).ok_or("true or false")
}

/// Parses a non-negative integer.
pub fn number<T: TryFrom<u64>>(text: &str) -> Parsed<T> {
    text.trim().parse::<u64>().or(Err("a non-negative integer"))?.try_into().or(Err("a smaller number"))
}

/// Parses a positive integer.
pub fn positive<T: TryFrom<u64>>(text: &str) -> Parsed<T> {
    if matches!(number::<u64>(text), Ok(1..)) { number(text) } else { Err("a positive integer") }
}

/// Parses a number of bytes with an optional binary unit, such as `MiB` or Kubernetes' `Mi`, in any case.
pub fn size(text: &str) -> Parsed<u64> {
    const EXPECTED: &str = "a size such as 512, 64KiB, 1.5MiB, 2GiB or 1TiB";
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = unit.trim_start().to_ascii_lowercase();
    let shift = match unit.strip_suffix('b').unwrap_or(&unit) {
        "" => 0,
        "ki" => 10,
        "mi" => 20,
        "gi" => 30,
        "ti" => 40,
        "k" | "m" | "g" | "t" => {
            return Err("KiB, MiB, GiB or TiB as the unit, because one such as GB or G can count in 1000s or in 1024s");
        }
        _ => return Err(EXPECTED),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let whole: u64 = whole.parse().map_err(|_| EXPECTED)?;
    let scale = 10u64.checked_pow(u32::try_from(fraction.len()).unwrap_or(u32::MAX)).ok_or(EXPECTED)?;
    let fraction: u64 = fraction.parse().map_err(|_| EXPECTED)?;
    let bytes = (u128::from(whole) << shift) + (u128::from(fraction) << shift) / u128::from(scale);
    // 0 often means "unlimited", so nothing may round down to it.
    if bytes == 0 && fraction > 0 {
        return Err(EXPECTED);
    }
    u64::try_from(bytes).map_err(|_| EXPECTED)
}

/// Like [`size`], but rejects 0.
pub fn positive_size(text: &str) -> Parsed<u64> {
    Some(size(text)?).filter(|bytes| *bytes > 0).ok_or("a size above 0")
}

/// Parses a duration with a unit in any case, such as `500ms` or `1h30m`, or `0`. A day has 24 hours. Months and years
/// are rejected, because their length varies.
pub fn duration(text: &str) -> Parsed<Duration> {
    if text.trim() == "0" {
        return Ok(Duration::ZERO);
    }
    if text.split(|c: char| !c.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err("m as the unit of minutes, because M can also mean months");
    }
    let parsed = SpanParser::new()
        .parse_span(text.trim().to_ascii_lowercase())
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
        .and_then(Duration::try_from);
    let is_in_range = |time: &Duration| time.is_zero() || (Duration::from_millis(1)..=DURATION_MAX).contains(time);
    parsed.ok().filter(is_in_range).ok_or(DURATION_EXPECTED)
}

/// Like [`duration`], but returns `None` for 0.
pub fn optional_duration(text: &str) -> Parsed<Option<Duration>> {
    Ok(Some(duration(text)?).filter(|duration| !duration.is_zero()))
}

/// Like [`duration`], but rejects 0.
pub fn positive_duration(text: &str) -> Parsed<Duration> {
    optional_duration(text)?.ok_or("a duration above 0")
}

/// Like [`duration`], but rejects anything below one second.
pub fn duration_from_1s(text: &str) -> Parsed<Duration> {
    Some(duration(text)?).filter(|duration| duration.as_secs() >= 1).ok_or("a duration of at least 1s")
}

const DURATION_EXPECTED: &str =
    "a duration from 1ms to 36500d with a unit (whole ms, s, m, h or d), such as 500ms or 1h30m";

/// About 100 years, so that a deadline in nanoseconds fits into 64 bits.
const DURATION_MAX: Duration = Duration::from_secs(36_500 * 86_400);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_needs_a_unit() {
        for (text, ms) in [("0", 0), ("250ms", 250), ("90s", 90_000), ("1h30m", 5_400_000), ("1d", 86_400_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "1", "d", "5x"] {
            assert_eq!(duration(text), Err(DURATION_EXPECTED), "{text}");
        }
    }

    #[test]
    fn months_and_years_are_not_units() {
        for text in ["1mo", "1y", "1Y"] {
            assert_eq!(duration(text), Err(DURATION_EXPECTED), "{text}");
        }
        assert!(duration("1M").unwrap_err().contains("M can also mean months"));
    }

    #[test]
    fn a_value_is_read_as_people_type_it() {
        for (typed, clean) in [("2TiB", "2048GiB"), ("8Gi", "8GiB"), ("64mib", "64MiB"), (" 1 KiB\r", "1024")] {
            assert_eq!(size(typed).unwrap(), size(clean).unwrap(), "{typed}");
        }
        for (typed, clean) in [("30D", "30d"), ("500MS", "500ms"), (" 1H 30MIN ", "90m"), ("0 ", "0")] {
            assert_eq!(duration(typed).unwrap(), duration(clean).unwrap(), "{typed}");
        }
        assert_eq!(
            ["False", "TRUE ", "no", "on", "0"].map(|text| boolean(text).unwrap()),
            [false, true, false, true, false]
        );
        assert_eq!(Vec::from_iter(list(" a, b ,,c,")), ["a", "b", "c"]);
        for text in ["8GB", "8g", "500M"] {
            assert!(size(text).unwrap_err().contains("1000s or in 1024s"), "{text}");
        }
    }

    #[test]
    fn durations_are_bounded() {
        for text in ["-1d", "999us", "36501d", "18446744073709551615d"] {
            assert_eq!(duration(text), Err(DURATION_EXPECTED), "{text}");
        }
        assert_eq!(duration("36500d"), Ok(DURATION_MAX));
        assert_eq!(positive_duration("0s"), Err("a duration above 0"));
        assert_eq!(duration_from_1s("999ms"), Err("a duration of at least 1s"));
    }

    #[test]
    fn sizes_have_binary_units() {
        for (text, bytes) in [("0", 0), ("512", 512), ("64KiB", 65_536), ("1.5MiB", 1_572_864), ("2 GiB", 2 << 30)] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in
            ["", "GiB", "1GB", "-1", "0.5", "1.2.3", ".", "1.", "99999999999999999999", "18446744073709551615GiB"]
        {
            assert!(size(text).is_err(), "{text}");
        }
    }
}
