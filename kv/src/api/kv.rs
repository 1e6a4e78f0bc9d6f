//! The KV service: ranges, puts, deletions, transactions and compactions.
//!
//! Each handler makes a call to the member and converts its reply. A request with a reserved key addresses another
//! store, and goes to the [`Extension`](super::Extension) instead. The member returns a large range in chunks.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};
use triune_member::api::{Call, Consistency, Header};
use triune_member::users::{Access, Resource};

use super::extension::{is_reserved, spans_stores};
use super::large::{Encoded, LARGE_BYTES};
use super::{CallOptions, EtcdApi, convert, mismatch, status};
use crate::mvcc::{self, KeyValue, OpResult, SortOrder, SortTarget, TxnResult};
use crate::pb::etcdserverpb as pb;
use crate::store as kv;

#[tonic::async_trait]
impl pb::kv_server::Kv for EtcdApi {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let options = CallOptions::of(&request);
        if self.is_extended(&request.get_ref().key) {
            return match self.commit_step(&options, mvcc::Request::Range(request.into_inner())).await? {
                (h, OpResult::Range(result)) => Ok(Response::new(convert::range(Some(h), result))),
                _ => Err(mismatch()),
            };
        }

        let (first, mut rest) = self.range_chunk(&options, range_call(request.into_inner())).await?;
        if rest.is_none() {
            let bytes = weight(&first.kvs);
            return self.encoder.respond(first, bytes).await;
        }
        // Each chunk is encoded as it arrives, so that no single step takes long.
        let mut encoded = Encoded::default();
        encoded.push(&first)?;
        while let Some(unread) = rest {
            // The caller's permissions, deadline and leader requirement apply to the first chunk only.
            let (chunk, more) = self.range_chunk(&CallOptions::default(), rest_call(unread)).await?;
            encoded.push(&chunk)?;
            rest = more;
        }
        Ok(encoded.into_response())
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        // Unlike `range`, this never calls the extension. The store rejects a reserved key.
        let unsupported = || Status::unimplemented("RangeStream does not support custom sort orders");
        let order = request.get_ref().sort_order();
        let has_other_sort_target = request.get_ref().sort_target() != SortTarget::Key;
        // As in etcd, a target other than the key is accepted only without an explicit order. The range is then sorted
        // by that target, ascending.
        if order == SortOrder::Descend || (order == SortOrder::Ascend && has_other_sort_target) {
            return Err(unsupported());
        }

        let principal = CallOptions::of(&request).principal;
        let range = request.get_ref().clone();
        let start = (self.clone(), CallOptions::of(&request), Some(range_call(request.into_inner())));
        // A later chunk is read only when HTTP/2 flow control asks for it.
        let chunks = futures_util::stream::try_unfold(start, move |(etcd, options, call)| async move {
            let Some(call) = call else { return Ok(None) };
            let (chunk, mut rest) = etcd.range_chunk(&options, call).await?;
            if let Some(rest) = &mut rest {
                // A sorted range of more than one chunk is rejected. Its sorted remainder would stay in memory for as
                // long as the client takes to read it.
                if has_other_sort_target {
                    return Err(unsupported());
                }
                // The client may be arbitrarily slow, so the read must not delay the removal of compacted rows. As in
                // etcd, the stream fails if its revision is removed meanwhile.
                rest.pace_by_client();
            }
            let response = pb::RangeStreamResponse { range_response: Some(chunk) };
            let next = (etcd, CallOptions::default(), rest.map(rest_call));
            Ok(Some((response, next)))
        });

        // The member checks the permissions only for the first chunk, so they are checked here for each one.
        let accounts = self.logins.subscribe();
        let mut chunks: Self::RangeStreamStream = Box::pin(chunks.map(move |chunk| {
            let keys = Resource::Keys(&range.key, &range.range_end);
            accounts.borrow().authorize(&principal, |account| account.allows(Access::Read, keys)).map_err(status)?;
            chunk
        }));
        // The call's record ends when the response begins. Otherwise a denial would count as a success, unaudited.
        let first = chunks.next().await.ok_or_else(mismatch)??;
        Ok(Response::new(Box::pin(futures_util::stream::iter([Ok(first)]).chain(chunks))))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let options = CallOptions::of(&request);
        if self.is_extended(&request.get_ref().key) {
            return match self.commit_step(&options, mvcc::Request::Put(request.into_inner())).await? {
                (h, OpResult::Put(result)) => Ok(Response::new(convert::put(Some(h), result))),
                _ => Err(mismatch()),
            };
        }
        // The response has at most one pair, and is encoded in place.
        self.execute(&options, request.into_inner()).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let options = CallOptions::of(&request);
        if self.is_extended(&request.get_ref().key) {
            return match self.commit_step(&options, mvcc::Request::DeleteRange(request.into_inner())).await? {
                (h, OpResult::DeleteRange(result)) => Ok(Response::new(convert::delete(Some(h), result))),
                _ => Err(mismatch()),
            };
        }
        let response = self.execute(&options, request.into_inner()).await?;
        let bytes = weight(&response.prev_kvs);
        self.encoder.respond(response, bytes).await
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let options = CallOptions::of(&request);
        let op = convert::txn(request.into_inner());
        let (h, result) = if let Some(extension) = self.extension().filter(|_| spans_stores(&op)) {
            extension.commit(self, &options, op).await?
        } else {
            self.execute(&options, op).await?
        };
        let bytes = txn_weight(&result);
        self.encoder.respond(convert::txn_response(Some(h), result), bytes).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.execute(&CallOptions::of(&request), request.into_inner()).await.map(Response::new)
    }
}

impl EtcdApi {
    /// Whether the extension serves this key. Without an extension, the store rejects a reserved key.
    fn is_extended(&self, key: &[u8]) -> bool {
        is_reserved(key) && self.extension().is_some()
    }

    /// Runs a put, a deletion or a range of a reserved key as a transaction of one step.
    async fn commit_step(&self, options: &CallOptions, step: mvcc::Request) -> Result<(Header, OpResult), Status> {
        let txn = mvcc::TxnOp { success: vec![step.into()], ..mvcc::TxnOp::default() };
        let (header, mut result) = self.extension().ok_or_else(mismatch)?.commit(self, options, txn).await?;
        Ok((header, result.responses.pop().ok_or_else(mismatch)?))
    }

    /// Returns a chunk of a range, and the rest if there is any. Only the last chunk has a header, `more` and `count`.
    async fn range_chunk(
        &self,
        options: &CallOptions,
        call: Call,
    ) -> Result<(pb::RangeResponse, Option<Box<kv::RangeRest>>), Status> {
        if matches!(&call, Call::Read { query, .. } if query.is_continuation()) {
            // Yield between chunks. Otherwise this task and the member keep waking each other, and the runtime rarely
            // polls its sockets.
            tokio::task::yield_now().await;
        }
        let (h, reply) = self.call(options, call).await?;
        match reply.downcast() {
            Some(kv::KvReply::Range(result)) => Ok((convert::range(Some(h), result), None)),
            Some(kv::KvReply::RangeChunk { kvs, rest }) => {
                Ok((pb::RangeResponse { kvs, ..Default::default() }, Some(rest)))
            }
            _ => Err(mismatch()),
        }
    }
}

fn range_call(op: pb::RangeRequest) -> Call {
    let consistency = Consistency::linearizable_if(!op.serializable);
    Call::read_with::<kv::KvStore>(kv::Query::Range(op), consistency)
}

fn rest_call(rest: Box<kv::RangeRest>) -> Call {
    // The first chunk has fixed the revision, so the later ones need no leader.
    Call::read_local::<kv::KvStore>(kv::Query::RangeRest(rest))
}

/// Estimates the work of encoding pairs, in bytes copied. Stops counting once the response is sure to be large.
fn weight(kvs: &[KeyValue]) -> usize {
    kvs.iter().take(LARGE_BYTES / PAIR_WEIGHT).map(|kv| PAIR_WEIGHT + kv.key.len() + kv.value.len()).sum()
}

fn txn_weight(result: &TxnResult) -> usize {
    let step_weight = |step: &OpResult| match step {
        OpResult::Range(range) => weight(&range.kvs),
        OpResult::Put(put) => weight(put.prev_kv.as_slice()),
        OpResult::DeleteRange(deletion) => weight(&deletion.prev_kvs),
        OpResult::Txn(nested) => txn_weight(nested),
    };
    result.responses.iter().map(step_weight).sum()
}

/// What encoding a pair costs in addition to its bytes.
const PAIR_WEIGHT: usize = 256;
