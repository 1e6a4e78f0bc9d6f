//! Order transactions on three processes under kills and pauses, observed through all three protocols.
//!
//! Every order writes a row, a cache entry and an event.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use triune_mq::{Batch, CommittedFilter};
use triune_sim::checker::atomic::{Found, History};

use super::workload::{Random, Shared};
use super::{faults, survey};
use crate::harness::{Cluster, MEMBERS, TIMEOUT, until_async};

pub struct Run {
    pub shared: Rc<Shared>,
    redis: Vec<String>,
    kafka: Vec<String>,
    pub history: RefCell<History<Instant>>,
}

pub async fn place_and_check(mut cluster: Cluster, seed: u64, full: bool) {
    let (orders, fault_count) = if full { (10_000, 20) } else { (600, 3) };
    let run = Run::connect(&mut cluster, orders).await;
    let mut clients = JoinSet::new();
    for number in 0..WRITERS {
        clients.spawn_local(Rc::clone(&run).write(number));
    }
    for member in 0..MEMBERS {
        clients.spawn_local(Rc::clone(&run).observe(member));
    }
    faults::inject(&mut cluster, &run.shared, &faults::mixed(fault_count), &mut Random(seed)).await;
    run.shared.released.set(true);
    timeout(TIMEOUT, clients.join_all()).await.expect("the clients finish once the faults end");
    cluster.check_running();
    for member in 0..MEMBERS {
        let found = until_async("the cluster answers", async || run.survey(member, run.shared.sent()).await).await;
        run.history.borrow().check(&found).unwrap_or_else(|violation| panic!("member {member}: {violation}"));
        assert_eq!(found.values().filter(|found| found.row).count(), run.shared.sent());
    }
    eprintln!("{} orders, {fault_count} faults: each is in all three stores once", run.shared.sent());
}

impl Run {
    /// Waits until every member serves.
    pub async fn connect(cluster: &mut Cluster, orders: usize) -> Rc<Self> {
        let shared = Shared::new(&cluster.endpoints(), orders);
        survey::await_service(cluster, &shared.channels).await;
        let (redis, kafka, history) = (cluster.redis_addrs(), cluster.kafka_addrs(), RefCell::new(History::new()));
        Rc::new(Self { shared, redis, kafka, history })
    }

    /// Places orders. Each is retried on successive members until one responds.
    pub async fn write(self: Rc<Self>, mut member: usize) {
        while !self.shared.is_over() {
            let order = self.shared.count_request() as u64;
            let attempt = async || {
                member += 1;
                timeout(CALL_LIMIT, self.kv(member % MEMBERS).txn(self.transaction(order))).await.ok()?.ok()
            };
            let succeeded = until_async("the cluster answers", attempt).await.into_inner().succeeded;
            self.history.borrow_mut().answered(order, Instant::now(), succeeded);
            sleep(PACE).await;
        }
    }

    /// Follows the topic, and reads the other stores through other members: for the newest event, and for orders in flight.
    async fn observe(self: Rc<Self>, member: usize) {
        let mut cache = Redis::new(&self.redis[(member + 1) % MEMBERS]);
        let mut offset = 0;
        let record =
            |order, store, start, present| self.history.borrow_mut().read(order, store, start..Instant::now(), present);
        while !self.shared.is_over() {
            let batches =
                timeout(CALL_LIMIT, fetch(&self.kafka[member], offset)).await.ok().flatten().unwrap_or_default();
            offset = batches.last().map_or(offset, Batch::end_offset);
            let events = orders_in(&batches);
            events.iter().for_each(|order| record(*order, "the queue", Instant::now(), true));
            for order in events.last().copied().into_iter().chain([self.shared.sent() as u64]) {
                let start = Instant::now();
                cache.get(order).await.inspect(|value| record(order, "the cache", start, value.is_some()));
                let (start, row) =
                    (Instant::now(), RangeRequest { key: format!("order/{order}").into(), ..Default::default() });
                if let Ok(Ok(row)) = timeout(CALL_LIMIT, self.kv((member + 2) % MEMBERS).range(row)).await {
                    record(order, "the rows", start, row.get_ref().count == 1);
                }
            }
            sleep(PACE).await;
        }
    }

    /// Reads all three stores through one member. The linearizable range comes first, so the member is up to date.
    pub async fn survey(&self, member: usize, orders: usize) -> Option<BTreeMap<u64, Found>> {
        let mut found = BTreeMap::<u64, Found>::new();
        let all = RangeRequest { key: "order/".into(), range_end: "order0".into(), ..Default::default() };
        for row in self.kv(member).range(all).await.ok()?.into_inner().kvs {
            found.entry(number(&row.value)).or_default().row = true;
        }
        let mut cache = Redis::new(&self.redis[member]);
        for order in 1..=orders as u64 {
            found.entry(order).or_default().cache_entry = cache.get(order).await? == Some(order.to_string());
        }
        let mut offset = 0;
        while let batches @ [.., last] = &fetch(&self.kafka[member], offset).await?[..] {
            offset = last.end_offset();
            orders_in(batches).into_iter().for_each(|order| found.entry(order).or_default().events += 1);
        }
        Some(found)
    }

    pub fn transaction(&self, order: u64) -> TxnRequest {
        let put = |prefix| PutRequest {
            key: format!("{prefix}{order}").into(),
            value: order.to_string().into(),
            ..Default::default()
        };
        let prefixes = ["order/", ".triune/cache/0/", ".triune/mq/orders//"];
        TxnRequest {
            // The default compare is "version = 0".
            compare: vec![Compare { key: put("order/").key, ..Compare::default() }],
            success: prefixes
                .map(|prefix| RequestOp { request: Some(request_op::Request::RequestPut(put(prefix))) })
                .into(),
            failure: Vec::new(),
        }
    }

    pub fn kv(&self, member: usize) -> KvClient<tonic::transport::Channel> {
        KvClient::new(self.shared.channels[member].clone())
    }
}

/// A Redis client that reconnects after any failure. Values must not contain spaces or line breaks.
struct Redis {
    addr: String,
    stream: Option<BufReader<TcpStream>>,
}

impl Redis {
    fn new(addr: &str) -> Self {
        Self { addr: addr.to_owned(), stream: None }
    }

    /// Returns `None` for an error or a timeout, and `Some(None)` for a missing key.
    async fn get(&mut self, order: u64) -> Option<Option<String>> {
        let exchange = async {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => BufReader::new(TcpStream::connect(&self.addr).await.ok()?),
            };
            stream.write_all(format!("GET {order}\r\n").as_bytes()).await.ok()?;
            let mut lines = (&mut stream).lines();
            let value = match lines.next_line().await.ok()??.as_str() {
                "$-1" => None,
                line if line.starts_with('$') => Some(lines.next_line().await.ok()??),
                _ => return None,
            };
            self.stream = Some(stream);
            Some(value)
        };
        timeout(CALL_LIMIT, exchange).await.ok()?
    }
}

/// Returns the batches in partition 0 of the topic from `offset` on, using version 4 of Kafka's Fetch.
async fn fetch(addr: &str, offset: i64) -> Option<Vec<Batch>> {
    const TOPIC: &[u8] = b"\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0";
    let mut request = b"\0\x01\0\x04\0\0\0\x01\xff\xff".to_vec();
    // The replica id, the wait, the minimum and maximum bytes, and the isolation level.
    [-1, 20, 1, 1 << 20].into_iter().for_each(|field| request.put_i32(field));
    request.put_u8(0);
    request.put_slice(TOPIC);
    request.put_i64(offset);
    request.put_i32(1 << 20);
    let mut stream = TcpStream::connect(addr).await.ok()?;
    stream.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat()).await.ok()?;
    let mut response = vec![0; stream.read_u32().await.ok()? as usize];
    stream.read_exact(&mut response).await.ok()?;
    let mut partition = Bytes::from(response).slice(8 + TOPIC.len()..);
    // After the error code come two offsets, an empty list of aborted transactions and the length of the records.
    (partition.get_i16() == 0).then(|| Batch::split(partition.slice(24..)).collect())
}

fn orders_in(batches: &[Batch]) -> Vec<u64> {
    // A restore leaves a marker.
    let batches = batches.iter().filter(|batch| CommittedFilter::new([]).accepts(batch));
    batches.flat_map(|batch| batch.records().unwrap()).map(|record| number(&record.value.unwrap())).collect()
}

fn number(text: &[u8]) -> u64 {
    str::from_utf8(text).unwrap().parse().unwrap()
}

pub const WRITERS: usize = 8;
/// Keeps the number of orders near the goal on a fast machine.
const PACE: Duration = Duration::from_millis(20);
const CALL_LIMIT: Duration = Duration::from_secs(3);
