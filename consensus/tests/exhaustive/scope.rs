//! What may happen in a search, and how often.

use triune_consensus::{ConfigChange, ReadMode};
use triune_transport::NodeId;

/// What may happen.
#[derive(Clone, Debug)]
pub struct Scope {
    pub voters: u64,
    /// Members started outside the configuration.
    pub spares: u64,
    pub budget: Budget,
    pub clock: Clock,
    pub read: ReadMode,
    /// Changes that may be asked of a leader, each at most once.
    pub changes: Vec<ConfigChange>,
    /// The member that may crash, and whose disk may hang first.
    pub crashing: Option<NodeId>,
    /// That member's disk is slow as well: each write completes at any time before the crash.
    pub slow: bool,
    /// Enables pre-votes and leader stickiness. Otherwise a timeout starts a campaign directly, and voters are never
    /// sticky.
    pub pre_votes: bool,
    /// A message that arrived can arrive again. Not on links with sessions.
    pub copies: bool,
    /// Interns equivalent parts of states, which is slower but saves much memory. Not valid with a slow disk, because a
    /// member's fingerprint omits gated messages that are already in the network.
    pub shares: bool,
    /// How many messages a link (sender, receiver, channel) carries: the newest ones can be delivered at any time, in
    /// any order; older ones are lost. A link with sessions carries any number, in order.
    pub window: usize,
    /// Heartbeats arrive; without, they are lost.
    pub heartbeats: bool,
    /// Enables the pull rule. Otherwise its messages are dropped.
    pub pulls: bool,
    /// Whether rejections of outbid ballots are delivered.
    pub rejections: bool,
    #[cfg(feature = "mutants")]
    pub mutant: Option<triune_consensus::Mutant>,
}

/// How time passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clock {
    /// A member's clock jumps ahead whenever its timer is to fire. No lease would be safe under such drift.
    PerMember,
    /// All clocks advance together, and a timer fires only once it is due.
    Shared,
}

/// How much may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Election timeouts.
    pub elections: u8,
    pub proposals: u8,
    pub crashes: u8,
    /// The limit on leader and synchronization timeouts.
    pub beats: u8,
    pub changes: u8,
    pub reads: u8,
    /// Sessions that end, with all that is in flight in them.
    pub breaks: u8,
    /// Single messages of a session that the transport drops.
    pub drops: u8,
    /// False reports to a follower that its leader has crashed.
    pub hints: u8,
    /// Advances of a shared clock.
    pub advances: u8,
}

impl Scope {
    pub fn new(voters: u64, budget: Budget) -> Self {
        Self {
            voters,
            spares: 0,
            budget,
            clock: Clock::PerMember,
            read: ReadMode::ReadIndex,
            crashing: None,
            slow: false,
            pre_votes: false,
            heartbeats: false,
            rejections: true,
            pulls: false,
            copies: true,
            shares: false,
            window: usize::MAX,
            changes: Vec::new(),
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        (1..=self.voters + self.spares).map(NodeId).collect()
    }

    /// Every order of the voters, the spares in their places: the symmetric ways to name the members.
    pub fn orders(&self) -> Vec<Vec<NodeId>> {
        let mut orders = vec![Vec::new()];
        for _ in 1..=self.voters {
            orders = orders.iter().flat_map(|order| self.longer(order)).collect();
        }
        if !self.changes.is_empty() || self.budget.hints > 0 {
            // The changes name members, and node ids order the turns after a crash hint.
            return vec![self.nodes()];
        }
        if let Some(marked) = self.crashing.filter(|node| node.0 <= self.voters) {
            orders.retain(|order| order.iter().position(|node| *node == marked) == Some(marked.0 as usize - 1));
        }
        let spares = (self.voters + 1..=self.voters + self.spares).map(NodeId);
        orders.iter_mut().for_each(|order| order.extend(spares.clone()));
        orders
    }

    fn longer(&self, order: &[NodeId]) -> Vec<Vec<NodeId>> {
        let left = (1..=self.voters).map(NodeId).filter(|node| !order.contains(node));
        left.map(|node| [order, &[node]].concat()).collect()
    }
}
