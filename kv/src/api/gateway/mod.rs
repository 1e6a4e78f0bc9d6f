//! The JSON gateway: `POST /v3/…` for clients without gRPC.
//!
//! ```text
//! JSON ─ translate_request ─▶ gRPC request ─▶ Router ─▶ gRPC response ─ translate_response ─▶ JSON
//! ```
//!
//! The gateway only converts, guided by the tables in [`schema`]. Logins, permissions and limits are those of the
//! router. Bodies are converted as they are read, so a slow client applies backpressure to its stream as it does with
//! gRPC.

mod from_json;
#[cfg(feature = "testing")]
pub(super) mod fuzz;
mod request;
mod response;
mod routes;
mod schema;
mod splitter;
#[cfg(test)]
mod tests;
mod to_json;

use tonic::Status;

use super::buffers::{Buffers, Owner};
pub(super) use request::translate_body;
pub(crate) use request::{is_gateway_path, translate_request};
pub(crate) use response::translate_response;

/// What the request and the response of one call share.
#[derive(Clone)]
pub(crate) struct Exchange {
    method: &'static schema::Method,
    /// JSON in memory counts towards the same bounds as gRPC messages.
    buffers: Buffers,
    owner: Owner,
    reader: triune_member::Reader,
}

/// Runs the conversion of `len` bytes, on another thread if it would delay the member.
async fn offload<T: Send + 'static>(len: usize, convert: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    if len <= INLINE_BYTES_MAX {
        return Ok(convert());
    }
    tokio::task::spawn_blocking(convert).await.map_err(|error| Status::internal(error.to_string()))
}

const INLINE_BYTES_MAX: usize = 32 << 10;
