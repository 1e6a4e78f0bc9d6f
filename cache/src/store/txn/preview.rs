//! Computes what the steps of a transaction will return without changing a key, and later applies their changes.
//!
//! A step is either plain (a read, write or deletion of one key) or a Redis command. A `Part` covers one class.
//!
//! A transaction must know that a branch can run before any store changes. So [`Part::preview`] simulates the steps on
//! an [`Overlay`], and [`Part::write`] replays only their writes on the keyspace.
//!
//! The owner calls this file for all memory-class steps, and puts the results into the log entry, because no other
//! member could compute them. Every replica calls it for the durable steps if all of them are plain. Otherwise they run
//! as a batch of commands, in `commit.rs`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Compare, Preview, SetOutcome, Step, StepResult, Txn, TxnError, Watched};
use crate::model::classes::Class;
use crate::model::command::Call;
use crate::model::error::Error;
use crate::model::families::strings::SetOptions;
use crate::model::keyspace::{Access, Keyspace};
use crate::model::resp::{Protocol, Writer};

/// The compares and steps that concern one class.
pub(super) struct Part<'a> {
    pub(super) txn: &'a Txn,
    pub(super) class: Class,
    pub(super) now_ms: u64,
}

/// A keyspace as it will be after some steps.
struct Overlay<'a> {
    keyspace: &'a Keyspace,
    now_ms: u64,
    /// The keys that earlier steps have written. `None` represents a deletion.
    written: BTreeMap<(u8, &'a [u8]), Option<Found<'a>>>,
    /// What the steps may still read.
    bytes_left: usize,
    sets: Vec<SetOutcome>,
}

/// What a step finds at a key that exists.
#[derive(Clone, Copy)]
struct Found<'a> {
    /// The value, or `None` if it is of another type.
    string: Option<&'a [u8]>,
    deadline: Option<u64>,
}

/// Whether the keyspace is within its memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Memory {
    Available,
    /// A step that adds data is an error.
    Full,
}

impl Part<'_> {
    /// Whether the compares and watches of this class hold.
    ///
    /// `epoch` is the owner's term, which only the memory class has. A watch from another group or term
    /// fails, because its version means nothing here.
    pub(super) fn compares_hold(&self, keyspace: &Keyspace, group: u32, epoch: Option<u64>) -> bool {
        let Self { txn, class, now_ms } = *self;
        // `in_class` returns the same database number, or `None` for the other class, which is not checked here.
        let holds = |compare: &Compare| {
            txn.in_class(compare.db, class).is_none_or(|db| compare.holds(keyspace.peek(db, &compare.key, now_ms)))
        };
        let is_unchanged = |watch: &Watched| {
            txn.in_class(watch.db, class).is_none_or(|db| {
                watch.group == group
                    && watch.epoch == epoch
                    && keyspace.version(db, &watch.key, now_ms) == watch.version
            })
        };
        txn.compares.iter().all(holds) && txn.watches.iter().all(is_unchanged)
    }

    /// Returns what the steps of a branch would return.
    pub(super) fn preview(&self, keyspace: &Keyspace, succeeded: bool, memory: Memory) -> Result<Preview, TxnError> {
        let bytes_left = if self.class == Class::Memory { MEMORY_READ_BYTES_MAX } else { DURABLE_READ_BYTES_MAX };
        let mut overlay = Overlay { keyspace, now_ms: self.now_ms, written: BTreeMap::new(), bytes_left, sets: vec![] };
        let protocol = if self.txn.resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut results = Vec::new();
        for (db, step) in self.txn.steps(succeeded, self.class) {
            if memory == Memory::Full && step.adds_data() {
                return Err(TxnError::OutOfMemory);
            }
            let result = if step.is_command() { overlay.command(db, step, protocol) } else { overlay.step(db, step) };
            results.push(result?);
        }
        Ok(Preview { results, error: None, sets: overlay.sets })
    }

    /// Applies the changes of a branch.
    ///
    /// `sets` comes from the preview, and decides what each `SET` does. A key may have expired or been evicted since,
    /// but the replies have been decided.
    pub(super) fn write(&self, keyspace: &mut Keyspace, succeeded: bool, sets: &[SetOutcome]) {
        let mut sets = sets.iter();
        for (db, step) in self.txn.steps(succeeded, self.class) {
            let mut db = keyspace.view(db, self.now_ms, Access::Write);
            db.freshness = self.txn.freshness();
            // This names only the notification of a stored value. A deletion always notifies as `del`.
            db.report_as(('$', "set"));
            // `None` on the left is a plain step, which deletes if it has no value. `Some` is a Redis command.
            match (step.request().as_ref().map(|(command, args)| (command.name, args.as_slice())), &step.value) {
                (None, _) if !step.writes => {}
                (None, Some(value)) => db.set(&step.key, value, step.deadline(self.now_ms)),
                (None, None) => {
                    db.delete(&step.key);
                }
                (Some(("del" | "unlink", [_, keys @ ..])), _) => {
                    for key in keys {
                        db.delete(key);
                    }
                }
                (Some(("invalidate", [_, keys @ ..])), _) => {
                    for key in keys {
                        db.invalidate(key);
                    }
                }
                (Some(("set", [_, key, value, options @ ..])), _) => {
                    let Some(outcome) = sets.next().filter(|outcome| outcome.is_stored) else { continue };
                    db.set(key, value, outcome.deadline);
                    if SetOptions::parse(options).is_ok_and(|options| options.sets_time()) {
                        db.notify(('g', "expire"), key);
                    }
                }
                (Some(_), _) => {}
            }
        }
    }
}

impl<'a> Overlay<'a> {
    /// Simulates a step that is not a Redis command.
    fn step(&mut self, db: u8, step: &'a Step) -> Result<StepResult, TxnError> {
        let found = self.find(db, &step.key);
        let value = found.filter(|_| step.reads).map(|found| found.string.ok_or(TxnError::WrongType)).transpose()?;
        self.count_read(value.map_or(0, <[u8]>::len))?;
        if step.writes {
            let deadline = step.deadline(self.now_ms);
            let new = step.value.as_deref().map(|value| Found { string: Some(value), deadline });
            self.written.insert((db, &step.key), new);
        }
        Ok(StepResult { existed: found.is_some(), value: value.map(Bytes::copy_from_slice), reply: Bytes::new() })
    }

    /// Simulates one of the commands that a memory database allows. An error of the command is only its reply.
    fn command(&mut self, db: u8, step: &'a Step, protocol: Protocol) -> Result<StepResult, TxnError> {
        let (command, args) = step.request().ok_or(TxnError::MemoryCommand)?;
        let call = Call { command, args: &args, db, now_ms: self.now_ms, in_multi: true };
        // A key that is bound to the key-value store (`cache.bind`) cannot be set here, and must be loaded before a
        // read. `DEL` is always allowed, because it only drops the cached value.
        let allowed = self.keyspace.check_bound_keys(&call);
        let mut reply = Vec::new();
        let mut out = Writer::new(&mut reply, protocol);
        let result = match (command.name, args.as_slice()) {
            ("get", [_, key]) => {
                let value = allowed.and_then(|()| string_of(self.find(db, key)));
                self.count_read(value.as_ref().map_or(0, |value| value.unwrap_or_default().len()))?;
                value.map(|value| out.optional(value))
            }
            ("set", [_, key, value, options @ ..]) => {
                let outcome = allowed.and_then(|()| self.set(db, key, value, options, &mut out));
                self.count_read(out.buffer.len())?;
                self.sets.push(outcome.clone().unwrap_or_default());
                outcome.map(drop)
            }
            ("del" | "unlink" | "invalidate", [_, keys @ ..]) => {
                let mut deleted = 0;
                for key in keys {
                    deleted += usize::from(self.delete(db, key));
                }
                out.count(deleted);
                Ok(())
            }
            _ => return Err(TxnError::MemoryCommand),
        };
        if let Err(error) = result {
            out.error(error);
        }
        Ok(StepResult { reply: reply.into(), ..StepResult::default() })
    }

    /// Simulates a `SET`. It must decide and reply like [`strings::set`](crate::model::families::strings::set).
    fn set(
        &mut self,
        db: u8,
        key: &'a [u8],
        value: &'a [u8],
        options: &[&[u8]],
        out: &mut Writer<'_>,
    ) -> Result<SetOutcome, Error> {
        let options = SetOptions::parse(options)?;
        let found = self.find(db, key);
        let deadline = options.expiry.deadline_at(self.keyspace, self.now_ms, "set", || found?.deadline)?;
        let is_stored = options.allows(string_of(found).transpose())?;
        match (options.returns_old, is_stored) {
            (true, _) => out.optional(string_of(found)?),
            (false, true) => out.ok(),
            (false, false) => out.null(),
        }
        if is_stored {
            self.written.insert((db, key), Some(Found { string: Some(value), deadline }));
        }
        Ok(SetOutcome { is_stored, deadline })
    }

    /// Simulates a deletion, and returns whether the key existed.
    fn delete(&mut self, db: u8, key: &'a [u8]) -> bool {
        let existed = self.find(db, key).is_some();
        self.written.insert((db, key), None);
        existed
    }

    fn find(&self, db: u8, key: &'a [u8]) -> Option<Found<'a>> {
        let Some(written) = self.written.get(&(db, key)) else {
            let entry = self.keyspace.peek(db, key, self.now_ms)?;
            return Some(Found { string: entry.string().ok(), deadline: entry.deadline() });
        };
        // An earlier `SET` with `EXAT` or `PXAT` may have given a deadline in the past, and later steps must then miss
        // the key. Such a deadline is a wall-clock time, so `resolve` converts it to the elapsed time of `now_ms`.
        written.filter(|found| found.deadline.is_none_or(|deadline| self.keyspace.resolve(deadline) >= self.now_ms))
    }

    fn count_read(&mut self, bytes: usize) -> Result<(), TxnError> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(TxnError::TooLarge)?;
        Ok(())
    }
}

fn string_of(found: Option<Found<'_>>) -> Result<Option<&[u8]>, Error> {
    found.map(|found| found.string.ok_or(Error::WRONG_TYPE)).transpose()
}

/// The limit on the values read from the memory class. They travel in the log entry, because the member that replies to
/// the client may not be the owner.
const MEMORY_READ_BYTES_MAX: usize = 1 << 20;
/// The limit on the values read from the durable class, which every member copies.
const DURABLE_READ_BYTES_MAX: usize = 32 << 20;
