//! The Paxos side of snapshot transfer. `parts::snapshots` shows the message flow. A leader sends with its ballot. Any
//! other replica sends with ballot zero, as part of a log migration (see `migration`).
//!
//! 1. A snapshot is never installed at or below what is decided here, nor while entries are being applied.
//!    The exception is a snapshot that repairs a lost state. It leaves the log unchanged.
//! 2. During an install, the replica does not accept, promise or campaign.
//! 3. A snapshot represents decided entries, so conflicting local entries were never chosen. Installing it does not
//!    accept the leader's ballot.

use bytes::Bytes;
use triune_storage::{Epoch, Index, Position};
use triune_transport::{Channel, NodeId};

use super::{Leader, Paxos, SnapshotMigration, ballot, wire::PaxosMsg};
use crate::parts::{Applying, InstallsSnapshots, SendContext, SnapshotMsg, Snapshots};
use crate::{Effect, Effects, Role, SnapshotDescriptor, SnapshotEvent, SnapshotMeta, SnapshotOp};

impl SnapshotMsg for PaxosMsg {
    fn offer(ballot: Epoch, meta: SnapshotMeta) -> Self {
        Self::Offer { ballot, meta: Box::new(meta) }
    }

    fn chunk(ballot: Epoch, position: Position, offset: u64, data: Bytes) -> Self {
        Self::Chunk { ballot, position, offset, data }
    }

    fn chunk_reply(ballot: Epoch, position: Position, upto: u64) -> Self {
        Self::ChunkReply { ballot, position, upto }
    }
}

// The sender: a leader, or any replica during a log migration.
impl Paxos {
    pub(super) fn on_snapshot_request(&mut self, from: NodeId, ballot: Epoch, at_least: Index) {
        let Some(lead) = self.lead.as_mut().filter(|_| ballot == self.promised) else {
            return;
        };
        if let Some(peer) = lead.peers.get_mut(&from) {
            peer.on_snapshot_request(at_least, self.apply.applied(), self.now);
        }
    }

    pub(super) fn on_chunk_reply(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        position: Position,
        upto: u64,
        out: &mut Effects<PaxosMsg>,
    ) {
        let now = self.now;
        let promised = self.promised;
        let send_context =
            SendContext { cfg: &self.cfg, now, epoch: ballot, after: self.io.after_hard_state(&self.batch) };
        let recipient = if ballot == Epoch::ZERO {
            self.snapshot_migration.as_mut().and_then(|migration| migration.recipients.get_mut(&from))
        } else {
            self.lead.as_mut().filter(|_| ballot == promised).and_then(|lead| lead.peers.get_mut(&from))
        };
        if let Some(recipient) = recipient {
            recipient.heard_at = now;
            Snapshots::on_chunk_reply(&send_context, from, recipient, position, upto, out);
        }
    }

    /// Drops the snapshot when no peer needs it.
    pub(super) fn drop_unused_snapshots(&mut self, out: &mut Effects<PaxosMsg>) {
        let base = self.log.base().index;
        if let Some(lead) = self.lead.as_mut() {
            lead.snapshots.drop_unused(lead.peers.values(), base, out);
        }
    }
}

impl InstallsSnapshots for Paxos {
    fn commit_by_snapshot(&mut self, index: Index, out: &mut Effects<PaxosMsg>) {
        self.decide_to(index, out);
    }

    fn on_snapshot_declined(&mut self, out: &mut Effects<PaxosMsg>) {
        self.confirm_to_source(out);
    }

    fn prepare_install(&mut self, out: &mut Effects<PaxosMsg>) -> bool {
        if self.role == Role::Candidate {
            // The campaign was based on the current log, so it must restart after the install.
            tracing::debug!("campaign abandoned: installing a snapshot first");
            self.become_follower(self.promised, None, out);
        }
        self.suffix_fetch = None;
        true
    }
}

// The receiver.
impl Paxos {
    /// Whether to accept a snapshot message: from the leader, or from any peer while there is no leader.
    fn accept_snapshot_sender(&mut self, from: NodeId, ballot: Epoch, out: &mut Effects<PaxosMsg>) -> bool {
        if ballot > Epoch::ZERO {
            // Snapshot messages do not say what this replica has acknowledged. Index 0 skips the check for a disk that
            // lost entries, which is what `amnesia` records.
            return self.accept_leader(from, ballot, Index::ZERO, out);
        }
        !self.has_active_leader() && !self.amnesia
    }

    /// Accepts or declines a snapshot, and remembers its sender.
    pub(super) fn on_offer(&mut self, from: NodeId, ballot: Epoch, meta: SnapshotMeta, out: &mut Effects<PaxosMsg>) {
        let is_accepted = self.accept_snapshot_sender(from, ballot, out);
        if !is_accepted || self.receiver.is_installing() {
            return;
        }

        // Without a leader, several peers can offer a snapshot repeatedly. If each offer replaced the sender, no
        // transfer would ever finish.
        let is_receiving = self.migration_chunk_at.is_some_and(|at| self.now.since(at) < self.cfg.election_min);
        if is_receiving && ballot == Epoch::ZERO && self.snapshot_source != Some((from, ballot)) {
            return;
        }

        self.snapshot_source = Some((from, ballot));
        if self.decline(&meta.descriptor, out) {
            // Drop a partial copy. This replica may now send the same snapshot itself.
            self.receiver.drop_upto(self.decided, out);
            return;
        }

        let send_context =
            SendContext { cfg: &self.cfg, now: self.now, epoch: ballot, after: self.io.after_hard_state(&self.batch) };
        let is_repeated = self.receiver.respond_to_duplicate_offer(&send_context, from, &meta, out);
        if !is_repeated {
            self.receiver.accept(&send_context, from, meta, out);
        }
    }

    /// Asks the leader for a snapshot if the state is lost.
    pub(super) fn request_snapshot(&self, leader: NodeId, out: &mut Effects<PaxosMsg>) {
        if let Some(at_least) = self.apply.snapshot_needed() {
            let msg = PaxosMsg::SnapshotRequest { ballot: self.promised, at_least };
            self.send(leader, Channel::Heartbeat, msg, self.after_hard_state(), out);
        }
    }

    /// Acknowledges the snapshot to a leader, or asks any other sender for the entries after it.
    fn confirm_to_source(&mut self, out: &mut Effects<PaxosMsg>) {
        match self.snapshot_source {
            Some((from, Epoch::ZERO)) => self.request_missing(from, out),
            Some((from, ballot)) if self.leader == Some(from) && ballot == self.promised => {
                self.confirm_decided(from, ballot, out);
            }
            _ => {}
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        position: Position,
        offset: u64,
        data: Bytes,
        out: &mut Effects<PaxosMsg>,
    ) {
        let is_accepted = self.accept_snapshot_sender(from, ballot, out);
        if is_accepted && self.snapshot_source == Some((from, ballot)) {
            self.migration_chunk_at = (ballot == Epoch::ZERO).then_some(self.now);
            self.receiver.on_chunk(position, offset, data, out);
        }
    }

    fn on_installed(&mut self, descriptor: SnapshotDescriptor, out: &mut Effects<PaxosMsg>) {
        if !self.receiver.installed(&descriptor) {
            return;
        }
        if self.apply.has_lost_state() && descriptor.position.index <= self.decided {
            self.apply = Applying::new(descriptor.position.index);
            self.confirm_to_source(out);
            return;
        }
        assert!(descriptor.position.index > self.decided, "P5: a snapshot at or below what is decided was installed");
        self.rebase(&descriptor);
        self.check_repaired();
        self.confirm_to_source(out);
    }

    /// Resets the log to an installed snapshot, and raises the ballots to match.
    fn rebase(&mut self, descriptor: &SnapshotDescriptor) {
        let position = descriptor.position;
        if position.index < self.log.last().index && matches!(self.snapshot_source, Some((_, Epoch::ZERO))) {
            // A log migration shortens the log. A leader that counted the removed entries must be rejected, or its
            // messages would look like proof of a lost disk (`migration`, invariant 3).
            self.promise(ballot::ceiling(self.promised));
        }
        if descriptor.config_index > self.configuration().0 {
            self.connectivity.clear_config_acks();
        }

        self.reset_to_snapshot(descriptor);
        // A log never ends in a ballot above the promised one. The snapshot may also have begun a new configuration.
        self.promise(position.epoch.max(self.promised));
        self.accept_ground_ballot();
    }

    pub(super) fn on_snapshot_event(&mut self, event: SnapshotEvent, out: &mut Effects<PaxosMsg>) {
        let now = self.now;
        let after = self.after_hard_state();
        let (source, ballot) = self.snapshot_source.unzip();
        let send_context = SendContext { cfg: &self.cfg, now, epoch: ballot.unwrap_or_default(), after };
        match event {
            SnapshotEvent::Taken(meta) => self.on_taken(meta, out),
            SnapshotEvent::Chunk { req, offset, data } => {
                let as_leader = SendContext { epoch: self.promised, ..send_context };
                let as_migration = SendContext { epoch: Epoch::ZERO, ..send_context };
                if let Some(Leader { peers, snapshots, .. }) = self.lead.as_deref_mut() {
                    let peers = peers.iter_mut().map(|(node, peer)| (*node, peer));
                    snapshots.on_chunk_read(&as_leader, peers, req, offset, data, out);
                } else if let Some(SnapshotMigration { recipients, snapshots }) = self.snapshot_migration.as_deref_mut()
                {
                    let recipients = recipients.iter_mut().map(|(node, recipient)| (*node, recipient));
                    snapshots.on_chunk_read(&as_migration, recipients, req, offset, data, out);
                }
            }
            SnapshotEvent::Written { position, upto } => {
                self.receiver.on_written(&send_context, source, position, upto, out);
            }
            SnapshotEvent::Installed(descriptor) => self.on_installed(descriptor, out),
            SnapshotEvent::Failed { position } => self.receiver.on_failed(&send_context, source, position, out),
        }
    }

    fn on_taken(&mut self, meta: Option<SnapshotMeta>, out: &mut Effects<PaxosMsg>) {
        let send_context =
            SendContext { cfg: &self.cfg, now: self.now, epoch: self.promised, after: self.io.hard_state_write() };
        let of_leader = self.lead.as_mut().map(|lead| &mut lead.snapshots);
        let of_migration = self.snapshot_migration.as_mut().map(|migration| &mut migration.snapshots);
        match (of_leader.or(of_migration), meta) {
            (Some(snapshots), meta) => snapshots.on_taken(&send_context, meta),
            (None, Some(meta)) => out.push(Effect::snapshot(SnapshotOp::Drop { position: meta.descriptor.position })),
            (None, None) => {}
        }
    }
}
