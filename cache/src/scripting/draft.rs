//! Runs the commands of Lua scripts on a borrowed keyspace, and collects the log entry that replays their writes.
//!
//! That entry is the scripts' commit. It has the write commands that have changed something, and a [`ReadSet`] with the
//! time, the seed and the version of each key that was used. A [`Draft`] is a commit that is still growing.
//!
//! 1. A write gets the seed that it will have on a replica, so it makes the same random choices there.
//! 2. A key's version is recorded before the first command on it, so it is the replica's and not the speculation's.
//! 3. Only writes count towards the size limit. If the names of the keys would make the entry large, the commit depends
//!    on the digest of the whole keyspace instead.
//! 4. A script is not rejected for its reads, its removals or the number of its writes. A library's script often
//!    handles a whole backlog, so every retry would fail too. The other writes of its `MULTI` have the usual work
//!    limit.
//! 5. All stores wait while the commit is applied. So there is a limit on the work that its size does not bound, such as
//!    that of `SORT … STORE`, or the search of `LREM`, in a loop.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;

use crate::model::command::{Call, Flags};
use crate::model::databases::{CATALOG_DB, DATABASES, RECEIPTS_DB};
use crate::model::error::Error;
use crate::model::hash::Rng;
use crate::model::keyspace::{Freshness, Keyspace, STREAM_NODE_ENTRIES, Watch};
use crate::model::number::parse_int;
use crate::model::resp::{Writer, encode_request};
use crate::store::durable::{Batch, Loan, ReadSet, RequestLimit, command_seeds, copy_cost, cost_of};

/// A script commit under construction, with the borrowed keyspace on which the scripts run.
#[derive(Debug)]
pub struct Draft {
    loan: Loan,
    /// The time, the seed and all that was read.
    read_set: ReadSet,
    /// The keys in `read_set.reads`, by database.
    read: BTreeMap<u8, BTreeSet<Bytes>>,
    read_bytes: usize,
    /// See [`Self::list_all_keys`].
    lists_all_keys: bool,
    watches: Vec<Watch>,

    commands: Vec<u8>,
    /// The [`Batch::flags`] of the commit. Receipts do not count as adding data.
    flags: u32,
    request: Request,
    /// The database and the seeds that a replica will have after `commands`.
    selected: u8,
    seeds: Rng,
    /// The estimate of `commands`. Undoing them takes about as long.
    work: u64,
    /// The replicated limit on the work of other entries.
    work_max: u64,
    /// See [`Keyspace::speculation_bytes`].
    speculation_bytes: u64,
    /// See [`Self::keep_short`].
    is_short: bool,

    /// The digest of the slots that the borrower expects the keyspace to have.
    slots_digest: u64,
    /// The memory of the keys now, and the amount by which it may exceed the limit while the leader evicts.
    used_bytes: u64,
    headroom: u64,
    receipt_bytes: u64,
}

/// The running script or `MULTI`: its limit, and what the draft had before it.
#[derive(Clone, Copy, Debug, Default)]
struct Request {
    limit: RequestLimit,
    freshness: Freshness,
    earlier_written_bytes: usize,
    earlier_speculation_bytes: u64,
    /// The estimate of the client's writes outside scripts.
    plain_work: u64,
    /// The estimate of what all its writes do with stored values.
    value_work: u64,
}

/// Why a [`Draft`] cannot continue. It must be dropped.
#[derive(Debug)]
pub enum Interruption {
    /// The replica has taken its keyspace back, or must stay able to do so quickly. Borrow it again, and start over.
    Recalled,
    /// The scripts have exceeded a limit. Give this error to the client.
    Rejected(Error),
}

/// The origin of a command during a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOrigin {
    /// A script, through `redis.call` or `redis.pcall`.
    Script,
    /// The client in the same `MULTI`, or the server itself.
    Direct,
}

impl Draft {
    /// Begins a commit. The commands see the time `now_ms`, or that of the log if it is later. If one of them covers
    /// all keys, the group must have the slots with `slots_digest`.
    ///
    /// # Errors
    /// If the keyspace has been recalled already.
    pub fn new(loan: &Loan, now_ms: u64, seed: u64, slots_digest: u64) -> Result<Self, Interruption> {
        let begin = |keyspace: &mut Keyspace| {
            keyspace.rng = Rng(seed);
            let read_set = ReadSet {
                now_ms: now_ms.max(loan.clock_ms()),
                wall_offset_ms: keyspace.wall_offset_ms().unwrap_or(0),
                seed,
                hash_seed: Some(keyspace.hash_seed()),
                loan: loan.number(),
                ..ReadSet::default()
            };
            Self {
                loan: loan.clone(),
                read_set,
                read: BTreeMap::new(),
                read_bytes: 0,
                lists_all_keys: false,
                watches: Vec::new(),
                commands: Vec::new(),
                flags: 0,
                request: Request::default(),
                selected: CATALOG_DB,
                seeds: command_seeds(seed),
                work: 0,
                work_max: keyspace.work_max,
                speculation_bytes: 0,
                is_short: false,
                slots_digest,
                used_bytes: keyspace.used_bytes(),
                headroom: keyspace.headroom(),
                receipt_bytes: keyspace.database_bytes(RECEIPTS_DB),
            }
        };
        loan.with(begin).ok_or(Interruption::Recalled)
    }

    /// Runs a data command at the time [`Self::now_ms`]. `SWAPDB` needs a group that has both databases whole.
    ///
    /// # Errors
    /// If the keyspace has been recalled or a limit is exceeded. The command may have written its reply even then.
    pub fn execute(&mut self, call: Call<'_>, origin: CallOrigin, out: &mut Writer<'_>) -> Result<(), Interruption> {
        self.with_keyspace(|draft, keyspace| {
            keyspace.in_script = origin == CallOrigin::Script;
            keyspace.freshness = draft.request.freshness;
            let result = draft.run(keyspace, call, out);
            keyspace.in_script = false;
            keyspace.freshness = Freshness::Unknown;
            result
        })?
    }

    /// The time that all commands see. No key expires during a draft.
    pub const fn now_ms(&self) -> u64 {
        self.read_set.now_ms
    }

    /// Undoes the speculation, and returns the commit. It has the tracker, the origin and the memory limit
    /// of `template`.
    pub fn finish(self, template: &Batch) -> Batch {
        self.loan.end_speculation();
        Batch {
            db: CATALOG_DB.into(),
            commands: self.commands.into(),
            flags: Some(self.flags),
            multi: true,
            watches: self.watches,
            // The memory limit was checked in the speculation. A replica that checked it again could reject half of a
            // script.
            bytes_max: 0,
            revision: Batch::REVISION,
            stream_node_entries: STREAM_NODE_ENTRIES,
            tracker: template.tracker,
            is_from_source: template.is_from_source,
            read_set: Some(Box::new(ReadSet { bytes_max: template.bytes_max, ..self.read_set })),
            slots_digest: template.slots_digest,
            ..Batch::default()
        }
    }

    /// Makes the draft end as if recalled, before a command after which the replica could not take its keyspace back
    /// quickly.
    pub(crate) const fn keep_short(&mut self) {
        self.is_short = true;
    }

    /// Makes the commit name every key that was used, as a vote must to lock them. The names then count as writes.
    pub(crate) const fn list_all_keys(&mut self) {
        self.lists_all_keys = true;
    }

    /// Begins a script or a `MULTI`. What earlier ones have written does not count towards its limit.
    pub(crate) const fn begin_request(&mut self, limit: RequestLimit, freshness: Freshness) {
        self.request = Request {
            limit,
            freshness,
            earlier_written_bytes: self.commands.len(),
            earlier_speculation_bytes: self.speculation_bytes,
            plain_work: 0,
            value_work: 0,
        };
    }

    /// Passes a string to `read`, and makes the commit depend on its key.
    pub(crate) fn read_string<R>(
        &mut self,
        db: u8,
        key: &[u8],
        read: impl FnOnce(Option<&[u8]>) -> R,
    ) -> Result<R, Interruption> {
        self.with_keyspace(|draft, keyspace| {
            draft.record_read(keyspace, db, key);
            read(keyspace.peek(db, key, draft.now_ms()).and_then(|entry| entry.string().ok()))
        })
    }

    /// Whether the keys have the versions that `WATCH` saw. If so, the commit depends on that. Call it before any write.
    pub(crate) fn watch(&mut self, watches: &[Watch]) -> Result<bool, Interruption> {
        self.with_keyspace(|draft, keyspace| {
            let mut all_hold = true;
            for Watch { db, key, version } in watches {
                let db = *db as u8 % DATABASES;
                draft.record_read(keyspace, db, key);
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
        self.flags |= Flags::WRITE.0;
        self.seeds.next();
    }

    pub(crate) const fn written_bytes(&self) -> usize {
        self.commands.len()
    }

    /// About the size of the log entry, or more if a digest has replaced its keys.
    pub(crate) const fn entry_bytes(&self) -> usize {
        self.commands.len() + self.read_bytes
    }

    /// Whether the commit has as much work as one entry of a pipeline may have.
    pub(crate) const fn has_much_work(&self) -> bool {
        self.work > self.work_max / 16
    }

    /// The limit on [`Self::used_bytes`] for a request with this `maxmemory`. 0 means no limit. The scripts of a
    /// transaction across stores have none, because its commit is checked.
    pub(crate) fn bytes_max(&self, maxmemory: u64) -> u64 {
        self.loan.group_bytes_max().filter(|_| maxmemory > 0).unwrap_or(maxmemory)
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
        self.record_reads(keyspace, call);
        let estimate = cost_of(keyspace, call);
        self.check_short(estimate.total())?;
        if call.command.may_change_keyspace() {
            let mut seeds = self.seeds;
            // The `SELECT` before the command takes a seed too.
            if call.db != self.selected {
                seeds.next();
            }
            keyspace.rng = Rng(seeds.next());
        }

        let mark = keyspace.change_marker();
        let reply_start = out.buffer.len();
        let work_reserve = if self.is_short { SHORT_WORK_MAX } else { u64::MAX };
        keyspace.work_reserve.set(work_reserve);
        if keyspace.has_marks_for(call.command.name, call.args) {
            keyspace.execute(call, out);
        } else {
            out.error(Error::MARKS_FULL);
        }
        let spent = work_reserve - keyspace.work_reserve.replace(u64::MAX);
        let cost = estimate.total().saturating_add(spent);
        // A command that exhausted its work budget has failed, and the script must not see that.
        self.check_short(cost)?;
        self.speculation_bytes = keyspace.speculation_bytes();
        self.used_bytes = keyspace.used_bytes();

        // `LTRIM` has a notification even if it removes nothing, and only logged commands are notified.
        if keyspace.change_marker() != mark || call.command.name == "ltrim" {
            self.append(call.db, call.args);
            self.flags |= Batch::flags_of(call.command);
            let reply_cost = 4 * copy_cost((out.buffer.len() - reply_start) as u64);
            self.work = self.work.saturating_add(cost).saturating_add(reply_cost);
            let value_work = estimate.value_work.saturating_add(spent).saturating_add(reply_cost);
            self.request.value_work = self.request.value_work.saturating_add(value_work);
            if !keyspace.in_script && call.db < DATABASES {
                self.request.plain_work = self.request.plain_work.saturating_add(estimate.work).saturating_add(spent);
            }
        }
        let value_work_max = self.work_max.saturating_mul(SCRIPT_WORK_FACTOR);
        if self.request.plain_work > self.work_max || self.request.value_work > value_work_max {
            return Err(Interruption::Rejected(Error::TOO_MUCH_WORK));
        }
        self.check_size().map_err(Interruption::Rejected)
    }

    /// Fails if the draft must stay short, and has no budget for a command with this cost.
    const fn check_short(&self, cost: u64) -> Result<(), Interruption> {
        let is_long = self.work.saturating_add(cost) > SHORT_WORK_MAX;
        if self.is_short && is_long { Err(Interruption::Recalled) } else { Ok(()) }
    }

    fn check_size(&self) -> Result<(), Error> {
        let Request { limit, earlier_written_bytes, earlier_speculation_bytes, .. } = self.request;
        let name_bytes = if self.lists_all_keys { self.read_bytes } else { 0 };
        limit.check(self.commands.len() - earlier_written_bytes + name_bytes)?;

        let speculation_bytes_max = SPECULATION_BYTES_PER_BYTE * limit.0 as u64;
        if self.speculation_bytes - earlier_speculation_bytes > speculation_bytes_max {
            let advice = "nothing was changed; raise --cache-request-size-max";
            return Err(format!(
                "LIMIT the script's changes need over {speculation_bytes_max} bytes of memory, and {advice}"
            )
            .into());
        }
        Ok(())
    }

    /// Makes the commit depend on every key that the command can touch.
    fn record_reads(&mut self, keyspace: &Keyspace, Call { command, args, db, .. }: Call<'_>) {
        if command.reaches_any_key(args) {
            self.depend_on_all_keys();
        }
        for key in command.keys(args) {
            self.record_read(keyspace, db, key);
        }
        if matches!(command.name, "move" | "copy") {
            let is_named = |db: &u8| args.iter().any(|arg| parse_int(arg) == Some((*db).into()));
            for other in (0..DATABASES).filter(is_named) {
                command.keys(args).for_each(|key| self.record_read(keyspace, other, key));
            }
        }
    }

    fn record_read(&mut self, keyspace: &Keyspace, db: u8, key: &[u8]) {
        // The digest covers all keys. After a `FLUSHDB`, a version in the speculation would not be the replica's
        // anyway.
        if self.read_set.digest.is_some() {
            return;
        }
        let read = self.read.entry(db).or_default();
        if !read.contains(key) {
            let version = keyspace.read_version(db, key, self.read_set.now_ms);
            let key = Bytes::copy_from_slice(key);
            self.read_bytes += key.len() + READ_OVERHEAD_BYTES;
            read.insert(key.clone());
            self.read_set.reads.push(Watch { db: db.into(), key, version });
        }
        if self.read_bytes > READ_BYTES_MAX && !self.lists_all_keys {
            self.depend_on_all_keys();
            self.read_set.reads = Vec::new();
        }
    }

    fn depend_on_all_keys(&mut self) {
        self.read_set.digest = Some(self.loan.digest());
        self.read_set.slots_digest = Some(self.slots_digest);
    }
}

/// About 50 ms, which is well below the time after which followers start an election.
const SHORT_WORK_MAX: u64 = 50_000_000;
/// The multiple of the work limit that a script's writes may spend on stored values. By default that is about 4 s,
/// which is below the timeout of the writes that wait.
const SCRIPT_WORK_FACTOR: u64 = 8;
/// The memory that a speculation may take for each byte of the size limit. A deletion in a speculation frees nothing,
/// and a short command such as `COPY` can add any amount.
const SPECULATION_BYTES_PER_BYTE: u64 = 8;
/// The largest list of keys in a commit. A list is preferred, because a commit with a digest must wait until no
/// transaction across groups has a lock.
const READ_BYTES_MAX: usize = 1 << 20;
/// The size of a read in the entry, besides its key.
const READ_OVERHEAD_BYTES: usize = 16;
