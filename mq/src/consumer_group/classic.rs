//! The membership of one consumer group under the classic protocol. `coordinator.rs` passes the operations here.
//!
//! In this file, a member is a consumer, and the leader is the member that computes the assignment.
//!
//! ```text
//!         join                        all have joined                        the group leader syncs
//! Empty ───────▶ PreparingRebalance ──────────────────▶ CompletingRebalance ───────────────────────▶ Stable
//!   ▲                │        ▲       generation + 1             │                                     │
//!   └────────────────┘        └──────────────────────────────────┴─────────────────────────────────────┘
//!     no members left             a member arrives, changes its protocols, leaves or expires
//! ```
//!
//! Each change is also written to `Rows`. A request that must wait for other members gets a `Wait`, and the caller
//! checks `outcome` after each later operation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::assignor::Topic;
use super::consumer_state::Consumer;
use super::interruption::Interruption;
use super::offsets::Offsets;
use super::op::{ConsumerGroupReply, Entry, Expire, Join, Phase, Wait, shortened};
use super::rows::{Budget, Key, Rows};
use crate::wire::{
    DescribedGroup, DescribedGroupMember, ErrorCode, JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
    JoinGroupResponseMember, MemberIdentity, MemberResponse, OffsetCommitRequest, SyncGroupRequest, SyncGroupResponse,
    messages,
};

/// One consumer group. It has either classic `members`, or `consumers` under KIP-848.
///
/// Its methods write the rows of the members that they change. The caller writes the header's row.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ConsumerGroup {
    pub(super) id: String,
    pub(super) header: Header,
    pub(super) members: BTreeMap<String, Member>,
    pub(super) offsets: Offsets,
    /// The members under KIP-848, which `consumer.rs` manages.
    pub(super) consumers: BTreeMap<String, Consumer>,
    /// The existing topics that the `consumers` subscribe to. `None` under the classic protocol.
    pub(super) topics: Option<BTreeMap<String, Topic>>,
    /// Set while the first rebalance waits for more members. An [`Expire`] ends the wait.
    pub(super) delay_ms: Option<i32>,
    /// Set from a rewind until the members have had time to return.
    pub(super) interruption: Option<Interruption>,
}

messages! {
    /// The row of the consumer group itself.
    pub(super) struct Header {
        generation: i32,
        phase: Phase,
        protocol_type: String,
        protocol: String,
        leader: String,
        /// The log time at which a group without members is removed. 0 while it has members.
        expires_ms: u64,
        /// The longest offset retention that a commit has requested, or 0. Only versions 2 to 4 can request one.
        retention_ms: u64,
    }

    /// The row of a classic member.
    pub(super) struct Member {
        instance_id: Option<String>,
        client_id: String,
        client_host: String,
        session_timeout_ms: i32,
        rebalance_timeout_ms: i32,
        /// The member's supported protocols, in order of preference. Empty for a pending member, which has an id but
        /// has not joined.
        protocols: Vec<JoinGroupRequestProtocol>,
        assignment: Bytes,
        /// The last generation that the member asked to join.
        joined: i32,
        /// The last generation whose assignment the member waited for.
        synced: i32,
    }
}

impl Member {
    pub(super) fn is_pending(&self) -> bool {
        self.protocols.is_empty()
    }

    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|offered| offered.name == protocol).map(|offered| &offered.metadata)
    }
}

impl ConsumerGroup {
    pub(super) fn new(id: &str) -> Self {
        Self { id: id.to_owned(), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty() && self.consumers.is_empty()
    }

    /// Returns the generation and the phase. Waiting requests and timeouts are valid only within one stage.
    pub(super) const fn stage(&self) -> (i32, Phase) {
        (self.header.generation, self.header.phase)
    }

    /// Whether a JoinGroup or SyncGroup of the member waits for the others. The member sends no heartbeats meanwhile.
    pub(super) const fn is_waiting(&self, member: &Member) -> bool {
        match self.header.phase {
            Phase::PreparingRebalance => member.joined == self.next_generation(),
            Phase::CompletingRebalance => member.synced == self.header.generation,
            Phase::Empty | Phase::Stable => false,
        }
    }

    /// Applies a JoinGroup. It responds immediately if the generation can stay, and otherwise starts or joins a
    /// rebalance.
    pub(super) fn join(
        &mut self,
        rows: &mut Rows,
        join: &Join,
        entry: Entry<'_>,
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        let request = &join.request;
        if !SESSION_TIMEOUT_MS.contains(&request.session_timeout_ms) {
            return Err(ErrorCode::INVALID_SESSION_TIMEOUT);
        } else if !self.consumers.is_empty() {
            return self.join_consumers(rows, join, entry);
        }

        let previous_id = self.admit(rows, request)?;
        // The group has used KIP-848, and all its consumers have left. It returns to the classic protocol.
        if self.topics.take().is_some() {
            rows.delete(&self.id, Key::Topics);
        }
        let is_new = request.member_id.is_empty();
        let id = if is_new { member_id(&join.client_id, entry.unique) } else { request.member_id.clone() };
        let mut member = previous_id.as_ref().and_then(|id| self.remove(rows, id)).unwrap_or_default();
        member.session_timeout_ms = request.session_timeout_ms;
        // KIP-394: the first step only assigns an id, so that a lost response leaves no member that others wait for.
        if is_new && join.two_steps && request.group_instance_id.is_none() {
            self.insert(rows, &id, member);
            let error_code = ErrorCode::MEMBER_ID_REQUIRED;
            return Ok(ConsumerGroupReply::Joined(JoinGroupResponse {
                error_code,
                member_id: id,
                ..Default::default()
            }));
        }

        let leads = previous_id.as_ref() == Some(&self.header.leader);
        let keeps_generation = request.protocol_type == self.header.protocol_type
            && match self.header.phase {
                // A static member has restarted (KIP-345). Its metadata differs, because it has lost its partitions.
                Phase::Stable if is_new => {
                    previous_id.is_some() && request.protocols.iter().any(|offer| offer.name == self.header.protocol)
                }
                // The group leader rejoins to trigger a rebalance. Others have only missed the response.
                Phase::Stable => !leads && member.protocols == request.protocols,
                Phase::CompletingRebalance => !is_new && member.protocols == request.protocols,
                Phase::Empty | Phase::PreparingRebalance => false,
            };

        update(&mut member, join);
        member.joined = if keeps_generation { self.header.generation } else { self.next_generation() };
        let delay_ms = join.initial_delay_ms.min(member.rebalance_timeout_ms);
        if self.header.phase == Phase::Empty && delay_ms > 0 {
            self.delay_ms = Some(delay_ms);
            rows.put(&self.id, Key::Delay, &delay_ms);
        }
        self.insert(rows, &id, member);

        if keeps_generation {
            // A restarted leader must not compute an assignment, but must know that it leads: in the Java client, only
            // the leader watches for new partitions. Older versions cannot say both, so they name the old id as leader.
            let skip_assignment = leads && is_new && join.can_skip_assignment;
            if skip_assignment {
                self.header.leader.clone_from(&id);
            }
            let response = JoinGroupResponse { skip_assignment, ..self.joined(&id) };
            if leads {
                self.header.leader = id;
            }
            return Ok(ConsumerGroupReply::Joined(response));
        }
        Ok(self.await_generation(&id, request))
    }

    /// Responds to a member that is joining the next generation.
    pub(super) fn await_generation(&mut self, id: &str, request: &JoinGroupRequest) -> ConsumerGroupReply {
        self.header.protocol_type.clone_from(&request.protocol_type);
        let wait = self.wait(id, request.group_instance_id.clone(), Phase::PreparingRebalance);
        self.rebalance();
        self.outcome(&wait).unwrap_or(ConsumerGroupReply::Wait(wait))
    }

    /// Applies a SyncGroup. The leader's request carries the assignment, and the others wait for that.
    pub(super) fn sync(
        &mut self,
        rows: &mut Rows,
        request: &SyncGroupRequest,
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        if !self.consumers.is_empty() {
            return self.sync_with_consumers(request);
        }
        self.check_member(&request.member_id, request.group_instance_id.as_deref(), request.generation_id)?;
        if self.header.phase == Phase::PreparingRebalance {
            // This check precedes that of the protocol. A group that has just returned from KIP-848 to the classic
            // protocol has none yet, and clients do not retry INCONSISTENT_GROUP_PROTOCOL.
            return Ok(ConsumerGroupReply::Code(ErrorCode::REBALANCE_IN_PROGRESS));
        }
        let has_other_type = request.protocol_type.as_ref().is_some_and(|kind| *kind != self.header.protocol_type);
        let has_other_protocol = request.protocol_name.as_ref().is_some_and(|name| *name != self.header.protocol);
        if has_other_type || has_other_protocol {
            return Err(ErrorCode::INCONSISTENT_GROUP_PROTOCOL);
        }

        if self.header.phase == Phase::CompletingRebalance {
            if request.member_id == self.header.leader {
                self.assign(rows, request)?;
            } else if let Some(member) = self.members.get_mut(&request.member_id) {
                member.synced = request.generation_id;
                rows.put(&self.id, Key::Member(&request.member_id), member);
            }
        }
        let wait = self.wait(&request.member_id, request.group_instance_id.clone(), Phase::CompletingRebalance);
        Ok(self.outcome(&wait).unwrap_or(ConsumerGroupReply::Wait(wait)))
    }

    pub(super) fn leave(
        &mut self,
        rows: &mut Rows,
        leaving: &[MemberIdentity],
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        if leaving.len() > MEMBERS_MAX {
            return Err(ErrorCode::INVALID_REQUEST);
        }
        let mut ids = Vec::new();
        let mut results = Vec::new();
        for MemberIdentity { member_id, group_instance_id, .. } in leaving.iter().cloned() {
            let instance_id = group_instance_id.as_deref();
            // An administrator names a static member by its instance id alone.
            let id = self.member_with_instance(instance_id).filter(|_| member_id.is_empty()).unwrap_or(&member_id);
            // The member may be a consumer under KIP-848. `id` is still empty if only the instance id names it.
            let found = match self.find_consumer(id, instance_id) {
                Some((owner, _)) if id.is_empty() || id == owner => Ok(owner),
                Some(_) => Err(ErrorCode::FENCED_INSTANCE_ID),
                None => self.member(id, instance_id).map(|_| id),
            };
            if let Ok(id) = found {
                ids.push(id.clone());
            }
            let error_code = found.err().unwrap_or(ErrorCode::NONE);
            results.push(MemberResponse { member_id, group_instance_id, error_code });
        }
        self.evict(rows, &ids);
        Ok(ConsumerGroupReply::Left(results))
    }

    /// Removes the members that have timed out, unless the stage has changed since the leader of the log saw that.
    pub(super) fn expire(&mut self, rows: &mut Rows, expire: &Expire) {
        if self.stage() == (expire.generation, expire.phase) {
            // A member's JoinGroup or SyncGroup may have entered the log just before this operation. That member is
            // alive, and stays.
            // An id that is not in `members` may be that of a consumer under KIP-848, which never waits.
            let silent = |id: &&String| self.members.get(*id).is_none_or(|member| !self.is_waiting(member));
            let ids: Vec<_> = expire.member_ids.iter().filter(silent).cloned().collect();
            self.evict(rows, &ids);
            self.end_delay(rows);
            // A static member keeps its partitions until its session expires, even if it misses a rebalance (KIP-345).
            if expire.is_overdue
                && self.stage() == (expire.generation, Phase::PreparingRebalance)
                && self.has_waiting_member()
            {
                self.form_generation();
            }
        }
    }

    pub(super) fn has_waiting_member(&self) -> bool {
        self.active().any(|(_, member)| self.is_waiting(member))
    }

    /// Returns the response to a join or sync, unless it must wait longer.
    pub(super) fn outcome(&self, wait: &Wait) -> Option<ConsumerGroupReply> {
        let member = match self.member(&wait.member_id, wait.instance_id.as_deref()) {
            Ok(member) => member,
            Err(code) => return Some(ConsumerGroupReply::Code(code)),
        };
        match wait.stage {
            // The group is still in the stage that the request waits in.
            stage if stage == self.stage() => None,
            // A JoinGroup has waited, and the next generation has formed.
            (_, Phase::PreparingRebalance) => Some(ConsumerGroupReply::Joined(self.joined(&wait.member_id))),
            // A SyncGroup has waited, and the leader has sent the assignment.
            (generation, _) if self.stage() == (generation, Phase::Stable) => {
                Some(ConsumerGroupReply::Synced(SyncGroupResponse {
                    protocol_type: Some(self.header.protocol_type.clone()),
                    protocol_name: Some(self.header.protocol.clone()),
                    assignment: member.assignment.clone(),
                    ..Default::default()
                }))
            }
            // A SyncGroup has waited, and another rebalance has begun instead.
            _ => Some(ConsumerGroupReply::Code(ErrorCode::REBALANCE_IN_PROGRESS)),
        }
    }

    /// Accepts only a member that has joined and knows the current generation.
    pub(super) fn check_member(&self, id: &str, instance_id: Option<&str>, generation: i32) -> Result<(), ErrorCode> {
        match self.member(id, instance_id)? {
            member if member.is_pending() => Err(ErrorCode::UNKNOWN_MEMBER_ID),
            _ if generation != self.header.generation => Err(ErrorCode::ILLEGAL_GENERATION),
            _ => Ok(()),
        }
    }

    /// Checks whether the sender of an OffsetCommit may commit.
    pub(super) fn check_commit(&self, request: &OffsetCommitRequest) -> Result<(), ErrorCode> {
        // A consumer that assigns partitions by hand uses the group only to store offsets.
        if request.generation_id < 0 && self.header.phase == Phase::Empty {
            return Ok(());
        } else if self.topics.is_some() {
            return self.check_consumer_epoch(&request.member_id, request.generation_id);
        }
        self.check_member(&request.member_id, request.group_instance_id.as_deref(), request.generation_id)?;
        // Commits are allowed while preparing: that is when members revoke their partitions.
        if self.header.phase == Phase::CompletingRebalance { Err(ErrorCode::REBALANCE_IN_PROGRESS) } else { Ok(()) }
    }

    /// Fences a processor that has lost its partitions (KIP-447). Older producers do not name their consumer.
    pub(super) fn check_transactional_commit(&self, request: &OffsetCommitRequest) -> Result<(), ErrorCode> {
        let is_unnamed = request.member_id.is_empty() && request.group_instance_id.is_none();
        if request.generation_id < 0 && (is_unnamed || self.header.phase == Phase::Empty) {
            return Ok(());
        } else if self.topics.is_some() {
            return self.check_consumer_epoch(&request.member_id, request.generation_id);
        }
        self.check_member(&request.member_id, request.group_instance_id.as_deref(), request.generation_id)
    }

    pub(super) fn describe(&self) -> DescribedGroup {
        let stable = self.header.phase == Phase::Stable;
        let if_stable = |bytes: Option<&Bytes>| bytes.filter(|_| stable).cloned().unwrap_or_default();
        let members = self.active().map(|(id, member)| DescribedGroupMember {
            member_id: id.clone(),
            group_instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            member_metadata: if_stable(member.metadata(&self.header.protocol)),
            member_assignment: if_stable(Some(&member.assignment)),
        });
        let names = self.topic_names();
        let consumers = self.consumers.iter().map(|(id, consumer)| DescribedGroupMember {
            member_id: id.clone(),
            group_instance_id: consumer.instance_id.clone(),
            client_id: consumer.client_id.clone(),
            client_host: consumer.client_host.clone(),
            member_assignment: consumer.classic_assignment(&names),
            ..Default::default()
        });
        DescribedGroup {
            group_id: self.id.clone(),
            group_state: self.state(),
            protocol_type: self.header.protocol_type.clone(),
            protocol_data: if stable { self.header.protocol.clone() } else { String::new() },
            members: members.chain(consumers).collect(),
            ..Default::default()
        }
    }

    /// Validates a join. Returns the id under which the group already knows the sender.
    fn admit(&self, rows: &Rows, request: &JoinGroupRequest) -> Result<Option<String>, ErrorCode> {
        let instance_id = request.group_instance_id.as_deref();
        let previous_id = match request.member_id.as_str() {
            "" => self.member_with_instance(instance_id),
            id => self.member(id, instance_id).map(|_| Some(&request.member_id))?,
        };
        let others = || self.active().filter(|(id, _)| Some(*id) != previous_id);
        let is_common = |name| others().all(|(_, other)| other.metadata(name).is_some());
        let has_other_type = others().next().is_some() && request.protocol_type != self.header.protocol_type;
        let has_common_protocol = || request.protocols.iter().any(|offer| is_common(&offer.name));
        if !is_well_formed(request) || !self.consumers.is_empty() || has_other_type || !has_common_protocol() {
            return Err(ErrorCode::INCONSISTENT_GROUP_PROTOCOL);
        }
        // A known member whose row does not grow needs no more memory, so it can rejoin when the budget is used up.
        let size = |offers: &[JoinGroupRequestProtocol]| -> usize {
            offers.iter().map(|offer| offer.name.len() + offer.metadata.len()).sum()
        };
        match previous_id.and_then(|id| self.members.get(id)) {
            Some(member) if size(&request.protocols) <= size(&member.protocols) => {}
            None if self.members.len() >= MEMBERS_MAX => return Err(ErrorCode::GROUP_MAX_SIZE_REACHED),
            _ => rows.check_capacity(&self.id, Budget::Members, ErrorCode::GROUP_MAX_SIZE_REACHED)?,
        }
        Ok(previous_id.cloned())
    }

    /// Starts or continues a rebalance, and forms the next generation if every member has joined.
    fn rebalance(&mut self) {
        self.header.phase = Phase::PreparingRebalance;
        // Kafka also waits for pending members. Then one lost response stalls the group for a session timeout.
        if self.delay_ms.is_none() && self.active().all(|(_, member)| self.is_waiting(member)) {
            self.form_generation();
        }
    }

    /// Starts the next generation. Its leader is a member that has joined, and the same as before if possible.
    fn form_generation(&mut self) {
        let joined = || self.active().filter(|(_, member)| self.is_waiting(member));
        let leader = joined().find(|(id, _)| **id == self.header.leader).or_else(|| joined().next());
        if let Some((id, leader)) = leader {
            let id = id.clone();
            self.header.protocol = self.choose_protocol(leader);
            self.header.leader = id;
            self.header.phase = Phase::CompletingRebalance;
        } else {
            self.header.protocol = String::new();
            self.header.leader = String::new();
            self.header.phase = Phase::Empty;
        }
        self.header.generation = self.next_generation();
    }

    /// Chooses the generation's protocol. Each member votes for its first choice among those that all support, and the
    /// leader's order breaks ties.
    fn choose_protocol(&self, leader: &Member) -> String {
        let mut common: Vec<_> = leader.protocols.iter().map(|offer| &offer.name).collect();
        common.retain(|name| self.active().all(|(_, member)| member.metadata(name).is_some()));
        let votes: Vec<_> = self
            .active()
            .filter_map(|(_, member)| member.protocols.iter().find(|offer| common.contains(&&offer.name)))
            .collect();
        let count = |name: &&String| votes.iter().filter(|vote| vote.name == **name).count();
        // `max_by_key` returns the last of equal elements, so the reversal lets the leader's first choice win a tie.
        common.into_iter().rev().max_by_key(count).cloned().unwrap_or_default()
    }

    /// Stores the leader's assignment, which makes the consumer group stable.
    fn assign(&mut self, rows: &mut Rows, request: &SyncGroupRequest) -> Result<(), ErrorCode> {
        let shares: BTreeMap<_, _> =
            request.assignments.iter().map(|share| (&share.member_id, share.assignment.as_ref())).collect();
        let bytes_before: usize = self.members.values().map(|member| member.assignment.len()).sum();
        // At the limit on the members' memory, only an assignment that is no larger than the last one is stored.
        if rows.are_full(&self.id, Budget::Members) && bytes_before < shares.values().map(|share| share.len()).sum() {
            return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE);
        }
        for (id, member) in &mut self.members {
            member.assignment = Bytes::copy_from_slice(shares.get(id).copied().unwrap_or_default());
            rows.put(&self.id, Key::Member(id), member);
        }
        self.header.phase = Phase::Stable;
        Ok(())
    }

    /// Removes these members of either protocol, and rebalances the rest.
    pub(super) fn evict(&mut self, rows: &mut Rows, ids: &[String]) {
        self.remove_consumers(rows, ids);
        let mut shrunk = false;
        for id in ids {
            let removed = self.remove(rows, id);
            shrunk |= removed.is_some_and(|member| !member.is_pending());
        }
        if shrunk {
            self.rebalance();
        }
        // The first rebalance stops waiting for more members when the last one has left.
        if self.active().next().is_none() {
            self.end_delay(rows);
        }
    }

    /// Ends the first rebalance's wait for more members, if it is running.
    fn end_delay(&mut self, rows: &mut Rows) {
        if self.delay_ms.is_some() {
            self.delay_ms = None;
            rows.delete(&self.id, Key::Delay);
            self.rebalance();
        }
    }

    /// Builds the JoinGroup response for member `id`. Only the leader gets the list of members.
    fn joined(&self, id: &str) -> JoinGroupResponse {
        let Header { generation, protocol_type, protocol, leader, .. } = self.header.clone();
        let members = self.members.iter().filter_map(|(id, member)| {
            let metadata = member.metadata(&protocol)?.clone();
            let group_instance_id = member.instance_id.clone();
            Some(JoinGroupResponseMember { member_id: id.clone(), group_instance_id, metadata })
        });
        JoinGroupResponse {
            members: if id == leader { members.collect() } else { Vec::new() },
            generation_id: generation,
            protocol_type: Some(protocol_type),
            protocol_name: Some(protocol),
            leader,
            member_id: id.to_owned(),
            ..Default::default()
        }
    }

    fn wait(&self, member_id: &str, instance_id: Option<String>, phase: Phase) -> Wait {
        let stage = (self.header.generation, phase);
        Wait { group_id: self.id.clone(), member_id: member_id.to_owned(), instance_id, stage }
    }

    /// Finds a member. If another one has taken over `instance_id`, the sender is fenced.
    fn member(&self, id: &str, instance_id: Option<&str>) -> Result<&Member, ErrorCode> {
        match self.members.get(id) {
            Some(member) if instance_id.is_none() || member.instance_id.as_deref() == instance_id => Ok(member),
            _ if self.member_with_instance(instance_id).is_some() => Err(ErrorCode::FENCED_INSTANCE_ID),
            _ => Err(ErrorCode::UNKNOWN_MEMBER_ID),
        }
    }

    fn member_with_instance(&self, instance_id: Option<&str>) -> Option<&String> {
        let wanted = instance_id?;
        self.members.iter().find(|(_, member)| member.instance_id.as_deref() == Some(wanted)).map(|(id, _)| id)
    }

    /// Lists the members that are not pending.
    pub(super) fn active(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.members.iter().filter(|(_, member)| !member.is_pending())
    }

    /// Returns the generation after the current one. After `i32::MAX` comes 1, so it is always positive.
    pub(super) const fn next_generation(&self) -> i32 {
        self.header.generation % i32::MAX + 1
    }

    pub(super) fn insert(&mut self, rows: &mut Rows, id: &str, member: Member) {
        rows.put(&self.id, Key::Member(id), &member);
        self.members.insert(id.to_owned(), member);
    }

    fn remove(&mut self, rows: &mut Rows, id: &str) -> Option<Member> {
        rows.delete(&self.id, Key::Member(id));
        self.members.remove(id)
    }
}

pub(super) fn is_well_formed(request: &JoinGroupRequest) -> bool {
    let mut names = request
        .protocols
        .iter()
        .map(|offer| &offer.name)
        .chain([&request.protocol_type])
        .chain(&request.group_instance_id);
    !request.protocol_type.is_empty()
        && request.protocols.len() <= PROTOCOLS_MAX
        && names.all(|name| name.len() <= NAME_BYTES_MAX)
}

/// Copies what a JoinGroup says about its sender into `member`.
pub(super) fn update(member: &mut Member, join: &Join) {
    let request = &join.request;
    member.instance_id.clone_from(&request.group_instance_id);
    member.client_id = shortened(&join.client_id).to_owned();
    member.client_host.clone_from(&join.client_host);
    // Version 0 has no rebalance timeout.
    member.rebalance_timeout_ms =
        if request.rebalance_timeout_ms < 0 { request.session_timeout_ms } else { request.rebalance_timeout_ms };
    member.protocols.clone_from(&request.protocols);
    for offer in &mut member.protocols {
        // A slice would keep the whole buffer of the log entry alive.
        offer.metadata = Bytes::copy_from_slice(&offer.metadata);
    }
}

/// Generates a new member's id. `unique` comes from the log entry, so all replicas generate the same id.
pub(super) fn member_id(client_id: &str, unique: u128) -> String {
    format!("{}-{unique:032x}", shortened(client_id))
}

/// Kafka's defaults for `group.min.session.timeout.ms` and `group.max.session.timeout.ms`.
const SESSION_TIMEOUT_MS: RangeInclusive<i32> = 6_000..=1_800_000;
/// The maximum number of members of one consumer group. A join costs time in proportion to the members and their
/// protocols.
pub(super) const MEMBERS_MAX: usize = 1_000;
const PROTOCOLS_MAX: usize = 16;
/// The longest protocol name or instance id, which is compared with those of all members. Kafka's client has the same
/// limit for ids.
pub(super) const NAME_BYTES_MAX: usize = 249;
