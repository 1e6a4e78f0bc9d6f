//! What simulators, fuzz targets and the tests of other crates need. This is not a stable API.
//!
//! [`Member`] is the pure core that the host runs. It has no thread, socket, file or clock, so a simulator can run it
//! instead. The other items are the private formats that such a simulator reads and writes in the host's place.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use triune_transport::{GroupId, NodeId};

use crate::format::command::{Command, ControlOp, Envelope, Probe};
pub use crate::format::shared::{GroupRows, commit as commit_shared};
pub use crate::format::transfer::{Incoming, Outgoing, ReceiveError, Received, StorePair};
pub use crate::formation::{
    Announcement, Formation, FormationError, Join, Members, Replace, Request, RequestFrame, Response, ResponseFrame,
    Step, announcement,
};
use crate::ids::CommandId;
use crate::list::StoreList;
use crate::machine::forward::{self, Forward, Rejection};
pub use crate::machine::{FirstGroup, Member, MemberConfig, MemberError, MemberLimits, OtherGroups, Part};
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
