//! The part of [`Server`] that serves data groups to a member without a replica.
//!
//! What a replica of group 0 applies goes straight to this member's clients. What a replica of a data group applies goes
//! to its leader, which passes it on to all members, and is dropped at a follower. The requests take the opposite way:
//! see `router/forwarding.rs` and `local/forwarded.rs`.

use std::mem;

use triune_transport::{GroupId, Nanos};

use super::Server;
use crate::leader::local::Effect;
use crate::leader::router::UplinkStage;
use crate::messages::{Boundary, BoundaryKind, Clock, DurableResult, FIRST_GROUP, Publication, ToClients, TxnCall};
use crate::{ChangedKeys, ReadyKey};

impl Server {
    /// Makes a coordinator's call at the leader of a data group. Returns the number of the [`Effect::Answer`] that follows.
    pub fn call(&mut self, clock: &dyn Clock, group: GroupId, call: TxnCall, timeout: Option<Nanos>) -> u64 {
        let router = &mut self.clients.router;
        router.time = clock.read();
        let number = router.submit_txn(group, call);
        self.txn_calls.insert(number, router.time.now.after(timeout.unwrap_or(Nanos::MAX)));
        self.run_until_idle(clock);
        number
    }

    /// Cancels a [`Self::call`] whose coordinator is gone. If it is delayed in a link, it then does not run after later requests
    /// of the same client.
    pub fn cancel_call(&mut self, number: u64) {
        if self.txn_calls.remove(&number).is_some() {
            self.clients.router.cancel(number);
        }
    }

    /// Delivers the results of the requests that have ended at this member. Returns whether there were any.
    #[inline]
    pub(super) fn deliver_results(&mut self) -> bool {
        let results = mem::take(&mut self.clients.router.results);
        let had_results = !results.is_empty();
        for (call, result) in results {
            self.on_durable_result(call, result);
        }
        had_results
    }

    /// Does the periodic work: time limits, and what has waited for space in a link.
    pub(super) fn tick_forwarding(&mut self) {
        let has_waiters = self.clients.has_durable_waiters();
        let router = &mut self.clients.router;
        router.expire_requests();
        router.tick_receipts();
        let now = router.time.now;
        for (call, _) in self.txn_calls.extract_if(.., |_, deadline| *deadline <= now) {
            router.cancel(call);
            router.effects.push(Effect::Answer(call, DurableResult::Unknown));
        }
        for group in router.groups() {
            router.start_forwarded(group);
            if !has_waiters {
                router.await_keys(group, false);
            }
        }
    }

    pub(super) fn on_durable_ready(&mut self, group: GroupId, keys: Option<Vec<ReadyKey>>) {
        if group != FIRST_GROUP {
            let Some(leader) = &mut self.clients.router.by_group[group].local_leader else { return };
            leader.on_durable_ready(keys.as_ref());
        }
        self.clients.on_durable_ready(keys);
    }

    pub(super) fn on_durable_changes(&mut self, group: GroupId, keys: ChangedKeys) {
        if group == FIRST_GROUP {
            self.clients.on_durable_changes(keys);
        } else {
            let events = self.clients.router.settings.keyspace_events;
            let database = self.clients.router.cluster_database();
            self.clients.router.with_leader(group, |leader, _| leader.on_durable_changes(keys, events, database));
        }
    }

    pub(super) fn on_published(&mut self, group: GroupId, publications: Vec<Publication>) {
        if group == FIRST_GROUP {
            for publication in &publications {
                self.clients.deliver(group, publication);
            }
        } else {
            self.clients.router.with_leader(group, |leader, _| leader.on_published(publications));
        }
    }

    /// Handles a message from the group's leader on another member.
    pub(super) fn on_remote_message(&mut self, group: GroupId, message: ToClients) {
        match message {
            ToClients::Response(response) => {
                if self.clients.router.take_outstanding(response.call) {
                    self.on_durable_result(response.call, response.into_result());
                }
            }
            ToClients::Ready(keys) => self.clients.on_durable_ready(keys.into_keys()),
            ToClients::Released(()) => self.on_released(group),
            ToClients::HandOver(()) => self.transfers.on_asked(&mut self.clients.router, group),
            ToClients::Layout(layout) if layout.is_valid() => self.adopt_layout(&layout),
            ToClients::Boundary(boundary) => {
                self.follow_boundary(group, boundary);
                self.clients.on_message(group, message);
            }
            message => self.clients.on_message(group, message),
        }
    }

    /// Records the leader's first and last boundaries. A data group's uplink carries requests only between them.
    fn follow_boundary(&mut self, group: GroupId, boundary: Boundary) {
        let Some(uplink) = &mut self.clients.router.by_group[group].uplink else { return };
        match boundary.kind() {
            BoundaryKind::Start | BoundaryKind::LateStart => {
                uplink.stage = UplinkStage::Started;
                self.clients.retry_unsent_calls();
            }
            BoundaryKind::End => uplink.stage = UplinkStage::Ended,
            _ => {}
        }
    }
}
