//! Responses that are too large to encode in one step.
//!
//! A message is encoded on the runtime's worker, which also runs the member. For a million pairs that takes longer than
//! a heartbeat interval. So a handler encodes such a response itself, in chunks or on another thread, and attaches the
//! bytes to an empty response. [`super::framing::unary`] then sends those bytes as the body.
//!
//! Chunked encoding works because protobuf defines the concatenation of two messages as their merge.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use hyper::body::{Frame, SizeHint};
use prost::Message;
use tonic::codec::EncodeBuf;
use tonic::codegen::http;
use tonic::{Response, Status};

/// One message, encoded in chunks.
#[derive(Clone, Debug, Default)]
pub(super) struct Encoded {
    chunks: VecDeque<Bytes>,
    length: i32,
    trailers_sent: bool,
}

/// Keeps a burst of responses from monopolising the worker thread.
#[derive(Debug, Default)]
pub(super) struct Encoder(tokio::sync::Mutex<()>);

/// One message of a stream, as the input of [`StreamEncoder`].
pub(super) enum Streamed<M> {
    Message(M),
    Encoded(Vec<u8>),
}

/// Encodes the messages of a stream, except those that another thread has encoded already.
pub(super) struct StreamEncoder<M>(pub(super) PhantomData<M>);

impl<M: Message + 'static> Streamed<M> {
    /// Encodes the message on another thread if it `is_large`.
    pub(super) async fn of(message: M, is_large: bool) -> Result<Self, Status> {
        offload_if(
            is_large,
            move || if is_large { Self::Encoded(message.encode_to_vec()) } else { Self::Message(message) },
        )
        .await
    }
}

impl<M: Message> tonic::codec::Encoder for StreamEncoder<M> {
    type Item = Streamed<M>;
    type Error = Status;

    fn encode(&mut self, item: Streamed<M>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        match item {
            Streamed::Message(message) => message.encode_raw(buffer),
            Streamed::Encoded(bytes) => buffer.put_slice(&bytes),
        }
        Ok(())
    }
}

impl Encoder {
    /// Builds a response of about `bytes`. A medium one lets other tasks run first; a large one uses another thread.
    pub(super) async fn respond<M: Message + Default + 'static>(
        &self,
        message: M,
        bytes: usize,
    ) -> Result<Response<M>, Status> {
        if bytes >= LARGE_BYTES {
            let encoding = tokio::task::spawn_blocking(move || {
                let mut encoded = Encoded::default();
                encoded.push(&message)?;
                Ok(encoded.into_response())
            });
            return encoding.await.map_err(|error| Status::internal(error.to_string()))?;
        }
        if bytes >= MEDIUM_BYTES {
            let _one_at_a_time = self.0.lock().await;
            tokio::task::yield_now().await;
        }
        Ok(Response::new(message))
    }
}

impl Encoded {
    /// Encodes a message and its prefix into one chunk of the exact size.
    pub(super) fn whole(message: &impl Message) -> Result<Self, Status> {
        let length = i32::try_from(message.encoded_len()).map_err(|_| too_large())?;
        let prefix = prefix(length);
        let mut bytes = Vec::with_capacity(prefix.len() + length as usize);
        bytes.extend_from_slice(&prefix);
        message.encode_raw(&mut bytes);
        Ok(Self { chunks: [bytes.into()].into(), length, trailers_sent: false })
    }

    /// Merges `chunk` into the message. Fails when the message would reach 2 GiB, which clients cannot decode.
    pub(super) fn push(&mut self, chunk: &impl Message) -> Result<(), Status> {
        let bytes = chunk.encode_to_vec();
        let length = i32::try_from(bytes.len()).ok().and_then(|more| self.length.checked_add(more));
        self.length = length.ok_or_else(too_large)?;
        self.chunks.push_back(bytes.into());
        Ok(())
    }

    pub(super) fn into_response<M: Default>(mut self) -> Response<M> {
        self.chunks.push_front(Bytes::copy_from_slice(&prefix(self.length)));
        let mut response = Response::new(M::default());
        response.extensions_mut().insert(self);
        response
    }
}

impl hyper::body::Body for Encoded {
    type Data = Bytes;
    type Error = Status;

    /// Not exact, because that would add a `content-length` header.
    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        hint.set_lower(self.chunks.iter().map(|chunk| chunk.len() as u64).sum());
        hint
    }

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(chunk) = self.chunks.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if self.trailers_sent {
            return Poll::Ready(None);
        }
        self.trailers_sent = true;
        let mut trailers = http::HeaderMap::new();
        trailers.insert(Status::GRPC_STATUS, http::HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

/// Does `work` on another thread if it `is_large`, and otherwise inline.
pub(super) async fn offload_if<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    if !is_large {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))
}

/// gRPC's prefix: not compressed, and the length.
const fn prefix(length: i32) -> [u8; 5] {
    let [a, b, c, d] = length.to_be_bytes();
    [0, a, b, c, d]
}

fn too_large() -> Status {
    Status::resource_exhausted("the response exceeds 2 GiB; set a limit or use RangeStream")
}

/// Responses of at least this size are encoded on another thread. Encoding takes about half a millisecond.
pub(super) const LARGE_BYTES: usize = 2 << 20;
/// Responses of at least this size yield to other tasks before they are encoded.
const MEDIUM_BYTES: usize = 64 << 10;
