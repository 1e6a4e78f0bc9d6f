//! Calls to the member itself and to its built-in stores, each with the type of its response.
//!
//! ```no_run
//! # async fn example(client: &triune_member::MemberClient) -> Result<(), triune_member::api::RequestError> {
//! use triune_member::api::Consistency;
//! use triune_member::calls;
//!
//! for member in client.execute(calls::list_members(Consistency::Linearizable)).await? {
//!     println!("{} is at {}", member.name, member.peer_addr);
//! }
//! # Ok(())
//! # }
//! ```
//! A [`Call`] without a result, such as [`Call::Health`], is sent as it is.

use std::collections::BTreeMap;
use std::convert::identity;
use std::sync::Arc;

use triune_transport::{GroupId, NodeId};

use crate::api::{AlarmAction, AlarmKind, Call, Consistency, GroupStatus, Reply, Status};
use crate::format::cut::CutOutcome;
use crate::placement::PlacementStatus;
use crate::system::{MemberRecord, MembershipReply, Query, SystemStore, UserQuery, UserReply, UserStore};
use crate::users::{Accounts, Principal};
use crate::version::ClusterVersion;

/// A call whose response is a `T`. A plain [`Call`] converts into one whose response is the [`Reply`].
#[derive(Clone, Debug)]
#[must_use]
pub struct TypedCall<T> {
    /// The underlying call.
    pub call: Call,
    /// Extracts the response from the reply to `call`. It panics on the reply to another kind of call.
    pub response: fn(Reply) -> T,
}

impl<T> TypedCall<T> {
    /// Makes the member check the permissions of `principal`. See [`Call::By`].
    pub fn by(self, principal: Principal) -> Self {
        Self { call: self.call.by(principal), response: self.response }
    }
}

impl From<Call> for TypedCall<Reply> {
    fn from(call: Call) -> Self {
        Self { call, response: identity }
    }
}

/// A member that has not started yet. See [`Call::MemberAdd`].
#[derive(Clone, Debug)]
pub struct NewMember {
    /// The `host:port` at which the other members will reach it.
    pub peer_addr: String,
    /// If it is empty, the process that joins supplies it.
    pub name: String,
    /// Whether it stays a learner after it has caught up.
    pub learner: bool,
}

/// Matches a reply against the one variant that its call can have.
macro_rules! unpack {
    ($reply:expr, $variant:pat => $response:expr) => {
        match $reply {
            $variant => $response,
            other => unreachable!("the reply does not match the call: {other:?}"),
        }
    };
}

/// Reads this member's status. It is served locally, even during a shutdown.
pub fn status() -> TypedCall<Box<Status>> {
    TypedCall { call: Call::Status, response: |reply| unpack!(reply, Reply::Status(status) => status) }
}

/// Lists the groups that have a replica on this member.
pub fn groups() -> TypedCall<Vec<GroupStatus>> {
    TypedCall { call: Call::Groups, response: |reply| unpack!(reply, Reply::Groups(groups) => groups) }
}

/// Lists all groups with their voters and their moves.
pub fn placement() -> TypedCall<Box<PlacementStatus>> {
    TypedCall { call: Call::Placement, response: |reply| unpack!(reply, Reply::Placement(status) => status) }
}

/// Reads the digest of group 0 on this member.
pub fn digest() -> TypedCall<u64> {
    TypedCall { call: Call::Digest, response: |reply| unpack!(reply, Reply::Digest(digest) => digest) }
}

/// Appends a no-op to a group's log. The response is its index.
pub fn probe(group: u32) -> TypedCall<u64> {
    TypedCall { call: Call::Probe { group }, response: |reply| unpack!(reply, Reply::Probe { index } => index) }
}

/// Takes a cut, unless the logs end at these indexes. See [`Call::Cut`].
pub fn cut(unless_at: BTreeMap<GroupId, u64>) -> TypedCall<CutOutcome> {
    TypedCall { call: Call::Cut { unless_at }, response: |reply| unpack!(reply, Reply::Cut(outcome) => *outcome) }
}

/// Lists the members by ordinal.
pub fn list_members(consistency: Consistency) -> TypedCall<Vec<MemberRecord>> {
    TypedCall { call: Call::MemberList(consistency), response: member_list }
}

/// Adds a member. The response is its record, and all members including it.
pub fn add_member(NewMember { peer_addr, name, learner }: NewMember) -> TypedCall<(MemberRecord, Vec<MemberRecord>)> {
    TypedCall {
        call: Call::MemberAdd { peer_addr, name, learner },
        response: |reply| unpack!(reply.downcast(), Some(MembershipReply::MemberAdd { member, members }) => (*member, members)),
    }
}

/// Removes a member, and lists the others. See [`Call::MemberRemove`].
pub fn remove_member(member: u64) -> TypedCall<Vec<MemberRecord>> {
    TypedCall { call: Call::MemberRemove { member }, response: member_list }
}

/// Promotes a learner, and lists the members. See [`Call::MemberPromote`].
pub fn promote_member(member: u64) -> TypedCall<Vec<MemberRecord>> {
    TypedCall { call: Call::MemberPromote { member }, response: member_list }
}

/// Changes a member's peer address, and lists the members. See [`Call::MemberUpdate`].
pub fn update_member(member: u64, peer_addr: String) -> TypedCall<Vec<MemberRecord>> {
    TypedCall { call: Call::MemberUpdate { member, peer_addr }, response: member_list }
}

/// Binds a process to an added member, and lists the members. See [`Call::Join`].
pub(crate) fn join(name: String, disk: NodeId, peer_addr: String) -> TypedCall<Vec<MemberRecord>> {
    TypedCall { call: Call::Join { name, disk, peer_addr }, response: member_list }
}

/// Replaces a member's lost disk, and lists the members. See [`Call::Replace`].
pub(crate) fn replace_disk(name: String, disk: NodeId, peer_addr: String) -> TypedCall<Vec<MemberRecord>> {
    TypedCall { call: Call::Replace { name, disk, peer_addr }, response: member_list }
}

/// Lists the ordinals of the last few removed members, newest first, from the local replica.
pub fn removed_ordinals() -> TypedCall<Vec<u32>> {
    TypedCall {
        call: Call::read_local::<SystemStore>(Query::RemovedOrdinals),
        response: |reply| unpack!(reply.downcast(), Some(MembershipReply::Ordinals(ordinals)) => ordinals),
    }
}

/// Performs a linearizable read of the cluster version and the members.
pub fn versions() -> TypedCall<(ClusterVersion, Vec<MemberRecord>)> {
    TypedCall {
        call: Call::read::<SystemStore>(Query::Versions),
        response: |reply| unpack!(reply.downcast(), Some(MembershipReply::Versions { cluster, members }) => (cluster, members)),
    }
}

/// Raises, clears or lists alarms. The response has those alarms, each with its member ID. See [`Call::Alarm`].
pub fn alarm(action: AlarmAction, member: u64, alarm: Option<AlarmKind>) -> TypedCall<Vec<(u64, AlarmKind)>> {
    TypedCall {
        call: Call::Alarm { action, member, alarm },
        response: |reply| unpack!(reply.downcast(), Some(MembershipReply::Alarms(alarms)) => alarms),
    }
}

/// Reads the users and roles.
pub fn accounts(consistency: Consistency) -> TypedCall<Arc<Accounts>> {
    TypedCall {
        call: Call::read_with::<UserStore>(UserQuery::Accounts, consistency),
        response: |reply| unpack!(reply.downcast(), Some(UserReply::Accounts(accounts)) => accounts),
    }
}

fn member_list(reply: Reply) -> Vec<MemberRecord> {
    unpack!(reply.downcast(), Some(MembershipReply::MemberList(members)) => members)
}
