//! Turns an HTTP request with JSON into a gRPC request.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::Bytes;
use hyper::body::Body as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, HeaderName, Request, Response, Uri, header};
use triune_listener::http::client;
use triune_member::api::RequestError;

use super::routes::ROUTES;
use super::schema::Method;
use super::splitter::Splitter;
use super::{Exchange, from_json, offload, response};
use crate::api::buffers::Charge;
use crate::api::framing::Incoming;
use crate::api::response_memory::{self, WantsJson};
use crate::api::{Router, status};

pub(crate) fn is_gateway_path(path: &str) -> bool {
    route(path).is_some()
}

/// Returns the request to pass to the router, or the response to an HTTP request that is not a call.
pub(crate) fn translate_request(
    router: &Router,
    request: Request<Body>,
) -> Result<(Exchange, Request<Body>), Box<Response<Body>>> {
    let (mut head, body) = request.into_parts();
    let method = find_method(&head).map_err(|status| response::failure(&status))?;
    head.uri = Uri::from_static(method.path);
    head.headers = metadata(&head.headers);
    let owner = client(&head.extensions).map(|client| client.remote);
    let reader = response_memory::reader(router.0.member_client.responses(), &head.extensions);
    let exchange = Exchange { method, buffers: router.0.buffers.clone(), owner, reader };
    head.extensions.insert(WantsJson);
    head.extensions.insert(exchange.clone());
    Ok((exchange, Request::from_parts(head, body)))
}

/// Converts the body of a request from [`translate_request`]. The router calls it once it knows the caller's limit.
pub(in crate::api) fn translate_body(incoming: &mut Incoming) {
    let Some(exchange) = incoming.extensions.remove() else { return };
    let body = std::mem::take(&mut incoming.body);
    // Base64 makes a message a third longer. The rest is for names and white space.
    let bytes_max = incoming.message_bytes_max / 2 * 3;
    incoming.body = Reader::new(exchange, body, bytes_max).into_frames();
}

/// The rest of `path` after the gateway's prefix, if it has that prefix.
fn route(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

fn find_method(head: &http::request::Parts) -> Result<&'static Method, Status> {
    let wanted = route(head.uri.path());
    let method = ROUTES.iter().find(|(route, _)| Some(*route) == wanted).and_then(|(_, path)| Method::find(path));
    let method = method.ok_or_else(|| Status::not_found("Not Found"))?;
    if head.method != http::Method::POST {
        return Err(Status::unimplemented("Method Not Allowed"));
    }
    // Any web page can make a browser POST to a loopback address, or with the user's client certificate.
    if head.headers.contains_key(header::ORIGIN) {
        return Err(Status::permission_denied("requests from web pages are not accepted; remove the Origin header"));
    }
    Ok(method)
}

/// Selects the HTTP headers that become gRPC metadata.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let rename = |name: &HeaderName| match name.as_str() {
        "authorization" | "grpc-timeout" => Some(name.clone()),
        other => other.strip_prefix("grpc-metadata-")?.parse().ok(),
    };
    headers.iter().filter_map(|(name, value)| Some((rename(name)?, value.clone()))).collect()
}

/// Reads the messages of one request.
pub(super) struct Reader {
    exchange: Exchange,
    body: Body,
    /// What is left of the body's latest chunk.
    unread: Bytes,
    ended: bool,
    bytes_max: usize,
}

impl Reader {
    pub(super) fn new(exchange: Exchange, body: Body, bytes_max: usize) -> Self {
        Self { exchange, body, unread: Bytes::new(), ended: false, bytes_max }
    }

    pub(super) fn into_frames(self) -> Body {
        let frames = futures_util::stream::try_unfold(self, |mut reader| async move {
            reader.next_frame().await.map(|frame| frame.map(|frame| (frame, reader)))
        });
        Body::new(axum::body::Body::from_stream(frames))
    }

    /// The next message with gRPC's prefix.
    async fn next_frame(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let Some(json) = self.next_json().await? else { return Ok(None) };
        let method = self.exchange.method;
        let _charge = self.charge(&json).map_err(status)?;
        let message = offload(json.len(), move || from_json::convert(method.request, &json)).await?;
        let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Some([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()))
    }

    /// The next object of a stream, or else the whole body.
    async fn next_json(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let mut json = Vec::new();
        let mut splitter = self.exchange.method.streams_requests.then(Splitter::default);
        while !self.ended {
            let end = splitter.as_mut().and_then(|splitter| splitter.find_end(&self.unread));
            let part = self.unread.split_to(end.unwrap_or(self.unread.len()));
            if json.len() + part.len() > self.bytes_max {
                return Err(Status::resource_exhausted(format!("the request exceeds {} bytes", self.bytes_max)));
            }
            json.extend_from_slice(&part);
            if end.is_some() {
                return Ok(Some(json));
            }

            let _charge = self.charge(&json).map_err(status)?;
            let Some(frame) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else {
                self.ended = true;
                return Ok((splitter.is_none() || !json.trim_ascii().is_empty()).then_some(json));
            };
            self.unread = frame?.into_data().unwrap_or_default();
        }
        Ok(None)
    }

    /// Counts the JSON that is buffered. An idle stream has none, and costs nothing.
    fn charge(&self, json: &[u8]) -> Result<Option<Charge>, RequestError> {
        let Exchange { buffers, owner, .. } = &self.exchange;
        if json.is_empty() {
            return Ok(None);
        }
        buffers.charge(*owner, json.len()).map(Some).ok_or(RequestError::Busy)
    }
}
