//! Phase 3, broadcast (paper, section 4: steps l.3.1 to f.3.3): a two-phase commit without aborts, many transactions in
//! flight.
//!
//! ```text
//!   leader                                follower: stage Synced or Broadcast
//!    writes in parallel ── PROPOSE ──▶      accepts in the order received
//!                     ◀── ACK ──          once durable; cumulative
//!   a quorum has it   ── COMMIT ──▶       delivers in the order of zxids
//! ```
//! | function | does |
//! |--|--|
//! | `on_propose` | l.3.1: gives each transaction its zxid |
//! | `replicate` | sends every peer its next messages |
//! | `on_proposal`, `on_commit` | f.3.2, f.3.3 |
//! | `on_ack`, `advance_commit` | l.3.2 |
//!
//! 1. PROPOSE and COMMIT share one ordered channel, so a commit never overtakes its proposal (f.3.3). A follower that
//!    sees a gap synchronises again.
//! 2. The leader's own acknowledgement counts when its write is durable, like any other.
//! 3. When the counter is exhausted, the leader starts a new epoch and keeps its history (Z9).
//! 4. An acknowledgement counts only in the synchronization it was made in (Z10).

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::observer::inform;
use super::synchronization::diff;
use super::wire::{LeaderPhase, SyncId, ZabMsg};
use super::{Following, Leader, Phase, Stage, Zab, peer::Peer, zxid::Zxid};
use crate::parts::{
    Audience, CampaignKind, LogEnds, LogParts, Progress, Replicates, SendContext, ServesReads, State, has_bug, reject,
};
use crate::{ConfigEntry, Effect, Effects, EntryKind, Proposal, ProposeError, Role, RoundId};

impl Replicates for Zab {
    fn log_parts(&mut self) -> LogParts<'_> {
        let Self { cfg, log, configs, commit, apply, io, batch, fetches, receiver, .. } = self;
        LogParts { cfg, log, configs, commit, apply, io, batch, fetches, receiver }
    }

    fn peers(&self) -> Option<impl Iterator<Item = &Progress>> {
        Some(self.lead.as_ref()?.peers.values().map(|peer| &peer.progress))
    }

    fn peer(&self, node: NodeId) -> Option<&Progress> {
        self.lead.as_ref()?.peers.get(&node).map(|peer| &peer.progress)
    }

    fn peer_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.lead.as_mut()?.peers.get_mut(&node).map(|peer| &mut peer.progress)
    }

    fn on_config_appended(&mut self, index: Index, head: Bytes) {
        self.record_config(index, head);
    }
}

// The leader.
impl Zab {
    /// Step l.3.1: appends proposals in order. Those beyond the epoch's last zxid are rejected, and a new epoch begins.
    pub(super) fn on_propose(&mut self, mut proposals: Vec<Proposal>, out: &mut Effects<ZabMsg>) {
        if let Some(error) = self.transfer.propose_error(self.role, self.leader()) {
            reject(&mut proposals, &error, out);
            out.recycle_proposals(proposals);
            return;
        }

        let mut overflow = Vec::new();
        if let Some(mut lead) = self.lead.take() {
            let room = self.zxids_left(lead.initial);
            if proposals.len() > room {
                overflow = proposals.split_off(room);
            }
            self.append_proposals(&mut proposals, self.current, &mut lead.uncommitted, out);
            self.lead = Some(lead);
        }

        out.recycle_proposals(proposals);
        self.advance_commit(out);
        if !overflow.is_empty() {
            // The epoch has no zxids left. The error tells clients to retry, as during a leadership transfer.
            reject(&mut overflow, &ProposeError::Transferring, out);
            if self.role == Role::Leader {
                self.become_prospective(self.accepted.next(), CampaignKind::Election, out);
            }
        }
    }

    /// The number of zxids left in this epoch.
    pub(super) fn zxids_left(&self, initial: Index) -> usize {
        let newest = Zxid::at(self.current, initial, self.log.last().index);
        let left = newest.left(if has_bug!(self.cfg, ZabCounterRolls) { u64::MAX } else { self.cfg.zxid_counter_max });
        usize::try_from(left).unwrap_or(usize::MAX)
    }

    /// Sends each peer the next messages of its stream.
    pub(super) fn replicate(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        let Leader { peers, snapshots, epoch, phase, .. } = &mut *lead;
        let epoch = *epoch;
        let established = *phase == Phase::Broadcast;
        let ends = LogEnds { last: self.log.last().index, commit: self.commit, config: self.configs.latest().0 };
        for (&node, peer) in peers.iter_mut() {
            self.drive_diff(node, peer, epoch, out);
            let is_held_back = peer.progress.hold_back(ends, self.now, &self.cfg);
            if peer.announced && established && !is_held_back {
                self.broadcast_to(node, peer, epoch, out);
            }
            if peer.announced && peer.progress.state == State::Snapshot {
                // The next entries are compacted, and a snapshot needs a new synchronization.
                peer.abandon_sync();
            }
            if peer.progress.wants_snapshot() {
                let after = self.after_hard_state();
                let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch, after };
                snapshots.drive(&send_context, node, &mut peer.progress, self.log.base().index, &mut self.fetches, out);
            }
        }
        self.lead = Some(lead);
    }

    /// Sends a synchronized peer its next entries: proposals to a voter, committed entries to an observer.
    fn broadcast_to(&mut self, node: NodeId, peer: &mut Peer, epoch: Epoch, out: &mut Effects<ZabMsg>) {
        let Some(sync) = peer.sync else {
            return;
        };
        if !self.is_possible_voter(node) {
            self.inform(node, peer, epoch, sync, out);
            return;
        }
        let after = self.after_hard_state();
        let send_context = SendContext { cfg: &self.cfg, now: self.now, epoch, after };
        // A peer gets no commit index before UPTODATE. 0 means none.
        let commit = if peer.up_to_date { self.commit } else { Index::ZERO };
        let propose = propose(epoch, sync, commit);
        peer.progress.send_appends(node, &send_context, &self.log, &mut self.fetches, propose, out);
        self.send_commit(node, peer, epoch, out);
    }

    /// Sends fetched entries according to the peer's current stage.
    pub(super) fn send_fetched(
        &self,
        node: NodeId,
        peer: &mut Peer,
        epoch: Epoch,
        entries: Option<Vec<Entry>>,
        out: &mut Effects<ZabMsg>,
    ) {
        let send_context = self.send_context(epoch);
        let commit = if peer.up_to_date { self.commit } else { Index::ZERO };
        match peer.sync {
            // The synchronization was abandoned during the read.
            None => peer.progress.fetch = None,
            Some(sync) if !peer.announced => {
                let diff = diff(epoch, sync, &self.cfg);
                peer.progress.on_fetched(node, &send_context, &self.log, entries, diff, out);
            }
            Some(sync) if self.is_possible_voter(node) => {
                peer.progress.on_fetched(node, &send_context, &self.log, entries, propose(epoch, sync, commit), out);
            }
            Some(sync) => peer.progress.on_fetched(node, &send_context, &self.log, entries, inform(epoch, sync), out),
        }
    }

    /// Sends COMMIT if it has advanced and the entries up to it were already sent.
    pub(super) fn send_commit(&self, node: NodeId, peer: &mut Peer, epoch: Epoch, out: &mut Effects<ZabMsg>) {
        let commit = self.commit.min(peer.progress.next.prev());
        let overtakes = has_bug!(self.cfg, ZabCommitOvertakes);
        let commit = if overtakes { self.commit } else { commit };
        if let Some(sync) = peer.sync
            && peer.up_to_date
            && peer.progress.state == State::Replicate
            && peer.progress.commit_sent < commit
        {
            peer.progress.commit_sent = commit;
            let channel = if overtakes { Channel::Heartbeat } else { Channel::Log };
            self.send(node, channel, ZabMsg::Commit { epoch, sync, commit }, IoSeq::NONE, out);
        }
    }

    /// Returns the peer if the message belongs to its current synchronization.
    pub(super) fn peer_in_sync(&mut self, from: NodeId, epoch: Epoch, sync: SyncId) -> Option<&mut Peer> {
        let lead = self.lead.as_mut().filter(|lead| lead.epoch == epoch)?;
        lead.peers.get_mut(&from).filter(|peer| peer.sync == Some(sync))
    }

    /// Step l.3.2: records that a follower has stored everything up to `index`.
    pub(super) fn on_ack(&mut self, from: NodeId, epoch: Epoch, sync: SyncId, index: Index, out: &mut Effects<ZabMsg>) {
        let now = self.now;
        let last = self.log.last().index;
        let Some(peer) = self.peer_in_sync(from, epoch, sync) else {
            return;
        };
        peer.progress.heard_at = now;
        if index > last {
            tracing::warn!(peer = %from, "a follower acknowledged entries beyond the end of the leader's log");
            return;
        }
        if peer.progress.confirm(index, now) {
            self.advance_commit(out);
            self.drive_transfer(out);
        }
    }

    /// Steps l.2.2 and l.3.2: establishes the leader once a quorum has its history, and then commits what a quorum has
    /// stored.
    pub(super) fn advance_commit(&mut self, out: &mut Effects<ZabMsg>) {
        match self.lead.as_ref().map(|lead| lead.phase) {
            Some(Phase::Synchronization) if self.quorum_has_history() => self.become_leader(out),
            Some(Phase::Broadcast) => {
                let index = self.committable();
                if index > self.commit {
                    self.commit_to(index, out);
                    self.drive_reads(out);
                }
            }
            _ => {}
        }
    }

    /// The index up to which a voter counts towards a commit. The leader's own entries count once they and its epoch
    /// are durable.
    pub(super) fn counted_index(&self, node: NodeId) -> Index {
        let Some(lead) = self.lead.as_ref() else {
            return Index::ZERO;
        };
        if node == self.cfg.node {
            return if self.io.durable() >= lead.own_write { self.io.durable_last() } else { Index::ZERO };
        }
        lead.peers.get(&node).map_or(Index::ZERO, Peer::counted_index)
    }

    /// Step l.2.2: whether a quorum of every possibly active configuration has adopted the initial history.
    fn quorum_has_history(&self) -> bool {
        let Some(lead) = self.lead.as_ref() else {
            return false;
        };
        let took = |node: NodeId| {
            let peer = lead.peers.get(&node);
            let own = node == self.cfg.node && self.io.durable() >= lead.own_write;
            (own || peer.is_some_and(|peer| peer.has_history)) && self.counted_index(node) >= lead.initial
        };
        self.possible_configs().all(|(_, config)| config.is_commit_quorum(took))
    }

    /// The last index that may be committed. A change of the configuration needs quorums of the old *and* the new one,
    /// and later entries are counted by the new one.
    pub(super) fn committable(&self) -> Index {
        // Walk over the uncommitted changes. Everything up to `reached` may be committed.
        let mut reached = self.commit;
        loop {
            let (index, config) = self.configs.at(reached);
            let by_old = config.commit_index(|node| self.counted_index(node));
            let Some((change, next)) = self.configs.iter().find(|(at, _)| at > index && *at > reached) else {
                return by_old.max(reached);
            };

            let old_has_change = by_old >= *change || has_bug!(self.cfg, ZabReconfigByNew);
            if !old_has_change || next.commit_index(|node| self.counted_index(node)) < *change {
                return by_old.min(change.prev()).max(reached);
            }
            reached = *change;
        }
    }

    pub(super) fn broadcast_ping(&mut self, out: &mut Effects<ZabMsg>) {
        let count = self.next_round().count;
        self.send_pings(count, Audience::All, out);
    }

    /// Sends ping round `count`. Before its election, a leader pings only those that have promised.
    pub(super) fn send_pings(&mut self, count: u64, audience: Audience, out: &mut Effects<ZabMsg>) {
        let now = self.now;
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        if audience == Audience::All {
            lead.heartbeat_at = lead.lease_demand.next_heartbeat(now, &self.cfg);
        }
        lead.rounds.sent(count, now);
        let nodes: Vec<NodeId> = match lead.phase {
            Phase::Discovery => lead.epoch_acks.iter().filter(|(_, ack)| ack.promised).map(|(node, _)| *node).collect(),
            _ => {
                lead.peers.iter().filter(|(_, peer)| audience.includes(&peer.progress)).map(|(node, _)| *node).collect()
            }
        };
        for node in nodes {
            self.ping(node, count, out);
        }
    }

    /// Sends an extra ping to a replica that looks for a leader.
    pub(super) fn ping_one(&mut self, node: NodeId, out: &mut Effects<ZabMsg>) {
        if self.lead.as_ref().is_some_and(|lead| lead.peers.contains_key(&node)) {
            self.ping(node, self.reads.last_round(), out);
        }
    }

    /// Sends one ping. It waits for the leader's own promise, because it carries the epoch.
    fn ping(&self, node: NodeId, count: u64, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.as_ref() else {
            return;
        };
        let peer = lead.peers.get(&node);
        // The default id tells the follower that it must begin a synchronization.
        let sync = peer.and_then(|peer| peer.sync).unwrap_or_default();
        let matched = peer.map_or(Index::ZERO, |peer| peer.progress.matched);
        let round = RoundId { boot: self.cfg.boot, count };
        // A candidate in discovery has no peers, and requests no lease.
        let lease = peer.map_or(Nanos::ZERO, |peer| lead.lease_demand.length(&peer.progress, self.now, &self.cfg));
        let msg = ZabMsg::Ping { epoch: lead.epoch, leader_phase: lead.leader_phase(), round, sync, matched, lease };
        self.send(node, Channel::Heartbeat, msg, lead.promise_write, out);
    }

    /// Handles a ping reply, which confirms reads, extends the lease and reports the peer's commit index.
    pub(super) fn on_pong(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        round: RoundId,
        vote_delay: Nanos,
        commit: Index,
        out: &mut Effects<ZabMsg>,
    ) {
        let now = self.now;
        let Some(lead) = self.lead.as_mut().filter(|lead| lead.epoch == epoch) else {
            return;
        };
        let Some(Peer { progress, commit: known, .. }) = lead.peers.get_mut(&from) else {
            return;
        };

        *known = commit.max(*known);
        progress.on_round_reply(round, vote_delay, &lead.rounds, now, &self.cfg);
        // Resend a commit that the transport may have dropped.
        progress.commit_sent = progress.commit_sent.min(commit);
        self.probe_if_stalled(from, out);
        self.confirm_reads(out);
        let must_repeat = self.transfer.should_resend_to(from, &self.cfg, self.now);
        if must_repeat {
            self.drive_transfer(out);
        }
        self.transfer_if_removed(out);
    }

    /// Sends a loss probe if the peer's acknowledgements are overdue: a message without entries that continues its
    /// stream. The peer acknowledges it, or finds a gap and synchronizes again.
    fn probe_if_stalled(&mut self, node: NodeId, out: &mut Effects<ZabMsg>) {
        let timeout = self.sync_timeout();
        let Some(lead) = self.lead.as_mut() else { return };
        let epoch = lead.epoch;
        let Some(peer) = lead.peers.get_mut(&node) else { return };
        let Some(sync) = peer.sync else { return };
        let awaits_ack_leader = peer.announced && !peer.up_to_date;
        let is_overdue = awaits_ack_leader && self.now.since(peer.progress.progressed_at) >= timeout;
        if !is_overdue && !peer.progress.is_stalled(self.now, timeout) {
            return;
        }
        let Some(prev) = self.log.position_at(peer.progress.next.prev()) else {
            // The log was compacted meanwhile, and a snapshot needs a new synchronization.
            peer.abandon_sync();
            return;
        };

        peer.progress.progressed_at = self.now;
        let msg = if awaits_ack_leader {
            ZabMsg::NewLeader { epoch, sync, last: prev, round: self.reads.last_round() }
        } else if peer.announced {
            ZabMsg::Propose { epoch, sync, prev, commit: Index::ZERO, entries: Vec::new() }
        } else {
            ZabMsg::Diff { epoch, sync, prev, entries: Vec::new() }
        };
        self.send(node, Channel::Log, msg, IoSeq::NONE, out);
    }

    /// Abandons a peer's synchronization, because messages to it may be lost. The next ping makes it start another.
    pub(super) fn abandon_peer_sync(&mut self, node: NodeId) {
        if let Some(peer) = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&node)) {
            peer.abandon_sync();
        }
    }
}

/// Builds a proposal, which also carries the commit index.
fn propose(epoch: Epoch, sync: SyncId, commit: Index) -> impl Fn(&mut Progress, Position, Vec<Entry>) -> ZabMsg {
    move |peer, prev, entries| {
        let commit = commit.min(Index(prev.index.0 + entries.len() as u64));
        peer.commit_sent = peer.commit_sent.max(commit);
        ZabMsg::Propose { epoch, sync, prev, commit, entries }
    }
}

// The follower.
impl Zab {
    /// Step f.3.2: accepts proposals in the order received.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_proposal(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        prev: Position,
        commit: Index,
        entries: Vec<Entry>,
        out: &mut Effects<ZabMsg>,
    ) {
        if !self.is_in_sync(from, epoch, sync) {
            return;
        }
        if self.follow.as_ref().is_some_and(|follow| follow.stage == Stage::Promised) {
            // NEWLEADER was lost.
            self.resync(out);
            return;
        }
        let is_accepted = self.accept(prev, entries, out);
        // 0 means that the leader sent no commit index, as before UPTODATE.
        if is_accepted && commit > Index::ZERO {
            self.learn_commit(commit, out);
        }
    }

    /// Steps f.2.2 and f.3.3: handles UPTODATE and COMMIT, after which everything up to `commit` may be delivered.
    pub(super) fn on_commit(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        sync: SyncId,
        commit: Index,
        out: &mut Effects<ZabMsg>,
    ) {
        if !self.is_in_sync(from, epoch, sync) {
            return;
        }
        let synced = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
        if synced && (commit <= self.log.last().index || has_bug!(self.cfg, ZabCommitOvertakes)) {
            self.learn_commit(commit, out);
        } else {
            // The committed entries or NEWLEADER were lost.
            self.resync(out);
        }
    }

    /// Accepts a commit index from the leader, which also shows that the leader is established.
    pub(super) fn learn_commit(&mut self, commit: Index, out: &mut Effects<ZabMsg>) {
        let now = self.now;
        if let Some(follow) = self.follow.as_mut() {
            follow.stage = Stage::Broadcast;
            follow.leader_phase = LeaderPhase::Established;
            follow.progressed_at = now;
        }
        self.commit_to(commit, out);
        self.on_leader_known(out);
    }

    /// Acknowledges the whole history to the leader, once it is durable.
    pub(super) fn acknowledge(&self, out: &mut Effects<ZabMsg>) {
        if let Some(follow) = self.follow.as_ref() {
            let index = self.log.last().index;
            let msg = ZabMsg::Ack { epoch: follow.epoch, sync: follow.sync, index };
            self.send(follow.leader, Channel::Log, msg, self.after_hard_state().max(self.io.covers(index)), out);
        }
    }

    /// Handles a ping from an established or prospective leader.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_ping(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        leader_phase: LeaderPhase,
        round: RoundId,
        sync: SyncId,
        matched: Index,
        lease: Nanos,
        out: &mut Effects<ZabMsg>,
    ) {
        let is_following = self.accept_leader(from, epoch, leader_phase, out);
        if !is_following {
            return;
        }

        // A history shorter than what was acknowledged means that the disk lost data.
        if self.last_before_corruption() < matched && !self.amnesia && !self.receiver.is_installing() {
            tracing::error!(?matched, last = ?self.log.last(), "this disk lost entries that it had acknowledged");
            self.amnesia = true;
            out.push(Effect::LogLost);
        }
        if self.amnesia {
            return;
        }

        let mut vote_delay = Nanos::ZERO;
        if leader_phase >= LeaderPhase::Elected {
            self.failover.persist_vote_delay(&self.cfg, &mut self.batch);
            vote_delay = self.failover.promise(lease, self.now, &self.cfg);
        }

        // A pong counts as support for this epoch, so it is sent only after the promise.
        if epoch == self.accepted {
            self.request_snapshot(from, out);
            let msg = ZabMsg::Pong { epoch, round, vote_delay, commit: self.commit };
            self.send(from, Channel::Heartbeat, msg, self.after_hard_state(), out);
        }
        self.check_sync(round, sync, out);
        if leader_phase == LeaderPhase::Established {
            // A removed leader delays applying its removal until the new voters know it. An established successor knows
            // every earlier configuration, so the delay ends.
            self.unapplied_removal = None;
            self.on_leader_known(out);
        }
    }

    /// Follows the sender if its epoch allows it. Returns whether it is the followed leader.
    fn accept_leader(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        leader_phase: LeaderPhase,
        out: &mut Effects<ZabMsg>,
    ) -> bool {
        if epoch < self.accepted {
            self.respond_to_older_leader(from, leader_phase, out);
            return false;
        }
        if let Some(follow) = self.follow.as_mut().filter(|follow| follow.is(from, epoch)) {
            follow.leader_phase = follow.leader_phase.max(leader_phase);
            self.record_leader_contact(from);
            return true;
        }
        // The leader keeps pinging after it has asked this replica to take over. Following it again would end the
        // transfer, and a leader that serves reads pings all the time.
        if epoch == self.accepted && self.look.as_ref().is_some_and(|look| look.kind == CampaignKind::Transfer) {
            return false;
        }
        // A candidate gains followers only through NEWEPOCH. An install must not be interrupted by a new history.
        if leader_phase == LeaderPhase::Prospective || self.receiver.is_installing() {
            return false;
        }

        // A quorum promised the sender this epoch, so any local campaign is over.
        if self.is_elected() && epoch == self.accepted {
            tracing::error!(peer = %from, ?epoch, "Z1: two leaders in one epoch");
            return false;
        }
        self.follow_elected(from, epoch, leader_phase, out);
        true
    }

    /// Responds to a ping from an epoch below the promised one: deposes its sender if a newer leader exists, and
    /// otherwise asks it to start a newer epoch.
    fn respond_to_older_leader(&mut self, from: NodeId, leader_phase: LeaderPhase, out: &mut Effects<ZabMsg>) {
        let has_newer_leader =
            self.follow.as_ref().is_some_and(|f| f.leader != from && f.leader_phase >= LeaderPhase::Elected);
        if has_newer_leader || self.is_elected() {
            self.send(from, Channel::Vote, ZabMsg::Outdated { accepted: self.accepted }, self.after_hard_state(), out);
        } else if leader_phase >= LeaderPhase::Elected
            && self.lead.is_none()
            && !self.has_other_active_leader(from)
            && !self.amnesia
        {
            // The later epoch failed. This leader must start a new one before we can follow it.
            self.request_to_follow(from, out);
        }
    }

    /// Begins to follow an elected leader.
    fn follow_elected(&mut self, from: NodeId, epoch: Epoch, leader_phase: LeaderPhase, out: &mut Effects<ZabMsg>) {
        if self.lead.is_some() {
            tracing::debug!(leader = %from, ?epoch, "stepping down: another replica was elected");
        }
        self.clear_leader_state(out);
        self.role = Role::Follower;
        self.look = None;
        self.stop_following(out);
        self.follow = Some(Following { leader_phase, ..Following::new(from, epoch, self.now) });
        self.record_leader_contact(from);
        self.request_to_follow(from, out);
    }

    /// Restarts a synchronization that has stalled or disagrees with the leader's view.
    fn check_sync(&mut self, round: RoundId, sync: SyncId, out: &mut Effects<ZabMsg>) {
        let now = self.now;
        let timeout = self.sync_timeout();
        let Some(follow) = self.follow.as_ref() else {
            return;
        };
        let waited = now.since(follow.progressed_at);
        let must_restart = match follow.stage {
            Stage::Asked => waited >= Nanos(self.cfg.heartbeat.0 * 2),
            // Once the leader has begun this synchronization, its probes find any loss. A DIFF may take long.
            Stage::Promised => follow.sync != sync && waited >= timeout && !self.receiver.is_installing(),
            // The leader names another synchronization, so it has abandoned this one. Pings use another channel, and
            // one that was sent before NEWLEADER proves nothing.
            Stage::Synced | Stage::Broadcast => round.count > follow.round && follow.sync != sync,
        };
        if must_restart {
            self.resync(out);
        } else if follow.stage == Stage::Synced && waited >= timeout {
            // UPTODATE is lost, or waits behind proposals. The leader resends it for each ACK-LD.
            self.ack_leader(out);
        }
    }
}

// Both.
impl Zab {
    /// Appends new entries, truncating any conflict. Returns whether they were valid.
    pub(super) fn append_received(&mut self, mut entries: Vec<Entry>) -> bool {
        let is_valid = |entry: &Entry| {
            let config = entry.kind == EntryKind::Config as u8;
            let decodes = || ConfigEntry::decode(entry.head.clone()).is_ok_and(|e| e.config.validate().is_ok());
            entry.position.epoch <= self.accepted && (!config || decodes())
        };
        let known = self.log.known_count(&entries);
        if !entries.iter().skip(known).all(is_valid) {
            tracing::error!("rejected invalid entries from the leader");
            return false;
        }

        entries.drain(..known);
        if let Some(first) = entries.first() {
            self.truncate_after(first.position.index.prev());
        }
        self.append_all(entries);
        true
    }

    /// Truncates the history after `upto`, if it continues there.
    pub(super) fn truncate_after(&mut self, upto: Index) {
        if upto >= self.log.last().index {
            return;
        }
        assert!(
            upto >= self.commit || has_bug!(self.cfg, ZabTruncCommitted),
            "Z8: a truncation reaches into what is committed"
        );
        self.truncate_log(upto.next());
    }

    /// Raises the commit index, and activates the configurations that are now committed.
    pub(super) fn commit_to(&mut self, index: Index, out: &mut Effects<ZabMsg>) {
        if index <= self.commit {
            return;
        }
        assert!(index <= self.log.last().index, "G7: a commit beyond the log");
        let before = std::mem::replace(&mut self.commit, index);
        if let Some(lead) = self.lead.as_mut() {
            lead.uncommitted.commit(index);
        }
        if self.configs.iter().any(|(at, _)| *at > before && *at <= index) {
            // The configuration is now active, so it must survive a restart.
            self.batch.hard_state_changed = true;
            self.on_configs_committed(out);
        }
    }
}
