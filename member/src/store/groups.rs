//! What a store needs if its state in one group refers to another group.

use triune_transport::{GroupId, Nanos};

use super::engine::{Context, Engine, Operation};

/// Keeps a store's groups from contradicting each other in a [backup](crate::recovery::backup), which views them at
/// different moments.
#[derive(Debug)]
pub enum BackupGuard<E: Engine> {
    /// The backup freezes the store in each of its groups until it has all views. A frozen store must reject the changes
    /// that depend on another group. Others can continue. The restored rows still have the freeze.
    Freeze {
        /// Builds the operation that freezes the store for `ms` of log time on behalf of the backup `id`, or releases it
        /// if `ms` is 0.
        op: fn(id: u64, ms: u64) -> E::Op,
        /// The reply to that operation, unless another backup holds the freeze, or the one to release has expired.
        success: E::Reply,
    },
    /// The store moves data between groups. The backup retries until nothing has moved while it took its views.
    Layout {
        /// Reads from group 0 where the data is.
        query: E::Query,
        /// Returns a number that rises with each move, or `None` during a move.
        version: fn(E::Reply) -> Option<u64>,
    },
}

/// One store's replicas in all groups of a member. [`Engine::coordinate`] gets this at the end of a turn.
pub trait Groups<E: Engine> {
    /// The member's monotonic clock.
    fn now(&self) -> Nanos;
    /// How many data groups the cluster has.
    fn data_group_count(&self) -> u32;
    /// Lists the data groups that have a replica here. It may be far behind.
    fn hosted_data_groups(&self) -> impl Iterator<Item = GroupId>;
    /// Returns the store in a group, or `None` if the member has no such group, or the group does not have the store.
    fn get(&self, group: GroupId) -> Option<&E> {
        self.other(group)
    }
    /// Like [`Self::get`], for another store.
    fn other<O: Engine>(&self, group: GroupId) -> Option<&O>;
    /// Whether this member leads the group, and has applied everything that earlier leaders committed.
    fn leads(&self, group: GroupId) -> bool;
    /// Like [`Context::propose`], for any store of a group that this member leads.
    fn propose(&mut self, group: GroupId, op: impl Operation);
    /// Asks the leader of any group to propose `op`. The request may be lost, late or duplicated.
    fn offer(&mut self, group: GroupId, op: impl Operation);
    /// Changes what is local in one store. Its replicated state must stay as it is.
    fn update(&mut self, group: GroupId, change: impl FnOnce(&mut E, &mut Context<E>));
}
