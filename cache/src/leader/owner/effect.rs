//! What a [`Server`](crate::api::server::Server) asks of its shell. It is defined here because it can carry an owner's
//! [`Round`].
//!
//! The server is a state machine without I/O. The shell is the program that runs it: it takes the effects after a step,
//! and carries them out. A group is one replicated log, and its leader, the owner, holds the group's unreplicated
//! values under a lease. A round is a set of Lua scripts that the owner runs together.

use bytes::Bytes;
use triune_member::api::LeaseNeed;
use triune_transport::{GroupId, NodeId};

use crate::messages::{CommitRequest, ConnectionId, DurableRequest, Load, TxnId, UserRequest};
use crate::scripting::Round;
use crate::store::txn::Txn;

/// What the shell must do.
#[derive(Debug)]
pub enum Effect {
    /// Call [`Server::take_output`](crate::api::server::Server::take_output) for this connection.
    Wake(ConnectionId),
    /// Send a frame to another member. It may be lost, repeated or reordered.
    Send(NodeId, Bytes),
    /// Carry out the request and respond with [`Input::Durable`](crate::api::server::Input::Durable) under the same
    /// number.
    Durable(u64, GroupId, DurableRequest),
    /// Commit the commands and respond with [`Input::Durable`](crate::api::server::Input::Durable) under the same
    /// number.
    Commit(u64, CommitRequest),
    /// Carry out the request and respond with [`Input::User`](crate::api::server::Input::User) under the same number.
    User(u64, UserRequest),
    /// Read the source, the store that the cache reads through to, and respond with
    /// [`SourceEvent::Loaded`](crate::SourceEvent::Loaded).
    Load(Load),
    /// No member can return a value that the source had before this revision any more. Acknowledge the writes to the
    /// source that wait for this.
    Synced(u64),
    /// Call [`Round::run`] on another thread.
    Scripts(Box<Round>),
    /// Nobody waits for this durable, commit or user request any more.
    Cancel(u64),
    /// Propose this transaction to the log. It carries the results of its compares and reads on the owner's keys, which
    /// are now locked, and those of its scripts. If the owner has turned it away, it has no results, and the log
    /// rejects it.
    Prepared(TxnId, Txn),
    /// This member leads but has given up its lease, as after a failed leadership transfer. Start a new term.
    Resign(GroupId),
    /// Give [`Server::durable_policy`](crate::api::server::Server::durable_policy) to the store of this group.
    DurablePolicy(GroupId),
    /// Write this warning to the log.
    Warn(String),
    /// The owner needs its lease. A leader gets one only on request, and an idle group sleeps and has none.
    Lease(GroupId, LeaseNeed),
    /// Transfer the leadership of this term to this member. `None` if no candidate has taken the values.
    HandedOver(GroupId, u64, Option<NodeId>),
}
