//! A follower's side of a fast election after a crash hint: a report that its leader's process seems to be gone.
//!
//! Two things prevent a follower from supporting another candidate. For the minimum election timeout after hearing from
//! a leader it is sticky, which only keeps the leadership stable. For the time that it has granted in a heartbeat reply
//! it is bound by a promise, on which the leader's lease depends. A hint ends the first, and never the second.
//!
//! ```text
//!   heartbeat     hint     promise ends                                  stickiness would end
//!   ────┼──────────┼───────────┼──────┼──────┼──────┼───── … ────────────────────┼────▶
//!                              B      C      B      C        turns of the survivors
//! ```
//! The other voters then take turns to run a pre-vote, so that they do not split the vote. A rejected one is retried at
//! the next turn, because the hint may reach the others a little later.
//!
//! 1. A hint may be false. It shortens no promise, so no leader is elected while an earlier lease lasts.
//! 2. A turn changes no epoch by itself. A leader is replaced only if a quorum has lost it.
//! 3. The turns end when a leader is heard from, when the epoch changes, or after the minimum election timeout. The
//!    election timer runs as without a hint, and takes over if they have failed.
//!
//! LeaseGuard (Davis, Demirbas and others, 2025) elects immediately, and delays the winner's commits instead. That
//! would save the few milliseconds of the election, but every user of a lease would have to know that a later leader
//! may exist.

use triune_storage::Epoch;
use triune_transport::{Nanos, NodeId};

#[cfg(feature = "check")]
use super::StateHash;
use super::{Batch, has_bug};
use crate::{Config, Configuration};

/// The number of turns in a heartbeat interval. By default, a turn lasts 20 ms.
const TURNS_PER_HEARTBEAT: u64 = 5;
/// A low priority delays the first turn by this fraction of what it adds to an election timeout.
const PRIORITY_PARTS: u64 = 4;

/// When a follower may support a new leader, and its turns after a crash hint.
#[derive(Clone, Debug)]
pub(crate) struct Failover {
    /// The last leader contact. Stickiness outlasts that leader's epoch.
    heard: Option<(NodeId, Nanos)>,
    /// No candidate gets a vote before this time. It keeps the promise to the last leader after a restart or a crash
    /// hint, when that leader is forgotten.
    no_vote_before: Nanos,
    /// How long this replica withholds its vote after hearing from a leader. Durable before a leader relies on it.
    vote_delay: Nanos,
    /// The end of the last promise that was made since the start. The hard state covers earlier ones.
    promised_until: Nanos,
    turns: Option<Turns>,
}

/// When this replica runs a pre-vote.
#[derive(Clone, Debug)]
struct Turns {
    /// The epoch in which the hint arrived.
    epoch: Epoch,
    /// The voters whose first turn comes before this replica's.
    #[cfg_attr(not(any(feature = "raft", feature = "zab")), allow(dead_code, reason = "ballots break Paxos' ties"))]
    ahead: Vec<NodeId>,
    /// The time in which every voter has one turn.
    cycle: Nanos,
    #[cfg_attr(not(feature = "paxos"), allow(dead_code, reason = "only Paxos reads it"))]
    last_at: Option<Nanos>,
    next_at: Nanos,
    end: Nanos,
}

impl Failover {
    /// Starts with the `vote_delay` of the hard state. A leader may have been heard from just before the restart.
    pub(crate) fn recover(vote_delay: Nanos, now: Nanos) -> Self {
        let no_vote_before = if vote_delay == Nanos::ZERO { Nanos::ZERO } else { now.after(vote_delay) };
        Self { heard: None, no_vote_before, vote_delay, promised_until: Nanos::ZERO, turns: None }
    }

    /// The vote delay to store in the hard state.
    pub(crate) const fn vote_delay(&self) -> Nanos {
        self.vote_delay
    }

    /// Durably records how long this replica withholds its vote, so that a restart with other settings keeps the
    /// promise.
    pub(crate) fn persist_vote_delay(&mut self, cfg: &Config, batch: &mut Batch) {
        if self.vote_delay < cfg.election_min {
            self.vote_delay = cfg.election_min;
            batch.hard_state_changed = true;
        }
    }

    /// Clears the vote delay of a new candidate. Its promise to the last leader has expired or was lifted, and a
    /// candidate or leader makes no such promise.
    pub(crate) const fn clear_vote_delay(&mut self) {
        self.vote_delay = Nanos::ZERO;
    }

    /// Records a message from `leader`, which makes this replica sticky and ends its turns.
    pub(crate) fn on_leader_contact(&mut self, leader: NodeId, now: Nanos) {
        self.heard = Some((leader, now));
        self.turns = None;
    }

    /// The leader that was heard from last, unless a crash hint has followed.
    #[cfg(any(feature = "paxos", feature = "zab"))]
    pub(crate) fn last_leader(&self) -> Option<NodeId> {
        self.heard.map(|(leader, _)| leader)
    }

    /// The time until which this replica supports no new leader.
    pub(crate) fn no_vote_until(&self, cfg: &Config) -> Nanos {
        let sticky_until = self.heard.map_or(Nanos::ZERO, |(_, at)| at.after(cfg.election_min));
        sticky_until.max(self.no_vote_before)
    }

    /// The time until which this replica does not support `candidate`. Contact with the candidate itself does not
    /// count.
    #[cfg(feature = "zab")]
    pub(crate) fn no_vote_for_until(&self, candidate: NodeId, cfg: &Config) -> Nanos {
        if self.last_leader() == Some(candidate) { self.no_vote_before } else { self.no_vote_until(cfg) }
    }

    /// Keeps the promise to the last leader although this replica begins to follow `next`.
    #[cfg(feature = "zab")]
    pub(crate) fn keep_promise(&mut self, next: NodeId, cfg: &Config) {
        self.no_vote_before = self.no_vote_for_until(next, cfg);
    }

    /// Promises to support no other candidate, and returns for how long. A restart keeps the promise, because the hard
    /// state has the minimum election timeout as its vote delay.
    pub(crate) fn promise(&mut self, asked: Nanos, now: Nanos, cfg: &Config) -> Nanos {
        let granted = asked.min(cfg.election_min);
        self.promised_until = self.promised_until.max(now.after(granted));
        granted
    }

    /// Stops waiting for the followed `leader`, which seems to have crashed, but keeps the promise to it.
    pub(crate) fn on_crash_hint(
        &mut self,
        leader: NodeId,
        epoch: Epoch,
        now: Nanos,
        config: &Configuration,
        cfg: &Config,
    ) {
        tracing::debug!(%leader, "the leader seems to have crashed");
        self.heard = None;
        if !has_bug!(cfg, HintEndsLease | PaxosHintEndsLease | ZabHintEndsLease) {
            self.no_vote_before = self.no_vote_before.max(self.promised_until);
        }
        self.plan(leader, epoch, now.max(self.no_vote_before), config, cfg);
    }

    /// Plans this replica's turns to replace `leader`, if it is a voter that can lead. The first voter's is at `start`.
    fn plan(&mut self, leader: NodeId, epoch: Epoch, start: Nanos, config: &Configuration, cfg: &Config) {
        let can_lead = |node: &NodeId| *node != leader && !config.is_witness(*node);
        let mut order: Vec<NodeId> = config.voters.iter().copied().filter(can_lead).collect();
        // The groups of a crashed node go to different survivors.
        let first = cfg.group.0 as usize % order.len().max(1);
        order.rotate_left(first);
        let Some(rank) = order.iter().position(|node| *node == cfg.node) else { return };

        let turn = (cfg.heartbeat.0 / TURNS_PER_HEARTBEAT).max(1);
        let cycle = Nanos(turn * order.len() as u64);
        let delay = Nanos(turn * rank as u64 + cfg.priority_delay().0 / PRIORITY_PARTS);
        order.truncate(rank);
        self.turns = Some(Turns {
            epoch,
            ahead: order,
            cycle,
            last_at: None,
            next_at: start.after(delay),
            end: start.after(cfg.election_min),
        });
    }

    /// When this replica's next turn is. `epoch` is its current one.
    pub(crate) fn deadline(&self, epoch: Epoch) -> Option<Nanos> {
        self.turns.as_ref().filter(|turns| turns.continue_in(epoch)).map(|turns| turns.next_at)
    }

    /// Begins the turn that is due, and returns whether there is one.
    pub(crate) fn take_turn(&mut self, epoch: Epoch, now: Nanos) -> bool {
        let Some(turns) = self.turns.as_mut().filter(|turns| turns.continue_in(epoch) && now >= turns.next_at) else {
            return false;
        };
        turns.last_at = Some(now);
        turns.next_at = now.after(turns.cycle);
        true
    }

    /// When this replica's last turn began. `None` before the first, and once the turns have ended.
    #[cfg(feature = "paxos")]
    pub(crate) fn last_turn(&self, epoch: Epoch) -> Option<Nanos> {
        self.turns.as_ref().filter(|turns| turns.continue_in(epoch))?.last_at
    }

    /// Records that this replica has granted `candidate` a pre-vote. Returns whether it must abandon its own, because
    /// that candidate is ahead of it. Two whose turns overlap would otherwise both succeed, and then split the vote.
    #[cfg(any(feature = "raft", feature = "zab"))]
    pub(crate) fn yield_to(&mut self, candidate: NodeId, epoch: Epoch, now: Nanos) -> bool {
        let is_behind = |turns: &&mut Turns| turns.continue_in(epoch) && turns.ahead.contains(&candidate);
        let Some(turns) = self.turns.as_mut().filter(is_behind) else { return false };
        turns.next_at = turns.next_at.max(now.after(turns.cycle));
        true
    }

    /// `epoch` is the replica's current one.
    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>, epoch: Epoch, cfg: &Config) {
        let Self { heard, no_vote_before, vote_delay, promised_until, turns } = self;
        // An expired leader contact is equivalent to none, and so are turns that have ended.
        let heard = heard.filter(|(_, at)| hash.since(*at) < cfg.election_min);
        let turns = turns.as_ref().filter(|turns| turns.continue_in(epoch));
        hash.option(heard, |hash, (leader, at)| {
            hash.node(leader);
            hash.age(at);
        });
        hash.until(*no_vote_before);
        hash.number(vote_delay.0);
        hash.until(*promised_until);
        hash.option(turns, |hash, Turns { epoch: _, ahead, cycle, last_at, next_at, end }| {
            hash.each(ahead.iter().copied(), StateHash::node);
            hash.number(cycle.0);
            hash.option(*last_at, StateHash::age);
            hash.until(*next_at);
            hash.until(*end);
        });
    }
}

impl Turns {
    /// Whether there is a further turn for a replica in `epoch` (invariant 3).
    fn continue_in(&self, epoch: Epoch) -> bool {
        self.epoch == epoch && self.next_at < self.end
    }
}
