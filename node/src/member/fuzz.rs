//! Gives the fuzz targets in `node/fuzz` access to the member's private decoders.

use bytes::Bytes;
use prost::Message as _;

use super::command::{ControlOp, Envelope};
use super::stores::Ops;
use super::stores::system::op::ConfigContext;

/// Returns whether a frame of the forward channel decodes.
pub fn forward(frame: Bytes) -> bool {
    super::forward::decode(frame).is_some()
}

/// Returns whether a log entry decodes as a command.
pub fn command(mut head: Bytes, sections: Vec<Bytes>) -> bool {
    let control = Envelope::take(&mut head).and_then(|_| ControlOp::decode(&head));
    control.is_ok_and(|control| control.is_some() || Ops::decode(head, sections).is_ok())
}

/// Returns whether the context of a configuration entry decodes.
pub fn config_context(context: Bytes) -> bool {
    ConfigContext::decode(context).is_ok()
}
