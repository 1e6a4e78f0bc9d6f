//! Pretty-prints JSON. It changes only the white space, so names keep their order and numbers all their digits.

use serde::de::IgnoredAny;
use triune_listener::escapes::is_hidden;

/// Indents an object or an array. Returns `None` for any other bytes, and if the result would be too long for a page.
pub(crate) fn pretty(bytes: &[u8]) -> Option<String> {
    if bytes.len() > BYTES_MAX {
        return None;
    }
    let json = str::from_utf8(bytes).ok()?.trim();
    if !json.starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(json).is_err() {
        return None;
    }

    let mut text = String::new();
    let mut depth = 0;
    let mut chars = json.chars();
    while let Some(char) = chars.next() {
        match char {
            '"' => copy_string(&mut chars, &mut text),
            '{' | '[' => {
                text.push(char);
                depth += 1;
                begin_line(depth, &mut text);
            }
            '}' | ']' => {
                depth -= 1;
                text.truncate(text.trim_end().len());
                // An empty object or array stays on its line.
                if !text.ends_with(['{', '[']) {
                    begin_line(depth, &mut text);
                }
                text.push(char);
            }
            ',' => {
                text.push(char);
                begin_line(depth, &mut text);
            }
            ':' => text.push_str(": "),
            _ if char.is_whitespace() => {}
            _ => text.push(char),
        }
        // Deep nesting makes the indentation far larger than the input.
        if text.len() > GROWTH_MAX * bytes.len().max(512) {
            return None;
        }
    }
    Some(text)
}

/// Copies a string whose opening quote was just read. It escapes hidden characters, which can disguise a text.
fn copy_string(chars: &mut impl Iterator<Item = char>, text: &mut String) {
    text.push('"');
    while let Some(char) = chars.next() {
        match char {
            '"' => break,
            '\\' => text.extend([char].into_iter().chain(chars.next())),
            _ if is_hidden(char) => text.push_str(&format!("\\u{:04x}", u32::from(char))),
            _ => text.push(char),
        }
    }
    text.push('"');
}

fn begin_line(depth: usize, text: &mut String) {
    text.push('\n');
    text.extend(std::iter::repeat_n("  ", depth));
}

/// The maximum size of the input.
pub(crate) const BYTES_MAX: usize = 64 << 10;
/// How many times as large the output may be.
const GROWTH_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_white_space_changes() {
        let json = r#" {"z":18446744073709551616.10,"a": [ ],"s":["{,\":\\", {}]}"#;
        let lines = [
            "{",
            r#"  "z": 18446744073709551616.10,"#,
            r#"  "a": [],"#,
            r#"  "s": ["#,
            r#"    "{,\":\\","#,
            "    {}",
            "  ]",
            "}",
        ];
        assert_eq!(pretty(json.as_bytes()).unwrap(), lines.join("\n"));
    }

    #[test]
    fn the_result_is_the_same_json() {
        let json = "[\"re\u{301}sume\u{301} नमस्ते ❤️\u{a0}\", \"\u{202e}\u{7f}\"]";
        let text = pretty(json.as_bytes()).unwrap();
        assert!(text.contains("re\u{301}sume\u{301} नमस्ते ❤️\u{a0}") && text.contains(r"\u202e\u007f"), "{text}");
        assert_eq!(
            serde_json::from_str::<Vec<String>>(&text).unwrap(),
            serde_json::from_str::<Vec<String>>(json).unwrap()
        );
        assert!(pretty(format!("[{}0]", r#"{"a":{"b":1}},"#.repeat(4_200)).as_bytes()).is_some());
    }

    #[test]
    fn other_bytes_and_deep_nesting_are_left_alone() {
        let deep = "[".repeat(30_000) + &"]".repeat(30_000);
        for bytes in [&b"12"[..], b"\"a\"", b"{\"a\":", b"[]]", b"[\"\xff\"]", deep.as_bytes()] {
            assert_eq!(pretty(bytes), None);
        }
    }
}
