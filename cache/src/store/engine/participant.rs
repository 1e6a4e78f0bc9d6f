//! This store's part in a transaction across stores, and how it is divided among the groups.
//!
//! The coordinator in `triune_txn::global` calls this file. It reads the slot map, has the transaction split into one
//! share for each group that has a key of it, prepares and commits the shares, and has their results merged. A step can
//! split into several parts, such as an `MGET` into one for each key. A step that cannot, such as a `RENAME`, runs on
//! copies of its keys: see [`Optimistic`].

use std::collections::BTreeMap;
use std::future::ready;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use triune_member::MemberClient;
use triune_member::api::{Call, FIRST_GROUP, RequestError};
use triune_member::store::{self, Reply};
use triune_transport::{GroupId, Nanos};
use triune_txn::global::{self, Branch, ForwardedCall, Participant, Shares, Splitter, Vote};

use super::op::Finish;
use super::{CacheReply, CacheStore, Op, Query, rejection};
use crate::model::partition::{Routing, SlotMap};
use crate::slot;
use crate::store::durable::Stamp;
use crate::store::txn::{Optimistic, Prepare, Step, StepResult, Txn, TxnError};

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
        if let CacheReply::Txn(results) = reply.downcast()? { Some(results) } else { None }
    }

    async fn before_commit(&mut self, member_client: &MemberClient) -> Result<(), RequestError> {
        if let Some(CurrentMaxMemory(bytes)) = member_client.extension() {
            self.bytes_max = bytes.load(Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The server's `maxmemory`, which `CONFIG SET` can change, as an extension of the `MemberClient`. 0 means no limit.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct CurrentMaxMemory(pub(crate) Arc<AtomicU64>);

/// The way to the leaders of data groups. The member's Redis service has the links to them, and adds an `Arc<dyn Forwarder>`
/// to the `MemberClient` as an extension.
#[doc(hidden)]
pub trait Forwarder: Send + Sync {
    /// See [`Splitter::is_spread`].
    fn is_spread(&self) -> bool;

    /// See [`Splitter::forward`].
    fn forward(&self, member_client: &MemberClient, call: Call, timeout: Option<Nanos>) -> ForwardedCall;
}

/// Divides a transaction by the hash slots of its keys.
#[derive(Debug)]
struct BySlot;

/// One attempt at a transaction, divided by one slot map.
#[derive(Debug)]
struct SlotShares {
    shares: BTreeMap<GroupId, Txn>,
    optimistic: Optimistic,
    /// Each step of the whole transaction, with the groups that run its parts. There are none if it runs on copies.
    success: Vec<(Step, Vec<GroupId>)>,
    failure: Vec<(Step, Vec<GroupId>)>,
}

impl Splitter for BySlot {
    fn locate(&self) -> Call {
        // A stale map does no harm: a group rejects keys that it does not have, and the coordinator retries.
        Call::read_local::<CacheStore>(Query::Slots)
    }

    fn split(&self, op: &store::Op, located: Reply) -> Result<Box<dyn Shares>, RequestError> {
        let (Some(Op::Txn(txn)), Some(CacheReply::Slots(routing))) = (op.get(), located.downcast()) else {
            unreachable!("the coordinator passes this store's operation and response");
        };
        Ok(Box::new(SlotShares::new(txn.clone(), &routing).map_err(rejection)?))
    }

    fn is_spread(&self, member_client: &MemberClient) -> bool {
        member_client.extension::<Arc<dyn Forwarder>>().is_some_and(|forwarder| forwarder.is_spread())
    }

    fn forward(&self, member_client: &MemberClient, call: Call, timeout: Option<Nanos>) -> ForwardedCall {
        match member_client.extension::<Arc<dyn Forwarder>>() {
            Some(forwarder) => forwarder.forward(member_client, call, timeout),
            None => Box::pin(ready(Err(RequestError::Invalid(
                "a key is in a data group, which needs the cache's service".into(),
            )))),
        }
    }
}

impl SlotShares {
    fn new(mut txn: Txn, routing: &Routing) -> Result<Self, TxnError> {
        let map = &routing.layout.map;
        let compares = mem::take(&mut txn.compares);
        let watches = mem::take(&mut txn.watches);
        let success = mem::take(&mut txn.success);
        let failure = mem::take(&mut txn.failure);
        // What is left of `txn` are the options, which all shares have in common.
        let blank = || txn.clone();
        let optimistic = Optimistic::new(map.clone(), routing.layout.classes(), txn.resp3);
        let mut all = Self { shares: BTreeMap::new(), optimistic, success: Vec::new(), failure: Vec::new() };

        for compare in compares {
            all.shares.entry(map.group_of(slot(compare.key()))).or_insert_with(blank).compares.push(compare);
        }
        for watch in watches {
            all.shares.entry(map.group_of(slot(&watch.key))).or_insert_with(blank).watches.push(watch);
        }
        all.success = all.distribute(Branch::Success, success, map, &txn)?;
        all.failure = all.distribute(Branch::Failure, failure, map, &txn)?;

        // A group whose keys are only copied must still validate and write them.
        for (group, _) in all.optimistic.wanted() {
            all.shares.entry(group).or_insert_with(blank);
        }
        // Only the groups that have got a script need speculative execution.
        for share in all.shares.values_mut() {
            let scripts = share.scripts.take();
            share.allow_scripts(scripts);
        }
        // A transaction without keys still needs one group to execute it.
        if all.shares.is_empty() {
            all.shares.insert(FIRST_GROUP, blank());
        }

        // Each group gets its part of the memory limit.
        for (group, share) in &mut all.shares {
            share.bytes_max = routing.durable_bytes_max(*group, share.bytes_max);
        }
        Ok(all)
    }

    /// Adds the parts of a branch's steps to the shares. Returns each step with the groups of its parts.
    fn distribute(
        &mut self,
        branch: Branch,
        steps: Vec<Step>,
        map: &SlotMap,
        blank: &Txn,
    ) -> Result<Vec<(Step, Vec<GroupId>)>, TxnError> {
        let parts = steps.iter().map(|step| step.split(map)).collect::<Result<Vec<_>, _>>()?;
        // The copies would be made without the scripts' writes, and the scripts would not see the copies'.
        if blank.scripts.is_some() && parts.iter().any(Vec::is_empty) {
            return Err(TxnError::ScriptAcrossGroups);
        }
        // A step without parts could not be split. It runs on copies, and so do the steps that share a key with it.
        let spanning = parts.iter().enumerate().filter(|(_, parts)| parts.is_empty()).map(|(at, _)| at);
        let on_copies = self.optimistic.take(branch == Branch::Success, &steps, spanning.collect())?;

        let mut distributed = Vec::new();
        for (at, (step, parts)) in steps.into_iter().zip(parts).enumerate() {
            let mut groups = Vec::new();
            if !on_copies.contains(&at) {
                for (group, part) in parts {
                    let share = self.shares.entry(group).or_insert_with(|| blank.clone());
                    Participant::steps(share, branch).push(part);
                    groups.push(group);
                }
            }
            distributed.push((step, groups));
        }
        Ok(distributed)
    }
}

impl Shares for SlotShares {
    fn groups(&self) -> Vec<GroupId> {
        self.shares.keys().copied().collect()
    }

    fn reads(&self) -> Vec<Call> {
        // The copies may be stale, because each group checks their versions when it votes.
        let read =
            |(group, keys): (_, &[_])| Call::read_local::<CacheStore>(Query::Copies(keys.to_vec())).in_group(group);
        self.optimistic.wanted().map(read).collect()
    }

    fn run_on_copies(&mut self, replies: Vec<Reply>, now_ms: u64, seed: u64) {
        let copies = |reply: Reply| match reply.downcast() {
            Some(CacheReply::Copies(copies)) => *copies,
            other => unreachable!("unexpected response {other:?}"),
        };
        self.optimistic.run(&Vec::from_iter(replies.into_iter().map(copies)), Stamp { now_ms, seed });
    }

    fn op(&self, group: GroupId, prepare: Option<global::Prepare>) -> store::Op {
        let prepare = prepare.map(|global::Prepare { id, deadline_ms, waits }| Prepare { id, deadline_ms, waits });
        // The writeback has the values that the steps on copies have produced for this group.
        let writeback = self.optimistic.writeback(group);
        Txn { prepare, writeback, ..self.shares.get(&group).cloned().unwrap_or_default() }.into_op()
    }

    fn vote(&self, reply: Reply) -> Option<Vote> {
        if let CacheReply::Vote(vote) = reply.downcast()? { Some(vote) } else { None }
    }

    fn finish(&self, id: u64, outcome: Option<Branch>) -> store::Op {
        Op::Finish(Finish::by_coordinator(id, outcome)).into()
    }

    fn merge(&self, branch: Branch, replies: BTreeMap<GroupId, Reply>) -> Option<Reply> {
        let results = replies.into_iter().map(|(group, reply)| Some((group, Txn::results(reply)?.into_iter())));
        let mut results: BTreeMap<_, _> = results.collect::<Option<_>>()?;
        let mut from_copies = self.optimistic.results(branch == Branch::Success).iter();
        let steps = if branch == Branch::Success { &self.success } else { &self.failure };

        // Each group's results are in the order in which its parts were added.
        let mut merged = Vec::new();
        for (step, groups) in steps {
            if groups.is_empty() {
                merged.push(from_copies.next()?.clone());
                continue;
            }
            let mut parts = Vec::new();
            for group in groups {
                parts.push(results.get_mut(group)?.next()?);
            }
            merged.push(step.merge(parts));
        }
        Some(Reply::of(CacheReply::Txn(merged)))
    }
}
