//! Writes replies. A command names the RESP3 type, and the writer substitutes the RESP2 type where needed.
//!
//! A reply is a type byte, a line, and for strings and aggregates what that line announces. The caller writes the
//! header of an aggregate and then its elements; the writer does not count them.

use std::sync::Arc;

use super::{BULK_BYTES_MAX, Splices};
use crate::model::number::{Digits, with_float_text};

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// Every connection starts with this version.
    #[default]
    Resp2,
    /// Selected by `HELLO 3`.
    Resp3,
}

/// Appends replies to a buffer.
#[derive(Debug)]
pub struct Writer<'a> {
    pub(crate) buffer: &'a mut Vec<u8>,
    /// `None` if the replies must be complete in `buffer`.
    splices: Option<&'a mut Splices>,
    protocol: Protocol,
    /// The size at which a command stops a reply that can be far larger than the data that it reads.
    pub(crate) bytes_max: usize,
}

impl<'a> Writer<'a> {
    /// Creates a writer that appends to what `buffer` already has.
    pub fn new(buffer: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { buffer, splices: None, protocol, bytes_max: BULK_BYTES_MAX }
    }

    /// Lets the writer put large strings into `splices` instead of copying them, if that is `Some`.
    pub(crate) fn with_splices(self, splices: Option<&'a mut Splices>) -> Self {
        Self { splices, ..self }
    }

    /// Returns a writer that continues this one for a while.
    pub(crate) fn reborrow(&mut self) -> Writer<'_> {
        Writer {
            buffer: self.buffer,
            splices: self.splices.as_deref_mut(),
            protocol: self.protocol,
            bytes_max: self.bytes_max,
        }
    }

    /// Removes an unfinished reply. The memory of a large one is freed now, and not when the error has been sent.
    pub(crate) fn discard_from(&mut self, start: usize) {
        let is_large = self.buffer.len() - start > 1 << 20;
        self.buffer.truncate(start);
        if is_large {
            self.buffer.shrink_to_fit();
        }
    }

    /// Lowers [`Self::bytes_max`].
    pub(crate) const fn with_bytes_max(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Returns the version, for replies whose structure differs between the two.
    pub(crate) fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Appends bytes that are already encoded.
    #[inline]
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Writes `+OK`.
    pub fn ok(&mut self) {
        self.raw(b"+OK\r\n");
    }

    /// Writes a status line, which must not contain a line break.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// Writes an error that begins with its code, such as `ERR`. Line breaks become spaces.
    pub fn error(&mut self, text: impl AsRef<[u8]>) {
        self.buffer.push(b'-');
        self.buffer.extend(text.as_ref().iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
        self.raw(b"\r\n");
    }

    /// Writes a signed integer.
    pub fn int(&mut self, value: i64) {
        self.line(b':', &Digits::new(value));
    }

    /// Writes a length or a number of elements as an integer.
    pub(crate) fn count(&mut self, count: usize) {
        self.header(b':', count);
    }

    /// Writes a binary string.
    pub(crate) fn bulk(&mut self, bytes: &[u8]) {
        self.buffer.reserve(bytes.len() + 16);
        self.header(b'$', bytes.len());
        self.raw(bytes);
        self.raw(b"\r\n");
    }

    /// Writes a binary string, without a copy if it is large and the writer has splices. It must be the whole reply,
    /// because an error that replaces a partial reply does not remove splices.
    pub(crate) fn shared_bulk(&mut self, string: &Arc<Vec<u8>>) {
        let Some(splices) = self.splices.as_deref_mut().filter(|_| string.len() >= SHARED_BYTES_MIN) else {
            return self.bulk(string);
        };
        Writer::new(self.buffer, self.protocol).header(b'$', string.len());
        splices.push(self.buffer.len(), Arc::clone(string));
        self.raw(b"\r\n");
    }

    /// Writes a binary string or null.
    pub fn optional(&mut self, bytes: Option<&[u8]>) {
        self.or_null(bytes, Self::bulk);
    }

    /// Writes null in place of a string.
    pub(crate) fn null(&mut self) {
        self.raw(if self.is_resp3() { b"_\r\n" } else { b"$-1\r\n" });
    }

    /// Writes null in place of an array.
    pub(crate) fn null_array(&mut self) {
        self.raw(if self.is_resp3() { b"_\r\n" } else { b"*-1\r\n" });
    }

    /// Writes the header of an array of `len` replies.
    pub fn array(&mut self, len: usize) {
        self.header(b'*', len);
    }

    /// Writes the header of a map of `len` keys, each followed by its value.
    pub(crate) fn map(&mut self, len: usize) {
        if self.is_resp3() { self.header(b'%', len) } else { self.array(2 * len) }
    }

    /// Writes the header of a set of `len` distinct replies in no particular order.
    pub(crate) fn set(&mut self, len: usize) {
        self.header(if self.is_resp3() { b'~' } else { b'*' }, len);
    }

    /// Writes the header of a push message of `len` parts.
    pub(crate) fn push(&mut self, len: usize) {
        self.header(if self.is_resp3() { b'>' } else { b'*' }, len);
    }

    /// Writes a number with the fewest digits that identify it.
    pub(crate) fn double(&mut self, value: f64) {
        with_float_text(value, |text| self.formatted_double(text));
    }

    /// Writes text that a client shows without escaping.
    pub(crate) fn verbatim(&mut self, text: &[u8]) {
        if !self.is_resp3() {
            return self.bulk(text);
        }
        self.header(b'=', text.len() + 4);
        self.raw(b"txt:");
        self.raw(text);
        self.raw(b"\r\n");
    }

    fn formatted_double(&mut self, text: &[u8]) {
        if self.is_resp3() { self.line(b',', text) } else { self.bulk(text) }
    }

    pub(crate) fn or_null<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match value {
            Some(value) => write(self, value),
            None => self.null(),
        }
    }

    /// Writes an array of binary strings.
    pub(crate) fn bulks<T: AsRef<[u8]>>(&mut self, items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>) {
        let items = items.into_iter();
        self.array(items.len());
        for item in items {
            self.bulk(item.as_ref());
        }
    }

    /// Announces `len` elements. If they are `paired`, each begins with [`Self::pair`]. RESP2 flattens pairs.
    pub(crate) fn elements(&mut self, len: usize, paired: bool) {
        self.array(if paired && !self.is_resp3() { 2 * len } else { len });
    }

    pub(crate) fn pair(&mut self) {
        if self.is_resp3() {
            self.array(2);
        }
    }

    fn is_resp3(&self) -> bool {
        self.protocol == Protocol::Resp3
    }

    /// Writes a type byte and a number. Most numbers are short, and skip the general conversion.
    fn header(&mut self, kind: u8, len: usize) {
        match len {
            0..10 => self.raw(&[kind, b'0' + len as u8, b'\r', b'\n']),
            10..100 => self.raw(&[kind, b'0' + len as u8 / 10, b'0' + len as u8 % 10, b'\r', b'\n']),
            _ => self.line(kind, &Digits::new(len as i64)),
        }
    }

    pub(crate) fn line(&mut self, kind: u8, text: &[u8]) {
        self.buffer.push(kind);
        self.raw(text);
        self.raw(b"\r\n");
    }
}

/// Appends a command in the form that clients send.
pub fn encode_request(args: &[&[u8]], out: &mut Vec<u8>) {
    Writer::new(out, Protocol::Resp2).bulks(args);
}

/// A shorter string is cheaper to copy than to send as a slice of its own.
const SHARED_BYTES_MIN: usize = 16 << 10;
