//! Transactions across the three stores, and linearizable reads of each store. `process/atomic.rs` checks them.
//!
//! The key-value clients make these calls, so that their own checker can account for the rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_cache::store as cache;
use triune_cache::txn::{Step, Txn};
use triune_consensus::{Machine as _, MachineEffect, MachineInput};
use triune_kv::{mvcc, store as kv};
use triune_member::Member;
use triune_member::api::{Call, FIRST_GROUP, Output, Request, RequestId};
use triune_member::store::Query;
use triune_mq::{Fetch, FetchPartition, Plan as _, Publish, store as mq};
use triune_sim::Rng;
use triune_sim::checker::order::{Act, Compare, Op, Relation, Target};
use triune_transport::Nanos;

use crate::atomic::{Found, History};
use crate::clients::{Asked, Kind};
use crate::typed::{Reply, StoreQuery as _};

pub struct Orders {
    newest: u64,
    history: History<Nanos>,
}

impl Orders {
    pub const fn new() -> Self {
        Self { newest: 0, history: History::new() }
    }

    /// Places a new order, repeats the newest one, or looks for it in one store.
    pub fn draw(&mut self, rng: &mut Rng) -> (Call, Asked) {
        let choice = rng.below(6) as usize;
        self.newest += u64::from(choice > 3);
        let (order, kind) = (self.newest, Kind::Order(self.newest));
        if let Some(query) = queries(order).into_iter().nth(choice) {
            return (
                Call::Read { group: FIRST_GROUP, query, linearizable: true },
                Asked { op: None, single: None, kind },
            );
        }
        let op = Op::Txn {
            compares: vec![Compare { key: key(order), target: Target::Version(0), relation: Relation::Equal }],
            success: vec![Act::Put { key: key(order), value: key(order), lease: 0 }],
            failure: Vec::new(),
        };
        (place(order), Asked { op: Some(op), single: None, kind })
    }

    /// Records a reply. For a transaction, returns the key-value store's part of it.
    pub fn answered(&mut self, order: u64, (start, end): (Nanos, Nanos), reply: Reply) -> Option<Reply> {
        if let Reply::Commit { succeeded, replies } = reply {
            self.history.answered(order, end, succeeded);
            return replies.into_iter().next();
        }
        if let Some((store, present)) = shows(order, reply) {
            self.history.read(order, store, (start, end), present);
        }
        None
    }

    /// Checks the history against a member that has applied everything. Returns the number of committed orders.
    pub fn judge(&self, member: &mut Member, now: Nanos) -> Result<u64, String> {
        let mut found = BTreeMap::new();
        for order in 0..=self.newest {
            let [row, entry, _] = queries(order);
            let [row, cache_entry] = [row, entry].map(|query| shows(order, read(member, now, query)).unwrap().1);
            let mut values = Vec::new();
            while let (mut more, 1..) = fetched(read(member, now, fetch(order, values.len())))
                && !more.is_empty()
            {
                values.append(&mut more);
            }
            let events = values.iter().filter(|value| **value == key(order)).count() as u32;
            found.insert(order, Found { row, cache_entry, events });
        }
        self.history.check(&found)?;
        Ok(found.values().filter(|found| found.row).count() as u64)
    }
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
    let event = triune_mq::Txn { success: vec![Publish::new(&topic(order), key(order)).into()], ..Default::default() };
    Call::commit(vec![kv::Op::Txn(row).into(), cache::Op::Txn(entry).into(), mq::Op::Txn(event).into()])
}

/// Orders keep creating topics, and every topic stays short.
fn topic(order: u64) -> String {
    format!("orders-{}", order / 8)
}

fn queries(order: u64) -> [Query; 3] {
    let batch =
        triune_cache::Batch { db: DB.into(), commands: format!("EXISTS o{order}\n").into(), ..Default::default() };
    [
        kv::Query::Range(mvcc::RangeOp { key: key(order), count_only: true, ..Default::default() }).erase(),
        cache::Query::Batch { batch, now_ms: 0 }.erase(),
        fetch(order, 0),
    ]
}

fn fetch(order: u64, offset: usize) -> Query {
    let partitions =
        vec![FetchPartition { topic: topic(order), partition: 0, offset: offset as i64, bytes_max: 1 << 20 }];
    mq::Query::Fetch(Fetch { partitions, bytes_min: 0, bytes_max: 1 << 20, wait: Nanos::ZERO, read_committed: false })
        .erase()
}

/// Returns the values of a fetch and the partition's length. A missing topic counts as empty.
fn fetched(reply: Reply) -> (Vec<Bytes>, usize) {
    let Reply::Mq(mq::QueueReply::Fetch(plan)) = reply else { panic!("unexpected {reply:?}") };
    let Ok(fetched) = plan.finish().remove(0) else { return (Vec::new(), 0) };
    let records = fetched.batches().flat_map(|batch| batch.records().unwrap());
    (records.map(|record| record.value.unwrap()).collect(), fetched.high_watermark as usize)
}

/// Returns whether the reply shows the order, or `None` for a fetch that stops before the end of its partition.
fn shows(order: u64, reply: Reply) -> Option<(&'static str, bool)> {
    match reply {
        Reply::Kv(kv::KvReply::Range(range)) => Some(("the rows", range.count == 1)),
        Reply::Cache(cache::CacheReply::Replies(replies)) => Some(("the cache", replies.bytes == b":1\r\n")),
        reply => {
            let (values, len) = fetched(reply);
            (values.len() == len).then(|| ("the queue", values.contains(&key(order))))
        }
    }
}

/// Reads the member's local state. Its other effects are dropped, so the world must not run afterwards.
fn read(member: &mut Member, now: Nanos, query: Query) -> Reply {
    let (call, mut out) = (Call::Read { group: FIRST_GROUP, query, linearizable: false }, Vec::new());
    let request = Request::Call { id: RequestId(0), within: None, needs_leader: false, call };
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
