//! A pipeline's linearizable reads and its requests to the leader, until the state machine or a peer serves them.
//!
//! ```text
//! read, or local leader request ───▶ batch ─ one read index for the turn ─▶ confirming ─▶ state machine
//!                                      ▲────────── next tick ── failed ◀────────┘
//! leader request at a follower ─▶ remote ─ frame, retried ─▶ the leader's batch
//! ```
//! A read index is the leader's commit index, confirmed by a quorum after the read arrived. A state that has applied it
//! includes every write that was acknowledged before. The reads of one turn share one such request. At the leader,
//! those that its lease may confirm share another, so that they do not wait for the round that the rest needs.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_consensus::{Index, ReadError, ReadId};
use triune_transport::{GroupId, Nanos};

use super::timing::{RESEND_FIRST, TICK};
use crate::api::{Header, Timeline};
use crate::ids::Ticket;
use crate::machine::forward::Forward;
use crate::machine::queues::{Read, ReadKind, RoleState, ToGroup, ToReplica, Turn};
use crate::random::mix;
use crate::store::list::StoreList;

/// The reads of one pipeline. Each is in exactly one of `batch`, `leased`, `confirming`, `failed` and `remote`.
#[derive(Debug, Default)]
pub(super) struct Reads {
    group: GroupId,
    /// The reads that have arrived in this turn.
    batch: Vec<Read>,
    /// Like `batch`, for the reads that the lease may confirm.
    leased: Vec<Read>,
    /// The batches that wait for their read index.
    confirming: BTreeMap<ReadId, Vec<Read>>,
    /// The number of reads in `confirming`.
    confirming_len: usize,
    /// The reads that got no read index. They join the batch at the next tick.
    failed: Vec<Read>,
    /// The ID of the last request for a read index.
    last_read: u64,
    /// The requests for a leader on another member, by request number, each with the time at which it is sent next.
    /// Zero means immediately.
    remote: BTreeMap<u64, (Read, Nanos)>,
    /// The request number of the last leader request in `remote`.
    last_request: u64,
}

impl Reads {
    pub(super) fn new(group: GroupId, boot: u64) -> Self {
        // A late response to a leader request from before a restart must not match a new leader request. So the numbers
        // start at a random value, which is halved to prevent overflow.
        Self { group, last_request: mix(boot) >> 1, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.batch.len() + self.leased.len() + self.confirming_len + self.failed.len() + self.remote.len()
    }

    pub(super) const fn wants_turn(&self) -> bool {
        !self.batch.is_empty() || !self.leased.is_empty()
    }

    pub(super) fn push(&mut self, read: Read) {
        self.batch.push(read);
    }

    pub(super) fn push_leased(&mut self, read: Read) {
        self.leased.push(read);
    }

    /// Queues a request for the leader. If that turns out to be this member, it is served at the next tick.
    pub(super) fn push_remote(&mut self, read: Read) {
        self.last_request += 1;
        self.remote.insert(self.last_request, (read, Nanos::ZERO));
    }

    /// Requests the read index of this turn's batch, and sends the leader requests that are due.
    pub(super) fn end_turn(&mut self, turn: &mut Turn<'_>, role: RoleState) {
        let batch = std::mem::take(&mut self.batch);
        self.confirm(turn, batch, ToReplica::Read);
        let leased = std::mem::take(&mut self.leased);
        self.confirm(turn, leased, ToReplica::LeaseRead);

        let Some(leader) = role.leader else { return };
        if role.leads() {
            // This member has become the leader, so it serves these leader requests itself.
            while let Some((_, (read, _))) = self.remote.pop_first() {
                self.failed.push(read);
            }
            return;
        }
        for (req, (read, send_at)) in &mut self.remote {
            if let ReadKind::LeaderRequest(request) = &read.kind
                && *send_at <= turn.now
            {
                *send_at = turn.now.after(RESEND_FIRST);
                read.timeline = Timeline { sent_at: Some(turn.now), ..Timeline::default() };
                turn.send(leader, self.group, &Forward::LeaderRequest { req: *req, request: request.clone() });
            }
        }
    }

    /// Requests one read index for all of `reads`, if there are any.
    fn confirm(&mut self, turn: &mut Turn<'_>, mut reads: Vec<Read>, request: fn(ReadId) -> ToReplica) {
        if reads.is_empty() {
            return;
        }
        for read in &mut reads {
            read.timeline = Timeline { sent_at: Some(turn.now), ..Timeline::default() };
        }
        self.last_read += 1;
        self.confirming_len += reads.len();
        self.confirming.insert(ReadId(self.last_read), reads);
        turn.push_replica(self.group, request(ReadId(self.last_read)));
    }

    pub(super) fn on_read_index(&mut self, turn: &mut Turn<'_>, id: ReadId, outcome: Result<Index, ReadError>) {
        let Some(mut reads) = self.confirming.remove(&id) else { return };
        self.confirming_len -= reads.len();
        match outcome {
            Ok(index) => {
                for read in &mut reads {
                    read.timeline.committed_at = Some(turn.now);
                }
                turn.push_group(self.group, ToGroup::Read { index, reads });
            }
            Err(_) => self.failed.extend(reads),
        }
    }

    /// Passes the leader's response to the client. Without a `response`, the leader request is retried.
    pub(super) fn on_response(
        &mut self,
        turn: &mut Turn<'_>,
        stores: &StoreList,
        header: Header,
        req: u64,
        response: Option<Bytes>,
    ) {
        let Some(response) = response else {
            // The receiver could not respond, usually because it no longer leads. Retry after a tick: this member may
            // not learn of the new leader for a while, so an immediate retry would spin.
            if let Some((_, send_at)) = self.remote.get_mut(&req) {
                *send_at = turn.now.after(TICK);
            }
            return;
        };
        let Some((read, _)) = self.remote.remove(&req) else { return };
        if let Read { ticket: Ticket::Call(id), kind: ReadKind::LeaderRequest(request), timeline, .. } = read {
            turn.reply_timed(id, header, stores.reply(&request, response), timeline);
        }
    }

    pub(super) fn on_new_leader(&mut self) {
        for (_, send_at) in self.remote.values_mut() {
            *send_at = Nanos::ZERO;
        }
    }

    pub(super) fn retry_failed(&mut self) {
        self.batch.append(&mut self.failed);
    }

    /// Removes the selected reads and returns their tickets.
    pub(super) fn remove(&mut self, which: impl Fn(&Read) -> bool) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        for reads in self.confirming.values_mut().chain([&mut self.batch, &mut self.leased, &mut self.failed]) {
            tickets.extend(reads.extract_if(.., |read| which(read)).map(|read| read.ticket));
        }
        self.confirming_len = self.confirming.values().map(Vec::len).sum();
        tickets.extend(self.remote.extract_if(.., |_, (read, _)| which(read)).map(|(_, (read, _))| read.ticket));
        tickets
    }
}
