//! Splits an inline command, as typed into `telnet`, by the quoting rules of Redis' `sdssplitargs`.
//!
//! Words are separated by spaces. Double quotes allow escapes such as `\n` and `\x41`, and single quotes only `\'`. A
//! closing quote must end its word. The first line of a script is split in the same way.

use std::ops::Range;

use super::ProtocolError;

/// Appends the unquoted words to `text` and their positions to `words`. Fails for unbalanced quotes.
pub(crate) fn split(mut line: &[u8], text: &mut Vec<u8>, words: &mut Vec<Range<u32>>) -> Result<(), ProtocolError> {
    while let [first, rest @ ..] = line {
        if is_space(first) {
            line = rest;
        } else {
            let start = text.len() as u32;
            line = word(line, text).ok_or(ProtocolError::Quotes)?;
            words.push(start..text.len() as u32);
        }
    }
    Ok(())
}

/// Appends one word to `text`, and returns the rest of the line.
fn word<'a>(mut line: &'a [u8], text: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        match line {
            [] | [b' ' | b'\r' | b'\t', ..] => return Some(line),
            [quote @ (b'"' | b'\''), rest @ ..] => return quoted(*quote, rest, text),
            [byte, rest @ ..] => {
                text.push(*byte);
                line = rest;
            }
        }
    }
}

/// Appends the text up to the closing `quote`, and returns the rest of the line.
fn quoted<'a>(quote: u8, mut line: &'a [u8], text: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|value| value as u8);
    loop {
        let (byte, rest) = match (quote, line) {
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if hex(high).and(hex(low)).is_some() => {
                (hex(high)? << 4 | hex(low)?, rest)
            }
            (b'"', [b'\\', byte, rest @ ..]) | (_, [b'\\', byte @ b'\'', rest @ ..]) => (unescape(*byte), rest),
            (_, [byte, rest @ ..]) if *byte == quote => return rest.first().is_none_or(is_space).then_some(rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        text.push(byte);
        line = rest;
    }
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    }
}

fn is_space(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}
