//! Lua's patterns (reference manual 5.1, section 5.4.1): `string.find`, `match`, `gmatch` and `gsub`.
//!
//! Lua's own matcher recurses without a limit and cannot be interrupted while it backtracks.
//!
//! [`Matcher`] follows the same algorithm, with a limit on its depth and a check for a stop every so many steps. A
//! class is one item that matches a byte, such as `x`, `%d` or `[a-z]`. A function that returns `Option<usize>` returns
//! where the match ends.

use std::ops::Range;

use mlua::{MultiValue, Result, Value};

use super::args::{Args, Native, one, type_name};
use super::{STEPS_PER_CHECK, check_buffer, check_stop, string};

pub(super) const FUNCTIONS: &[Native] = &[("find", find), ("match", first_match), ("gsub", substitute)];

struct Matcher<'a> {
    args: &'a Args<'a>,
    text: &'a [u8],
    captures: Vec<Capture>,
    depth: usize,
    /// The work since the last check for a stop.
    steps: usize,
}

/// The state of one pair of parentheses, with offsets in the text.
#[derive(Clone, Copy)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position(usize),
}

fn find(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let pattern = args.bytes(1)?;
    let mut matcher = Matcher::new(&args, &text);
    let from = start(&args, text.len())?;
    let is_plain = !matches!(args.get(3), Value::Nil | Value::Boolean(false))
        || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
    let found = if is_plain { matcher.search_plain(from, &pattern) } else { matcher.search_anchored(from, &pattern) };
    let Some(found) = found? else { return one(Value::Nil) };
    let bounds = [found.start + 1, found.end].map(|at| Ok(Value::Number(at as f64)));
    bounds.into_iter().chain((0..matcher.captures.len()).map(|index| matcher.capture(index, &found))).collect()
}

fn first_match(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let pattern = args.bytes(1)?;
    let mut matcher = Matcher::new(&args, &text);
    match matcher.search_anchored(start(&args, text.len())?, &pattern)? {
        Some(found) => matcher.results(&found),
        None => one(Value::Nil),
    }
}

/// One step of `gmatch`. Returns the offset for the next step, then the captures.
pub(super) fn next_match(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let pattern = args.bytes(1)?;
    let mut matcher = Matcher::new(&args, &text);
    let Some(found) = matcher.search(args.number(2)? as usize, &pattern)? else { return one(Value::Nil) };
    let mut results = matcher.results(&found)?;
    results.push_front(Value::Number(found.end.max(found.start + 1) as f64));
    Ok(results)
}

/// `string.gsub`.
fn substitute(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let pattern = args.bytes(1)?;
    let count_max = args.integer_or(3, i64::MAX)?.min(if pattern.starts_with(b"^") { 1 } else { i64::MAX });
    if !matches!(type_name(args.get(2)), "string" | "number" | "function" | "table") {
        return Err(args.invalid(2, "string/function/table expected"));
    }
    let mut matcher = Matcher::new(&args, &text);
    let mut out = Vec::new();
    let mut copied = 0;
    let mut from = 0;
    let mut count = 0;
    // A replacement function can call `gsub` again, and each level has its own `out`, outside Lua's limit on memory. So
    // a large `out` moves into a Lua string, which counts towards that limit.
    let mut earlier = Vec::new();
    while count < count_max
        && let Some(found) = matcher.search_anchored(from, &pattern)?
    {
        let replacement = matcher.replacement(&found)?;
        out.extend_from_slice(matcher.slice(copied..found.start));
        out.extend(replacement);
        if out.len() > CHUNK_BYTES {
            earlier.push(args.lua.create_string(std::mem::take(&mut out))?.as_bytes());
            check_buffer(args.lua, earlier.iter().map(|chunk| chunk.len()).sum())?;
        }
        copied = found.end;
        // After an empty match the search must move on.
        from = found.end.max(found.start + 1);
        count += 1;
    }
    let chunks = earlier.iter().map(|chunk| &**chunk);
    let whole = chunks.chain([&out, matcher.slice(copied..text.len())]).collect::<Vec<_>>().concat();
    Ok(MultiValue::from_vec(vec![string(args.lua, &whole)?, Value::Integer(count)]))
}

/// Converts the third argument, which counts from 1 or from the end, to an offset.
fn start(args: &Args<'_>, len: usize) -> Result<usize> {
    let position = args.integer_or(2, 1)?;
    Ok((position + if position < 0 { len as i64 } else { -1 }).clamp(0, len as i64) as usize)
}

impl<'a> Matcher<'a> {
    fn new(args: &'a Args<'a>, text: &'a [u8]) -> Self {
        Self { args, text, captures: Vec::new(), depth: 0, steps: 0 }
    }

    fn search_plain(&mut self, from: usize, needle: &[u8]) -> Result<Option<Range<usize>>> {
        for at in from..=self.text.len() {
            self.spend(needle.len() / 64 + 1)?;
            if self.slice(at..at + needle.len()) == needle {
                return Ok(Some(at..at + needle.len()));
            }
        }
        Ok(None)
    }

    /// Like [`Self::search`], but a leading `^` allows a match only at `from`.
    fn search_anchored(&mut self, from: usize, pattern: &[u8]) -> Result<Option<Range<usize>>> {
        let Some(rest) = pattern.strip_prefix(b"^") else { return self.search(from, pattern) };
        Ok(self.attempt(from, rest)?.map(|end| from..end))
    }

    fn search(&mut self, from: usize, pattern: &[u8]) -> Result<Option<Range<usize>>> {
        self.captures.clear();
        for at in from..=self.text.len() {
            if let Some(end) = self.attempt(at, pattern)? {
                return Ok(Some(at..end));
            }
        }
        Ok(None)
    }

    /// Returns the end of the match that begins at `at`. Without a match, the captures are as before.
    fn attempt(&mut self, at: usize, pattern: &[u8]) -> Result<Option<usize>> {
        if self.depth == DEPTH_MAX {
            return Err(self.args.error("pattern too complex"));
        }
        self.depth += 1;
        let end = self.items(at, pattern);
        self.depth -= 1;
        end
    }

    /// Matches the items of a pattern sequentially. It recurses only where it may have to backtrack.
    fn items(&mut self, mut at: usize, mut pattern: &[u8]) -> Result<Option<usize>> {
        loop {
            let (len, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), at, rest),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest),
                [b')', rest @ ..] => return self.close(at, rest),
                [b'%', b'b', opener, closer, rest @ ..] => (self.balanced(at, *opener, *closer)?, rest),
                [b'%', b'b', ..] => return Err(self.args.error("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.frontier(at, rest)?,
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.repeated_capture(at, *digit)?, rest),
                _ => match self.split_class(pattern)? {
                    (class, [b'*', rest @ ..]) => return self.longest(at, class, 0..usize::MAX, rest),
                    (class, [b'+', rest @ ..]) => return self.longest(at, class, 1..usize::MAX, rest),
                    (class, [b'?', rest @ ..]) => return self.longest(at, class, 0..2, rest),
                    (class, [b'-', rest @ ..]) => return self.shortest(at, class, rest),
                    (class, rest) => (self.accepts(at, class)?.then_some(1), rest),
                },
            };
            let Some(len) = len else { return Ok(None) };
            at += len;
            pattern = rest;
        }
    }

    /// Matches the class as often as `counts` allows, and then fewer times until `rest` matches too.
    fn longest(&mut self, at: usize, class: &[u8], counts: Range<usize>, rest: &[u8]) -> Result<Option<usize>> {
        let mut available = 0;
        while available + 1 < counts.end && self.accepts(at + available, class)? {
            available += 1;
        }
        for count in (counts.start..=available).rev() {
            if let Some(end) = self.attempt(at + count, rest)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(&mut self, mut at: usize, class: &[u8], rest: &[u8]) -> Result<Option<usize>> {
        loop {
            match self.attempt(at, rest)? {
                None if self.accepts(at, class)? => at += 1,
                end => return Ok(end),
            }
        }
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8]) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(self.args.error("too many captures"));
        }
        self.captures.push(capture);
        let end = self.attempt(at, rest)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    #[expect(clippy::indexing_slicing, reason = "an attempt removes only the captures that it has added")]
    fn close(&mut self, at: usize, rest: &[u8]) -> Result<Option<usize>> {
        let last_open = self.captures.iter().enumerate().rfind(|(_, capture)| matches!(capture, Capture::Open(_)));
        let Some((index, &Capture::Open(start))) = last_open else {
            return Err(self.args.error("invalid pattern capture"));
        };
        self.captures[index] = Capture::Closed(start, at);
        let end = self.attempt(at, rest)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// `%bxy`: returns the length of the text from `opener` to its matching `closer`.
    fn balanced(&mut self, at: usize, opener: u8, closer: u8) -> Result<Option<usize>> {
        let Some(inner) = self.slice(at..self.text.len()).strip_prefix(&[opener]) else { return Ok(None) };
        let mut level = 1;
        let mut last = None;
        for (offset, &byte) in inner.iter().enumerate() {
            level += if byte == closer { -1 } else { i64::from(byte == opener) };
            if level == 0 {
                last = Some(offset);
                break;
            }
        }
        self.spend(last.unwrap_or(inner.len()) + 1)?;
        Ok(last.map(|last| last + 2))
    }

    /// `%f[set]`: matches no bytes, where the text enters the set. Also returns the rest of the pattern.
    fn frontier<'p>(&mut self, at: usize, pattern: &'p [u8]) -> Result<(Option<usize>, &'p [u8])> {
        if !pattern.starts_with(b"[") {
            return Err(self.args.error("missing '[' after '%f' in pattern"));
        }
        let (class, rest) = self.split_class(pattern)?;
        let is_inside = |at| contains(class, self.text.get(at).copied().unwrap_or(0));
        Ok(((!is_inside(at.wrapping_sub(1)) && is_inside(at)).then_some(0), rest))
    }

    /// `%1` to `%9`: returns the length of an earlier capture if the text repeats it here.
    fn repeated_capture(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        let earlier = match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(&Capture::Closed(start, end)) => self.slice(start..end),
            Some(Capture::Position(_)) => return Ok(None),
            _ => return Err(self.args.error("invalid capture index")),
        };
        self.spend(earlier.len() + 1)?;
        Ok((self.slice(at..at + earlier.len()) == earlier).then_some(earlier.len()))
    }

    /// Splits off the first item of a pattern that is not empty, such as `x`, `%d` or `[a-z]`.
    fn split_class<'p>(&mut self, pattern: &'p [u8]) -> Result<(&'p [u8], &'p [u8])> {
        let mut len = if let [b'%', ..] | [b'[', b'^', ..] = pattern { 2 } else { 1 };
        while pattern.starts_with(b"[") {
            let byte = pattern.get(len).ok_or_else(|| self.args.error("malformed pattern (missing ']')"))?;
            len += 1 + usize::from(*byte == b'%');
            if pattern.get(len) == Some(&b']') {
                len += 1;
                break;
            }
        }
        self.spend(len)?;
        pattern.split_at_checked(len).ok_or_else(|| self.args.error("malformed pattern (ends with '%')"))
    }

    fn accepts(&mut self, at: usize, class: &[u8]) -> Result<bool> {
        self.spend(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| contains(class, *byte)))
    }

    fn spend(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps < STEPS_PER_CHECK as usize {
            return Ok(());
        }
        self.steps = 0;
        check_stop(self.args.lua)
    }

    fn results(&self, found: &Range<usize>) -> Result<MultiValue> {
        (0..self.captures.len().max(1)).map(|index| self.capture(index, found)).collect()
    }

    fn capture(&self, index: usize, found: &Range<usize>) -> Result<Value> {
        match self.captures.get(index) {
            Some(&Capture::Closed(start, end)) => string(self.args.lua, self.slice(start..end)),
            Some(&Capture::Position(at)) => Ok(Value::Number(at as f64 + 1.0)),
            Some(Capture::Open(_)) => Err(self.args.error("unfinished capture")),
            None if index == 0 => string(self.args.lua, self.slice(found.clone())),
            None => Err(self.args.error("invalid capture index")),
        }
    }

    fn replacement(&self, found: &Range<usize>) -> Result<Vec<u8>> {
        check_stop(self.args.lua)?;
        let value = match self.args.get(2) {
            Value::Function(function) => function.call(self.results(found)?)?,
            Value::Table(table) => table.get(self.capture(0, found)?)?,
            _ => return self.expand(&self.args.bytes(2)?, found),
        };
        if let Value::Nil | Value::Boolean(false) = value {
            Ok(self.slice(found.clone()).into())
        } else {
            self.bytes(value)
        }
    }

    fn expand(&self, mut template: &[u8], found: &Range<usize>) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        while let Some(&byte) = template.split_off_first() {
            if byte != b'%' {
                out.push(byte);
                continue;
            }
            match template.split_off_first().copied().unwrap_or(0) {
                b'0' => out.extend_from_slice(self.slice(found.clone())),
                digit @ b'1'..=b'9' => out.extend(self.bytes(self.capture((digit - b'1').into(), found)?)?),
                other => out.push(other),
            }
            check_buffer(self.args.lua, out.len())?;
        }
        Ok(out)
    }

    fn bytes(&self, value: Value) -> Result<Vec<u8>> {
        let kind = type_name(&value);
        let text = self.args.lua.coerce_string(value)?;
        Ok(text.ok_or_else(|| self.args.error(&format!("invalid replacement value (a {kind})")))?.as_bytes().to_vec())
    }

    /// Empty if the range exceeds the text.
    fn slice(&self, range: Range<usize>) -> &'a [u8] {
        self.text.get(range).unwrap_or_default()
    }
}

fn contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'[', b'^', set @ .., b']'] => !set_contains(set, byte),
        [b'[', set @ .., b']'] | set => set_contains(set, byte),
    }
}

fn set_contains(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (is_found, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (is_named_by(*letter, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [single, rest @ ..] => (*single == byte, rest),
        };
        if is_found {
            return true;
        }
        set = rest;
    }
}

/// Whether the byte is in a class such as `%d`. An upper-case letter names the complement.
fn is_named_by(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member == letter.is_ascii_lowercase()
}

/// The limit of Lua 5.2 and later.
const DEPTH_MAX: usize = 200;
const CAPTURES_MAX: usize = 32;
const CHUNK_BYTES: usize = 256 << 10;
