//! Sends publications to the members, between boundaries that show whether any is missing.
//!
//! ```text
//! leader 7:  Start(7)  a  b  End(7)
//! leader 8:                          Start(8)  c  d ...
//! ```
//! A link loses nothing, but ends with its term. A member has missed nothing if the `End` of one leader is followed by the
//! `Start` of the leader with the next number. In any other case it disconnects its subscribers.
//!
//! 1. After `Start`, a member gets every publication of this leader that matches its subscriptions. A backlog keeps them
//!    for the members that have not registered yet.
//! 2. No command whose publications would follow `End` takes effect.
//! 3. A member that has neither the reply to a job nor `End` resends the job to the next leader, although other members
//!    may have both its messages and `End`. So `Repeat` precedes the messages of such a job, and no connection gets one
//!    twice.
//!
//! A planned handover waits for `End` to arrive, so it disconnects no subscriber. A leader that crashes sends none.

use std::collections::BTreeSet;
use std::mem;

use triune_transport::NodeId;

use super::Leader;
use crate::messages::{Boundary, BoundaryKind, Publication, ToClients};

#[derive(Debug, Default)]
pub(super) struct Publishing {
    /// The members that have registered their subscriptions, and have not been sent their start yet.
    registered: BTreeSet<NodeId>,
    /// The members that have been sent their start.
    started: BTreeSet<NodeId>,
    /// The members for which `backlog` is kept.
    awaited: BTreeSet<NodeId>,
    /// All publications of this leader, while any member is awaited.
    backlog: Vec<Publication>,
    backlog_bytes: usize,
    /// Whether this leader has published what an earlier one may have published too.
    has_repeated: bool,
    pub(super) has_ended: bool,
}

impl Publishing {
    pub(super) fn new(own: NodeId, others: &BTreeSet<NodeId>) -> Self {
        Self { registered: [own].into(), awaited: others.iter().copied().chain([own]).collect(), ..Self::default() }
    }

    pub(super) fn register(&mut self, node: NodeId) {
        if !self.started.contains(&node) {
            self.registered.insert(node);
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.registered.remove(&node);
        self.started.remove(&node);
    }

    pub(super) fn drop_backlog(&mut self) {
        self.awaited.clear();
        self.backlog = Vec::new();
    }

    fn add_to_backlog(&mut self, publication: Publication) {
        if self.awaited.is_empty() {
            return;
        }
        self.backlog_bytes += size_of::<Publication>() + publication.channel.len() + publication.payload.len();
        self.backlog.push(publication);
        if self.backlog_bytes > BACKLOG_BYTES_MAX {
            self.drop_backlog();
        }
    }
}

impl Leader {
    /// Whether `End` has been sent.
    pub(crate) fn has_sent_all_publications(&self) -> bool {
        self.publishing.has_ended && self.outbox.is_empty()
    }

    /// Warns the members once before the messages of a [resent](crate::messages::Job::is_resent) job (invariant 3).
    pub(super) fn announce_repeat(&mut self) {
        if self.publishing.has_repeated {
            return;
        }
        self.publishing.has_repeated = true;
        for node in self.publishing.started.clone() {
            self.send_boundary(node, BoundaryKind::Repeat);
        }
    }

    /// Sends a publication once the term is confirmed. Returns the number of subscriptions that it matches.
    pub(super) fn publish(&mut self, publication: Publication) -> usize {
        self.start_publishing();
        let (nodes, count) = self.interests.audience(&publication);
        for node in nodes.intersection(&self.publishing.started) {
            self.unconfirmed.push(*node, ToClients::Publication(publication.clone()));
        }
        self.publishing.add_to_backlog(publication);
        count
    }

    /// Sends the publication of a committed entry. That needs no confirmation, but must not overtake what waits for one.
    pub(super) fn publish_committed(&mut self, publication: Publication) {
        self.start_publishing();
        let must_wait = !self.unconfirmed.is_empty();
        self.publish(publication);
        if !must_wait {
            self.unconfirmed.release(&mut self.outbox);
        }
    }

    /// Reports a gap in place of a publication whose command may or may not have taken effect.
    pub(super) fn publish_gap(&mut self, publication: &Publication) {
        self.publishing.drop_backlog();
        for node in self.interests.audience(publication).0 {
            self.send_boundary(node, BoundaryKind::Gap);
        }
    }

    /// Sends the start and the backlog to the members that have just registered.
    pub(super) fn start_publishing(&mut self) {
        if self.publishing.registered.is_empty() || self.leader_number.is_none() {
            return;
        }
        for node in mem::take(&mut self.publishing.registered) {
            self.publishing.started.insert(node);
            if self.publishing.awaited.remove(&node) {
                self.send_boundary(node, BoundaryKind::Start);
                if self.publishing.has_repeated {
                    self.send_boundary(node, BoundaryKind::Repeat);
                }
                let missed = self.publishing.backlog.iter().filter(|it| self.interests.audience(it).0.contains(&node));
                for publication in missed {
                    self.unconfirmed.push(node, ToClients::Publication(publication.clone()));
                }
            } else {
                self.send_boundary(node, BoundaryKind::LateStart);
            }
            if self.publishing.has_ended && !self.has_pending_publications() {
                self.send_boundary(node, BoundaryKind::End);
            }
        }
        if self.publishing.awaited.is_empty() {
            self.publishing.drop_backlog();
        }
    }

    /// Sends `End` to the members, unless a publication or a durable request is pending.
    pub(super) fn end_publishing(&mut self) {
        if self.publishing.has_ended || self.has_pending_publications() {
            return;
        }
        self.publishing.has_ended = true;
        for node in self.publishing.started.clone() {
            self.send_boundary(node, BoundaryKind::End);
        }
    }

    fn has_pending_publications(&self) -> bool {
        self.scripts.is_committing_publications()
            || !self.forwarded.running.is_empty()
            || self.unconfirmed.has_publications()
    }

    /// A boundary needs no lease.
    fn send_boundary(&mut self, node: NodeId, kind: BoundaryKind) {
        let leader_number = self.leader_number.unwrap_or_default();
        let change_count =
            if kind == BoundaryKind::End { self.forwarded.change_count } else { self.forwarded.first_change_count };
        let first_layout_version = self.first_layout_version.unwrap_or(u64::MAX);
        let boundary = Boundary { kind: kind.into(), leader_number, change_count, first_layout_version };
        self.outbox.push((node, ToClients::Boundary(boundary)));
    }
}

const BACKLOG_BYTES_MAX: usize = 8 << 20;
