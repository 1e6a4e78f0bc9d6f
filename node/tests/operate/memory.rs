//! A real member that reaches its memory budget. `tests/scale/test_memory_budget.py` measures its peak under full load.

use tonic::Code;

use crate::harness::{triune, until};
use crate::monitoring::metric;
use crate::redis::{Redis, one_member};
use crate::{channel, kafka, put, runtime};

#[test]
fn near_its_budget_a_member_rejects_new_data_on_all_ports_until_some_is_deleted() {
    let (cluster, addr) = one_member(&["--memory-budget=512MiB", "--maxmemory=0"]);
    let endpoint = cluster.endpoints().swap_remove(0);
    let put = || runtime().block_on(async { put(&channel(&endpoint), "k", b"v").await });
    let is_short = || runtime().block_on(metric(&endpoint, "triune_memory_pressure")) == Some(1.0);
    let mut redis = Redis::connect(&addr);
    until("the member serves", || (redis.call("SET a 1") == "+OK").then_some(()));
    let mut producer = kafka::client::Client::connect(&cluster.kafka_addrs()[0]);
    producer.create("t");
    let record = kafka::client::produce("t", kafka::client::batch("v"));

    // The values alone must take five eighths of the budget, or the shortage would end when a flush frees its buffers.
    // A shortage ends only below 304 MiB, so the last write must start well below that. It is the largest one allowed.
    let value_bytes = 64 << 20;
    for key in 0..5 {
        let command = format!("SETRANGE {key} {} x", value_bytes - 1);
        let is_admitted = |reply: &String| !reply.starts_with("-OOM");
        let reply = until("the value is admitted", || Some(redis.call(&command)).filter(is_admitted));
        assert_eq!(reply, format!(":{value_bytes}"));
    }
    let allocated_bytes = || runtime().block_on(metric(&endpoint, "triune_memory_allocated_bytes"));
    until("the values are counted", || allocated_bytes().filter(|bytes| *bytes >= f64::from(5 * value_bytes)));
    until("the member is short of memory", || is_short().then_some(()));

    until("the cache is full", || redis.call("SET more 1").starts_with("-OOM").then_some(()));
    for command in ["SET b 1", "KV.PUT k v", "MQ.PRODUCE t k v"] {
        let reply = redis.call(command);
        assert!(reply.starts_with("-OOM") && reply.contains("memory budget"), "{command}: {reply}");
    }
    let error = put().unwrap_err();
    assert!(error.code() == Code::ResourceExhausted && error.message().contains("memory budget"), "{error}");
    assert_eq!(producer.produce(&record), Err(triune_mq::wire::ErrorCode::KAFKA_STORAGE_ERROR));
    let status = || triune(&[&"status", &"--endpoints", &endpoint]).unwrap();
    until("the status has the problem", || status().contains("A member is low on memory").then_some(()));
    let checked = triune(&[&"status", &"--check", &"--endpoints", &endpoint]);
    assert!(checked.is_err_and(|stderr| !stderr.contains("--check")), "the problem must fail the check");

    assert_eq!(redis.call("DEL a"), ":1");
    assert_eq!(redis.call("FLUSHDB"), "+OK");
    until("puts are accepted again", || put().ok());
    until("the cache grows again", || (redis.call("SET more 1;SET most 1") == "+OK +OK").then_some(()));
}
