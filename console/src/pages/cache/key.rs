//! Shows one cache key: its type, memory and expiry, and its value or a page of its elements.

use maud::{Markup, Render as _, html};
use triune_cache::internal::service::Reply;

use super::connection::Connection;
use crate::blocking::blocking;
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{Details, key, stats, table, value};
use crate::pages::request::{Failure, PageRequest, ROWS_MAX};
use crate::text::{count, duration, preview, size};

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
    kind: Kind,
    /// An index, or the cursor of a hash or a set. A stream always shows its newest entries.
    from: u64,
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

    // Large elements come in shorter pages.
    let element_bytes = bytes.number().unwrap_or(0).cast_unsigned() / length.max(1);
    let elements = (PAGE_BYTES / element_bytes.max(1)).clamp(1, ROWS_MAX as u64);
    let part = Part { kind, from: request.number("from").unwrap_or(0), count: elements };
    let reply = part.read(cache, name).await?;
    let next = part.next(&reply, length);
    let content = blocking(move || part.render(&reply)).await;
    Ok(html! {
        h2 { (key(name)) }
        (stats([
            ("Type", kind_name),
            (if matches!(kind, Kind::String) { "Bytes" } else { "Elements" }, count(length)),
            ("Memory", memory(&bytes)),
            ("Expires", expiry(&ttl_ms)),
        ]))
        (content)
        @if let Some(next) = next { p.pager { a href=(request.link_with("from", next.to_string())) { "Next" } } }
    })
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
    async fn read(&self, cache: &mut Connection, name: &[u8]) -> Result<Reply, Failure> {
        let [from, last, count] = [self.from, self.end() - 1, self.count].map(|number| number.to_string().into_bytes());
        let command: &[&[u8]] = match self.kind {
            Kind::String => &[b"GETRANGE", name, b"0", b"65535"],
            Kind::Hash => &[b"HSCAN", name, &from, b"COUNT", &count],
            Kind::List => &[b"LRANGE", name, &from, &last],
            Kind::Set => &[b"SSCAN", name, &from, b"COUNT", &count],
            Kind::SortedSet => &[b"ZRANGE", name, &from, &last, b"WITHSCORES"],
            Kind::Stream => &[b"XREVRANGE", name, b"+", b"-", b"COUNT", &count],
        };
        cache.call(command).await
    }

    const fn end(&self) -> u64 {
        self.from.saturating_add(self.count)
    }

    /// Returns where the next page begins, if there is one.
    fn next(&self, reply: &Reply, length: u64) -> Option<u64> {
        match self.kind {
            Kind::Hash | Kind::Set => reply.page().0,
            Kind::List | Kind::SortedSet => Some(self.end()).filter(|end| *end < length),
            Kind::String | Kind::Stream => None,
        }
    }

    fn render(&self, reply: &Reply) -> Markup {
        let closed = |reply: &Reply| value(reply.bytes(), Details::Collapsed);
        let (_, scanned) = reply.page();
        match self.kind {
            Kind::String => value(reply.bytes(), Details::Expanded),
            Kind::Hash => {
                let rows = pairs(scanned).map(|[field, content]| [key(field.bytes()), closed(content)]);
                table("elements", [Name("Field"), Text("Value")], rows)
            }
            Kind::List => {
                let rows = reply.items().iter().zip(self.from..).map(|(item, index)| [index.render(), closed(item)]);
                table("elements", [Number("Index"), Text("Value")], rows)
            }
            Kind::Set => table("elements", [Text("Member")], scanned.iter().map(|member| [closed(member)])),
            Kind::SortedSet => {
                let rows =
                    pairs(reply.items()).map(|[member, score]| [preview(score.bytes()).render(), closed(member)]);
                table("elements", [Number("Score"), Text("Member")], rows)
            }
            Kind::Stream => {
                let fields = |fields: &Reply| {
                    html! { @for [field, content] in pairs(fields.items()) { div.field { (key(field.bytes())) (closed(content)) } } }
                };
                let entries = reply.items().iter().flat_map(|entry| pairs(entry.items()));
                let rows = entries.map(|[id, content]| [key(id.bytes()), fields(content)]);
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
