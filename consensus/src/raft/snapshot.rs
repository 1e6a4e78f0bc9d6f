//! The Raft side of snapshot transfer (thesis 5, figure 5.3). `parts::snapshots` shows the message flow.
//!
//! 1. A snapshot is never installed at or below the commit (R10), nor while entries are being applied.
//!    The exception is a snapshot that repairs a lost state. It leaves the log unchanged.
//! 2. During an install, the replica does not append, commit or campaign.
//!
//! `accept_leader` gets index 0 here, because snapshot messages do not say what the follower has acknowledged.

use bytes::Bytes;
use triune_storage::{Epoch, Index, Position};
use triune_transport::{Channel, NodeId};

use super::{Leader, Raft, wire::RaftMsg};
use crate::parts::{Applying, InstallsSnapshots, SendContext, SnapshotMsg, Snapshots};
use crate::{Effect, Effects, Role, SnapshotDescriptor, SnapshotEvent, SnapshotMeta, SnapshotOp};

impl SnapshotMsg for RaftMsg {
    fn offer(term: Epoch, meta: SnapshotMeta) -> Self {
        Self::Offer { term, meta: Box::new(meta) }
    }

    fn chunk(term: Epoch, position: Position, offset: u64, data: Bytes) -> Self {
        Self::Chunk { term, position, offset, data }
    }

    fn chunk_reply(term: Epoch, position: Position, upto: u64) -> Self {
        Self::ChunkReply { term, position, upto }
    }
}

// The leader.
impl Raft {
    pub(super) fn on_snapshot_request(&mut self, from: NodeId, term: Epoch, at_least: Index) {
        let Some(lead) = self.lead.as_mut().filter(|_| term == self.term) else {
            return;
        };
        if let Some(peer) = lead.peers.get_mut(&from) {
            peer.on_snapshot_request(at_least, self.apply.applied(), self.now);
        }
    }

    pub(super) fn on_chunk_reply(
        &mut self,
        from: NodeId,
        term: Epoch,
        position: Position,
        upto: u64,
        out: &mut Effects<RaftMsg>,
    ) {
        let Some(mut lead) = self.lead.take_if(|_| term == self.term) else {
            return;
        };
        if let Some(peer) = lead.peers.get_mut(&from) {
            peer.heard_at = self.now;
            Snapshots::on_chunk_reply(&self.send_context(), from, peer, position, upto, out);
        }
        self.lead = Some(lead);
    }

    /// Drops the snapshot when no peer needs it.
    pub(super) fn drop_unused_snapshots(&mut self, out: &mut Effects<RaftMsg>) {
        let base = self.log.base().index;
        if let Some(lead) = self.lead.as_mut() {
            lead.snapshots.drop_unused(lead.peers.values(), base, out);
        }
    }
}

impl InstallsSnapshots for Raft {
    fn commit_by_snapshot(&mut self, index: Index, out: &mut Effects<RaftMsg>) {
        self.commit_to(index, out);
    }

    fn on_snapshot_declined(&mut self, out: &mut Effects<RaftMsg>) {
        if let Some(leader) = self.leader.filter(|leader| *leader != self.cfg.node) {
            self.acknowledge_to(leader, self.commit, out);
        }
    }

    fn prepare_install(&mut self, _out: &mut Effects<RaftMsg>) -> bool {
        // A candidate's votes are based on its current log.
        self.role == Role::Follower
    }
}

// The follower.
impl Raft {
    pub(super) fn on_offer(&mut self, from: NodeId, term: Epoch, meta: SnapshotMeta, out: &mut Effects<RaftMsg>) {
        let is_following = self.accept_leader(from, term, Index::ZERO, out);
        if !is_following {
            return;
        }
        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch: self.term, after };
        let is_repeated = self.receiver.respond_to_duplicate_offer(&send_context, from, &meta, out);
        if is_repeated || self.receiver.is_installing() {
            return;
        }
        let is_declined = self.decline(&meta.descriptor, out);
        if is_declined {
            return;
        }

        let mut receiver = std::mem::take(&mut self.receiver);
        receiver.accept(&self.send_context(), from, meta, out);
        self.receiver = receiver;
    }

    /// Asks the leader for a snapshot if the state is lost.
    pub(super) fn request_snapshot(&self, leader: NodeId, out: &mut Effects<RaftMsg>) {
        if let Some(at_least) = self.apply.snapshot_needed() {
            let msg = RaftMsg::SnapshotRequest { term: self.term, at_least };
            self.send(leader, Channel::Heartbeat, msg, self.after_hard_state(), out);
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        from: NodeId,
        term: Epoch,
        position: Position,
        offset: u64,
        data: Bytes,
        out: &mut Effects<RaftMsg>,
    ) {
        if self.accept_leader(from, term, Index::ZERO, out) {
            self.receiver.on_chunk(position, offset, data, out);
        }
    }

    fn on_installed(&mut self, descriptor: SnapshotDescriptor, out: &mut Effects<RaftMsg>) {
        if !self.receiver.installed(&descriptor) {
            return;
        }
        if self.apply.has_lost_state() && descriptor.position.index <= self.commit {
            self.apply = Applying::new(descriptor.position.index);
            if let Some(leader) = self.leader {
                self.acknowledge_to(leader, self.commit, out);
            }
            return;
        }
        assert!(descriptor.position.index > self.commit, "R10: a snapshot at or below the commit was installed");
        self.reset_to_snapshot(&descriptor);
        self.repair_by_snapshot(descriptor.position.index);
        if let Some(leader) = self.leader {
            self.acknowledge_to(leader, descriptor.position.index, out);
        }
    }

    pub(super) fn on_snapshot_event(&mut self, event: SnapshotEvent, out: &mut Effects<RaftMsg>) {
        let leader = self.leader;
        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch: self.term, after };
        match event {
            SnapshotEvent::Taken(meta) => match (self.lead.as_mut(), meta) {
                (Some(lead), meta) => lead.snapshots.on_taken(&send_context, meta),
                (None, Some(meta)) => {
                    out.push(Effect::snapshot(SnapshotOp::Drop { position: meta.descriptor.position }))
                }
                (None, None) => {}
            },
            SnapshotEvent::Chunk { req, offset, data } => {
                if let Some(Leader { peers, snapshots, .. }) = self.lead.as_deref_mut() {
                    let peers = peers.iter_mut().map(|(node, peer)| (*node, peer));
                    snapshots.on_chunk_read(&send_context, peers, req, offset, data, out);
                }
            }
            SnapshotEvent::Written { position, upto } => {
                self.receiver.on_written(&send_context, leader, position, upto, out);
            }
            SnapshotEvent::Installed(descriptor) => self.on_installed(descriptor, out),
            SnapshotEvent::Failed { position } => self.receiver.on_failed(&send_context, leader, position, out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Input, Protocol as _};

    #[test]
    fn neither_of_two_requested_snapshots_leaks() {
        let formed = Some(crate::Configuration::of([NodeId(1)]));
        let from = crate::Recovered { formed, ..crate::Recovered::default() };
        let cfg = crate::Config::new(triune_transport::GroupId(0), NodeId(1), 1);
        let mut raft = Raft::recover(cfg, triune_transport::Nanos::ZERO, from).unwrap();
        let mut out = Effects::default();
        let mut seq = 0;
        let mut dropped = Vec::new();
        let mut step = |raft: &mut Raft, now, input| {
            raft.step(triune_transport::Nanos::from_secs(now), input, &mut out);
            for effect in out.drain() {
                match effect {
                    Effect::Persist(batch) => seq = batch.seq.0,
                    Effect::Snapshot(op) => match *op {
                        SnapshotOp::Drop { position } => dropped.push(position.index.0),
                        other => panic!("{other:?}"),
                    },
                    _ => {}
                }
            }
            (seq, dropped.clone())
        };
        let (seq, _) = step(&mut raft, 1, Input::Timeout);
        step(&mut raft, 1, Input::Persisted(triune_storage::IoSeq(seq)));
        let taken = |index| {
            let descriptor = SnapshotDescriptor { position: Position::new(1, index), ..SnapshotDescriptor::default() };
            Input::Snapshot(SnapshotEvent::Taken(Some(SnapshotMeta { descriptor, bytes: 9, crc: 0 })))
        };
        for index in [5, 6, 6] {
            step(&mut raft, 1, taken(index));
        }
        step(&mut raft, 1, Input::Snapshot(SnapshotEvent::Taken(None)));
        let (_, dropped) = step(&mut raft, 9, Input::Timeout);
        assert_eq!(dropped, [5, 6]);
    }
}
