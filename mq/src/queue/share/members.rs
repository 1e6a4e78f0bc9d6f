//! The members of share groups: heartbeats, by which they join, stay and leave, and their descriptions.
//!
//! Each member gets all partitions of its topics, so there are no rebalances. A member gets a new epoch when that
//! assignment changes. Every heartbeat is a log entry.
//!
//! A session expires by log time, so no timer is needed. After a long outage all members have expired and rejoin, which
//! costs them nothing.

use super::op::{Heartbeat, ShareReply};
use super::settings::GroupSetting;
use super::state::{Member, ShareGroup, Shares};
use crate::consumer_group::check_id;
use crate::consumer_group::rows::Key;
use crate::wire::{
    AssignedTopic, Assignment, ConsumerGroupHeartbeatResponse, DescribedAssignedTopic, DescribedAssignment,
    DescribedShareGroup, DescribedShareMember, ErrorCode, ShareGroupHeartbeatRequest, to_stored,
};
use crate::{Queue, check_topic_name};

impl Queue {
    /// Applies a heartbeat. The response has the assignment if the member may not know it.
    pub(super) fn share_heartbeat(&mut self, heartbeat: &Heartbeat, now_ms: u64) -> Result<ShareReply, ErrorCode> {
        let ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, .. } = &heartbeat.request;
        let mut response = ConsumerGroupHeartbeatResponse { member_id: Some(member_id.clone()), ..Default::default() };
        if *member_epoch == LEAVE {
            self.shares.remove_member(group_id, member_id);
            return Ok(ShareReply::Heartbeat(ConsumerGroupHeartbeatResponse { member_epoch: LEAVE, ..response }));
        }

        let mut member = self.shares.admit(heartbeat)?;
        let topics = member.topics.iter().filter_map(|name| self.topic(name));
        let topics: Vec<_> = topics.map(|topic| (u128::from_be_bytes(topic.id), topic.partitions)).collect();
        let assigned = crc32c::crc32c(&to_stored(&topics)).cast_signed();
        if *member_epoch == JOIN || assigned != member.assigned {
            member.epoch = self.shares.next_epoch(group_id);
            member.assigned = assigned;
            tracing::debug!(
                group = group_id,
                member = member_id,
                epoch = member.epoch,
                "share consumer assignment changed"
            );
        }
        // The assignment is sent if the epoch has just changed, and also if the member still has an older epoch,
        // because it has then missed a response.
        if member.epoch != *member_epoch || heartbeat.request.subscribed_topic_names.is_some() {
            let all = |(topic_id, count)| AssignedTopic { topic_id, partitions: (0..count).collect() };
            response.assignment = Some(Assignment { topic_partitions: topics.into_iter().map(all).collect() });
        }

        let settings = self.shares.settings.get(group_id).cloned().unwrap_or_default();
        member.expires_ms = now_ms.saturating_add_signed(settings.number(GroupSetting::SessionMs).into());
        response.heartbeat_interval_ms = settings.number(GroupSetting::HeartbeatMs);
        response.member_epoch = member.epoch;
        self.shares.put_member(group_id, member_id, member);
        Ok(ShareReply::Heartbeat(response))
    }

    /// Describes a share group with the members whose sessions have not expired, if it exists.
    pub(super) fn describe_share(&self, id: &str, now_ms: u64) -> Option<DescribedShareGroup> {
        let share_group = self.shares.share_groups.get(id)?;
        let mut members = Vec::new();
        let mut partitions_left = DESCRIBED_PARTITIONS_MAX;
        for (member_id, member) in share_group.members.iter().filter(|(_, member)| member.expires_ms > now_ms) {
            let mut topic_partitions = Vec::new();
            for topic in member.topics.iter().filter_map(|name| self.topic(name)) {
                let count = topic.partitions.min(partitions_left);
                partitions_left -= count;
                topic_partitions.push(DescribedAssignedTopic {
                    topic_id: u128::from_be_bytes(topic.id),
                    topic_name: topic.name,
                    partitions: (0..count).collect(),
                });
            }
            members.push(DescribedShareMember {
                member_id: member_id.clone(),
                rack_id: member.rack_id.clone(),
                member_epoch: member.epoch,
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                subscribed_topic_names: member.topics.iter().cloned().collect(),
                assignment: DescribedAssignment { topic_partitions },
            });
        }
        Some(DescribedShareGroup {
            group_id: id.into(),
            group_state: share_group.state(now_ms).into(),
            group_epoch: share_group.epoch,
            assignment_epoch: share_group.epoch,
            assignor_name: "simple".into(),
            members,
            ..Default::default()
        })
    }
}

/// Returns whether a member can have these ids.
pub(crate) fn are_valid_ids(group_id: &str, member_id: &str) -> bool {
    check_id(group_id).is_ok() && (1..=MEMBER_ID_BYTES_MAX).contains(&member_id.len())
}

impl ShareGroup {
    /// Returns Kafka's name for the state of the share group.
    pub(super) fn state(&self, now_ms: u64) -> &'static str {
        if self.members.values().any(|member| member.expires_ms > now_ms) { "Stable" } else { "Empty" }
    }
}

impl Shares {
    /// Removes the members of all share groups whose sessions have expired.
    pub(super) fn expire_members(&mut self, now_ms: u64) {
        while let Some((_, group_id, id)) = self.expiries.first().filter(|first| first.0 <= now_ms).cloned() {
            self.remove_member(&group_id, &id);
        }
    }

    /// Returns the member with what the request changes. A member that joins creates its share group.
    fn admit(&mut self, Heartbeat { request, client_id, client_host }: &Heartbeat) -> Result<Member, ErrorCode> {
        let ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, rack_id, subscribed_topic_names } = request;
        let joins = *member_epoch == JOIN;
        let names = subscribed_topic_names.as_ref();
        let lacks_topics = joins && names.is_none_or(Vec::is_empty);
        let has_too_many_topics = names.is_some_and(|names| names.len() > TOPICS_MAX);
        if *member_epoch < JOIN || !are_valid_ids(group_id, member_id) || lacks_topics || has_too_many_topics {
            return Err(ErrorCode::INVALID_REQUEST);
        }
        let members = self.share_groups.get(group_id).map(|share_group| &share_group.members);
        let old = members.and_then(|members| members.get(member_id));
        let mut member = match old {
            Some(old) if old.epoch < *member_epoch => return Err(ErrorCode::FENCED_MEMBER_EPOCH),
            Some(old) => old.clone(),
            None if !joins => return Err(ErrorCode::UNKNOWN_MEMBER_ID),
            None if members.is_some_and(|all| all.len() >= MEMBERS_MAX) => {
                return Err(ErrorCode::GROUP_MAX_SIZE_REACHED);
            }
            None => Member { client_id: client_id.clone(), client_host: client_host.clone(), ..Member::default() },
        };
        if let Some(names) = names {
            member.topics = names.iter().filter(|name| check_topic_name(name).is_ok()).cloned().collect();
        }
        member.rack_id = rack_id.clone().or(member.rack_id);
        // A heartbeat that changes nothing needs no more memory, so members stay while the memory is full.
        if old != Some(&member) {
            self.check_capacity(group_id)?;
        }
        self.create(group_id)?;
        Ok(member)
    }

    fn put_member(&mut self, group_id: &str, id: &str, member: Member) {
        let share_group = self.share_groups.entry(group_id.into()).or_default();
        let expires_ms = member.expires_ms;
        self.rows.put(group_id, Key::Member(id), &member);
        if let Some(old) = share_group.members.insert(id.into(), member) {
            self.expiries.remove(&(old.expires_ms, group_id.into(), id.into()));
        }
        self.expiries.insert((expires_ms, group_id.into(), id.into()));
    }

    fn remove_member(&mut self, group_id: &str, id: &str) {
        let Some(member) = self.share_groups.get_mut(group_id).and_then(|share_group| share_group.members.remove(id))
        else {
            return;
        };
        self.expiries.remove(&(member.expires_ms, group_id.into(), id.into()));
        self.rows.delete(group_id, Key::Member(id));
        self.next_epoch(group_id);
    }

    fn next_epoch(&mut self, group_id: &str) -> i32 {
        let share_group = self.share_groups.entry(group_id.into()).or_default();
        share_group.epoch = share_group.epoch.checked_add(1).unwrap_or(1);
        self.rows.put(group_id, Key::Header, &share_group.epoch);
        share_group.epoch
    }
}

/// The epoch in the heartbeat of a member that joins.
const JOIN: i32 = 0;
/// The epoch in the heartbeat of a member that leaves.
const LEAVE: i32 = -1;
/// The maximum number of members of a share group, which is Kafka's upper bound.
pub(super) const MEMBERS_MAX: usize = 1_000;
const MEMBER_ID_BYTES_MAX: usize = 255;
/// The maximum number of topics of a member. Each heartbeat looks all of them up.
const TOPICS_MAX: usize = 1_000;
/// Every member lists every partition. A description omits what exceeds this in total.
const DESCRIBED_PARTITIONS_MAX: i32 = 1_000_000;
