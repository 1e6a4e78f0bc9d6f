//! The Raft side of log repair. `parts::repair` finds the corruption, and explains why the repair is safe.
//!
//! ```text
//!   replica with a corrupt log                     its leader
//!   SuffixRequest (last intact position, boot) ──►
//!                                          ◄──     Suffix, or a snapshot if the entries are compacted
//!   appends without acknowledging, and requests more
//! ```
//! The repair ends when the log has its former length, or all the leader's entries. The replica then acknowledges,
//! votes and campaigns again. Appends are ignored during the repair. Heartbeats are answered, because the reply only
//! confirms the term.

use triune_storage::Index;
use triune_transport::{Nanos, NodeId};

use super::{Raft, Suffix, wire::RaftMsg};
use crate::{Effects, PullKind};

impl Raft {
    /// Requests the entries after the intact part, unless a request is pending.
    pub(super) fn drive_repair(&mut self, out: &mut Effects<RaftMsg>) {
        let timeout = Nanos(self.cfg.heartbeat.0 * 2);
        let Some(leader) = self.leader.filter(|_| !self.receiver.is_installing()) else {
            return;
        };
        let Some(repair) = &mut self.repair else {
            return;
        };
        if let Some(kind) = repair.try_begin_request(self.now, timeout) {
            self.request_suffix(leader, self.log.last(), self.cfg.boot, kind, out);
        }
    }

    /// Sends the repair request to all other members, because the leader is unknown and may be quiescent.
    pub(super) fn request_repair_from_all(&self, out: &mut Effects<RaftMsg>) {
        if self.repair.is_some() {
            let others = self.config().members().into_iter().filter(|node| *node != self.cfg.node);
            for node in others {
                self.request_suffix(node, self.log.last(), self.cfg.boot, PullKind::Entries, out);
            }
        }
    }

    /// Handles the leader's replacement for the corrupt entries.
    pub(super) fn on_repair_suffix(&mut self, from: NodeId, suffix: Suffix, out: &mut Effects<RaftMsg>) {
        let Suffix { term, last, ctx, prev, entries } = suffix;
        // A response to an earlier boot may describe a shorter log, and would end the repair too early.
        let was_requested = term == self.term && self.leader == Some(from) && ctx == self.cfg.boot;
        if !was_requested || self.receiver.is_installing() {
            return;
        }
        if !self.log.matches(prev) {
            self.request_suffix(
                from,
                self.log.last_at_most(prev.index, prev.epoch),
                self.cfg.boot,
                PullKind::Entries,
                out,
            );
            return;
        }
        // Up to here, the log is known to equal the leader's.
        let verified = Index(prev.index.0 + entries.len() as u64);
        if !self.append_received(entries) {
            return;
        }

        let has_former_length = self.repair.as_ref().is_none_or(|repair| self.log.last().index >= repair.upto());
        let has_leaders_log = self.log.matches(last);
        if has_former_length || has_leaders_log {
            self.finish_repair(from, verified, out);
            return;
        }

        if let Some(repair) = &mut self.repair {
            repair.on_response(&self.batch);
        }
        self.drive_repair(out);
    }

    /// Truncates the corrupt part in this step's write.
    pub(super) fn truncate_corrupt_suffix(&mut self) {
        if let Some(repair) = self.repair.as_mut() {
            repair.truncate_corrupt_suffix(&mut self.batch);
        }
    }

    /// Ends the repair, once the log has its former length or all the leader's entries. Acknowledges entries up to
    /// `verified`.
    fn finish_repair(&mut self, leader: NodeId, verified: Index, out: &mut Effects<RaftMsg>) {
        tracing::info!(node = %self.cfg.node, group = %self.cfg.group, last = ?self.log.last(), "log repair complete");
        self.truncate_corrupt_suffix();
        self.repair = None;
        self.batch.hard_state_changed = true;
        self.acknowledge_to(leader, verified, out);
    }

    /// Advances the repair after a snapshot has replaced the log up to `index`.
    pub(super) fn repair_by_snapshot(&mut self, index: Index) {
        self.truncate_corrupt_suffix();
        let Some(repair) = &mut self.repair else {
            return;
        };
        repair.allow_next_request();
        if index >= repair.upto() {
            self.repair = None;
        }
    }
}
