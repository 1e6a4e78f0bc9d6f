//! The session and rebalance timeouts of consumer groups.
//!
//! Only the leader of the log keeps them, so classic heartbeats never reach the log. When one expires, the leader
//! proposes an [`Expire`].
//!
//! A classic member is in the group's `members`. Under KIP-848 all members are in `consumers`, including classic ones.
//! Such a consumer also times out if it takes too long to revoke partitions.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::Nanos;

use super::assignor::Partitions;
use super::classic::ConsumerGroup;
use super::consumer::{EMBEDDED_SESSION_MS, SESSION_TIMEOUT_MS};
use super::coordinator::Coordinator;
use super::op::{Expire, Op, Phase};
use crate::wire::{ErrorCode, HeartbeatRequest};

/// Decides when members have timed out. Create it when a term begins and drop it when the term ends.
#[derive(Debug)]
pub(crate) struct Timers {
    by_group: BTreeMap<String, GroupTimeouts>,
    /// When to check each group next. Heartbeats do not move these times, so they may be early.
    checks: BTreeSet<(Nanos, String)>,
}

/// The timeouts of one consumer group that has members.
#[derive(Debug, Default)]
struct GroupTimeouts {
    stage: (i32, Phase),
    stage_began: Nanos,
    /// The time of each member's last heartbeat. A member with a waiting request is not listed.
    last_heartbeat: BTreeMap<String, Nanos>,
    /// What each consumer is revoking, and since when (KIP-848).
    revoking: BTreeMap<String, (Partitions, Nanos)>,
    /// Since when each classic member under KIP-848 has been asked to join.
    asked: BTreeMap<String, Nanos>,
    /// The time of this group's entry in [`Timers::checks`].
    check_at: Nanos,
    /// The group's `consumer.session.timeout.ms`. Until the first check, the lowest value that it can have applies.
    session_ms: Option<i32>,
}

impl Timers {
    /// Starts all timeouts in full, because the previous leader may just have received a heartbeat from every member.
    pub(crate) fn new(now: Nanos, coordinator: &Coordinator) -> Self {
        let mut timers = Self { by_group: BTreeMap::new(), checks: BTreeSet::new() };
        for group in coordinator.groups.values() {
            timers.follow(now, group);
        }
        timers
    }

    /// Restarts the member's session and returns the code for the response.
    pub(crate) fn heartbeat(&mut self, now: Nanos, coordinator: &Coordinator, request: &HeartbeatRequest) -> ErrorCode {
        let HeartbeatRequest { group_id, generation_id, member_id, group_instance_id } = request;
        let Some(group) = coordinator.groups.get(group_id) else { return ErrorCode::UNKNOWN_MEMBER_ID };
        if !group.consumers.is_empty() {
            return self.mixed_heartbeat(now, group, request).into();
        }
        if let Err(code) = group.check_member(member_id, group_instance_id.as_deref(), *generation_id) {
            return code;
        }
        self.renew_session(now, group_id, member_id);
        if group.header.phase == Phase::PreparingRebalance { ErrorCode::REBALANCE_IN_PROGRESS } else { ErrorCode::NONE }
    }

    /// Updates the timers after an operation that the coordinator has applied. A member's request counts as a
    /// heartbeat.
    pub(crate) fn applied(&mut self, now: Nanos, coordinator: &Coordinator, op: &Op) {
        match op {
            // A commit changes neither the members nor the stage.
            Op::Commit(request) => {
                self.renew_session(now, op.group_id(), &request.member_id);
                return;
            }
            Op::Join(join) => {
                self.renew_session(now, op.group_id(), &join.request.member_id);
                if let Some(timeouts) = self.by_group.get_mut(op.group_id()) {
                    timeouts.asked.remove(&join.request.member_id);
                }
            }
            Op::Sync(request) => self.renew_session(now, op.group_id(), &request.member_id),
            Op::Heartbeat(heartbeat) => {
                let group_id = op.group_id();
                let id = &heartbeat.request.member_id;
                self.renew_session(now, group_id, id);
                if let Some(timeouts) = self.by_group.get(group_id)
                    && let Some(group) = coordinator.groups.get(group_id)
                    && timeouts.is_current_for(group, id)
                {
                    return;
                }
            }
            Op::Leave(_) | Op::Delete(_) | Op::DeleteOffsets(_) | Op::Expire(_) => {}
        }
        if let Some(group) = coordinator.groups.get(op.group_id()) {
            self.follow(now, group);
        }
    }

    /// Extends all timeouts by a time during which the leader could not serve requests.
    pub(crate) fn extend(&mut self, now: Nanos, span: Nanos) {
        for GroupTimeouts { stage_began, last_heartbeat, revoking, asked, .. } in self.by_group.values_mut() {
            let revocations = revoking.values_mut().map(|(_, since)| since);
            for time in last_heartbeat.values_mut().chain(asked.values_mut()).chain(revocations).chain([stage_began]) {
                *time = time.after(span).min(now);
            }
        }
    }

    /// Returns when [`Timers::tick`] must run next.
    pub(crate) fn next_tick(&self) -> Option<Nanos> {
        self.checks.first().map(|(time, _)| *time)
    }

    /// Passes the operations that remove timed-out members to `propose`. They must be logged in this term or not at
    /// all. One that is lost is proposed again. `session_ms` returns a group's `consumer.session.timeout.ms`.
    pub(crate) fn tick(
        &mut self,
        now: Nanos,
        coordinator: &Coordinator,
        session_ms: impl Fn(&str) -> i32,
        mut propose: impl FnMut(Op),
    ) {
        let due: Vec<_> = self.checks.iter().take_while(|(time, _)| *time <= now).take(CHECKS_MAX).cloned().collect();
        for check in due {
            self.checks.remove(&check);
            let (_, id) = check;
            let (Some(group), Some(timeouts)) = (coordinator.groups.get(&id), self.by_group.get_mut(&id)) else {
                continue;
            };
            timeouts.session_ms = Some(session_ms(&id));
            let late = timeouts.deadlines(group).filter(|(deadline, _)| *deadline <= now);
            let member_ids: Vec<_> = late.map(|(_, id)| id.clone()).collect();
            if timeouts.first_deadline(group) > now {
                // Heartbeats have moved the deadline since this check was scheduled.
                timeouts.check_at = timeouts.first_deadline(group);
            } else {
                let (generation, phase) = group.stage();
                let is_overdue = timeouts.stage_ends(group) <= now;
                propose(Op::Expire(Expire { group_id: id.clone(), generation, phase, member_ids, is_overdue }));
                timeouts.check_at = now.after(PROPOSAL_RETRY_INTERVAL);
            }
            self.checks.insert((timeouts.check_at, id));
        }
    }

    /// Handles the heartbeat of a classic member under KIP-848. One that ignores the request to join for a whole
    /// rebalance timeout lets its session expire.
    fn mixed_heartbeat(
        &mut self,
        now: Nanos,
        group: &ConsumerGroup,
        request: &HeartbeatRequest,
    ) -> Result<(), ErrorCode> {
        let id = &request.member_id;
        let consumer = group.classic_consumer(id, request.group_instance_id.as_deref(), request.generation_id)?;
        let must_join = group.must_join(consumer);
        let asked = match self.by_group.get_mut(&group.id) {
            Some(timeouts) if must_join => *timeouts.asked.entry(id.clone()).or_insert(now),
            _ => now,
        };
        if now <= asked.after(span(consumer.rebalance_timeout_ms)) {
            self.renew_session(now, &group.id, id);
        }
        if must_join { Err(ErrorCode::REBALANCE_IN_PROGRESS) } else { Ok(()) }
    }

    /// Restarts the session of a member, if it has one.
    fn renew_session(&mut self, now: Nanos, group_id: &str, member_id: &str) {
        if let Some(last_heartbeat) =
            self.by_group.get_mut(group_id).and_then(|timeouts| timeouts.last_heartbeat.get_mut(member_id))
        {
            *last_heartbeat = now;
        }
    }

    /// Reconciles the group's timeouts with its members and its stage.
    fn follow(&mut self, now: Nanos, group: &ConsumerGroup) {
        let mut timeouts = self.by_group.remove(&group.id).unwrap_or_default();
        self.checks.remove(&(timeouts.check_at, group.id.clone()));
        if group.is_empty() {
            return;
        }
        if timeouts.stage != group.stage() {
            timeouts.stage = group.stage();
            timeouts.stage_began = now;
        }

        // A waiting member has no session. It gets a full one when its request completes.
        timeouts.last_heartbeat.retain(|id, _| {
            group.consumers.contains_key(id) || group.members.get(id).is_some_and(|member| !group.is_waiting(member))
        });
        for (id, member) in &group.members {
            if !group.is_waiting(member) && !timeouts.last_heartbeat.contains_key(id) {
                timeouts.last_heartbeat.insert(id.clone(), now);
            }
        }

        timeouts
            .revoking
            .retain(|id, (partitions, _)| group.consumers.get(id).is_some_and(|it| it.revoking == *partitions));
        timeouts.asked.retain(|id, _| group.consumers.contains_key(id));
        for (id, consumer) in &group.consumers {
            timeouts.last_heartbeat.entry(id.clone()).or_insert(now);
            timeouts.revoking.entry(id.clone()).or_insert_with(|| (consumer.revoking.clone(), now));
        }

        timeouts.check_at = timeouts.first_deadline(group);
        self.checks.insert((timeouts.check_at, group.id.clone()));
        self.by_group.insert(group.id.clone(), timeouts);
    }
}

impl GroupTimeouts {
    /// Whether the consumer's timeouts are current, so that its heartbeat need not visit the other members.
    fn is_current_for(&self, group: &ConsumerGroup, id: &str) -> bool {
        let (Some((partitions, _)), Some(consumer)) = (self.revoking.get(id), group.consumers.get(id)) else {
            return false;
        };
        *partitions == consumer.revoking
    }

    /// When a rebalance stops waiting for the members' requests.
    fn stage_ends(&self, group: &ConsumerGroup) -> Nanos {
        let longest_ms = group.members.values().map(|member| member.rebalance_timeout_ms).max().unwrap_or(0);
        match group.header.phase {
            Phase::PreparingRebalance | Phase::CompletingRebalance => self.stage_began.after(span(longest_ms)),
            Phase::Empty | Phase::Stable => Nanos::MAX,
        }
    }

    /// When each member times out: at the end of its session, or when a rebalance cannot continue with it.
    fn deadlines<'a>(&'a self, group: &'a ConsumerGroup) -> impl Iterator<Item = (Nanos, &'a String)> {
        let stage_ends = self.stage_ends(group);
        let is_preparing = group.header.phase == Phase::PreparingRebalance;
        let consumers = group.consumers.iter().filter_map(move |(id, consumer)| {
            let session_ms = match consumer.classic() {
                Some(extras) => extras.session_timeout_ms,
                None if consumer.is_embedded() => EMBEDDED_SESSION_MS,
                None => self.session_ms.unwrap_or(SESSION_TIMEOUT_MS),
            };
            let session_ends = self.last_heartbeat.get(id)?.after(span(session_ms));
            let revocation_ends = self.revoking.get(id)?.1.after(span(consumer.rebalance_timeout_ms));
            Some((if consumer.revoking.is_empty() { session_ends } else { session_ends.min(revocation_ends) }, id))
        });
        consumers.chain(group.members.iter().filter_map(move |(id, member)| {
            let session_ends = self.last_heartbeat.get(id)?.after(span(member.session_timeout_ms));
            // A pending member has only been given an id, and a static one keeps its partitions through a rebalance
            // that it misses (KIP-345). The end of the stage removes neither.
            let may_be_absent = member.is_pending() || (is_preparing && member.instance_id.is_some());
            Some((if may_be_absent { session_ends } else { session_ends.min(stage_ends) }, id))
        }))
    }

    /// When the next member times out, or the waiting joins must be completed.
    fn first_deadline(&self, group: &ConsumerGroup) -> Nanos {
        let delay_ends = group.delay_ms.map(|ms| self.stage_began.after(span(ms)));
        let joins_wait = group.header.phase == Phase::PreparingRebalance && group.has_waiting_member();
        let wait_ends = match delay_ends {
            None if joins_wait => Some(self.stage_ends(group)),
            other => other,
        };
        self.deadlines(group).map(|(deadline, _)| deadline).chain(wait_ends).min().unwrap_or(Nanos::MAX)
    }
}

fn span(ms: i32) -> Nanos {
    Nanos::from_millis(ms.unsigned_abs().into())
}

const PROPOSAL_RETRY_INTERVAL: Nanos = Nanos::from_secs(1);
/// The maximum number of consumer groups that one tick checks. After an election, all are due at the same time.
const CHECKS_MAX: usize = 128;
