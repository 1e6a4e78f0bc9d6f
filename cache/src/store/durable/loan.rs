//! Lends a replica's keyspace to the thread that runs Lua scripts.
//!
//! Scripts run speculatively: on the keyspace itself, with an undo log. Their write commands are then logged as a
//! commit (`scripting/draft.rs`), which every replica applies, including this one.
//!
//! ```text
//! replica ─ lend ─▶ speculating ─ end_speculation ─▶ undone ─ reclaim ─▶ replica
//!                      └────────────── reclaim: a recall ────────────────────▲
//! ```
//! The keyspace is in a slot that both threads share, and the borrower locks it for one command at a time.
//!
//! 1. The replica can take the keyspace back at any time. It waits for at most one command, and for the undo. If that
//!    may take long, `Durable::recall` lets another thread do the waiting.
//! 2. The keyspace always comes back unchanged. The replica never sees a write of the speculation.
//! 3. After a recall, the borrower can run no further command.
//!
//! `engine/gate.rs` decides when to lend, and keeps recalls rare.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fmt, mem};

use super::{Batch, Durable, LockedKeys};
use crate::model::keyspace::{Keyspace, Speculation, Stats};

/// A replica's keyspace, borrowed until the replica takes it back. Clones share the same borrow.
#[derive(Clone)]
pub struct Loan(Arc<Shared>);

struct Shared {
    number: u64,
    /// The time of the last applied entry.
    clock_ms: u64,
    /// The digest of the keyspace, which has none during the speculation.
    digest: u64,
    locked_keys: LockedKeys,
    /// See [`Batch::group_bytes_max`].
    group_bytes_max: Option<u64>,
    /// Set before the replica requests the lock. A borrower that runs commands back to back would otherwise keep
    /// winning the lock.
    is_recalled: AtomicBool,
    /// `None` once the replica has the keyspace again.
    slot: Mutex<Option<Slot>>,
}

struct Slot {
    keyspace: Box<Keyspace>,
    /// `None` once it is undone.
    speculation: Option<Speculation>,
}

/// What a replica keeps while its keyspace is lent: its handle, and the stats that it must still be able to report.
#[derive(Debug)]
pub(super) struct Lent {
    pub(super) loan: Loan,
    pub(super) change_count: u64,
    pub(super) stats: Stats,
}

impl Durable {
    /// Lends the keyspace, and revokes any earlier borrow. The borrower's commit will carry `number`. Takes constant
    /// time. `group_bytes_max` is what [`Batch::group_bytes_max`] is to other writes.
    ///
    /// Applying an entry, reading and taking new rows take the keyspace back. Call [`Self::reclaim`] before any other
    /// method that needs the keys.
    pub fn lend(&mut self, number: u64, group_bytes_max: Option<u64>) -> Loan {
        self.reclaim();
        let digest = self.keyspace.digest();
        let change_count = self.keyspace.change_count();
        let stats = self.keyspace.stats();

        let mut keyspace = self.placeholder.take().unwrap_or_else(|| Box::new(Keyspace::new(0)));
        mem::swap(&mut self.keyspace, &mut keyspace);
        let speculation = Some(keyspace.begin_speculation());
        let loan = Loan(Arc::new(Shared {
            number,
            clock_ms: self.clock_ms(),
            digest,
            locked_keys: self.locked_keys.clone(),
            group_bytes_max,
            is_recalled: AtomicBool::new(false),
            slot: Mutex::new(Some(Slot { keyspace, speculation })),
        }));
        self.lent = Some(Box::new(Lent { loan: loan.clone(), change_count, stats }));
        loan
    }

    /// Takes the keyspace back, if it is lent, and undoes what the borrower has not undone.
    ///
    /// # Panics
    /// If the borrower has panicked in a command.
    pub fn reclaim(&mut self) {
        let Some(lent) = self.lent.take() else { return };
        lent.loan.0.is_recalled.store(true, Relaxed);
        let mut slot = lent.loan.lock().take().expect("only the replica empties the slot");
        slot.end_speculation();
        mem::swap(&mut self.keyspace, &mut slot.keyspace);
        self.placeholder = Some(slot.keyspace);
    }

    /// Stops the borrower at its next command, without waiting. Returns the handle if [`Self::reclaim`] could take long
    /// now. It is quick once [`Loan::end_speculation`] has returned.
    pub(crate) fn recall(&self) -> Option<Loan> {
        let loan = &self.lent.as_ref()?.loan;
        loan.0.is_recalled.store(true, Relaxed);
        let is_short = |slot: &Slot| slot.keyspace.speculation_bytes() <= SHORT_SPECULATION_BYTES;
        // If the slot is locked, the borrower is in a command of unknown length.
        let is_quick = loan.0.slot.try_lock().is_ok_and(|slot| slot.as_ref().is_none_or(is_short));
        (!is_quick).then(|| loan.clone())
    }

    /// Whether a borrower still holds the handle. It drops that when its scripts finish.
    pub(crate) fn has_borrower(&self) -> bool {
        self.lent.as_ref().is_some_and(|lent| Arc::strong_count(&lent.loan.0) > 1)
    }

    pub(crate) const fn is_lent(&self) -> bool {
        self.lent.is_some()
    }
}

impl Loan {
    pub(crate) fn digest(&self) -> u64 {
        self.0.digest
    }

    pub(crate) fn group_bytes_max(&self) -> Option<u64> {
        self.0.group_bytes_max
    }

    pub(crate) fn number(&self) -> u64 {
        self.0.number
    }

    pub(crate) fn clock_ms(&self) -> u64 {
        self.0.clock_ms
    }

    /// Calls `work` with the keyspace, or returns `None` if the speculation is over. The replica may be waiting
    /// meanwhile, so `work` must be short.
    pub(crate) fn with<R>(&self, work: impl FnOnce(&mut Keyspace) -> R) -> Option<R> {
        if self.0.is_recalled.load(Relaxed) {
            return None;
        }
        self.lock().as_mut().filter(|slot| slot.speculation.is_some()).map(|slot| work(&mut slot.keyspace))
    }

    /// Undoes the speculation on the caller's thread, so that the replica need not.
    pub(crate) fn end_speculation(&self) {
        if let Some(slot) = &mut *self.lock() {
            slot.end_speculation();
        }
    }

    /// Whether a commit without commands or watches would succeed right now, and without moving the log's clock. Call
    /// it after [`Self::end_speculation`]. It is false once the replica has the keyspace again.
    pub(crate) fn confirms(&self, commit: &Batch) -> bool {
        let Shared { clock_ms, locked_keys, .. } = &*self.0;
        self.lock().as_ref().is_some_and(|Slot { keyspace, .. }| {
            commit.belongs_to(keyspace.share.slots.as_ref())
                && !locked_keys.blocks(commit)
                && commit.read_set.as_ref().is_some_and(|read_set| read_set.is_valid(keyspace, *clock_ms, *clock_ms))
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Slot>> {
        self.0.slot.lock().expect("no command has panicked and left the keyspace half changed")
    }
}

impl Slot {
    fn end_speculation(&mut self) {
        if let Some(speculation) = self.speculation.take() {
            self.keyspace.end_speculation(speculation);
        }
    }
}

impl PartialEq for Loan {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Loan {}

impl fmt::Debug for Loan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Loan").field(&self.0.number).finish()
    }
}

/// A speculation of this size takes a few milliseconds to undo.
const SHORT_SPECULATION_BYTES: u64 = 256 << 10;
