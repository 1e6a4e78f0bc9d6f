//! Clients that put, compare-and-swap, delete, read and lease a few contended keys through all three members.
//!
//! No request is retried unchanged. An unknown outcome is recorded, and the client sends a new request to another
//! member. A client that no member serves is reported. Values are unique, so that each change identifies its request. A
//! contended key is replaced by a fresh one after [`KEY_OPS_MAX`] requests, so that the search per key stays small.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use triune_kv::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::lease_client::LeaseClient;
use triune_kv::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, ResponseHeader, TxnRequest, request_op,
};

use super::history::{Outcome, Record, Request, Response};
use crate::harness::MEMBERS;

/// What all clients share.
pub struct Shared {
    pub channels: Vec<Channel>,
    began: Instant,
    /// The total number of requests, excluding rejected ones.
    pub goal: usize,
    sent: Cell<usize>,
    /// Set after the last fault. The run then ends when it reaches its goal.
    pub released: Cell<bool>,
    /// The members that clients currently use.
    pub active: RefCell<Vec<usize>>,
    /// How long a client pauses between two requests.
    pub pace: Duration,
    /// Blocks new requests.
    pub held: Cell<bool>,
    /// Requests in progress.
    under_way: Cell<usize>,
    /// Clients that no member served despite retries.
    pub stuck: RefCell<Vec<String>>,
    slots: Vec<Slot>,
    pub records: RefCell<Vec<Record>>,
    /// Leases that may expire.
    pub expiring: RefCell<BTreeSet<i64>>,
    /// Long leases that were acknowledged and then lost.
    pub lost_leases: RefCell<Vec<String>>,
}

/// Holds the current contended key.
struct Slot {
    generation: Cell<u32>,
    ops: Cell<u32>,
    /// A recently seen value and revision, for compares.
    seen: RefCell<(Bytes, i64)>,
}

impl Shared {
    pub fn new(endpoints: &[String], goal: usize) -> Rc<Self> {
        Self::paced(endpoints, goal, Duration::ZERO)
    }

    /// The same with pauses between requests. Only the first three endpoints are used initially.
    pub fn paced(endpoints: &[String], goal: usize, pace: Duration) -> Rc<Self> {
        let slot = |_| Slot { generation: Cell::new(0), ops: Cell::new(0), seen: RefCell::new((Bytes::new(), 0)) };
        Rc::new(Self {
            channels: endpoints.iter().map(|endpoint| channel(endpoint)).collect(),
            began: Instant::now(),
            goal,
            sent: Cell::new(0),
            released: Cell::new(false),
            active: RefCell::new((0..MEMBERS).collect()),
            pace,
            held: Cell::new(false),
            under_way: Cell::new(0),
            stuck: RefCell::default(),
            slots: (0..SLOTS).map(slot).collect(),
            records: RefCell::default(),
            expiring: RefCell::default(),
            lost_leases: RefCell::default(),
        })
    }

    /// The number of requests so far, excluding rejected ones.
    pub fn sent(&self) -> usize {
        self.sent.get()
    }

    /// Blocks new requests, and waits for those in flight.
    pub async fn hold(&self) {
        self.held.set(true);
        while self.under_way.get() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// The members that clients currently use.
    pub fn asked(&self) -> Vec<Channel> {
        self.active.borrow().iter().map(|at| self.channels[*at].clone()).collect()
    }

    /// Counts one more request and returns its number, from 1.
    pub fn count_request(&self) -> usize {
        self.sent.set(self.sent() + 1);
        self.sent()
    }

    pub fn is_over(&self) -> bool {
        self.released.get() && self.sent.get() >= self.goal
    }
}

/// One client, until the run is over.
pub async fn client(shared: Rc<Shared>, number: usize, seed: u64) {
    let random = Random(seed);
    let mut client = Client { random, number, at: number, values: 0, leases: Vec::new(), unserved_since: None, shared };
    while !client.shared.is_over() || client.unserved_since.is_some() {
        if client.shared.held.get() {
            client.unserved_since = None;
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        }
        client.shared.under_way.set(client.shared.under_way.get() + 1);
        client.step().await;
        client.shared.under_way.set(client.shared.under_way.get() - 1);
        if client.shared.pace > Duration::ZERO {
            tokio::time::sleep(client.shared.pace).await;
        }
    }
}

struct Client {
    shared: Rc<Shared>,
    number: usize,
    /// Its preferred member. Like etcd's clients, it moves on after a failure.
    at: usize,
    /// The start of the current series of failures.
    unserved_since: Option<Instant>,
    random: Random,
    values: u64,
    /// Acknowledged long leases that this client did not try to revoke.
    leases: Vec<i64>,
}

impl Client {
    async fn step(&mut self) {
        let slot = self.random.below(SLOTS);
        let key = self.key(slot);
        let request = match self.random.below(100) {
            0..25 => Request::Put(PutRequest { prev_kv: self.random.below(2) == 0, ..self.put(&key, 0) }),
            25..47 => read(&key, false),
            47..53 => read(&key, true),
            53..59 => self.read_slot(slot),
            59..71 => self.swap_value(slot, &key),
            71..76 => self.swap_revision(slot, &key),
            76..83 => self.two_keys(slot, &key),
            83..89 => Request::Delete(DeleteRangeRequest { key, range_end: Bytes::new(), prev_kv: true }),
            89..91 => Request::Delete(whole_slot(slot)),
            91..94 => return self.leased_put(&key).await,
            94..97 => match self.leases.pop() {
                Some(lease) => Request::Revoke { lease },
                None => read(&key, false),
            },
            97 => return self.expiring_put().await,
            _ => return self.keep_alive().await,
        };
        self.send(request, Some(slot)).await;
    }

    /// The key that is now contended in this slot.
    fn key(&self, slot: usize) -> Bytes {
        let place = &self.shared.slots[slot];
        place.ops.set(place.ops.get() + 1);
        if place.ops.get() > KEY_OPS_MAX {
            place.ops.set(1);
            place.generation.set(place.generation.get() + 1);
        }
        Bytes::from(format!("p/{slot}/{:04}", place.generation.get()))
    }

    fn put(&mut self, key: &Bytes, lease: i64) -> PutRequest {
        self.values += 1;
        let value = Bytes::from(format!("c{}v{}", self.number, self.values));
        PutRequest { key: key.clone(), value, lease, ..PutRequest::default() }
    }

    fn read_slot(&mut self, slot: usize) -> Request {
        let DeleteRangeRequest { key, range_end, .. } = whole_slot(slot);
        let limit = [0, 0, 1, 3][self.random.below(4)];
        Request::Range(RangeRequest { key, range_end, limit, ..RangeRequest::default() })
    }

    fn swap_value(&mut self, slot: usize, key: &Bytes) -> Request {
        let seen = self.shared.slots[slot].seen.borrow().0.clone();
        let compare = compare(key, CompareTarget::Value, TargetUnion::Value(seen));
        self.swap(compare, key)
    }

    fn swap_revision(&mut self, slot: usize, key: &Bytes) -> Request {
        let seen = self.shared.slots[slot].seen.borrow().1;
        let compare = compare(key, CompareTarget::Mod, TargetUnion::ModRevision(seen));
        self.swap(compare, key)
    }

    fn swap(&mut self, compare: Compare, key: &Bytes) -> Request {
        let put = request_op::Request::RequestPut(self.put(key, 0));
        let get = request_op::Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });
        Request::Txn(TxnRequest { compare: vec![compare], success: vec![op(put)], failure: vec![op(get)] })
    }

    /// If this key exists, puts it and the next slot's key, and otherwise only the latter. Reads both.
    fn two_keys(&mut self, slot: usize, key: &Bytes) -> Request {
        let other = self.key((slot + 1) % SLOTS);
        let there = Compare {
            result: CompareResult::Greater.into(),
            ..compare(key, CompareTarget::Version, TargetUnion::Version(0))
        };
        let get = |key: &Bytes| {
            op(request_op::Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() }))
        };
        let one = op(request_op::Request::RequestPut(self.put(key, 0)));
        let two = op(request_op::Request::RequestPut(self.put(&other, 0)));
        let alone = op(request_op::Request::RequestPut(self.put(&other, 0)));
        Request::Txn(TxnRequest {
            compare: vec![there],
            success: vec![one, get(key), two, get(&other)],
            failure: vec![alone, get(&other)],
        })
    }

    /// A put on a contended key with a long lease, for a later revoke to delete.
    async fn leased_put(&mut self, key: &Bytes) {
        let Some(lease) = self.grant(LONG_TTL_S).await else { return };
        self.leases.push(lease);
        let put = self.put(key, lease);
        self.send(Request::Put(put), None).await;
    }

    /// A put on a key of its own with a short lease that is never renewed.
    async fn expiring_put(&mut self) {
        let Some(lease) = self.grant(SHORT_TTL_S).await else { return };
        self.shared.expiring.borrow_mut().insert(lease);
        let key = Bytes::from(format!("x/{}/{}", self.number, self.values));
        let put = self.put(&key, lease);
        self.send(Request::Put(put), None).await;
    }

    async fn grant(&mut self, ttl: i64) -> Option<i64> {
        let mut client = LeaseClient::new(self.channel().1);
        let granted = within(client.lease_grant(LeaseGrantRequest { ttl, id: 0 })).await.ok()?;
        self.count();
        Some(granted.into_inner().id)
    }

    /// Renews a long lease once; it must still be there.
    async fn keep_alive(&mut self) {
        let Some(&lease) = self.leases.last() else { return };
        self.count();
        let mut client = LeaseClient::new(self.channel().1);
        let once = async {
            let request = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
            client.lease_keep_alive(request).await?.into_inner().message().await
        };
        if let Ok(Some(answer)) = within(once).await
            && answer.ttl == 0
        {
            self.lost_lease(lease, "a keep-alive found it gone");
        }
    }

    fn lost_lease(&self, lease: i64, how: &str) {
        let text = format!("lease {lease:x} of client {}, {LONG_TTL_S} s long and not revoked: {how}", self.number);
        self.shared.lost_leases.borrow_mut().push(text);
    }

    fn count(&self) {
        self.shared.sent.set(self.shared.sent.get() + 1);
    }

    /// A member, mostly the same one.
    fn channel(&mut self) -> (usize, Channel) {
        let active = self.shared.active.borrow();
        let hop = if self.random.below(5) == 0 { self.random.below(active.len()) } else { 0 };
        let member = active[(self.at + hop) % active.len()];
        (member, self.shared.channels[member].clone())
    }

    /// Records whether a member served or validly rejected the request. Otherwise the client tries the next member,
    /// with a new value that distinguishes the attempts.
    fn record_availability(&mut self, served: bool) {
        if served {
            self.unserved_since = None;
            return;
        }
        self.at += 1;
        let since = *self.unserved_since.get_or_insert_with(Instant::now);
        if since.elapsed() > RETRY_MAX {
            let mut stuck = self.shared.stuck.borrow_mut();
            stuck.push(format!("client {} was not served for {:?}, whomever it asked", self.number, since.elapsed()));
            self.unserved_since = None;
        }
    }

    /// Sends one request and records its outcome.
    async fn send(&mut self, request: Request, slot: Option<usize>) {
        let (member, channel) = self.channel();
        let invoked = self.shared.began.elapsed();
        let answer = within(call(channel, &request)).await;
        let returned = self.shared.began.elapsed();
        self.record_availability(answer.as_ref().err().is_none_or(is_rejection));
        let outcome = match answer {
            Ok((header, response)) => {
                let header = header.expect("an answer has a header");
                self.learn(slot, header.revision, &request);
                Outcome::Answered { revision: header.revision, response }
            }
            Err(status) => self.outcome_of(&request, &status),
        };
        let failed = outcome == Outcome::Failed;
        if !failed {
            self.count();
        }
        let record = Record { client: self.number, member, invoked, returned, request, outcome };
        self.shared.records.borrow_mut().push(record);
        if failed {
            tokio::time::sleep(FAILURE_PAUSE).await; // a member that is down fails immediately: avoid a retry storm
        }
    }

    fn outcome_of(&self, request: &Request, status: &Status) -> Outcome {
        let gone = status.message().contains("lease not found");
        match request {
            Request::Revoke { lease } if gone => self.lost_lease(*lease, "a revoke found it gone"),
            Request::Put(put) if gone && !self.shared.expiring.borrow().contains(&put.lease) => {
                self.lost_lease(put.lease, "a put found it gone");
            }
            _ => {}
        }
        let harmless = matches!(request, Request::Range(_)) || is_definite(status);
        if harmless { Outcome::Failed } else { Outcome::Unknown }
    }

    /// Remembers a value that is likely to be there, for later compares.
    fn learn(&self, slot: Option<usize>, revision: i64, request: &Request) {
        if let (Some(slot), Request::Put(put)) = (slot, request) {
            *self.shared.slots[slot].seen.borrow_mut() = (put.value.clone(), revision);
        }
    }
}

async fn call(channel: Channel, request: &Request) -> Result<(Option<ResponseHeader>, Response), Status> {
    let mut kv = KvClient::new(channel.clone());
    Ok(match request.clone() {
        Request::Range(request) => {
            let mut response = kv.range(request).await?.into_inner();
            (response.header.take(), Response::Range(response))
        }
        Request::Put(request) => {
            let mut response = kv.put(request).await?.into_inner();
            (response.header.take(), Response::Put(response))
        }
        Request::Delete(request) => {
            let mut response = kv.delete_range(request).await?.into_inner();
            (response.header.take(), Response::Delete(response))
        }
        Request::Txn(request) => {
            let mut response = kv.txn(request).await?.into_inner();
            (response.header.take(), Response::Txn(without_headers(response)))
        }
        Request::Revoke { lease } => {
            let response = LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id: lease }).await?.into_inner();
            (response.header, Response::Revoke)
        }
    })
}

/// The headers inside a transaction's response duplicate the outer one.
fn without_headers(mut response: triune_kv::pb::etcdserverpb::TxnResponse) -> triune_kv::pb::etcdserverpb::TxnResponse {
    use triune_kv::pb::etcdserverpb::response_op::Response as Out;
    for op in &mut response.responses {
        match op.response.as_mut() {
            Some(Out::ResponseRange(response)) => response.header = None,
            Some(Out::ResponsePut(response)) => response.header = None,
            Some(Out::ResponseDeleteRange(response)) => response.header = None,
            Some(Out::ResponseTxn(_)) | None => {}
        }
    }
    response
}

/// Whether a rule rejected the request.
fn is_rejection(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
    )
}

/// Whether the request certainly did not happen: rejected by rule, or never delivered.
fn is_definite(status: &Status) -> bool {
    let rejected = is_rejection(status) || status.code() == Code::ResourceExhausted;
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    rejected || causes.into_iter().any(|cause| cause.to_string().contains("tcp connect error"))
}

async fn within<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}

/// A channel that connects lazily, and reconnects after a failure.
pub fn channel(endpoint: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).expect("a loopback address");
    endpoint.connect_timeout(Duration::from_secs(1)).tcp_nodelay(true).connect_lazy()
}

fn read(key: &Bytes, serializable: bool) -> Request {
    Request::Range(RangeRequest { key: key.clone(), serializable, ..RangeRequest::default() })
}

fn whole_slot(slot: usize) -> DeleteRangeRequest {
    let (key, range_end) = (Bytes::from(format!("p/{slot}/")), Bytes::from(format!("p/{slot}0")));
    DeleteRangeRequest { key, range_end, prev_kv: true }
}

fn compare(key: &Bytes, target: CompareTarget, to: TargetUnion) -> Compare {
    let result = CompareResult::Equal.into();
    Compare { result, target: target.into(), key: key.clone(), target_union: Some(to), range_end: Bytes::new() }
}

fn op(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) % bound as u64).expect("below a usize")
    }
}

/// Contended keys at a time.
const SLOTS: usize = 4;
/// Requests on one key before a fresh one takes its place.
pub const KEY_OPS_MAX: u32 = 200;
/// Longer than a SIGSTOP pause plus an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest that a client may go unserved. Allows for two elections on a busy machine.
const RETRY_MAX: Duration = Duration::from_secs(30);
const FAILURE_PAUSE: Duration = Duration::from_millis(20);
const LONG_TTL_S: i64 = 3_600;
const SHORT_TTL_S: i64 = 3;
