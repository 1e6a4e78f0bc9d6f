//! What the coordinator of a cross-store transaction does for the queue's data groups.
//!
//! Group 0 decides the transaction, and sends each data group its records as a message, which that group cannot reject.
//! So the coordinator runs [`check_capacity`] before the commit, and [`delivered`] after it. Both are asynchronous,
//! and reach the member through its `MemberClient`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use triune_member::api::RequestError;
use triune_member::placement::{DATA_VOTERS, is_data_group};
use triune_member::store::Engine;
use triune_member::{MemberClient, Topology};
use triune_transport::GroupId;

use super::MqStore;
use super::requests::{self, QueueCall, RecordOffsets};
use crate::{DATA_GROUPS_MAX, Decided, Publish, Step, TopicDescription, Txn, partition_for_key};

/// Returns the value for [`Txn::replication_factor`]: three, or the number of members of a smaller cluster.
///
/// It is 0 while this member does not know the members yet.
pub(super) fn default_replication_factor(member_client: &MemberClient) -> u32 {
    let topology = member_client.topology();
    let started = topology.borrow().members.iter().filter(|member| member.is_started()).count();
    started.min(DATA_VOTERS) as u32
}

/// Waits until the data groups that may get a record of either branch have a leader, and checks that they have disk space.
///
/// Call it before the commit, because they must accept what group 0 has decided. Records for a group without a leader
/// would fill the outbox of group 0, which all transactions share.
///
/// # Errors
/// [`RequestError::NoSpace`] if a data group has no capacity for records, [`RequestError::NoLeader`] if it has no leader
/// for 8 s, or the error of a read. Nothing has changed.
pub(super) async fn check_capacity(member_client: &MemberClient, txn: &Txn) -> Result<(), RequestError> {
    let mut topology = member_client.topology();
    if are_all_ready(&topology.borrow()) {
        return Ok(());
    }

    let records: Vec<_> = txn.all_steps().filter_map(Step::as_publish).collect();
    let names = records.iter().map(|record| record.topic.clone()).collect();
    let topics = requests::describe_topics(names).local().send(member_client).await?;
    let mut groups = BTreeSet::new();
    for (record, topic) in records.into_iter().zip(topics) {
        // The groups of a topic that the transaction creates are not known yet.
        let Ok(topic) = topic else { continue };
        groups.extend(possible_groups(record, &topic));
    }

    let all_led = topology.wait_for(|topology| groups.iter().all(|group| is_led(topology, *group)));
    let waited =
        timeout(Duration::from_nanos(MqStore::PROPERTIES.wait_max.0), all_led).await.or(Err(RequestError::NoLeader))?;
    let has_space = waited.or(Err(RequestError::Stopped))?.short.is_disjoint(&groups);
    if has_space { Ok(()) } else { Err(RequestError::NoSpace) }
}

/// Whether every data group has a leader and disk space. The usual transaction then need not check its topics.
fn are_all_ready(topology: &Topology) -> bool {
    topology.short.is_empty() && topology.placement.data_rows().all(|(group, _)| is_led(topology, group))
}

/// Whether the group has a leader. Group 0 always passes.
fn is_led(topology: &Topology, group: GroupId) -> bool {
    !is_data_group(group) || topology.leader_of(group).is_some()
}

/// Lists the groups that can get the record. Without a partition or a key, it can go to any partition.
fn possible_groups(record: &Publish, topic: &TopicDescription) -> impl Iterator<Item = GroupId> {
    let by_key = || record.key.as_ref().map(|key| partition_for_key(key, topic.partitions));
    let partitions = match record.partition.or_else(by_key) {
        Some(index) => index..=index,
        None => 0..=topic.partitions - 1,
    };
    // Partitions are assigned round-robin, so further ones add no group.
    let partitions = partitions.filter(|index| *index >= 0).take(DATA_GROUPS_MAX as usize);
    partitions.map(|index| GroupId(topic.placement.group_of(index)))
}

/// Waits until every client can read the records and offsets of a committed transaction. Fills in the offset of each
/// record. If all steps were in group 0, it returns immediately.
///
/// # Errors
/// [`RequestError::TimedOut`] if a group has not applied its steps within 8 s, and [`RequestError::Unknown`] if this
/// member cannot tell. The transaction is committed anyway, and its steps will arrive. Do not retry it.
///
/// # Cancel safety
/// Dropping the future ends only the wait.
pub(super) async fn delivered(member_client: &MemberClient, mut decided: Decided) -> Result<Decided, RequestError> {
    while let Some((group, position)) = decided.awaited() {
        let reply =
            timeout(Duration::from_nanos(MqStore::PROPERTIES.wait_max.0), arrival(member_client, group, position))
                .await;
        // The transaction is committed. Passing on the read's own error could tell the caller that nothing has changed,
        // so every error becomes `Unknown`.
        let offsets = reply.or(Err(RequestError::TimedOut))?.or(Err(RequestError::Unknown))?;
        decided.arrived(&offsets);
    }
    Ok(decided)
}

/// Reads the offset of a partition's next record linearizably. Returns `None` if the partition does not exist.
///
/// # Errors
/// [`RequestError::NotHosted`] if this member has no replica of the partition's data group, or the error of a read.
#[cfg(feature = "testing")]
pub async fn end_offset(
    member_client: &MemberClient,
    topic: &str,
    partition: i32,
) -> Result<Option<i64>, RequestError> {
    let topics = requests::describe_topics(vec![topic.into()]).linearizable().send(member_client).await?;
    let Some(found) = topics.iter().flatten().find(|found| (0..found.partitions).contains(&partition)) else {
        return Ok(None);
    };
    let group = GroupId(found.placement.group_of(partition));
    let ranges = requests::offset_ranges(topic.into()).linearizable().in_group(group).send(member_client).await?;
    Ok(ranges.first().and_then(|ranges| ranges.end_of(partition)))
}

/// Returns the two calls that replace [`Query::Arrival`](super::Query::Arrival) on a member without a replica of the
/// group. Make them sequentially: the first waits until group 0 knows that the message has arrived, and the second asks
/// the group's leader for the offsets.
pub fn remote_arrival(group: u32, position: u64) -> (QueueCall<()>, QueueCall<Option<RecordOffsets>>) {
    (
        requests::await_delivery(group, position).local(),
        requests::arrival_from_leader(position).in_group(GroupId(group)),
    )
}

/// Waits until `group` has applied the subtransaction at `position`, and returns the offsets of its records.
async fn arrival(member_client: &MemberClient, group: u32, position: u64) -> Result<RecordOffsets, RequestError> {
    // The local replica is enough: it applies only what is committed.
    match requests::arrival(position).local().in_group(GroupId(group)).send(member_client).await {
        Err(RequestError::NotHosted(_)) => {
            let (receipt, offsets) = remote_arrival(group, position);
            receipt.send(member_client).await?;
            offsets.send(member_client).await?.ok_or(RequestError::Unknown)
        }
        result => result,
    }
}
