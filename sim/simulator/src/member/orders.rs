//! Transactions across the three stores, and linearizable reads of each store. [`History`] checks them.
//!
//! The key-value clients make these calls, so that their own checker can account for the rows.
//!
//! An order's topic can be in a data group. Its event may then appear after its row, and instead:
//! 1. No read misses the event once its arrival was reported, or another read has shown it.
//! 2. The event has the offset that was reported.
//! 3. A topic has its events in the order of their rows, and its consumer group has the offset of the last.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_cache::internal::store as cache;
use triune_cache::internal::txn::{Step, Txn};
use triune_consensus::{Machine as _, MachineEffect, MachineInput};
use triune_kv::internal::{mvcc, store as kv};
use triune_member::api::{Call, Consistency, FIRST_GROUP, Output, Request, RequestError, RequestId};
use triune_member::store::Query;

use triune_mq::internal::{
    CommitOffset, Decided, Fetch, FetchPartition, Plan as _, Publish, QueueError, consumer_group, store as mq,
};
use triune_mq::{Batch, wire};
use triune_sim::checker::atomic::{Found, History};
use triune_sim::checker::order::{Act, Compare, Op, Relation, Target};
use triune_sim::{Counters, Rng};
use triune_transport::{GroupId, Nanos};

use crate::member::clients::{ClientRequest, Kind};
use crate::member::node::Node;
use crate::member::typed::{Reply, StoreQuery as _};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 2] = ["order arrived in another group", "offset of an order checked"];

/// After a restore, the revision and the end of each partition are above this.
pub const JUMP_MIN: i64 = 1 << 40;

pub struct Orders {
    newest: u64,
    history: History<Nanos>,
    /// Like `history`, for the events alone.
    events: History<Nanos>,
    /// The group of each topic that is known to be outside group 0.
    groups: BTreeMap<String, GroupId>,
    /// Committed orders that wait for other groups: between two calls, and in one. These calls have no time limit.
    /// Each has the next of the calls for a group that is not hosted, if it has come to those.
    undelivered: Vec<(u64, Decided, Option<usize>)>,
    open: BTreeMap<RequestId, (u64, Decided, Option<usize>)>,
    offsets: BTreeMap<u64, i64>,
    /// When each order was first acknowledged.
    acknowledged: BTreeMap<u64, Nanos>,
}

impl Orders {
    pub const fn new() -> Self {
        Self {
            newest: 0,
            history: History::new(),
            events: History::new(),
            groups: BTreeMap::new(),
            undelivered: Vec::new(),
            open: BTreeMap::new(),
            offsets: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
        }
    }

    /// Places a new order, retries the newest one, or looks for it in one store.
    pub fn draw(&mut self, rng: &mut Rng) -> (Call, ClientRequest) {
        let choice = rng.below(6) as usize;
        self.newest += u64::from(choice > 3);
        let (order, kind) = (self.newest, Kind::Order(self.newest));
        if let Some(query) = queries(order).into_iter().nth(choice) {
            let (group, kind) = match self.groups.get(&topic(order)) {
                Some(group) if choice == 2 => (*group, Kind::RemoteEvent(order)),
                _ => (FIRST_GROUP, kind),
            };
            return (
                Call::Read { group, query, consistency: Consistency::Linearizable },
                ClientRequest { op: None, single: None, kind },
            );
        }
        let op = Op::Txn {
            compares: vec![Compare { key: key(order), target: Target::Version(0), relation: Relation::Equal }],
            success: vec![Act::Put { key: key(order), value: key(order), lease: 0 }],
            failure: Vec::new(),
        };
        (place(order), ClientRequest { op: Some(op), single: None, kind })
    }

    /// Records a reply. For a transaction, returns the key-value store's part of it.
    pub fn answered(&mut self, order: u64, start: Nanos, end: Nanos, reply: Reply) -> Option<Reply> {
        if let Reply::Commit { succeeded, replies } = reply {
            self.history.answered(order, end, succeeded);
            self.acknowledged.entry(order).or_insert(end);
            let mut replies = replies.into_iter();
            let (row, event) = (replies.next(), replies.last());
            let Some(Reply::Mq(mq::QueueReply::Txn(decided))) = event else { panic!("unexpected {event:?}") };
            self.await_rest(order, decided, end);
            return row;
        }
        if let Some((store, present)) = shows(order, reply) {
            self.history.read(order, store, start..end, present);
        }
        None
    }

    /// Records the reply to a fetch from a group other than 0.
    pub fn fetched_remotely(&mut self, order: u64, start: Nanos, end: Nanos, reply: Reply) {
        let Some((store, present)) = shows(order, reply) else { return };
        self.events.read(order, store, start..end, present);
        if present {
            self.history.read(order, store, start..end, true);
        }
    }

    /// Returns the next call of the queue's `after_commit`. Any member can serve it.
    pub fn ask_arrival(&mut self, id: RequestId) -> Option<Call> {
        let (order, decided, remote) = self.undelivered.pop()?;
        let (group, position) = decided.awaited()?;
        self.open.insert(id, (order, decided, remote));
        let local = || Call::read_local::<mq::MqStore>(mq::Query::Arrival(position)).in_group(GroupId(group));
        let (receipt, offsets) = triune_mq::testing::remote_arrival(group, position);
        Some(remote.map_or_else(local, |step| if step == 0 { receipt.call } else { offsets.call }))
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }

    pub fn arrived(&mut self, id: RequestId, now: Nanos, result: Result<Reply, RequestError>, counters: &mut Counters) {
        let (order, mut decided, remote) = self.open.remove(&id).expect("the caller checked");
        if let Err(RequestError::NotHosted(_)) | Ok(Reply::Mq(mq::QueueReply::Delivered)) = result {
            return self.undelivered.push((order, decided, Some(result.is_ok().into())));
        }
        if let Ok(Reply::Mq(mq::QueueReply::Arrival(offsets))) = result {
            counters.add(crate::member::world::OF_MOVES[6], remote.is_some().into());
            counters.hit(SOMETIMES[0]);
            let awaited = decided.awaited().filter(|_| !offsets.is_empty());
            self.groups.extend(awaited.map(|(group, _)| (topic(order), GroupId(group))));
            decided.arrived(&offsets);
        }
        self.await_rest(order, decided, now);
    }

    fn await_rest(&mut self, order: u64, decided: Decided, now: Nanos) {
        if decided.awaited().is_some() {
            self.undelivered.push((order, decided, None));
        } else if let [record] = decided.records[..] {
            self.events.read(order, "its arrival", now..now, true);
            self.offsets.extend(record.offset.map(|offset| (order, offset)));
        }
    }

    /// Checks the history against members that have applied everything.
    pub fn judge(&self, nodes: &mut [Node], now: Nanos, counters: &mut Counters) -> Result<(), String> {
        let mut found = BTreeMap::new();
        for orders in self.by_topic() {
            let topic = read_topic(&mut |group, query| read(nodes, now, group, query), &orders)?;
            for (order, offset) in orders.iter().filter_map(|order| self.offsets.get_key_value(order)) {
                counters.hit(SOMETIMES[1]);
                if topic.events.get(offset) != Some(&key(*order)) {
                    return Err(format!("order {order} was reported at offset {offset} of {:?}", topic.events));
                }
            }
            found.extend(topic.found);
        }
        self.history.check(&found)?;
        self.events.check(&found)?;
        counters.add("order committed", found.values().filter(|found| found.row).count() as u64);
        Ok(())
    }

    /// Checks the members of a cluster that was restored from a cut, which began at `cut_at`.
    pub fn judge_restored(
        &self,
        nodes: &mut [Node],
        now: Nanos,
        cut_at: Nanos,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let mut found = BTreeMap::new();
        for orders in self.by_topic() {
            let topic = read_topic(&mut |group, query| read(nodes, now, group, query), &orders)?;
            if (1..JUMP_MIN).contains(&topic.end) {
                return Err(format!("the topic of order {} has no gap, and ends at {}", orders[0], topic.end));
            }
            found.extend(topic.found);
        }
        let mut before_cut = History::new();
        for (order, at) in self.acknowledged.iter().filter(|(_, at)| **at < cut_at) {
            before_cut.answered(*order, *at, true);
            counters.hit(crate::member::world::OF_RESTORES[3]);
        }
        before_cut.check(&found)
    }

    fn by_topic(&self) -> Vec<Vec<u64>> {
        Vec::from_iter(0..=self.newest).chunk_by(|a, b| topic(*a) == topic(*b)).map(<[u64]>::to_vec).collect()
    }
}

/// What the stores have of the orders of one topic.
struct Stored {
    found: BTreeMap<u64, Found>,
    /// By their offsets.
    events: BTreeMap<i64, Bytes>,
    end: i64,
}

/// Reads the orders of one topic from all stores, and checks rule 3.
fn read_topic(read: &mut impl FnMut(GroupId, Query) -> Reply, orders: &[u64]) -> Result<Stored, String> {
    let (events, end) = all_events(read, orders[0]);
    let mut found = BTreeMap::new();
    let mut committed = BTreeMap::new();
    for &order in orders {
        let [row, entry, _] = queries(order);
        let Reply::Kv(kv::KvReply::Range(row)) = read(FIRST_GROUP, row) else { panic!("not a range") };
        committed.extend(row.kvs.iter().map(|row| (row.create_revision, order)));
        let cache_entry = shows(order, read(FIRST_GROUP, entry)).unwrap().1;
        let count = events.values().filter(|value| **value == key(order)).count() as u32;
        found.insert(order, Found { row: row.count == 1, cache_entry, events: count });
    }
    let last = committed.values().last().map(|order| *order as i64);
    let offset = committed_offset(read, orders[0]);
    if !committed.values().map(|order| key(*order)).eq(events.values().cloned()) || offset != last {
        return Err(format!("the orders {committed:?} have left the events {events:?} and the offset {offset:?}"));
    }
    Ok(Stored { found, events, end })
}

/// Reads the whole topic of an order. Returns its values by their offsets, and its end.
fn all_events(read: &mut impl FnMut(GroupId, Query) -> Reply, order: u64) -> (BTreeMap<i64, Bytes>, i64) {
    let topics = read(FIRST_GROUP, mq::Query::Topics(Some(vec![topic(order)])).erase());
    let Reply::Mq(mq::QueueReply::Topics(topics)) = topics else { panic!("unexpected {topics:?}") };
    let group = GroupId(topics[0].as_ref().map_or(0, |topic| topic.placement.group_of(0)));
    let mut values = BTreeMap::new();
    let mut end = 0;
    while let Some((batches, _)) = fetched(read(group, fetch(order, end)))
        && let Some(last) = batches.last()
    {
        end = last.end_offset();
        let records = batches.iter().filter(|batch| batch.gap().is_none()).flat_map(|batch| batch.records().unwrap());
        values.extend(records.map(|record| (record.offset, record.value.unwrap())));
    }
    (values, end)
}

/// Reads the offset of an order's consumer group.
fn committed_offset(read: &mut impl FnMut(GroupId, Query) -> Reply, order: u64) -> Option<i64> {
    let request = wire::OffsetFetchRequest { group_id: topic(order), topics: None, ..Default::default() };
    let reply = read(FIRST_GROUP, mq::Query::ConsumerGroup(consumer_group::Query::Offsets(request).into()).erase());
    let Reply::Mq(mq::QueueReply::ConsumerGroup(reply)) = reply else { panic!("unexpected {reply:?}") };
    let consumer_group::ConsumerGroupReply::Offsets(topics) = *reply else { panic!("unexpected {reply:?}") };
    Some(topics.first()?.partitions[0].committed_offset)
}

fn key(order: u64) -> Bytes {
    format!("o{order}").into()
}

fn place(order: u64) -> Call {
    let put = mvcc::PutOp { key: key(order), value: key(order), ..Default::default() };
    let absent = mvcc::Compare { key: key(order), ..Default::default() };
    let row =
        mvcc::TxnOp { compares: vec![absent], success: vec![mvcc::Request::Put(put).into()], failure: Vec::new() };
    let entry = Txn::new(Vec::new(), vec![Step::set(DB, key(order), key(order), None)], Vec::new());

    let offset = CommitOffset { consumer_group: topic(order), topic: topic(order), partition: 0, offset: order as i64 };
    let success = vec![Publish::new(&topic(order), key(order)).into(), offset.into()];
    let event = triune_mq::internal::Txn { success, ..Default::default() };
    Call::commit(vec![kv::Op::Txn(row).into(), cache::Op::Txn(entry).into(), mq::Op::Txn(event).into()])
}

/// Orders keep creating topics, and every topic stays short.
fn topic(order: u64) -> String {
    format!("orders-{}", order / 8)
}

fn queries(order: u64) -> [Query; 3] {
    let batch = triune_cache::internal::Batch {
        db: DB.into(),
        commands: format!("EXISTS o{order}\n").into(),
        ..Default::default()
    };
    [
        kv::Query::Range(mvcc::RangeOp { key: key(order), ..Default::default() }).erase(),
        cache::Query::Batch { batch, now_ms: 0 }.erase(),
        fetch(order, 0),
    ]
}

fn fetch(order: u64, offset: i64) -> Query {
    let partitions = vec![FetchPartition { topic: topic(order), partition: 0, offset, bytes_max: 1 << 20 }];
    mq::Query::Fetch(Fetch { partitions, bytes_min: 0, bytes_max: 1 << 20, wait: Nanos::ZERO, read_committed: false })
        .erase()
}

/// Returns the batches of a fetch and the partition's length. A missing topic counts as empty.
fn fetched(reply: Reply) -> Option<(Vec<Batch>, usize)> {
    let Reply::Mq(mq::QueueReply::Fetch(plan)) = reply else { panic!("unexpected {reply:?}") };
    let fetched = match plan.finish().remove(0) {
        Ok(fetched) => fetched,
        Err(QueueError::UnknownTopicOrPartition) => return Some((Vec::new(), 0)),
        Err(_) => return None,
    };
    Some((fetched.batches().collect(), fetched.high_watermark as usize))
}

/// Returns whether the reply shows the order, or `None` for a fetch that fails, or stops before the end of its
/// partition.
fn shows(order: u64, reply: Reply) -> Option<(&'static str, bool)> {
    match reply {
        Reply::Kv(kv::KvReply::Range(range)) => Some(("the rows", range.count == 1)),
        Reply::Cache(cache::CacheReply::Replies(replies)) => Some(("the cache", replies.bytes == b":1\r\n")),
        reply => {
            let (batches, len) = fetched(reply)?;
            let records = batches.iter().flat_map(|batch| batch.records().unwrap());
            let values = Vec::from_iter(records.map(|record| record.value.unwrap()));
            (values.len() == len).then(|| ("the queue", values.contains(&key(order))))
        }
    }
}

/// Reads the local state of a member that has the group. Its other effects are dropped, so the simulation must not run
/// afterwards.
fn read(nodes: &mut [Node], now: Nanos, group: GroupId, query: Query) -> Reply {
    let node = nodes.iter_mut().find(|node| node.hosts(group)).expect("the cluster serves");
    let (now, member) = (node.local(now), node.member.as_mut().expect("it runs"));
    let (call, mut out) = (Call::Read { group, query, consistency: Consistency::Local }, Vec::new());
    let request = Request::call(RequestId(0), call);
    member.step(now, MachineInput::Request(request), &mut out);
    while member.has_backlog() {
        member.idle(now, &mut out);
    }
    let reply = out.into_iter().find_map(|effect| match effect {
        MachineEffect::Output(Output::Reply { id: RequestId(0), result, .. }) => Some(result.map(Reply::from)),
        _ => None,
    });
    reply.expect("a local read needs no other member").unwrap()
}

const DB: u8 = 15;
