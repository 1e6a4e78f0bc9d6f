//! The replicated state machine of the seeded simulation: a few registers, and a digest over everything applied.
//!
//! A command writes a unique number to one register, so that a read identifies the write that it saw. The digest shows
//! whether two members have applied the same entries.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{ConfigEntry, Configuration, Entry, EntryKind, SnapshotDescriptor};

/// How many registers there are.
pub(super) const KEYS: usize = 4;

/// A command's length: key and value.
const COMMAND_BYTES: usize = 16;
/// Padding of a snapshot, so that it travels in several chunks.
const PADDING_BYTES: usize = 100;

/// The registers of one member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Registers {
    /// The last position applied, and the configuration there.
    pub descriptor: SnapshotDescriptor,
    /// The value of each register.
    pub values: [u64; KEYS],
    /// A hash of all applied entries, in order.
    pub digest: u64,
}

impl Registers {
    /// The registers of a member that begins under this configuration.
    pub(super) fn formed(config: Option<Configuration>) -> Self {
        let descriptor = SnapshotDescriptor { config: config.unwrap_or_default(), ..SnapshotDescriptor::default() };
        Self { descriptor, ..Self::default() }
    }

    /// Applies the next entry.
    ///
    /// # Panics
    /// If the entry is out of order or malformed.
    pub fn apply(&mut self, entry: &Entry) {
        assert_eq!(entry.position.index, self.descriptor.position.index.next(), "G7: applied out of order");
        self.descriptor.position = entry.position;
        for word in [entry.position.epoch.0, entry.position.index.0, u64::from(entry.kind)] {
            self.mix(word);
        }
        for byte in entry.head.iter() {
            self.mix(u64::from(*byte));
        }
        match EntryKind::from_u8(entry.kind).expect("a kind that a replica writes") {
            EntryKind::Command => {
                if let Some((key, value)) = command_of(entry)
                    && let Some(register) = self.values.get_mut(key)
                {
                    *register = value;
                }
            }
            EntryKind::Barrier | EntryKind::Withheld => {}
            EntryKind::Config => {
                let change = ConfigEntry::decode(entry.head.clone()).expect("a configuration that a replica writes");
                self.descriptor.config = change.config;
                self.descriptor.config_index = entry.position.index;
            }
        }
    }

    /// The value of register `key`.
    pub fn value(&self, key: u64) -> u64 {
        usize::try_from(key).ok().and_then(|key| self.values.get(key)).copied().unwrap_or_default()
    }

    /// The snapshot's bytes; padded, so that there are several chunks.
    pub fn encode(&self) -> Bytes {
        let mut buf = BytesMut::new();
        for value in &self.values {
            buf.put_u64_le(*value);
        }
        buf.put_u64_le(self.digest);
        buf.put_bytes(7, PADDING_BYTES);
        buf.freeze()
    }

    /// Reads what [`Registers::encode`] wrote.
    ///
    /// # Panics
    /// If the snapshot is truncated.
    pub(super) fn decode(descriptor: SnapshotDescriptor, mut bytes: Bytes) -> Self {
        let mut registers = Self { descriptor, ..Self::default() };
        for value in &mut registers.values {
            *value = bytes.get_u64_le();
        }
        registers.digest = bytes.get_u64_le();
        registers
    }

    const fn mix(&mut self, word: u64) {
        self.digest = (self.digest.rotate_left(7) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// A write of `value` to register `key`.
pub fn put(key: u64, value: u64) -> Bytes {
    let mut buf = BytesMut::with_capacity(COMMAND_BYTES);
    buf.put_u64_le(key);
    buf.put_u64_le(value);
    buf.freeze()
}

/// The value that an entry writes, if it writes one.
pub fn value_of(entry: &Entry) -> Option<u64> {
    command_of(entry).map(|(_, value)| value)
}

/// The register and the value that an entry writes, if it is a write.
fn command_of(entry: &Entry) -> Option<(usize, u64)> {
    if entry.kind != EntryKind::Command as u8 || entry.head.len() != COMMAND_BYTES {
        return None;
    }
    let mut head = entry.head.clone();
    Some((head.get_u64_le() as usize % KEYS, head.get_u64_le()))
}
