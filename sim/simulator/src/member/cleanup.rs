//! A topic with retention and compaction: a writer, a client that deletes records, and two of the server's cleaners.
//! Each call goes to a random member.
//!
//! 1. In the end all members hold the same records, and each is one that was written at its offset.
//! 2. The start offset is at least what a deletion confirmed.
//! 3. From the highest start that deletions and retention allow, a consumer finds the last value of every key, and no
//!    deleted key. The real start can be higher: a batch expires by the records that compaction has left in it.
//!
//! A record's timestamp is its offset plus 1, and the cleaners' clock is the number of acknowledged records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use triune_member::api::{Call, RequestError, RequestId, Time};
use triune_mq::internal::Setting::*;
use triune_mq::internal::store::{Op, QueueReply};
use triune_mq::internal::{
    Append, Cleanup, DeleteRecords, Fetch, FetchPartition, NewTopic, Plan, Settings, TopicChange,
};
use triune_mq::testing::Queue;
use triune_mq::testing::tasks::{SimTask, clean};
use triune_mq::{Batch, RawRecord, Sequence};
use triune_sim::{Counters, Rng};
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use crate::member::pipeline::RowsByGroup;
use crate::member::typed::Reply;
use crate::member::worker::{Stop, Worker, op_in};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 4] = ["partition trimmed", "partition compacted", "cleanup outdated", "records deleted"];

pub const TOPIC: &str = "table";
const RETENTION_MS_MIN: i64 = 20;

pub struct CleanupClients {
    /// The topic is pinned to it.
    group: GroupId,
    rng: Rng,
    idle: Vec<Role>,
    /// Each call's member and client.
    open: BTreeMap<RequestId, (usize, Role)>,
    has_topic: bool,
    producer_id: Option<i64>,
    /// The writer retries those from `acknowledged` on.
    written: Vec<RawRecord>,
    acknowledged: usize,
    /// From the highest confirmed to the highest requested start offset.
    deleted: Range<i64>,
}

enum Role {
    Writer,
    Admin,
    /// With its current visit, and the counter for its cleanup in flight.
    Cleaner(Option<Box<Worker>>, &'static str),
}

impl CleanupClients {
    pub fn new(rng: &Rng, group: GroupId) -> Self {
        Self {
            group,
            rng: rng.fork("cleanup"),
            idle: vec![Role::Writer, Role::Admin, Role::Cleaner(None, ""), Role::Cleaner(None, "")],
            open: BTreeMap::new(),
            has_topic: false,
            producer_id: None,
            written: Vec::new(),
            acknowledged: 0,
            deleted: 0..0,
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
        let (_, mut role) = self.open.remove(&id).expect("the caller checked");
        let answer = match result {
            Ok(Reply::Mq(answer)) => Ok(answer),
            Ok(other) => return Err(format!("cleanup: unexpected {other:?}")),
            Err(error) => Err(error),
        };
        if let Ok(answer) = &answer {
            self.observe(answer, &role, counters)?;
        }
        if let Role::Cleaner(Some(visit), _) = &mut role {
            visit.task.complete_call(answer);
        }
        self.idle.push(role);
        Ok(())
    }

    fn observe(&mut self, answer: &QueueReply, role: &Role, counters: &mut Counters) -> Result<(), String> {
        match (answer, role) {
            (QueueReply::Topics(_), _) => self.has_topic = true,
            (QueueReply::Producer(id), _) => self.producer_id = Some(*id),
            (QueueReply::Produce(results), _)
                if results[0].is_ok_and(|at| at.base_offset == self.acknowledged as i64) =>
            {
                self.acknowledged = self.written.len();
            }
            (QueueReply::StartOffsets(results), _) if results[0].is_ok_and(|start| start >= self.deleted.start) => {
                counters.hit("records deleted");
                self.deleted.start = results[0].unwrap();
            }
            (QueueReply::Cleaner(_), Role::Cleaner(..)) => {}
            (QueueReply::Cleaned(true), Role::Cleaner(_, counter)) => counters.hit(counter),
            (QueueReply::Cleaned(false), Role::Cleaner(..)) => counters.hit("cleanup outdated"),
            (other, _) => return Err(format!("cleanup: unexpected {other:?}")),
        }
        Ok(())
    }

    /// Checks the members' stores after their last flush.
    pub fn judge(&self, members: &[RowsByGroup]) -> Result<(), String> {
        let mut all: Vec<_> = members.iter().map(|rows| read_all(rows[&self.group.0].clone())).collect();
        all.dedup();
        let [(offsets, read)] = &all[..] else { return Err("cleanup: the members differ".into()) };
        let start_max = self.deleted.end.max(self.acknowledged as i64 - RETENTION_MS_MIN);
        if offsets.start < self.deleted.start || offsets.end < self.acknowledged as i64 {
            return Err(format!("cleanup: the partition holds {offsets:?} of {} records", self.acknowledged));
        }
        let expected = &self.written[offsets.start.min(start_max) as usize..offsets.end as usize];
        if read.iter().any(|record| !expected.contains(record)) || last_values(read) != last_values(expected) {
            return Err(format!("cleanup: {read:?} remains of {expected:?}"));
        }
        Ok(())
    }

    fn next_call(&mut self, role: &mut Role) -> Option<Call> {
        if !self.has_topic {
            let texts = [(CleanupPolicy, "compact,delete"), (SegmentBytes, "1"), (DeleteRetentionMs, "5")];
            let settings = Settings::default().with(&texts.map(|(setting, text)| setting.set(text).unwrap()));
            let settings = settings.with(&[Group.set(&self.group.0.to_string()).unwrap()]);
            let create = Call::write(Op::CreateTopics(vec![NewTopic { settings, ..NewTopic::new(TOPIC, 1) }]));
            return Some(create.in_group(GroupId(0)));
        }
        let op = match role {
            Role::Writer => self.producer_id.map_or(Op::InitProducer, |id| self.produce(id)),
            Role::Admin if self.rng.below(5) == 0 => {
                let edit = RetentionMs.set(&(RETENTION_MS_MIN << self.rng.below(3)).to_string()).unwrap();
                let partitions = self.rng.coin().then(|| self.rng.range(1, 5) as i32);
                Op::AlterTopics(vec![TopicChange {
                    name: TOPIC.into(),
                    partitions,
                    edits: vec![edit],
                    assignments: Vec::new(),
                }])
            }
            Role::Admin => {
                let below = self.rng.below(self.acknowledged as u64 / 4 + 1) as i64;
                self.deleted.end = self.deleted.end.max(below);
                Op::DeleteRecords(vec![DeleteRecords { topic: TOPIC.into(), partition: 0, below: Some(below) }])
            }
            Role::Cleaner(visit, counter) => {
                let call = self.clean(visit)?;
                if let Some(Op::Clean(cleanups)) = op_in(&call) {
                    let compacts = cleanups.iter().any(Cleanup::writes_records);
                    *counter = if compacts { "partition compacted" } else { "partition trimmed" };
                }
                return Some(call);
            }
        };
        let is_for_partition = matches!(op, Op::Produce(_) | Op::DeleteRecords(_));
        Some(Call::write(op).in_group(if is_for_partition { self.group } else { GroupId(0) }))
    }

    /// Runs a cleaner up to its next call, and begins a new visit whenever one ends.
    fn clean(&mut self, visit: &mut Option<Box<Worker>>) -> Option<Call> {
        let time = Time { log_ms: self.acknowledged as u64, wall_offset_ms: 0 };
        loop {
            let worker = visit.get_or_insert_with(|| Box::new(Worker::new(SimTask::new(self.group, clean))));
            match worker.advance(Some(time), &mut self.rng)? {
                Stop::Call(call) => return Some(call),
                Stop::Ended => *visit = None,
                other => panic!("cleanup: unexpected {other:?}"),
            }
        }
    }

    fn produce(&mut self, producer_id: i64) -> Op {
        if self.acknowledged == self.written.len() {
            for offset in (self.acknowledged as i64..).take(self.rng.range(1, 6) as usize) {
                let (key, value) = (self.rng.below(8).to_string().into(), (self.rng.below(4) > 0).then(|| "v".into()));
                self.written.push(RawRecord {
                    offset,
                    timestamp_ms: offset + 1,
                    key: Some(key),
                    value,
                    headers: vec![],
                });
            }
        }
        let sequence = Sequence { producer_id, epoch: 0, first: self.acknowledged as i32 };
        let batch = Batch::build(&self.written[self.acknowledged..], Some(sequence));
        Op::Produce(vec![Append { topic: TOPIC.into(), partition: 0, batch }])
    }
}

impl Role {
    /// A visit dies with the member that it has called.
    fn restarted(self) -> Self {
        if matches!(self, Self::Cleaner(..)) { Self::Cleaner(None, "") } else { self }
    }
}

fn last_values(records: &[RawRecord]) -> Vec<&RawRecord> {
    let last: BTreeMap<_, _> = records.iter().map(|record| (record.key.as_deref(), record)).collect();
    last.into_values().filter(|record| record.value.is_some()).collect()
}

fn read_all(store: Arc<dyn OrderedStore>) -> (Range<i64>, Vec<RawRecord>) {
    let queue = Queue::load(store).unwrap();
    let (offsets, bytes_max) = (queue.offsets(TOPIC, 0).unwrap_or_default(), usize::MAX);
    let partitions = vec![FetchPartition { topic: TOPIC.into(), partition: 0, offset: offsets.start, bytes_max }];
    let fetched = queue.fetch(&Fetch { partitions, bytes_max, ..Fetch::default() }).finish();
    let records =
        fetched.iter().flatten().flat_map(|fetched| fetched.batches()).flat_map(|batch| batch.records().unwrap());
    (offsets.clone(), records.filter(|record| record.offset >= offsets.start).collect())
}
