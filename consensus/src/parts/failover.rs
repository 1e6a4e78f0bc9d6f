//! A follower's side of a fast election after a *crash hint*: a report that its leader's process seems to be gone.
//!
//! Two things keep a follower from supporting another candidate. For the minimum election timeout after hearing a
//! leader it is *sticky*, which only keeps the leadership stable. For the time that it has granted in a heartbeat reply
//! it is bound by a *promise*, on which the leader's lease rests. A hint ends the first, and never the second.
//!
//! ```text
//!   heartbeat     hint     promise ends                                  stickiness would end
//!   ────┼──────────┼───────────┼──────┼──────┼──────┼───── … ────────────────────┼────▶
//!                              B      C      B      C        turns of the survivors
//! ```
//! The other voters then take *turns* to run a pre-vote, so that they do not split the vote. A refused one is repeated
//! at the next turn, because the hint may reach the others a little later.
//!
//! 1. A hint may be false. It shortens no promise, so no leader is elected while an earlier lease lasts.
//! 2. A turn changes no epoch by itself. A leader is replaced only if a quorum has lost it.
//! 3. The turns end when a leader is heard, when the epoch changes, or after the minimum election timeout. The election
//!    timer runs as without a hint, and takes over if they have failed.
//!
//! LeaseGuard (Davis, Demirbas and others, 2025) elects at once, and delays the winner's commits instead. That would
//! save the few milliseconds of the election, but every user of a lease would have to know that a later leader may
//! exist.

use triune_storage::Epoch;
use triune_transport::{Nanos, NodeId};

use crate::{Config, Configuration};

/// The number of turns in a heartbeat interval. By default, a turn lasts 20 ms.
const TURNS_PER_HEARTBEAT: u64 = 5;
/// A low priority delays the first turn by this part of what it adds to an election timeout.
const PRIORITY_PARTS: u64 = 4;

/// A follower's promises, and its turns after a crash hint.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failover {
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
    #[cfg_attr(not(any(feature = "raft", feature = "zab")), expect(dead_code, reason = "ballots break Paxos' ties"))]
    ahead: Vec<NodeId>,
    /// The time in which every voter has one turn.
    cycle: Nanos,
    #[cfg_attr(not(feature = "paxos"), allow(dead_code, reason = "only Paxos reads it"))]
    last_at: Option<Nanos>,
    next_at: Nanos,
    end: Nanos,
}

impl Failover {
    /// Promises to support no other candidate, and returns for how long. A restart keeps the promise, because the hard
    /// state has the minimum election timeout as its vote delay.
    pub(crate) fn promise(&mut self, asked: Nanos, now: Nanos, cfg: &Config) -> Nanos {
        let granted = asked.min(cfg.election_min);
        self.promised_until = self.promised_until.max(now.after(granted));
        granted
    }

    pub(crate) const fn promised_until(&self) -> Nanos {
        self.promised_until
    }

    /// Plans this replica's turns to replace `leader`, if it is a voter that can lead. The first voter's is at `start`.
    pub(crate) fn plan(&mut self, leader: NodeId, epoch: Epoch, start: Nanos, config: &Configuration, cfg: &Config) {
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

    /// Ends the turns, because a leader was heard.
    pub(crate) fn cancel(&mut self) {
        self.turns = None;
    }

    /// When this replica's next turn is. `epoch` is its current one.
    pub(crate) fn deadline(&self, epoch: Epoch) -> Option<Nanos> {
        self.turns.as_ref().filter(|turns| turns.go_on_in(epoch)).map(|turns| turns.next_at)
    }

    /// Begins the turn that is due, and returns whether there is one.
    pub(crate) fn take_turn(&mut self, epoch: Epoch, now: Nanos) -> bool {
        let Some(turns) = self.turns.as_mut().filter(|turns| turns.go_on_in(epoch) && now >= turns.next_at) else {
            return false;
        };
        turns.last_at = Some(now);
        turns.next_at = now.after(turns.cycle);
        true
    }

    /// When this replica's last turn began. `None` before the first, and once the turns have ended.
    #[cfg(feature = "paxos")]
    pub(crate) fn last_turn(&self, epoch: Epoch) -> Option<Nanos> {
        self.turns.as_ref().filter(|turns| turns.go_on_in(epoch))?.last_at
    }

    /// Notes that this replica has granted `candidate` a pre-vote. Returns whether it must give up its own, because
    /// that candidate is ahead of it. Two whose turns overlap would otherwise both succeed, and then split the vote.
    #[cfg(any(feature = "raft", feature = "zab"))]
    pub(crate) fn yield_to(&mut self, candidate: NodeId, epoch: Epoch, now: Nanos) -> bool {
        let is_behind = |turns: &&mut Turns| turns.go_on_in(epoch) && turns.ahead.contains(&candidate);
        let Some(turns) = self.turns.as_mut().filter(is_behind) else { return false };
        turns.next_at = turns.next_at.max(now.after(turns.cycle));
        true
    }
}

impl Turns {
    /// Whether there is a further turn for a replica in `epoch` (invariant 3).
    fn go_on_in(&self, epoch: Epoch) -> bool {
        self.epoch == epoch && self.next_at < self.end
    }
}
