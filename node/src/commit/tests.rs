//! Both grammars: splitting a transaction by store, and merging the responses.

use bytes::Bytes;
use triune_cache::internal::store as cache;
use triune_cache::internal::txn::{Step, StepResult, Test};
use triune_kv::internal::mvcc::{Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, PutOp, RangeOp};
use triune_kv::internal::mvcc::{KeyValue, OpResult, PutResult, Request};
use triune_kv::internal::store as kv;
use triune_kv::testing::spans_stores;
use triune_member::api::{Call, Reply};
use triune_member::store::Op;
use triune_mq::internal::store as mq;
use triune_transport::Nanos;
use triune_txn::global::{Coordinator, Next, Now};

use super::etcd::{TtlsMs, split};
use super::*;

fn ops(txn: TxnOp, ttls: &TtlsMs) -> Vec<Op> {
    let Next::Calls { calls, .. } = coordinator(split(txn, ttls).unwrap().0).step(NOW, Vec::new()) else { panic!() };
    let [Call::Write { ops, .. }] = &calls[..] else { panic!("not one write") };
    ops.as_slice().to_vec()
}

fn coordinator(transaction: Transaction) -> Coordinator {
    Coordinator::new(transaction, Options::default(), 0, false)
}

const NOW: Now = Now { elapsed: Nanos::ZERO, log_ms: 0 };

fn put(key: &'static str) -> PutOp {
    PutOp { key: key.into(), value: "v".into(), ..PutOp::default() }
}

fn get(key: &'static str) -> RangeOp {
    RangeOp { key: key.into(), ..RangeOp::default() }
}

fn then(steps: impl IntoIterator<Item = Request>) -> TxnOp {
    TxnOp { success: steps.into_iter().map(Into::into).collect(), ..TxnOp::default() }
}

fn when(key: &'static str, target: CompareTarget, result: CompareResult, operand: CompareOperand) -> TxnOp {
    let (key, target, result) = (key.into(), target.into(), result.into());
    TxnOp {
        compares: vec![Compare { key, target, result, operand: Some(operand), ..Compare::default() }],
        ..TxnOp::default()
    }
}

#[test]
fn each_key_goes_to_its_store_and_may_contain_slashes() {
    let leased = PutOp { lease: 7, ..put(".triune/cache/8/a/b") };
    let txn = then([put(".triune/mq/t//"), leased, put("row"), put(".triune/mq/t/3/a/b")].map(Request::Put));
    let ops = ops(txn, &[(7, 60_000)].into());
    let (Some(kv::Op::Txn(kv)), Some(cache::Op::Txn(cache)), Some(mq::Op::Txn(queue))) =
        (ops[1].get(), ops[0].get(), ops[2].get())
    else {
        panic!("{ops:?}")
    };
    assert_eq!(*kv, then([Request::Put(put("row"))]));
    assert_eq!(cache.success, [Step::set(8, "a/b".into(), "v".into(), Some(60_000))]);
    let record = |partition, key| {
        triune_mq::internal::Publish { partition, key, ..triune_mq::internal::Publish::new("t", "v") }.into()
    };
    assert_eq!(queue.success, [record(None, None), record(Some(3), Some("a/b".into()))]);
}

#[test]
fn a_revision_compared_with_zero_tests_existence() {
    for (result, test) in [(CompareResult::Equal, Test::Missing), (CompareResult::Greater, Test::Exists)] {
        let txn = when(".triune/cache/0/k", CompareTarget::Create, result, CompareOperand::CreateRevision(0));
        let ops = ops(txn, &TtlsMs::new());
        let Some(cache::Op::Txn(cache)) = ops[0].get() else { panic!("{ops:?}") };
        assert_eq!(cache.compares, [cache_txn::Compare::new(0, "k".into(), test, Bytes::new())]);
    }
}

#[test]
fn responses_follow_the_steps_of_the_branch_taken() {
    let steps =
        [Request::Put(put(".triune/mq/t//")), Request::Range(get(".triune/cache/0/k")), Request::Put(put("row"))];
    let (transaction, layout) =
        split(TxnOp { failure: then(steps).success, ..TxnOp::default() }, &TtlsMs::new()).unwrap();
    let row = OpResult::Put(PutResult { revision: 9, prev_kv: Some(KeyValue::default()) });
    let kv = kv::KvReply::Txn(TxnResult { revision: 9, succeeded: false, responses: vec![row.clone()] });
    let cached = cache::CacheReply::Txn(vec![StepResult {
        existed: true,
        value: Some("cached".into()),
        ..StepResult::default()
    }]);
    let mut decided = triune_mq::internal::Decided::default();
    decided.records.push(triune_mq::internal::Published { partition: 0, offset: Some(0) });
    let replies = vec![Reply::of(cached), Reply::of(kv), Reply::of(mq::QueueReply::Txn(decided))];
    let mut coordinator = coordinator(transaction);
    coordinator.step(NOW, Vec::new());
    let answer = Ok((Default::default(), Reply::Commit { succeeded: false, replies }));
    let Next::Done(Ok(committed)) = coordinator.step(NOW, vec![answer]) else { panic!("not committed") };
    let merged = layout.merge(committed).unwrap();
    let [OpResult::Put(_), OpResult::Range(range), last] = &merged.responses[..] else { panic!("{merged:?}") };
    assert_eq!(
        (&range.kvs[0].key[..], &range.kvs[0].value[..], last),
        (&b".triune/cache/0/k"[..], &b"cached"[..], &row)
    );
}

#[test]
fn what_has_no_meaning_is_rejected_with_the_key_and_a_reason() {
    let (cached, queued) = (".triune/cache/0/k", ".triune/mq/t//k");
    let malformed = [
        ".triune/cache/0",
        ".triune/cache/16/k",
        ".triune/cache/+1/k",
        ".triune/mq/t/k",
        ".triune/mq/t/-1/",
        ".triune/mq///",
        ".triune/mq/t/;/k",
        ".triune/cache/0;ex=0/k",
        ".triune/cache/0;ex=1;px=1/k",
        ".triune/cache/0;command=eval/k",
        ".triune/group/g/t",
        ".triune/group/g/t/0",
    ];
    let steps = [
        Request::Put(PutOp { ignore_value: true, ..put(cached) }),
        Request::Range(RangeOp { revision: 3, ..get(cached) }),
        Request::Range(RangeOp { range_end: "z".into(), ..get(cached) }),
        Request::DeleteRange(DeleteRangeOp { key: cached.into(), range_end: "z".into(), prev_kv: false }),
        Request::Put(PutOp { lease: 1, ..put(queued) }),
        Request::Range(get(queued)),
        Request::Range(get(".triune/cache/0;ex=1/k")),
        Request::DeleteRange(DeleteRangeOp { key: ".triune/mq/t//".into(), ..DeleteRangeOp::default() }),
    ];
    let compares = [
        when(cached, CompareTarget::Mod, CompareResult::Equal, CompareOperand::ModRevision(5)),
        when(cached, CompareTarget::Lease, CompareResult::Equal, CompareOperand::Lease(0)),
        when(queued, CompareTarget::Version, CompareResult::Equal, CompareOperand::Version(0)),
    ];
    for txn in malformed.map(put).map(Request::Put).into_iter().chain(steps).map(|step| then([step])).chain(compares) {
        assert!(spans_stores(&txn));
        let error = split(txn.clone(), &TtlsMs::new()).err();
        assert!(matches!(error, Some(RequestError::Invalid(text)) if text.starts_with("key \".triune/")), "{txn:?}");
    }
}

fn words(line: &'static str) -> Vec<Bytes> {
    line.split(' ').map(Bytes::from).collect()
}

fn translated(lines: &[&'static str]) -> Result<Transaction, String> {
    let mut transaction = Transaction::default();
    let exec = Exec { commands: lines.iter().map(|line| (0, words(line))).collect(), ..Exec::default() };
    redis::translate(&mut transaction, &exec).map(|_| transaction)
}

#[test]
fn both_grammars_make_the_same_steps() {
    let tombstone = DeleteRangeOp { key: ".triune/mq/t//k".into(), ..DeleteRangeOp::default() };
    let steps = [
        Request::Put(put(".triune/cache/0;command=LPUSH/jobs")),
        Request::Put(put(".triune/mq/t/2;type=a%2Fb;n=1/")),
        Request::DeleteRange(tombstone),
        Request::Put(PutOp { value: "20".into(), ..put(".triune/group/team/billing/t/0") }),
    ];
    let from_etcd = split(then(steps), &TtlsMs::new()).unwrap().0;
    let from_redis = translated(&[
        "LPUSH jobs v",
        "mq.produce t  v nokey PARTITION 2 HEADER type a/b HEADER n 1",
        "MQ.PRODUCE t k  NOVALUE",
        "MQ.COMMIT team/billing t 0 20",
    ])
    .unwrap();
    assert_eq!(from_etcd.get::<cache_txn::Txn>().unwrap(), from_redis.get().unwrap());
    assert_eq!(from_etcd.get::<triune_mq::internal::Txn>().unwrap(), from_redis.get().unwrap());
}

#[test]
fn a_record_can_have_a_timestamp() {
    let transaction = translated(&["MQ.PRODUCE t  v TIMESTAMP 7 NOKEY"]).unwrap();
    let record = triune_mq::internal::Publish { timestamp_ms: Some(7), ..triune_mq::internal::Publish::new("t", "v") };
    assert_eq!(
        transaction.get::<triune_mq::internal::Txn>().unwrap().success,
        [triune_mq::internal::Step::Publish(record)]
    );
}

#[test]
fn the_last_argument_of_a_check_is_its_operand() {
    for (line, result) in [("KV.CHECK k VALUE <", CompareResult::Equal), ("KV.CHECK k value < <", CompareResult::Less)]
    {
        let expected = when("k", CompareTarget::Value, result, CompareOperand::Value("<".into()));
        assert_eq!(translated(&[line]).unwrap().get::<kv::Sequence>().unwrap().0, expected);
    }
}

#[test]
fn a_malformed_command_is_rejected_with_its_name() {
    for line in [
        "KV.GET k extra",
        "KV.PUT k v LEASE",
        "KV.CHECK k SIZE 1",
        "KV.CHECK k MOD >= 1",
        "MQ.PRODUCE t k v NOVALUE",
        "MQ.PRODUCE t k v HEADER name",
        "MQ.PRODUCE t k v TIMESTAMP -1",
        "MQ.COMMIT g t 0 x",
        "MQ.COMMIT g t 0 1 IF",
        "MQ.COMMIT g t 0 1 IF any",
        "MQ.COMMIT g t 0 1 0",
        "MQ.OFFSET g t x",
        "MQ.PRODUCE t k v ID ",
        "TXN.ONCE id 0",
        "TXN.ADVANCE c 5 4",
        "TXN.ADVANCE c -1 4",
    ] {
        let name = line.split(' ').next().unwrap();
        assert!(translated(&[line]).unwrap_err().starts_with(&format!("ERR {name}: ")), "{line}");
    }
}

#[test]
fn too_much_work_has_the_error_code_of_a_limit() {
    let rejection = cache::rejection(cache_txn::TxnError::TooMuchWork);
    let expected = CommitError::Rejected(format!("LIMIT {rejection}"));
    assert_eq!(CommitError::from(Error::Rejected(rejection)), expected);
}

#[test]
fn a_guarded_transaction_gives_its_records_the_same_identities_in_each_run() {
    let in_topic = |guard, topic_id| {
        let mut transaction = translated(&[guard, "MQ.PRODUCE t k v", "MQ.PRODUCE t k v"]).unwrap();
        identity::identify_records(&mut transaction, Some([topic_id; 16]));
        let steps = &transaction.get::<triune_mq::internal::Txn>().unwrap().success;
        Vec::from_iter(steps.iter().filter_map(|step| step.as_publish()?.headers[0].1.clone()))
    };
    let identities = |guard| in_topic(guard, 1);
    assert_ne!(identities("MQ.COMMIT g in 0 5 IF 4"), in_topic("MQ.COMMIT g in 0 5 IF 4", 2), "the topic is recreated");
    let guards = ["TXN.ONCE a 9", "TXN.ONCE b 9", "MQ.COMMIT g in 0 5 IF 4", "MQ.COMMIT g in 0 6 IF 5"];
    assert_eq!(guards.map(identities), guards.map(identities));
    let all = guards.into_iter().chain(["KV.DEL k"; 2]).flat_map(identities);
    assert_eq!(std::collections::BTreeSet::from_iter(all).len(), 12);
}
