//! Runs the commands of a batch, and pauses between two of them if the budget is used up.
//!
//! Work is estimated in `cost.rs`, and has two bounds. The budget is local, and says how much fits into one turn of the
//! member's loop. The work limit is replicated, and says how long one entry may delay the log.
//!
//! [`Durable`](super::Durable) calls [`BatchExecution::begin`] once, and then [`BatchExecution::proceed`] until it
//! returns true. Where an execution pauses depends on the caller. What it does to the keyspace does not.
//!
//! Every replica runs the writes. Only the replica whose member waits for the replies also runs the reads, unless the
//! replies go into a receipt (`receipts.rs`).
//!
//! A batch that writes is subject to the work limit, in the same way on every replica:
//!
//! - A transaction is estimated as a whole, and rejected before it changes anything.
//! - A pipeline ends once it has used a small fraction of the limit, and the client's member resends the rest. A longer
//!   command is therefore alone in its entry. It is rejected if it is above the limit, unless it only removes or reads,
//!   or its client is exempt.
//! - The sections of a batch, one for each connection, share the allowance of one pipeline: see `sections.rs`.
//! - The commit of scripts was checked in their speculation: see `scripting/draft.rs`.

use std::mem;

use bytes::Buf as _;

use super::cost::{Cost, copy_cost, cost_of};
use super::receipts::PendingReceipt;
use super::sections::Sections;
use super::{Batch, Budget, End, LockedKeys, Replies, Stamp};
use crate::model::command::{Call, Command, Flags};
use crate::model::error::Error;
use crate::model::families::Outcome;
use crate::model::hash::{Hasher, Rng};
use crate::model::keyspace::{FillMode, Freshness, Keyspace, STREAM_NODE_ENTRIES};
use crate::model::number::parse_int;
use crate::model::resp::{Parser, Protocol, Writer};

/// A logged batch that [`Durable::resume`](super::Durable::resume) is applying.
#[derive(Debug)]
pub struct BatchExecution {
    /// The batch, with only the commands that have not run yet.
    pub(super) batch: Batch,
    pub(super) stamp: Stamp,
    pub(super) has_begun: bool,
    /// Whether a read that skips the log would have got a fill token. Its replies are void then.
    pub(super) needs_log: bool,
    /// Whether this member waits for the replies.
    has_client: bool,
    /// Whether this replica computes the replies although another member waits for them.
    keeps_replies: bool,
    /// Set from the start of a forwarded write to its end.
    receipt: Option<PendingReceipt>,
    /// Whether the replies may share large strings with the keyspace.
    makes_splices: bool,
    replies: Replies,
    /// The size of the replies to writes, which every replica knows.
    write_reply_bytes: usize,
    /// The current database. `None` if the batch began with an invalid number.
    selected: Option<u8>,
    /// Yields the seed of each command.
    seeds: Rng,
    kind: Kind,
    /// Whether the batch is a part of a transaction across stores.
    is_checked: bool,
    /// Whether the batch is a rehearsal or repeats one. No key may be removed between the two.
    pub(super) is_rehearsed: bool,
    /// The estimate of a transaction, or of the commands of a pipeline that have run.
    work: u64,
    work_reserve: WorkReserve,
    /// A read above this estimate is a [`Kind::LongRead`]. `u64::MAX` means that no read is.
    read_work_max: u64,
    /// Set while a section runs. `batch` and `replies` are then those of that section.
    sections: Option<Box<Sections>>,
}

/// The result of a [`BatchExecution`].
#[derive(Debug)]
pub enum BatchOutcome {
    /// The batch has its replies.
    Executed(Replies),
    /// The batch is a read above the budget, and has not run. Pass it to [`Checkpoint::read`](super::Checkpoint::read).
    LongRead(Box<Batch>),
}

/// Whether a replica computes the replies of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyPolicy {
    /// A client waits at this member.
    Collect,
    /// No client waits here, but one may ask for the replies later. Reads do not count as accesses.
    Keep,
    /// No client waits here, so reads are skipped and the replies are empty.
    Discard,
}

impl ReplyPolicy {
    /// Collects the replies only if a client waits for them.
    pub const fn collect_if(client_waits: bool) -> Self {
        if client_waits { Self::Collect } else { Self::Discard }
    }
}

/// What commands may still [spend](crate::model::keyspace::View::spend) on work that no estimate foresees.
///
/// Reads count separately, because only one replica runs them and the writes must do the same on all.
#[derive(Clone, Copy, Debug)]
struct WorkReserve {
    for_reads: u64,
    for_writes: u64,
}

/// What the work limit means for the next command of a pipeline.
enum Verdict {
    Run,
    /// The command is a write above the limit, and gets an error.
    Reject,
    /// The pipeline has used its share of the limit. The client's member resends the rest.
    EndEarly,
    /// The command is a read that uses the pipeline's whole share. It is the first, and will be the only one.
    ReadAlone,
}

/// How the work limit applies to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A batch that writes, with its limit.
    Limited(u64),
    /// A commit of scripts, or a short read.
    Unlimited,
    /// A read that is too long for the member's turn. It does not run here.
    LongRead,
    /// A part of a transaction across stores, which can no longer be rejected. It is `Limited` once it has begun,
    /// unless it has the writes of scripts.
    Checked,
}

impl WorkReserve {
    const fn each(work: u64) -> Self {
        Self { for_reads: work, for_writes: work }
    }
}

impl BatchExecution {
    /// Prepares to run a batch.
    pub fn new(batch: Batch, stamp: Stamp, reply_policy: ReplyPolicy) -> Self {
        let seed = batch.read_set.as_ref().map_or(stamp.seed, |read_set| read_set.seed);
        let selected = batch.database(batch.db.into());
        let seeds = command_seeds(seed);
        let replies = Replies::default();
        Self {
            batch,
            stamp,
            has_begun: false,
            needs_log: false,
            has_client: reply_policy == ReplyPolicy::Collect,
            keeps_replies: reply_policy == ReplyPolicy::Keep,
            receipt: None,
            makes_splices: false,
            replies,
            write_reply_bytes: 0,
            selected,
            seeds,
            kind: Kind::Unlimited,
            is_checked: false,
            is_rehearsed: false,
            work: 0,
            work_reserve: WorkReserve::each(u64::MAX),
            read_work_max: u64::MAX,
            sections: None,
        }
    }

    /// Prepares to run a `MULTI` that has passed [`Durable::check`](super::Durable::check). It runs to completion.
    pub(crate) fn checked(batch: Batch, stamp: Stamp, reply_policy: ReplyPolicy) -> Self {
        Self { kind: Kind::Checked, is_checked: true, ..Self::new(batch, stamp, reply_policy) }
    }

    /// Like [`Self::checked`], for a batch that has had no error in a speculation. No limit applies any more.
    pub(crate) fn rehearsed(batch: Batch, stamp: Stamp, reply_policy: ReplyPolicy) -> Self {
        let batch = Batch { bytes_max: 0, group_bytes_max: None, no_work_limit: true, ..batch };
        Self { is_rehearsed: true, ..Self::checked(batch, stamp, reply_policy) }
    }

    /// Leaves a read that takes more than `budget` to the caller: see [`Self::finish`].
    #[must_use]
    pub fn with_read_budget(self, budget: Budget) -> Self {
        Self { read_work_max: budget.0, ..self }
    }

    /// Ends the execution.
    pub fn finish(self) -> BatchOutcome {
        if self.kind == Kind::LongRead {
            BatchOutcome::LongRead(Box::new(self.batch))
        } else {
            BatchOutcome::Executed(self.replies)
        }
    }

    /// The estimate of a write, as far as it has run.
    pub(crate) fn work(&self) -> u64 {
        self.work
    }

    /// Prepares a read that does not go through the log, and so skips [`Self::begin`].
    pub(super) fn on_this_replica(self, keyspace: &Keyspace) -> Self {
        Self { work_reserve: WorkReserve::each(keyspace.work_max), makes_splices: self.batch.accepts_splices, ..self }
    }

    /// Returns the replies to the commands that have run.
    pub fn into_replies(self) -> Replies {
        self.replies
    }

    /// Checks whether the batch may run, and decides how the work limit applies to it.
    ///
    /// `before_ms` is the time of the previous entry.
    pub(super) fn begin(&mut self, keyspace: &mut Keyspace, locked_keys: &LockedKeys, before_ms: u64) {
        // 0 means no limit. Writes may exceed any other by some headroom, while the leader's evictions catch up.
        let bytes_max = match self.batch.keyspace_bytes_max() {
            0 => 0,
            stated => stated.saturating_add(keyspace.headroom()),
        };
        // A replica never evicts by itself. The leader logs which keys to evict.
        keyspace.set_limit(bytes_max);
        self.has_begun = true;

        // This comes before any check of slots and locks. A receipt stays in its group when the slots move.
        if let Some(replies) = self.check_receipt(keyspace) {
            self.batch.commands.clear();
            self.replies = replies;
            return;
        }

        if self.kind == Kind::Checked && self.batch.read_set.is_some() {
            self.kind = Kind::Unlimited;
        } else if self.kind == Kind::Checked {
            self.set_limit(keyspace.work_max);
            // The estimate is only for the member's status, and a rehearsal has its own.
            if !self.is_rehearsed {
                self.work = self.batch.estimate(keyspace, self.now_ms(), keyspace.work_max);
            }
        } else if let Some(end) = self.reason_not_to_run(keyspace, locked_keys, before_ms) {
            self.replies.end = end;
            // Nothing runs, and that is what an inquiry concludes from a missing receipt.
            self.receipt = None;
        } else if !self.batch.sections.is_empty() {
            let sections = Box::new(Sections::take_from(&mut self.batch));
            self.begin_section(keyspace, sections);
        } else if self.batch.read_set.is_none() {
            self.choose_kind(keyspace);
        }
    }

    /// Returns the result if the batch's receipt decides it. Otherwise a batch that writes will store one.
    fn check_receipt(&mut self, keyspace: &mut Keyspace) -> Option<Replies> {
        let receipt = self.batch.receipt.take()?;
        if let Some(replies) = receipt.earlier_result(keyspace) {
            return Some(replies);
        }
        if self.batch.commands.is_empty() {
            return Some(receipt.fence(keyspace, self.stamp.now_ms));
        }
        // A batch that only reads can run again.
        let bytes_max = self.batch.keyspace_bytes_max();
        self.receipt = self.batch.may_change_keyspace().then(|| PendingReceipt::new(*receipt, keyspace, bytes_max));
        None
    }

    fn reason_not_to_run(&self, keyspace: &Keyspace, locked_keys: &LockedKeys, before_ms: u64) -> Option<End> {
        let batch = &self.batch;
        if batch.is_stale || !batch.belongs_to(keyspace.share.slots.as_ref()) || locked_keys.blocks(batch) {
            return Some(End::TryAgain);
        }
        if let Some(end) = self.reason_to_discard(keyspace) {
            return Some(end);
        }
        let is_stale = batch.read_set.as_ref().is_some_and(|it| !it.is_valid(keyspace, before_ms, self.stamp.now_ms));
        is_stale.then_some(End::WatchFailed)
    }

    /// Checks the memory for a transaction, and its watches.
    fn reason_to_discard(&self, keyspace: &Keyspace) -> Option<End> {
        let batch = &self.batch;
        if batch.multi && keyspace.is_full() && batch.has(Flags::DENYOOM) {
            return Some(End::OutOfMemory);
        }

        let version = |db: u32, key| Some(keyspace.version(batch.database(db.into())?, key, self.now_ms()));
        let has_changed = batch.watches.iter().any(|watch| version(watch.db, &watch.key) != Some(watch.version));
        has_changed.then_some(End::WatchFailed)
    }

    /// Makes the next section the current one. Ends the batch if there is none, or if it does not fit into the entry.
    fn begin_section(&mut self, keyspace: &Keyspace, mut sections: Box<Sections>) {
        if self.write_reply_bytes > PIPELINE_REPLY_BYTES || !sections.load_next(&mut self.batch) {
            return self.end_with(sections.results);
        }
        self.selected = self.batch.database(self.batch.db.into());
        self.set_limit(keyspace.work_max);

        let entry_work_max = keyspace.work_max / PIPELINE_PARTS;
        if let Some(end) = self.reason_to_discard(keyspace) {
            self.replies.end = end;
        } else if self.batch.multi {
            self.work = self.work.saturating_add(self.batch.estimate(keyspace, self.now_ms(), entry_work_max));
            if self.work > entry_work_max {
                return self.end_with(sections.results);
            }
        }
        self.sections = Some(sections);
    }

    /// Keeps the result of the current section, and continues to the next.
    fn end_section(&mut self, keyspace: &Keyspace, mut sections: Box<Sections>) {
        let replies = mem::take(&mut self.replies);
        let has_ended_early = replies.end == End::Complete && !self.batch.commands.is_empty();
        if has_ended_early {
            if !replies.ends.is_empty() {
                sections.results.push(replies);
            }
            return self.end_with(sections.results);
        }

        // Each section gets a new work reserve. A pipeline has already added what it has spent to the entry's work.
        if self.batch.multi {
            self.work = self.work.saturating_add(keyspace.work_max.saturating_sub(self.work_reserve.for_writes));
        }
        sections.reply_bytes += replies.total_bytes();
        sections.results.push(replies);
        self.begin_section(keyspace, sections);
    }

    /// Ends a batch with the results of its sections.
    fn end_with(&mut self, sections: Vec<Replies>) {
        self.batch.commands.clear();
        self.replies = Replies { sections, ..Replies::default() };
    }

    /// Applies the work limit to a batch of a client.
    fn choose_kind(&mut self, keyspace: &Keyspace) {
        let now_ms = self.now_ms();
        let work_max = keyspace.work_max;
        if self.batch.may_change_keyspace() {
            self.set_limit(work_max);
            self.work = if self.batch.multi { self.batch.estimate(keyspace, now_ms, work_max) } else { 0 };
            if self.work > work_max {
                self.replies.end = End::TooMuchWork;
            }
        } else if !self.has_client {
            // The batch only reads, and its client is at another member.
            self.batch.commands.clear();
        } else if self.batch.estimate(keyspace, now_ms, self.read_work_max) > self.read_work_max {
            // A long read waits for a flush and copies all its keys. The start of a long pipeline may need neither.
            let all_bytes = self.batch.commands.len();
            self.shorten_pipeline();
            if self.batch.commands.len() < all_bytes {
                return self.choose_kind(keyspace);
            }
            self.kind = Kind::LongRead;
        } else if self.read_work_max != u64::MAX {
            // With a read budget, the read runs in the member's turn, so its unforeseen work is limited too. Without
            // one it is on another thread, and may take as long as it needs.
            self.work_reserve = WorkReserve::each(work_max);
        }
    }

    /// Drops the commands of a pipeline beyond [`SHORT_PIPELINE_COMMANDS`]. Its sender then resends them.
    fn shorten_pipeline(&mut self) {
        if self.batch.multi {
            return;
        }
        let mut parser = Parser::default();
        let mut bytes = 0;
        for _ in 0..SHORT_PIPELINE_COMMANDS {
            let Ok(Some(args)) = parser.parse(self.batch.commands.split_at(bytes).1) else { return };
            bytes += args.consumed;
        }
        self.batch.commands.truncate(bytes);
    }

    fn set_limit(&mut self, work_max: u64) {
        self.kind = Kind::Limited(work_max);
        self.work_reserve = WorkReserve::each(if self.batch.no_work_limit { u64::MAX } else { work_max });
    }

    /// Runs commands until the batch ends. Returns false if the budget does not cover the next command.
    pub(super) fn proceed(&mut self, keyspace: &mut Keyspace, budget: &mut Budget) -> bool {
        while self.run_commands(keyspace, budget) {
            let Some(sections) = self.sections.take() else {
                if let Some(receipt) = self.receipt.take() {
                    receipt.store(keyspace, self.stamp.now_ms, &self.replies);
                }
                return true;
            };
            self.end_section(keyspace, sections);
        }
        false
    }

    /// Like [`Self::proceed`], but stops at the end of the current section.
    fn run_commands(&mut self, keyspace: &mut Keyspace, budget: &mut Budget) -> bool {
        // The estimate of a command reads this too, and must not see the value of an earlier batch.
        keyspace.stream_node_entries = match self.batch.stream_node_entries {
            0 => STREAM_NODE_ENTRIES,
            entries => entries,
        };
        let mut parser = Parser::default();
        // The arguments borrow from this handle, so that `self.batch.commands` can advance meanwhile.
        let commands = self.batch.commands.clone();
        // The bytes at the end of the batch whose keys have not been prefetched.
        let mut unfetched = commands.len();
        while self.may_continue()
            && let Ok(Some(args)) = parser.parse(commands.split_at(commands.len() - self.batch.commands.len()).1)
        {
            let rest = &self.batch.commands;
            let has_more_commands = args.consumed < rest.len();
            if rest.len() <= unfetched && has_more_commands {
                unfetched = rest.len() - self.selected.map_or(0, |db| keyspace.prefetch_requests(db, rest));
            }

            // Estimate the command, unless neither the limit nor the budget needs that.
            let command = Command::resolve(&args);
            let call = command.as_ref().ok().and_then(|command| self.call(command, &args));
            // A pipeline that writes must end at the same command on every replica, so it counts skipped reads too.
            let limit = self.pipeline_limit();
            let needs_cost = limit.is_some() || !self.skips(call) && *budget != Budget::UNLIMITED;
            let cost = match call {
                Some(call) if needs_cost => cost_of(keyspace, call),
                _ => Cost::default(),
            };

            let verdict = match (limit, call) {
                (Some(work_max), Some(call)) => self.judge(call.command, cost, work_max),
                _ => Verdict::Run,
            };
            let is_rejected = match verdict {
                Verdict::Run => false,
                Verdict::Reject => true,
                Verdict::EndEarly => break,
                // This is the first command, and it uses up the pipeline's share of the work limit, so the next one gets
                // `EndEarly`. A batch in which no write runs needs no receipt.
                Verdict::ReadAlone if !self.has_client || cost.work <= self.read_work_max => {
                    self.receipt = None;
                    false
                }
                // The read is above this member's budget, and runs on another thread.
                Verdict::ReadAlone => {
                    self.receipt = None;
                    self.batch.commands.truncate(args.consumed);
                    // The stated flags include those of the writes that were just cut off.
                    self.batch.flags = None;
                    self.kind = Kind::LongRead;
                    break;
                }
            };
            let is_skipped = self.skips(call);
            if !budget.spend(|| if is_skipped || is_rejected { args.consumed as u64 } else { cost.total() }) {
                return false;
            }

            let reply_start = self.replies.bytes.len();
            let replies_before = self.replies.total_bytes();
            let bytes_before = keyspace.used_bytes();
            let command = if is_rejected { Err(Error::TOO_MUCH_WORK) } else { command };
            let unforeseen = self.execute_metered(keyspace, command, &args);
            if limit.is_some() {
                self.work = self.work.saturating_add(cost.total()).saturating_add(unforeseen);
            }

            // One element can be much larger than the average, and one bit can extend a string by megabytes. So the
            // budget also pays for what the command has really copied.
            let growth = keyspace.used_bytes().saturating_sub(bytes_before);
            let reply_bytes = (self.replies.total_bytes() - replies_before) as u64;
            if !budget.spend(|| copy_cost(reply_bytes + growth) + unforeseen) {
                *budget = Budget(0);
            }
            if let Some(call) = call.filter(|call| self.has_answered_woken_pop(call.command)) {
                for key in call.command.keys(call.args) {
                    keyspace.mark_ready(call.db, key);
                }
            }
            self.end_reply(reply_start, call.is_some_and(|call| self.runs_everywhere(call.command)));
            if let Some(receipt) = &mut self.receipt
                && self.replies.end == End::Complete
            {
                let freed_bytes = bytes_before.saturating_sub(keyspace.used_bytes());
                receipt.add_reply(call.map(|call| call.command), reply_bytes, freed_bytes);
            }
            self.batch.commands.advance(args.consumed);
        }
        true
    }

    /// Whether this replica computes the replies. Otherwise it skips the reads.
    fn wants_replies(&self) -> bool {
        self.has_client || self.keeps_replies || self.receipt.as_ref().is_some_and(PendingReceipt::needs_replies)
    }

    /// Whether the command is invalid, or is a read that this replica skips.
    fn skips(&self, call: Option<Call<'_>>) -> bool {
        call.is_none_or(|call| !self.wants_replies() && !self.runs_everywhere(call.command))
    }

    fn may_continue(&self) -> bool {
        let has_enough_replies = self.write_reply_bytes > PIPELINE_REPLY_BYTES || self.has_read_enough();
        self.replies.end == End::Complete
            && self.kind != Kind::LongRead
            && !(has_enough_replies && self.may_end_early())
    }

    /// Whether a batch without writes has large replies to many commands. Only one replica runs such a batch.
    fn has_read_enough(&self) -> bool {
        let is_read = self.kind == Kind::Unlimited && self.batch.read_set.is_none();
        is_read && self.replies.total_bytes() > READ_REPLY_BYTES && self.replies.ends.len() >= SHORT_PIPELINE_COMMANDS
    }

    /// Whether the command that just ran is a pop that had blocked at this member, and now has its reply. The member
    /// must then learn what is left for its other waiters: a list or a sorted set is ready only when it is new.
    fn has_answered_woken_pop(&self, command: &Command) -> bool {
        let is_answered = self.has_client && self.replies.end == End::Complete;
        self.batch.has_blocked && is_answered && matches!(command.group(), "list" | "sorted-set")
    }

    /// Returns the work limit if it applies to each command. A transaction was estimated as a whole.
    fn pipeline_limit(&self) -> Option<u64> {
        match self.kind {
            Kind::Limited(work_max) if !self.batch.multi => Some(work_max),
            _ => None,
        }
    }

    fn judge(&self, command: &Command, cost: Cost, work_max: u64) -> Verdict {
        let is_long = self.work.saturating_add(cost.total()) > work_max / PIPELINE_PARTS;
        if is_long && (self.may_end_early() || self.sections.is_some()) {
            Verdict::EndEarly
        } else if is_long && !command.may_change_keyspace() {
            Verdict::ReadAlone
        } else if cost.work > work_max
            && command.is_write()
            && !command.cost.only_removes()
            && !self.batch.no_work_limit
        {
            Verdict::Reject
        } else {
            Verdict::Run
        }
    }

    /// Runs a command on its [`WorkReserve`]. Returns how much of that a write has spent, and 0 for a read.
    fn execute_metered(
        &mut self,
        keyspace: &mut Keyspace,
        command: Result<&'static Command, Error>,
        args: &[&[u8]],
    ) -> u64 {
        let is_write = command.as_ref().is_ok_and(|command| command.is_write());
        let reply_start = self.replies.bytes.len();
        let WorkReserve { for_reads, for_writes } = self.work_reserve;
        keyspace.work_reserve.set(if is_write { for_writes } else { for_reads });

        let command = match command {
            // An estimate assumes that elements are of average size, but these commands can return the largest
            // repeatedly. Their replies use up the work reserve, and after that they are rejected.
            Ok(command) if for_writes == 0 && returns_and_keeps(command) => Err(Error::TOO_MUCH_WORK),
            command => command,
        };
        self.execute(keyspace, command, args);

        let left = keyspace.work_reserve.replace(u64::MAX);
        if !is_write {
            self.work_reserve.for_reads = left;
            return 0;
        }
        let reply_bytes = (self.replies.bytes.len() - reply_start) as u64;
        self.work_reserve.for_writes = left.saturating_sub(2 * reply_bytes);
        for_writes - left
    }

    /// Runs one command, or rejects it with an error, and appends the reply.
    fn execute(&mut self, keyspace: &mut Keyspace, command: Result<&'static Command, Error>, args: &[&[u8]]) {
        let call = command.as_ref().ok().and_then(|command| self.call(command, args));
        let may_skip = call.is_some_and(|call| !self.runs_everywhere(call.command));
        let earlier_reply_bytes = self.sections.as_ref().map_or(0, |sections| sections.reply_bytes);
        let reply_bytes_max = self.batch.reply_bytes_max();
        let has_too_many_replies = earlier_reply_bytes + self.replies.total_bytes() > reply_bytes_max;
        // The client's replica counts the access, and the hit or miss.
        let is_for_other_member = may_skip && !self.has_client;
        let wants_replies = self.wants_replies();
        let fill_mode = self.fill_mode();
        let was_admitted = self.is_checked || self.batch.read_set.is_some();
        let bytes_max = self.batch.keyspace_bytes_max();
        // 0 means no limit.
        let ceiling = if bytes_max == 0 { 0 } else { bytes_max.saturating_add(OVERSHOOT_BYTES_MAX) };
        let protocol = if self.batch.resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let splices = self.makes_splices.then_some(&mut self.replies.splices);
        let mut out =
            Writer::new(&mut self.replies.bytes, protocol).with_splices(splices).with_bytes_max(reply_bytes_max);

        // Each command has its own seed, so a skipped read does not shift the choices of a later write.
        keyspace.rng = Rng(self.seeds.next());
        keyspace.has_blocked = self.batch.has_blocked;
        keyspace.revision = self.batch.revision;

        match (command, call) {
            (Err(error), _) => out.error(error),
            (Ok(command), _) if command.name == "select" => select(args, &self.batch, &mut self.selected, &mut out),
            (Ok(_), None) => out.error(Error::NO_SUCH_DB),
            _ if may_skip && !wants_replies => {}
            _ if may_skip && has_too_many_replies => {
                out.error(format!("LIMIT the replies exceed {} MiB", reply_bytes_max >> 20))
            }
            (Ok(command), _) if keyspace.exceeds(ceiling) && can_grow(command) => out.error(Error::OOM),
            (Ok(command), _) if !was_admitted && !keyspace.has_marks_for(command.name, args) => {
                out.error(Error::MARKS_FULL)
            }
            (Ok(_), Some(call)) => {
                keyspace.no_touch = self.batch.no_touch || is_for_other_member;
                keyspace.fill_mode = fill_mode;
                keyspace.freshness = self.batch.freshness();
                keyspace.set_local_read(may_skip || !self.has_begun);
                if let Outcome::Blocked { timeout_ms } = keyspace.execute(call, &mut out) {
                    self.replies.end = End::Blocked { timeout_ms };
                }
                keyspace.set_local_read(false);
                self.needs_log |= keyspace.fill_mode == FillMode::NeedsLog;
                keyspace.no_touch = false;
                keyspace.fill_mode = FillMode::Grant;
                keyspace.freshness = Freshness::Unknown;
            }
        }
    }

    fn fill_mode(&self) -> FillMode {
        // Only a read that skips the log runs without `begin`.
        if self.has_begun { FillMode::Grant } else { FillMode::ReadOnly }
    }

    /// Whether every replica must run the command, even if no client waits for its reply there.
    ///
    /// That includes a read that may block, because it ends the batch. If a replica skipped it, only that replica would
    /// run the writes after it.
    fn runs_everywhere(&self, command: &Command) -> bool {
        command.may_change_keyspace() || (command.flags.contains(Flags::BLOCKING) && !self.batch.multi)
    }

    /// Records the reply that begins at the offset `start`, or drops it if it is not needed.
    fn end_reply(&mut self, start: usize, ran_everywhere: bool) {
        if ran_everywhere {
            self.write_reply_bytes += self.replies.bytes.len() - start;
        }
        if !self.wants_replies() || self.batch.read_set.is_some() {
            self.replies.bytes.clear();
        } else if ran_everywhere && start > self.batch.reply_bytes_max() && !self.may_end_early() {
            // The command had to run, because the other replicas skip reads and have shorter replies.
            self.replies.bytes.truncate(start);
            let error = format!(
                "-LIMIT the command ran, but the replies exceed {} MiB\r\n",
                self.batch.reply_bytes_max() >> 20
            );
            self.replies.bytes.extend(error.as_bytes());
        }
        if self.replies.end == End::Complete {
            self.replies.ends.push(self.replies.bytes.len());
        }
    }

    fn call<'a>(&self, command: &'static Command, args: &'a [&'a [u8]]) -> Option<Call<'a>> {
        Some(Call { command, args, db: self.selected?, now_ms: self.now_ms(), in_multi: self.batch.multi })
    }

    fn now_ms(&self) -> u64 {
        self.batch.read_set.as_ref().map_or(self.stamp.now_ms, |read_set| read_set.now_ms)
    }

    /// Whether the batch is a pipeline that has completed a command. Its sender then resends the rest.
    pub(super) fn may_end_early(&self) -> bool {
        !self.batch.multi && !self.replies.ends.is_empty()
    }
}

/// Yields one seed for each command of a batch, including `SELECT`.
pub(crate) fn command_seeds(seed: u64) -> Rng {
    Rng(Hasher(seed).long(b"commands"))
}

/// Whether the command can allocate memory. That includes those of stream consumers, whose pending entries grow
/// although Redis allows them when memory is full.
pub(crate) fn can_grow(command: &Command) -> bool {
    command.flags.contains(Flags::DENYOOM) || matches!(command.name, "xreadgroup" | "xclaim" | "xautoclaim")
}

/// Whether the command returns elements that stay in the keyspace, so that repeating it returns them again.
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

/// A pipeline takes at most one part in this many of the work limit.
const PIPELINE_PARTS: u64 = 16;
/// A pipeline ends once its writes have returned this much, so that no popped element has to be dropped.
const PIPELINE_REPLY_BYTES: usize = 1 << 20;
/// A pipeline of reads ends once it has returned this much, unless it is short.
const READ_REPLY_BYTES: usize = 4 << 20;
/// The maximum number of commands in a short pipeline.
pub(crate) const SHORT_PIPELINE_COMMANDS: usize = 128;
/// How far a transaction may exceed the memory limit. Without a bound, a short entry could exhaust the memory of every
/// member, and again at each restart.
pub(crate) const OVERSHOOT_BYTES_MAX: u64 = 128 << 20;
