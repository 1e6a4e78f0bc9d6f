//! Serves one whole value of any store: a text as plain text, and anything else as a download. A browser runs neither.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use triune_listener::http::ReservedBody;

use super::request::{Failure, Page, PageRequest};
use super::{PAGE_MEMORY_BYTES, cache, keys, queue};
use crate::blocking::blocking;
use crate::value::Value;

pub(super) async fn whole(request: PageRequest) -> Response {
    match respond(&request).await {
        Ok(response) => response,
        Err(failure) => request.respond(Page::still("", "Value"), Err(failure)),
    }
}

async fn respond(request: &PageRequest) -> Result<Response, Failure> {
    request.require_current_users()?;
    let reader = request.reader();
    let bytes = request.number::<usize>("bytes").unwrap_or(0);
    // A value can be read with its neighbours, so a page's memory comes on top if the budget allows that.
    let reserved = reader.reserve(bytes.saturating_add(PAGE_MEMORY_BYTES).min(reader.bytes_max()).max(bytes)).await;
    let mut reservation = reserved.map_err(|error| Failure::unavailable(format!("Cannot send the value: {error}.")))?;

    let value: Option<Bytes> = match request.text("store").as_str() {
        "keys" => keys::value(request).await?,
        "cache" => cache::value(request, reservation.bytes() as u64).await?,
        "topics" => queue::value(request).await?,
        _ => None,
    };
    let gone = || Failure(StatusCode::NOT_FOUND, "This value has changed or is gone. Load its page again.".into());
    let value = value.ok_or_else(gone)?;
    reservation.shrink_to(value.len());

    let checked = value.clone();
    let (kind, disposition) = if blocking(move || Value::of(&checked).text().is_some()).await {
        ("text/plain; charset=utf-8", "inline")
    } else {
        ("application/octet-stream", "attachment; filename=value.bin")
    };
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox; frame-ancestors 'none'"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, Body::new(ReservedBody::new(Body::from(value), reservation))).into_response())
}
