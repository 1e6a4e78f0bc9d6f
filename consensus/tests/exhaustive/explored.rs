//! Classifies a protocol's messages, so that the search can skip those without effect.

use triune_consensus::Input;
use triune_consensus::invariants::{State, Subject};
use triune_storage::Epoch;
use triune_transport::NodeId;

/// A message's category, which scopes use to filter it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Category {
    /// Entries for a replica without a leader, or a request for them.
    Pull,
    /// A pre-vote request or reply. Dropped in scopes without pre-votes, where [`Explored::campaign_input`] replaces
    /// the replies.
    PreVote,
    /// A heartbeat. Dropped in scopes without heartbeats.
    Heartbeat,
    /// Rejects an outbid leader or candidate. Dropped in scopes without rejections, where only its successor's messages
    /// depose it.
    #[cfg_attr(not(feature = "paxos"), expect(dead_code, reason = "only Paxos has such messages"))]
    Rejection,
    /// Everything else.
    Other,
}

/// A protocol that is searched.
pub trait Explored: Subject {
    /// Whether node ids affect behaviour, as a ballot's rank does. That disables symmetry reduction.
    const RANKED: bool = false;

    /// The limit on sequential writes in one step. The completion of one write may cause the next.
    const WRITES_MAX: u8 = 2;

    /// A message's category, which scopes use to filter it.
    fn category(msg: &Self::Msg) -> Category;

    /// Whether a sticky voter ignores this message.
    fn is_vote_request(msg: &Self::Msg) -> bool;

    /// Whether this message counts as contact with the leader.
    fn is_from_leader(msg: &Self::Msg) -> bool;

    /// Whether a message can change nothing any more at a replica that is `at`, not even after a crash: its disk knows
    /// the epoch `durable`. `ticks`: the time of the last contact matters.
    fn is_obsolete(msg: &Self::Msg, at: &State, durable: Epoch, ticks: bool) -> bool;

    /// What is counted when a message of this kind changes where its receiver's log ends.
    fn tally(msg: &Self::Msg) -> Option<&'static str> {
        let _ = msg;
        None
    }

    /// The input that makes a replica campaign immediately after its election timeout. Called for each member in turn,
    /// and for the replica itself last.
    fn campaign_input(&self, from: NodeId) -> Option<Input<Self::Msg>>;
}
