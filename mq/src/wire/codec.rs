//! The protocol's primitive types, and the macro that builds messages from them.
//!
//! Lengths have two encodings. Classic versions use a signed integer, with -1 for null. Flexible versions (KIP-482) use
//! a varint of the length plus one, and end each structure with a list of tagged fields.
//!
//! The queue also uses the classic encoding for its own log entries and rows: the stored values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, Bytes};

/// A value with an encoding in the Kafka protocol.
pub trait Wire: Sized {
    /// Reads the value in the reader's version.
    ///
    /// # Errors
    /// If the input is malformed or exceeds the reader's limits.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError>;
    /// Appends the value in the writer's version. Strings are truncated at 32,767 bytes, the protocol's limit.
    fn encode(&self, writer: &mut Writer);
}

/// Why a message was rejected. Close the connection, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// A field or a count reaches beyond the end of the frame.
    #[error("the message is truncated")]
    Truncated,
    /// The text says which rule of the encoding is broken.
    #[error("the message is malformed: {0}")]
    Malformed(&'static str),
    /// Decoding would take too much memory.
    #[error("the message has too many array elements")]
    TooManyElements,
    /// For ApiVersions, respond with the supported versions in a version 0 response.
    #[error("version {version} of API {key} is not supported")]
    Unsupported {
        /// The API's number, which may be unknown.
        key: i16,
        /// The version that the client has requested.
        version: i16,
        /// Identifies the request in the response.
        correlation_id: i32,
    },
}

/// The unread rest of one frame.
#[derive(Debug)]
pub struct Reader {
    input: Bytes,
    pub(crate) version: i16,
    pub(super) flexible: bool,
    /// How much more memory the decoded values may take.
    heap_bytes_left: usize,
    /// How many more array elements and tagged fields may follow.
    pub(super) elements_left: usize,
}

impl Reader {
    pub(super) fn new(input: Bytes) -> Self {
        // The memory limit follows the input, so that a small frame cannot cause a large allocation.
        let heap_bytes_left = input.len().saturating_mul(16).saturating_add(2 << 10);
        Self { input, version: 0, flexible: false, heap_bytes_left, elements_left: usize::MAX }
    }

    pub(crate) fn read<T: Wire>(&mut self) -> Result<T, DecodeError> {
        T::decode(self)
    }

    /// Whether all input has been read.
    pub(crate) const fn is_at_end(&self) -> bool {
        self.input.is_empty()
    }

    pub(crate) fn skip_tags(&mut self) -> Result<(), DecodeError> {
        if self.flexible {
            for _ in 0..self.varint()? {
                self.charge(1, 0)?;
                let _tag = self.varint()?;
                let len = self.varint()?;
                self.take(len as usize)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        if len > self.input.len() { Err(DecodeError::Truncated) } else { Ok(self.input.split_to(len)) }
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let bytes = *self.input.first_chunk().ok_or(DecodeError::Truncated)?;
        self.input.advance(N);
        Ok(bytes)
    }

    fn varint(&mut self) -> Result<u32, DecodeError> {
        let too_long = DecodeError::Malformed("a varint exceeds 32 bits");
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return value.try_into().or(Err(too_long));
            }
        }
        Err(too_long)
    }

    /// Reads a length or a count; `None` is null. Every element takes a byte, so neither can exceed the input.
    fn length(&mut self, width: Width) -> Result<Option<usize>, DecodeError> {
        let len: i64 = match width {
            _ if self.flexible => i64::from(self.varint()?) - 1,
            Width::Short => self.read::<i16>()?.into(),
            Width::Long => self.read::<i32>()?.into(),
        };
        match usize::try_from(len) {
            Ok(len) if len > self.input.len() => Err(DecodeError::Truncated),
            len => Ok(len.ok()),
        }
    }

    /// Counts elements and bytes of memory against the limits, before they are allocated.
    fn charge(&mut self, elements: usize, bytes: usize) -> Result<(), DecodeError> {
        if elements > self.elements_left || bytes > self.heap_bytes_left {
            return Err(DecodeError::TooManyElements);
        }
        self.elements_left -= elements;
        self.heap_bytes_left -= bytes;
        Ok(())
    }

    pub(super) fn raw_string(&mut self) -> Result<Option<Bytes>, DecodeError> {
        match self.length(Width::Short)? {
            Some(len) if len > STRING_BYTES_MAX => Err(DecodeError::Malformed("a string exceeds 32,767 bytes")),
            len => len.map(|len| self.take(len)).transpose(),
        }
    }
}

/// Collects frames for one vectored write.
#[derive(Debug, Default)]
pub struct Writer {
    buffer: Vec<u8>,
    /// Large values, which are referenced instead of copied, each with the position in `buffer` where it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
    pub(crate) version: i16,
    pub(super) flexible: bool,
}

impl Writer {
    /// Returns the output in order. No slice is empty.
    pub(crate) fn slices(&self) -> Vec<&[u8]> {
        let mut slices = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut rest = self.buffer.as_slice();
        let mut taken = 0;
        for (position, value) in &self.shared {
            let (before, after) = rest.split_at(position - taken);
            slices.extend([before, value]);
            rest = after;
            taken = *position;
        }
        slices.push(rest);
        slices.retain(|slice| !slice.is_empty());
        slices
    }

    /// Returns the size of the output.
    pub(crate) const fn output_bytes(&self) -> usize {
        self.buffer.len() + self.shared_bytes
    }

    /// Copies the output into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        self.slices().concat().into()
    }

    /// Discards the output and keeps up to 16 KiB of memory for the next.
    pub(crate) fn clear(&mut self) {
        self.buffer.clear();
        self.buffer.shrink_to(16 << 10);
        self.shared = Vec::new();
        self.shared_bytes = 0;
    }

    /// Prefixes what `content` writes with its size.
    pub(super) fn frame(&mut self, content: impl FnOnce(&mut Self)) {
        0_i32.encode(self);
        let start = self.buffer.len();
        let shared_before = self.shared_bytes;
        content(self);
        let size = self.buffer.len() - start + self.shared_bytes - shared_before;
        let size = i32::try_from(size).expect("callers keep a frame below 2 GiB");
        self.buffer.get_mut(start - 4..start).expect("written above").copy_from_slice(&size.to_be_bytes());
    }

    pub(crate) fn empty_tags(&mut self) {
        if self.flexible {
            self.buffer.push(0);
        }
    }

    /// Ends a structure with these fields, whose tags count from 0.
    pub(super) fn tags(&mut self, fields: &[&dyn Fn(&mut Self)]) {
        self.varint(fields.len());
        for (tag, encode) in fields.iter().enumerate() {
            let mut field = Self { version: self.version, flexible: true, ..Self::default() };
            encode(&mut field);
            let field = field.to_bytes();
            self.varint(tag);
            self.varint(field.len());
            self.share(&field);
        }
    }

    /// Writes a kind and then its body: a variant of a stored enum, or a nullable structure that is present.
    pub(crate) fn variant(&mut self, kind: i8, body: &impl Wire) {
        kind.encode(self);
        body.encode(self);
    }

    fn varint(&mut self, mut rest: usize) {
        while rest >= 0x80 {
            self.buffer.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.buffer.push(rest as u8);
    }

    fn length(&mut self, width: Width, len: Option<usize>) {
        match width {
            _ if self.flexible => self.varint(len.map_or(0, |len| len + 1)),
            Width::Short => len.map_or(-1, |len| len as i16).encode(self),
            Width::Long => len.map_or(-1, |len| len as i32).encode(self),
        }
    }

    pub(super) fn string(&mut self, text: &str) {
        let (text, _) = text.split_at(text.floor_char_boundary(STRING_BYTES_MAX));
        self.length(Width::Short, Some(text.len()));
        self.buffer.extend_from_slice(text.as_bytes());
    }

    /// Appends `value`. A large one is not copied, but becomes a slice of its own.
    fn share(&mut self, value: &Bytes) {
        if value.len() < SHARED_BYTES_MIN {
            self.buffer.extend_from_slice(value);
        } else {
            self.shared_bytes += value.len();
            self.shared.push((self.buffer.len(), value.clone()));
        }
    }
}

/// Record batches in parts that are concatenated on the wire. Decoding gives at most one part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(pub Vec<Bytes>);

/// The size of a length in classic versions: 16 bits for strings, 32 for the rest.
#[derive(Clone, Copy)]
enum Width {
    Short,
    Long,
}

/// Declares structures. A field reads `name [versions]: Type = default`, and both additions are optional.
macro_rules! messages {
    ($(
        $(#[$doc:meta])*
        $vis:vis struct $name:ident {
            $($(#[$field_doc:meta])* $field:ident $([$versions:pat])?: $type:ty $(= $default:expr)?,)*
        }
    )*) => {$(
        $(#[$doc])*
        #[allow(missing_docs, reason = "Kafka's protocol guide describes the fields")]
        #[derive(Clone, Debug, PartialEq)]
        $vis struct $name {
            $($(#[$field_doc])* $vis $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $crate::wire::messages!(@default $($default)?),)* }
            }
        }

        impl $crate::wire::Wire for $name {
            fn decode(reader: &mut $crate::wire::Reader) -> Result<Self, $crate::wire::DecodeError> {
                let mut message = Self::default();
                $($(if matches!(reader.version, $versions))? {
                    message.$field = reader.read()?;
                })*
                reader.skip_tags()?;
                Ok(message)
            }

            fn encode(&self, writer: &mut $crate::wire::Writer) {
                $($(if matches!(writer.version, $versions))? {
                    $crate::wire::Wire::encode(&self.$field, writer);
                })*
                writer.empty_tags();
            }
        }
    )*};
    (@default) => { Default::default() };
    (@default $value:expr) => { $value };
}
pub(crate) use messages;

/// Like [`messages!`], for the messages that only the Kafka port uses. They are public only with the feature `testing`.
macro_rules! broker_messages {
    ($($(#[$doc:meta])* struct $name:ident $fields:tt)*) => {
        #[cfg(feature = "testing")]
        $crate::wire::messages! { $($(#[$doc])* pub struct $name $fields)* }
        #[cfg(not(feature = "testing"))]
        $crate::wire::messages! { $($(#[$doc])* pub(crate) struct $name $fields)* }
    };
}
pub(super) use broker_messages;

/// Encodes a value for the log or a row: a version, then the classic encoding in that version.
///
/// No type takes more than 12 times its classic encoding in memory, so the allocation limit never rejects the result.
pub(crate) fn to_stored(value: &impl Wire) -> Bytes {
    to_versioned(STORED_VERSION, value)
}

/// Writes the version, then the classic encoding in that version.
pub(crate) fn to_versioned(version: i16, value: &impl Wire) -> Bytes {
    let mut writer = Writer { version, ..Writer::default() };
    version.encode(&mut writer);
    value.encode(&mut writer);
    writer.to_bytes()
}

/// The inverse of [`to_versioned`]. The fields that a later version appends are ignored.
pub(crate) fn from_versioned<T: Wire>(bytes: &Bytes) -> Option<T> {
    let mut reader = Reader::new(bytes.clone());
    reader.version = reader.read().ok()?;
    reader.read().ok()
}

/// The inverse of [`to_stored`].
pub(crate) fn from_stored<T: Wire>(bytes: Bytes) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    reader.version = reader.read()?;
    if reader.version != STORED_VERSION {
        return Err(DecodeError::Malformed("unknown storage format"));
    }
    reader.read()
}

macro_rules! integers {
    ($($type:ty)*) => {$(
        impl Wire for $type {
            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.fixed().map(Self::from_be_bytes)
            }

            fn encode(&self, writer: &mut Writer) {
                writer.buffer.extend_from_slice(&self.to_be_bytes());
            }
        }
    )*};
}
// A UUID is a `u128`.
integers!(i8 i16 i32 i64 u64 u128);

impl Wire for bool {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(reader.read::<i8>()? != 0)
    }

    fn encode(&self, writer: &mut Writer) {
        writer.buffer.push((*self).into());
    }
}

impl Wire for Option<String> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let Some(bytes) = reader.raw_string()? else { return Ok(None) };
        reader.charge(0, bytes.len())?;
        let text = str::from_utf8(&bytes).or(Err(DecodeError::Malformed("a string is not UTF-8")))?;
        Ok(Some(text.to_owned()))
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(text) => writer.string(text),
            None => writer.length(Width::Short, None),
        }
    }
}

impl Wire for String {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.read::<Option<Self>>()?.ok_or(UNEXPECTED_NULL)
    }

    fn encode(&self, writer: &mut Writer) {
        writer.string(self);
    }
}

/// Null is read as empty.
impl Wire for Bytes {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let len = reader.length(Width::Long)?;
        reader.take(len.unwrap_or(0))
    }

    fn encode(&self, writer: &mut Writer) {
        writer.length(Width::Long, Some(self.len()));
        writer.share(self);
    }
}

impl Wire for Records {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let bytes: Bytes = reader.read()?;
        reader.charge(0, size_of::<Bytes>())?;
        Ok(Self(if bytes.is_empty() { Vec::new() } else { vec![bytes] }))
    }

    fn encode(&self, writer: &mut Writer) {
        writer.length(Width::Long, Some(self.0.iter().map(Bytes::len).sum()));
        for piece in &self.0 {
            writer.share(piece);
        }
    }
}

impl<T: Wire> Wire for Option<Vec<T>> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let Some(count) = reader.length(Width::Long)? else { return Ok(None) };
        reader.charge(count, count.saturating_mul(size_of::<T>()))?;
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(reader.read()?);
        }
        Ok(Some(elements))
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(elements) => elements.encode(writer),
            None => writer.length(Width::Long, None),
        }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.read::<Option<Self>>()?.ok_or(UNEXPECTED_NULL)
    }

    fn encode(&self, writer: &mut Writer) {
        writer.length(Width::Long, Some(self.len()));
        for element in self {
            element.encode(writer);
        }
    }
}

/// Only for stored values: the allocation limit does not count the tree.
impl<T: Wire + Ord> Wire for BTreeSet<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.read::<Vec<T>>().map(Self::from_iter)
    }

    fn encode(&self, writer: &mut Writer) {
        writer.length(Width::Long, Some(self.len()));
        for element in self {
            element.encode(writer);
        }
    }
}

/// Only for stored values: the allocation limit does not count the tree.
impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.length(Width::Long)?.ok_or(UNEXPECTED_NULL)?;
        let mut map = Self::new();
        for _ in 0..count {
            let key = reader.read()?;
            let value = reader.read()?;
            map.insert(key, value);
        }
        Ok(map)
    }

    fn encode(&self, writer: &mut Writer) {
        writer.length(Width::Long, Some(self.len()));
        for (key, value) in self {
            key.encode(writer);
            value.encode(writer);
        }
    }
}

const UNEXPECTED_NULL: DecodeError = DecodeError::Malformed("a required field is null");
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// Below this size, a copy is cheaper than two more slices in the write.
const SHARED_BYTES_MIN: usize = 2 << 10;
/// The version of stored values. The log has requests of consumer groups as clients send them, and in this version they
/// have all their fields.
const STORED_VERSION: i16 = 9;
