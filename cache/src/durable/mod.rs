//! The durable class: a keyspace as a replicated state machine.
//!
//! The log holds commands, not their effects. Effects would need an owner that runs ahead of the log and undoes its
//! work after a lost election. Commands need no owner: any member proposes them, the log's sessions make them
//! exactly-once, and an election only delays them. In return, a command must do the same on every replica:
//!
//! 1. Time and random numbers come from the log entry's [`Stamp`], and the memory limit from the [`Batch`].
//! 2. The hash seed is replicated, and order and sizes do not depend on history (see `table.rs` and `value/`).
//! 3. Only the log expires keys. A read that would be the first to see a key as expired goes through the log. Otherwise
//!    a member with a slower clock could show the key again.
//! 4. What a write command does is part of the log format. A change needs a new operation number.

mod batch;

use std::ops::ControlFlow;

pub use batch::{Batch, End, Replies, Watch};
use bytes::Bytes;

use crate::command::{Call, Command, Flags, Outcome};
use crate::error::{Error, FormatError};
use crate::hash::{Hasher, Rng};
use crate::keyspace::{Class, DATABASES, Keyspace, Policy, RowLoader};
use crate::number::parse_int;
use crate::resp::{BULK_BYTES_MAX, Parser, Protocol, Writer};

/// One replica of databases 8 to 15. It never evicts.
#[derive(Debug)]
pub struct Durable {
    keyspace: Keyspace,
    /// The time of the last applied entry, or `None` before the first.
    clock_ms: Option<u64>,
    has_new_rows: bool,
}

/// What the leader adds to a log entry.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// Milliseconds since 1970. It must not decrease from one entry to the next.
    pub now_ms: u64,
    /// A random number. The first entry's number also seeds the hash function.
    pub seed: u64,
}

/// Rebuilds a [`Durable`] from its rows.
#[derive(Debug, Default)]
pub struct Loader(RowLoader);

impl Durable {
    /// Applies a logged batch. Without `replies_wanted`, reads are skipped and the replies are empty.
    pub fn apply(&mut self, batch: &Batch, stamp: Stamp, replies_wanted: bool) -> Replies {
        self.advance(stamp).expire(stamp.now_ms, EXPIRED_PER_BATCH);
        self.run(batch, stamp, replies_wanted)
    }

    /// Runs a batch without the log. Returns `None` if it must be logged: it writes, or it depends on a key that has
    /// expired by the local clock `now_ms` but not yet by the log's.
    pub fn read(&mut self, batch: &Batch, now_ms: u64) -> Option<Replies> {
        if batch.has(Flags::WRITE) || !batch.watches.is_empty() {
            return None;
        }
        let stamp = Stamp { now_ms: now_ms.max(self.clock_ms()), seed: self.keyspace.rng.next() };
        self.keyspace.hidden_deadline.set(None);
        let replies = self.run(batch, stamp, true);
        self.keyspace.hidden_deadline.get().is_none_or(|deadline| deadline < self.clock_ms()).then_some(replies)
    }

    /// Applies a logged request to remove up to `keys_max` expired keys.
    pub fn expire(&mut self, stamp: Stamp, keys_max: usize) {
        self.advance(stamp).expire(stamp.now_ms, keys_max);
    }

    /// Gives access to versions and figures.
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// The time of the last applied entry.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms.unwrap_or(0)
    }

    /// See [`Keyspace::take_ready`]. Call it after every [`Self::apply`].
    pub fn take_ready(&mut self) -> Vec<(u8, Bytes)> {
        self.keyspace.take_ready()
    }

    /// Passes each row that has changed since the last call to `put`. `None` deletes the row.
    pub fn take_rows(&mut self, put: impl FnMut(Vec<u8>, Option<Vec<u8>>)) {
        if std::mem::take(&mut self.has_new_rows) {
            self.keyspace.take_rows(self.clock_ms(), put);
        }
    }

    /// Equal on replicas that have applied the same entries, and 0 before the first change.
    pub fn digest(&self) -> u64 {
        self.keyspace.digest()
    }

    /// Begins to apply an entry.
    pub(crate) fn advance(&mut self, stamp: Stamp) -> &mut Keyspace {
        if self.clock_ms.replace(stamp.now_ms).is_none() {
            self.keyspace = Keyspace::with_journal(stamp.seed, 0);
        }
        self.has_new_rows = true;
        &mut self.keyspace
    }

    fn run(&mut self, batch: &Batch, stamp: Stamp, replies_wanted: bool) -> Replies {
        let mut replies = Replies::default();
        self.keyspace.set_limit(batch.bytes_max, Policy::default());
        if let Some(end) = self.obstacle(batch, stamp.now_ms) {
            return Replies { end, ..replies };
        }
        let protocol = if batch.resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut selected = durable_db(batch.db.into());
        let mut seeds = Rng(Hasher(stamp.seed).long(b"commands"));
        let ceiling = if batch.bytes_max == 0 { 0 } else { batch.bytes_max.saturating_add(OVERSHOOT_BYTES_MAX) };
        let blocked = batch.try_for_each(|args| {
            let start = replies.bytes.len();
            let mut out = Writer::new(&mut replies.bytes, protocol);
            // Each command has its own seed, so a skipped read does not shift the choices of a later write.
            self.keyspace.rng = Rng(seeds.next());
            match (Command::resolve(args), selected) {
                (Err(error), _) => out.error(error),
                (Ok(command), _) if command.name == "select" => select(args, &mut selected, &mut out),
                (Ok(_), None) => out.error(Error::NO_SUCH_DB),
                (Ok(command), _) if !replies_wanted && !command.is_write() => {}
                (Ok(command), _) if command.flags.contains(Flags::DENYOOM) && self.keyspace.exceeds(ceiling) => {
                    out.error(Error::OOM)
                }
                (Ok(command), Some(db)) => {
                    let call = Call { command, args, db, now_ms: stamp.now_ms, in_multi: batch.multi };
                    if let Outcome::Blocked { timeout_ms } = self.keyspace.execute(call, &mut out) {
                        return ControlFlow::Break(End::Blocked { timeout_ms });
                    }
                }
            }
            if !replies_wanted {
                replies.bytes.clear();
            }
            // The command must still run, because the other replicas skip reads and have shorter replies.
            if start > BULK_BYTES_MAX {
                replies.bytes.truncate(start);
                Writer::new(&mut replies.bytes, protocol).error("ERR the command ran, but the replies exceed 512 MiB");
            }
            replies.ends.push(replies.bytes.len());
            ControlFlow::Continue(())
        });
        Replies { end: blocked.break_value().unwrap_or_default(), ..replies }
    }

    /// Returns the reason, if any, why no command of the batch may run.
    fn obstacle(&self, batch: &Batch, now_ms: u64) -> Option<End> {
        if batch.multi && self.keyspace.is_full() && batch.has(Flags::DENYOOM) {
            return Some(End::OutOfMemory);
        }
        let version = |watch: &Watch| Some(self.keyspace.version(durable_db(watch.db.into())?, &watch.key, now_ms));
        batch.watches.iter().any(|watch| version(watch) != Some(watch.version)).then_some(End::WatchFailed)
    }
}

impl Default for Durable {
    fn default() -> Self {
        Self { keyspace: Keyspace::with_journal(0, 0), clock_ms: None, has_new_rows: false }
    }
}

impl Loader {
    /// Adds the next row. Rows must come in ascending order of their keys.
    ///
    /// # Errors
    /// If the row is malformed or out of place.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), FormatError> {
        self.0.add(key, value)
    }

    /// Returns the replica, which is empty if there were no rows.
    ///
    /// # Errors
    /// If a collection has no elements.
    pub fn finish(self) -> Result<Durable, FormatError> {
        let Some((keyspace, clock_ms)) = self.0.finish()? else { return Ok(Durable::default()) };
        Ok(Durable { keyspace, clock_ms: Some(clock_ms), has_new_rows: false })
    }
}

impl Batch {
    /// Whether one of the commands has these flags. O(commands).
    pub fn has(&self, flags: Flags) -> bool {
        let found = self.try_for_each(|args| match Command::resolve(args) {
            Ok(command) if command.flags.contains(flags) => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        });
        found.is_break()
    }

    fn try_for_each<B>(&self, mut visit: impl FnMut(&[&[u8]]) -> ControlFlow<B>) -> ControlFlow<B> {
        let (mut parser, mut rest) = (Parser::default(), &*self.commands);
        while let Ok(Some(request)) = parser.parse(rest) {
            visit(&request)?;
            rest = rest.split_at(request.consumed).1;
        }
        ControlFlow::Continue(())
    }
}

fn select(args: &[&[u8]], selected: &mut Option<u8>, out: &mut Writer<'_>) {
    let Some(db) = args.last().and_then(|arg| durable_db(parse_int(arg)?)) else { return out.error(Error::NO_SUCH_DB) };
    *selected = Some(db);
    out.ok();
}

fn durable_db(number: i64) -> Option<u8> {
    u8::try_from(number).ok().filter(|&db| db < DATABASES && Class::of(db) == Class::Durable)
}

/// Under steady writes this removes expired keys without extra log entries.
const EXPIRED_PER_BATCH: usize = 32;
/// How far a transaction may exceed the memory limit. Without a bound, a short entry could exhaust the memory of every
/// member, and again at each restart.
const OVERSHOOT_BYTES_MAX: u64 = 128 << 20;
