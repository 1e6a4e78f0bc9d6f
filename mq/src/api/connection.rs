//! One client's connection: reads requests, runs them and writes the responses.
//!
//! As in Kafka, requests run sequentially, so their effects and responses keep their order. The exception is a pipeline
//! of Produce requests: all that have arrived share one log entry and one write to the socket. The next pipeline is
//! read while that entry is synced, and starts concurrently if that takes more than 2 ms (`pipeline_order.rs`).
//!
//! ```text
//! run ─▶ serve_next ─▶ handle ─▶ handle_decoded ─▶ handle_protected ─┬─▶ produce
//!        one frame     decodes   needs no login    ACLs and quotas   └─▶ dispatch ─▶ a handler
//! ```

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use triune_listener::requests::{Caller, Outcome};
use triune_listener::{Client, ConnectionSlot};
use triune_member::{DisconnectSignal, Topology};
use triune_transport::NodeId;

use super::dispatch::{Output, authorize, dispatch};
use super::frames::{Closed, Frames, HTTP_GET, frame_bytes_max};
use super::permissions::Permissions;
use super::pipeline_order::{PipelineChain, PipelineOrder};
use super::response_budget::ResponseBudget;
use super::session::Session;
use super::throttle::{QuotaBucket, QuotaPermit, WAIT_MAX};
use super::{KafkaApi, LEADER_WAIT_MAX, Shared, embedded, recording, request_stamp};
use crate::store::limits;
use crate::wire::{
    ApiKey, ApiVersion, ApiVersionsResponse, DecodeError, ErrorCode, Feature, ProduceRequest, Request, RequestHeader,
    SaslAuthenticateResponse, Writer,
};

/// The state of one client's connection.
pub(super) struct Connection<'a, S> {
    kafka: &'a KafkaApi,
    session: Session<'a>,
    frames: Frames<'a, S>,
    output: Output,
    /// The connection's slot in the listener, which is notified when the client has logged in.
    slot: ConnectionSlot,
    /// The members that were down at the last Fetch, for a workaround for kafkajs in `handle_protected`. `None` after
    /// any request other than a Fetch or a login.
    members_down: Option<Vec<NodeId>>,
    /// The current request's turn under its quota. A large request waits for it before it is read.
    permit: Option<QuotaPermit>,
    pipelines: PipelineChain,
    stop: watch::Receiver<bool>,
}

/// Produce requests that are served together.
struct ProducePipeline {
    requests: Vec<(RequestHeader, ProduceRequest)>,
    /// The size of their records.
    bytes: usize,
    permissions: Permissions,
    caller: Caller,
    client: DisconnectSignal,
    throttle_time_ms: i32,
    order: PipelineOrder,
}

/// The result of a [`ProducePipeline`], which has not ended as long as `order` exists.
struct ServedPipeline {
    responses: Writer,
    outcome: Result<(), Closed>,
    bytes: usize,
    order: PipelineOrder,
}

/// The pipelines of a connection whose responses are not written yet, oldest first. `F` is the future of
/// [`ProducePipeline::serve`].
struct PipelineQueue<F: Future<Output = ServedPipeline>> {
    serving: FuturesOrdered<F>,
    /// The pipelines that were served while earlier responses were written. They are older than those in `serving`.
    served: VecDeque<ServedPipeline>,
    /// The size of the records of all these pipelines.
    bytes: usize,
    newest_began: Instant,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Connection<'a, S> {
    pub(super) fn new(kafka: &'a KafkaApi, stream: S, client: &Client, stop: watch::Receiver<bool>) -> Self {
        let frames = Frames::new(stream, &kafka.large_frames);
        let session = Session::new(&kafka.shared.logins, client);
        let reader = kafka.shared.member_client.responses().reader("kafka", Some(client.remote));
        Self {
            kafka,
            session,
            frames,
            output: Output {
                writer: Writer::default(),
                budget: ResponseBudget::new(reader, kafka.shared.metrics.clone()),
            },
            slot: client.slot.clone(),
            members_down: (!embedded::is_caller()).then(Vec::new),
            permit: None,
            pipelines: PipelineChain::default(),
            stop,
        }
    }

    /// Serves requests until the connection closes, and returns the reason.
    pub(super) async fn run(mut self) -> Closed {
        let Err(mut reason) = self.serve().await;
        if let (Closed::Oversized(HTTP_GET, _), Some(container)) = (&reason, self.kafka.shared.brokers.container.get())
        {
            let served = self.frames.serve_http(|head| container.serve_http(&self.session, head)).await;
            reason = served.err().unwrap_or(Closed::ByClient);
        }
        // Release the records that the client has locked in share groups. The client has disconnected, which would
        // cancel its calls, so this runs with an empty `DisconnectSignal`.
        Box::pin(DisconnectSignal::default().scope(self.kafka.share.close_share_sessions(self.session.connection)))
            .await;
        self.frames.close().await;
        reason
    }

    async fn serve(&mut self) -> Result<Infallible, Closed> {
        wait_for_cluster(&self.kafka.shared).await?;
        self.kafka.quotas.refresh_quotas().await;
        loop {
            // The typed client never logs in. If its user is unknown, its request is denied whatever its size.
            if self.session.permissions().is_none() && !embedded::is_caller() {
                self.log_in().await?;
                self.slot.log_in();
            }
            let bytes_max = frame_bytes_max(self.kafka.shared.member_client.gauges().max(limits::LARGE_REQUEST_BYTES));
            self.serve_next(bytes_max).await?;
        }
    }

    /// Serves small requests, for a limited time, until the client has logged in.
    async fn log_in(&mut self) -> Result<(), Closed> {
        let exchange = async {
            while self.session.permissions().is_none() {
                self.serve_next(self.kafka.shared.logins.login_bytes_max()).await?;
            }
            Ok(())
        };
        timeout(LOGIN_TIME_MAX, exchange).await?
    }

    /// Reads one request of at most `bytes_max` bytes, runs it and writes the response.
    async fn serve_next(&mut self, bytes_max: usize) -> Result<(), Closed> {
        let next = async {
            // A request that waits for its quota must not occupy memory that other clients need.
            if let Some(header) = self.frames.peek_large(bytes_max).await?.and_then(RequestHeader::peek) {
                if self.session.has_expired() {
                    record_rejection(self.kafka, &self.session, &header);
                    return Err(Closed::TokenExpired);
                }
                self.permit = Some(acquire_quota_permit(self.kafka, &self.session.principal.name, &header).await?);
            }
            self.frames.next(bytes_max).await
        };
        let Shared { member_client, progress, .. } = &self.kafka.shared;
        let frame = tokio::select! {
            biased;
            _ = self.stop.wait_for(|stop| *stop) => return Err(Closed::Stopping),
            frame = next => frame?,
            never = request_stamp::follow_terms(member_client, progress) => match never {},
        };
        // A client that needs no SASL exchange, such as one with a certificate, counts as logged in from its first
        // request on.
        if !self.slot.has_logged_in() && self.session.permissions().is_some() {
            self.slot.log_in();
        }

        // Requests that precede a bad one are still answered.
        let outcome = self.handle(frame).await;
        self.permit = None;
        // If no further request has arrived, the client still waits for this response. Its next request is then newer
        // than all that the member has applied by now.
        request_stamp::update(|connection| {
            connection.before_response(self.kafka.shared.progress.now(), || self.frames.is_quiet())
        });

        self.output.budget.charge(self.output.writer.output_bytes());
        let sent = self.frames.write(&self.output.writer, || self.output.budget.stalled()).await?;
        self.output.budget.release();
        self.kafka.shared.metrics.sent_bytes.inc_by(sent as u64);
        self.output.writer.clear();
        outcome
    }

    async fn handle(&mut self, frame: Bytes) -> Result<(), Closed> {
        if self.session.expects_raw_token() {
            return self.handle_raw_token(&frame).await;
        }
        let bytes = frame.len();
        match self.decode(frame) {
            Ok((header, _)) if needs_login(header.key) && self.session.has_expired() => {
                record_rejection(self.kafka, &self.session, &header);
                Err(Closed::TokenExpired)
            }
            // Each pipeline has a record of its own.
            Ok((header, request @ Request::Produce(_))) => self.handle_decoded(header, request).await,
            Ok((header, request)) => {
                let caller = self.session.caller(&header);
                let mut open = recording::open(&self.kafka.recorder, header.key, caller, bytes);
                let outcome = recording::serve(&mut open, pin!(self.handle_decoded(header, request))).await;
                open.record.bytes += self.output.writer.output_bytes() as u64;
                outcome
            }
            // A client opens with its newest version and expects the error in version 0 (KIP-511).
            Err(DecodeError::Unsupported { key, correlation_id, .. }) if key == ApiKey::ApiVersions as i16 => {
                let header =
                    RequestHeader { key: ApiKey::ApiVersions, version: 0, correlation_id, client_id: Bytes::new() };
                self.output.writer.response(&header, &api_versions(ErrorCode::UNSUPPORTED_VERSION));
                Ok(())
            }
            Err(DecodeError::Unsupported { key, version, .. })
                if let Some(api) = ApiKey::ALL.iter().find(|api| **api as i16 == key) =>
            {
                Err(Closed::UnsupportedVersion(*api, version))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Serves a step of a login that has no header, as after a handshake in version 0.
    async fn handle_raw_token(&mut self, frame: &[u8]) -> Result<(), Closed> {
        match self.session.authenticate(frame).await {
            Ok(token) => {
                self.output.writer.raw_token(&token);
                Ok(())
            }
            Err(error) => {
                let key = ApiKey::SaslAuthenticate;
                let header = RequestHeader { key, version: 0, correlation_id: 0, client_id: Bytes::new() };
                record_rejection(self.kafka, &self.session, &header);
                Err(Closed::LoginFailed(error.code))
            }
        }
    }

    /// Serves the three APIs that need no login, and passes the others on.
    async fn handle_decoded(&mut self, header: RequestHeader, request: Request) -> Result<(), Closed> {
        let began = Instant::now();
        let out = &mut self.output.writer;
        let code = match request {
            Request::ApiVersions(request) => {
                let code = self.kafka.shared.metrics.count(self.kafka.shared.cluster.check_identity(&request));
                let software = [request.client_software_name, request.client_software_version];
                self.session.is_librdkafka =
                    software.iter().any(|text| text.contains("rdkafka") || text.starts_with("confluent-kafka"));
                self.session.merges_brokers = is_before_2_10(&software[1]);
                // This is not one of the fetch-only connections of kafkajs.
                self.members_down = None;
                out.response(&header, &api_versions(code));
                ErrorCode::NONE
            }
            Request::SaslHandshake(request) => {
                let response = self.session.handshake(&request.mechanism, header.version);
                out.response(&header, &response);
                response.error_code
            }
            Request::SaslAuthenticate(request) => {
                let mut response = SaslAuthenticateResponse::default();
                match self.session.authenticate(&request.auth_bytes).await {
                    Ok(token) => {
                        response.auth_bytes = token;
                        response.session_lifetime_ms = self.session.lifetime_ms();
                    }
                    Err(error) => {
                        response.error_code = error.code;
                        response.error_message = Some(error.message);
                    }
                }
                out.response(&header, &response);
                response.error_code
            }
            request => {
                if self.session.permissions().is_none() {
                    // The user that a certificate names may be newer than this member's table.
                    self.kafka.shared.logins.catch_up().await;
                }
                return self.handle_protected(header, request).await;
            }
        };

        self.kafka.shared.metrics.served(header.key, 1, began);
        self.kafka.shared.metrics.count(code).into_result().map_err(Closed::LoginFailed)
    }

    /// Serves a request that needs a login, once its quota allows that.
    async fn handle_protected(&mut self, header: RequestHeader, request: Request) -> Result<(), Closed> {
        let has_lost_member = self.update_members_down(header.key);
        let bucket = self.kafka.quotas.throttle.bucket(&self.session.principal.name, &header);
        if bucket.is_some() && self.permit.is_none() {
            self.permit = Some(self.wait_for_quota(&header, &request).await?);
        }
        // A Fetch is charged at its end, and its long poll must not block the others in its bucket.
        if header.key != ApiKey::Produce {
            self.permit = None;
        }

        match request {
            Request::Produce(request) => self.produce(header, request, bucket).await,
            // After a broker's death, kafkajs fetches from another one but keeps calling the dead coordinator, until
            // its consumer crashes about 40 s later. One failed Fetch makes it look for the coordinator. Only kafkajs
            // has connections with nothing but Fetches: other clients begin with ApiVersions.
            Request::Fetch(request) if has_lost_member => {
                authorize(&mut self.session, header.key)?;
                self.output.writer.response(&header, &self.kafka.fetch.reject_fetch(request).await);
                Ok(())
            }
            request => {
                let may_wait_long = recording::may_wait_long(header.key);
                tokio::select! {
                    biased;
                    outcome = dispatch(self.kafka, &mut self.session, &header, request, &mut self.output) => outcome,
                    closed = self.frames.disconnected(), if may_wait_long => Err(closed),
                    _ = self.stop.wait_for(|stop| *stop), if may_wait_long => Err(Closed::Stopping),
                }
            }
        }
    }

    /// Returns whether a member has gone down since the last Fetch, on a connection that has had only Fetches.
    fn update_members_down(&mut self, key: ApiKey) -> bool {
        // Any other request leaves `None` here permanently.
        let Some(before) = self.members_down.take() else { return false };
        if key != ApiKey::Fetch {
            return false;
        }
        let down = self.kafka.shared.cluster.members_down();
        let has_lost_member = down.iter().any(|member| !before.contains(member));
        self.members_down = Some(down);
        has_lost_member
    }

    async fn wait_for_quota(&mut self, header: &RequestHeader, request: &Request) -> Result<QuotaPermit, Closed> {
        // With acks=0, a producer may close its connection as soon as it has sent its records.
        let awaits_response = !matches!(request, Request::Produce(ProduceRequest { acks: 0, .. }));
        tokio::select! {
            biased;
            permit = acquire_quota_permit(self.kafka, &self.session.principal.name, header) => permit,
            closed = self.frames.disconnected(), if awaits_response => Err(closed),
            _ = self.stop.wait_for(|stop| *stop) => Err(Closed::Stopping),
        }
    }

    /// Serves a Produce request and those that follow it, until no pipeline is in flight.
    async fn produce(
        &mut self,
        header: RequestHeader,
        request: ProduceRequest,
        bucket: Option<QuotaBucket>,
    ) -> Result<(), Closed> {
        // An error closes the connection only after the responses to the requests before it.
        let mut ending = Ok(());
        let mut pipelines = PipelineQueue::new();
        let first = self.gather_pipeline(header.clone(), request, bucket.as_ref(), &mut ending)?;
        pipelines.push(first.bytes, first.serve(self.kafka));
        loop {
            let may_overlap = ending.is_ok() && bucket.is_none() && self.can_skip_checks(&header);
            let due = pipelines.next_pipeline_due().filter(|_| may_overlap);
            let served = tokio::select! {
                biased;
                served = pipelines.pop() => served,
                () = await_next_pipeline(&mut self.frames, due) => {
                    match self.gather_next_pipeline(&mut ending) {
                        Ok(Some(pipeline)) => pipelines.push(pipeline.bytes, pipeline.serve(self.kafka)),
                        Ok(None) => {}
                        Err(closed) => ending = Err(closed),
                    }
                    continue;
                }
            };

            // The pipelines come out in order, and the next one may be waiting for the end of this one.
            drop(served.order);
            if pipelines.is_empty() || served.outcome.is_err() {
                self.output.writer = served.responses;
                return served.outcome.and(ending);
            }
            let sent = tokio::select! {
                biased;
                sent = self.frames.write(&served.responses, std::future::pending) => sent?,
                never = pipelines.keep_serving() => match never {},
            };
            self.kafka.shared.metrics.sent_bytes.inc_by(sent as u64);
        }
    }

    /// Builds a pipeline to run concurrently with earlier ones, if a Produce has arrived. Such a pipeline has no quota.
    fn gather_next_pipeline(&mut self, ending: &mut Result<(), Closed>) -> Result<Option<ProducePipeline>, Closed> {
        let Some((header, request)) = self.next_produce()? else { return Ok(None) };
        self.gather_pipeline(header, request, None, ending).map(Some)
    }

    /// Builds a pipeline from a request and those that have already arrived behind it. If one of those is malformed,
    /// the pipeline ends before it, and `ending` gets the error.
    fn gather_pipeline(
        &mut self,
        header: RequestHeader,
        request: ProduceRequest,
        bucket: Option<&QuotaBucket>,
        ending: &mut Result<(), Closed>,
    ) -> Result<ProducePipeline, Closed> {
        let permissions = authorize(&mut self.session, ApiKey::Produce);
        let permissions = permissions.inspect_err(|_| record_rejection(self.kafka, &self.session, &header))?;
        let mut throttle_time_ms = self.charge_produce(bucket, &request);
        let caller = self.session.caller(&header);
        let mut requests = vec![(header, request)];
        // The pipeline ends with the request that exceeds the quota, because the later ones must wait for their turn.
        while throttle_time_ms == 0 && requests.len() < PIPELINE_REQUESTS_MAX {
            match self.next_produce() {
                Ok(Some((header, request))) => {
                    throttle_time_ms = self.charge_produce(bucket, &request);
                    requests.push((header, request));
                }
                Ok(None) => break,
                Err(error) => {
                    *ending = Err(error.into());
                    break;
                }
            }
        }
        self.permit = None;

        // A producer that wanted responses and has disconnected resends these batches to another member, and then newer
        // ones. Logging them here could store them after the newer ones, so they are dropped. With acks=0 a disconnect
        // is normal, and the empty `DisconnectSignal` ignores it.
        let client = if requests.iter().any(|(_, it)| it.acks != 0) {
            DisconnectSignal::current()
        } else {
            DisconnectSignal::default()
        };
        if client.has_hung_up() {
            return Err(Closed::ByClient);
        }
        let bytes = requests.iter().map(|(_, request)| record_bytes(request)).sum();
        Ok(ProducePipeline {
            requests,
            bytes,
            permissions,
            caller,
            client,
            throttle_time_ms,
            order: self.pipelines.join(),
        })
    }

    /// Takes the next request if it is a Produce and has arrived completely.
    fn next_produce(&mut self) -> Result<Option<(RequestHeader, ProduceRequest)>, DecodeError> {
        // Once the token has expired, the request is left for `serve_next`, which rejects it.
        let is_wanted = |frame: &[u8]| is_produce(frame) && !self.session.has_expired();
        let Some(frame) = self.frames.next_buffered(is_wanted) else { return Ok(None) };
        match self.decode(frame)? {
            (header, Request::Produce(request)) => Ok(Some((header, request))),
            _ => unreachable!("the frame starts with the key of Produce"),
        }
    }

    /// Whether a further request like this one may skip `serve_next`, which handles quotas, shutdown and token expiry.
    fn can_skip_checks(&self, header: &RequestHeader) -> bool {
        !*self.stop.borrow()
            && !self.session.has_expired()
            && self.kafka.quotas.throttle.bucket(&self.session.principal.name, header).is_none()
    }

    /// Counts a request's records against its quota, if it has one. Returns the throttle time in ms.
    fn charge_produce(&self, bucket: Option<&QuotaBucket>, request: &ProduceRequest) -> i32 {
        let Some(bucket) = bucket else { return 0 };
        self.kafka.quotas.charge(bucket.clone(), record_bytes(request))
    }

    fn decode(&self, frame: Bytes) -> Result<(RequestHeader, Request), DecodeError> {
        self.kafka.shared.metrics.received_bytes.inc_by(frame.len() as u64);
        Request::decode(frame)
    }
}

/// Waits until the member runs and knows the users and itself. The port opens before that.
async fn wait_for_cluster(shared: &Shared) -> Result<(), Closed> {
    let has_joined = |topology: &Topology| topology.members.iter().any(|member| member.node() == topology.node);
    timeout(LEADER_WAIT_MAX, shared.logins.ready()).await.or(Err(Closed::NoCluster))?;
    match timeout(LEADER_WAIT_MAX, shared.member_client.topology().wait_for(has_joined)).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(Closed::NoCluster),
    }
}

impl ProducePipeline {
    async fn serve(self, kafka: &KafkaApi) -> ServedPipeline {
        let Self { requests, bytes, permissions, caller, client, throttle_time_ms, order } = self;
        let began = Instant::now();
        let count = requests.len();
        let mut responses = Writer::default();
        let mut open = recording::open(&kafka.recorder, ApiKey::Produce, caller, bytes);
        open.record.count = count as u64;
        open.record.outcome_count = count as u64;
        open.join_traces(requests.iter().flat_map(|(_, request)| recording::trace_contexts(request)));
        let outcome = recording::serve(
            &mut open,
            pin!(client.scope(kafka.produce.produce(&permissions, requests, &order, throttle_time_ms, &mut responses))),
        )
        .await;
        kafka.shared.metrics.served(ApiKey::Produce, count, began);
        ServedPipeline { responses, outcome, bytes, order }
    }
}

impl<F: Future<Output = ServedPipeline>> PipelineQueue<F> {
    fn new() -> Self {
        Self { serving: FuturesOrdered::new(), served: VecDeque::new(), bytes: 0, newest_began: Instant::now() }
    }

    fn is_empty(&self) -> bool {
        self.serving.is_empty() && self.served.is_empty()
    }

    /// Adds a pipeline that has this many bytes of records.
    fn push(&mut self, bytes: usize, pipeline: F) {
        self.serving.push_back(pipeline);
        self.bytes += bytes;
        self.newest_began = Instant::now();
    }

    /// When the next pipeline may start. `None` while the queue is full.
    fn next_pipeline_due(&self) -> Option<Instant> {
        let has_capacity = self.serving.len() < PIPELINES_MAX && self.bytes < PIPELINES_BYTES_MAX;
        has_capacity.then(|| self.newest_began + OVERLAP_AFTER)
    }

    /// Serves the pipelines until the oldest has its responses, and removes it. Cancel safe.
    async fn pop(&mut self) -> ServedPipeline {
        let oldest = match self.served.pop_front() {
            Some(served) => served,
            None => self.serving.next().await.expect("the queue is not empty"),
        };
        self.bytes -= oldest.bytes;
        oldest
    }

    /// Lets the pipelines continue while a client is slow to read. They may hold permits that other connections wait
    /// for.
    async fn keep_serving(&mut self) -> Infallible {
        while let Some(served) = self.serving.next().await {
            self.served.push_back(served);
        }
        std::future::pending().await
    }
}

/// Reads ahead, and returns once a Produce is next and `due` has passed. Never returns if `due` is `None`.
async fn await_next_pipeline<S: AsyncRead + AsyncWrite + Unpin>(frames: &mut Frames<'_, S>, due: Option<Instant>) {
    let Some(due) = due else { match frames.read_ahead().await {} };
    frames.read_ahead_until(is_produce).await;
    let Err(_is_due) = timeout_at(due, frames.read_ahead()).await;
}

fn is_produce(frame: &[u8]) -> bool {
    frame.starts_with(&(ApiKey::Produce as i16).to_be_bytes())
}

fn record_bytes(request: &ProduceRequest) -> usize {
    request.topic_data.iter().flat_map(|topic| &topic.partition_data).map(|partition| partition.records.len()).sum()
}

/// Waits until the quota of `user` lets this request pass.
async fn acquire_quota_permit(kafka: &KafkaApi, user: &[u8], header: &RequestHeader) -> Result<QuotaPermit, Closed> {
    let Some(bucket) = kafka.quotas.throttle.bucket(user, header) else { return Ok(QuotaPermit::default()) };
    let applies = || kafka.quotas.throttle.bucket(user, header).as_ref() == Some(&bucket);
    timeout(WAIT_MAX, kafka.quotas.throttle.wait(&bucket, applies)).await.or(Err(Closed::OverQuota))
}

/// Whether librdkafka is older than 2.10. A binding of it sends a version such as `2.3.0-rdkafka-2.3.0`.
fn is_before_2_10(version: &str) -> bool {
    let version = version.rsplit("rdkafka-").next().unwrap_or(version).trim_start_matches('v');
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let major = numbers.next().flatten();
    let minor = numbers.next().flatten();
    major.zip(minor).is_some_and(|release| release < (2, 10))
}

const fn needs_login(api: ApiKey) -> bool {
    !matches!(api, ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate)
}

/// Records a request that is rejected before it has a record of its own.
fn record_rejection(kafka: &KafkaApi, session: &Session<'_>, header: &RequestHeader) {
    let mut request = kafka.recorder.open(header.key.name(), session.caller(header));
    request.record.outcome = Outcome::Denied;
}

fn api_versions(error_code: ErrorCode) -> ApiVersionsResponse {
    let api_keys = ApiKey::ALL.iter().map(|&key| ApiVersion {
        api_key: key as i16,
        // Unless version 0 is listed, librdkafka before 2.11.1 does not compress. Kafka lists it too (KAFKA-18659).
        min_version: if key == ApiKey::Produce { 0 } else { *key.versions().start() },
        max_version: *key.versions().end(),
    });

    // Tools derive the release from `metadata.version`. These are the levels of Kafka 4.4.
    let features =
        [("group.version", 0, 1), ("metadata.version", 7, 33), ("share.version", 0, 2), ("transaction.version", 0, 2)];
    let supported_features =
        features.map(|(name, min_version, max_version)| Feature { name: name.into(), min_version, max_version }).into();
    ApiVersionsResponse { error_code, api_keys: api_keys.collect(), supported_features }
}

/// The maximum number of Produce requests in one pipeline. It bounds the time for which one connection occupies the
/// thread.
const PIPELINE_REQUESTS_MAX: usize = 1024;
/// The maximum number of pipelines of one connection in flight.
const PIPELINES_MAX: usize = 8;
/// No further pipeline begins while those in flight have this many bytes of records.
const PIPELINES_BYTES_MAX: usize = 4 << 20;
/// The minimum time between the starts of two pipelines in flight. If commits are faster, a busy producer gets few,
/// large entries, which take less CPU time.
const OVERLAP_AFTER: Duration = Duration::from_millis(2);
/// The time limit of the whole login, including the delay after wrong passwords.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::mpsc;
    use tokio::time::sleep;
    use triune_listener::login::AuthSettings;

    use triune_listener::User;
    use triune_member::api::{Call, Output, Reply, Request as MemberRequest, RequestError, RequestId};
    use triune_member::{ClientStream, Port, PortError};

    use super::*;
    use crate::api::frames::FRAME_BYTES_MAX;
    use crate::api::throttle::tests::limited;
    use crate::store::QueueReply;
    use crate::wire::{PartitionProduceData, TopicProduceData};

    struct NeverAnswers;

    impl Port for NeverAnswers {
        fn request(&self, _: triune_member::api::Request) -> Result<(), PortError> {
            Ok(())
        }

        fn request_wait(&self, _: triune_member::api::Request) -> Result<(), PortError> {
            Ok(())
        }
    }

    /// Passes the writes to the test, and rejects all other calls.
    struct Writes(mpsc::UnboundedSender<(RequestId, Option<RequestId>)>);

    impl Port for Writes {
        fn request(&self, request: MemberRequest) -> Result<(), PortError> {
            let write = match request {
                MemberRequest::Call { id, call: Call::Write { .. }, .. } => (id, None),
                MemberRequest::Call { id, call: Call::WriteAfter { previous, .. }, .. } => (id, Some(previous)),
                _ => return Err(PortError::NotStarted),
            };
            self.0.send(write).or(Err(PortError::Stopped))
        }

        fn request_wait(&self, request: MemberRequest) -> Result<(), PortError> {
            self.request(request)
        }
    }

    /// Sends a Produce of one record.
    async fn send_produce(client: &mut DuplexStream, correlation_id: i32) {
        client.write_all(&produce_frame(correlation_id, 1)).await.unwrap();
    }

    fn produce_frame(correlation_id: i32, acks: i16) -> Vec<u8> {
        let batch = crate::Batch::build(&[crate::RawRecord::new(vec![0])], None);
        let partition_data = vec![PartitionProduceData { index: 0, records: batch.bytes().clone() }];
        let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
        let mut writer = Writer::default();
        writer.request(9, correlation_id, "0", &ProduceRequest { topic_data, acks, ..Default::default() });
        writer.to_bytes().to_vec()
    }

    fn respond(kafka: &KafkaApi, id: RequestId, result: Result<Reply, RequestError>) {
        kafka.shared.member_client.deliver(Output::Reply {
            id,
            header: Default::default(),
            result,
            timeline: Default::default(),
        });
    }

    /// The member's reply to a Produce that it has applied.
    fn applied() -> Reply {
        Reply::of(QueueReply::Produce(vec![Err(crate::QueueError::UnknownTopicOrPartition)]))
    }

    /// Serves a connection while `script` runs, which plays its client and the member.
    async fn serve_during(kafka: &Arc<KafkaApi>, client: &Client, stream: DuplexStream, script: impl Future) {
        let (_running, stop) = watch::channel(false);
        let serving = async {
            let mut connection = Connection::new(kafka, stream, client, stop);
            while connection.serve_next(1 << 20).await.is_ok() {}
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            never = request_stamp::scope(&kafka.shared.progress, serving) => match never {},
            outcome = timeout(WAIT_MAX, script) => assert!(outcome.is_ok(), "the script is stuck"),
        }
    }

    /// Reads a response, and returns its correlation id.
    async fn read_response(client: &mut DuplexStream) -> i32 {
        let mut response = vec![0; client.read_u32().await.unwrap() as usize];
        client.read_exact(&mut response).await.unwrap();
        i32::from_be_bytes(*response.first_chunk().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_pipelines_overlap_and_keep_their_order_when_the_member_is_busy() {
        let (kafka, client) = kafka_and_client(AuthSettings::default());
        let (port, mut writes) = mpsc::unbounded_channel();
        kafka.shared.member_client.connect(Box::new(Writes(port)));
        let (mut producer, stream) = tokio::io::duplex(64 << 10);
        let script = async {
            send_produce(&mut producer, 0).await;
            let (first, previous) = writes.recv().await.unwrap();
            assert_eq!(previous, None);

            send_produce(&mut producer, 1).await;
            let (second, previous) = writes.recv().await.unwrap();
            assert_eq!(previous, Some(first));
            let began = Instant::now();
            send_produce(&mut producer, 2).await;
            let (third, previous) = writes.recv().await.unwrap();
            assert!(previous == Some(second) && began.elapsed() >= OVERLAP_AFTER);

            for id in [first, second, third] {
                respond(&kafka, id, Err(RequestError::Busy));
            }
            let mut retries = Vec::new();
            for _ in 0..3 {
                let (id, previous) = writes.recv().await.unwrap();
                assert_eq!(previous, retries.last().copied());
                retries.push(id);
            }
            for id in retries.into_iter().rev() {
                respond(&kafka, id, Ok(applied()));
            }
            for correlation_id in 0..3 {
                assert_eq!(read_response(&mut producer).await, correlation_id);
            }
        };
        serve_during(&kafka, &client, stream, script).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_pipeline_continues_while_the_client_does_not_read_an_earlier_response() {
        let (kafka, client) = kafka_and_client(AuthSettings::default());
        let (port, mut writes) = mpsc::unbounded_channel();
        kafka.shared.member_client.connect(Box::new(Writes(port)));
        // No response fits.
        let (mut producer, stream) = tokio::io::duplex(8);
        let script = async {
            send_produce(&mut producer, 0).await;
            let (first, _) = writes.recv().await.unwrap();
            send_produce(&mut producer, 1).await;
            let (second, _) = writes.recv().await.unwrap();

            respond(&kafka, first, Ok(applied()));
            sleep(OVERLAP_AFTER).await;
            respond(&kafka, second, Err(RequestError::Busy));
            let (retry, _) = writes.recv().await.unwrap();
            respond(&kafka, retry, Ok(applied()));
            sleep(OVERLAP_AFTER).await;
            for correlation_id in 0..2 {
                assert_eq!(read_response(&mut producer).await, correlation_id);
            }
        };
        serve_during(&kafka, &client, stream, script).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_pipeline_that_waits_is_not_logged_after_its_producer_has_left() {
        // A plain pipeline is sent immediately, and waits before its retry. One with two senders waits for the pipeline
        // ahead.
        for acks_of_pipeline in [&[1][..], &[1, -1]] {
            let (kafka, client) = kafka_and_client(AuthSettings::default());
            let (port, mut writes) = mpsc::unbounded_channel();
            kafka.shared.member_client.connect(Box::new(Writes(port)));
            let (mut producer, stream) = tokio::io::duplex(64 << 10);
            // Only a real socket has a `DisconnectSignal`.
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (socket, disconnect) = ClientStream::new(socket.into());
            let script = async {
                send_produce(&mut producer, 0).await;
                let (first, _) = writes.recv().await.unwrap();
                let pipeline: Vec<u8> = acks_of_pipeline.iter().flat_map(|acks| produce_frame(1, *acks)).collect();
                producer.write_all(&pipeline).await.unwrap();
                sleep(10 * OVERLAP_AFTER).await;

                drop(socket);
                if acks_of_pipeline.len() == 1 {
                    let (second, _) = writes.try_recv().unwrap();
                    respond(&kafka, second, Err(RequestError::Busy));
                }
                respond(&kafka, first, Ok(applied()));
                assert_eq!(read_response(&mut producer).await, 0);
                assert!(timeout(WAIT_MAX / 2, writes.recv()).await.is_err(), "{acks_of_pipeline:?}");
            };
            disconnect.scope(serve_during(&kafka, &client, stream, script)).await;
        }
    }

    fn kafka_and_client(auth: AuthSettings) -> (Arc<KafkaApi>, Client) {
        let logins = triune_listener::login::Logins::new(Arc::default(), auth);
        let kafka = Arc::new(KafkaApi::new(logins, Default::default(), Default::default(), None));
        let address = ([127, 0, 0, 1], 1).into();
        (kafka, Client { user: User::Anonymous, remote: address, local: address, slot: ConnectionSlot::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_request_waits_for_its_quota_without_shared_memory() {
        let (kafka, client) = kafka_and_client(AuthSettings::default());
        let mut writer = Writer::default();
        kafka.quotas.throttle.charge(limited(&kafka.quotas.throttle, 0), 1_000_000);
        let partition_data = vec![PartitionProduceData { index: 0, records: vec![0; 6 << 20].into() }];
        let topic_data = vec![TopicProduceData { partition_data, ..Default::default() }];
        writer.request(9, 0, "0", &ProduceRequest { topic_data, ..Default::default() });
        let (mut sender, stream) = tokio::io::duplex(64 << 10);
        let (_running, stop) = watch::channel(false);
        tokio::spawn(async move { sender.write_all(&writer.to_bytes()).await.map(|()| sender) });
        let mut connection = Connection::new(&kafka, stream, &client, stop);
        let mut serving = std::pin::pin!(connection.serve_next(FRAME_BYTES_MAX));
        let early = timeout(WAIT_MAX / 2, &mut serving).await;
        assert!(early.is_err() && kafka.large_frames.available_permits() == 256 << 20);
        assert!(matches!(serving.await, Err(Closed::OverQuota)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_requests_are_read_while_a_produce_waits() {
        let (kafka, client) = kafka_and_client(AuthSettings::default());
        let mut writer = Writer::default();
        kafka.shared.member_client.connect(Box::new(NeverAnswers));
        let batch = crate::Batch::build(&[crate::RawRecord::new(vec![0; 200_000])], None);
        let partition_data = vec![PartitionProduceData { index: 0, records: batch.bytes().clone() }];
        let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
        writer.request(9, 0, "0", &ProduceRequest { topic_data, acks: -1, ..Default::default() });
        let requests = writer.to_bytes().repeat(5);
        let (_running, stop) = watch::channel(false);
        let (mut sender, stream) = tokio::io::duplex(64 << 10);
        let mut connection = Connection::new(&kafka, stream, &client, stop);
        let serving = request_stamp::scope(&kafka.shared.progress, connection.serve_next(FRAME_BYTES_MAX));
        tokio::select! {
            biased;
            sent = timeout(WAIT_MAX, sender.write_all(&requests)) => sent.expect("they are read").unwrap(),
            outcome = serving => panic!("the first request has ended before the others were read: {outcome:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_log_in_is_disconnected() {
        let (kafka, client) =
            kafka_and_client(AuthSettings { root_password: Some(Default::default()), ..Default::default() });
        let (_client, stream) = tokio::io::duplex(64);
        let (_running, stop) = watch::channel(false);
        let began = Instant::now();
        let outcome = timeout(2 * LOGIN_TIME_MAX, Connection::new(&kafka, stream, &client, stop).log_in()).await;
        assert!(matches!(outcome, Ok(Err(Closed::TimedOut(_)))));
        assert_eq!(began.elapsed().as_secs(), 30);
    }
}
