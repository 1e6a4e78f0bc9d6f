//! Simulates encoding and decoding, and members that do not know the newest message kinds yet.

use bytes::BytesMut;
use triune_transport::NodeId;

use super::World;
use super::setup::one_of;
use crate::Wire;
use crate::invariants::Subject;

impl<S: Subject> World<S> {
    /// The message as `to` reads it. `None`: of a kind that `to` does not know; such a frame is dropped.
    pub(super) fn transmit(&mut self, to: NodeId, msg: S::Msg) -> Option<S::Msg> {
        let version = self.members.0.get(&to).map_or(S::WIRE_VERSION, |member| member.version);
        if S::wire_version(&msg) > version {
            self.counters.hit("messages newer than their receiver");
            return None;
        }
        Some(if self.wired { reread(&msg) } else { msg })
    }

    /// The version that a member starts with: while a cluster is upgraded, one or the other.
    pub(super) fn version(&mut self) -> u16 {
        let older = S::WIRE_VERSION.saturating_sub(1).max(1);
        if self.mixed { one_of(&mut self.rng, &[older, S::WIRE_VERSION]) } else { S::WIRE_VERSION }
    }
}

fn reread<M: Wire>(msg: &M) -> M {
    let mut frame = BytesMut::with_capacity(msg.encoded_len());
    msg.encode(&mut frame);
    let read = M::decode(frame.freeze()).expect("what a replica writes, a replica reads");
    assert_eq!(read, *msg, "a message is another when it is read");
    read
}
