//! Regular expressions that select topics or transactional ids.

use regex_lite::{Regex, RegexBuilder};

use crate::wire::ErrorCode;

/// A pattern in RE2's syntax, without Unicode classes. It must match a whole name.
#[derive(Debug)]
pub struct Pattern(Regex);

impl Pattern {
    /// Compiles the pattern.
    ///
    /// # Errors
    /// If it is not valid, or needs more than 256 KiB.
    pub fn new(text: &str) -> Result<Self, ErrorCode> {
        let build = |text: &str| RegexBuilder::new(text).size_limit(256 << 10).build().ok();
        // `a)|(b` is valid only within the anchors. Matching takes memory for each pair of a state and a group.
        let alone = build(text).filter(|regex| regex.captures_len() <= GROUPS_MAX);
        alone.and_then(|_| build(&format!("^(?:{text})$"))).map(Self).ok_or(ErrorCode::INVALID_REGULAR_EXPRESSION)
    }

    /// Takes time in proportion to the size of the name times that of the pattern.
    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

const GROUPS_MAX: usize = 256;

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
