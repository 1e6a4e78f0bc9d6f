//! What the clients saw: every request with its interval of real time and its outcome.

use std::time::Duration;

use triune_kv::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use triune_transport::Nanos;

/// A request that may change the store.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Revoke { lease: i64 },
}

/// A response, without nested headers.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Revoke,
}

/// One request of one client.
#[derive(Debug, Clone)]
pub struct Record {
    /// Number of the client; a client has one request at a time, but an unknown one may take effect later.
    pub client: usize,
    /// The member that the request was sent to.
    pub member: usize,
    /// Since the beginning of the run.
    pub invoked: Duration,
    pub returned: Duration,
    pub request: Request,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// Acknowledged at this revision of the store.
    Answered { revision: i64, response: Response },
    /// It may have happened, may happen later, or never.
    Unknown,
    /// The server rejected it, or never got it: it did not and will not happen.
    Failed,
}

/// Converts to the checkers' time.
pub fn nanos(time: Duration) -> Nanos {
    Nanos(u64::try_from(time.as_nanos()).expect("the duration fits in 64 bits"))
}
