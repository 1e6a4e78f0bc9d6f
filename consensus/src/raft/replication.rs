//! Log replication (thesis 3.5, 3.6): the leader's appends, the follower's responses, commitment and compaction.
//!
//! 1. The leader only appends (R2). Its own write runs in parallel with the sends, and counts once durable (10.2.1).
//! 2. A follower acknowledges only entries that equal the leader's *and* are durable on its own disk.
//! 3. The leader commits by counting replicas only for entries of its own term. Older ones commit with them (3.6.2).
//! 4. Late, duplicated and reordered messages are harmless.

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{Leader, Raft, wire::RaftMsg};
use crate::parts::{
    AppendOutcome, Audience, Fetched, LogEnds, LogParts, Progress, Repair, Replicates, RoundId, ServesReads, State,
    has_bug, reject, release,
};
use crate::{ConfigEntry, Effect, Effects, EntryKind, FetchId, Proposal, Role};

impl Replicates for Raft {
    fn log_parts(&mut self) -> LogParts<'_> {
        let Self { cfg, log, configs, commit, apply, io, batch, fetches, receiver, .. } = self;
        LogParts { cfg, log, configs, commit, apply, io, batch, fetches, receiver }
    }

    fn peers(&self) -> Option<impl Iterator<Item = &Progress>> {
        Some(self.lead.as_ref()?.peers.values())
    }

    fn peer(&self, node: NodeId) -> Option<&Progress> {
        self.lead.as_ref()?.peers.get(&node)
    }

    fn peer_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.lead.as_mut()?.peers.get_mut(&node)
    }

    /// A configuration takes effect immediately (thesis 4.1).
    fn on_config_appended(&mut self, index: Index, head: Bytes) {
        self.adopt_config(index, head);
    }

    /// A replica that is a quorum by itself does not wait for its disk.
    fn has_early_apply_bug(&self) -> bool {
        has_bug!(self.cfg, ApplyBeforeDurable) && self.config().is_commit_quorum(|node| node == self.cfg.node)
    }
}

// The leader.
impl Raft {
    pub(super) fn on_propose(&mut self, mut proposals: Vec<Proposal>, out: &mut Effects<RaftMsg>) {
        if let Some(error) = self.transfer.propose_error(self.role, self.leader) {
            reject(&mut proposals, &error, out);
            out.recycle_proposals(proposals);
            return;
        }

        self.record_activity();
        if let Some(mut lead) = self.lead.take() {
            self.append_proposals(&mut proposals, self.term, &mut lead.uncommitted, out);
            self.lead = Some(lead);
        }
        out.recycle_proposals(proposals);
        self.advance_commit(out);
    }

    /// Sends each peer missing entries within its window, and any new commit index.
    pub(super) fn replicate(&mut self, out: &mut Effects<RaftMsg>) {
        // The leader state is taken out, so that the loop can borrow the rest of `self`.
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        let Leader { peers, snapshots, .. } = &mut *lead;
        let base = self.log.base().index;
        let mut fetches = std::mem::take(&mut self.fetches);
        let send_context = self.send_context();
        let ends = LogEnds { last: self.log.last().index, commit: self.commit, config: self.configs.latest().0 };
        for (&node, peer) in peers.iter_mut() {
            if peer.hold_back(ends, self.now, &self.cfg) {
                continue;
            }
            if peer.next <= self.log.last().index {
                let append = |peer: &mut Progress, prev, entries| self.append_msg(node, peer, prev, entries);
                peer.send_appends(node, &send_context, &self.log, &mut fetches, append, out);
            }
            self.send_commit(node, peer, out);
            snapshots.drive(&send_context, node, peer, base, &mut fetches, out);
        }
        self.fetches = fetches;
        self.lead = Some(lead);
    }

    /// Builds an append of the entries after `prev`. If `node` is a witness, which stores no payloads, `withhold`
    /// strips them.
    fn append_msg(&self, node: NodeId, peer: &mut Progress, prev: Position, mut entries: Vec<Entry>) -> RaftMsg {
        peer.commit_sent = self.commit;
        self.withhold(node, &mut entries);
        RaftMsg::Append { term: self.term, prev, commit: self.commit, matched: peer.matched, entries }
    }

    /// Sends an empty append if the peer has not been sent the current commit index.
    pub(super) fn send_commit(&self, node: NodeId, peer: &mut Progress, out: &mut Effects<RaftMsg>) {
        if peer.state == State::Replicate
            && peer.commit_sent < self.commit
            && let Some(prev) = self.log.position_at(peer.next.prev())
        {
            let msg = self.append_msg(node, peer, prev, Vec::new());
            self.send(node, Channel::Log, msg, IoSeq::NONE, out);
        }
    }

    pub(super) fn broadcast_heartbeat(&mut self, out: &mut Effects<RaftMsg>) {
        let round = self.reads.next_round(&self.cfg);
        self.send_heartbeats(round, Audience::All, out);
    }

    /// Sends heartbeat round `count`.
    pub(super) fn send_heartbeats(&mut self, count: u64, audience: Audience, out: &mut Effects<RaftMsg>) {
        let term = self.term;
        let now = self.now;
        let round = self.reads.id(count);
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        if audience == Audience::All {
            lead.heartbeat_at = lead.lease_demand.next_heartbeat(now, &self.cfg);
        }
        lead.rounds.sent(count, now);
        for (&node, peer) in lead.peers.iter().filter(|(_, peer)| audience.includes(peer)) {
            // Beyond `matched`, the follower may have other entries, which it must not commit.
            let commit = self.commit.min(peer.matched);
            let lease = lead.lease_demand.length(peer, now, &self.cfg);
            let msg = RaftMsg::Heartbeat { term, commit, matched: peer.matched, round, lease };
            out.push(Effect::Send { to: node, channel: Channel::Heartbeat, msg, after: IoSeq::NONE });
        }
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        term: Epoch,
        round: RoundId,
        vote_delay: Nanos,
        out: &mut Effects<RaftMsg>,
    ) {
        if term != self.term {
            return;
        }
        let Some(Leader { peers, rounds, .. }) = self.lead.as_deref_mut() else {
            return;
        };
        let Some(peer) = peers.get_mut(&from) else {
            return;
        };
        peer.on_round_reply(round, vote_delay, rounds, self.now, &self.cfg);
        if let Some(prev) = peer.begin_loss_probe(&self.log, self.now, &self.cfg) {
            let msg = RaftMsg::Append { term, prev, commit: Index::ZERO, matched: peer.matched, entries: Vec::new() };
            self.send(from, Channel::Log, msg, IoSeq::NONE, out);
        }
        self.confirm_reads(out);
        let must_repeat = self.transfer.should_resend_to(from, &self.cfg, self.now);
        if must_repeat {
            self.drive_transfer(out);
        }
    }

    pub(super) fn on_append_reply(
        &mut self,
        from: NodeId,
        term: Epoch,
        outcome: AppendOutcome,
        out: &mut Effects<RaftMsg>,
    ) {
        if term != self.term {
            return;
        }
        let Some(peer) = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&from)) else {
            return;
        };
        let has_advanced = peer.on_append_outcome(from, outcome, &self.log, self.now);
        if has_advanced {
            self.advance_commit(out);
            self.drive_transfer(out);
        }
    }

    /// Commits the entries that a quorum has stored durably (thesis 3.5). It loops, because a commit can change the
    /// configuration and with it the quorum.
    pub(super) fn advance_commit(&mut self, out: &mut Effects<RaftMsg>) {
        while self.role == Role::Leader && self.commit < self.log.last().index {
            let index = self.quorum_index();
            // An entry of an older term can still be overwritten although a quorum has it (thesis 3.6.2).
            let is_own_term = self.log.epoch_at(index) == Some(self.term) || has_bug!(self.cfg, CommitOlderTerm);
            if index <= self.commit || !is_own_term {
                return;
            }
            self.commit_to(index, out);
            self.drive_reads(out);
        }
    }

    /// The largest index that a quorum of the active configuration has stored durably.
    fn quorum_index(&self) -> Index {
        let Some(lead) = self.lead.as_ref() else {
            return Index::ZERO;
        };
        let own = if self.has_early_apply_bug() { self.log.last().index } else { self.io.durable_last() };
        let stored = |node: NodeId| {
            if node == self.cfg.node { own } else { lead.peers.get(&node).map_or(Index::ZERO, |peer| peer.matched) }
        };
        if has_bug!(self.cfg, HeadsCounted) {
            return self.config().clone().with_quorums(crate::QuorumSystem::default()).commit_index(stored);
        }
        self.config().commit_index(stored)
    }
}

// The follower.
impl Raft {
    /// Follows the sender of a leader message. `matched` is what that leader believes this replica has acknowledged.
    /// Returns false if the sender is deposed, or this replica has lost acknowledged entries.
    pub(super) fn accept_leader(
        &mut self,
        from: NodeId,
        term: Epoch,
        matched: Index,
        out: &mut Effects<RaftMsg>,
    ) -> bool {
        if term < self.term {
            // The newer term in this reply makes the deposed leader step down.
            let msg = RaftMsg::HeartbeatReply { term: self.term, round: RoundId::default(), vote_delay: Nanos::ZERO };
            self.send(from, Channel::Heartbeat, msg, self.after_hard_state(), out);
            return false;
        }

        debug_assert_eq!(term, self.term, "a newer term is followed first");
        if self.role == Role::Leader || self.leader.is_some_and(|leader| leader != from) {
            tracing::error!(peer = %from, ?term, "two leaders in one term");
            return false;
        }

        self.become_follower(term, Some(from), out);
        self.quiescent = false;
        self.failover.on_leader_contact(from, self.now);
        self.failover.persist_vote_delay(&self.cfg, &mut self.batch);
        self.restart_election_timer();

        // A log shorter than what was acknowledged means that the disk lost data. Votes based on it could elect a
        // leader without committed entries.
        let known_last = self.repair.as_ref().map_or(self.log.last().index, Repair::upto);
        if known_last < matched && !self.amnesia {
            tracing::error!(?matched, last = ?self.log.last(), "this disk lost entries that it had acknowledged");
            self.amnesia = true;
            out.push(Effect::LogLost);
        }
        !self.amnesia
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        term: Epoch,
        commit: Index,
        matched: Index,
        round: RoundId,
        lease: Nanos,
        out: &mut Effects<RaftMsg>,
    ) {
        let is_following = self.accept_leader(from, term, matched, out);
        if !is_following {
            return;
        }
        // The logs are known to match only up to `matched`, and a corrupt log may be shorter.
        if commit <= matched && !self.receiver.is_installing() {
            self.commit_to(commit.min(self.log.last().index), out);
        }
        self.drive_repair(out);
        self.request_snapshot(from, out);
        let vote_delay = self.failover.promise(lease, self.now, &self.cfg);
        let msg = RaftMsg::HeartbeatReply { term: self.term, round, vote_delay };
        self.send(from, Channel::Heartbeat, msg, self.after_hard_state(), out);
    }

    /// Handles `AppendEntries` (thesis 3.5): checks that the log contains `prev`, appends, and acknowledges once
    /// durable.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        term: Epoch,
        prev: Position,
        commit: Index,
        matched: Index,
        entries: Vec<Entry>,
        out: &mut Effects<RaftMsg>,
    ) {
        let is_following = self.accept_leader(from, term, matched, out);
        if !is_following || self.receiver.is_installing() {
            return;
        }
        if self.repair.is_some() {
            self.drive_repair(out);
            return;
        }
        if prev.index < self.commit {
            // A late or duplicate message. The leader has every entry committed here (R4).
            self.acknowledge_to(from, self.commit, out);
            return;
        }

        // The consistency check (thesis 3.5). The hint lets the leader skip whole terms.
        let unchecked = has_bug!(self.cfg, NoLogMatch) && prev.index <= self.log.last().index;
        if !unchecked && !self.log.matches(prev) {
            let hint = self.log.last_at_most(prev.index, prev.epoch);
            let outcome = AppendOutcome::Rejected { prev: prev.index, hint };
            let msg = RaftMsg::AppendReply { term: self.term, outcome };
            self.send(from, Channel::Log, msg, self.after_hard_state(), out);
            return;
        }

        let last_new = Index(prev.index.0 + entries.len() as u64);
        // An empty append either announces a commit index, or is a loss probe.
        let needs_reply = !entries.is_empty() || commit == Index::ZERO;
        if !self.append_received(entries) {
            return;
        }

        // Entries after `last_new` have not been compared with the leader's log.
        self.commit_to(commit.min(last_new), out);
        if needs_reply {
            self.acknowledge_to(from, last_new, out);
        }
    }

    /// Appends new entries, truncating any conflict. Returns whether they were valid.
    pub(super) fn append_received(&mut self, mut entries: Vec<Entry>) -> bool {
        let is_valid = |entry: &Entry| {
            entry.kind != EntryKind::Config as u8
                || ConfigEntry::decode(entry.head.clone()).is_ok_and(|e| e.config.validate().is_ok())
        };
        let new = self.log.known_count(&entries);
        let Some(first) = entries.get(new).map(|entry| entry.position.index) else {
            return true;
        };
        if first <= self.commit || !entries.iter().skip(new).all(is_valid) {
            tracing::error!(?first, commit = ?self.commit, "rejected entries that conflict with the committed log or are invalid");
            return false;
        }

        if first <= self.log.last().index {
            assert!(first > self.commit, "R4: a truncation reaches into what is committed");
            self.truncate_log(first);
        }
        entries.drain(..new);
        self.append_all(entries);
        true
    }

    /// Acknowledges everything ≤ `index` once it is durable. Does nothing during a repair.
    pub(super) fn acknowledge_to(&self, leader: NodeId, index: Index, out: &mut Effects<RaftMsg>) {
        if self.repair.is_some() {
            return;
        }
        let msg = RaftMsg::AppendReply { term: self.term, outcome: AppendOutcome::Matched(index) };
        self.send(leader, Channel::Log, msg, self.after_hard_state().max(self.io.covers(index)), out);
    }
}

// Both.
impl Raft {
    /// Raises the commit index, and acts on a configuration that is now committed.
    pub(super) fn commit_to(&mut self, index: Index, out: &mut Effects<RaftMsg>) {
        if index <= self.commit {
            return;
        }
        assert!(index <= self.log.last().index, "G7: a commit beyond the log");
        let before = std::mem::replace(&mut self.commit, index);
        if let Some(lead) = self.lead.as_mut() {
            lead.uncommitted.commit(index);
        }
        let config_at = self.configs.latest().0;
        let commits_config = config_at > before && config_at <= index;
        // The barrier is a leader's first entry. Once it commits, the leader may leave a joint configuration that its
        // predecessor began.
        let commits_barrier = self.lead.as_ref().is_some_and(|lead| lead.barrier > before && lead.barrier <= index);
        if commits_config || commits_barrier {
            self.on_config_committed(out);
        }
    }

    /// Handles fetched entries. They are dropped if the log has changed since the request.
    pub(super) fn on_entries(&mut self, req: FetchId, mut entries: Option<Vec<Entry>>, out: &mut Effects<RaftMsg>) {
        if self.on_suffix_fetched(req, &mut entries, out) {
            return;
        }

        let entries = match self.apply_fetched(req, entries, out) {
            Fetched::Taken => return,
            // Committed entries are missing from the disk, so this replica cannot continue.
            Fetched::Gone => return self.on_io_failed(out),
            Fetched::NotRequested(entries) => entries,
        };
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        if let Some((&node, peer)) = lead.peers.iter_mut().find(|(_, peer)| peer.fetch == Some(req)) {
            let append = |peer: &mut Progress, prev, entries| self.append_msg(node, peer, prev, entries);
            peer.on_fetched(node, &self.send_context(), &self.log, entries, append, out);
        }
        self.lead = Some(lead);
    }

    /// Compacts the log after the state machine has durably applied everything ≤ `upto`. Keeps the entries that lagging
    /// followers are likely to need.
    pub(super) fn on_compact(&mut self, upto: Index, out: &mut Effects<RaftMsg>) {
        let upto = upto.min(self.apply.applied()).min(self.io.durable_last());
        let peers = self.lead.iter().flat_map(|lead| lead.peers.values());
        let retained = peers.filter_map(|peer| peer.retained_index(self.now, &self.cfg));
        let target = self.log.release_target(&self.cfg, upto, retained);
        release(&mut self.log, &mut self.configs, target, out);
    }

    /// Compacts more of the log, because the disk is full.
    pub(super) fn on_force_compact(&mut self, upto: Index, out: &mut Effects<RaftMsg>) {
        let upto = upto.min(self.apply.applied()).min(self.io.durable_last());
        let peers = self.lead.iter().flat_map(|lead| lead.peers.values());
        let heard = peers.filter(|peer| self.now.since(peer.heard_at) < self.cfg.election_max);
        let in_step = heard.filter_map(Progress::matched_if_replicating);
        let target = self.log.forced_release_target(&self.cfg, upto, in_step);
        release(&mut self.log, &mut self.configs, target, out);
    }
}
