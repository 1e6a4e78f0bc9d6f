//! What a protocol must tell of itself, beyond [`Protocol`], so that one checker, one seeded world and one exhaustive
//! search serve all of them.
//!
//! - A [`Subject`] answers questions about one replica, one message, one durable hard state. It decides nothing.
//! - A [`Watch`] is the part of the [`super::Observer`] that only one protocol has: R1–R11, P1–P7, Z1–Z10. What all promise
//!   (G1–G12) is checked once, outside.

use std::fmt;

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position, StreamBatch};
use triune_transport::NodeId;

use super::{Image, Ledger, Model};
use crate::{Config, Configuration, Hashed, Protocol, Role, StateHash};

/// A replica in a few numbers: what observers compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct State {
    /// The part it plays. Leader: it is established, and may commit.
    pub role: Role,
    /// Its term, promised ballot or accepted epoch: the highest it takes part in. Never goes back.
    pub epoch: Epoch,
    /// Who leads, as far as known.
    pub leader: Option<NodeId>,
    /// Its last entry.
    pub last: Position,
    /// Known committed.
    pub commit: Index,
    /// Applied.
    pub applied: Index,
    /// The log starts after this.
    pub base: Index,
    /// Where the configuration in force stands.
    pub config_index: Index,
}

/// What a message asserts about its sender's disk; checked against that disk when it is sent (G4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Claim {
    /// The sender takes part in this epoch, durably. `None`: the message promises nothing.
    pub epoch: Option<Epoch>,
    /// The sender durably holds the log of the leader of that epoch up to here.
    pub holds: Option<Index>,
}

/// What the checker, the seeded world and the exhaustive search need of a protocol beyond [`Protocol`].
pub trait Subject: Protocol<Msg: Hashed> + Hashed + fmt::Debug {
    /// What only this protocol promises.
    type Watch: Watch<Self>;
    /// Its specification, as far as there is one: `()` explains everything.
    type Model: Model<Self>;

    /// What a seeded world must have seen of this protocol over many seeds, beside what it must see of any.
    const SOMETIMES: &'static [&'static str];
    /// Whether it needs links that tell of their losses ([`crate::Input::Link`]); without, it is also tried on a network
    /// that loses, copies and reorders single messages.
    const NEEDS_SESSIONS: bool;
    /// Whether idle groups fall asleep ([`crate::Config::sleep_after`]).
    const SLEEPS: bool;
    /// Whether clusters are also formed with quorum systems other than majorities ([`crate::QuorumSystem`]).
    const QUORUMS: bool = false;

    /// The newest version of its messages. While a cluster is upgraded, some members know only the one before.
    const WIRE_VERSION: u16 = 1;

    /// The first version that has this kind of message.
    fn wire_version(msg: &Self::Msg) -> u16 {
        let _ = msg;
        1
    }

    /// Draws settings that only this protocol has, for a seeded world; `below(n)` is a random number below n.
    fn draw(cfg: &mut Config, below: impl FnMut(u64) -> u64) {
        let _ = (cfg, below);
    }

    /// Checks what must hold between any two steps of one replica. Panics where it does not.
    fn check_invariants(&self);

    /// The replica in a few numbers. Cheap: no allocation.
    fn state(&self) -> State;

    /// The epoch of the entry at `index`, if this replica knows it.
    fn epoch_at(&self, index: Index) -> Option<Epoch>;

    /// The configuration in force, and where it stands in the log, committed or not.
    fn configuration(&self) -> (Index, &Configuration);

    /// Every write ≤ this is durable, as far as this replica was told.
    fn durable(&self) -> IoSeq;

    /// The state of this replica on one line.
    fn summary(&self) -> String;

    /// Whether those for whom `holds` holds are enough for this replica, a leader, to commit the entry at `index`.
    fn commits(&self, index: Index, holds: impl Fn(NodeId) -> bool) -> bool {
        let _ = index;
        self.configuration().1.is_commit_quorum(holds)
    }

    /// What a message asserts about its sender's disk.
    fn claim(msg: &Self::Msg) -> Claim;

    /// The highest epoch a durable hard state takes part in; zero when it is not this protocol's.
    fn durable_epoch(state: &Bytes) -> Epoch;

    /// Up to where, by a durable hard state, its replica once held the log that it is repairing: until it does again it
    /// helps nobody into office who may lack what it held. Zero: it repairs nothing.
    fn repairing(state: &Bytes) -> Index {
        let _ = state;
        Index::ZERO
    }
}

/// A view of the whole cluster that only the checker has.
pub trait Cluster<S> {
    /// The replica, while it is up.
    fn replica(&self, node: NodeId) -> Option<&S>;
    /// What its disk durably holds, up or not.
    fn image(&self, node: NodeId) -> Option<&Image>;
}

/// What only one protocol promises, checked from outside: each panics with the promise's name. Called after the common
/// checks of the same moment.
pub trait Watch<S: Subject>: Clone + fmt::Debug + Default {
    /// A write was asked for by `replica`, which is as after its step; nothing of it is durable yet.
    fn written(&mut self, node: NodeId, replica: &S, batch: &StreamBatch) {
        let _ = (node, replica, batch);
    }

    /// The image of `node` just became `image`.
    fn durable(&mut self, node: NodeId, image: &Image) {
        let _ = (node, image);
    }

    /// A message leaves `from`.
    fn sent(&mut self, from: NodeId, to: NodeId, msg: &S::Msg, ledger: &Ledger, cluster: &impl Cluster<S>) {
        let _ = (from, to, msg, ledger, cluster);
    }

    /// A replica took an input.
    fn stepped(&mut self, node: NodeId, replica: &S, before: &State, after: &State) {
        let _ = (node, replica, before, after);
    }

    /// A leader is about to commit what nobody committed before, up to `after.commit`.
    fn commits(&mut self, node: NodeId, replica: &S, after: &State, cluster: &impl Cluster<S>) {
        let _ = (node, replica, after, cluster);
    }

    /// A committed entry is handed to the state machine of `node`.
    fn applied(&mut self, node: NodeId, entry: &Entry) {
        let _ = (node, entry);
    }

    /// What must hold for a leader between any two steps of whomever.
    fn hold_leader(&self, node: NodeId, replica: &S, cluster: &impl Cluster<S>) {
        let _ = (node, replica, cluster);
    }

    /// Adds to a fingerprint what is remembered here and decides a later check.
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let _ = hash;
    }
}
