//! Renders a stored value as JSON, as text or as a hex dump. A page has a bounded part, and a link to the whole.

use std::fmt::Write as _;

use maud::{Markup, html};

use crate::json;
use crate::text::{count, visible};

/// A value, of which only the beginning may have been read.
#[derive(Clone, Copy)]
pub(crate) struct Value<'a> {
    pub(crate) start: &'a [u8],
    /// The length of the whole value.
    pub(crate) bytes: u64,
}

/// The initial state of a value that does not fit on one line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Details {
    Collapsed,
    Expanded,
}

impl<'a> Value<'a> {
    /// How much of a value [`Self::render`] can show.
    pub(crate) const SHOWN_BYTES_MAX: usize = json::BYTES_MAX;
    /// How much of it [`Self::line`] shows.
    pub(crate) const LINE_BYTES_MAX: usize = 160;

    pub(crate) const fn of(bytes: &'a [u8]) -> Self {
        Self { start: bytes, bytes: bytes.len() as u64 }
    }

    /// Renders one line, which expands if the value is JSON, is long or has several lines. `url` leads to the whole value.
    pub(crate) fn render(self, details: Details, url: impl FnOnce() -> String) -> Markup {
        let line = html! { code { (self.line()) } };
        let (body, shown_bytes) = match self.text() {
            _ if let Some(json) = json::pretty(self.start).filter(|_| self.is_whole()) => {
                (html! { pre { (json) } }, self.start.len())
            }
            Some(text) if self.is_whole() && text.len() <= Self::LINE_BYTES_MAX && !text.contains('\n') => return line,
            Some(text) => {
                let shown = text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX)).0;
                // A browser drops a line break that directly follows `<pre>`.
                (html! { pre.wrapped { "\n" (visible(shown)) } }, shown.len())
            }
            None => {
                let shown = self.start.get(..DUMP_BYTES_MAX).unwrap_or(self.start);
                (html! { pre { (hex_dump(shown)) } }, shown.len())
            }
        };
        html! {
            details open[details == Details::Expanded] {
                summary { (line) }
                (body)
                @if (shown_bytes as u64) < self.bytes {
                    p.dim { "The first " (count(shown_bytes as u64)) " of " (count(self.bytes)) " bytes. " a href=(url()) { "Open the whole value" } }
                }
            }
        }
    }

    /// Returns the beginning of the value, on one line.
    pub(crate) fn line(self) -> String {
        let (line, shown_bytes) = if let Some(text) = self.text() {
            let shown = text.split_at(text.floor_char_boundary(Self::LINE_BYTES_MAX)).0;
            (visible(shown).replace("\r\n", " ").replace('\n', " "), shown.len())
        } else {
            let shown = self.start.get(..DUMP_LINE_BYTES).unwrap_or(self.start);
            (format!("binary: {}", hex(shown)), shown.len())
        };
        if (shown_bytes as u64) < self.bytes { format!("{line}… ({} bytes)", count(self.bytes)) } else { line }
    }

    /// Returns `None` for a binary value: one that is not UTF-8, or has control characters that texts and logs do not.
    pub(crate) fn text(self) -> Option<&'a str> {
        let text = match str::from_utf8(self.start) {
            Ok(text) => text,
            // The beginning of a text can end inside a character.
            Err(error) if error.error_len().is_none() && !self.is_whole() => self.start.utf8_chunks().next()?.valid(),
            Err(_) => return None,
        };
        text.bytes().all(|byte| byte >= b' ' || matches!(byte, b'\n' | b'\r' | b'\t' | 0x1b)).then_some(text)
    }

    const fn is_whole(self) -> bool {
        self.start.len() as u64 >= self.bytes
    }
}

/// Formats bytes as `hexdump -C` does.
fn hex_dump(bytes: &[u8]) -> String {
    let mut dump = String::new();
    for (number, row) in bytes.chunks(DUMP_LINE_BYTES).enumerate() {
        let chars =
            String::from_iter(row.iter().map(|byte| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' }));
        let _infallible = writeln!(dump, "{:08x}  {:<47}  |{chars}|", number * DUMP_LINE_BYTES, hex(row));
    }
    dump
}

fn hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(" ")
}

/// How much a page shows of a text that is not JSON.
const TEXT_BYTES_MAX: usize = 16 << 10;
const DUMP_BYTES_MAX: usize = 2 << 10;
const DUMP_LINE_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn html(value: Value<'_>) -> String {
        value.render(Details::Collapsed, || "whole".into()).into_string()
    }

    #[test]
    fn a_short_text_is_shown_as_it_is() {
        for text in ["re\u{301}sume\u{301}", "नमस्ते", "❤️", "a\u{a0}b", r"App\Models\User", r"\xdeadbeef"]
        {
            assert_eq!(html(Value::of(text.as_bytes())), format!("<code>{text}</code>"));
        }
        assert_eq!(Value::of("a\u{202e}\x1b[0m".as_bytes()).line(), r"a\u{202e}\x1b[0m");
        assert_eq!(html(Value::of(b"a\tpaid\r")), "<code>a\tpaid\\x0d</code>");
        assert_eq!(Value::of(b"a\r\nb\nc").line(), "a b c");
    }

    #[test]
    fn a_binary_value_is_a_hex_dump() {
        let page = html(Value::of(b"\0\x01\xffab"));
        assert!(page.contains("binary: 00 01 ff 61 62") && page.contains("00000000  00 01 ff 61 62 "), "{page}");
        assert!(page.contains("|...ab|") && !page.contains("whole"), "{page}");
    }

    #[test]
    fn the_beginning_of_a_value_has_its_true_size_and_a_link() {
        let text = "é".repeat(20_000);
        let page = html(Value { start: &text.as_bytes()[..30_001], bytes: 990_000 });
        assert!(page.contains("é… (990,000 bytes)") && page.contains("The first 16,384 of 990,000 bytes"), "{page}");
        assert!(page.contains(r#"href="whole""#));
    }
}
