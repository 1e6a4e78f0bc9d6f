//! The cache's page: its memory and hit rate with a list of keys, or one key with its value.
//!
//! The page is a Redis client, so routing and permissions are those of the port.

mod connection;
mod key;
mod listing;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use maud::{Markup, html};
use tokio::time::timeout;
use triune_cache::DATABASES;

use self::connection::Connection;
use super::request::{Failure, Page, PageRequest, link, text_field};
use crate::cluster::Cluster;
use crate::markup::stats;
use crate::text::{count, size};

pub(super) async fn cache(request: PageRequest) -> Response {
    let database = request.number::<u8>("database").unwrap_or(0);
    let fields = html! {
        label { span { "Database" } input type="number" name="database" min="0" max=(DATABASES - 1) value=(database); }
        (text_field(&request, "Pattern, such as cart:*", "pattern"))
        // This field is always empty, because a key that stays in it would hide the list.
        label { span { "Exact key" } input type="search" name="key"; }
    };
    let silent = |_| Err(Failure::unavailable("The cache is not responding. The cluster may have no leader."));
    let content = timeout(TIMEOUT, content(&request, database)).await.unwrap_or_else(silent);
    request.respond(Page::still("cache", "Cache").with_fields(fields), content)
}

async fn content(request: &PageRequest, database: u8) -> Result<Markup, Failure> {
    request.require_current_users()?;
    let mut cache = Connection::open(request, database).await?;
    if !request.bytes("key").is_empty() {
        return key::show(request, &mut cache).await;
    }

    // A user with only ACL rules may lack permission to `INFO`.
    let info = cache.call(&[b"INFO", b"memory", b"stats", b"keyspace"]).await;
    let cluster = request.site.status_poll.current().await;
    let summary =
        info.map_or_else(|failure| failure.markup(), |info| summary(&String::from_utf8_lossy(info.bytes()), &cluster));
    // A role does not allow `SCAN`. Merely opening the page must not put a denial into the audit log.
    let keys = if request.is_root() || request.has("pattern") {
        listing::show(request, &mut cache, database).await?
    } else {
        html! { p.dim { "Enter a key, or a pattern if your ACL rules allow SCAN." } }
    };
    Ok(html! { (summary) h2 { "Keys in database " (database) } (keys) })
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
