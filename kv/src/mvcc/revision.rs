//! The key of a row: its revision and its position in that revision. These are etcd's row keys, byte for byte.

use bytes::BufMut;

use super::op::Revision;

/// A change's position in history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rev {
    /// The transaction.
    pub(crate) main: Revision,
    /// The change in it, from 0.
    pub(crate) sub: u32,
}

/// The length of a put's row key: `main` big-endian, `_`, and `sub` big-endian as i64.
const PLAIN_LEN: usize = 17;
/// The suffix of a tombstone's row key.
const TOMBSTONE_SUFFIX: u8 = b't';

impl Rev {
    pub(crate) const fn new(main: Revision, sub: u32) -> Self {
        Self { main, sub }
    }

    /// The key of this change's row if it is a put. That is the lowest key that the change can have.
    pub(crate) fn row_key(self) -> Vec<u8> {
        let mut key = Vec::with_capacity(PLAIN_LEN);
        self.put_revision(&mut key);
        key
    }

    /// The key of this change's row if it is a deletion.
    pub(crate) fn tombstone_row_key(self) -> Vec<u8> {
        let mut key = Vec::with_capacity(PLAIN_LEN + 1);
        self.put_revision(&mut key);
        key.push(TOMBSTONE_SUFFIX);
        key
    }

    /// Appends [`Self::row_key`] or [`Self::tombstone_row_key`] to `buffer`.
    pub(crate) fn put_row_key(self, tombstone: bool, buffer: &mut impl BufMut) {
        self.put_revision(buffer);
        if tombstone {
            buffer.put_u8(TOMBSTONE_SUFFIX);
        }
    }

    fn put_revision(self, buffer: &mut impl BufMut) {
        buffer.put_i64(self.main);
        buffer.put_u8(b'_');
        buffer.put_i64(self.sub.into());
    }

    pub(crate) fn row_key_len(tombstone: bool) -> usize {
        PLAIN_LEN + usize::from(tombstone)
    }

    /// Parses a row key. Also returns whether the row is a deletion.
    pub(crate) fn parse(row_key: &[u8]) -> Option<(Self, bool)> {
        let (main, rest) = row_key.split_first_chunk::<8>()?;
        let (sep, rest) = rest.split_first()?;
        let (sub, suffix) = rest.split_first_chunk::<8>()?;
        if *sep != b'_' || !matches!(suffix, [] | [TOMBSTONE_SUFFIX]) {
            return None;
        }
        let sub = u32::try_from(i64::from_be_bytes(*sub)).ok()?;
        Some((Self::new(i64::from_be_bytes(*main), sub), !suffix.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_sort_as_revisions_and_read_back() {
        let revs = [Rev::new(1, 0), Rev::new(1, 1), Rev::new(1, 300), Rev::new(2, 0), Rev::new(i64::MAX, u32::MAX)];
        for pair in revs.windows(2) {
            assert!(pair[0].row_key() < pair[1].row_key());
            assert!(pair[0].tombstone_row_key() < pair[1].row_key());
        }
        for rev in revs {
            assert_eq!(Rev::parse(&rev.row_key()), Some((rev, false)));
            assert_eq!(Rev::parse(&rev.tombstone_row_key()), Some((rev, true)));
        }
    }

    #[test]
    fn foreign_row_keys_are_rejected() {
        let good = Rev::new(7, 3).tombstone_row_key();
        for len in 0..17 {
            assert_eq!(Rev::parse(&good[..len]), None);
        }
        assert_eq!(Rev::parse(&[good.as_slice(), b"t"].concat()), None);
        assert_eq!(Rev::parse(&[&good[..17], b"x"].concat()), None);
        let mut sep = good.clone();
        sep[8] = b'-';
        assert_eq!(Rev::parse(&sep), None);
    }
}
