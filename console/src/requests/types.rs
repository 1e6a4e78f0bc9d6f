//! The slow requests and the hottest clients, keys and topics. Their JSON forms travel between members, and are the
//! responses of the admin API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The slow requests that the members have kept.
#[derive(Debug, Deserialize, Serialize)]
pub struct SlowRequests {
    /// Latest first.
    pub requests: Vec<SlowRequest>,
    /// The members that did not respond, and whose requests are missing.
    pub unreachable: Vec<String>,
}

/// One slow request, or several of one connection that were served together. The four stages add up to its duration.
#[derive(Debug, Deserialize, Serialize)]
pub struct SlowRequest {
    /// The start of the request, as Unix time in ms.
    pub began_ms: u64,
    /// The member that the client was connected to.
    pub member: String,
    /// `etcd`, `redis` or `kafka`.
    pub port: String,
    /// The protocol's name for the request.
    pub operation: String,
    /// The number of requests in the batch.
    pub count: u64,
    /// `ok`, `denied`, `failed` or `unanswered`.
    pub outcome: String,
    /// `None` for an anonymous client.
    pub user: Option<String>,
    /// The client's `host:port`.
    pub client: String,
    /// The client's self-reported name.
    pub client_name: Option<String>,
    /// The database of a cache key.
    pub database: Option<u8>,
    /// The first key or topic.
    pub name: Option<String>,
    /// The size of the requests and their responses.
    pub bytes: u64,
    /// The time until the response was ready.
    pub duration_us: u64,
    /// Time spent waiting for a leader, authentication, a lock or CPU.
    pub waiting_us: u64,
    /// The wait for the network, and for the disks of the other members.
    pub replicating_us: u64,
    /// The wait for this member's disk.
    pub syncing_us: u64,
    /// The wait for earlier entries, and its own work.
    pub applying_us: u64,
}

/// The busiest clients, keys and topics of the last 10 to 20 seconds.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Hottest {
    /// Most requests first.
    pub clients: Vec<HotClient>,
    /// Most requests first.
    pub keys: Vec<HotName>,
    /// Most bytes first.
    pub topics: Vec<HotName>,
    /// The members that did not respond, and whose requests are missing.
    pub unreachable: Vec<String>,
}

/// The connections to one kind of port that have the same user, host and name.
#[derive(Debug, Deserialize, Serialize)]
pub struct HotClient {
    /// `etcd`, `redis` or `kafka`.
    pub port: String,
    /// `None` for an anonymous client.
    pub user: Option<String>,
    /// The client's IP address.
    pub host: String,
    /// The client's self-reported name.
    pub client_name: Option<String>,
    /// The source port of a recently used connection. It identifies the process on `host`.
    pub last_tcp_port: u16,
    /// The members that it has sent requests to.
    pub members: Vec<String>,
    /// Its load on all members together.
    #[serde(flatten)]
    pub rate: Rate,
}

/// A key or a topic.
#[derive(Debug, Deserialize, Serialize)]
pub struct HotName {
    /// `etcd`, `redis` or `kafka`.
    pub port: String,
    /// The database of a cache key.
    pub database: Option<u8>,
    /// Its first 126 bytes, escaped.
    pub name: String,
    /// Its load on all members together.
    #[serde(flatten)]
    pub rate: Rate,
}

/// An estimate of a load.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Rate {
    /// Each command of a pipeline counts.
    pub requests_per_s: f64,
    /// In both directions. It is 0 for a cache key.
    pub bytes_per_s: f64,
}

impl Hottest {
    /// Keeps the first `limit` rows of each port in each list. A Redis client makes far more requests than others, and
    /// would hide them.
    pub fn limit_each_port(&mut self, limit: usize) {
        limit_each_port(&mut self.clients, limit, |client| &client.port);
        limit_each_port(&mut self.keys, limit, |key| &key.port);
        self.topics.truncate(limit);
    }
}

fn limit_each_port<T>(rows: &mut Vec<T>, limit: usize, port_of: impl Fn(&T) -> &String) {
    let mut counts = BTreeMap::<String, usize>::new();
    rows.retain(|row| {
        let count = counts.entry(port_of(row).clone()).or_default();
        *count += 1;
        *count <= limit
    });
}
