//! What simulators, fuzz targets and the tests of other crates need. This is not a stable API.
//!
//! [`Member`] is the pure core that the host runs. It has no thread, socket, file or clock, so a simulator can run it
//! instead. The other items are the private formats that such a simulator reads and writes in the host's place.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use triune_storage::Identity;
use triune_transport::{GroupId, NodeId};

use crate::format::command::{Command, ControlOp, Envelope, Probe};
pub use crate::format::shared::GroupRows;
pub use crate::format::transfer::{Incoming, Outgoing, ReceiveError, Received, StorePair};
use crate::formation::{Formation, Members, Request, RequestFrame, Response, ResponseFrame, announcement};
use crate::ids::CommandId;
use crate::list::StoreList;
use crate::machine::forward::{self, Forward, Rejection};
pub use crate::machine::{FirstGroup, Member, MemberConfig, MemberError, MemberLimits, OtherGroups, Part};
use crate::system::MemberRecord;
use crate::system::op::ConfigContext;

/// Returns whether a frame of the forward channel decodes.
pub fn forward(stores: &StoreList, frame: Bytes) -> bool {
    forward::decode(frame, stores).is_some()
}

/// Returns whether a log entry decodes as a command.
pub fn command(stores: &StoreList, mut head: Bytes, sections: Vec<Bytes>) -> bool {
    let control = Envelope::take(&mut head).and_then(|_| ControlOp::decode(&head));
    control.is_ok_and(|control| control.is_some() || stores.decode(head, sections).is_ok())
}

/// Returns whether the context of a configuration entry decodes.
pub fn config_context(context: Bytes) -> bool {
    ConfigContext::decode(context).is_ok()
}

/// Returns whether the request of a member that forms or joins a cluster decodes, and is accepted by another founder.
pub fn bootstrap_request(frame: Bytes) -> bool {
    let Ok(RequestFrame { request }) = RequestFrame::decode(frame) else { return false };
    let Some(Request::Formation(remote)) = request else { return true };
    let mut formation = Formation::new(Identity::blank("a", 1), ["a", "b"].map(String::from));
    if formation.receive(remote).is_err() {
        return false;
    }
    let _must_not_panic = formation.step();
    true
}

/// Returns whether the response to a member that forms or joins a cluster decodes.
pub fn bootstrap_response(frame: Bytes) -> bool {
    ResponseFrame::decode(frame).is_ok()
}

/// Returns a request that [`bootstrap_request`] accepts, and a response that lists `member`.
pub fn bootstrap_frames(member: MemberRecord) -> (Vec<u8>, Vec<u8>) {
    let request = Some(Request::Formation(announcement(&Identity::blank("b", 2))));
    let response = Some(Response::Members(Members { members: vec![member], cluster: 1 }));
    (RequestFrame { request }.encode_to_vec(), ResponseFrame { response }.encode_to_vec())
}

/// Returns a valid envelope, to put in front of the operations of a command.
pub fn envelope() -> Vec<u8> {
    let mut buf = BytesMut::new();
    Envelope::default().put(&mut buf);
    buf.to_vec()
}

/// Returns the context of the configuration entry that a forced recovery logs.
pub fn forced_context(name: &str) -> Bytes {
    crate::machine::forced_context(name, NodeId(1))
}

/// Returns the frame by which a leader of group 0 tells `group` which member table it needs.
pub fn probe_frame(group: GroupId, table_index_min: u64) -> Bytes {
    let envelope = Envelope { group, ..Envelope::default() };
    let mut frame = BytesMut::new();
    forward::put_command(&mut frame, &Command::new(envelope, ControlOp::Probe(Probe { table_index_min }).encode()));
    frame.freeze()
}

/// Returns the frame by which a member that does not lead `group` rejects the opening of a session.
pub fn rejection_frame(group: GroupId) -> Bytes {
    forward::encode(group, &Forward::Rejected(vec![(CommandId::default(), Rejection::NotLeader)]))
}
