//! The API's private decoders, for fuzz targets.

pub use super::gateway::fuzz::json_request;
pub use super::port::fuzz::rewrite_authority;
use crate::mvcc::TxnOp;
use crate::pb::etcdserverpb as pb;

/// Converts a transaction request into the store's operation.
pub fn txn(request: pb::TxnRequest) -> TxnOp {
    super::convert::txn(request)
}

/// Returns whether the value of a `grpc-timeout` header parses.
pub fn timeout(text: &str) -> bool {
    super::grpc_timeout(text).is_some()
}
