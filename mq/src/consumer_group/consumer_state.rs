//! One member of a consumer group under KIP-848.

use std::collections::BTreeSet;

use super::assignor::{Partition, Partitions};
use super::op::{Heartbeat, Matches, shortened};
use crate::wire::{
    ConsumerGroupHeartbeatRequest as Request, DecodeError, JoinGroupRequestProtocol, Reader, Wire, Writer, messages,
};

messages! {
    pub(super) struct Consumer {
        instance_id: Option<String>,
        rack_id: Option<String>,
        client_id: String,
        client_host: String,
        rebalance_timeout_ms: i32,
        /// By name or by pattern.
        topics: BTreeSet<String>,
        assignor: Option<String>,
        epoch: i32,
        /// The epoch in its last request. It sends that one again if the response was lost.
        known_epoch: i32,
        /// It has lost no partition since the end of this epoch, so commits of all later epochs are safe.
        revoked_epoch: i32,
        target: Partitions,
        assigned: Partitions,
        revoking: Partitions,
        extras: Option<Extras>,
    }
}

messages! {
    /// For a consumer with a pattern, or one that speaks the classic protocol.
    pub(super) struct Extras {
        /// The topics that it names beside its pattern.
        named: BTreeSet<String>,
        matches: Matches,
        /// Empty unless it speaks the classic protocol.
        protocols: Vec<JoinGroupRequestProtocol>,
        session_timeout_ms: i32,
    }
}

/// A flag tells whether the extras follow.
impl Wire for Option<Extras> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let is_present: bool = reader.read()?;
        if is_present { reader.read().map(Some) } else { Ok(None) }
    }

    fn encode(&self, writer: &mut Writer) {
        self.is_some().encode(writer);
        if let Some(extras) = self {
            extras.encode(writer);
        }
    }
}

impl Consumer {
    pub(super) const fn extras(&self) -> Option<&Extras> {
        self.extras.as_ref()
    }

    pub(super) fn classic(&self) -> Option<&Extras> {
        self.extras().filter(|extras| !extras.protocols.is_empty())
    }

    /// Whether another member may take its instance id. A classic member does not announce its restart.
    pub(super) fn is_replaceable(&self) -> bool {
        self.epoch == RESTART || self.classic().is_some()
    }

    pub(super) fn with_pattern(&self) -> Option<&Extras> {
        self.extras().filter(|extras| !extras.matches.pattern.is_empty())
    }

    pub(super) fn named(&self) -> &BTreeSet<String> {
        self.with_pattern().map_or(&self.topics, |extras| &extras.named)
    }

    pub(super) fn extra_bytes(&self) -> usize {
        self.extras().map_or(0, |it| {
            it.matches.pattern.len() + it.protocols.iter().map(|offer| offer.metadata.len()).sum::<usize>()
        })
    }

    pub(super) fn is_at(&self, group_epoch: i32) -> bool {
        self.epoch == group_epoch && self.assigned.len() == self.target.len()
    }

    pub(super) fn holds(&self, partition: &Partition) -> bool {
        self.assigned.contains(partition) || self.revoking.contains(partition)
    }

    pub(super) fn updated(
        mut self,
        Heartbeat { request, client_id, client_host, matches }: &Heartbeat,
        group_epoch: i32,
    ) -> Self {
        if request.member_epoch == JOIN {
            (self.epoch, self.revoked_epoch, self.assignor) = (JOIN, group_epoch, None);
            (self.client_id, self.client_host) = (shortened(client_id).into(), client_host.clone());
            self.instance_id.clone_from(&request.instance_id);
            (self.topics, self.extras) = Default::default();
        }
        if request.rebalance_timeout_ms >= 0 {
            self.rebalance_timeout_ms = request.rebalance_timeout_ms;
        }
        if has_subscription(request) || self.with_pattern().is_some() {
            self.subscribe(request, matches);
        }
        let (rack_id, assignor) =
            (request.rack_id.clone().or(self.rack_id), request.server_assignor.clone().or(self.assignor));
        Self { rack_id, assignor, known_epoch: request.member_epoch, ..self }
    }

    fn subscribe(&mut self, request: &Request, found: &Matches) {
        let named = request
            .subscribed_topic_names
            .as_ref()
            .map_or_else(|| self.named().clone(), |names| names.iter().cloned().collect());
        let mut matches = self.extras.take().unwrap_or_default().matches;
        if let Some(pattern) = &request.subscribed_topic_regex {
            matches = Matches { pattern: pattern.clone(), topics: Vec::new() };
        }
        if found.pattern == matches.pattern {
            matches.clone_from(found);
        }
        self.topics = named.iter().chain(&matches.topics).cloned().collect();
        self.extras = (!matches.pattern.is_empty()).then(|| Extras { named, matches, ..Extras::default() });
    }

    /// Takes away what is not in the target. Returns whether the client has released all of that.
    pub(super) fn revoke(&mut self, owned: Option<&Partitions>) -> bool {
        let is_released =
            |revoking: &Partitions| revoking.is_empty() || owned.is_some_and(|owned| owned.is_disjoint(revoking));
        if !is_released(&self.revoking) {
            return false;
        }
        self.revoking = self.assigned.extract_if(.., |partition| !self.target.contains(partition)).collect();
        if !self.revoking.is_empty() {
            self.revoked_epoch = self.revoked_epoch.max(self.epoch);
        }
        // A client that never learned of these partitions would never report them as released.
        if is_released(&self.revoking) {
            self.revoking.clear();
        }
        self.revoking.is_empty()
    }
}

// Epochs with a special meaning in a request.
pub(super) const JOIN: i32 = 0;

pub(super) const LEAVE: i32 = -1;

pub(super) const RESTART: i32 = -2;

pub(super) const fn has_subscription(request: &Request) -> bool {
    request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some()
}
