//! Decides when a client's wait completes: when all SQL transactions that committed before it have been applied.
//!
//! Waits are numbered as they arrive. The first page that is read after a wait sees every transaction that it waits
//! for, and so gives it a target: the highest `seq` in that snapshot. The wait completes when a snapshot has nothing
//! left up to its target. Later commits mostly get higher numbers, so it also completes under continuous load.
//!
//! It is not enough that the target itself was applied earlier: a lower `seq` can become visible after it.
//! And several transactions can share a `seq`, so a page can end among them.

use std::collections::VecDeque;

use super::outbox::Page;

/// The waits of one reader. All that arrive during one round share an entry.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The last wait that arrived before this round began.
    pub(super) requested: u64,
    /// All waits up to this one are complete.
    pub(super) completed: u64,
    /// The last wait of each entry, and its target. Both ascend.
    pending: VecDeque<(u64, u64)>,
}

impl Waits {
    /// Gives the new waits their target, and completes those that the page satisfies. The caller makes sure that the
    /// effects of all transactions that have already left the outbox are readable.
    pub(super) fn observe(&mut self, page: &Page) {
        // `more_until` is the snapshot's highest `seq` if the page was truncated. An empty snapshot gives the target 0.
        let highest = page.more_until.or(page.transactions.last().map(|last| last.seq)).unwrap_or(0);
        // After a restore, the database may never reach an old target again.
        for (_, target) in &mut self.pending {
            *target = highest.min(*target);
        }
        let last_with_target = self.pending.back().map_or(self.completed, |(wait, _)| *wait);
        if self.requested > last_with_target {
            // The waits of a dropped entry end with the new one, which is late but correct.
            self.pending.truncate(PENDING_MAX - 1);
            self.pending.push_back((self.requested, highest));
        }
        // An empty page has nothing left, so `u64::MAX` ends every wait.
        self.release(page.transactions.first().map_or(u64::MAX, |first| first.seq));
    }

    /// Completes the waits that need nothing beyond `page`, whose transactions have taken effect.
    pub(super) fn pass(&mut self, page: &Page) {
        match (page.more_until, page.transactions.last()) {
            (None, _) => self.release(u64::MAX),
            // The first transaction that is left may have the same `seq` as the last one of the page.
            (Some(_), Some(last)) => self.release(last.seq),
            (Some(_), None) => {}
        }
    }

    /// Completes the waits whose target is below `seq`. The snapshot of the last page must have nothing left below it.
    fn release(&mut self, seq: u64) {
        while let Some((wait, _)) = self.pending.pop_front_if(|(_, target)| *target < seq) {
            self.completed = wait;
        }
    }

    pub(super) const fn are_open(&self) -> bool {
        self.completed < self.requested
    }
}

const PENDING_MAX: usize = 1_024;
