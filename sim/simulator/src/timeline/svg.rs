//! Writes a [`Picture`] as an SVG document with a legend. The colours are those of the book's drawings.

use super::layout::{Arrow, Fate, Label, LabelKind, Line, LineKind, MARGIN, Picture, Point, Rect};
use super::measure::{self, LINE_HEIGHT};

const STYLE: &str = r#"<style>
  svg { --paper: #fff; --ink: #1f2328; --dim: #59636e; --lane: #b4b9c0; --box: #f1f3f5; --leader: #3b82c4;
    --role: #d6e8ff; --write: #ffe3c7; --decision: #d3f2d9; --bad: #c4222e; --fault: #ffe5e3 }
  @media (prefers-color-scheme: dark) {
    svg { --paper: #161b22; --ink: #e6edf3; --dim: #a3adb8; --lane: #59636e; --box: #262d36; --leader: #58a6ff;
      --role: #1c3f6e; --write: #63391a; --decision: #1b4a2b; --bad: #ff8880; --fault: #4a1d1f }
  }
  text { font: 13px Helvetica, Arial, sans-serif; fill: var(--ink); text-anchor: middle }
  text.title { font-size: 16px; font-weight: bold } text.heading { font-weight: bold }
  text.time { font-size: 11px; fill: var(--dim) } text.legend { fill: var(--dim); text-anchor: start }
  text.note, text.caption { font-style: italic } text.fault, text.network, text.violation { fill: var(--bad) }
  text.message { paint-order: stroke; stroke: var(--paper); stroke-width: 6; stroke-linejoin: round }
  rect { fill: var(--paper) } rect.heading, rect.caption { fill: var(--box) } rect.network { fill: var(--fault) }
  rect.heading, rect.role, rect.write, rect.decision { stroke: var(--dim) } rect.note { stroke: var(--lane) }
  rect.role { fill: var(--role) } rect.write { fill: var(--write) } rect.decision { fill: var(--decision) }
  rect.fault, rect.violation { fill: var(--fault); stroke: var(--bad) } rect.violation { stroke-width: 2 }
  path { fill: none; stroke: var(--dim); stroke-width: 1.2 } circle, #tip path { fill: var(--dim) }
  .up { stroke: var(--lane); stroke-width: 2 } .leading { stroke: var(--leader); stroke-width: 5 }
  .down { stroke: var(--lane); stroke-width: 2; stroke-dasharray: 2 6 }
  .partition { stroke: var(--bad); stroke-width: 2; stroke-dasharray: 9 5 }
  .received, .transit { marker-end: url(#tip) } .transit { stroke-dasharray: 4 3 }
  .lost { stroke-dasharray: 4 3; marker-end: url(#cross) } #cross path { stroke: var(--bad); stroke-width: 2 }
</style>
<marker id="tip" viewBox="0 0 10 8" refX="10" refY="4" markerWidth="8" markerHeight="7" orient="auto"><path d="M1 1 9 4 1 7z"/></marker>
<marker id="cross" viewBox="0 0 10 10" refX="5" refY="5" markerWidth="9" markerHeight="9"><path d="M1 1 9 9M1 9 9 1"/></marker>"#;

/// The height of a row of the legend.
const LEGEND_ROW: i32 = 22;

pub(super) fn document(title: &str, picture: &Picture) -> String {
    let (legend, bottom) = legend(picture);
    let (width, height) = (picture.width, bottom + MARGIN);
    let size = format!(r#"width="{width}" height="{height}""#);

    let mut elements = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}" role="img">"#),
        format!("<title>{}</title>", escape(title)),
        STYLE.to_owned(),
        format!("<rect {size}/>"),
    ];
    elements.extend(picture.lines.iter().map(line));
    elements.extend(picture.arrows.iter().map(arrow));
    elements.extend(picture.labels.iter().filter_map(|label| frame(label.kind, label.rect)));
    elements.extend(picture.labels.iter().flat_map(text));
    elements.extend(legend);
    elements.push("</svg>\n".to_owned());
    elements.join("\n")
}

fn line(line: &Line) -> String {
    let Point { x, y } = line.top;
    format!(r#"<path d="M{x} {y}V{}" class="{}"/>"#, line.bottom, line_class(line.kind))
}

fn arrow(arrow: &Arrow) -> String {
    let Arrow { from, to, fate } = arrow;
    // A message to the sender's own node would be hidden by its lane, so it makes a loop.
    let bend = if from.x == to.x { format!("C{0} {1} {0} {2} ", from.x + 36, from.y, to.y) } else { "L".to_owned() };
    let dot = format!(r#"<circle cx="{}" cy="{}" r="2.5"/>"#, from.x, from.y);
    format!(r#"{dot}<path d="M{} {}{bend}{} {}" class="{}"/>"#, from.x, from.y, to.x, to.y, arrow_class(*fate))
}

/// The box around a label, if its kind has one.
fn frame(kind: LabelKind, rect: Rect) -> Option<String> {
    let radius = match kind {
        LabelKind::Title | LabelKind::Time | LabelKind::Message => return None,
        // These three also differ in shape, for readers who cannot tell their colours apart.
        LabelKind::ForcedWrite => 0,
        LabelKind::Decision => 10,
        _ => 4,
    };
    let Rect { x, y, width, height } = rect;
    let class = label_class(kind);
    Some(format!(r#"<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="{radius}" class="{class}"/>"#))
}

fn text(label: &Label) -> impl Iterator<Item = String> {
    let x = label.rect.x + label.rect.width / 2;
    let baseline = label.rect.y + (label.rect.height - label.text.height()) / 2 + 12;
    let class = label_class(label.kind);
    label.text.0.iter().zip(0..).map(move |(line, row)| {
        format!(r#"<text x="{x}" y="{}" class="{class}">{}</text>"#, baseline + row * LINE_HEIGHT, escape(line))
    })
}

/// A symbol that the legend explains.
#[derive(Clone, Copy)]
enum Symbol {
    Arrow(Fate),
    Box(LabelKind),
    Line(LineKind),
}

/// Explains the symbols that the picture uses, in rows below it. Also returns where the last row ends.
fn legend(picture: &Picture) -> (Vec<String>, i32) {
    const SAMPLE_WIDTH: i32 = 24;
    let symbols = [
        (Symbol::Arrow(Fate::Received), "message"),
        (Symbol::Arrow(Fate::Lost), "lost"),
        (Symbol::Arrow(Fate::InTransit), "in transit"),
        (Symbol::Box(LabelKind::ForcedWrite), "forced write"),
        (Symbol::Box(LabelKind::Decision), "decision"),
        (Symbol::Box(LabelKind::Role), "role"),
        (Symbol::Line(LineKind::Leading), "leads"),
        (Symbol::Line(LineKind::Down), "down"),
        (Symbol::Line(LineKind::Partition), "partition"),
    ];
    let is_used = |symbol: Symbol| match symbol {
        Symbol::Arrow(fate) => picture.arrows.iter().any(|arrow| arrow.fate == fate),
        Symbol::Box(kind) => picture.labels.iter().any(|label| label.kind == kind),
        Symbol::Line(kind) => picture.lines.iter().any(|line| line.kind == kind),
    };

    let mut elements = Vec::new();
    let (mut x, mut y) = (MARGIN, picture.height + LEGEND_ROW);
    for (symbol, name) in symbols.into_iter().filter(|(symbol, _)| is_used(*symbol)) {
        let width = SAMPLE_WIDTH + 10 + measure::width(name);
        if x + width > picture.width - MARGIN {
            (x, y) = (MARGIN, y + LEGEND_ROW);
        }
        elements.extend(match symbol {
            Symbol::Arrow(fate) => {
                Some(arrow(&Arrow { fate, from: Point { x, y }, to: Point { x: x + SAMPLE_WIDTH, y } }))
            }
            Symbol::Box(kind) => frame(kind, Rect { x, y: y - 7, width: SAMPLE_WIDTH, height: 14 }),
            Symbol::Line(kind) => {
                Some(line(&Line { kind, top: Point { x: x + SAMPLE_WIDTH - 4, y: y - 9 }, bottom: y + 9 }))
            }
        });
        elements.push(format!(r#"<text x="{}" y="{}" class="legend">{name}</text>"#, x + SAMPLE_WIDTH + 10, y + 4));
        x += width + 16;
    }
    (elements, y + LEGEND_ROW / 2)
}

const fn line_class(kind: LineKind) -> &'static str {
    match kind {
        LineKind::Up => "up",
        LineKind::Leading => "leading",
        LineKind::Down => "down",
        LineKind::Partition => "partition",
    }
}

const fn arrow_class(fate: Fate) -> &'static str {
    match fate {
        Fate::Received => "received",
        Fate::Lost => "lost",
        Fate::InTransit => "transit",
    }
}

const fn label_class(kind: LabelKind) -> &'static str {
    match kind {
        LabelKind::Title => "title",
        LabelKind::Heading => "heading",
        LabelKind::Time => "time",
        LabelKind::Message => "message",
        LabelKind::Role => "role",
        LabelKind::ForcedWrite => "write",
        LabelKind::Decision => "decision",
        LabelKind::Fault => "fault",
        LabelKind::Note => "note",
        LabelKind::Caption => "caption",
        LabelKind::Network => "network",
        LabelKind::Violation => "violation",
    }
}

/// Makes `text` valid as the content of an XML element, which cannot contain control characters.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace(char::is_control, " ")
}
