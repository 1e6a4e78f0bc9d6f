//! Holds the groups that this member hosts, and takes their views.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::sleep;
use tonic::Status;
use triune_kv::api::{mismatch, status_of};
use triune_member::api::{Call, FIRST_GROUP, Refusal, Reply};
use triune_member::format::mark::applied_mark;
use triune_member::{Bridge, View};
use triune_mq::store as mq;
use triune_transport::GroupId;

use super::{POLL_INTERVAL, failed};

/// Returns the global groups that hold data.
pub(super) async fn global_groups(bridge: &Bridge) -> Result<Vec<GroupId>, Status> {
    Ok(applied_indexes(bridge).await?.into_keys().filter(|group| group.0 < triune_mq::GLOBAL_GROUPS_MAX).collect())
}

/// Returns how many data groups the queue uses, according to this member. The number never falls.
pub(super) async fn data_groups(bridge: &Bridge) -> Result<u32, Status> {
    match call(bridge, FIRST_GROUP, Call::read::<mq::MqStore>(mq::Query::Layout, false)).await?.answer() {
        Some(mq::QueueReply::Layout(layout)) => Ok(layout.map_or(0, |layout| layout.data_count)),
        _ => Err(mismatch()),
    }
}

/// Waits until the flushes of these groups have reached these indexes.
pub(super) async fn flushed(bridge: &Bridge, indexes: &BTreeMap<GroupId, u64>) -> Result<View, Status> {
    loop {
        let view = bridge
            .view(indexes.keys().copied().collect())
            .await
            .map_err(|_| status_of(&Refusal::Stopped))?
            .map_err(failed)?;
        let marks: Result<Vec<_>, _> = view.groups.iter().map(|rows| applied_mark(&**rows)).collect();
        let reached = marks.map_err(failed)?.into_iter().map(|mark| mark.map_or(0, |mark| mark.position.index.0));
        if reached.zip(indexes.values()).all(|(reached, index)| reached >= *index) {
            return Ok(view);
        }
        drop(view);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns views with all that these groups have committed. The groups must be in the order of their numbers.
pub(super) async fn current(bridge: &Bridge, groups: &[GroupId]) -> Result<View, Status> {
    let reads = groups.iter().map(|group| call(bridge, *group, Call::read::<mq::MqStore>(mq::Query::Layout, true)));
    join_all(reads).await.into_iter().try_for_each(|reply| reply.map(drop))?;
    let applied = applied_indexes(bridge).await?;
    let indexes: Option<_> = groups.iter().map(|group| Some((*group, *applied.get(group)?))).collect();
    flushed(bridge, &indexes.ok_or_else(|| failed("a data group has moved away"))?).await
}

async fn applied_indexes(bridge: &Bridge) -> Result<BTreeMap<GroupId, u64>, Status> {
    let Reply::Groups(groups) = call(bridge, FIRST_GROUP, Call::Groups).await? else { return Err(mismatch()) };
    Ok(groups.iter().map(|group| (GroupId(group.group), group.applied)).collect())
}

/// Like [`hold`], and true only if that is true of all.
pub(super) async fn hold_all(bridge: &Bridge, groups: &[GroupId], id: u64, ms: u64) -> Result<bool, Status> {
    let results = join_all(groups.iter().map(|group| hold(bridge, *group, id, ms))).await;
    results.into_iter().try_fold(true, |all, result| Ok(all & result?))
}

/// Begins a hold, or ends it with 0. Returns false if another backup holds the group, or this hold has run out.
pub(super) async fn hold(bridge: &Bridge, group: GroupId, id: u64, ms: u64) -> Result<bool, Status> {
    match call(bridge, group, Call::write(mq::Op::Freeze { id, ms })).await?.answer() {
        Some(mq::QueueReply::Frozen(held)) => Ok(held),
        _ => Err(mismatch()),
    }
}

pub(super) async fn call(bridge: &Bridge, group: GroupId, call: Call) -> Result<Reply, Status> {
    bridge.ask(call.in_group(group)).await.map_err(|refusal| status_of(&refusal))
}

/// Shorter than the time for which the Kafka port repeats a call that a hold refuses.
pub(super) const HOLD_MS: u64 = 8_000;
