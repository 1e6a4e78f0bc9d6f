//! The page that lists the keys of the key-value store that have a prefix. It reads this member's replica, with the
//! user's permissions.

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, Render as _, html};
use triune_kv::internal::mvcc::{KeyValue, RangeOp, prefix_end};
use triune_kv::internal::store::{KvReply, KvStore, Query};
use triune_member::api::{Call, RequestError};
use triune_member::users::Permission;

use super::request::{Failure, Page, PageRequest, ROWS_MAX, link, text_field};
use crate::blocking::blocking;
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{self, Details, optional, table, value};
use crate::text::count;

pub(super) async fn keys(request: PageRequest) -> Response {
    let fields = text_field(&request, "Prefix", "prefix");
    request.respond(Page::still("keys", "Keys").with_fields(fields), content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_current_users()?;
    let prefix = request.bytes("prefix");
    // The list begins at the prefix, or after the previous page. No key is empty, so the lowest is one zero byte.
    let key = Bytes::copy_from_slice(prefix.max(request.bytes("from")).max(&[0]));
    let range = RangeOp { key, range_end: prefix_end(prefix).into(), limit: ROWS_MAX as i64, ..RangeOp::default() };
    let call = Call::read_local::<KvStore>(Query::Range(range)).by(request.visitor.principal.clone());
    // With large values, the store returns a first chunk and does not count the keys.
    let (pairs, total) = match request.member_client().execute(call).await.map(|reply| reply.downcast()) {
        Ok(Some(KvReply::Range(found))) => (found.kvs, Some(found.count)),
        Ok(Some(KvReply::RangeChunk { kvs, .. })) => (kvs, None),
        Ok(_) => unreachable!("the store returns a range result for a range query"),
        Err(RequestError::Auth(_) | RequestError::Denied { .. }) => return denied(request),
        Err(error) => return Err(Failure::unavailable(format!("Cannot read the keys: {error}."))),
    };
    let next = pairs.last().filter(|_| total != Some(pairs.len() as i64)).map(|last| [&last.key[..], &[0]].concat());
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

fn pairs_table(pairs: &[KeyValue]) -> Markup {
    let details = if pairs.len() == 1 { Details::Expanded } else { Details::Collapsed };
    let row = |pair: &KeyValue| {
        [
            markup::key(&pair.key),
            value(&pair.value, details),
            count(pair.version).render(),
            count(pair.mod_revision).render(),
            optional((pair.lease != 0).then(|| format!("{:x}", pair.lease))),
        ]
    };
    let columns = [Name("Key"), Text("Value"), Number("Version"), Number("Mod revision"), Name("Lease")];
    table("keys", columns, pairs.iter().map(row))
}

/// Explains a denial. Without a prefix, a user with limited permissions gets the prefixes that it may read.
fn denied(request: &PageRequest) -> Result<Markup, Failure> {
    if !request.bytes("prefix").is_empty() {
        return Err(Failure(
            StatusCode::FORBIDDEN,
            "You do not have permission to read all keys with this prefix.".into(),
        ));
    }
    let accounts = request.site.logins.accounts();
    let roles =
        request.visitor.account.iter().flat_map(|account| &account.user.roles).filter_map(|name| accounts.role(name));
    // Only permissions on a whole prefix can become links. Those under `.triune/` are permissions in the other stores.
    let readable = roles.flat_map(|role| &role.permissions).filter(|Permission { kind, key, range_end }| {
        *kind != Permission::WRITE && !key.starts_with(b".triune/") && *range_end == prefix_end(key)
    });
    Ok(html! {
        p { "You do not have permission to read all keys. Choose a prefix that your roles allow." }
        ul { @for Permission { key, .. } in readable { li { a href=(link("", [("prefix", &key[..])])) { (markup::key(key)) } } } }
    })
}
