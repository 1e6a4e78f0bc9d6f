//! A tiered topic: a writer, a reader, and two of the server's visits at a time.
//! Each call goes to a random member, and the bucket fails requests before or after they take effect.
//!
//! 1. Every fetch returns the records that were written at its offsets, wherever the member finds them.
//! 2. In the end each member has all acknowledged records.
//! 3. No key is put twice.
//!
//! The visits delete retired objects without a delay, so an object that is retired too early is missed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use triune_member::api::{Call, Refusal, RequestId, Time};
use triune_mq::Setting::{Group, LocalRetentionBytes, RemoteStorageEnable};
use triune_mq::store::{Op, Query, QueueReply};
use triune_mq::testing::Queue;
use triune_mq::testing::tasks::{Next, TierVisit};
use triune_mq::tier;
use triune_mq::{
    Append, Batch, Block, Bucket, Fetch, FetchPartition, FetchPlan, NewTopic, Plan, QueueError, Record, Sequence,
    Settings,
};
use triune_sim::{Counters, Rng};
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use crate::typed::{Reply, read_call};
use crate::worker::{Worker, op_in};

/// What many seeds together must have seen.
pub const SOMETIMES: [&str; 3] = ["bucket read", "upload outdated", "object deleted"];

const TOPIC: &str = "tiered";

pub struct TierClients {
    pub bucket: Arc<MemBucket>,
    /// The topic is pinned to it.
    group: GroupId,
    rng: Rng,
    idle: Vec<Role>,
    /// Each call's member and client.
    open: BTreeMap<RequestId, (usize, Role)>,
    has_topic: bool,
    producer_id: Option<i64>,
    /// Each is a batch of one record.
    acknowledged: i64,
    put_keys: BTreeSet<String>,
    /// The objects that were deleted since the last answer, which brings the counters.
    deleted: u64,
}

#[derive(Debug, Default)]
pub struct MemBucket(Mutex<BTreeMap<String, Bytes>>);

enum Role {
    Writer,
    Reader,
    Worker {
        visit: Option<Box<Worker<TierVisit>>>,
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
        Self {
            bucket: Arc::default(),
            group,
            rng: rng.fork("tier"),
            idle: vec![Role::Writer, Role::Reader, IDLE_WORKER, IDLE_WORKER],
            open: BTreeMap::new(),
            has_topic: false,
            producer_id: None,
            acknowledged: 0,
            put_keys: BTreeSet::new(),
            deleted: 0,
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
        result: Result<Reply, Refusal>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        counters.add("object deleted", std::mem::take(&mut self.deleted));
        let (_, mut role) = self.open.remove(&id).expect("the caller checked");
        let answer = match result {
            Ok(Reply::Mq(answer)) => Ok(answer),
            Ok(other) => return Err(format!("tier: unexpected {other:?}")),
            Err(refusal) => Err(refusal),
        };
        if let Role::Worker { visit: Some(visit), is_committing } = &mut role {
            match &answer {
                Ok(QueueReply::Tiered(None)) if *is_committing => counters.hit("upload outdated"),
                Ok(QueueReply::Tiered(_) | QueueReply::TierWork(_)) | Err(_) => {}
                Ok(other) => return Err(format!("tier: unexpected {other:?}")),
            }
            visit.answered(answer);
        } else if let Ok(answer) = answer {
            self.observe(answer, counters)?;
        }
        self.idle.push(role);
        Ok(())
    }

    /// Checks the members' stores after their last flush.
    pub fn judge(&self, stores: impl Iterator<Item = Arc<dyn OrderedStore>>) -> Result<(), String> {
        for store in stores {
            let mut queue = Queue::load(store).unwrap();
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
    fn work(&mut self, visit: &mut Option<Box<Worker<TierVisit>>>) -> Option<Call> {
        // So late that every retired object may be deleted.
        let time = Time { log_ms: u64::MAX / 4, day_offset_ms: 0 };
        loop {
            let worker = visit.get_or_insert_with(|| Box::new(Worker::new(TierVisit::new(1, self.group, 0))));
            match worker.advance(Some(time), &mut self.rng)? {
                Next::Call(call) => return Some(call),
                Next::Done { .. } => *visit = None,
                request => {
                    let fails = self.rng.below(5) == 0;
                    if !fails || self.rng.below(4) == 0 {
                        self.change_bucket(request);
                    }
                    if fails {
                        worker.bucket_failed();
                    }
                }
            }
        }
    }

    fn change_bucket(&mut self, request: Next) {
        let mut objects = self.bucket.0.lock().unwrap();
        match request {
            Next::Put { key, object } => {
                assert!(self.put_keys.insert(key.clone()), "tier: {key} is put twice");
                objects.insert(key, object);
            }
            Next::Delete(key) => self.deleted += u64::from(objects.remove(&key).is_some()),
            other => panic!("tier: unexpected {other:?}"),
        }
    }

    fn next_call(&mut self, role: &mut Role) -> Option<Call> {
        if !self.has_topic {
            let texts = [(RemoteStorageEnable, "true"), (LocalRetentionBytes, "0"), (Group, &self.group.0.to_string())];
            let settings = Settings::default().with(&texts.map(|(setting, text)| setting.set(text).unwrap()));
            let create = Call::write(Op::CreateTopics(vec![NewTopic { settings, ..NewTopic::new(TOPIC, 1) }]));
            return Some(create.in_group(GroupId(0)));
        }
        let call = match role {
            Role::Writer => Call::write(self.producer_id.map_or(Op::InitProducer, |producer_id| {
                let sequence = Sequence { producer_id, epoch: 0, first: self.acknowledged as i32 };
                let batch = Batch::build(&[record(self.acknowledged)], Some(sequence));
                Op::Produce(vec![Append { topic: TOPIC.into(), partition: 0, batch }])
            })),
            Role::Reader => read_call(Query::Fetch(fetch(self.rng.below(self.acknowledged as u64 + 1) as i64)), false),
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
fn record(offset: i64) -> Record {
    Record { offset, timestamp_ms: 1, value: Some(format!("{offset:400}").into()), ..Record::default() }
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
