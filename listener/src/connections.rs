//! Decides which client connections a member keeps. All its client ports share one table, because they share the open
//! files of the process.
//!
//! A connection is anonymous until it has logged in or, without authentication, until it has sent a request.
//!
//! 1. All ports together stay within the open files that the member does not need for storage and peers.
//! 2. A port, and an address on a port, may hold at most [`SHARE`] times what is still free.
//! 3. At the limit, a new connection replaces the oldest anonymous one of the address that has most of them.
//! 4. A connection that has logged in is never replaced.
//!
//! Rule 2 rejects the greediest client first: with `SHARE` at 10, one address can take about ten elevenths of the
//! capacity. A port here is one `ConnectionLimit`, which may cover several sockets. The `Acceptor` calls `admit` for
//! each new connection, and the protocol calls `ConnectionSlot::log_in`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::{AbortHandle, AbortRegistration};
use parking_lot::Mutex;
use triune_member::limits::SHARE;

use crate::login::network;

/// The connections of one member.
#[derive(Debug, Clone)]
pub struct Connections(Arc<Mutex<Table>>);

/// A maximum number of open connections. Clones share the count, so one limit can cover several ports.
#[derive(Debug, Clone)]
pub struct ConnectionLimit {
    connections: Connections,
    /// The index in [`Table::ports`].
    port: usize,
    pub(crate) rejection: &'static [u8],
    rejected: Arc<AtomicU64>,
}

/// A connection's entry in the table, which is released with the last clone. The default has no entry.
#[derive(Debug, Clone, Default)]
pub struct ConnectionSlot(Option<Arc<Entry>>);

#[derive(Debug)]
struct Entry {
    connections: Connections,
    origin: Origin,
    /// Counts the member's connections in the order of their arrival.
    number: u64,
    has_logged_in: AtomicBool,
}

/// One client address on one port. Shares are counted for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Origin {
    port: usize,
    /// The client's address, as [`network`] returns it.
    network: u128,
}

#[derive(Debug, Default)]
struct Table {
    files_max: usize,
    /// One for each [`ConnectionLimit`].
    ports: Vec<PortCount>,
    /// The number of open connections of each origin, anonymous or not.
    open: HashMap<Origin, usize>,
    /// The anonymous connections of each origin by their number, so the oldest is first. No inner map is empty.
    anonymous: HashMap<Origin, BTreeMap<u64, AbortHandle>>,
    /// Connections that were replaced, and whose tasks have not closed them yet.
    closing: usize,
    last_number: u64,
}

#[derive(Clone, Copy, Debug)]
struct PortCount {
    open: usize,
    max: usize,
}

impl Connections {
    /// Allows this many connections on all ports together.
    pub fn new(files_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Table { files_max, ..Table::default() })))
    }

    /// Adds a limit of `connections_max`. Further clients of a plaintext port are sent `rejection`.
    pub fn limit(&self, connections_max: usize, rejection: &'static [u8]) -> ConnectionLimit {
        let ports = &mut self.0.lock().ports;
        ports.push(PortCount { open: 0, max: connections_max });
        ConnectionLimit { connections: self.clone(), port: ports.len() - 1, rejection, rejected: Arc::default() }
    }

    /// Counts the connections of all ports.
    pub(crate) fn open(&self) -> u64 {
        self.0.lock().total() as u64
    }
}

impl ConnectionLimit {
    /// Counts the connections under this limit.
    pub fn open(&self) -> u64 {
        self.connections.0.lock().port(self.port).open as u64
    }

    /// Counts the connections that were rejected because of a limit.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Returns the connection's slot and the signal that it is replaced, or `None` if it must be rejected.
    pub(crate) fn admit(&self, from: IpAddr) -> Option<(ConnectionSlot, AbortRegistration)> {
        let origin = Origin { port: self.port, network: network(from) };
        let mut table = self.connections.0.lock();
        if !table.ensure_capacity(origin) {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            return None;
        }

        let (handle, replaced) = AbortHandle::new_pair();
        table.last_number += 1;
        let number = table.last_number;
        table.port(self.port).open += 1;
        *table.open.entry(origin).or_default() += 1;
        table.anonymous.entry(origin).or_default().insert(number, handle);
        let entry = Entry { connections: self.connections.clone(), origin, number, has_logged_in: false.into() };
        Some((ConnectionSlot(Some(Arc::new(entry))), replaced))
    }
}

impl ConnectionSlot {
    /// Whether [`Self::log_in`] was called. True for the default slot, which has no entry and cannot be replaced.
    pub fn has_logged_in(&self) -> bool {
        self.0.as_ref().is_none_or(|entry| entry.has_logged_in.load(Ordering::Relaxed))
    }

    /// Keeps the connection from being replaced. Further calls cost nothing.
    pub fn log_in(&self) {
        if let Some(entry) = &self.0
            && !self.has_logged_in()
        {
            let mut table = entry.connections.0.lock();
            // A connection that was just replaced is no longer in the table, and its drop must count it as closing.
            if table.take_anonymous(entry.origin, entry.number).is_some() {
                entry.has_logged_in.store(true, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut table = self.connections.0.lock();
        // An anonymous connection is missing from the table only if `ensure_capacity` has replaced it.
        let was_replaced = !*self.has_logged_in.get_mut() && table.take_anonymous(self.origin, self.number).is_none();
        if was_replaced {
            // Its slot has already been assigned to its successor.
            table.closing -= 1;
        } else {
            table.uncount(self.origin);
        }
    }
}

impl Table {
    /// Returns whether `origin` may open one more connection. At the limit, it tries to replace an anonymous one.
    fn ensure_capacity(&mut self, origin: Origin) -> bool {
        let port = *self.port(origin.port);
        let free_on_port = port.max - port.open;
        // A port leaves a part of what it holds free for the other ports.
        let free_files = self.files_max.saturating_sub(self.total() + port.open / SHARE);
        let free = free_on_port.min(free_files);
        let own = self.open.get(&origin).copied().unwrap_or(0);
        if own / SHARE < free {
            return true;
        }

        // Closing a connection of another port frees a file, but no slot under this port's limit. So it helps only if
        // files are the scarcer of the two.
        let helps = |other: &Origin| other.port == origin.port || free_files < free_on_port;
        let candidates = self.anonymous.iter().filter(|(other, _)| helps(other));
        let Some((&victim, theirs)) = candidates.max_by_key(|(_, theirs)| theirs.len()) else { return false };
        let logged_in = own - self.anonymous.get(&origin).map_or(0, BTreeMap::len);
        // Reject the origin if its logged-in connections alone fill its share, even with all the victim's anonymous
        // ones counted as free. Otherwise a client could exceed its share by replacing others while they log in.
        let has_its_share = logged_in / SHARE >= free + theirs.len();
        if has_its_share || self.closing >= CLOSING_MAX {
            return false;
        }

        let oldest = *theirs.keys().next().expect("no inner map is empty");
        self.take_anonymous(victim, oldest).expect("it was just found").abort();
        self.uncount(victim);
        self.closing += 1;
        true
    }

    /// Removes a connection from the anonymous ones, and returns the handle that would close it.
    fn take_anonymous(&mut self, origin: Origin, number: u64) -> Option<AbortHandle> {
        let theirs = self.anonymous.get_mut(&origin)?;
        let handle = theirs.remove(&number);
        if theirs.is_empty() {
            self.anonymous.remove(&origin);
        }
        handle
    }

    fn uncount(&mut self, origin: Origin) {
        self.port(origin.port).open -= 1;
        // An origin keeps its entry only while it has a connection left.
        let own = self.open.remove(&origin).unwrap_or(0);
        if own > 1 {
            self.open.insert(origin, own - 1);
        }
    }

    fn port(&mut self, port: usize) -> &mut PortCount {
        self.ports.get_mut(port).expect("`Connections::limit` has added it")
    }

    fn total(&self) -> usize {
        self.ports.iter().map(|port| port.open).sum()
    }
}

/// The maximum number of replaced connections that may wait to be closed. They no longer count, but still have their
/// files open.
const CLOSING_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn host(n: u8) -> IpAddr {
        [127, 0, 0, n].into()
    }

    /// Logs in until a connection is rejected.
    fn fill(limit: &ConnectionLimit, from: IpAddr) -> Vec<ConnectionSlot> {
        std::iter::from_fn(|| limit.admit(from)).map(|(slot, _)| slot).inspect(ConnectionSlot::log_in).collect()
    }

    #[test]
    fn the_address_that_takes_most_is_rejected_first() {
        let limit = Connections::new(usize::MAX).limit(1_100, b"");
        let held = [1, 2, 3].map(|n| fill(&limit, host(n)));
        assert_eq!(held.each_ref().map(Vec::len), [1_000, 91, 9]);
        drop(held);
        assert_eq!((limit.open(), limit.rejected()), (0, 3));
    }

    #[test]
    fn the_clients_of_one_port_leave_files_for_the_others() {
        let connections = Connections::new(110);
        let [first, second] = [(); 2].map(|()| connections.limit(10_000, b""));
        let _held: Vec<_> = (0..=255).map(|n| fill(&first, host(n))).collect();
        assert_eq!((first.open(), fill(&second, host(1)).len()), (100, 10));
    }

    #[test]
    fn a_flood_replaces_its_own_connections_and_not_one_that_logs_in_slowly() {
        let connections = Connections::new(100);
        let [flooded, other] = [(); 2].map(|()| connections.limit(10_000, b""));
        let (_slow, slow_replaced) = flooded.admit(host(1)).unwrap();
        let mut flood = Vec::new();
        for _ in 0..1_000 {
            flood.push(flooded.admit(host(2)).unwrap());
            flood.retain(|(_, replaced)| !replaced.handle().is_aborted());
        }
        assert!(!slow_replaced.handle().is_aborted() && connections.open() <= 100);

        let mut served = Vec::new();
        while let Some((slot, _)) = other.admit(host(3)) {
            slot.log_in();
            served.push(slot);
            flood.retain(|(_, replaced)| !replaced.handle().is_aborted());
        }
        assert!(served.len() >= 80 && connections.open() <= 100, "{}", served.len());
    }
}
