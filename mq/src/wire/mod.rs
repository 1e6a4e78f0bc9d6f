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
//! ```
//! use triune_mq::wire::{HeartbeatRequest, Request, Writer};
//!
//! let heartbeat = HeartbeatRequest { group_id: "billing".into(), generation_id: 3, ..Default::default() };
//! let mut writer = Writer::default();
//! writer.request(4, 17, "example", &heartbeat);
//! let (header, request) = Request::decode(writer.to_bytes().slice(4..))?;
//! assert_eq!((header.correlation_id, request), (17, Request::Heartbeat(heartbeat)));
//! # Ok::<(), triune_mq::wire::DecodeError>(())
//! ```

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
pub use api::{Api, ApiKey, Request, RequestHeader, decode_response};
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
