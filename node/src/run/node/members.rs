//! Lists and changes the members of a [`Node`]'s cluster. The cluster decides whether a change is safe.

use triune_member::api::{Call, Consistency};
use triune_member::system::MemberRecord;
use triune_member::{Error, ErrorKind, calls};

use super::calls::Change;
use super::{Node, invalid};
use crate::config::{connectable, parse_name};

/// A member of the cluster, as [`Node::members`] lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The ID that the audit log and `etcdctl` show in hexadecimal.
    pub id: u64,
    /// Unique in the cluster.
    pub name: String,
    /// The `host:port` that the other members connect to.
    pub peer_addr: String,
    /// Whether it has ever connected. It need not be running now.
    pub has_started: bool,
    /// Whether it counts for the majority. A new member votes when it has caught up, if the cluster needs a voter.
    pub is_voter: bool,
}

impl Member {
    fn of(record: MemberRecord) -> Self {
        Self {
            id: record.member_id,
            has_started: record.is_started(),
            is_voter: !record.learner && record.joining_disk == 0,
            name: record.name,
            peer_addr: record.peer_addr,
        }
    }
}

impl Node {
    /// Lists the members in the order in which they were added. The read is linearizable.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] without a leader.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        let records = self.read(calls::list_members(Consistency::Linearizable)).await?;
        Ok(records.into_iter().map(Member::of).collect())
    }

    /// Adds a member that the others will reach at the `host:port` in `peer_addr`. Then start it with an empty
    /// directory, that [address](crate::Config::peer_addr) and [`Config::join`](crate::Config::join).
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the name or the address is taken, and [`ErrorKind::Unavailable`] if too few members
    /// are running. [`ErrorKind::Invalid`] if this member has no peer address itself.
    pub async fn add_member(&self, name: &str, peer_addr: &str) -> Result<(), Error> {
        if self.services.is_standalone {
            return Err(invalid("this member has no port for peers; restart it with Config::peer_addr"));
        }
        let name =
            parse_name(name).map_err(|expected| invalid(format!("member name {name:?}: expected {expected}")))?;
        connectable(peer_addr)
            .map_err(|expected| invalid(format!("peer address {peer_addr:?}: expected {expected}")))?;
        if self.member_id(&name).await?.is_some() {
            return Err(Error::new(ErrorKind::Conflict, format!("the cluster already has a member named {name}")));
        }
        let target = format!("{name}={peer_addr}");
        let call = Call::MemberAdd { peer_addr: peer_addr.into(), name, learner: false };
        self.change(Change { operation: "MemberAdd", target, call }).await
    }

    /// Removes a member, which then stops. Its replicas first move to the others, and this waits for that without a
    /// timeout. The removal continues if the future is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if there is no such member, [`ErrorKind::Conflict`] if it is the last one, and
    /// [`ErrorKind::Unavailable`] if too few would be running afterwards. A member that removes itself may stop
    /// before it learns the outcome.
    pub async fn remove_member(&self, name: &str) -> Result<(), Error> {
        let id = self.member_id(name).await?.ok_or_else(|| invalid(format!("the cluster has no member {name}")))?;
        let call = Call::MemberRemove { member: id };
        let result = self.change(Change { operation: "MemberRemove", target: format!("{id:016x}"), call }).await;
        // Moving the replicas can take longer than a call may.
        let may_continue = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::OutcomeUnknown);
        if may_continue && self.has_left(id).await { Ok(()) } else { result }
    }

    async fn member_id(&self, name: &str) -> Result<Option<u64>, Error> {
        // A member that `etcdctl` has added has the empty name until it starts, which must not select it.
        let members = self.members().await?;
        Ok(members.iter().find(|member| !name.is_empty() && member.name == name).map(|member| member.id))
    }

    /// Waits while the member is leaving, and returns whether it is gone.
    async fn has_left(&self, id: u64) -> bool {
        let mut topology = self.services.admin.logins.member_client().topology();
        loop {
            let record = topology.borrow_and_update().members.iter().find(|member| member.member_id == id).cloned();
            let Some(record) = record else { return true };
            if !record.is_leaving() || self.services.session.is_closed() {
                return false;
            }
            tokio::select! {
                Ok(()) = topology.changed() => {}
                () = self.services.session.closed() => {}
            }
        }
    }
}
