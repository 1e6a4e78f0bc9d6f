//! Lets a program wait for changes of a hosted replica's leader.

use tokio::sync::watch;

use crate::RoleChange;

/// Reports which replica leads, as far as one replica knows. [`Hosted::watch_leader`](super::Hosted::watch_leader)
/// creates it. It does not keep the replica running.
///
/// A replica learns of an election some time after it, so two replicas can both believe that they lead. If work outside
/// the log must have one owner, use the [epoch](RoleChange::epoch) as a fencing token.
///
/// ```
/// use triune_consensus::Role;
/// use triune_consensus::driver::LeaderWatch;
///
/// async fn report(mut watch: LeaderWatch) {
///     while let Some(change) = watch.next().await {
///         match change.leader {
///             _ if change.role == Role::Leader => println!("this replica leads in {:?}", change.epoch),
///             Some(leader) => println!("redirect writes to {leader}"),
///             None => println!("no leader is known"),
///         }
///     }
/// }
/// ```
#[derive(Debug)]
pub struct LeaderWatch(watch::Receiver<Option<RoleChange>>);

impl LeaderWatch {
    /// Watches `role`, which is `None` once the replica has stopped.
    pub(super) fn new(mut role: watch::Receiver<Option<RoleChange>>) -> Self {
        role.mark_changed();
        Self(role)
    }

    /// Waits, without a timeout, until the leader, the epoch or this replica's role changes. The first call returns the
    /// current ones immediately. Returns `None` once the replica has stopped.
    ///
    /// Of several changes between two calls, only the last is returned. If a leader was deposed and elected again in
    /// that time, its epoch is higher.
    ///
    /// # Cancel safety
    /// Cancel safe: the next call returns the change.
    pub async fn next(&mut self) -> Option<RoleChange> {
        self.0.changed().await.ok()?;
        self.0.borrow_and_update().clone()
    }
}
