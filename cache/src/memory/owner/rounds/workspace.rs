//! The copies of durable keys on which a round runs, and the writes that it will commit.
//!
//! *Durable* keys are replicated through the log. A *round* is a set of script batches that the group's leader runs
//! together. It changes only its copies. Its writes are then logged as one entry, and the round runs again if a key
//! that it has read has changed meanwhile.
//!
//! A key is fetched from this member's replica when a command first names it, so scripts need not declare their keys.
//! Commands such as `SCAN` need all names but no values. For them the other keys are added as empty *outlines*.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use prost::Message as _;
use triune_transport::GroupId;

use super::ScriptHost;
use crate::memory::messages::{DurableRequest, DurableResult, Reading};
use crate::model::classes::{CATALOG_DB, RECEIPTS_DB};
use crate::model::hash::Rng;
use crate::model::keyspace::Entry;
use crate::model::partition::SlotSet;
use crate::model::waiters::Key;
use crate::store::durable::{Findings, command_seeds, copy_cost, cost_of};
use crate::{
    Batch, Call, Class, Classes, Command, DATABASES, End, Error, Keyspace, Protocol, SLOTS, Speculation, Watch, Writer,
    encode_request, parse_int,
};

#[derive(Debug)]
pub(crate) struct Workspace {
    group: GroupId,
    pub(super) slots: SlotSet,
    pub(super) keyspace: Keyspace,
    /// Holds the time, the seeds and all that was read.
    basis: Speculation,
    /// The keys that were fetched, each with the version that `WATCH` compares.
    fetched: BTreeMap<Key, u64>,
    listed: BTreeSet<u8>,
    outlines: BTreeSet<Key>,
    pub(super) shelf: Shelf,
    pub(super) watches: Vec<Watch>,

    commands: Vec<u8>,
    /// The database and the seeds that a replica will have after `commands`.
    selected: u8,
    seeds: Rng,
    read_bytes: usize,
    /// The work that `commands` will be for a replica, and the limit on it.
    work: u64,
    work_max: u64,
    /// The size that the replica will have after `commands`.
    pub(super) used_bytes: u64,
    /// The part of it that receipts take.
    pub(super) receipt_bytes: u64,
    /// Once it is set, no command runs.
    pub(crate) failure: Option<Failure>,
}

/// Large values from earlier rounds, each with its version. They are fetched again only if others have changed them.
#[derive(Debug, Default)]
pub(super) struct Shelf {
    values: BTreeMap<Key, (u64, Entry)>,
    bytes: u64,
    /// The log's time, which may be ahead of this member's clock.
    clock_ms: u64,
}

#[derive(Debug)]
pub(crate) enum Failure {
    /// A key has changed since it was fetched.
    Conflict,
    /// Slots are moving, and the replica has others than the owner.
    Moved,
    /// The running command must get this error and leave no trace.
    Rejected(Error),
    /// The replica cannot be read. All jobs get this error.
    Unavailable(Error),
}

impl Workspace {
    pub(super) fn new(
        group: GroupId,
        (slots, classes): (SlotSet, Classes),
        shelf: Shelf,
        time: &Reading,
        seed: u64,
    ) -> Self {
        let (now_ms, day_offset_ms) = (time.unix_ms.max(shelf.clock_ms), time.day_offset_ms);
        Self {
            group,
            slots,
            keyspace: empty_keyspace(0, classes, day_offset_ms),
            basis: Speculation { now_ms, day_offset_ms, seed, ..Speculation::default() },
            fetched: BTreeMap::new(),
            listed: BTreeSet::new(),
            outlines: BTreeSet::new(),
            shelf,
            watches: Vec::new(),
            commands: Vec::new(),
            selected: CATALOG_DB,
            seeds: command_seeds(seed),
            read_bytes: 0,
            work: 0,
            work_max: u64::MAX,
            used_bytes: 0,
            receipt_bytes: 0,
            failure: None,
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.basis.now_ms
    }

    pub(super) fn written_bytes(&self) -> usize {
        self.commands.len()
    }

    /// About the size of the log entry.
    pub(super) fn entry_bytes(&self) -> usize {
        self.commands.len() + self.read_bytes
    }

    /// Whether a further script could be refused for the work of earlier ones.
    pub(super) fn has_much_work(&self) -> bool {
        self.work > self.work_max / 16
    }

    /// The key must have been fetched, and nothing written yet.
    pub(super) fn watch_holds(&self, watch: &Watch) -> bool {
        self.fetched.get(&(watch.db as u8, watch.key.clone())) == Some(&watch.version)
    }

    pub(super) fn string(&mut self, host: &mut dyn ScriptHost, db: u8, key: &[u8]) -> Option<&[u8]> {
        self.fetch(host, vec![(db, Bytes::copy_from_slice(key))]);
        self.keyspace.stored(db, key)?.string().ok()
    }

    /// Runs a command of the server's own.
    pub(super) fn write(&mut self, host: &mut dyn ScriptHost, db: u8, args: &[&[u8]]) {
        let command = Command::resolve(args).expect("the command is valid");
        let call = Call { command, args, db, now_ms: self.now_ms(), in_multi: true };
        self.execute(host, call, &mut Writer::new(&mut Vec::new(), Protocol::Resp2));
    }

    pub(super) fn execute(&mut self, host: &mut dyn ScriptHost, call: Call<'_>, out: &mut Writer<'_>) {
        if self.reaches_other_group(call) {
            return out.error(Error::OTHER_GROUP);
        }
        self.provide(host, call);
        if self.failure.is_some() {
            return out.error(TOO_LARGE);
        }
        let (mut seeds, mark, used_bytes) = (self.seeds, self.keyspace.change_mark(), self.keyspace.used_bytes());
        if call.command.is_write() {
            if call.db != self.selected {
                seeds.next();
            }
            self.keyspace.rng = Rng(seeds.next());
        }
        let (work, start) =
            (if call.command.is_write() { cost_of(&self.keyspace, call).work } else { 0 }, out.buffer.len());
        self.keyspace.spare_work.set(u64::MAX);
        self.keyspace.execute(call, out);
        // `LTRIM` has a notification even if it removes nothing, and only logged commands are notified.
        if call.command.is_write() && self.keyspace.change_mark() != mark || call.command.name == "ltrim" {
            if mem::replace(&mut self.selected, call.db) != call.db {
                encode_request(&[b"select", call.db.to_string().as_bytes()], &mut self.commands);
            }
            encode_request(call.args, &mut self.commands);
            self.seeds = seeds;
            let unforeseen =
                u64::MAX - self.keyspace.spare_work.get() + 4 * copy_cost((out.buffer.len() - start) as u64);
            // The receipt must not turn a script that has kept to the limit into one that is refused.
            if call.db != RECEIPTS_DB {
                self.work = self.work.saturating_add(work).saturating_add(unforeseen);
            }
            let grown = |total: u64| (total + self.keyspace.used_bytes()).saturating_sub(used_bytes);
            self.used_bytes = grown(self.used_bytes);
            if call.db == RECEIPTS_DB {
                self.receipt_bytes = grown(self.receipt_bytes);
            }
        }
        if self.entry_bytes() > ENTRY_BYTES_MAX || self.keyspace.used_bytes() > Speculation::COPIED_BYTES_MAX {
            self.failure = Some(Failure::Rejected(TOO_LARGE));
        } else if self.work > self.work_max {
            self.failure = Some(Failure::Rejected(Error::TOO_MUCH_WORK));
        }
    }

    /// Makes these keys equal to the replica's, unless the round has them already.
    pub(super) fn fetch(&mut self, host: &mut dyn ScriptHost, mut keys: Vec<Key>) {
        keys.retain(|key| match self.listed.contains(&key.0) {
            true => self.outlines.remove(key) && self.keyspace.stored(key.0, &key.1).is_some(),
            false => !self.fetched.contains_key(key) && self.fetched.insert(key.clone(), 0).is_none(),
        });
        let shelved = |key: &Key| watch(key, self.shelf.values.get(key).map_or(0, |(version, _)| *version));
        let wanted = keys.iter().map(shelved).collect();
        let Some(findings) = keys.first().and_then(|_| self.ask(host, wanted, None)) else { return };
        if findings.keys.len() != keys.len() {
            self.failure = Some(Failure::Rejected(TOO_LARGE));
        }
        for (key, found) in keys.into_iter().zip(findings.keys) {
            match (found.copy, self.shelf.take(&key)) {
                (Some(copy), _) => self.keyspace.attach_copy(key.0, &copy).expect("this process has made the copy"),
                (None, Some(entry)) if found.version != 0 => self.keyspace.attach(key.0, entry),
                (None, _) => {}
            }
            if self.basis.digest.is_none() {
                self.basis.reads.push(watch(&key, found.version));
            }
            // A digest replaces the list of reads, but the name stays in `fetched`. No copy accounts for a missing key.
            if self.basis.digest.is_none() || found.version == 0 {
                self.read_bytes += key.1.len() + 16;
            }
            self.fetched.insert(key, found.watch_version);
        }
    }

    /// Returns the request that commits the round. After a conflict it has no commands, and only alerts the leader.
    pub(crate) fn commit(&mut self, template: Batch, delay_writes_ms: u64) -> Batch {
        let is_large =
            |(db, key): &&Key| self.keyspace.stored(*db, key).is_some_and(|entry| entry.bytes() > SMALL_BYTES);
        self.basis.bytes_max = template.bytes_max;
        self.basis.wanted = self.fetched.keys().filter(is_large).map(|key| watch(key, 0)).collect();
        Batch {
            commands: if self.failure.is_none() { mem::take(&mut self.commands).into() } else { Bytes::new() },
            watches: mem::take(&mut self.watches),
            ..request(template, Speculation { delay_writes_ms: Some(delay_writes_ms), ..self.basis.clone() })
        }
    }

    /// Takes the reply to a commit that has succeeded.
    pub(crate) fn shelve(&mut self, reply: &[u8]) {
        if self.shelf.bytes > SHELF_BYTES_MAX {
            self.shelf = Shelf::default();
        }
        let findings = Findings::decode(reply).unwrap_or_default();
        for (Watch { db, key, .. }, found) in mem::take(&mut self.basis.wanted).into_iter().zip(findings.keys) {
            if let Some(entry) = self.keyspace.detach(db as u8, &key) {
                self.shelf.bytes += entry.bytes();
                self.shelf.values.insert((db as u8, key), (found.version, entry));
            }
        }
    }

    /// The copies do not know the slots, so [`Keyspace::execute`] cannot tell.
    fn reaches_other_group(&self, Call { command, args, db, .. }: Call<'_>) -> bool {
        db < DATABASES
            && self.slots.count() < SLOTS.into()
            && (reads_any_value(command, args) || !command.keys(args).all(|key| self.slots.contains_key(key)))
    }

    /// Fetches everything that the command can touch.
    fn provide(&mut self, host: &mut dyn ScriptHost, Call { command, args, db, .. }: Call<'_>) {
        let (mut databases, durable) = (vec![db], self.keyspace.classes.databases(Class::Durable));
        let is_named = |db: &u8| args.iter().any(|arg| parse_int(arg) == Some((*db).into()));
        match command.name {
            "flushall" => databases.extend(durable),
            "move" | "copy" | "swapdb" => databases.extend(durable.filter(is_named)),
            _ => {}
        }
        let reads_any_value = reads_any_value(command, args);
        let mut keys = Vec::new();
        for db in databases {
            if reads_any_value || command.spans_slots() {
                self.list(host, db);
            }
            if reads_any_value {
                keys.extend(self.outlines.iter().filter(|key| key.0 == db).cloned());
            }
            keys.extend(command.keys(args).map(|key| (db, Bytes::copy_from_slice(key))));
        }
        self.fetch(host, keys);
    }

    fn list(&mut self, host: &mut dyn ScriptHost, db: u8) {
        self.basis.slots_digest = Some(self.slots.digest());
        if self.listed.insert(db)
            && let Some(findings) = self.ask(host, Vec::new(), Some(db.into()))
        {
            self.basis.digest.get_or_insert(findings.digest);
            for outline in findings.outlines {
                let key = (db, Bytes::copy_from_slice(&outline.key));
                if !self.fetched.contains_key(&key) {
                    self.keyspace.attach_copy(db, &outline).expect("this process has made the copy");
                    self.outlines.insert(key);
                }
            }
        }
    }

    fn ask(&mut self, host: &mut dyn ScriptHost, wanted: Vec<Watch>, list: Option<u32>) -> Option<Findings> {
        if self.failure.is_some() {
            return None;
        }
        // Only the commit must check all reads. Checking the latest ones now keeps a script from looping on a mixture
        // of two states.
        let reads = self.basis.reads.iter().rev().take(RECHECKED_MAX).cloned().collect();
        let batch = request(Batch::default(), Speculation { reads, wanted, list, ..self.basis });
        let findings = read_findings(host.durable(self.group, DurableRequest::Peek(batch)));
        let findings = findings.map_err(|failure| self.failure = Some(failure)).ok()?;
        if self.basis.hash_seed.replace(findings.hash_seed).is_none() {
            (self.keyspace, self.used_bytes) = (
                empty_keyspace(findings.hash_seed, self.keyspace.classes, self.basis.day_offset_ms),
                findings.used_bytes,
            );
            self.receipt_bytes = findings.receipt_bytes;
            self.keyspace.rng = Rng(self.basis.seed);
        }
        (self.shelf.clock_ms, self.work_max) = (findings.clock_ms, findings.work_max);
        Some(findings)
    }
}

impl Shelf {
    fn take(&mut self, key: &Key) -> Option<Entry> {
        self.values.remove(key).map(|(_, entry)| entry).inspect(|entry| self.bytes -= entry.bytes())
    }
}

/// The memory limit was checked on the copies. A replica that checked it again could refuse half of a script.
pub(super) fn request(template: Batch, speculation: Speculation) -> Batch {
    let speculation = Some(Box::new(speculation));
    Batch {
        db: CATALOG_DB.into(),
        multi: true,
        bytes_max: 0,
        revision: Batch::REVISION,
        speculation,
        // The copies use the default.
        stream_node_entries: crate::model::keyspace::STREAM_NODE_ENTRIES,
        ..template
    }
}

pub(super) fn read_findings(result: DurableResult) -> Result<Findings, Failure> {
    match result {
        DurableResult::Replies(replies) if replies.end == End::Complete => {
            Ok(Findings::decode(&*replies.bytes).expect("this process has encoded it"))
        }
        DurableResult::Replies(replies) if replies.end == End::TurnedAway => Err(Failure::Moved),
        DurableResult::Refused(error) => Err(Failure::Unavailable(error.into())),
        _ => Err(Failure::Conflict),
    }
}

fn empty_keyspace(hash_seed: u64, classes: Classes, day_offset_ms: i64) -> Keyspace {
    let mut keyspace = Keyspace::new(hash_seed);
    keyspace.set_day_offset(0, day_offset_ms);
    keyspace.classes = classes;
    keyspace
}

fn reads_any_value(command: &Command, args: &[&[u8]]) -> bool {
    command.name == "swapdb" || command.option_with_key_pattern(args).is_some()
}

fn watch((db, key): &Key, version: u64) -> Watch {
    Watch { db: (*db).into(), key: key.clone(), version }
}

const ENTRY_BYTES_MAX: usize = 16 << 20;
const TOO_LARGE: Error =
    Error::new("ERR a script in a durable database may write 16 MiB and use keys of 1 GiB; nothing was changed");
const RECHECKED_MAX: usize = 64;
const SMALL_BYTES: u64 = 2 << 10;
/// For the values that the last round has not used.
const SHELF_BYTES_MAX: u64 = 256 << 20;
