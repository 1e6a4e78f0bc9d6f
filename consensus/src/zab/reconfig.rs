//! Reconfiguration (Shraer, Reed, Malkhi, Junqueira: Dynamic Reconfiguration of Primary/Backup Clusters, ATC 2012): a
//! change is a transaction that takes effect when it commits, and commits by quorums of the old *and* the new.
//!
//! ```text
//!            old alone counts      both count: the change      new alone counts
//!   ───────────────────────────┬───────────────┬──────────────────────────────▶ index
//!                           change − 1       change
//! ```
//! | function | does |
//! |--|--|
//! | `on_change` | proposes it, if the one before is committed |
//! | `record_config` | a change enters the history |
//! | `on_configs_committed` | activates it, notifies removed members, and transfers leadership if needed |
//!
//! 1. The newest committed configuration is active. A proposing leader has at most one uncommitted configuration.
//! 2. A change needs no joint configuration: its own transaction is the joint step.
//! 3. Proposals after a change commit only after it, by quorums of the new configuration.
//! 4. A prospective leader asks a quorum of every configuration that may be in effect, so it misses no commit.
//! 5. A change is proposed only if the reachable voters of the new configuration could commit it.
//! 6. The commit of a change is stored in the hard state, so it survives a restart.
//! 7. A removed leader keeps leading until a quorum of the new configuration has activated it. It does not apply its
//!    removal before then, because its application may stop it. Otherwise the new voters could wait indefinitely for a
//!    quorum of the old configuration.
//! 8. Witnesses are not supported: a prospective leader may need the payloads of any voter.

use std::collections::BTreeSet;

use bytes::Bytes;
use triune_storage::{Entry, Index, IoSeq, Position};
use triune_transport::{Channel, NodeId};

use super::{Zab, peer::Peer, wire::ZabMsg};
use crate::parts::{Replicates, config_after};
use crate::{AdminError, AdminId, ConfigChange, ConfigEntry, Configuration, Effect, Effects, EntryKind, Role};

impl Zab {
    /// The active configuration.
    pub(super) fn config(&self) -> &Configuration {
        &self.configs.at(self.commit).1
    }

    /// The configurations that may be active: the last committed one and all later ones.
    pub(super) fn possible_configs(&self) -> impl Iterator<Item = &(Index, Configuration)> {
        let in_force = self.configs.at(self.commit).0;
        self.configs.iter().filter(move |(index, _)| *index >= in_force)
    }

    /// The voters of all possibly active configurations, except this replica.
    pub(super) fn possible_voters(&self) -> BTreeSet<NodeId> {
        let voters = self.possible_configs().flat_map(|(_, config)| &config.voters);
        voters.copied().filter(|node| *node != self.cfg.node).collect()
    }

    /// Whether `node` votes in a possibly active configuration.
    pub(super) fn is_possible_voter(&self, node: NodeId) -> bool {
        self.possible_configs().any(|(_, config)| config.is_voter(node))
    }

    /// Whether `node` is a voter or learner of a possibly active configuration.
    pub(super) fn is_possible_member(&self, node: NodeId) -> bool {
        self.possible_configs().any(|(_, config)| config.contains(node))
    }

    pub(super) fn on_change(&mut self, id: AdminId, change: &ConfigChange, context: Bytes, out: &mut Effects<ZabMsg>) {
        match self.next_config(change) {
            Ok(config) => {
                let index = self.log.last().index.next();
                let head = ConfigEntry { config, context }.encode();
                let position = Position { epoch: self.current, index };
                self.append(Entry { position, kind: EntryKind::Config as u8, head, sections: Vec::new() });
                if let Some(lead) = self.lead.as_mut() {
                    lead.change = Some((id, index));
                }
                self.advance_commit(out);
            }
            Err(error) => out.push(Effect::Admin { id, outcome: Err(error) }),
        }
    }

    /// The configuration after `change`, if it may be proposed now.
    fn next_config(&self, change: &ConfigChange) -> Result<Configuration, AdminError> {
        let Some(lead) = self.lead.as_ref().filter(|_| self.role == Role::Leader) else {
            return Err(AdminError::NotLeader { leader: self.leader() });
        };
        let pending = self.configs.latest().0 > self.commit;
        if pending || lead.change.is_some() || self.transfer.is_in_progress() {
            return Err(AdminError::InProgress);
        }
        if self.zxids_left(lead.initial) == 0 {
            return Err(AdminError::NotReady);
        }

        let now = self.now;
        let commit = self.commit;
        let cfg = &self.cfg;
        // A live peer has adopted the history. Its acknowledged index proves nothing, because it is 0 while the log is
        // empty.
        let is_responsive = |peer: &Peer| peer.has_history && now.since(peer.progress.heard_at) < cfg.election_min;
        let alive = |node: NodeId| node == cfg.node || lead.peers.get(&node).is_some_and(is_responsive);
        let near = |peer: &Peer| is_responsive(peer) && peer.progress.matched.0 + cfg.promote_lag_max >= commit.0;
        let caught_up = |node: NodeId| lead.peers.get(&node).is_some_and(near);
        let next = config_after(self.config(), change, caught_up, alive)?;
        // The change's own transaction is the joint step (invariant 2).
        let next = if next.is_joint() { next.left() } else { next };
        next.reject_witnesses()?;
        Ok(next)
    }

    /// Records the configuration appended at `index`.
    pub(super) fn record_config(&mut self, index: Index, head: Bytes) {
        let decoded = ConfigEntry::decode(head).expect("configurations are checked before they are appended");
        self.configs.push(index, decoded.config);
        self.batch.hard_state_changed = true;
        self.track_members();
    }

    /// Makes a leader track all members of the active and pending configurations.
    pub(super) fn track_members(&mut self) {
        let members: BTreeSet<NodeId> = self.possible_configs().flat_map(|(_, config)| config.members()).collect();
        let me = self.cfg.node;
        let now = self.now;
        // A pull may still truncate the entries after the common ones.
        let last = self.pulling().map_or(self.log.last(), |pulling| pulling.common).index;
        if let Some(lead) = self.lead.as_mut() {
            lead.peers.retain(|node, _| members.contains(node));
            for node in members.into_iter().filter(|node| *node != me) {
                lead.peers.entry(node).or_insert_with(|| Peer::new(last, now));
            }
        }
    }

    /// After a configuration commits or a leader starts: notifies removed peers, responds to the request, and transfers
    /// leadership if removed itself.
    pub(super) fn on_configs_committed(&mut self, out: &mut Effects<ZabMsg>) {
        tracing::debug!(config = ?self.config(), "configuration change committed");
        if self.lead.is_some() {
            self.delay_own_removal();
        }
        self.notify_removed(out);
        self.track_members();
        if self.role != Role::Leader {
            return;
        }
        let commit = self.commit;
        let done = self.lead.as_mut().and_then(|lead| lead.change.take_if(|(_, at)| *at <= commit));
        if let Some((id, _)) = done {
            out.push(Effect::Admin { id, outcome: Ok(()) });
        }
        self.transfer_if_removed(out);
    }

    /// Notifies removed replicas, so that they stop campaigning. Best effort.
    fn notify_removed(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(mut lead) = self.lead.take() else {
            return;
        };
        let epoch = lead.epoch;
        for (&node, peer) in lead.peers.iter_mut().filter(|(node, _)| !self.is_possible_member(**node)) {
            self.send_commit(node, peer, epoch, out);
        }
        self.lead = Some(lead);
    }

    /// Delays applying a configuration that removes this replica.
    pub(super) fn delay_own_removal(&mut self) {
        let (index, config) = self.configs.at(self.commit);
        let removed = !config.contains(self.cfg.node) && *index > self.apply.applied();
        self.unapplied_removal = removed.then_some(*index);
    }

    /// Whether an election quorum of the active configuration has reported its commit.
    fn is_removal_known(&self) -> bool {
        let (index, config) = self.configs.at(self.commit);
        let knows = |node: NodeId| {
            let peer = self.lead.as_ref().and_then(|lead| lead.peers.get(&node));
            peer.is_some_and(|peer| peer.commit >= *index)
        };
        config.is_election_quorum(knows)
    }

    /// Ends a removed leader's epoch (invariant 7). It announces the commit of its removal, and once a quorum has
    /// confirmed that in ping replies, it asks a successor to campaign and steps down.
    pub(super) fn transfer_if_removed(&mut self, out: &mut Effects<ZabMsg>) {
        if self.role != Role::Leader || self.is_possible_voter(self.cfg.node) {
            return;
        }
        self.replicate(out);
        if !self.is_removal_known() {
            return;
        }
        self.unapplied_removal = None;
        if let Some(node) = self.best_follower() {
            self.send(node, Channel::Vote, ZabMsg::Lead { epoch: self.accepted }, IoSeq::NONE, out);
        }
        tracing::debug!("stepping down: this replica is no longer a voter");
        self.become_leaderless(out);
    }
}
