//! The type and the expiry of one cache key. The page is a Redis client, so routing and rights are those of the port.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;
use triune_cache::{DATABASES, encode_request};
use triune_listener::{Client, Place, User};

use super::visit::{Failure, Page, Visit};
use crate::text::{duration, preview};

pub(super) async fn key(visit: Visit) -> Response {
    let database = visit.number::<u8>("database").unwrap_or(0);
    let fields = html! {
        label { "Database " input type="number" name="database" min="0" max=(DATABASES - 1) value=(database); }
        label { "Key " input type="search" name="key" value=(visit.text("key")) required; }
    };
    visit.respond(Page::still("cache", "Cache").with_fields(fields), content(&visit, database).await)
}

async fn content(visit: &Visit, database: u8) -> Result<Markup, Failure> {
    let key = visit.bytes("key");
    let database = database.to_string();
    if key.is_empty() {
        return Ok(html! { p.dim { "Enter a key to see its type and when it expires." } });
    }
    visit.require_current_users()?;
    let commands: [[&[u8]; 2]; 3] = [[b"SELECT", database.as_bytes()], [b"TYPE", key], [b"PTTL", key]];
    // A connection begins in database 0, and a user of only that database may lack the right to `SELECT`.
    let [_select, without_select @ ..] = &commands;
    let commands: &[_] = if database == "0" { without_select } else { &commands };
    let replies = timeout(TIMEOUT, call(visit, commands)).await;
    let replies = replies.map_err(|_| Failure::unavailable("The cache does not answer. It needs a leader."))??;
    Ok(match &replies[..] {
        [.., kind, ttl_ms] if kind != "none" => html! {
            table {
                tr { th { "Key" } th { "Type" } th { "Expires" } }
                tr {
                    td { code { (preview(key)) } }
                    td { (kind) }
                    td { @if let Ok(ms) = ttl_ms.parse() { "in " (duration(ms)) } @else { "never" } }
                }
            }
        },
        _ => html! { p { "Database " (database) " does not have this key." } },
    })
}

/// Runs commands as the visitor, on a connection within this process. Each reply must be one line, and is returned
/// without the byte for its type.
async fn call(visit: &Visit, commands: &[[&[u8]; 2]]) -> Result<Vec<String>, Failure> {
    // The visitor has already logged in. `User::Certificate` passes that name to the cache without a password.
    let user = match &visit.visitor.account {
        None => User::Anonymous,
        Some(_) if visit.visitor.principal.claims.is_some() => User::Subject(visit.visitor.principal.clone()),
        Some(account) => User::Certificate(account.user.name.as_str().into()),
    };
    let client = Client { user, place: Place::default(), ..(*visit.client).clone() };
    let mut stream = BufReader::new(visit.site.cache.connect(client));
    let mut replies = Vec::new();
    for command in commands {
        let mut request = Vec::new();
        encode_request(command, &mut request);
        stream.write_all(&request).await.map_err(Failure::unavailable)?;
        let mut line = Vec::new();
        stream.read_until(b'\n', &mut line).await.map_err(Failure::unavailable)?;
        match line.trim_ascii_end() {
            [b'+' | b':', text @ ..] => replies.push(preview(text)),
            [b'-', text @ ..] if text.starts_with(b"NOPERM") => {
                return Err(Failure(StatusCode::FORBIDDEN, preview(text)));
            }
            [b'-', text @ ..] => return Err(Failure::unavailable(preview(text))),
            _ => return Err(Failure::unavailable("The cache has closed the connection.")),
        }
    }
    Ok(replies)
}

const TIMEOUT: Duration = Duration::from_secs(3);
