//! Membership changes (thesis 4): single steps, and joint consensus (4.3) for replacing a voter.
//!
//! 1. A configuration is active as soon as it is appended, even if uncommitted. A truncation reverts it.
//! 2. At most one configuration is uncommitted, and none is proposed before this leader committed in its own term
//!    (the 2015 single-server bug).
//! 3. In a joint configuration, both halves must agree. When it commits, the leader appends the final one by itself.
//! 4. A removal or quorum change is appended only if the reachable voters could commit it. It takes effect at append,
//!    so it would otherwise stop the group.
//! 5. A removed replica receives the log up to and including the commit of its removal.

use std::collections::BTreeSet;

use bytes::Bytes;
use triune_storage::{Entry, Index, IoSeq, Position};
use triune_transport::{Channel, NodeId};

use super::{Raft, wire::RaftMsg};
use crate::parts::{Progress, Replicates, config_after, has_bug};
use crate::{AdminError, AdminId, ConfigChange, ConfigEntry, Configuration, Effect, Effects, EntryKind, Role};

impl Raft {
    /// The active configuration.
    pub(super) fn config(&self) -> &Configuration {
        if has_bug!(self.cfg, ConfigAtApply) {
            return &self.configs.at(self.apply.applied()).1;
        }
        &self.configs.latest().1
    }

    pub(super) fn on_change(&mut self, id: AdminId, change: &ConfigChange, context: Bytes, out: &mut Effects<RaftMsg>) {
        match self.next_config(change) {
            Ok(config) => {
                let index = self.append_config(config, context);
                if let Some(lead) = self.lead.as_mut() {
                    lead.change = Some((id, index));
                }
                self.advance_commit(out);
            }
            Err(error) => out.push(Effect::Admin { id, outcome: Err(error) }),
        }
    }

    /// The configuration after `change`, if it may be made now.
    fn next_config(&self, change: &ConfigChange) -> Result<Configuration, AdminError> {
        let Some(lead) = self.lead.as_ref() else {
            return Err(AdminError::NotLeader { leader: self.leader });
        };
        if !self.has_committed_in_term() {
            return Err(AdminError::NotReady);
        }
        let (index, config) = self.configs.latest();
        if *index > self.commit || config.is_joint() || lead.change.is_some() || self.transfer.is_in_progress() {
            return Err(AdminError::InProgress);
        }
        let peer = |node: NodeId| lead.peers.get(&node);
        let caught_up = |node| peer(node).is_some_and(|peer| peer.is_caught_up(self.commit, self.now, &self.cfg));
        let alive = |node| node == self.cfg.node || peer(node).is_some_and(|peer| peer.is_alive(self.now, &self.cfg));
        config_after(config, change, caught_up, alive)
    }

    fn append_config(&mut self, config: Configuration, context: Bytes) -> Index {
        assert_eq!(self.role, Role::Leader, "only a leader changes the configuration");
        let index = self.log.last().index.next();
        let head = ConfigEntry { config, context }.encode();
        let position = Position { epoch: self.term, index };
        self.append(Entry { position, kind: EntryKind::Config as u8, head, sections: Vec::new() });
        index
    }

    /// Activates the configuration appended at `index`.
    pub(super) fn adopt_config(&mut self, index: Index, head: Bytes) {
        let decoded = ConfigEntry::decode(head).expect("configurations are checked before they are appended");
        self.configs.push(index, decoded.config);
        self.batch.hard_state_changed = true;
        self.track_members();
    }

    /// Replaces commands with empty entries if `to` is a witness. Commands from before it became one stay whole.
    pub(super) fn withhold(&self, to: NodeId, entries: &mut [Entry]) {
        if !self.config().is_witness(to) {
            return;
        }
        let command = |entry: &&mut Entry| entry.kind == EntryKind::Command as u8;
        for entry in entries.iter_mut().filter(command) {
            if self.configs.at(entry.position.index).1.is_witness(to) {
                *entry = Entry { position: entry.position, kind: EntryKind::Withheld as u8, ..Entry::default() };
            }
        }
    }

    /// Makes a leader track all members, including removed ones until their removal commits.
    pub(super) fn track_members(&mut self) {
        let me = self.cfg.node;
        let now = self.now;
        let last = self.log.last().index;
        let (index, config) = self.configs.latest();
        let mut members: BTreeSet<NodeId> = config.members();
        members.extend(self.config().members());
        if *index > self.commit
            && let Some(old) = self.configs.previous()
        {
            members.extend(old.members());
        }

        if let Some(lead) = self.lead.as_mut() {
            // A new peer is first sent the entry after `known`. A new leader is about to append its no-op barrier, and
            // sends that. Later it sends its last entry, because the next one may not come soon.
            let known = if last < lead.barrier { last } else { last.prev() };
            lead.peers.retain(|node, _| members.contains(node));
            for node in members.into_iter().filter(|node| *node != me) {
                lead.peers.entry(node).or_insert_with(|| Progress::new(known, now));
            }
        }
    }

    /// After a configuration commits: leaves a joint one, responds to the request, and steps down if removed.
    pub(super) fn on_config_committed(&mut self, out: &mut Effects<RaftMsg>) {
        self.notify_removed(out);
        self.track_members();
        let (index, config) = self.configs.latest();
        let index = *index;
        let is_joint = config.is_joint();
        let is_voter = config.is_voter(self.cfg.node);
        // Leaving a joint configuration is a change too, so it waits for a commit in this term (invariant 2).
        if self.role != Role::Leader || index > self.commit || !self.has_committed_in_term() {
            return;
        }
        if is_joint {
            let config = config.left();
            let index = self.append_config(config, Bytes::new());
            // The request completes when the final configuration commits.
            if let Some((_, at)) = self.lead.as_mut().and_then(|lead| lead.change.as_mut()) {
                *at = index;
            }
            return;
        }

        if let Some(lead) = &mut self.lead
            && let Some((id, _)) = lead.change.take_if(|(_, at)| *at <= index)
        {
            out.push(Effect::Admin { id, outcome: Ok(()) });
        }
        if !is_voter {
            self.leave(out);
        }
    }

    /// Notifies removed replicas, so that they stop campaigning. Best effort.
    fn notify_removed(&mut self, out: &mut Effects<RaftMsg>) {
        let Some(mut lead) = self.lead.take() else {
            return;
        };
        for (&node, peer) in lead.peers.iter_mut().filter(|(node, _)| !self.config().contains(**node)) {
            self.send_commit(node, peer, out);
        }
        self.lead = Some(lead);
    }

    /// Steps down after this leader's removal has committed (thesis 4.2.2). It first sends the commit index and asks a
    /// successor to campaign.
    fn leave(&mut self, out: &mut Effects<RaftMsg>) {
        self.replicate(out);
        let term = self.term;
        if let Some(node) = self.best_follower() {
            self.send(node, Channel::Vote, RaftMsg::TimeoutNow { term }, IoSeq::NONE, out);
        }
        tracing::debug!("stepping down: this replica is no longer a voter");
        self.become_follower(term, None, out);
    }
}
