//! Runs the commands of a batch, and pauses between two of them if the budget is used up.
//!
//! Where a run pauses depends on the caller. What it does to the keyspace does not.

use bytes::Buf as _;

use super::cost::copy_cost;
use super::{Batch, Budget, End, Replies, Stamp};
use crate::command::{Call, Command, Flags, Outcome};
use crate::error::Error;
use crate::hash::{Hasher, Rng};
use crate::keyspace::{Class, Keyspace, Policy};
use crate::number::parse_int;
use crate::resp::{BULK_BYTES_MAX, Parser, Protocol, Writer};

/// A logged batch on its way through [`Durable::resume`](super::Durable::resume).
#[derive(Debug)]
pub struct Run {
    /// Holds the commands that have not run yet.
    pub(super) batch: Batch,
    pub(super) stamp: Stamp,
    pub(super) has_begun: bool,
    replies_wanted: bool,
    replies: Replies,
    /// The size of the replies to writes, which every replica knows.
    write_reply_bytes: usize,
    selected: Option<u8>,
    seeds: Rng,
}

impl Run {
    /// Without `replies_wanted`, reads are skipped and the replies are empty.
    pub fn new(batch: Batch, stamp: Stamp, replies_wanted: bool) -> Self {
        let seed = batch.speculation.as_ref().map_or(stamp.seed, |speculation| speculation.seed);
        let (selected, seeds) = (batch.database(batch.db.into()), command_seeds(seed));
        let (batch, replies) = (batch.with_current_numbers(), Replies::default());
        Self { batch, stamp, has_begun: false, replies_wanted, replies, write_reply_bytes: 0, selected, seeds }
    }

    /// Returns the replies to the commands that have run.
    pub fn into_replies(self) -> Replies {
        self.replies
    }

    /// `before_ms` is the time of the previous entry.
    pub(super) fn begin(&mut self, keyspace: &mut Keyspace, before_ms: u64) {
        let (batch, now_ms) = (&self.batch, self.now_ms());
        keyspace.set_limit(batch.bytes_max, Policy::default());
        let version = |db: u32, key| Some(keyspace.version(batch.database(db.into())?, key, now_ms));
        if !keyspace.holds_batch(batch) {
            self.replies.end = End::Moved;
        } else if batch.multi && keyspace.is_full() && batch.has(Flags::DENYOOM) {
            self.replies.end = End::OutOfMemory;
        } else if batch.watches.iter().any(|watch| version(watch.db, &watch.key) != Some(watch.version))
            || batch.speculation.as_ref().is_some_and(|basis| !basis.holds(keyspace, before_ms, self.stamp.now_ms))
        {
            self.replies.end = End::WatchFailed;
        }
        self.has_begun = true;
    }

    /// Returns false if the budget does not cover the next command.
    pub(super) fn proceed(&mut self, keyspace: &mut Keyspace, budget: &mut Budget) -> bool {
        let (mut parser, commands) = (Parser::default(), self.batch.commands.clone());
        while self.replies.end == End::Complete
            && !(self.may_end_early() && self.write_reply_bytes > PIPELINE_REPLY_BYTES)
            && let Ok(Some(args)) = parser.parse(commands.split_at(commands.len() - self.batch.commands.len()).1)
        {
            let command = Command::resolve(&args);
            let call = command.as_ref().ok().filter(|command| self.replies_wanted || self.runs_everywhere(command));
            let call = call.and_then(|command| self.call(command, &args));
            if !budget.spend(|| call.map_or(args.consumed as u64, |call| keyspace.cost_of(call))) {
                return false;
            }
            let (start, used_bytes) = (self.replies.bytes.len(), keyspace.used_bytes());
            self.execute(keyspace, command, &args);
            // One element can be much larger than the average, and one bit can extend a string by megabytes.
            let growth = keyspace.used_bytes().saturating_sub(used_bytes) as usize;
            if !budget.spend(|| copy_cost(self.replies.bytes.len() - start + growth)) {
                *budget = Budget(0);
            }
            self.end_reply(start, call.is_some_and(|call| self.runs_everywhere(call.command)));
            self.batch.commands.advance(args.consumed);
        }
        if let (Some(speculation), true, End::Complete) =
            (&self.batch.speculation, self.replies_wanted, self.replies.end)
        {
            self.replies = Replies { bytes: speculation.findings(keyspace, self.stamp.now_ms), ..Replies::default() };
        }
        true
    }

    fn execute(&mut self, keyspace: &mut Keyspace, command: Result<&'static Command, Error>, args: &[&[u8]]) {
        let call = command.as_ref().ok().and_then(|command| self.call(command, args));
        let call = call.filter(|call| keyspace.classes.of(call.db) == Class::Durable);
        let may_skip = call.is_some_and(|call| !self.runs_everywhere(call.command));
        let is_full = self.replies.bytes.len() > BULK_BYTES_MAX;
        let Batch { resp3, bytes_max, .. } = self.batch;
        let ceiling = if bytes_max == 0 { 0 } else { bytes_max.saturating_add(OVERSHOOT_BYTES_MAX) };
        let mut out = Writer::new(&mut self.replies.bytes, if resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        // Each command has its own seed, so a skipped read does not shift the choices of a later write.
        keyspace.rng = Rng(self.seeds.next());
        (keyspace.stream_node_entries, keyspace.has_blocked) = (self.batch.stream_node_entries, self.batch.has_blocked);
        match (command, call) {
            (Err(error), _) => out.error(error),
            (Ok(command), _) if command.name == "select" => select(args, &self.batch, &mut self.selected, &mut out),
            (Ok(_), None) => out.error(Error::NO_SUCH_DB),
            _ if may_skip && !self.replies_wanted => {}
            _ if may_skip && is_full => out.error("ERR the replies exceed 512 MiB"),
            (Ok(command), _) if keyspace.exceeds(ceiling) && can_grow(command) => out.error(Error::OOM),
            (Ok(_), Some(call)) => {
                if let Outcome::Blocked { timeout_ms } = keyspace.execute(call, &mut out) {
                    self.replies.end = End::Blocked { timeout_ms };
                }
            }
        }
    }

    /// A read that blocks ends the batch. If a replica skipped it, only that replica would run the writes after it.
    fn runs_everywhere(&self, command: &Command) -> bool {
        command.is_write() || (command.flags.contains(Flags::BLOCKING) && !self.batch.multi)
    }

    fn end_reply(&mut self, start: usize, ran_everywhere: bool) {
        if ran_everywhere {
            self.write_reply_bytes += self.replies.bytes.len() - start;
        }
        if !self.replies_wanted || self.batch.speculation.is_some() {
            self.replies.bytes.clear();
        } else if ran_everywhere && start > BULK_BYTES_MAX && !self.may_end_early() {
            // The command had to run, because the other replicas skip reads and have shorter replies.
            self.replies.bytes.truncate(start);
            self.replies.bytes.extend(b"-ERR the command ran, but the replies exceed 512 MiB\r\n");
        }
        if self.replies.end == End::Complete {
            self.replies.ends.push(self.replies.bytes.len());
        }
    }

    fn call<'a>(&self, command: &'static Command, args: &'a [&'a [u8]]) -> Option<Call<'a>> {
        Some(Call { command, args, db: self.selected?, now_ms: self.now_ms(), in_multi: self.batch.multi })
    }

    fn now_ms(&self) -> u64 {
        self.batch.speculation.as_ref().map_or(self.stamp.now_ms, |speculation| speculation.now_ms)
    }

    pub(super) fn may_end_early(&self) -> bool {
        !self.batch.multi && self.batch.revision > 0 && !self.replies.ends.is_empty()
    }
}

/// Yields one seed for each command of a batch, including `SELECT`.
pub(crate) fn command_seeds(seed: u64) -> Rng {
    Rng(Hasher(seed).long(b"commands"))
}

/// Redis lets consumers of a stream work when memory is full, although their pending entries take more.
pub(crate) fn can_grow(command: &Command) -> bool {
    command.flags.contains(Flags::DENYOOM) || matches!(command.name, "xreadgroup" | "xclaim" | "xautoclaim")
}

fn select(args: &[&[u8]], batch: &Batch, selected: &mut Option<u8>, out: &mut Writer<'_>) {
    let Some(db) = args.last().and_then(|arg| batch.database(parse_int(arg)?)) else {
        return out.error(Error::NO_SUCH_DB);
    };
    *selected = Some(db);
    out.ok();
}

/// A pipeline ends once its writes have returned this much, so that no popped element has to be dropped.
const PIPELINE_REPLY_BYTES: usize = 1 << 20;
/// How far a transaction may exceed the memory limit. Without a bound, a short entry could exhaust the memory of every
/// member, and again at each restart.
pub(crate) const OVERSHOOT_BYTES_MAX: u64 = 128 << 20;
