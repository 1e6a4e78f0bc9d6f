//! The workers of a share group with a dead-letter topic, at random members. `jobs.rs` checks what they see.
//!
//! A worker makes the calls that the Kafka API makes for a consumer:
//!
//! ```text
//! Poll ─┬─▶ Start, if the group is new to the partition
//!       ├─▶ Acquire ─▶ Acknowledge ◀─▶ Copy, while dead letters lack their copies
//!       └─▶ an empty Acknowledge, for exhausted records
//! ```
//! Each poll is a new member with a new session, so a delayed acknowledgement belongs to exactly one delivery. A worker
//! may vanish with its locks. They expire, or another worker closes that session later.
//!
//! 1. An acknowledgement succeeds while its lock is certainly live, whichever member leads by then.
//! 2. After the faults, every acknowledged job becomes done, and all members store the same progress.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use triune_member::api::{Call, Consistency, RequestError, RequestId};
use triune_mq::Batch;
use triune_mq::internal::share::AcknowledgeType::{Accept, Reject, Release, Renew};
use triune_mq::internal::share::{
    self, Ack, Acknowledge, AcknowledgeType, Acquire, Availability, Copies, GroupSettings, LockHolder, Offer, Op,
    PartitionAcks, Poll, Remainder, Rules, Start,
};
use triune_mq::internal::store::{self as mq, Query, QueueReply, ShareQuery};
use triune_mq::internal::{NewTopic, Plan, QueueError, Setting, Settings};
use triune_mq::wire::{AcquiredRecords, ErrorCode};
use triune_sim::{Counters, Rng};
use triune_transport::GroupId;

use crate::member::clocks::Clocks;
use crate::member::jobs::{Jobs, Lock};
use crate::member::pipeline::{Pipeline, RowsByGroup, SOURCE_PARTITIONS, agreed, answer_in, group_of, load};
use crate::member::typed::{Reply, read_call};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 10] = [
    "job accepted",
    "job's lock ran out",
    "job's lock renewed",
    "job's lock outlived an election",
    "job acknowledged without a lock",
    "share session ended",
    "dead letter of a rejection",
    "dead letter of a last delivery",
    "dead letter with a copy",
    "dead letter through the outbox",
];

const GROUP: &str = "workers";
const WORKERS: usize = 4;
/// The first often expires before the acknowledgement. The last outlasts every jump of a clock.
const LOCKS_MS: [i32; 4] = [20, 400, i32::MAX, i32::MAX];

pub struct ShareClients {
    /// No more jobs are produced, and the workers get the true time and stay until their jobs are settled.
    pub is_finishing: bool,
    /// Whether the member that responds may fail to read its records.
    pub expects_corruption: bool,
    rng: Rng,
    rules: Rules,
    pipeline: Pipeline,
    jobs: Jobs,
    idle: Vec<Worker>,
    /// Each call's member and worker.
    open: BTreeMap<RequestId, (usize, Worker)>,
    /// Those whose sessions may still have locks.
    vanished: VecDeque<Worker>,
    sessions: u64,
    /// By partition, the offset below which a poll has found every job done.
    done_below: [i64; SOURCE_PARTITIONS as usize],
}

#[derive(Debug, Default)]
struct Worker {
    session: u64,
    partition: i32,
    lock_ms: i32,
    step: Step,
    /// The delivery count of each offset that it got.
    counts: BTreeMap<i64, i16>,
    acks: Vec<Ack>,
    /// They get another verdict when `acks` are settled.
    renewed: BTreeSet<i64>,
    ends_session: bool,
    /// Its acquisition has no response, so it can take effect even after the end of the session.
    may_acquire: bool,
    /// `acks` may have taken effect already.
    is_repeating: bool,
    has_seen_election: bool,
    /// The true time of its last call.
    sent_ms: u64,
    /// Before this log time, its last call must succeed.
    locked_until_ms: u64,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Poll,
    Start,
    Acquire(Offer),
    Acknowledge(Copies),
    Copy(Vec<Range<i64>>),
    Vanish,
    Done,
}

impl ShareClients {
    pub fn new(rng: &Rng) -> Self {
        let mut rng = rng.fork("shares");
        let settings = Settings::default().with(&[Setting::TakesDeadLetters.set("true").unwrap()]);
        let dead = NewTopic { settings, ..NewTopic::new("dead", rng.range(1, 3) as i32) };
        let rules = Rules {
            deliveries_max: rng.range(2, 3) as i16,
            window_max: rng.range(4, 40) as i32,
            dead_letter_topic: dead.name.clone(),
            copies_records: rng.coin(),
            ..GroupSettings::default().rules()
        };
        Self {
            is_finishing: false,
            expects_corruption: false,
            rng,
            rules,
            pipeline: Pipeline::new(NewTopic::new("jobs", SOURCE_PARTITIONS), dead),
            jobs: Jobs::default(),
            idle: Vec::new(),
            open: BTreeMap::new(),
            vanished: VecDeque::new(),
            sessions: 0,
            done_below: Default::default(),
        }
    }

    /// Lets the producer or an idle worker call one of the `members`.
    pub fn call(&mut self, id: RequestId, members: &[usize], clocks: &Clocks) -> Option<(usize, Call)> {
        let member = *self.rng.pick(members).filter(|_| !self.has_finished())?;
        if !self.is_finishing && (!self.pipeline.is_ready() || self.rng.below(8) == 0) {
            return self.pipeline.call(id, member, &mut self.rng, |_, _| {});
        }
        if self.pipeline.is_ready() && self.idle.len() + self.open.len() < WORKERS {
            let worker = self.next_worker();
            self.idle.push(worker);
        }
        let mut worker = self.idle.swap_remove(self.rng.index(self.idle.len())?);
        worker.sent_ms = clocks.true_ms();
        let now_ms = clocks.time(member).map_or(0, |time| time.log_ms);
        let call = self.next_call(&mut worker, now_ms);
        let group = group_of(self.pipeline.source(), worker.partition);
        self.open.insert(id, (member, worker));
        Some((member, call.in_group(group)))
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.open.contains_key(&id) || self.pipeline.waits_for(id)
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.pipeline.open.is_none()
    }

    /// Whether the producer has stopped, and all its acknowledged jobs are done.
    pub fn has_finished(&self) -> bool {
        let is_done = |(partition, offset): &(i32, i64)| *offset < self.done_below[*partition as usize];
        self.is_finishing && self.pipeline.open.is_none() && self.pipeline.acknowledged.keys().all(is_done)
    }

    pub fn leader_elected(&mut self, group: GroupId) {
        for worker in self.idle.iter_mut().chain(self.open.values_mut().map(|(_, worker)| worker)) {
            let is_affected = group_of(self.pipeline.source(), worker.partition) == group;
            worker.has_seen_election |= is_affected && !worker.counts.is_empty();
        }
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.pipeline.member_stopped(member);
        for (_, (_, mut worker)) in self.open.extract_if(.., |_, (at, _)| *at == member).collect::<Vec<_>>() {
            worker.step = worker.after_lost_answer();
            self.put_back(worker);
        }
    }

    pub fn answered(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
        clocks: &Clocks,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let Some((_, mut worker)) = self.open.remove(&id) else {
            return self.pipeline.answered(result).map_err(|what| format!("shares: {what}"));
        };
        let next = answer_in(result).and_then(|answer| match answer {
            Some(answer) => self.check_answer(&mut worker, answer, clocks, counters),
            None => Ok(worker.after_lost_answer()),
        });
        worker.step = next.map_err(|what| format!("shares: {what}\n{worker:?}"))?;
        self.put_back(worker);
        Ok(())
    }

    /// Checks the members' stores after their last flush.
    pub fn judge(&self, members: &[RowsByGroup], counters: &mut Counters) -> Result<(), String> {
        if !self.pipeline.is_ready() {
            return Ok(());
        }
        let checked = (0..SOURCE_PARTITIONS).try_for_each(|partition| self.judge_progress(members, partition));
        let checked = checked.and_then(|()| self.jobs.judge(&self.pipeline, &self.rules, members, counters));
        checked.map_err(|what| format!("shares: {what}"))
    }

    fn judge_progress(&self, members: &[RowsByGroup], partition: i32) -> Result<(), String> {
        let query = share::Query::Offsets(GROUP.into());
        let answer =
            agreed(members, |group_rows| load(group_rows, self.pipeline.source(), partition).read_share(&query))?;
        let share::ShareReply::Offsets(topics) = answer else { return Err(format!("unexpected {answer:?}")) };
        let stored = topics.iter().flat_map(|topic| &topic.partitions).find(|it| it.partition_index == partition);
        if stored.map_or(0, |it| it.start_offset) < self.done_below[partition as usize] {
            return Err(format!("the jobs below {:?} were done, but the stores have {stored:?}", self.done_below));
        }
        Ok(())
    }

    fn next_worker(&mut self) -> Worker {
        if self.rng.below(if self.is_finishing { 2 } else { 8 }) == 0
            && let Some(worker) = self.vanished.pop_front()
        {
            return Worker { step: Step::Acknowledge(Copies::new()), acks: Vec::new(), ends_session: true, ..worker };
        }
        self.sessions += 1;
        let partition = self.rng.below(SOURCE_PARTITIONS as u64) as i32;
        Worker { session: self.sessions, partition, lock_ms: *self.rng.pick(&LOCKS_MS).unwrap(), ..Worker::default() }
    }

    fn put_back(&mut self, worker: Worker) {
        match worker.step {
            Step::Done if !worker.may_acquire => {}
            Step::Done | Step::Vanish => self.vanished.push_back(worker),
            _ => self.idle.push(worker),
        }
    }

    fn next_call(&mut self, worker: &mut Worker, now_ms: u64) -> Call {
        let partition = (u128::from_be_bytes(self.pipeline.source().id), worker.partition);
        let (group_id, rules) = (GROUP.into(), Rules { lock_ms: worker.lock_ms, ..self.rules.clone() });
        let holder = LockHolder::new(&worker.session.to_string(), worker.session);
        let read = |query: ShareQuery| read_call(Query::Share(query.into()), Consistency::Local);
        let op = match &worker.step {
            Step::Poll => {
                let (records_max, whole_batches) = (self.rng.range(1, 4) as usize, self.rng.coin());
                let partitions = vec![partition];
                let poll = Poll { group_id, rules, partitions, records_max, whole_batches, bytes_max: 600, now_ms };
                return read(ShareQuery::Availability(poll));
            }
            Step::Copy(offsets) => return read(ShareQuery::Copies(partition, offsets.clone())),
            Step::Start => Op::Start(Start { group_id, starts: [(partition, 0)].into() }),
            Step::Acquire(offer) => {
                worker.may_acquire = true;
                Op::Acquire(Acquire { group_id, holder, rules, acquisitions: vec![offer.acquisition.clone()] })
            }
            Step::Acknowledge(copies) => {
                let acknowledgements =
                    vec![PartitionAcks { partition, acks: worker.acks.clone(), copies: copies.clone() }];
                self.record_settlement(worker);
                Op::Acknowledge(Acknowledge {
                    group_id,
                    holder,
                    rules,
                    ends_session: worker.ends_session,
                    acknowledgements,
                })
            }
            Step::Vanish | Step::Done => unreachable!("such a worker is not idle"),
        };
        Call::write(mq::Op::from(op))
    }

    /// Reports to the checker what the worker's settlement may change.
    fn record_settlement(&mut self, worker: &mut Worker) {
        let mut until_ms = if worker.is_repeating { 0 } else { u64::MAX };
        for (offset, ack_type) in ack_types(&worker.acks) {
            let (job, count) = (self.jobs.at((worker.partition, offset)), worker.counts[&offset]);
            until_ms = until_ms.min(job.locked_until_ms(count));
            job.sent(count, ack_type);
        }
        worker.locked_until_ms = until_ms;
        for (offset, count) in worker.counts.iter().filter(|_| worker.ends_session) {
            self.jobs.at((worker.partition, *offset)).sent(*count, Release);
        }
    }

    /// Returns the worker's next step.
    fn check_answer(
        &mut self,
        worker: &mut Worker,
        answer: QueueReply,
        clocks: &Clocks,
        counters: &mut Counters,
    ) -> Result<Step, String> {
        match answer {
            QueueReply::Availability(availability) => self.polled(worker.partition, *availability),
            QueueReply::Copies(plan) => match plan.finish().remove(0) {
                Ok(copies) => Ok(Step::Acknowledge(copies)),
                // The member may lag.
                Err(QueueError::OffsetOutOfRange | QueueError::UnknownTopicOrPartition) => {
                    Ok(worker.after_lost_answer())
                }
                Err(QueueError::Storage) if self.expects_corruption => Ok(worker.after_lost_answer()),
                Err(error) => Err(error.to_string()),
            },
            QueueReply::Share(answer) => match *answer {
                share::ShareReply::Code(ErrorCode::NONE) => Ok(Step::Poll),
                share::ShareReply::Acquired(all) => self.acquired(worker, &all[0], clocks, counters),
                share::ShareReply::Acknowledged(mut all) => match all.remove(0) {
                    Ok(rest) => self.settled(worker, rest, clocks, counters),
                    Err(ErrorCode::INVALID_RECORD_STATE) if worker.locked_until_ms <= clocks.log_ms_max() => {
                        counters.hit("job acknowledged without a lock");
                        for (offset, ack_type) in ack_types(&worker.acks) {
                            self.jobs.at((worker.partition, offset)).rejected(ack_type);
                        }
                        Ok(Step::Vanish)
                    }
                    Err(code) => Err(format!("a settlement gets {code:?}")),
                },
                other => Err(format!("unexpected {other:?}")),
            },
            other => Err(format!("unexpected {other:?}")),
        }
    }

    fn polled(&mut self, partition: i32, availability: Availability) -> Result<Step, String> {
        let Availability { unstarted, exhausted, idle, next_expiry_ms, plan, .. } = availability;
        if !unstarted.is_empty() {
            return Ok(Step::Start);
        }
        if !exhausted.is_empty() {
            return Ok(Step::Acknowledge(Copies::new()));
        }
        if let ([end], None) = (&idle[..], next_expiry_ms) {
            let below = &mut self.done_below[partition as usize];
            *below = end.offset.max(*below);
        }
        match plan.finish().pop().transpose() {
            Ok(offer) => Ok(offer.map_or(Step::Done, Step::Acquire)),
            Err(QueueError::Storage) if self.expects_corruption => Ok(Step::Poll),
            Err(error) => Err(error.to_string()),
        }
    }

    fn acquired(
        &mut self,
        worker: &mut Worker,
        acquired: &[AcquiredRecords],
        clocks: &Clocks,
        counters: &mut Counters,
    ) -> Result<Step, String> {
        let Step::Acquire(offer) = &worker.step else { return Err("records come unasked".into()) };
        let records = offer.records(acquired).into_iter().flat_map(Batch::split).flat_map(|it| it.records().unwrap());
        let mut values: BTreeMap<_, _> = records.map(|record| (record.offset, record.value)).collect();
        let lock = Lock { from_ms_max: clocks.log_ms_max(), until_ms_min: worker.lock_end_ms_min(clocks) };
        for &AcquiredRecords { first_offset, last_offset, delivery_count: count } in acquired {
            for offset in first_offset..=last_offset {
                let job = self.jobs.at((worker.partition, offset));
                counters.add("job's lock ran out", (job.locked_until_ms(count - 1) > 0).into());
                job.delivered(count, lock, values.remove(&offset).ok_or("a locked record is not sent")?)?;
                worker.counts.insert(offset, count);
            }
        }
        worker.may_acquire = false;
        Ok(self.decide(worker, worker.counts.keys().copied().collect()))
    }

    fn settled(
        &mut self,
        worker: &mut Worker,
        rest: Remainder,
        clocks: &Clocks,
        counters: &mut Counters,
    ) -> Result<Step, String> {
        let left: BTreeMap<_, _> = ack_types(&rest.acks).collect();
        let until_ms = worker.lock_end_ms_min(clocks);
        for (offset, ack_type) in ack_types(&worker.acks).filter(|(offset, _)| !left.contains_key(offset)) {
            self.jobs.at((worker.partition, offset)).confirmed(worker.counts[&offset], ack_type, until_ms)?;
            worker.renewed.extend((ack_type == Renew).then_some(offset));
            counters.add("job accepted", (ack_type == Accept).into());
            counters.add("job's lock renewed", (ack_type == Renew).into());
            counters.add("job's lock outlived an election", worker.has_seen_election.into());
        }
        counters.add("share session ended", worker.ends_session.into());
        // The response is lost in transit to the consumer.
        if self.rng.below(10) == 0 {
            return Ok(worker.after_lost_answer());
        }
        if !rest.offsets.is_empty() {
            worker.acks = rest.acks;
            return Ok(Step::Copy(rest.offsets));
        }
        let renewed = std::mem::take(&mut worker.renewed);
        Ok(if worker.ends_session { Step::Done } else { self.decide(worker, renewed) })
    }

    /// Draws a verdict for each of these jobs, unless the worker vanishes.
    fn decide(&mut self, worker: &mut Worker, offsets: BTreeSet<i64>) -> Step {
        if offsets.is_empty() {
            return Step::Done;
        }
        if !self.is_finishing && self.rng.below(6) == 0 {
            return Step::Vanish;
        }
        (worker.acks, worker.is_repeating) = (Vec::new(), false);
        for offset in offsets {
            let ack_type = *self.rng.pick(&[Accept, Accept, Reject, Reject, Release, Release, Renew]).unwrap();
            match worker.acks.last_mut().filter(|last| (last.offsets.end, last.ack_type) == (offset, ack_type)) {
                Some(last) => last.offsets.end += 1,
                None => worker.acks.push(Ack { offsets: offset..offset + 1, ack_type }),
            }
        }
        Step::Acknowledge(Copies::new())
    }
}

impl Worker {
    /// Any call is retried, except an acquisition.
    fn after_lost_answer(&mut self) -> Step {
        self.is_repeating |= matches!(self.step, Step::Acknowledge(_));
        if matches!(self.step, Step::Acquire(_)) { Step::Vanish } else { std::mem::take(&mut self.step) }
    }

    /// Returns the earliest end of a lock that its last call has taken or renewed.
    const fn lock_end_ms_min(&self, clocks: &Clocks) -> u64 {
        clocks.log_ms_min(self.sent_ms) + self.lock_ms as u64
    }
}

fn ack_types(acks: &[Ack]) -> impl Iterator<Item = (i64, AcknowledgeType)> {
    acks.iter().flat_map(|ack| ack.offsets.clone().map(|offset| (offset, ack.ack_type)))
}
