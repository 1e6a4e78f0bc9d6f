//! Phase 2, synchronization (paper, section 4: l.2.1 to f.2.2; l.3.3 and l.3.4 for late followers). Followers adopt the
//! leader's history and epoch.
//!
//! ```text
//!   leader                                              follower: stage Promised
//!   a.  if the follower's history continues beyond the common prefix
//!                 ── Trunc(to) ──▶                      truncates
//!   b.  if it is missing entries that the leader still has
//!                 ── Diff(entries) … ──▶                appends
//!   c.  if it is missing entries that the leader has compacted
//!                 ── Offer, Chunk … ──▶                 installs the snapshot (SNAP), then b.
//!                 ── NEWLEADER(e', last) ──▶            adopts the epoch (f.a := e'); stage Synced
//!                 ◀── ACK-LD ──                         once the history and f.a are durable
//!   after ACK-LD from a quorum, the leader is established
//!                 ── UPTODATE (COMMIT-LD) ──▶           delivers; stage Broadcast
//! ```
//! | function | from → to |
//! |--|--|
//! | `begin_synchronization` | Candidate: discovery → synchronization |
//! | `become_leader` | Candidate → Leader |
//! | `on_trunc`, `on_diff`, `on_installed` | stage Promised |
//! | `on_new_leader` | stage Promised → Synced |
//! | `on_commit` | stage Synced → Broadcast |
//! | `resync` | any stage → Asked, after a message was lost |
//!
//! 1. The history becomes durable no later than f.a, and ACK-LD waits for both (Z4; ZOOKEEPER-4643, 4646, 4785). The
//!    first write that contains the new f.a is that of NEWLEADER's step.
//! 2. TRUNC never truncates what is committed (Z8), and the DIFF begins where the follower's history ends.
//! 3. NEWLEADER, and every proposal made since the synchronization began, follow the DIFF on its channel (Z7).
//! 4. The leader commits its initial history when a quorum of every configuration concerned sent ACK-LD, itself
//!    included.
//! 5. A follower accepts only entries that continue its history, and restarts at a gap. Messages of an older
//!    synchronization are recognised by their id.
//!
//! # Repair
//! The Zab side of log repair. `parts::repair` determines which part of a corrupt history is intact.
//!
//! The replica synchronizes like any late follower (l.3.3). Until then it acts as an observer, except that it still
//! promises epochs.
//!
//! ```text
//!   replica with a corrupt history                 leader
//!   does not campaign
//!                 ── ACK-E(repair target) ──▶      if prospective, counts the promise but not the history
//!                                                  if elected, forgets this replica's acknowledgements
//!                 ◀── TRUNC, DIFF or SNAP ──
//!   its first write truncates the corruption and stores the repair target
//!                 ◀── NEWLEADER(e') ──
//!   one write sets f.a := e' and clears the target
//!                 ── ACK-LD ──▶                    counts the replica from now on
//! ```
//! 1. The repair ends when it has the history of an epoch that it promised (Z4). That history contains all earlier
//!    commits, because the leader was elected without the corrupt history by a set that intersects every commit quorum
//!    (`discovery`, 4). The same leader resends entries that were acknowledged in its own epoch.
//! 2. The repair also ends when the history reaches its former length. Any follower can be in that state between TRUNC
//!    and NEWLEADER. Committed entries that it acknowledged are a prefix of every later leader's history, and so of
//!    this one.
//! 3. f.p and f.a are intact, so its promises remain valid. A lost or doubtful hard state cannot be repaired.
//! 4. Nothing new is committed here before NEWLEADER, so no entry after a hole is applied.
//! 5. A replica that could commit alone anywhere in the lost range cannot be repaired and does not start.

use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::wire::{LeaderPhase, SyncId, ZabMsg};
use super::{EpochAck, Following, Phase, Stage, Zab, peer::Peer, zxid::last_common};
use crate::parts::{Progress, Repair, SendContext, Snapshots, State, has_bug};
use crate::{Config, Effects, Role, RoundId};

// The leader.
impl Zab {
    /// Step l.2.1: makes this replica's history the initial history of its epoch, and starts to send it to the
    /// followers.
    pub(super) fn begin_synchronization(&mut self, out: &mut Effects<ZabMsg>) {
        let initial = self.log.last();
        let own_write = self.io.next();
        // Every entry that a follower knows as committed is in this history, which determines the active configuration.
        let epoch_acks = self.lead.iter().flat_map(|lead| lead.epoch_acks.values());
        let known = epoch_acks.map(|ack| ack.summary.committed.index).max().unwrap_or_default();
        self.commit_to(known.min(initial.index), out);
        let Some(lead) = self.lead.as_mut() else {
            return;
        };

        lead.phase = Phase::Synchronization;
        lead.initial = initial.index;
        lead.own_write = own_write;
        lead.since = self.now;
        self.current = self.accepted;
        self.batch.hard_state_changed = true;
        self.receiver.drop_partial(out);
        self.track_members();
        let waiting: Vec<NodeId> = self.lead.iter().flat_map(|lead| lead.epoch_acks.keys().copied()).collect();
        for node in waiting {
            self.synchronize_with(node, out);
        }
        self.broadcast_ping(out);
        self.advance_commit(out);
    }

    /// l.2.1, l.3.3: synchronizes a follower, starting from its reported history.
    pub(super) fn synchronize_with(&mut self, node: NodeId, out: &mut Effects<ZabMsg>) {
        let is_voter = self.is_possible_voter(node);
        // An observer gets only committed entries, and only from an established leader.
        let goal = if is_voter { self.log.last().index } else { self.commit };
        let is_established = self.role == Role::Leader;
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        // An observer's ACK-E stays until the leader is established. A duplicate ACK-E begins nothing (`may_begin`).
        if let Some(peer) = lead.peers.get_mut(&node)
            && (is_voter || is_established)
            && let Some(EpochAck { sync, repairing, summary, .. }) = lead.epoch_acks.remove(&node)
            && peer.may_begin(sync)
        {
            if repairing > Index::ZERO {
                peer.forget();
            }
            let common = last_common(&self.log, summary.committed, &summary.runs);
            peer.begin(sync, goal);
            // The follower needs entries that were compacted away, so it gets a snapshot.
            if common.index < self.log.base().index || !self.log.matches(common) {
                // An earlier synchronization may have sent a part. The offer asks the follower where to continue.
                peer.progress.need_snapshot(common.index);
                Snapshots::offer(&self.send_context(lead.epoch), node, &mut peer.progress, out);
            } else {
                let to = if has_bug!(self.cfg, ZabTruncCommitted) { self.log.base() } else { common };
                if to < summary.last {
                    let msg = ZabMsg::Trunc { epoch: lead.epoch, sync, to };
                    self.send(node, Channel::Log, msg, IoSeq::NONE, out);
                }
                // The common prefix is known from ACK-E, so the DIFF can be pipelined without a probe.
                peer.progress.probe(to.index.next());
                peer.progress.confirm(to.index, self.now);
                if has_bug!(self.cfg, ZabNoLeaderQuorum) {
                    peer.has_history = true;
                }
            }
        }
        self.lead = Some(lead);
    }

    /// Sends the next part of a peer's DIFF, and NEWLEADER after its end.
    pub(super) fn drive_diff(&mut self, node: NodeId, peer: &mut Peer, epoch: Epoch, out: &mut Effects<ZabMsg>) {
        let Some(sync) = peer.sync.filter(|_| !peer.announced) else {
            return;
        };

        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch, after };
        let diff = diff(epoch, sync, &self.cfg);
        peer.progress.send_appends_upto(peer.goal, node, &send_context, &self.log, &mut self.fetches, diff, out);
        let is_diff_sent = peer.progress.state == State::Replicate && peer.progress.next > peer.goal;
        if !is_diff_sent {
            return;
        }
        // A snapshot, or what an observer kept of an aborted change, may end beyond the goal.
        let Some(last) = self.log.position_at(peer.progress.next.prev()) else {
            // The log was compacted beyond the peer's history. Nothing is in flight, so no loss probe would notice.
            peer.abandon_sync();
            return;
        };
        let round = self.reads.last_round();
        let msg = ZabMsg::NewLeader { epoch, sync, last, round };
        self.send(node, Channel::Log, msg, IoSeq::NONE, out);
        peer.announced = true;
        peer.progress.progressed_at = self.now;
        if has_bug!(self.cfg, ZabProposalsOvertake) {
            peer.progress.next = self.log.last().index.next();
        }
    }

    /// Handles ACK-LD (step f.2.1) at the leader.
    pub(super) fn on_ack_leader(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        last: Index,
        out: &mut Effects<ZabMsg>,
    ) {
        let now = self.now;
        let own_last = self.log.last().index;
        let commit = self.commit;
        let established = self.role == Role::Leader;
        let Some(peer) = self.peer_in_sync(from, epoch, sync).filter(|_| last <= own_last) else {
            return;
        };
        peer.progress.heard_at = now;
        peer.progress.confirm(last, now);
        peer.has_history = true;
        if established {
            self.send_up_to_date(from, sync, commit, out);
        }
        self.advance_commit(out);
        self.drive_transfer(out);
    }

    /// Steps l.2.2 and l.3.4: sends UPTODATE (COMMIT-LD), with the commit index capped at the entries already sent.
    pub(super) fn send_up_to_date(&mut self, node: NodeId, sync: SyncId, commit: Index, out: &mut Effects<ZabMsg>) {
        let Some(lead) = &mut self.lead else {
            return;
        };
        let epoch = lead.epoch;
        let Some(peer) = lead.peers.get_mut(&node) else {
            return;
        };
        let commit = commit.min(peer.progress.next.prev());
        peer.up_to_date = true;
        peer.progress.commit_sent = commit;
        self.send(node, Channel::Log, ZabMsg::UpToDate { epoch, sync, commit }, IoSeq::NONE, out);
    }

    /// Step l.2.2: begins the broadcast phase, after a quorum has adopted the initial history.
    pub(super) fn become_leader(&mut self, out: &mut Effects<ZabMsg>) {
        assert_eq!(self.role, Role::Candidate, "only a prospective leader becomes leader");
        assert_eq!(self.current, self.accepted, "Z4: a leader adopted its own history first");
        let index = self.committable();
        self.commit_to(index, out);
        self.role = Role::Leader;
        let Some(lead) = self.lead.as_mut() else {
            return;
        };

        lead.phase = Phase::Broadcast;
        lead.lifted = false;
        self.track_members();
        let peers: Vec<(NodeId, SyncId)> = self.peers_with_history();
        for (node, sync) in peers {
            self.send_up_to_date(node, sync, index, out);
        }

        // The ACK-Es that are left come from observers, which had to wait for an established leader.
        let observers: Vec<NodeId> = self.lead.iter().flat_map(|lead| lead.epoch_acks.keys().copied()).collect();
        for node in observers {
            self.synchronize_with(node, out);
        }
        self.finish_transfer(out);
        self.reads.requeue();
        self.broadcast_ping(out);
    }

    fn peers_with_history(&self) -> Vec<(NodeId, SyncId)> {
        let peers = self.lead.iter().flat_map(|lead| &lead.peers);
        let took = |(node, peer): (&NodeId, &Peer)| peer.sync.filter(|_| peer.has_history).map(|sync| (*node, sync));
        peers.filter_map(took).collect()
    }
}

/// Builds one message of the DIFF.
pub(super) fn diff(epoch: Epoch, sync: SyncId, cfg: &Config) -> impl Fn(&mut Progress, Position, Vec<Entry>) -> ZabMsg {
    move |_, prev, mut entries| {
        if has_bug!(cfg, ZabHoleInDiff) && entries.len() > 1 {
            entries.remove(0);
        }
        ZabMsg::Diff { epoch, sync, prev, entries }
    }
}

// The follower.
impl Zab {
    /// Whether a message belongs to the current synchronization or its broadcast.
    pub(super) fn is_in_sync(&self, from: NodeId, epoch: Epoch, sync: SyncId) -> bool {
        let is_current =
            |follow: &Following| follow.is(from, epoch) && follow.sync == sync && follow.stage != Stage::Asked;
        self.follow.as_ref().is_some_and(is_current) && !self.receiver.is_installing()
    }

    fn is_receiving_history(&self, from: NodeId, epoch: Epoch, sync: SyncId) -> bool {
        self.is_in_sync(from, epoch, sync) && self.follow.as_ref().is_some_and(|f| f.stage == Stage::Promised)
    }

    pub(super) fn on_trunc(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        to: Position,
        out: &mut Effects<ZabMsg>,
    ) {
        if !self.is_receiving_history(from, epoch, sync) {
            return;
        }
        self.record_sync_progress();
        let cuts_committed = to.index < self.commit && !has_bug!(self.cfg, ZabTruncCommitted);
        if cuts_committed || !self.log.matches(to) {
            tracing::error!(peer = %from, ?to, commit = ?self.commit, "Z8: the leader requested truncation at a committed or unknown position");
            self.resync(out);
        } else {
            self.truncate_after(to.index);
        }
    }

    pub(super) fn on_diff(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        prev: Position,
        entries: Vec<Entry>,
        out: &mut Effects<ZabMsg>,
    ) {
        if self.is_receiving_history(from, epoch, sync) {
            self.record_sync_progress();
            self.accept(prev, entries, out);
        }
    }

    /// Appends entries and acknowledges them once durable. Returns false, and restarts the synchronization, if they
    /// leave a gap or are invalid.
    pub(super) fn accept(&mut self, prev: Position, entries: Vec<Entry>, out: &mut Effects<ZabMsg>) -> bool {
        // Known entries are skipped. The rest must continue the history exactly, because only TRUNC may truncate it.
        let known = self.log.known_count(&entries);
        let before_new = known.checked_sub(1).and_then(|at| entries.get(at)).map_or(prev, |entry| entry.position);
        let are_all_known = known == entries.len() && self.log.matches(before_new);
        let fits = are_all_known || before_new == self.log.last();
        if !fits || !self.append_received(entries) {
            self.resync(out);
            return false;
        }
        self.acknowledge(out);
        true
    }

    /// Step f.2.1: adopts the leader's epoch if the history ends at `last`, and acknowledges once both are durable.
    pub(super) fn on_new_leader(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        last: Position,
        round: u64,
        out: &mut Effects<ZabMsg>,
    ) {
        if !self.is_in_sync(from, epoch, sync) {
            return;
        }
        if self.log.last() != last {
            self.resync(out);
            return;
        }
        if !self.is_receiving_history(from, epoch, sync) {
            // The leader repeats NEWLEADER as a loss probe.
            self.ack_leader(out);
            return;
        }

        assert_eq!(self.accepted, epoch, "f.2.1: only the leader of the promised epoch is followed");
        self.drop_upload(out);
        self.current = epoch;
        self.batch.hard_state_changed = true;
        if let Some(follow) = self.follow.as_mut() {
            follow.stage = Stage::Synced;
            follow.round = round;
            follow.leader_phase = follow.leader_phase.max(LeaderPhase::Elected);
        }
        self.ack_leader(out);
    }

    /// Sends ACK-LD for the whole history, once that and the adopted epoch are durable.
    pub(super) fn ack_leader(&mut self, out: &mut Effects<ZabMsg>) {
        self.record_sync_progress();
        let Some(Following { leader, epoch, sync, .. }) = self.follow else {
            return;
        };
        let after = if has_bug!(self.cfg, ZabAckBeforeHistory) { IoSeq::NONE } else { self.after_all_writes() };
        self.send(leader, Channel::Log, ZabMsg::AckLeader { epoch, sync, last: self.log.last().index }, after, out);
    }

    /// Restarts with CEPOCH, because messages from the leader may be lost.
    pub(super) fn resync(&mut self, out: &mut Effects<ZabMsg>) {
        let now = self.now;
        let Some(follow) = self.follow.as_mut() else {
            return;
        };
        follow.stage = Stage::Asked;
        follow.progressed_at = now;
        let leader = follow.leader;
        self.request_to_follow(leader, out);
    }

    /// Sends CEPOCH (step f.1.1) to an active leader. It does not respond to a pre-vote, so its round is zero.
    pub(super) fn request_to_follow(&self, leader: NodeId, out: &mut Effects<ZabMsg>) {
        self.send(leader, Channel::Vote, self.cepoch(RoundId::default()), self.after_hard_state(), out);
    }

    /// How long a synchronization may stall before either side suspects a loss. It exceeds the two heartbeats
    /// between the probes of a pull.
    pub(super) fn sync_timeout(&self) -> Nanos {
        Nanos((self.cfg.election_min.0 / 2).max(self.cfg.heartbeat.0 * 3))
    }
}

// Repair.
impl Zab {
    /// The end of the history, including entries under repair.
    pub(super) fn last_before_corruption(&self) -> Index {
        self.repair.as_ref().map_or(self.log.last().index, Repair::upto)
    }

    /// Before the step's write, ends a completed repair and truncates the corrupt part.
    pub(super) fn drive_repair(&mut self) {
        let is_synced = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
        let last = self.log.last().index;
        let Some(repair) = self.repair.as_mut() else {
            return;
        };
        let is_complete = is_synced || last >= repair.upto();
        if !is_complete && self.batch.is_empty() {
            return;
        }
        repair.truncate_corrupt_suffix(&mut self.batch);
        self.batch.hard_state_changed = true;
        if is_complete {
            tracing::info!(node = %self.cfg.node, group = %self.cfg.group, ?last, "log repair complete");
            self.repair = None;
        }
    }
}
