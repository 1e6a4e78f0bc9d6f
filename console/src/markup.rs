//! Shared page components: tables, stats and keys. `console.css` styles them.

use maud::{Markup, Render, html};

use crate::text::{preview, visible};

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

/// One of the large values at the top of a page.
pub(crate) struct Figure<'a> {
    pub(crate) label: &'a str,
    pub(crate) value: String,
    pub(crate) tone: Tone,
    /// A sentence or two below the value.
    pub(crate) note: Option<Markup>,
}

/// The colour of a [`Figure`], in the order of urgency. Its words must say the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    /// There is nothing to measure.
    Absent,
    Plain,
    Good,
    Warning,
    Bad,
}

/// Renders figures side by side.
pub(crate) fn figures<'a>(figures: impl IntoIterator<Item = Figure<'a>>) -> Markup {
    let class = |tone| match tone {
        Tone::Absent => Some("absent"),
        Tone::Plain => None,
        Tone::Good => Some("good"),
        Tone::Warning => Some("warning"),
        Tone::Bad => Some("bad"),
    };
    html! {
        dl.figures {
            @for Figure { label, value, tone, note } in figures {
                div class=[class(tone)] { dt { (label) } dd { (value) } @if let Some(note) = note { dd.note { (note) } } }
            }
        }
    }
}

/// Renders [`figures`] that have only a label and a value.
pub(crate) fn stats<'a>(stats: impl IntoIterator<Item = (&'a str, String)>) -> Markup {
    figures(stats.into_iter().map(|(label, value)| Figure { label, value, tone: Tone::Plain, note: None }))
}

/// Renders a message that terminals show too. What it has in backticks becomes code.
pub(crate) fn prose(message: &str) -> Markup {
    let message = visible(message);
    html! { @for (place, part) in message.split('`').enumerate() { @if place % 2 == 1 { code { (part) } } @else { (part) } } }
}

/// Renders the escaped name of a user or a client. A long one is shortened, and shown in full under the pointer.
pub(crate) fn short_name(name: &str) -> Markup {
    html! { code.short title=(name) { (name) } }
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
