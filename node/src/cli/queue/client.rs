//! The blocking Kafka client behind `triune topic`, `produce`, `consume` and `consumer-group`.
//!
//! The client stays with one member while that works, because any member serves the partitions that it stores. Some
//! partitions are stored only on some members, so [`Client::at_replicas`] retries a rejected partition on its other
//! replicas. `triune_mq::internal::calls` builds the requests, as it does for the typed client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use triune_listener::blocking::{Endpoint, Stream};
use triune_mq::internal::calls::{self, EARLIEST, IfMissing, LATEST};
use triune_mq::wire::{
    Api, ApiVersionsRequest, ErrorCode, FetchPartition, FetchPartitionResponse, FetchRequest, FetchTopic,
    ListOffsetsRequest, MetadataRequest, MetadataResponseTopic, SaslAuthenticateRequest, SaslHandshakeRequest,
    decode_response,
};
use triune_mq::{Batch, Countback, OffsetCount};

use crate::cli::client::Target;
use crate::cli::credentials::Credentials;
use crate::cli::ports::Endpoints;
use crate::config::Listener;

#[derive(Debug, Args)]
pub(super) struct Brokers {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Comma-separated Kafka addresses (host:port) of the members [default: discovered through --endpoints, or
    /// 127.0.0.1:9092]
    #[arg(short, long, global = true, value_name = "ADDRESSES")]
    #[arg(value_delimiter = ',', value_parser = crate::cli::trimmed)]
    brokers: Vec<String>,
    #[command(flatten)]
    credentials: Credentials,
}

pub(super) struct Client {
    /// The known members. The first is in use.
    addrs: VecDeque<String>,
    credentials: Credentials,
    /// The connection to the member in use.
    stream: Option<Stream>,
    /// The connections to the other addresses.
    idle: BTreeMap<String, Stream>,
    /// The address at which each partition is tried first.
    routes: BTreeMap<Partition, String>,
}

/// A topic and an index.
pub(super) type Partition = (String, i32);

/// The partitions that another replica may serve, each with the reason why this member did not.
pub(super) type Rejected = Vec<(Partition, anyhow::Error)>;

impl Brokers {
    /// Returns the etcd ports. With `--brokers` there is no default, because it could belong to another cluster.
    pub(super) fn etcd(&self) -> Option<Target> {
        self.endpoints.target(self.brokers.is_empty().then_some("127.0.0.1:2379"), &self.credentials)
    }
}

impl Client {
    pub(super) fn new(options: Brokers) -> anyhow::Result<Self> {
        let mut addrs = VecDeque::from(options.brokers);
        if addrs.is_empty() {
            addrs = options.endpoints.find(Listener::Kafka, &options.credentials)?.into_iter().collect();
        }
        if addrs.is_empty() {
            addrs.push_back("127.0.0.1:9092".into());
        }
        Ok(Self {
            addrs,
            credentials: options.credentials,
            stream: None,
            idle: BTreeMap::new(),
            routes: BTreeMap::new(),
        })
    }

    /// Sends a request in the newest version that identifies topics by name, so `topic_id` is always 0. If the
    /// connection fails, it tries each known member once.
    pub(super) fn call<A: Api>(&mut self, request: &A) -> anyhow::Result<A::Response> {
        decode::<A>(self.exchange(&encode(request))?)
    }

    /// Runs `call` at each member that has some of the partitions, with those. A partition that is rejected is tried at
    /// each of its running replicas in turn.
    pub(super) fn at_replicas(
        &mut self,
        mut partitions: Vec<Partition>,
        mut call: impl FnMut(&mut Self, &[Partition]) -> anyhow::Result<Rejected>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut round = 0;
        while !partitions.is_empty() {
            let mut by_addr = BTreeMap::<_, Vec<_>>::new();
            for partition in partitions {
                by_addr.entry(self.routes.get(&partition).or(self.addrs.front()).cloned()).or_default().push(partition);
            }

            let mut rejected = Rejected::new();
            for (addr, partitions) in by_addr {
                self.switch_to(addr);
                rejected.extend(call(self, &partitions)?);
                // The call may have failed over to another member.
                if let Some(used) = self.addrs.front() {
                    self.routes.extend(partitions.into_iter().map(|partition| (partition, used.clone())));
                }
            }

            // One member that hangs uses up a whole `TIMEOUT`. Twice that leaves time to try another.
            if began.elapsed() > 2 * TIMEOUT && !rejected.is_empty() {
                return Err(rejected.remove(0).1);
            }
            partitions = self.reroute(rejected, round)?;
            round += 1;
        }
        Ok(())
    }

    /// Routes each partition to the replica at index `place` of its running replicas, where the leader is first. Each
    /// round of `at_replicas` thus tries the next one. If the list is shorter, all replicas have failed, and the last
    /// reason is the error.
    fn reroute(&mut self, rejected: Rejected, place: usize) -> anyhow::Result<Vec<Partition>> {
        let names: BTreeSet<_> = rejected.iter().map(|((name, _), _)| name.clone()).collect();
        let mut topics = BTreeMap::new();
        for name in names {
            let metadata = self.metadata(&name, IfMissing::Fail)?;
            topics.insert(name, metadata);
        }

        let mut partitions = Vec::new();
        for (partition, reason) in rejected {
            let addr = topics.get(&partition.0).and_then(|(topic, addrs)| {
                let listed = topic.partitions.get(partition.1 as usize)?;
                let others = listed.replica_nodes.iter().filter(|id| **id != listed.leader_id);
                [&listed.leader_id].into_iter().chain(others).filter_map(|id| addrs.get(id)).nth(place)
            });
            self.routes.insert(partition.clone(), addr.ok_or(reason)?.clone());
            partitions.push(partition);
        }
        Ok(partitions)
    }

    /// Makes this member the one in use, and keeps the connection to the previous one.
    fn switch_to(&mut self, addr: Option<String>) {
        let Some(place) = self.addrs.iter().position(|known| Some(known) == addr.as_ref()) else { return };
        if let Some(stream) = self.stream.take()
            && let Some(previous) = self.addrs.front()
        {
            self.idle.insert(previous.clone(), stream);
        }
        self.addrs.rotate_left(place);
        self.stream = addr.and_then(|addr| self.idle.remove(&addr));
    }

    /// Looks up a topic and learns the addresses of the other members.
    pub(super) fn topic(&mut self, name: &str) -> anyhow::Result<MetadataResponseTopic> {
        Ok(self.metadata(name, IfMissing::Fail)?.0)
    }

    /// Like [`Self::topic`], but creates a missing topic if the cluster allows that.
    pub(super) fn topic_or_create(&mut self, name: &str) -> anyhow::Result<MetadataResponseTopic> {
        Ok(self.metadata(name, IfMissing::Create)?.0)
    }

    /// Looks up a topic. Also returns the address of each broker, by its ID.
    fn metadata(
        &mut self,
        name: &str,
        if_missing: IfMissing,
    ) -> anyhow::Result<(MetadataResponseTopic, BTreeMap<i32, String>)> {
        let mut response = self.call(&calls::metadata(name, if_missing))?;
        let addrs =
            BTreeMap::from_iter(response.brokers.iter().map(|it| (it.node_id, format!("{}:{}", it.host, it.port))));
        for addr in addrs.values() {
            if !self.addrs.contains(addr) {
                self.addrs.push_back(addr.clone());
            }
        }
        let topic = response.topics.pop().context("the response lists no topic")?;
        topic.error_code.into_result().with_context(|| format!("topic {name}"))?;
        Ok((topic, addrs))
    }

    /// Sends all further requests to the controller. Unlike in Kafka, it lists all consumer groups, and no other
    /// member lists any.
    pub(super) fn move_to_coordinator(&mut self) -> anyhow::Result<()> {
        let cluster = self.call(&MetadataRequest { topics: Some(Vec::new()), ..Default::default() })?;
        let leader = cluster.brokers.iter().find(|broker| broker.node_id == cluster.controller_id);
        let leader = leader.context("the response names no leader")?;
        self.addrs = [format!("{}:{}", leader.host, leader.port)].into();
        self.stream = None;
        Ok(())
    }

    /// Returns the offsets that each of the partitions holds, up to the oldest open transaction.
    pub(super) fn offsets(&mut self, topic: &str, partitions: Range<i32>) -> anyhow::Result<Vec<Range<i64>>> {
        let mut list = |timestamp| self.offsets_at(topic, partitions.clone(), timestamp);
        Ok(list(EARLIEST)?.into_iter().zip(list(LATEST)?).map(|(start, end)| start..end).collect())
    }

    /// Like [`Self::offsets`], up to the high watermark.
    pub(super) fn all_offsets(&mut self, topic: &str, partitions: Range<i32>) -> anyhow::Result<Vec<Range<i64>>> {
        let mut list = |timestamp| self.list_offsets(topic, partitions.clone(), timestamp, READ_UNCOMMITTED);
        Ok(list(EARLIEST)?.into_iter().zip(list(LATEST)?).map(|(start, end)| start..end).collect())
    }

    /// Returns the indexes of a topic's partitions, or `None` if it does not exist or the user may not describe it.
    pub(super) fn visible_partitions(&mut self, topic: &str) -> anyhow::Result<Option<Range<i32>>> {
        let hidden = [ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, ErrorCode::TOPIC_AUTHORIZATION_FAILED];
        match self.topic(topic) {
            Err(error) if error.downcast_ref().is_some_and(|code| hidden.contains(code)) => Ok(None),
            found => Ok(Some(select_partitions(&found?, None)?)),
        }
    }

    /// Returns where `offset` lies among the `stored` offsets of a partition. A negative one counts back from their end.
    pub(super) fn resolve(&mut self, partition: &Partition, stored: Range<i64>, offset: i64) -> anyhow::Result<i64> {
        if offset >= 0 {
            return Ok(offset.min(stored.end).max(stored.start));
        }
        let mut countback = Countback::new(stored, offset.unsigned_abs());
        while self.first_batch(partition, countback.offset())?.is_some_and(|first| countback.skip_gap(&first)) {}
        Ok(countback.offset())
    }

    /// Counts `offsets` without the gaps of restores. To find those, it needs the permission to read the partition.
    pub(super) fn count_offsets(&mut self, partition: &Partition, offsets: Range<i64>) -> anyhow::Result<i64> {
        let mut count = OffsetCount::new(offsets);
        while let Some(offset) = count.next_probe() {
            count.on_probe(self.first_batch(partition, offset)?.as_ref());
        }
        Ok(count.total())
    }

    /// Fetches about 256 KiB of a partition with `read_committed`, without waiting.
    pub(super) fn fetch_committed(
        &mut self,
        partition: &Partition,
        offset: i64,
    ) -> anyhow::Result<FetchPartitionResponse> {
        self.fetch(partition, &calls::fetch(fetch_topics(partition, offset, 256 << 10), 0))
    }

    /// Returns the batch that has this offset, or else the next one.
    fn first_batch(&mut self, partition: &Partition, offset: i64) -> anyhow::Result<Option<Batch>> {
        let request = FetchRequest { topics: fetch_topics(partition, offset, 1), ..Default::default() };
        Ok(self.fetch(partition, &request)?.records.0.into_iter().flat_map(Batch::split).next())
    }

    /// Sends a request for one partition to a member that has it.
    fn fetch(&mut self, partition: &Partition, request: &FetchRequest) -> anyhow::Result<FetchPartitionResponse> {
        let (topic, index) = partition;
        let mut fetched = FetchPartitionResponse::default();
        self.at_replicas(vec![partition.clone()], |client, _| {
            let response = client.call(request)?;
            let first = response.responses.into_iter().flat_map(|topic| topic.partitions).next();
            fetched = first.context("the response is missing a partition")?;
            match fetched.error_code.into_result().with_context(|| format!("partition {index} of {topic}")) {
                Err(error) if may_succeed_elsewhere(fetched.error_code) => Ok(vec![(partition.clone(), error)]),
                result => result.map(|()| Rejected::new()),
            }
        })?;
        Ok(fetched)
    }

    /// Returns the first offset from this time on in each of the partitions, or -1.
    pub(super) fn offsets_at(
        &mut self,
        topic: &str,
        partitions: Range<i32>,
        timestamp: i64,
    ) -> anyhow::Result<Vec<i64>> {
        self.list_offsets(topic, partitions, timestamp, READ_COMMITTED)
    }

    fn list_offsets(
        &mut self,
        topic: &str,
        partitions: Range<i32>,
        timestamp: i64,
        isolation_level: i8,
    ) -> anyhow::Result<Vec<i64>> {
        let mut offsets = BTreeMap::new();
        self.at_replicas(partitions.map(|index| (topic.into(), index)).collect(), |client, partitions| {
            let request = calls::list_offsets(topic, partitions.iter().map(|(_, index)| *index), timestamp);
            let request = ListOffsetsRequest { isolation_level, ..request };
            let mut rejected = Rejected::new();
            for found in client.call(&request)?.topics.into_iter().flat_map(|topic| topic.partitions) {
                let index = found.partition_index;
                match found.error_code.into_result().with_context(|| format!("partition {index} of {topic}")) {
                    Err(error) if may_succeed_elsewhere(found.error_code) => {
                        rejected.push(((topic.into(), index), error));
                    }
                    Err(error) => return Err(error),
                    Ok(()) => {
                        offsets.insert(index, found.offset);
                    }
                }
            }
            Ok(rejected)
        })?;
        Ok(offsets.into_values().collect())
    }

    /// Sends a request to the member in use. If that fails, it connects to each known member in turn. The failed
    /// attempt may have taken effect. A retried CreateTopics then reports that the topic exists, and a retried Produce
    /// relies on its sequence numbers to be discarded.
    fn exchange(&mut self, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        if let Some(stream) = &mut self.stream {
            if let Ok(response) = round_trip(stream, request) {
                return Ok(response);
            }
            // The member that has just failed is tried last.
            self.stream = None;
            self.addrs.rotate_left(1);
        }

        let tls = self.credentials.tls()?.map(Arc::new);
        let login = self.credentials.login()?;
        let login = login.as_ref().map(|(user, password)| (user.as_str(), password.as_str()));
        let mut failures = Vec::new();
        for addr in self.addrs.clone() {
            let stream = Endpoint { addr: addr.clone(), tls: tls.clone() }
                .connect(TIMEOUT)
                .and_then(|stream| log_in(stream, login));
            match stream.and_then(|stream| round_trip(self.stream.insert(stream), request)) {
                Ok(response) => return Ok(response),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => bail!("{addr}: {error}"),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => failures.push(format!("{addr}: timed out")),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    failures.push(format!("{addr}: connection closed"))
                }
                Err(error) => failures.push(format!("{addr}: {error}")),
            }
            self.addrs.rotate_left(1);
        }
        let failures = failures.join("; ");
        bail!(
            "no member is reachable ({failures}); check that --brokers names the Kafka port of a member that is ready, and \
             whether it needs --cacert or --user"
        )
    }
}

/// Returns the one partition that the user chose, or all.
pub(super) fn select_partitions(topic: &MetadataResponseTopic, chosen: Option<u16>) -> anyhow::Result<Range<i32>> {
    let count = topic.partitions.len() as i32;
    let first = chosen.map_or(0, i32::from);
    ensure!(first < count, "there is no partition {first}; the topic has partitions 0 to {}", count - 1);
    Ok(first..chosen.map_or(count, |_| first + 1))
}

/// Whether a read may succeed at another member, because this one lacks the partition, lags or has corrupt records.
pub(super) const fn may_succeed_elsewhere(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::NOT_LEADER_OR_FOLLOWER | ErrorCode::KAFKA_STORAGE_ERROR)
}

/// Turns an error code into an error, with the member's message if it has sent one.
pub(super) fn check(code: ErrorCode, message: Option<String>) -> anyhow::Result<()> {
    code.into_result().map_err(|code| message.map_or_else(|| code.into(), anyhow::Error::msg))
}

fn fetch_topics((topic, index): &Partition, fetch_offset: i64, partition_max_bytes: i32) -> Vec<FetchTopic> {
    let wanted = FetchPartition { partition: *index, fetch_offset, partition_max_bytes, ..Default::default() };
    vec![FetchTopic { topic_id: 0, topic: topic.clone(), partitions: vec![wanted] }]
}

/// Performs the handshake, and logs in with SASL PLAIN (RFC 4616). A rejection has the kind `PermissionDenied`.
fn log_in(mut stream: Stream, login: Option<(&str, &str)>) -> io::Result<Stream> {
    // `ApiVersions` comes first, as with other clients. Without it, a member mistakes a connection with only Fetches
    // for kafkajs, and fails one Fetch after a member's death to make that client look for its coordinator.
    round_trip(&mut stream, &encode(&ApiVersionsRequest::default()))?;
    let Some((user, password)) = login else { return Ok(stream) };
    // What follows a colon is probably a password, so it is kept out of the error text.
    let name = user.split(':').next().unwrap_or_default();
    let rejected =
        |reason| io::Error::new(io::ErrorKind::PermissionDenied, format!("cannot log in as {name}: {reason}"));
    let response = call_once(&mut stream, &SaslHandshakeRequest { mechanism: "PLAIN".into() })?;
    response.error_code.into_result().map_err(|code| rejected(code.to_string()))?;
    let response =
        call_once(&mut stream, &SaslAuthenticateRequest { auth_bytes: format!("\0{user}\0{password}").into() })?;
    response.error_code.into_result().map_err(|code| rejected(response.error_message.unwrap_or(code.to_string())))?;
    Ok(stream)
}

fn call_once<A: Api>(stream: &mut Stream, request: &A) -> io::Result<A::Response> {
    decode::<A>(round_trip(stream, &encode(request))?).map_err(io::Error::other)
}

fn encode<A: Api>(request: &A) -> Bytes {
    calls::encode(request, A::KEY.version_by_name())
}

fn decode<A: Api>(frame: Vec<u8>) -> anyhow::Result<A::Response> {
    let version = A::KEY.version_by_name();
    Ok(decode_response::<A>(frame.into(), version).context("the response is not in the Kafka protocol")?.1)
}

fn round_trip(stream: &mut Stream, request: &[u8]) -> io::Result<Vec<u8>> {
    stream.write_all(request)?;
    stream.flush()?;
    let mut size = [0; 4];
    stream.read_exact(&mut size)?;
    let size = u32::from_be_bytes(size) as usize;
    if size > RESPONSE_BYTES_MAX {
        return Err(io::Error::other("the response is not in the Kafka protocol"));
    }
    let mut response = vec![0; size];
    stream.read_exact(&mut response)?;
    Ok(response)
}

/// Like [`EARLIEST`], without the records that are only in object storage (KIP-405).
pub(super) const EARLIEST_LOCAL: i64 = -4;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;
/// A member holds a request for up to 10 s during an election.
const TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 100 << 20;
