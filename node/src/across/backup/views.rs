//! Takes views of several groups that fit together, although their logs have no common position.
//!
//! ```text
//! slots at rest ─ hold each group ─ read index of each ─ flushes ─ views ─ end the holds ─ slots still at rest
//! ```
//! 1. A held group accepts records, but no decision, offset or message of another group. So each view has every record
//!    that a decision or an offset in any other view refers to, and no view has a message that its sender's lacks.
//! 2. Group 0 decides and forgets no transaction across groups meanwhile. So each one that it has decided is prepared
//!    or finished in every view, and no other has committed in any. After a restore, recovery finishes them.
//! 3. The views are used only if every hold has lasted, and no cache slot has moved. Otherwise the attempt is repeated.
//! 4. A hold ends by itself, so a member that dies here pauses the consumers only briefly.

use futures_util::future::join_all;
use tokio::time::sleep;
use tonic::Status;
use triune_cache::partition::{Layout, Phase};
use triune_cache::store as cache;
use triune_kv::api::{mismatch, status_of};
use triune_listener::login::random;
use triune_member::api::{Call, FIRST_GROUP, Refusal, Reply};
use triune_member::format::mark::applied_mark;
use triune_member::{Bridge, View};
use triune_mq::store as mq;
use triune_transport::GroupId;
use triune_txn::global::DecisionOp;

use super::{POLL_INTERVAL, failed};

/// Returns this member's applied index in each group that holds data.
pub(crate) async fn applied_indexes(bridge: &Bridge) -> Result<Vec<u64>, Status> {
    let Reply::Groups(groups) = call(bridge, FIRST_GROUP, Call::Groups).await? else { return Err(mismatch()) };
    Ok(groups.iter().take(triune_mq::SHARDS_MAX as usize).map(|group| group.applied).collect())
}

/// Waits until the flushes have reached these indexes of the first groups.
pub(crate) async fn flushed(bridge: &Bridge, indexes: &[u64]) -> Result<View, Status> {
    loop {
        let view = bridge
            .view((0..indexes.len() as u32).map(GroupId).collect())
            .await
            .map_err(|_| status_of(&Refusal::Stopped))?
            .map_err(failed)?;
        let marks: Result<Vec<_>, _> = view.groups.iter().map(|rows| applied_mark(&**rows)).collect();
        let reached = marks.map_err(failed)?.into_iter().map(|mark| mark.map_or(0, |mark| mark.position.index.0));
        if reached.zip(indexes).all(|(reached, index)| reached >= *index) {
            return Ok(view);
        }
        drop(view);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns views of the first `count` groups with every write that was acknowledged before the call.
pub(crate) async fn consistent(bridge: &Bridge, count: u32) -> Result<View, Status> {
    let others = || (1..count).map(GroupId);
    loop {
        let (id, slots) = (u64::from_le_bytes(random()), slot_layout(bridge).await?);
        // Group 0 is held first and released last, so that two backups take turns.
        if slots.phase() == Phase::Settled && hold(bridge, FIRST_GROUP, id, HOLD_MS).await? {
            let view = match all_true(others().map(|group| hold(bridge, group, id, HOLD_MS))).await {
                Ok(true) if slots.map.sole_group() == Some(FIRST_GROUP) => current(bridge, count).await.map(Some),
                Ok(true) => without_decisions(bridge, id, current(bridge, count)).await,
                other => other.map(|_| None),
            };
            let others_lasted = all_true(others().map(|group| hold(bridge, group, id, 0))).await;
            let first_lasted = hold(bridge, FIRST_GROUP, id, 0).await;
            if let Some(view) = view?
                && others_lasted?
                && first_lasted?
                && slot_layout(bridge).await? == slots
            {
                return Ok(view);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns `None` unless the pause has lasted until the views were there.
async fn without_decisions(
    bridge: &Bridge,
    id: u64,
    views: impl Future<Output = Result<View, Status>>,
) -> Result<Option<View>, Status> {
    let pause = async |ms| {
        let reply = call(bridge, FIRST_GROUP, Call::write(DecisionOp::Pause { id, ms })).await?;
        reply.answer::<bool>().ok_or_else(mismatch)
    };
    if !pause(HOLD_MS).await? {
        return Ok(None);
    }
    let (view, has_lasted) = (views.await, pause(0).await);
    Ok(has_lasted?.then_some(view?))
}

async fn current(bridge: &Bridge, count: u32) -> Result<View, Status> {
    let reads = (0..count).map(|group| call(bridge, GroupId(group), Call::read::<mq::MqStore>(mq::Query::Shard, true)));
    join_all(reads).await.into_iter().try_for_each(|reply| reply.map(drop))?;
    flushed(bridge, &applied_indexes(bridge).await?).await
}

/// Begins a hold, or ends it with 0. Returns false if another backup holds the group, or this hold has run out.
async fn hold(bridge: &Bridge, group: GroupId, id: u64, ms: u64) -> Result<bool, Status> {
    match call(bridge, group, Call::write(mq::Op::Hold { id, ms })).await?.answer() {
        Some(mq::QueueReply::Held(held)) => Ok(held),
        _ => Err(mismatch()),
    }
}

async fn slot_layout(bridge: &Bridge) -> Result<Layout, Status> {
    match call(bridge, FIRST_GROUP, Call::read::<cache::CacheStore>(cache::Query::Ownership, true)).await?.answer() {
        Some(cache::CacheReply::Ownership(ownership)) => Ok(ownership.layout),
        _ => Err(mismatch()),
    }
}

async fn all_true(calls: impl Iterator<Item = impl Future<Output = Result<bool, Status>>>) -> Result<bool, Status> {
    join_all(calls).await.into_iter().try_fold(true, |all, result| Ok(all & result?))
}

async fn call(bridge: &Bridge, group: GroupId, call: Call) -> Result<Reply, Status> {
    bridge.ask(call.in_group(group)).await.map_err(|refusal| status_of(&refusal))
}

/// Shorter than the time for which the Kafka port repeats a call that a hold refuses.
const HOLD_MS: u64 = 8_000;
