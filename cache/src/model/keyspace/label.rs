//! What a boxed entry stores alongside its value: the key, the deadline and the collection's ID, in 24 bytes.
//!
//! A short key without a deadline needs no allocation of its own. The form depends only on the key's length and on
//! whether there is a deadline, so that [`Label::heap_bytes`] is the same on all replicas.

use super::entry_meta::VERSION_MAX;

#[derive(Clone, Debug)]
pub(super) enum Label {
    Short { id: Id, len: u8, key: [u8; SHORT_KEY_MAX] },
    Long { id: Id, key: Box<[u8]> },
    Expiring { id: Id, key_and_deadline: Box<[u8]> },
}

/// An ID without its highest byte. IDs come from the counter of versions, so that byte is 0.
type Id = [u8; 7];

impl Label {
    pub(super) fn new(key: &[u8], id: u64, deadline: Option<u64>) -> Self {
        debug_assert!(id <= VERSION_MAX);
        let [id @ .., _] = id.to_le_bytes();
        match deadline {
            Some(deadline) => Self::Expiring { id, key_and_deadline: [key, &deadline.to_le_bytes()].concat().into() },
            None if key.len() > SHORT_KEY_MAX => Self::Long { id, key: key.into() },
            None => {
                let mut padded = [0; SHORT_KEY_MAX];
                padded.split_at_mut(key.len()).0.copy_from_slice(key);
                Self::Short { id, len: key.len() as u8, key: padded }
            }
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Short { len, key, .. } => key.split_at(usize::from(*len)).0,
            Self::Long { key, .. } => key,
            Self::Expiring { key_and_deadline, .. } => key_and_deadline.split_at(key_and_deadline.len() - 8).0,
        }
    }

    /// A collection's elements are saved as rows under this number instead of the key, so `RENAME` leaves them alone.
    pub(super) fn id(&self) -> u64 {
        let (Self::Short { id, .. } | Self::Long { id, .. } | Self::Expiring { id, .. }) = self;
        let [a, b, c, d, e, f, g] = *id;
        u64::from_le_bytes([a, b, c, d, e, f, g, 0])
    }

    pub(super) fn set_id(&mut self, id: u64) {
        *self = Self::new(self.key(), id, self.deadline());
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        let Self::Expiring { key_and_deadline, .. } = self else { return None };
        key_and_deadline.last_chunk().copied().map(u64::from_le_bytes)
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<u64>) {
        *self = Self::new(self.key(), self.id(), deadline);
    }

    /// An estimate of the label's own allocation.
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Short { .. } => 0,
            Self::Long { key: bytes, .. } | Self::Expiring { key_and_deadline: bytes, .. } => {
                bytes.len().next_multiple_of(16)
            }
        }
    }
}

const SHORT_KEY_MAX: usize = 15;
