//! Runs one data command on a keyspace.
//!
//! Every data command, from a client, a script or the log, passes [`Keyspace::execute`]. It performs the checks that
//! all commands share, and then calls the handler from the command table. It rejects new data above the memory limit,
//! and keys of another group.

use super::reach::swapped_databases;
use super::slot_stats::parse_slot;
use super::{Command, Flags};
use crate::model::error::Error;
use crate::model::families::{Context, Outcome};
use crate::model::keyspace::{Access, Event, Keyspace};
use crate::model::number::parse_int;
use crate::model::partition::SlotSet;
use crate::model::resp::Writer;
use crate::model::slot::slot;

/// A command with everything that its result depends on.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// What [`Command::resolve`] returned for `args`.
    pub command: &'static Command,
    /// The whole request, including the command's name.
    pub args: &'a [&'a [u8]],
    /// The selected database.
    pub db: u8,
    /// Milliseconds on a clock that never steps. The offset of [`Keyspace::set_wall_offset`] turns it into the
    /// wall-clock time.
    pub now_ms: u64,
    /// Whether the command is inside a transaction. It then never blocks, and the caller has checked the memory limit
    /// beforehand.
    pub in_multi: bool,
}

impl Keyspace {
    /// Runs a command for which [`Command::is_data`] is true, or one of the three subcommands of `CLUSTER` that count
    /// or list keys. Any other gets an error reply.
    pub fn execute(&mut self, call: Call<'_>, out: &mut Writer<'_>) -> Outcome {
        let (Some(handler), [_, args @ ..]) = (call.command.handler, call.args) else {
            // These subcommands of `CLUSTER` have no handler, but need the keys.
            if call.command.name.ends_with("keysinslot") {
                self.keys_in_slot(call, out);
            } else if call.command.name == "cluster|slot-stats" {
                self.slot_stats(call.db, call.now_ms, call.args, out);
            } else {
                out.error(format!("ERR '{}' is not a data command", call.command.name));
            }
            return Outcome::Done;
        };

        // A request is routed by the keys that it names, which misses the patterns of `SORT`.
        if self.share.slots.as_ref().is_some_and(|slots| slots.lacks_keys_of(call.db, call.command, call.args)) {
            out.error(Error::OTHER_GROUP);
            return Outcome::Done;
        }
        if call.command.flags.contains(Flags::DENYOOM) && !call.in_multi && self.is_full() {
            out.error(Error::OOM);
            return Outcome::Done;
        }

        if self.wants_notifications() && call.command.is_write() {
            self.begin_notifications(event_of(call.command));
        }
        // Keys that came from disk or from another keyspace have no access time, so `OBJECT IDLETIME` counts from the
        // first command after that.
        self.loaded_at_ms.get_or_insert(call.now_ms);
        let start = out.buffer.len();
        let mut cx = Context {
            rng: self.rng,
            db: self.view(call.db, call.now_ms, if call.command.is_write() { Access::Write } else { Access::Read }),
            out: out.reborrow(),
            command: call.command.kind(),
            may_block: !call.in_multi,
            outcome: Outcome::Done,
        };
        if let Err(error) = handler(&mut cx, args) {
            // The handler may have written a part of its reply.
            cx.out.discard_from(start);
            cx.out.error(error);
        }
        let Context { rng, outcome, .. } = cx;
        self.rng = rng;
        outcome
    }

    /// Runs `CLUSTER COUNTKEYSINSLOT` and `CLUSTER GETKEYSINSLOT`. It visits all keys.
    fn keys_in_slot(&self, call: Call<'_>, out: &mut Writer<'_>) {
        let Some(numbers) = call.args.iter().skip(2).map(|arg| parse_int(arg)).collect::<Option<Vec<_>>>() else {
            return out.error("ERR value is not an integer or out of range");
        };
        let wanted = call.args.get(2).and_then(|slot| parse_slot(slot));
        let keys = self.keys(call.db, call.now_ms).filter(|key| Some(slot(key)) == wanted);
        match *numbers {
            [_] if wanted.is_some() => out.count(keys.count()),
            [_] => out.error("ERR Invalid slot"),
            [_, count] if wanted.is_some() && count >= 0 => out.bulks(keys.take(count as usize).collect::<Vec<_>>()),
            _ => out.error("ERR Invalid slot or number of keys"),
        }
    }
}

impl SlotSet {
    /// Whether the command names a key that is not in the set, or needs a whole database that is not. `db` is selected.
    pub(crate) fn lacks_keys_of(&self, db: u8, command: &Command, args: &[&[u8]]) -> bool {
        if command.name == "swapdb" {
            return swapped_databases(args).any(|db| !self.has_all_of(db));
        }
        !self.contains_keys_of(db, command, args)
            || (command.option_with_key_pattern(args).is_some() && !self.has_all_of(db))
    }

    fn contains_keys_of(&self, db: u8, command: &Command, args: &[&[u8]]) -> bool {
        command.keys_with_databases(db, args).all(|(db, key)| self.contains_key(db, key))
    }

    /// Whether the command reached the right group, if that has only these keys. `db` is selected.
    ///
    /// `digest` is a hash of the slots that the sender expects here. A command such as `DBSIZE` goes to every group. Each
    /// must have the expected slots, or keys would be missed or counted twice.
    pub(crate) fn serves_command(&self, db: u8, command: &Command, args: &[&[u8]], digest: u64) -> bool {
        match args {
            _ if command.name == "flushall" => digest == self.digest(),
            _ if command.name == "swapdb" => !self.lacks_keys_of(db, command, args),
            _ if db != self.database() && (command.spans_slots() || command.name.ends_with("keysinslot")) => {
                self.has_all_of(db) && digest == Self::DIGEST_OF_ALL
            }
            _ if command.spans_slots() => digest == self.digest(),
            [_, _, slot, ..] if command.name.ends_with("keysinslot") => {
                // Any group can reject an invalid slot.
                parse_slot(slot).is_none_or(|slot| self.contains(slot))
            }
            _ => self.contains_keys_of(db, command, args),
        }
    }
}

/// Returns the keyspace notification for a command's changes. With `None`, only the events that the handler names
/// itself are sent.
fn event_of(command: &Command) -> Option<Event> {
    let class = match command.group() {
        "string" | "bitmap" | "hyperloglog" => '$',
        "list" => 'l',
        "set" => 's',
        "hash" => 'h',
        "sorted-set" | "geo" => 'z',
        "stream" => 't',
        _ => 'g',
    };
    let name = match command.name {
        "sort" => return Some(('l', "sortstore")),
        // Triune's own command, which stores a value after a miss.
        "fill.set" => return Some(('$', "set")),
        "xack" | "xackdel" | "xdelex" | "xclaim" | "xautoclaim" | "xreadgroup" | "xgroup|createconsumer" => {
            return None;
        }
        "setnx" | "setex" | "psetex" | "getset" | "mset" | "msetnx" | "msetex" | "bitop" => "set",
        "incr" | "decr" | "decrby" => "incrby",
        "bitfield" => "setbit",
        "pfmerge" => "pfadd",
        "lpushx" => "lpush",
        "rpushx" => "rpush",
        "hmset" | "hsetnx" | "hsetex" => "hset",
        "georadius" | "georadiusbymember" => "georadiusstore",
        "xgroup|create" => "xgroup-create",
        "xgroup|setid" => "xgroup-setid",
        "xgroup|destroy" => "xgroup-destroy",
        "xgroup|delconsumer" => "xgroup-delconsumer",
        name => name,
    };
    Some((class, name))
}
