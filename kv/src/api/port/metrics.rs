//! Counts gRPC calls by method and status code, with their latency and bytes.
//!
//! Every series exists from the start, one set for each method in `proto/`. A call finds its set by comparing its path
//! with a constant table. Recording allocates nothing, and unknown paths create no series. The only lock is the one
//! inside the method's histogram, which is held for three additions.
//!
//! A call that counts as started counts as handled exactly once: when its `grpc-status` is sent, or as `Canceled` when
//! it is dropped before that. Dashboards subtract the two counters to show open streams.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use axum::http::{HeaderMap, Request, Response};
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use tonic::Code;
use tonic::codegen::Service;
use triune_listener::metrics::{Collector, MemberStatus, Page};

use crate::pb::METHODS;

/// Wraps the service of the client port and records its gRPC calls.
#[derive(Clone, Debug)]
pub(crate) struct Measured<S> {
    inner: S,
    metrics: Arc<GrpcMetrics>,
}

impl<S> Measured<S> {
    pub(crate) const fn new(inner: S, metrics: Arc<GrpcMetrics>) -> Self {
        Self { inner, metrics }
    }
}

impl<S, In, Out> Service<Request<In>> for Measured<S>
where
    S: Service<Request<MeasuredBody<In>>, Response = Response<Out>, Future: Unpin>,
{
    type Response = Response<MeasuredBody<Out>>;
    type Error = S::Error;
    type Future = MeasuredFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let call = self.metrics.start(request.uri().path());
        let meter = call.as_ref().map(|_| Meter::Request(self.metrics.received_bytes.clone()));
        MeasuredFuture { inner: self.inner.call(request.map(|inner| MeasuredBody { inner, meter })), call }
    }
}

/// A call that has not produced its response headers yet.
pub(crate) struct MeasuredFuture<F> {
    inner: F,
    call: Option<OpenCall>,
}

impl<F: Future<Output = Result<Response<B>, E>> + Unpin, B, E> Future for MeasuredFuture<F> {
    type Output = Result<Response<MeasuredBody<B>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.inner).poll(cx))?;
        // A call that fails before its first message has its status in the headers, and no trailers.
        let meter = self.call.take().and_then(|call| call.end_if_status(response.headers())).map(Meter::Response);
        Poll::Ready(Ok(response.map(|inner| MeasuredBody { inner, meter })))
    }
}

/// The body of a request or a response.
pub(crate) struct MeasuredBody<B> {
    inner: B,
    meter: Option<Meter>,
}

enum Meter {
    Request(Counter),
    Response(OpenCall),
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeasuredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let next = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let Some(Ok(frame)) = &next else { return Poll::Ready(next) };
        if let (Some(data), Some(meter)) = (frame.data_ref(), &self.meter) {
            let bytes = match meter {
                Meter::Request(received) => received,
                Meter::Response(call) => &call.method.sent_bytes,
            };
            bytes.inc_by(data.len() as u64);
        } else if let Some(trailers) = frame.trailers_ref()
            && let Some(Meter::Response(call)) = self.meter.take()
        {
            call.end_if_status(trailers);
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// The series of all methods.
#[derive(Debug)]
pub(crate) struct GrpcMetrics {
    /// In the order of [`METHODS`].
    methods: Vec<Arc<MethodMetrics>>,
    received_bytes: Counter,
}

#[derive(Debug)]
struct MethodMetrics {
    started: Counter,
    /// Indexed by status code.
    handled: [Counter; CODES.len()],
    latency: Histogram,
    sent_bytes: Counter,
}

impl Default for GrpcMetrics {
    fn default() -> Self {
        let method = |_| MethodMetrics {
            started: Counter::default(),
            handled: Default::default(),
            latency: Histogram::new(LATENCY_BUCKETS),
            sent_bytes: Counter::default(),
        };
        Self { methods: METHODS.iter().map(method).map(Arc::new).collect(), received_bytes: Counter::default() }
    }
}

impl GrpcMetrics {
    fn start(&self, path: &str) -> Option<OpenCall> {
        let (_, method) = METHODS.iter().zip(&self.methods).find(|((known, _), _)| *known == path)?;
        method.started.inc();
        Some(OpenCall { method: Arc::clone(method), began: Instant::now(), code: Code::Cancelled })
    }

    /// Adds all series to a scrape.
    fn export(&self, page: &mut Page) {
        let mut started = Vec::new();
        let mut handled = Vec::new();
        let mut latency = Vec::new();
        for ((path, kind), method) in METHODS.iter().zip(&self.methods) {
            let (service, name) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
            let labels = [("grpc_method", name), ("grpc_service", service), ("grpc_type", *kind)];
            started.push((labels, method.started.clone()));
            latency.push((labels, method.latency.clone()));
            for (code, count) in CODES.into_iter().zip(&method.handled) {
                handled.push((([("grpc_code", code)], labels), count.clone()));
            }
        }
        page.family("grpc_server_started", "Calls started", started);
        page.family("grpc_server_handled", "Calls completed, successfully or not", handled);
        page.family("grpc_server_handling_seconds", "Time from a call's headers to its status", latency);
        let sent: u64 = self.methods.iter().map(|method| method.sent_bytes.get()).sum();
        page.counter("etcd_network_client_grpc_sent_bytes", "Bytes of gRPC responses", sent);
        page.counter("etcd_network_client_grpc_received_bytes", "Bytes of gRPC requests", self.received_bytes.get());
    }
}

/// A started call. It counts as handled when it is dropped.
struct OpenCall {
    method: Arc<MethodMetrics>,
    began: Instant,
    code: Code,
}

impl OpenCall {
    /// Ends the call if `headers` carry its status, and returns it otherwise.
    fn end_if_status(mut self, headers: &HeaderMap) -> Option<Self> {
        let Some(status) = headers.get("grpc-status") else { return Some(self) };
        self.code = Code::from_bytes(status.as_bytes());
        None
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.method.latency.observe(self.began.elapsed().as_secs_f64());
        if let Some(handled) = self.method.handled.get(self.code as usize) {
            handled.inc();
        }
    }
}

/// The status codes in numeric order, spelled as in grpc-go.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// etcd's buckets, and three more below 5 ms, where most calls end.
const LATENCY_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

#[tonic::async_trait]
impl Collector for GrpcMetrics {
    async fn collect(&self, page: &mut Page, _: Option<MemberStatus<'_>>) {
        self.export(page);
    }
}
