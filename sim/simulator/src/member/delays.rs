//! A delay topic: a producer, the server's scheduler on the leader of each of its groups, and a consumer of the target.
//!
//! 1. Each acknowledged record reaches the target exactly once, unchanged and in the partition of its key. No other record
//!    reaches it twice.
//! 2. No record is visible before a scheduler's clock has shown its time, and its timestamp is not earlier either.
//! 3. All members store the same target, with every record that the consumer has seen.
//!
//! As in a real member, a scheduler notices late that its member has lost the leadership, and retries a release until
//! it gets a response.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_member::api::{Call, Consistency, RequestError, RequestId, Time};
use triune_mq::internal::store::{Query, QueueReply};
use triune_mq::internal::{NewTopic, Plan, QueueError, Setting, Settings};
use triune_mq::testing::tasks::{SimTask, schedule};
use triune_mq::{DELIVER_AT_HEADER, RawRecord, partition_for_key};
use triune_sim::{Counters, Rng};
use triune_transport::GroupId;

use crate::member::clocks::Clocks;
use crate::member::pipeline::{
    Pipeline, Place, RowsByGroup, SOURCE_PARTITIONS, answer_in, fetch, group_of, number_in, records_in,
};
use crate::member::typed::{Reply, read_call};
use crate::member::worker::{Stop, Worker, op_in};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 5] = [
    "delayed record moved",
    "delayed record through the outbox",
    "delayed record outlived an election",
    "release repeated",
    "release by a former leader",
];

const DELAY_MS_MAX: u64 = 600;

pub struct DelayClients {
    /// No more records are produced, and the schedulers get the true time.
    pub is_finishing: bool,
    /// Whether the member that responds may fail to read its records.
    pub expects_corruption: bool,
    rng: Rng,
    pipeline: Pipeline,
    /// By member and group.
    schedulers: BTreeMap<(usize, GroupId), Leader>,
    /// The consumer's pending call, with its member and the partition.
    fetching: Option<(RequestId, usize, i32)>,
    /// What the consumer has read from the target.
    seen: BTreeMap<Place, RawRecord>,
    seen_values: BTreeSet<Option<Bytes>>,
    /// The latest time that any scheduler was given.
    latest_ms: u64,
    /// How far any producer's wall-clock time was ahead of the true time.
    ahead_ms: u64,
    /// The records that were acknowledged and not yet due when their group elected a leader.
    waited: BTreeSet<Place>,
}

struct Leader {
    worker: Worker,
    open: Option<RequestId>,
    is_deposed: bool,
}

impl DelayClients {
    pub fn new(rng: &Rng) -> Self {
        let mut rng = rng.fork("delays");
        let target = NewTopic::new("reminders", rng.range(1, 3) as i32);
        let settings = Settings::default().with(&[Setting::DelayTarget.set(&target.name).unwrap()]);
        Self {
            is_finishing: false,
            expects_corruption: false,
            rng,
            pipeline: Pipeline::new(NewTopic { settings, ..NewTopic::new("later", SOURCE_PARTITIONS) }, target),
            schedulers: BTreeMap::new(),
            fetching: None,
            seen: BTreeMap::new(),
            seen_values: BTreeSet::new(),
            latest_ms: 0,
            ahead_ms: 0,
            waited: BTreeSet::new(),
        }
    }

    /// Lets the producer or the consumer call one of the `members`, or a scheduler call its own.
    pub fn call(&mut self, id: RequestId, members: &[usize], clocks: &Clocks) -> Option<(usize, Call)> {
        let member = *self.rng.pick(members).filter(|_| !self.has_finished())?;
        if !self.is_finishing && (!self.pipeline.is_ready() || self.rng.below(5) == 0) {
            let wall_time_ms = clocks.time(member).map_or(clocks.true_ms(), Time::wall_time_ms);
            self.ahead_ms = self.ahead_ms.max(wall_time_ms.saturating_sub(clocks.true_ms()));
            return self.pipeline.call(id, member, &mut self.rng, |record, rng| {
                // Some are overdue, and sort before records that have moved.
                let due_ms = wall_time_ms + rng.below(DELAY_MS_MAX * 4 / 3) - DELAY_MS_MAX / 3;
                record.headers.push((DELIVER_AT_HEADER.into(), Some(due_ms.to_string().into())));
            });
        }
        if !self.pipeline.is_ready() {
            return None;
        }
        if self.fetching.is_none() && self.rng.below(3) == 0 {
            return Some((member, self.consume(id, member)));
        }
        self.schedule(id, clocks)
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.pipeline.waits_for(id)
            || self.fetching.is_some_and(|(open, ..)| open == id)
            || self.schedulers.values().any(|leader| leader.open == Some(id))
    }

    pub fn is_idle(&self) -> bool {
        self.pipeline.open.is_none() && self.fetching.is_none() && self.schedulers.values().all(|it| it.open.is_none())
    }

    /// Whether the producer has stopped, and the consumer has seen all its acknowledged records.
    pub fn has_finished(&self) -> bool {
        let is_seen = |record: &RawRecord| self.seen_values.contains(&record.value);
        self.is_finishing && self.pipeline.open.is_none() && self.pipeline.acknowledged.values().rev().all(is_seen)
    }

    pub fn role_changed(&mut self, member: usize, group: GroupId, is_leader: bool) {
        if is_leader {
            let new = || Leader { worker: Worker::new(SimTask::new(group, schedule)), open: None, is_deposed: false };
            self.schedulers.entry((member, group)).or_insert_with(new).is_deposed = false;
            let waiting = self.pipeline.acknowledged.iter().filter(|(_, record)| due_ms(record) > self.latest_ms);
            let places = waiting.map(|(place, _)| *place);
            self.waited.extend(places.filter(|(partition, _)| group_of(self.pipeline.source(), *partition) == group));
        } else if let Some(leader) = self.schedulers.get_mut(&(member, group)) {
            leader.is_deposed = true;
        }
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.pipeline.member_stopped(member);
        self.fetching.take_if(|(_, at, _)| *at == member);
        self.schedulers.retain(|(at, _), _| *at != member);
    }

    pub fn answered(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let checked = if self.pipeline.waits_for(id) {
            self.pipeline.answered(result)
        } else if let Some((_, _, partition)) = self.fetching.take_if(|(open, ..)| *open == id) {
            answer_in(result).and_then(|answer| self.consumed(partition, answer))
        } else {
            self.scheduled(id, result, counters)
        };
        checked.map_err(|what| format!("delays: {what}"))
    }

    /// Checks the members' stores after their last flush.
    pub fn judge(&self, members: &[RowsByGroup], counters: &mut Counters) -> Result<(), String> {
        if !self.pipeline.is_ready() {
            return Ok(());
        }
        let stored = self.pipeline.read_sink(members).map_err(|what| format!("delays: {what}"))?;
        if let Some(lost) = self.seen.iter().find(|(place, record)| stored.get(place) != Some(record)) {
            return Err(format!("delays: {lost:?} was consumed and is lost"));
        }
        let mut by_value = BTreeMap::new();
        for ((partition, _), record) in &stored {
            if by_value.insert(&record.value, (*partition, record)).is_some() {
                return Err(format!("delays: {record:?} has moved twice"));
            }
        }
        let (source, target) = (self.pipeline.source(), self.pipeline.sink());
        for (place, sent) in &self.pipeline.acknowledged {
            let count = target.partitions;
            let partition = sent.key.as_ref().map_or(place.0 % count, |key| partition_for_key(key, count));
            let moved = by_value.get(&sent.value);
            if moved.map(|(at, it)| (*at, &it.key, &it.headers)) != Some((partition, &sent.key, &sent.headers)) {
                return Err(format!("delays: {sent:?} at {place:?} has become {moved:?}"));
            }
            counters.hit("delayed record moved");
            let is_remote = group_of(source, place.0) != group_of(target, partition);
            counters.add("delayed record through the outbox", is_remote.into());
            counters.add("delayed record outlived an election", self.waited.contains(place).into());
        }
        Ok(())
    }

    fn consume(&mut self, id: RequestId, member: usize) -> Call {
        let target = self.pipeline.sink();
        let partition = self.rng.below(target.partitions as u64) as i32;
        let offset = self.seen.range((partition, 0)..(partition + 1, 0)).next_back().map_or(0, |(last, _)| last.1 + 1);
        self.fetching = Some((id, member, partition));
        read_call(Query::Fetch(fetch(target, (partition, offset))), Consistency::Local)
            .in_group(group_of(target, partition))
    }

    fn consumed(&mut self, partition: i32, answer: Option<QueueReply>) -> Result<(), String> {
        let fetched = match answer {
            Some(QueueReply::Fetch(plan)) => plan.finish().remove(0),
            Some(other) => return Err(format!("unexpected {other:?}")),
            None => return Ok(()),
        };
        // The member may lag.
        let fetched = match fetched {
            Err(QueueError::OffsetOutOfRange | QueueError::UnknownTopicOrPartition) => return Ok(()),
            Err(QueueError::Storage) if self.expects_corruption => return Ok(()),
            fetched => fetched.map_err(|error| error.to_string())?,
        };
        for record in records_in(&fetched) {
            if due_ms(&record) > self.latest_ms.min(record.timestamp_ms.cast_unsigned()) {
                return Err(format!("{record:?} has moved early, by {}", self.latest_ms));
            }
            self.seen_values.insert(record.value.clone());
            self.seen.entry((partition, record.offset)).or_insert(record);
        }
        Ok(())
    }

    fn schedule(&mut self, id: RequestId, clocks: &Clocks) -> Option<(usize, Call)> {
        let holds =
            |group| (0..SOURCE_PARTITIONS).any(|partition| group_of(self.pipeline.source(), partition) == group);
        let mut idle: Vec<_> = self.schedulers.iter_mut().filter(|(at, it)| it.open.is_none() && holds(at.1)).collect();
        let (&(member, _), leader) = idle.swap_remove(self.rng.index(idle.len())?);
        // A clock that was set back would hold the records for up to an hour.
        let true_time = Time { log_ms: clocks.true_ms() + self.ahead_ms, wall_offset_ms: 0 };
        let time = if self.is_finishing { Some(true_time) } else { clocks.time(member) };
        let next = leader.worker.advance(time, &mut self.rng)?;
        let Stop::Call(call) = next else { panic!("delays: unexpected {next:?}") };
        if op_in(&call).is_none() {
            self.latest_ms = self.latest_ms.max(time.map_or(0, Time::wall_time_ms));
        }
        leader.open = Some(id);
        Some((member, call))
    }

    fn scheduled(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let (&at, leader) = self.schedulers.iter_mut().find(|(_, it)| it.open == Some(id)).expect("the caller checked");
        leader.open = None;
        let error = result.as_ref().err().cloned();
        let answer = match answer_in(result)? {
            Some(due @ QueueReply::Due(_)) => Ok(due),
            Some(QueueReply::Released) if self.rng.below(8) == 0 => {
                counters.hit("release repeated");
                Err(RequestError::TimedOut)
            }
            Some(QueueReply::Released) => {
                counters.add("release by a former leader", leader.is_deposed.into());
                Ok(QueueReply::Released)
            }
            Some(other) => return Err(format!("unexpected {other:?}")),
            None => Err(error.expect("only a rejection has no answer")),
        };
        leader.worker.task.complete_call(answer);
        if leader.is_deposed && self.rng.below(8) == 0 {
            self.schedulers.remove(&at);
        }
        Ok(())
    }
}

fn due_ms(record: &RawRecord) -> u64 {
    number_in(record, DELIVER_AT_HEADER).cast_unsigned()
}
