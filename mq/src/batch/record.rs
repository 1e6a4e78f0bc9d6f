//! The records inside an uncompressed batch.
//!
//! ```text
//! │ length │ attributes i8 │ timestamp delta │ offset delta │ key │ value │ header count │ (name, value) … │
//! ```
//! Numbers are zigzag varints. A byte string starts with its length, which is -1 for null.

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// The header that holds the time at which a record leaves a delay topic: Unix time in ms, as decimal digits.
pub const DELIVER_AT_HEADER: &str = "triune-deliver-at";

/// A record as it is stored, with its key and its value as bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawRecord {
    /// The record's position in the partition, assigned by the queue.
    pub offset: i64,
    /// The producer's timestamp, as Unix time in ms.
    pub timestamp_ms: i64,
    /// The key, if any. Producers usually derive the partition from it.
    pub key: Option<Bytes>,
    /// The value. `None` differs from an empty one: it is a tombstone.
    pub value: Option<Bytes>,
    /// Names and values in the producer's order. A name may repeat.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

impl RawRecord {
    /// Creates a record without a key, headers or a timestamp.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self { value: Some(value.into()), ..Self::default() }
    }

    /// Returns the encoded size of the record as the first of a batch.
    pub(crate) fn encoded_len(&self) -> usize {
        self.len_at(0, self.timestamp_ms)
    }

    /// Returns the size of what [`Self::put`] appends.
    pub(super) fn len_at(&self, offset_delta: i64, base_ms: i64) -> usize {
        let body = self.body_len(offset_delta, self.timestamp_ms.wrapping_sub(base_ms));
        number_len(body as i64) + body
    }

    pub(super) fn put(&self, offset_delta: i64, base_ms: i64, out: &mut Vec<u8>) {
        let delta_ms = self.timestamp_ms.wrapping_sub(base_ms);
        put_number(self.body_len(offset_delta, delta_ms) as i64, out);
        out.push(0);
        put_number(delta_ms, out);
        put_number(offset_delta, out);
        put_string(self.key.as_deref(), out);
        put_string(self.value.as_deref(), out);
        put_number(self.headers.len() as i64, out);
        for (name, value) in &self.headers {
            put_string(Some(name), out);
            put_string(value.as_deref(), out);
        }
    }

    fn body_len(&self, offset_delta: i64, delta_ms: i64) -> usize {
        let numbers = number_len(delta_ms) + number_len(offset_delta) + number_len(self.headers.len() as i64);
        let headers = self.headers.iter().map(|(name, value)| string_len(Some(name)) + string_len(value.as_deref()));
        1 + numbers + string_len(self.key.as_deref()) + string_len(self.value.as_deref()) + headers.sum::<usize>()
    }
}

/// A well-formed record that borrows from its batch.
pub(crate) struct RecordView<'a> {
    pub(crate) offset: i64,
    pub(crate) timestamp_ms: i64,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    headers: &'a [u8],
    /// The encoded key, value and headers.
    pub(crate) content: &'a [u8],
    /// The whole record with its length.
    pub(crate) encoded: &'a [u8],
}

impl<'a> RecordView<'a> {
    /// Takes a record off the front of `input`, or returns `None` if it is malformed.
    pub(super) fn take(input: &mut &'a [u8], base_offset: i64, base_ms: i64) -> Option<Self> {
        let start = *input;
        let (_attributes, mut body) = take_string(input)??.split_first()?;
        let encoded = start.get(..start.len() - input.len())?;
        let timestamp_ms = base_ms.wrapping_add(take_i64(&mut body)?);
        let offset = base_offset.wrapping_add(take_i32(&mut body)?.into());
        let content = body;
        let key = take_string(&mut body)?;
        let value = take_string(&mut body)?;
        let count = u32::try_from(take_i32(&mut body)?).ok()?;
        let headers = body;
        for _ in 0..count {
            take_header(&mut body)?;
        }
        body.is_empty().then_some(Self { offset, timestamp_ms, key, value, headers, content, encoded })
    }

    /// Reads the last [`DELIVER_AT_HEADER`]. Returns 0 if there is none, and `None` if it is malformed.
    pub(crate) fn deliver_at_ms(&self) -> Option<i64> {
        let found = self.headers().filter(|(name, _)| *name == DELIVER_AT_HEADER.as_bytes()).last();
        found.map_or(Some(0), |(_, value)| str::from_utf8(value?).ok()?.parse().ok().filter(|time_ms| *time_ms >= 0))
    }

    /// Returns the value of the first header with this name.
    pub(crate) fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers().find(|(found, _)| *found == name.as_bytes())?.1
    }

    /// Replaces the timestamp with that of a `LogAppendTime` batch. `None` keeps the record's own.
    pub(super) fn with_time(self, timestamp_ms: Option<i64>) -> Self {
        Self { timestamp_ms: timestamp_ms.unwrap_or(self.timestamp_ms), ..self }
    }

    /// Returns a record that shares the buffer `batch`, in which this view must lie.
    pub(super) fn to_record(&self, batch: &Bytes, headers_max: usize) -> RawRecord {
        let share = |part| batch.slice_ref(part);
        RawRecord {
            offset: self.offset,
            timestamp_ms: self.timestamp_ms,
            key: self.key.map(share),
            value: self.value.map(share),
            headers: self.headers().take(headers_max).map(|(name, value)| (share(name), value.map(share))).collect(),
        }
    }

    pub(crate) fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        let mut rest = self.headers;
        std::iter::from_fn(move || if rest.is_empty() { None } else { take_header(&mut rest) })
    }
}

/// Appends a record that has its batch's base timestamp and this [`RecordView::content`].
pub(super) fn put_content(content: &[u8], offset_delta: i64, out: &mut Vec<u8>) {
    // The two zero bytes are the attributes and the timestamp delta.
    put_number((2 + number_len(offset_delta) + content.len()) as i64, out);
    out.extend([0, 0]);
    put_number(offset_delta, out);
    out.extend_from_slice(content);
}

fn take_header<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    Some((take_string(input)??, take_string(input)?))
}

/// Takes a byte string off `input`. Returns `Some(None)` for null, and `None` if it is malformed.
fn take_string<'a>(input: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_i32(input)? {
        -1 => Some(None),
        len => input.split_off(..usize::try_from(len).ok()?).map(Some),
    }
}

/// Takes a varint of at most five bytes. A consumer could not read a longer encoding, even of a small number.
fn take_i32(input: &mut &[u8]) -> Option<i32> {
    let before = input.len();
    let number = take_i64(input)?;
    if before - input.len() > 5 {
        return None;
    }
    number.try_into().ok()
}

fn take_i64(input: &mut &[u8]) -> Option<i64> {
    let zigzag = decode_varint(input).ok()?;
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

fn put_string(string: Option<&[u8]>, out: &mut Vec<u8>) {
    put_number(string.map_or(-1, |string| string.len() as i64), out);
    out.extend_from_slice(string.unwrap_or_default());
}

fn string_len(string: Option<&[u8]>) -> usize {
    string.map_or(1, |string| number_len(string.len() as i64) + string.len())
}

fn put_number(number: i64, out: &mut Vec<u8>) {
    encode_varint(zigzag(number), out);
}

fn number_len(number: i64) -> usize {
    encoded_len_varint(zigzag(number))
}

const fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}
