//! Converts between HTTP bodies and gRPC messages.
//!
//! A message has a prefix of five bytes: a flag for compression, and its length. Most requests are one uncompressed
//! message in one HTTP/2 frame, which is decoded in place. tonic reads all others and produces their errors.
//!
//! A request that spans several frames stays in memory while its client is slow, so it is charged to `Buffers`. A
//! request in one frame is complete, and needs no charge.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::TryStreamExt as _;
use hyper::body::{Body as _, Frame};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder, EncodeBody};
use tonic::codegen::http::{self, Extensions, HeaderMap, header};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::{ProstDecoder, ProstEncoder};
use triune_listener::http::client;
use triune_member::api::RequestError;

use super::buffers::{Buffers, Owner};
use super::large::{Encoded, StreamEncoder, Streamed};
use super::status;
use super::streams::Responses;

/// A request whose body has not been read.
pub(super) struct Incoming {
    pub(super) headers: HeaderMap,
    pub(super) extensions: Extensions,
    pub(super) body: Body,
    pub(super) message_bytes_max: usize,
}

/// The body of a response. A unary one is not boxed yet, so that it can share a box with its count as an open call.
pub(super) enum Outgoing {
    Unary(Encoded),
    Stream(Body),
}

impl Incoming {
    /// Reads the only message of the request, and decompresses it if necessary.
    pub(super) async fn message(mut self, buffers: &Buffers) -> Result<Request<Bytes>, Status> {
        let compression = self.compression()?;
        let first = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await.transpose()?;
        let message = match first.as_ref().and_then(Frame::data_ref).and_then(whole_message) {
            Some(message) if self.body.is_end_stream() && message.len() <= self.message_bytes_max => message,
            _ => {
                // Without a known length, as for a compressed message, reserve the maximum.
                let bytes = first.as_ref().and_then(Frame::data_ref).and_then(announced_bytes).unwrap_or(usize::MAX);
                let limit = bytes.min(self.message_bytes_max);
                let _charge = buffers.charge(self.owner(), limit).ok_or_else(|| status(RequestError::Busy))?;
                let body = Rewound { first, rest: self.body };
                // tonic applies `limit` to each message of the body. A second message is an error anyway, whatever its
                // size.
                Box::pin(only_message(Streaming::new_request(Undecoded, body, compression, Some(limit)))).await?
            }
        };
        Ok(request(self.headers, self.extensions, message))
    }

    /// Reads the request as a stream of messages.
    pub(super) fn stream<M: Message + Default + 'static>(self) -> Result<Request<Streaming<M>>, Status> {
        let compression = self.compression()?;
        let limit = Some(self.message_bytes_max);
        Ok(request(
            self.headers,
            self.extensions,
            Streaming::new_request(ProstDecoder::default(), self.body, compression, limit),
        ))
    }

    /// Reads the body of a rejected request for up to a second. Otherwise the response is followed by a reset of the
    /// stream, and curl 7.88 reports the reset instead of the response.
    pub(super) async fn discard(&mut self) {
        let reading = async { while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {} };
        let _still_open = tokio::time::timeout(Duration::from_secs(1), reading).await;
    }

    /// Identifies the request's connection by the client's address. Limits are counted for each connection.
    pub(super) fn owner(&self) -> Owner {
        client(&self.extensions).map(|client| client.remote)
    }

    fn compression(&self) -> Result<Option<CompressionEncoding>, Status> {
        match self.headers.get("grpc-encoding").map(http::HeaderValue::as_bytes) {
            None | Some(b"identity") => Ok(None),
            Some(b"gzip") => Ok(Some(CompressionEncoding::Gzip)),
            Some(other) => {
                let text = format!("Content is compressed with `{}` which isn't supported", other.escape_ascii());
                let mut status = Status::unimplemented(text);
                status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
                Err(status)
            }
        }
    }
}

/// Decodes the message of a call.
///
/// # Errors
/// If it is malformed.
pub(super) fn decode<M: Message + Default>(mut request: Request<Bytes>) -> Result<Request<M>, Status> {
    let message = M::decode(std::mem::take(request.get_mut())).map_err(|error| Status::internal(error.to_string()))?;
    Ok(request.map(|_| message))
}

/// Encodes the only response of a call.
///
/// # Errors
/// If it is too large.
pub(super) fn unary<M: Message>(answer: Response<M>) -> Result<http::Response<Outgoing>, Status> {
    let (metadata, message, mut extensions) = answer.into_parts();
    // The handler of a large response has encoded it already, and has left it in the extensions as an `Encoded`.
    let encoded = extensions.remove().map_or_else(|| Encoded::whole(&message), Ok)?;
    Ok(response(metadata, extensions, Outgoing::Unary(encoded)))
}

pub(super) fn streaming<M: Message + 'static>(answer: Response<Responses<M>>) -> http::Response<Outgoing> {
    let (metadata, messages, extensions) = answer.into_parts();
    let body = EncodeBody::new_server(ProstEncoder::default(), messages, None, Default::default(), None);
    response(metadata, extensions, Outgoing::Stream(Body::new(body)))
}

/// Like [`streaming`], but a message that `is_large` is encoded on another thread.
pub(super) fn streaming_large<M: Message + 'static>(
    answer: Response<Responses<M>>,
    is_large: fn(&M) -> bool,
) -> http::Response<Outgoing> {
    let (metadata, messages, extensions) = answer.into_parts();
    let messages = messages.and_then(move |message| {
        let is_large = is_large(&message);
        Streamed::of(message, is_large)
    });
    let body = EncodeBody::new_server(StreamEncoder(PhantomData), messages, None, Default::default(), None);
    response(metadata, extensions, Outgoing::Stream(Body::new(body)))
}

fn request<T>(headers: HeaderMap, extensions: Extensions, message: T) -> Request<T> {
    Request::from_parts(MetadataMap::from_headers(headers), extensions, message)
}

fn response(metadata: MetadataMap, extensions: Extensions, body: Outgoing) -> http::Response<Outgoing> {
    let mut response = http::Response::new(body);
    *response.extensions_mut() = extensions;
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

async fn only_message(mut messages: Streaming<Bytes>) -> Result<Bytes, Status> {
    let reading = async {
        let message = messages.message().await?.ok_or_else(|| Status::internal("Missing request message."))?;
        match messages.message().await? {
            None => Ok(message),
            Some(_) => Err(Status::internal("more than one request message")),
        }
    };
    let result = tokio::time::timeout(MESSAGE_TIMEOUT, reading).await;
    result.map_err(|_| Status::deadline_exceeded("timed out reading the request"))?
}

/// Returns the message if `frame` holds exactly one, and it is not compressed.
fn whole_message(frame: &Bytes) -> Option<Bytes> {
    (announced_bytes(frame)? == frame.len() - PREFIX_BYTES).then(|| frame.slice(PREFIX_BYTES..))
}

/// Returns the length of the message that `frame` begins, unless it is compressed.
fn announced_bytes(frame: &Bytes) -> Option<usize> {
    let [0, length @ ..] = frame.first_chunk::<PREFIX_BYTES>()? else { return None };
    Some(u32::from_be_bytes(*length) as usize)
}

/// A body with its first frame put back.
struct Rewound {
    first: Option<Frame<Bytes>>,
    rest: Body,
}

impl hyper::body::Body for Rewound {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.first.take() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }
}

/// Yields messages as bytes, so that all methods share one reader.
pub(super) struct Undecoded;

impl Decoder for Undecoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

const PREFIX_BYTES: usize = 5;
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
