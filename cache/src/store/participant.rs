//! This store's part in a transaction across stores, and how it is divided among the groups.

use std::collections::BTreeMap;

use triune_member::api::{Call, FIRST_GROUP, Refusal};
use triune_member::store::{self, Reply};
use triune_transport::GroupId;
use triune_txn::global::{self, Branch, Participant, Sharding, Shares, Vote};

use super::op::Finish;
use super::{CacheReply, CacheStore, Op, Query, refusal};
use crate::partition::SlotMap;
use crate::slot;
use crate::txn::{Prepare, Step, StepResult, Txn, TxnError};

impl Participant for Txn {
    type Step = Step;
    type Results = Vec<StepResult>;

    const SHARDING: Option<&'static dyn Sharding> = Some(&BySlot);

    fn steps(&mut self, branch: Branch) -> &mut Vec<Step> {
        match branch {
            Branch::Success => &mut self.success,
            Branch::Failure => &mut self.failure,
        }
    }

    fn into_op(self) -> store::Op {
        Op::Txn(self).into()
    }

    fn results(reply: Reply) -> Option<Self::Results> {
        if let CacheReply::Txn(results) = reply.answer()? { Some(results) } else { None }
    }
}

#[derive(Debug)]
struct BySlot;

#[derive(Debug, Default)]
struct SlotShares {
    shares: BTreeMap<GroupId, Txn>,
    /// Each step of the whole transaction, with the groups that run its pieces.
    success: Vec<(Step, Vec<GroupId>)>,
    failure: Vec<(Step, Vec<GroupId>)>,
}

impl Sharding for BySlot {
    fn locate(&self) -> Call {
        Call::read::<CacheStore>(Query::Slots, false)
    }

    fn split(&self, op: &store::Op, located: Reply) -> Result<Box<dyn Shares>, Refusal> {
        let (Some(Op::Txn(txn)), Some(CacheReply::Slots(map))) = (op.get(), located.answer()) else {
            unreachable!("the coordinator passes this store's operation and answer");
        };
        Ok(Box::new(SlotShares::new(txn.clone(), &map).map_err(refusal)?))
    }
}

impl SlotShares {
    fn new(mut txn: Txn, map: &SlotMap) -> Result<Self, TxnError> {
        let (compares, watches) = (std::mem::take(&mut txn.compares), std::mem::take(&mut txn.watches));
        let branches =
            [Branch::Success, Branch::Failure].map(|it| (it, std::mem::take(Participant::steps(&mut txn, it))));
        // What is left of `txn` are the options, which all shares have in common.
        let (mut all, blank) = (Self::default(), || txn.clone());
        for compare in compares {
            all.shares.entry(map.group_of(slot(compare.key()))).or_insert_with(blank).compares.push(compare);
        }
        for watch in watches {
            all.shares.entry(map.group_of(slot(&watch.key))).or_insert_with(blank).watches.push(watch);
        }
        for (branch, steps) in branches {
            for step in steps {
                let mut groups = Vec::new();
                for (group, piece) in step.split(map)? {
                    Participant::steps(all.shares.entry(group).or_insert_with(blank), branch).push(piece);
                    groups.push(group);
                }
                if branch == Branch::Success { &mut all.success } else { &mut all.failure }.push((step, groups));
            }
        }
        if all.shares.is_empty() {
            all.shares.insert(FIRST_GROUP, blank());
        }
        if map.sole_group().is_none() {
            let weights: u64 = map.groups().into_iter().map(|group| map.weight(group)).sum();
            for (group, share) in &mut all.shares {
                share.bytes_max = share.bytes_max.div_ceil(weights) * map.weight(*group);
            }
        }
        Ok(all)
    }
}

impl Shares for SlotShares {
    fn groups(&self) -> Vec<GroupId> {
        self.shares.keys().copied().collect()
    }

    fn op(&self, group: GroupId, prepare: Option<global::Prepare>) -> store::Op {
        let prepare = prepare.map(|global::Prepare { id, deadline_ms, waits }| Prepare { id, deadline_ms, waits });
        Txn { prepare, ..self.shares.get(&group).cloned().unwrap_or_default() }.into_op()
    }

    fn vote(&self, reply: Reply) -> Option<Vote> {
        if let CacheReply::Vote(vote) = reply.answer()? { Some(vote) } else { None }
    }

    fn finish(&self, id: u64, outcome: Option<Branch>) -> store::Op {
        Op::Finish(Finish::new(id, outcome, true)).into()
    }

    fn merge(&self, branch: Branch, replies: BTreeMap<GroupId, Reply>) -> Option<Reply> {
        let results = replies.into_iter().map(|(group, reply)| Some((group, Txn::results(reply)?.into_iter())));
        let mut results: BTreeMap<_, _> = results.collect::<Option<_>>()?;
        let merge = |(step, groups): &(Step, Vec<GroupId>)| {
            Some(step.merge(groups.iter().map(|group| results.get_mut(group)?.next()).collect::<Option<_>>()?))
        };
        let steps = if branch == Branch::Success { &self.success } else { &self.failure };
        Some(Reply::of(CacheReply::Txn(steps.iter().map(merge).collect::<Option<_>>()?)))
    }
}
