//! The joins and syncs that one replica holds for its own clients.

use std::collections::BTreeMap;

use super::coordinator::Coordinator;
use super::op::{ConsumerGroupReply, Wait};

/// Holds requests until their group moves on. `T` identifies a request to the caller.
#[derive(Debug)]
pub struct Waiters<T> {
    by_group: BTreeMap<String, Vec<(T, Wait)>>,
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Self { by_group: BTreeMap::new() }
    }
}

impl<T: Copy> Waiters<T> {
    /// Adds a request that the coordinator has just answered with [`ConsumerGroupReply::Wait`].
    pub fn park(&mut self, ticket: T, wait: Wait) {
        self.by_group.entry(wait.group_id.clone()).or_default().push((ticket, wait));
    }

    /// Answers the requests of one group that have an outcome now.
    pub fn wake(&mut self, coordinator: &Coordinator, group_id: &str, mut answer: impl FnMut(T, ConsumerGroupReply)) {
        let Some(waiters) = self.by_group.get_mut(group_id) else { return };
        waiters.retain(|(ticket, wait)| coordinator.outcome(wait).map(|outcome| answer(*ticket, outcome)).is_none());
        if waiters.is_empty() {
            self.by_group.remove(group_id);
        }
    }

    /// Does the same for all groups, after a snapshot has replaced the coordinator.
    pub fn wake_all(&mut self, coordinator: &Coordinator, mut answer: impl FnMut(T, ConsumerGroupReply)) {
        for group_id in self.by_group.keys().cloned().collect::<Vec<_>>() {
            self.wake(coordinator, &group_id, &mut answer);
        }
    }

    /// Drops the requests of clients that have disconnected. Their members stay in the group.
    pub fn cancel(&mut self, is_cancelled: impl Fn(&T) -> bool) {
        self.by_group.retain(|_, waiters| {
            waiters.retain(|(ticket, _)| !is_cancelled(ticket));
            !waiters.is_empty()
        });
    }
}
