//! Gives the fuzz targets in `node/fuzz` access to the member's private decoders.

use bytes::Bytes;
use prost::Message as _;
use triune_storage::Table;

use super::command::{ConfigContext, Envelope, Head};

/// The table with one row for each group other than group 0.
pub const GROUP_TABLE: Table = super::light::GROUP_TABLE;

/// Returns whether a frame of the forward channel decodes.
pub fn forward(frame: Bytes) -> bool {
    super::forward::decode(frame).is_some()
}

/// Returns whether the head of a log entry decodes as a command.
pub fn command(mut head: Bytes) -> bool {
    Envelope::take(&mut head).and_then(|_| Head::op(&head)).is_ok()
}

/// Returns whether the context of a configuration entry decodes.
pub fn config_context(context: Bytes) -> bool {
    ConfigContext::decode(context).is_ok()
}
