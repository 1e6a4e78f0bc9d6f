//! Keeps the names that clients choose from controlling an operator's terminal.

/// Escapes all control characters, also line breaks. The form is that of JSON, so JSON stays valid.
pub(crate) fn printable(text: &str) -> String {
    escape(text, char::is_control)
}

/// Like [`printable`], but keeps line breaks and tabs.
pub(crate) fn printable_lines(text: &str) -> String {
    escape(text, |c| c.is_control() && !matches!(c, '\n' | '\t'))
}

fn escape(text: &str, is_unsafe: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(printable("é\x1b[2J\u{9b}\r\n"), r"é\u001b[2J\u009b\u000d\u000a");
        assert_eq!(printable_lines("a\n\tb\x07"), "a\n\tb\\u0007");
    }
}
