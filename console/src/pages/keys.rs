//! The page that shows one key of the key-value store, or those with a prefix. It reads this member's replica, with the
//! user's permissions.

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, Render as _, html};
use triune_kv::internal::mvcc::{KeyValue, RangeOp, prefix_end};
use triune_kv::internal::store::{KvReply, KvStore, Query};
use triune_member::api::{Call, RequestError};
use triune_member::users::Permission;

use super::request::{Failure, Page, PageRequest, ROWS_MAX, link, text_field, value_link};
use crate::blocking::blocking;
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{self, optional, table};
use crate::text::count;
use crate::value::{Details, Value};

/// Some keys, and how many there are from the first of them on. With large values, the store does not count them.
struct Found {
    pairs: Vec<KeyValue>,
    total: Option<i64>,
}

pub(super) async fn keys(request: PageRequest) -> Response {
    let fields = html! {
        (text_field(&request, "Prefix", "prefix"))
        // This field is always empty, because a key that stays in it would hide the list.
        label { span { "Exact key" } input type="search" name="key"; }
    };
    request.respond(Page::still("keys", "Keys").with_fields(fields), content(&request).await)
}

/// Reads the value of the key that the URL names.
pub(super) async fn value(request: &PageRequest) -> Result<Option<Bytes>, Failure> {
    let found = read(request, request.bytes("key"), Vec::new()).await?.ok_or_else(denial)?;
    Ok(found.pairs.into_iter().next().map(|pair| pair.value))
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_current_users()?;
    let [key, prefix, from, until] = ["key", "prefix", "from", "until"].map(|name| request.bytes(name));
    // A list begins at the prefix, or after the previous page.
    let end = if until.is_empty() { prefix_end(prefix) } else { until.to_vec() };
    let (start, end) = if key.is_empty() { (prefix.max(from), end) } else { (key, Vec::new()) };
    let Some(Found { pairs, total }) = read(request, start, end).await? else {
        return if start.is_empty() { Ok(choices(request)) } else { Err(denial()) };
    };
    let next = pairs
        .last()
        .filter(|_| key.is_empty() && total != Some(pairs.len() as i64))
        .map(|last| [&last.key[..], &[0]].concat());
    let shown = pairs.len();
    let table = blocking(move || pairs_table(&pairs)).await;
    Ok(html! {
        (table)
        p.pager {
            @if let Some(total) = total { span.dim { (shown) " of " (count(total)) " keys from here on" } }
            @if let Some(next) = next { a href=(request.link_with("from", next)) { "Next" } }
        }
    })
}

/// Reads one page of a range, or the key `start` if `end` is empty. Returns `None` if the user may not.
async fn read(request: &PageRequest, start: &[u8], end: Vec<u8>) -> Result<Option<Found>, Failure> {
    // No key is empty, so the lowest is one zero byte.
    let key = Bytes::copy_from_slice(start.max(&[0]));
    let range = RangeOp { key, range_end: end.into(), limit: ROWS_MAX as i64, ..RangeOp::default() };
    let call = Call::read_local::<KvStore>(Query::Range(range)).by(request.visitor.principal.clone());
    match request.member_client().execute(call).await.map(|reply| reply.downcast()) {
        Ok(Some(KvReply::Range(found))) => Ok(Some(Found { pairs: found.kvs, total: Some(found.count) })),
        Ok(Some(KvReply::RangeChunk { kvs, .. })) => Ok(Some(Found { pairs: kvs, total: None })),
        Ok(_) => unreachable!("the store returns a range result for a range query"),
        Err(RequestError::Auth(_) | RequestError::Denied { .. }) => Ok(None),
        Err(error) => Err(Failure::unavailable(format!("Cannot read the keys: {error}."))),
    }
}

fn pairs_table(pairs: &[KeyValue]) -> Markup {
    let details = if pairs.len() == 1 { Details::Expanded } else { Details::Collapsed };
    let row = |pair: &KeyValue| {
        let url = || value_link("keys", pair.value.len() as u64, [("key", &pair.key[..])]);
        [
            markup::key(&pair.key),
            Value::of(&pair.value).render(details, url),
            count(pair.version).render(),
            count(pair.mod_revision).render(),
            optional((pair.lease != 0).then(|| format!("{:x}", pair.lease))),
        ]
    };
    let columns = [Name("Key"), Text("Value"), Number("Version"), Number("Mod revision"), Name("Lease")];
    table("keys", columns, pairs.iter().map(row))
}

fn denial() -> Failure {
    Failure(StatusCode::FORBIDDEN, "You do not have permission to read this key, or all keys of this range.".into())
}

/// Links to each key, prefix and range that the user may read.
fn choices(request: &PageRequest) -> Markup {
    let choice = |Permission { key, range_end, .. }: &Permission| {
        let name = markup::key(key);
        let (url, text) = match range_end.as_slice() {
            [] => (link("", [("key", &key[..])]), name),
            end if end == prefix_end(key) => (link("", [("prefix", &key[..])]), html! { (name) "…" }),
            [0] => (link("", [("from", &key[..])]), html! { "from " (name) }),
            end => (link("", [("from", &key[..]), ("until", end)]), html! { (name) " up to " (markup::key(end)) }),
        };
        html! { li { a href=(url) { (text) } } }
    };
    let ranges = request.viewer().readable_ranges();
    html! {
        p { @if ranges.is_empty() { "Your roles do not allow reading any keys." } @else { "Your roles allow reading these keys." } }
        ul { @for range in &ranges { (choice(range)) } }
    }
}
