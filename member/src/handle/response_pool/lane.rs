//! One part of the pool: its use by each connection, and the waiting reads.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{ConnectionKey, Reservation};

#[derive(Debug, Default)]
pub(super) struct Lane {
    bytes_max: usize,
    used_bytes: usize,
    by_port: HashMap<&'static str, usize>,
    by_connection: HashMap<ConnectionKey, usize>,
    /// The waiting reads of each connection, by their IDs, so the oldest is first. No queue is empty.
    queues: HashMap<ConnectionKey, BTreeMap<u64, Waiter>>,
    /// The connections of `queues`, in the order in which they are served.
    turns: VecDeque<ConnectionKey>,
    /// The ports whose next read waits for their share. Nothing overtakes such a read, or it could starve.
    blocked_ports: Vec<&'static str>,
    /// Likewise, whether a read waits for the lane as a whole.
    is_blocked: bool,
    /// When the lane was last searched for stalled connections.
    pub(super) searched_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) bytes: usize,
    pub(super) grant: oneshot::Sender<Reservation>,
}

/// The narrowest bound that a reservation would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Connection,
    Port,
    Lane,
}

impl Lane {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub(super) const fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    pub(super) const fn is_full(&self) -> bool {
        self.used_bytes >= self.bytes_max
    }

    pub(super) fn bytes_of(&self, connection: ConnectionKey) -> usize {
        self.by_connection.get(&connection).copied().unwrap_or(0)
    }

    /// With the default settings, this holds a list of a key-value store that is at its quota.
    pub(super) const fn connection_bytes_max(&self) -> usize {
        self.bytes_max / 16 * 13
    }

    const fn port_bytes_max(&self) -> usize {
        self.bytes_max / 8 * 7
    }

    pub(super) fn obstacle(&self, connection: ConnectionKey, bytes: usize) -> Option<Obstacle> {
        if self.bytes_of(connection) + bytes > self.connection_bytes_max() {
            Some(Obstacle::Connection)
        } else if self.by_port.get(connection.port).unwrap_or(&0) + bytes > self.port_bytes_max() {
            Some(Obstacle::Port)
        } else {
            (self.used_bytes + bytes > self.bytes_max).then_some(Obstacle::Lane)
        }
    }

    /// Whether a new reservation fits, and overtakes no read that waits for the same memory.
    pub(super) fn admits(&self, connection: ConnectionKey, bytes: usize) -> bool {
        let must_queue =
            self.is_blocked || self.blocked_ports.contains(&connection.port) || self.queues.contains_key(&connection);
        !must_queue && self.obstacle(connection, bytes).is_none()
    }

    pub(super) fn add(&mut self, connection: ConnectionKey, bytes: usize) {
        self.used_bytes += bytes;
        *self.by_port.entry(connection.port).or_default() += bytes;
        *self.by_connection.entry(connection).or_default() += bytes;
    }

    pub(super) fn remove(&mut self, connection: ConnectionKey, bytes: usize) {
        self.used_bytes -= bytes;
        subtract(&mut self.by_port, connection.port, bytes);
        subtract(&mut self.by_connection, connection, bytes);
    }

    pub(super) fn enqueue(
        &mut self,
        connection: ConnectionKey,
        id: u64,
        bytes: usize,
        grant: oneshot::Sender<Reservation>,
    ) {
        let queue = self.queues.entry(connection).or_default();
        if queue.is_empty() {
            self.turns.push_back(connection);
        }
        queue.insert(id, Waiter { bytes, grant });
    }

    /// Does nothing if the read was served.
    pub(super) fn cancel(&mut self, connection: ConnectionKey, id: u64) {
        let Some(queue) = self.queues.get_mut(&connection) else { return };
        queue.remove(&id);
        if queue.is_empty() {
            self.queues.remove(&connection);
            self.turns.retain(|other| *other != connection);
        }
    }

    /// Counts the memory of the waiting reads that fit now, and returns them with their IDs.
    pub(super) fn grant(&mut self) -> Vec<(ConnectionKey, u64, Waiter)> {
        let mut granted = Vec::new();
        self.blocked_ports.clear();
        self.is_blocked = false;
        let mut turn = 0;
        while !self.is_blocked
            && let Some(&connection) = self.turns.get(turn)
        {
            if self.blocked_ports.contains(&connection.port) {
                turn += 1;
                continue;
            }
            let next = self.queues.get(&connection).and_then(|queue| queue.values().next());
            match self.obstacle(connection, next.expect("no queue is empty").bytes) {
                Some(Obstacle::Connection) => turn += 1,
                Some(Obstacle::Port) => self.blocked_ports.push(connection.port),
                Some(Obstacle::Lane) => self.is_blocked = true,
                None => granted.push(self.serve(turn)),
            }
        }
        granted
    }

    /// Serves the oldest read of the connection whose turn this is, and sends that to the back.
    fn serve(&mut self, turn: usize) -> (ConnectionKey, u64, Waiter) {
        let connection = self.turns.remove(turn).expect("the caller has seen it");
        let mut queue = self.queues.remove(&connection).unwrap_or_default();
        let (id, waiter) = queue.pop_first().expect("no queue is empty");
        if !queue.is_empty() {
            self.queues.insert(connection, queue);
            self.turns.push_back(connection);
        }
        self.add(connection, waiter.bytes);
        (connection, id, waiter)
    }
}

/// Removes an entry that reaches 0, so that the map does not grow with past connections.
fn subtract<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: K, bytes: usize) {
    let Some(count) = counts.get_mut(&key) else { return };
    *count -= bytes;
    if *count == 0 {
        counts.remove(&key);
    }
}
