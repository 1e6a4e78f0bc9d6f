//! Gathers the slow requests, and the hottest keys, topics and clients, from all members.
//!
//! Each member keeps these for its own ports, in memory. The serving member fetches those of the others over the peer
//! network, and combines them. That needs no leader. There is no background traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use triune_listener::Listeners;
use triune_listener::requests::{Load, Name, PortReport, Record, Requests, Subject};
use triune_member::MemberClient;
use triune_member::clock::boot_time;
use triune_member::host::{Host, Relay};
use triune_transport::{Channel, Nanos, NodeId, ServiceId};

use super::types::{HotClient, HotName, Hottest, Rate, SlowRequest, SlowRequests};

/// Collects request statistics from this member and its peers.
#[derive(Debug)]
pub(crate) struct RequestPoll {
    name: String,
    member_client: Arc<MemberClient>,
    requests: Requests,
    relay: Arc<Relay>,
}

impl RequestPoll {
    /// Registers the service that peers query. Every member needs this, even one without an admin port.
    pub(crate) fn add(host: &mut Host, listeners: &Listeners) -> Arc<Self> {
        let relay = host.add_relay(SERVICE);
        let poll = Arc::new(Self {
            name: host.settings().name.clone(),
            member_client: Arc::clone(host.member_client()),
            requests: listeners.requests().clone(),
            relay: Arc::clone(&relay),
        });
        let asked = Arc::clone(&poll);
        host.spawn(relay.serve(move |request| std::future::ready(asked.respond(&request))));
        poll
    }

    pub(crate) async fn slow(&self) -> SlowRequests {
        let (responses, unreachable) = self.query_peers::<Vec<SlowRequest>>(SLOW).await;
        let mut requests = Vec::from_iter(responses.into_iter().flatten().chain(self.own_slow()));
        requests.sort_by_key(|request| Reverse(request.began_ms));
        SlowRequests { requests, unreachable }
    }

    pub(crate) async fn hottest(&self) -> Hottest {
        let (mut responses, unreachable) = self.query_peers::<Hottest>(TOP).await;
        responses.push(self.own_hottest());
        Hottest { unreachable, ..combine(responses) }
    }

    /// Returns the peers' responses, and the names of those that timed out.
    async fn query_peers<A: DeserializeOwned>(&self, request: &'static [u8]) -> (Vec<A>, Vec<String>) {
        let mut members = self.member_client.topology().borrow().members.clone();
        members.retain(|member| member.name != self.name);
        let results = join_all(members.iter().map(|member| self.call(member.node(), request))).await;

        let mut responses = Vec::new();
        let mut unreachable = Vec::new();
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Some(response) => responses.push(response),
                None => unreachable.push(member.name),
            }
        }
        (responses, unreachable)
    }

    async fn call<A: DeserializeOwned>(&self, node: NodeId, request: &'static [u8]) -> Option<A> {
        if !self.member_client.transport()?.is_connected(node) {
            return None;
        }
        let json = timeout(RESPONSE_TIMEOUT, self.relay.call(node, Bytes::from_static(request))).await.ok()?;
        serde_json::from_slice(&json).ok()
    }

    fn respond(&self, request: &[u8]) -> Bytes {
        match request {
            SLOW => to_json(&self.own_slow()),
            TOP => to_json(&self.own_hottest()),
            // An unknown request from a newer release, which then lists this member as unreachable.
            _ => Bytes::new(),
        }
    }

    fn own_slow(&self) -> Vec<SlowRequest> {
        // The cluster's wall-clock time, so that the requests of all members are in order.
        let wall_time_ms_at_boot =
            self.member_client.clock.now().wall_time_ms().saturating_sub(boot_time().as_millis());
        let describe = |port: &str, record: &Record| SlowRequest {
            began_ms: wall_time_ms_at_boot + record.began_at.as_millis(),
            member: self.name.clone(),
            port: port.to_owned(),
            operation: record.operation.to_owned(),
            count: record.count,
            outcome: record.outcome.name().to_owned(),
            user: text_of(&record.caller.user),
            client: record.caller.addr.to_string(),
            client_name: text_of(&record.caller.name),
            database: record.subject.as_ref().and_then(database_of),
            name: record.subject.as_ref().map(name_of),
            bytes: record.bytes,
            duration_us: micros(record.duration),
            waiting_us: micros(record.waiting()),
            replicating_us: micros(record.stages.replicating),
            syncing_us: micros(record.stages.syncing),
            applying_us: micros(record.stages.applying),
        };
        let reports = self.requests.report();
        reports.iter().flat_map(|report| report.slow.iter().map(|record| describe(report.port, record))).collect()
    }

    fn own_hottest(&self) -> Hottest {
        let mut hottest = Hottest::default();
        for PortReport { port, period, subjects, clients, .. } in self.requests.report() {
            for (subject, load) in subjects {
                let list = if let Subject::Topic(_) = subject { &mut hottest.topics } else { &mut hottest.keys };
                let rate = rate_of(load, period);
                list.push(HotName {
                    port: port.into(),
                    database: database_of(&subject),
                    name: name_of(&subject),
                    rate,
                });
            }
            hottest.clients.extend(clients.into_iter().map(|(caller, load)| HotClient {
                port: port.into(),
                user: text_of(&caller.user),
                host: caller.addr.ip().to_canonical().to_string(),
                client_name: text_of(&caller.name),
                last_tcp_port: caller.addr.port(),
                members: vec![self.name.clone()],
                rate: rate_of(load, period),
            }));
        }
        hottest
    }
}

/// Adds up the lists of the members, and sorts them.
fn combine(responses: Vec<Hottest>) -> Hottest {
    let mut all = Hottest::default();
    for response in responses {
        all.keys.extend(response.keys);
        all.topics.extend(response.topics);
        all.clients.extend(response.clients);
    }

    let mut keys = combine_names(all.keys);
    keys.sort_by(|a, b| b.rate.requests_per_s.total_cmp(&a.rate.requests_per_s));
    let mut topics = combine_names(all.topics);
    topics.sort_by(|a, b| b.rate.bytes_per_s.total_cmp(&a.rate.bytes_per_s));
    let mut clients = combine_clients(all.clients);
    clients.sort_by(|a, b| b.rate.requests_per_s.total_cmp(&a.rate.requests_per_s));
    Hottest { keys, topics, clients, unreachable: Vec::new() }
}

fn combine_names(names: Vec<HotName>) -> Vec<HotName> {
    let mut sums = BTreeMap::<_, HotName>::new();
    for name in names {
        let id = (name.port.clone(), name.database, name.name.clone());
        sums.entry(id).and_modify(|sum| add(&mut sum.rate, name.rate)).or_insert(name);
    }
    sums.into_values().collect()
}

fn combine_clients(clients: Vec<HotClient>) -> Vec<HotClient> {
    let mut sums = BTreeMap::<_, HotClient>::new();
    for client in clients {
        let id = (client.port.clone(), client.user.clone(), client.host.clone(), client.client_name.clone());
        if let Some(sum) = sums.get_mut(&id) {
            add(&mut sum.rate, client.rate);
            sum.members.extend(client.members);
            sum.members.sort();
        } else {
            sums.insert(id, client);
        }
    }
    sums.into_values().collect()
}

fn add(sum: &mut Rate, rate: Rate) {
    sum.requests_per_s += rate.requests_per_s;
    sum.bytes_per_s += rate.bytes_per_s;
}

fn rate_of(load: Load, period: Duration) -> Rate {
    let seconds = period.as_secs_f64();
    Rate { requests_per_s: load.requests as f64 / seconds, bytes_per_s: load.bytes as f64 / seconds }
}

const fn database_of(subject: &Subject) -> Option<u8> {
    match subject {
        Subject::Key(database, _) => *database,
        Subject::Topic(_) | Subject::Text(_) => None,
    }
}

fn name_of(subject: &Subject) -> String {
    subject.name().to_string()
}

fn text_of(name: &Name) -> Option<String> {
    (!name.is_empty()).then(|| name.to_string())
}

const fn micros(time: Nanos) -> u64 {
    time.0 / 1000
}

fn to_json(response: &impl Serialize) -> Bytes {
    serde_json::to_vec(response).expect("all its keys are strings").into()
}

const SERVICE: ServiceId = ServiceId { number: 0x113, channel: Channel::Service };
// The request payloads.
const SLOW: &[u8] = b"slow";
const TOP: &[u8] = b"top";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
