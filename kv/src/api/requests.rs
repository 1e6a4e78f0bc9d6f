//! Requests to the key-value store, each with its response type.

use bytes::Bytes;
use tonic::Status;
use triune_member::api::{Call, Consistency, Header};

use super::{CallOptions, EtcdApi, convert, header, mismatch};
use crate::mvcc::{CompactOp, LeaseGrantOp, LeaseRevokeOp, TxnOp, TxnResult};
use crate::pb::etcdserverpb as pb;
use crate::store::{self, KvReply, KvStore, Op, Query};

/// A unary request to the store.
pub(super) trait KvRequest {
    type Response;

    fn into_call(self) -> Call;

    /// Returns `None` for the reply to another kind of request, which is a bug.
    fn response(h: Header, reply: KvReply) -> Option<Self::Response>;
}

/// Continues the list of a lease's keys at the key `from`.
pub(super) struct LeaseKeys {
    pub(super) id: i64,
    pub(super) from: Bytes,
}

/// A lease's TTL with one page of its keys, and the key at which the next page begins.
pub(super) type LeasePage = (pb::LeaseTimeToLiveResponse, Option<Bytes>);

impl EtcdApi {
    /// Runs the request on behalf of the caller in `options`.
    pub(super) async fn execute<R: KvRequest>(&self, options: &CallOptions, request: R) -> Result<R::Response, Status> {
        let (h, reply) = self.call(options, request.into_call()).await?;
        reply.downcast().and_then(|reply| R::response(h, reply)).ok_or_else(mismatch)
    }
}

impl KvRequest for pb::PutRequest {
    type Response = pb::PutResponse;

    fn into_call(self) -> Call {
        Call::write(Op::Put(self))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::Put(result) = reply else { return None };
        Some(convert::put(Some(h), result))
    }
}

impl KvRequest for pb::DeleteRangeRequest {
    type Response = pb::DeleteRangeResponse;

    fn into_call(self) -> Call {
        Call::write(Op::DeleteRange(self))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::DeleteRange(result) = reply else { return None };
        Some(convert::delete(Some(h), result))
    }
}

impl KvRequest for TxnOp {
    type Response = (Header, TxnResult);

    fn into_call(self) -> Call {
        let consistency = Consistency::linearizable_if(!convert::all_serializable(&self));
        store::txn(self, consistency)
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::Txn(result) = reply else { return None };
        Some((h, result))
    }
}

impl KvRequest for pb::CompactionRequest {
    type Response = pb::CompactionResponse;

    fn into_call(self) -> Call {
        Call::write(Op::Compact(CompactOp { revision: self.revision, physical: self.physical }))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::Compact = reply else { return None };
        Some(pb::CompactionResponse { header: header(h) })
    }
}

impl KvRequest for pb::HashKvRequest {
    type Response = pb::HashKvResponse;

    fn into_call(self) -> Call {
        Call::read_local::<KvStore>(Query::HashKv(self.revision))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::Hash { hash, compact_revision, hash_revision } = reply else { return None };
        Some(pb::HashKvResponse { header: header(h), hash, compact_revision, hash_revision })
    }
}

impl KvRequest for pb::LeaseGrantRequest {
    type Response = pb::LeaseGrantResponse;

    fn into_call(self) -> Call {
        Call::write(Op::LeaseGrant(LeaseGrantOp { ttl_s: self.ttl, id: self.id }))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::LeaseGrant { id, ttl } = reply else { return None };
        Some(pb::LeaseGrantResponse { header: header(h), id, ttl, error: String::new() })
    }
}

impl KvRequest for pb::LeaseRevokeRequest {
    type Response = pb::LeaseRevokeResponse;

    fn into_call(self) -> Call {
        // `granted: 0` revokes whichever lease has this id now.
        Call::write(Op::LeaseRevoke(LeaseRevokeOp { id: self.id, granted: 0 }))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::LeaseRevoke = reply else { return None };
        Some(pb::LeaseRevokeResponse { header: header(h) })
    }
}

impl KvRequest for pb::LeaseLeasesRequest {
    type Response = pb::LeaseLeasesResponse;

    fn into_call(self) -> Call {
        Call::read::<KvStore>(Query::Leases)
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::Leases(ids) = reply else { return None };
        Some(pb::LeaseLeasesResponse {
            header: header(h),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
        })
    }
}

impl KvRequest for pb::LeaseTimeToLiveRequest {
    type Response = LeasePage;

    fn into_call(self) -> Call {
        Call::leader_request::<KvStore>(&store::Request::time_to_live(self.id, self.keys))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        let KvReply::LeaseTimeToLive { id, ttl, granted, keys, next } = reply else { return None };
        Some((pb::LeaseTimeToLiveResponse { header: header(h), id, ttl, granted_ttl: granted, keys }, next))
    }
}

impl KvRequest for LeaseKeys {
    type Response = LeasePage;

    fn into_call(self) -> Call {
        Call::leader_request::<KvStore>(&store::Request::keys_from(self.id, self.from))
    }

    fn response(h: Header, reply: KvReply) -> Option<Self::Response> {
        pb::LeaseTimeToLiveRequest::response(h, reply)
    }
}
