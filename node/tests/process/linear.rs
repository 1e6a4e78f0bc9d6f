//! Checks the client history for linearizability, key by key, without the watch's order. A multi-key request counts
//! once for each key.
//!
//! The search includes only those unknown requests that the watch shows to have happened. It may place them anywhere
//! after their start, or omit them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_kv::pb::etcdserverpb::compare::TargetUnion;
use triune_kv::pb::etcdserverpb::{
    PutRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use triune_kv::pb::mvccpb::Event;
use triune_kv::pb::mvccpb::event::EventType;
use triune_sim::checker::Operation;
use triune_sim::checker::order::Report;
use triune_sim::checker::wgl::{self, Limits, Model};

use super::history::{Outcome, Record, Request, Response, nanos};

/// The model of one key: its value and lease, if it exists.
#[derive(Debug)]
struct Key;

type State = Option<(Bytes, i64)>;

#[derive(Debug, Clone, PartialEq)]
enum KeyOp {
    Put {
        value: Bytes,
        lease: i64,
    },
    Swap {
        expected: Bytes,
        value: Bytes,
    },
    Delete,
    /// Deletes the key if it has this lease.
    Revoke {
        lease: i64,
    },
    Get,
}

#[derive(Debug, Clone, PartialEq)]
enum Observation {
    /// It happened, at this revision.
    Done {
        revision: i64,
    },
    Swapped {
        succeeded: bool,
        revision: i64,
    },
    Deleted {
        found: bool,
        revision: i64,
    },
    Got(Option<Bytes>),
}

impl Model for Key {
    type Op = (Bytes, KeyOp);
    type Ret = Observation;
    type State = State;

    fn init(&self) -> State {
        None
    }

    fn step(&self, state: &State, (_, key_op): &Self::Op, answer: Option<&Observation>) -> Option<State> {
        let value = state.as_ref().map(|(value, _)| value);
        match (key_op, answer) {
            (KeyOp::Put { value, lease }, None | Some(Observation::Done { .. })) => Some(Some((value.clone(), *lease))),
            (KeyOp::Swap { expected, value: new }, answer) => {
                let holds = value == Some(expected);
                match answer {
                    None if holds => Some(Some((new.clone(), 0))),
                    Some(Observation::Swapped { succeeded: true, .. }) if holds => Some(Some((new.clone(), 0))),
                    Some(Observation::Swapped { succeeded: false, .. }) if !holds => Some(state.clone()),
                    _ => None,
                }
            }
            (KeyOp::Delete, Some(Observation::Deleted { found, .. })) => (state.is_some() == *found).then_some(None),
            (KeyOp::Delete, None) => state.as_ref().map(|_| None),
            (KeyOp::Revoke { lease }, answer) => {
                let holds = state.as_ref().is_some_and(|(_, held)| held == lease);
                match answer {
                    Some(Observation::Deleted { found: false, .. }) if !holds => Some(state.clone()),
                    None | Some(Observation::Deleted { found: true, .. }) if holds => Some(None),
                    _ => None,
                }
            }
            (KeyOp::Get, Some(Observation::Got(got))) => (value == got.as_ref()).then(|| state.clone()),
            _ => None,
        }
    }

    fn order(&self, _: &Self::Op, answer: &Observation) -> Option<i64> {
        match answer {
            Observation::Done { revision }
            | Observation::Swapped { succeeded: true, revision }
            | Observation::Deleted { found: true, revision } => Some(*revision),
            _ => None,
        }
    }

    fn observes(&self, _: &Self::Op, answer: &Observation) -> bool {
        match answer {
            Observation::Got(_)
            | Observation::Swapped { succeeded: false, .. }
            | Observation::Deleted { found: false, .. } => true,
            Observation::Done { .. }
            | Observation::Swapped { succeeded: true, .. }
            | Observation::Deleted { found: true, .. } => false,
        }
    }
}

/// Searches for a linearization of each key. Fails with the shortest prefix that has none, or if the search reaches its
/// limit.
pub fn check(records: &[Record], summary: &Report, events: &[Event]) -> Result<String, String> {
    let projection = Projection::of(records, summary, events);
    let report = wgl::check_by_key(&Key, &projection.operations, |(key, _)| key.clone(), Limits::default());
    let report = report.map_err(|error| format!("the recorder is at fault: {error}"))?;
    if let Some((key, verdict)) = report.failures.first() {
        return Err(format!("key {key:?}: {verdict}"));
    }
    Ok(format!("{} operations on {} keys are linearizable, {} states searched", report.ops, report.keys, report.states))
}

/// The history as operations on single keys.
struct Projection {
    operations: Vec<Operation<(Bytes, KeyOp), Observation>>,
    /// Values that the watch shows.
    present: BTreeSet<Bytes>,
    /// The keys that each revoke removed, according to the watch. The responses do not list them.
    deletes: BTreeMap<(i64, Bytes), usize>,
    /// Contended keys by slot prefix, for deletes of whole slots.
    keys: BTreeSet<Bytes>,
    /// Keys that were put with a lease.
    leased: BTreeMap<i64, BTreeSet<Bytes>>,
}

impl Projection {
    fn of(records: &[Record], summary: &Report, events: &[Event]) -> Self {
        let kvs = || events.iter().filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)));
        let deletes = kvs().filter(|(kind, _)| *kind == EventType::Delete).filter_map(|(_, kv)| {
            let revoke = summary.revokes.get(&kv.mod_revision)?;
            Some(((kv.mod_revision, kv.key.clone()), *revoke))
        });
        let mut projection = Self {
            operations: Vec::new(),
            present: kvs().map(|(_, kv)| kv.value.clone()).collect(),
            deletes: deletes.collect(),
            keys: BTreeSet::new(),
            leased: BTreeMap::new(),
        };
        records.iter().for_each(|record| projection.learn_keys(&record.request));
        for (place, record) in records.iter().enumerate() {
            match &record.outcome {
                Outcome::Answered { revision, response } => projection.answered(place, record, *revision, response),
                Outcome::Unknown if summary.took_effect.contains(&place) => projection.unknown(record),
                Outcome::Unknown | Outcome::Failed => {}
            }
        }
        projection
    }

    fn learn_keys(&mut self, request: &Request) {
        match request {
            Request::Put(put) => self.learn_key(put),
            Request::Txn(txn) => puts(txn.success.iter().chain(&txn.failure)).for_each(|put| self.learn_key(put)),
            Request::Range(_) | Request::Delete(_) | Request::Revoke { .. } => {}
        }
    }

    fn learn_key(&mut self, put: &PutRequest) {
        self.keys.insert(put.key.clone());
        if put.lease != 0 {
            self.leased.entry(put.lease).or_default().insert(put.key.clone());
        }
    }

    fn answered(&mut self, place: usize, record: &Record, revision: i64, response: &Response) {
        match (&record.request, response) {
            (Request::Put(put), _) => {
                let key_op = KeyOp::Put { value: put.value.clone(), lease: put.lease };
                self.push(record, &put.key, key_op, Some(Observation::Done { revision }));
            }
            (Request::Range(range), Response::Range(got)) if range.range_end.is_empty() && !range.serializable => {
                let value = got.kvs.first().map(|kv| kv.value.clone());
                self.push(record, &range.key, KeyOp::Get, Some(Observation::Got(value)));
            }
            (Request::Delete(delete), Response::Delete(gone)) if delete.range_end.is_empty() => {
                let answer = Observation::Deleted { found: gone.deleted > 0, revision };
                self.push(record, &delete.key, KeyOp::Delete, Some(answer));
            }
            (Request::Delete(delete), Response::Delete(gone)) => {
                for key in self.slot(&delete.key, &delete.range_end) {
                    let found = gone.prev_kvs.iter().any(|kv| kv.key == key);
                    self.push(record, &key, KeyOp::Delete, Some(Observation::Deleted { found, revision }));
                }
            }
            (Request::Revoke { lease }, _) => {
                for key in self.leased.get(lease).cloned().unwrap_or_default() {
                    // A revoke that removed nothing returns the current revision, which may be that of another revoke.
                    let found = self.deletes.get(&(revision, key.clone())) == Some(&place);
                    self.push(
                        record,
                        &key,
                        KeyOp::Revoke { lease: *lease },
                        Some(Observation::Deleted { found, revision }),
                    );
                }
            }
            (Request::Txn(txn), Response::Txn(response)) => self.answered_txn(record, revision, txn, response),
            _ => {}
        }
    }

    /// A compare-and-swap by value keeps its compare. For other transactions, the executed branch shows what happened.
    fn answered_txn(&mut self, record: &Record, revision: i64, txn: &TxnRequest, response: &TxnResponse) {
        let succeeded = response.succeeded;
        if let Some((key, expected, value)) = swap(txn) {
            let key_op = KeyOp::Swap { expected, value };
            self.push(record, &key, key_op, Some(Observation::Swapped { succeeded, revision }));
            if let Some(got) = (!succeeded).then(|| response.responses.iter().find_map(got)).flatten() {
                self.push(record, &key, KeyOp::Get, Some(Observation::Got(got)));
            }
            return;
        }
        for put in puts(if succeeded { &txn.success } else { &txn.failure }.iter()) {
            let key_op = KeyOp::Put { value: put.value.clone(), lease: put.lease };
            self.push(record, &put.key, key_op, Some(Observation::Done { revision }));
        }
    }

    fn unknown(&mut self, record: &Record) {
        match &record.request {
            Request::Put(put) => self.unknown_put(record, put),
            Request::Txn(txn) => match swap(txn) {
                Some((key, expected, value)) => self.push(record, &key, KeyOp::Swap { expected, value }, None),
                None => puts(txn.success.iter().chain(&txn.failure)).for_each(|put| self.unknown_put(record, put)),
            },
            Request::Delete(delete) if delete.range_end.is_empty() => {
                self.push(record, &delete.key, KeyOp::Delete, None)
            }
            Request::Delete(delete) => {
                for key in self.slot(&delete.key, &delete.range_end) {
                    self.push(record, &key, KeyOp::Delete, None);
                }
            }
            Request::Revoke { lease } => {
                for key in self.leased.get(lease).cloned().unwrap_or_default() {
                    self.push(record, &key, KeyOp::Revoke { lease: *lease }, None);
                }
            }
            Request::Range(_) => {}
        }
    }

    fn unknown_put(&mut self, record: &Record, put: &PutRequest) {
        if self.present.contains(&put.value) {
            self.push(record, &put.key, KeyOp::Put { value: put.value.clone(), lease: put.lease }, None);
        }
    }

    /// Skips keys with expiring leases, whose deletion time is unknown. Each part gets its own client number, because
    /// the parts of one request overlap.
    fn push(&mut self, record: &Record, key: &Bytes, key_op: KeyOp, answer: Option<Observation>) {
        if !key.starts_with(CONTENDED) {
            return;
        }
        let client = (record.client as u64) << 32 | self.operations.len() as u64;
        let ret = answer.map(|answer| (nanos(record.returned), answer));
        self.operations.push(Operation { client, call: nanos(record.invoked), op: (key.clone(), key_op), ret });
    }

    fn slot(&self, from: &Bytes, to: &Bytes) -> Vec<Bytes> {
        self.keys.range(from.clone()..to.clone()).cloned().collect()
    }
}

/// Key, expected value and new value, if the transaction is a swap by value.
fn swap(txn: &TxnRequest) -> Option<(Bytes, Bytes, Bytes)> {
    let compare = txn.compare.first()?;
    let Some(TargetUnion::Value(expected)) = &compare.target_union else { return None };
    let put = puts(txn.success.iter()).next()?;
    Some((compare.key.clone(), expected.clone(), put.value.clone()))
}

fn puts<'a>(branch: impl Iterator<Item = &'a RequestOp>) -> impl Iterator<Item = &'a PutRequest> {
    branch.filter_map(|op| match op.request.as_ref()? {
        request_op::Request::RequestPut(put) => Some(put),
        _ => None,
    })
}

/// The result of a single-key read inside a transaction.
fn got(op: &ResponseOp) -> Option<Option<Bytes>> {
    match op.response.as_ref()? {
        response_op::Response::ResponseRange(range) => Some(range.kvs.first().map(|kv| kv.value.clone())),
        _ => None,
    }
}

const CONTENDED: &[u8] = b"p/";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use triune_kv::pb::etcdserverpb::PutResponse;
    use triune_kv::pb::mvccpb::KeyValue;

    use super::*;
    use crate::order;

    /// After a key moves to another lease, revoking the first one removes nothing, but may return the revision of the
    /// second revoke.
    #[test]
    fn a_revoke_that_removed_nothing_is_not_given_what_another_removed() {
        let record = |at: u32, request, revision, response| {
            let (invoked, returned) = (Duration::from_millis(at.into()), Duration::from_millis(u64::from(at) + 1));
            let outcome = Outcome::Answered { revision, response };
            Record { client: at as usize, member: 0, invoked, returned, request, outcome }
        };
        let key = Bytes::from("p/1");
        let put = |at, value: &'static str, lease, revision| {
            let put = PutRequest { key: key.clone(), value: value.into(), lease, ..PutRequest::default() };
            record(at, Request::Put(put), revision, Response::Put(PutResponse::default()))
        };
        let revoke = |at, lease| record(at, Request::Revoke { lease }, 4, Response::Revoke);
        let records = [put(0, "a", 7, 2), put(2, "b", 8, 3), revoke(4, 8), revoke(6, 7)];
        let event = |kind: EventType, value: &'static str, lease, revision, version| {
            let (create_revision, value) = (if version == 0 { 0 } else { 2 }, value.into());
            let kv = KeyValue { key: key.clone(), value, create_revision, mod_revision: revision, version, lease };
            Event { r#type: kind.into(), kv: Some(kv), prev_kv: None }
        };
        let (puts, delete) = (EventType::Put, event(EventType::Delete, "", 0, 4, 0));
        let events = [event(puts, "a", 7, 2, 1), event(puts, "b", 8, 3, 2), delete];
        let summary = order::check(&records, &events, &BTreeSet::new()).unwrap();
        check(&records, &summary, &events).unwrap();
    }
}
