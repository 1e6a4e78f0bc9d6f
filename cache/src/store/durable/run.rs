//! Runs the commands of a batch, and pauses between two of them if the budget is used up.
//!
//! Where a run pauses depends on the caller. What it does to the keyspace does not.
//!
//! A batch that writes is held to the limit on work, in the same way on every replica:
//!
//! - A transaction is estimated as a whole, and refused before it changes anything.
//! - A pipeline ends once it has used a small part of the limit, and the client's member sends the rest again. A longer
//!   command is therefore alone in its entry. It is refused if it is above the limit, unless it only removes or reads.
//! - The commit of scripts was held to the limit while they ran.

use bytes::Buf as _;

use super::cost::{Cost, copy_cost, cost_of, only_removes};
use super::{Batch, Budget, End, LockedKeys, Replies, Stamp};
use crate::model::classes::Class;
use crate::model::command::{Call, Command, Flags};
use crate::model::error::Error;
use crate::model::families::Outcome;
use crate::model::hash::{Hasher, Rng};
use crate::model::keyspace::{Keyspace, Policy, STREAM_NODE_ENTRIES};
use crate::model::number::parse_int;
use crate::model::resp::{BULK_BYTES_MAX, Parser, Protocol, Writer};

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
    kind: Kind,
    /// The estimate of a transaction, or of the commands of a pipeline that have run.
    work: u64,
    /// What reads and what writes may still [spend](crate::model::keyspace::View::spend). Only one replica runs the reads.
    spare_work: [u64; 2],
    read_work_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It writes, and is held to this limit.
    Limited(u64),
    /// It is a commit of scripts, or a short read.
    Unlimited,
    /// It only reads, and does not run here.
    LongRead,
    /// It belongs to a transaction across stores, which can no longer be refused. It is `Limited` once it has begun.
    Checked,
}

impl Run {
    /// Without `replies_wanted`, reads are skipped and the replies are empty.
    pub fn new(batch: Batch, stamp: Stamp, replies_wanted: bool) -> Self {
        let seed = batch.speculation.as_ref().map_or(stamp.seed, |speculation| speculation.seed);
        let (selected, seeds) = (batch.database(batch.db.into()), command_seeds(seed));
        let replies = Replies::default();
        Self {
            batch,
            stamp,
            has_begun: false,
            replies_wanted,
            replies,
            write_reply_bytes: 0,
            selected,
            seeds,
            kind: Kind::Unlimited,
            work: 0,
            spare_work: [u64::MAX; 2],
            read_work_max: u64::MAX,
        }
    }

    /// For a `MULTI` that has passed [`Durable::check`](super::Durable::check). It runs to its end.
    pub(crate) fn checked(batch: Batch, stamp: Stamp, replies_wanted: bool) -> Self {
        Self { kind: Kind::Checked, ..Self::new(batch, stamp, replies_wanted) }
    }

    /// Leaves a read that takes more than `budget` to the caller: see [`Self::finish`].
    #[must_use]
    pub fn with_read_budget(self, budget: Budget) -> Self {
        Self { read_work_max: budget.0, ..self }
    }

    /// Returns the replies.
    ///
    /// # Errors
    /// Returns a long read, which has not run. Pass it to [`Checkpoint::read`](super::Checkpoint::read).
    pub fn finish(self) -> Result<Replies, Box<Batch>> {
        if self.kind == Kind::LongRead { Err(Box::new(self.batch)) } else { Ok(self.replies) }
    }

    /// The estimate of a write, as far as it has run.
    pub fn work(&self) -> u64 {
        self.work
    }

    /// For a read that does not go through the log.
    pub(super) fn on_this_replica(self, keyspace: &Keyspace) -> Self {
        Self { spare_work: [keyspace.work_max; 2], ..self }
    }

    /// Finds the long reads that need no closer look, which would take long itself.
    pub(super) fn classify(&mut self, keyspace: &Keyspace) {
        let is_fetch = self.batch.speculation.as_ref().is_some_and(|basis| !basis.commits());
        if is_fetch && self.batch.commands.is_empty() && self.batch.cost(keyspace) > self.read_work_max {
            self.kind = Kind::LongRead;
        }
    }

    pub(super) fn starting_cost(&self, keyspace: &Keyspace) -> u64 {
        if self.kind == Kind::LongRead { 0 } else { self.batch.cost(keyspace) }
    }

    /// Returns the replies to the commands that have run.
    pub fn into_replies(self) -> Replies {
        self.replies
    }

    /// `before_ms` is the time of the previous entry.
    pub(super) fn begin(&mut self, keyspace: &mut Keyspace, locked_keys: &LockedKeys, before_ms: u64) {
        let (batch, now_ms) = (&self.batch, self.now_ms());
        let bytes_max = if batch.bytes_max == 0 { 0 } else { batch.bytes_max.saturating_add(keyspace.headroom()) };
        keyspace.set_limit(bytes_max, Policy::default());
        self.has_begun = true;
        if self.kind == Kind::Checked {
            let work_max = keyspace.work_max;
            (self.kind, self.spare_work) = (Kind::Limited(work_max), [work_max; 2]);
            self.work = batch.estimate(keyspace, now_ms, work_max);
            return;
        }
        let version = |db: u32, key| Some(keyspace.version(batch.database(db.into())?, key, now_ms));
        if !batch.belongs_to(keyspace) || locked_keys.blocks(batch) {
            self.replies.end = End::Moved;
        } else if batch.multi && keyspace.is_full() && batch.has(Flags::DENYOOM) {
            self.replies.end = End::OutOfMemory;
        } else if batch.watches.iter().any(|watch| version(watch.db, &watch.key) != Some(watch.version))
            || batch.speculation.as_ref().is_some_and(|basis| !basis.holds(keyspace, before_ms, self.stamp.now_ms))
        {
            self.replies.end = End::WatchFailed;
        }
        if self.replies.end != End::Complete {
            self.kind = Kind::Unlimited;
        } else if self.batch.speculation.is_none() {
            self.limit(keyspace);
        }
    }

    fn limit(&mut self, keyspace: &Keyspace) {
        let (now_ms, work_max) = (self.now_ms(), keyspace.work_max);
        if !self.batch.has(Flags::WRITE) {
            if !self.replies_wanted {
                self.batch.commands.clear();
            } else if self.batch.estimate(keyspace, now_ms, self.read_work_max) > self.read_work_max {
                self.kind = Kind::LongRead;
            } else if self.read_work_max != u64::MAX {
                self.spare_work = [work_max; 2];
            }
        } else {
            (self.kind, self.spare_work) = (Kind::Limited(work_max), [work_max; 2]);
            self.work = if self.batch.multi { self.batch.estimate(keyspace, now_ms, work_max) } else { 0 };
            if self.work > work_max {
                self.replies.end = End::TooMuchWork;
            }
        }
    }

    /// Returns false if the budget does not cover the next command.
    pub(super) fn proceed(&mut self, keyspace: &mut Keyspace, budget: &mut Budget) -> bool {
        let (mut parser, commands) = (Parser::default(), self.batch.commands.clone());
        let mut unfetched = commands.len();
        while self.replies.end == End::Complete
            && self.kind != Kind::LongRead
            && !(self.may_end_early() && self.write_reply_bytes > PIPELINE_REPLY_BYTES)
            && let Ok(Some(args)) = parser.parse(commands.split_at(commands.len() - self.batch.commands.len()).1)
        {
            let rest = &self.batch.commands;
            if rest.len() <= unfetched && args.consumed < rest.len() {
                unfetched = rest.len() - self.selected.map_or(0, |db| keyspace.prefetch_requests(db, rest));
            }
            let command = Command::resolve(&args);
            let call = command.as_ref().ok().and_then(|command| self.call(command, &args));
            let is_skipped = call.is_none_or(|call| !self.replies_wanted && !self.runs_everywhere(call.command));
            let limit = if let (Kind::Limited(max), false) = (self.kind, self.batch.multi) { Some(max) } else { None };
            let needs_cost = limit.is_some() || !is_skipped && *budget != Budget::UNLIMITED;
            let cost = call.filter(|_| needs_cost).map(|call| cost_of(keyspace, call)).unwrap_or_default();
            let mut is_refused = false;
            if let (Some(work_max), Some(Call { command, .. })) = (limit, call) {
                let is_long = self.work.saturating_add(cost.total()) > work_max / PIPELINE_PARTS;
                if is_long && self.may_end_early() {
                    break;
                }
                if is_long && !command.is_write() && self.replies_wanted && cost.work > self.read_work_max {
                    self.batch.commands.truncate(args.consumed);
                    // The stated flags include those of the writes that were just cut off.
                    self.batch.flags = None;
                    self.kind = Kind::LongRead;
                    break;
                }
                is_refused = cost.work > work_max && command.is_write() && !only_removes(command);
            }
            if !budget.spend(|| if is_skipped || is_refused { args.consumed as u64 } else { cost.total() }) {
                return false;
            }
            let (start, used_bytes) = (self.replies.bytes.len(), keyspace.used_bytes());
            let command = if is_refused { Err(Error::TOO_MUCH_WORK) } else { command };
            let spent = self.execute_metered(keyspace, command, &args);
            if limit.is_some() {
                self.work = self.work.saturating_add(Cost { work: cost.work.saturating_add(spent), ..cost }.total());
            }
            // One element can be much larger than the average, and one bit can extend a string by megabytes.
            let growth = keyspace.used_bytes().saturating_sub(used_bytes);
            if !budget.spend(|| copy_cost((self.replies.bytes.len() - start) as u64 + growth) + spent) {
                *budget = Budget(0);
            }
            self.end_reply(start, call.is_some_and(|call| self.runs_everywhere(call.command)));
            self.batch.commands.advance(args.consumed);
        }
        if let (Some(speculation), true, End::Complete) =
            (&self.batch.speculation, self.replies_wanted && self.kind != Kind::LongRead, self.replies.end)
        {
            self.replies = Replies { bytes: speculation.findings(keyspace, self.stamp.now_ms), ..Replies::default() };
        }
        true
    }

    /// Returns the work of a write that its estimate could not foresee.
    fn execute_metered(
        &mut self,
        keyspace: &mut Keyspace,
        command: Result<&'static Command, Error>,
        args: &[&[u8]],
    ) -> u64 {
        let (is_write, start) = (command.as_ref().is_ok_and(|command| command.is_write()), self.replies.bytes.len());
        let [for_reads, for_writes] = self.spare_work;
        keyspace.spare_work.set(if is_write { for_writes } else { for_reads });
        // An estimate takes elements to be of average size. These commands can copy the largest again and again.
        let is_exhausted = |command: &Command| for_writes == 0 && returns_and_keeps(command);
        self.execute(
            keyspace,
            command.and_then(|c| if is_exhausted(c) { Err(Error::TOO_MUCH_WORK) } else { Ok(c) }),
            args,
        );
        let left = keyspace.spare_work.replace(u64::MAX);
        if !is_write {
            self.spare_work = [left, for_writes];
            return 0;
        }
        self.spare_work = [for_reads, left.saturating_sub(2 * (self.replies.bytes.len() - start) as u64)];
        for_writes - left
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
        keyspace.stream_node_entries = match self.batch.stream_node_entries {
            0 => STREAM_NODE_ENTRIES,
            entries => entries,
        };
        keyspace.has_blocked = self.batch.has_blocked;
        match (command, call) {
            (Err(error), _) => out.error(error),
            (Ok(command), _) if command.name == "select" => select(args, &self.batch, &mut self.selected, &mut out),
            (Ok(_), None) => out.error(Error::NO_SUCH_DB),
            _ if may_skip && !self.replies_wanted => {}
            _ if may_skip && is_full => out.error("ERR the replies exceed 512 MiB"),
            (Ok(command), _) if keyspace.exceeds(ceiling) && can_grow(command) => out.error(Error::OOM),
            (Ok(_), Some(call)) => {
                keyspace.no_touch = self.batch.no_touch;
                if let Outcome::Blocked { timeout_ms } = keyspace.execute(call, &mut out) {
                    self.replies.end = End::Blocked { timeout_ms };
                }
                keyspace.no_touch = false;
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
        !self.batch.multi && !self.replies.ends.is_empty()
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

fn returns_and_keeps(command: &Command) -> bool {
    matches!(command.name, "lmove" | "blmove" | "rpoplpush" | "brpoplpush" | "xreadgroup" | "xclaim" | "xautoclaim")
}

fn select(args: &[&[u8]], batch: &Batch, selected: &mut Option<u8>, out: &mut Writer<'_>) {
    let Some(db) = selected_db(args, batch) else { return out.error(Error::NO_SUCH_DB) };
    *selected = Some(db);
    out.ok();
}

/// Returns `None` if the request names no database.
pub(super) fn selected_db(args: &[&[u8]], batch: &Batch) -> Option<u8> {
    batch.database(parse_int(args.last()?)?)
}

/// A pipeline takes at most one part in this many of the limit on work.
const PIPELINE_PARTS: u64 = 16;
/// A pipeline ends once its writes have returned this much, so that no popped element has to be dropped.
const PIPELINE_REPLY_BYTES: usize = 1 << 20;
/// How far a transaction may exceed the memory limit. Without a bound, a short entry could exhaust the memory of every
/// member, and again at each restart.
pub(crate) const OVERSHOOT_BYTES_MAX: u64 = 128 << 20;
