//! A tiered topic: a writer, a reader, and two workers at random members that share a bucket which loses requests.
//!
//! 1. Every fetch returns the records that were written at its offsets, wherever the member finds them.
//! 2. In the end each member has all acknowledged records.
//!
//! The workers delete retired objects without a delay, so an object that is retired too early is missed at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use triune_member::api::{Call, Refusal, RequestId};
use triune_mq::Setting::{Group, LocalRetentionBytes, RemoteStorageEnable};
use triune_mq::store::{Op, Query, QueueReply};
use triune_mq::tier::{self, Keys, Uploaded};
use triune_mq::{
    Append, Batch, Block, Bucket, Fetch, FetchPartition, FetchPlan, NewTopic, Plan, Queue, QueueError, Record,
    Sequence, Settings,
};
use triune_sim::{Counters, Rng};
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use crate::typed::{Reply, read_call};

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
}

#[derive(Debug, Default)]
pub struct MemBucket(Mutex<BTreeMap<String, Bytes>>);

enum Role {
    Writer,
    Reader,
    /// With its next operation, and the object that waits for its key.
    Worker(Option<tier::Op>, Option<(Bytes, Uploaded)>),
}

const IDLE_WORKER: Role = Role::Worker(None, None);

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
        }
    }

    /// Lets an idle client call one of the `members`.
    pub fn call(&mut self, id: RequestId, members: &[usize]) -> Option<(usize, Call)> {
        let member = *self.rng.pick(members)?;
        let role = self.idle.swap_remove(self.rng.index(self.idle.len())?);
        let call = self.next_call(&role).in_group(if self.has_topic { self.group } else { GroupId(0) });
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
        let (_, role) = self.open.remove(&id).expect("the caller checked");
        let Ok(Reply::Mq(answer)) = result else {
            self.idle.push(role.restarted());
            return Ok(());
        };
        let role = match (answer, role) {
            (QueueReply::TierWork(work), _) => self.begin(work, counters),
            (QueueReply::Tiered(Some(key)), Role::Worker(_, Some((object, mut uploaded)))) if self.rng.below(5) > 0 => {
                self.bucket.0.lock().unwrap().insert(key.clone(), object);
                uploaded.key = key;
                Role::Worker(Some(tier::Op::Commit(uploaded)), None)
            }
            (QueueReply::Tiered(None), Role::Worker(Some(tier::Op::Commit(_)), _)) => {
                counters.hit("upload outdated");
                IDLE_WORKER
            }
            (answer, role) => {
                self.observe(answer, counters)?;
                role.restarted()
            }
        };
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
            QueueReply::Tiered(_) => {}
            other => return Err(format!("tier: unexpected {other:?}")),
        }
        Ok(())
    }

    fn begin(&mut self, work: tier::Work, counters: &mut Counters) -> Role {
        if !work.garbage.is_empty() {
            let mut objects = self.bucket.0.lock().unwrap();
            work.garbage.iter().filter_map(|key| objects.remove(key)).for_each(|_| counters.hit("object deleted"));
            Role::Worker(Some(tier::Op::Forget(Keys(work.garbage))), None)
        } else if work.needs_expire && self.rng.coin() {
            Role::Worker(Some(tier::Op::Expire(())), None)
        } else {
            let built = work.uploads.first().and_then(tier::Upload::build);
            Role::Worker(built.is_some().then(|| tier::Op::Reserve("sim/".into())), built)
        }
    }

    fn next_call(&mut self, role: &Role) -> Call {
        if !self.has_topic {
            let texts = [(RemoteStorageEnable, "true"), (LocalRetentionBytes, "0"), (Group, &self.group.0.to_string())];
            let settings = Settings::default().with(&texts.map(|(setting, text)| setting.set(text).unwrap()));
            return Call::write(Op::CreateTopics(vec![NewTopic { settings, ..NewTopic::new(TOPIC, 1) }]));
        }
        match role {
            Role::Writer => Call::write(self.producer_id.map_or(Op::InitProducer, |producer_id| {
                let sequence = Sequence { producer_id, epoch: 0, first: self.acknowledged as i32 };
                let batch = Batch::build(&[record(self.acknowledged)], Some(sequence));
                Op::Produce(vec![Append { topic: TOPIC.into(), partition: 0, batch }])
            })),
            Role::Reader => read_call(Query::Fetch(fetch(self.rng.below(self.acknowledged as u64 + 1) as i64)), false),
            Role::Worker(Some(op), _) => Call::write(Op::Tier(op.clone())),
            Role::Worker(None, _) => read_call(Query::Tier { now_ms: u64::MAX / 4, delete_delay_ms: 0 }, false),
        }
    }
}

impl Role {
    /// After an unknown outcome, a worker starts over.
    fn restarted(self) -> Self {
        if matches!(self, Self::Worker(..)) { IDLE_WORKER } else { self }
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
