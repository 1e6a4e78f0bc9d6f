//! The optional traits of a store. [`Capabilities`](super::Capabilities) lists them, and a store declares there which
//! of them it implements.

#![expect(unused_variables, reason = "default methods name their parameters for the reader")]

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Disk, Epoch, OrderedStore, StateFile, StoreError, StoreView};
use triune_transport::{GroupId, Nanos};

use super::engine::{Branch, Context, Effect, Engine, Failure, FlushOutcome, Notice, Operation, Origin, Outcome};
use super::status::Status;
use crate::error::{AuthError, RequestError, StateError};
use crate::ids::{CommandId, Ticket};
use crate::limits::LimitValues;
use crate::limits::footprint::{Footprint, FootprintLimit};
use crate::placement::Stripe;
use crate::random::Rng;
use crate::users::Account;

/// Validates calls at the member that the client called.
pub trait Admission: Engine {
    /// Validates and completes an operation before it is proposed.
    fn admit(op: &mut Self::Op, settings: &Self::Settings, rng: &mut Rng) -> Result<(), RequestError> {
        Ok(())
    }
    /// Validates a query. `corrupt` is true while the CORRUPT alarm is active.
    fn admit_query(query: &Self::Query, settings: &Self::Settings, corrupt: bool) -> Result<(), RequestError> {
        if corrupt { Err(RequestError::Corrupt) } else { Ok(()) }
    }
    /// Whether the query continues an earlier one. Those are still served during a shutdown.
    fn is_continuation(query: &Self::Query) -> bool {
        false
    }
}

/// Lets users without the role `root` call the store.
pub trait Permissions: Engine {
    /// Denies `op` unless this user, who lacks the role `root`, may apply it. See [`Account::require`]. It is called at
    /// apply, so it is part of the log's format.
    fn may_apply(&self, account: &Account, op: &Self::Op) -> Result<(), RequestError> {
        Err(AuthError::PermissionDenied.into())
    }
    /// Whether a user without the role `root` may make a read. It is called when the read is served, and not for a
    /// continuation.
    fn may_read(&self, account: &Account, query: &Self::Query) -> bool {
        false
    }
}

/// Lets an operation be conditional, or be rejected before any store of its entry has changed.
///
/// In an entry for several stores, all run `compares_hold`, then all run `check`, and only then [`Engine::execute`].
pub trait Preconditions: Engine {
    /// Precedes `compares_hold`. A store that has lent its state to another thread takes it back here.
    fn before_entry(&mut self) {}
    /// Evaluates the operation's compares. An entry takes its success branch if they hold in all its stores.
    fn compares_hold(&self, origin: &Origin, op: &Self::Op) -> Result<bool, Failure> {
        Ok(true)
    }
    /// Rejects the operation if its `branch` cannot run. No store of the entry changes then.
    fn check(&self, origin: &Origin, op: &Self::Op, branch: Branch) -> Result<(), Failure>;
    /// Applies an operation that is alone in its entry. Override it if the separate steps would repeat work.
    fn apply(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Self::Op) -> Outcome<Self::Reply> {
        self.before_entry();
        let branch = Branch::of(self.compares_hold(origin, &op)?);
        self.check(origin, &op, branch)?;
        self.execute(cx, origin, op, branch)
    }
}

/// Spreads a long operation over several turns. A store that returns [`Step::Paused`](super::Step::Paused) needs it.
pub trait Resumable: Engine {
    /// Continues after `Step::Paused`, once per turn. In between, only the result of [`Context::offload`] reaches
    /// any store.
    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<Self::Reply>;
    /// Whether the paused operation waits for [`Context::offload`]. The member then takes no turns on its behalf.
    fn awaits_input(&self) -> bool {
        false
    }
}

/// What a store does between entries: timers, deferred responses, and messages from this member's process.
///
/// None of it runs on all members at the same index, except for the notices that say so.
pub trait LocalWork: Engine {
    /// Drops the deferred responses whose clients no longer wait. Some of the tickets may belong to other stores.
    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {}
    /// Handles a message from this member's process, or the result of [`Context::offload`].
    fn input(&mut self, cx: &mut Context<Self>, input: Self::Input) {}
    /// Handles a change in the group or the member.
    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {}
    /// Does a slice of local work. Runs at the end of each turn that has called a method with `&mut self`, or has
    /// reached a deadline of the group.
    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        Ok(())
    }
    /// When `turn` must run next. [`Nanos::ZERO`] means that work is left over. The member caches the result, and that
    /// of `next_tick`, until it calls a method with `&mut self`.
    fn next_turn(&self) -> Option<Nanos> {
        None
    }
}

/// Controls how the rows get to disk and back. [`Engine::take_rows`] and `rows_done` enclose each flush.
pub trait Persistence: Engine {
    /// Wraps a group's rows in a state file that keeps large values (chunks) in its own files on `disk`. At most one
    /// store of a member does this.
    fn open_file(
        group: GroupId,
        rows: &Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<dyn StateFile>>, StoreError> {
        Ok(None)
    }
    /// Frees the bulk of the state, so that a snapshot's state fits in memory. Until the `install` that follows, the
    /// store gets no entry, query, input, turn or flush. Notices, `report` and `coordinate` continue.
    fn unload(&mut self) {}
    /// Whether the flush may come later than usual, for more time and more entries. It is called after each entry that
    /// has only an operation of this store. That pays off if later changes replace earlier rows, and if the store calls
    /// [`Context::request_flush`] before its rows take too much memory.
    fn can_defer_flush(&self) -> bool {
        false
    }
    /// The memory of the rows that wait for `take_rows`, if that can be more than the size of their entries. The member
    /// slows its writers while too much waits behind a flush. It is called after every batch of entries, so it must be quick.
    fn unflushed_bytes(&self) -> usize {
        0
    }
    /// The number of things, such as partitions, for which the next flush adds rows however little each has changed. The
    /// more there are, the longer a flush waits for further bytes. `None` forbids that wait.
    fn flush_overhead(&self) -> Option<usize> {
        Some(0)
    }
    /// Completes the flush that `take_rows` began.
    fn rows_done(&mut self, cx: &mut Context<Self>, outcome: FlushOutcome) {}
    /// Whether later flushes will remove rows that are already dead. A defragmentation waits for them.
    fn is_removing_rows(&self) -> bool {
        false
    }
}

/// The limits that a store obeys, and the space that it takes.
pub trait Resources: Engine {
    /// Sets the group's replicated limits. Called after `new` and `install`, and each entry that changes them.
    fn set_limits(&mut self, limits: &LimitValues) {}
    /// The bytes in group 0 that count against the member's quota. See [`Space::Quota`](super::Space::Quota).
    fn quota_bytes(&self) -> u64 {
        0
    }
    /// The bytes that a replica of this store takes on disk. The sum over the stores of a data group decides where it fits.
    fn stored_bytes(&self) -> u64 {
        0
    }
    /// The memory that a replica of this store takes. Like `stored_bytes`, it is called after every batch of
    /// entries, so it must be quick.
    fn memory_bytes(&self) -> u64 {
        0
    }
    /// What this group counts against the [limit that a member's replicas share](crate::limits::footprint), or `None` if
    /// it has never had data. In a cluster with data groups, it is called at the leader after each turn of the group. The
    /// store gets [`Notice::Allowance`] in return. At most one store of a member has footprints.
    fn footprint(&self) -> Option<Footprint> {
        None
    }
    /// This member's limit on the sum of the footprints. It is called in group 0, also at a follower.
    fn footprint_limit(&self) -> Option<FootprintLimit> {
        None
    }
    /// Whether the stores of all groups on this member together have used up their [`Space::Spare`](super::Space::Spare).
    /// It runs in every turn of a busy member.
    fn is_full<'a>(groups: impl Iterator<Item = &'a Self>) -> bool {
        false
    }
}

/// Shows a store's state to operators and to simulators.
pub trait Diagnostics: Engine {
    /// Adds this store's stats. It is called every few seconds for every group, so it must be quick.
    fn report(&self, status: &mut Status) {}
    /// Panics if the state contradicts itself. A simulator calls it between entries, and it may visit everything.
    fn check_invariants(&self) {}
}

/// Gives every response and every backup a revision.
pub trait Revisioned: Engine {
    /// A counter of changes for the header of every response. At most one store of a member has one.
    fn revision(&self) -> i64;
    /// Reads the [`Self::revision`] from the rows of group 0, without loading them. It describes a backup.
    fn stored_revision(rows: &dyn StoreView) -> Result<i64, StateError>;
}

/// What a store needs if its state in one group refers to another group.
pub trait MultiGroup: Engine {
    /// Does the work that concerns several groups, if there are several. A store that only group 0 has gets it too.
    ///
    /// It runs at the end of each turn in which any group has had an input or reached a deadline, and of the next turn.
    /// A read that is served immediately does not count. Work that waits for a time needs [`LocalWork::next_turn`].
    fn coordinate(groups: &mut impl Groups<Self>) {}
    /// Handles what the leader of a data group has [published](Context::publish). Every store of group 0 gets it.
    fn on_gossip(&mut self, group: GroupId, gossip: Bytes) {}
    /// The data groups over which the store divides its load evenly. It is called in group 0 after every batch of
    /// entries, so it must be quick. At most one store of a member has a stripe.
    fn stripe(&self) -> Stripe {
        Stripe::default()
    }
    /// How a backup keeps this store consistent across groups. A store whose groups are independent needs no guard.
    fn backup_guard() -> Option<BackupGuard<Self>> {
        None
    }
}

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

/// One store's replicas in all groups of a member. [`MultiGroup::coordinate`] gets this at the end of a turn.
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

/// What only a group's leader holds of a store, such as lease clocks. It starts empty in every term.
pub trait LeaderState: Engine {
    /// A request that only the leader can serve. It may arrive more than once.
    type Request: prost::Message + Default;
    /// The leader's response. A store without leader requests uses `()` as its `Request`, and any type that fits here.
    type Response: prost::Message + Default + Into<Self::Reply>;

    /// Begins a term: this member leads, and has applied everything that earlier leaders committed.
    fn begin(&mut self, cx: &mut Context<Self>, epoch: Epoch) {}
    /// The term is over. Prepared commands get no `conclude`.
    /// They may still be applied, but only before the next `begin` on any member.
    fn end(&mut self, cx: &mut Context<Self>) {}

    /// Responds to a request. A quorum has confirmed the leadership since the request arrived.
    fn request(&mut self, cx: &mut Context<Self>, request: Self::Request) -> LeaderReply<Self::Response> {
        LeaderReply::Retry
    }
    /// When `tick` must run next.
    fn next_tick(&self) -> Option<Nanos> {
        None
    }
    /// Runs the leader's timers, for example to propose an expiry.
    fn tick(&mut self, cx: &mut Context<Self>) {}

    /// Returns the operation to log in place of `op`, or `None` and passes it to [`Context::prepared`] later. It is
    /// called only with [`Operation::NEEDS_PREPARE`]. The command is proposed in this term or not at all. To reject,
    /// log an operation that `check` rejects.
    fn prepare(&mut self, cx: &mut Context<Self>, id: CommandId, op: Self::Op) -> Option<Self::Op> {
        Some(op)
    }
    /// Called after each `prepare`, once the whole entry is applied or the command is known to have no effect.
    fn conclude(&mut self, cx: &mut Context<Self>, id: CommandId) {}
}

/// What the leader does with a request.
#[derive(Debug, PartialEq)]
pub enum LeaderReply<R> {
    /// The leader sends this response.
    Now(R),
    /// The request is resent shortly.
    Retry,
}

impl<E: LeaderState> Context<E> {
    /// Proposes an operation in this term or not at all. The store learns of success only by applying it.
    pub fn propose(&mut self, op: E::Op) {
        self.effects.push(Effect::Propose(op));
    }

    /// Sends `gossip` to [`MultiGroup::on_gossip`] on every other member, if this one leads a data group. They get the last
    /// gossip of a term soon, and may miss earlier ones. Keep it small, and publish again in [`LeaderState::begin`]. At most
    /// one store of a member publishes.
    pub fn publish(&mut self, gossip: Bytes) {
        self.effects.push(Effect::Publish(gossip));
    }

    /// Completes a deferred [`LeaderState::prepare`].
    pub fn prepared(&mut self, id: CommandId, op: E::Op) {
        self.effects.push(Effect::Prepared(id, op));
    }
}
