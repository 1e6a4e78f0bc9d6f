//! Shows one cache key: its type, memory and expiry, and its value or a page of its elements.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use maud::{Markup, Render as _, html};
use triune_cache::internal::service::Reply;

use super::connection::{Connection, REPLY_BYTES_MAX};
use crate::blocking::blocking;
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{key, stats, table};
use crate::pages::PAGE_MEMORY_BYTES;
use crate::pages::request::{Failure, PageRequest, ROWS_MAX, value_link};
use crate::text::{count, duration, preview, size};
use crate::value::{Details, Value};

#[derive(Clone, Copy)]
enum Kind {
    String,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

/// The part of a value that a page shows.
struct Part {
    database: u8,
    name: Vec<u8>,
    kind: Kind,
    /// An index, the cursor of a hash or a set, or the ID of a stream's entry.
    from: String,
    /// The number of elements to fetch.
    count: u64,
}

pub(super) async fn show(request: &PageRequest, cache: &mut Connection) -> Result<Markup, Failure> {
    let name = request.bytes("key");
    let kind_name = preview(cache.call(&[b"TYPE", name]).await?.bytes());
    let Some(kind) = Kind::named(&kind_name) else {
        return Ok(html! { p { "Key not found." } });
    };
    let ttl_ms = cache.call(&[b"PTTL", name]).await?;
    let bytes = cache.call(&[b"MEMORY", b"USAGE", name]).await?;
    let length = cache.call(&[kind.length_command(), name]).await?.number().unwrap_or(0).cast_unsigned();

    // One element can be larger than a page's memory. More is taken only if it is free, because the page holds some.
    let key_bytes = bytes.number().unwrap_or(0).cast_unsigned();
    let reader = request.reader();
    let extra_bytes =
        (key_bytes as usize).min(ELEMENT_BYTES_MAX).min(reader.bytes_max().saturating_sub(PAGE_MEMORY_BYTES));
    let is_large = key_bytes > REPLY_BYTES_MAX / 2 && !matches!(kind, Kind::String);
    let extra = is_large.then(|| reader.reserve_if_free(extra_bytes)).flatten();
    cache.allow_replies(REPLY_BYTES_MAX + extra.as_ref().map_or(0, |it| it.bytes() as u64));

    // Large elements come in shorter pages.
    let element_bytes = key_bytes / length.max(1);
    let part = Part::new(request, kind, PAGE_BYTES / element_bytes.max(1));
    let reply = part.read(cache).await?;
    let next = part.next(&reply, length);
    let content = blocking(move || part.render(&reply, length)).await;
    Ok(html! {
        h2 { (key(name)) }
        (stats([
            ("Type", kind_name),
            (if matches!(kind, Kind::String) { "Bytes" } else { "Elements" }, count(length)),
            ("Memory", memory(&bytes)),
            ("Expires", expiry(&ttl_ms)),
        ]))
        (content)
        @if let Some(next) = next { p.pager { a href=(request.link_with("from", next)) { "Next" } } }
    })
}

/// Reads a whole string, or the element that has the URL's digest. A set's member has no other address.
pub(super) async fn value(request: &PageRequest, cache: &mut Connection) -> Result<Option<Bytes>, Failure> {
    let name = request.bytes("key");
    let Some(kind) = Kind::named(&preview(cache.call(&[b"TYPE", name]).await?.bytes())) else { return Ok(None) };
    let wanted = request.number::<u64>("digest");
    let reply = match kind {
        Kind::String => cache.call(&[b"GET", name]).await?,
        _ => Part::new(request, kind, request.number("count").unwrap_or(1)).read(cache).await?,
    };
    Ok(blocking(move || find(reply, &|text| matches!(kind, Kind::String) || Some(digest(text)) == wanted)).await)
}

/// Returns the first string in a reply that is wanted.
fn find(reply: Reply, is_wanted: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
    match reply {
        Reply::Text(text) => is_wanted(&text).then(|| text.into()),
        Reply::Array(items) => items.into_iter().find_map(|item| find(item, is_wanted)),
        _ => None,
    }
}

fn text_bytes(reply: &Reply) -> u64 {
    reply.bytes().len() as u64 + reply.items().iter().map(text_bytes).sum::<u64>()
}

fn digest(bytes: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes)
}

/// Formats the reply of `PTTL`.
pub(super) fn expiry(ttl_ms: &Reply) -> String {
    match ttl_ms.number() {
        Some(ms @ 0..) => format!("in {}", duration(ms.cast_unsigned())),
        Some(-1) => "never".into(),
        _ => String::new(),
    }
}

/// Formats the reply of `MEMORY USAGE`.
pub(super) fn memory(bytes: &Reply) -> String {
    bytes.number().map(|bytes| size(bytes.cast_unsigned())).unwrap_or_default()
}

impl Kind {
    /// Parses the reply of `TYPE`.
    fn named(name: &str) -> Option<Self> {
        match name {
            "string" => Some(Self::String),
            "hash" => Some(Self::Hash),
            "list" => Some(Self::List),
            "set" => Some(Self::Set),
            "zset" => Some(Self::SortedSet),
            "stream" => Some(Self::Stream),
            _ => None,
        }
    }

    const fn length_command(self) -> &'static [u8] {
        match self {
            Self::String => b"STRLEN",
            Self::Hash => b"HLEN",
            Self::List => b"LLEN",
            Self::Set => b"SCARD",
            Self::SortedSet => b"ZCARD",
            Self::Stream => b"XLEN",
        }
    }
}

impl Part {
    /// Begins where the URL says.
    fn new(request: &PageRequest, kind: Kind, count: u64) -> Self {
        let from = match kind {
            Kind::Stream => Some(request.text("from")).filter(|id| !id.is_empty()).unwrap_or_else(|| "+".into()),
            _ => request.number::<u64>("from").unwrap_or(0).to_string(),
        };
        let name = request.bytes("key").to_vec();
        Self { database: super::database(request), name, kind, from, count: count.clamp(1, ROWS_MAX as u64) }
    }

    async fn read(&self, cache: &mut Connection) -> Result<Reply, Failure> {
        let (name, from) = (self.name.as_slice(), self.from.as_bytes());
        let numbers = [self.end() - 1, self.count, Value::SHOWN_BYTES_MAX as u64 - 1];
        let [last, count, last_byte] = numbers.map(|number| number.to_string().into_bytes());
        let command: &[&[u8]] = match self.kind {
            Kind::String => &[b"GETRANGE", name, b"0", &last_byte],
            Kind::Hash => &[b"HSCAN", name, from, b"COUNT", &count],
            Kind::List => &[b"LRANGE", name, from, &last],
            Kind::Set => &[b"SSCAN", name, from, b"COUNT", &count],
            Kind::SortedSet => &[b"ZRANGE", name, from, &last, b"WITHSCORES"],
            Kind::Stream => &[b"XREVRANGE", name, from, b"-", b"COUNT", &count],
        };
        cache.call(command).await
    }

    /// The index of the first element, in a list or a sorted set.
    fn start(&self) -> u64 {
        self.from.parse().unwrap_or(0)
    }

    fn end(&self) -> u64 {
        self.start().saturating_add(self.count)
    }

    /// Returns where the next page begins, if there may be one.
    fn next(&self, reply: &Reply, length: u64) -> Option<String> {
        match self.kind {
            Kind::String => None,
            Kind::Hash | Kind::Set => reply.page().0.map(|cursor| cursor.to_string()),
            Kind::List | Kind::SortedSet => (self.end() < length).then(|| self.end().to_string()),
            Kind::Stream => {
                let is_full = reply.items().len() as u64 == self.count && self.count < length;
                let last_id = reply.items().last().filter(|_| is_full)?.items().first()?;
                Some(format!("({}", preview(last_id.bytes())))
            }
        }
    }

    /// Returns the URL of a whole string or element. It is read from the place `from` on, in a reply of at most `bytes`.
    fn url(&self, value: Value<'_>, from: &[u8], count: u64, bytes: u64) -> String {
        let [database, count, digest] = [self.database.into(), count, digest(value.start)].map(|it| it.to_string());
        let numbers = [("database", &database), ("count", &count), ("digest", &digest)];
        let place = [("key", self.name.as_slice()), ("from", from)];
        value_link("cache", bytes, place.into_iter().chain(numbers.map(|(name, text)| (name, text.as_bytes()))))
    }

    /// `length` is the number of bytes of a string.
    fn render(&self, reply: &Reply, length: u64) -> Markup {
        let reply_bytes = text_bytes(reply);
        let closed_at = |reply: &Reply, from: &[u8], count| {
            let value = Value::of(reply.bytes());
            value.render(Details::Collapsed, || self.url(value, from, count, reply_bytes))
        };
        let closed = |reply: &Reply| closed_at(reply, self.from.as_bytes(), self.count);
        let at_index = |reply: &Reply, index: u64| closed_at(reply, index.to_string().as_bytes(), 1);
        let (_, scanned) = reply.page();
        match self.kind {
            Kind::String => {
                let value = Value { start: reply.bytes(), bytes: length };
                value.render(Details::Expanded, || self.url(value, b"", 1, length))
            }
            Kind::Hash => {
                let rows = pairs(scanned).map(|[field, content]| [key(field.bytes()), closed(content)]);
                table("elements", [Name("Field"), Text("Value")], rows)
            }
            Kind::List => {
                let rows = reply.items().iter().zip(self.start()..).map(|(item, at)| [at.render(), at_index(item, at)]);
                table("elements", [Number("Index"), Text("Value")], rows)
            }
            Kind::Set => table("elements", [Text("Member")], scanned.iter().map(|member| [closed(member)])),
            Kind::SortedSet => {
                let rows = pairs(reply.items())
                    .zip(self.start()..)
                    .map(|([member, score], rank)| [preview(score.bytes()).render(), at_index(member, rank)]);
                table("elements", [Number("Score"), Text("Member")], rows)
            }
            Kind::Stream => {
                let fields = |id: &Reply, fields: &Reply| {
                    html! { @for [field, content] in pairs(fields.items()) { div.field { (key(field.bytes())) (closed_at(content, id.bytes(), 1)) } } }
                };
                let entries = reply.items().iter().flat_map(|entry| pairs(entry.items()));
                let rows = entries.map(|[id, content]| [key(id.bytes()), fields(id, content)]);
                table("elements", [Name("ID, newest first"), Text("Fields")], rows)
            }
        }
    }
}

fn pairs(items: &[Reply]) -> impl Iterator<Item = &[Reply; 2]> {
    items.as_chunks().0.iter()
}

/// The approximate size of one page of a collection.
const PAGE_BYTES: u64 = 256 << 10;
/// The largest request that a member can be set to accept.
const ELEMENT_BYTES_MAX: usize = 128 << 20;
