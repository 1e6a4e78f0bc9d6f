//! Encodes and decodes the Kafka protocol, for brokers and for clients.
//!
//! ```text
//! request    size:i32  api_key:i16  version:i16  correlation_id:i32  client_id  [tags]  body
//! response   size:i32  correlation_id:i32  [tags]  body
//! ```
//!
//! 1. Decoding allocates at most 16 times the size of the input, plus 2 KiB.
//! 2. Record batches are opaque here. They are never copied when decoded, and large ones not when encoded.
//! 3. Tagged fields are skipped when decoding. Only the features in ApiVersions are written.
//!
//! Messages and fields have the names of Apache Kafka's protocol guide, which describes them. To add an API, declare
//! its two messages and add a line to the table in `api.rs`.
//!
//! The messages that a simple client needs are public. The feature `testing` adds all others, and the broker's decoder.
//!
//! ```
//! use triune_mq::wire::{ApiVersionsRequest, Writer};
//!
//! let mut writer = Writer::default();
//! writer.request(0, 17, "me", &ApiVersionsRequest::default());
//! assert_eq!(writer.to_bytes(), &b"\0\0\0\x0c\0\x12\0\0\0\0\0\x11\0\x02me"[..]);
//! ```

#![cfg_attr(
    not(feature = "testing"),
    allow(dead_code, unreachable_pub, unused_imports, reason = "only that feature exports the messages of the broker")
)]

mod acls;
mod admin;
mod api;
mod cluster;
mod codec;
mod consumers;
mod describe;
mod error_code;
mod groups;
mod order;
mod quotas;
mod records;
mod sasl;
mod shares;
#[cfg(test)]
mod tests;
mod transactions;

pub use acls::*;
pub use admin::*;
#[cfg(feature = "testing")]
pub use api::Request;
#[cfg(not(feature = "testing"))]
pub(crate) use api::Request;
pub use api::{Api, ApiKey, RequestHeader, decode_response};
pub use cluster::*;
pub use codec::{DecodeError, Reader, Records, Wire, Writer};
pub(crate) use codec::{from_stored, from_versioned, messages, to_stored, to_versioned};
pub use consumers::*;
pub use describe::*;
pub use error_code::ErrorCode;
pub use groups::*;
pub use order::*;
pub use quotas::*;
pub use records::*;
pub use sasl::*;
pub use shares::*;
pub use transactions::*;
