//! What a Zab leader knows of one peer: the stage of its synchronization, and how much of the history it has stored.
//!
//! | after | the leader | field |
//! |--|--|--|
//! | ACK-E arrives | sends a DIFF or a snapshot | `sync` |
//! | the DIFF is sent | sends NEWLEADER | `announced` |
//! | ACK-LD arrives | counts the peer towards quorums | `has_history` |
//! | the leader is established | sends UPTODATE, then commits | `up_to_date` |
//!
//! A new link session ends the synchronization ([`Peer::abandon_sync`]).
//!
//! 1. A peer counts towards a quorum only after ACK-LD. Before that its current epoch (f.a) is older, so a later
//!    discovery could miss its entries.
//! 2. Its acknowledgements remain valid for the whole epoch, unless it reports a corrupt history.

use triune_storage::Index;
use triune_transport::Nanos;

use super::wire::SyncId;
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::{Progress, State};

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) progress: Progress,
    /// Identifies the current synchronization and the broadcast after it. `None` until the peer begins one.
    pub(super) sync: Option<SyncId>,
    /// The newest synchronization begun, even if it was abandoned. That one is never resumed, because the follower may
    /// be further along in it than the leader knows.
    begun: SyncId,
    /// The DIFF ends here.
    pub(super) goal: Index,
    /// NEWLEADER was sent.
    pub(super) announced: bool,
    /// ACK-LD was received, in this epoch.
    pub(super) has_history: bool,
    /// The commit index in the peer's last ping reply. If it covers a configuration change, the peer has stored it
    /// durably. A removed leader waits for that before it steps down.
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
            has_history: false,
            commit: Index::ZERO,
            up_to_date: false,
        }
    }

    /// Whether `sync` names a synchronization that has not begun yet. A late request for an older one must not replace
    /// the newest, which a duplicate request would then begin for a second time.
    pub(super) const fn may_begin(&self, sync: SyncId) -> bool {
        sync.0.boot != self.begun.0.boot || sync.0.count > self.begun.0.count
    }

    /// Begins a synchronization whose DIFF ends at `goal`.
    pub(super) const fn begin(&mut self, sync: SyncId, goal: Index) {
        self.sync = Some(sync);
        self.begun = sync;
        self.goal = goal;
        self.announced = false;
        self.up_to_date = false;
    }

    /// Abandons the synchronization, because messages may be lost. The peer must begin another.
    pub(super) fn abandon_sync(&mut self) {
        self.sync = None;
        self.announced = false;
        self.up_to_date = false;
        // A snapshot outlives its synchronization. Otherwise one that takes longer than a link lasts would never
        // arrive.
        if self.progress.state != State::Snapshot || self.progress.sending.is_none() {
            self.progress.probe(self.progress.matched.next());
        }
    }

    /// Forgets the peer's acknowledgements, after it has reported a corrupt history.
    pub(super) const fn forget(&mut self) {
        self.progress.matched = Index::ZERO;
        self.commit = Index::ZERO;
        self.has_history = false;
    }

    /// The index up to which the peer counts towards a commit (invariant 1).
    pub(super) const fn counted_index(&self) -> Index {
        if self.has_history { self.progress.matched } else { Index::ZERO }
    }

    #[cfg(feature = "check")]
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { progress, sync, begun, goal, announced, has_history, commit, up_to_date } = self;
        progress.hash_into(hash);
        hash.option(*sync, |hash, sync| hash.round(sync.0));
        hash.round(begun.0);
        hash.index(*goal);
        hash.flag(*announced);
        hash.flag(*has_history);
        hash.index(*commit);
        hash.flag(*up_to_date);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RoundId;

    #[test]
    fn only_a_newer_request_or_a_restart_begins_another_synchronization() {
        let sync = |boot, count| SyncId(RoundId { boot, count });
        let mut peer = Peer::new(Index::ZERO, Nanos::ZERO);
        peer.begin(sync(7, 3), Index::ZERO);
        assert!(!peer.may_begin(sync(7, 1)));
        assert!(!peer.may_begin(sync(7, 3)));
        assert!(peer.may_begin(sync(7, 4)));
        assert!(peer.may_begin(sync(8, 1)));
    }
}
