//! The KV service: ranges, puts, deletions, transactions and compactions.
//!
//! Each handler makes a call to the member and converts its reply. A request with a reserved key addresses another
//! store, and goes to the [`Extension`](super::Extension) instead. The member returns a large range in chunks.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use tonic::{Extensions, Request, Response, Status};
use triune_member::api::{Call, Consistency, Header};
use triune_member::users::{Access, Resource};

use super::extension::{is_reserved, spans_stores};
use super::large::{Encoded, LARGE_BYTES};
use super::response_memory::Allowance;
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

        let (_, extensions, op) = request.into_parts();
        let mut allowance = Allowance::new(self.member_client.responses(), &extensions, 1);
        loop {
            match self.whole_range(&options, &op, allowance.bytes()).await? {
                Ok((response, bytes)) => return Ok(allowance.keep_for(response, bytes)),
                Err(TooLarge(bytes)) => allowance.raise(bytes).await?,
            }
        }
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

        let options = CallOptions::of(&request);
        let principal = options.principal.clone();
        let (_, extensions, range) = request.into_parts();
        // A message of a stream is copied when it is encoded.
        let mut allowance = Allowance::new(self.member_client.responses(), &extensions, 2);
        let first = loop {
            // With its full allowance, a range in key order can be of any size.
            let is_unlimited = allowance.bytes() >= STREAM_BYTES && !has_other_sort_target;
            let bytes_max = if is_unlimited { u64::MAX } else { allowance.bytes() };
            match self.range_chunk(&options, range_call(range.clone(), bytes_max)).await? {
                Ok((_, Some(_))) if !is_unlimited && !has_other_sort_target => allowance.raise(STREAM_BYTES).await?,
                Ok(chunk) => break chunk,
                Err(TooLarge(bytes)) if has_other_sort_target && bytes > STREAM_BYTES => return Err(unsupported()),
                Err(TooLarge(bytes)) => allowance.raise(bytes.min(STREAM_BYTES)).await?,
            }
        };
        // A sorted range of more than one chunk is rejected. Its sorted remainder would stay in memory for as long as the
        // client takes to read it.
        if has_other_sort_target && first.1.is_some() {
            return Err(unsupported());
        }
        let respond = |chunk| pb::RangeStreamResponse { range_response: Some(chunk) };
        // A later chunk is read only when HTTP/2 flow control asks for it.
        let later = futures_util::stream::try_unfold((self.clone(), paced(first.1)), move |(etcd, rest)| async move {
            let Some(rest) = rest else { return Ok(None) };
            let chunk = etcd.range_chunk(&CallOptions::default(), rest_call(rest)).await?;
            let (chunk, rest) = chunk.map_err(|_| mismatch())?;
            Ok(Some((respond(chunk), (etcd, rest))))
        });

        // The member checks the permissions only for the first chunk, so they are checked here for the others.
        let accounts = self.logins.subscribe();
        let later = later.map(move |chunk| {
            let keys = Resource::Keys(&range.key, &range.range_end);
            accounts.borrow().authorize(&principal, |account| account.allows(Access::Read, keys)).map_err(status)?;
            chunk
        });
        let chunks: Self::RangeStreamStream = Box::pin(futures_util::stream::iter([Ok(respond(first.0))]).chain(later));
        Ok(allowance.keep_for(Response::new(chunks), usize::MAX))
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
        let (_, extensions, request) = request.into_parts();
        let op = convert::txn(request);
        let extension = self.extension().filter(|_| spans_stores(&op));
        if extension.is_none() && op.is_read_only() {
            return self.read_txn(&options, &extensions, op).await;
        }
        let allowance = self.reserve_for_ranges(&options, &extensions, &op).await?;
        let (h, result) = match extension {
            Some(extension) => extension.commit(self, &options, op).await?,
            None => self.execute(&options, op).await?,
        };
        let bytes = txn_weight(&result);
        let response = self.encoder.respond(convert::txn_response(Some(h), result), bytes).await?;
        Ok(match allowance {
            Some(allowance) => allowance.keep_for(response, bytes),
            None => response,
        })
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

    /// Reads and encodes a range, unless it exceeds `bytes_max`. Returns its approximate size too.
    async fn whole_range(
        &self,
        options: &CallOptions,
        op: &pb::RangeRequest,
        bytes_max: u64,
    ) -> Result<Result<(Response<pb::RangeResponse>, usize), TooLarge>, Status> {
        let mut chunk = self.range_chunk(options, range_call(op.clone(), bytes_max)).await?;
        if let Ok((only, None)) = chunk {
            let bytes = weight(&only.kvs);
            return Ok(Ok((self.encoder.respond(only, bytes).await?, bytes)));
        }
        // Each chunk is encoded as it arrives, so that no single step takes long.
        let mut encoded = Encoded::default();
        loop {
            let (pairs, rest) = match chunk {
                Ok(chunk) => chunk,
                Err(too_large) => return Ok(Err(too_large)),
            };
            encoded.push(&pairs)?;
            let Some(rest) = rest else { return Ok(Ok((encoded.into_response(), usize::MAX))) };
            // The caller's permissions, deadline and leader requirement apply to the first chunk only.
            chunk = self.range_chunk(&CallOptions::default(), rest_call(rest)).await?;
        }
    }

    async fn read_txn(
        &self,
        options: &CallOptions,
        extensions: &Extensions,
        op: mvcc::TxnOp,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let consistency = Consistency::linearizable_if(!convert::all_serializable(&op));
        // The store returns all pairs at once, and they are still there while they are encoded.
        let mut allowance = Allowance::new(self.member_client.responses(), extensions, 2);
        loop {
            let query = kv::Query::TxnWithin(op.clone(), allowance.bytes());
            let (h, reply) = self.call(options, Call::read_with::<kv::KvStore>(query, consistency)).await?;
            match reply.downcast() {
                Some(kv::KvReply::Txn(result)) => {
                    let bytes = txn_weight(&result);
                    let response = self.encoder.respond(convert::txn_response(Some(h), result), bytes).await?;
                    return Ok(allowance.keep_for(response, bytes));
                }
                Some(kv::KvReply::TooLarge(bytes)) => allowance.raise(bytes).await?,
                _ => return Err(mismatch()),
            }
        }
    }

    /// Waits for the memory of the ranges in a transaction that writes, as large as they are on this member now.
    async fn reserve_for_ranges(
        &self,
        options: &CallOptions,
        extensions: &Extensions,
        op: &mvcc::TxnOp,
    ) -> Result<Option<Allowance>, Status> {
        let mut bytes = 0;
        for range in wide_ranges(op) {
            // In key order, the store measures the whole range. An error is for the transaction to report.
            let range = mvcc::RangeOp { serializable: true, sort_order: 0, sort_target: 0, ..range.clone() };
            if let Ok(Err(TooLarge(needed))) = self.range_chunk(options, range_call(range, 0)).await {
                bytes += needed;
            }
        }
        if bytes == 0 {
            return Ok(None);
        }
        let mut allowance = Allowance::new(self.member_client.responses(), extensions, 2);
        if bytes > allowance.bytes() {
            allowance.raise_for_write(bytes).await?;
        }
        Ok(Some(allowance))
    }

    /// Returns a chunk of a range, and the rest if there is any. Only the last chunk has a header, `more` and `count`.
    async fn range_chunk(
        &self,
        options: &CallOptions,
        call: Call,
    ) -> Result<Result<(pb::RangeResponse, Option<Box<kv::RangeRest>>), TooLarge>, Status> {
        if matches!(&call, Call::Read { query, .. } if query.is_continuation()) {
            // Yield between chunks. Otherwise this task and the member keep waking each other, and the runtime rarely
            // polls its sockets.
            tokio::task::yield_now().await;
        }
        let (h, reply) = self.call(options, call).await?;
        match reply.downcast() {
            Some(kv::KvReply::Range(result)) => Ok(Ok((convert::range(Some(h), result), None))),
            Some(kv::KvReply::TooLarge(bytes)) => Ok(Err(TooLarge(bytes))),
            Some(kv::KvReply::RangeChunk { kvs, rest }) => {
                Ok(Ok((pb::RangeResponse { kvs, ..Default::default() }, Some(rest))))
            }
            _ => Err(mismatch()),
        }
    }
}

/// The store has built no response, because that needs at least this many bytes.
struct TooLarge(u64);

/// The ranges of all branches that can return more than one pair.
fn wide_ranges(op: &mvcc::TxnOp) -> Vec<&mvcc::RangeOp> {
    let mut ranges = Vec::new();
    for request in op.success.iter().chain(&op.failure).filter_map(|step| step.request.as_ref()) {
        match request {
            mvcc::Request::Range(range) if !range.range_end.is_empty() && range.limit != 1 && !range.count_only => {
                ranges.push(range);
            }
            mvcc::Request::Txn(nested) => ranges.extend(wide_ranges(nested)),
            _ => {}
        }
    }
    ranges
}

/// The client of a stream may be arbitrarily slow, so the read must not delay the removal of compacted rows. As in etcd,
/// the stream fails if its revision is removed meanwhile.
fn paced(mut rest: Option<Box<kv::RangeRest>>) -> Option<Box<kv::RangeRest>> {
    if let Some(rest) = &mut rest {
        rest.pace_by_client();
    }
    rest
}

fn range_call(op: pb::RangeRequest, bytes_max: u64) -> Call {
    let consistency = Consistency::linearizable_if(!op.serializable);
    Call::read_with::<kv::KvStore>(kv::Query::RangeWithin(op, bytes_max), consistency)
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
/// The allowance of a stream. Counted twice, it covers the read-ahead, and two chunks that each end with a large value.
const STREAM_BYTES: u64 = kv::RangeRest::READ_AHEAD_BYTES as u64;
