//! One client's connection: reads requests, runs them and writes the responses.
//!
//! As in Kafka, requests run one after the other, so their effects and responses keep their order. The exception is a
//! run of Produce requests: all that have arrived share one log entry and one write to the socket.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{SemaphorePermit, watch};
use tokio::time::Instant;
use triune_mq::wire::{
    ApiKey, ApiVersion, ApiVersionsResponse, DecodeError, ErrorCode, ProduceRequest, Request, RequestHeader, Writer,
};

use super::KafkaDoor;
use super::frames::{Closed, Frames};
use crate::doors::Client;

pub(super) struct Connection<'a, S> {
    door: &'a Arc<KafkaDoor>,
    client: Client,
    frames: Frames<'a, S>,
    output: Output<'a>,
    /// No request has been handled yet.
    is_new: bool,
    stop: watch::Receiver<bool>,
}

/// The responses that are not written yet.
#[derive(Default)]
struct Output<'a> {
    writer: Writer,
    /// Their share of the budget for fetched records.
    room: Option<SemaphorePermit<'a>>,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Connection<'a, S> {
    pub(super) fn new(door: &'a Arc<KafkaDoor>, stream: S, client: Client, stop: watch::Receiver<bool>) -> Self {
        let frames = Frames::new(stream, &door.large_frames);
        Self { door, client, frames, output: Output::default(), is_new: true, stop }
    }

    pub(super) async fn run(mut self) -> Result<Infallible, Closed> {
        self.door.wait_for_cluster().await?;
        loop {
            let frame = tokio::select! {
                biased;
                _ = self.stop.wait_for(|stop| *stop) => return Err(Closed::Stopping),
                frame = self.frames.next() => frame?,
            };
            // Requests that precede a bad one are still answered.
            let outcome = self.handle(frame).await;
            let sent = self.frames.write(&self.output.writer, self.output.room.take()).await?;
            self.door.metrics.sent_bytes.inc_by(sent as u64);
            self.output.writer.clear();
            outcome?;
        }
    }

    async fn handle(&mut self, frame: Bytes) -> Result<(), Closed> {
        let is_first = std::mem::take(&mut self.is_new);
        match self.decode(frame) {
            Ok((header, Request::Produce(request))) => self.produce(header, request).await,
            // After a broker's death, kafkajs fetches from another one but keeps calling the dead coordinator, until its
            // consumer crashes about 40 s later. One failed Fetch makes it look for the coordinator. Other clients open
            // each connection with ApiVersions.
            Ok((header, Request::Fetch(request))) if is_first && self.door.is_any_member_down() => {
                self.output.writer.response(&header, &self.door.refuse_fetch(request).await);
                Ok(())
            }
            Ok((header, request)) => {
                let may_wait_long = matches!(header.key, ApiKey::Fetch | ApiKey::JoinGroup | ApiKey::SyncGroup);
                tokio::select! {
                    biased;
                    outcome = dispatch(self.door, &self.client, &header, request, &mut self.output) => outcome,
                    closed = self.frames.disconnected(), if may_wait_long => Err(closed),
                    _ = self.stop.wait_for(|stop| *stop), if may_wait_long => Err(Closed::Stopping),
                }
            }
            // A client opens with its newest version and expects the error in version 0 (KIP-511).
            Err(DecodeError::Unsupported { key, correlation_id, .. }) if key == ApiKey::ApiVersions as i16 => {
                let header =
                    RequestHeader { key: ApiKey::ApiVersions, version: 0, correlation_id, client_id: Bytes::new() };
                self.output.writer.response(&header, &api_versions(ErrorCode::UNSUPPORTED_VERSION));
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn produce(&mut self, header: RequestHeader, request: ProduceRequest) -> Result<(), Closed> {
        let began = Instant::now();
        let is_produce = |frame: &[u8]| frame.starts_with(&(ApiKey::Produce as i16).to_be_bytes());
        let (mut run, mut decoded) = (vec![(header, request)], Ok(()));
        while decoded.is_ok()
            && run.len() < RUN_REQUESTS_MAX
            && let Some(frame) = self.frames.next_buffered(is_produce)
        {
            decoded = self.decode(frame).map(|next| match next {
                (header, Request::Produce(request)) => run.push((header, request)),
                _ => unreachable!("the frame starts with the key of Produce"),
            });
        }
        let count = run.len();
        let outcome = self.door.produce(run, &mut self.output.writer).await;
        self.door.metrics.served(ApiKey::Produce, count, began);
        outcome.and(decoded.map_err(Closed::from))
    }

    fn decode(&self, frame: Bytes) -> Result<(RequestHeader, Request), DecodeError> {
        self.door.metrics.received_bytes.inc_by(frame.len() as u64);
        Request::decode(frame)
    }
}

async fn dispatch<'a>(
    door: &'a Arc<KafkaDoor>,
    client: &Client,
    header: &RequestHeader,
    request: Request,
    Output { writer: out, room }: &mut Output<'a>,
) -> Result<(), Closed> {
    let (began, version) = (Instant::now(), header.version);
    match request {
        Request::Produce(_) => unreachable!("Produce requests are handled in runs"),
        Request::ApiVersions(_) => out.response(header, &api_versions(ErrorCode::NONE)),
        Request::Metadata(request) => out.response(header, &door.metadata(request, version).await?),
        Request::FindCoordinator(request) => out.response(header, &door.find_coordinator(request).await),
        Request::CreateTopics(request) => out.response(header, &door.create_topics(request).await),
        Request::DeleteTopics(request) => out.response(header, &door.delete_topics(request).await),
        Request::DescribeConfigs(request) => out.response(header, &door.describe_configs(request).await),
        Request::InitProducerId(request) => out.response(header, &door.init_producer_id(request).await),
        Request::Fetch(request) => out.response(header, &door.fetch(request, room).await),
        Request::ListOffsets(request) => out.response(header, &door.list_offsets(request).await),
        Request::JoinGroup(request) => out.response(header, &door.join_group(request, header, client).await),
        Request::SyncGroup(request) => out.response(header, &door.sync_group(request).await),
        Request::Heartbeat(request) => out.response(header, &door.heartbeat(request).await),
        Request::LeaveGroup(request) => out.response(header, &door.leave_group(request, version).await),
        Request::OffsetCommit(request) => out.response(header, &door.offset_commit(request).await),
        Request::OffsetFetch(request) => out.response(header, &door.offset_fetch(request).await),
        Request::ListGroups(request) => out.response(header, &door.list_groups(request).await),
        Request::DescribeGroups(request) => out.response(header, &door.describe_groups(request).await),
        Request::DeleteGroups(request) => out.response(header, &door.delete_groups(request).await),
    }
    door.metrics.served(header.key, 1, began);
    Ok(())
}

fn api_versions(error_code: ErrorCode) -> ApiVersionsResponse {
    let api_keys = ApiKey::ALL.iter().map(|&key| ApiVersion {
        api_key: key as i16,
        // Unless version 0 is listed, librdkafka before 2.11.1 does not compress. Kafka lists it too (KAFKA-18659).
        min_version: if key == ApiKey::Produce { 0 } else { *key.versions().start() },
        max_version: *key.versions().end(),
    });
    ApiVersionsResponse { error_code, api_keys: api_keys.collect(), throttle_time_ms: 0 }
}

/// Bounds the time for which one connection occupies the thread.
const RUN_REQUESTS_MAX: usize = 1024;
