//! Regular expressions that select topics or transactional ids. They come from clients, so their size is bounded.

use regex_lite::{Regex, RegexBuilder};

use crate::wire::ErrorCode;

/// A pattern in RE2's syntax, without Unicode classes. It must match a whole name.
#[derive(Debug)]
pub struct Pattern(Regex);

impl Pattern {
    /// Compiles the pattern.
    ///
    /// # Errors
    /// If it is not valid, needs more than 256 KiB, or has more than 255 capture groups.
    pub fn new(text: &str) -> Result<Self, ErrorCode> {
        let build = |text: &str| RegexBuilder::new(text).size_limit(256 << 10).build().ok();
        // The text is first compiled alone, because `a)|(b` is valid only within the anchors.
        let is_valid = build(text).is_some_and(|regex| regex.captures_len() <= CAPTURES_MAX);
        let anchored = if is_valid { build(&format!("^(?:{text})$")) } else { None };
        anchored.map(Self).ok_or(ErrorCode::INVALID_REGULAR_EXPRESSION)
    }

    /// Returns whether the whole name matches, in time proportional to its size times that of the pattern.
    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

/// Matching takes memory for each pair of a state and a capture group.
const CAPTURES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names_and_is_bounded() {
        let pattern = Pattern::new("(^a.*)|b").unwrap();
        assert_eq!(["ab", "b", "ba", "cb"].map(|name| pattern.matches(name)), [true, true, false, false]);
        assert!(["[", "a)|(b", "(a{999}){999}", &"(a)".repeat(256)].iter().all(|text| Pattern::new(text).is_err()));
    }
}
