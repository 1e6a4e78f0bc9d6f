//! Estimates the size of text. An SVG document cannot measure or wrap its text, and the reader's font is unknown.

/// The distance between two lines of text, in pixels.
pub(super) const LINE_HEIGHT: i32 = 16;

/// Text that is broken into lines.
#[derive(Clone, Debug)]
pub(super) struct Lines(pub(super) Vec<String>);

impl Lines {
    /// Breaks `text` into lines of at most `width_max` pixels: after a comma or semicolon if that is enough, else at a
    /// space, and else anywhere.
    pub(super) fn wrap(text: &str, width_max: i32) -> Self {
        let mut lines = Vec::new();
        let mut line = String::new();
        let fits = |clause: &str| width(clause) <= width_max;
        let clauses = text.split_inclusive(", ").flat_map(|part| part.split_inclusive("; ")).map(str::trim);
        let words = clauses.flat_map(|clause| clause.split(move |letter| letter == ' ' && !fits(clause)));
        for word in words.filter(|word| !word.is_empty()) {
            if !line.is_empty() && width(&format!("{line} {word}")) > width_max {
                lines.push(std::mem::take(&mut line));
            }
            if !line.is_empty() {
                line.push(' ');
            }
            for letter in word.chars() {
                if width(&format!("{line}{letter}")) > width_max {
                    lines.push(std::mem::take(&mut line));
                }
                line.push(letter);
            }
        }
        lines.push(line);
        Self(lines)
    }

    pub(super) fn width(&self) -> i32 {
        self.0.iter().map(|line| width(line)).max().unwrap_or(0)
    }

    pub(super) fn height(&self) -> i32 {
        self.0.len() as i32 * LINE_HEIGHT
    }
}

/// The width of `text` in Helvetica or Arial of 13 pixels, rounded up.
pub(super) fn width(text: &str) -> i32 {
    let tenths = text.chars().map(|letter| match letter {
        'i' | 'j' | 'l' | '|' | '\'' => 32,
        ' ' | '.' | ',' | ':' | ';' | '/' | '[' | ']' | 'f' | 't' | 'I' => 38,
        '(' | ')' | '-' | 'r' => 45,
        'm' | 'M' => 110,
        'w' | 'A'..='V' | 'X'..='Z' => 96,
        'W' | '@' | '%' => 132,
        _ if letter.is_ascii() => 74,
        _ => 132,
    });
    (tenths.sum::<i32>() + 9) / 10
}
