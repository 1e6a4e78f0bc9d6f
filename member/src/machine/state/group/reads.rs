//! Reads and requests to the leader: waiting for their index, passing them to a store, and routing the response.
//!
//! A read has a deadline until a store starts it. From then on it ends with its response or when its client
//! disconnects.
//!
//! A read arrives with the log index that must be applied before it is served. Only an established leader serves leader
//! requests.

use std::collections::BTreeSet;

use bytes::Bytes;
use triune_consensus::Index;
use triune_transport::Nanos;

use super::Group;
use crate::api::{Fatal, Reply, RequestError, Timeline};
use crate::ids::{CommandId, Ticket};
use crate::machine::forward::Forward;
use crate::machine::queues::{Read, ReadKind, ToPipeline, Turn};
use crate::store::{Failure, LeaderReply};
use crate::system::SystemStore;

impl Group {
    /// Serves `reads` if `index` is applied. Otherwise queues them, up to the limit.
    pub(super) fn on_reads(&mut self, turn: &mut Turn<'_>, index: Index, mut reads: Vec<Read>) -> Result<(), Fatal> {
        if index <= self.applied.position.index && self.unloaded.is_none() && !self.is_rewinding() {
            for read in reads {
                self.read(turn, read)?;
            }
            return Ok(());
        }
        // A leader request may get its index after this member's term has ended. It must go to the next leader
        // immediately.
        if !self.role.leads() {
            for request in reads.extract_if(.., |read| matches!(read.kind, ReadKind::LeaderRequest(_))) {
                self.respond(turn, request, None);
            }
        }
        let room = self.local.waiting_max.saturating_sub(self.reads.values().map(Vec::len).sum());
        for read in reads.split_off(room.min(reads.len())) {
            self.send_reply(turn, read.ticket, Err(RequestError::Busy));
        }
        self.reads.entry(index).or_default().extend(reads);
        self.expire_reads_at.get_or_insert(turn.now.after(EXPIRE_READS_EVERY));
        Ok(())
    }

    pub(super) fn serve_ready_reads(&mut self, turn: &mut Turn<'_>) -> Result<(), Fatal> {
        if self.is_rewinding() {
            return Ok(());
        }
        while let Some(first) = self.reads.first_entry().filter(|first| *first.key() <= self.applied.position.index) {
            for read in first.remove() {
                self.read(turn, read)?;
            }
        }
        Ok(())
    }

    /// Sends the result of a call that no store has served.
    pub(in super::super) fn send_reply(
        &self,
        turn: &mut Turn<'_>,
        ticket: Ticket,
        result: Result<Reply, RequestError>,
    ) {
        self.send_reply_timed(turn, ticket, result, Timeline::default());
    }

    /// Sends a result to its receiver. That of a command goes through its pipeline, which knows the call.
    pub(super) fn send_reply_timed(
        &self,
        turn: &mut Turn<'_>,
        ticket: Ticket,
        result: Result<Reply, RequestError>,
        timeline: Timeline,
    ) {
        match (ticket, self.own_session) {
            (Ticket::Call(id), _) => turn.reply_timed(id, self.header(), result, timeline),
            (Ticket::Command(seq), Some(session)) => {
                let id = CommandId { session: session.0, seq };
                turn.push_pipeline(self.id, ToPipeline::Answered { id, header: self.header(), result, timeline });
            }
            // Without a session, the pipeline no longer waits for this response. A peer retries its leader request by
            // itself.
            (Ticket::Command(_), None) | (Ticket::Peer { .. }, _) => {}
        }
    }

    /// Returns the leader's response to the requesting member. `None` makes it retry.
    fn respond(&self, turn: &mut Turn<'_>, read: Read, response: Option<Bytes>) {
        match (read.ticket, &read.kind, response) {
            (Ticket::Peer { node, req }, _, response) => turn.send(node, self.id, &Forward::Response { req, response }),
            (ticket, ReadKind::LeaderRequest(request), Some(response)) => {
                self.send_reply_timed(turn, ticket, self.local.stores.reply(request, response), read.timeline)
            }
            _ => turn.push_pipeline(self.id, ToPipeline::Retry(read)),
        }
    }

    /// Sends the waiting leader requests back to be retried, because the leader has changed. Their index may never be
    /// applied here, if the disk hangs.
    pub(super) fn return_leader_requests(&mut self, turn: &mut Turn<'_>) {
        let mut requests = Vec::new();
        for reads in self.reads.values_mut() {
            requests.extend(reads.extract_if(.., |read| matches!(read.kind, ReadKind::LeaderRequest(_))));
        }
        for request in requests {
            self.respond(turn, request, None);
        }
    }

    /// Forgets these reads and deferred responses, because their clients have disconnected.
    pub(in super::super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        for reads in self.reads.values_mut() {
            reads.retain(|read| !tickets.contains(&read.ticket));
        }
        let owed = self.deferred.len();
        if owed == 0 {
            return;
        }
        for ticket in tickets {
            self.deferred.remove(ticket);
        }
        if self.deferred.len() < owed {
            self.stores.cancel(tickets);
        }
    }

    /// Drops the deferred responses of commands, which the frontend has abandoned.
    pub(super) fn cancel_commands(&mut self) {
        let commands = self.deferred.keys().copied().filter(|ticket| matches!(ticket, Ticket::Command(_))).collect();
        self.cancel(&commands);
    }

    pub(super) fn expire_reads(&mut self, turn: &mut Turn<'_>) {
        let mut expired = Vec::new();
        for reads in self.reads.values_mut() {
            expired.extend(reads.extract_if(.., |read| read.deadline <= turn.now));
        }
        for read in expired {
            self.send_reply_timed(turn, read.ticket, Err(RequestError::TimedOut), read.timeline);
        }
        self.reads.retain(|_, reads| !reads.is_empty());
        self.expire_reads_at = (!self.reads.is_empty()).then(|| turn.now.after(EXPIRE_READS_EVERY));
    }

    /// Passes a read whose index is applied to its store.
    fn read(&mut self, turn: &mut Turn<'_>, read: Read) -> Result<(), Fatal> {
        let Read { ticket, timeline, .. } = read;
        if let ReadKind::Query(query, Some(principal)) = &read.kind
            && let Err(rejection) = self.stores.authorize_query(principal, query)
        {
            self.send_reply_timed(turn, ticket, Err(rejection), timeline);
            return Ok(());
        }
        match read.kind {
            // The successor may have changed what this would return. Operators can still list the members.
            ReadKind::Query(query, _) if self.applied.is_fenced && query.get::<SystemStore>().is_none() => {
                self.send_reply(turn, ticket, Err(RequestError::NoLeader));
            }
            ReadKind::Health if self.applied.is_fenced => self.send_reply(turn, ticket, Err(RequestError::NoLeader)),
            // A lease must not be renewed here while it expires in the successor.
            ReadKind::LeaderRequest(_) if self.applied.is_fenced => self.respond(turn, read, None),
            ReadKind::Query(query, _) => match self.stores.read(&mut self.outbox, ticket, query) {
                Ok(Some(reply)) => self.send_reply_timed(turn, ticket, Ok(reply), timeline),
                Ok(None) => {
                    self.deferred.insert(ticket, timeline);
                }
                Err(Failure::Rejected(rejection)) => self.send_reply_timed(turn, ticket, Err(rejection), timeline),
                Err(Failure::Store(error)) => return Err(Fatal::of_store(&error, self.id)),
            },
            ReadKind::LeaderRequest(_) if !self.established => self.respond(turn, read, None),
            ReadKind::LeaderRequest(ref request) => match self.stores.request(&mut self.outbox, request) {
                LeaderReply::Now(response) => self.respond(turn, read, Some(response)),
                LeaderReply::Retry => self.respond(turn, read, None),
            },
            ReadKind::Health => self.send_reply_timed(turn, ticket, Ok(Reply::Health), timeline),
            ReadKind::Digest => self.send_reply_timed(turn, ticket, Ok(Reply::Digest(self.digest())), timeline),
        }
        Ok(())
    }
}

/// How often pending reads are checked for expiry.
const EXPIRE_READS_EVERY: Nanos = Nanos::from_millis(100);
