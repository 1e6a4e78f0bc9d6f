//! The interface beyond [`Protocol`] that lets the checker, the simulation and the exhaustive search serve all
//! protocols.
//!
//! - A [`Subject`] exposes the properties of a replica, a message or a durable hard state. It decides nothing.
//! - A [`Watch`] is the part of the [`super::Observer`] that only one protocol has: R1–R11, P1–P7, Z1–Z10. The observer
//!   checks the common G1–G12.

use std::fmt;

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position, StreamBatch};
use triune_transport::NodeId;

use super::{Image, Ledger, Model};
use crate::{Config, Configuration, Hashed, Protocol, Role, StateHash};

/// A compact summary of a replica, which observers compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct State {
    /// The replica's role. It is `Leader` only once the replica is established and may commit.
    pub role: Role,
    /// The term, promised ballot or accepted epoch. Never decreases.
    pub epoch: Epoch,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The position of the last log entry.
    pub last: Position,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The highest applied index.
    pub applied: Index,
    /// The log starts after this.
    pub base: Index,
    /// The log index of the active configuration.
    pub config_index: Index,
}

/// What a message asserts about its sender's disk; checked against that disk when it is sent (G4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct DurabilityRequirement {
    /// The sender takes part in this epoch, durably. `None`: the message promises nothing.
    pub epoch: Option<Epoch>,
    /// The sender has durably stored the log of that epoch's leader up to this index.
    pub stored: Option<Index>,
}

/// What the checker, the seeded simulation and the exhaustive search need of a protocol beyond [`Protocol`].
pub trait Subject: Protocol<Msg: Hashed> + Hashed + fmt::Debug {
    /// The protocol-specific invariants.
    type Watch: Watch<Self>;
    /// The specification, or `()` if there is none.
    type Model: Model<Self>;

    /// The names of protocol-specific events that the simulation counts. A test fails if one never occurs over many
    /// seeds, because the checks would then miss that case.
    const SOMETIMES: &'static [&'static str];
    /// Whether it needs links that report loss ([`crate::Input::Link`]). If not, it is also tested on a network that
    /// loses, duplicates and reorders messages.
    const NEEDS_SESSIONS: bool;
    /// Whether idle groups quiesce ([`crate::Config::quiesce_after`]).
    const QUIESCES: bool;
    /// Whether clusters are also formed with quorum systems other than majorities ([`crate::QuorumSystem`]).
    const QUORUMS: bool = false;

    /// Draws settings that only this protocol has, for a seeded simulation; `below(n)` is a random number below n.
    fn draw(cfg: &mut Config, below: impl FnMut(u64) -> u64) {
        let _ = (cfg, below);
    }

    /// Panics if an invariant that must hold between steps is violated.
    fn check_invariants(&self);

    /// Returns a compact summary without allocating.
    fn state(&self) -> State;

    /// The epoch of the entry at `index`, if this replica knows it.
    fn epoch_at(&self, index: Index) -> Option<Epoch>;

    /// The active configuration and its log index. It may be uncommitted.
    fn configuration(&self) -> (Index, &Configuration);

    /// The last write that was reported durable.
    fn durable(&self) -> IoSeq;

    /// The state of this replica on one line.
    fn summary(&self) -> String;

    /// Whether the nodes that satisfy `has_stored` let this leader commit the entry at `index`.
    fn commits(&self, index: Index, has_stored: impl Fn(NodeId) -> bool) -> bool {
        let _ = index;
        self.configuration().1.is_commit_quorum(has_stored)
    }

    /// What a message asserts about its sender's disk.
    fn durability_requirement(msg: &Self::Msg) -> DurabilityRequirement;

    /// The highest epoch a durable hard state takes part in; zero when it is not this protocol's.
    fn durable_epoch(state: &Bytes) -> Epoch;

    /// Reads the repair target from a hard state: the last index of the log before it was corrupted. Zero means that no
    /// repair is in progress.
    fn repairing(state: &Bytes) -> Index {
        let _ = state;
        Index::ZERO
    }
}

/// A view of the whole cluster that only the checker has.
pub trait Cluster<S> {
    /// The replica of `node`, unless it is down.
    fn replica(&self, node: NodeId) -> Option<&S>;
    /// The durable contents of the disk of `node`, even while it is down.
    fn image(&self, node: NodeId) -> Option<&Image>;
}

/// Checks protocol-specific invariants after the common ones. A violation panics with the invariant's name.
pub trait Watch<S: Subject>: Clone + fmt::Debug + Default {
    /// Checks a write that `replica` requested in its last step. The write is not durable yet.
    fn written(&mut self, node: NodeId, replica: &S, batch: &StreamBatch) {
        let _ = (node, replica, batch);
    }

    /// Checks the new durable contents of the disk of `node`.
    fn durable(&mut self, node: NodeId, image: &Image) {
        let _ = (node, image);
    }

    /// Checks a message that `from` sends.
    fn sent(&mut self, from: NodeId, to: NodeId, msg: &S::Msg, ledger: &Ledger, cluster: &impl Cluster<S>) {
        let _ = (from, to, msg, ledger, cluster);
    }

    /// Checks a replica's states before and after one input.
    fn stepped(&mut self, node: NodeId, replica: &S, before: &State, after: &State, ledger: &Ledger) {
        let _ = (node, replica, before, after, ledger);
    }

    /// Checks a leader that has committed new entries, up to `after.commit`.
    fn commits(&mut self, node: NodeId, replica: &S, after: &State, cluster: &impl Cluster<S>) {
        let _ = (node, replica, after, cluster);
    }

    /// Checks an entry that `node` passes to its state machine.
    fn applied(&mut self, node: NodeId, entry: &Entry) {
        let _ = (node, entry);
    }

    /// Checks the leader invariants that hold between steps.
    fn check_leader(&self, node: NodeId, replica: &S, cluster: &impl Cluster<S>) {
        let _ = (node, replica, cluster);
    }

    /// Hashes the state that affects later checks.
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let _ = hash;
    }
}
