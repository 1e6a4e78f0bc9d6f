//! The dialer's side of connection setup and the handshake, shared by links and exchanges.
//!
//! The dialer resolves the address, connects, runs the TLS handshake if configured, sends its [`Hello`] and checks the
//! reply. `outbound` does this for links, and [`exchange`] for a single request.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::carrier::{Carrier, Direct, Pipe};
use super::hello::{HELLO_HEADER_BYTES, Hello, HelloError, HelloHeader, HelloKind, Open, Rejection};
use super::{Security, Stream};
use crate::{ExchangeError, NodeId};

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum DialError {
    /// The host name did not resolve. Retry.
    #[error("cannot resolve the address")]
    Resolve(#[source] io::Error),
    /// No address accepted the connection. Retry.
    #[error("cannot connect")]
    Connect(#[source] io::Error),
    /// The TLS handshake failed. Check the certificates, and that the peer uses TLS.
    #[error("TLS handshake failed")]
    Tls(#[source] io::Error),
    /// The connection was lost during the handshake. Retry.
    #[error("connection lost during the handshake")]
    Lost(#[source] io::Error),
    /// Connecting or the handshake took too long. Retry.
    #[error("timed out waiting for the peer")]
    Timeout,
    /// The peer rejected the handshake. Retry after [`Rejection::Busy`]; otherwise correct the configuration.
    #[error("rejected by {} ({}) of cluster {}: {rejection}", .by.name, .by.node, .by.cluster)]
    Rejected {
        rejection: Rejection,
        /// The peer's own hello.
        by: Box<Hello>,
    },
    /// The peer has another disk id than expected, so the address belongs to another member.
    #[error("expected node {expected}, but reached {} ({})", .met.name, .met.node)]
    WrongNode { expected: NodeId, met: Box<Hello> },
    /// The peer uses another protocol or version.
    #[error("invalid handshake")]
    Hello(#[from] HelloError),
    /// The local hello exceeds its limits, and was not sent.
    #[error("the handshake message exceeds the size limit")]
    TooLarge,
}

impl DialError {
    /// Whether the machine at the address refused the connection or closed it without a response. A timeout suggests
    /// nothing: the network may be slow.
    pub(super) fn suggests_crash(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
        match self {
            Self::Connect(error) | Self::Tls(error) => {
                matches!(error.kind(), ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof)
            }
            Self::Lost(_) => true,
            _ => false,
        }
    }

    /// A short, stable label for metrics and for detecting repeated failures.
    pub(super) const fn label(&self) -> &'static str {
        match self {
            Self::Resolve(_) => "resolve",
            Self::Connect(_) => "connect",
            Self::Tls(_) => "tls",
            Self::Lost(_) => "lost",
            Self::Timeout => "timeout",
            Self::Rejected { rejection, .. } => rejection.label(),
            Self::WrongNode { .. } => "wrong_node",
            Self::Hello(HelloError::Version { .. }) => "bad_version",
            Self::Hello(_) => "bad_hello",
            Self::TooLarge => "too_large",
        }
    }
}

impl From<DialError> for ExchangeError {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Timeout => Self::Timeout,
            other => Self::Failed(other.into()),
        }
    }
}

/// Sends one request to `addr` (`host:port`) on a new connection and returns the response.
///
/// The request is `hello.payload`. The returned [`Hello`] carries the response and the responder's identity. The caller
/// needs no transport, so a command-line tool can use this. The peer serves it with
/// [`Transport::recv_exchange`](crate::Transport::recv_exchange).
///
/// # Errors
/// See [`DialError`]. After [`DialError::Lost`] and [`DialError::Timeout`] the other end may have acted on it.
///
/// # Cancel safety
/// Cancelling closes the connection; the other end may have acted on it.
pub async fn exchange(addr: &str, security: &Security, hello: &Hello, within: Duration) -> Result<Hello, DialError> {
    let connecting = async { Ok(Box::new(connect(addr, security, Direct.alpn(), within).await?) as _) };
    exchange_over(connecting, hello, within).await
}

/// Runs an exchange over the pipe that `connecting` opens. `within` limits both together.
pub(super) async fn exchange_over(
    connecting: impl Future<Output = Result<Box<dyn Pipe>, DialError>>,
    hello: &Hello,
    within: Duration,
) -> Result<Hello, DialError> {
    if !hello.fits() {
        return Err(DialError::TooLarge);
    }
    let talk = async { handshake(&mut connecting.await?, hello, Open::Exchange).await };
    timeout(within, talk).await.unwrap_or(Err(DialError::Timeout))
}

/// Resolves `addr` and tries each of its addresses in turn. `each` limits every attempt, and the TLS handshake.
pub(super) async fn connect(
    addr: &str,
    security: &Security,
    alpn: Option<&[u8]>,
    each: Duration,
) -> Result<Stream, DialError> {
    let addrs = lookup_host(addr).await.map_err(DialError::Resolve)?;
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve to any address");
    for resolved in addrs {
        match timeout(each, TcpStream::connect(resolved)).await {
            Ok(Ok(stream)) => {
                stream.set_nodelay(true).map_err(DialError::Connect)?;
                let secured = timeout(each, security.connect(stream, addr, alpn)).await;
                return secured.map_err(|_| DialError::Timeout)?.map_err(DialError::Tls);
            }
            Ok(Err(error)) => last = error,
            Err(_) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(DialError::Connect(last))
}

/// Sends the hello, then reads and checks the reply. The caller sets the timeout.
pub(super) async fn handshake(stream: &mut Box<dyn Pipe>, hello: &Hello, open: Open) -> Result<Hello, DialError> {
    stream.write_all(&hello.encode(HelloKind::Open(open))).await.map_err(DialError::Lost)?;
    stream.flush().await.map_err(DialError::Lost)?;
    let (hello_kind, theirs) = read_hello(stream).await.map_err(DialError::Lost)??;
    match hello_kind {
        HelloKind::Rejected(rejection) => Err(DialError::Rejected { rejection, by: Box::new(theirs) }),
        HelloKind::Open(_) => Err(HelloError::Malformed.into()),
        // An `expect` of 0 accepts any node, as in an exchange with an unknown member.
        HelloKind::Accepted if hello.expect != NodeId(0) && theirs.node != hello.expect => {
            Err(DialError::WrongNode { expected: hello.expect, met: Box::new(theirs) })
        }
        HelloKind::Accepted => Ok(theirs),
    }
}

/// Reads one hello. The outer error comes from the socket, and the inner one from decoding.
pub(super) async fn read_hello<R>(stream: &mut R) -> io::Result<Result<(HelloKind, Hello), HelloError>>
where
    R: AsyncRead + Unpin,
{
    let mut head = [0; HELLO_HEADER_BYTES];
    stream.read_exact(&mut head).await?;
    let header = match HelloHeader::decode(&head) {
        Ok(header) => header,
        Err(error) => return Ok(Err(error)),
    };
    // `read_to_end` grows with what arrives: a claimed length alone allocates nothing.
    let mut body = Vec::new();
    stream.take(header.body_bytes() as u64).read_to_end(&mut body).await?;
    if body.len() < header.body_bytes() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(header.decode_body(&body))
}

/// Encodes an acceptor's reply with this payload.
pub(super) fn encode_reply(mut ours: Hello, hello_kind: HelloKind, payload: Bytes) -> Vec<u8> {
    ours.payload = payload;
    ours.encode(hello_kind)
}
