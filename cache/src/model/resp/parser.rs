//! Parses requests in place over the read buffer.
//!
//! A request is an array of strings, such as `*2\r\n$3\r\nGET\r\n$1\r\nk\r\n`, or an inline line such as `GET k`.
//!
//! 1. The parser resumes where it stopped, so its work is linear however the input is split.
//! 2. Its memory grows with the bytes received, never with a count that the client announces.

use std::ops::{Deref, Range};

use super::{BULK_BYTES_MAX, inline};
use crate::model::number::parse_int;

/// The progress within one connection's current request.
#[derive(Debug, Default)]
pub struct Parser {
    /// Applies Redis' limits for a client that has not logged in.
    pub(crate) before_login: bool,
    /// Allows a larger argument before the login, for a token.
    pub(crate) accepts_tokens: bool,
    /// A larger request is not buffered: see [`ProtocolError::TooLarge`].
    pub(crate) bytes_max: Option<usize>,
    /// Everything before this offset is parsed.
    parsed: usize,
    /// The line at `parsed` does not end within this many bytes.
    searched: usize,
    /// The number of arguments that the array header announced.
    announced: usize,
    /// The positions of the arguments so far: in the input, or for an inline request in `unquoted`.
    spans: Vec<Range<u32>>,
    /// The words of an inline request.
    unquoted: Vec<u8>,
}

/// The command name and its arguments. It is empty for a blank line or an empty array, which get no reply.
#[derive(Debug)]
pub struct Request<'a> {
    /// The length of the request in the input.
    pub consumed: usize,
    len: usize,
    /// The arguments if there are few, so that most requests need no allocation. Otherwise they are in `many`.
    few: [&'a [u8]; ARGS_ON_STACK],
    many: Vec<&'a [u8]>,
}

/// What is left of a request that is dropped as it arrives: these bytes, and then these arguments.
#[derive(Debug, Default)]
pub(crate) struct Discard {
    bytes: usize,
    args: usize,
}

/// The input is not RESP. Send the text as an error reply and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// A line has no end within 64 KiB.
    #[error("ERR Protocol error: too big {0}")]
    LineTooLong(&'static str),
    /// The number of arguments is not an integer below 2³¹.
    #[error("ERR Protocol error: invalid multibulk length")]
    ArrayLength,
    /// The length of an argument is not between 0 and 512 MiB, or the request exceeds 4 GiB.
    #[error("ERR Protocol error: invalid bulk length")]
    BulkLength,
    /// The request announces more than the server accepts. Unlike the other errors, it leaves the connection usable.
    #[error("LIMIT request is too large")]
    TooLarge,
    /// An argument is not a bulk string.
    #[error("ERR Protocol error: expected '$', got '{0}'")]
    NotBulk(char),
    /// A quote is not closed, or is not followed by a space.
    #[error("ERR Protocol error: unbalanced quotes in request")]
    Quotes,
    /// A client that has not logged in announces more than 10 arguments, or one above 16 KiB. With single
    /// sign-on, that is 64 KiB.
    #[error("ERR Protocol error: unauthenticated {0} length")]
    BeforeLogin(&'static str),
}

impl Parser {
    /// Parses the request at the start of `input`. After `None`, call again with the same bytes and more.
    ///
    /// # Errors
    /// If the input is malformed. The rest of the stream cannot be parsed then.
    #[inline]
    pub fn parse<'a>(&'a mut self, input: &'a [u8]) -> Result<Option<Request<'a>>, ProtocolError> {
        let (complete, source) = match input.first() {
            None => return Ok(None),
            Some(b'*') => (self.array(input)?, input),
            Some(_) => (self.inline(input)?, self.unquoted.as_slice()),
        };
        if !complete {
            return Ok(None);
        }
        let consumed = std::mem::take(&mut self.parsed);
        let len = self.spans.len();
        let mut request = Request { consumed, len, few: Default::default(), many: Vec::new() };
        let args = self.spans.iter().map(|span| source.get(span.start as usize..span.end as usize).unwrap_or_default());
        if len <= ARGS_ON_STACK {
            for (place, arg) in request.few.iter_mut().zip(args) {
                *place = arg;
            }
        } else {
            request.many = args.collect();
        }
        self.spans.clear();
        self.spans.shrink_to(SPANS_KEPT);
        Ok(Some(request))
    }

    /// Gives up on the request after [`ProtocolError::TooLarge`]. Its input begins at the request's first byte.
    pub(crate) fn abandon(&mut self) -> Discard {
        let discard = Discard { bytes: self.parsed, args: self.announced - self.spans.len() };
        *self = Self::default();
        discard
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<Range<u32>>() + self.unquoted.capacity()
    }

    /// Continues with a request that is an array. Returns whether it is complete.
    fn array(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        if self.parsed == 0 {
            let Some(line) = self.line(input, b"\r\n", "mbulk count string")? else { return Ok(false) };
            let count = line.get(1..).and_then(parse_int).and_then(|count| i32::try_from(count.max(0)).ok());
            self.announced = count.ok_or(ProtocolError::ArrayLength)? as usize;
            if self.before_login && self.announced > LOGIN_ARGS_MAX {
                return Err(ProtocolError::BeforeLogin("multibulk"));
            }
            self.parsed = line.len() + 2;
        }
        while self.spans.len() < self.announced {
            let Some((line_len, len)) = self.bulk_header(input)? else { return Ok(false) };
            let start = self.parsed + line_len + 2;
            let end = u32::try_from(start + len).map_err(|_| ProtocolError::BulkLength)?;
            if self.before_login && end as usize - start > self.login_bulk_bytes_max() {
                return Err(ProtocolError::BeforeLogin("bulk"));
            }
            if input.len() < end as usize + 2 {
                let is_too_large = self.bytes_max.is_some_and(|bytes_max| end as usize + 2 > bytes_max);
                return if is_too_large { Err(ProtocolError::TooLarge) } else { Ok(false) };
            }
            self.spans.push(start as u32..end);
            self.parsed = end as usize + 2;
        }
        Ok(true)
    }

    const fn login_bulk_bytes_max(&self) -> usize {
        if self.accepts_tokens { TOKEN_BULK_BYTES_MAX } else { LOGIN_BULK_BYTES_MAX }
    }

    /// Returns the length of the line at `parsed`, and the length that it announces.
    #[inline]
    fn bulk_header(&mut self, input: &[u8]) -> Result<Option<(usize, usize)>, ProtocolError> {
        let digit = |byte: u8| usize::from(byte - b'0');
        // Nearly all arguments are short, and a command is parsed on every member.
        let short = match *input.get(self.parsed..).unwrap_or_default() {
            [b'$', a @ b'0'..=b'9', b'\r', _, ..] => (2, digit(a)),
            [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', _, ..] => (3, 10 * digit(a) + digit(b)),
            _ => return self.any_bulk_header(input),
        };
        self.searched = 0;
        Ok(Some(short))
    }

    fn any_bulk_header(&mut self, input: &[u8]) -> Result<Option<(usize, usize)>, ProtocolError> {
        let Some(line) = self.line(input, b"\r\n", "bulk count string")? else { return Ok(None) };
        let [b'$', digits @ ..] = line else {
            return Err(ProtocolError::NotBulk(line.first().map_or(' ', |&byte| byte.into())));
        };
        let len = parse_int(digits).filter(|len| (0..=BULK_BYTES_MAX as i64).contains(len));
        Ok(Some((line.len(), len.ok_or(ProtocolError::BulkLength)? as usize)))
    }

    /// Continues with an inline request. Returns whether it is complete.
    fn inline(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        let Some(line) = self.line(input, b"\n", "inline request")? else { return Ok(false) };
        self.unquoted.clear();
        inline::split(line, &mut self.unquoted, &mut self.spans)?;
        self.parsed = line.len() + 1;
        Ok(true)
    }

    /// Returns the line at `parsed` without its ending, or `None` if it is incomplete. As in Redis, only the ending's
    /// first byte is checked.
    #[inline]
    fn line<'a>(
        &mut self,
        input: &'a [u8],
        ending: &[u8],
        what: &'static str,
    ) -> Result<Option<&'a [u8]>, ProtocolError> {
        let rest = input.get(self.parsed..).unwrap_or_default();
        let unsearched = rest.get(self.searched..).unwrap_or_default();
        self.searched += unsearched.iter().take_while(|&byte| Some(byte) != ending.first()).count();
        if self.searched > LINE_BYTES_MAX {
            Err(ProtocolError::LineTooLong(what))
        } else if self.searched + ending.len() > rest.len() {
            Ok(None)
        } else {
            let len = std::mem::take(&mut self.searched);
            Ok(rest.get(..len))
        }
    }
}

impl Discard {
    /// Returns how much of `input` belongs to the request. Call it again with what follows, until it [`Self::is_done`].
    ///
    /// # Errors
    /// If the input is malformed.
    pub(crate) fn consume(&mut self, input: &[u8]) -> Result<usize, ProtocolError> {
        let mut consumed = 0;
        loop {
            let skipped = self.bytes.min(input.len() - consumed);
            self.bytes -= skipped;
            consumed += skipped;
            if self.bytes > 0 || self.args == 0 {
                return Ok(consumed);
            }
            let mut parser = Parser { parsed: consumed, ..Parser::default() };
            let Some((line_len, len)) = parser.bulk_header(input)? else { return Ok(consumed) };
            *self = Self { bytes: line_len + 2 + len + 2, args: self.args - 1 };
        }
    }

    pub(crate) const fn is_done(&self) -> bool {
        self.bytes == 0 && self.args == 0
    }
}

impl<'a> Deref for Request<'a> {
    type Target = [&'a [u8]];

    fn deref(&self) -> &Self::Target {
        self.few.get(..self.len).unwrap_or(&self.many)
    }
}

const ARGS_ON_STACK: usize = 6;
const LOGIN_ARGS_MAX: usize = 10;
const LOGIN_BULK_BYTES_MAX: usize = 16 << 10;
const TOKEN_BULK_BYTES_MAX: usize = 64 << 10;
const SPANS_KEPT: usize = 1024;
const LINE_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_in_chunks(input: &[u8], chunk_len: usize) -> Result<Vec<String>, ProtocolError> {
        let (mut parser, mut start, mut requests) = (Parser::default(), 0, Vec::new());
        for end in (0..input.len()).step_by(chunk_len).chain([input.len()]) {
            while let Some(request) = parser.parse(&input[start..end])? {
                requests.push(String::from_utf8(request.join(&b'|')).unwrap());
                start += request.consumed;
            }
        }
        Ok(requests)
    }

    #[test]
    fn the_result_does_not_depend_on_how_the_input_is_cut() {
        let input =
            b"*2\r\n$3\r\na\r\n\r\n$0\r\n\r\n*-1\r\n\r\nset \"\\x41\\n\" 'b\\'c'\r\n1 2 3 4 5 6 7\n*2147483647\r\n";
        for chunk_len in 1..input.len() {
            assert_eq!(parse_in_chunks(input, chunk_len).unwrap(), ["a\r\n|", "", "", "set|A\n|b'c", "1|2|3|4|5|6|7"]);
        }
    }

    #[test]
    fn malformed_requests_get_redis_errors() {
        let long = "1".repeat(LINE_BYTES_MAX + 1);
        for (input, text) in [
            ("*2147483648\r\n", "invalid multibulk length"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$536870913\r\n", "invalid bulk length"),
            ("*1\r\n*1\r\n", "expected '$', got '*'"),
            ("get \"a\"b\n", "unbalanced quotes in request"),
            (&long, "too big inline request"),
            (&format!("*{long}"), "too big mbulk count string"),
            (&format!("*1\r\n${long}"), "too big bulk count string"),
        ] {
            let error = parse_in_chunks(input.as_bytes(), 1).unwrap_err();
            assert_eq!(error.to_string(), format!("ERR Protocol error: {text}"));
        }
    }
}
