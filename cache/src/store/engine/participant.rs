//! This store's part in a transaction across stores, and how it is divided among the groups.

use std::collections::BTreeMap;

use triune_member::api::{Call, FIRST_GROUP, Refusal};
use triune_member::store::{self, Reply};
use triune_transport::GroupId;
use triune_txn::global::{self, Branch, Participant, Shares, Splitter, Vote};

use super::op::Finish;
use super::{CacheReply, CacheStore, Op, Query, refusal};
use crate::model::partition::SlotMap;
use crate::store::durable::Stamp;
use crate::store::txn::{Optimistic, Prepare, Step, StepResult, Txn, TxnError};
use crate::{Classes, slot};

impl Participant for Txn {
    type Step = Step;
    type Results = Vec<StepResult>;

    const SPLITTER: Option<&'static dyn Splitter> = Some(&BySlot);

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

#[derive(Debug)]
struct SlotShares {
    shares: BTreeMap<GroupId, Txn>,
    optimistic: Optimistic,
    /// Each step of the whole transaction, with the groups that run its pieces. There are none if it runs on copies.
    success: Vec<(Step, Vec<GroupId>)>,
    failure: Vec<(Step, Vec<GroupId>)>,
}

impl Splitter for BySlot {
    fn locate(&self) -> Call {
        Call::read::<CacheStore>(Query::Slots, false)
    }

    fn split(&self, op: &store::Op, located: Reply) -> Result<Box<dyn Shares>, Refusal> {
        let (Some(Op::Txn(txn)), Some(CacheReply::Slots(map, classes))) = (op.get(), located.answer()) else {
            unreachable!("the coordinator passes this store's operation and answer");
        };
        Ok(Box::new(SlotShares::new(txn.clone(), &map, classes).map_err(refusal)?))
    }
}

impl SlotShares {
    fn new(mut txn: Txn, map: &SlotMap, classes: Classes) -> Result<Self, TxnError> {
        let (compares, watches) = (std::mem::take(&mut txn.compares), std::mem::take(&mut txn.watches));
        let branches =
            [Branch::Success, Branch::Failure].map(|it| (it, std::mem::take(Participant::steps(&mut txn, it))));
        // What is left of `txn` are the options, which all shares have in common.
        let (blank, optimistic) = (|| txn.clone(), Optimistic::new(map.clone(), classes, txn.resp3));
        let mut all = Self { shares: BTreeMap::new(), optimistic, success: Vec::new(), failure: Vec::new() };
        for compare in compares {
            all.shares.entry(map.group_of(slot(compare.key()))).or_insert_with(blank).compares.push(compare);
        }
        for watch in watches {
            all.shares.entry(map.group_of(slot(&watch.key))).or_insert_with(blank).watches.push(watch);
        }
        for (branch, steps) in branches {
            let pieces = steps.iter().map(|step| step.split(map)).collect::<Result<Vec<_>, _>>()?;
            let spanning = pieces.iter().enumerate().filter(|(_, pieces)| pieces.is_empty()).map(|(at, _)| at);
            let on_copies = all.optimistic.take(branch == Branch::Success, &steps, spanning.collect())?;
            for (at, (step, pieces)) in steps.into_iter().zip(pieces).enumerate() {
                let mut groups = Vec::new();
                for (group, piece) in pieces.into_iter().filter(|_| !on_copies.contains(&at)) {
                    Participant::steps(all.shares.entry(group).or_insert_with(blank), branch).push(piece);
                    groups.push(group);
                }
                if branch == Branch::Success { &mut all.success } else { &mut all.failure }.push((step, groups));
            }
        }
        for (group, _) in all.optimistic.wanted() {
            all.shares.entry(group).or_insert_with(blank);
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

    fn reads(&self) -> Vec<Call> {
        let read =
            |(group, keys): (_, &[_])| Call::read::<CacheStore>(Query::Copies(keys.to_vec()), false).in_group(group);
        self.optimistic.wanted().map(read).collect()
    }

    fn run_on_copies(&mut self, replies: Vec<Reply>, now_ms: u64, seed: u64) {
        let copies = |reply: Reply| match reply.answer() {
            Some(CacheReply::Copies(copies)) => *copies,
            other => unreachable!("{other:?} does not answer the query"),
        };
        self.optimistic.run(&Vec::from_iter(replies.into_iter().map(copies)), Stamp { now_ms, seed });
    }

    fn op(&self, group: GroupId, prepare: Option<global::Prepare>) -> store::Op {
        let prepare = prepare.map(|global::Prepare { id, deadline_ms, waits }| Prepare { id, deadline_ms, waits });
        let writeback = self.optimistic.writeback(group);
        Txn { prepare, writeback, ..self.shares.get(&group).cloned().unwrap_or_default() }.into_op()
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
        let mut from_copies = self.optimistic.results(branch == Branch::Success).iter();
        let merge = |(step, groups): &(Step, Vec<GroupId>)| {
            if groups.is_empty() {
                return from_copies.next().cloned();
            }
            Some(step.merge(groups.iter().map(|group| results.get_mut(group)?.next()).collect::<Option<_>>()?))
        };
        let steps = if branch == Branch::Success { &self.success } else { &self.failure };
        Some(Reply::of(CacheReply::Txn(steps.iter().map(merge).collect::<Option<_>>()?)))
    }
}
