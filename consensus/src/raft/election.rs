//! Leader election (thesis 3.4, 3.6.1), with pre-vote (9.6) and leader stickiness (4.2.3).
//!
//! ```text
//!   Follower ──timeout──► PreCandidate ──quorum of pre-votes──► Candidate ──quorum of votes──► Leader
//!      ▲  │                     │                                ▲  │                            │
//!      │  └─────────────────────┼──── TimeoutNow ────────────────┘  │                            │
//!      └────────────────────────┴───────────────────────────────────┴────────────────────────────┘
//!               a newer term, a leader of this term, too many rejections, or no quorum responds
//! ```
//! 1. A replica casts one vote per term, which is durable before it is sent. Its own vote counts only once durable.
//! 2. Terms never decrease. Pre-vote changes neither term nor vote.
//! 3. For the minimum election timeout after hearing from a leader, a replica does not vote, even for itself, unless
//!    that leader requests it. This vote delay makes the leader's lease safe. A crash hint shortens it to what the
//!    replica has promised for that lease (see `parts::failover`).
//! 4. For a quarter of that time after voting for another replica, it grants pre-votes only to that one. This grace
//!    period lets the candidate win before a rival begins the next term. Safety does not depend on it.

use triune_storage::{Entry, Epoch, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{Leader, Raft, wire::RaftMsg};
use crate::parts::{CampaignKind, Replicates, explain, has_bug};
use crate::{Effects, EntryKind, Role};

impl Raft {
    /// Picks a new random timeout, so that ties do not repeat.
    pub(super) fn restart_election_timer(&mut self) {
        self.election.restart(self.now, &self.cfg);
    }

    /// Skips the minimum timeout, which has already passed, and leaves only the random part.
    pub(super) fn shorten_election_timeout(&mut self) {
        self.election.skip_min_timeout(self.now, &self.cfg);
    }

    /// Whether this replica may campaign. It must be a voter of the active configuration, or of the previous one while
    /// its removal is uncommitted: it may be the only one with the newest log (thesis 4.2.2). A witness never
    /// campaigns, because it has no payloads to replicate.
    pub(super) fn may_campaign(&self) -> bool {
        let me = self.cfg.node;
        let (index, config) = self.configs.latest();
        let is_voter = self.config().is_voter(me);
        let is_leaving = *index > self.commit && self.configs.previous().is_some_and(|old| old.is_voter(me));
        let has_usable_log = self.is_log_intact() && !self.receiver.is_installing() && !config.is_witness(me);
        (is_voter || is_leaving) && !config.voters.is_empty() && has_usable_log && !self.apply.has_lost_state()
    }

    pub(super) fn on_election_timeout(&mut self, out: &mut Effects<RaftMsg>) {
        debug_assert_ne!(self.role, Role::Leader);
        // An early timeout must not break the promise to the last leader.
        let promised = self.failover.no_vote_until(&self.cfg);
        if self.now < promised {
            self.election.set(promised);
            return;
        }

        // A candidate's requests wait for its own vote to be durable. With a slow disk, it would give up each term before
        // they have left. They would still arrive in time to restart the timers of the voters that could win.
        if self.role == Role::Candidate && self.io.durable() < self.self_vote {
            return self.restart_election_timer();
        }

        self.log_election_timeout();
        self.restart_election_timer();
        if self.may_campaign() {
            self.become_pre_candidate(out);
        } else if self.role != Role::Follower {
            self.become_follower(self.term, None, out);
        } else {
            // This replica cannot campaign, so it forgets its silent leader. That leader may only be quiescent. A
            // learner, or a replica that repairs its log, sends a message that would wake it.
            self.leader = None;
            self.probe_all_voters(out);
            self.request_repair_from_all(out);
        }
    }

    /// Handles [`AdminOp::Campaign`](crate::AdminOp::Campaign), or this replica's turn after a crash hint.
    pub(super) fn campaign_early(&mut self, out: &mut Effects<RaftMsg>) {
        if !self.may_campaign() || self.is_sticky() {
            return;
        }
        // Votes wait for disks, so a candidate continues. Only a supporter's rejection suggests that the vote is split.
        // Another voter may reject it in every term, as one with a corrupt log does, and always be the first to
        // respond. A transfer has no pre-vote, so there every voter counts as a supporter.
        let is_supporter = |node: &NodeId| self.supporters.is_empty() || self.supporters.contains(node);
        let has_lost_support = self.votes.iter().any(|(node, granted)| !granted && is_supporter(node));
        let may_win = self.role == Role::Candidate && !has_lost_support;
        if may_win {
            // A voter that was sticky has ignored the request, and may be free by now.
            let msg = RaftMsg::Vote { term: self.term, last: self.log.last(), transfer: false };
            self.send_to_voters(&msg, self.after_hard_state(), out);
        } else {
            self.on_election_timeout(out);
        }
    }

    pub(super) fn on_crash_hint(&mut self, peer: NodeId) {
        if self.role == Role::Follower && self.leader == Some(peer) {
            self.failover.on_crash_hint(peer, self.term, self.now, &self.configs.latest().1, &self.cfg);
        }
    }

    fn log_election_timeout(&self) {
        if self.role == Role::Follower {
            tracing::debug!(term = ?self.term, last_leader = ?self.leader, "election timeout: no message from a leader");
        } else {
            tracing::debug!(
                role = ?self.role,
                silent = ?explain::voters(self.config(), |node| !self.votes.contains_key(&node)),
                rejected = ?self.rejecters(),
                "no quorum: the campaign timed out"
            );
        }
        if tracing::enabled!(tracing::Level::DEBUG) && !self.may_campaign() {
            let problem = explain::log_problem(self.amnesia, self.repair.is_some());
            let problem = problem.or(explain::state_problem(&self.receiver, &self.apply));
            tracing::debug!(reason = problem.unwrap_or(explain::NOT_A_VOTER), "not campaigning");
        }
    }

    /// The voters that rejected this campaign.
    fn rejecters(&self) -> Vec<NodeId> {
        explain::voters(self.config(), |node| self.votes.get(&node) == Some(&false))
    }

    /// Why a candidate whose log ends at `last` was rejected. For the log only.
    fn rejection_reason(&self, stale_term: bool, sticky: bool, last: Position) -> &'static str {
        // An install in progress does not prevent a vote, so it is never the reason.
        match explain::log_problem(self.amnesia, self.repair.is_some()) {
            Some(problem) => problem,
            None if stale_term => "the candidate's term is out of date",
            None if sticky => explain::LEADER_ACTIVE,
            None if last < self.log.last() => "the candidate's log is behind this replica's",
            None if self.leader.is_some() => "this term already has a leader",
            None => "this replica already voted for another candidate in this term",
        }
    }

    /// Asks the voters whether they would elect this replica. The term stays, so a replica that cannot win does not
    /// depose a working leader (thesis 9.6).
    fn become_pre_candidate(&mut self, out: &mut Effects<RaftMsg>) {
        assert_ne!(self.role, Role::Leader, "a leader does not campaign");
        self.quiescent = false;
        tracing::debug!(term = ?self.term.next(), last = ?self.log.last(), "campaigning: requesting pre-votes");
        self.role = Role::PreCandidate;
        self.leader = None;
        self.votes.clear();
        self.votes.insert(self.cfg.node, true);
        if self.won() {
            self.become_candidate(CampaignKind::Election, out);
            return;
        }
        let msg = RaftMsg::PreVote { term: self.term.next(), last: self.log.last() };
        self.send_to_voters(&msg, self.io.hard_state_write(), out);
    }

    /// Begins a new term and requests votes.
    pub(super) fn become_candidate(&mut self, kind: CampaignKind, out: &mut Effects<RaftMsg>) {
        assert_ne!(self.role, Role::Leader, "a leader does not campaign");
        let transfer = kind == CampaignKind::Transfer;
        debug_assert!(transfer || !self.is_sticky(), "a candidate is still bound by its promise to a leader");
        self.quiescent = false;
        self.role = Role::Candidate;
        self.leader = None;
        self.term = self.term.next();
        tracing::debug!(term = ?self.term, last = ?self.log.last(), transfer, "campaigning: requesting votes");
        self.vote = Some(self.cfg.node);
        self.batch.hard_state_changed = true;
        self.supporters = self.votes.iter().filter(|(_, granted)| **granted).map(|(node, _)| *node).collect();
        self.votes.clear();

        self.failover.clear_vote_delay();
        self.restart_election_timer();
        // Both the term and the end of the log it names must be durable here: after a crash this replica could
        // otherwise win with a shorter log than its voters were shown.
        self.self_vote = self.io.next();
        let mut after = self.self_vote;
        if has_bug!(self.cfg, VoteBeforeDurable) {
            after = IoSeq::NONE;
            self.self_vote = IoSeq::NONE;
        }

        let msg = RaftMsg::Vote { term: self.term, last: self.log.last(), transfer };
        self.send_to_voters(&msg, after, out);
        self.count_own_vote(out);
    }

    fn send_to_voters(&self, msg: &RaftMsg, after: IoSeq, out: &mut Effects<RaftMsg>) {
        for node in self.config().members() {
            if node != self.cfg.node && self.config().is_voter(node) {
                self.send(node, Channel::Vote, msg.clone(), after, out);
            }
        }
    }

    /// Counts this candidate's own vote once it is durable.
    pub(super) fn count_own_vote(&mut self, out: &mut Effects<RaftMsg>) {
        if self.role == Role::Candidate && self.io.durable() >= self.self_vote {
            self.votes.insert(self.cfg.node, true);
            self.count_votes(out);
        }
    }

    /// Whether an election quorum has granted this campaign.
    fn won(&self) -> bool {
        let granted = |node: NodeId| self.votes.get(&node) == Some(&true);
        self.config().is_election_quorum(granted)
            || has_bug!(self.cfg, CommitSizeElects) && self.config().is_read_quorum(granted)
    }

    /// Whether so many voters have rejected the campaign that the others cannot form an election quorum.
    fn lost(&self) -> bool {
        !self.config().is_election_quorum(|node| self.votes.get(&node) != Some(&false))
    }

    /// Moves on to the next role if the campaign is won or lost.
    fn count_votes(&mut self, out: &mut Effects<RaftMsg>) {
        match self.role {
            Role::PreCandidate if self.won() => self.become_candidate(CampaignKind::Election, out),
            Role::Candidate if self.won() => self.become_leader(out),
            Role::PreCandidate | Role::Candidate if self.lost() => {
                tracing::debug!(role = ?self.role, rejected = ?self.rejecters(), "no quorum: rejected by too many voters");
                self.become_follower(self.term, None, out);
            }
            _ => {}
        }
    }

    /// Takes over after winning the election: tracks all members, appends the barrier and sends the first heartbeat.
    fn become_leader(&mut self, out: &mut Effects<RaftMsg>) {
        assert_eq!(self.role, Role::Candidate, "only a candidate becomes leader");
        assert!(self.won(), "a leader has the votes of a quorum");
        assert_eq!(self.vote, Some(self.cfg.node), "a leader voted for itself");
        self.role = Role::Leader;
        self.leader = Some(self.cfg.node);
        self.votes.clear();
        self.receiver.drop_partial(out);
        self.lead = Some(Box::new(Leader::new(self.log.last().index.next(), self.now)));
        self.track_members();
        // The barrier: nothing of an older term commits before an entry of this one does (thesis 3.6.2, 6.4).
        let position = Position { epoch: self.term, index: self.log.last().index.next() };
        self.append(Entry { position, kind: EntryKind::Barrier as u8, ..Entry::default() });
        self.transfer.finish(self.leader, out);
        // Reads that this replica had sent to the previous leader now wait for its own heartbeat round.
        self.reads.requeue();
        self.broadcast_heartbeat(out);
        self.advance_commit(out);
    }

    /// Becomes a follower in `term`, which is at least the current one. `leader` is its leader, if known.
    pub(super) fn become_follower(&mut self, term: Epoch, leader: Option<NodeId>, out: &mut Effects<RaftMsg>) {
        assert!(term >= self.term, "terms never decrease");
        if term > self.term && self.role != Role::Follower {
            tracing::debug!(role = ?self.role, ?term, ?leader, "stepping down: a newer term has begun");
        }
        if term > self.term || self.role != Role::Follower {
            self.wake();
        }
        if term > self.term {
            self.term = term;
            self.vote = None;
            self.batch.hard_state_changed = true;
            // Saves a separate write when the new leader is first heard from.
            self.failover.persist_vote_delay(&self.cfg, &mut self.batch);
            self.leader = None;
        }

        if self.role != Role::Follower {
            self.restart_election_timer();
            self.role = Role::Follower;
            self.leader = None;
            self.votes.clear();
        }
        if let Some(lead) = self.lead.take() {
            self.resign(*lead, out);
        }

        if leader.is_some() && self.leader != leader {
            assert!(self.leader.is_none(), "R1: two leaders in one term");
            self.leader = leader;
            self.on_new_leader(out);
        }
    }

    /// Whether a recent message from a leader prevents voting for another.
    pub(super) fn is_sticky(&self) -> bool {
        self.role == Role::Leader || self.quiescent || self.now < self.failover.no_vote_until(&self.cfg)
    }

    /// Moves to a message's newer term if required (thesis 3.3). Returns whether to process the message.
    pub(super) fn adopt_newer_term(&mut self, from: NodeId, msg: &RaftMsg, out: &mut Effects<RaftMsg>) -> bool {
        let Some(term) = msg.term().filter(|term| *term > self.term) else {
            return true;
        };

        match msg {
            // These carry a term that has not begun.
            RaftMsg::PreVote { .. } | RaftMsg::PreVoteReply { granted: true, .. } => true,
            // Adopting the term would depose a leader that is still heard from (thesis 4.2.3).
            RaftMsg::Vote { transfer: false, .. } if self.is_sticky() => {
                tracing::debug!(candidate = %from, ?term, reason = explain::LEADER_ACTIVE, "vote rejected");
                false
            }
            RaftMsg::Append { .. } | RaftMsg::Heartbeat { .. } | RaftMsg::Offer { .. } | RaftMsg::Chunk { .. } => {
                self.become_follower(term, Some(from), out);
                true
            }
            _ => {
                self.become_follower(term, None, out);
                true
            }
        }
    }

    /// The other replica that got this one's vote, while the grace period lasts and the term has no known leader.
    pub(super) fn favored_candidate(&self) -> Option<NodeId> {
        let is_undecided = self.leader.is_none() && self.now < self.vote_grace_until;
        self.vote.filter(|node| is_undecided && *node != self.cfg.node)
    }

    /// Responds to a pre-vote by the rules of a real vote, but changes no state (thesis 9.6).
    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Epoch, last: Position, out: &mut Effects<RaftMsg>) {
        let is_intact = self.is_log_intact() || has_bug!(self.cfg, HoleVotes);
        let is_up_to_date = last >= self.log.last();
        // A rival's new term would depose the favored candidate as it wins, and the next election would have to wait
        // for the promises to it. Candidates grant each other pre-votes, so two that split the vote can retry.
        let is_rival = self.favored_candidate().is_some_and(|node| node != from);
        let granted = term > self.term && !self.is_sticky() && is_up_to_date && is_intact && !is_rival;
        if granted {
            tracing::debug!(candidate = %from, ?term, "pre-vote granted");
            let must_yield = self.failover.yield_to(from, self.term, self.now);
            if must_yield && self.role == Role::PreCandidate {
                self.become_follower(self.term, None, out);
            }
        } else {
            tracing::debug!(
                candidate = %from, ?term, ?last, own_term = ?self.term, own_last = ?self.log.last(),
                reason = self.rejection_reason(term <= self.term, self.is_sticky(), last),
                "pre-vote rejected"
            );
        }
        let term = if granted { term } else { self.term };
        self.send(from, Channel::Vote, RaftMsg::PreVoteReply { term, granted }, self.after_hard_state(), out);
        // If the candidate's log is older, send it the missing entries, so that it can win next time (see `pull`).
        self.send_suffix_to_candidate(from, last, out);
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: NodeId, term: Epoch, granted: bool, out: &mut Effects<RaftMsg>) {
        // A grant echoes the term that was requested. A rejection carries the voter's own term.
        let expected = if granted { self.term.next() } else { self.term };
        if self.role == Role::PreCandidate && term == expected {
            self.votes.insert(from, granted);
            self.count_votes(out);
        }
    }

    /// Responds to `RequestVote` (thesis 3.4). The reply waits until the vote is durable.
    pub(super) fn on_vote(
        &mut self,
        from: NodeId,
        term: Epoch,
        last: Position,
        transfer: bool,
        out: &mut Effects<RaftMsg>,
    ) {
        let has_free_vote = self.vote.is_none_or(|node| node == from) && self.leader.is_none();
        let promised = self.is_sticky() && !transfer;
        // A corrupt log looks shorter than it was, so its vote could elect a leader without a committed entry.
        let is_intact = self.is_log_intact() || has_bug!(self.cfg, HoleVotes);
        // The election restriction (thesis 3.6.1). Positions compare by term first, then by index.
        let is_up_to_date = last >= self.log.last();
        let granted = term == self.term && has_free_vote && !promised && is_up_to_date && is_intact;
        if granted {
            if self.vote.is_none() {
                self.vote = Some(from);
                self.vote_grace_until = self.now.after(Nanos(self.cfg.election_min.0 / 4));
                self.batch.hard_state_changed = true;
            }
            // Pre-votes that are granted before the candidate has won would make this replica depose it.
            if self.role == Role::PreCandidate {
                self.become_follower(term, None, out);
            }
            self.restart_election_timer();
            tracing::debug!(candidate = %from, ?term, "vote granted");
        } else {
            tracing::debug!(
                candidate = %from, ?term, ?last, own_term = ?self.term, own_last = ?self.log.last(),
                reason = self.rejection_reason(term < self.term, promised, last),
                "vote rejected"
            );
        }

        let after = if has_bug!(self.cfg, VoteBeforeDurable) { IoSeq::NONE } else { self.after_hard_state() };
        self.send(from, Channel::Vote, RaftMsg::VoteReply { term: self.term, granted }, after, out);
        self.send_suffix_to_candidate(from, last, out);
    }

    pub(super) fn on_vote_reply(&mut self, from: NodeId, term: Epoch, granted: bool, out: &mut Effects<RaftMsg>) {
        if self.role == Role::Candidate && term == self.term {
            let granted = granted || has_bug!(self.cfg, HigherTermIsGrant);
            self.votes.insert(from, granted);
            self.count_votes(out);
        }
    }
}
