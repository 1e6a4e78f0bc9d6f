//! Formats numbers, times and stored bytes for display. The results are plain text, which the templates escape.

use time::{Date, Month, OffsetDateTime};
use triune_listener::escapes::{escape, push_visible};

/// Groups the digits in threes.
pub(crate) fn count(number: impl Into<i128>) -> String {
    let mut text = number.into().to_string();
    let first_digit = usize::from(text.starts_with('-'));
    for at in (first_digit + 1..=text.len().saturating_sub(3)).rev().step_by(3) {
        text.insert(at, ',');
    }
    text
}

/// Formats a number with a noun that has a regular plural, as in `1 member` and `3 members`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a byte count, as in `20 KiB`.
pub fn size(bytes: u64) -> String {
    match bytes.checked_ilog2().unwrap_or(0) / 10 {
        0 => format!("{bytes} B"),
        1 => format!("{} KiB", bytes >> 10),
        2 => format!("{} MiB", bytes >> 20),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

/// Formats a rate or a time with about three digits, as in `0.25`, `12.5` and `1,250`.
pub(crate) fn decimal(number: impl Into<f64>) -> String {
    let number = number.into();
    let decimals = match number {
        99.95.. => return count(number.round() as i128),
        9.995.. => 1,
        0.1.. => 2,
        _ => 3,
    };
    format!("{number:.decimals$}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

pub(crate) fn duration(ms: u64) -> String {
    match ms / 1_000 {
        0..120 => format!("{:.1} s", ms as f64 / 1_000.0),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", count(seconds / 86_400)),
    }
}

/// Like [`duration`], for a time that is usually below a second.
pub(crate) fn delay(ms: u64) -> String {
    if ms < 1_000 { format!("{ms} ms") } else { duration(ms) }
}

/// Formats Unix time in ms as a date. A producer may send any timestamp, so one that is out of range is shown as a
/// number.
pub fn utc(ms: impl Into<i128>) -> String {
    let ms = ms.into();
    match OffsetDateTime::from_unix_timestamp_nanos(ms * 1_000_000) {
        Ok(at) if ms >= 0 => format!("{} {:02}:{:02}:{:02}", at.date(), at.hour(), at.minute(), at.second()),
        _ => ms.to_string(),
    }
}

/// Parses a time such as `2026-12-31T16:23` or `2026-12-31 16:23:24`, and returns it as Unix time in ms.
pub(crate) fn parse_utc(text: &str) -> Option<i64> {
    let (year, rest) = text.split_once('-')?;
    let numbers: Vec<u8> =
        rest.trim_end_matches('Z').split(['-', 'T', ' ', ':']).map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let (&[month, day, hour, minute], [] | [_]) = numbers.split_first_chunk()? else { return None };
    let second = numbers.get(4).copied().unwrap_or(0);
    let date = Date::from_calendar_date(year.parse().ok()?, Month::try_from(month).ok()?, day).ok()?;
    Some(date.with_hms(hour, minute, second).ok()?.assume_utc().unix_timestamp() * 1_000)
}

/// Shows the beginning of a name, such as a key, in the form that the console's search fields accept.
pub(crate) fn preview(bytes: &[u8]) -> String {
    let start = beginning(bytes, PREVIEW_BYTES_MAX);
    if start.len() < bytes.len() {
        format!("{}… ({})", escape(start), size(bytes.len() as u64))
    } else {
        escape(start)
    }
}

/// Returns at most `bytes_max` bytes, and does not split a character.
fn beginning(bytes: &[u8], bytes_max: usize) -> &[u8] {
    let is_inside_char = |at: &usize| bytes.get(*at).is_some_and(|byte| byte & 0xc0 == 0x80);
    let end = (bytes_max.saturating_sub(3)..=bytes_max).rev().find(|at| !is_inside_char(at)).unwrap_or(bytes_max);
    bytes.get(..end).unwrap_or(bytes)
}

/// Escapes the hidden characters of a text, such as those that reverse its direction. Line breaks and tabs stay.
pub(crate) fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        let stays = matches!(char, '\n' | '\t') || (char == '\r' && chars.peek() == Some(&'\n'));
        if stays { shown.push(char) } else { push_visible(&mut shown, char) }
    }
    shown
}

pub(crate) const PREVIEW_BYTES_MAX: usize = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        assert_eq!(
            [0, 999, 1_000, -100, -1_234_567].map(|number: i64| count(number)),
            ["0", "999", "1,000", "-100", "-1,234,567"]
        );
        assert_eq!([0, 1_023, 20_480, 1 << 21, 3 << 29].map(size), ["0 B", "1023 B", "20 KiB", "2 MiB", "1.5 GiB"]);
        assert_eq!(
            [0.0, 0.0254, 0.25, 10.0, 12.54, 99.99, 1_250.4].map(decimal),
            ["0", "0.025", "0.25", "10", "12.5", "100", "1,250"]
        );
    }

    #[test]
    fn any_timestamp_can_be_shown() {
        assert_eq!([86_461_000, -1, i64::MAX].map(utc), ["1970-01-02 00:01:01", "-1", "9223372036854775807"]);
    }

    #[test]
    fn a_time_is_read_with_or_without_seconds() {
        assert_eq!(["1970-01-02T00:01", "1970-01-02 00:01:01"].map(parse_utc), [Some(86_460_000), Some(86_461_000)]);
        for text in
            ["", "1970-01-02", "1970-02-30T00:00", "1970-01-02T24:00", "1970-01-02T00:00:00:00", "99999-1-1 0:0"]
        {
            assert_eq!(parse_utc(text), None, "{text}");
        }
    }

    #[test]
    fn invisible_characters_and_invalid_bytes_are_escaped() {
        assert_eq!(preview(&["\"é\n\u{202e}".as_bytes(), b"\xff"].concat()), r#""é\x0a\u{202e}\xff"#);
        assert!(preview(&[b'a'; 4_096]).ends_with("a… (4 KiB)"));
        assert_eq!(beginning("aéé".as_bytes(), 4), "aé".as_bytes());
        assert_eq!(visible("नमस्ते\n\u{202e}"), "नमस्ते\n\\u{202e}");
    }
}
