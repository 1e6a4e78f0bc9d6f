//! The JoinGroup and SyncGroup requests of one replica's own clients that wait for other members of a consumer group.
//!
//! They are not replicated. The store wakes them after it has applied an operation on their consumer group.

use std::collections::BTreeMap;

use super::coordinator::Coordinator;
use super::op::{ConsumerGroupReply, Wait};

/// Keeps requests until their consumer group moves on. `T` identifies a request to the caller.
#[derive(Debug)]
pub(crate) struct Waiters<T> {
    by_group: BTreeMap<String, Vec<(T, Wait)>>,
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Self { by_group: BTreeMap::new() }
    }
}

impl<T: Copy> Waiters<T> {
    /// Adds a request that the coordinator has just answered with [`ConsumerGroupReply::Wait`].
    pub(crate) fn park(&mut self, ticket: T, wait: Wait) {
        self.by_group.entry(wait.group_id.clone()).or_default().push((ticket, wait));
    }

    /// Completes the requests of one group that have an outcome now.
    pub(crate) fn wake(
        &mut self,
        coordinator: &Coordinator,
        group_id: &str,
        mut reply: impl FnMut(T, ConsumerGroupReply),
    ) {
        let Some(waiters) = self.by_group.get_mut(group_id) else { return };
        waiters.retain(|(ticket, wait)| {
            let Some(outcome) = coordinator.outcome(wait) else { return true };
            reply(*ticket, outcome);
            false
        });
        if waiters.is_empty() {
            self.by_group.remove(group_id);
        }
    }

    /// Completes the requests of all consumer groups that have an outcome, after a snapshot has replaced the
    /// coordinator.
    pub(crate) fn wake_all(&mut self, coordinator: &Coordinator, mut reply: impl FnMut(T, ConsumerGroupReply)) {
        for group_id in self.by_group.keys().cloned().collect::<Vec<_>>() {
            self.wake(coordinator, &group_id, &mut reply);
        }
    }

    /// Drops the requests of clients that have disconnected. Their members stay in the group.
    pub(crate) fn cancel(&mut self, is_cancelled: impl Fn(&T) -> bool) {
        for waiters in self.by_group.values_mut() {
            waiters.retain(|(ticket, _)| !is_cancelled(ticket));
        }
        self.by_group.retain(|_, waiters| !waiters.is_empty());
    }
}
