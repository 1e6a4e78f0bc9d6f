//! The Redis serialization protocol, versions 2 and 3, as a server needs it: requests in, replies out.
//!
//! `parser.rs` reads requests, `inline.rs` splits those that are typed by hand, and `writer.rs` writes replies.
//! `splices.rs` lets them share large strings with the keyspace. `reply.rs` reads replies, for the crate's own clients.

pub(crate) mod inline;
mod parser;
mod reply;
mod splices;
mod writer;

pub(crate) use parser::Discard;
#[cfg(feature = "testing")]
pub use parser::Request;
pub use parser::{Parser, ProtocolError};
pub use reply::Reply;
pub(crate) use reply::ReplyParser;
pub use splices::Splices;
pub use writer::{Protocol, Writer, encode_request};

/// Redis' `proto-max-bulk-len`.
pub(crate) const BULK_BYTES_MAX: usize = 512 << 20;
