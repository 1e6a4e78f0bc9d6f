//! A data group's leader makes the requests of the members that do not lead the group.
//!
//! Most members have no replica of a data group. So they forward their durable requests to the leader, which makes them as
//! calls to its own member. In the other direction, the leader passes on what its replica applies: keys that have become
//! ready, invalidations and keyspace notifications. All of these share the link, so a member gets the consequences of an
//! entry before its result, as it does from its own replica of group 0.
//!
//! 1. A forwarded request is proposed in this term or not at all.
//! 2. The leader sends its `End` boundary only while no request runs, and starts none afterwards. So a request that has no
//!    response at `End` has not run, and a planned change of leader leaves no outcome unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::ops::RangeBounds;

use triune_transport::NodeId;

use super::{Caller, Leader, Stage};
use crate::messages::{
    Changes, DurableRequest, DurableResult, Publication, ReadyKeys, Request, Response, ToClients, publications,
};
use crate::{ChangedKeys, EventClasses, ReadyKey};

/// The durable requests at a data group's leader.
#[derive(Debug, Default)]
pub(super) struct Forwarded {
    /// The requests that have not started. Bounded by the connections of the members.
    pub(super) queue: VecDeque<(NodeId, Request)>,
    /// The requests at this member's replica, by the number of their call here. Each has the caller on another member
    /// that waits for it, if any.
    pub(super) running: BTreeMap<u64, Option<Caller>>,
    /// The other members that have commands which block on keys.
    waiting_members: BTreeSet<NodeId>,
    /// The members that have clients with `CLIENT TRACKING`.
    tracking_members: BTreeSet<NodeId>,
    /// The replica's count of changes when the term began.
    pub(super) first_change_count: u64,
    /// The replica's count of changes now.
    pub(super) change_count: u64,
}

impl Forwarded {
    pub(super) fn set_awaits_keys(&mut self, node: NodeId, awaits_keys: bool) {
        if awaits_keys {
            self.waiting_members.insert(node);
        } else {
            self.waiting_members.remove(&node);
        }
    }

    pub(super) fn set_has_trackers(&mut self, node: NodeId, has_trackers: bool) {
        if has_trackers {
            self.tracking_members.insert(node);
        } else {
            self.tracking_members.remove(&node);
        }
    }

    /// Drops the callers on a member whose link has closed.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.tracking_members.remove(&node);
        self.waiting_members.remove(&node);
        for caller in self.running.values_mut() {
            caller.take_if(|(from, _)| *from == node);
        }
    }
}

impl Leader {
    /// Whether a durable request may start. The finish of a transaction passes a frozen leader, so that its keys
    /// do not stay locked during the change of term.
    pub(crate) fn accepts_request(&self, is_finish: bool) -> bool {
        self.stage != Stage::Frozen || (is_finish && !self.publishing.has_ended)
    }

    /// Takes the forwarded requests that may start now. Pass each to [`Self::begin_request`].
    pub(crate) fn take_requests(&mut self) -> Vec<(Caller, DurableRequest)> {
        let mut requests = Vec::new();
        for (node, request) in mem::take(&mut self.forwarded.queue) {
            if !self.accepts_request(request.is_finish()) || self.backlogs.is_full(node) {
                self.forwarded.queue.push_back((node, request));
                continue;
            }
            let caller = (node, request.call);
            match request.into_request() {
                Some(request) => requests.push((caller, DurableRequest::InTerm(self.epoch, Box::new(request)))),
                None => self.respond(caller, DurableResult::Rejected(UNSUPPORTED.into())),
            }
        }
        requests
    }

    /// Records that the request `call` is on its way to this member's replica. `caller` is `None` for one of this member.
    pub(crate) fn begin_request(&mut self, call: u64, caller: Option<Caller>) {
        self.forwarded.running.insert(call, caller);
    }

    /// Records that a request has ended, and returns the caller on another member that waits for its result.
    pub(crate) fn end_request(&mut self, call: u64) -> Option<Caller> {
        self.forwarded.running.remove(&call)?
    }

    /// Sends the result of a forwarded request. It comes from the log, so it needs no lease.
    pub(crate) fn respond(&mut self, (node, call): Caller, result: DurableResult) {
        self.outbox.push((node, ToClients::Response(Response::new(call, result))));
    }

    /// Cancels the callers' requests that have not started.
    pub(super) fn cancel_requests(&mut self, callers: &impl RangeBounds<Caller>) {
        for (node, request) in mem::take(&mut self.forwarded.queue) {
            if callers.contains(&(node, request.call)) {
                self.respond((node, request.call), DurableResult::NotRun);
            } else {
                self.forwarded.queue.push_back((node, request));
            }
        }
    }

    /// Whether a member has clients with `CLIENT TRACKING`.
    pub(crate) fn has_tracking_members(&self) -> bool {
        !self.forwarded.tracking_members.is_empty()
    }

    pub(crate) fn set_change_count(&mut self, count: u64) {
        self.forwarded.change_count = count;
        if !self.begun {
            self.forwarded.first_change_count = count;
        }
    }

    /// Tells the other members with blocked commands that these keys are ready, or any key for `None`.
    pub(crate) fn on_durable_ready(&mut self, keys: Option<&Vec<ReadyKey>>) {
        for node in &self.forwarded.waiting_members {
            self.outbox.push((*node, ToClients::Ready(ReadyKeys::new(keys.cloned()))));
        }
    }

    /// Passes the changes of an entry on to subscribers and tracking clients, also to those of this member.
    pub(crate) fn on_durable_changes(&mut self, mut keys: ChangedKeys, events: EventClasses, cluster_database: u8) {
        // The previous leader has sent the notifications of its term, and the next one may send those after the end. If
        // one is missing, the counts of changes in their boundaries differ.
        if self.begun && !self.publishing.has_ended {
            for publication in publications(mem::take(&mut keys.notifications), events, cluster_database) {
                self.publish_committed(publication);
            }
        }
        if self.has_tracking_members() {
            for changes in Changes::of(keys) {
                let members = &self.forwarded.tracking_members;
                self.outbox.extend(members.iter().map(|node| (*node, ToClients::Changes(changes.clone()))));
            }
        }
    }

    /// Publishes the messages of a transaction that this member's replica has applied.
    pub(crate) fn on_published(&mut self, publications: Vec<Publication>) {
        for publication in publications {
            if self.begun && !self.publishing.has_ended {
                self.publish_committed(publication);
            } else if self.begun {
                self.publish_gap(&publication);
            }
        }
    }
}

const UNSUPPORTED: &str = "UNSUPPORTED the leader of the key's group does not support this request";
