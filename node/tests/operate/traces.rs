//! Traces: context propagation from a transaction to its records, and the spans that reach a collector.
//! `tests/clients/traces` does the same with instrumented clients and a real collector.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Request;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::request_op::Request as Step;
use triune_kv::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use triune_mq::{Batch, RawRecord};

use crate::harness::{Cluster, Server, total, until};
use crate::kafka::client::{Client, produce, record};
use crate::records::command;
use crate::redis::Redis;
use crate::{channel, runtime};

/// Accepts OTLP over HTTP, and keeps the bodies.
struct Collector {
    url: String,
    received: Arc<Mutex<Vec<u8>>>,
}

impl Collector {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let received = Arc::<Mutex<Vec<u8>>>::default();
        let bodies = Arc::clone(&received);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let body = read_body(&stream);
                bodies.lock().extend(body);
                let _has_hung_up = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        });
        Self { url, received }
    }

    /// Protobuf encodes IDs and strings verbatim.
    fn has(&self, bytes: &[u8]) -> bool {
        self.received.lock().windows(bytes.len()).any(|window| window == bytes)
    }
}

fn read_body(stream: &TcpStream) -> Vec<u8> {
    let mut reader = BufReader::new(stream);
    let head = Vec::from_iter(reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
    assert_eq!(head[0], "POST /v1/traces HTTP/1.1");
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body).unwrap();
    body
}

fn member_with(variables: &[(&'static str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    for (name, value) in variables {
        cluster.env(0, name, value);
    }
    cluster.bootstrap();
    cluster
}

/// Returns a context whose trace id has this byte 16 times.
fn context(byte: u8, flags: &str) -> String {
    format!("00-{}-00f067aa0ba902b7-{flags}", format!("{byte:02x}").repeat(16))
}

fn publish_from_etcd(cluster: &Cluster, traceparent: &str) {
    let put = PutRequest { key: ".triune/mq/orders//secret".into(), value: "secret".into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Step::RequestPut(put)) }];
    let mut request = Request::new(TxnRequest { success, ..TxnRequest::default() });
    request.metadata_mut().insert("traceparent", traceparent.parse().unwrap());
    runtime().block_on(async { KvClient::new(channel(&cluster.endpoints()[0])).txn(request).await.unwrap() });
}

#[test]
fn a_sampled_context_reaches_the_records_and_the_collector_from_each_port() {
    let collector = Collector::start();
    let mut cluster =
        member_with(&[("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.url), ("OTEL_BSP_SCHEDULE_DELAY", "600000")]);
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);
    let mut kafka = Client::connect(&cluster.kafka_addrs()[0]);
    command(&cluster, 0, "topic create orders --partitions=1").unwrap();
    let mut publish_from_redis = |traceparent: &str, options: &str| {
        let replies =
            redis.call(&format!("MULTI;MQ.PRODUCE orders secret secret{options};TXN.TRACE {traceparent};EXEC"));
        assert!(replies.contains("*2 *2 :0") && replies.ends_with("+OK"), "{replies}");
    };

    publish_from_etcd(&cluster, &context(0xa1, "01"));
    publish_from_redis(&context(0xa2, "03"), "");
    let headers = vec![("traceparent".into(), Some(context(0xa3, "01").into()))];
    let batch = Batch::build(&[record("secret"), RawRecord { headers, ..record("secret") }], None);
    kafka.produce(&produce("orders", batch.bytes().clone())).unwrap();
    publish_from_redis(&context(0xa4, "01"), " HEADER traceparent own");
    publish_from_redis(&context(0xa5, "00"), "");
    publish_from_redis("malformed", "");
    publish_from_etcd(&cluster, "malformed");
    assert_eq!(redis.call(&format!("TXN.TRACE {}", context(0xa6, "01"))), "+OK");

    let records = command(&cluster, 0, "consume orders --json").unwrap();
    let expected = [
        context(0xa1, "01"),
        context(0xa2, "03"),
        String::new(),
        context(0xa3, "01"),
        "own".into(),
        context(0xa5, "00"),
    ];
    for (at, line) in records.lines().enumerate() {
        let header = expected.get(at).map_or("", String::as_str);
        assert_eq!(line.matches("traceparent").count(), usize::from(!header.is_empty()), "{line}");
        assert!(line.contains(header), "{line}");
    }
    assert_eq!(records.lines().count(), 8);

    // A member flushes its pending spans on shutdown.
    cluster.terminate(0);
    until("the member stops", || cluster.exited(0));
    for name in ["etcd Txn", "redis exec", "kafka Produce", "sync", "apply", "m0"] {
        assert!(collector.has(name.as_bytes()), "{name}");
    }
    assert_eq!([0xa1, 0xa2, 0xa3, 0xa4, 0xa5].map(|byte| collector.has(&[byte; 16])), [true, true, true, true, false]);
    assert!(!collector.has(b"secret") && !collector.has(b"orders"));
}

#[test]
fn a_silent_collector_delays_no_request_and_its_spans_are_counted() {
    // The kernel accepts the connections, but they are never read.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let cluster = member_with(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &url),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "600000"),
        ("OTEL_TRACES_SAMPLER", "always_on"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "4"),
    ]);
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);
    for _ in 0..100 {
        assert_eq!(redis.call("PING"), "+PONG");
    }
    let metrics = cluster.metrics(0).unwrap();
    assert!(total(&metrics, "triune_traces_dropped_total").unwrap() >= 92, "one batch is sent, and one waits");
    assert_eq!(total(&metrics, "triune_traces_exported_total"), Some(0));
}
