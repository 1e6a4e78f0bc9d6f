//! The memory that the responses of all ports share, from before they are built until they are sent.
//!
//! 1. A read reserves all that it needs at once, and holds nothing while it waits. So waiting reads cannot deadlock.
//! 2. Small responses have a lane of their own, so that they never queue behind large ones.
//! 3. In each lane, a port and a connection have a bounded share, and waiting connections take turns.
//! 4. A connection that has stopped reading is closed when another one lacks memory in the same lane.
//! 5. The response to a write exists before its size is known, and never waits: see [`Reader::charge`].

mod lane;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use self::lane::{Lane, Obstacle};

/// A member's memory for responses. Its size is the limit [`RESPONSE_BYTES`](crate::limits::RESPONSE_BYTES).
#[derive(Clone, Debug)]
pub struct ResponsePool(Arc<Mutex<State>>);

/// One connection's access to the [`ResponsePool`].
#[derive(Clone, Debug)]
pub struct Reader {
    pool: ResponsePool,
    connection: ConnectionKey,
}

/// Memory for one response. Dropping this returns it.
#[derive(Debug)]
pub struct Reservation {
    reader: Reader,
    id: u64,
    lane: LaneKind,
    bytes: usize,
}

/// A response needs more memory than one connection may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response needs {bytes} bytes of memory, and --memory-budget allows one connection {bytes_max}")]
pub struct ResponseTooLarge {
    /// What the response needs at least.
    pub bytes: usize,
    /// See [`Reader::bytes_max`].
    pub bytes_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ConnectionKey {
    port: &'static str,
    remote: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaneKind {
    Small,
    Large,
    /// For responses that exist already, and fit in neither of the others.
    Overdraft,
}

#[derive(Debug)]
struct State {
    small: Lane,
    large: Lane,
    overdraft: Lane,
    last_id: u64,
    /// The reservations whose responses wait for their clients, and since when.
    unread: HashMap<u64, (ConnectionKey, LaneKind, Instant)>,
    /// How to close each connection. See [`Reader::stalled`].
    closers: HashMap<ConnectionKey, Arc<Notify>>,
}

impl ResponsePool {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let small_bytes = bytes_max / 8;
        Self(Arc::new(Mutex::new(State {
            small: Lane::new(small_bytes),
            large: Lane::new(bytes_max - small_bytes),
            overdraft: Lane::new(small_bytes),
            last_id: 0,
            unread: HashMap::new(),
            closers: HashMap::new(),
        })))
    }

    /// Identifies a connection by its port and its client's address. The callers within this process have no address, and
    /// share one connection's memory.
    pub fn reader(&self, port: &'static str, remote: Option<SocketAddr>) -> Reader {
        Reader { pool: self.clone(), connection: ConnectionKey { port, remote } }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        let state = self.0.lock();
        state.small.used_bytes() + state.large.used_bytes() + state.overdraft.used_bytes()
    }

    /// The memory of the large responses. Small ones reserve a guess, and most of that is never allocated.
    pub(crate) fn large_bytes(&self) -> usize {
        let state = self.0.lock();
        state.large.used_bytes() + state.overdraft.used_bytes()
    }

    /// Changes a lane, and then serves the waiting reads that fit.
    fn update(&self, kind: LaneKind, change: impl FnOnce(&mut State)) {
        let granted = {
            let mut state = self.0.lock();
            change(&mut state);
            state.lane(kind).grant()
        };
        // Outside the lock, because a reservation whose read was cancelled is dropped here.
        for (connection, id, waiter) in granted {
            let reader = Reader { pool: self.clone(), connection };
            let _cancelled = waiter.grant.send(Reservation { reader, id, lane: kind, bytes: waiter.bytes });
        }
    }
}

impl Reader {
    /// The most that this connection can reserve.
    pub fn bytes_max(&self) -> usize {
        self.pool.0.lock().large.connection_bytes_max()
    }

    /// Waits until the memory is free.
    ///
    /// # Errors
    /// If it exceeds [`Self::bytes_max`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the queue.
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, ResponseTooLarge> {
        let bytes_max = self.bytes_max();
        if bytes > bytes_max {
            return Err(ResponseTooLarge { bytes, bytes_max });
        }
        if let Some(reservation) = self.reserve_if_free(bytes) {
            return Ok(reservation);
        }

        let (grant, mut granted) = oneshot::channel();
        let place = {
            let mut state = self.pool.0.lock();
            Place { reader: self, id: state.next_id(), lane: state.lane_for(bytes) }
        };
        self.pool.update(place.lane, |state| state.lane(place.lane).enqueue(self.connection, place.id, bytes, grant));
        loop {
            self.pool.0.lock().close_stalled(self.connection, place.lane, bytes);
            if let Ok(reservation) = timeout(SEARCH_INTERVAL, &mut granted).await {
                return Ok(reservation.expect("only this future leaves the queue without a grant"));
            }
        }
    }

    /// Reserves the memory unless that needs a wait. This is for a caller that can make do with less.
    pub fn reserve_if_free(&self, bytes: usize) -> Option<Reservation> {
        let mut state = self.pool.0.lock();
        let lane = state.lane_for(bytes);
        state.lane(lane).admits(self.connection, bytes).then(|| self.take(&mut state, lane, bytes))
    }

    /// Reserves the memory for a caller that cannot wait, and whose client will ask again. A small response may take the
    /// lane of the large ones, and a failure counts as waiting (rule 4).
    pub fn demand(&self, bytes: usize) -> Option<Reservation> {
        let mut state = self.pool.0.lock();
        let own = state.lane_for(bytes);
        let free = [own, LaneKind::Large].into_iter().find(|lane| state.lane(*lane).admits(self.connection, bytes));
        if free.is_none() {
            state.close_stalled(self.connection, own, bytes);
        }
        free.map(|lane| self.take(&mut state, lane, bytes))
    }

    /// Counts a response that exists already, if necessary beyond the pool's size. Reads therefore never make this fail.
    /// It returns `None` if too many such responses are unread, and this connection has several MiB of them.
    pub fn charge(&self, bytes: usize) -> Option<Reservation> {
        self.demand(bytes).or_else(|| {
            let mut state = self.pool.0.lock();
            if state.overdraft.is_full() {
                state.close_stalled(self.connection, LaneKind::Overdraft, 0);
                if state.overdraft.bytes_of(self.connection) >= OVERDRAFT_BYTES_FREE {
                    return None;
                }
            }
            Some(self.take(&mut state, LaneKind::Overdraft, bytes))
        })
    }

    /// Returns when the connection must be closed, because it has stopped reading a response whose memory others need.
    pub async fn stalled(&self) {
        let closer = Arc::clone(self.pool.0.lock().closers.entry(self.connection).or_default());
        let registration = Registration { reader: self, closer };
        registration.closer.notified().await;
    }

    fn take(&self, state: &mut State, lane: LaneKind, bytes: usize) -> Reservation {
        state.lane(lane).add(self.connection, bytes);
        Reservation { reader: self.clone(), id: state.next_id(), lane, bytes }
    }
}

impl Reservation {
    /// The size that is reserved.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns what the finished response does not need.
    pub fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        self.bytes -= freed;
        self.reader.pool.update(self.lane, |state| state.lane(self.lane).remove(self.reader.connection, freed));
    }

    /// Records that the response waits for its client from now on. Call it again whenever the client has taken a part.
    pub fn await_client(&self) {
        self.reader.pool.0.lock().unread.insert(self.id, (self.reader.connection, self.lane, Instant::now()));
    }

    /// Records that the client has taken all parts so far, and waits for the next.
    pub fn await_server(&self) {
        self.reader.pool.0.lock().unread.remove(&self.id);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reader.pool.update(self.lane, |state| {
            state.unread.remove(&self.id);
            state.lane(self.lane).remove(self.reader.connection, self.bytes);
        });
    }
}

impl State {
    const fn lane(&mut self, kind: LaneKind) -> &mut Lane {
        match kind {
            LaneKind::Small => &mut self.small,
            LaneKind::Large => &mut self.large,
            LaneKind::Overdraft => &mut self.overdraft,
        }
    }

    fn lane_for(&self, bytes: usize) -> LaneKind {
        if bytes <= SMALL_BYTES_MAX.min(self.small.connection_bytes_max()) { LaneKind::Small } else { LaneKind::Large }
    }

    const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Closes the other connections that have stalled in the lane in which `needy` lacks `bytes`.
    fn close_stalled(&mut self, needy: ConnectionKey, kind: LaneKind, bytes: usize) {
        let obstacle = self.lane(kind).obstacle(needy, bytes).filter(|_| kind != LaneKind::Overdraft);
        // Closing others would not raise its own share.
        if obstacle == Some(Obstacle::Connection) {
            return;
        }
        // Thousands of reads may wait, and the search visits all unread responses.
        let now = Instant::now();
        let searched_at = &mut self.lane(kind).searched_at;
        if searched_at.is_some_and(|at| now - at < SEARCH_INTERVAL / 10) {
            return;
        }
        *searched_at = Some(now);
        for &(connection, lane, since) in self.unread.values() {
            if connection != needy
                && lane == kind
                && (connection.port == needy.port || obstacle != Some(Obstacle::Port))
                && now - since >= STALL_MAX
                && let Some(closer) = self.closers.remove(&connection)
            {
                let client = connection.remote.map(tracing::field::display);
                tracing::warn!(
                    port = connection.port,
                    client,
                    "closing a connection that has stopped reading; others need its memory"
                );
                closer.notify_one();
            }
        }
    }
}

/// A read's place in a lane's queue.
struct Place<'a> {
    reader: &'a Reader,
    id: u64,
    lane: LaneKind,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.reader.pool.update(self.lane, |state| state.lane(self.lane).cancel(self.reader.connection, self.id));
    }
}

/// A connection's entry in [`State::closers`].
struct Registration<'a> {
    reader: &'a Reader,
    closer: Arc<Notify>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let closers = &mut self.reader.pool.0.lock().closers;
        // A new connection from the same address may have the entry by now, or share it.
        let is_last = |entry: &Arc<Notify>| Arc::ptr_eq(entry, &self.closer) && Arc::strong_count(entry) == 2;
        if closers.get(&self.reader.connection).is_some_and(is_last) {
            closers.remove(&self.reader.connection);
        }
    }
}

/// The largest value of etcd and the largest batch of Kafka are smaller, with their default settings.
const SMALL_BYTES_MAX: usize = 2 << 20;
/// A connection with less in the overdraft may add a response, however full that is.
const OVERDRAFT_BYTES_FREE: usize = 4 << 20;
/// A client that takes no part of a response for this long has stalled.
const STALL_MAX: Duration = Duration::from_secs(10);
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
