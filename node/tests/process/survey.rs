//! Reads each member's watch history, keys and hash after the load.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::watch_client::WatchClient;
use triune_kv::pb::etcdserverpb::watch_request::RequestUnion;
use triune_kv::pb::etcdserverpb::{HashKvRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest};
use triune_kv::pb::mvccpb::{Event, KeyValue};

use super::order;
use crate::harness::{Cluster, until_async};

/// What the first member holds, and whether the others hold the same.
pub struct Survey {
    /// The history, as a watch reports it.
    pub events: Vec<Event>,
    pub keys: Vec<KeyValue>,
    agreement: Result<(), String>,
}

/// Events, keys and hash of one member.
type Held = (Vec<Event>, Vec<KeyValue>, u32);

/// Waits until every member serves a linearizable read; fails if one does not in time, or has exited.
pub async fn await_service(cluster: &mut Cluster, channels: &[Channel]) {
    for channel in channels {
        until_async("every member serves", async || {
            cluster.check_running();
            read(channel, "probe").await.ok()
        })
        .await;
    }
}

/// Waits for the short leases to expire, then reads everything from every member and compares.
pub async fn take(cluster: &Cluster, channels: &[Channel]) -> Result<Survey, String> {
    take_from(cluster, channels, 1).await
}

/// Like [`take`], without the events before `start_revision`.
pub async fn take_from(cluster: &Cluster, channels: &[Channel], start_revision: i64) -> Result<Survey, String> {
    let deadline = Instant::now() + EXPIRY_MAX;
    let revision = loop {
        match read(&channels[0], "x/").await {
            Ok(left) if left.count == 0 => break left.header.unwrap_or_default().revision,
            _ if Instant::now() > deadline => return Err("short leases do not run out".to_owned()),
            _ => tokio::time::sleep(POLL).await,
        }
    };
    let mut surveys = Vec::new();
    for (at, channel) in channels.iter().enumerate() {
        let survey = tokio::time::timeout(SURVEY_MAX, of_member(channel, start_revision, revision)).await;
        let survey = survey.unwrap_or_else(|_| Err("no answer in time".to_owned()));
        surveys.push(survey.map_err(|error| format!("member {at}: {error}; its log: {}", cluster.log_tail(at)))?);
    }
    let agreement = agreement(&surveys);
    let (events, keys, _) = surveys.swap_remove(0);
    Ok(Survey { events, keys, agreement })
}

/// Whether all members hold the same history, keys and hash.
fn agreement(surveys: &[Held]) -> Result<(), String> {
    for pair in surveys.windows(2) {
        let ((events, keys, hash), (other_events, other_keys, other_hash)) = (&pair[0], &pair[1]);
        if let Some((one, other)) = events.iter().zip(other_events).find(|(one, other)| one != other) {
            return Err(format!("the histories of members differ: {one:?} and {other:?}"));
        }
        let lengths = (events.len(), other_events.len());
        if lengths.0 != lengths.1 || keys != other_keys || hash != other_hash {
            return Err(format!("members differ: events {lengths:?}, hashes {:?}", (hash, other_hash)));
        }
    }
    Ok(())
}

impl Survey {
    /// All members must agree, and replaying the events must produce their keys.
    pub fn check_end(&self) -> Result<(), String> {
        self.agreement.clone()?;
        let equal = order::contents(&self.events)?.into_iter().eq(self.keys.iter().map(order::kv));
        equal.then_some(()).ok_or_else(|| "the keys are not what the history makes".to_owned())
    }
}

/// Returns one member's whole history up to now.
pub async fn events(channel: &Channel) -> Result<Vec<Event>, String> {
    let now = until_async("the member serves", async || read(channel, "probe").await.ok()).await;
    let watch = watch_until(channel, 1, now.header.unwrap_or_default().revision);
    tokio::time::timeout(SURVEY_MAX, watch).await.map_err(|elapsed| elapsed.to_string())?
}

pub async fn keys_at(channel: &Channel, revision: i64) -> Result<Vec<KeyValue>, String> {
    let all = RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        revision,
        ..RangeRequest::default()
    };
    let keys = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX).range(all).await;
    Ok(keys.map_err(|status| status.to_string())?.into_inner().kvs)
}

async fn of_member(channel: &Channel, start_revision: i64, revision: i64) -> Result<Held, String> {
    let events = watch_until(channel, start_revision, revision).await?;
    let keys = keys_at(channel, revision).await?;
    let hash = MaintenanceClient::new(channel.clone()).hash_kv(HashKvRequest { revision }).await;
    Ok((events, keys, hash.map_err(|status| status.to_string())?.into_inner().hash))
}

/// All events from `start_revision` up to `revision`.
async fn watch_until(channel: &Channel, start_revision: i64, revision: i64) -> Result<Vec<Event>, String> {
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.send(request).await.map_err(|error| error.to_string())?;
    let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let words = |status: tonic::Status| status.to_string();
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(stream).await.map_err(words)?.into_inner();
    let mut events: Vec<Event> = Vec::new();
    while revision > 1 && events.last().map_or(0, mod_revision) < revision {
        let response = responses.message().await.map_err(words)?.ok_or("the watch ended")?;
        if response.canceled {
            return Err(format!("the watch was canceled: {response:?}"));
        }
        events.extend(response.events);
    }
    events.retain(|event| mod_revision(event) <= revision);
    drop(requests); // until here it kept our half of the stream open
    Ok(events)
}

/// A linearizable read of all keys with this prefix.
async fn read(channel: &Channel, prefix: &str) -> Result<RangeResponse, tonic::Status> {
    let (key, range_end) = (Bytes::from(prefix.to_owned()), Bytes::from(format!("{prefix}\u{7f}")));
    let request = RangeRequest { key, range_end, ..RangeRequest::default() };
    let mut client = KvClient::new(channel.clone());
    let answer = tokio::time::timeout(READ_MAX, client.range(request)).await;
    Ok(answer.map_err(|_| tonic::Status::deadline_exceeded("no answer in time"))??.into_inner())
}

pub fn mod_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

const POLL: Duration = Duration::from_millis(50);
const READ_MAX: Duration = Duration::from_secs(3);
/// Covers the TTL and two elections on a busy machine.
const EXPIRY_MAX: Duration = Duration::from_secs(90);
const SURVEY_MAX: Duration = Duration::from_secs(60);
