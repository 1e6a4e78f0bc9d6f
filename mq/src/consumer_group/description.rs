//! The members of a consumer group with their partitions, for the console.

use super::migration::{CONSUMER, ClassicAssignment};
use crate::wire::{DescribedGroup, DescribedGroupMember, DescribedShareGroup, DescribedShareMember, from_versioned};

/// The members of one consumer group, under either protocol, or of one share group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerGroupDescription {
    /// Kafka's name for the state, such as `Stable`.
    pub state: String,
    /// The name of the assignor. It is empty during a rebalance.
    pub assignor: String,
    /// The members, in the order of their ids.
    pub members: Vec<MemberDescription>,
}

/// One member in a [`ConsumerGroupDescription`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDescription {
    /// The id that it has in the consumer group.
    pub id: String,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    /// The `client.id`.
    pub client_id: String,
    /// The address that it has joined from.
    pub host: String,
    /// Each topic with the partitions that it reads. Empty if the members are not consumers, as in Kafka Connect.
    pub assignment: Vec<(String, Vec<i32>)>,
}

impl ConsumerGroupDescription {
    /// Decodes the assignments, which clients have written. One that is malformed counts as empty.
    pub fn new(group: DescribedGroup) -> Self {
        let has_consumers = group.protocol_type == CONSUMER;
        let entry = |member: DescribedGroupMember| {
            let decoded: Option<ClassicAssignment> =
                if has_consumers { from_versioned(&member.member_assignment) } else { None };
            let topics = decoded.unwrap_or_default().assigned.into_iter();
            MemberDescription {
                id: member.member_id,
                instance_id: member.group_instance_id,
                client_id: member.client_id,
                host: member.client_host,
                assignment: topics.map(|topic| (topic.name, topic.partitions)).collect(),
            }
        };
        let members = group.members.into_iter().map(entry).collect();
        Self { state: group.group_state, assignor: group.protocol_data, members }
    }

    pub(crate) fn of_share_group(group: DescribedShareGroup) -> Self {
        let entry = |member: DescribedShareMember| MemberDescription {
            id: member.member_id,
            instance_id: None,
            client_id: member.client_id,
            host: member.client_host,
            assignment: member
                .assignment
                .topic_partitions
                .into_iter()
                .map(|it| (it.topic_name, it.partitions))
                .collect(),
        };
        let members = group.members.into_iter().map(entry).collect();
        Self { state: group.group_state, assignor: group.assignor_name, members }
    }
}
