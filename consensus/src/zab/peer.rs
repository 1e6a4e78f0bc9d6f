//! What a leader knows of one peer: its synchronization, and what of the log it holds.
//!
//! ```text
//!   none ──ACK-E──▶ DIFF or SNAP ──NEWLEADER said──▶ announced ──ACK-LD──▶ took the history ──UPTODATE said──▶ up to date
//!    ▲                                                                                                            │
//!    └──────────────── a new link session, nothing acknowledged for long: `lose` ◀────────────────────────────────┘
//! ```
//! 1. A peer counts towards a quorum only after ACK-LD. Before that its f.a is older, so a later discovery could miss
//!    its entries.
//! 2. Its acknowledgements remain valid for the whole epoch, unless it reports a damaged history.

use triune_storage::Index;
use triune_transport::Nanos;

use super::wire::SyncId;
use crate::parts::{Progress, StateHash};

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) progress: Progress,
    /// Identifies the current synchronization and the broadcast after it.
    pub(super) sync: Option<SyncId>,
    /// The newest synchronization begun. A lost one is never resumed, because the follower may be further along in it.
    begun: SyncId,
    /// The DIFF ends here.
    pub(super) goal: Index,
    /// NEWLEADER was sent.
    pub(super) announced: bool,
    /// ACK-LD was heard, in this epoch.
    pub(super) took_history: bool,
    /// The peer's reported commit index. Durable if it covers a configuration.
    pub(super) commit: Index,
    /// UPTODATE was sent, in this synchronization.
    pub(super) up_to_date: bool,
}

impl Peer {
    pub(super) fn new(last: Index, now: Nanos) -> Self {
        let progress = Progress::new(last, now);
        Self {
            progress,
            sync: None,
            begun: SyncId::default(),
            goal: Index::ZERO,
            announced: false,
            took_history: false,
            commit: Index::ZERO,
            up_to_date: false,
        }
    }

    /// Whether a synchronization of this name can begin.
    pub(super) fn may_begin(&self, sync: SyncId) -> bool {
        self.begun != sync
    }

    /// A synchronization begins.
    pub(super) const fn begin(&mut self, sync: SyncId, goal: Index) {
        (self.sync, self.begun) = (Some(sync), sync);
        self.goal = goal;
        (self.announced, self.up_to_date) = (false, false);
    }

    /// Abandons the synchronization, because messages may be lost. The peer must begin another.
    pub(super) fn lose(&mut self) {
        self.sync = None;
        (self.announced, self.up_to_date) = (false, false);
        // A snapshot outlives its synchronization. Otherwise one that takes longer than a link lasts would never arrive.
        if self.progress.sending.is_none() {
            self.progress.probe(self.progress.matched.next());
        }
    }

    /// Resets what the peer is known to hold in this epoch.
    pub(super) const fn forget(&mut self) {
        (self.progress.matched, self.commit, self.took_history) = (Index::ZERO, Index::ZERO, false);
    }

    /// What it holds for a quorum.
    pub(super) const fn held(&self) -> Index {
        if self.took_history { self.progress.matched } else { Index::ZERO }
    }

    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { progress, sync, begun, goal, announced, took_history, commit, up_to_date } = self;
        progress.hash_into(hash);
        hash.option(*sync, |hash, sync| hash.round(sync.0));
        hash.round(begun.0);
        hash.index(*goal);
        hash.flag(*announced);
        hash.flag(*took_history);
        hash.index(*commit);
        hash.flag(*up_to_date);
    }
}
