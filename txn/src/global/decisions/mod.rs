//! The coordinator's log of two-phase commit, as a store in group 0.
//!
//! In a transaction across groups, the other groups lock their keys and vote, and one entry in group 0 then decides. To
//! apply that entry, the member calls `compares_hold`, `check` and `execute`. As in etcd, a transaction takes its
//! success or its failure branch; both are commits.
//!
//! Only commits are recorded: a transaction without a record is presumed aborted (Mohan, Lindsay and Obermarck, 1986).
//! In the paper, the coordinator knows which of its transactions are still running. Here any member coordinates, and
//! may be partitioned, so each transaction has a deadline in log time instead:
//!
//! ```text
//!               ┌─ Decide, up to the deadline ─▶ committed ─ all groups have finished it ─▶ forgotten
//! undecided ────┤
//!               └─ any operation after the deadline ─▶ aborted
//! ```
//! Log time never decreases, so only one of the two can happen. If it jumps ahead, a transaction is aborted early,
//! which is safe. `recovery.rs` finishes the transactions whose coordinator has not.

mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::marker::PhantomData;
use std::mem;
use std::ops::Bound::Unbounded;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_member::api::{AuthError, RequestError};
use triune_member::store::{
    BackupGuard, Body, CommandError, Context, Deferrable, Engine, Failure, Groups, Notice, Operation, Origin, Outcome,
    Payload, Properties, Rng, Setup, StateError, Step, Ticket, Weight,
};
use triune_member::users::Account;
use triune_storage::{Epoch, Index, OrderedStore, StoreBatch, Table};
use triune_transport::{GroupId, Nanos};

use self::recovery::Recovery;
use super::Branch;
use super::voter::{PreparedTxn, RetryReason, Vote, Voter};

/// Records which transactions across groups have committed, and finishes those that a coordinator leaves prepared in
/// `V`.
#[derive(Debug)]
pub struct Decisions<V> {
    log: DecisionLog,
    recovery: Recovery,
    /// Whether log time is frozen, so that deadlines and pauses never expire.
    is_read_only: bool,
    /// On a read-only member, each replica's last serial when it was opened. The prepares up to it have no coordinator.
    restored_serials: BTreeMap<GroupId, u64>,
    voter: PhantomData<fn() -> V>,
}

/// The replicated state of [`Decisions`].
#[derive(Debug, Default)]
pub struct DecisionLog {
    header: Header,
    /// The committed transactions, by id.
    records: BTreeMap<u64, Record>,
    digest: u64,
    /// The ids of the rows that the next flush writes or deletes.
    changed: BTreeSet<u64>,
    has_new_header: bool,
}

/// An operation of [`Decisions`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecisionOp {
    /// Commits a transaction. It shares its entry with group 0's own parts, whose compares also select the branch.
    Decide(Decide),
    /// Records that `group` has finished the transactions with these `ids`. A record is removed with the last of its groups.
    /// Without ids, this only shows that log time has passed.
    #[expect(missing_docs, reason = "the variant describes its fields")]
    Finished { group: GroupId, ids: Vec<u64> },
    /// Stops all decisions for `ms`, so that a backup can take mutually consistent views of the groups. 0 ends the
    /// pause.
    ///
    /// The result is false if a pause with another id is in force, or if the one to end has expired.
    #[expect(missing_docs, reason = "the variant describes its fields")]
    Pause { id: u64, ms: u64 },
}

/// The votes of all other groups on one transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Decide {
    /// The ID under which the groups have prepared the transaction.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    deadline_ms: u64,
    #[prost(bool, tag = "3")]
    compares_hold: bool,
    /// Whether some group cannot run its share of the success branch.
    #[prost(bool, tag = "4")]
    vetoes_success: bool,
    /// Whether some group cannot run its share of the failure branch.
    #[prost(bool, tag = "5")]
    vetoes_failure: bool,
    /// The [`Vote::serial`] of each group: the number of this transaction among that group's prepares.
    #[prost(btree_map = "uint32, uint64", tag = "6")]
    serials: BTreeMap<u32, u64>,
}

/// Rejects a [`Decide`] whose branch another group cannot run. The coordinator has that group's reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another group cannot run its share of the transaction")]
pub(super) struct Veto(pub(super) Branch);

/// The row with the empty key.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Header {
    /// The log time of the last operation.
    #[prost(uint64, tag = "1")]
    clock_ms: u64,
    /// The id of the last [`DecisionOp::Pause`].
    #[prost(fixed64, tag = "2")]
    pause_id: u64,
    #[prost(uint64, tag = "3")]
    paused_until_ms: u64,
}

/// The row of a committed transaction, under its id.
#[derive(Clone, PartialEq, Eq, Message)]
struct Record {
    /// Whether the transaction took its success branch.
    #[prost(bool, tag = "1")]
    succeeded: bool,
    /// The [`Vote::serial`] of each group that has not reported the transaction as finished.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    serials: BTreeMap<u32, u64>,
}

/// What the log says about a prepared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Committed(Branch),
    Aborted,
    /// The transaction can still commit.
    Undecided,
}

/// The encoding of the operations other than [`Decide`].
#[derive(Clone, PartialEq, Message)]
struct Arguments {
    #[prost(fixed64, repeated, tag = "1")]
    ids: Vec<u64>,
    #[prost(fixed64, tag = "2")]
    id: u64,
    #[prost(uint64, tag = "3")]
    ms: u64,
    #[prost(uint32, tag = "4")]
    group: u32,
}

#[cfg(feature = "testing")]
impl<V> Decisions<V> {
    /// Returns whether this member still has the record that the transaction `id` has committed.
    pub fn has_record(&self, id: u64) -> bool {
        self.log.records.contains_key(&id)
    }
}

impl<V: Voter> Engine for Decisions<V> {
    type Op = DecisionOp;
    type Query = Infallible;
    type Reply = bool;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = DecisionLog;

    const PROPERTIES: Properties =
        Properties { in_every_group: false, can_be_added: true, ..Properties::new(&[TABLE]) };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<DecisionLog, StateError> {
        let mut log = DecisionLog::default();
        let mut corruption = None;
        rows.view()?.scan(TABLE, (Unbounded, Unbounded), &mut |key, row| {
            if let Err(error) = log.add_row(key, row) {
                corruption = Some(error);
            }
            corruption.is_none()
        })?;
        corruption.map_or(Ok(log), Err)
    }

    fn new(log: DecisionLog, (): &(), _: &Setup) -> Self {
        Self {
            log,
            recovery: Recovery::default(),
            is_read_only: false,
            restored_serials: BTreeMap::new(),
            voter: PhantomData,
        }
    }

    fn install(&mut self, _: &mut Context<Self>, log: DecisionLog) {
        self.log = log;
    }

    fn execute(&mut self, _: &mut Context<Self>, origin: &Origin, op: DecisionOp, branch: Branch) -> Outcome<bool> {
        Ok(Step::Done(self.log.execute(op, branch.is_success(), origin.stamp_ms)))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: Infallible) -> Deferrable<bool> {
        match query {}
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        let log = &mut self.log;
        if mem::take(&mut log.has_new_header) {
            batch.ops.push((TABLE, Bytes::new(), Some(log.header.encode_to_vec().into())));
        }
        for id in mem::take(&mut log.changed) {
            let row = log.records.get(&id).map(|record| record.encode_to_vec().into());
            batch.ops.push((TABLE, id.to_be_bytes().to_vec().into(), row));
        }
    }

    fn digest(&self) -> u64 {
        self.log.digest ^ self.log.header.clock_ms ^ self.log.header.paused_until_ms.rotate_left(32)
    }

    /// `Decide` shares an entry with the user's own operations, so it must pass. The member builds it, from votes for
    /// which the user had the permissions. Only `root` and the member itself may send the other operations.
    fn may_apply(&self, _: &Account, op: &DecisionOp) -> Result<(), RequestError> {
        if matches!(op, DecisionOp::Decide(_)) { Ok(()) } else { Err(AuthError::PermissionDenied.into()) }
    }

    fn compares_hold(&self, _: &Origin, op: &DecisionOp) -> Result<bool, Failure> {
        Ok(match op {
            DecisionOp::Decide(decide) => decide.compares_hold,
            DecisionOp::Finished { .. } | DecisionOp::Pause { .. } => true,
        })
    }

    fn check(&self, origin: &Origin, op: &DecisionOp, branch: Branch) -> Result<(), Failure> {
        let DecisionOp::Decide(decide) = op else { return Ok(()) };
        Ok(self.log.check(decide, branch, origin.stamp_ms)?)
    }

    fn notice(&mut self, _: &mut Context<Self>, notice: Notice) {
        if notice == Notice::ReadOnly {
            self.is_read_only = true;
        }
    }

    fn next_turn(&self) -> Option<Nanos> {
        self.recovery.next_scan
    }

    /// No transaction is decided or forgotten during the pause. So each one that group 0 has decided is prepared or
    /// finished in every view, and no other has committed in any. After a restore, recovery finishes them.
    fn backup_guard() -> Option<BackupGuard<Self>> {
        Some(BackupGuard::Freeze { op: |id, ms| DecisionOp::Pause { id, ms }, success: true })
    }

    fn coordinate(groups: &mut impl Groups<Self>) {
        recovery::run(groups);
    }

    fn begin(&mut self, cx: &mut Context<Self>, _: Epoch) {
        // A backup contains the pause in which it was taken. It would never expire, and reads across groups would fail.
        let Header { pause_id, paused_until_ms, clock_ms } = self.log.header;
        if self.is_read_only && clock_ms < paused_until_ms {
            cx.propose(DecisionOp::Pause { id: pause_id, ms: 0 });
        }
    }
}

impl DecisionLog {
    fn check(&self, decide: &Decide, branch: Branch, now_ms: u64) -> Result<(), RequestError> {
        let is_vetoed = if branch == Branch::Success { decide.vetoes_success } else { decide.vetoes_failure };
        // After the deadline, a group may already have aborted, so the commit must fail. An id that has a record
        // belongs to another transaction. In both cases the coordinator retries under a new id.
        if now_ms > decide.deadline_ms || self.records.contains_key(&decide.id) {
            Err(RetryReason::Late.into())
        } else if now_ms < self.header.paused_until_ms {
            Err(RetryReason::Paused.into())
        } else if is_vetoed {
            Err(RequestError::own(Veto(branch)))
        } else if self.records.len() >= RECORDS_MAX {
            Err(RequestError::Busy)
        } else {
            Ok(())
        }
    }

    /// Applies `op`, and returns its result. Only a pause can return false.
    fn execute(&mut self, op: DecisionOp, succeeded: bool, now_ms: u64) -> bool {
        self.header.clock_ms = now_ms;
        self.has_new_header = true;
        let is_paused = now_ms < self.header.paused_until_ms;
        match op {
            DecisionOp::Decide(Decide { id, serials, .. }) => {
                self.changed.insert(id);
                self.insert(id, Record { succeeded, serials });
            }
            // Keep the records during a backup. Its view of another group may show the keys still locked, and after a
            // restore a missing record would mean an abort.
            DecisionOp::Finished { .. } if is_paused => {}
            DecisionOp::Finished { group, ids } => {
                for id in ids {
                    self.remove_group(id, group);
                }
            }
            DecisionOp::Pause { id, .. } if is_paused && id != self.header.pause_id => return false,
            DecisionOp::Pause { id, ms } => {
                self.header.pause_id = id;
                self.header.paused_until_ms = now_ms.saturating_add(ms);
                // A backup that ends its pause must learn if it had expired, because its views may then be
                // inconsistent.
                let has_run_out = ms == 0 && !is_paused;
                return !has_run_out;
            }
        }
        true
    }

    /// Looks up the outcome of `txn`.
    ///
    /// A forgotten commit looks like an abort. All groups have finished it, so an abort finds nothing to release.
    fn verdict(&self, txn: PreparedTxn) -> Verdict {
        match self.records.get(&txn.id) {
            Some(record) => Verdict::Committed(Branch::of(record.succeeded)),
            None if self.header.clock_ms > txn.deadline_ms => Verdict::Aborted,
            None => Verdict::Undecided,
        }
    }

    fn add_row(&mut self, key: &[u8], row: &[u8]) -> Result<(), StateError> {
        let corrupt = || StateError::Corrupt { key: key.to_vec() };
        if key.is_empty() {
            self.header = Header::decode(row).map_err(|_| corrupt())?;
        } else {
            let id = u64::from_be_bytes(key.try_into().map_err(|_| corrupt())?);
            self.insert(id, Record::decode(row).map_err(|_| corrupt())?);
        }
        Ok(())
    }

    fn insert(&mut self, id: u64, record: Record) {
        self.digest ^= record.hash(id);
        self.records.insert(id, record);
    }

    /// Removes a group from a record, and the record with its last group.
    fn remove_group(&mut self, id: u64, group: GroupId) {
        let Some(record) = self.records.get_mut(&id) else { return };
        record.serials.remove(&group.0);
        #[cfg(feature = "mutants")]
        if triune_member::Mutant::DecisionForgottenEarly.is_injected() {
            record.serials.clear();
        }
        self.changed.insert(id);
        if record.serials.is_empty() {
            self.digest ^= record.hash(id);
            self.records.remove(&id);
        }
    }
}

impl Record {
    fn hash(&self, id: u64) -> u64 {
        Rng::new(id).draw().rotate_left(self.succeeded.into())
    }
}

impl Decide {
    pub(super) fn new(id: u64, deadline_ms: u64, votes: &BTreeMap<GroupId, Vote>) -> Self {
        let vetoes = |branch| votes.values().flat_map(|vote| &vote.vetoes).any(|(vetoed, _)| *vetoed == branch);
        Self {
            id,
            deadline_ms,
            compares_hold: votes.values().all(|vote| vote.compares_hold),
            vetoes_success: vetoes(Branch::Success),
            vetoes_failure: vetoes(Branch::Failure),
            serials: votes.iter().map(|(group, vote)| (group.0, vote.serial)).collect(),
        }
    }
}

impl Operation for DecisionOp {
    const NUMBERS: RangeInclusive<u32> = DECIDE..=139;

    fn encode(self, body: &mut Body) {
        match self {
            Self::Decide(decide) => body.put_field(DECIDE, &decide),
            Self::Finished { group, ids } => {
                body.put_field(FINISHED, &Arguments { ids, group: group.0, ..Arguments::default() })
            }
            Self::Pause { id, ms } => body.put_field(PAUSE, &Arguments { id, ms, ..Arguments::default() }),
        }
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(match number {
            DECIDE => Self::Decide(Message::decode(field)?),
            FINISHED => Arguments::decode(field)
                .map(|Arguments { ids, group, .. }| Self::Finished { group: GroupId(group), ids })?,
            PAUSE => Arguments::decode(field).map(|Arguments { id, ms, .. }| Self::Pause { id, ms })?,
            op => return Err(CommandError::Unknown { op }),
        })
    }

    /// A decision changes no data by itself, and a transaction that only reads needs one too.
    fn passes_read_only(&self) -> bool {
        true
    }

    fn weight(&self) -> Weight {
        // `Essential` operations pass every alarm. An abort needs `Finished` to advance log time, and until then the keys
        // stay locked.
        if matches!(self, Self::Decide(_)) { Weight::Neutral } else { Weight::Essential }
    }
}

const DECIDE: u32 = 134;
const FINISHED: u32 = 135;
const PAUSE: u32 = 136;
const TABLE: Table = Table(41);
/// The maximum number of records. One normally stays for a tenth of a second, so they accumulate only while a group is
/// stuck.
const RECORDS_MAX: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(id: u64, deadline_ms: u64) -> Decide {
        Decide { id, deadline_ms, compares_hold: true, serials: [(2000, 1)].into(), ..Decide::default() }
    }

    fn finished(group: u32, ids: &[u64]) -> DecisionOp {
        DecisionOp::Finished { group: GroupId(group), ids: ids.to_vec() }
    }

    #[test]
    fn a_decision_is_kept_until_every_group_has_finished_it() {
        let mut log = DecisionLog::default();
        let txn = PreparedTxn { id: 7, deadline_ms: 100, serial: 1 };
        log.execute(DecisionOp::Decide(Decide { serials: [(2000, 1), (2001, 1)].into(), ..decide(7, 100) }), true, 0);
        for group in [2000, 2000, 2002] {
            log.execute(finished(group, &[7]), true, 200);
            assert_eq!(log.verdict(txn), Verdict::Committed(Branch::Success));
        }
        log.execute(finished(2001, &[7]), true, 200);
        assert!(log.records.is_empty());
    }

    #[test]
    fn a_transaction_is_presumed_aborted_exactly_when_it_can_no_longer_commit() {
        let mut log = DecisionLog::default();
        let txn = PreparedTxn { id: 7, deadline_ms: 100, serial: 1 };
        for (now_ms, is_open) in [(99, true), (100, true), (101, false)] {
            log.execute(finished(2000, &[]), true, now_ms);
            assert_eq!(log.check(&decide(7, 100), Branch::Success, now_ms).is_ok(), is_open);
            assert_eq!(log.verdict(txn), if is_open { Verdict::Undecided } else { Verdict::Aborted });
        }
    }

    #[test]
    fn a_pause_keeps_the_records_as_they_are_and_tells_whether_it_has_lasted() {
        let mut log = DecisionLog::default();
        log.execute(DecisionOp::Decide(decide(1, 100)), false, 0);
        assert!(log.execute(DecisionOp::Pause { id: 5, ms: 10 }, true, 0));
        assert!(!log.execute(DecisionOp::Pause { id: 6, ms: 10 }, true, 1));
        assert_eq!(log.check(&decide(2, 100), Branch::Success, 9), Err(RetryReason::Paused.into()));
        log.execute(finished(2000, &[1]), true, 9);
        assert_eq!(log.verdict(PreparedTxn { id: 1, deadline_ms: 0, serial: 1 }), Verdict::Committed(Branch::Failure));
        assert!(log.execute(DecisionOp::Pause { id: 5, ms: 0 }, true, 9));

        assert!(log.execute(DecisionOp::Pause { id: 6, ms: 10 }, true, 9));
        assert_eq!(log.check(&decide(2, 100), Branch::Success, 19), Ok(()));
        assert!(!log.execute(DecisionOp::Pause { id: 6, ms: 0 }, true, 19));
    }
}
