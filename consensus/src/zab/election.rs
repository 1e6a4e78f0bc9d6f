//! Elects the prospective leader. The paper leaves this to an oracle (section 4, "phase 0"). This one selects by
//! connectivity, not by history.
//!
//! ZooKeeper's fast leader election requires the newest history, so it fails if the only quorum-connected replica has
//! an older one. Here that replica can lead, and discovery gives it the best history (the pull rule).
//!
//! ```text
//!              timeout: Look                a quorum responds: CEPOCH (f.1.1)
//!   Follower ─────────────────▶ PreCandidate ───────────────────────────────▶ Candidate (discovery)
//!      ▲  ▲                          │                                             │
//!      │  └── NEWEPOCH of another, a leader's ping ◀─────────────────────────────────┘
//!      └───────── Lead (leadership transfer): straight to PreCandidate, despite the vote delays
//! ```
//! | function | from → to |
//! |--|--|
//! | `on_election_timeout` | Follower, PreCandidate, Candidate → PreCandidate |
//! | `on_cepoch` | PreCandidate → Candidate |
//! | `on_ping`, `on_new_epoch` | any → Follower |
//!
//! 1. Looking (ZooKeeper's word) is a pre-vote. It changes no epoch or promise, so a replica without a quorum cannot
//!    disrupt the leader.
//! 2. For the minimum election timeout after hearing from a leader, a replica supports no other, except in a transfer.
//!    A crash hint shortens this time to what the replica has promised for that leader's lease (see `parts::failover`).
//! 3. A looking replica learns newer configurations first. Promises are binding, so it requests them only if they can
//!    form a quorum in those configurations.
//! 4. Each timeout is random, and longer for a lower [`crate::Config::priority`]. A low priority or an older history
//!    never causes a rejection.
//!
//! # Transfer
//! Leadership transfer: stop proposing, bring the target up to date, tell it to take over; with a deadline. Not in the
//! paper.
//!
//! ```text
//!   leader                                    target                      the others
//!   rejects proposals until the deadline
//!   the target has all entries  ── Lead ──▶   Look(transfer) ──────────▶  CEPOCH, despite the vote delay
//!                                             NEWEPOCH(lifted) ────────▶  ACK-E, despite the vote delay
//! ```
//! 1. After sending `Lead`, the leader serves no lease reads in its epoch. That message lets followers vote early, and
//!    may arrive after the transfer has timed out.
//! 2. At the deadline the transfer ends and proposals resume.
//! 3. A transfer asks only for the very next epoch, so it lifts no promise made to a later leader.

use std::collections::BTreeMap;

use triune_storage::{Epoch, Index, IoSeq};
use triune_transport::{Channel, NodeId};

use super::{Cepoch, Zab, peer::Peer, wire::ZabMsg};
use crate::parts::{CampaignKind, Replicates, explain};
use crate::{AdminError, AdminId, Configuration, Effects, Role, RoundId};

/// A pre-vote round.
#[derive(Clone, Debug)]
pub(super) struct Look {
    pub(super) round: RoundId,
    pub(super) kind: CampaignKind,
    /// The replicas that would follow, including this one, with their promised epochs.
    pub(super) responses: BTreeMap<NodeId, Epoch>,
    /// The newest committed configuration that any response has reported, with its log index.
    pub(super) newest: (Index, Configuration),
}

impl Zab {
    pub(super) fn on_election_timeout(&mut self, out: &mut Effects<ZabMsg>) {
        debug_assert!(!self.is_elected(), "a leader has another timer");
        // An early timeout must not break the promise to the last leader.
        if self.now < self.failover.no_vote_until(&self.cfg) {
            self.timer.set(self.failover.no_vote_until(&self.cfg));
            return;
        }
        self.log_election_timeout();
        self.timer.restart(self.now, &self.cfg);
        if self.may_lead() {
            self.start_looking(CampaignKind::Election, out);
        } else {
            tracing::debug!(reason = self.log_problem().unwrap_or(explain::NOT_A_VOTER), "not campaigning");
            // A non-voter only forgets its silent leader.
            self.become_leaderless(out);
        }
    }

    /// Handles [`AdminOp::Campaign`](crate::AdminOp::Campaign), or this replica's turn after a crash hint. A replica
    /// that is in discovery continues it.
    pub(super) fn campaign_early(&mut self, out: &mut Effects<ZabMsg>) {
        if self.lead.is_some() || !self.may_lead() || self.now < self.failover.no_vote_until(&self.cfg) {
            return;
        }
        match &self.look {
            // A voter that was in its vote delay may be free by now. A new round would void the responses in flight.
            Some(look) if look.kind == CampaignKind::Election => {
                for node in self.possible_voters().into_iter().filter(|node| !look.responses.contains_key(node)) {
                    let msg = ZabMsg::Look { round: look.round, transfer: false };
                    self.send(node, Channel::Vote, msg, self.io.hard_state_write(), out);
                }
            }
            _ => self.on_election_timeout(out),
        }
    }

    pub(super) fn on_crash_hint(&mut self, peer: NodeId) {
        if self.follow.as_ref().is_some_and(|follow| follow.leader == peer) {
            self.failover.on_crash_hint(peer, self.accepted, self.now, &self.configs.at(self.commit).1, &self.cfg);
        }
    }

    fn log_election_timeout(&self) {
        if let Some(look) = &self.look {
            tracing::debug!(
                silent = ?explain::voters(&look.newest.1, |node| !look.responses.contains_key(&node)),
                "no quorum: the campaign timed out"
            );
        } else if let Some(lead) = &self.lead {
            let promised = |node| node == self.cfg.node || lead.epoch_acks.get(&node).is_some_and(|ack| ack.promised);
            let corrupt = |node| lead.epoch_acks.get(&node).is_some_and(|ack| ack.repairing > Index::ZERO);
            tracing::debug!(
                silent = ?explain::voters(self.config(), |node| !promised(node)),
                corrupt = ?explain::voters(self.config(), corrupt),
                "no quorum: discovery timed out"
            );
        } else {
            tracing::debug!(epoch = ?self.accepted, "election timeout: no message from a leader");
        }
    }

    pub(super) fn log_problem(&self) -> Option<&'static str> {
        explain::log_problem(self.amnesia, self.repair.is_some())
            .or(explain::state_problem(&self.receiver, &self.apply))
    }

    /// Whether a recent message from another leader prevents supporting `node`.
    pub(super) fn has_other_active_leader(&self, node: NodeId) -> bool {
        self.is_elected() || self.now < self.failover.no_vote_for_until(node, &self.cfg)
    }

    /// Whether this replica may campaign: it has an intact history and state, and votes in a possibly active
    /// configuration.
    pub(super) fn may_lead(&self) -> bool {
        let voter = self.possible_configs().any(|(_, config)| config.is_voter(self.cfg.node));
        let is_intact = !self.amnesia && self.repair.is_none() && !self.apply.has_lost_state();
        voter && is_intact && !self.receiver.is_installing()
    }

    /// Begins a pre-vote round.
    pub(super) fn start_looking(&mut self, kind: CampaignKind, out: &mut Effects<ZabMsg>) {
        assert!(!self.is_elected(), "a leader does not campaign");
        let transfer = kind == CampaignKind::Transfer;
        self.clear_leader_state(out);
        tracing::debug!(epoch = ?self.accepted, last = ?self.log.last(), transfer, "campaigning: requesting pre-votes");
        self.role = Role::PreCandidate;
        self.stop_following(out);
        let round = self.next_round();
        let newest = self.configs.at(self.commit).clone();
        let responses = BTreeMap::from([(self.cfg.node, self.accepted)]);
        self.look = Some(Look { round, kind, responses, newest });
        if self.try_to_lead(out) {
            return;
        }
        for node in self.possible_voters() {
            self.send(node, Channel::Vote, ZabMsg::Look { round, transfer }, self.io.hard_state_write(), out);
        }
    }

    /// Responds to a pre-vote with CEPOCH, unless this replica supports a leader or campaigns itself.
    pub(super) fn on_look(&mut self, from: NodeId, round: RoundId, transfer: bool, out: &mut Effects<ZabMsg>) {
        if self.is_elected() && !transfer {
            tracing::debug!(candidate = %from, reason = "this replica is the leader", "pre-vote rejected");
            // The ping shows the sender that there is a leader to follow.
            self.ping_one(from, out);
            return;
        }

        let other_leader_active = self.has_other_active_leader(from) && !transfer;
        let discovering = self.lead.is_some() && !self.is_elected();
        if other_leader_active || discovering || self.amnesia || self.receiver.is_installing() {
            let reason = || match (other_leader_active, discovering) {
                (true, _) => Some(explain::LEADER_ACTIVE),
                (_, true) => Some("this replica is a candidate itself"),
                _ => self.log_problem(),
            };
            tracing::debug!(candidate = %from, reason = reason(), "pre-vote rejected");
            return;
        }

        tracing::debug!(candidate = %from, "pre-vote granted");
        let must_yield = self.failover.yield_to(from, self.accepted, self.now);
        if must_yield && self.look.is_some() {
            self.become_leaderless(out);
        }
        // Keep the election timer running, because this may be the only replica that reaches a quorum.
        self.send(from, Channel::Vote, self.cepoch(round), self.after_hard_state(), out);
    }

    /// Builds CEPOCH, which agrees to follow and reports the promised epoch.
    pub(super) fn cepoch(&self, round: RoundId) -> ZabMsg {
        let in_force = Box::new(self.configs.at(self.commit).clone());
        ZabMsg::Cepoch { round, accepted: self.accepted, in_force }
    }

    /// Handles CEPOCH (step f.1.1) during a pre-vote round.
    pub(super) fn on_look_response(&mut self, from: NodeId, cepoch: Cepoch, out: &mut Effects<ZabMsg>) {
        let Cepoch { round, accepted, config_index, config } = cepoch;
        let me = self.cfg.node;
        let known = self.possible_voters();
        let Some(look) = self.look.as_mut().filter(|look| look.round == round) else {
            return;
        };
        // The peer has promised a later epoch, so this transfer is outdated. It must not lift the vote delay that
        // the peer owes to a later leader.
        if look.kind == CampaignKind::Transfer && accepted > self.accepted {
            return;
        }

        look.responses.insert(from, accepted);
        let transfer = look.kind == CampaignKind::Transfer;
        // The response names a newer configuration, whose voters must be asked too (invariant 3).
        if config_index > look.newest.0 {
            let new = config.voters.iter().filter(|node| **node != me && !known.contains(node));
            let new: Vec<NodeId> = new.filter(|node| !look.responses.contains_key(node)).copied().collect();
            look.newest = (config_index, config);
            for node in new {
                self.send(node, Channel::Vote, ZabMsg::Look { round, transfer }, self.io.hard_state_write(), out);
            }
        }
        self.try_to_lead(out);
    }

    /// Step l.1.1: if a quorum would follow, starts discovery with an epoch above all of theirs. Returns whether it
    /// did.
    fn try_to_lead(&mut self, out: &mut Effects<ZabMsg>) -> bool {
        let Some(look) = self.look.as_ref() else {
            return false;
        };
        let (newest_index, newest) = &look.newest;
        let me = self.cfg.node;
        // This replica may be a voter only in a later configuration of its own history, which is not known to be
        // committed.
        let is_voter_later = self.possible_configs().any(|(index, config)| index > newest_index && config.is_voter(me));
        let is_voter = is_voter_later || newest.is_voter(me);
        if !is_voter || !newest.is_election_quorum(|node| look.responses.contains_key(&node)) {
            return false;
        }
        let epoch_max = look.responses.values().copied().max().unwrap_or_default().max(self.accepted);
        let kind = look.kind;
        self.become_prospective(epoch_max.next(), kind, out);
        true
    }
}

// Transfer.
impl Zab {
    pub(super) fn on_transfer(&mut self, id: AdminId, to: Option<NodeId>, out: &mut Effects<ZabMsg>) {
        let target = match self.role {
            Role::Leader if to.is_some_and(|node| self.has_peer_lost_state(node)) => {
                Err(AdminError::Invalid("the target is waiting for a snapshot"))
            }
            Role::Leader => self.transfer.target(to.or_else(|| self.best_follower()), self.config()),
            _ => Err(AdminError::NotLeader { leader: self.leader() }),
        };
        let has_begun = self.transfer.begin(id, target, &self.cfg, self.now, out);
        if has_begun {
            self.drive_transfer(out);
        }
    }

    /// The recently active voter with the longest matched log that can lead.
    pub(super) fn best_follower(&self) -> Option<NodeId> {
        let lead = self.lead.as_ref()?;
        let fit = |(node, peer): &(&NodeId, &Peer)| {
            self.config().voters.contains(node) && self.now.since(peer.progress.heard_at) < self.cfg.election_min
        };
        let voters = lead.peers.iter().filter(fit).filter(|(_, peer)| !peer.progress.has_lost_state());
        voters.max_by_key(|(node, peer)| (peer.counted_index(), **node)).map(|(node, _)| *node)
    }

    /// Asks the target of a transfer to campaign, as soon as it has the whole history.
    pub(super) fn drive_transfer(&mut self, out: &mut Effects<ZabMsg>) {
        let last = self.log.last().index;
        let (Some(lead), Some(target)) = (self.lead.as_mut(), self.transfer.unnotified_target()) else {
            return;
        };
        if lead.peers.get(&target).is_some_and(|peer| peer.has_history && peer.counted_index() == last) {
            self.transfer.mark_notified();
            lead.lease_void = true;
            let epoch = lead.epoch;
            self.send(target, Channel::Vote, ZabMsg::Lead { epoch }, IoSeq::NONE, out);
        }
    }

    /// Campaigns immediately, because the followed leader has requested it.
    pub(super) fn on_lead(&mut self, from: NodeId, epoch: Epoch, out: &mut Effects<ZabMsg>) {
        let is_followed = self.follow.as_ref().is_some_and(|follow| follow.is(from, epoch));
        if is_followed && epoch == self.accepted && self.may_lead() {
            self.start_looking(CampaignKind::Transfer, out);
        }
    }

    /// Reports the result of a transfer once a leader is known.
    pub(super) fn finish_transfer(&mut self, out: &mut Effects<ZabMsg>) {
        self.transfer.finish(self.leader(), out);
    }
}
