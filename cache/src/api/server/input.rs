//! The inputs of a [`Server`](crate::api::server::Server). The shell passes each to `Server::step`.

use bytes::Bytes;
use triune_member::Stages;
use triune_transport::{GroupId, NodeId};

use crate::messages::{ConnectionId, DurableResult, Member, TxnId, UserResult};
use crate::model::acl::Users;
use crate::model::partition::Ownership;
use crate::model::publication::Publication;
use crate::scripting::{Round, ScriptHost};
use crate::store::txn::Txn;
use crate::{ChangedKeys, KeyUses, ReadyKey};

/// Everything that happens to a server, apart from bytes that clients send.
#[derive(Debug)]
pub enum Input {
    /// The group's leader, as far as this member's replica knows, and the term.
    Leader(GroupId, Option<NodeId>, u64),
    /// A data group's leader on another member and its term, according to gossip. `None` if the last report has expired.
    Gossip(GroupId, Option<NodeId>, u64),
    /// This member has stopped following the log of group 0, or follows it again.
    Following(bool),
    /// This member leads the group in this term, as an earlier `Leader` has said, and has now applied all entries of
    /// earlier terms. It may begin to serve.
    Begin(GroupId, u64),
    /// This member's replica of the group has loaded or changed its record of slots and leaders. This input must keep
    /// its order with `Begin`.
    Ownership(GroupId, Box<Ownership>),
    /// The leadership of this term is about to be transferred. Choose one of these members, preferably the
    /// first, and respond with [`Effect::HandedOver`](crate::api::server::Effect::HandedOver) unless the term ends. If the
    /// candidate is this member, it goes on leading in a new term.
    HandOver(GroupId, u64, Vec<NodeId>),
    /// This member is shutting down, so it accepts no further handover.
    Stopping,
    /// The complete member list has changed.
    Members(Vec<Member>),
    /// The other members that respond have changed. Cluster clients see all the rest as failed.
    Responsive(Vec<NodeId>),
    /// Another member's [`Effect::Send`](crate::api::server::Effect::Send) has arrived.
    Frame(NodeId, Bytes),
    /// The connection from this member broke. The hint is optional, but it is faster than a timeout.
    PeerDown(NodeId),
    /// Run the transaction's scripts, and respond with [`Effect::Prepared`](crate::api::server::Effect::Prepared).
    Prepare(TxnId, Txn),
    /// The member has accepted the [`Effect::Prepared`](crate::api::server::Effect::Prepared) of a transaction with
    /// scripts.
    Proposed(TxnId),
    /// This member has applied a transaction that publishes these messages.
    Published(GroupId, Vec<Publication>),
    /// The transaction of a `Prepare` has ended before its response, so its scripts need not run.
    Abandon(TxnId),
    /// The result of the [`Effect::Durable`](crate::api::server::Effect::Durable) or
    /// [`Effect::Commit`](crate::api::server::Effect::Commit) with this number.
    #[cfg(feature = "testing")]
    Durable(u64, DurableResult),
    /// Like `Durable`, from a shell that has measured the stages of the request.
    TimedDurable(u64, DurableResult, Stages),
    /// Blocked commands may continue at these keys of the group. `None` means too many to list.
    DurableReady(GroupId, Option<Vec<ReadyKey>>),
    /// A transaction has released keys in this group, for which requests may wait.
    DurableReleased(GroupId),
    /// A snapshot has replaced the keys of group 0, so any of them may have changed.
    DurableInstalled,
    /// This member has applied changes of keys. They should precede the result of the request that made them.
    DurableChanges(GroupId, ChangedKeys),
    /// This member's replica has served reads of these keys.
    DurableUses(GroupId, KeyUses),
    /// The count of changes of this member's replica of a data group. It follows `DurableChanges`, and precedes `Begin`.
    ChangeCount(GroupId, u64),
    /// The result of [`Round::run`].
    Scripts(Box<Round>),
    /// The user table has changed. It must precede the result of the request that changed it.
    Users(Users),
    /// The result of the [`Effect::User`](crate::api::server::Effect::User) with this number.
    User(u64, UserResult),
    /// The client has closed its side. Commands that it sent before still run, unless they have to wait.
    HalfClosed(ConnectionId),
    /// The connection is gone.
    Closed(ConnectionId),
    /// The deadline has passed, or the lease has changed.
    Wake,
}

impl Input {
    /// The group that the input concerns. A frame names its group inside.
    pub(super) fn group(&self) -> Option<GroupId> {
        match self {
            Self::Leader(group, ..)
            | Self::Gossip(group, ..)
            | Self::Begin(group, _)
            | Self::Ownership(group, _)
            | Self::Published(group, _)
            | Self::DurableReady(group, _)
            | Self::DurableReleased(group)
            | Self::DurableChanges(group, _)
            | Self::DurableUses(group, _)
            | Self::ChangeCount(group, _) => Some(*group),
            Self::Prepare(id, _) | Self::Proposed(id) | Self::Abandon(id) => Some(id.group()),
            _ => None,
        }
    }
}

impl Round {
    /// Runs the scripts, which may take any time. They stop when the server is dropped. Pass the result to the server.
    pub fn run(mut self: Box<Self>, host: &mut dyn ScriptHost) -> Input {
        self.run_tasks(host);
        Input::Scripts(self)
    }
}
