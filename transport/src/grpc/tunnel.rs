//! The gRPC [`Carrier`]: it turns each streaming call into a [`Pipe`], a byte stream over which the TCP transport runs
//! its usual handshakeand framing. tonic encodes the messages, and hyper runs HTTP/2.
//!
//! tonic's own server and channel are not used: the transport dials, accepts, limits and encrypts connections itself.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use hyper::body::Incoming;
use hyper::http::uri::{PathAndQuery, Uri};
use hyper::{client, http, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, Join};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::tcp::carrier::{Carrier, Pipe, PipeHandler};
use crate::tcp::{Security, Stream, TcpConfig};

pub(super) struct Tunnel {
    scheme: &'static str,
    /// How long an accepted connection stays open without a call.
    idle_max: Duration,
}

impl Tunnel {
    pub(super) fn new(config: &TcpConfig) -> Self {
        let scheme = if matches!(config.security, Security::Plain) { "http" } else { "https" };
        Self { scheme, idle_max: Duration::from_millis(config.handshake_ms) }
    }
}

#[async_trait]
impl Carrier for Tunnel {
    fn alpn(&self) -> Option<&'static [u8]> {
        Some(b"h2")
    }

    async fn open(&self, stream: Stream, addr: &str) -> io::Result<Box<dyn Pipe>> {
        let origin = Uri::try_from(format!("{}://{addr}", self.scheme)).map_err(io::Error::other)?;
        let tasks = Arc::default();
        let spawner = Spawner(Arc::downgrade(&tasks));
        let handshake = client::conn::http2::Builder::new(spawner.clone())
            // A heartbeat cannot overtake what HTTP/2 has buffered.
            .max_send_buf_size(CHUNK_BYTES)
            .handshake(TokioIo::new(stream));
        let (requests, connection) = handshake.await.map_err(io::Error::other)?;
        hyper::rt::Executor::execute(&spawner, connection);

        let (writer, messages) = outgoing();
        // The first read makes the call. To wait for the response's headers before the hello is written would cost a
        // round trip, and would never end behind a proxy that delays them until the first message.
        let call: BoxFuture<'static, Result<Streaming<Bytes>, Status>> = Box::pin(async move {
            let mut client = tonic::client::Grpc::with_origin(Requests(requests), origin);
            let path = PathAndQuery::from_static(PATH);
            client.streaming(Request::new(messages), path, Codec::default()).await.map(Response::into_inner)
        });
        let responses = call.try_flatten_stream().map_err(move |status| {
            // This moves the connection's tasks into the closure, which the pipe owns. Dropping the pipe then aborts
            // them.
            let _ = &tasks;
            into_io(status)
        });
        Ok(pipe(responses.boxed(), writer))
    }

    async fn serve(&self, stream: Stream, handler: &dyn PipeHandler) -> io::Result<()> {
        let (calls, mut called) = mpsc::channel(CALLS_MAX as usize);
        let service = hyper::service::service_fn(move |request| route(Connect(calls.clone()), request));
        let mut connection = Box::pin(
            server::conn::http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(CALLS_MAX)
                .initial_stream_window_size(CALL_WINDOW_BYTES)
                // Enough for every call's window, so that a call that is not read never blocks another.
                .initial_connection_window_size(CALL_WINDOW_BYTES * CALLS_MAX)
                .serve_connection(TokioIo::new(stream), service),
        );
        let mut open = FuturesUnordered::new();
        let end = loop {
            tokio::select! {
                end = &mut connection => break end.map_err(connection_failed),
                // HTTP/2 stops counting a call when it is reset, but its handler may still run. So the handlers need
                // their own limit.
                Some(pipe) = called.recv(), if open.len() < CALLS_MAX as usize => open.push(handler.handle(pipe)),
                Some(()) = open.next() => {}
                () = sleep(self.idle_max), if open.is_empty() => break Ok(()),
            }
        };
        // The remaining pipes now fail, and their handlers end the sessions.
        drop(connection);
        while open.next().await.is_some() {}
        end
    }
}

async fn route(connect: Connect, request: http::Request<Incoming>) -> Result<http::Response<Body>, Infallible> {
    if request.uri().path() != PATH {
        return Ok(Status::unimplemented(format!("this is a member's peer port; it serves only {PATH}")).into_http());
    }
    let mut server = tonic::server::Grpc::new(Codec::default()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(server.streaming(connect, request).await)
}

/// The server's method: passes the call on as a pipe.
struct Connect(mpsc::Sender<Box<dyn Pipe>>);

impl tonic::server::StreamingService<Bytes> for Connect {
    type Response = Bytes;
    type ResponseStream = BoxStream<'static, Result<Bytes, Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let (writer, messages) = outgoing();
        ready(match self.0.try_send(pipe(request.into_inner().map_err(into_io).boxed(), writer)) {
            Ok(()) => Ok(Response::new(messages.map(Ok).boxed())),
            Err(_) => Err(Status::resource_exhausted("too many calls on this connection")),
        })
    }
}

/// Lets tonic's client use one HTTP/2 connection.
struct Requests(client::conn::http2::SendRequest<Body>);

impl tonic::client::GrpcService<Body> for Requests {
    type ResponseBody = Incoming;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<http::Response<Incoming>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// Runs the tasks of a dialled connection in a set that the pipe owns. Detached tasks would keep the connection open
/// for as long as a stalled peer does not read what is left.
#[derive(Clone)]
struct Spawner(Weak<Mutex<JoinSet<()>>>);

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, task: F) {
        let Some(tasks) = self.0.upgrade() else { return };
        // A task's error also fails the next read of the pipe, which reports it.
        tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(async move { drop(task.await) });
    }
}

/// Returns a writer and the messages that carry its bytes. They end when the writer is shut down or dropped.
fn outgoing() -> (DuplexStream, BoxStream<'static, Bytes>) {
    let (writer, reader) = tokio::io::duplex(UNSENT_BYTES_MAX);
    // Reading from memory cannot fail.
    (writer, ReaderStream::with_capacity(reader, CHUNK_BYTES).filter_map(|chunk| ready(chunk.ok())).boxed())
}

fn pipe(incoming: BoxStream<'static, io::Result<Bytes>>, writer: DuplexStream) -> Box<dyn Pipe> {
    Box::new(tokio::io::join(StreamReader::new(incoming), writer))
}

impl<R: AsyncRead + Send + Unpin> Pipe for Join<R, DuplexStream> {
    fn try_write(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match Pin::new(self).poll_write_vectored(&mut Context::from_waker(Waker::noop()), pieces) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Converts a status to a short error. Its own text includes its metadata, which makes a log line hard to read.
fn into_io(status: Status) -> io::Error {
    let causes = std::iter::successors(std::error::Error::source(&status), |error| error.source());
    let cause = causes.last().map(|cause| format!(" ({cause})")).unwrap_or_default();
    io::Error::other(format!("gRPC status {:?}: {}{cause}", status.code(), status.message()))
}

/// prost encodes `Bytes` as a `google.protobuf.BytesValue`.
type Codec = ProstCodec<Bytes, Bytes>;

const PATH: &str = "/triune.peer.v1.Peer/Connect";
/// Concurrent calls on one accepted connection.
const CALLS_MAX: u32 = 128;
/// Bytes of one call that may be in flight or unread.
const CALL_WINDOW_BYTES: u32 = 2 << 20;
/// Written bytes that may wait for HTTP/2. The largest hello must fit, because it is written before the call is made.
const UNSENT_BYTES_MAX: usize = 256 << 10;
/// The usual size of a full message.
const CHUNK_BYTES: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 2 * UNSENT_BYTES_MAX;

fn connection_failed(error: hyper::Error) -> io::Error {
    io::Error::other(format!("{error}; if the other end is a member, check that its peer.transport is grpc"))
}
