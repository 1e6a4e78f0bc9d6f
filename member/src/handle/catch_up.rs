//! Tracks in which groups this member has caught up since its start.
//!
//! A member that was away may need minutes for a group with much data, long after group 0 serves again. Until then it
//! does not count towards that group's quorum, and its replica is out of date.
//!
//! Each group is checked once, because a check wakes a sleeping group. A member that falls behind later is not noticed.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::sleep;
use triune_transport::GroupId;

use super::Bridge;
use crate::api::Call;

/// The lowest group that is not known to have caught up. Logins and health checks test group 0 themselves.
#[derive(Debug)]
pub(crate) struct CatchUp(AtomicU32);

impl Default for CatchUp {
    fn default() -> Self {
        Self(1.into())
    }
}

impl Bridge {
    /// Returns when the member has caught up in all its `groups`.
    pub(crate) async fn follow_catch_up(&self, groups: u32) {
        for group in 1..groups {
            while self.ask(Call::CatchUp(GroupId(group))).await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            self.catch_up.0.store(group + 1, Ordering::Relaxed);
        }
        self.catch_up.0.store(u32::MAX, Ordering::Relaxed);
    }

    /// Returns the first group that may be behind. The later ones may be too.
    pub fn lagging_group(&self) -> Option<GroupId> {
        Some(self.catch_up.0.load(Ordering::Relaxed)).filter(|group| *group != u32::MAX).map(GroupId)
    }
}

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
