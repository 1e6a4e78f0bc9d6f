//! Encodings shared by all protocols: little-endian fields, entries, snapshots and configurations.
//!
//! Payloads share the frame's memory. Lengths are checked against the remaining input, so decoding allocates at most a
//! small multiple of the frame size.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::{Entry, Epoch, Index, Position};

use crate::{Configuration, SnapshotDescriptor, SnapshotMeta, WireError};

/// Identifies a heartbeat round, uniquely across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RoundId {
    /// The [`crate::Config::boot`] of the replica that sent the round.
    pub boot: u64,
    /// The round's number within that boot.
    pub count: u64,
}

/// The size of an entry without payload: epoch, kind, section count and head length.
const ENTRY_BYTES_MIN: usize = 8 + 1 + 2 + 4;

/// The bytes to reserve for a message without entries or data. An estimate: a large configuration exceeds it, and the
/// buffer then grows.
pub(crate) const SMALL_BYTES_MAX: usize = 256;

/// Writes the start of most messages: the kind and the sender's epoch.
pub(crate) fn put_head(buf: &mut BytesMut, kind: u8, epoch: Epoch) {
    buf.put_u8(kind);
    buf.put_u64_le(epoch.0);
}

pub(crate) fn put_position(buf: &mut BytesMut, position: Position) {
    buf.put_u64_le(position.epoch.0);
    buf.put_u64_le(position.index.0);
}

pub(crate) fn put_round(buf: &mut BytesMut, round: RoundId) {
    buf.put_u64_le(round.boot);
    buf.put_u64_le(round.count);
}

/// Writes a count, then each entry with its lengths before its payload. Indexes are left out, because they follow from
/// the message's previous position. `put_section` may share a section instead of copying it.
pub(crate) fn put_entries(buf: &mut BytesMut, entries: &[Entry], put_section: &mut dyn FnMut(&mut BytesMut, &Bytes)) {
    buf.put_u32_le(length(entries.len()));
    for entry in entries {
        buf.put_u64_le(entry.position.epoch.0);
        buf.put_u8(entry.kind);
        buf.put_u16_le(u16::try_from(entry.sections.len()).expect("an entry has at most 65,535 sections"));
        buf.put_u32_le(length(entry.head.len()));
        for section in &entry.sections {
            buf.put_u32_le(length(section.len()));
        }
        buf.put_slice(&entry.head);
        for section in &entry.sections {
            put_section(buf, section);
        }
    }
}

/// The length of what [`put_entries`] writes, without the count.
pub(crate) fn entries_len(entries: &[Entry]) -> usize {
    let entry = |entry: &Entry| ENTRY_BYTES_MIN + 4 * entry.sections.len() + entry.payload_bytes();
    entries.iter().map(entry).sum()
}

pub(crate) fn put_meta(buf: &mut BytesMut, meta: &SnapshotMeta) {
    put_position(buf, meta.descriptor.position);
    buf.put_u64_le(meta.descriptor.config_index.0);
    meta.descriptor.config.put(buf);
    buf.put_u64_le(meta.bytes);
    buf.put_u32_le(meta.crc);
}

pub(crate) fn put_configs(buf: &mut BytesMut, configs: &[(Index, Configuration)]) {
    buf.put_u16_le(u16::try_from(configs.len()).expect("at most a few configurations are above the base"));
    for (index, config) in configs {
        buf.put_u64_le(index.0);
        config.put(buf);
    }
}

pub(crate) fn put_bytes(buf: &mut BytesMut, bytes: &Bytes) {
    buf.put_u32_le(length(bytes.len()));
    buf.put_slice(bytes);
}

fn length(n: usize) -> u32 {
    u32::try_from(n).expect("requests are limited far below 4 GiB")
}

/// A bounds-checked reader of what the `put_` functions write.
pub(crate) struct Cursor(Bytes);

impl Cursor {
    pub(crate) const fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    fn need(&self, n: usize) -> Result<(), WireError> {
        if self.0.len() < n { Err(WireError::Truncated) } else { Ok(()) }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, WireError> {
        self.need(1)?;
        Ok(self.0.get_u8())
    }

    pub(crate) fn u16(&mut self) -> Result<u16, WireError> {
        self.need(2)?;
        Ok(self.0.get_u16_le())
    }

    fn u32(&mut self) -> Result<u32, WireError> {
        self.need(4)?;
        Ok(self.0.get_u32_le())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, WireError> {
        self.need(8)?;
        Ok(self.0.get_u64_le())
    }

    pub(crate) fn bool(&mut self, field: &'static str) -> Result<bool, WireError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(WireError::Malformed { field }),
        }
    }

    pub(crate) fn epoch(&mut self) -> Result<Epoch, WireError> {
        bounded(self.u64()?, "epoch").map(Epoch)
    }

    pub(crate) fn index(&mut self) -> Result<Index, WireError> {
        bounded(self.u64()?, "index").map(Index)
    }

    pub(crate) fn position(&mut self) -> Result<Position, WireError> {
        Ok(Position { epoch: self.epoch()?, index: self.index()? })
    }

    pub(crate) fn round(&mut self) -> Result<RoundId, WireError> {
        Ok(RoundId { boot: self.u64()?, count: self.u64()? })
    }

    fn take(&mut self, n: usize) -> Result<Bytes, WireError> {
        self.need(n)?;
        Ok(self.0.split_to(n))
    }

    pub(crate) fn bytes(&mut self) -> Result<Bytes, WireError> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    pub(crate) fn configuration(&mut self) -> Result<Configuration, WireError> {
        Configuration::take(&mut self.0)
    }

    pub(crate) fn meta(&mut self) -> Result<SnapshotMeta, WireError> {
        let position = self.position()?;
        let config_index = self.index()?;
        let descriptor = SnapshotDescriptor { position, config: self.configuration()?, config_index };
        Ok(SnapshotMeta { descriptor, bytes: self.u64()?, crc: self.u32()? })
    }

    /// Reads the entries that follow `prev`, into the vector from `spare`.
    pub(crate) fn entries(
        &mut self,
        prev: Position,
        spare: impl FnOnce() -> Vec<Entry>,
    ) -> Result<Vec<Entry>, WireError> {
        let count = self.u32()? as usize;
        // Check the count against the input before it decides the size of an allocation.
        self.need(count.checked_mul(ENTRY_BYTES_MIN).ok_or(WireError::Truncated)?)?;
        if count == 0 {
            return Ok(Vec::new());
        }

        let mut entries = spare();
        entries.reserve(count);
        let mut last = prev;
        for _ in 0..count {
            let position = Position { epoch: self.epoch()?, index: last.index.next() };
            if position.epoch < last.epoch {
                return Err(WireError::Malformed { field: "entry epoch" });
            }
            last = position;
            entries.push(self.entry(position)?);
        }
        Ok(entries)
    }

    /// Reads what [`put_configs`] wrote.
    pub(crate) fn configs(&mut self) -> Result<Vec<(Index, Configuration)>, WireError> {
        let mut configs = Vec::new();
        for _ in 0..self.u16()? {
            let index = Index(self.u64()?);
            configs.push((index, self.configuration()?));
        }
        Ok(configs)
    }

    fn entry(&mut self, position: Position) -> Result<Entry, WireError> {
        let kind = self.u8()?;
        let section_count = usize::from(self.u16()?);
        let head_len = self.u32()? as usize;
        let mut lens = self.take(section_count * 4)?;
        let head = self.take(head_len)?;
        let mut sections = Vec::with_capacity(section_count);
        while lens.has_remaining() {
            sections.push(self.take(lens.get_u32_le() as usize)?);
        }
        Ok(Entry { position, kind, head, sections })
    }

    /// Checks that no bytes are left.
    pub(crate) fn end(&self) -> Result<(), WireError> {
        if self.0.is_empty() { Ok(()) } else { Err(WireError::Malformed { field: "end of message" }) }
    }
}

/// Rejects numbers near `u64::MAX`, which no correct peer sends and which could overflow.
fn bounded(n: u64, field: &'static str) -> Result<u64, WireError> {
    if n > u64::MAX / 2 { Err(WireError::Malformed { field }) } else { Ok(n) }
}
