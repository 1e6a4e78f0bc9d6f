//! Reconfiguration by stop-sign (Omni-Paxos 6): the last entry of a configuration names the next.
//!
//! ```text
//!   configuration 1 ballots │stop-sign│ configuration 2 ballots ...
//!   ────────────────────────┼─────────┼────────────────────────►
//!                           │ decided by configuration 1
//!                           └─ a replica that learns this promises and accepts 2.0, the ground of 2
//! ```
//! - Every change uses a stop-sign, even for a learner, so that the log alone determines the configuration number. It
//!   costs one phase 1, during which proposals wait.
//! - The leader continues with a ballot of the next configuration if it is a voter there. Otherwise it names a
//!   successor.
//! - The log and state machine continue across configurations. New voters are promoted learners that already have the
//!   log, so the new configuration can decide immediately.
//!
//! 1. (P6) Nothing is proposed after an undecided stop-sign (α = 0), so it is the last entry of its configuration.
//! 2. (P4) Old and new quorums need not intersect. Only a replica that knows the decision campaigns in the new
//!    configuration, and it has accepted the ground ballot, which exceeds all old ballots. Its phase 1 therefore adopts
//!    a log that includes the stop-sign.
//! 3. The decision is durable with the ground, so that a restart does not fall back to the old configuration.
//! 4. There are no witnesses.
//! 5. A voter is removed only if the remaining reachable voters form a quorum.
//!
//! α is the number of entries that may follow a configuration change before it takes effect.

use bytes::Bytes;
use triune_storage::{Entry, Index, Position};
use triune_transport::{Channel, NodeId};

use super::{Paxos, ballot, wire::PaxosMsg};
use crate::parts::{Progress, Replicates, config_after, has_bug};
use crate::{AdminError, AdminId, ConfigChange, ConfigEntry, Configuration, Effect, Effects, EntryKind, Role};

impl Paxos {
    /// The active configuration: the newest whose stop-sign is decided.
    pub(super) fn config(&self) -> &Configuration {
        if has_bug!(self.cfg, StopSignAtAppend) {
            return &self.configs.latest().1;
        }
        &self.configs.at(self.decided).1
    }

    /// The number of the active configuration: one more than that of the ballot that wrote its stop-sign.
    pub(super) fn config_number(&self) -> u64 {
        let index = self.configs.at(self.decided).0;
        let base = self.log.base();
        // The stop-sign is compacted. The base is a later entry, whose ballot belongs to this configuration.
        if index < base.index {
            return ballot::config_of(base.epoch);
        }
        // The initial configuration has index 0 and ballot zero, so its number is 1.
        self.log.epoch_at(index).map_or(0, ballot::config_of) + 1
    }

    /// Promises and accepts the ground of the active configuration.
    pub(super) fn accept_ground_ballot(&mut self) {
        let number = self.config_number();
        // No stop-sign precedes the first configuration, so it needs no ground.
        if number > 1 {
            let ground = ballot::ground(number);
            self.promise(ground.max(self.promised));
            if !has_bug!(self.cfg, GroundNotAccepted) {
                self.accept_log(ground);
            }
        }
    }

    pub(super) fn on_change(
        &mut self,
        id: AdminId,
        change: &ConfigChange,
        context: Bytes,
        out: &mut Effects<PaxosMsg>,
    ) {
        match self.next_config(change) {
            Ok(config) => {
                let position = Position { epoch: self.promised, index: self.log.last().index.next() };
                let head = ConfigEntry { config, context }.encode();
                self.append(Entry { position, kind: EntryKind::Config as u8, head, sections: Vec::new() });
                self.change = Some((id, position.index));
                self.advance_decided(out);
            }
            Err(error) => out.push(Effect::Admin { id, outcome: Err(error) }),
        }
    }

    /// The configuration after `change`, if it may be made now.
    pub(super) fn next_config(&self, change: &ConfigChange) -> Result<Configuration, AdminError> {
        let Some(lead) = self.lead.as_ref() else {
            return Err(AdminError::NotLeader { leader: self.leader });
        };
        if !self.knows_all_decisions() {
            return Err(AdminError::NotReady);
        }
        if self.configs.latest().0 > self.decided || self.change.is_some() || self.transfer.is_in_progress() {
            return Err(AdminError::InProgress);
        }
        let peer = |node: NodeId| lead.peers.get(&node);
        let caught_up = |node| peer(node).is_some_and(|peer| peer.is_caught_up(self.decided, self.now, &self.cfg));
        let alive = |node| node == self.cfg.node || peer(node).is_some_and(|peer| peer.is_alive(self.now, &self.cfg));
        // The stop-sign separates the two configurations, so no joint step is needed.
        let next = config_after(self.config(), change, caught_up, alive)?.left();
        next.reject_witnesses()?;
        Ok(next)
    }

    /// Records the configuration of the stop-sign appended at `index`.
    pub(super) fn record_stop_sign(&mut self, index: Index, head: Bytes) {
        let decoded = ConfigEntry::decode(head).expect("configurations are checked before they are appended");
        self.configs.push(index, decoded.config);
        self.batch.hard_state_changed = true;
    }

    /// Makes a leader track all members of the active configuration.
    pub(super) fn track_members(&mut self) {
        let me = self.cfg.node;
        let now = self.now;
        let last = self.log.last().index;
        let members = self.config().members();
        if let Some(lead) = self.lead.as_mut() {
            for node in members.into_iter().filter(|node| *node != me) {
                lead.peers.insert(node, Progress::new(last, now));
            }
        }
    }

    /// Begins the next configuration after its stop-sign is decided.
    pub(super) fn on_stop_sign_decided(&mut self, out: &mut Effects<PaxosMsg>) {
        tracing::debug!(config = ?self.config(), "configuration change decided");
        match self.role {
            Role::Leader => self.broadcast_decide(out),
            // The candidate's ballot belongs to the configuration that ended. It campaigns again in the new one.
            Role::Candidate => self.become_follower(self.promised, None, out),
            _ => {}
        }
        self.accept_ground_ballot();
        self.connectivity.clear_config_acks();
        if self.role != Role::Leader {
            return;
        }

        if let Some((id, _)) = self.change.take_if(|(_, at)| *at <= self.decided) {
            out.push(Effect::Admin { id, outcome: Ok(()) });
        }
        // Repeat phase 1 with a ballot of the new configuration, if this replica may lead there.
        if self.config().voters.contains(&self.cfg.node) && self.pick_ballot() {
            self.renew(out);
        } else {
            self.leave(out);
        }
    }

    /// Sends the decision to the old configuration, in the deciding ballot. Best effort.
    fn broadcast_decide(&mut self, out: &mut Effects<PaxosMsg>) {
        let Some(mut lead) = self.lead.take() else {
            return;
        };
        let synced = lead.synced;
        for (&node, peer) in &mut lead.peers {
            self.send_decide(node, peer, synced, out);
        }
        self.lead = Some(lead);
    }

    /// Steps down after this leader's removal, and asks a successor to campaign.
    fn leave(&mut self, out: &mut Effects<PaxosMsg>) {
        let ballot = self.promised;
        if let Some(node) = self.best_follower() {
            self.send(node, Channel::Vote, PaxosMsg::Lead { ballot }, self.after_hard_state(), out);
        }
        tracing::debug!("stepping down: this replica is no longer a voter");
        self.become_follower(ballot, None, out);
    }
}
