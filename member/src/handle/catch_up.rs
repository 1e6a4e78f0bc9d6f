//! Tracks in which groups this member has caught up since its start.
//!
//! A member that was away may need minutes for a group with much data, long after group 0 serves again. Until then it
//! does not count towards that group's quorum, and its replica is out of date.
//!
//! Each group is checked once, because a check wakes a sleeping group. A member that falls behind later is not noticed.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::sleep;
use triune_transport::{GroupId, NodeId};

use super::{Bridge, Topology};
use crate::api::Call;
use crate::ids::is_data_group;

/// The lowest group that is not known to have caught up. Logins and health checks test group 0 themselves.
#[derive(Debug)]
pub(crate) struct CatchUp(AtomicU32);

impl Default for CatchUp {
    fn default() -> Self {
        Self(1.into())
    }
}

impl Bridge {
    /// Returns when the member has caught up in the `groups` global groups, and in the data groups that count on it.
    pub(crate) async fn follow_catch_up(&self, groups: u32) {
        // Only a table that is up to date tells which data groups those are.
        while self.ask(Call::Health).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
        let placed = Vec::from_iter(self.topology().borrow().placement.data_rows().map(|(group, _)| group));
        for group in (1..groups).map(GroupId).chain(placed) {
            self.catch_up.0.store(group.0, Ordering::Relaxed);
            while !self.has_caught_up(group).await {
                sleep(RETRY_INTERVAL).await;
            }
        }
        self.catch_up.0.store(u32::MAX, Ordering::Relaxed);
    }

    /// A member that has replaced its disk waits until the group has a voter in place of the lost one.
    async fn has_caught_up(&self, group: GroupId) -> bool {
        let (needs_repair, needs_read) = {
            let topology = self.topology();
            let Topology { node, members, placement, .. } = &*topology.borrow();
            let own = members.iter().filter(|record| record.peers().any(|(disk, _)| disk == *node));
            let mut lost =
                own.flat_map(|record| record.former_disks.iter().chain([&record.disk])).map(|it| NodeId(*it));
            let row = placement.rows.get(&group);
            let votes = row.is_some_and(|row| row.voters().any(|disk| disk == *node));
            (row.is_some_and(|row| lost.any(|disk| disk != *node && row.names(disk))), votes || !is_data_group(group))
        };
        !needs_repair && (!needs_read || self.ask(Call::CatchUp(group)).await.is_ok())
    }

    /// Returns the first group that may be behind. The later ones may be too.
    pub fn lagging_group(&self) -> Option<GroupId> {
        Some(self.catch_up.0.load(Ordering::Relaxed)).filter(|group| *group != u32::MAX).map(GroupId)
    }
}

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
