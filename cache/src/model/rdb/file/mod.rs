//! Splits an RDB file into its keys. It finds where each value ends, and leaves the decoding to `values.rs`.
//!
//! ```text
//! file:   "REDIS" and 4 digits, or "VALKEY" and 3 digits; record ...; 255; the CRC64 of all that, or 0
//! record: an opcode and its operands, or a key: [deadline] [idle time or frequency] type, name, value
//! ```
//!
//! An import reads with [`FileReader`], and an export writes with [`FileWriter`].
//! Memory grows with the bytes read, never with a length that the file announces.
//!
//! The version in the header only tells Redis' types from Valkey's. Both raise it for each new type or opcode, which
//! most files lack. So a file fails at the first thing in it that is unknown, and never at its version.

mod templates;
mod writer;

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _};

pub(crate) use self::writer::FileWriter;
pub use self::writer::Product;
use super::packed::{Packing, SHORT_TRAILER_ELEMENT_BYTES_MIN};
use super::values::tag::*;
use super::values::{Limits, Target};
use super::{Decoder, Encoder, REDIS_8_8, VALKEY_9, crc64};
use crate::model::hash::Hasher;
use crate::model::keyspace::Keyspace;
use crate::model::value::Value;

/// Reads the records of a file in order.
pub(crate) struct FileReader<R> {
    input: R,
    version: u16,
    /// The bytes of the current record.
    taken: Vec<u8>,
    /// The length of all earlier records.
    offset: u64,
    /// The checksum of all earlier records.
    checksum: u64,
    /// What decompression will add to the current record.
    inflation: usize,
    database: u64,
    /// The key whose value is being read.
    key: Option<Vec<u8>>,
    /// The field names that hashes share, by the ID of their template.
    templates: BTreeMap<u64, Vec<Vec<u8>>>,
    /// The field `repl-stream-db`. If a Redis primary has sent this file to a replica, the commands that follow it
    /// begin in this database.
    pub(crate) stream_database: u64,
}

pub(crate) enum Record {
    /// The source text of a library.
    Functions(Vec<u8>),
    Key {
        database: u64,
        name: Vec<u8>,
        deadline_ms: Option<i64>,
        value: Result<Payload, Foreign>,
    },
}

/// A value as it is stored: its type and its body.
pub(crate) struct Payload {
    version: u16,
    body: Vec<u8>,
    /// The length without compression.
    pub(crate) plain_bytes: usize,
}

/// A message that says why a value cannot be imported, usually because Triune does not have its type.
pub(crate) type Foreign = String;

/// An RDB file cannot be read to its end.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the RDB file at byte {offset}{}: {cause}", in_key(.key.as_deref()))]
pub struct FileError {
    /// How many bytes were read.
    pub offset: u64,
    /// The key whose value was being read.
    pub key: Option<Vec<u8>>,
    /// Has the kind `InvalidData` or `UnexpectedEof` if the file is corrupt, or is not a whole snapshot.
    pub cause: io::Error,
}

impl<R: BufRead> FileReader<R> {
    pub(crate) fn open(input: R) -> Result<Self, FileError> {
        let mut reader = Self::new(input, 0);
        reader.header().map_err(|cause| reader.error(cause))?;
        Ok(reader)
    }

    /// Returns the next record, or `None` after the last one if the checksum is right.
    pub(crate) fn next(&mut self) -> Result<Option<Record>, FileError> {
        self.record().map_err(|cause| self.error(cause))
    }

    /// Fails if the input has more after the last record. An append-only file can begin as a snapshot, and continue with
    /// the later commands.
    pub(crate) fn finish(mut self) -> Result<(), FileError> {
        let mut rest = Vec::new();
        let read = self.input.by_ref().take(EOF_MARKER_BYTES as u64 + 1).read_to_end(&mut rest);
        read.map_err(|cause| self.error(cause))?;
        // `redis-cli --rdb -` leaves the marker that ends a diskless transfer.
        let is_marker = rest.len() == EOF_MARKER_BYTES && rest.iter().all(u8::is_ascii_hexdigit);
        match rest.first() {
            None => Ok(()),
            Some(_) if is_marker => Ok(()),
            Some(b'*' | b'#') => Err(self.error(append_only())),
            Some(_) => Err(self.error(invalid("it has more data after its end; import each RDB file by itself"))),
        }
    }

    pub(crate) fn offset(&self) -> u64 {
        self.offset + self.taken.len() as u64
    }

    fn new(input: R, version: u16) -> Self {
        Self {
            input,
            version,
            taken: Vec::new(),
            offset: 0,
            checksum: 0,
            inflation: 0,
            database: 0,
            key: None,
            templates: BTreeMap::new(),
            stream_database: 0,
        }
    }

    fn error(&mut self, cause: io::Error) -> FileError {
        FileError { offset: self.offset(), key: self.key.take(), cause }
    }

    fn header(&mut self) -> io::Result<()> {
        let header = self.array::<9>()?;
        let digits = header.strip_prefix(b"REDIS").or(header.strip_prefix(b"VALKEY"));
        let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        self.version = match (version, header) {
            (Some(..FIRST_WITH_CHECKSUM), _) => return Err(outdated("it has the format of Redis 2.4 or earlier")),
            (Some(version), _) => version,
            // A command, a comment, or the first line of a manifest.
            (None, [b'*' | b'#', ..] | [b'f', b'i', b'l', b'e', b' ', ..]) => return Err(append_only()),
            (None, [b'V', b'C', b'S', ..]) => {
                return Err(invalid("Valkey has compressed all of it; set its rdbcompression to yes, and run SAVE"));
            }
            (None, [0x1f, 0x8b, ..]) => return Err(invalid("it is compressed; run gunzip on it")),
            (None, _) => return Err(invalid("it does not begin with REDIS or VALKEY")),
        };
        Ok(())
    }

    const fn is_valkey(&self) -> bool {
        self.version >= VALKEY_9
    }

    /// Reads opcodes until they yield a key or a library.
    fn record(&mut self) -> io::Result<Option<Record>> {
        let mut deadline_ms = None;
        loop {
            self.offset = self.offset();
            self.checksum = crc64(self.checksum, &self.taken);
            self.taken.clear();
            self.key = None;
            match self.byte()? {
                DEADLINE_MS => deadline_ms = Some(i64::from_le_bytes(self.array()?)),
                DEADLINE_S => deadline_ms = Some(i64::from(i32::from_le_bytes(self.array()?)) * 1000),
                DATABASE => self.database = self.length()?,
                FUNCTIONS => return Ok(Some(Record::Functions(self.text()?))),
                FIELD => match (&*self.text()?, &*self.text()?) {
                    (b"repl-stream-db", number) => {
                        self.stream_database = crate::parse_int(number).unwrap_or(0).max(0).cast_unsigned();
                    }
                    // The later commands follow in this file, or in other files of its directory.
                    (b"aof-base" | b"aof-preamble", b"1") => return Err(append_only()),
                    _ => {}
                },
                HASH_TEMPLATE if !self.is_valkey() => self.template()?,
                KEY_METADATA if !self.is_valkey() => {
                    for _class in 0..self.length()? {
                        self.skip("4")?;
                        self.skip_module()?;
                    }
                }
                VALKEY_SLOT_IMPORT if self.is_valkey() => {
                    return Err(invalid("it was saved during a slot migration; save it again when that has ended"));
                }
                NO_EVICTION if !self.is_valkey() => {}
                PRERELEASE_FUNCTIONS => return Err(outdated("it has functions of a release candidate of Redis 7.0")),
                FREQUENCY => self.skip("1")?,
                IDLE_TIME => self.skip("n")?,
                TABLE_SIZES => self.skip("nn")?,
                SLOT_SIZES => self.skip("nnn")?,
                MODULE_STATE => {
                    self.skip("nnn")?;
                    self.skip_module()?;
                }
                END => {
                    let expected = crc64(self.checksum, &self.taken);
                    // A checksum of 0 means that the writer has not computed one.
                    let is_right = [0, expected].contains(&u64::from_le_bytes(self.array()?));
                    return if is_right {
                        Ok(None)
                    } else {
                        Err(invalid("the checksum is wrong, so the file is corrupt"))
                    };
                }
                tag => {
                    let name = self.text()?;
                    self.key = Some(name.clone());
                    let value = self.value(tag)?;
                    return Ok(Some(Record::Key { database: self.database, name, deadline_ms, value }));
                }
            }
        }
    }

    /// Reads to the end of a value without decoding it. The inner error names a type that Triune does not have.
    fn value(&mut self, tag: u8) -> io::Result<Result<Payload, Foreign>> {
        let start = self.taken.len();
        self.inflation = 0;
        match (tag, self.is_valkey()) {
            (STRING | SET_INTEGERS | ZSET_ZIPLIST | HASH_ZIPLIST | HASH_LISTPACK | ZSET_LISTPACK | SET_LISTPACK, _) => {
                self.skip("s")?;
            }
            (LIST | SET | LIST_ZIPLISTS, _) => self.skip_many("s")?,
            (HASH, _) => self.skip_many("ss")?,
            (ZSET, _) => self.skip_many("s8")?,
            (LIST_LISTPACKS, _) => self.skip_many("ns")?,
            (VALKEY_EXPIRING_HASH, true) => self.skip_many("ss8")?,
            (EXPIRING_HASH, false) => {
                self.skip("8")?;
                self.skip_many("nss")?;
            }
            (EXPIRING_HASH_LISTPACK, false) => self.skip("8s")?,
            (OLD_STREAM | STREAM | STREAM_WITH_ACTIVITY, _) | (STREAM_WITH_PRODUCERS | STREAM_WITH_NACKS, false) => {
                self.skip_stream(tag)?;
            }
            (MODULE, _) => {
                let name = module_name(self.length()?);
                self.skip_module()?;
                return Ok(Err(format!("unsupported module type {name}")));
            }
            (ARRAY, false) => {
                self.skip_array()?;
                return Ok(Err("Triune does not have arrays".into()));
            }
            (BITMAP, false) => {
                self.skip("ns")?;
                return Ok(Err("Triune does not have Roaring bitmaps, only those in strings".into()));
            }
            (EXPIRING_SET_LISTPACK, false) => {
                self.skip("8s")?;
                return Ok(Err(EXPIRING_MEMBERS.into()));
            }
            (EXPIRING_SET, false) => {
                self.skip("8")?;
                self.skip_many("ns")?;
                return Ok(Err(EXPIRING_MEMBERS.into()));
            }
            (VALKEY_PATH_HASH, true) => {
                for _path in 0..self.length()? {
                    self.skip("s")?;
                    self.skip_many("ss")?;
                }
                return Ok(Err("Triune does not have path hashes".into()));
            }
            (templates::FIRST_TYPE..=templates::LAST_TYPE, false) => return self.templated_hash(tag).map(Ok),
            (ZSET_WITH_TEXT_SCORES | HASH_ZIPMAP | LIST_ZIPLIST, _) => {
                return Err(outdated("the value has an encoding from before Redis 4"));
            }
            (PRERELEASE_EXPIRING_HASH | PRERELEASE_EXPIRING_HASH_LISTPACK, false) => {
                return Err(outdated("the value has an encoding of a release candidate of Redis 7.4"));
            }
            _ => {
                return Err(invalid(format!(
                    "the type or opcode {tag} is unknown, so the file is corrupt or uses a feature that is newer than \
                     this release of Triune"
                )));
            }
        }
        let body = [&[tag], self.taken.split_at(start).1].concat();
        Ok(Ok(Payload { version: self.version, plain_bytes: body.len() + self.inflation, body }))
    }

    /// Reads past a stream. `streams.rs` explains its fields.
    fn skip_stream(&mut self, tag: u8) -> io::Result<()> {
        self.skip_many("ss")?;
        self.skip(if tag < STREAM { "nnn" } else { "nnnnnnnn" })?;
        for _group in 0..self.length()? {
            self.skip(if tag < STREAM { "snn" } else { "snnn" })?;
            self.skip_many("888n")?;
            for _consumer in 0..self.length()? {
                self.skip(if tag < STREAM_WITH_ACTIVITY { "s8" } else { "s88" })?;
                self.skip_many("88")?;
            }
            if tag >= STREAM_WITH_NACKS {
                self.skip_many("88")?;
            }
        }
        if tag >= STREAM_WITH_PRODUCERS {
            self.skip("nn")?;
            for _producer in 0..self.length()? {
                self.skip("s")?;
                self.skip_many("snn")?;
            }
            self.skip("nn")?;
        }
        Ok(())
    }

    /// Reads past a module's value. A module marks each item with its kind, so that others can skip it.
    fn skip_module(&mut self) -> io::Result<()> {
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => self.skip("n")?,
                3 => self.skip("4")?,
                4 => self.skip("8")?,
                5 => self.skip("s")?,
                _ => return Err(invalid("a module's value is malformed")),
            }
        }
    }

    fn skip_array(&mut self) -> io::Result<()> {
        let count = self.length()?;
        let has_cursor = self.length()? == 1;
        self.skip(if has_cursor { "n" } else { "" })?;
        for _ in 0..count {
            let _index = self.length()?;
            let is_number = matches!(self.length()?, 1 | 2);
            self.skip(if is_number { "8" } else { "s" })?;
        }
        Ok(())
    }

    /// Reads a count, and that many items of a layout.
    fn skip_many(&mut self, layout: &str) -> io::Result<()> {
        for _ in 0..self.length()? {
            self.skip(layout)?;
        }
        Ok(())
    }

    /// Reads past the items of a layout, in which `s` is a string, `n` a number, and a digit that many bytes.
    fn skip(&mut self, layout: &str) -> io::Result<()> {
        for item in layout.bytes() {
            match item {
                b's' => self.skip_string()?,
                b'n' => {
                    self.length()?;
                }
                digit => self.take((digit - b'0').into())?,
            }
        }
        Ok(())
    }

    fn skip_string(&mut self) -> io::Result<()> {
        let bytes = match self.byte()? {
            // An integer of 1, 2 or 4 bytes. 0xc3 is a compressed string.
            first @ 0xc0..=0xc2 => 1 << (first & 3),
            0xc3 => {
                let compressed = self.length()?;
                let plain = self.length()?;
                self.take(compressed)?;
                // LZF cannot compress by more than this factor. So a false length does not raise the decoder's limits.
                self.inflation += plain.min(compressed * 128).saturating_sub(compressed) as usize;
                0
            }
            first => self.length_from(first)?,
        };
        self.take(bytes)
    }

    fn text(&mut self) -> io::Result<Vec<u8>> {
        let start = self.taken.len();
        self.skip_string()?;
        let mut decoder = Decoder { rest: self.taken.split_at(start).1, capacity: usize::MAX, version: self.version };
        Ok(decoder.string().map_err(|_| invalid("a compressed string is malformed"))?.into_owned())
    }

    fn length(&mut self) -> io::Result<u64> {
        self.byte().and_then(|first| self.length_from(first))
    }

    fn length_from(&mut self, first: u8) -> io::Result<u64> {
        match first {
            ..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(invalid("a length is malformed")),
        }
    }

    fn byte(&mut self) -> io::Result<u8> {
        self.array().map(|[byte]| byte)
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        self.take(N as u64)?;
        Ok(*self.taken.last_chunk().expect("N bytes were just taken"))
    }

    /// Moves `count` bytes from the input to `taken`.
    fn take(&mut self, mut count: u64) -> io::Result<()> {
        while count > 0 {
            let available = match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Ok([]) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it ends too early")),
                result => result?,
            };
            let length = count.min(available.len() as u64) as usize;
            self.taken.extend_from_slice(available.split_at(length).0);
            self.input.consume(length);
            count -= length as u64;
        }
        Ok(())
    }
}

impl Payload {
    /// Wraps the argument of a `RESTORE`. It does not examine the checksum, which Redis leaves 0 when it moves a slot.
    pub(crate) fn of_dump(dump: &[u8]) -> Result<Self, Foreign> {
        let Some(([tag, body @ ..], [low, high, ..])) = dump.split_last_chunk::<10>() else {
            return Err("the payload is too short".into());
        };
        FileReader::new(body, u16::from_le_bytes([*low, *high])).value(*tag).map_err(|error| error.to_string())?
    }

    /// Whether `RESTORE` can decode the value. See [`Packing::ListpackOfRedis88`].
    pub(crate) const fn is_restorable(&self) -> bool {
        !matches!(self.version, REDIS_8_8..=REDIS_8_10) || self.plain_bytes < SHORT_TRAILER_ELEMENT_BYTES_MIN
    }

    /// Returns the argument for `RESTORE`.
    pub(crate) fn into_dump(mut self) -> Vec<u8> {
        self.body.extend(self.known_version().to_le_bytes());
        self.body.extend(crc64(0, &self.body).to_le_bytes());
        self.body
    }

    pub(crate) fn is_string(&self) -> bool {
        self.body.first() == Some(&STRING)
    }

    pub(crate) fn has_field_deadlines(&self) -> bool {
        matches!(self.body.first(), Some(&(VALKEY_EXPIRING_HASH | EXPIRING_HASH | EXPIRING_HASH_LISTPACK)))
    }

    /// Decodes the value, or returns `None` if it is malformed. `clocks` must have no wall-clock time, so that
    /// deadlines stay as they are stored.
    pub(crate) fn decode(&self, clocks: &Keyspace, hasher: Hasher) -> Option<Value> {
        // A value can be far larger than its payload, because the entries of a stream can share long field names. Allow
        // 256 times the size, but above 1 GiB only 4 times.
        let bytes = self.plain_bytes.saturating_mul(256).min(self.plain_bytes.saturating_mul(4).max(1 << 30));
        let bytes = bytes.saturating_add(1 << 16);
        let limits = Limits { string_bytes: bytes, value_bytes: bytes };
        let target = Target { clocks, hasher, limits, listpacks: Packing::ListpackOfRedis88 };
        // `value` sets `capacity` from the limits.
        Decoder { rest: &self.body, capacity: 0, version: self.known_version() }.value(target).ok()
    }

    /// The newest version of the same product that the decoder knows. It has all the types that a payload can have.
    fn known_version(&self) -> u16 {
        if self.version >= VALKEY_9 { VALKEY_9 } else { self.version.min(REDIS_8_8) }
    }
}

/// Gives the argument of a `FUNCTION RESTORE` a version that Triune accepts. Its body is the same in all versions.
pub(crate) fn relabel_functions(dump: &[u8]) -> Vec<u8> {
    let body = dump.split_last_chunk::<10>().map_or(dump, |(body, _version_and_checksum)| body);
    Encoder { bytes: body.to_vec(), ..Encoder::default() }.finish()
}

/// A module's ID is nine characters of six bits, and ten bits of version.
fn module_name(id: u64) -> String {
    let alphabet = || ('A'..='Z').chain('a'..='z').chain('0'..='9').chain(['-', '_']);
    (0..9).filter_map(|at| alphabet().nth((id >> (58 - 6 * at) & 63) as usize)).collect()
}

fn in_key(key: Option<&[u8]>) -> String {
    key.map(|key| format!(", in the key \"{}\"", key.escape_ascii())).unwrap_or_default()
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

fn outdated(what: &str) -> io::Error {
    invalid(format!("{what}; load the file with a current Redis, run SAVE, and import the result"))
}

fn append_only() -> io::Error {
    invalid(format!("it is {APPEND_ONLY}"))
}

/// Says why an append-only file is not imported, and what to do.
pub const APPEND_ONLY: &str = "part of an append-only file, whose later commands an import would miss; run SAVE on the \
    server and import its dump.rdb, or replicate from it with --follow";
const EXPIRING_MEMBERS: &str = "Triune does not have sets whose members expire";
const EOF_MARKER_BYTES: usize = 40;

/// The format of Redis 2.6.
const FIRST_WITH_CHECKSUM: u16 = 5;
const REDIS_8_10: u16 = 15;

// The types that cannot be imported.
const ZSET_WITH_TEXT_SCORES: u8 = 3;
const MODULE: u8 = 7;
const HASH_ZIPMAP: u8 = 9;
const LIST_ZIPLIST: u8 = 10;
const PRERELEASE_EXPIRING_HASH: u8 = 22;
const PRERELEASE_EXPIRING_HASH_LISTPACK: u8 = 23;
const VALKEY_PATH_HASH: u8 = 23;
const ARRAY: u8 = 28;
const BITMAP: u8 = 33;
const EXPIRING_SET_LISTPACK: u8 = 34;
const EXPIRING_SET: u8 = 35;

// The opcodes.
const NO_EVICTION: u8 = 241;
const HASH_TEMPLATE: u8 = 242;
const KEY_METADATA: u8 = 243;
const VALKEY_SLOT_IMPORT: u8 = 243;
const SLOT_SIZES: u8 = 244;
const FUNCTIONS: u8 = 245;
const PRERELEASE_FUNCTIONS: u8 = 246;
const MODULE_STATE: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const FIELD: u8 = 250;
const TABLE_SIZES: u8 = 251;
const DEADLINE_MS: u8 = 252;
const DEADLINE_S: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;
