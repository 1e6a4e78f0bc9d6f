//! Kafka's record batch, version 2: the unit that producers send, the queue stores and consumers receive.
//!
//! ```text
//!  0 base offset i64      16 magic i8          23 last offset delta i32    43 producer id i64       57 count i32
//!  8 length i32           17 crc u32           27 base timestamp i64       51 producer epoch i16    61 records …
//! 12 leader epoch i32     21 attributes i16    35 max timestamp i64        53 base sequence i32
//! ```
//! Big-endian. The length counts from byte 12 and the CRC-32C from byte 21, so assigning offsets needs no new checksum.
//! Compressed records are validated and then stored unchanged. Between validation and storage, the leader epoch of a
//! compressed batch says whether all records have a key, so that the state machine need not decompress them. A batch
//! that an [`Admission`](crate::Admission) has rejected is logged as a bare header, with the reason in that field.
//!
//! Source: Apache Kafka's documentation, "Message Format".

pub(crate) mod compression;
pub(crate) mod marker;
pub(crate) mod record;
mod rejected;

use std::borrow::Cow;

use bytes::{BufMut, Bytes};

use self::compression::Compression;
use self::record::{RawRecord, RecordView};
pub(crate) use self::rejected::Rejected;
use crate::BatchError;
use crate::sizes::{BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX};

/// One whole record batch. Cloning does not copy it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch(Bytes);

/// The position of a batch among those that an idempotent producer sends to one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sequence {
    /// The id that the queue has issued to the producer.
    pub producer_id: i64,
    /// The producer's epoch. The producer bumps it to restart its sequence numbers at 0.
    pub epoch: i16,
    /// The sequence number of the first record. After `i32::MAX` comes 0.
    pub first: i32,
}

impl Sequence {
    /// Reads the header of a batch that may be invalid. Returns `None` if it is too short or has no producer.
    pub(crate) fn of_unchecked_batch(bytes: &[u8]) -> Option<Self> {
        let producer_id = i64::from_be_bytes(*bytes.get(PRODUCER_ID..)?.first_chunk()?);
        let epoch = i16::from_be_bytes(*bytes.get(PRODUCER_EPOCH..)?.first_chunk()?);
        let first = i32::from_be_bytes(*bytes.get(BASE_SEQUENCE..)?.first_chunk()?);
        (producer_id >= 0).then_some(Self { producer_id, epoch, first })
    }
}

impl Batch {
    /// Validates what a producer sent for one partition, in time linear in its uncompressed size.
    ///
    /// # Errors
    /// Unless `bytes` is exactly one batch that a producer may send.
    pub fn parse(bytes: Bytes) -> Result<Self, BatchError> {
        let mut unlimited_bytes = usize::MAX;
        Self::parse_within(bytes, &mut unlimited_bytes)
    }

    /// Like [`Batch::parse`], and subtracts the decompressed size from a budget that several batches share.
    ///
    /// # Errors
    /// As [`Batch::parse`], or if the batch is compressed and the budget is 0.
    pub(crate) fn parse_within(bytes: Bytes, budget_bytes: &mut usize) -> Result<Self, BatchError> {
        if bytes.is_empty() || bytes.get(MAGIC).is_some_and(|magic| *magic < 2) {
            return Err(BatchError::Invalid("expected one batch of format version 2"));
        }
        let view = BatchView::first(&bytes).ok_or(BatchError::Corrupt)?;
        if view.0.len() < bytes.len() {
            return Err(BatchError::Invalid("expected exactly one batch per partition"));
        }
        view.check_header()?;
        if view.attributes() & LOG_APPEND_TIME != 0 {
            // The topic chooses the type of the timestamps, not the producer.
            let mut copy = bytes.to_vec();
            overwrite(&mut copy, ATTRIBUTES, (view.attributes() & !LOG_APPEND_TIME).to_be_bytes());
            return Self::parse_within(Self::seal(copy).0, budget_bytes);
        }
        view.compression().check_portable(view.0.split_at(HEADER_BYTES).1)?;
        let Summary { max_timestamp_ms, has_keys } = view.inflate_within(budget_bytes)?.check_records()?;
        // Only a wrong timestamp or a compressed batch needs a changed header, and so a copy.
        if view.compression() == Compression::None && max_timestamp_ms == view.max_timestamp_ms() {
            return Ok(Self(bytes));
        }
        let mut copy = bytes.to_vec();
        // Some clients leave this field unset. The time index needs it, and Kafka corrects it too.
        overwrite(&mut copy, MAX_TIMESTAMP, max_timestamp_ms.to_be_bytes());
        // The state machine cannot decompress, so this field tells it whether a compacted topic may accept the batch.
        overwrite(&mut copy, LEADER_EPOCH, if has_keys { ALL_KEYS } else { [0; 4] });
        Ok(Self::seal(copy))
    }

    /// Returns whether [`Batch::parse`] can take tens of milliseconds, because the bytes are compressed or large.
    pub fn is_slow_to_parse(bytes: &[u8]) -> bool {
        BatchView::first(bytes)
            .is_some_and(|view| view.compression() != Compression::None || view.len() > BATCH_BYTES_DEFAULT)
    }

    /// Returns the batch with another codec.
    ///
    /// # Errors
    /// As [`Batch::parse`].
    pub fn compress(&self, codec: Compression) -> Result<Self, BatchError> {
        let view = self.view();
        Self::parse(view.inflate()?.recompress(codec, None).0)
    }

    /// Builds an uncompressed batch. The records' offsets are ignored.
    ///
    /// # Panics
    /// If there are no records, or they take more than 2 GiB.
    pub fn build(records: &[RawRecord], sequence: Option<Sequence>) -> Self {
        let base_ms = records.first().expect("a batch has a record").timestamp_ms;
        let sequence = sequence.unwrap_or(Sequence { producer_id: -1, epoch: -1, first: -1 });
        let count = records.len() as i32;
        let record_bytes: usize = (0..).zip(records).map(|(delta, record)| record.len_at(delta, base_ms)).sum();
        let mut out = Vec::with_capacity(HEADER_BYTES + record_bytes);
        out.resize(LAST_OFFSET_DELTA, 0);
        overwrite(&mut out, MAGIC, [2]);
        out.put_i32(count - 1);
        out.put_i64(base_ms);
        out.put_i64(records.iter().map(|record| record.timestamp_ms).fold(base_ms, i64::max));
        out.put_i64(sequence.producer_id);
        out.put_i16(sequence.epoch);
        out.put_i32(sequence.first);
        out.put_i32(count);
        for (offset_delta, record) in (0..).zip(records) {
            record.put(offset_delta, base_ms, &mut out);
        }
        Self::seal(out)
    }

    /// Builds a batch that takes one offset and has no record.
    pub(crate) fn empty() -> Self {
        Self::build(&[RawRecord::default()], None).view().with_records(&[], 0, Compression::None)
    }

    /// Builds a batch from the [contents](RecordView::content) of at least one record.
    pub(crate) fn of_contents<'a>(
        contents: impl Iterator<Item = &'a [u8]>,
        timestamp_ms: i64,
        codec: Compression,
    ) -> Self {
        let mut records = Vec::new();
        let mut count = 0;
        for content in contents {
            record::put_content(content, count.into(), &mut records);
            count += 1;
        }
        let mut header = Vec::from(Self::build(&[RawRecord { timestamp_ms, ..RawRecord::default() }], None).0);
        overwrite(&mut header, LAST_OFFSET_DELTA, i32::to_be_bytes(count - 1));
        BatchView(&header).with_records(&records, count, codec)
    }

    /// Splits batches that were validated earlier. It checks only their lengths and stops at a truncated batch.
    pub fn split(mut bytes: Bytes) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let len = BatchView::first(&bytes)?.0.len();
            Some(Self(bytes.split_to(len)))
        })
    }

    /// Returns the batch as it appears on the wire.
    pub const fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the offset of the first record.
    pub fn base_offset(&self) -> i64 {
        self.view().base_offset()
    }

    /// Returns the offset after the last record.
    pub fn end_offset(&self) -> i64 {
        self.view().end_offset()
    }

    /// Returns the codec that the producer chose.
    pub fn compression(&self) -> Compression {
        self.view().compression()
    }

    /// Decodes the records. Their keys, values and headers share one buffer, which is the batch's own unless
    /// it is compressed.
    ///
    /// # Errors
    /// If they are malformed, or exceed `INFLATED_BYTES_MAX`.
    pub fn records(&self) -> Result<Vec<RawRecord>, BatchError> {
        let headers_max = usize::MAX;
        self.some_records(|_| true, headers_max).map(|(records, _)| records)
    }

    /// Decodes the wanted records, and returns the size of their buffer too. A decoded record or
    /// header can be thirty times as large as its encoding, so a server must limit both numbers.
    pub(crate) fn some_records(
        &self,
        mut is_wanted: impl FnMut(&RecordView<'_>) -> bool,
        headers_max: usize,
    ) -> Result<(Vec<RawRecord>, usize), BatchError> {
        let bytes = match self.view().inflate()?.bytes {
            Cow::Borrowed(bytes) => self.0.slice_ref(bytes),
            Cow::Owned(bytes) => bytes.into(),
        };
        let wanted = self.view().records_in(&bytes).filter(|record| record.as_ref().map_or(true, &mut is_wanted));
        let records =
            wanted.map(|record| Ok(record?.to_record(&bytes, headers_max))).collect::<Result<_, BatchError>>()?;
        Ok((records, bytes.len()))
    }

    /// Returns the positions of the first records that `fault` rejects. It gets whether a record has a key, and its
    /// timestamp. This may decompress the records.
    pub(crate) fn faults<E>(&self, count_max: usize, fault: impl Fn(bool, i64) -> Option<E>) -> Vec<(i32, E)> {
        let Ok(inflated) = self.view().inflate() else { return Vec::new() };
        let records = (0..).zip(inflated.records().flatten());
        records.filter_map(|(at, it)| Some((at, fault(it.key.is_some(), it.timestamp_ms)?))).take(count_max).collect()
    }

    /// Returns whether this is only the header of a batch that an [`Admission`](crate::Admission) has rejected.
    pub(crate) fn is_rejected(&self) -> bool {
        self.view().rejection().is_some()
    }

    /// Returns a header without records that represents this batch. It keeps the producer's sequence numbers.
    pub(crate) fn rejected(&self, reason: Rejected) -> Self {
        let mut header = self.0.split_at_checked(HEADER_BYTES).expect("the header is whole").0.to_vec();
        overwrite(&mut header, LEADER_EPOCH, reason.to_header_field());
        Self::seal(header)
    }

    pub(crate) fn view(&self) -> BatchView<'_> {
        BatchView(&self.0)
    }

    /// Fills in the length and the checksum.
    fn seal(mut bytes: Vec<u8>) -> Self {
        let length = i32::try_from(bytes.len() - LEADER_EPOCH).expect("a batch is smaller than 2 GiB");
        let crc = BatchView(&bytes).computed_crc();
        overwrite(&mut bytes, LENGTH, length.to_be_bytes());
        overwrite(&mut bytes, CRC, crc.to_be_bytes());
        Self(bytes.into())
    }
}

/// A borrowed batch with a whole header and the length that the header states.
#[derive(Clone, Copy)]
pub(crate) struct BatchView<'a>(&'a [u8]);

impl<'a> BatchView<'a> {
    /// Iterates over consecutive batches, and stops at a truncated one.
    pub(crate) fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let len = Self::first(bytes)?.len();
            bytes.split_off(..len).map(Self)
        })
    }

    fn first(bytes: &'a [u8]) -> Option<Self> {
        let length = usize::try_from(i32::from_be_bytes(*bytes.get(LENGTH..)?.first_chunk()?)).ok()?;
        bytes.get(..LEADER_EPOCH + length).filter(|batch| batch.len() >= HEADER_BYTES).map(Self)
    }

    /// Finds the header of the stored batch that begins at `base_offset`, without trusting the bytes before it.
    pub(crate) fn search(bytes: &[u8], base_offset: i64) -> Option<usize> {
        let base_offset = base_offset.to_be_bytes();
        // A stored header has a leader epoch of 0 and the magic byte 2 just before its checksum.
        bytes.windows(CRC).position(|start| start.starts_with(&base_offset) && start.ends_with(&[0, 0, 0, 0, 2]))
    }

    /// Whether the batch matches its checksum, which does not cover its offset.
    pub(crate) fn is_intact(self) -> bool {
        self.field(MAGIC) == [2] && self.crc() == self.computed_crc()
    }

    pub(crate) const fn len(self) -> usize {
        self.0.len()
    }

    pub(crate) const fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn base_offset(self) -> i64 {
        i64::from_be_bytes(self.field(0))
    }

    pub(crate) fn end_offset(self) -> i64 {
        self.base_offset().saturating_add(i64::from(self.last_offset_delta()) + 1)
    }

    pub(crate) fn last_offset_delta(self) -> i32 {
        i32::from_be_bytes(self.field(LAST_OFFSET_DELTA))
    }

    pub(crate) fn crc(self) -> u32 {
        u32::from_be_bytes(self.field(CRC))
    }

    pub(crate) fn base_timestamp_ms(self) -> i64 {
        i64::from_be_bytes(self.field(BASE_TIMESTAMP))
    }

    pub(crate) fn max_timestamp_ms(self) -> i64 {
        i64::from_be_bytes(self.field(MAX_TIMESTAMP))
    }

    /// The time from which the batch's age counts. `None` if the producer gave no timestamps.
    pub(crate) fn time_ms(self) -> Option<i64> {
        Some(self.max_timestamp_ms()).filter(|time_ms| *time_ms > 0)
    }

    /// Returns the producer and its sequence number, if it is idempotent.
    pub(crate) fn sequence(self) -> Option<Sequence> {
        let producer_id = i64::from_be_bytes(self.field(PRODUCER_ID));
        let epoch = i16::from_be_bytes(self.field(PRODUCER_EPOCH));
        (producer_id >= 0).then(|| Sequence {
            producer_id,
            epoch,
            first: i32::from_be_bytes(self.field(BASE_SEQUENCE)),
        })
    }

    pub(crate) fn compression(self) -> Compression {
        match self.attributes() & CODEC {
            0 => Compression::None,
            1 => Compression::Gzip,
            2 => Compression::Snappy,
            3 => Compression::Lz4,
            _ => Compression::Zstd,
        }
    }

    /// Iterates over an uncompressed batch, and ends after the first error.
    pub(crate) fn records(self) -> impl Iterator<Item = Result<RecordView<'a>, BatchError>> {
        self.records_in(self.0.split_at(HEADER_BYTES).1)
    }

    /// Decompresses the records if necessary. The state machine must not call it.
    pub(crate) fn inflate(self) -> Result<Inflated<'a>, BatchError> {
        let bytes = match (self.compression(), self.0.split_at(HEADER_BYTES).1) {
            (Compression::None, records) => records.into(),
            (codec, compressed) => codec.decode(compressed)?.into(),
        };
        Ok(Inflated { batch: self, bytes })
    }

    /// Like [`Self::inflate`], and subtracts the decompressed size from the budget.
    fn inflate_within(self, budget_bytes: &mut usize) -> Result<Inflated<'a>, BatchError> {
        if self.compression() == Compression::None {
            return self.inflate();
        } else if *budget_bytes == 0 {
            return Err(BatchError::RequestInflatesTooFar);
        }
        let inflated = self.inflate();
        // A decoder may fail at the very end of its work, so a failure costs as much as the largest batch.
        let cost = inflated.as_ref().map_or(crate::sizes::INFLATED_BYTES_MAX, |inflated| inflated.bytes.len());
        *budget_bytes = budget_bytes.saturating_sub(cost);
        inflated
    }

    /// Returns the reason, if this header represents a rejected batch. A valid batch has a record, so no producer can
    /// forge one.
    pub(crate) fn rejection(self) -> Option<Rejected> {
        Rejected::ALL
            .into_iter()
            .find(|reason| self.len() == HEADER_BYTES && self.field(LEADER_EPOCH) == reason.to_header_field())
    }

    /// Whether every record has a key. It is valid for a batch that is not stored yet.
    pub(crate) fn has_keys(self) -> bool {
        match self.compression() {
            Compression::None => self.records().flatten().all(|record| record.key.is_some()),
            _ => self.field(LEADER_EPOCH) == ALL_KEYS,
        }
    }

    /// Iterates over the uncompressed records in `rest`, with this header's offset and timestamps. It ends after the
    /// first error.
    fn records_in(self, mut rest: &'a [u8]) -> impl Iterator<Item = Result<RecordView<'a>, BatchError>> {
        let base_offset = self.base_offset();
        let base_ms = self.base_timestamp_ms();
        let append_time_ms = (self.attributes() & LOG_APPEND_TIME != 0).then(|| self.max_timestamp_ms());
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let Some(record) = RecordView::take(&mut rest, base_offset, base_ms) else {
                rest = &[];
                return Some(Err(BatchError::Invalid("malformed record")));
            };
            Some(Ok(record.with_time(append_time_ms)))
        })
    }

    /// Appends the batch to `out` with its final offset.
    ///
    /// The leader epoch is always 0. Consumers use it to detect truncation, and an applied batch is never truncated.
    pub(crate) fn stamp(self, base_offset: i64, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(self.0);
        overwrite(out, start, base_offset.to_be_bytes());
        overwrite(out, start + LEADER_EPOCH, [0; 4]);
    }

    /// Gives all records one timestamp, which consumers take from the header.
    pub(crate) fn with_append_time(self, time_ms: i64) -> Batch {
        let mut bytes = self.0.to_vec();
        overwrite(&mut bytes, ATTRIBUTES, (self.attributes() | LOG_APPEND_TIME).to_be_bytes());
        overwrite(&mut bytes, MAX_TIMESTAMP, time_ms.to_be_bytes());
        Batch::seal(bytes)
    }

    /// Returns a batch with other records. The header keeps its offsets and timestamps.
    fn with_records(self, records: &[u8], count: i32, codec: Compression) -> Batch {
        let mut bytes = self.header_for(count, codec);
        codec.encode(None, records, &mut bytes);
        Batch::seal(bytes)
    }

    fn header_for(self, count: i32, codec: Compression) -> Vec<u8> {
        let mut header = self.0.split_at(HEADER_BYTES).0.to_vec();
        overwrite(&mut header, ATTRIBUTES, (self.attributes() & !CODEC | codec as u16).to_be_bytes());
        overwrite(&mut header, COUNT, count.to_be_bytes());
        header
    }

    fn check_header(self) -> Result<(), BatchError> {
        if self.len() > BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge { bytes: self.len() });
        }
        if !self.is_intact() {
            return Err(BatchError::Corrupt);
        }
        let attributes = self.attributes();
        let count = self.count();
        require(attributes & CODEC <= 4, "unknown compression codec")?;
        require(attributes & CONTROL == 0, "a producer must not send control records")?;
        require(attributes & TRANSACTIONAL == 0 || self.sequence().is_some(), "a transaction needs a producer id")?;
        require(count > 0 && count - 1 == self.last_offset_delta(), "the record count does not match the offsets")?;
        require(self.sequence().is_none_or(|sequence| sequence.first >= 0), "negative sequence number")
    }

    fn attributes(self) -> u16 {
        u16::from_be_bytes(self.field(ATTRIBUTES))
    }

    pub(crate) fn count(self) -> i32 {
        i32::from_be_bytes(self.field(COUNT))
    }

    fn computed_crc(self) -> u32 {
        crc32c::crc32c(self.0.split_at(ATTRIBUTES).1)
    }

    fn field<const N: usize>(self, at: usize) -> [u8; N] {
        *self.0.split_at(at).1.first_chunk().expect("the header is whole")
    }
}

/// A batch and its uncompressed records.
pub(crate) struct Inflated<'a> {
    batch: BatchView<'a>,
    bytes: Cow<'a, [u8]>,
}

impl Inflated<'_> {
    /// The size that the batch would have without compression.
    pub(crate) fn len(&self) -> usize {
        HEADER_BYTES + self.bytes.len()
    }

    /// Iterates over the records, and ends after the first error.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<RecordView<'_>, BatchError>> {
        self.batch.records_in(&self.bytes)
    }

    /// Returns a batch that is not stored yet with another codec.
    pub(crate) fn recompress(&self, codec: Compression, level: Option<i32>) -> Batch {
        let mut bytes = self.batch.header_for(self.batch.count(), codec);
        let has_keys = codec != Compression::None && self.batch.has_keys();
        overwrite(&mut bytes, LEADER_EPOCH, if has_keys { ALL_KEYS } else { [0; 4] });
        codec.encode(level, &self.bytes, &mut bytes);
        Batch::seal(bytes)
    }

    /// Returns the batch with only some of its records. If it is compressed, it can be larger than before.
    pub(crate) fn filter(&self, keep: &mut dyn FnMut(&RecordView<'_>) -> bool) -> Batch {
        let mut kept = Vec::new();
        let mut count = 0;
        let mut max_timestamp_ms = i64::MIN;
        for record in self.records().flatten().filter(|record| keep(record)) {
            max_timestamp_ms = max_timestamp_ms.max(record.timestamp_ms);
            kept.extend_from_slice(record.encoded);
            count += 1;
        }
        match count {
            0 => self.batch.with_records(&[], 0, Compression::None),
            _ if count == self.batch.count() => Batch(Bytes::copy_from_slice(self.batch.0)),
            _ => {
                let mut header = self.batch.0.split_at(HEADER_BYTES).0.to_vec();
                overwrite(&mut header, MAX_TIMESTAMP, max_timestamp_ms.to_be_bytes());
                BatchView(&header).with_records(&kept, count, self.batch.compression())
            }
        }
    }

    /// Checks that the records are well-formed and agree with the header.
    fn check_records(&self) -> Result<Summary, BatchError> {
        let base_offset = self.batch.base_offset();
        let mut count = 0_i64;
        let mut max_timestamp_ms = i64::MIN;
        let mut has_keys = true;
        for record in self.records() {
            let record = record?;
            require(record.offset == base_offset.wrapping_add(count), "the offsets are not consecutive")?;
            require(
                record.deliver_at_ms().is_some(),
                "triune-deliver-at must be a Unix time in ms, as decimal digits",
            )?;
            max_timestamp_ms = max_timestamp_ms.max(record.timestamp_ms);
            has_keys &= record.key.is_some();
            count += 1;
        }
        require(count == i64::from(self.batch.count()), "the record count does not match the records")?;
        Ok(Summary { max_timestamp_ms, has_keys })
    }
}

/// What validation learns from all records of a batch.
struct Summary {
    max_timestamp_ms: i64,
    /// Whether every record has a key.
    has_keys: bool,
}

fn overwrite<const N: usize>(batch: &mut [u8], at: usize, field: [u8; N]) {
    *batch.split_at_mut(at).1.first_chunk_mut().expect("the header is whole") = field;
}

const fn require(holds: bool, otherwise: &'static str) -> Result<(), BatchError> {
    if holds { Ok(()) } else { Err(BatchError::Invalid(otherwise)) }
}

// Positions in the header.
const LENGTH: usize = 8;
const LEADER_EPOCH: usize = 12;
const MAGIC: usize = 16;
const CRC: usize = 17;
const ATTRIBUTES: usize = 21;
const LAST_OFFSET_DELTA: usize = 23;
const BASE_TIMESTAMP: usize = 27;
const MAX_TIMESTAMP: usize = 35;
const PRODUCER_ID: usize = 43;
const PRODUCER_EPOCH: usize = 51;
const BASE_SEQUENCE: usize = 53;
const COUNT: usize = 57;
pub(crate) const HEADER_BYTES: usize = 61;

/// The leader epoch of a compressed batch before it is stored, if all its records have a key.
const ALL_KEYS: [u8; 4] = *b"KEYS";

// Bits of the attributes.
const CODEC: u16 = 0b111;
const LOG_APPEND_TIME: u16 = 1 << 3;
const TRANSACTIONAL: u16 = 1 << 4;
const CONTROL: u16 = 1 << 5;

#[cfg(test)]
mod tests;
