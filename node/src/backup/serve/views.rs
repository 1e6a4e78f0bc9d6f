//! The calls that a backup makes to the groups of its own member: taking their views, and freezing them.
//!
//! A read view shows a group's rows in the state file. That file lags behind the log, so taking a view first waits for
//! a flush.
//!
//! The views of several groups are taken at different moments. So one view could have a committed consumer offset, and
//! an earlier view of another group lack the records below it. A freeze prevents that: the group's queue defers offset
//! commits, changes of topics and messages from other groups. Producers continue, because an extra record in a view
//! contradicts no other view. Plain writes to the key-value store and the cache continue too.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::sleep;
use tonic::Status;
use triune_kv::api::{mismatch, status_of};
use triune_member::api::{Call, Reply, RequestError};
use triune_member::format::applied_state::applied_descriptor;
use triune_member::{MemberClient, View, calls};
use triune_mq::store as mq;
use triune_transport::GroupId;

use super::{POLL_INTERVAL, failed};

/// Returns the global groups, in the order of their numbers. Data groups are numbered from `GLOBAL_GROUPS_MAX` on.
pub(super) async fn global_groups(member_client: &MemberClient) -> Result<Vec<GroupId>, Status> {
    Ok(applied_indexes(member_client)
        .await?
        .into_keys()
        .filter(|group| group.0 < triune_mq::GLOBAL_GROUPS_MAX)
        .collect())
}

/// Returns how many data groups the queue uses, according to this member. The number never falls.
pub(super) async fn data_groups(member_client: &MemberClient) -> Result<u32, Status> {
    let layout = mq::requests::layout().local().send(member_client).await.map_err(|error| status_of(&error))?;
    Ok(layout.map_or(0, |layout| layout.data_count))
}

/// Returns views of these groups, once their flushes have reached these indexes.
pub(super) async fn flushed(member_client: &MemberClient, indexes: &BTreeMap<GroupId, u64>) -> Result<View, Status> {
    loop {
        // The outer error means that the member has stopped, and the inner one that it could not open the views.
        let view = member_client
            .view(indexes.keys().copied().collect())
            .await
            .map_err(|_| status_of(&RequestError::Stopped))?
            .map_err(failed)?;
        let descriptors: Result<Vec<_>, _> = view.groups.iter().map(|rows| applied_descriptor(&**rows)).collect();
        // A group without an applied index has never been flushed, and counts as index 0.
        let reached = descriptors
            .map_err(failed)?
            .into_iter()
            .map(|descriptor| descriptor.map_or(0, |descriptor| descriptor.position.index.0));
        if reached.zip(indexes.values()).all(|(reached, index)| reached >= *index) {
            return Ok(view);
        }
        // A view never advances, and keeps the state file from reusing space. So none is held during the wait.
        drop(view);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns views with all that these groups have committed.
///
/// The views are sorted by group number. Pass `groups` in that order, so that the positions in both lists match.
pub(super) async fn current(member_client: &MemberClient, groups: &[GroupId]) -> Result<View, Status> {
    let reads = groups.iter().map(|group| call(member_client, *group, Call::read::<mq::MqStore>(mq::Query::Layout)));
    // The responses do not matter. After a linearizable read, this member has applied all that was committed before.
    for reply in join_all(reads).await {
        reply?;
    }
    let applied = applied_indexes(member_client).await?;
    // `None` if this member no longer has one of the groups.
    let indexes: Option<_> = groups.iter().map(|group| Some((*group, *applied.get(group)?))).collect();
    flushed(member_client, &indexes.ok_or_else(|| failed("a data group has moved away"))?).await
}

async fn applied_indexes(member_client: &MemberClient) -> Result<BTreeMap<GroupId, u64>, Status> {
    let groups = member_client.execute(calls::groups()).await.map_err(|error| status_of(&error))?;
    Ok(groups.iter().map(|group| (GroupId(group.group), group.applied)).collect())
}

/// The freeze of one attempt of a backup. A group that is not released thaws by itself after [`FREEZE_MS`].
#[derive(Clone, Copy)]
pub(super) struct Freeze<'a> {
    pub(super) member_client: &'a MemberClient,
    /// A random ID for this attempt.
    pub(super) id: u64,
}

impl Freeze<'_> {
    /// Freezes the groups. Returns false if another backup has frozen one of them.
    pub(super) async fn begin(self, groups: &[GroupId]) -> Result<bool, Status> {
        self.set_all(groups, FREEZE_MS).await
    }

    /// Releases the groups. Returns false if one of them has not stayed frozen since [`Self::begin`].
    pub(super) async fn end(self, groups: &[GroupId]) -> Result<bool, Status> {
        // A duration of 0 ends the freeze.
        self.set_all(groups, 0).await
    }

    /// Returns whether every group is now frozen for this backup or, if `ms` is 0, had stayed frozen until now.
    async fn set_all(self, groups: &[GroupId], ms: u64) -> Result<bool, Status> {
        let mut are_all_frozen = true;
        for is_frozen in join_all(groups.iter().map(|group| self.set(*group, ms))).await {
            are_all_frozen &= is_frozen?;
        }
        Ok(are_all_frozen)
    }

    async fn set(self, group: GroupId, ms: u64) -> Result<bool, Status> {
        match call(self.member_client, group, Call::write(mq::Op::Freeze { id: self.id, ms })).await?.downcast() {
            Some(mq::QueueReply::Frozen(is_frozen)) => Ok(is_frozen),
            _ => Err(mismatch()),
        }
    }
}

pub(super) async fn call(member_client: &MemberClient, group: GroupId, call: Call) -> Result<Reply, Status> {
    member_client.execute(call.in_group(group)).await.map_err(|error| status_of(&error))
}

/// How long a freeze lasts at most. The Kafka port retries a rejected call for longer, so its clients see no error.
pub(super) const FREEZE_MS: u64 = 8_000;
