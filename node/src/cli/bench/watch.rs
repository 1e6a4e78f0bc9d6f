//! Watch fan-out: many watchers on one prefix, each of which must see every put.
//!
//! Each value starts with the time of its put, in microseconds since the start of the run, to measure the delay.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::SendStream;
use hdrhistogram::Histogram;
use prost::Message as _;
use tokio::task::JoinSet;
use triune_kv::pb::etcdserverpb::watch_request::RequestUnion;
use triune_kv::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

use super::Options;
use super::keys::{PREFIX, PREFIX_END, WATCH};
use super::latency::{histogram, micros};
use super::wire::{CallError, Connection, Frames, frame};

/// What the watchers saw.
#[derive(Debug)]
pub(super) struct Deliveries {
    /// The time from each put to each watcher, in µs.
    pub(super) latency: Histogram<u64>,
    /// Deliveries that did not come within [`DRAIN_MAX`] after the last put.
    pub(super) missing: u64,
    /// The time from the first put to the last delivery.
    pub(super) elapsed: Duration,
}

pub(super) struct Watchers {
    tasks: JoinSet<()>,
    count: u64,
    began: Instant,
    seen: Rc<RefCell<Seen>>,
}

struct Seen {
    latency: Histogram<u64>,
    last: Instant,
}

impl Watchers {
    /// Opens all watchers, spread over the connections, and waits until the server has confirmed each.
    pub(super) async fn open(
        options: &Options,
        connections: &[Rc<Connection>],
        epoch: Instant,
    ) -> Result<Self, CallError> {
        let seen = Rc::new(RefCell::new(Seen { latency: histogram(), last: Instant::now() }));
        let mut tasks = JoinSet::new();
        for (_, connection) in (0..options.watchers).zip(connections.iter().cycle()) {
            let (send, mut frames) = connection.stream(WATCH, frame(&create())).await?;
            let created = frames.next().await?.ok_or(CallError::Malformed("no response to a watch request"))?;
            let created = WatchResponse::decode(created).map_err(|_| CallError::Malformed("watch response"))?;
            if !created.created || created.canceled {
                return Err(CallError::Malformed("the watch was rejected"));
            }
            tasks.spawn_local(watch(send, frames, epoch, Rc::clone(&seen)));
        }
        Ok(Self { tasks, count: options.watchers.into(), began: Instant::now(), seen })
    }

    /// Waits until every watcher has received all `puts`, for at most [`DRAIN_MAX`].
    pub(super) async fn finish(mut self, puts: u64) -> Deliveries {
        let expected = self.count * puts;
        let deadline = Instant::now() + DRAIN_MAX;
        while self.seen.borrow().latency.len() < expected && Instant::now() < deadline {
            tokio::time::sleep(DRAIN_POLL).await;
        }
        self.tasks.shutdown().await;
        let seen = Rc::into_inner(self.seen).expect("all watchers have ended").into_inner();
        let missing = expected.saturating_sub(seen.latency.len());
        Deliveries { latency: seen.latency, missing, elapsed: seen.last.duration_since(self.began) }
    }
}

/// Reads until the stream ends; a stream that breaks shows as missing deliveries.
async fn watch(send: SendStream<Bytes>, mut frames: Frames, epoch: Instant, seen: Rc<RefCell<Seen>>) {
    while let Ok(Some(message)) = frames.next().await {
        let Ok(response) = WatchResponse::decode(message) else { break };
        let now = Instant::now();
        let mut seen = seen.borrow_mut();
        seen.last = now;
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            let Some(stamp) = kv.value.first_chunk::<8>() else { continue };
            let late = micros(now.duration_since(epoch)).saturating_sub(u64::from_le_bytes(*stamp));
            seen.latency.saturating_record(late);
        }
    }
    // This kept the sending half of the stream open.
    drop(send);
}

/// Builds a value that starts with the time of its put.
pub(super) fn stamped(epoch: Instant, start: Instant, bytes: u32) -> Bytes {
    let mut value = BytesMut::with_capacity(bytes as usize);
    value.put_u64_le(micros(start.saturating_duration_since(epoch)));
    value.resize(bytes as usize, b'x');
    value.freeze()
}

fn create() -> WatchRequest {
    let create =
        WatchCreateRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

const DRAIN_MAX: Duration = Duration::from_secs(10);
const DRAIN_POLL: Duration = Duration::from_millis(5);
