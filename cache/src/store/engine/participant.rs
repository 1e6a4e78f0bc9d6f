//! This store's part in a transaction across stores, and how it is divided among the groups.
//!
//! The coordinator in `triune_txn::global` calls this file. It reads the slot map, has the transaction split into one
//! share for each group that has a key of it, prepares and commits the shares, and has their results merged. A step can
//! split into several parts, such as an `MGET` into one for each key. A step that cannot, such as a `RENAME`, needs
//! all its keys in one group.

use std::collections::BTreeMap;
use std::future::ready;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prost::Message;
use triune_member::MemberClient;
use triune_member::api::{Call, FIRST_GROUP, RequestError};
use triune_member::store::{self, KeptReplies, Reply};
use triune_transport::{GroupId, Nanos};
use triune_txn::global::{self, Branch, ForwardedCall, Order, Participant, Shares, Splitter, Vote};

use super::op::Finish;
use super::{CacheReply, CacheStore, Op, Query, rejection};
use crate::model::partition::{Routing, SlotMap};
use crate::store::txn::{Prepare, Step, StepResult, Txn, TxnError, group_of};

impl Participant for Txn {
    type Step = Step;
    type Results = Vec<StepResult>;

    const SPLITTER: Option<&'static dyn Splitter> = Some(&BySlot);
    // The rehearsal of the commands can still reject the transaction.
    const ORDER: Order = Order::First;

    fn steps(&mut self, branch: Branch) -> &mut Vec<Step> {
        match branch {
            Branch::Success => &mut self.success,
            Branch::Failure => &mut self.failure,
        }
    }

    fn into_op(self) -> store::Op {
        Op::Txn(Self { is_atomic: self.is_atomic.or(Some(true)), ..self }).into()
    }

    fn results(reply: Reply) -> Option<Self::Results> {
        if let CacheReply::Txn(results) = reply.downcast()? { Some(results) } else { None }
    }

    fn recall(kept: &KeptReplies, elsewhere: &Bytes) -> Option<Reply> {
        let at_home = kept.get::<CacheStore, _>().map(|KeptResults(results)| results);
        if elsewhere.is_empty() {
            return at_home.map(|results| Reply::of(CacheReply::Txn(results)));
        }
        let mut at_home = at_home.into_iter().flatten();
        let mut merged = Vec::new();
        for KeptStep { name, parts } in KeptSteps::decode(elsewhere.clone()).ok()?.0 {
            let parts = parts.into_iter().map(|KeptPart(result)| result.or_else(|| at_home.next()));
            merged.push(Step::merge_named(&name, parts.collect::<Option<_>>()?));
        }
        Some(Reply::of(CacheReply::Txn(merged)))
    }

    fn is_spread(&self, member_client: &MemberClient) -> bool {
        let forwarder = member_client.extension::<Arc<dyn Forwarder>>();
        let sharded = forwarder.and_then(|forwarder| forwarder.sharded_database());
        sharded.is_some_and(|sharded| self.databases().any(|db| db == u32::from(sharded)))
    }

    async fn before_commit(&mut self, member_client: &MemberClient) -> Result<(), RequestError> {
        if let Some(CurrentMaxMemory(bytes)) = member_client.extension() {
            self.bytes_max = bytes.load(Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The results of one group, as they are kept for a repeat.
#[derive(Message)]
struct KeptResults(#[prost(message, repeated, tag = "1")] Vec<StepResult>);

/// The steps of a transaction across groups, as they are kept for a repeat. The slots may have moved by then.
#[derive(Message)]
struct KeptSteps(#[prost(message, repeated, tag = "1")] Vec<KeptStep>);

#[derive(Message)]
struct KeptStep {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    parts: Vec<KeptPart>,
}

/// The result of one part of a step. `None` represents the next result of the deciding group.
#[derive(Message)]
struct KeptPart(#[prost(message, optional, tag = "1")] Option<StepResult>);

pub(super) fn encode_results(results: &[StepResult], bytes_max: usize) -> Option<Bytes> {
    KeptReplies::encode_within(&KeptResults(results.to_vec()), bytes_max)
}

/// The server's `maxmemory`, which `CONFIG SET` can change, as an extension of the `MemberClient`. 0 means no limit.
#[derive(Clone, Debug)]
pub struct CurrentMaxMemory(pub(crate) Arc<AtomicU64>);

/// The way to the leaders of data groups. The member's Redis service has the links to them, and adds an `Arc<dyn Forwarder>`
/// to the `MemberClient` as an extension.
pub trait Forwarder: Send + Sync {
    /// Returns the database that has keys outside group 0, as far as this member knows.
    fn sharded_database(&self) -> Option<u8>;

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
    /// Each step of the whole transaction, with the groups that run its parts.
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
        let mut all = Self { shares: BTreeMap::new(), success: Vec::new(), failure: Vec::new() };

        for compare in compares {
            all.shares.entry(compare.group(map)).or_insert_with(blank).compares.push(compare);
        }
        for watch in watches {
            all.shares.entry(group_of(map, watch.db, &watch.key)).or_insert_with(blank).watches.push(watch);
        }
        all.success = all.distribute(Branch::Success, success, map, &txn)?;
        all.failure = all.distribute(Branch::Failure, failure, map, &txn)?;

        // Only the groups that have got a script need speculative execution.
        for share in all.shares.values_mut() {
            let scripts = share.scripts.take();
            share.allow_scripts(scripts);
        }
        // A transaction without keys still needs one group to execute it.
        if all.shares.is_empty() {
            all.shares.insert(FIRST_GROUP, blank());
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
        let mut distributed = Vec::new();
        for step in steps {
            let mut groups = Vec::new();
            for (group, part) in step.split(map)? {
                let share = self.shares.entry(group).or_insert_with(|| blank.clone());
                Participant::steps(share, branch).push(part);
                groups.push(group);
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

    fn op(&self, group: GroupId, prepare: Option<global::Prepare>) -> store::Op {
        let prepare = prepare.map(|global::Prepare { id, deadline_ms, waits }| Prepare { id, deadline_ms, waits });
        Txn { prepare, ..self.shares.get(&group).cloned().unwrap_or_default() }.into_op()
    }

    fn vote(&self, reply: Reply) -> Option<Vote> {
        if let CacheReply::Vote(vote) = reply.downcast()? { Some(vote) } else { None }
    }

    fn finish(&self, id: u64, outcome: Option<Branch>) -> store::Op {
        Op::Finish(Finish::by_coordinator(id, outcome)).into()
    }

    fn keep(&self, votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes> {
        let mut results = BTreeMap::new();
        for (group, vote) in votes {
            results.insert(group, KeptResults::decode(vote.results.clone()?).ok()?.0.into_iter());
        }
        let steps = self.success.iter().map(|(step, groups)| {
            let parts = groups.iter().map(|group| KeptPart(results.get_mut(group).and_then(Iterator::next)));
            KeptStep { name: step.name().to_vec(), parts: parts.collect() }
        });
        KeptReplies::encode_within(&KeptSteps(steps.collect()), KeptReplies::BYTES_MAX)
    }

    fn merge(&self, branch: Branch, replies: BTreeMap<GroupId, Reply>) -> Option<Reply> {
        let results = replies.into_iter().map(|(group, reply)| Some((group, Txn::results(reply)?.into_iter())));
        let mut results: BTreeMap<_, _> = results.collect::<Option<_>>()?;
        let steps = if branch == Branch::Success { &self.success } else { &self.failure };

        // Each group's results are in the order in which its parts were added.
        let mut merged = Vec::new();
        for (step, groups) in steps {
            let mut parts = Vec::new();
            for group in groups {
                parts.push(results.get_mut(group)?.next()?);
            }
            merged.push(step.merge(parts));
        }
        Some(Reply::of(CacheReply::Txn(merged)))
    }
}
