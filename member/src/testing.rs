//! What simulators, fuzz targets and the tests of other crates need. This is not a stable API.
//!
//! [`Member`] is the pure core of one server. The host runs it on threads, sockets and files, and a simulator can run
//! it instead. The re-exports are what the simulator needs in the host's place:
//!
//! - `FirstGroup`: what the disk holds of group 0 when the member starts.
//! - `GroupRows`: one group's rows in a store that several groups share.
//! - `Outgoing` and `Incoming`: the two ends of a snapshot transfer. `StorePair` is the receiver's old and new store.
//! - `Part`: one of the member's three state machines, so that the simulator can interleave them.
//! - `SimArchiver`: the archive's coordinator, which the simulator polls.
//! - `SimBackups`: the same for one member's backups.
//!
//! The functions that return `bool` pass a fuzzer's bytes to a private decoder, except for [`are_voters_final`]. The
//! others build valid inputs.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use triune_consensus::Configuration;
use triune_storage::{Identity, OrderedStore, Table};
use triune_transport::GroupId;

use crate::error::StateError;
use crate::format::command::{Command, ControlOp, Envelope, Probe};
pub use crate::format::shared::GroupRows;
pub use crate::format::transfer::{Incoming, Outgoing, ReceiveError, Received, StorePair};
use crate::format::{applied_state, restore};
use crate::ids::CommandId;
use crate::machine::forward::{self, Forward, Rejection};
pub use crate::machine::{BulkLimits, FirstGroup, Member, MemberConfig, MemberError, MemberLimits, Part};
use crate::placement::{Row, voters};
pub use crate::recovery::archiver::simulated::{ArchiverRequest, Responder, SimArchiver};
pub use crate::recovery::backup::simulated::{BackupContext, BackupRequest, SimBackups};
use crate::store::list::StoreList;
use crate::system::bootstrap::{BootstrapState, Members, Request, RequestFrame, Response, ResponseFrame, announcement};
use crate::system::op::ConfigContext;
pub use crate::system::record::FormedMember;
use crate::system::{Intent, MemberRecord};

/// The table of a group's applied state, and in group 0 of the system's rows.
pub const META_TABLE: Table = applied_state::META_TABLE;
/// The table of a group's sessions.
pub const SESSION_TABLE: Table = applied_state::SESSION_TABLE;

/// Records the initial voters in rows that were [detached](restore::detach) from their cluster.
///
/// # Errors
/// If the store fails, or the rows have no applied state.
pub fn attach(store: &dyn OrderedStore, voters: Configuration) -> Result<(), StateError> {
    restore::attach(store, voters)
}

/// Returns the voters with which a data group of a restored cluster begins.
pub fn initial_configuration(row: &Row) -> Configuration {
    row.initial_configuration()
}

/// Returns whether group 0 keeps its voters for as long as all members run.
///
/// They can change although each learner is a [spare](crate::system::is_spare). The cluster may want two learners to vote
/// together, and neither of them alone. They also change while a member is being removed.
pub fn are_voters_final(members: &[MemberRecord]) -> bool {
    let may_vote = || members.iter().filter(|it| it.is_started() && !it.stays_learner);
    let hosts: Vec<_> = may_vote().map(MemberRecord::as_host).collect();
    let present: Vec<_> = may_vote().filter(|it| !it.learner).map(MemberRecord::node).collect();
    let is_at_rest = !members.iter().any(MemberRecord::is_leaving) && may_vote().all(|it| it.intent() == Intent::None);
    is_at_rest && voters::next_change(&hosts, &present, None).is_none()
}

/// Returns whether a frame of the forward channel decodes. Members pass requests to a group's leader on that channel.
pub fn forward(stores: &StoreList, frame: Bytes) -> bool {
    forward::decode(frame, stores).is_some()
}

/// Returns whether a log entry decodes as a command.
///
/// `head` is the envelope, followed by a control operation or by operations of the stores. `sections` are their
/// payloads.
pub fn command(stores: &StoreList, mut head: Bytes, sections: Vec<Bytes>) -> bool {
    if Envelope::take(&mut head).is_err() {
        return false;
    }
    match ControlOp::decode(&head) {
        Ok(Some(_control_op)) => true,
        Ok(None) => stores.decode(head, sections).is_ok(),
        Err(_) => false,
    }
}

/// Returns whether the context of a configuration entry decodes: the bytes that say which member the change is about.
pub fn config_context(context: Bytes) -> bool {
    ConfigContext::decode(context).is_ok()
}

/// Returns whether the request of a member that forms or joins a cluster decodes.
///
/// A request to form a cluster must also be accepted by `a`, one of the two initial members `a` and `b` of a new
/// cluster.
pub fn bootstrap_request(frame: Bytes) -> bool {
    let Ok(RequestFrame { request }) = RequestFrame::decode(frame) else { return false };
    // The other kinds of request are only decoded.
    let Some(Request::Announcement(remote)) = request else { return true };
    // The initial member `a` has an empty data directory with the disk ID 1.
    let mut state = BootstrapState::new(Identity::blank("a", 1), ["a", "b"].map(String::from));
    if state.receive(remote).is_err() {
        return false;
    }
    let _must_not_panic = state.next_action();
    true
}

/// Returns whether the response to a member that forms or joins a cluster decodes.
pub fn bootstrap_response(frame: Bytes) -> bool {
    ResponseFrame::decode(frame).is_ok()
}

/// Returns a request that [`bootstrap_request`] accepts, and a response that lists `member`.
pub fn bootstrap_frames(member: MemberRecord) -> (Vec<u8>, Vec<u8>) {
    // The initial member `b` announces its disk ID, 2.
    let request = Some(Request::Announcement(announcement(&Identity::blank("b", 2))));
    let response = Some(Response::Members(Members { members: vec![member], cluster: 1 }));
    (RequestFrame { request }.encode_to_vec(), ResponseFrame { response }.encode_to_vec())
}

/// Returns a valid envelope, to put in front of the operations of a command.
pub fn envelope() -> Vec<u8> {
    let mut buf = BytesMut::new();
    Envelope::default().put(&mut buf);
    buf.to_vec()
}

/// Returns the context of the configuration entry that makes the member `name` a cluster of its own, as a forced
/// recovery does after the loss of a quorum. The member's former disk ID is given as 1.
pub fn forced_context(name: &str) -> Bytes {
    ConfigContext::forced(name, 1).encode_to_vec().into()
}

/// Returns the frame in which the leader of group 0 forwards a probe to `group`: a command that changes no store.
///
/// After this probe, a leader of `group` changes its voters only once it has applied group 0 up to the index
/// `table_index_min`. With an older table, it could revert a change.
pub fn probe_frame(group: GroupId, table_index_min: u64) -> Bytes {
    let envelope = Envelope { group, ..Envelope::default() };
    let mut frame = BytesMut::new();
    forward::put_command(&mut frame, &Command::new(envelope, ControlOp::Probe(Probe { table_index_min }).encode()));
    frame.freeze()
}

/// Returns the frame by which a member that does not lead `group` rejects the opening of a session.
///
/// That command has no session yet, so its ID has the session 0, as `CommandId::default()` does.
pub fn rejection_frame(group: GroupId) -> Bytes {
    forward::encode(group, &Forward::Rejected(vec![(CommandId::default(), Rejection::NotLeader)]))
}

#[cfg(test)]
mod tests {
    use triune_transport::NodeId;

    use super::*;
    use crate::system::{ClientAddrs, is_spare};

    /// One member for each letter, which names its zone. The first `voters` of them vote.
    fn table(zones: &str, voters: u64) -> Vec<MemberRecord> {
        let record = |(disk, zone): (u64, char)| {
            let mut addrs = ClientAddrs::default();
            addrs.set(ClientAddrs::ZONE, zone.to_string());
            MemberRecord { disk, learner: disk > voters, addrs: Some(Box::new(addrs)), ..MemberRecord::default() }
        };
        (1..).zip(zones.chars()).map(record).collect()
    }

    #[test]
    fn the_voters_are_not_final_while_two_spares_are_wanted_together() {
        let members = table("abcabc", 3);
        assert!((4..=6).all(|disk| is_spare(&members, NodeId(disk))));
        assert!(!are_voters_final(&members));
        assert!(are_voters_final(&table("abcabc", 5)));
        assert!(are_voters_final(&table("abca", 3)));
        assert!(!are_voters_final(&table("abca", 4)));
    }
}
