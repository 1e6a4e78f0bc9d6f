//! Runs the commands of Lua scripts on a lent keyspace, and collects the log entry that repeats their writes.
//!
//! That entry is the scripts' *commit*. It has the write commands that have changed something, and a [`Speculation`]
//! with the time, the seed and the version of each key that was used. A [`Draft`] is a commit that is still growing.
//!
//! 1. A write gets the seed that it will have on a replica, so it makes the same random choices there.
//! 2. A key's version is noted before the first command on it, so it is the replica's and not the trial's.
//! 3. No command takes more than the limit on work, even a read, because the replica may be waiting for its keyspace.
//!    As everywhere, what a command removes does not count towards that limit.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;

use super::cost::{copy_cost, cost_of};
use super::run::command_seeds;
use super::{Batch, Loan, Speculation};
use crate::model::classes::{CATALOG_DB, Class, DATABASES, RECEIPTS_DB};
use crate::model::command::Call;
use crate::model::error::Error;
use crate::model::hash::Rng;
use crate::model::keyspace::{Keyspace, STREAM_NODE_ENTRIES, Watch};
use crate::model::number::parse_int;
use crate::model::resp::{Writer, encode_request};

/// A commit of scripts in the making, with the loan on which they run.
#[derive(Debug)]
pub struct Draft {
    loan: Loan,
    /// The time, the seed and all that was read.
    basis: Speculation,
    /// The keys in `basis.reads`, by database.
    read: BTreeMap<u8, BTreeSet<Bytes>>,
    read_bytes: usize,
    watches: Vec<Watch>,

    commands: Vec<u8>,
    /// The database and the seeds that a replica will have after `commands`.
    selected: u8,
    seeds: Rng,
    /// The work that `commands` will be for a replica, and the limit on it.
    work: u64,
    work_max: u64,
    /// The estimate of the changes so far, including removals. Undoing them takes about as long.
    undo_work: u64,
    /// See [`Self::keep_short`].
    is_short: bool,

    /// The digest of the slots that the borrower expects the keyspace to have.
    slots_digest: u64,
    /// The memory of the keys now, and the amount by which it may exceed the limit while the leader evicts.
    used_bytes: u64,
    headroom: u64,
    receipt_bytes: u64,
}

/// Why a [`Draft`] cannot go on. It must be dropped.
#[derive(Debug)]
pub enum Interruption {
    /// The replica has taken its keyspace back, or must stay able to do so quickly. Borrow it again, and start over.
    Recalled,
    /// The scripts have exceeded a limit. Give this error to the client.
    Refused(Error),
}

impl Draft {
    /// Begins a commit. The commands see the time `now_ms`, or that of the log if it is later. If one of them covers
    /// all keys, the group must have the slots with `slots_digest`.
    ///
    /// # Errors
    /// If the loan has been recalled already.
    pub fn new(loan: &Loan, now_ms: u64, seed: u64, slots_digest: u64) -> Result<Self, Interruption> {
        let begin = |keyspace: &mut Keyspace| {
            keyspace.rng = Rng(seed);
            let basis = Speculation {
                now_ms: now_ms.max(loan.clock_ms()),
                day_offset_ms: keyspace.day_offset_ms().unwrap_or(0),
                seed,
                hash_seed: Some(keyspace.hash_seed()),
                loan: loan.number(),
                ..Speculation::default()
            };
            Self {
                loan: loan.clone(),
                basis,
                read: BTreeMap::new(),
                read_bytes: 0,
                watches: Vec::new(),
                commands: Vec::new(),
                selected: CATALOG_DB,
                seeds: command_seeds(seed),
                work: 0,
                work_max: keyspace.work_max,
                undo_work: 0,
                is_short: false,
                slots_digest,
                used_bytes: keyspace.used_bytes(),
                headroom: keyspace.headroom(),
                receipt_bytes: keyspace.database_bytes(RECEIPTS_DB),
            }
        };
        loan.with(begin).ok_or(Interruption::Recalled)
    }

    /// Runs a data command at the time [`Self::now_ms`]. `SWAPDB` needs a group that has all slots.
    ///
    /// # Errors
    /// If the loan has been recalled or a limit is exceeded. The command may have written its reply even then.
    pub fn execute(&mut self, call: Call<'_>, in_script: bool, out: &mut Writer<'_>) -> Result<(), Interruption> {
        self.with_keyspace(|draft, keyspace| {
            keyspace.in_script = in_script;
            let result = draft.run(keyspace, call, out);
            keyspace.in_script = false;
            result
        })?
    }

    /// The time that all commands see. No key expires during a draft.
    pub const fn now_ms(&self) -> u64 {
        self.basis.now_ms
    }

    /// Undoes the trial, and returns the commit. It has the classes, the tracker and the memory limit of `template`.
    pub fn finish(self, template: &Batch) -> Batch {
        self.loan.end_trial();
        Batch {
            db: CATALOG_DB.into(),
            commands: self.commands.into(),
            multi: true,
            watches: self.watches,
            // The memory limit was checked in the trial. A replica that checked it again could refuse half of a script.
            bytes_max: 0,
            revision: Batch::REVISION,
            stream_node_entries: STREAM_NODE_ENTRIES,
            tracker: template.tracker,
            speculation: Some(Box::new(Speculation { bytes_max: template.bytes_max, ..self.basis })),
            slots_digest: template.slots_digest,
            memory_databases: template.memory_databases,
            ..Batch::default()
        }
    }

    /// Makes the draft end as if recalled, before a command after which the replica could not take its keyspace back
    /// quickly.
    pub(crate) const fn keep_short(&mut self) {
        self.is_short = true;
    }

    /// Passes a string to `read`, and makes the commit depend on its key.
    pub(crate) fn read_string<R>(
        &mut self,
        db: u8,
        key: &[u8],
        read: impl FnOnce(Option<&[u8]>) -> R,
    ) -> Result<R, Interruption> {
        self.with_keyspace(|draft, keyspace| {
            draft.note_read(keyspace, db, key);
            read(keyspace.peek(db, key, draft.now_ms()).and_then(|entry| entry.string().ok()))
        })
    }

    /// Whether the keys have the versions that `WATCH` saw. If so, the commit depends on that. Call it before any write.
    pub(crate) fn watch(&mut self, watches: &[Watch]) -> Result<bool, Interruption> {
        self.with_keyspace(|draft, keyspace| {
            let mut all_hold = true;
            for Watch { db, key, version } in watches {
                let db = *db as u8 % DATABASES;
                draft.note_read(keyspace, db, key);
                all_hold &= keyspace.version(db, key, draft.now_ms()) == *version;
            }
            if all_hold {
                draft.watches.extend_from_slice(watches);
            }
            all_hold
        })
    }

    /// Adds a write to the commit without running it. Later commands of the draft do not see it.
    pub(crate) fn append(&mut self, db: u8, args: &[&[u8]]) {
        if mem::replace(&mut self.selected, db) != db {
            encode_request(&[b"select", db.to_string().as_bytes()], &mut self.commands);
            self.seeds.next();
        }
        encode_request(args, &mut self.commands);
        self.seeds.next();
    }

    pub(crate) const fn written_bytes(&self) -> usize {
        self.commands.len()
    }

    /// About the size of the log entry.
    pub(crate) const fn entry_bytes(&self) -> usize {
        self.commands.len() + self.read_bytes
    }

    /// Whether a further script could be refused for the work of earlier ones.
    pub(crate) const fn has_much_work(&self) -> bool {
        self.work > self.work_max / 16
    }

    /// The memory that counts against the limit after the commands so far.
    pub(crate) const fn used_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.headroom)
    }

    /// The memory of [`RECEIPTS_DB`] when the keyspace was lent.
    pub(crate) const fn receipt_bytes(&self) -> u64 {
        self.receipt_bytes
    }

    fn with_keyspace<R>(&mut self, work: impl FnOnce(&mut Self, &mut Keyspace) -> R) -> Result<R, Interruption> {
        self.loan.clone().with(|keyspace| work(self, keyspace)).ok_or(Interruption::Recalled)
    }

    fn run(&mut self, keyspace: &mut Keyspace, call: Call<'_>, out: &mut Writer<'_>) -> Result<(), Interruption> {
        self.note_reads(keyspace, call);
        let cost = cost_of(keyspace, call);
        if cost.work > self.work_max {
            return Err(Interruption::Refused(Error::TOO_MUCH_WORK));
        }
        if self.is_short && self.undo_work.saturating_add(cost.total()) > SHORT_WORK_MAX {
            return Err(Interruption::Recalled);
        }
        if call.command.is_write() {
            let mut seeds = self.seeds;
            // The `SELECT` before the command takes a seed too.
            if call.db != self.selected {
                seeds.next();
            }
            keyspace.rng = Rng(seeds.next());
        }

        let mark = keyspace.change_mark();
        let reply_start = out.buffer.len();
        keyspace.spare_work.set(self.work_max);
        keyspace.execute(call, out);
        let spare_work = keyspace.spare_work.replace(u64::MAX);
        self.used_bytes = keyspace.used_bytes();

        // `LTRIM` has a notification even if it removes nothing, and only logged commands are notified.
        if keyspace.change_mark() != mark || call.command.name == "ltrim" {
            self.append(call.db, call.args);
            let unforeseen = self.work_max - spare_work + 4 * copy_cost((out.buffer.len() - reply_start) as u64);
            self.work = self.work.saturating_add(cost.work).saturating_add(unforeseen);
            self.undo_work = self.undo_work.saturating_add(cost.total());
        }
        if self.entry_bytes() > ENTRY_BYTES_MAX || keyspace.trial_bytes() > TRIAL_BYTES_MAX {
            Err(Interruption::Refused(TOO_LARGE))
        } else if self.work > self.work_max || spare_work == 0 {
            Err(Interruption::Refused(Error::TOO_MUCH_WORK))
        } else {
            Ok(())
        }
    }

    /// Makes the commit depend on every key that the command can touch.
    fn note_reads(&mut self, keyspace: &Keyspace, Call { command, args, db, .. }: Call<'_>) {
        if command.reaches_any_key(args) {
            self.basis.digest = Some(self.loan.digest());
            self.basis.slots_digest = Some(self.slots_digest);
        }
        for key in command.keys(args) {
            self.note_read(keyspace, db, key);
        }
        if matches!(command.name, "move" | "copy") {
            let is_named = |db: &u8| args.iter().any(|arg| parse_int(arg) == Some((*db).into()));
            for other in keyspace.classes.databases(Class::Durable).filter(is_named) {
                command.keys(args).for_each(|key| self.note_read(keyspace, other, key));
            }
        }
    }

    fn note_read(&mut self, keyspace: &Keyspace, db: u8, key: &[u8]) {
        // The digest covers all keys. After a `FLUSHDB`, a version in the trial would not be the replica's anyway.
        if self.basis.digest.is_some() {
            return;
        }
        let read = self.read.entry(db).or_default();
        if !read.contains(key) {
            let version = keyspace.value_version(db, key, self.basis.now_ms);
            let key = Bytes::copy_from_slice(key);
            self.read_bytes += key.len() + READ_OVERHEAD_BYTES;
            read.insert(key.clone());
            self.basis.reads.push(Watch { db: db.into(), key, version });
        }
    }
}

/// About 50 ms, which is well below the time after which followers start an election.
const SHORT_WORK_MAX: u64 = 50_000_000;
const ENTRY_BYTES_MAX: usize = 16 << 20;
/// Bounds the memory of a trial, in which a deletion frees nothing.
const TRIAL_BYTES_MAX: u64 = 256 << 20;
const TOO_LARGE: Error =
    Error::new("ERR a script in a durable database may write 16 MiB and add or change 256 MiB; nothing was changed");
/// The size of a read in the entry, besides its key.
const READ_OVERHEAD_BYTES: usize = 16;
