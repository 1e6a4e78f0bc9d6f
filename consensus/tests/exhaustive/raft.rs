//! Exhaustive search for Raft.

use triune_consensus::invariants::State;
use triune_consensus::raft::{Raft, RaftMsg};
use triune_consensus::{Input, Role};
use triune_storage::Epoch;
use triune_transport::{LinkSession, NodeId};

use crate::explored::{Category, Explored};

impl Explored for Raft {
    fn category(msg: &RaftMsg) -> Category {
        match msg {
            RaftMsg::PreVote { .. } | RaftMsg::PreVoteReply { .. } => Category::PreVote,
            RaftMsg::Suffix { .. } | RaftMsg::SuffixRequest { .. } => Category::Pull,
            // One with round zero says that a leader is deposed.
            RaftMsg::HeartbeatReply { round, .. } if round.count == 0 => Category::Other,
            RaftMsg::Heartbeat { .. } | RaftMsg::HeartbeatReply { .. } => Category::Heartbeat,
            _ => Category::Other,
        }
    }

    fn is_vote_request(msg: &RaftMsg) -> bool {
        matches!(msg, RaftMsg::Vote { transfer: false, .. } | RaftMsg::PreVote { .. })
    }

    fn is_from_leader(msg: &RaftMsg) -> bool {
        matches!(msg, RaftMsg::Append { .. } | RaftMsg::Heartbeat { .. })
    }

    fn is_obsolete(msg: &RaftMsg, at: &State, durable: Epoch, ticks: bool) -> bool {
        // A replica never becomes candidate or leader again in a term that is durable here.
        let over = |term: Epoch, role: Role| term <= durable && (at.epoch != term || at.role != role);
        match msg {
            // A leader whose clock is stopped already counts all peers as recently heard.
            RaftMsg::HeartbeatReply { term, round, .. } if round.count == 0 && !ticks => *term <= durable,
            RaftMsg::PreVoteReply { term, .. }
            | RaftMsg::HeartbeatReply { term, .. }
            | RaftMsg::TimeoutNow { term } => *term < durable,
            RaftMsg::VoteReply { term, .. } => over(*term, Role::Candidate),
            RaftMsg::AppendReply { term, .. } => over(*term, Role::Leader),
            _ => false,
        }
    }

    fn tally(msg: &RaftMsg) -> Option<&'static str> {
        matches!(msg, RaftMsg::Suffix { .. }).then_some("logs pulled")
    }

    fn campaign_input(&self, from: NodeId) -> Option<Input<RaftMsg>> {
        let state = self.state();
        let asks = state.role == Role::PreCandidate;
        let msg = RaftMsg::PreVoteReply { term: state.term.next(), granted: true };
        asks.then_some(Input::Message { from, link: LinkSession(1), msg })
    }
}
