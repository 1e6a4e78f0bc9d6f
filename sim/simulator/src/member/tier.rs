//! A tiered topic: a writer, a reader, and two of the server's visits at a time.
//! Each call goes to a random member, and the bucket fails requests before or after they take effect.
//!
//! A visit acts for one of three hosts, whatever members it calls. Some seeds have one of these faults too: the bucket
//! acknowledges uploads and corrupts their objects; a host has an empty directory in place of the bucket for a while; a
//! host's directory is moved; or a twin, which is a snapshot of the cluster, starts on the same bucket.
//!
//! 1. Every fetch returns the records that were written at its offsets, wherever the member finds them.
//! 2. In the end each member has all acknowledged records, and none of them has a local copy.
//! 3. No key of an object with records is uploaded twice.
//! 4. No visit that begins after the twin deletes an object that the twin knows.
//!
//! The visits delete retired objects without a delay, so an object that is retired too early is missed immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use triune_member::api::{Call, Consistency, RequestError, RequestId, Time};
use triune_mq::internal::Setting::{Group, LocalRetentionBytes, RemoteStorageEnable};
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::{
    Append, Block, Bucket, Fetch, FetchPartition, FetchPlan, NewTopic, OffsetQuery, OffsetTarget, Plan, QueueError,
    Settings, tier,
};
use triune_mq::testing::Queue;
use triune_mq::testing::tasks::{BucketRequest, Finding, SimTask, TaskError, Visitor, check_bucket, update_bucket};
use triune_mq::{Batch, RawRecord, Sequence};
use triune_sim::{Counters, Rng};

use triune_transport::GroupId;

use crate::member::pipeline::RowsByGroup;
use crate::member::typed::{Reply, read_call};
use crate::member::worker::{Stop, Worker, op_in};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 6] =
    ["bucket read", "upload outdated", "object deleted", "lost object found", "wrong bucket found", "copy found"];

const TOPIC: &str = "tiered";
/// The writer continues for this many visits, so that a simulation has several uploads.
const VISITS_MIN: u64 = 30;
const TWINS_TOKEN: Bytes = Bytes::from_static(b"the twin's token");

pub struct TierClients {
    pub bucket: Arc<MemBucket>,
    /// Whether the simulation's other clients have stopped.
    pub may_finish: bool,
    /// Whether the writer has stopped, and all its records are only in the bucket.
    pub has_finished: bool,
    /// The topic is pinned to it.
    pub group: GroupId,
    rng: Rng,
    idle: Vec<Role>,
    /// Each call's member and client.
    open: BTreeMap<RequestId, (usize, Role)>,
    has_topic: bool,
    producer_id: Option<i64>,
    /// Each is a batch of one record.
    acknowledged: i64,
    put_keys: BTreeSet<String>,
    fault: Fault,
    /// The number of visits so far. It is the clock of the faults.
    visits: u64,
    /// What host 0 sees while its volume is not mounted.
    mount_point: MemBucket,
    /// The objects that the twin knows, and the number of visits that had begun before it.
    shared: Option<(BTreeSet<String>, u64)>,
    /// The events since the last response. The counters are available only while a response is handled.
    events: Vec<&'static str>,
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    CorruptPuts,
    Unmounted,
    MovedDirectory,
    Twin,
}

struct Visit {
    worker: Worker,
    number: u64,
    is_mounted: bool,
}

#[derive(Debug, Default)]
pub struct MemBucket(Mutex<BTreeMap<String, Bytes>>);

enum Role {
    Writer,
    Reader,
    Worker {
        visit: Option<Box<Visit>>,
        /// Whether its call in flight commits an object.
        is_committing: bool,
    },
}

const IDLE_WORKER: Role = Role::Worker { visit: None, is_committing: false };

impl Bucket for MemBucket {
    fn read(&self, block: &Block) -> Result<Bytes, QueueError> {
        let object = self.0.lock().unwrap().get(&block.key).cloned().ok_or(QueueError::ObjectLost)?;
        Ok(object.slice(block.bytes.start as usize..block.bytes.end as usize))
    }

    fn prefetch(&self, _: &Block) {}

    fn reject(&self, _: &Block) {}
}

impl TierClients {
    pub fn new(rng: &Rng, group: GroupId) -> Self {
        let mut rng = rng.fork("tier");
        let faults = [Fault::None, Fault::CorruptPuts, Fault::Unmounted, Fault::MovedDirectory, Fault::Twin];
        Self {
            fault: *rng.pick(&faults).unwrap(),
            bucket: Arc::default(),
            may_finish: false,
            has_finished: false,
            group,
            rng,
            idle: vec![Role::Writer, Role::Reader, IDLE_WORKER, IDLE_WORKER],
            open: BTreeMap::new(),
            has_topic: false,
            producer_id: None,
            acknowledged: 0,
            put_keys: BTreeSet::new(),
            visits: 0,
            mount_point: MemBucket::default(),
            shared: None,
            events: Vec::new(),
        }
    }

    /// Lets an idle client call one of the `members`.
    pub fn call(&mut self, id: RequestId, members: &[usize]) -> Option<(usize, Call)> {
        let member = *self.rng.pick(members)?;
        let mut role = self.idle.swap_remove(self.rng.index(self.idle.len())?);
        let Some(call) = self.next_call(&mut role) else {
            self.idle.push(role);
            return None;
        };
        self.open.insert(id, (member, role));
        Some((member, call))
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.idle.extend(self.open.extract_if(.., |_, (at, _)| *at == member).map(|(_, (_, role))| role.restarted()));
    }

    pub fn answered(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        for event in self.events.drain(..) {
            counters.hit(event);
        }
        let (_, mut role) = self.open.remove(&id).expect("the caller checked");
        let answer = match result {
            Ok(Reply::Mq(answer)) => Ok(answer),
            Ok(other) => return Err(format!("tier: unexpected {other:?}")),
            Err(error) => Err(error),
        };
        if let Role::Worker { visit: Some(visit), is_committing } = &mut role {
            match &answer {
                Ok(QueueReply::Tiered(None)) if *is_committing => counters.hit("upload outdated"),
                Ok(QueueReply::Tiered(_) | QueueReply::TierWork(_) | QueueReply::TierChecks(_)) | Err(_) => {}
                Ok(other) => return Err(format!("tier: unexpected {other:?}")),
            }
            visit.worker.task.complete_call(answer);
        } else if let Ok(answer) = answer {
            self.observe(answer, counters)?;
        }
        self.idle.push(role);
        Ok(())
    }

    /// Checks the members' stores after their last flush.
    pub fn judge(&self, members: &[RowsByGroup]) -> Result<(), String> {
        for rows in members {
            let mut queue = Queue::load(rows[&self.group.0].clone()).unwrap();
            queue.set_bucket(Some(self.bucket.clone()));
            let mut offset = 0;
            while offset < self.acknowledged {
                let end = check(queue.fetch(&fetch(offset))).ok().filter(|end| *end > offset);
                offset = end.ok_or_else(|| format!("tier: a member cannot read offset {offset}"))?;
            }
        }
        Ok(())
    }

    fn observe(&mut self, answer: QueueReply, counters: &mut Counters) -> Result<(), String> {
        match answer {
            QueueReply::Topics(_) => self.has_topic = true,
            QueueReply::Producer(id) => self.producer_id = Some(id),
            QueueReply::Produce(results) if results[0].is_ok_and(|at| at.base_offset == self.acknowledged) => {
                self.acknowledged += 1;
            }
            QueueReply::Offsets(plan) => {
                self.has_finished |= plan.finish()[0].is_ok_and(|local_start| local_start.offset >= self.acknowledged);
            }
            QueueReply::Fetch(plan) => {
                if plan.reads_bucket() {
                    counters.hit("bucket read");
                }
                match check(plan) {
                    // The member may lag, or may just have replaced its files.
                    Ok(_)
                    | Err(QueueError::OffsetOutOfRange | QueueError::UnknownTopicOrPartition | QueueError::Storage) => {
                    }
                    Err(error) => return Err(format!("tier: {error}")),
                }
            }
            other => return Err(format!("tier: unexpected {other:?}")),
        }
        Ok(())
    }

    /// Runs a worker up to its next call, and begins a new visit whenever one ends.
    fn work(&mut self, slot: &mut Option<Box<Visit>>) -> Option<Call> {
        // So late that every retired object may be deleted.
        let time = Time { log_ms: u64::MAX / 4, wall_offset_ms: 0 };
        loop {
            let visit = slot.get_or_insert_with(|| self.begin_visit().into());
            let stop = visit.worker.advance(Some(time), &mut self.rng);
            for finding in visit.worker.task.take_findings() {
                self.events.push(match finding {
                    Finding::Lost { .. } => "lost object found",
                    Finding::WrongBucket { .. } => "wrong bucket found",
                    Finding::Copied { .. } => "copy found",
                });
            }
            match stop? {
                Stop::Call(call) => return Some(call),
                Stop::Ended => *slot = None,
                Stop::Bucket(request) => {
                    let has_records = matches!(&request, BucketRequest::Put(key, ..) if key.contains(TOPIC));
                    let fails = self.rng.below(if has_records { 5 } else { 20 }) == 0;
                    let takes_effect = !fails || self.rng.below(4) == 0;
                    let output = takes_effect.then(|| self.use_bucket(visit, request));
                    visit.worker.task.complete_bucket_request(output.filter(|_| !fails).ok_or(TaskError::Bucket));
                }
            }
        }
    }

    fn begin_visit(&mut self) -> Visit {
        if self.fault == Fault::Twin && self.shared.is_none() && self.put_keys.len() >= 2 {
            self.start_twin();
        }
        self.visits += 1;
        let host = self.rng.below(3);
        let visitor = Visitor {
            cluster_id: 1,
            group: self.group,
            ordinal: host as u32,
            disk: host,
            directory: if self.fault == Fault::MovedDirectory && host == 0 { self.visits / 16 } else { 0 },
            is_alone: false,
        };
        let task = if self.visits.is_multiple_of(2) {
            SimTask::new(self.group, async move |io| update_bucket(io, visitor, 0).await)
        } else {
            let mut audit = self.rng.coin().then(tier::Audit::default);
            SimTask::new(self.group, async move |io| check_bucket(io, visitor, audit.as_mut()).await)
        };
        let is_mounted = self.fault != Fault::Unmounted || host != 0 || self.visits % 64 >= 48;
        Visit { worker: Worker::new(task), number: self.visits, is_mounted }
    }

    fn start_twin(&mut self) {
        for (_, token) in self.bucket.0.lock().unwrap().iter_mut().filter(|(key, _)| key.ends_with(".token")) {
            *token = TWINS_TOKEN;
        }
        self.shared = Some((self.put_keys.clone(), self.visits));
    }

    fn use_bucket(&mut self, visit: &Visit, request: BucketRequest) -> Option<Bytes> {
        let bucket = if visit.is_mounted { &*self.bucket } else { &self.mount_point };
        let mut objects = bucket.0.lock().unwrap();
        match request {
            BucketRequest::Get(key, bytes) => {
                let object = objects.get(&key).filter(|object| bytes.end <= object.len() as u64);
                return object.map(|object| object.slice(bytes.start as usize..bytes.end as usize));
            }
            BucketRequest::Put(key, mut object) if key.contains(TOPIC) => {
                assert!(self.put_keys.insert(key.clone()), "tier: {key} is put twice");
                if self.fault == Fault::CorruptPuts && self.rng.below(3) == 0 {
                    object = vec![0; object.len() - self.rng.below(2) as usize].into();
                }
                objects.insert(key, object);
            }
            BucketRequest::Put(key, object) => {
                // The twin notices that its token was replaced.
                if objects.insert(key.clone(), object) == Some(TWINS_TOKEN) {
                    objects.insert(key.replace(".token", ".shared"), "shared".into());
                }
            }
            BucketRequest::Delete(key) => {
                let is_shared = self.shared.iter().any(|(keys, visits)| keys.contains(&key) && visit.number > *visits);
                assert!(!is_shared, "tier: {key} is deleted, although the twin knows it");
                self.events.extend(objects.remove(&key).filter(|_| key.contains(TOPIC)).map(|_| "object deleted"));
            }
        }
        None
    }

    fn next_call(&mut self, role: &mut Role) -> Option<Call> {
        if !self.has_topic {
            let texts = [(RemoteStorageEnable, "true"), (LocalRetentionBytes, "0"), (Group, &self.group.0.to_string())];
            let settings = Settings::default().with(&texts.map(|(setting, text)| setting.set(text).unwrap()));
            let create = Call::write(Op::CreateTopics(vec![NewTopic { settings, ..NewTopic::new(TOPIC, 1) }]));
            return Some(create.in_group(GroupId(0)));
        }
        let is_finishing = self.may_finish && self.visits >= VISITS_MIN;
        let call = match role {
            Role::Writer if is_finishing => {
                let query = OffsetQuery { topic: TOPIC.into(), partition: 0, target: OffsetTarget::EarliestLocal };
                read_call(Query::Offsets(vec![query]), Consistency::Local)
            }
            Role::Writer => {
                let Some(producer_id) = self.producer_id else { return Some(Call::write(Op::InitProducer)) };
                let sequence = Sequence { producer_id, epoch: 0, first: self.acknowledged as i32 };
                let batch = Batch::build(&[record(self.acknowledged)], Some(sequence));
                Call::write(Op::Produce(vec![Append { topic: TOPIC.into(), partition: 0, batch }]))
            }
            Role::Reader => {
                read_call(Query::Fetch(fetch(self.rng.below(self.acknowledged as u64 + 1) as i64)), Consistency::Local)
            }
            Role::Worker { visit, is_committing } => {
                let call = self.work(visit)?;
                *is_committing = matches!(op_in(&call), Some(Op::Tier(tier::Op::Commit(_))));
                return Some(call);
            }
        };
        Some(call.in_group(self.group))
    }
}

impl Role {
    /// A visit dies with the member that it has called.
    fn restarted(self) -> Self {
        if matches!(self, Self::Worker { .. }) { IDLE_WORKER } else { self }
    }
}

/// It is large enough to leave a member's memory soon.
fn record(offset: i64) -> RawRecord {
    RawRecord { offset, timestamp_ms: 1, value: Some(format!("{offset:400}").into()), ..RawRecord::default() }
}

fn fetch(offset: i64) -> Fetch {
    let partitions = vec![FetchPartition { topic: TOPIC.into(), partition: 0, offset, bytes_max: 1_500 }];
    Fetch { partitions, bytes_max: 1_500, ..Fetch::default() }
}

/// Returns the offset after the fetched records, or 0 if there are none.
fn check(plan: FetchPlan) -> Result<i64, QueueError> {
    let records: Vec<_> = plan.finish().remove(0)?.batches().flat_map(|batch| batch.records().unwrap()).collect();
    let first = records.first().map_or(0, |record| record.offset);
    assert!(records.iter().zip(first..).all(|(found, offset)| *found == record(offset)), "tier: read {records:?}");
    Ok(first + records.len() as i64)
}
