//! The hub routes events to matching watches. Each stream consumes them at its own pace.
//!
//! The hub's user calls `notify` after each write, `catch_up` while watches are behind, and `poll` when a client can
//! accept more.
//!
//! A live watch receives events as they are applied. A watch that is behind receives them from history (`catch_up`).
//! etcd calls these synced and unsynced watchers.
//!
//! ```text
//!  create, start > revision ──▶ live ◀── reached the current revision ── behind ◀── create, start ≤ revision
//!                                │                                        ▲  │
//!                                └── full queue, huge revision, resync ───┘  └── next below the compaction ─▶ gone
//! ```
//!
//! Nothing is lost: what is dropped from a queue is read again from the store, and `next` is the first revision the
//! client does not have. A revision is one response; only watches that allow fragments see it split.
//!
//! Invariants:
//! 1. A stream's `heads` holds (seq of the first queued item, watch) of exactly its watches with a non-empty queue.
//! 2. A live watch has, in its queue or delivered, every event ≥ its start and ≤ `notified`.
//! 3. A progress message of a stream is sent only while all its watches are live, after all they had queued.
//! 4. A watch that is behind either has one batch in its queue or is known to `catch_up`, never both.

mod catch_up;
mod gather;
mod outgoing;
mod publish;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use triune_storage::StoreError;

use super::interval::{KeySpan, SpanIndex, WatcherKey};
use super::message::{CancelReason, StreamKey, WATCH_ID_NONE, WatchCreate, WatchId, WatchLimits, WatchResponse};
use crate::mvcc::op::Revision;
use crate::mvcc::outcome::{Event, EventKind, Events};
use crate::mvcc::store::Store;
use catch_up::CatchUp;
use gather::{Batch, EventSubsets};
pub use outgoing::Outgoing;
use outgoing::Part;
use publish::Publishing;

/// All watches of a member. The thread that owns the store owns the hub too.
#[derive(Debug, Default)]
pub struct WatcherHub {
    limits: WatchLimits,
    streams: BTreeMap<StreamKey, Stream>,
    watchers: BTreeMap<WatcherKey, Watcher>,
    /// The watches by their key ranges. Its `stab` visits those that cover a key.
    spans: SpanIndex,
    catch_up: CatchUp,
    /// A large revision that [`WatcherHub::publish`] has not finished.
    publishing: Option<Publishing>,
    /// Streams that have something to send.
    ready: BTreeSet<StreamKey>,
    /// Streams whose progress waits for a watch that has not started.
    waiting: BTreeSet<StreamKey>,
    /// The revision of the last event published.
    notified: Revision,
    streams_opened: u64,
    watchers_made: u64,
    /// The sequence number of queued items, which a stream sends in order.
    seq: u64,
}

#[derive(Debug, Default)]
struct Stream {
    watches: BTreeMap<WatchId, WatcherKey>,
    next_id: WatchId,
    /// Responses to requests, and periodic progress.
    control: VecDeque<(u64, WatchResponse)>,
    /// The oldest queued item of each watch that has one (invariant 1).
    heads: BTreeSet<(u64, WatcherKey)>,
    /// The number of its watches that are not live.
    behind: usize,
    /// Whether the client waits for a progress response.
    progress_wanted: bool,
    /// The queued response to that request: its `seq` and its revision.
    progress: Option<(u64, Revision)>,
}

#[derive(Debug)]
struct Watcher {
    stream: StreamKey,
    id: WatchId,
    span: KeySpan,
    prev_kv: bool,
    no_put: bool,
    no_delete: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether the watch had no event since the last tick.
    quiet: bool,
    /// Whether the watch gets events as they are applied. Otherwise it is behind.
    live: bool,
    /// Whether the watch has filled a response from history, so that it probably fills the next one soon.
    dense: bool,
    /// The requested start revision, or 0 for the next one. No progress is reported before it.
    start: Revision,
    /// The first revision that is neither delivered nor queued.
    next: Revision,
    queue: VecDeque<Item>,
    queued_bytes: usize,
}

/// One response for one watch.
#[derive(Debug)]
struct Item {
    seq: u64,
    /// With this item, the watch has every event up to this revision.
    revision: Revision,
    batch: Batch,
}

impl WatcherHub {
    /// A hub without streams.
    #[must_use]
    pub fn new(limits: WatchLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Opens a stream.
    pub fn open_stream(&mut self) -> StreamKey {
        self.streams_opened += 1;
        let key = StreamKey(self.streams_opened);
        self.streams.insert(key, Stream::default());
        key
    }

    /// Closes a stream and its watches without further responses.
    pub(crate) fn close_stream(&mut self, stream: StreamKey) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        self.ready.remove(&stream);
        self.waiting.remove(&stream);
        for watcher in closed.watches.values() {
            if let Some(watcher_state) = self.watchers.remove(watcher) {
                self.spans.remove(&watcher_state.span, *watcher);
                self.catch_up.forget(*watcher, &watcher_state);
            }
        }
    }

    /// Creates a watch and queues the response: created, or created and cancelled with a reason.
    pub fn create(&mut self, stream: StreamKey, store: &Store, watch_request: &WatchCreate) {
        if !self.streams.contains_key(&stream) {
            return;
        }
        let (watch_id, canceled) = match self.admit(stream, store, watch_request) {
            Ok(id) => (id, None),
            Err(reason) => (WATCH_ID_NONE, Some(reason)),
        };
        let response = WatchResponse { created: true, canceled, ..empty_response(watch_id, store.revision()) };
        self.queue_response(stream, response);
    }

    /// Cancels a watch and queues the response. An unknown id is ignored, as in etcd.
    pub(crate) fn cancel(&mut self, stream: StreamKey, store: &Store, watch_id: WatchId) {
        if self.drop_watch(stream, watch_id) {
            let canceled = Some(CancelReason::Requested);
            self.queue_response(stream, WatchResponse { canceled, ..empty_response(watch_id, store.revision()) });
        }
    }

    /// Publishes the events of an apply. Call it before the next apply, because it reads previous values from the
    /// store.
    ///
    /// # Errors
    /// When the store fails.
    pub fn notify(&mut self, store: &Store, events: &Events) -> Result<(), StoreError> {
        let Some(revision) = events.first().map(|event| event.kv.mod_revision) else { return Ok(()) };
        debug_assert_eq!(revision, store.revision(), "events are handed in after each apply");
        self.notified = revision;
        self.catch_up.keep_pace(events.len(), bytes_of(events));

        // `EventSubsets` builds the part of the events that a watch wants, once for all watches that want the same part.
        let mut subsets = EventSubsets::new(store, events);
        if let [event] = &**events {
            // The common case allocates only in the queues.
            let mut concerned = Vec::new();
            self.spans.stab(&event.kv.key, &mut |watcher| concerned.push(watcher));
            for watcher in concerned {
                let only_event = [0];
                self.offer(watcher, revision, &only_event, &mut subsets)?;
            }
        } else {
            let mut concerned: BTreeMap<WatcherKey, Vec<u32>> = BTreeMap::new();
            for (event, at) in events.iter().zip(0..) {
                self.spans.stab(&event.kv.key, &mut |watcher| concerned.entry(watcher).or_default().push(at));
            }
            for (watcher, which) in concerned {
                self.offer(watcher, revision, &which, &mut subsets)?;
            }
        }
        // This revision may be the start that a progress request has waited for.
        self.ready.extend(&self.waiting);
        Ok(())
    }

    /// Requests one progress response with [`WATCH_ID_NONE`], sent when all watches of the stream are caught up and
    /// past their start revision. A stream without watches gets none, as in etcd.
    pub(crate) fn request_progress(&mut self, stream: StreamKey) {
        if let Some(state) = self.streams.get_mut(&stream)
            && !state.watches.is_empty()
        {
            state.progress_wanted = true;
            self.ready.insert(stream);
        }
    }

    /// Sends progress to watches that requested it and had no event since the last tick. Call it about every ten
    /// minutes.
    pub(crate) fn tick_progress(&mut self, store: &Store) {
        let mut due = Vec::new();
        for watcher in self.watchers.values_mut().filter(|watcher| watcher.progress_notify) {
            let idle = watcher.live && watcher.queue.is_empty() && watcher.start <= store.revision();
            if watcher.quiet && idle {
                due.push((watcher.stream, watcher.id));
            }
            watcher.quiet = true;
        }
        for (stream, id) in due {
            self.queue_response(stream, empty_response(id, store.revision()));
        }
    }

    /// Makes every live watch catch up from the store, after a snapshot has replaced it.
    pub(crate) fn resync(&mut self, store: &Store) {
        let live: Vec<WatcherKey> =
            self.watchers.iter().filter(|(_, watcher)| watcher.live).map(|(key, _)| *key).collect();
        self.leave_to_catch_up(store, live);
    }

    /// Lets these live watches read from the store what it has applied since the last notification.
    fn leave_to_catch_up(&mut self, store: &Store, live: Vec<WatcherKey>) {
        for key in live {
            let Some(watcher) = self.watchers.get_mut(&key) else { continue };
            watcher.next = watcher.next.max(self.notified + 1);
            // A watch that starts in the future keeps waiting.
            if watcher.next <= store.revision() || !watcher.queue.is_empty() {
                self.fall_behind(key);
            }
        }
        self.notified = store.revision();
    }

    /// The streams that have something to send.
    pub(crate) fn ready(&self) -> impl Iterator<Item = StreamKey> + '_ {
        self.ready.iter().copied()
    }

    /// Whether this stream has something to send.
    #[must_use]
    pub(crate) fn is_ready(&self, stream: StreamKey) -> bool {
        self.ready.contains(&stream)
    }

    /// The number of queued control responses. Stop reading the stream's requests while it is high.
    #[must_use]
    pub(crate) fn control_len(&self, stream: StreamKey) -> usize {
        self.streams.get(&stream).map_or(0, |stream| stream.control.len())
    }

    /// All watches, and how many of them are behind.
    #[must_use]
    pub(crate) fn watch_counts(&self) -> (usize, usize) {
        (self.watchers.len(), self.streams.values().map(|stream| stream.behind).sum())
    }

    /// Takes about `budget_bytes` of what a stream has to send. Call it when the client can accept more. Returns at
    /// least one response if there is one, and never a part of a revision.
    #[cfg(feature = "testing")]
    pub fn poll(&mut self, stream: StreamKey, store: &Store, budget_bytes: usize) -> Vec<WatchResponse> {
        self.take(stream, store, budget_bytes).into_responses()
    }

    /// Like [`Self::poll`], but leaves the building of the responses to the receiver. The cost does not depend on the
    /// number of events.
    pub(crate) fn take(&mut self, stream: StreamKey, store: &Store, budget_bytes: usize) -> Outgoing {
        self.queue_progress(stream, store);
        let mut out = Outgoing::default();
        while let Some(part) = self.take_next(stream) {
            out.push(part);
            if out.bytes() >= budget_bytes {
                break;
            }
        }
        self.refresh_ready(stream);
        out
    }

    /// Adds a watch to a stream and returns its id, or the reason to reject it.
    fn admit(
        &mut self,
        stream: StreamKey,
        store: &Store,
        watch_request: &WatchCreate,
    ) -> Result<WatchId, CancelReason> {
        if watch_request.start_revision < 0 {
            return Err(CancelReason::Compacted);
        }
        // Copy the key, which may be a slice of a large request.
        let key = Bytes::copy_from_slice(if watch_request.key.is_empty() { b"\0" } else { &watch_request.key });
        let end = Bytes::copy_from_slice(&watch_request.range_end);
        let span = KeySpan::new(key, end).ok_or(CancelReason::EmptyRange)?;

        let state = self.streams.entry(stream).or_default();
        if state.watches.len() >= self.limits.stream_watches_max {
            return Err(CancelReason::TooMany);
        }
        let id = match watch_request.watch_id {
            0 => state.draw_id(),
            taken if state.watches.contains_key(&taken) => return Err(CancelReason::DuplicateId),
            chosen => chosen,
        };

        self.notified = self.notified.max(store.revision());
        let live = watch_request.start_revision == 0 || watch_request.start_revision > store.revision();
        let next =
            if live { watch_request.start_revision.max(store.revision() + 1) } else { watch_request.start_revision };

        self.watchers_made += 1;
        let key = WatcherKey(self.watchers_made);
        state.watches.insert(id, key);
        if !live {
            state.fall_behind();
            self.catch_up.add(key);
        }
        self.spans.insert(&span, key);
        let watcher = Watcher {
            stream,
            id,
            span,
            prev_kv: watch_request.prev_kv,
            no_put: watch_request.no_put,
            no_delete: watch_request.no_delete,
            fragment: watch_request.fragment,
            progress_notify: watch_request.progress_notify,
            quiet: true,
            live,
            dense: false,
            start: watch_request.start_revision,
            next,
            queue: VecDeque::new(),
            queued_bytes: 0,
        };
        self.watchers.insert(key, watcher);
        Ok(id)
    }

    /// Removes a watch with all that it has queued. Returns whether it existed.
    fn drop_watch(&mut self, stream: StreamKey, watch_id: WatchId) -> bool {
        let Some(state) = self.streams.get_mut(&stream) else { return false };
        let Some(key) = state.watches.remove(&watch_id) else { return false };
        let Some(watcher) = self.watchers.remove(&key) else { return false };
        if let Some(head) = watcher.queue.front() {
            state.heads.remove(&(head.seq, key));
        }
        if !watcher.live {
            state.behind -= 1;
            self.catch_up.forget(key, &watcher);
        }
        state.control.retain(|(_, response)| response.watch_id != watch_id || !response.is_progress());
        if state.watches.is_empty() {
            state.progress_wanted = false;
            state.progress = None;
        }
        self.spans.remove(&watcher.span, key);
        true
    }

    /// Queues a response.
    fn queue_response(&mut self, stream: StreamKey, response: WatchResponse) {
        self.seq += 1;
        if let Some(state) = self.streams.get_mut(&stream) {
            state.control.push_back((self.seq, response));
            self.ready.insert(stream);
        }
    }

    /// Queues the events at `which` for a watch, if it is live and wants them.
    fn offer(
        &mut self,
        key: WatcherKey,
        revision: Revision,
        which: &[u32],
        subsets: &mut EventSubsets<'_>,
    ) -> Result<(), StoreError> {
        let Some(watcher) = self.watchers.get_mut(&key) else { return Ok(()) };
        if !watcher.live {
            // The watch will read these events from the history, so catching up gets more budget.
            self.catch_up.keep_pace(which.len(), 0);
            return Ok(());
        }
        // The watch starts at a later revision.
        if revision < watcher.next {
            return Ok(());
        }
        if let Some(batch) = subsets.subset(watcher, which)? {
            self.enqueue(key, revision, batch);
        }
        Ok(())
    }

    fn enqueue(&mut self, key: WatcherKey, revision: Revision, batch: Batch) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        let Some(state) = self.streams.get_mut(&watcher.stream) else { return };
        self.seq += 1;
        if watcher.queue.is_empty() {
            state.heads.insert((self.seq, key));
        }
        watcher.queued_bytes += batch.bytes;
        watcher.queue.push_back(Item { seq: self.seq, revision, batch });
        self.ready.insert(watcher.stream);
        // A queue above its limit is dropped, and read again from the store. A single revision stays, whatever its
        // size: it is shared, and reading it again would not make it smaller.
        if watcher.queued_bytes > self.limits.queue_bytes_max && watcher.queue.len() > 1 {
            self.fall_behind(key);
        }
    }

    /// Drops a live watch's queue. The watch will catch up from the store.
    fn fall_behind(&mut self, key: WatcherKey) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        let Some(state) = self.streams.get_mut(&watcher.stream) else { return };
        assert!(watcher.live, "only a live watch has something to drop");
        watcher.live = false;
        if let Some(head) = watcher.queue.front() {
            watcher.next = head.batch.first_revision();
            state.heads.remove(&(head.seq, key));
        }
        watcher.queue = VecDeque::new();
        watcher.queued_bytes = 0;
        state.fall_behind();
        self.catch_up.add(key);
        self.ready.insert(watcher.stream);
    }

    /// Takes the oldest of what the stream has queued.
    fn take_next(&mut self, stream: StreamKey) -> Option<Part> {
        let state = self.streams.get_mut(&stream)?;
        // `u64::MAX` represents an empty queue, so that any real `seq` is lower.
        let control = state.control.front().map_or(u64::MAX, |(seq, _)| *seq);
        let progress = state.progress.map_or(u64::MAX, |(seq, _)| seq);
        let (head, key) = state.heads.first().copied().unwrap_or((u64::MAX, WatcherKey(0)));
        let least = control.min(progress).min(head);

        if least == u64::MAX {
            return None;
        }
        if least == control {
            let (_, response) = state.control.pop_front()?;
            return Some(Part::Control(response));
        }
        if least == progress {
            let (_, revision) = state.progress.take()?;
            return Some(Part::Control(empty_response(WATCH_ID_NONE, revision)));
        }

        state.heads.pop_first();
        let watcher = self.watchers.get_mut(&key)?;
        let item = watcher.queue.pop_front()?;
        watcher.queued_bytes -= item.batch.bytes;
        watcher.quiet = false;
        watcher.next = item.revision + 1;
        if let Some(head) = watcher.queue.front() {
            state.heads.insert((head.seq, key));
        }
        // The watch has taken its batch of history, and may read the next one (invariant 4).
        if !watcher.live {
            watcher.dense = true;
            self.catch_up.add(key);
        }
        let fragment_bytes = if watcher.fragment { self.limits.fragment_bytes } else { usize::MAX };
        Some(Part::Events { watch_id: watcher.id, revision: item.revision, batch: item.batch, fragment_bytes })
    }

    /// Queues the progress response that the client requested, once all its watches are live and have started.
    fn queue_progress(&mut self, stream: StreamKey, store: &Store) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        if !state.progress_wanted || state.behind > 0 {
            return;
        }
        let started = |key: &WatcherKey| self.watchers.get(key).is_some_and(|w| w.start <= store.revision());
        if state.watches.values().all(started) {
            self.seq += 1;
            state.progress_wanted = false;
            state.progress = Some((self.seq, store.revision()));
        }
    }

    /// Updates the stream's membership in `ready` and `waiting`.
    fn refresh_ready(&mut self, stream: StreamKey) {
        let idle = self
            .streams
            .get(&stream)
            .is_none_or(|state| state.control.is_empty() && state.heads.is_empty() && state.progress.is_none());
        if idle {
            self.ready.remove(&stream);
        } else {
            self.ready.insert(stream);
        }
        if self.streams.get(&stream).is_some_and(|state| state.progress_wanted) {
            self.waiting.insert(stream);
        } else {
            self.waiting.remove(&stream);
        }
    }

    /// Panics where an invariant of the hub does not hold. For tests, after each call.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        for (stream_key, stream) in &self.streams {
            let queued = |key: &WatcherKey| self.watchers.get(key).and_then(|w| w.queue.front()).map(|item| item.seq);
            let heads: BTreeSet<_> = stream.watches.values().filter_map(|key| Some((queued(key)?, *key))).collect();
            assert_eq!(heads, stream.heads, "heads name the queues");
            for (id, key) in &stream.watches {
                let watcher = self.watchers.get(key);
                assert!(watcher.is_some_and(|w| w.stream == *stream_key && w.id == *id), "a watch is in its stream");
            }
            let behind = stream.watches.values().filter(|key| self.watchers.get(key).is_some_and(|w| !w.live));
            assert_eq!(behind.count(), stream.behind);
            if stream.progress.is_some() {
                assert_eq!(stream.behind, 0, "progress is promised by live watches");
            }
        }
        for (key, watcher) in &self.watchers {
            assert_eq!(watcher.queued_bytes, watcher.queue.iter().map(|item| item.batch.bytes).sum::<usize>());
            assert!(watcher.queue.len() <= 1 || watcher.queued_bytes <= self.limits.queue_bytes_max);
            let places = self.catch_up.places_of(*key, watcher);
            assert!(if watcher.live { places == 0 } else { places + watcher.queue.len() == 1 }, "invariant 4");
        }
    }
}

impl Stream {
    /// Counts one more watch as behind. A queued progress message would promise events that the watch lacks.
    fn fall_behind(&mut self) {
        self.behind += 1;
        if self.progress.take().is_some() {
            self.progress_wanted = true;
        }
    }

    fn draw_id(&mut self) -> WatchId {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }
}

impl Watcher {
    const fn wants(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

/// An empty response, which reports progress.
fn empty_response(watch_id: WatchId, revision: Revision) -> WatchResponse {
    WatchResponse {
        watch_id,
        revision,
        created: false,
        canceled: None,
        compact_revision: 0,
        fragment: false,
        events: Events::default(),
    }
}

fn bytes_of(events: &[Event]) -> usize {
    events.iter().map(|event| event.bytes() + EVENT_BYTES).sum()
}

/// The accounted overhead per event.
const EVENT_BYTES: usize = 64;
