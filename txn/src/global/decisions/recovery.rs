//! The termination protocol: finishes the transactions whose coordinator has died, and forgets the finished ones.
//!
//! A voting group keeps the keys of a prepared transaction locked until it learns the outcome. The member calls `run`
//! through `Engine::coordinate`.
//!
//! Every member has a replica of group 0, so a voting group's leader reads the decisions locally. It does that a few
//! times a second:
//!
//! | it sees | it proposes | in |
//! |---|---|---|
//! | a prepared transaction with a record | the commit | its group |
//! | one without a record, and group 0's log time past its deadline | the abort | its group |
//! | on a read-only member, one without a record that came with the restored data | the abort | its group |
//! | one without a record, before its deadline | an entry, so that log time passes | group 0 |
//! | a record of a transaction that its group has prepared and finished | that it has finished it | group 0 |
//!
//! A replica that lags only delays these steps: what it shows is committed, and each conclusion stays true. Nothing
//! here is durable, and the local clock only decides when to scan.

use std::collections::{BTreeMap, BTreeSet};

use triune_member::api::FIRST_GROUP;
use triune_member::store::Groups;
use triune_transport::{GroupId, Nanos};

use super::{DecisionLog, DecisionOp, Decisions, Record, Verdict};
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
    let voters = || groups.hosted_data_groups().filter_map(|group| Some((group, groups.other::<V>(group)?)));
    let is_new = |(group, _): &(GroupId, &V)| *is_read_only && !restored_serials.contains_key(group);
    let opened = Vec::from_iter(voters().filter(is_new).map(|(group, voter)| (group, voter.last_serial())));
    if !opened.is_empty() {
        return groups.update(FIRST_GROUP, |decisions, _| decisions.restored_serials.extend(opened));
    }
    let is_idle = log.records.is_empty() && voters().all(|(_, voter)| voter.prepared().next().is_none());
    if is_idle && recovery.next_scan.is_none() {
        return;
    }

    let mut finishes = Vec::new();
    let mut reports = Vec::new();
    for (group, voter) in voters().filter(|(group, _)| groups.leads(*group)) {
        // A transaction lingers if it was already prepared at the previous scan. Serials count from 1.
        let seen = recovery.seen.get(&group).copied().unwrap_or(0);
        let lingering = || voter.prepared().filter(|txn| txn.serial <= seen);
        let restored = restored_serials.get(&group).copied().unwrap_or(0);
        let ends = lingering().filter_map(|txn| match log.verdict(txn) {
            Verdict::Committed(branch) => Some(V::finish(txn.id, Some(branch))),
            Verdict::Aborted => Some(V::finish(txn.id, None)),
            // Its deadline never comes on a read-only member, so its keys could never be read.
            Verdict::Undecided if txn.serial <= restored => Some(V::finish(txn.id, None)),
            Verdict::Undecided => None,
        });
        finishes.extend(ends.take(FINISHES_MAX).map(|op| (group, op)));

        let ids = finished_in(group, voter, log);
        // A report without ids only advances log time, so that an idle group 0 passes the deadline.
        if !ids.is_empty() || lingering().any(|txn| log.verdict(txn) == Verdict::Undecided) {
            reports.push(DecisionOp::Finished { group, ids });
        }
    }

    let seen = voters().map(|(group, voter)| (group, voter.last_serial())).collect();
    let next_scan = (!is_idle).then(|| now.after(SCAN_INTERVAL));
    groups.update(FIRST_GROUP, |decisions, _| decisions.recovery = Recovery { next_scan, seen });
    for (group, op) in finishes {
        groups.propose(group, op);
    }
    for op in reports {
        groups.offer(FIRST_GROUP, op);
    }
}

/// Lists the records that wait for `group`, although its replica `voter` has finished their transactions.
fn finished_in(group: GroupId, voter: &impl Voter, log: &DecisionLog) -> Vec<u64> {
    let unfinished: BTreeSet<_> = voter.prepared().map(|txn| txn.id).collect();
    // A transaction is also missing from `unfinished` if this replica has not applied its prepare yet, as under a deposed
    // leader. The serial distinguishes the two cases. Forgetting the record too early would abort a committed transaction.
    let was_prepared =
        |record: &Record| record.serials.get(&group.0).is_some_and(|serial| *serial <= voter.last_serial());
    let finished = log.records.iter().filter(|(id, record)| was_prepared(record) && !unfinished.contains(id));
    finished.map(|(id, _)| *id).collect()
}

/// The interval between scans. It is far longer than a transaction, so recovery seldom overtakes a live coordinator.
const SCAN_INTERVAL: Nanos = Nanos::from_millis(100);
/// The maximum number of outcomes that one scan proposes to one group. A slow log gets each of them again at the next
/// scan.
const FINISHES_MAX: usize = 128;
