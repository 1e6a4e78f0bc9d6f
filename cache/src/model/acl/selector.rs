//! A selector: one set of commands with its key and channel patterns, such as `~cache:* &news +@read`.
//!
//! Command rules are kept as they were given, and the last one that matches decides. A stored `+@read` therefore also
//! covers the commands of later versions.

use std::collections::BTreeMap;
use std::fmt;

use super::RuleError;
use crate::model::command::{Category, Command, Flags, Permissions};
use crate::model::glob::glob_match;

#[derive(Clone, Debug, Default)]
pub(crate) struct Selector {
    /// The decision for a command that no rule matches.
    all_commands: bool,
    /// The `+` and `-` rules in order, each with whether it allows.
    commands: Vec<(bool, Commands)>,
    pub(super) keys: Patterns,
    pub(super) channels: Patterns,
}

/// Why a command is denied, in the order of the checks. A number counts the keys or channels that were allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Denial<'a> {
    Command,
    Key(usize, &'a [u8]),
    Channel(usize, &'a [u8]),
    /// This option of `SORT` can read any key.
    SortOption(&'static str),
}

/// What a `+` or `-` rule applies to.
#[derive(Clone, Debug, PartialEq)]
enum Commands {
    Category(Category),
    /// Includes its subcommands.
    Named(&'static str),
    /// As in `+select|0`.
    WithArgument(&'static str, String),
    /// Every command that reveals and changes only the keys, channels and clients that it names. No rule can name this
    /// set. It is for roles, which Triune shares between its stores, and which grant patterns but name no commands.
    Confined,
    /// The commands that run or load a script. Like `Confined`, this set is for roles.
    Scripts,
    /// A stored rule from a later version, or one for a command that only Redis has. It matches nothing.
    Unknown(String),
}

/// The glob patterns for keys or for channels, each with the permissions that it gives.
#[derive(Clone, Debug, Default)]
pub(super) struct Patterns {
    /// Whether everything may be read and written. The list is empty then.
    all: bool,
    list: Vec<(Vec<u8>, Permissions)>,
    /// Where each pattern is in the list.
    positions: BTreeMap<Vec<u8>, usize>,
}

impl Selector {
    pub(super) fn parse(text: &str) -> Result<Self, RuleError> {
        let mut selector = Self::default();
        for rule in text.split_ascii_whitespace() {
            selector.apply(rule)?;
        }
        Ok(selector)
    }

    /// Parses stored text, and keeps rules for unknown commands without applying them. Members of different versions
    /// must agree on the commands that both of them have.
    pub(super) fn parse_stored(text: &str) -> Result<Self, RuleError> {
        let mut selector = Self::default();
        for rule in text.split_ascii_whitespace() {
            match selector.apply(rule) {
                Err(RuleError::UnknownName) => selector.commands.push((false, Commands::Unknown(rule.to_owned()))),
                result => result?,
            }
        }
        Ok(selector)
    }

    /// Creates the selector for the permissions that a user's roles grant on keys and channels. It has no patterns yet.
    pub(super) fn for_roles() -> Self {
        Self { commands: vec![(true, Commands::Confined)], ..Self::default() }
    }

    /// Adds the running of scripts to the selector for roles.
    pub(super) fn grant_scripts(&mut self) {
        self.commands.push((true, Commands::Scripts));
    }

    /// Applies one rule, such as `+get` or `~cache:*`.
    pub(super) fn apply(&mut self, rule: &str) -> Result<(), RuleError> {
        let lowercase = rule.to_ascii_lowercase();
        match (lowercase.as_str(), rule.split_at_checked(1).ok_or(RuleError::Syntax)?) {
            ("allkeys" | "~*", _) => self.keys = Patterns::ALL,
            ("resetkeys", _) => self.keys = Patterns::default(),
            ("allchannels" | "&*", _) => self.channels = Patterns::ALL,
            ("resetchannels", _) => self.channels = Patterns::default(),
            ("allcommands" | "+@all", _) => self.reset_commands(true),
            ("nocommands" | "-@all", _) => self.reset_commands(false),
            (_, ("~" | "%", _)) if self.keys.all => return Err(RuleError::AfterAllKeys),
            (_, ("&", _)) if self.channels.all => return Err(RuleError::AfterAllChannels),
            // Rules are stored as text with spaces between them, so a rule with a space would be read back as several.
            _ if has_separator(rule) => return Err(RuleError::Syntax),
            (_, ("~", pattern)) => self.keys.add(pattern.as_bytes(), Permissions::RW),
            (_, ("&", pattern)) => self.channels.add(pattern.as_bytes(), Permissions::RW),
            (_, ("%", rest)) => {
                let (letters, pattern) = rest.split_once('~').ok_or(RuleError::Syntax)?;
                self.keys.add(pattern.as_bytes(), parse_permissions(letters)?);
            }
            (_, (sign @ ("+" | "-"), name)) => {
                // A rule for a command that only Redis has is accepted and kept, but has no effect.
                let is_absent = ONLY_IN_REDIS.split(' ').any(|absent| name.eq_ignore_ascii_case(absent));
                let commands =
                    if is_absent { Commands::Unknown(lowercase.clone()) } else { Commands::parse(name, sign == "+")? };
                self.commands.retain(|(_, earlier)| *earlier != commands);
                self.commands.push((sign == "+", commands));
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn reset_commands(&mut self, are_allowed: bool) {
        self.all_commands = are_allowed;
        self.commands.clear();
    }

    /// Checks the command, and then its channels or its keys.
    pub(super) fn check<'a>(&self, command: &Command, args: &[&'a [u8]]) -> Result<(), Denial<'a>> {
        let rule = self.commands.iter().rfind(|(_, commands)| commands.include(command, args));
        let is_allowed = rule.map_or(self.all_commands, |(allowed, _)| *allowed);
        if !is_allowed && !command.flags.contains(Flags::NO_AUTH) {
            return Err(Denial::Command);
        }
        if command.flags.contains(Flags::PUBSUB) {
            return self.check_channels(command, args);
        }
        for (index, (key, needed)) in command.keys_with_permissions(args).enumerate() {
            if !self.keys.allow(needed, |pattern| glob_match(pattern, key)) {
                return Err(Denial::Key(index, key));
            }
        }
        // A pattern of `SORT` can reach any key, so only a rule for all keys allows it.
        match command.option_with_key_pattern(args) {
            // With a test that matches nothing, only the pattern `*` passes.
            Some(option) if !self.keys.allow(Permissions::R, |_| false) => Err(Denial::SortOption(option)),
            _ => Ok(()),
        }
    }

    pub(super) fn covers_key(&self, key: &[u8]) -> bool {
        self.keys.allow(Permissions::ANY, |pattern| glob_match(pattern, key))
    }

    pub(super) fn allows_everything(&self) -> bool {
        self.all_commands && self.commands.is_empty() && self.keys.all && self.channels.all
    }

    /// Whether a channel, or a pattern of channels, is allowed. A pattern must be granted literally: `a?` matches the
    /// text `a*`, but not all that `a*` matches.
    pub(super) fn allows_channel(&self, name: &[u8], is_pattern: bool, needed: Permissions) -> bool {
        self.channels.allow(needed, |pattern| if is_pattern { pattern == name } else { glob_match(pattern, name) })
    }

    pub(crate) fn describe_commands(&self) -> String {
        let sign = |allowed| if allowed { '+' } else { '-' };
        let rules = self.commands.iter().map(|(allowed, commands)| match commands {
            Commands::Category(category) => format!(" {}{}", sign(*allowed), category.name()),
            Commands::Named(name) => format!(" {}{name}", sign(*allowed)),
            Commands::WithArgument(name, argument) => format!(" +{name}|{argument}"),
            Commands::Unknown(rule) => format!(" {rule}"),
            Commands::Confined | Commands::Scripts => unreachable!("grants are not printed"),
        });
        format!("{}@all{}", sign(self.all_commands), rules.collect::<String>())
    }

    pub(crate) fn describe_keys(&self) -> String {
        self.keys.describe('~')
    }

    pub(crate) fn describe_channels(&self) -> String {
        self.channels.describe('&')
    }

    fn check_channels<'a>(&self, command: &Command, args: &[&'a [u8]]) -> Result<(), Denial<'a>> {
        let (count, needed) = match command.name {
            "publish" | "spublish" => (1, Permissions::W),
            "subscribe" | "ssubscribe" | "psubscribe" => (args.len(), Permissions::R),
            _ => return Ok(()),
        };
        let mut channels = args.iter().skip(1).take(count).enumerate();
        let denied = channels.find(|(_, name)| !self.allows_channel(name, command.name == "psubscribe", needed));
        denied.map_or(Ok(()), |(index, name)| Err(Denial::Channel(index, name)))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reset = if self.channels.all { "" } else { "resetchannels" };
        let patterns = [&self.describe_keys(), reset, &self.describe_channels()];
        for part in patterns.iter().filter(|part| !part.is_empty()) {
            write!(f, "{part} ")?;
        }
        f.write_str(&self.describe_commands())
    }
}

impl Commands {
    fn parse(name: &str, allowed: bool) -> Result<Self, RuleError> {
        if let Some(category) = name.strip_prefix('@') {
            return Category::find(category.as_bytes()).map(Self::Category).ok_or(RuleError::UnknownName);
        }
        let find = |name: &str| Command::find_row(name.as_bytes()).ok_or(RuleError::UnknownName);
        // `a|b` names a subcommand, or the first argument of a command without subcommands. Only `+` has the second
        // form.
        if let Some((parent, argument)) = name.rsplit_once('|').filter(|_| allowed) {
            match find(parent)? {
                _ if parent.contains('|') => return Err(RuleError::ArgumentOfSubcommand),
                _ if argument.is_empty() => return Err(RuleError::Syntax),
                Command { name, subcommands: [], .. } => return Ok(Self::WithArgument(name, argument.to_owned())),
                _ => {}
            }
        }
        Ok(Self::Named(find(name)?.name))
    }

    fn include(&self, command: &Command, args: &[&[u8]]) -> bool {
        // A rule for `DEL` also covers `INVALIDATE`, which a SQL source sends in its place.
        let is_named = |name: &str| name == command.name || (name == "del" && command.name == "invalidate");
        match self {
            Self::Category(category) => category.contains(command),
            Self::Named(name) => {
                is_named(name) || command.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('|'))
            }
            Self::WithArgument(name, argument) => {
                is_named(name) && args.get(1).is_some_and(|arg| arg.eq_ignore_ascii_case(argument.as_bytes()))
            }
            Self::Unknown(_) => false,
            Self::Confined => is_confined(command),
            Self::Scripts => runs_script(command),
        }
    }
}

impl Patterns {
    const ALL: Self = Self { all: true, list: Vec::new(), positions: BTreeMap::new() };

    pub(super) fn add(&mut self, pattern: &[u8], mut permissions: Permissions) {
        let position = *self.positions.entry(pattern.to_vec()).or_insert(self.list.len());
        match self.list.get_mut(position) {
            Some((_, known)) => {
                permissions = known.union(permissions);
                *known = permissions;
            }
            None => self.list.push((pattern.to_vec(), permissions)),
        }
        // This pattern is printed as `~*`, and no pattern may follow that.
        if pattern == b"*" && permissions == Permissions::RW {
            *self = Self::ALL;
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Permissions)> {
        self.list
            .iter()
            .map(|(pattern, permissions)| (&**pattern, *permissions))
            .chain(self.all.then_some((&b"*"[..], Permissions::RW)))
    }

    /// Whether a pattern `matches` and gives the permissions. As in Redis, one pattern must give all that are needed.
    fn allow(&self, needed: Permissions, matches: impl Fn(&[u8]) -> bool) -> bool {
        // The union adds nothing exactly if the pattern has all the needed permissions.
        let mut sufficient = self.list.iter().filter(|(_, permissions)| permissions.union(needed) == *permissions);
        self.all || sufficient.any(|(pattern, _)| pattern == b"*" || matches(pattern))
    }

    fn describe(&self, sign: char) -> String {
        let rules = self.list.iter().map(|(pattern, permissions)| {
            let prefix = match *permissions {
                Permissions::R => "%R",
                Permissions::W => "%W",
                _ => "",
            };
            format!("{prefix}{sign}{}", String::from_utf8_lossy(pattern))
        });
        if self.all { format!("{sign}*") } else { rules.collect::<Vec<_>>().join(" ") }
    }
}

/// Whether the command reveals and changes no keys, channels or clients other than those it names.
fn is_confined(command: &Command) -> bool {
    if command.is_data() {
        return command.has_keys();
    }
    // A long script blocks all other clients, even if it only reads.
    if command.is_scripting() {
        return false;
    }
    !command.flags.contains(Flags::ADMIN)
        && !command.name.starts_with("pubsub|")
        && !command.name.ends_with("keysinslot")
        && command.name != "cluster|slot-stats"
}

/// Whether the command runs a script or a function, or prepares `EVALSHA`. Each command of a script is checked.
///
/// Changing a function is not included: its code would run with the permissions of whichever user calls it.
fn runs_script(command: &Command) -> bool {
    command.is_scripting() && (command.has_keys() || matches!(command.name, "script|load" | "script|exists"))
}

fn parse_permissions(letters: &str) -> Result<Permissions, RuleError> {
    if letters.is_empty() || letters.chars().any(|letter| !"rRwW".contains(letter)) {
        return Err(RuleError::Syntax);
    }
    Ok(Permissions { read: letters.contains(['r', 'R']), write: letters.contains(['w', 'W']) })
}

pub(super) fn has_separator(text: &str) -> bool {
    text.bytes().any(|byte| matches!(byte, 0 | b' ' | b'\t'..=b'\r'))
}

/// Rules that were written for Redis often name these, as in `+@all -debug -shutdown`.
const ONLY_IN_REDIS: &str = "bgrewriteaof bgsave debug failover lastsave migrate module pfdebug pfselftest psync replconf \
    replicaof restore-asking save shutdown slaveof sync";
