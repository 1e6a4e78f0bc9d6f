//! The payloads of `DUMP` and `FUNCTION DUMP`, in Redis' RDB format.
//!
//! This file has the numbers and strings that all types are made of. `values.rs`, `streams.rs` and `packed.rs` have the
//! types, and `file/` whole RDB files.
//!
//! A payload is a body, two bytes of version, and the CRC64 of both. Anybody can compute the checksum, so the decoder
//! trusts nothing. The encoder never compresses.

mod file;
mod packed;
mod streams;
mod values;

use std::borrow::Cow;

pub use file::{APPEND_ONLY, FileError, Product};
pub(crate) use file::{FileReader, FileWriter, Foreign, Payload, Record, relabel_functions};
pub(crate) use packed::Packing;
pub(crate) use values::{Limits, Target};

/// Builds a payload.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    bytes: Vec<u8>,
    /// Whether a field of a hash has a deadline. Only that needs a later version than that of Redis 7.0.
    has_field_deadlines: bool,
}

/// Reads the body of a payload.
#[derive(Clone, Debug)]
pub(crate) struct Decoder<'a> {
    rest: &'a [u8],
    /// How many more bytes decompression may produce.
    capacity: usize,
    /// The version of the format. Redis and Valkey give different meanings to the same type numbers.
    version: u16,
}

/// The bytes are not valid RDB, or describe a value above the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

pub(crate) type Decoded<T = ()> = Result<T, Malformed>;

impl Encoder {
    pub(crate) fn byte(&mut self, byte: u8) {
        self.bytes.push(byte);
    }

    /// Writes a number in 1, 2, 5 or 9 bytes. The two highest bits of the first byte tell which.
    pub(crate) fn length(&mut self, length: u64) {
        match length {
            ..0x40 => self.byte(length as u8),
            0x40..0x4000 => self.bytes.extend((0x4000 | length as u16).to_be_bytes()),
            0x4000..=0xffff_ffff => self.bytes.extend([0x80].into_iter().chain((length as u32).to_be_bytes())),
            _ => self.bytes.extend([0x81].into_iter().chain(length.to_be_bytes())),
        }
    }

    pub(crate) fn string(&mut self, string: &[u8]) {
        self.length(string.len() as u64);
        self.bytes.extend_from_slice(string);
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.bytes.extend(if self.has_field_deadlines { REDIS_7_4 } else { REDIS_7_0 }.to_le_bytes());
        self.bytes.extend(crc64(0, &self.bytes).to_le_bytes());
        self.bytes
    }
}

impl<'a> Decoder<'a> {
    /// Returns `None` if the checksum is wrong or the version is unknown.
    pub(crate) fn open(payload: &'a [u8]) -> Option<Self> {
        let (checked, checksum) = payload.split_last_chunk()?;
        let (body, version) = checked.split_last_chunk()?;
        let version = u16::from_le_bytes(*version);
        (matches!(version, 0..=REDIS_8_8 | VALKEY_9) && u64::from_le_bytes(*checksum) == crc64(0, checked))
            .then_some(Self { rest: body, capacity: INFLATED_BYTES_MAX, version })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn byte(&mut self) -> Decoded<u8> {
        self.rest.split_off_first().copied().ok_or(Malformed)
    }

    pub(crate) fn length(&mut self) -> Decoded<u64> {
        match self.byte()? {
            first @ ..0x40 => Ok(first.into()),
            first @ 0x40..0x80 => Ok(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(Malformed),
        }
    }

    /// Reads a string in any of its three forms: plain, as an integer, or compressed.
    pub(crate) fn string(&mut self) -> Decoded<Cow<'a, [u8]>> {
        if self.peek()? < 0xc0 {
            let length = self.length()?;
            return self.bytes(length).map(Cow::Borrowed);
        }
        match self.byte()? & 0x3f {
            width @ 0..=2 => self.integer(1 << width),
            3 => {
                let compressed = self.length()?;
                let length = narrow(self.length()?)?;
                self.capacity = self.capacity.checked_sub(length).ok_or(Malformed)?;
                inflate(self.bytes(compressed)?, length).map(Cow::Owned).ok_or(Malformed)
            }
            _ => Err(Malformed),
        }
    }

    fn peek(&self) -> Decoded<u8> {
        self.rest.first().copied().ok_or(Malformed)
    }

    /// Returns the digits of a signed little-endian integer of 1 to 8 bytes.
    fn integer(&mut self, width: u64) -> Decoded<Cow<'a, [u8]>> {
        let (high, low) = self.bytes(width)?.split_last().ok_or(Malformed)?;
        Ok(digits(low.iter().rfold(high.cast_signed().into(), |value, byte| value << 8 | i64::from(*byte))))
    }

    fn bytes(&mut self, count: u64) -> Decoded<&'a [u8]> {
        self.rest.split_off(..narrow::<_, usize>(count)?).ok_or(Malformed)
    }

    fn array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        narrow(self.bytes(N as u64)?)
    }
}

fn require(condition: bool) -> Decoded {
    if condition { Ok(()) } else { Err(Malformed) }
}

/// Converts a value from the payload to a type that cannot hold every value.
fn narrow<T: TryInto<U>, U>(value: T) -> Decoded<U> {
    value.try_into().map_err(|_| Malformed)
}

fn digits(value: i64) -> Cow<'static, [u8]> {
    Cow::Owned(value.to_string().into_bytes())
}

/// Decompresses LZF, which is a sequence of literal runs and of references to earlier output.
fn inflate(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    let next = |input: &mut &[u8]| input.split_off_first().copied().map(usize::from);
    let mut output = Vec::new();
    while output.len() <= length
        && let Some(control) = next(&mut input)
    {
        if control < 32 {
            output.extend_from_slice(input.split_off(..=control)?);
            continue;
        }
        let count = 2 + (control >> 5) + if control >> 5 == 7 { next(&mut input)? } else { 0 };
        let start = output.len().checked_sub(((control & 0x1f) << 8) + next(&mut input)? + 1)?;
        // The source may overlap the bytes that are being added.
        for at in start..start + count {
            output.push(*output.get(at)?);
        }
    }
    (output.len() == length).then_some(output)
}

/// The reflected CRC with Jones' polynomial. `before` is that of the preceding bytes, or 0.
#[expect(clippy::indexing_slicing, reason = "a byte indexes 256 entries")]
fn crc64(before: u64, bytes: &[u8]) -> u64 {
    static TABLE: std::sync::LazyLock<[u64; 256]> = std::sync::LazyLock::new(|| {
        std::array::from_fn(|byte| (0..8).fold(byte as u64, |crc, _| (crc >> 1) ^ ((crc & 1) * 0x95ac_9329_ac4b_c9b5)))
    });
    let table = &*TABLE;
    bytes.iter().fold(before, |crc, byte| table[usize::from(crc as u8 ^ byte)] ^ (crc >> 8))
}

// The versions of the format.
const REDIS_7_0: u16 = 10;
const REDIS_7_4: u16 = 12;
const REDIS_8_8: u16 = 14;
const VALKEY_9: u16 = 80;

const INFLATED_BYTES_MAX: usize = 512 << 20;

#[cfg(test)]
mod tests {
    #[test]
    fn the_checksum_has_the_published_check_value() {
        assert_eq!(super::crc64(0, b"123456789"), 0xe9c6_d914_c4b8_d9ca);
    }
}
