//! `CLIENT RESUME`: a tracking client that reconnects learns what it has missed, and keeps the rest of its cache.
//!
//! A *tracker* is the state of one client with `CLIENT TRACKING`. The client first calls `CLIENT RESUME` for a
//! *ticket*, and counts the invalidations that it gets from then on. After a reconnect it sends the ticket and that
//! count.
//!
//! The tracker outlives its connection, as a *parked* one, and records its latest invalidations. Whenever that is not
//! enough, such as at another member or after a long absence, the client is told to drop its cache.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use triune_transport::Nanos;

use super::{Invalidation, Tracking, may_see};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::messages::{Flow, TrackerId};
use crate::model::hash::Hasher;
use crate::parse_int;

/// The latest invalidations since a ticket was issued.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The secret with which the client resumes. It works once: otherwise its count could refer to another connection.
    ticket: String,
    user: String,
    /// The number of invalidations that have been dropped from `recent`.
    forgotten: usize,
    recent: VecDeque<Invalidation>,
    bytes: usize,
}

impl History {
    pub(super) fn push(&mut self, invalidation: Invalidation) {
        self.bytes += invalidation.bytes();
        self.recent.push_back(invalidation);
        while let Some(oldest) = self.recent.pop_front_if(|_| self.bytes > HISTORY_BYTES_MAX) {
            self.bytes -= oldest.bytes();
            self.forgotten += 1;
        }
    }

    /// The keys of all invalidations but the first `received`, or `None` if any key may have changed.
    fn keys_after(&self, received: usize) -> Option<BTreeSet<Bytes>> {
        let skipped = received.checked_sub(self.forgotten).filter(|skipped| *skipped <= self.recent.len())?;
        let mut missed = BTreeSet::new();
        for invalidation in self.recent.range(skipped..) {
            let Invalidation::Keys(keys) = invalidation else { return None };
            missed.extend(keys.iter().cloned());
        }
        Some(missed)
    }
}

impl Tracking {
    /// Keeps the tracker of a closed connection for a while if it can be resumed, and removes it otherwise.
    pub(crate) fn park(&mut self, id: TrackerId, now: Nanos) {
        let Some(tracker) = self.trackers.get_mut(&id).filter(|tracker| tracker.history.is_some()) else {
            return self.remove(id);
        };
        tracker.conn = None;
        self.parked.push_back((now, id));
        self.expire_parked(now);
    }

    pub(super) fn expire_parked(&mut self, now: Nanos) {
        while let Some(&(since, id)) = self.parked.front()
            && (self.parked.len() > PARKED_MAX || now.since(since) >= PARKED_TIME_MAX)
        {
            self.parked.pop_front();
            self.remove(id);
        }
    }
}

impl Clients {
    /// `CLIENT RESUME [ticket received]` replies with a new ticket and the keys to drop, or null for all keys.
    pub(crate) fn resume_tracking(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        if conn.tracker.is_none() {
            return Err("ERR CLIENT RESUME can be called only when the client is in tracking mode".into());
        }
        let missed = match operands {
            [] => None,
            [ticket, received] => {
                let received = parse_int(received).and_then(|count| usize::try_from(count).ok());
                self.take_over_tracker(conn, ticket, received.ok_or(crate::Error::NOT_INTEGER)?)
            }
            _ => return Err(crate::Error::SYNTAX.into()),
        };

        let number = self.router.next_number();
        let secret = Hasher(self.router.settings.seed).long(&number.to_le_bytes());
        let ticket = format!("{:x}-{secret:x}", conn.tracker.unwrap_or_default());
        let missed = missed.map(|keys| keys.into_iter().filter(|key| may_see(conn, key)).collect::<Vec<_>>());

        let mut out = conn.reply();
        out.array(2);
        out.bulk(ticket.as_bytes());
        out.or_null(missed, |out, keys| out.bulks(keys));
        if let Some(tracker) = self.tracking.of(conn) {
            tracker.history = Some(History { ticket, user: conn.user().to_owned(), ..History::default() });
        }
        Ok(())
    }

    /// Replaces the connection's unused tracker with the ticket's, and returns the keys that the client has missed.
    /// Returns `None`, and changes nothing, if the ticket is not valid here or any key may have changed.
    fn take_over_tracker(&mut self, conn: &mut Connection, ticket: &[u8], received: usize) -> Option<BTreeSet<Bytes>> {
        let ticket = str::from_utf8(ticket).ok()?;
        let old_id = TrackerId::from_str_radix(ticket.split_once('-')?.0, 16).ok()?;
        let new_id = conn.tracker?;
        let old = self.tracking.trackers.get(&old_id)?;
        let new = self.tracking.trackers.get(&new_id)?;

        let history = old.history.as_ref().filter(|history| history.ticket == ticket && history.user == conn.user())?;
        // The new tracker is dropped below, so it must have no reads. With other prefixes, the history would lack
        // changes that the client now needs.
        if old_id == new_id || new.has_read || old.options.prefixes != new.options.prefixes {
            return None;
        }
        let missed = history.keys_after(received)?;
        let options = new.options.clone();
        // The client may have noticed the end of its old connection before the server has.
        if let Some(old_conn) = old.conn {
            self.with_connection(old_conn, |clients, conn| clients.close(conn, Flow::Abort));
        }

        let tracker = self.tracking.trackers.get_mut(&old_id)?;
        tracker.conn = Some(conn.id);
        tracker.options = options;
        conn.tracker = Some(old_id);
        self.tracking.parked.retain(|(_, id)| *id != old_id);
        self.tracking.remove(new_id);
        Some(missed)
    }
}

const HISTORY_BYTES_MAX: usize = 256 << 10;
const PARKED_MAX: usize = 1024;
const PARKED_TIME_MAX: Nanos = Nanos::from_secs(60);
