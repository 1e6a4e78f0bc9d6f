//! The seeded simulation's member as Raft's tests use it.

#![allow(dead_code, unused_imports, unreachable_pub, reason = "each test file uses a part")]

use triune_consensus::raft::{Raft, RaftMsg};
use triune_consensus::world;
use triune_consensus::{Config, Configuration};
use triune_transport::{GroupId, NodeId};

pub use world::{Notification, Registers, put, value_of};

pub type Node = world::Node<Raft>;
pub type Output = world::Output<RaftMsg>;

/// A configuration of these ids.
pub fn voters(ids: impl IntoIterator<Item = u64>) -> Configuration {
    Configuration::of(ids.into_iter().map(NodeId))
}

/// The defaults, for a small simulation.
pub fn config(id: u64, boot: u64) -> Config {
    Config::new(GroupId(0), NodeId(id), boot)
}
