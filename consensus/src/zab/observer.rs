//! Observers, as in ZooKeeper (not in the paper). They are the configuration's learners: they receive committed entries
//! and count for no quorum.
//!
//! ```text
//!   leader                                             observer
//!   established ── Trunc, Diff up to the commit, NEWLEADER, UPTODATE ──▶
//!                ── INFORM(committed entries) ──▶      appends and delivers
//!                ◀── ACK ──                            for the window, and to report how far it lags
//! ```
//! 1. An observer receives only committed entries and synchronises only with an established leader.
//! 2. A voter in an uncommitted configuration is not an observer. It receives proposals, because the change needs its
//!    acknowledgement (`reconfig`).

use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::NodeId;

use super::wire::{SyncId, ZabMsg};
use super::{Stage, Zab, peer::Peer};
use crate::Effects;
use crate::parts::{Progress, SendContext};

// The leader.
impl Zab {
    /// Sends an observer the committed entries that its window allows, as INFORM.
    pub(super) fn inform(
        &mut self,
        node: NodeId,
        peer: &mut Peer,
        epoch: Epoch,
        sync: SyncId,
        out: &mut Effects<ZabMsg>,
    ) {
        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch, after };
        let inform = inform(epoch, sync);
        peer.progress.send_appends_upto(self.commit, node, &send_context, &self.log, &mut self.fetches, inform, out);
    }
}

/// Builds an INFORM.
pub(super) fn inform(epoch: Epoch, sync: SyncId) -> impl Fn(&mut Progress, Position, Vec<Entry>) -> ZabMsg {
    move |peer, prev, entries| {
        peer.commit_sent = entries.last().map_or(peer.commit_sent, |entry| entry.position.index);
        ZabMsg::Inform { epoch, sync, prev, entries }
    }
}

// The observer.
impl Zab {
    pub(super) fn on_inform(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        prev: Position,
        entries: Vec<Entry>,
        out: &mut Effects<ZabMsg>,
    ) {
        let last = entries.last().map_or(Index::ZERO, |entry| entry.position.index);
        let is_synced = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
        if !self.is_in_sync(from, epoch, sync) || !is_synced {
            return;
        }
        let is_accepted = self.accept(prev, entries, out);
        if is_accepted {
            self.learn_commit(last, out);
        }
    }
}
