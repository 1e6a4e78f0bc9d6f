//! The ACL categories, such as `@read`. A command's family and flags decide which it belongs to.
//!
//! Access rules name them, as in `+@read`, and `ACL CAT` and `COMMAND INFO` list them.

use super::keys::Keys;
use super::{Command, Flags, Group};

/// A name with the test for its commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Category(&'static str, fn(&Command) -> bool);

impl Category {
    /// All categories, in Redis' order.
    pub(crate) const ALL: [Self; 21] = [
        Self("@keyspace", |row| row.has(Flags::KEYSPACE) || (row.is_in(Group::Generic) && !row.sorts())),
        Self("@read", |row| row.has(Flags::READONLY) && !row.is_in(Group::Scripting)),
        Self("@write", |row| row.has(Flags::WRITE)),
        Self("@set", |row| row.is_in(Group::Set) || row.sorts()),
        Self("@sortedset", |row| row.is_in(Group::SortedSet) || row.sorts()),
        Self("@list", |row| row.is_in(Group::List) || row.sorts()),
        Self("@hash", |row| row.is_in(Group::Hash)),
        Self("@string", |row| row.is_in(Group::String)),
        Self("@bitmap", |row| row.is_in(Group::Bitmap)),
        Self("@hyperloglog", |row| row.is_in(Group::HyperLogLog)),
        Self("@geo", |row| row.is_in(Group::Geo)),
        Self("@stream", |row| row.is_in(Group::Stream)),
        Self("@pubsub", |row| row.has(Flags::PUBSUB)),
        Self("@admin", |row| row.has(Flags::ADMIN)),
        Self("@fast", |row| row.has(Flags::FAST)),
        Self("@slow", |row| !row.has(Flags::FAST)),
        Self("@blocking", |row| row.has(Flags::BLOCKING)),
        Self("@dangerous", |row| row.has(Flags::DANGEROUS) || row.has(Flags::ADMIN)),
        Self("@connection", |row| row.has(Flags::CONNECTION) || row.is_in(Group::Connection)),
        Self("@transaction", |row| row.is_in(Group::Transactions)),
        Self("@scripting", |row| row.is_in(Group::Scripting)),
    ];

    /// Finds a category by its name without `@`, in any case.
    pub(crate) fn find(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|category| category.bare_name().as_bytes().eq_ignore_ascii_case(name))
    }

    pub(crate) fn name(self) -> &'static str {
        self.0
    }

    pub(crate) fn bare_name(self) -> &'static str {
        self.0.trim_start_matches('@')
    }

    pub(crate) fn contains(self, command: &Command) -> bool {
        (self.1)(command)
    }
}

impl PartialEq for Category {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Command {
    /// The ACL categories, such as `@read`, in Redis' order.
    pub fn categories(&self) -> Vec<&'static str> {
        Category::ALL.into_iter().filter(|category| category.contains(self)).map(Category::name).collect()
    }

    fn has(&self, flags: Flags) -> bool {
        self.flags.contains(flags)
    }

    /// Whether the row is in this family. A command with subcommands is in none: each subcommand has its own row.
    fn is_in(&self, group: Group) -> bool {
        self.group == group && self.subcommands.is_empty()
    }

    /// Whether this is `SORT` or `SORT_RO`, which work on lists, sets and sorted sets.
    fn sorts(&self) -> bool {
        matches!(self.keys, Keys::Sort)
    }
}
