//! All selectors of one user, and the text in which they are stored.
//!
//! A selector is a set of commands with patterns for keys and channels. A request is allowed if one selector allows all
//! of it. `ACL SETUSER` defines the user's own selectors, and the [`Grant`]s of its roles form one more.

use std::fmt;
use std::str::FromStr;

use super::{Denial, RuleError, Selector};
use crate::model::command::{Command, Permissions};

/// What one user may do. The default allows nothing.
///
/// The text form has one line for each selector. Grants are not part of that text.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    pub(crate) nopass: bool,
    /// The rules outside parentheses.
    pub(crate) main: Selector,
    /// The selectors in parentheses.
    pub(crate) others: Vec<Selector>,
    /// The selector of the user's roles.
    granted: Option<Selector>,
}

/// Lets the application build a user's rules on first use. Most users of a large table are not connected.
pub trait RuleSource: fmt::Debug + Send + Sync {
    /// Returns the same rules at every call.
    fn get(&self) -> &Rules;
}

/// A permission that comes from a role.
#[derive(Clone, Copy, Debug)]
pub struct Grant<'a> {
    /// A glob pattern.
    pub pattern: &'a [u8],
    /// Whether the pattern is for channels instead of keys.
    pub channels: bool,
    /// Allows reading or subscribing.
    pub read: bool,
    /// Allows writing or publishing.
    pub write: bool,
}

/// [`Rules`] with their grants, encoded for the member that runs a script. The default allows nothing.
///
/// The permission to run scripts is left out, because a script cannot start another.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct PackedRules {
    #[prost(string, tag = "1")]
    text: String,
    /// Each has one byte for each of the flags of a [`Grant`], then the pattern.
    #[prost(bytes = "vec", repeated, tag = "2")]
    grants: Vec<Vec<u8>>,
}

impl PackedRules {
    pub(crate) fn unpack(&self) -> Rules {
        // Text that cannot be parsed allows nothing, so only the grants apply then.
        let mut rules: Rules = self.text.parse().unwrap_or_default();
        for (&[channels, read, write], pattern) in self.grants.iter().filter_map(|grant| grant.split_first_chunk()) {
            rules.grant(Grant { pattern, channels: channels != 0, read: read != 0, write: write != 0 });
        }
        rules
    }
}

impl Rules {
    /// Adds a pattern on which all commands are allowed, except scripts, those for operators, and those that reach
    /// beyond the keys or channels they name.
    pub fn grant(&mut self, Grant { pattern, channels, read, write }: Grant<'_>) {
        let selector = self.granted.get_or_insert_with(Selector::for_roles);
        let patterns = if channels { &mut selector.channels } else { &mut selector.keys };
        patterns.add(pattern, Permissions { read, write });
    }

    /// Allows running scripts and functions on the patterns of [`Self::grant`].
    pub fn grant_scripts(&mut self) {
        self.granted.get_or_insert_with(Selector::for_roles).grant_scripts();
    }

    /// Whether the request is a valid command that the user may run.
    pub fn allows(&self, args: &[&[u8]]) -> bool {
        Command::resolve(args).is_ok_and(|command| self.check(command, args).is_ok())
    }

    /// Checks a request. As in Redis, the error comes from the selector that got furthest.
    pub(crate) fn check<'a>(&self, command: &Command, args: &[&'a [u8]]) -> Result<(), Denial<'a>> {
        let mut furthest = Denial::Command;
        for selector in self.selectors() {
            let Err(denial) = selector.check(command, args) else { return Ok(()) };
            // Denials are ordered as the checks are: the command, then each key, then each channel.
            furthest = furthest.max(denial);
        }
        Err(furthest)
    }

    /// Whether the user has any permission on this key.
    pub(crate) fn covers_key(&self, key: &[u8]) -> bool {
        self.selectors().any(|selector| selector.covers_key(key))
    }

    pub(crate) fn pack(&self) -> PackedRules {
        let mut grants = Vec::new();
        if let Some(granted) = &self.granted {
            for (channels, patterns) in [(0, &granted.keys), (1, &granted.channels)] {
                for (pattern, Permissions { read, write }) in patterns.iter() {
                    grants.push([&[channels, read.into(), write.into()], pattern].concat());
                }
            }
        }
        PackedRules { text: self.to_string(), grants }
    }

    pub(crate) fn allows_everything(&self) -> bool {
        self.selectors().any(Selector::allows_everything)
    }

    pub(crate) fn allows_subscription(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|selector| selector.allows_channel(name, is_pattern, Permissions::R))
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        [&self.main].into_iter().chain(&self.others).chain(&self.granted)
    }
}

impl RuleSource for Rules {
    fn get(&self) -> &Rules {
        self
    }
}

impl FromStr for Rules {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let after_nopass = text.strip_prefix("nopass ");
        let mut selectors = after_nopass.unwrap_or(text).lines().map(Selector::parse_stored);
        let main = selectors.next().transpose()?.unwrap_or_default();
        Ok(Self { nopass: after_nopass.is_some(), main, others: selectors.collect::<Result<_, _>>()?, granted: None })
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.nopass { "nopass " } else { "" }, self.main)?;
        for selector in &self.others {
            write!(f, "\n{selector}")?;
        }
        Ok(())
    }
}
