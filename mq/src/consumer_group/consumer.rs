//! The membership of one consumer group under the consumer protocol (KIP-848), in which the coordinator computes the
//! assignment.
//!
//! Each change of members, subscriptions or topics starts a group epoch with a new target assignment. Each consumer
//! moves towards its target in its own heartbeats, and keeps reading the partitions that stay with it:
//!
//! ```text
//! assigned to A ─ A's heartbeat ─▶ A is revoking it ─ A reports it gone ─▶ free ─ B's heartbeat ─▶ assigned to B
//! ```
//! 1. At most one consumer has a partition assigned or is revoking it.
//! 2. A consumer enters the group's epoch only when it has nothing left to revoke.
//! 3. The header's generation is the group epoch. In a group with both protocols, the classic members are kept as
//!    consumers too (`migration.rs`).
//!
//! `coordinator.rs` passes each ConsumerGroupHeartbeat to `heartbeat`. `members` has the members under the classic
//! protocol, and `consumers` those under KIP-848.

use std::collections::BTreeMap;

use super::assignor::{self, Partition, Partitions, RANGE, Subscription, UNIFORM};
use super::classic::{ConsumerGroup, MEMBERS_MAX, NAME_BYTES_MAX, member_id};
use super::consumer_state::{Consumer, JOIN, LEAVE, RESTART, has_subscription};
use super::op::{ConsumerGroupReply, Entry, Heartbeat, Phase};
use super::rows::{Budget, Key, Rows};
use crate::wire::{
    AssignedTopic, Assignment, ConsumerGroupHeartbeatRequest as Request, ConsumerGroupHeartbeatResponse as Response,
    DescribedAssignedTopic, DescribedAssignment, DescribedConsumer, DescribedConsumerGroup, ErrorCode,
};

impl ConsumerGroup {
    /// Applies a ConsumerGroupHeartbeat. If the members are classic ones, it first converts them to consumers of
    /// KIP-848.
    pub(super) fn heartbeat(
        &mut self,
        rows: &mut Rows,
        entry: Entry<'_>,
        heartbeat: &Heartbeat,
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        validate(heartbeat)?;
        if self.members.is_empty() {
            return self.serve_consumer(rows, entry, heartbeat);
        }
        self.upgrade(rows, entry, heartbeat)?;
        // The group has changed, so the caller must store its header even if the consumer is rejected.
        let reply = self.serve_consumer(rows, entry, heartbeat).unwrap_or_else(ConsumerGroupReply::Code);
        // If the consumer was rejected, only classic members remain, and the group returns to their protocol.
        self.downgrade(rows);
        Ok(reply)
    }

    /// Lets the sender leave, or updates its subscription and moves it towards its target.
    fn serve_consumer(
        &mut self,
        rows: &mut Rows,
        entry: Entry<'_>,
        heartbeat: &Heartbeat,
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        let request = &heartbeat.request;
        let known_id = self.identify(request)?;
        let id =
            if request.member_id.is_empty() { member_id("consumer", entry.unique) } else { request.member_id.clone() };
        // A negative epoch means that the consumer leaves: -1 permanently, and -2 to restart.
        let (member_epoch, assignment) = if request.member_epoch < JOIN {
            self.depart(rows, &id, request.member_epoch);
            (request.member_epoch, None)
        } else {
            let old = known_id.as_ref().and_then(|id| self.consumers.get(id));
            let new = old.cloned().unwrap_or_default().updated(heartbeat, self.header.generation);
            let resubscribed = self.update_consumer(rows, known_id.as_deref(), &id, new)?;
            self.update_target(rows, entry, &id, resubscribed);
            // A client sends all fields when it joins, and after it has missed a response.
            let has_all_fields = has_subscription(request) && request.topic_partitions.is_some();
            let (consumer, has_changed) = self.reconcile(rows, &id, owned(request).as_ref())?;
            let assignment = || Assignment { topic_partitions: by_topic(&consumer.assigned).collect() };
            (consumer.epoch, (has_all_fields || has_changed).then(assignment))
        };

        let heartbeat_interval_ms = match self.consumers.get(&id) {
            Some(consumer) if !consumer.is_at(self.header.generation) => RECONCILING_INTERVAL_MS,
            Some(consumer) if consumer.is_embedded() => EMBEDDED_INTERVAL_MS,
            _ => HEARTBEAT_INTERVAL_MS,
        };
        Ok(ConsumerGroupReply::Heartbeat(Response {
            member_id: Some(id),
            member_epoch,
            heartbeat_interval_ms,
            assignment,
            ..Default::default()
        }))
    }

    pub(super) fn remove_consumers(&mut self, rows: &mut Rows, ids: &[String]) {
        let count = self.consumers.len();
        for id in ids {
            self.drop_consumer(rows, id);
        }
        if self.consumers.len() < count {
            let is_downgraded = self.downgrade(rows);
            if !is_downgraded {
                self.retarget(rows);
            }
        }
    }

    /// Checks the epoch of a commit or an OffsetFetch. An older one passes if the consumer has lost no partition since.
    pub(super) fn check_consumer_epoch(&self, id: &str, epoch: i32) -> Result<(), ErrorCode> {
        let consumer = self.consumers.get(id).ok_or(ErrorCode::UNKNOWN_MEMBER_ID)?;
        if epoch == consumer.epoch || (consumer.revoked_epoch < epoch && epoch < consumer.epoch) {
            Ok(())
        } else if consumer.classic().is_some() {
            Err(ErrorCode::ILLEGAL_GENERATION)
        } else {
            Err(ErrorCode::STALE_MEMBER_EPOCH)
        }
    }

    /// Finds a consumer by its instance id or, without one, by its member id.
    pub(super) fn find_consumer(&self, id: &str, instance_id: Option<&str>) -> Option<(&String, &Consumer)> {
        match instance_id {
            Some(_) => self.consumers.iter().find(|(_, consumer)| consumer.instance_id.as_deref() == instance_id),
            None => self.consumers.get_key_value(id),
        }
    }

    /// Returns the state as clients see it.
    pub(super) fn state(&self) -> String {
        let is_settled = self.consumers.values().all(|consumer| consumer.is_at(self.header.generation));
        if is_settled { format!("{:?}", self.header.phase) } else { "Reconciling".into() }
    }

    pub(super) fn topic_names(&self) -> BTreeMap<u128, &String> {
        self.topics.iter().flatten().map(|(name, topic)| (topic.id, name)).collect()
    }

    /// Describes the consumers. Returns `None` under the classic protocol.
    pub(super) fn describe_consumers(&self) -> Option<DescribedConsumerGroup> {
        self.topics.as_ref()?;
        let names = self.topic_names();
        let describe = |partitions| {
            let named = by_topic(partitions).filter_map(|AssignedTopic { topic_id, partitions }| {
                Some(DescribedAssignedTopic { topic_id, topic_name: names.get(&topic_id)?.to_string(), partitions })
            });
            DescribedAssignment { topic_partitions: named.collect() }
        };
        let members = self.consumers.iter().map(|(id, consumer)| DescribedConsumer {
            member_id: id.clone(),
            instance_id: consumer.instance_id.clone(),
            rack_id: consumer.rack_id.clone(),
            member_epoch: consumer.epoch,
            client_id: consumer.client_id.clone(),
            client_host: consumer.client_host.clone(),
            subscribed_topic_names: consumer.named().iter().cloned().collect(),
            subscribed_topic_regex: consumer.with_pattern().map(|extras| extras.matches.pattern.clone()),
            assignment: describe(&consumer.assigned),
            target_assignment: describe(&consumer.target),
            // 0 is a classic member, and 1 a consumer.
            member_type: consumer.classic().is_none().into(),
        });
        Some(DescribedConsumerGroup {
            group_id: self.id.clone(),
            group_state: self.state(),
            group_epoch: self.header.generation,
            assignment_epoch: self.header.generation,
            assignor_name: self.header.protocol.clone(),
            members: members.collect(),
            ..Default::default()
        })
    }

    /// Checks the sender's id and epoch. Returns the id under which the group already knows it.
    fn identify(&self, request: &Request) -> Result<Option<String>, ErrorCode> {
        let Some((id, consumer)) = self.find_consumer(&request.member_id, request.instance_id.as_deref()) else {
            // The search was by instance id if the request has one, so another consumer may still have the member id.
            let is_new = request.member_epoch == JOIN && !self.consumers.contains_key(&request.member_id);
            return if is_new { Ok(None) } else { Err(ErrorCode::UNKNOWN_MEMBER_ID) };
        };
        let is_other = *id != request.member_id;
        let claims_only_own = || owned(request).is_some_and(|owned| owned.iter().all(|it| consumer.owns(it)));
        match request.member_epoch {
            // A new member id may take over an instance id only if the holder has left to restart or is a classic
            // member, and if no other consumer has that member id.
            JOIN if is_other && (!consumer.is_replaceable() || self.consumers.contains_key(&request.member_id)) => {
                return Err(ErrorCode::UNRELEASED_INSTANCE_ID);
            }
            JOIN => {}
            _ if is_other => return Err(ErrorCode::FENCED_INSTANCE_ID),
            _ if consumer.classic().is_some() => return Err(ErrorCode::UNKNOWN_MEMBER_ID),
            // The consumer leaves, or has its current epoch.
            epoch if epoch < JOIN || epoch == consumer.epoch => {}
            // The consumer has missed the response with its new epoch.
            epoch if epoch == consumer.known_epoch && claims_only_own() => {}
            _ => return Err(ErrorCode::FENCED_MEMBER_EPOCH),
        }
        Ok(Some(id.clone()))
    }

    /// Lets a consumer leave. A static one that restarts keeps its partitions until its session expires.
    fn depart(&mut self, rows: &mut Rows, id: &str, epoch: i32) {
        match self.consumers.get_mut(id) {
            Some(consumer) if epoch == RESTART => {
                consumer.epoch = RESTART;
                consumer.known_epoch = RESTART;
                consumer.revoking = Partitions::new();
                rows.put(&self.id, Key::Consumer(id), consumer);
            }
            _ => self.remove_consumers(rows, &[id.to_owned()]),
        }
    }

    /// Stores a consumer in place of `known_id`. Returns whether that affects the assignment.
    pub(super) fn update_consumer(
        &mut self,
        rows: &mut Rows,
        known_id: Option<&str>,
        id: &str,
        new: Consumer,
    ) -> Result<bool, ErrorCode> {
        let old = known_id.and_then(|id| self.consumers.get(id));
        if old == Some(&new) && known_id == Some(id) {
            return Ok(false);
        }
        // Only growth is checked against the limits, so that existing consumers continue when a limit is reached.
        let grows = old.is_none_or(|old| !new.topics.is_subset(&old.topics) || new.extra_bytes() > old.extra_bytes());
        if grows {
            let others = || self.consumers.iter().filter(|(id, _)| Some(id.as_str()) != known_id);
            let subscriptions = new.topics.len() + others().map(|(_, other)| other.topics.len()).sum::<usize>();
            if others().count() >= MEMBERS_MAX || subscriptions > SUBSCRIPTIONS_MAX {
                return Err(ErrorCode::GROUP_MAX_SIZE_REACHED);
            }
            rows.check_capacity(&self.id, Budget::Members, ErrorCode::GROUP_MAX_SIZE_REACHED)?;
        }

        let resubscribed = old.is_none_or(|old| (&old.topics, &old.assignor) != (&new.topics, &new.assignor));
        self.drop_consumer(rows, known_id.unwrap_or(id));
        rows.put(&self.id, Key::Consumer(id), &new);
        self.consumers.insert(id.to_owned(), new);
        Ok(resubscribed)
    }

    /// Starts a new epoch if the subscription of consumer `id` has changed, or one of its topics has.
    pub(super) fn update_target(&mut self, rows: &mut Rows, entry: Entry<'_>, id: &str, resubscribed: bool) {
        // New partitions enlarge the stored assignments, so they wait until memory is available.
        let has_capacity = resubscribed || !rows.are_full(&self.id, Budget::Members);
        let topics_changed = if has_capacity { self.refresh_topics(entry, id) } else { false };
        if topics_changed || resubscribed {
            self.retarget(rows);
        }
    }

    /// Looks the consumer's topics up again, and returns whether one was created, deleted or enlarged.
    fn refresh_topics(&mut self, entry: Entry<'_>, id: &str) -> bool {
        let topics = self.topics.get_or_insert_default();
        let mut changed = false;
        // Classic heartbeats are not logged, so the first of the other consumers refreshes their topics.
        let is_first =
            self.consumers.iter().find(|(_, it)| it.classic().is_none()).is_some_and(|(first, _)| first == id);
        let classic = self.consumers.values().take_while(|_| is_first).filter(|it| it.classic().is_some());
        let consumers = self.consumers.get(id).into_iter().chain(classic);
        for name in consumers.flat_map(|consumer| &consumer.topics) {
            let current = (entry.topic)(name);
            let previous = match current {
                Some(topic) => topics.insert(name.clone(), topic),
                None => topics.remove(name),
            };
            changed |= current != previous;
        }
        changed
    }

    /// Starts the next group epoch, with a new target for each consumer.
    fn retarget(&mut self, rows: &mut Rows) {
        let votes = |name| self.consumers.values().filter(|it| it.assignor.as_deref() == Some(name)).count();
        self.header.protocol = if votes(RANGE) > votes(UNIFORM) { RANGE } else { UNIFORM }.into();
        self.header.protocol_type = "consumer".into();
        self.header.generation = self.next_generation();
        self.header.phase = if self.consumers.is_empty() { Phase::Empty } else { Phase::Stable };

        // Static members keep their positions when their member ids change.
        let mut consumers: Vec<_> = self.consumers.iter_mut().collect();
        consumers.sort_by(|(_, a), (_, b)| a.instance_id.cmp(&b.instance_id));
        let mut subscribers = BTreeMap::<_, Vec<_>>::new();
        let mut before = BTreeMap::new();
        for (number, (_, consumer)) in consumers.iter().enumerate() {
            for name in &consumer.topics {
                subscribers.entry(name).or_default().push(number);
            }
            before.extend(consumer.target.iter().map(|partition| (*partition, number)));
        }

        let topics = self.topics.get_or_insert_default();
        topics.retain(|name, _| subscribers.contains_key(name));
        rows.put(&self.id, Key::Topics, topics);
        let topics: Vec<Subscription> =
            subscribers.into_iter().filter_map(|(name, numbers)| Some((*topics.get(name)?, numbers))).collect();

        let owners =
            if self.header.protocol == RANGE { assignor::range(&topics) } else { assignor::uniform(&topics, &before) };
        let mut targets = BTreeMap::<_, Partitions>::new();
        for (partition, owner) in owners {
            targets.entry(owner).or_default().insert(partition);
        }
        for (number, (id, consumer)) in consumers.into_iter().enumerate() {
            let target = targets.remove(&number).unwrap_or_default();
            if target != consumer.target {
                consumer.target = target;
                rows.put(&self.id, Key::Consumer(id), consumer);
            }
        }
    }

    /// Moves a consumer towards its target. Returns it, and whether its assignment has changed.
    pub(super) fn reconcile(
        &mut self,
        rows: &mut Rows,
        id: &str,
        owned: Option<&Partitions>,
    ) -> Result<(&Consumer, bool), ErrorCode> {
        let (id, mut consumer) = self.consumers.remove_entry(id).ok_or(ErrorCode::UNKNOWN_MEMBER_ID)?;
        let mut has_changed = false;
        if !consumer.is_at(self.header.generation) {
            let before = consumer.clone();
            let has_released_all = consumer.revoke(owned);
            if has_released_all {
                consumer.assigned.extend(self.free_for(&consumer));
                consumer.epoch = self.header.generation;
            }
            has_changed = consumer.assigned != before.assigned;
            if consumer != before {
                rows.put(&self.id, Key::Consumer(&id), &consumer);
            }
        }
        Ok((self.consumers.entry(id).or_insert(consumer), has_changed))
    }

    /// Returns the partitions of a consumer's target that no consumer has assigned or is revoking.
    pub(super) fn free_for(&self, consumer: &Consumer) -> Partitions {
        let mut free = &consumer.target - &consumer.assigned;
        if !free.is_empty() {
            for partition in self.consumers.values().flat_map(|other| other.assigned.iter().chain(&other.revoking)) {
                free.remove(partition);
            }
        }
        free
    }

    fn drop_consumer(&mut self, rows: &mut Rows, id: &str) {
        if self.consumers.remove(id).is_some() {
            rows.delete(&self.id, Key::Consumer(id));
        }
    }
}

fn has_pattern(request: &Request) -> bool {
    request.subscribed_topic_regex.as_ref().is_some_and(|pattern| !pattern.is_empty())
}

fn validate(Heartbeat { request, .. }: &Heartbeat) -> Result<(), ErrorCode> {
    if request.server_assignor.as_deref().is_some_and(|name| ![UNIFORM, RANGE].contains(&name)) {
        return Err(ErrorCode::UNSUPPORTED_ASSIGNOR);
    }
    let is_complete = match request.member_epoch {
        JOIN => {
            request.rebalance_timeout_ms >= 0
                && (request.subscribed_topic_names.is_some() || has_pattern(request))
                && request.topic_partitions.as_ref().is_some_and(Vec::is_empty)
        }
        RESTART => request.instance_id.is_some(),
        epoch => epoch >= LEAVE,
    };
    let mut names = request.instance_id.iter().chain(&request.rack_id).chain([&request.member_id]);
    if is_complete && names.all(|name| name.len() <= NAME_BYTES_MAX) { Ok(()) } else { Err(ErrorCode::INVALID_REQUEST) }
}

/// Returns the partitions that the client says it owns, or `None` if the request leaves them out.
fn owned(request: &Request) -> Option<Partitions> {
    let topics = request.topic_partitions.as_ref()?.iter();
    Some(topics.flat_map(|it| it.partitions.iter().map(|&index| Partition { topic_id: it.topic_id, index })).collect())
}

pub(super) fn by_topic(partitions: &Partitions) -> impl Iterator<Item = AssignedTopic> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for partition in partitions {
        topics.entry(partition.topic_id).or_default().push(partition.index);
    }
    topics.into_iter().map(|(topic_id, partitions)| AssignedTopic { topic_id, partitions })
}

/// Kafka's default for `group.consumer.session.timeout.ms`.
pub(super) const SESSION_TIMEOUT_MS: i32 = 45_000;
/// Kafka's default for `group.consumer.heartbeat.interval.ms`.
pub(crate) const HEARTBEAT_INTERVAL_MS: i32 = 5_000;
/// The session timeout of the typed client. It can be short: that client never has to find another broker, and each
/// election restarts all sessions.
pub(super) const EMBEDDED_SESSION_MS: i32 = 10_000;
const EMBEDDED_INTERVAL_MS: i32 = 2_000;
/// The interval of a consumer that has not reached its target. A released partition is unread until its next owner
/// sends a heartbeat.
const RECONCILING_INTERVAL_MS: i32 = 1_000;
/// The maximum number of pairs of a consumer and a topic in one consumer group. Each new target costs time in
/// proportion to them.
pub(super) const SUBSCRIPTIONS_MAX: usize = 100_000;
