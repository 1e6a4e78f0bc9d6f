//! One member of a consumer group under KIP-848. `consumer.rs` moves it towards its target assignment.
//!
//! A partition is in the consumer's `target` when the assignor has chosen it, `assigned` once the consumer was told to
//! read it, and `revoking` from when the consumer was told to stop until it confirms that.
//!
//! A group can have members of both protocols. A member that speaks the classic protocol is then a `Consumer` too, and
//! keeps the protocols of its JoinGroup in `Extras`.

use std::collections::BTreeSet;

use super::assignor::{Partition, Partitions};
use super::op::{Heartbeat, Matches, shortened};
use crate::wire::{
    ConsumerGroupHeartbeatRequest as Request, DecodeError, JoinGroupRequestProtocol, Reader, Wire, Writer, messages,
};

messages! {
    /// The row of one consumer.
    pub(super) struct Consumer {
        instance_id: Option<String>,
        rack_id: Option<String>,
        client_id: String,
        client_host: String,
        rebalance_timeout_ms: i32,
        /// The topics that the consumer subscribes to, by name or by pattern.
        topics: BTreeSet<String>,
        assignor: Option<String>,
        epoch: i32,
        /// The epoch in the consumer's last request. It resends it if the response was lost.
        known_epoch: i32,
        /// The consumer has lost no partition since the end of this epoch, so commits of all later epochs are safe.
        revoked_epoch: i32,
        target: Partitions,
        assigned: Partitions,
        revoking: Partitions,
        extras: Option<Extras>,
    }
}

messages! {
    /// The additional state of a consumer that has a pattern, or that speaks the classic protocol.
    pub(super) struct Extras {
        /// The topics that the consumer names in addition to its pattern.
        named: BTreeSet<String>,
        matches: Matches,
        /// The protocols of the consumer's JoinGroup. Empty unless it speaks the classic protocol.
        protocols: Vec<JoinGroupRequestProtocol>,
        session_timeout_ms: i32,
    }
}

/// A flag indicates whether the extras follow.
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

    /// Returns the extras if the consumer speaks the classic protocol.
    pub(super) fn classic(&self) -> Option<&Extras> {
        self.extras().filter(|extras| !extras.protocols.is_empty())
    }

    /// Whether this is the typed client inside a member.
    pub(super) fn is_embedded(&self) -> bool {
        self.client_host == EMBEDDED_HOST
    }

    /// Whether another member may take its instance id. A classic member does not announce its restart.
    pub(super) fn is_replaceable(&self) -> bool {
        self.epoch == RESTART || self.classic().is_some()
    }

    /// Returns the extras if the consumer subscribes by a pattern.
    pub(super) fn with_pattern(&self) -> Option<&Extras> {
        self.extras().filter(|extras| !extras.matches.pattern.is_empty())
    }

    /// Returns the topics that the consumer subscribes to by name.
    pub(super) fn named(&self) -> &BTreeSet<String> {
        self.with_pattern().map_or(&self.topics, |extras| &extras.named)
    }

    /// Returns the size of the pattern and of the classic metadata. Growth is checked against the memory limit.
    pub(super) fn extra_bytes(&self) -> usize {
        self.extras().map_or(0, |it| {
            it.matches.pattern.len() + it.protocols.iter().map(|offer| offer.metadata.len()).sum::<usize>()
        })
    }

    /// Whether the consumer has reached this epoch and its whole target.
    pub(super) fn is_at(&self, group_epoch: i32) -> bool {
        self.epoch == group_epoch && self.assigned.len() == self.target.len()
    }

    pub(super) fn owns(&self, partition: &Partition) -> bool {
        self.assigned.contains(partition) || self.revoking.contains(partition)
    }

    /// Returns the consumer after a heartbeat. A field that the request omits keeps its value.
    pub(super) fn updated(
        mut self,
        Heartbeat { request, client_id, client_host, matches }: &Heartbeat,
        group_epoch: i32,
    ) -> Self {
        if request.member_epoch == JOIN {
            self.epoch = JOIN;
            self.revoked_epoch = group_epoch;
            self.assignor = None;
            self.client_id = shortened(client_id).into();
            self.client_host = client_host.clone();
            self.instance_id.clone_from(&request.instance_id);
            self.topics = BTreeSet::new();
            self.extras = None;
        }
        // -1 means that the timeout is unchanged.
        if request.rebalance_timeout_ms >= 0 {
            self.rebalance_timeout_ms = request.rebalance_timeout_ms;
        }
        if has_subscription(request) || self.with_pattern().is_some() {
            self.subscribe(request, matches);
        }
        let rack_id = request.rack_id.clone().or(self.rack_id);
        let assignor = request.server_assignor.clone().or(self.assignor);
        Self { rack_id, assignor, known_epoch: request.member_epoch, ..self }
    }

    /// Recomputes `topics` from the names and the pattern's matches. `found` has the matches that the broker has sent.
    fn subscribe(&mut self, request: &Request, found: &Matches) {
        let named = request
            .subscribed_topic_names
            .as_ref()
            .map_or_else(|| self.named().clone(), |names| names.iter().cloned().collect());
        let mut matches = self.extras.take().unwrap_or_default().matches;
        if let Some(pattern) = &request.subscribed_topic_regex {
            matches = Matches { pattern: pattern.clone(), topics: Vec::new() };
        }
        // The broker finds the matches before the heartbeat is logged. They are ignored if they are for another
        // pattern.
        if found.pattern == matches.pattern {
            matches.clone_from(found);
        }
        self.topics = named.iter().chain(&matches.topics).cloned().collect();
        self.extras = (!matches.pattern.is_empty()).then(|| Extras { named, matches, ..Extras::default() });
    }

    /// Revokes the partitions that are not in the target. Returns whether the client has released all of them. `owned`
    /// is what the client says it has, or `None` if its request leaves that out.
    pub(super) fn revoke(&mut self, owned: Option<&Partitions>) -> bool {
        let is_released =
            |revoking: &Partitions| revoking.is_empty() || owned.is_some_and(|owned| owned.is_disjoint(revoking));
        // An earlier revocation must be confirmed before the next one begins.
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

/// The epoch in a request with which a consumer joins.
pub(super) const JOIN: i32 = 0;
/// The epoch in a request with which a consumer leaves.
pub(super) const LEAVE: i32 = -1;
/// The epoch in a request with which a static consumer leaves temporarily.
pub(super) const RESTART: i32 = -2;
/// The `client_host` of the typed client. No other client can claim it, because the broker fills that field in.
pub(crate) const EMBEDDED_HOST: &str = "embedded";

pub(super) const fn has_subscription(request: &Request) -> bool {
    request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some()
}
