//! Says which requests of Kafka clients must not overtake each other.
//!
//! A request can be stuck at one member while its client fails over to another. It must not take effect after the
//! client's newer requests. The Kafka API calls `Op::stamp` before it logs a write, and every replica checks the stamp
//! when it applies the entry.
//!
//! A subject is the hash of a [`Kind`] and a name. A request checks some subjects: it is rejected if a later request
//! has sequenced one. Requests that both check and sequence a subject stay in order.
//!
//! Some requests need no subject, because the protocol fences them: the batches of an idempotent producer by their
//! sequence numbers, version 2 of transactions by its epochs, SyncGroup by the generation, and the acknowledgements of
//! share groups by their locks. Batches without sequence numbers have nothing that names their producer.

use std::hash::{Hash, Hasher};

use ring::digest::{Context, SHA256};

use super::Op;
use crate::transaction::{self, Action, Producer};
use crate::wire::OffsetCommitRequest;
use crate::{RequestStamp, consumer_group, share};

/// The kinds of subjects. Their order is part of the hashes.
#[derive(Clone, Copy, Hash)]
enum Kind {
    /// The producer that has a transactional id.
    Holder,
    /// The beginning and the end of one producer's transactions.
    Transaction,
    /// The abort of one producer's transaction.
    Abort,
    /// The offsets that one producer commits for a consumer group in its transactions.
    PendingOffsets,
    /// A member of a consumer group or share group, by its member id.
    Member,
    /// A member of a consumer group, by its instance id.
    Instance,
    /// The offsets that one member commits, or that a consumer outside the consumer group commits for one partition.
    Offset,
    /// All offsets of a consumer group or share group, as administrators change them.
    Offsets,
    /// The settings of a share group or consumer group.
    ShareSettings,
    /// The creation or deletion of a topic.
    Topic,
    /// The deletion of a topic.
    Deletion,
    /// The settings of a topic, or those of the brokers.
    TopicSettings,
    /// The deletion of all records of a partition.
    Records,
    /// One client quota.
    Quota,
}

impl Op {
    /// Returns the stamp for a client's request, if it needs one. The caller fills in `seen` and `connection`.
    pub fn stamp(&self) -> Option<RequestStamp> {
        let mut stamp = RequestStamp::default();
        match self {
            Self::Transaction(op) => of_transaction(&mut stamp, op),
            // A late batch of an aborted transaction must not enter the producer's next one. Version 2 prevents that
            // itself, with a new epoch for each transaction.
            Self::ProduceAs(sender, appends) if !sender.v2 => {
                let producer = appends.iter().find_map(|append| Producer::of(&append.batch))?;
                stamp.checked.push(subject(Kind::Abort, (&sender.transactional_id, producer.id, producer.epoch)));
            }
            Self::ConsumerGroup(op) => of_consumer_group(&mut stamp, op),
            Self::Share(op) => match &**op {
                share::Op::Heartbeat(it) => {
                    order(&mut stamp, Kind::Member, (&it.request.group_id, &it.request.member_id))
                }
                share::Op::Configure(it) => order(&mut stamp, Kind::ShareSettings, &it.group_id),
                share::Op::Reset(_) | share::Op::Delete(_) => order(&mut stamp, Kind::Offsets, op.group_id()),
                share::Op::Start(_) | share::Op::Hold(_) | share::Op::Acquire(_) | share::Op::Acknowledge(_) => {}
            },
            // Creations do not reject each other: many clients may create a topic concurrently, and must all learn that
            // it exists. Only a later deletion rejects a creation.
            Self::CreateTopics(topics) => {
                stamp.checked.extend(topics.iter().map(|topic| subject(Kind::Deletion, &topic.name)));
                stamp.sequenced.extend(topics.iter().map(|topic| subject(Kind::Topic, &topic.name)));
            }
            Self::DeleteTopics(names) => {
                for name in names {
                    order(&mut stamp, Kind::Topic, name);
                }
                stamp.sequenced.extend(names.iter().map(|name| subject(Kind::Deletion, name)));
            }
            Self::AlterTopics(changes) => {
                for change in changes {
                    order(&mut stamp, Kind::TopicSettings, &change.name);
                }
                stamp.checked.extend(changes.iter().map(|change| subject(Kind::Deletion, &change.name)));
            }
            Self::DeleteRecords(deletions) => {
                // A deletion below an offset has the same effect whenever it arrives.
                for deletion in deletions.iter().filter(|deletion| deletion.below.is_none()) {
                    order(&mut stamp, Kind::Records, (&deletion.topic, deletion.partition));
                }
            }
            // The empty name represents the brokers, because no topic has it.
            Self::AlterBrokers(_) => order(&mut stamp, Kind::TopicSettings, ""),
            Self::AlterQuotas(changes) => {
                for change in changes {
                    order(&mut stamp, Kind::Quota, prost::Message::encode_to_vec(&change.key));
                }
            }
            _ => {}
        }
        stamp.sequenced.truncate(SEQUENCED_MAX);
        (stamp != RequestStamp::default()).then_some(stamp)
    }

    /// Whether a client sends all requests about these subjects through one connection at a time. Such a request has
    /// seen enough if it has seen what preceded that connection's last response.
    pub fn has_one_connection(&self) -> bool {
        matches!(self, Self::Transaction(op) if !matches!(op.action, Action::CommitOffsets(_)))
    }

    /// Whether Kafka accepts this request at every broker, so that a client may send each one to another member. The
    /// other requests go to a coordinator or a partition's leader, and clients retry those after a rejection.
    pub(crate) fn goes_to_any_broker(&self) -> bool {
        match self {
            Self::CreateTopics(_)
            | Self::DeleteTopics(_)
            | Self::AlterTopics(_)
            | Self::AlterBrokers(_)
            | Self::AlterQuotas(_) => true,
            Self::Share(op) => matches!(**op, share::Op::Configure(_)),
            _ => false,
        }
    }
}

/// Adds the subjects of a Kafka transaction's operation. They include the epoch, so a fenced producer cannot delay its
/// successor, and learns that it is fenced.
fn of_transaction(stamp: &mut RequestStamp, op: &transaction::Op) {
    let producer = (&op.transactional_id, op.producer.id, op.producer.epoch);
    match &op.action {
        Action::Init { .. } => order(stamp, Kind::Holder, &op.transactional_id),
        Action::CommitOffsets(request) => {
            order(stamp, Kind::PendingOffsets, (producer, &request.group_id));
            if !op.v2 {
                stamp.checked.push(subject(Kind::Abort, producer));
            }
        }
        // Version 2 has a new epoch for each transaction, which fences late requests.
        _ if op.v2 => {}
        _ => {
            order(stamp, Kind::Transaction, producer);
            // Only an abort must reject the batches and offsets that are still in flight. Before a commit, the client
            // has waited for all of them.
            if op.aborts() {
                stamp.sequenced.push(subject(Kind::Abort, producer));
            }
        }
    }
}

/// Adds the subjects of a consumer group's operation.
fn of_consumer_group(stamp: &mut RequestStamp, op: &consumer_group::Op) {
    let id = op.group_id();
    match op {
        consumer_group::Op::Join(join) => {
            of_member(stamp, id, &join.request.member_id, join.request.group_instance_id.as_deref());
        }
        consumer_group::Op::Heartbeat(heartbeat) => {
            of_member(stamp, id, &heartbeat.request.member_id, heartbeat.request.instance_id.as_deref());
        }
        consumer_group::Op::Leave(request) => {
            for member in &request.members {
                of_member(stamp, id, &member.member_id, member.group_instance_id.as_deref());
            }
        }
        consumer_group::Op::Commit(request) => of_commit(stamp, request),
        consumer_group::Op::Delete(_) | consumer_group::Op::DeleteOffsets(_) => order(stamp, Kind::Offsets, id),
        _ => {}
    }
}

/// Keeps the requests of one consumer in order, by whichever of its two ids it has.
fn of_member(stamp: &mut RequestStamp, consumer_group: &str, member_id: &str, instance_id: Option<&str>) {
    for (kind, name) in [(Kind::Member, member_id), (Kind::Instance, instance_id.unwrap_or_default())] {
        if !name.is_empty() {
            order(stamp, kind, (consumer_group, name));
        }
    }
}

fn of_commit(stamp: &mut RequestStamp, OffsetCommitRequest { group_id, member_id, topics, .. }: &OffsetCommitRequest) {
    if !member_id.is_empty() {
        // A commit does not share the subject of the member's heartbeats. Some clients send those through another
        // connection, and the two would reject each other.
        return order(stamp, Kind::Offset, (group_id, member_id));
    }
    // The commit comes from outside the consumer group, as from an administrator. An older deletion of offsets must not
    // undo it.
    stamp.sequenced.push(subject(Kind::Offsets, group_id));
    for topic in topics {
        // A name is hashed once, however many partitions follow it.
        let name = subject(Kind::Offset, (group_id, &topic.name));
        for partition in &topic.partitions {
            order(stamp, Kind::Offset, (name, partition.partition_index));
        }
    }
}

/// Keeps all requests about this subject in order.
fn order(stamp: &mut RequestStamp, kind: Kind, name: impl Hash) {
    let subject = subject(kind, name);
    stamp.checked.push(subject);
    stamp.sequenced.push(subject);
}

/// Returns the subject for a name. The hash is cryptographic, so that no client can choose a name that delays another
/// client.
fn subject(kind: Kind, name: impl Hash) -> u64 {
    let mut hasher = Sha256(Context::new(&SHA256));
    (kind, name).hash(&mut hasher);
    hasher.finish()
}

/// Feeds anything that implements [`Hash`] into SHA-256.
struct Sha256(Context);

impl Hasher for Sha256 {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        self.0.clone().finish().as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

/// The maximum number of sequence numbers of one request, which must not displace those of all other clients. It covers
/// the largest deletion of topics.
const SEQUENCED_MAX: usize = 2048;
