//! How much a key has been used recently, by which the leader chooses the keys to evict.

/// A count of recent accesses. It is not replicated, because only one replica sees a read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage(u8);

impl Usage {
    /// Recent accesses, at most [`HITS_MAX`].
    pub(super) fn hits(self) -> u16 {
        self.0.into()
    }

    pub(super) fn touch(&mut self) {
        if self.0 < HITS_MAX {
            self.0 += 1;
        }
    }

    /// Makes the accesses so far count less.
    pub(super) fn age(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }
}

const HITS_MAX: u8 = 3;
