//! Redis' glob patterns: `*`, `?`, `[a-z]`, `[^a]` and `\`.
//!
//! `KEYS`, `SCAN`, `PSUBSCRIBE` and access rules all use [`glob_match`]. No pattern is malformed: a class without its
//! `]` runs to the end.

/// Tests `text` against `pattern` in O(pattern × text), without recursion.
pub(crate) fn glob_match(mut pattern: &[u8], mut text: &[u8]) -> bool {
    if text.is_empty() {
        return matches!(pattern, b"" | b"*");
    }
    // Only the last star needs another try: it can absorb whatever an earlier one could.
    // `retry` has the pattern after it, and the text from which that was last tried.
    let mut retry = None;
    while let [byte, tail @ ..] = text {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            retry = Some((rest, text));
        } else if let Some(rest) = match_byte(pattern, *byte) {
            pattern = rest;
            text = tail;
        } else if let Some((rest, [_, later @ ..])) = retry {
            pattern = rest;
            text = later;
            retry = Some((rest, later));
        } else {
            return false;
        }
    }
    pattern.iter().all(|&byte| byte == b'*')
}

/// Returns the rest of the pattern if its first token matches.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', class @ ..] => match_class(class, byte, false),
        [b'[', class @ ..] => match_class(class, byte, true),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Matches a byte against the class after `[`, and returns the pattern after `]`. `wanted` is false after `^`.
fn match_class(mut class: &[u8], byte: u8, wanted: bool) -> Option<&[u8]> {
    let mut found = false;
    loop {
        let (a, b, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (found == wanted).then_some(rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [a, b'-', b, rest @ ..] => (a, b, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        found |= (a.min(b)..=a.max(b)).contains(&&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_token_matches_and_rejects() {
        let cases = [("h?l*o", "hello", "hlo"), ("[^e]x", "ax", "ex"), ("[c-a]", "b", "d"), (r"\*", "*", "a")];
        for (pattern, yes, no) in cases.into_iter().chain([("*ab*c", "aabxcc", "aabxcd"), ("[ab", "b", "[")]) {
            assert!(glob_match(pattern.as_bytes(), yes.as_bytes()), "{pattern} {yes}");
            assert!(!glob_match(pattern.as_bytes(), no.as_bytes()), "{pattern} {no}");
        }
    }
}
