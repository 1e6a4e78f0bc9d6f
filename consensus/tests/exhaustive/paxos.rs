//! Exhaustive search for Multi-Paxos.

use triune_consensus::invariants::State;
use triune_consensus::paxos::{Paxos, PaxosMsg};
use triune_consensus::{Input, Role};
use triune_storage::{Epoch, Position};
use triune_transport::{LinkSession, NodeId};

use crate::explored::{Category, Explored};

impl Explored for Paxos {
    const RANKED: bool = true;

    // A sole voter campaigns, accepts its log, decides the stop-sign in it, then campaigns and accepts again.
    const WRITES_MAX: u8 = 4;

    fn category(msg: &PaxosMsg) -> Category {
        match msg {
            PaxosMsg::BeatRequest { .. } | PaxosMsg::BeatReply { .. } => Category::PreVote,
            PaxosMsg::Heartbeat { .. } | PaxosMsg::HeartbeatReply { .. } => Category::Heartbeat,
            // One that names a stop-sign carries a decision.
            PaxosMsg::NotAccepted { stopped, .. } if *stopped == Position::ZERO => Category::Rejection,
            _ => Category::Other,
        }
    }

    fn is_vote_request(msg: &PaxosMsg) -> bool {
        matches!(msg, PaxosMsg::Prepare { transfer: None, .. })
    }

    fn is_from_leader(msg: &PaxosMsg) -> bool {
        matches!(msg, PaxosMsg::Accept(_) | PaxosMsg::Heartbeat { .. })
    }

    fn is_obsolete(msg: &PaxosMsg, at: &State, durable: Epoch, _: bool) -> bool {
        // A replica never becomes candidate or leader again in a ballot that is durable here.
        let over = |ballot: Epoch, role: Role| ballot <= durable && (at.epoch != ballot || at.role != role);
        match msg {
            PaxosMsg::HeartbeatReply { ballot, .. } | PaxosMsg::Lead { ballot } => *ballot < durable,
            // It may report a stop-sign as well.
            PaxosMsg::NotAccepted { promised, stopped, .. } => *promised <= durable && *stopped == Position::ZERO,
            PaxosMsg::Promise { ballot, .. } | PaxosMsg::Suffix { ballot, .. } => over(*ballot, Role::Candidate),
            PaxosMsg::Accepted { ballot, .. } => over(*ballot, Role::Leader),
            PaxosMsg::Pull { ballot, .. } => *ballot < durable,
            _ => false,
        }
    }

    fn campaign_input(&self, from: NodeId) -> Option<Input<PaxosMsg>> {
        // As in a leadership transfer, acceptors may promise despite an active leader.
        let state = self.state();
        let msg = PaxosMsg::Lead { ballot: state.promised };
        let asks = state.role == Role::Follower;
        asks.then_some(Input::Message { from, link: LinkSession(1), msg })
    }
}
