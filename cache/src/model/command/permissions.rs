//! What a user must be allowed to do with each key of a command.
//!
//! The command table gives each key a [`Permissions`], and access control checks them against the user's patterns. `COMMAND
//! INFO` reports the same as Redis' key flags: `RO`, `RW`, `OW` (overwritten) or `RM` (removed), and what happens to
//! the data.

use super::Command;
use super::keys::{KeySpec, Keys, options};
use crate::model::families::args::keyword;

/// Redis' `%R` and `%W`. Reading means that stored data is returned or copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Permissions {
    pub(crate) read: bool,
    pub(crate) write: bool,
}

impl Permissions {
    /// Either permission is enough, as for the length or the type of a value.
    pub(crate) const ANY: Self = Self { read: false, write: false };
    pub(crate) const R: Self = Self { read: true, write: false };
    pub(crate) const W: Self = Self { read: false, write: true };
    pub(crate) const RW: Self = Self { read: true, write: true };

    pub(crate) fn union(self, other: Self) -> Self {
        Self { read: self.read || other.read, write: self.write || other.write }
    }
}

impl Command {
    /// Iterates over the keys of a request, each with the permissions that it needs. For some commands those depend on
    /// the options.
    pub(crate) fn keys_with_permissions<'a>(&self, args: &[&'a [u8]]) -> impl Iterator<Item = (&'a [u8], Permissions)> {
        let has_option = |from, name: &[u8]| args.iter().skip(from).any(|arg| arg.eq_ignore_ascii_case(name));
        let permissions = match self.name {
            // These options reveal the stored value: `GET` returns it, and a condition tests it.
            "set" if ["get", "ifeq", "ifne", "ifdeq", "ifdne"].iter().any(|it| has_option(3, it.as_bytes())) => {
                &[Permissions::RW]
            }
            "delex" if args.len() > 2 => &[Permissions::RW],
            "bitfield" if !has_option(2, b"set") && !has_option(2, b"incrby") => &[Permissions::R],
            _ => self.permissions,
        };
        // The last of the permissions covers all further keys.
        self.keys(args).zip(permissions.iter().chain(permissions.last().into_iter().cycle()).copied())
    }

    /// The key specifications of `COMMAND INFO`, each with its flags.
    pub(crate) fn key_specs(&self) -> Vec<(KeySpec, Vec<&'static str>)> {
        let permissions = self.permissions.iter().chain(self.permissions.last().into_iter().cycle());
        let flags = |index, permissions| {
            if self.group() == "pubsub" { vec!["not_key"] } else { self.key_flags(index, permissions) }
        };
        let specs = self.keys.specs(self.permissions.len() > 1).into_iter().zip(permissions).enumerate();
        specs.map(|(index, (spec, permissions))| (spec, flags(index, *permissions))).collect()
    }

    /// What `COMMAND GETKEYSANDFLAGS` says about key number `index`, which needs `permissions`.
    pub(crate) fn key_flags(&self, index: usize, permissions: Permissions) -> Vec<&'static str> {
        // Whether the command's name contains one of these words.
        let has = |parts: &str| parts.split(' ').any(|part| self.name.contains(part));
        // These rules reproduce the flags in Redis' command table. The first match counts.
        let (mode, change) = match (self.name, index) {
            _ if !permissions.write => ("RO", None),
            ("del" | "unlink" | "invalidate", _) => ("RM", Some("delete")),
            ("setnx" | "msetnx", _) | ("renamenx", 1) => ("OW", Some("insert")),
            ("set" | "mset" | "copy" | "rename" | "sort" | "bitop", _) if !permissions.read => ("OW", Some("update")),
            ("hsetex", _) => ("RW", Some("update")),
            _ if has("store setex georadius") => ("OW", Some("update")),
            (_, 1) if has("move push") => ("RW", Some("insert")),
            _ if has("pop del rem trim rename lmove smove destroy autoclaim") => ("RW", Some("delete")),
            _ if has("push append insert create sadd hsetnx pfadd pfmerge") => ("RW", Some("insert")),
            _ => ("RW", Some("update")),
        };
        [mode].into_iter().chain(permissions.read.then_some("access")).chain(change).collect()
    }

    /// The first option through which `SORT` reads keys that it does not name.
    pub(crate) fn option_with_key_pattern(&self, args: &[&[u8]]) -> Option<&'static str> {
        let Keys::Sort = self.keys else { return None };
        options(args, 2).find_map(|(option, values)| match (&*keyword(option), values) {
            (b"by", [pattern]) if pattern.contains(&b'*') => Some("BY"),
            (b"get", _) => Some("GET"),
            _ => None,
        })
    }
}
