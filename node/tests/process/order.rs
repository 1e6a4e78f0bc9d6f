//! Translates records and watch events for [`triune_sim::checker::order`]. Also checks what that model cannot express,
//! such as response fields that were not requested.

use std::collections::BTreeSet;
use std::fmt;

use triune_kv::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use triune_kv::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use triune_kv::pb::mvccpb::event::EventType;
use triune_kv::pb::mvccpb::{Event, KeyValue};
use triune_sim::checker::Operation;
use triune_sim::checker::order::{
    self, Act, ActResult, KeyRange, Kv, MemberOrder, Op, Relation, Reply, Report, Revision, Target,
};

use super::history::{Outcome, Record, Request, Response, nanos};

#[derive(Debug)]
pub enum Violation {
    /// An acknowledged write is not at its revision.
    LostWrite(String),
    /// The order contradicts itself, a request, or real time.
    Contradiction(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LostWrite(text) => write!(f, "LOST WRITE: {text}"),
            Self::Contradiction(text) => write!(f, "CONTRADICTION: {text}"),
        }
    }
}

impl Violation {
    /// Adds the member's name to the checker's message.
    fn with_member(violation: &order::Violation, asked: impl Fn(usize) -> usize) -> Self {
        use order::Violation as Judged;
        let through = match violation {
            Judged::Lost { op, .. }
            | Judged::UnknownRevision { op, .. }
            | Judged::WrongEffect { op, .. }
            | Judged::ClaimedTwice { op, .. }
            | Judged::WrongResponse { op, .. }
            | Judged::RealTimeOrder { op, .. } => format!(" (through member {})", asked(op.number)),
            _ => String::new(),
        };
        let text = format!("{violation}{through}");
        if matches!(violation, Judged::Lost { .. }) { Self::LostWrite(text) } else { Self::Contradiction(text) }
    }
}

/// Checks everything. `expiring` are the leases that may expire. The report numbers requests by their index in
/// `records`.
pub fn check(records: &[Record], events: &[Event], expiring: &BTreeSet<i64>) -> Result<Report, Violation> {
    let mut places = Vec::new();
    let mut history = Vec::new();
    for (place, record) in records.iter().enumerate() {
        if record.outcome != Outcome::Failed {
            history.push(operation(record).map_err(Violation::Contradiction)?);
            places.push(place);
        }
    }
    let revisions = revisions(events);
    let order = MemberOrder { member: "the watch".to_owned(), revisions };
    let report = order::check(&history, &[order], |lease| expiring.contains(&lease));
    let asked = |number: usize| records[places[number]].member;
    let mut report = report.map_err(|violation| Violation::with_member(&violation, asked))?;
    report.took_effect = report.took_effect.iter().map(|number| places[*number]).collect();
    report.revokes.values_mut().for_each(|number| *number = places[*number]);
    Ok(report)
}

/// What the store holds after these events, by key.
pub fn contents(events: &[Event]) -> Result<Vec<Kv>, String> {
    order::contents(&revisions(events)).map_err(|violation| violation.to_string())
}

pub fn kv(kv: &KeyValue) -> Kv {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv.clone();
    Kv { key, value, create_revision, mod_revision, version, lease }
}

/// Groups events by revision in arrival order. The checker validates that order.
fn revisions(events: &[Event]) -> Vec<Revision> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    let event = |event: &Event| {
        let kv = kv(&event.kv.clone().unwrap_or_default());
        if event.r#type() == EventType::Put { order::Event::Put(kv) } else { order::Event::Delete(kv.key) }
    };
    let same = events.chunk_by(|one, other| revision(one) == revision(other));
    same.map(|events| Revision { revision: revision(&events[0]), events: events.iter().map(event).collect() }).collect()
}

fn operation(record: &Record) -> Result<Operation<Op, Reply>, String> {
    let ret = match &record.outcome {
        Outcome::Answered { revision, response } => {
            let reply = reply(&record.request, *revision, response).map_err(|what| format!("{what}: {record:?}"))?;
            Some((nanos(record.returned), reply))
        }
        Outcome::Unknown | Outcome::Failed => None,
    };
    Ok(Operation { client: record.client as u64, call: nanos(record.invoked), op: op(&record.request), ret })
}

fn op(request: &Request) -> Op {
    match request {
        Request::Range(range) if range.serializable => {
            assert_eq!(range.limit, 0, "the judge knows no limit there");
            Op::Serializable(key_range(&range.key, &range.range_end))
        }
        Request::Range(range) => Op::one(range_act(range)),
        Request::Put(put) => Op::one(put_act(put)),
        Request::Delete(delete) => Op::one(delete_act(delete)),
        Request::Txn(txn) => Op::Txn {
            compares: txn.compare.iter().map(compare).collect(),
            success: txn.success.iter().map(act).collect(),
            failure: txn.failure.iter().map(act).collect(),
        },
        Request::Revoke { lease } => Op::LeaseRevoke(*lease),
    }
}

fn act(op: &RequestOp) -> Act {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    match op.request.as_ref().expect("the workload sends whole operations") {
        RequestRange(range) => range_act(range),
        RequestPut(put) => put_act(put),
        RequestDeleteRange(delete) => delete_act(delete),
        RequestTxn(_) => panic!("the workload nests nothing"),
    }
}

fn range_act(range: &RangeRequest) -> Act {
    let RangeRequest { key, range_end, limit, .. } = range.clone();
    let known = RangeRequest { key, range_end, limit, serializable: range.serializable, ..RangeRequest::default() };
    assert_eq!(*range, known, "the judge knows this option");
    let limit = usize::try_from(limit).expect("no negative limit is sent");
    Act::Range { range: key_range(&range.key, &range.range_end), limit, revision: None }
}

fn put_act(put: &PutRequest) -> Act {
    assert!(!put.ignore_value && !put.ignore_lease, "the judge knows this option");
    Act::Put { key: put.key.clone(), value: put.value.clone(), lease: put.lease }
}

fn delete_act(delete: &DeleteRangeRequest) -> Act {
    Act::Delete(key_range(&delete.key, &delete.range_end))
}

fn key_range(key: &bytes::Bytes, end: &bytes::Bytes) -> KeyRange {
    assert_ne!(end[..], [0], "the judge knows no open end");
    KeyRange { start: key.clone(), end: (!end.is_empty()).then(|| end.clone()) }
}

fn compare(compare: &Compare) -> order::Compare {
    assert!(compare.range_end.is_empty(), "the judge compares one key");
    let operand = compare.target_union.as_ref().expect("the workload compares something");
    let target = match (compare.target(), operand) {
        (CompareTarget::Version, TargetUnion::Version(to)) => Target::Version(*to),
        (CompareTarget::Create, TargetUnion::CreateRevision(to)) => Target::Create(*to),
        (CompareTarget::Mod, TargetUnion::ModRevision(to)) => Target::Mod(*to),
        (CompareTarget::Lease, TargetUnion::Lease(to)) => Target::Lease(*to),
        (CompareTarget::Value, TargetUnion::Value(to)) => Target::Value(to.clone()),
        other => panic!("the judge knows no compare of {other:?}"),
    };
    let relation = match compare.result() {
        CompareResult::Equal => Relation::Equal,
        CompareResult::NotEqual => Relation::NotEqual,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
    };
    order::Compare { key: compare.key.clone(), target, relation }
}

fn reply(request: &Request, revision: i64, response: &Response) -> Result<Reply, &'static str> {
    let one = |result| Ok(Reply { revision, succeeded: None, results: vec![result] });
    match (request, response) {
        (Request::Range(_), Response::Range(response)) => one(ranged(response)?),
        (Request::Put(put), Response::Put(response)) => one(replaced(put, response)?),
        (Request::Delete(delete), Response::Delete(response)) => one(removed(delete, response)?),
        (Request::Txn(txn), Response::Txn(response)) => txn_reply(txn, revision, response),
        (Request::Revoke { .. }, Response::Revoke) => Ok(Reply { revision, succeeded: None, results: Vec::new() }),
        _ => Err("an answer to something else"),
    }
}

fn txn_reply(txn: &TxnRequest, revision: i64, response: &TxnResponse) -> Result<Reply, &'static str> {
    let branch = if response.succeeded { &txn.success } else { &txn.failure };
    if branch.len() != response.responses.len() {
        return Err("not one answer for each operation");
    }
    let results = branch.iter().zip(&response.responses).map(|(op, response)| act_result(op, response));
    Ok(Reply { revision, succeeded: Some(response.succeeded), results: results.collect::<Result<_, _>>()? })
}

fn act_result(op: &RequestOp, response: &ResponseOp) -> Result<ActResult, &'static str> {
    use request_op::Request as In;
    use response_op::Response as Out;
    match (op.request.as_ref(), response.response.as_ref()) {
        (Some(In::RequestRange(_)), Some(Out::ResponseRange(response))) => ranged(response),
        (Some(In::RequestPut(put)), Some(Out::ResponsePut(response))) => replaced(put, response),
        (Some(In::RequestDeleteRange(delete)), Some(Out::ResponseDeleteRange(response))) => removed(delete, response),
        _ => Err("an answer to something else"),
    }
}

fn ranged(response: &RangeResponse) -> Result<ActResult, &'static str> {
    let count = usize::try_from(response.count).map_err(|_| "a negative count")?;
    if response.more != (count > response.kvs.len()) {
        return Err("the `more` flag is wrong");
    }
    Ok(ActResult::Range { kvs: response.kvs.iter().map(kv).collect(), count })
}

fn replaced(put: &PutRequest, response: &PutResponse) -> Result<ActResult, &'static str> {
    match &response.prev_kv {
        before if put.prev_kv => Ok(ActResult::Replaced(before.as_ref().map(kv))),
        Some(_) => Err("it shows what was there and was not asked"),
        None => Ok(ActResult::Put),
    }
}

fn removed(delete: &DeleteRangeRequest, response: &DeleteRangeResponse) -> Result<ActResult, &'static str> {
    let shown = response.prev_kvs.len() as i64;
    if shown != if delete.prev_kv { response.deleted } else { 0 } {
        return Err("it does not show just what it removed, or was not asked");
    }
    let removed = || ActResult::Removed(response.prev_kvs.iter().map(kv).collect());
    Ok(if delete.prev_kv { removed() } else { ActResult::Deleted(response.deleted) })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;

    fn put(value: &str, times: Range<u64>, revision: Option<i64>) -> Record {
        let request =
            Request::Put(PutRequest { key: Bytes::from("k"), value: value.to_owned().into(), ..PutRequest::default() });
        let answered = |revision| Outcome::Answered { revision, response: Response::Put(PutResponse::default()) };
        record(request, times, revision.map_or(Outcome::Unknown, answered))
    }

    fn read(kv: Option<KeyValue>, times: Range<u64>, revision: i64) -> Record {
        let kvs: Vec<KeyValue> = kv.into_iter().collect();
        let response = Response::Range(RangeResponse { count: kvs.len() as i64, kvs, ..RangeResponse::default() });
        let request = Request::Range(RangeRequest { key: Bytes::from("k"), ..RangeRequest::default() });
        record(request, times, Outcome::Answered { revision, response })
    }

    fn record(request: Request, Range { start: from, end: to }: Range<u64>, outcome: Outcome) -> Record {
        let (invoked, returned) = (Duration::from_millis(from), Duration::from_millis(to));
        Record { client: usize::try_from(from).unwrap(), member: 0, invoked, returned, request, outcome }
    }

    fn kv(value: &str, revision: i64) -> KeyValue {
        let (key, value) = (Bytes::from("k"), value.to_owned().into());
        KeyValue { key, value, create_revision: 2, mod_revision: revision, version: revision - 1, lease: 0 }
    }

    fn event(value: &str, revision: i64) -> Event {
        Event { r#type: EventType::Put.into(), kv: Some(kv(value, revision)), prev_kv: None }
    }

    fn verdict(records: &[Record], events: &[Event]) -> String {
        match check(records, events, &BTreeSet::new()) {
            Ok(report) => format!("{} writes, {} reads, late: {:?}", report.writes, report.reads, report.took_effect),
            Err(violation) => violation.to_string(),
        }
    }

    #[test]
    fn a_true_history_passes_and_rejected_requests_are_left_out() {
        let records = [
            read(None, 0..1, 1),
            record(Request::Revoke { lease: 7 }, 0..1, Outcome::Failed),
            put("a", 1..3, Some(2)),
            put("b", 2..4, None),
            read(Some(kv("b", 3)), 8..9, 3),
        ];
        assert_eq!(verdict(&records, &[event("a", 2), event("b", 3)]), "1 writes, 2 reads, late: {3}");
    }

    #[test]
    fn an_acknowledged_write_that_is_gone_is_named() {
        let records = [put("a", 0..1, Some(2)), put("b", 2..3, Some(3))];
        for there in [&[event("a", 2)][..], &[event("a", 2), event("c", 3)]] {
            let text = verdict(&records, there);
            assert!(text.starts_with("LOST WRITE") && text.contains("b\"b\""), "{text}");
            assert!(text.ends_with("(through member 0)"), "{text}");
        }
    }

    #[test]
    fn a_response_that_shows_what_was_not_requested_is_found() {
        let answered = |response| Outcome::Answered { revision: 2, response };
        let mut blind = put("a", 0..1, None);
        blind.outcome = answered(Response::Put(PutResponse { prev_kv: Some(kv("x", 1)), ..PutResponse::default() }));
        assert!(verdict(&[blind], &[event("a", 2)]).contains("was not asked"));
        let mut half = read(Some(kv("a", 2)), 4..5, 2);
        let kvs = vec![kv("a", 2)];
        half.outcome = answered(Response::Range(RangeResponse { kvs, count: 2, ..RangeResponse::default() }));
        assert!(verdict(&[put("a", 0..1, Some(2)), half], &[event("a", 2)]).contains("`more` flag"));
    }
}
