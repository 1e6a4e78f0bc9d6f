//! The frame around a message: version, protocol and roles.
//!
//! ```text
//!  0        1         2          3        4
//!  | version| protocol| from role| to role| message …
//! ```
//! Node ids come from the transport, so a sender cannot claim another node's id.

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::NodeId;

use super::{Address, Protocol, Role, Wire, WireError};

/// The version of frames and messages written here.
const FRAME_VERSION: u8 = 2;
/// Bytes before the message.
const FRAME_HEADER_BYTES: usize = 4;

/// A message of protocol `P` between two roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame<M> {
    /// The sender.
    pub from: Address,
    /// The destination role at the receiving node.
    pub to: Role,
    /// The payload.
    pub msg: M,
}

impl<M: Wire> Frame<M> {
    /// Encodes the frame for protocol `P`.
    pub fn encode<P: Protocol<Msg = M>>(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(FRAME_HEADER_BYTES + 64);
        buf.put_slice(&[FRAME_VERSION, P::TAG, self.from.role as u8, self.to as u8]);
        self.msg.encode(&mut buf);
        buf.freeze()
    }

    /// Reads what [`Frame::encode`] wrote and `from` sent.
    ///
    /// # Errors
    /// If the bytes are not a valid message of `P`.
    pub fn decode<P: Protocol<Msg = M>>(from: NodeId, mut frame: Bytes) -> Result<Self, WireError> {
        if frame.len() < FRAME_HEADER_BYTES {
            return Err(WireError::Truncated);
        }
        let msg = frame.split_off(FRAME_HEADER_BYTES);
        let [version, tag, sender, receiver] = frame[..] else { return Err(WireError::Truncated) };
        if version != FRAME_VERSION {
            return Err(WireError::Version { found: version });
        }
        if tag != P::TAG {
            return Err(WireError::Malformed { field: "protocol" });
        }

        let role = |n| {
            let role = Role::from_u8(n).filter(|role| P::ROLES.contains(role));
            role.ok_or(WireError::Malformed { field: "role" })
        };
        let from = Address { node: from, role: role(sender)? };
        Ok(Self { from, to: role(receiver)?, msg: M::decode(msg)? })
    }
}
