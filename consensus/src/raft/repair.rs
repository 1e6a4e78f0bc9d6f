//! The Raft side of log repair. `parts::repair` explains why it is safe.
//!
//! ```text
//!   replica with a hole                            its leader
//!   hears it: SuffixAsk (last intact, boot) ──►    Suffix, or a snapshot where the log does not reach back
//!                         ◄────────────────────
//!   takes them; confirms nothing; asks on          …
//!   holds all it held, or all the leader holds: whole. Confirms, votes, stands again
//! ```
//! Appends are ignored during the repair. Heartbeats are answered, because the reply only confirms the term.

use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::{Nanos, NodeId};

use super::{Raft, wire::RaftMsg};
use crate::Effects;
use crate::parts::Repair;

impl Raft {
    /// Requests the entries after the intact part, unless a request is pending.
    pub(super) fn drive_repair(&mut self, out: &mut Effects<RaftMsg>) {
        let timeout = Nanos(self.cfg.heartbeat.0 * 2);
        let Some(leader) = self.leader.filter(|_| !self.receiver.is_installing()) else {
            return;
        };
        if self.repair.as_mut().is_some_and(|repair| repair.ask(self.now, timeout)) {
            self.ask_for_suffix(leader, self.log.last(), self.cfg.boot, out);
        }
    }

    /// Asks all voters, because the leader is unknown and may be asleep.
    pub(super) fn request_repair_from_all(&self, out: &mut Effects<RaftMsg>) {
        if self.repair.is_some() {
            let others = self.config().members().into_iter().filter(|node| *node != self.cfg.node);
            others.for_each(|node| self.ask_for_suffix(node, self.log.last(), self.cfg.boot, out));
        }
    }

    /// Handles the leader's replacement for the damaged entries.
    pub(super) fn on_repair_suffix(
        &mut self,
        from: NodeId,
        (term, last): (Epoch, Position),
        ctx: u64,
        prev: Position,
        entries: Vec<Entry>,
        out: &mut Effects<RaftMsg>,
    ) {
        let asked = term == self.term && self.leader == Some(from) && ctx == self.cfg.boot;
        if !asked || self.receiver.is_installing() {
            return;
        }
        if !self.log.matches(prev) {
            self.ask_for_suffix(from, self.log.last_at_most(prev.index, prev.epoch), self.cfg.boot, out);
            return;
        }
        let verified = Index(prev.index.0 + entries.len() as u64);
        if !self.take_entries(entries) {
            return;
        }
        let whole = self.repair.as_ref().is_none_or(|repair| self.log.last().index >= repair.upto());
        if whole || self.log.matches(last) {
            self.finish_repair(from, verified, out);
            return;
        }
        if !self.batch.entries.is_empty() {
            self.repair.iter_mut().for_each(Repair::answered);
        }
        self.drive_repair(out);
    }

    /// Truncates the damaged part in this step's write.
    pub(super) fn cut_damage(&mut self) {
        if let Some(repair) = self.repair.as_mut() {
            repair.cut(&mut self.batch);
        }
    }

    /// Ends the repair, once the log has its former length or all the leader's entries. Acknowledges entries up to
    /// `verified`.
    fn finish_repair(&mut self, leader: NodeId, verified: Index, out: &mut Effects<RaftMsg>) {
        tracing::info!(node = %self.cfg.node, group = %self.cfg.group, last = ?self.log.last(), "log repair complete");
        self.cut_damage();
        self.repair = None;
        self.batch.state = true;
        self.confirm_to(leader, verified, out);
    }

    /// A snapshot took the place of the log up to `index`.
    pub(super) fn repair_by_snapshot(&mut self, index: Index) {
        self.cut_damage();
        self.repair.iter_mut().for_each(Repair::answered);
        self.repair.take_if(|repair| index >= repair.upto());
    }
}
