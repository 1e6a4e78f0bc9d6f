//! Repair of a damaged history from the leader: what Zab adds to `parts::mend`, which says what of it still counts.
//!
//! The way back is the one that every latecomer takes (l.3.3), synchronization. Until its end the replica is an observer,
//! whatever the configuration calls it, but for one thing: it promises epochs.
//!
//! ```text
//!   replica with a hole                            others
//!   does not stand
//!                 ── ACK-E(mends) ──▶            a prospective leader counts the promise, and not the history
//!                                                  an elected one forgets what was acknowledged in its epoch
//!                 ◀── TRUNC, DIFF or SNAP ──       the first write cuts what the hole left, and bears the mark
//!                 ◀── NEWLEADER(e') ──             whole: f.a := e', and the mark goes, in one write
//!                 ── ACK-LD ──▶                    counts from here on
//! ```
//! 1. It is whole with the history of an epoch it promised (Z4): what was committed before is in that, since who elected
//!    its leader without this history met every quorum that commits (`discovery`, 4); what it acknowledged in that epoch
//!    itself the same leader has, and sends.
//! 2. It is whole, too, once its history is as long as it ever was: that is where any follower may be between TRUNC and
//!    NEWLEADER. What it acknowledged and was committed is a prefix of every later leader's history, and so of this.
//! 3. f.p and f.a are not damaged: a hard state that is lost or in doubt is no matter of repair. So its promises hold.
//! 4. Nothing new is committed here before NEWLEADER, so nothing behind a hole is applied.
//! 5. A replica that could commit alone anywhere in the lost part has nobody to repair it, and does not start.

use triune_storage::Index;

use super::{Stage, Zab};
use crate::parts::Mend;

impl Zab {
    /// Everything ≤ this was held here, and is or will be again.
    pub(super) fn held_once(&self) -> Index {
        self.mend.as_ref().map_or(self.log.last().index, Mend::upto)
    }

    /// Before the step's write: whether the history is whole now, and what the write must cut of the damaged part.
    pub(super) fn drive_mend(&mut self) {
        let taken = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
        let last = self.log.last().index;
        let Some(mend) = self.mend.as_mut() else {
            return;
        };
        let whole = taken || last >= mend.upto();
        if !whole && self.batch.is_empty() {
            return;
        }
        mend.cut(&mut self.batch);
        self.batch.state = true;
        if whole {
            tracing::info!(node = %self.cfg.node, group = %self.cfg.group, ?last, "log repair complete");
            self.mend = None;
        }
    }
}
