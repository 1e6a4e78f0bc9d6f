//! The termination protocol: finishes the transactions whose coordinator has died, and forgets the finished ones.
//!
//! Every member has a replica of every group, so no message is needed. A few times a second, each leader looks at
//! the replicas beside it:
//!
//! | leader of | sees | proposes |
//! |---|---|---|
//! | a voting group | a hold with a record in group 0 | the commit |
//! | a voting group | a hold without one, and group 0's log time past its deadline | the abort |
//! | group 0 | a hold that has neither | an entry, so that log time passes |
//! | group 0 | a record whose groups have applied the prepare and hold nothing | to forget it |
//!
//! A replica that lags only delays these steps: what it shows is committed, and each conclusion stays true. Nothing
//! here is durable, and the local clock only decides when to look.

use std::collections::{BTreeMap, BTreeSet};

use triune_member::api::FIRST_GROUP;
use triune_member::store::Groups;
use triune_transport::{GroupId, Nanos};

use super::{DecisionOp, Decisions, Record};
use crate::global::voter::Voter;

/// What a member remembers between two looks.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// `None` while there are neither holds nor records.
    pub(super) next_look: Option<Nanos>,
    /// Each group's last serial at the previous look. Later holds are left to their coordinators.
    seen: BTreeMap<GroupId, u64>,
}

pub(super) fn run<V: Voter>(groups: &mut impl Groups<Decisions<V>>) {
    let (Some(Decisions { log, recovery, .. }), now) = (groups.get(FIRST_GROUP), groups.now()) else { return };
    if recovery.next_look.is_some_and(|at| now < at) {
        return;
    }
    let voters = || (1..V::GROUPS_MAX).map(GroupId).map_while(|group| Some((group, groups.other::<V>(group)?)));
    let is_idle = log.records.is_empty() && voters().all(|(_, voter)| voter.holds().next().is_none());
    if is_idle && recovery.next_look.is_none() {
        return;
    }

    let (mut finishes, mut forget, mut needs_time) = (Vec::new(), None, false);
    for (group, voter) in voters() {
        let seen = recovery.seen.get(&group).copied().unwrap_or(0);
        let lingering = || voter.holds().filter(|hold| hold.serial <= seen);
        needs_time |= lingering().any(|hold| log.outcome(hold).is_none());
        if groups.leads(group) {
            let ends = lingering().filter_map(|hold| Some(V::finish(hold.id, log.outcome(hold)?)));
            finishes.extend(ends.take(FINISHES_MAX).map(|op| (group, op)));
        }
    }
    let seen: BTreeMap<_, _> = voters().map(|(group, voter)| (group, voter.last_serial())).collect();
    if groups.leads(FIRST_GROUP) {
        let held: BTreeSet<_> = voters().flat_map(|(_, voter)| voter.holds()).map(|hold| hold.id).collect();
        // A replica that has not reached the prepare shows no hold either.
        let is_prepared = |record: &Record| record.serials.iter().all(|(g, at)| seen.get(&GroupId(*g)) >= Some(at));
        let finished = log.records.iter().filter(|(id, record)| is_prepared(record) && !held.contains(id));
        let ids: Vec<u64> = finished.map(|(id, _)| *id).collect();
        forget = (needs_time || !ids.is_empty()).then_some(DecisionOp::Forget(ids));
    }

    let next_look = (!is_idle).then(|| now.after(LOOK_EVERY));
    groups.update(FIRST_GROUP, |decisions, _| decisions.recovery = Recovery { next_look, seen });
    finishes.into_iter().for_each(|(group, op)| groups.propose(group, op));
    forget.into_iter().for_each(|op| groups.propose(FIRST_GROUP, op));
}

/// Far longer than a transaction takes, so that recovery seldom repeats the work of a live coordinator.
const LOOK_EVERY: Nanos = Nanos::from_millis(100);
/// For one group and look. A slow log gets each of them again at the next look.
const FINISHES_MAX: usize = 128;
