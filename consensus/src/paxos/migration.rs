//! Log migration: the transfer of decided entries (Omni-Paxos 6.1). They never change, so any replica can send them to
//! any other, regardless of promises.
//!
//! ```text
//!   replica that is behind                      replica that has decided a later stop-sign
//!   ── Prepare or Accept, old configuration ──►
//!   ◄── NotAccepted(promised, stopped) ──
//!   if its log contains `stopped`, it decides up to there
//!   otherwise ── Missing(after) ──►
//!   ◄── Decided(prev, entries, decided) ──      in batches, until nothing is missing
//! ```
//! This lets a configuration start when none of its voters knows about it. A leader removed by its own stop-sign may be
//! the only replica that knows the decision. The others cannot win in the old configuration, or do not know that they
//! are voters. So a non-voter that hears from no leader announces the stop-sign in every election round, until a quorum
//! of voters knows it.
//!
//! If the entries were compacted, the sender transfers a snapshot instead, using ballot zero, which no leader has. A
//! candidate that is too far behind catches up in the same way and then campaigns again.
//!
//! 1. Only decided entries are migrated. What they replace here was never chosen.
//! 2. A log migration does not accept a ballot, except the ground after a stop-sign. Its entries do not help to choose
//!    anything.
//! 3. A log migration that shortens the log promises a ceiling ballot (see `ballot`) in the same write. The removed
//!    entries may have been acknowledged to a deposed leader, whose late messages would otherwise look like proof of a
//!    lost disk. A higher promise is always safe, and a leader that is still active outbids it.

use std::collections::BTreeMap;

use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, NodeId};

use super::{Paxos, ballot, prepare::SuffixFetch, wire::PaxosMsg};
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::{Progress, SendContext, Snapshots};
use crate::{Effect, Effects, Role};

/// Snapshot transfers from a replica that does not lead.
#[derive(Clone, Debug, Default)]
pub(super) struct SnapshotMigration {
    pub(super) recipients: BTreeMap<NodeId, Progress>,
    pub(super) snapshots: Snapshots,
}

#[cfg(feature = "check")]
impl SnapshotMigration {
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { recipients, snapshots } = self;
        hash.by_node(recipients, |hash, recipient| recipient.hash_into(hash));
        snapshots.hash_into(hash);
    }
}

impl Paxos {
    /// The position of the last decided stop-sign, or the log's base if it was compacted. Everything up to it is
    /// decided.
    pub(super) fn last_stop_sign(&self) -> Position {
        let index = self.configs.at(self.decided).0;
        self.log.position_at(index).unwrap_or(self.log.base())
    }

    /// Handles a peer's stop-sign position. Returns whether it is ahead of what is decided here.
    pub(super) fn learn_stop_sign(&mut self, from: NodeId, stopped: Position, out: &mut Effects<PaxosMsg>) -> bool {
        if stopped.index <= self.decided || self.receiver.is_installing() || self.amnesia {
            return false;
        }
        // A peer that is ahead needs no announcement. Each further one would make a removed replica fetch a snapshot.
        self.connectivity.record_knows_config(from);
        if self.role != Role::Follower {
            tracing::debug!(peer = %from, ?stopped, "stepping down: a peer knows a newer configuration");
            self.become_follower(self.promised, None, out);
        }
        if self.log.matches(stopped) {
            self.decide_to(stopped.index, out);
        } else {
            self.request_missing(from, out);
        }
        true
    }

    /// Announces the configuration to the voters, if this replica is a non-voter without a leader. Runs in each
    /// election round.
    pub(super) fn announce_stop_sign(&self, out: &mut Effects<PaxosMsg>) {
        let config = self.config();
        let knows = |node: NodeId| self.connectivity.knows_config(node);
        if config.voters.contains(&self.cfg.node) || self.has_active_leader() || config.is_election_quorum(knows) {
            return;
        }
        for &node in config.voters.iter().filter(|node| !knows(**node)) {
            // This sends `NotAccepted`, which carries the stop-sign. No ballot is being rejected here.
            self.reject_ballot(node, out);
        }
    }

    /// Records that a peer knows the configuration, and acknowledges a non-voter's announcement.
    pub(super) fn record_peer_stop_sign(&mut self, from: NodeId, stopped: Position, out: &mut Effects<PaxosMsg>) {
        let own = self.last_stop_sign().index;
        if stopped.index >= own {
            self.connectivity.record_knows_config(from);
        }
        let config = self.config();
        if config.voters.contains(&self.cfg.node) && !config.voters.contains(&from) && stopped.index <= own {
            // A voter's `NotAccepted` carries its own stop-sign, which tells the non-voter to stop announcing.
            self.reject_ballot(from, out);
        }
    }

    /// Asks a peer for the decided entries after those decided here.
    pub(super) fn request_missing(&self, to: NodeId, out: &mut Effects<PaxosMsg>) {
        let after = self.decided_position();
        self.send(to, Channel::Log, PaxosMsg::Missing { after }, IoSeq::NONE, out);
    }

    /// Sends a peer the decided entries after `after`.
    pub(super) fn on_missing(&mut self, from: NodeId, after: Position, out: &mut Effects<PaxosMsg>) {
        if after.index < self.log.base().index {
            self.start_snapshot_migration(from, after.index);
            return;
        }

        self.stop_snapshot_migration(from);
        if after.index >= self.decided || !self.log.matches(after) {
            return;
        }

        let mut entries = out.spare_entries();
        let first = after.index.next();
        let last = self.decided;
        let bytes_max = self.cfg.append_bytes_max;
        if self.log.cached(first, last, bytes_max, &mut entries).is_some() {
            self.send_decided(from, after, entries, out);
            return;
        }

        out.recycle(entries);
        let req = self.fetches.next();
        self.suffix_fetch = Some(SuffixFetch { node: from, after, req, is_migration: true });
        let last = last.min(self.log.cache_first().prev());
        out.push(Effect::Fetch { req, first, last, bytes_max });
    }

    /// Starts to send `node` a snapshot, because the entries after `after` are compacted.
    pub(super) fn start_snapshot_migration(&mut self, node: NodeId, after: Index) {
        if self.apply.has_lost_state() {
            return;
        }
        let now = self.now;
        let last = self.log.last().index;
        let recipients = &mut self.snapshot_migration.get_or_insert_default().recipients;
        let recipient = recipients.entry(node).or_insert_with(|| Progress::new(last, now));
        recipient.need_snapshot(after);
        recipient.heard_at = now;
    }

    fn stop_snapshot_migration(&mut self, node: NodeId) {
        if let Some(snapshot_migration) = self.snapshot_migration.as_mut() {
            snapshot_migration.recipients.remove(&node);
        }
    }

    /// Advances the snapshot migrations.
    pub(super) fn drive_snapshot_migration(&mut self, out: &mut Effects<PaxosMsg>) {
        let Some(mut snapshot_migration) = self.snapshot_migration.take() else {
            return;
        };

        let base = self.log.base().index;
        let now = self.now;
        let timeout = self.cfg.election_max;
        let SnapshotMigration { recipients, snapshots } = &mut *snapshot_migration;
        // A leader sends snapshots through normal replication.
        recipients.retain(|_, recipient| self.lead.is_none() && now.since(recipient.heard_at) < timeout);
        if recipients.is_empty() {
            let SnapshotMigration { snapshots, .. } = *snapshot_migration;
            snapshots.drop_all(out);
            return;
        }

        let mut fetches = std::mem::take(&mut self.fetches);
        // Ballot zero tells the receiver that the sender does not lead.
        let send_context = SendContext { epoch: Epoch::ZERO, ..self.send_context() };
        for (&node, recipient) in recipients.iter_mut() {
            snapshots.drive(&send_context, node, recipient, base, &mut fetches, out);
        }
        snapshots.drop_unused(recipients.values(), base, out);
        self.fetches = fetches;
        self.snapshot_migration = Some(snapshot_migration);
    }

    /// Sends those of `entries` that are decided, once they are durable here.
    pub(super) fn send_decided(
        &self,
        to: NodeId,
        prev: Position,
        mut entries: Vec<Entry>,
        out: &mut Effects<PaxosMsg>,
    ) {
        entries.retain(|entry| entry.position.index <= self.decided);
        let after = entries.last().map_or(IoSeq::NONE, |last| self.io.covers(last.position.index));
        let msg = PaxosMsg::Decided { prev, decided: self.decided, entries };
        self.send(to, Channel::Log, msg, after, out);
    }

    /// Handles decided entries from any peer.
    pub(super) fn on_decided(
        &mut self,
        from: NodeId,
        prev: Position,
        decided: Index,
        entries: Vec<Entry>,
        out: &mut Effects<PaxosMsg>,
    ) {
        let Some(last) = entries.last().map(|entry| entry.position) else {
            return;
        };
        // A leader already has all decided entries, and a candidate's log must not change.
        if self.role != Role::Follower || self.receiver.is_installing() || self.amnesia {
            return;
        }

        let is_new = last.index > self.decided;
        let continues_decided_prefix = prev.index <= self.decided && self.log.matches(prev);
        if !is_new || last.index > decided || !continues_decided_prefix {
            return;
        }
        let last_before = self.log.last().index;
        // Entries that are already in the log are skipped.
        if !self.append_received(entries) {
            return;
        }

        if self.log.last().index < last_before {
            self.promise(ballot::ceiling(self.promised)); // Invariant 3.
        }
        // A log never holds an entry with a ballot above the promised one.
        self.promise(last.epoch.max(self.promised));
        self.decide_to(last.index, out);
        if last.index < decided {
            self.request_missing(from, out);
        }
    }
}
