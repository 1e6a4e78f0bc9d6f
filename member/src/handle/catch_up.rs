//! Tracks in which groups this member has caught up since its start.
//!
//! A member that was down may need minutes for a group with a lot of data, long after group 0 serves again. Until then
//! it does not count towards that group's quorum, and its replica is out of date.
//!
//! Each group is checked once, because a check wakes a quiescent group. A member that falls behind later is not
//! noticed.
//!
//! The host runs `follow_catch_up` once after startup. It does a linearizable read in all data groups concurrently.
//! Readiness checks and the APIs use the result.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;
use triune_transport::{GroupId, NodeId};

use super::{MemberClient, Topology};
use crate::api::{Call, Request};
use crate::ids::FIRST_GROUP;

/// The groups in which the member may be behind. Group 0 is excluded: logins and health checks test it themselves.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The data groups that were behind at the last attempt, or `None` until the member knows which ones exist. One
    /// without a quorum does not block the others.
    behind: Mutex<Option<BTreeSet<GroupId>>>,
}

impl MemberClient {
    /// Returns when the member has caught up in the data groups that depend on it.
    pub(crate) async fn follow_catch_up(&self) {
        // Only an up-to-date placement table lists those data groups.
        while self.execute(Call::Health).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }

        let groups: BTreeSet<_> = self.topology().borrow().placement.rows.keys().copied().collect();
        *self.catch_up.behind.lock() = Some(groups.clone());
        self.request_with_retry(|| Request::CatchingUp(groups.clone())).await;
        join_all(groups.into_iter().map(|group| self.catch_up_in(group))).await;
    }

    /// Waits until the member has caught up in the group, and lets it report that to its peers.
    async fn catch_up_in(&self, group: GroupId) {
        while !self.has_caught_up(group).await {
            sleep(RETRY_INTERVAL).await;
        }
        self.request_with_retry(|| Request::CaughtUp(group)).await;
        if let Some(behind) = &mut *self.catch_up.behind.lock() {
            behind.remove(&group);
        }
    }

    /// Checks one group. A member that has replaced its disk waits until the group has a voter in place of the lost one.
    async fn has_caught_up(&self, group: GroupId) -> bool {
        // The block ends the borrow of the topology, which must not be held across the call below.
        let has_replica = {
            let topology = self.topology();
            let Topology { node, members, placement, .. } = &*topology.borrow();
            let row = placement.rows.get(&group);
            let own = members.iter().filter(|record| record.peers().any(|(disk, _)| disk == *node));
            let disks = own.flat_map(|record| record.former_disks.iter().chain([&record.disk])).map(|it| NodeId(*it));
            let mut former_disks = disks.filter(|disk| disk != node);
            // The group's placement still names a former disk of this member, so its replica here does not count yet.
            if row.is_some_and(|row| former_disks.any(|disk| row.names(disk))) {
                return false;
            }
            row.is_some_and(|row| row.voters().any(|disk| disk == *node))
        };
        !has_replica || self.execute(Call::CatchUp(group)).await.is_ok()
    }

    /// Returns the first group that may be behind. That is group 0 until the member knows which data groups exist.
    pub fn lagging_group(&self) -> Option<GroupId> {
        self.catch_up.behind.lock().as_ref().map_or(Some(FIRST_GROUP), |behind| behind.first().copied())
    }

    /// Whether this member is not known to have caught up in the group.
    pub fn may_lag_in(&self, group: GroupId) -> bool {
        group != FIRST_GROUP && self.catch_up.behind.lock().as_ref().is_none_or(|behind| behind.contains(&group))
    }
}

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
