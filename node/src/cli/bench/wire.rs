//! gRPC calls on bare HTTP/2 streams: one header block, one frame out, frames in, a status in the trailers.
//!
//! A general gRPC client needs two to three times the CPU per call, and the benchmark shares its cores with the
//! servers. This one does not support compression.

use std::cell::RefCell;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Uri, header};
use triune_kv::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use triune_listener::Dialer;

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    /// The server responded with a gRPC status.
    #[error("status {code}: {message}")]
    Status { code: i32, message: String },
    /// The connection broke, or could not be established.
    #[error("connection: {0}")]
    Connection(String),
    /// The response violates the protocol.
    #[error("malformed response: {0}")]
    Malformed(&'static str),
}

impl From<h2::Error> for CallError {
    fn from(error: h2::Error) -> Self {
        Self::Connection(error.to_string())
    }
}

/// A connection that is reopened after a failure.
pub(super) struct Connection {
    dialer: Dialer,
    token: Option<HeaderValue>,
    /// `None` after a failure, until the next call connects again.
    sender: RefCell<Option<SendRequest<Bytes>>>,
}

impl Connection {
    pub(super) async fn open(dialer: Dialer) -> Result<Self, CallError> {
        let sender = connect(&dialer).await?;
        Ok(Self { dialer, token: None, sender: RefCell::new(Some(sender)) })
    }

    /// Logs in, and adds the token to all later calls. The token is not renewed, so a JWT must outlive the run.
    pub(super) async fn log_in(&mut self, user: &str, password: &str) -> Result<(), CallError> {
        let request = frame(&AuthenticateRequest { name: user.into(), password: password.into() });
        let response: AuthenticateResponse = self.unary("/etcdserverpb.Auth/Authenticate", request).await?;
        self.token = Some(response.token.parse().map_err(|_| CallError::Malformed("token"))?);
        Ok(())
    }

    /// Makes a unary call.
    pub(super) async fn unary<R: Message + Default>(
        &self,
        method: &'static str,
        message: Bytes,
    ) -> Result<R, CallError> {
        let (_, mut frames) = self.open_stream(method, message, CallKind::Unary).await?;
        let first = frames.next().await?;
        let rest = if first.is_some() { frames.next().await? } else { None };
        match (first, rest) {
            (Some(message), None) => R::decode(message).map_err(|_| CallError::Malformed("message")),
            _ => Err(CallError::Malformed("expected exactly one message")),
        }
    }

    /// Calls a method, sends one message, and leaves both directions open.
    pub(super) async fn stream(
        &self,
        method: &'static str,
        message: Bytes,
    ) -> Result<(SendStream<Bytes>, Frames), CallError> {
        self.open_stream(method, message, CallKind::Streaming).await
    }

    async fn open_stream(
        &self,
        method: &'static str,
        message: Bytes,
        kind: CallKind,
    ) -> Result<(SendStream<Bytes>, Frames), CallError> {
        let sender = self.sender.borrow().clone();
        let sender = match sender {
            Some(sender) => sender,
            None => {
                let sender = connect(&self.dialer).await?;
                *self.sender.borrow_mut() = Some(sender.clone());
                sender
            }
        };
        let opened = call(sender, self, method, message, kind).await;
        if let Err(CallError::Connection(_)) = opened {
            *self.sender.borrow_mut() = None;
        }
        opened
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    /// The first message ends the request stream.
    Unary,
    Streaming,
}

async fn connect(dialer: &Dialer) -> Result<SendRequest<Bytes>, CallError> {
    let broken = |error: std::io::Error| CallError::Connection(error.to_string());
    let socket = tokio::time::timeout(CONNECT_TIMEOUT, dialer.dial()).await;
    let socket = socket.map_err(|_| CallError::Connection("timed out after 5 s".to_owned()))?.map_err(broken)?;
    let (sender, connection) = h2::client::Builder::new()
        .enable_push(false)
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(socket)
        .await?;
    // Ends with the connection; its error reaches every stream.
    tokio::task::spawn_local(connection);
    Ok(sender)
}

/// Sends the headers and one message.
async fn call(
    sender: SendRequest<Bytes>,
    Connection { dialer, token, .. }: &Connection,
    method: &'static str,
    message: Bytes,
    kind: CallKind,
) -> Result<(SendStream<Bytes>, Frames), CallError> {
    let uri = Uri::builder().scheme(dialer.scheme()).authority(dialer.addr.as_str()).path_and_query(method).build();
    let mut request = Request::post(uri.map_err(|_| CallError::Malformed("address"))?)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(())
        .map_err(|_| CallError::Malformed("request"))?;
    if let Some(token) = token {
        request.headers_mut().insert(header::HeaderName::from_static("token"), token.clone());
    }
    let mut sender = sender.ready().await?;
    let (response, mut send) = sender.send_request(request, false)?;
    send.send_data(message, kind == CallKind::Unary)?;
    let response = response.await?;
    check_status(response.headers())?;
    Ok((send, Frames { body: response.into_body(), buffered: BytesMut::new() }))
}

/// The messages of one response.
pub(super) struct Frames {
    body: RecvStream,
    buffered: BytesMut,
}

impl Frames {
    /// The next message, or `None` after the server has ended the stream with status OK.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some(message) = self.split()? {
                return Ok(Some(message));
            }
            match self.body.data().await {
                Some(chunk) => {
                    let chunk = chunk?;
                    self.body.flow_control().release_capacity(chunk.len())?;
                    self.buffered.extend_from_slice(&chunk);
                }
                None => {
                    let trailers = self.body.trailers().await?;
                    check_status(&trailers.unwrap_or_default())?;
                    return if self.buffered.is_empty() {
                        Ok(None)
                    } else {
                        Err(CallError::Malformed("truncated message"))
                    };
                }
            }
        }
    }

    /// Takes the next message from the buffer, or returns `None` if it is incomplete.
    fn split(&mut self) -> Result<Option<Bytes>, CallError> {
        let Some((head, _)) = self.buffered.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let [compressed, length @ ..] = *head;
        let length = u32::from_be_bytes(length) as usize;
        if compressed != 0 {
            return Err(CallError::Malformed("compressed"));
        }
        if length > MESSAGE_BYTES_MAX {
            return Err(CallError::Malformed("too long"));
        }
        if self.buffered.len() < HEAD_BYTES + length {
            return Ok(None);
        }
        self.buffered.advance(HEAD_BYTES);
        Ok(Some(self.buffered.split_to(length).freeze()))
    }
}

/// A message as a gRPC frame.
pub(super) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("a request is far below 4 GiB"));
    message.encode(&mut frame).expect("the buffer grows");
    frame.freeze()
}

fn check_status(headers: &HeaderMap) -> Result<(), CallError> {
    match tonic::Status::from_header_map(headers) {
        Some(status) if status.code() != tonic::Code::Ok => {
            Err(CallError::Status { code: i32::from(status.code()), message: status.message().to_owned() })
        }
        Some(_) | None => Ok(()),
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const WINDOW_BYTES: u32 = 8 << 20;
/// The gRPC frame header: a compression flag and the length.
const HEAD_BYTES: usize = 5;
const MESSAGE_BYTES_MAX: usize = 2 << 30;

#[cfg(test)]
mod tests {
    use triune_kv::pb::etcdserverpb::LeaseGrantRequest;

    use super::*;

    #[test]
    fn a_frame_is_flag_length_and_message() {
        let bytes = frame(&LeaseGrantRequest { ttl: 5, id: 0 });
        assert_eq!(&bytes[..], [0, 0, 0, 0, 2, 8, 5]);
    }

    #[test]
    fn a_status_in_the_headers_fails_the_call() {
        let mut headers = HeaderMap::new();
        assert_eq!(check_status(&headers), Ok(()));
        headers.insert("grpc-status", "8".parse().expect("a header"));
        headers.insert("grpc-message", "too%20many".parse().expect("a header"));
        assert_eq!(check_status(&headers), Err(CallError::Status { code: 8, message: "too many".to_owned() }));
    }
}
