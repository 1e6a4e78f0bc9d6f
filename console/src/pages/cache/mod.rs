//! The cache's page: its memory and hit rate with a list of keys, or one key with its value.
//!
//! The page is a Redis client, so routing and permissions are those of the port.

mod connection;
mod key;
mod listing;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use tokio::time::timeout;
use triune_cache::DATABASES;

use self::connection::{Connection, no_leader};
use super::request::{Failure, Page, PageRequest, link, text_field};
use crate::cluster::Cluster;
use crate::markup::{optional, stats};
use crate::text::{count, size};

pub(super) async fn cache(request: PageRequest) -> Response {
    let database = database(&request);
    let fields = html! {
        label { span { "Database" } input type="number" name="database" min="0" max=(DATABASES - 1) value=(database); }
        (text_field(&request, "Pattern, such as cart:*", "pattern"))
        // This field is always empty, because a key that stays in it would hide the list.
        label { span { "Exact key" } input type="search" name="key"; }
    };
    request.respond(Page::still("cache", "Cache").with_fields(fields), with_leader(&request, content(&request)).await)
}

/// Reads the string or the element that a link of a key's page names. The replies may have `bytes_max`.
pub(super) async fn value(request: &PageRequest, bytes_max: u64) -> Result<Option<Bytes>, Failure> {
    with_leader(request, async {
        let mut cache = Connection::open(request).await?;
        cache.allow_replies(bytes_max);
        key::value(request, &mut cache).await
    })
    .await
}

fn database(request: &PageRequest) -> u8 {
    request.number("database").unwrap_or(0)
}

/// Runs reads of the cache, which need a leader.
async fn with_leader<T>(request: &PageRequest, reads: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    request.require_current_users()?;
    if !request.has_leader() {
        return Err(no_leader());
    }
    let silent = |_| Err(Failure::unavailable("The cache is not responding. The cluster may have no leader."));
    timeout(TIMEOUT, reads).await.unwrap_or_else(silent)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    // The form sends both fields. A link to the empty key has no pattern.
    if !request.bytes("key").is_empty() || (request.has("key") && !request.has("pattern")) {
        return key::show(request, &mut Connection::open(request).await?).await;
    }

    // Merely opening the page must not put a denial into the audit log. A role allows neither `INFO` nor `SCAN`.
    let summary = if request.visitor.may_monitor() {
        Some(summary(&Connection::info(request).await?, &*request.site.status_poll.current().await))
    } else {
        None
    };
    let has_rules = request.visitor.account.as_ref().is_some_and(|account| !account.user.rules.is_empty());
    let is_asked = !request.bytes("pattern").is_empty() || (has_rules && request.has("pattern"));
    let keys = if request.is_root() || is_asked {
        listing::show(request, &mut Connection::open(request).await?, database(request)).await?
    } else {
        html! { p.dim { "Enter a key, or a pattern if your ACL rules allow SCAN." } }
    };
    Ok(html! { (optional(summary)) h2 { "Keys in database " (database(request)) } (keys) })
}

/// Shows the main stats of a reply to `INFO`, and links to the databases that have keys.
fn summary(info: &str, cluster: &Cluster) -> Markup {
    let fields = BTreeMap::from_iter(info.lines().filter_map(|line| line.split_once(':')));
    let number = |name| fields.get(name).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    let keys_of = |database: u8| {
        let (keys, _) = fields.get(format!("db{database}").as_str())?.strip_prefix("keys=")?.split_once(',')?;
        Some((database.to_string(), keys.parse::<u64>().ok()?))
    };
    let databases = Vec::from_iter((0..DATABASES).filter_map(keys_of));
    // `INFO` has only this member's reads.
    let hits = cluster.cache_hits;
    let reads = hits + cluster.cache_misses;
    let hit_rate = if reads == 0 { "no reads".into() } else { format!("{:.1} %", 100.0 * hits as f64 / reads as f64) };
    html! {
        (stats([
            ("Keys", count(databases.iter().map(|(_, keys)| keys).sum::<u64>())),
            ("Memory", size(number("used_memory_dataset"))),
            ("Limit", Some(number("maxmemory")).filter(|limit| *limit > 0).map_or("none".into(), size)),
            ("Hit rate", hit_rate),
            ("Evicted", count(number("evicted_keys"))),
            ("Expired", count(number("expired_keys"))),
        ]))
        p.pager {
            @for (database, keys) in &databases {
                span { a href=(link("", [("database", database.as_bytes())])) { "Database " (database) } " " span.dim { "keys: " (count(*keys)) } }
            }
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(5);
