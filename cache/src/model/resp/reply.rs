//! Reads RESP2 replies, for the typed client, the console, and imports and exports.
//!
//! The input may be split anywhere, and each byte is read once. It need not be trusted: memory grows with the bytes
//! that arrive, not with the lengths that they announce.

use std::mem;

use crate::model::number::parse_int;

/// A reply in RESP2.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// A null string or a null array.
    Null,
    /// A count, or another integer.
    Int(i64),
    /// A simple string or a bulk string.
    Text(Vec<u8>),
    /// An error, without the leading `-`.
    Error(String),
    /// Replies of any types.
    Array(Vec<Self>),
}

/// The part of a reply that has arrived so far.
#[derive(Debug, Default)]
pub(crate) struct ReplyParser {
    line: Vec<u8>,
    /// An incomplete bulk string, and its length with the line break.
    string: Option<(Vec<u8>, usize)>,
    /// The incomplete arrays and their lengths, outermost first.
    arrays: Vec<(Vec<Reply>, usize)>,
}

/// The input is not RESP2. Close the connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the reply is not in the Redis protocol")]
pub(crate) struct MalformedReply;

impl Reply {
    /// Returns nothing unless this is a string.
    pub fn bytes(&self) -> &[u8] {
        if let Self::Text(text) = self { text } else { &[] }
    }

    /// Returns `None` unless this is an integer.
    pub const fn number(&self) -> Option<i64> {
        if let Self::Int(number) = self { Some(*number) } else { None }
    }

    /// Returns nothing unless this is an array.
    pub fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    /// Splits the reply of a scan into its next cursor, which is `None` at the end, and its items.
    pub fn page(&self) -> (Option<u64>, &[Self]) {
        let [cursor, items] = self.items() else { return (None, &[]) };
        let cursor = String::from_utf8_lossy(cursor.bytes()).parse().ok();
        (cursor.filter(|cursor| *cursor != 0), items.items())
    }

    pub(crate) fn into_text(self) -> Option<Vec<u8>> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub(crate) fn into_items(self) -> Vec<Self> {
        if let Self::Array(items) = self { items } else { Vec::new() }
    }

    /// Splits the reply of `SCAN` or `HSCAN` into the next cursor and the names. Returns `None` for any other reply.
    pub(crate) fn into_page(self) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
        let [cursor, names] = self.into_items().try_into().ok()?;
        Some((cursor.into_text()?, names.into_items().into_iter().map(Self::into_text).collect::<Option<_>>()?))
    }
}

impl ReplyParser {
    /// Advances `input` to the end of the next reply. If that is incomplete, it consumes all and returns `None`.
    pub(crate) fn parse(&mut self, input: &mut &[u8]) -> Result<Option<Reply>, MalformedReply> {
        while !input.is_empty() {
            let item = match self.string.take() {
                Some((string, length)) => self.continue_string(string, length, input)?,
                None => self.continue_line(input)?,
            };
            if let Some(item) = item
                && let Some(reply) = self.nest(item)
            {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    fn continue_line(&mut self, input: &mut &[u8]) -> Result<Option<Reply>, MalformedReply> {
        let length = input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1);
        self.line.extend_from_slice(take(input, length));
        if self.line.len() > LINE_BYTES_MAX {
            return Err(MalformedReply);
        }
        if !self.line.ends_with(b"\n") {
            return Ok(None);
        }

        let [kind, text @ .., b'\r', b'\n'] = self.line.as_slice() else { return Err(MalformedReply) };
        let item = match (*kind, parse_int(text)) {
            (b'+', _) => Some(Reply::Text(text.to_vec())),
            (b'-', _) => Some(Reply::Error(String::from_utf8_lossy(text).into_owned())),
            (b':', Some(number)) => Some(Reply::Int(number)),
            (b'$' | b'*', Some(-1)) => Some(Reply::Null),
            (b'$', Some(length)) => {
                let length = usize::try_from(length).or(Err(MalformedReply))?.saturating_add(2);
                self.string = Some((Vec::with_capacity(length.min(RESERVED_BYTES_MAX)), length));
                None
            }
            (b'*', Some(0)) => Some(Reply::Array(Vec::new())),
            (b'*', Some(length)) if self.arrays.len() < DEPTH_MAX => {
                self.arrays.push((Vec::new(), usize::try_from(length).or(Err(MalformedReply))?));
                None
            }
            _ => return Err(MalformedReply),
        };
        self.line.clear();
        Ok(item)
    }

    fn continue_string(
        &mut self,
        mut string: Vec<u8>,
        length: usize,
        input: &mut &[u8],
    ) -> Result<Option<Reply>, MalformedReply> {
        string.extend_from_slice(take(input, length - string.len()));
        if string.len() < length {
            self.string = Some((string, length));
            return Ok(None);
        }
        if !string.ends_with(b"\r\n") {
            return Err(MalformedReply);
        }
        string.truncate(length - 2);
        Ok(Some(Reply::Text(string)))
    }

    /// Adds an item to the innermost array, and returns the whole reply if that completes it.
    fn nest(&mut self, mut item: Reply) -> Option<Reply> {
        while let Some((items, length)) = self.arrays.last_mut() {
            items.push(item);
            if items.len() < *length {
                return None;
            }
            item = Reply::Array(mem::take(items));
            self.arrays.pop();
        }
        Some(item)
    }
}

/// Removes up to `length` bytes from the start of `input`.
fn take<'a>(input: &mut &'a [u8], length: usize) -> &'a [u8] {
    let (taken, rest) = input.split_at(length.min(input.len()));
    *input = rest;
    taken
}

const LINE_BYTES_MAX: usize = 64 << 10;
const RESERVED_BYTES_MAX: usize = 1 << 20;
const DEPTH_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::Reply::{Array, Error, Int, Null, Text};
    use super::*;

    #[test]
    fn replies_may_be_split_anywhere() {
        let input = b"+OK\r\n*3\r\n$-1\r\n*0\r\n*2\r\n:-7\r\n$3\r\na\r\n\r\n$0\r\n\r\n-ERR no\r\n";
        let nested = Array(vec![Null, Array(Vec::new()), Array(vec![Int(-7), Text("a\r\n".into())])]);
        let expected = [Text("OK".into()), nested, Text(Vec::new()), Error("ERR no".into())];
        for size in 1..=input.len() {
            let mut parser = ReplyParser::default();
            let mut replies = Vec::new();
            for mut chunk in input.chunks(size) {
                while let Some(reply) = parser.parse(&mut chunk).unwrap() {
                    replies.push(reply);
                }
            }
            assert_eq!(replies, expected, "in chunks of {size}");
        }
    }

    #[test]
    fn lengths_and_depths_are_not_trusted() {
        let parse = |reply: &str| ReplyParser::default().parse(&mut reply.as_bytes());
        for reply in ["$9223372036854775807\r\nab", "*9223372036854775807\r\n:1\r\n"] {
            assert_eq!(parse(reply), Ok(None), "{reply}");
        }
        let deep = "*1\r\n".repeat(DEPTH_MAX + 1);
        let long = "+".repeat(LINE_BYTES_MAX + 1);
        for reply in ["$1\r\nab\r\n", "$-2\r\n", "HTTP/1.1\r\n", &deep, &long] {
            assert_eq!(parse(reply), Err(MalformedReply), "{reply}");
        }
    }
}
