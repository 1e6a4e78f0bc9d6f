//! Translates tonic's decoding errors into etcd's statuses.
//!
//! tonic has no hook for these errors, so they are recognised by code and text. `tests/operate/requests.rs` fails if
//! an upgrade changes either.

use tonic::{Code, Status};
use triune_member::api::RequestError;

use super::status_of;
use crate::store::KvError;

/// Returns etcd's status for a decoding error, and any other status unchanged.
pub(super) fn translate(status: Status) -> Status {
    match status.code() {
        // To an etcd client, OUT_OF_RANGE means a compacted or future revision.
        Code::OutOfRange if status.message().contains("decoded message length too large") => {
            let sizes: Vec<_> = status.message().split(' ').filter(|word| word.parse::<u64>().is_ok()).collect();
            Status::resource_exhausted(format!("grpc: received message larger than max ({})", sizes.join(" vs. ")))
        }
        // The transaction is the only recursive request.
        Code::Internal if status.message().ends_with("recursion limit reached") => {
            status_of(&RequestError::from(KvError::TooManyOps { max: 0 }))
        }
        _ => status,
    }
}
