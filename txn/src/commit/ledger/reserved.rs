//! Ids that are reserved in advance, for a coordinator that begins transactions without a forced write and must
//! resolve them all after a crash (Paxos Commit).
//!
//! An id is lost if an earlier boot reserved it and the log has no record of it. At startup the coordinator gets these
//! ids from `find_lost`, and has a leader decide each. It reports the remaining ones with `set_unresolved`, and finally
//! calls `release_earlier_reservations`.
//!
//! The transaction of a lost id may still be in progress, so the low-water mark does not pass that id until it is
//! resolved.

use std::collections::BTreeSet;

use triune_transport::{Nanos, NodeId};

use super::log::Record;
use super::{CoordinatorState, Entry, Ledger, Reservation, Stage};
use crate::commit::base::is_set;
use crate::commit::{Effects, IoSeq, LowWaterMark, TxnId, Urgency};

impl<C: CoordinatorState> Ledger<C> {
    /// The key of the timer that retries the resolution of lost ids. Timers are keyed by transaction id, and no
    /// transaction has this one, because boots count from 1.
    pub(crate) fn lost_timer(&self) -> TxnId {
        TxnId::new(self.config.node, 0, 1)
    }

    /// Adds a transaction of an earlier boot that another site reported.
    pub(crate) fn adopt<M>(
        &mut self,
        now: Nanos,
        txn: TxnId,
        participants: Vec<NodeId>,
        txn_state: C,
        out: &mut Effects<M>,
    ) {
        debug_assert!(is_set(&participants), "decoding has checked it");
        if self.entries.contains_key(&txn) {
            return;
        }
        let stage = Stage::Open(txn_state);
        // The request was lost in the crash. The hash 0 matches any request with this id.
        let entry = Entry { request: 0, participants, stage, is_awaited: false, is_logged: false, since: now };
        self.entries.insert(txn, entry);
        self.live.insert(txn);
        self.write(txn, Urgency::Lazy, out);
    }

    /// Restores a low-water mark above `txn` that other sites know but a crash lost here. All transactions up to `txn`
    /// are finished everywhere.
    pub(crate) fn forget_upto<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        let LowWaterMark { incarnation, seq } = txn.position();
        let floor = LowWaterMark { incarnation, seq: seq.saturating_add(1) };
        if floor > self.floor {
            self.floor = floor;
            self.journal.lazy(Record::<C>::Floor { mark: floor }.to_bytes(), out);
        }
    }

    /// Reserves the ids of this boot from `first` on.
    pub(crate) fn reserve<M>(&mut self, first: u64, count: u64, out: &mut Effects<M>) -> IoSeq {
        let block = Reservation { boot: self.boot, first, count };
        self.reserved.push(block);
        self.journal.force(Record::<C>::Reserved(block).to_bytes(), out)
    }

    /// The unresolved ids that earlier boots may have used, in order.
    pub(crate) fn find_lost(&self) -> BTreeSet<TxnId> {
        let node = self.config.node;
        let before = self.reserved.iter().filter(|block| block.boot < self.boot);
        let ids = |&Reservation { boot, first, count }: &Reservation| {
            (first..first.saturating_add(count)).map(move |seq| TxnId::new(node, boot, seq))
        };
        let is_lost = |txn: &TxnId| !self.entries.contains_key(txn) && txn.position() >= self.floor;
        before.flat_map(ids).filter(is_lost).collect()
    }

    /// The oldest unresolved id of an earlier boot.
    pub(crate) const fn oldest_unresolved(&self) -> Option<TxnId> {
        self.oldest_unresolved
    }

    /// Records which lost ids are unresolved. They hold the low-water mark back, and count towards the limit on
    /// transactions.
    pub(crate) fn set_unresolved(&mut self, ids: &BTreeSet<TxnId>) {
        self.oldest_unresolved = ids.first().copied();
        self.lost_count = ids.len();
    }

    /// Records that all ids reserved by earlier boots are resolved and below the low-water mark, so that the next boot
    /// skips them.
    pub(crate) fn release_earlier_reservations<M>(&mut self, out: &mut Effects<M>) {
        let boot = self.boot;
        self.reserved.retain(|block| block.boot >= boot);
        self.journal.lazy(Record::<C>::Released { boot }.to_bytes(), out);
    }
}
