//! Serves one connection of the etcd port: gRPC over HTTP/2, and plain endpoints over HTTP/1.
//!
//! The HTTP/2 library closes a connection, with all its watches, when one of three counters passes a limit. Ordinary
//! etcd clients reach the default limits. Each limit is therefore placed behind a bound that slows the client down:
//!
//! | the library counts                        | reached by                  | kept in bounds by                     |
//! |-------------------------------------------|-----------------------------|---------------------------------------|
//! | small messages that no call has read      | a burst of lease renewals   | flow control: [`STREAM_WINDOW_BYTES`] |
//! | calls cancelled before they started       | many calls with one timeout | the [`Pacer`]'s slices                |
//! | messages for calls that the server ended  | any long-lived connection   | the [`Pacer`]'s check of the output   |
//!
//! The `Pacer` gives the library its input in slices of 32 KiB, and grants the next one only when all calls have
//! started and the client accepts output. Deadlines (`grpc-timeout`) are enforced by the member, not here.

use std::pin::pin;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::{Service, StdError};

use super::calls::{Calls, Executor};
use super::pacing::{Pacer, SLICE_BYTES};

/// Serves until the client disconnects. After `stop` it accepts no new call and returns when the last one completes.
pub(super) async fn serve<T, S, B>(socket: T, routes: S, header_bytes_max: u32, stop: impl Future<Output = ()>)
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Incoming>, Response = Response<B>, Error: Into<StdError>, Future: Send> + Send + 'static,
    B: hyper::body::Body<Data: Send, Error: Into<StdError>> + Send + 'static,
{
    let (pacer, socket) = Pacer::wrap(socket);
    let calls = Calls::default();
    // The routes are always ready, so `poll_ready` is not needed.
    let routes = Mutex::new(routes);
    let service = service_fn(move |request| routes.lock().call(request));
    let settings = settings(calls.executor(), header_bytes_max);
    let mut connection = pin!(settings.serve_connection(TokioIo::new(socket), service));
    let serving = async {
        tokio::select! {
            result = connection.as_mut() => return result,
            () = stop => {}
        }
        connection.as_mut().graceful_shutdown();
        connection.await
    };
    match pacer.drive(serving, calls).await.unwrap_or_else(|error| Err(error.into())) {
        Ok(()) => tracing::debug!("client connection closed"),
        Err(error) => tracing::debug!(?error, "client connection failed"),
    }
}

fn settings(executor: Executor, header_bytes_max: u32) -> Builder<Executor> {
    let mut builder = Builder::new(executor);
    // The timer enables the default timeout for reading request headers.
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_header_list_size(header_bytes_max)
        .max_concurrent_streams(CALLS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_pending_accept_reset_streams(EARLY_CANCELS_MAX)
        // This counter never decreases, so any limit would eventually close a healthy connection.
        .max_local_error_reset_streams(None);
    builder
}

/// How long a client may be idle before it is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Open calls of a connection. It exceeds the member's own limits, which give the client a clearer error.
const CALLS_MAX: u32 = 1 << 17;
/// Bytes that a client may send on one call ahead of the reader.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// Unread small messages of a connection. The smallest gRPC message has 5 bytes, so one call cannot reach this limit.
const UNREAD_MESSAGES_MAX: u32 = STREAM_WINDOW_BYTES / 4;
/// `h2` charges up to 256 bytes for an unread message against half of this window. `hyper` has no separate setting.
const CONNECTION_WINDOW_BYTES: u32 = UNREAD_MESSAGES_MAX * 256 * 2;
/// As many 13-byte `RST_STREAM` frames as fit into one slice and the unparsed rest of the previous one.
const EARLY_CANCELS_MAX: usize = 2 * SLICE_BYTES / 13;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, LazyLock};

    use axum::routing::post;
    use bytes::Bytes;
    use h2::SendStream;
    use h2::client::{ResponseFuture, SendRequest};
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    /// Returns a client and the server's end of its connection, which buffers everything the client sends.
    async fn connect() -> (SendRequest<Bytes>, DuplexStream) {
        let (near, far) = duplex(16 << 20);
        let mut builder = h2::client::Builder::new();
        builder.max_send_buffer_size(16 << 20);
        let (client, connection) = builder.max_local_error_reset_streams(None).handshake(near).await.unwrap();
        tokio::spawn(connection);
        (client, far)
    }

    fn begin(client: &SendRequest<Bytes>, path: &str) -> ResponseFuture {
        let request = Request::post(format!("http://localhost{path}")).body(()).unwrap();
        client.clone().send_request(request, true).unwrap().0
    }

    /// The clock is virtual, so this returns when all other tasks are idle.
    async fn settle() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    async fn count(response: ResponseFuture) -> usize {
        let body = response.await.unwrap().into_body().data().await.unwrap().unwrap();
        str::from_utf8(&body).unwrap().parse().unwrap()
    }

    /// Delay is measured in calls served first, and memory in live calls. Neither depends on the machine.
    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_cancelled_calls_neither_accumulates_nor_delays_another_connection() {
        const CALLS: usize = 20_000;
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        static ALIVE_MAX: AtomicUsize = AtomicUsize::new(0);
        static ALIVE: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
        let wait = || async {
            STARTED.fetch_add(1, Ordering::Relaxed);
            let alive = Arc::clone(&ALIVE);
            ALIVE_MAX.fetch_max(Arc::strong_count(&alive), Ordering::Relaxed);
            std::future::pending::<()>().await;
        };
        let started = || async { STARTED.load(Ordering::Relaxed).to_string() };
        let routes = axum::Router::new().route("/wait", post(wait)).route("/started", post(started));

        let ((busy, busy_socket), (other, other_socket)) = (connect().await, connect().await);
        for _ in 0..CALLS / 100 {
            let _cancelled_on_drop: Vec<_> = (0..100).map(|_| begin(&busy, "/wait")).collect();
            settle().await;
        }
        let bystander = begin(&other, "/started");
        settle().await;
        tokio::spawn(serve(busy_socket, routes.clone(), 16 << 10, std::future::pending()));
        tokio::spawn(serve(other_socket, routes, 16 << 10, std::future::pending()));

        let served_first = count(bystander).await;
        assert!(served_first < CALLS / 8, "the other connection waited for {served_first} calls");
        settle().await;
        assert_eq!(count(begin(&busy, "/started")).await, CALLS);
        assert!(ALIVE_MAX.load(Ordering::Relaxed) < CALLS / 8, "{ALIVE_MAX:?} calls were alive at once");
    }

    /// Returns a client with two streams that the server never reads.
    async fn stalled_streams() -> (SendRequest<Bytes>, Vec<SendStream<Bytes>>) {
        async fn stall(_unread: axum::extract::Request) {
            std::future::pending::<()>().await;
        }
        let (client, socket) = connect().await;
        let routes: axum::Router = axum::Router::new().route("/", post(stall));
        tokio::spawn(serve(socket, routes, 16 << 10, std::future::pending()));
        settle().await;
        let mut streams = Vec::new();
        for _ in 0..2 {
            let request = Request::post("http://localhost/").body(()).unwrap();
            streams.push(client.clone().send_request(request, false).unwrap().1);
        }
        settle().await;
        (client, streams)
    }

    #[tokio::test(start_paused = true)]
    async fn each_stream_may_send_512_kib_ahead() {
        let (_client, mut streams) = stalled_streams().await;
        for stream in &mut streams {
            stream.reserve_capacity(1 << 20);
            settle().await;
            assert_eq!(stream.capacity(), 512 << 10);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_may_hold_131_072_unread_messages() {
        let (client, mut streams) = stalled_streams().await;
        // `h2` deducts a message's size from its charge, so it accepts 2 % more of these.
        for (messages, is_open) in [(131_072_usize, true), (3_000, false)] {
            for number in 0..messages {
                streams[number % 2].send_data(Bytes::from_static(&[0; 5]), false).unwrap();
            }
            settle().await;
            assert_eq!(client.clone().ready().await.is_ok(), is_open);
        }
    }
}
