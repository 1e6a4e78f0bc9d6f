//! The `Protocol` trait: one replica of one group, independent of the consensus algorithm. Raft, Multi-Paxos and Zab
//! implement it, and a [`crate::BufferedReplica`] usually calls it.
//!
//! After each `step`, the caller executes the effects, each only after the write in its `after` field is durable.
//! Safety depends on this rule, which [`crate::Gate`] implements.

use std::fmt;

use triune_storage::Index;
use triune_transport::{Nanos, NodeId};

use crate::{Config, ConfigChange, Effects, Input, RecoverError, Recovered, View, Wire};

/// One replica of one group: a pure state machine.
///
/// It owns no file, socket, thread or clock. Time comes from `now` and randomness from [`Config::boot`]. All I/O is
/// returned as effects. Exhaustive search needs `Clone`.
///
/// # Duties of the caller
/// The driver does all of this.
///
/// 1. Recover each replica from its disk: [`Recovered`].
/// 2. Read `now` after dequeuing the input, then call [`Self::step`].
/// 3. Execute effects in order, each only after the write in its `after` field is durable. [`Gate`](crate::Gate)
///    does this.
/// 4. Call with [`Input::Timeout`] at [`Self::next_deadline`].
/// 5. After a failed write, step with [`Input::IoFailed`] and stop the replica. Never retry a sync.
///
/// # Example
/// Three replicas connected by a loop, with instant writes and a reliable network:
///
/// ```
/// # #[cfg(feature = "raft")] {
/// use triune_consensus::{Config, Configuration, Effect, Effects, Input, Protocol, Recovered, Role, raft::Raft};
/// use triune_transport::{GroupId, LinkSession, Nanos, NodeId};
///
/// let ids = [1, 2, 3].map(NodeId);
/// let formed = || Recovered { formed: Some(Configuration::of(ids)), ..Recovered::default() };
/// let config = |id: NodeId| Config::new(GroupId(0), id, 7 + id.0);
/// let mut replicas = ids.map(|id| Raft::recover(config(id), Nanos::ZERO, formed()).unwrap());
/// let mut inputs = std::collections::VecDeque::from([(ids[0], Input::Timeout)]);
/// while let Some((at, input)) = inputs.pop_front() {
///     let mut out = Effects::default();
///     replicas[at.0 as usize - 1].step(Nanos::from_secs(3), input, &mut out);
///     for effect in out.drain() {
///         match effect {
///             Effect::Persist(batch) => inputs.push_front((at, Input::Persisted(batch.seq))),
///             Effect::Send { to, msg, .. } => {
///                 inputs.push_back((to, Input::Message { from: at, link: LinkSession(1), msg }));
///             }
///             _ => {}
///         }
///     }
/// }
/// assert_eq!(replicas[0].view().role, Role::Leader);
/// # }
/// ```
pub trait Protocol: Sized + Clone {
    /// The messages that replicas exchange.
    type Msg: Wire;
    /// Protocol-specific status in a [`View`].
    type Detail: Clone + fmt::Debug;

    /// The name in configuration files and data directories: `raft`, `paxos`, `zab`.
    const NAME: &'static str;

    /// Rebuilds a replica from the contents of its disk.
    ///
    /// # Errors
    /// If the stored state is invalid for this protocol. The member must not start.
    fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError>;

    /// Handles one input and appends its effects to `out`. Never blocks or fails; invalid messages are dropped.
    fn step(&mut self, now: Nanos, input: Input<Self::Msg>, out: &mut Effects<Self::Msg>);

    /// When to call `step(Timeout)` next, if nothing else happens. `None`: never.
    fn next_deadline(&self) -> Option<Nanos>;

    /// Whether the replica is quiescent. It then has no timer and relies on [`Input::Wake`] from
    /// [`crate::heartbeat::HeartbeatBatcher`]. Always false if [`Config::quiesce_after`] is 0.
    fn is_quiescent(&self) -> bool {
        false
    }

    /// Returns [`View::lease`] without the cost of a whole view.
    ///
    /// A leadership transfer ends the lease early. An application that uses the lease on another thread must read it
    /// after each step and revoke it there before it sends that step's messages.
    fn lease(&self) -> Option<Nanos> {
        self.view().lease
    }

    /// Returns the last index that `peer` has acknowledged to this leader. `None` if this replica does not lead.
    ///
    /// A transfer blocks proposals until its target has the whole log, so call this before choosing one.
    fn matched(&self, peer: NodeId) -> Option<Index>;

    /// Whether this replica would accept `change` now, and would begin a new epoch once it is committed.
    ///
    /// Multi-Paxos does so for every change, because each configuration has its own ballots. An application that keeps
    /// state for the length of an epoch can use this to end that state in an orderly way before it requests the change.
    fn ends_epoch_with(&self, _change: &ConfigChange) -> bool {
        false
    }

    /// Returns the replica's current status.
    fn view(&self) -> View<Self::Detail>;
}
