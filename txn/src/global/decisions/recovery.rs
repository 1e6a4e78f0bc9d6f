//! The termination protocol: finishes the transactions whose coordinator has died, and forgets the finished ones.
//!
//! A voting group keeps the keys of a prepared transaction locked until it learns the outcome. The member calls `run`
//! through `Engine::coordinate`.
//!
//! Every member has a replica of every group, so no message is needed. A few times a second, each leader scans the
//! local replicas:
//!
//! | leader of | sees | proposes |
//! |---|---|---|
//! | a voting group | a prepared transaction with a record in group 0 | the commit |
//! | a voting group | one without a record, and group 0's log time past its deadline | the abort |
//! | a voting group of a read-only member | one without a record that came with the restored data | the abort |
//! | group 0 | one without a record, before its deadline | an entry, so that log time passes |
//! | group 0 | a record whose groups have all prepared and finished it | to forget it |
//!
//! A replica that lags only delays these steps: what it shows is committed, and each conclusion stays true. Nothing
//! here is durable, and the local clock only decides when to scan.

use std::collections::{BTreeMap, BTreeSet};

use triune_member::api::FIRST_GROUP;
use triune_member::store::Groups;
use triune_transport::{GroupId, Nanos};

use super::{DecisionOp, Decisions, Record, Verdict};
use crate::global::voter::Voter;

/// What a member remembers between two scans.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// When to scan next. `None` while there are neither prepared transactions nor records.
    pub(super) next_scan: Option<Nanos>,
    /// Each group's last serial at the previous scan. Later prepares are left to their coordinators.
    seen: BTreeMap<GroupId, u64>,
}

/// Runs a scan if one is due, and proposes what the table above says for the groups that this member leads.
pub(super) fn run<V: Voter>(groups: &mut impl Groups<Decisions<V>>) {
    let now = groups.now();
    let Some(Decisions { log, recovery, is_read_only, restored_serials, .. }) = groups.get(FIRST_GROUP) else { return };
    if recovery.next_scan.is_some_and(|at| now < at) {
        return;
    }
    // Groups are numbered without gaps, so the first missing one ends the list.
    let voters = || (1..V::GROUPS_MAX).map(GroupId).map_while(|group| Some((group, groups.other::<V>(group)?)));
    let last_serials = || BTreeMap::from_iter(voters().map(|(group, voter)| (group, voter.last_serial())));
    if *is_read_only && restored_serials.is_none() {
        let serials = last_serials();
        return groups.update(FIRST_GROUP, |decisions, _| decisions.restored_serials = Some(serials));
    }
    let is_idle = log.records.is_empty() && voters().all(|(_, voter)| voter.prepared().next().is_none());
    if is_idle && recovery.next_scan.is_none() {
        return;
    }

    let mut finishes = Vec::new();
    let mut needs_time = false;
    for (group, voter) in voters() {
        // A transaction lingers if it was already prepared at the previous scan. Serials count from 1.
        let seen = recovery.seen.get(&group).copied().unwrap_or(0);
        let lingering = || voter.prepared().filter(|txn| txn.serial <= seen);
        if lingering().any(|txn| log.verdict(txn) == Verdict::Undecided) {
            needs_time = true;
        }
        let restored = restored_serials.as_ref().and_then(|serials| serials.get(&group)).copied().unwrap_or(0);
        if groups.leads(group) {
            let ends = lingering().filter_map(|txn| match log.verdict(txn) {
                Verdict::Committed(branch) => Some(V::finish(txn.id, Some(branch))),
                Verdict::Aborted => Some(V::finish(txn.id, None)),
                // Its deadline never comes on a read-only member, so its keys could never be read.
                Verdict::Undecided if txn.serial <= restored => Some(V::finish(txn.id, None)),
                Verdict::Undecided => None,
            });
            finishes.extend(ends.take(FINISHES_MAX).map(|op| (group, op)));
        }
    }

    let seen = last_serials();
    let mut forget = None;
    if groups.leads(FIRST_GROUP) {
        let unfinished: BTreeSet<_> = voters().flat_map(|(_, voter)| voter.prepared()).map(|txn| txn.id).collect();
        // A transaction is also missing from `unfinished` if this member's replica has not applied its prepare yet. The
        // serial distinguishes the two cases. Forgetting the record too early would abort a committed transaction.
        let has_applied = |(group, serial): (&u32, &u64)| seen.get(&GroupId(*group)).is_some_and(|last| last >= serial);
        let was_prepared = |record: &Record| record.serials.iter().all(has_applied);
        let finished = log.records.iter().filter(|(id, record)| was_prepared(record) && !unfinished.contains(id));
        let ids: Vec<u64> = finished.map(|(id, _)| *id).collect();
        // `Forget` without ids only advances log time, so that an idle group 0 passes the deadline.
        if needs_time || !ids.is_empty() {
            forget = Some(DecisionOp::Forget(ids));
        }
    }

    let next_scan = (!is_idle).then(|| now.after(SCAN_INTERVAL));
    groups.update(FIRST_GROUP, |decisions, _| decisions.recovery = Recovery { next_scan, seen });
    for (group, op) in finishes {
        groups.propose(group, op);
    }
    if let Some(op) = forget {
        groups.propose(FIRST_GROUP, op);
    }
}

/// The interval between scans. It is far longer than a transaction, so recovery seldom overtakes a live coordinator.
const SCAN_INTERVAL: Nanos = Nanos::from_millis(100);
/// The maximum number of outcomes that one scan proposes to one group. A slow log gets each of them again at the next
/// scan.
const FINISHES_MAX: usize = 128;
