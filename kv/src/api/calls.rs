//! Limits the open calls of the etcd port. One HTTP/2 connection can open more calls than the member can serve.
//!
//! A connection may have at most [`SHARE`] times as many calls as are still free, so the busiest one is rejected first.
//! It may always have [`GUARANTEED`] calls. Otherwise one client could use up the free calls with many connections, and
//! lock out all others. So the total can exceed the limit. Long-lived calls have their own limit.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use triune_member::Gauges;
use triune_member::api::RequestError;
use triune_member::limits::{Limit, SHARE};

use super::buffers::Owner;
use super::status_of;
use crate::store::limits;

/// The open calls of the port: ordinary ones, and those that wait for events or locks.
#[derive(Clone, Debug)]
pub(super) struct Calls {
    short: Pool,
    watching: Pool,
}

#[derive(Clone, Debug)]
struct Pool(Arc<Mutex<Counts>>);

#[derive(Debug)]
struct Counts {
    open: usize,
    max: usize,
    by_owner: HashMap<Owner, usize>,
}

/// Counts one call until it is dropped.
pub(super) struct OpenCall {
    pool: Pool,
    owner: Owner,
}

impl Calls {
    pub(super) fn new(gauges: &Gauges) -> Self {
        Self { short: Pool::new(gauges, limits::CALLS), watching: Pool::new(gauges, limits::WATCH_STREAMS) }
    }

    /// Counts a call of the method `path`, or rejects it. Returns `None` for the methods that are never rejected: those
    /// that an operator needs during an overload, and lease renewals.
    pub(super) fn admit(&self, owner: Owner, path: &str) -> Result<Option<OpenCall>, Status> {
        Ok(Some(match path.rsplit_once('/').unwrap_or_default() {
            // etcd's client reopens a watch only after `Unavailable`.
            ("/etcdserverpb.Watch", _) | (_, "Lock" | "Campaign" | "Observe") => {
                self.watching.admit(owner).ok_or_else(|| Status::unavailable("etcdserver: too many watch streams"))?
            }
            ("/etcdserverpb.Maintenance" | "/grpc.health.v1.Health", _) | (_, "LeaseKeepAlive") => return Ok(None),
            _ => self.short.admit(owner).ok_or_else(|| status_of(&RequestError::Busy))?,
        }))
    }
}

impl Pool {
    fn new(gauges: &Gauges, limit: Limit) -> Self {
        let counts = Arc::new(Mutex::new(Counts { open: 0, max: gauges.max(limit), by_owner: HashMap::new() }));
        let measured = Arc::clone(&counts);
        gauges.measure(limit, move || measured.lock().open as u64);
        Self(counts)
    }

    fn admit(&self, owner: Owner) -> Option<OpenCall> {
        let Counts { open, max, by_owner } = &mut *self.0.lock();
        let own = by_owner.get(&owner).copied().unwrap_or(0);
        let free = max.saturating_sub(*open);
        if own >= GUARANTEED && own / SHARE >= free {
            return None;
        }
        *by_owner.entry(owner).or_default() += 1;
        *open += 1;
        Some(OpenCall { pool: self.clone(), owner })
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let mut counts = self.pool.0.lock();
        counts.open -= 1;
        // Decrements the connection's count. Its entry stays removed if this was its last call.
        if let Some(own @ 2..) = counts.by_owner.remove(&self.owner) {
            counts.by_owner.insert(self.owner, own - 1);
        }
    }
}

/// Boxes a response, and keeps counting its call until it is sent.
///
/// A unary call needs that too. `Buffers` ignores small responses, so nothing else limits how many stay unread.
pub(super) fn until_end_of<B>(body: B, call: Option<OpenCall>) -> Body
where
    B: hyper::body::Body<Data = Bytes, Error = Status> + Unpin + Send + 'static,
{
    Body::new(Counted { body, _call: call })
}

struct Counted<B> {
    body: B,
    _call: Option<OpenCall>,
}

impl<B: hyper::body::Body<Data = Bytes, Error = Status> + Unpin> hyper::body::Body for Counted<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The calls that a connection may always have.
const GUARANTEED: usize = 8;

#[cfg(test)]
mod tests {
    use hyper::body::Body as _;

    use super::super::large::Encoded;
    use super::*;

    /// The limit on unread responses and the request's record both use that size.
    #[test]
    fn a_counted_response_keeps_its_size() {
        let gauges = Gauges::default();
        let call = Calls::new(&gauges).admit(None, "/etcdserverpb.KV/Range").unwrap();
        let body = until_end_of(Encoded::whole(&vec![0_u8; 10_000]).unwrap(), call);
        let reader = triune_member::MemberClient::default().responses().reader("etcd", None);
        let body = super::super::response_memory::hold(&reader, None, body).unwrap();
        assert!(body.size_hint().lower() >= 10_000);
    }

    #[test]
    fn a_new_connection_is_served_however_many_others_take_all_they_can() {
        let calls = Calls::new(&Gauges::default());
        let take = |port| {
            let admit = || calls.admit(Some(([127, 0, 0, 1], port).into()), "/etcdserverpb.KV/Put").ok();
            std::iter::from_fn(admit).collect::<Vec<_>>()
        };
        let held = [1, 2, 3, 4, 5, 6].map(take);
        assert_eq!(held.each_ref().map(Vec::len), [10_000, 910, 82, 8, 8, 8]);
    }
}
