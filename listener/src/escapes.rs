//! Shows the names that clients choose, which can be any bytes, as text that can be typed in again.
//!
//! Text in any script stays as it is, and so does a backslash. Only bytes that are not UTF-8 and [hidden](is_hidden)
//! characters are escaped, as `\xff`, `\x0a` or `\u{202e}`. A backslash that would read as such an escape is `\x5c`.

use std::fmt::Write as _;

/// Whether a character controls a terminal, or changes the order in which the text around it is shown.
pub fn is_hidden(char: char) -> bool {
    char.is_control()
        || matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Appends a character, or its escape if it is hidden.
pub fn push_visible(text: &mut String, char: char) {
    match char {
        _ if !is_hidden(char) => text.push(char),
        _ if char.is_ascii() => push_byte(text, char as u8),
        _ => text.extend(char.escape_unicode()),
    }
}

/// Returns a text that [`unescape`] turns into these bytes.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for (at, char) in chunk.valid().char_indices() {
            if char == '\\' && take_escape(chunk.valid().as_bytes().split_at(at).1).is_some() {
                push_byte(&mut text, b'\\');
            } else {
                push_visible(&mut text, char);
            }
        }
        for byte in chunk.invalid() {
            push_byte(&mut text, *byte);
        }
    }
    text
}

/// Reverses [`escape`]. Anything that it does not write as an escape stays, such as `\n` and `\x41`.
pub fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    while let Some((first, tail)) = text.split_first() {
        if let Some((escaped, rest)) = take_escape(text) {
            bytes.extend(escaped);
            text = rest;
        } else {
            bytes.push(*first);
            text = tail;
        }
    }
    bytes
}

/// Returns the bytes of the escape at the start of `text`, and the text after it.
fn take_escape(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    if let Some(rest) = text.strip_prefix(br"\x") {
        let (digits, rest) = rest.split_at_checked(2)?;
        let byte = u8::try_from(hex(digits)?).ok()?;
        return (!byte.is_ascii() || byte.is_ascii_control() || byte == b'\\').then(|| (vec![byte], rest));
    }
    let rest = text.strip_prefix(br"\u{")?;
    let (digits, rest) = rest.split_at(rest.iter().take(5).position(|byte| *byte == b'}')?);
    let char = char::from_u32(hex(digits)?).filter(|char| is_hidden(*char) && !char.is_ascii())?;
    Some((char.to_string().into_bytes(), rest.get(1..)?))
}

fn hex(digits: &[u8]) -> Option<u32> {
    digits.iter().try_fold(0, |number, digit| Some(number * 16 + char::from(*digit).to_digit(16)?))
}

fn push_byte(text: &mut String, byte: u8) {
    let _infallible = write!(text, "\\x{byte:02x}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_as_it_is() {
        for text in
            ["re\u{301}sume\u{301}", "नमस्ते", "❤️ 👩\u{200d}💻", "a\u{a0}b", r"App\Models\User", r#"C:\new\x41 "'"#]
        {
            assert_eq!(escape(text.as_bytes()), text);
            assert_eq!(unescape(text.as_bytes()), text.as_bytes());
        }
        assert_eq!(escape(&["a\n\u{202e}\\xff".as_bytes(), b"\xff"].concat()), r"a\x0a\u{202e}\x5cxff\xff");
    }

    #[test]
    fn any_bytes_can_be_typed_in_as_they_are_shown() {
        let pieces: [&[u8]; _] = [b"\\", b"x", b"5c", b"ff", b"u{", b"202e}", b"\xff", b"\n", "\u{202e}".as_bytes()];
        for number in 0..pieces.len().pow(5) {
            let bytes = (0..5).map(|place| pieces[number / pieces.len().pow(place) % pieces.len()]);
            let bytes = Vec::from_iter(bytes).concat();
            assert_eq!(unescape(escape(&bytes).as_bytes()), bytes);
        }
    }
}
