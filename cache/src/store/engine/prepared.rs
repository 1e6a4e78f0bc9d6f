//! The transactions across groups on which this group has voted, until their outcome. `voter.rs` adds and removes them,
//! and `triune_txn::global` describes the protocol.
//!
//! ```text
//! prepare ─ check both branches ─▶ locked ─┬─ commit: the branch runs at the time of the vote ─▶ released
//!                                          └─ abort ───────────────────────────────────────────▶ released
//! ```
//! 1. At most one transaction locks a key. [`LockedKeys`] keeps everything else away from it.
//! 2. The transactions are replicated, so any later leader can finish them.
//!
//! Recovery finishes a transaction whose coordinator is late.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::ops::Bound::Unbounded;

use bytes::Bytes;
use prost::Message;
use triune_member::api::RequestError;
use triune_member::store::{Rng, StateError};
use triune_storage::{StoreBatch, StoreView, Table};
use triune_transport::Nanos;
use triune_txn::global::{self, PreparedTxn, RetryReason};

use super::messages::Report;
use crate::store::durable::{LockedKeys, Stamp};
use crate::store::txn::{Prepare, StepResult, Txn};

/// The prepared transactions of one replica.
#[derive(Debug, Default)]
pub(super) struct PreparedLocks {
    by_id: BTreeMap<u64, Prepared>,
    /// The number of votes so far. Each vote gets the next number as its serial.
    last_serial: u64,
    /// The encoded size of `by_id`.
    bytes: usize,
    digest: u64,
    /// The IDs whose rows must be written or deleted.
    changed: BTreeSet<u64>,
    /// The results of the commits that recovery has made. Their coordinators have yet to ask for them.
    recovered: KeptResults,
    /// The results of the coordinators' own commits. One asks again only if the leader has failed to respond, so these
    /// must not displace the others.
    answered: KeptResults,
}

/// The results of recent commits, oldest first. They are not in the rows.
#[derive(Debug, Default)]
struct KeptResults {
    commits: VecDeque<KeptCommit>,
    bytes: usize,
}

#[derive(Debug)]
struct KeptCommit {
    id: u64,
    results: Vec<StepResult>,
    /// In this member's time, because the time of an idle log stands still.
    expires_at: Nanos,
}

/// A row of [`TABLE`], under the transaction's ID. The row with the empty key has the last serial.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Prepared {
    #[prost(message, required, tag = "1")]
    pub(super) txn: Txn,
    #[prost(uint64, tag = "2")]
    serial: u64,
    #[prost(uint64, tag = "3")]
    pub(super) voted_at_ms: u64,
    /// The seed with which the vote has rehearsed an atomic transaction.
    #[prost(fixed64, optional, tag = "4")]
    pub(super) seed: Option<u64>,
}

/// Identifies a commit whose results its coordinator may request later.
#[derive(Clone, Copy, Debug)]
pub(super) struct Committed {
    pub(super) id: u64,
    pub(super) is_from_coordinator: bool,
}

impl PreparedLocks {
    pub(super) fn load(rows: &dyn StoreView) -> Result<Self, StateError> {
        let mut locks = Self::default();
        let mut result = Ok(());
        rows.scan(TABLE, (Unbounded, Unbounded), &mut |key, row| {
            result = locks.add_row(key, row);
            result.is_ok()
        })?;
        result.map(|()| locks)
    }

    /// Derives the keys from the transactions. O(keys).
    pub(super) fn keys(&self) -> LockedKeys {
        let mut keys = LockedKeys::default();
        for prepared in self.by_id.values() {
            keys.insert(prepared.txn.key_names(), prepared.voted_at_ms);
        }
        keys
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PreparedTxn, &Txn)> {
        self.by_id.iter().filter_map(|(&id, Prepared { txn, serial, .. })| {
            Some((PreparedTxn { id, deadline_ms: txn.prepare?.deadline_ms, serial: *serial }, txn))
        })
    }

    pub(super) const fn last_serial(&self) -> u64 {
        self.last_serial
    }

    pub(super) fn report(&self, report: &mut Report) {
        report.prepared += self.by_id.len() as u64;
        report.votes += self.last_serial;
    }

    /// Rejects a prepare for the reasons that do not depend on its keys.
    pub(super) fn check(&self, Prepare { id, deadline_ms, .. }: Prepare, now_ms: u64) -> Result<(), RequestError> {
        // After its deadline the transaction would only block the keys until recovery finds it. A deadline too far
        // ahead is rejected too, so that no lock lasts long.
        let is_timely = deadline_ms.checked_sub(now_ms).is_some_and(|ms| ms <= global::Prepare::LOCK_MS_MAX);
        if !is_timely || self.by_id.contains_key(&id) {
            Err(RetryReason::Late.into())
        } else if self.by_id.len() >= TRANSACTIONS_MAX || self.bytes >= BYTES_MAX {
            Err(RequestError::Busy)
        } else {
            Ok(())
        }
    }

    /// Locks the keys of a transaction that has voted, and returns its serial.
    pub(super) fn insert(&mut self, keys: &mut LockedKeys, txn: Txn, Stamp { now_ms, seed }: Stamp) -> u64 {
        let id = txn.prepare.expect("only a prepare votes").id;
        let seed = txn.aborts_on_error().then_some(seed);
        keys.insert(txn.key_names(), now_ms);
        self.last_serial += 1;
        self.add(id, Prepared { txn, serial: self.last_serial, voted_at_ms: now_ms, seed });
        self.changed.insert(id);
        self.last_serial
    }

    /// Releases the keys of a transaction. Returns it.
    pub(super) fn remove(&mut self, keys: &mut LockedKeys, id: u64) -> Option<Prepared> {
        let prepared = self.by_id.remove(&id)?;
        keys.remove(prepared.txn.key_names(), self.by_id.values().map(|prepared| prepared.voted_at_ms).min());
        self.bytes -= prepared.encoded_len();
        self.digest ^= prepared.hash(id);
        self.changed.insert(id);
        Some(prepared)
    }

    /// Keeps results for their coordinator, in place of the oldest ones. A coordinator that misses them reports that it does
    /// not know the outcome.
    pub(super) fn keep_results(&mut self, now: Nanos, committed: Committed, results: &[StepResult]) {
        let commit = KeptCommit { id: committed.id, results: results.to_vec(), expires_at: now.after(RESULT_TIME_MAX) };
        if committed.is_from_coordinator {
            self.answered.push(commit, ANSWERED_BYTES_MAX);
        } else {
            self.recovered.push(commit, BYTES_MAX);
        }
    }

    /// Drops the results that no coordinator will request any more.
    pub(super) fn expire_results(&mut self, now: Nanos) {
        self.recovered.expire(now);
        self.answered.expire(now);
    }

    pub(super) fn next_expiry(&self) -> Option<Nanos> {
        [&self.recovered, &self.answered].into_iter().filter_map(KeptResults::next_expiry).min()
    }

    /// O(commits).
    pub(super) fn results_of(&self, id: u64) -> Option<Vec<StepResult>> {
        let mut commits = self.answered.commits.iter().chain(&self.recovered.commits);
        commits.rfind(|commit| commit.id == id).map(|commit| commit.results.clone())
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        if !self.changed.is_empty() {
            batch.ops.push((TABLE, Bytes::new(), Some(self.last_serial.encode_to_vec().into())));
        }
        for id in mem::take(&mut self.changed) {
            let row = self.by_id.get(&id).map(|prepared| prepared.encode_to_vec().into());
            batch.ops.push((TABLE, id.to_be_bytes().to_vec().into(), row));
        }
    }

    pub(super) const fn digest(&self) -> u64 {
        self.digest ^ self.last_serial.rotate_left(16)
    }

    pub(super) fn check_invariants(&self, keys: &LockedKeys) {
        let mut owners = BTreeMap::new();
        for (prepared, txn) in self.iter() {
            assert!(
                txn.key_names().all(|key| *owners.entry(key).or_insert(prepared) == prepared),
                "two transactions lock a key"
            );
        }
        assert_eq!(self.keys(), *keys, "the locked keys differ from those of the transactions");
        assert_eq!(
            self.by_id.values().map(Prepared::encoded_len).sum::<usize>(),
            self.bytes,
            "the prepared transactions are miscounted"
        );
    }

    fn add_row(&mut self, key: &[u8], row: &[u8]) -> Result<(), StateError> {
        let corrupt = || StateError::Corrupt { key: key.to_vec() };
        if key.is_empty() {
            self.last_serial = u64::decode(row).map_err(|_| corrupt())?;
            return Ok(());
        }
        let id = u64::from_be_bytes(key.try_into().map_err(|_| corrupt())?);
        let prepared = Prepared::decode(row).ok().filter(|prepared| prepared.txn.prepare.is_some());
        self.add(id, prepared.ok_or_else(corrupt)?);
        Ok(())
    }

    fn add(&mut self, id: u64, prepared: Prepared) {
        self.bytes += prepared.encoded_len();
        self.digest ^= prepared.hash(id);
        self.by_id.insert(id, prepared);
    }
}

impl KeptResults {
    /// `bytes_max` limits the memory apart from the new results.
    fn push(&mut self, commit: KeptCommit, bytes_max: usize) {
        while self.commits.len() >= TRANSACTIONS_MAX || self.bytes > bytes_max {
            self.drop_oldest();
        }
        let bytes = bytes_of(&commit.results);
        if bytes <= BYTES_MAX {
            self.bytes += bytes;
            self.commits.push_back(commit);
        }
    }

    fn next_expiry(&self) -> Option<Nanos> {
        self.commits.front().map(|oldest| oldest.expires_at)
    }

    fn expire(&mut self, now: Nanos) {
        while self.next_expiry().is_some_and(|at| at <= now) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.commits.pop_front() {
            self.bytes -= bytes_of(&oldest.results);
        }
    }
}

impl Prepared {
    const fn hash(&self, id: u64) -> u64 {
        Rng::new(id ^ self.serial).draw()
    }
}

fn bytes_of(results: &[StepResult]) -> usize {
    results.iter().map(|result| 128 + result.encoded_len()).sum()
}

pub(super) const TABLE: Table = Table(9);
// These two limits decide the result of an entry, so they are part of the log format.
const TRANSACTIONS_MAX: usize = 4_096;
const BYTES_MAX: usize = 64 << 20;
/// How long results wait for their coordinator. It is longer than a coordinator retries its commit.
const RESULT_TIME_MAX: Nanos = Nanos::from_secs(30);
/// The memory of [`PreparedLocks::answered`], apart from the newest results.
const ANSWERED_BYTES_MAX: usize = 8 << 20;
