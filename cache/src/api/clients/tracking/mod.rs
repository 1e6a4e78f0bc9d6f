//! Client-side caching: a member notifies its connections when keys that they have read change.
//!
//! ```text
//! a data group's leader ─ Changes ────────┐
//!                                        ├─▶ table, prefixes ─▶ tracker ─▶ the client, or its redirection
//! this member's replica of group 0 ──────┘
//! ```
//! A [`Tracker`] is the state of one client with `CLIENT TRACKING`. In broadcast mode it has prefixes instead of
//! entries in the table.
//!
//! A member with trackers subscribes to the names of all changed keys. It sees the keys of group 0 when it
//! applies that log, and the leaders send it all others. Leaders and the log know nothing about clients.
//!
//! 1. A key enters the table before its read is sent, so no later change is missed.
//! 2. An invalidation that arrives during a read is delivered after the reply. Otherwise the client would drop
//!    nothing, and then store the old value.
//! 3. The changes have no gaps. If some may be lost, the clients are told to drop all keys.

mod commands;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use triune_transport::GroupId;

use self::commands::Options;
use self::table::Table;
use super::Clients;
use super::connection::Connection;
use crate::messages::{Changes, ConnectionId, FIRST_GROUP, ToLeader, TrackerId, for_each_command};
use crate::{Batch, ChangedKeys, Command, Flags, Protocol, Writer};

/// The trackers of this member, and what they have read.
#[derive(Debug, Default)]
pub(crate) struct Tracking {
    trackers: BTreeMap<TrackerId, Tracker>,
    table: Table,
    prefixes: BTreeMap<Bytes, BTreeSet<TrackerId>>,
    /// Invalidations that are delivered at the end of the step, when no reply is half written.
    outbox: Vec<(TrackerId, Invalidation)>,
    /// Whether this member is subscribed to the leaders' changes.
    is_following: bool,
}

#[derive(Debug)]
struct Tracker {
    conn: ConnectionId,
    options: Options,
    /// Whether `CLIENT CACHING` applies to the next command.
    caching: bool,
    is_redirect_broken: bool,
    in_flight: Option<InFlight>,
}

/// A command that waits for its reply.
#[derive(Debug, Default)]
struct InFlight {
    /// Whether the command reads a tracked key.
    reads: bool,
    /// The invalidations that wait for the reply (invariant 2).
    deferred: Vec<Invalidation>,
    deferred_bytes: usize,
    /// How many of `deferred` were there at the last tick.
    aged: usize,
    /// How many of `deferred` have been sent ahead of the reply.
    sent: usize,
}

#[derive(Clone, Debug)]
enum Invalidation {
    Keys(Vec<Bytes>),
    All,
}

impl Tracker {
    fn new(conn: ConnectionId) -> Self {
        Self { conn, options: Options::default(), caching: false, is_redirect_broken: false, in_flight: None }
    }
}

impl Invalidation {
    fn bytes(&self) -> usize {
        let Self::Keys(keys) = self else { return size_of::<Self>() };
        size_of::<Self>() + keys.iter().map(|key| key.len() + size_of::<Bytes>()).sum::<usize>()
    }
}

impl Tracking {
    pub(crate) fn is_empty(&self) -> bool {
        self.trackers.is_empty()
    }

    /// Clients, keys, items and prefixes, for `INFO`.
    pub(super) fn counts(&self) -> [usize; 4] {
        [self.trackers.len(), self.table.readers.len(), self.table.items, self.prefixes.len()]
    }

    pub(super) const fn table_bytes(&self) -> usize {
        self.table.bytes()
    }

    /// Registers the reads of a batch that is about to be sent.
    pub(super) fn begin_call(&mut self, batch: &Batch) {
        let Some((id, tracker)) = batch.tracker.and_then(|id| Some((id, self.trackers.get_mut(&id)?))) else { return };
        let Options { broadcast, opt_in, opt_out, .. } = tracker.options;
        let in_flight = tracker.in_flight.get_or_insert_default();
        let mut caching = tracker.caching;
        for_each_command(batch, |command, args| {
            // `CLIENT CACHING` reverses the default: it means yes with `OPTIN`, and no with `OPTOUT`.
            let is_tracked = if caching { !opt_out } else { !opt_in };
            if may_read(command) && is_tracked {
                in_flight.reads = true;
                if !broadcast {
                    for key in command.keys(args) {
                        self.table.insert(key, id);
                    }
                }
            }
            // `CLIENT CACHING` covers one command, or a whole transaction.
            if !batch.multi {
                caching = false;
            }
            ControlFlow::<()>::Continue(())
        });
    }

    /// Releases the invalidations that have waited for the reply to the connection's command.
    pub(super) fn end_command(&mut self, conn: &Connection) {
        let Some((id, tracker)) = conn.tracker.zip(self.of(conn)) else { return };
        // `CLIENT CACHING` applies to the next command. So it outlasts `CLIENT` itself, and the queuing of a `MULTI`.
        let keeps_caching = conn.multi.is_some() || conn.last_command.starts_with("client");
        if !keeps_caching {
            tracker.caching = false;
        }
        let deferred = tracker.in_flight.take().unwrap_or_default().deferred;
        self.outbox.extend(deferred.into_iter().map(|invalidation| (id, invalidation)));
    }

    pub(crate) fn on_durable_changes(&mut self, keys: ChangedKeys) {
        for changes in Changes::of(keys) {
            self.on_changes(changes);
        }
    }

    /// Invalidates the changed keys for the trackers that have read them or have a prefix of them. Here and below, `by`
    /// is the tracker of the writer, or `None` if it has none.
    pub(super) fn on_changes(&mut self, Changes { keys, all, by }: Changes) {
        if all {
            self.table = Table::default();
            return self.invalidate_all(by);
        }
        for key in &keys {
            self.invalidate_key(key, by);
        }

        let mut broadcasts = Vec::new();
        for (prefix, ids) in &self.prefixes {
            let matches: BTreeSet<_> = keys.iter().filter(|key| key.starts_with(prefix)).collect();
            if matches.is_empty() {
                continue;
            }
            // Copied, so that a deferred invalidation does not keep the link's buffer alive.
            let matches: Vec<_> = matches.into_iter().map(|key| Bytes::copy_from_slice(key)).collect();
            for id in ids {
                if !self.ignores(*id, by) {
                    broadcasts.push((*id, Invalidation::Keys(matches.clone())));
                }
            }
        }
        for (id, invalidation) in broadcasts {
            self.send(id, invalidation, by);
        }
    }

    pub(super) fn invalidate_everything(&mut self) {
        self.invalidate_all(None);
    }

    /// `tracker_of` returns the tracker that a connection names.
    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self, tracker_of: impl Fn(ConnectionId) -> Option<TrackerId>) {
        for (id, tracker) in &self.trackers {
            assert_eq!(tracker_of(tracker.conn), Some(*id), "a tracker has outlived its connection");
        }
        assert!(self.prefixes.values().flatten().all(|id| self.trackers.contains_key(id)), "a prefix has no tracker");
    }

    fn of(&mut self, conn: &Connection) -> Option<&mut Tracker> {
        self.trackers.get_mut(&conn.tracker?)
    }

    fn remove(&mut self, id: TrackerId) {
        let Some(tracker) = self.trackers.remove(&id) else { return };
        for prefix in tracker.options.prefixes {
            let Some(ids) = self.prefixes.get_mut(&prefix) else { continue };
            ids.remove(&id);
            if ids.is_empty() {
                self.prefixes.remove(&prefix);
            }
        }
        if self.trackers.is_empty() {
            self.table = Table::default();
            self.outbox = Vec::new();
        }
    }

    /// Whether the tracker has `NOLOOP` and has made the change itself.
    fn ignores(&self, id: TrackerId, by: Option<TrackerId>) -> bool {
        by == Some(id) && self.trackers.get(&id).is_some_and(|tracker| tracker.options.no_loop)
    }

    fn invalidate_key(&mut self, key: &[u8], by: Option<TrackerId>) {
        let Some((key, readers)) = self.table.remove(key) else { return };
        for id in readers {
            if self.ignores(id, by) {
                // The client has `NOLOOP` and wrote the key itself, so it is not notified. Its entry must stay: it may
                // represent a read that follows the write in the same batch.
                self.table.insert(&key, id);
            } else {
                self.send(id, Invalidation::Keys(vec![key.clone()]), by);
            }
        }
    }

    fn invalidate_all(&mut self, by: Option<TrackerId>) {
        for id in Vec::from_iter(self.trackers.keys().copied()) {
            self.send(id, Invalidation::All, by);
        }
    }

    /// Queues an invalidation, or defers it until the tracker's command has its reply.
    fn send(&mut self, id: TrackerId, invalidation: Invalidation, by: Option<TrackerId>) {
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        // As in Redis, a client gets the reply to its own write first.
        let Some(in_flight) = tracker.in_flight.as_mut().filter(|in_flight| in_flight.reads || by == Some(id)) else {
            return self.outbox.push((id, invalidation));
        };
        in_flight.deferred_bytes += invalidation.bytes();
        in_flight.deferred.push(invalidation);
        if in_flight.deferred_bytes > DEFERRED_BYTES_MAX {
            // `aged: 1` makes the next tick send the replacement, because some of the dropped ones may be due.
            *in_flight = InFlight { reads: true, deferred: vec![Invalidation::All], aged: 1, ..InFlight::default() };
        }
    }

    /// Sends the invalidations that were deferred a tick ago. A read can wait or block for long. Its client then gets
    /// them now, and again after the reply.
    fn send_overdue(&mut self) {
        for (id, tracker) in &mut self.trackers {
            let Some(InFlight { deferred, aged, sent, .. }) = &mut tracker.in_flight else { continue };
            self.outbox.extend(deferred.iter().take(*aged).skip(*sent).map(|invalidation| (*id, invalidation.clone())));
            *sent = *aged;
            *aged = deferred.len();
        }
    }
}

impl Clients {
    /// Whether a client needs the changes of keys. It is true before that client's first read is requested.
    pub(crate) fn has_trackers(&self) -> bool {
        !self.tracking.is_empty()
    }

    /// Subscribes to the changes of a data group's new leader, or over a new link. Some may have been lost, so clients drop their
    /// caches.
    pub(super) fn register_trackers(&mut self, group: GroupId) {
        if self.tracking.is_following {
            self.router.send_to_leader(group, ToLeader::Follow(true));
            self.tracking.invalidate_everything();
        }
    }

    pub(super) fn tick_trackers(&mut self) {
        self.tracking.send_overdue();
        self.follow_changes();
    }

    /// Shrinks the table to its limits, and writes all queued invalidations to their connections.
    pub(crate) fn deliver_invalidations(&mut self) {
        while let Some(key) = self.tracking.table.victim(
            self.router.settings.tracking_table_max_keys as usize,
            self.router.settings.capacities.tracking_bytes,
        ) {
            self.tracking.invalidate_key(&key, None);
        }
        for (id, invalidation) in mem::take(&mut self.tracking.outbox) {
            self.deliver_invalidation(id, invalidation);
        }
    }

    /// Subscribes to the leaders' changes or unsubscribes, as needed.
    fn follow_changes(&mut self) {
        let is_needed = self.has_trackers();
        if self.tracking.is_following == is_needed {
            return;
        }
        self.tracking.is_following = is_needed;
        for group in self.router.groups().filter(|group| *group != FIRST_GROUP) {
            self.router.send_to_leader(group, ToLeader::Follow(is_needed));
        }
    }

    fn deliver_invalidation(&mut self, id: TrackerId, mut invalidation: Invalidation) {
        let Some(tracker) = self.tracking.trackers.get_mut(&id) else { return };
        let open = |id| self.connections.get(&id)?.as_deref().filter(|conn| conn.is_open());
        let Some(conn) = open(tracker.conn) else { return };
        if tracker.options.broadcast
            && let Invalidation::Keys(keys) = &mut invalidation
        {
            keys.retain(|key| may_see(conn, key));
            if keys.is_empty() {
                return;
            }
        }
        let tracked = conn.id;
        let redirect = tracker.options.redirect;
        self.counters.invalidations += 1;
        if let Some(target) = redirect.filter(|target| open(*target).is_none()) {
            tracker.is_redirect_broken = true;
            self.push_to(tracked, |conn| write_broken_redirect(conn, target));
        } else {
            self.push_to(redirect.unwrap_or(tracked), |conn| {
                write_invalidation(conn, &invalidation, redirect.is_some())
            });
        }
    }
}

/// Whether the command's keys count as read. What a script will read is unknown, so its declared keys count.
fn may_read(command: &Command) -> bool {
    command.flags.contains(Flags::READONLY) || command.group() == "scripting"
}

/// Whether the user may learn the name of `key`. Unlike in Redis, a broadcast omits keys that the user may not access.
fn may_see(conn: &Connection, key: &[u8]) -> bool {
    conn.login.as_ref().is_some_and(|login| login.may_know_key(key))
}

fn write_invalidation(conn: &mut Connection, invalidation: &Invalidation, is_redirected: bool) {
    let head: &[&[u8]] = match conn.protocol {
        Protocol::Resp3 => &[b"invalidate"],
        Protocol::Resp2 if is_redirected && conn.is_resp2_subscriber() => &[b"message", b"__redis__:invalidate"],
        Protocol::Resp2 => return,
    };
    let mut out = Writer::new(&mut conn.output, conn.protocol);
    out.push(head.len() + 1);
    for part in head {
        out.bulk(part);
    }
    match invalidation {
        Invalidation::Keys(keys) => out.bulks(keys),
        Invalidation::All => out.null(),
    }
}

fn write_broken_redirect(conn: &mut Connection, target: ConnectionId) {
    if conn.protocol == Protocol::Resp3 {
        let mut out = Writer::new(&mut conn.output, conn.protocol);
        out.push(2);
        out.bulk(b"tracking-redir-broken");
        out.int(target.0.cast_signed());
    }
}

/// Above this size, the invalidations that wait for one reply are replaced by one for all keys.
const DEFERRED_BYTES_MAX: usize = 256 << 10;
