//! The Zab side of log repair. `parts::repair` determines which part of a damaged history is intact.
//!
//! The replica synchronizes like any late follower (l.3.3). Until then it acts as an observer, except that it still
//! promises epochs.
//!
//! ```text
//!   replica with a hole                            others
//!   does not stand
//!                 ── ACK-E(repairs) ──▶            a prospective leader counts the promise, and not the history
//!                                                  an elected one forgets what was acknowledged in its epoch
//!                 ◀── TRUNC, DIFF or SNAP ──       the first write cuts what the hole left, and bears the mark
//!                 ◀── NEWLEADER(e') ──             whole: f.a := e', and the mark goes, in one write
//!                 ── ACK-LD ──▶                    counts from here on
//! ```
//! 1. The repair ends when it has the history of an epoch that it promised (Z4). That history contains all earlier
//!    commits, because the leader was elected without the damaged history by a set that intersects every commit quorum
//!    (`discovery`, 4). The same leader resends entries that were acknowledged in its own epoch.
//! 2. The repair also ends when the history reaches its former length. Any follower can be in that state between TRUNC
//!    and NEWLEADER. Committed entries that it acknowledged are a prefix of every later leader's history, and so of
//!    this one.
//! 3. f.p and f.a are intact, so its promises remain valid. A lost or doubtful hard state cannot be repaired.
//! 4. Nothing new is committed here before NEWLEADER, so no entry after a hole is applied.
//! 5. A replica that could commit alone anywhere in the lost range cannot be repaired and does not start.

use triune_storage::Index;

use super::{Stage, Zab};
use crate::parts::Repair;

impl Zab {
    /// The end of the history, including entries under repair.
    pub(super) fn held_once(&self) -> Index {
        self.repair.as_ref().map_or(self.log.last().index, Repair::upto)
    }

    /// Before the step's write, ends a completed repair and truncates the damaged part.
    pub(super) fn drive_repair(&mut self) {
        let taken = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
        let last = self.log.last().index;
        let Some(repair) = self.repair.as_mut() else {
            return;
        };
        let whole = taken || last >= repair.upto();
        if !whole && self.batch.is_empty() {
            return;
        }
        repair.cut(&mut self.batch);
        self.batch.state = true;
        if whole {
            tracing::info!(node = %self.cfg.node, group = %self.cfg.group, ?last, "log repair complete");
            self.repair = None;
        }
    }
}
