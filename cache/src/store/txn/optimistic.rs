//! Runs the commands of a transaction whose own keys lie in several groups, such as a `RENAME` or a `SUNIONSTORE`.
//!
//! The coordinator sends each group its share of the transaction, and calls this file from `engine/participant.rs`.
//! Both branches, success and failure, run on the copies, because the compares select one only later.
//!
//! No group can run such a command, so the coordinator runs it on copies of the keys, and the groups store the values
//! that result. This is optimistic concurrency control (Kung and Robinson, 1981). The commit protocol does not change:
//!
//! ```text
//! coordinator   Optimistic::take ─┐                    ┌▶ Optimistic::run ─┐
//! each group                      └▶ Durable::copies ──┘                   └▶ Writeback: validate, lock, write
//! ```
//! 1. A step that shares a key with such a command runs on the copies too, and so on. All other steps use other keys,
//!    so it does not matter whether they run before or after.
//! 2. A group validates the versions when it votes, and locks the keys from then on. If one has changed or expired, the
//!    attempt ends with [`TxnError::Stale`]. The copies may therefore come from a replica that lags.
//! 3. The log gets values, not commands, so the coordinator's time, seed and version do not affect the replicas.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::GroupId;

use super::{Step, StepResult, Txn, TxnError};
use crate::model::classes::{Class, Classes};
use crate::model::keyspace::{Access, Entry, Freshness, Keyspace, MarkLimits, Notification, Watch, WriteScope};
use crate::model::partition::SlotMap;
use crate::model::slot::slot;
use crate::store::durable::{Durable, Stamp};

/// The steps of one attempt at a transaction that run on copies.
#[derive(Debug)]
pub(crate) struct Optimistic {
    /// A transaction with only the steps that run on copies.
    txn: Txn,
    map: SlotMap,
    /// The share of each group that has one of their keys.
    writebacks: BTreeMap<GroupId, Writeback>,
    success_results: Vec<StepResult>,
    failure_results: Vec<StepResult>,
}

/// The copies of some keys of one replica, for commands with keys in several groups.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Copies {
    /// The keys with their versions. A missing key has the version 0.
    #[prost(message, repeated, tag = "1")]
    keys: Vec<Watch>,
    /// The memory that the keys take.
    #[prost(uint64, tag = "2")]
    bytes: u64,
    /// The encoded keys. Empty if they take more than [`BYTES_MAX`].
    #[prost(bytes = "bytes", tag = "3")]
    packed: Bytes,
    #[prost(uint64, tag = "4")]
    clock_ms: u64,
    #[prost(sint64, optional, tag = "5")]
    wall_offset_ms: Option<i64>,
}

/// One group's share of what the steps have done to the copies.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Writeback {
    /// The keys that the steps can use, each with the version of its copy, or 0 if it was missing.
    #[prost(message, repeated, tag = "1")]
    pub(super) reads: Vec<Watch>,
    /// The steps that have run on the copies. The user needs the permissions for these, not for the writes. Every group
    /// checks them before it locks a key.
    #[prost(message, repeated, tag = "2")]
    pub(super) steps: Vec<Step>,
    #[prost(message, required, tag = "3")]
    success: Writes,
    #[prost(message, required, tag = "4")]
    failure: Writes,
    /// The time at which the steps ran.
    #[prost(uint64, tag = "9")]
    now_ms: u64,
}

/// What one branch does in one group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Writes {
    /// The new values and the deletions, encoded as in a slot migration.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) packed: Bytes,
    #[prost(message, repeated, tag = "2")]
    notifications: Vec<LoggedNotification>,
    /// Whether a full group rejects them. As in Redis, that depends on the commands.
    #[prost(bool, tag = "3")]
    pub(super) adds_data: bool,
    /// Why the branch could not run. It is logged, because it counts only if the user has the permissions and the
    /// compares select this branch.
    #[prost(enumeration = "TxnError", optional, tag = "4")]
    error: Option<i32>,
}

/// A keyspace notification ([`Notification`]) in the form of the log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct LoggedNotification {
    #[prost(uint32, tag = "1")]
    class: u32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint32, tag = "3")]
    db: u32,
    #[prost(bytes = "bytes", tag = "4")]
    key: Bytes,
}

impl Optimistic {
    /// Begins an attempt without steps. `resp3` is the protocol of the transaction's replies.
    pub(crate) fn new(map: SlotMap, classes: Classes, resp3: bool) -> Self {
        let txn = Txn { resp3, ..Txn::default() }.with_classes(classes);
        Self { txn, map, writebacks: BTreeMap::new(), success_results: Vec::new(), failure_results: Vec::new() }
    }

    /// Takes the steps of a branch that must run on copies, and returns their positions. `spanning` has the positions
    /// of those that [`Step::split`] could not divide. O(keys log keys), and O(1) if there is none.
    ///
    /// # Errors
    /// If such a step cannot run on copies.
    pub(crate) fn take(
        &mut self,
        succeeded: bool,
        steps: &[Step],
        mut spanning: Vec<usize>,
    ) -> Result<BTreeSet<usize>, TxnError> {
        let mut users = BTreeMap::<_, Vec<usize>>::new();
        let mut taken = BTreeSet::new();
        if spanning.is_empty() {
            return Ok(taken);
        }
        for (at, step) in steps.iter().enumerate() {
            for key in self.durable_keys(step) {
                users.entry(key).or_default().push(at);
            }
        }

        // Take each spanning step, then each step that shares a key with one that was taken.
        while let Some(at) = spanning.pop() {
            let Some(step) = steps.get(at) else { continue };
            if !taken.insert(at) {
                continue;
            }
            if self.txn.in_class(step.db, Class::Durable).is_none() {
                return Err(TxnError::MemoryCommand);
            }
            // A cursor follows the hash function of the key's own group, so it means nothing in a copy.
            if step.request().is_some_and(|(command, _)| command.name.ends_with("scan")) {
                return Err(TxnError::ScanOfCopy);
            }
            // A fill token stays in the key's own group.
            if step.request().is_some_and(|(command, _)| command.name.starts_with("fill.")) {
                return Err(TxnError::FillOfCopy);
            }
            for (db, key) in self.durable_keys(step) {
                let Some(others) = users.remove(&(db, key)) else { continue };
                spanning.extend(others);
                let read = Watch { db: db.into(), key: key.clone(), version: 0 };
                self.writebacks.entry(self.map.group_of(slot(key))).or_default().reads.push(read);
            }
        }
        // The other branch may use the same keys.
        for Writeback { reads, .. } in self.writebacks.values_mut() {
            reads.sort_unstable_by(|a, b| (a.db, &a.key).cmp(&(b.db, &b.key)));
            reads.dedup();
        }
        let branch = if succeeded { &mut self.txn.success } else { &mut self.txn.failure };
        branch.extend(taken.iter().filter_map(|at| steps.get(*at)).cloned());
        Ok(taken)
    }

    /// Lists the keys that each group must [copy](Durable::copies).
    pub(crate) fn wanted(&self) -> impl Iterator<Item = (GroupId, &[Watch])> {
        self.writebacks.iter().map(|(group, writeback)| (*group, writeback.reads.as_slice()))
    }

    /// Runs both branches. `copies` must be in the order of [`Self::wanted`].
    pub(crate) fn run(&mut self, copies: &[Copies], stamp: Stamp) {
        // The steps must not run before the writes that they see.
        let now_ms = copies.iter().map(|copy| copy.clock_ms).fold(stamp.now_ms, u64::max);
        let stamp = Stamp { now_ms, ..stamp };
        for (writeback, copy) in self.writebacks.values_mut().zip(copies) {
            writeback.reads.clone_from(&copy.keys);
        }

        // The first argument is `succeeded`, which selects the branch.
        self.failure_results = self.run_or_reject(false, copies, stamp);
        self.success_results = self.run_or_reject(true, copies, stamp);

        for writeback in self.writebacks.values_mut() {
            writeback.steps = self.txn.all_steps().cloned().collect();
            // Copies that are too large were not used, so there is nothing to validate. Otherwise a key that changes
            // often would end every attempt with `Stale`, and the client would never get `CopiesTooLarge`.
            if are_too_large(copies) {
                writeback.reads.clear();
            }
        }
    }

    /// Returns the [`Txn::writeback`] of this group's share.
    pub(crate) fn writeback(&self, group: GroupId) -> Option<Box<Writeback>> {
        self.writebacks.get(&group).cloned().map(Box::new)
    }

    /// Returns a result for each step that was taken from this branch.
    pub(crate) fn results(&self, succeeded: bool) -> &[StepResult] {
        if succeeded { &self.success_results } else { &self.failure_results }
    }

    /// Runs a branch. If it cannot run, every group's writeback gets the error, and there are no results.
    fn run_or_reject(&mut self, succeeded: bool, copies: &[Copies], stamp: Stamp) -> Vec<StepResult> {
        match self.run_branch(succeeded, copies, stamp) {
            Ok(results) => results,
            Err(error) => {
                for writeback in self.writebacks.values_mut() {
                    *writeback.writes_mut(succeeded) = Writes { error: Some(error.into()), ..Writes::default() };
                }
                Vec::new()
            }
        }
    }

    /// Runs a branch on a scratch replica, and puts the keys that it has changed into the writebacks.
    fn run_branch(&mut self, succeeded: bool, copies: &[Copies], stamp: Stamp) -> Result<Vec<StepResult>, TxnError> {
        if self.txn.branch(succeeded).is_empty() {
            return Ok(Vec::new());
        }
        let mut scratch = self.load(copies, stamp)?;
        let now_ms = stamp.now_ms;
        let mut before = BTreeMap::new();
        for writeback in self.writebacks.values_mut() {
            writeback.now_ms = now_ms;
        }
        for read in self.writebacks.values_mut().flat_map(|writeback| &mut writeback.reads) {
            let version = scratch.keyspace().value_version(read.db as u8, &read.key, now_ms);
            // The key may have expired since its replica's last entry. The group must then find it expired too.
            if version == 0 {
                read.version = 0;
            }
            before.insert((read.db as u8, read.key.clone()), version);
        }

        let too_large = |error| if error == TxnError::TooMuchWork { TxnError::CopiesTooLarge } else { error };
        let results = scratch.commit(&self.txn, succeeded, stamp).map_err(too_large)?;
        let notifications = scratch.take_changes(None).unwrap_or_default().notifications;
        let keyspace = scratch.keyspace();
        before.retain(|(db, key), version| keyspace.value_version(*db, key, now_ms) != *version);
        let changed = || before.keys().map(|(db, key)| (*db, key));
        if size(keyspace, changed(), now_ms) > BYTES_MAX {
            return Err(TxnError::CopiesTooLarge);
        }

        let adds_data = self.txn.branch(succeeded).iter().any(Step::adds_data);
        for (group, writeback) in &mut self.writebacks {
            let is_own = |key: &Bytes| self.map.group_of(slot(key)) == *group;
            let packed = keyspace.pack_all(changed().filter(|(_, key)| is_own(key)), now_ms);
            let notifications = notifications
                .iter()
                .filter(|notification| is_own(&notification.key))
                .map(LoggedNotification::of)
                .collect();
            let adds_data = adds_data && !packed.is_empty();
            *writeback.writes_mut(succeeded) = Writes { packed, notifications, adds_data, error: None };
        }
        Ok(results)
    }

    /// Builds a replica that has all slots, and no keys but the copies.
    fn load(&self, copies: &[Copies], stamp: Stamp) -> Result<Durable, TxnError> {
        if are_too_large(copies) {
            return Err(TxnError::CopiesTooLarge);
        }
        let mut scratch = Durable::default();
        scratch.set_work_max(WORK_MAX);
        // Each group marks its own keys, by its own settings.
        scratch.set_mark_limits(MarkLimits { window_ms: 0, ..MarkLimits::DEFAULT });
        if let Some(offset_ms) = copies.iter().find_map(|copy| copy.wall_offset_ms) {
            scratch.set_wall_offset(0, offset_ms);
        }
        scratch.advance(stamp);
        scratch.choose_classes(self.txn.memory_databases);
        for it in copies.iter() {
            scratch.advance(stamp).unpack(&it.packed).expect("this process has packed them");
        }
        // Remove the expired keys now and drop their notifications, because each group reports its own expiries.
        scratch.expire(stamp, usize::MAX);
        scratch.take_changes(None);
        Ok(scratch)
    }

    fn durable_keys<'a>(&self, step: &'a Step) -> Vec<(u8, &'a Bytes)> {
        let databases = step.databases().into_iter().filter_map(|db| self.txn.in_class(db, Class::Durable));
        databases.flat_map(|db| step.keys().map(move |key| (db, key))).collect()
    }
}

impl Writeback {
    /// Validates the copies, and then rejects a branch that could not run on them. `txn` is the share that has `self`.
    pub(super) fn check(&self, txn: &Txn, succeeded: bool, keyspace: &Keyspace, now_ms: u64) -> Result<(), TxnError> {
        let is_unchanged = |read: &Watch| {
            let db = txn.in_class(read.db, Class::Durable);
            // A field that expires leaves the version as it is, until it is removed.
            let between = self.now_ms.min(now_ms)..self.now_ms.max(now_ms);
            let is_disputed =
                |db| keyspace.stored(db, &read.key).is_some_and(|it| keyspace.field_expires_within(it, &between));
            db.is_some_and(|db| keyspace.value_version(db, &read.key, now_ms) == read.version && !is_disputed(db))
        };
        if !self.reads.iter().all(is_unchanged) {
            return Err(TxnError::Stale);
        }
        let writes = self.writes(succeeded);
        if writes.error.is_some() { Err(writes.error()) } else { Ok(()) }
    }

    /// Revokes the fill tokens of all copied keys, unless the steps only read. The values alone would not show that a
    /// step has deleted a missing key.
    pub(super) fn revoke_fills(&self, keyspace: &mut Keyspace) {
        if self.steps.iter().all(Step::only_reads) {
            return;
        }
        for read in &self.reads {
            keyspace.revoke_fill(read.db as u8, &read.key);
        }
    }

    /// Marks this group's keys that the steps have invalidated. The commands of a `MULTI` or a source are all in one
    /// branch.
    pub(super) fn mark_invalidated_keys(&self, txn: &Txn, keyspace: &mut Keyspace, now_ms: u64) {
        for step in &self.steps {
            let Some(db) = txn.in_class(step.db, Class::Durable) else { continue };
            for key in step.invalidated_keys() {
                if keyspace.serves_key(key) {
                    keyspace.mark_invalidated(db, key, now_ms);
                }
            }
        }
    }

    /// Applies the writes of one branch, and shortens the life of those that go to marked keys.
    pub(super) fn store(&self, writes: &Writes, keyspace: &mut Keyspace, freshness: Freshness, now_ms: u64) {
        let version_before = keyspace.change_count();
        writes.apply(keyspace);
        // A client's new value may be the old one after a `PERSIST`.
        let scope = if freshness == Freshness::Current { WriteScope::WholeValue } else { WriteScope::PartOfValue };
        for read in &self.reads {
            let mut db = keyspace.view(read.db as u8, now_ms, Access::Write);
            db.freshness = freshness;
            if db.peek(&read.key).is_some_and(|entry| entry.version() > version_before) {
                db.limit_lifetime(&read.key, scope);
            }
        }
    }

    pub(super) const fn writes(&self, succeeded: bool) -> &Writes {
        if succeeded { &self.success } else { &self.failure }
    }

    const fn writes_mut(&mut self, succeeded: bool) -> &mut Writes {
        if succeeded { &mut self.success } else { &mut self.failure }
    }
}

impl Writes {
    /// Stores the new values. Blocked clients, watches and tracking see them like any other write.
    fn apply(&self, keyspace: &mut Keyspace) {
        // Every replica would stop at the same malformed byte, and the vote allows no rejection.
        let _ = keyspace.unpack(&self.packed);
        for LoggedNotification { class, name, db, key } in self.notifications.iter().cloned() {
            let event = (char::from_u32(class).unwrap_or_default(), name.into());
            keyspace.push_notification(Notification { event, db: db as u8, key });
        }
    }
}

impl LoggedNotification {
    fn of(Notification { event: (class, name), db, key }: &Notification) -> Self {
        Self { class: (*class).into(), name: name.to_string(), db: (*db).into(), key: key.clone() }
    }
}

impl Durable {
    /// Copies keys for a coordinator. They may be locked or in another group: the validation finds that out.
    pub fn copies(&self, mut keys: Vec<Watch>) -> Copies {
        let keyspace = self.keyspace();
        let clock_ms = self.clock_ms();
        for watch in &mut keys {
            watch.version = keyspace.value_version(watch.db as u8, &watch.key, clock_ms);
        }
        let found = || keys.iter().filter(|it| it.version != 0).map(|it| (it.db as u8, &it.key));
        let bytes = size(keyspace, found(), clock_ms);
        let packed = keyspace.pack_all(found().filter(|_| bytes <= BYTES_MAX), clock_ms);
        Copies { keys, bytes, packed, clock_ms, wall_offset_ms: keyspace.wall_offset_ms() }
    }
}

fn are_too_large(copies: &[Copies]) -> bool {
    copies.iter().map(|it| it.bytes).sum::<u64>() > BYTES_MAX
}

fn size<'a>(keyspace: &Keyspace, keys: impl Iterator<Item = (u8, &'a Bytes)>, now_ms: u64) -> u64 {
    keys.filter_map(|(db, key)| keyspace.peek(db, key, now_ms)).map(Entry::expanded_bytes).sum()
}

/// The limit on the [size](Entry::expanded_bytes) of the keys that are copied, and of those that are written. The
/// latter travel whole in a log entry, with one row for each element.
const BYTES_MAX: u64 = 1 << 20;
/// The limit on the work of a branch: about 100 ms, for which it occupies a thread of the coordinator's member.
const WORK_MAX: u64 = 100_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp { now_ms: 1, seed: 1 };

    fn step(command: &'static str) -> Step {
        Step::command(8, &command.split(' ').map(Bytes::from).collect::<Vec<_>>()).unwrap()
    }

    fn attempt() -> Optimistic {
        Optimistic::new(SlotMap::default(), Classes::default(), false)
    }

    fn commit_on_copies(durable: &mut Durable, steps: &[Step], template: Txn) {
        let mut attempt = attempt();
        attempt.take(true, steps, vec![0]).unwrap();
        let copies: Vec<_> = attempt.wanted().map(|(_, keys)| durable.copies(keys.to_vec())).collect();
        attempt.run(&copies, STAMP);
        durable.commit(&Txn { writeback: attempt.writeback(GroupId(0)), ..template }, true, STAMP).unwrap();
    }

    #[test]
    fn an_invalidation_on_copies_limits_the_values_of_clients_but_not_those_of_a_source() {
        for (is_from_source, deadline) in [(false, Some(1_001)), (true, None)] {
            let mut durable = Durable::default();
            let template = Txn { is_from_source, ..Txn::default() }.with_classes(Classes::default());
            commit_on_copies(&mut durable, &["INVALIDATE b", "SET a 1", "COPY a b"].map(step), template);
            assert_eq!(durable.keyspace().stored(8, b"a").unwrap().deadline(), None);
            assert_eq!(durable.keyspace().stored(8, b"b").unwrap().deadline(), deadline);
        }
    }

    #[test]
    fn a_write_on_copies_revokes_the_fill_token_of_a_key_that_stays_missing() {
        for (command, keeps_token) in [("SUNION a b", true), ("SUNIONSTORE a b", false)] {
            let mut durable = Durable::default();
            let template = Txn::default().with_classes(Classes::default());
            durable.commit(&Txn { success: vec![step("FILL.GET a 9 0")], ..template.clone() }, true, STAMP).unwrap();

            commit_on_copies(&mut durable, &[step(command)], template);
            assert_eq!(durable.keyspace().fill(8, b"a").is_some(), keeps_token, "{command}");
        }
    }

    #[test]
    fn a_copy_cannot_be_filled() {
        let steps = ["RENAME a b", "FILL.GET a 9 0"].map(step);
        assert_eq!(attempt().take(true, &steps, vec![0]), Err(TxnError::FillOfCopy));
    }
}
