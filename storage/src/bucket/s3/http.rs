//! The HTTP client of a bucket. It limits the time without progress, and not the duration of a request.
//!
//! A NAT or a load balancer can drop a connection silently. So a request that stalls is sent again on a new connection,
//! and the first complete response wins (a *hedged request*):
//!
//! ```text
//! attempt 1   ──────────── 4 s ┬─────────────────────────┐
//! attempt 2                    └─── 8 s ┬────────────────┤  a byte on any connection restarts the current wait
//! attempt 3                             └─────────── 16 s┴─▶ timeout
//! ```
//!
//! Earlier attempts keep running, because a stall does not prove that one is dead. The last megabytes of an upload
//! leave the buffers of the kernel or of a proxy without any visible progress.
//!
//! The server may execute more than one attempt, so every request must be idempotent. A conditional put is not.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{Body, Certificate, Client, Proxy, Request};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Replaces the client of `object_store`, which cannot observe the progress of an upload.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let pool =
            new_pool(options).map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })?;
        Ok(HttpClient::new(HedgingClient { options: options.clone(), pool: Mutex::new(pool) }))
    }
}

#[derive(Debug)]
struct HedgingClient {
    options: ClientOptions,
    pool: Mutex<Client>,
}

#[async_trait]
impl HttpService for HedgingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let progress = Progress::new();
        // As tasks, the attempts do not wake the caller's thread for each chunk. Dropping the set aborts them.
        let mut attempts = JoinSet::new();
        for stall_max in STALLS_MAX {
            let pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner).clone();
            progress.record();
            attempts.spawn(attempt(pool, request.clone(), progress.clone()));
            if let Some(result) = await_outcome(&mut attempts, &progress, stall_max).await {
                return result;
            }
            tracing::debug!(method = %request.method(), ?stall_max, "a request to the bucket is stalled");
            // Whatever dropped this connection has probably dropped the idle ones too.
            let pool = new_pool(&self.options).map_err(retriable)?;
            *self.pool.lock().unwrap_or_else(PoisonError::into_inner) = pool;
        }
        let waited: Duration = STALLS_MAX.iter().sum();
        let cause = io::Error::new(io::ErrorKind::TimedOut, format!("no response within {waited:?}"));
        // `object_store` would retry the kind `Timeout`.
        Err(HttpError::new(HttpErrorKind::Unknown, cause))
    }
}

/// When an attempt of a request last sent or received bytes.
#[derive(Clone)]
struct Progress(Arc<Mutex<Instant>>);

impl Progress {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    fn record(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn latest(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the first response, or the last error if all attempts fail. Returns `None` if they stall.
async fn await_outcome(
    attempts: &mut JoinSet<Result<HttpResponse, HttpError>>,
    progress: &Progress,
    stall_max: Duration,
) -> Option<Result<HttpResponse, HttpError>> {
    while progress.latest().elapsed() < stall_max {
        let Ok(joined) = timeout_at(progress.latest() + stall_max, attempts.join_next()).await else { continue };
        let joined = joined.expect("the loop ends with the last attempt");
        let result = joined.unwrap_or_else(|panic| Err(HttpError::new(HttpErrorKind::Unknown, panic)));
        if result.is_ok() || attempts.is_empty() {
            return Some(result);
        }
    }
    None
}

/// Sends the request once, and reads the whole response.
async fn attempt(pool: Client, request: HttpRequest, progress: Progress) -> Result<HttpResponse, HttpError> {
    // Only the type of a response's body can collect itself. A single buffer is not copied.
    let upload = HttpResponseBody::new(request.body().clone()).bytes().await?;
    let request = request.map(|_| observed_body(upload, progress.clone()));
    let request = Request::try_from(request)
        .map_err(|error| HttpError::new(HttpErrorKind::InvalidRequest, error.without_url()))?;
    let is_listing = request.url().query_pairs().any(|(name, _)| name == "list-type");
    let mut incoming = pool.execute(request).await.map_err(retriable)?;
    progress.record();

    let capacity = incoming.content_length().unwrap_or(0).min(PREALLOCATED_BYTES_MAX);
    let mut download: Vec<u8> = Vec::with_capacity(capacity as usize);
    while let Some(chunk) = incoming.chunk().await.map_err(retriable)? {
        progress.record();
        download.extend_from_slice(&chunk);
    }
    if is_listing && ends_early(&String::from_utf8_lossy(&download)) {
        let cause = io::Error::other("the server truncated a listing, and gave no continuation token");
        return Err(HttpError::new(HttpErrorKind::Unknown, cause));
    }
    let mut response = HttpResponse::new(HttpResponseBody::from(download));
    *response.status_mut() = incoming.status();
    *response.headers_mut() = std::mem::take(incoming.headers_mut());
    Ok(response)
}

/// Whether a listing lacks keys and cannot be continued. `object_store` looks only at the token, and would take it for
/// complete. A key cannot imitate these elements, because XML escapes its `<`.
fn ends_early(listing: &str) -> bool {
    let text_of = |tag: &str| Some(listing.split_once(tag)?.1.split('<').next()?.trim());
    text_of("<IsTruncated>") == Some("true") && text_of("<NextContinuationToken>").is_none_or(str::is_empty)
}

/// Returns a body that records progress whenever the connection takes a chunk.
fn observed_body(bytes: Bytes, progress: Progress) -> Body {
    // A stream has no length, and only uploads come with a Content-Length header.
    if bytes.len() <= CHUNK_BYTES {
        return Body::from(bytes);
    }
    let chunks = (0..bytes.len()).step_by(CHUNK_BYTES).map(move |start| {
        progress.record();
        Ok::<Bytes, Infallible>(bytes.slice(start..bytes.len().min(start + CHUNK_BYTES)))
    });
    Body::wrap_stream(stream::iter(chunks))
}

/// Makes `object_store` retry the request. The URL is removed, because that of a login contains a token.
fn retriable(error: reqwest::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error.without_url())
}

/// Creates a client without connections.
fn new_pool(options: &ClientOptions) -> reqwest::Result<Client> {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
    let _already_installed = rustls::crypto::ring::default_provider().install_default();
    // The container image has no root certificates. If the client cannot be built with those of the system, the second
    // attempt uses the bundled ones.
    let bundled = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().flat_map(|der| Certificate::from_der(der));
    configure(options)?.build().or_else(|_| configure(options)?.tls_certs_merge(bundled).build())
}

/// Applies the options that decide whether a server can be reached. `object_store` exposes them only as text.
fn configure(options: &ClientOptions) -> reqwest::Result<reqwest::ClientBuilder> {
    let is_on = |key: ClientConfigKey| {
        let value = options.get_config_value(&key).unwrap_or_default().to_lowercase();
        matches!(value.as_str(), "1" | "true" | "on" | "yes" | "y")
    };
    let mut builder = Client::builder()
        .user_agent(concat!("triune/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        .https_only(!is_on(ClientConfigKey::AllowHttp))
        .tls_danger_accept_invalid_certs(is_on(ClientConfigKey::AllowInvalidCertificates));
    // Another crate of an application may enable decompression, which would hide the length of an object.
    builder = builder.no_gzip().no_brotli().no_zstd().no_deflate();
    // It is shorter for EC2's metadata service, which most machines cannot reach.
    let connect_timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout);
    if let Some(seconds) = connect_timeout.and_then(|text| text.strip_suffix('s')?.parse::<u64>().ok()) {
        builder = builder.connect_timeout(Duration::from_secs(seconds));
    }
    if let Some(url) = options.get_config_value(&ClientConfigKey::ProxyUrl) {
        let excludes = options.get_config_value(&ClientConfigKey::ProxyExcludes).unwrap_or_default();
        builder = builder.proxy(Proxy::all(url)?.no_proxy(reqwest::NoProxy::from_string(&excludes)));
    }
    Ok(builder)
}

/// How long a request may make no progress after its first, second and third attempt.
const STALLS_MAX: [Duration; 3] = [Duration::from_secs(4), Duration::from_secs(8), Duration::from_secs(16)];
/// The connection buffers up to 16 chunks, so larger ones would hide more of the progress.
const CHUNK_BYTES: usize = 16 << 10;
/// The server's Content-Length is trusted up to the size of a full object.
const PREALLOCATED_BYTES_MAX: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::thread::{self, JoinHandle};

    use object_store::client::HttpRequestBody;

    use super::*;

    fn start_get(server: &TcpListener) -> JoinHandle<Bytes> {
        let client = Connector.connect(&ClientOptions::new().with_allow_http(true)).unwrap();
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = format!("http://{}/key", server.local_addr().unwrap()).parse().unwrap();
        let get = async move { client.execute(request).await.unwrap().into_body().bytes().await.unwrap() };
        thread::spawn(move || super::super::RUNTIME.as_ref().unwrap().block_on(get))
    }

    fn accept_request(server: &TcpListener) -> TcpStream {
        let connection = server.accept().unwrap().0;
        assert!(BufReader::new(&connection).lines().any(|line| line.unwrap().is_empty()));
        connection
    }

    const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nvalue";

    #[test]
    fn a_response_that_stalls_is_requested_again() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let get = start_get(&server);
        let mut first = accept_request(&server);
        first.write_all(&RESPONSE[..RESPONSE.len() - 1]).unwrap();
        accept_request(&server).write_all(RESPONSE).unwrap();
        assert_eq!(get.join().unwrap(), "value");
    }

    #[test]
    fn a_slow_attempt_outlives_a_later_one_that_fails() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let get = start_get(&server);
        let mut first = accept_request(&server);
        drop(accept_request(&server));
        first.write_all(RESPONSE).unwrap();
        assert_eq!(get.join().unwrap(), "value");
    }
}
