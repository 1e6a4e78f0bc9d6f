//! Watch streams. They are local to a member. `KvStore` passes the API's requests to `input`, and calls `turn` each
//! time that the member runs. `mvcc::WatcherHub` routes events to the watches, and `feed` sends them on.
//!
//! Flow control is credit-based: at most [`WATCH_CREDIT_BYTES`] are in flight per stream. A watch that falls behind
//! catches up from the history, in time slices, when credit is returned. A slow client therefore costs no memory.

use std::collections::BTreeMap;

use triune_member::api::RequestError;
use triune_member::store::{Context, Setup};
use triune_storage::StoreError;
use triune_transport::Nanos;

use super::KvStore;
use super::messages::{Limits, check_key};
use crate::mvcc::{self, Budget, Store, StreamKey};

/// Bytes of responses that may be in flight to one stream's API.
pub const WATCH_CREDIT_BYTES: usize = 1 << 20;

/// Identifies a watch stream at this member. The API that opens the stream chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// An API's message about one of its watch streams.
#[derive(Debug)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Input {
    pub stream: StreamId,
    pub request: WatchRequest,
}

/// What an API can do with a watch stream.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum WatchRequest {
    /// Opens the stream. With `require_leader`, it is closed when this member stops following the log.
    Open { require_leader: bool },
    /// Adds a watch to the stream.
    Create(mvcc::WatchCreate),
    /// Removes a watch from the stream.
    Cancel { watch_id: i64 },
    /// Requests the revision up to which the stream is complete.
    Progress,
    /// Returns the credit of an [`Event::Responses`].
    ReleaseCredit { bytes: usize },
    /// Removes the stream with all its watches.
    Close,
}

/// A message to an API.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event {
    /// Write the responses in order, then return their bytes with [`WatchRequest::ReleaseCredit`].
    Responses { stream: StreamId, responses: mvcc::Outgoing },
    /// The stream has ended with this error.
    End { stream: StreamId, rejection: RequestError },
}

/// The watch streams of this member: the hub that routes events, and the credit of each stream.
#[derive(Debug)]
pub(super) struct Watches {
    pub(super) hub: mvcc::WatcherHub,
    streams: BTreeMap<StreamId, Stream>,
    /// The streams by the hub's key for them.
    by_key: BTreeMap<StreamKey, StreamId>,
    /// Scratch space for `feed`.
    ready: Vec<StreamKey>,
    /// The first stream that the last turn had no time for.
    feed_from: StreamKey,
    /// Whether the last turn left work that can be done immediately. `next_turn` then returns the time zero.
    has_backlog: bool,
    last_write_at: Nanos,
    /// Watches that are behind get their next slice no earlier than this.
    catch_up_at: Nanos,
    /// When the periodic progress notifications are due.
    progress_at: Nanos,
    has_leader: bool,
    is_following: bool,
    stopped: bool,
    limits: Limits,
}

#[derive(Debug)]
struct Stream {
    key: StreamKey,
    require_leader: bool,
    bytes_in_flight: usize,
}

impl Watches {
    pub(super) fn new(store: &Store, limits: &Limits, setup: &Setup) -> Self {
        let mut hub = mvcc::WatcherHub::new(mvcc::WatchLimits::default());
        // This tells the new hub the store's current revision.
        hub.resync(store);
        Self {
            hub,
            streams: BTreeMap::new(),
            by_key: BTreeMap::new(),
            ready: Vec::new(),
            feed_from: StreamKey(0),
            has_backlog: false,
            last_write_at: Nanos::ZERO,
            catch_up_at: Nanos::ZERO,
            progress_at: setup.now.after(limits.progress_every),
            has_leader: false,
            is_following: true,
            stopped: false,
            limits: limits.clone(),
        }
    }

    pub(super) fn input(&mut self, cx: &mut Context<KvStore>, store: &Store, Input { stream: id, request }: Input) {
        let Some(stream) = self.streams.get_mut(&id) else {
            // Any other request is for a stream that was closed while the request was in flight, and is ignored.
            if let WatchRequest::Open { require_leader } = request {
                self.open(cx, id, require_leader);
            }
            return;
        };
        let key = stream.key;
        match request {
            WatchRequest::Open { .. } => {}
            WatchRequest::Create(create) => match check_key(&create.key) {
                Ok(()) => self.hub.create(key, store, &create),
                Err(rejection) => return self.end(cx, id, rejection),
            },
            WatchRequest::Cancel { watch_id } => self.hub.cancel(key, store, watch_id),
            WatchRequest::Progress => self.hub.request_progress(key),
            WatchRequest::ReleaseCredit { bytes } => {
                stream.bytes_in_flight = stream.bytes_in_flight.saturating_sub(bytes)
            }
            WatchRequest::Close => return self.close(id),
        }
        if self.hub.control_len(key) > CONTROL_MAX {
            self.end(cx, id, RequestError::Busy);
        }
    }

    pub(super) const fn on_write(&mut self, now: Nanos) {
        self.last_write_at = now;
    }

    pub(super) const fn set_leader(&mut self, has_leader: bool) {
        self.has_leader = has_leader;
    }

    pub(super) fn set_following(&mut self, cx: &mut Context<KvStore>, is_following: bool) {
        self.is_following = is_following;
        if !is_following {
            self.end_all(cx, |stream| stream.require_leader, &RequestError::NoLeader);
        }
    }

    pub(super) fn stop(&mut self, cx: &mut Context<KvStore>) {
        self.stopped = true;
        self.end_all(cx, |_| true, &RequestError::Stopped);
    }

    /// Gives the watches that are behind a slice of history, and sends what all watches have.
    pub(super) fn turn(&mut self, cx: &mut Context<KvStore>, store: &Store) -> Result<(), StoreError> {
        let now = cx.now;
        self.has_backlog = false;
        if self.progress_at <= now {
            self.progress_at = now.after(self.limits.progress_every);
            self.hub.tick_progress(store);
        }

        let is_due = now >= self.catch_up_at;
        if is_due {
            self.hub.catch_up(store, &mut Budget::new(self.limits.slice_work.div_ceil(CATCH_UP_DIVISOR)))?;
        }
        let fed_bytes = self.feed(cx, store);

        // Without writers, catching up delays nothing, so the next slice follows immediately.
        if now.since(self.last_write_at) >= WRITERS_GONE {
            self.catch_up_at = now;
            self.has_backlog |= self.hub.is_catching_up();
        } else if is_due {
            // Each slice of history produces responses, whose returned credit causes another turn with another slice.
            // That loop would starve the writers, so pause in proportion to the bytes sent.
            self.catch_up_at = now.after(Nanos(fed_bytes as u64 * CATCH_UP_PAUSE_PER_BYTE.0).min(WRITERS_GONE));
        }
        Ok(())
    }

    pub(super) fn next_turn(&self) -> Option<Nanos> {
        let deadlines = [
            self.has_backlog.then_some(Nanos::ZERO),
            self.hub.is_catching_up().then_some(self.catch_up_at),
            (!self.streams.is_empty()).then_some(self.progress_at),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn open(&mut self, cx: &mut Context<KvStore>, id: StreamId, require_leader: bool) {
        if self.stopped {
            self.end(cx, id, RequestError::Stopped);
        } else if self.streams.len() >= self.limits.streams_max {
            self.end(cx, id, RequestError::Busy);
        } else if require_leader && !(self.has_leader && self.is_following) {
            self.end(cx, id, RequestError::NoLeader);
        } else {
            let key = self.hub.open_stream();
            self.streams.insert(id, Stream { key, require_leader, bytes_in_flight: 0 });
            self.by_key.insert(key, id);
        }
    }

    fn close(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.remove(&id) {
            self.by_key.remove(&stream.key);
            self.hub.close_stream(stream.key);
        }
    }

    fn end(&mut self, cx: &mut Context<KvStore>, stream: StreamId, rejection: RequestError) {
        self.close(stream);
        cx.emit(Event::End { stream, rejection });
    }

    fn end_all(&mut self, cx: &mut Context<KvStore>, which: impl Fn(&Stream) -> bool, error: &RequestError) {
        let ids: Vec<_> = self.streams.iter().filter(|(_, stream)| which(stream)).map(|(id, _)| *id).collect();
        for id in ids {
            self.end(cx, id, error.clone());
        }
    }

    /// Sends responses to the streams that have some and have credit, round robin. Returns the bytes sent.
    fn feed(&mut self, cx: &mut Context<KvStore>, store: &Store) -> usize {
        self.ready.extend(self.hub.ready());
        let first = self.ready.partition_point(|key| *key < self.feed_from);
        self.ready.rotate_left(first);

        let mut fed_bytes = 0;
        for key in self.ready.drain(..) {
            if fed_bytes >= FEED_BYTES_MAX {
                self.feed_from = key;
                self.has_backlog = true;
                break;
            }
            let Some(id) = self.by_key.get(&key).copied() else { continue };
            let has_credit = |stream: &&mut Stream| stream.bytes_in_flight < WATCH_CREDIT_BYTES;
            let Some(stream) = self.streams.get_mut(&id).filter(has_credit) else { continue };

            let responses = self.hub.take(key, store, WATCH_CREDIT_BYTES - stream.bytes_in_flight);
            let bytes = responses.bytes();
            stream.bytes_in_flight += bytes;
            fed_bytes += bytes;
            self.has_backlog |= self.hub.is_ready(key) && has_credit(&stream);
            if bytes > 0 {
                cx.emit(Event::Responses { stream: id, responses });
            }
        }
        fed_bytes
    }
}

/// Unsent control responses at which a stream is closed. The API stops reading from a client that does not read, so
/// this is a last resort. It allows for a progress notification and a cancellation for each of a stream's 100,000
/// watches.
const CONTROL_MAX: usize = 250_000;
/// Watches that catch up get this much less of a turn than reads. A put needs several turns, and each slice in them
/// adds to its latency.
const CATCH_UP_DIVISOR: usize = 8;
/// During concurrent writes, history is sent at about 50 MB/s.
const CATCH_UP_PAUSE_PER_BYTE: Nanos = Nanos(20);
/// After this long without an entry, watches catch up at full speed.
const WRITERS_GONE: Nanos = Nanos::from_millis(3);
/// Responses to watches in one turn, over all streams.
const FEED_BYTES_MAX: usize = 8 << 20;
