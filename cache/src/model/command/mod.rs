//! The command table: the only source of names, arity, flags and key positions.
//!
//! `data.rs` has the rows of the commands that run on a keyspace, each with its handler, and `server.rs` those that the
//! server runs itself. [`Command::resolve`] finds the row of a request. Routing, access control and `COMMAND` all read
//! it from there.

mod category;
mod cost_class;
mod data;
mod execute;
mod flags;
mod keys;
mod permissions;
mod reach;
mod server;
mod slot_stats;

use std::sync::LazyLock;

use bytes::Bytes;
pub(crate) use category::Category;
pub(crate) use cost_class::CostClass;
pub use execute::Call;
pub use flags::Flags;
use keys::Keys;
pub(crate) use keys::{Extent, KeySpec};
pub(crate) use permissions::Permissions;
pub(crate) use slot_stats::SlotQuery;

use crate::model::error::{Error, printable};
use crate::model::families::streams::read::Read;
use crate::model::families::{CommandKind, Handler};
use crate::model::number::parse_int;
use crate::model::slot::has_several_slots;

/// A row of the command table.
#[derive(Debug)]
pub struct Command {
    /// In lower case. A subcommand is named like `client|id`.
    pub name: &'static str,
    /// The number of arguments including the name. -n means at least n.
    pub arity: i32,
    /// Decides where the command runs and when it is rejected.
    pub flags: Flags,
    /// The rows of the subcommands, if any. The first argument selects one.
    pub subcommands: &'static [Self],
    keys: Keys,
    /// What a user needs for each key. The last item covers all further keys.
    permissions: &'static [Permissions],
    pub(crate) group: Group,
    pub(crate) cost: CostClass,
    /// The function that runs a data command. `None` for the others.
    handler: Option<Handler>,
}

/// The family of a command. Redis calls it a group, but it has nothing to do with a replicated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    Generic,
    String,
    Hash,
    List,
    Set,
    SortedSet,
    Bitmap,
    HyperLogLog,
    Geo,
    Stream,
    PubSub,
    Transactions,
    /// Commands of the other stores, which the application runs.
    Stores,
    Scripting,
    Connection,
    Server,
    Cluster,
}

/// Builds rows from `name arity Cost [FLAGS] keys`, then optionally `=> family::function(extra arguments)` or
/// `, SUBCOMMANDS`. `Cost` is an optional [`CostClass`].
///
/// A write needs the permission `W` for its keys and a read `R`, unless the row says otherwise: `[FLAGS; PERMISSIONS]`.
macro_rules! commands {
    ($group:ident: $(
        $name:literal $arity:literal $($cost:ident)? [$($flag:ident)* $(; $($right:ident)+)?] $keys:expr
        $(=> $family:ident::$function:ident($($extra:expr),*))? $(, $subcommands:ident)?;
    )*) => {
        &[$(Command {
            $(handler: Some(|cx, args| $family::$function(cx, args $(, $extra)*)),)?
            $(cost: super::CostClass::$cost,)?
            $(subcommands: $subcommands,)?
            $(permissions: &[$(super::Permissions::$right),+],)?
            ..Command::new($name, $arity, Flags(0 $(| Flags::$flag.0)*), $keys, Group::$group)
        }),*]
    };
}
use commands;

impl Command {
    /// Finds the command or subcommand of a request and checks the number of arguments.
    ///
    /// # Errors
    /// Redis' reply for an unknown name or a wrong number of arguments.
    pub fn resolve(args: &[&[u8]]) -> Result<&'static Self, Error> {
        let command = Self::lookup(args)?;
        let needed = command.arity.unsigned_abs() as usize;
        let fits = if command.arity < 0 { args.len() >= needed } else { args.len() == needed };
        if fits { Ok(command) } else { Err(Error::arity(command.name)) }
    }

    /// Finds a top-level command, ignoring case.
    pub fn find(name: &[u8]) -> Option<&'static Self> {
        // A hash table of all commands, built at the first call.
        static INDEX: LazyLock<[Vec<&Command>; BUCKETS]> = LazyLock::new(|| {
            let hashed: Vec<_> = Command::all().map(|command| (bucket(command.name.as_bytes()), command)).collect();
            std::array::from_fn(|at| {
                hashed.iter().filter_map(|&(hash, command)| (hash == at).then_some(command)).collect()
            })
        });
        INDEX.get(bucket(name))?.iter().copied().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Iterates over the top-level commands.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        data::COMMANDS.iter().chain(server::COMMANDS).copied().flatten()
    }

    /// Iterates over the commands and their subcommands.
    pub fn rows() -> impl Iterator<Item = &'static Self> {
        Self::all().flat_map(|command| [command].into_iter().chain(command.subcommands))
    }

    /// Whether the command concerns all keys of a database.
    pub(crate) fn spans_slots(&self) -> bool {
        matches!(
            self.name,
            "dbsize" | "keys" | "scan" | "randomkey" | "flushdb" | "flushall" | "swapdb" | "cluster|slot-stats"
        )
    }

    /// Whether the request works only while one group has several slots of the selected database: those of its keys, or
    /// all. A command with one key costs one comparison.
    #[inline]
    pub(crate) fn needs_several_slots(&self, args: &[&[u8]]) -> bool {
        match self.keys {
            Keys::Range(0, ..) => false,
            Keys::Range(first, last, _) if first == last => false,
            // `WATCH` asks each group for its own keys.
            _ if !self.is_data() && !self.runs_script() => false,
            _ => self.option_with_key_pattern(args).is_some() || has_several_slots(self.keys(args)),
        }
    }

    /// Whether `Keyspace::execute` runs the command.
    pub fn is_data(&self) -> bool {
        self.handler.is_some()
    }

    /// Whether the command may change data.
    pub fn is_write(&self) -> bool {
        self.flags.contains(Flags::WRITE)
    }

    /// Iterates over the keys of a request. It does not include keys that `SORT` finds through patterns.
    pub fn keys<'a, 'b>(&self, args: &'b [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> + use<'a, 'b> {
        self.keys.extract(args)
    }

    /// The first key, the last key and the step, as `COMMAND INFO` reports them.
    pub fn key_range(&self) -> (i32, i32, i32) {
        self.keys.range()
    }

    /// The family, as `COMMAND DOCS` reports it.
    pub fn group(&self) -> &'static str {
        match self.group {
            Group::Generic => "generic",
            Group::String => "string",
            Group::Hash => "hash",
            Group::List => "list",
            Group::Set => "set",
            Group::SortedSet => "sorted-set",
            Group::Bitmap => "bitmap",
            Group::HyperLogLog => "hyperloglog",
            Group::Geo => "geo",
            Group::Stream => "stream",
            Group::PubSub => "pubsub",
            Group::Transactions => "transactions",
            Group::Stores => "stores",
            Group::Scripting => "scripting",
            Group::Connection => "connection",
            Group::Server => "server",
            Group::Cluster => "cluster",
        }
    }

    /// Like [`Self::resolve`], for any number of arguments.
    #[inline]
    pub(crate) fn lookup(args: &[&[u8]]) -> Result<&'static Self, Error> {
        let command = args.first().and_then(|name| Self::find(name)).ok_or_else(|| unknown_command(args))?;
        if let ([_, ..], [_, name, ..]) = (command.subcommands, args) { command.subcommand(name) } else { Ok(command) }
    }

    /// Like [`Self::find`], but also takes a name such as `client|id`.
    pub(crate) fn find_row(name: &[u8]) -> Option<&'static Self> {
        let mut parts = name.splitn(2, |byte| *byte == b'|');
        let command = Self::find(parts.next()?)?;
        parts.next().map_or(Some(command), |name| command.subcommand(name).ok())
    }

    /// Whether the request waits if it finds nothing.
    #[inline]
    pub(crate) fn may_block(&self, args: &[&[u8]]) -> bool {
        if !self.flags.contains(Flags::BLOCKING) {
            return false;
        }
        if self.acquires_fill() {
            return args.last().and_then(|wait_ms| parse_int(wait_ms)) != Some(0);
        }
        // `XREAD` and `XREADGROUP` wait only with the option `BLOCK`.
        self.stream_read(args).is_none_or(|read| read.timeout_ms.is_some())
    }

    /// Whether the command is `FILL.GET`. It counts as a read, but its miss changes the keyspace.
    #[inline]
    pub(crate) fn acquires_fill(&self) -> bool {
        self.name == "fill.get"
    }

    /// Whether the command writes, or may get a fill token.
    pub(crate) fn may_change_keyspace(&self) -> bool {
        self.is_write() || self.acquires_fill()
    }

    /// Returns the arguments if this is a valid `XREAD` or `XREADGROUP`.
    pub(crate) fn stream_read<'a, 'b>(&self, args: &'b [&'a [u8]]) -> Option<Read<'a, 'b>> {
        self.keys.stream_read(args)
    }

    /// Whether the command runs or manages scripts or functions.
    pub(crate) fn is_scripting(&self) -> bool {
        self.group == Group::Scripting && !self.name.ends_with("help")
    }

    /// Whether the command is `EVAL`, `EVALSHA`, `FCALL`, or the form of one that only reads.
    pub(crate) fn runs_script(&self) -> bool {
        self.group == Group::Scripting && self.has_keys()
    }

    /// Whether the command belongs to another store, so that only the application can run it.
    pub(crate) fn is_foreign(&self) -> bool {
        self.group == Group::Stores
    }

    pub(crate) fn changes_functions(&self) -> bool {
        self.group == Group::Scripting && self.is_write()
    }

    /// Whether the command takes very little time if its request and reply are short. The server does not time such a
    /// command, because reading the clock would add much to it.
    #[inline]
    pub(crate) fn is_quick(&self) -> bool {
        self.group == Group::String && self.name != "lcs"
    }

    #[inline]
    pub(crate) fn kind(&self) -> CommandKind {
        CommandKind { name: self.name, is_write: self.is_write(), is_blocking: self.flags.contains(Flags::BLOCKING) }
    }

    pub(crate) fn has_keys(&self) -> bool {
        !matches!(self.keys, Keys::Range(0, ..))
    }

    const fn new(name: &'static str, arity: i32, flags: Flags, keys: Keys, group: Group) -> Self {
        let flags = if matches!(keys, Keys::Range(..)) { flags } else { Flags(flags.0 | Flags::MOVABLEKEYS.0) };
        let permissions = if flags.contains(Flags::WRITE) { &[Permissions::W] } else { &[Permissions::R] };
        Self {
            name,
            arity,
            flags,
            subcommands: &[],
            keys,
            permissions,
            group,
            cost: CostClass::Ordinary,
            handler: None,
        }
    }

    fn subcommand(&self, name: &[u8]) -> Result<&'static Self, Error> {
        let is_named = |row: &&Self| row.name.as_bytes().split_at(self.name.len() + 1).1.eq_ignore_ascii_case(name);
        self.subcommands.iter().find(is_named).ok_or_else(|| {
            let advice = format!("'. Try {} HELP.", self.name.to_uppercase());
            Error::join(&[b"ERR unknown subcommand '", excerpt(name, QUOTED_MAX), advice.as_bytes()])
        })
    }
}

/// Borrows stored arguments in the form that a parser returns.
pub(crate) fn slices(args: &[Bytes]) -> Vec<&[u8]> {
    args.iter().map(|arg| &**arg).collect()
}

/// Splits the words that follow a count of `TXN.EXEC` into that many and the rest. The error is a reply.
pub(crate) fn split_command<'a, T>(count: &[u8], words: &'a [T]) -> Result<(&'a [T], &'a [T]), String> {
    let Some(count @ 1..) = parse_int(count).and_then(|count| usize::try_from(count).ok()) else {
        let found = printable(count);
        return Err(format!("ERR expected the number of words of the next command, but found '{found}'"));
    };
    let too_few = || format!("ERR the count {count} exceeds the number of words after it, {}", words.len());
    words.split_at_checked(count).ok_or_else(too_few)
}

/// Hashes a name for [`Command::find`]. Setting bit 5 makes upper and lower case equal.
fn bucket(name: &[u8]) -> usize {
    name.iter().take(32).fold(0, |hash, byte| (hash * 31 + usize::from(byte | 0x20)) % BUCKETS)
}

/// Builds Redis' reply to an unknown command, which quotes the first arguments.
fn unknown_command(args: &[&[u8]]) -> Error {
    let mut quoted = Vec::new();
    for arg in args.iter().skip(1) {
        let Some(capacity @ 1..) = QUOTED_MAX.checked_sub(quoted.len()) else { break };
        quoted.extend([b"'", excerpt(arg, capacity), b"' "].concat());
    }
    let name = excerpt(args.first().copied().unwrap_or_default(), QUOTED_MAX);
    let lead = if args.len() > 1 { "', with args beginning with: " } else { "'" };
    Error::join(&[b"ERR unknown command '", name, lead.as_bytes(), &quoted])
}

/// Cuts the text at `len_max` or at its first NUL, as C's `%.*s` does.
fn excerpt(text: &[u8], len_max: usize) -> &[u8] {
    text.split_at(text.iter().take(len_max).take_while(|&&byte| byte != 0).count()).0
}

const BUCKETS: usize = 512;
const QUOTED_MAX: usize = 128;
