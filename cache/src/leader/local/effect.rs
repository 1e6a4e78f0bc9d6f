//! The effects that a [`Server`](crate::api::server::Server) emits. They are defined here because one can carry a
//! leader's [`Round`].

use bytes::Bytes;
use triune_transport::{GroupId, NodeId};

use crate::messages::{CommitRequest, ConnectionId, DurableRequest, DurableResult, TxnId, UserRequest};
use crate::model::keyspace::KeyUses;
use crate::scripting::Round;
use crate::store::txn::Txn;

/// What the shell must do.
#[derive(Debug)]
pub enum Effect {
    /// Call [`Server::take_output`](crate::api::server::Server::take_output) for this connection.
    Wake(ConnectionId),
    /// Send a frame to another member. It may be lost, duplicated or reordered.
    Send(NodeId, Bytes),
    /// Execute the request and respond with [`Input::Durable`](crate::api::server::Input::Durable) under the same
    /// number.
    Durable(u64, GroupId, DurableRequest),
    /// Commit the commands and respond with [`Input::Durable`](crate::api::server::Input::Durable) under the same
    /// number.
    Commit(u64, CommitRequest),
    /// Execute the request and respond with [`Input::User`](crate::api::server::Input::User) under the same number.
    User(u64, UserRequest),
    /// Call [`Round::run`] on another thread.
    Scripts(Box<Round>),
    /// Cancel this durable, commit or user request. It has no waiter any more.
    Cancel(u64),
    /// Propose this transaction to the log. It carries the outcome of its scripts. If the leader could not run them, it
    /// has none, and the log rejects it.
    Prepared(TxnId, Txn),
    /// This member leads but has released its lease, as after a failed leadership transfer. Start a new term.
    Resign(GroupId),
    /// Give the eviction policy and the memory limit to the store of this group.
    Eviction(GroupId),
    /// Tell the store of this group which keys a follower has served.
    Used(GroupId, KeyUses),
    /// Give [`Server::routing`](crate::api::server::Server::routing) to the store of group 0.
    Routing,
    /// The result of [`Server::call`](crate::api::server::Server::call) with this number.
    Answer(u64, DurableResult),
    /// The leader needs its lease, which it gets only on request.
    Lease(GroupId),
    /// Transfer the leadership of this term to this member. `None` if no candidate is ready for it.
    HandedOver(GroupId, u64, Option<NodeId>),
}
