//! Encodes an RDB file from the replies of `DUMP` and `FUNCTION DUMP`.

use super::{DATABASE, DEADLINE_MS, END};
use crate::model::rdb::values::tag::{EXPIRING_HASH, VALKEY_EXPIRING_HASH};
use crate::model::rdb::{Decoder, Encoder, REDIS_7_0, REDIS_7_4, crc64};

/// The product that is to load a file. The two store the deadlines of hash fields differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    /// Redis 7.0 or later, and 7.4 or later if a hash field has a deadline.
    Redis,
    /// Any Valkey, and 9.0 or later if a hash field has a deadline.
    Valkey,
}

/// Encodes a file in the oldest format that can hold its keys.
pub(crate) struct FileWriter {
    product: Product,
    /// The header names the format, which is known only at the end, and the checksum covers the header. So these are
    /// the checksums for both cases: with `HEADER`, and with the newer header that field deadlines need.
    checksums: [u64; 2],
    has_field_deadlines: bool,
}

impl FileWriter {
    /// The first bytes of a file. The caller replaces them at the end with those that [`Self::finish`] returns.
    pub(crate) const HEADER: &[u8; 9] = b"REDIS0010";

    pub(crate) fn new(product: Product) -> Self {
        let checksums = [Self::HEADER, product.header()].map(|header| crc64(0, header));
        Self { product, checksums, has_field_deadlines: false }
    }

    /// Encodes the reply of `FUNCTION DUMP`.
    pub(crate) fn functions(&mut self, dump: &[u8]) -> Option<Vec<u8>> {
        Some(self.sum(Encoder { bytes: Decoder::open(dump)?.rest.to_vec(), ..Encoder::default() }))
    }

    pub(crate) fn database(&mut self, number: u8) -> Vec<u8> {
        self.sum(Encoder { bytes: vec![DATABASE, number], ..Encoder::default() })
    }

    /// Encodes a key. Returns `None` if `dump` is not a reply of Triune's `DUMP`.
    pub(crate) fn key(&mut self, name: &[u8], deadline_ms: Option<i64>, dump: &[u8]) -> Option<Vec<u8>> {
        let mut value = Decoder::open(dump).filter(|value| matches!(value.version, REDIS_7_0 | REDIS_7_4))?;
        let tag = value.byte().ok()?;
        let mut out = Encoder::default();
        if let Some(deadline_ms) = deadline_ms {
            out.byte(DEADLINE_MS);
            out.bytes.extend(deadline_ms.to_le_bytes());
        }
        self.has_field_deadlines |= tag == EXPIRING_HASH;
        // `DUMP` has Redis' form of a hash with deadlines. Valkey puts each deadline after its field, with -1 for none.
        let converts = tag == EXPIRING_HASH && self.product == Product::Valkey;
        out.byte(if converts { VALKEY_EXPIRING_HASH } else { tag });
        out.string(name);
        if converts {
            let base_ms = u64::from_le_bytes(value.array().ok()?);
            let count = value.length().ok()?;
            out.length(count);
            for _ in 0..count {
                // Redis writes 0 for no deadline, and otherwise 1 more than the distance from `base_ms`.
                let after_ms = value.length().ok()?.checked_sub(1);
                out.string(&value.string().ok()?);
                out.string(&value.string().ok()?);
                out.bytes.extend(after_ms.map_or(u64::MAX, |ms| base_ms.saturating_add(ms)).to_le_bytes());
            }
        } else {
            out.bytes.extend_from_slice(value.rest);
        }
        Some(self.sum(out))
    }

    /// Returns the file's last bytes, and its header.
    pub(crate) fn finish(self) -> (Vec<u8>, &'static [u8; 9]) {
        let [old, new] = self.checksums;
        let (checksum, header) =
            if self.has_field_deadlines { (new, self.product.header()) } else { (old, Self::HEADER) };
        ([&[END][..], &crc64(checksum, &[END]).to_le_bytes()].concat(), header)
    }

    /// Adds the bytes to both checksums, and returns them.
    fn sum(&mut self, Encoder { bytes, .. }: Encoder) -> Vec<u8> {
        self.checksums = self.checksums.map(|checksum| crc64(checksum, &bytes));
        bytes
    }
}

impl Product {
    /// The header of a file with deadlines of hash fields.
    fn header(self) -> &'static [u8; 9] {
        match self {
            Self::Redis => b"REDIS0012",
            Self::Valkey => b"VALKEY080",
        }
    }
}
