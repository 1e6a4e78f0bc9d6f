//! SNAP: a follower that needs compacted entries receives a snapshot instead (`parts::snapshots`).
//!
//! ```text
//!   leader: peer in SNAP ── Offer, Chunk … ──▶   follower, stage Promised: Write …, Install
//!                                                Installed: history reset to the snapshot, durable
//!                        ◀── ACK(zxid) ──
//!   DIFF from the snapshot on, NEWLEADER: f.a is written only there (Z4, Z8)
//! ```
//! Discovery uses it in reverse: a prospective leader that needs compacted entries receives a snapshot from the
//! follower with the best history, then pulls the rest.
//!
//! 1. Nothing is installed at or below the commit, nor while entries are being applied.
//!    The exception is a snapshot that repairs a lost state. It leaves the log unchanged.
//! 2. During an install, the replica does not promise, accept or commit.

use bytes::Bytes;
use triune_storage::{Epoch, Index, Position};
use triune_transport::{Channel, NodeId};

use super::{Leader, Phase, Stage, Zab, wire::ZabMsg};
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::{Applying, Fetched, InstallsSnapshots, Progress, Replicates, SendContext, SnapshotMsg, Snapshots};
use crate::{
    Effect, Effects, Entry, FetchId, PullKind, Role, SnapshotDescriptor, SnapshotEvent, SnapshotMeta, SnapshotOp,
};

impl SnapshotMsg for ZabMsg {
    fn offer(epoch: Epoch, meta: SnapshotMeta) -> Self {
        Self::Offer { epoch, meta: Box::new(meta) }
    }

    fn chunk(epoch: Epoch, position: Position, offset: u64, data: Bytes) -> Self {
        Self::Chunk { epoch, position, offset, data }
    }

    fn chunk_reply(epoch: Epoch, position: Position, upto: u64) -> Self {
        Self::ChunkReply { epoch, position, upto }
    }
}

/// A snapshot in transit from a follower to its prospective leader.
#[derive(Clone, Debug)]
pub(super) struct SnapshotUpload {
    to: NodeId,
    progress: Progress,
    snapshots: Snapshots,
}

impl SnapshotUpload {
    pub(super) fn sending_position(&self) -> Option<Position> {
        self.progress.sending_position()
    }

    #[cfg(feature = "check")]
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { to, progress, snapshots } = self;
        hash.node(*to);
        progress.hash_into(hash);
        snapshots.hash_into(hash);
    }
}

// The sender: a leader, or a follower that updates its prospective leader.
impl Zab {
    /// Sends a snapshot to the prospective leader, because the entries after `after` are compacted.
    pub(super) fn start_upload(&mut self, to: NodeId, after: Index, out: &mut Effects<ZabMsg>) {
        if self.upload.as_ref().is_none_or(|upload| upload.to != to) {
            self.drop_upload(out);
            let progress = Progress::new(self.log.last().index, self.now);
            self.upload = Some(Box::new(SnapshotUpload { to, progress, snapshots: Snapshots::default() }));
        }
        if let Some(upload) = self.upload.as_deref_mut() {
            upload.progress.need_snapshot(after);
        }
    }

    /// Ends an upload whose snapshot cannot be taken, and tells the prospective leader where this log starts. It
    /// continues from there, or abandons its campaign.
    ///
    /// It accepts an empty batch only in response to a probe, so it usually takes a second upload to fail.
    fn abort_upload(&mut self, out: &mut Effects<ZabMsg>) {
        if let Some(to) = self.upload.as_ref().map(|upload| upload.to) {
            self.drop_upload(out);
            self.send_history(to, self.log.base(), Vec::new(), out);
        }
    }

    pub(super) fn drop_upload(&mut self, out: &mut Effects<ZabMsg>) {
        if let Some(upload) = self.upload.take() {
            upload.snapshots.drop_all(out);
        }
    }

    pub(super) fn drive_upload(&mut self, out: &mut Effects<ZabMsg>) {
        let after = self.after_hard_state();
        if let Some(SnapshotUpload { to, progress, snapshots }) = self.upload.as_deref_mut() {
            let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch: self.accepted, after };
            snapshots.drive(&send_context, *to, progress, self.log.base().index, &mut self.fetches, out);
        }
    }

    pub(super) fn on_snapshot_request(&mut self, from: NodeId, epoch: Epoch, at_least: Index) {
        let Some(lead) = self.lead.as_mut().filter(|_| epoch == self.accepted) else {
            return;
        };
        if lead.phase == Phase::Broadcast
            && let Some(peer) = lead.peers.get_mut(&from)
        {
            peer.progress.on_snapshot_request(at_least, self.apply.applied(), self.now);
        }
    }

    pub(super) fn on_chunk_reply(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        position: Position,
        upto: u64,
        out: &mut Effects<ZabMsg>,
    ) {
        if let Some(mut upload) = self.upload.take() {
            if upload.to == from && epoch == self.accepted {
                Snapshots::on_chunk_reply(&self.send_context(epoch), from, &mut upload.progress, position, upto, out);
            }
            self.upload = Some(upload);
        }
        let Some(mut lead) = self.lead.take() else {
            return;
        };
        if lead.epoch == epoch
            && let Some(peer) = lead.peers.get_mut(&from)
        {
            peer.progress.heard_at = self.now;
            Snapshots::on_chunk_reply(&self.send_context(epoch), from, &mut peer.progress, position, upto, out);
        }
        self.lead = Some(lead);
    }

    fn on_taken(&mut self, meta: Option<SnapshotMeta>, out: &mut Effects<ZabMsg>) {
        if meta.is_none() {
            self.abort_upload(out);
        }
        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch: self.accepted, after };
        let sender = self.lead.as_deref_mut().map(|lead| &mut lead.snapshots);
        match (sender.or(self.upload.as_deref_mut().map(|upload| &mut upload.snapshots)), meta) {
            (Some(snapshots), meta) => snapshots.on_taken(&send_context, meta),
            (None, Some(meta)) => out.push(Effect::snapshot(SnapshotOp::Drop { position: meta.descriptor.position })),
            (None, None) => {}
        }
    }

    fn on_chunk_read(&mut self, req: FetchId, offset: u64, data: Option<Bytes>, out: &mut Effects<ZabMsg>) {
        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch: self.accepted, after };
        if let Some(Leader { snapshots, peers, .. }) = self.lead.as_deref_mut() {
            let peers = peers.iter_mut().map(|(node, peer)| (*node, &mut peer.progress));
            snapshots.on_chunk_read(&send_context, peers, req, offset, data, out);
        } else if let Some(SnapshotUpload { to, progress, snapshots }) = self.upload.as_deref_mut() {
            snapshots.on_chunk_read(&send_context, std::iter::once((*to, progress)), req, offset, data, out);
        }
    }

    /// Drops the snapshots that no peer needs.
    pub(super) fn drop_unused_snapshots(&mut self, out: &mut Effects<ZabMsg>) {
        let base = self.log.base().index;
        if let Some(lead) = self.lead.as_mut() {
            lead.snapshots.drop_unused(lead.peers.values().map(|peer| &peer.progress), base, out);
        }
    }
}

impl InstallsSnapshots for Zab {
    fn commit_by_snapshot(&mut self, index: Index, out: &mut Effects<ZabMsg>) {
        self.commit_to(index, out);
    }

    fn on_snapshot_declined(&mut self, out: &mut Effects<ZabMsg>) {
        // The first call acts only on a follower, the second only on a leader that pulls.
        self.resync(out);
        self.pull_next(PullKind::Entries, out);
    }

    fn prepare_install(&mut self, _out: &mut Effects<ZabMsg>) -> bool {
        // A prospective leader's requests for promises are based on its current history.
        self.role == Role::Follower || self.pulls_from().is_some()
    }
}

// The receiver: a follower, or a prospective leader that pulls.
impl Zab {
    /// Whether `from` may send the snapshot at `index` now.
    fn accepts_snapshot_from(&self, from: NodeId, epoch: Epoch, index: Index) -> bool {
        // Such a snapshot leaves the history unchanged, so it needs no synchronization.
        let repairs_state = index <= self.commit && self.apply.is_repaired_by(index);
        let behind = self
            .follow
            .as_ref()
            .is_some_and(|follow| follow.is(from, epoch) && (follow.stage == Stage::Promised || repairs_state));
        epoch == self.accepted && (behind || self.pulls_from() == Some(from))
    }

    /// The peer from which this prospective leader copies a better history.
    fn pulls_from(&self) -> Option<NodeId> {
        self.pulling().map(|pulling| pulling.source)
    }

    pub(super) fn on_offer(&mut self, from: NodeId, epoch: Epoch, meta: SnapshotMeta, out: &mut Effects<ZabMsg>) {
        if !self.accepts_snapshot_from(from, epoch, meta.descriptor.position.index) {
            return;
        }
        self.record_sync_progress();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch, after: self.after_hard_state() };
        let is_repeated = self.receiver.respond_to_duplicate_offer(&send_context, from, &meta, out);
        if is_repeated || self.receiver.is_installing() {
            return;
        }
        if self.decline(&meta.descriptor, out) {
            return;
        }
        let mut receiver = std::mem::take(&mut self.receiver);
        receiver.accept(&self.send_context(epoch), from, meta, out);
        self.receiver = receiver;
    }

    /// Asks the leader for a snapshot if the state is lost.
    pub(super) fn request_snapshot(&self, leader: NodeId, out: &mut Effects<ZabMsg>) {
        if let Some(at_least) = self.apply.snapshot_needed() {
            let msg = ZabMsg::SnapshotRequest { epoch: self.accepted, at_least };
            self.send(leader, Channel::Heartbeat, msg, self.after_hard_state(), out);
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        position: Position,
        offset: u64,
        data: Bytes,
        out: &mut Effects<ZabMsg>,
    ) {
        if self.accepts_snapshot_from(from, epoch, position.index) {
            self.record_sync_progress();
            self.receiver.on_chunk(position, offset, data, out);
        }
    }

    fn on_installed(&mut self, descriptor: &SnapshotDescriptor, out: &mut Effects<ZabMsg>) {
        if !self.receiver.installed(descriptor) {
            return;
        }
        if self.apply.has_lost_state() && descriptor.position.index <= self.commit {
            self.apply = Applying::new(descriptor.position.index);
            // Proposals were dropped during the install.
            self.resync(out);
            return;
        }
        assert!(descriptor.position.index > self.commit, "a snapshot at or below the commit was installed");
        self.reset_to_snapshot(descriptor);
        self.unapplied_removal = None;
        // A follower acknowledges the snapshot. A prospective leader pulls the entries after it.
        if self.follow.as_ref().is_some_and(|follow| follow.stage == Stage::Promised) {
            self.record_sync_progress();
            self.acknowledge(out);
        }
        self.pull_next(PullKind::Entries, out);
    }

    pub(super) fn on_snapshot_event(&mut self, event: SnapshotEvent, out: &mut Effects<ZabMsg>) {
        let sender = self.follow.as_ref().map(|follow| follow.leader).or_else(|| self.pulls_from());
        let send_context =
            SendContext { cfg: &self.cfg, now: self.now, epoch: self.accepted, after: self.after_hard_state() };
        match event {
            SnapshotEvent::Taken(meta) => self.on_taken(meta, out),
            SnapshotEvent::Chunk { req, offset, data } => self.on_chunk_read(req, offset, data, out),
            SnapshotEvent::Written { position, upto } => {
                self.receiver.on_written(&send_context, sender, position, upto, out)
            }
            SnapshotEvent::Installed(descriptor) => self.on_installed(&descriptor, out),
            SnapshotEvent::Failed { position } => {
                let leader = self.follow.as_ref().map(|follow| follow.leader);
                self.receiver.on_failed(&send_context, leader, position, out);
                self.abandon_pull(out);
            }
        }
    }

    /// Ends the campaign of a prospective leader that cannot get a snapshot, or cannot store it. Its pings would keep
    /// the others from electing anyone for as long as it retried.
    pub(super) fn abandon_pull(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(source) = self.pulls_from() else {
            return;
        };
        tracing::debug!(peer = %source, "campaign abandoned: cannot copy the snapshot of the newest history");
        self.become_leaderless(out);
        // The timers of the others expire first.
        self.timer.set(self.timer.at().after(self.cfg.election_max));
    }
}

// Both.
impl Zab {
    /// Routes fetched entries to the state machine, a prospective leader or a follower.
    pub(super) fn on_entries(&mut self, req: FetchId, entries: Option<Vec<Entry>>, out: &mut Effects<ZabMsg>) {
        let fetched = self.apply_fetched(req, entries, out);
        let mut entries = match fetched {
            Fetched::Taken => return,
            Fetched::Gone => {
                // Committed entries are missing from the disk, so this replica cannot continue.
                self.on_io_failed(out);
                return;
            }
            Fetched::NotRequested(entries) => entries,
        };
        if self.on_history_read(req, &mut entries, out) {
            return;
        }
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        if let Some((&node, peer)) = lead.peers.iter_mut().find(|(_, peer)| peer.progress.fetch == Some(req)) {
            self.send_fetched(node, peer, lead.epoch, entries, out);
        }
        self.lead = Some(lead);
    }
}
