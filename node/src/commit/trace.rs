//! Propagates a caller's trace context to the records of its transaction, so that a consumer continues the same trace.
//!
//! A record gets the caller's own context, not that of a span of Triune. So the trace is whole even if this member
//! exports nothing.

use bytes::Bytes;
use triune_listener::requests::TraceContext;
use triune_mq::internal::{Step, Txn};
use triune_txn::global::Transaction;

/// Adds the header `traceparent` to each record of the transaction that has none.
pub(super) fn propagate(transaction: &mut Transaction, context: TraceContext) {
    if transaction.get::<Txn>().is_none() {
        return;
    }
    let name = Bytes::from_static(TraceContext::HEADER.as_bytes());
    let value = Bytes::from(context.to_string());
    let Txn { success, failure, .. } = transaction.part::<Txn>();
    for step in success.iter_mut().chain(failure) {
        if let Step::Publish(record) = step
            && record.headers.iter().all(|(other, _)| *other != name)
        {
            record.headers.push((name.clone(), Some(value.clone())));
        }
    }
}
