//! Shared page components: tables, stats, and stored keys and values. `console.css` styles them.

use maud::{Markup, Render, html};

use crate::json;
use crate::text::{excerpt, preview};

/// A column of a [`table`], with its heading.
#[derive(Clone, Copy)]
pub(crate) enum Column<'a> {
    /// A name, a time or a word. It is never broken across lines.
    Name(&'a str),
    /// Right-aligned.
    Number(&'a str),
    /// It takes the remaining width, and may have several lines.
    Text(&'a str),
}

/// A row of a [`table`].
pub(crate) struct Row<const N: usize> {
    pub(crate) cells: [Markup; N],
    /// Whether the row is highlighted as a problem.
    pub(crate) is_bad: bool,
}

impl Column<'_> {
    const fn heading_and_class(&self) -> (&str, &'static str) {
        match *self {
            Self::Name(heading) => (heading, "name"),
            Self::Number(heading) => (heading, "number"),
            Self::Text(heading) => (heading, "text"),
        }
    }
}

impl<const N: usize> From<[Markup; N]> for Row<N> {
    fn from(cells: [Markup; N]) -> Self {
        Self { cells, is_bad: false }
    }
}

/// Renders a table, or nothing if it has no rows. On a phone each row becomes a card, so each cell carries its heading.
pub(crate) fn table<const N: usize>(
    id: &str,
    columns: [Column<'_>; N],
    rows: impl IntoIterator<Item = impl Into<Row<N>>>,
) -> Markup {
    let columns = columns.each_ref().map(Column::heading_and_class);
    let mut rows = rows.into_iter().map(Into::into).peekable();
    html! {
        @if rows.peek().is_some() {
            div.table {
                table id=(id) {
                    thead { tr { @for (heading, class) in columns { th class=(class) { (heading) } } } }
                    @for Row { cells, is_bad } in rows {
                        tr.bad[is_bad] {
                            @for ((heading, class), cell) in columns.iter().zip(cells) {
                                td class=(class) data-label=(heading) { (cell) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the key stats of a page side by side, each with its label.
pub(crate) fn stats<'a>(stats: impl IntoIterator<Item = (&'a str, String)>) -> Markup {
    html! { dl.figures { @for (label, stat) in stats { div { dt { (label) } dd { (stat) } } } } }
}

/// Renders a cell that may have nothing to show.
pub(crate) fn optional(content: Option<impl Render>) -> Markup {
    html! { @if let Some(content) = content { (content) } }
}

/// Renders a key or another name that a client has chosen. It stays on one line, and scrolls if it is too long.
pub(crate) fn key(bytes: &[u8]) -> Markup {
    escaped_key(&preview(bytes))
}

/// Like [`key`], for a name whose invisible characters are escaped already.
pub(crate) fn escaped_key(text: &str) -> Markup {
    html! { code.key { (text) } }
}

/// The initial state of a [`value`] that does not fit on one line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Details {
    Collapsed,
    Expanded,
}

/// Renders a stored value. JSON or a long value shows a preview that expands to the formatted value.
pub(crate) fn value(bytes: &[u8], details: Details) -> Markup {
    let whole = match json::pretty(bytes) {
        Some(json) => Some(html! { pre { (json) } }),
        None if bytes.len() > LINE_BYTES_MAX => Some(html! { pre.wrapped { (excerpt(bytes, VALUE_BYTES_MAX)) } }),
        None => None,
    };
    let line = html! { code { (excerpt(bytes, LINE_BYTES_MAX)) } };
    html! {
        @if let Some(whole) = whole { details open[details == Details::Expanded] { summary { (line) } (whole) } } @else { (line) }
    }
}

const LINE_BYTES_MAX: usize = 160;
/// How much a page shows of a value that is not JSON.
const VALUE_BYTES_MAX: usize = 16 << 10;
