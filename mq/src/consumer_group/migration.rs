//! Consumer groups with members of both protocols, so that an application can switch in a rolling restart.
//!
//! ```text
//! classic protocol ── a consumer joins a stable group ─▶ KIP-848 ── only classic members remain ─▶ classic protocol
//! ```
//! Under KIP-848, the coordinator assigns partitions to the classic members too, and none of them leads:
//!
//! | request   | meaning                                                                             |
//! |-----------|-------------------------------------------------------------------------------------|
//! | JoinGroup | reports the subscription and the owned partitions. The generation is its own epoch. |
//! | SyncGroup | returns the assignment                                                              |
//! | Heartbeat | asks the member to join whenever that would move it towards its target              |
//!
//! Source: KIP-848, "Supporting Online Consumer Group Upgrade".
//!
//! The methods belong to `ConsumerGroup`, and `classic.rs` and `consumer.rs` call them. `members` has the members while
//! the group uses the classic protocol, and `consumers` has all of them under KIP-848.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::assignor::{Partition, Partitions};
use super::classic::{ConsumerGroup, MEMBERS_MAX, Member, is_well_formed, member_id, update};
use super::consumer::{SUBSCRIPTIONS_MAX, by_topic};
use super::consumer_state::{Consumer, Extras, JOIN};
use super::op::{ConsumerGroupReply, Entry, Heartbeat, Join, Phase};
use super::rows::{Budget, Key, Rows};
use crate::wire::{
    ErrorCode, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse, TopicPartitions,
    from_versioned, messages, to_versioned,
};

messages! {
    /// The metadata of a classic member whose protocol type is `consumer`.
    pub(super) struct ClassicSubscription {
        topics: Vec<String>,
        user_data: Bytes,
        owned [1..]: Vec<TopicPartitions>,
    }

    pub(super) struct ClassicAssignment {
        assigned: Vec<TopicPartitions>,
        user_data: Bytes,
    }
}

impl ConsumerGroup {
    /// Turns the classic members into consumers that keep their partitions. After an error, nothing has changed.
    pub(super) fn upgrade(
        &mut self,
        rows: &mut Rows,
        entry: Entry<'_>,
        heartbeat: &Heartbeat,
    ) -> Result<(), ErrorCode> {
        if heartbeat.request.member_epoch != JOIN {
            return Err(ErrorCode::UNKNOWN_MEMBER_ID);
        } else if self.header.phase != Phase::Stable {
            // During a rebalance, only the members know who owns what. The client retries.
            return Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);
        } else if !self.is_readable() || !ASSIGNORS.contains(&&*self.header.protocol) {
            // Only the members understand their subscriptions and assignments, so the coordinator cannot take over.
            return Err(ErrorCode::GROUP_ID_NOT_FOUND);
        }

        let consumers = self.active().map(|(id, member)| Some((id.clone(), self.to_consumer(member, entry)?)));
        let consumers: BTreeMap<_, _> = consumers.collect::<Option<_>>().ok_or(ErrorCode::GROUP_ID_NOT_FOUND)?;
        let subscriptions: usize = consumers.values().map(|consumer| consumer.topics.len()).sum();
        if consumers.len() >= MEMBERS_MAX || subscriptions >= SUBSCRIPTIONS_MAX {
            return Err(ErrorCode::GROUP_MAX_SIZE_REACHED);
        }
        rows.check_capacity(&self.id, Budget::Members, ErrorCode::GROUP_MAX_SIZE_REACHED)?;
        for id in std::mem::take(&mut self.members).keys() {
            rows.delete(&self.id, Key::Member(id));
        }
        for (id, consumer) in &consumers {
            rows.put(&self.id, Key::Consumer(id), consumer);
        }
        // The new consumer's heartbeat looks the topics up, and so starts the next epoch.
        let topics = self.topics.insert(BTreeMap::new());
        rows.put(&self.id, Key::Topics, topics);
        self.consumers = consumers;
        self.header.leader = String::new();
        Ok(())
    }

    /// Starts a classic rebalance if only classic members remain. Returns whether it did.
    pub(super) fn downgrade(&mut self, rows: &mut Rows) -> bool {
        if self.consumers.is_empty() || self.consumers.values().any(|consumer| consumer.classic().is_none()) {
            return false;
        }
        for (id, consumer) in std::mem::take(&mut self.consumers) {
            let Consumer { instance_id, client_id, client_host, rebalance_timeout_ms, extras, .. } = consumer;
            let Extras { protocols, session_timeout_ms, .. } = extras.unwrap_or_default();
            let member = Member { instance_id, client_id, client_host, protocols, ..Member::default() };
            rows.delete(&self.id, Key::Consumer(&id));
            self.insert(rows, &id, Member { session_timeout_ms, rebalance_timeout_ms, ..member });
        }
        rows.delete(&self.id, Key::Topics);
        self.topics = None;
        self.header.phase = Phase::PreparingRebalance;
        true
    }

    /// Applies a classic JoinGroup to a consumer group that runs under KIP-848.
    pub(super) fn join_consumers(
        &mut self,
        rows: &mut Rows,
        join: &Join,
        entry: Entry<'_>,
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        let request = &join.request;
        let is_new = join.request.member_id.is_empty();
        let (known_id, old) = self.find_joining(join)?.map(|(id, old)| (id.clone(), old.clone())).unzip();
        let subscription =
            self.subscription_of(request, known_id.as_ref()).ok_or(ErrorCode::INCONSISTENT_GROUP_PROTOCOL)?;

        let id = if is_new { member_id(&join.client_id, entry.unique) } else { request.member_id.clone() };
        // KIP-394: the first step only assigns an id, with which the client rejoins.
        if is_new && join.two_steps && request.group_instance_id.is_none() {
            let error_code = ErrorCode::MEMBER_ID_REQUIRED;
            return Ok(ConsumerGroupReply::Joined(JoinGroupResponse {
                error_code,
                member_id: id,
                ..Default::default()
            }));
        }

        let mut member = Member { session_timeout_ms: request.session_timeout_ms, ..Member::default() };
        update(&mut member, join);
        let old = old.unwrap_or_else(|| Consumer { revoked_epoch: self.header.generation, ..Consumer::default() });
        let resubscribed =
            self.update_consumer(rows, known_id.as_deref(), &id, old.with_member(member, subscription.topics))?;
        self.update_target(rows, entry, &id, resubscribed);
        let (consumer, _) = self.reconcile(rows, &id, Some(&partitions(&subscription.owned, entry)))?;
        let generation_id = consumer.epoch;

        // A static member may have replaced the last consumer. The group then needs a leader, and its assignment.
        if self.downgrade(rows)
            && let Some(member) = self.members.remove(&id)
        {
            self.insert(rows, &id, Member { joined: self.next_generation(), ..member });
            return Ok(self.await_generation(&id, request));
        }
        Ok(ConsumerGroupReply::Joined(JoinGroupResponse {
            generation_id,
            protocol_type: Some(CONSUMER.into()),
            protocol_name: request.protocols.first().map(|offer| offer.name.clone()),
            member_id: id,
            ..Default::default()
        }))
    }

    /// Responds to a classic SyncGroup with the assignment that the coordinator has made.
    pub(super) fn sync_with_consumers(&self, request: &SyncGroupRequest) -> Result<ConsumerGroupReply, ErrorCode> {
        let consumer =
            self.classic_consumer(&request.member_id, request.group_instance_id.as_deref(), request.generation_id)?;
        // A member that joined just before the upgrade expects the protocol that the classic group had chosen.
        let mut offered = consumer.classic().into_iter().flat_map(|extras| &extras.protocols).map(|offer| &offer.name);
        let name = offered.find(|name| request.protocol_name.as_ref().is_none_or(|expected| expected == *name));
        Ok(ConsumerGroupReply::Synced(SyncGroupResponse {
            protocol_type: Some(CONSUMER.into()),
            protocol_name: Some(name.ok_or(ErrorCode::INCONSISTENT_GROUP_PROTOCOL)?.clone()),
            assignment: consumer.classic_assignment(&self.topic_names()),
            ..Default::default()
        }))
    }

    /// Accepts only a classic member that knows its epoch.
    pub(super) fn classic_consumer(
        &self,
        id: &str,
        instance_id: Option<&str>,
        epoch: i32,
    ) -> Result<&Consumer, ErrorCode> {
        match self.find_consumer(id, instance_id) {
            Some((owner, _)) if owner != id => Err(ErrorCode::FENCED_INSTANCE_ID),
            Some((_, it)) if it.classic().is_some() => {
                if it.epoch == epoch {
                    Ok(it)
                } else {
                    Err(ErrorCode::ILLEGAL_GENERATION)
                }
            }
            _ => Err(ErrorCode::UNKNOWN_MEMBER_ID),
        }
    }

    /// Whether a JoinGroup would move this classic member towards its target.
    pub(super) fn must_join(&self, consumer: &Consumer) -> bool {
        consumer.epoch != self.header.generation || !self.free_for(consumer).is_empty()
    }

    /// Lists the topics of all members. Returns `None` if the subscription of one cannot be read.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let mut topics: BTreeSet<_> = self.consumers.values().flat_map(|it| &it.topics).cloned().collect();
        let is_readable = self.is_readable();
        for (_, member) in self.active() {
            let offer = member.protocols.first().filter(|_| is_readable)?;
            topics.extend(from_versioned::<ClassicSubscription>(&offer.metadata)?.topics);
        }
        Some(topics)
    }

    /// Whether the metadata and assignments have a known format, and can be decoded in a few milliseconds.
    fn is_readable(&self) -> bool {
        let size =
            |it: &Member| it.assignment.len() + it.protocols.iter().map(|offer| offer.metadata.len()).sum::<usize>();
        self.header.protocol_type == CONSUMER && self.members.values().map(size).sum::<usize>() <= READABLE_BYTES_MAX
    }

    /// Converts a classic member. Returns `None` if its subscription or its assignment cannot be decoded.
    fn to_consumer(&self, member: &Member, entry: Entry<'_>) -> Option<Consumer> {
        let subscription: ClassicSubscription = from_versioned(member.metadata(&self.header.protocol)?)?;
        let assignment = if member.assignment.is_empty() {
            ClassicAssignment::default()
        } else {
            from_versioned(&member.assignment)?
        };
        let assigned = partitions(&assignment.assigned, entry);
        let epoch = self.header.generation;
        // A cooperative member releases partitions only after the rebalance that revoked them.
        let revoking = &partitions(&subscription.owned, entry) - &assigned;
        let consumer = Consumer {
            epoch,
            revoked_epoch: epoch,
            target: assigned.clone(),
            assigned,
            revoking,
            ..Consumer::default()
        };
        Some(consumer.with_member(member.clone(), subscription.topics))
    }

    /// Finds the consumer that a JoinGroup comes from or replaces. An unknown member id counts as new, because the
    /// first step of a join stores nothing.
    fn find_joining(&self, join: &Join) -> Result<Option<(&String, &Consumer)>, ErrorCode> {
        let id = &join.request.member_id;
        let instance_id = join.request.group_instance_id.as_deref();
        match self.find_consumer(id, instance_id) {
            // In the classic protocol the newer owner of an instance id always wins, as after a crash.
            found if id.is_empty() => Ok(found),
            // The coordinator cannot have issued this id: it is too long, or belongs to a static member, which is
            // stored in its first step.
            None if id.len() > MEMBER_ID_BYTES_MAX || instance_id.is_some() => Err(ErrorCode::UNKNOWN_MEMBER_ID),
            // A running consumer of KIP-848 has the id, or another member has taken over the instance id.
            Some((owner, it)) if !it.is_replaceable() || owner != id => Err(ErrorCode::FENCED_INSTANCE_ID),
            found => Ok(found),
        }
    }

    /// Decodes the subscription of a JoinGroup, or returns `None` if the member is incompatible. The classic members
    /// must keep an assignor in common, for the time when they are alone again.
    fn subscription_of(&self, request: &JoinGroupRequest, known_id: Option<&String>) -> Option<ClassicSubscription> {
        let others =
            || self.consumers.iter().filter(|(id, _)| Some(*id) != known_id).filter_map(|(_, it)| it.classic());
        let is_common = |name: &str| others().all(|other| other.protocols.iter().any(|offer| offer.name == name));
        let is_valid = is_well_formed(request)
            && request.protocol_type == CONSUMER
            && request.protocols.iter().any(|offer| is_common(&offer.name));
        let offer = request.protocols.first().filter(|offer| is_valid && ASSIGNORS.contains(&&*offer.name))?;
        from_versioned(&offer.metadata)
    }
}

impl Consumer {
    /// Encodes the assigned partitions as a classic group leader would.
    pub(super) fn classic_assignment(&self, names: &BTreeMap<u128, &String>) -> Bytes {
        let assigned = by_topic(&self.assigned).filter_map(|topic| {
            Some(TopicPartitions { name: names.get(&topic.topic_id)?.to_string(), partitions: topic.partitions })
        });
        to_versioned(ASSIGNMENT_VERSION, &ClassicAssignment { assigned: assigned.collect(), user_data: Bytes::new() })
    }

    fn with_member(self, member: Member, topics: Vec<String>) -> Self {
        let Member { instance_id, client_id, client_host, session_timeout_ms, rebalance_timeout_ms, protocols, .. } =
            member;
        let extras = Some(Extras { protocols, session_timeout_ms, ..Extras::default() });
        let topics = topics.into_iter().collect();
        Self { instance_id, client_id, client_host, rebalance_timeout_ms, topics, extras, assignor: None, ..self }
    }
}

fn partitions(topics: &[TopicPartitions], entry: Entry<'_>) -> Partitions {
    let known = topics.iter().filter_map(|topic| Some(((entry.topic)(&topic.name)?.id, &topic.partitions)));
    known.flat_map(|(topic_id, indexes)| indexes.iter().map(move |&index| Partition { topic_id, index })).collect()
}

pub(super) const CONSUMER: &str = "consumer";
/// The assignors of the standard clients. Others, such as that of Kafka Streams, need data that only their leader has.
const ASSIGNORS: [&str; 5] = ["range", "roundrobin", "sticky", "cooperative-sticky", "RoundRobinAssigner"];
/// The maximum number of bytes of metadata and assignments that are decoded for one consumer group while an entry is
/// applied.
const READABLE_BYTES_MAX: usize = 4 << 20;
/// The longest member id that is accepted. It is longer than any that the coordinator issues.
const MEMBER_ID_BYTES_MAX: usize = 512;

/// The version in which a classic consumer gets its assignment.
const ASSIGNMENT_VERSION: i16 = 0;
