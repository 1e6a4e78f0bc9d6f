//! Lists the keys of a database that match a pattern, with a bounded part of a `SCAN` for each page.

use maud::{Markup, Render as _, html};
use triune_cache::internal::service::Reply;

use super::connection::Connection;
use super::key::{expiry, memory};
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{key, table};
use crate::pages::request::{Failure, PageRequest, link};
use crate::text::preview;
use crate::value::Value;

pub(super) async fn show(request: &PageRequest, cache: &mut Connection, database: u8) -> Result<Markup, Failure> {
    let (found, next) = scan(request, cache).await?;
    // `SCAN` also returns the keys that its user may not read. The page leaves them out.
    let kinds = cache.for_each_key(&[b"TYPE"], &found, &[]).await?;
    let readable = found.into_iter().zip(kinds).filter(|(_, kind)| !matches!(kind.bytes(), b"" | b"none"));
    let (keys, kinds): (Vec<_>, Vec<_>) = readable.unzip();

    let expiries = cache.for_each_key(&[b"PTTL"], &keys, &[]).await?;
    let sizes = cache.for_each_key(&[b"MEMORY", b"USAGE"], &keys, &[]).await?;
    let mut beginnings = beginnings(cache, &keys, &kinds).await?.into_iter();
    let database = database.to_string();
    let mut rows = Vec::new();
    for (((name, kind), ttl_ms), bytes) in keys.iter().zip(&kinds).zip(&expiries).zip(&sizes) {
        let beginning = if is_string(kind) { beginnings.next() } else { None };
        rows.push([
            html! { a href=(link("", [("database", database.as_bytes()), ("key", name)])) { (key(name)) } },
            preview(kind.bytes()).render(),
            memory(bytes).render(),
            expiry(ttl_ms).render(),
            html! { @if let Some(line) = beginning { code.line { (line) } } },
        ]);
    }
    Ok(html! {
        (table("keys", [Name("Key"), Name("Type"), Number("Memory"), Name("Expires"), Text("Value preview")], rows))
        @if keys.is_empty() { p.dim { @if next.is_some() { "No key matches in this part of the database." } @else if request.bytes("pattern").is_empty() { "No keys." } @else { "No key matches." } } }
        @if let Some(next) = next { p.pager { a href=(request.link_with("cursor", next.to_string())) { "Next" } } }
    })
}

/// Returns the next keys, sorted, and the cursor after them unless the database has no more.
async fn scan(request: &PageRequest, cache: &mut Connection) -> Result<(Vec<Vec<u8>>, Option<u64>), Failure> {
    let pattern = Some(request.bytes("pattern")).filter(|pattern| !pattern.is_empty()).unwrap_or(b"*");
    // A backslash stands for itself, as in the keys that the page shows.
    let pattern = &Vec::from_iter(pattern.split(|byte| *byte == b'\\')).join(&br"\\"[..]);
    let mut next = Some(request.number::<u64>("cursor").unwrap_or(0));
    let mut keys = Vec::new();
    for _ in 0..SCANS_MAX {
        let Some(cursor) = next.filter(|_| keys.len() < KEYS_MIN) else { break };
        let reply = cache.call(&[b"SCAN", cursor.to_string().as_bytes(), b"MATCH", pattern, b"COUNT", b"100"]).await?;
        let (cursor, found) = reply.page();
        keys.extend(found.iter().map(|key| key.bytes().to_vec()));
        next = cursor;
    }
    keys.sort();
    keys.dedup();
    Ok((keys, next))
}

/// Returns the first line of each string among the keys.
async fn beginnings(cache: &mut Connection, keys: &[Vec<u8>], kinds: &[Reply]) -> Result<Vec<String>, Failure> {
    let strings = keys.iter().zip(kinds).filter(|(_, kind)| is_string(kind));
    let strings = Vec::from_iter(strings.map(|(key, _)| key.clone()));
    let last = (Value::LINE_BYTES_MAX - 1).to_string();
    let starts = cache.for_each_key(&[b"GETRANGE"], &strings, &[b"0", last.as_bytes()]).await?;
    let lengths = cache.for_each_key(&[b"STRLEN"], &strings, &[]).await?;
    let line = |(start, length): (&Reply, Reply)| {
        Value { start: start.bytes(), bytes: length.number().unwrap_or(0).cast_unsigned() }.line()
    };
    Ok(starts.iter().zip(lengths).map(line).collect())
}

fn is_string(kind: &Reply) -> bool {
    kind.bytes() == b"string"
}

/// A page ends once it has this many keys.
const KEYS_MIN: usize = 50;
/// Limits a page to scanning about 10,000 keys.
const SCANS_MAX: usize = 100;
