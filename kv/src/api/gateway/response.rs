//! Turns a gRPC response into an HTTP response with JSON.
//!
//! A stream has one line for each message, `{"result":…}`, and a last line `{"error":…}` if it fails. etcd 3.6 changed
//! the fields of errors. Both sets are sent, because a client may know only one.

use std::convert::Infallible;
use std::future::ready;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde_json::Value;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Response, StatusCode, header};
use tonic::{Code, Status, Streaming};

use super::{Exchange, offload, to_json};
use crate::api::framing::Undecoded;
use crate::api::mismatch;
use crate::api::response_memory::{hold, hold_message, take_reservation};

/// Waits for the first message or error, which decides the HTTP status.
pub(crate) async fn translate_response(exchange: Exchange, response: Response<Body>) -> Response<Body> {
    let method = exchange.method;
    match body(exchange, response).await {
        Ok(body) => json_response(Code::Ok, body),
        Err(status) if method.streams_responses => json_response(status.code(), error_line(&status).into()),
        Err(status) => failure(&status),
    }
}

/// The HTTP response for a call that failed.
pub(super) fn failure(status: &Status) -> Response<Body> {
    let code = i32::from(status.code());
    let text = Value::from(status.message());
    json_response(status.code(), format!(r#"{{"error":{text},"code":{code},"message":{text}}}"#).into())
}

/// Converts the messages of `response`. An error before the first message is returned, and a later one ends the body.
async fn body(exchange: Exchange, mut response: Response<Body>) -> Result<axum::body::Body, Status> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    let reservation = take_reservation(&mut response);
    let mut messages = Streaming::new_response(Undecoded, response.into_body(), StatusCode::OK, None, Some(usize::MAX));
    let Some(first) = next_json(&exchange, &mut messages).await? else { return Ok(axum::body::Body::empty()) };
    if !exchange.method.streams_responses {
        messages.trailers().await?;
        return hold(&exchange.reader, reservation, Body::new(axum::body::Body::from(first)))
            .map(axum::body::Body::new);
    }
    let rest = stream::unfold(Some((exchange, messages)), |mut open| async move {
        let (exchange, messages) = open.as_mut()?;
        match next_json(exchange, messages).await {
            Ok(line) => Some((line?, open)),
            Err(status) => Some((error_line(&status).into(), None)),
        }
    });
    Ok(axum::body::Body::from_stream(stream::once(ready(first)).chain(rest).map(Ok::<_, Infallible>)))
}

async fn next_json(exchange: &Exchange, messages: &mut Streaming<Bytes>) -> Result<Option<Bytes>, Status> {
    let Some(wire) = messages.message().await? else { return Ok(None) };
    let method = exchange.method;
    let (before, after) = if method.streams_responses { (r#"{"result":"#, "}\n") } else { ("", "") };
    let converted = offload(wire.len(), move || {
        let mut json = before.to_owned();
        to_json::convert(method.response, &wire, &mut json).ok()?;
        Some(Bytes::from(json + after))
    });
    let json = converted.await?.ok_or_else(mismatch)?;
    if method.streams_responses { hold_message(&exchange.reader, json).map(Some) } else { Ok(Some(json)) }
}

fn error_line(status: &Status) -> String {
    let code = i32::from(status.code());
    let http = http_code(status.code());
    let text = Value::from(status.message());
    format!(r#"{{"error":{{"grpc_code":{code},"http_code":{http},"code":{code},"message":{text}}}}}"#) + "\n"
}

fn json_response(code: Code, body: axum::body::Body) -> Response<Body> {
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = StatusCode::from_u16(http_code(code)).expect("the codes have three digits");
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The mapping of `google/rpc/code.proto`.
const fn http_code(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    }
}
