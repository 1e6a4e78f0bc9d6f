//! Exhaustive search for Zab.
//!
//! An elected leader's ping makes an unsynchronized peer start a synchronization, which brings back a deposed leader.
//! All other pings are heartbeats or repeats.

use triune_consensus::invariants::State;
use triune_consensus::zab::{LeaderPhase, SyncId, Zab, ZabMsg};
use triune_consensus::{Input, Role, RoundId};
use triune_storage::Epoch;
use triune_transport::{LinkSession, NodeId};

use crate::explored::{Category, Explored};

impl Explored for Zab {
    fn category(msg: &ZabMsg) -> Category {
        match msg {
            ZabMsg::Look { .. } => Category::PreVote,
            // With round zero, it asks to follow a leader instead of answering a `Look`.
            ZabMsg::Cepoch { round, .. } if *round != RoundId::default() => Category::PreVote,
            ZabMsg::Ping { sync, leader_phase: LeaderPhase::Elected, .. } if *sync == SyncId::default() => {
                Category::Other
            }
            ZabMsg::Ping { .. } | ZabMsg::Pong { .. } => Category::Heartbeat,
            _ => Category::Other,
        }
    }

    fn is_vote_request(msg: &ZabMsg) -> bool {
        matches!(msg, ZabMsg::Look { transfer: false, .. } | ZabMsg::NewEpoch { lifted: false, .. })
    }

    fn is_from_leader(msg: &ZabMsg) -> bool {
        matches!(msg, ZabMsg::NewEpoch { .. } | ZabMsg::Ping { .. })
    }

    fn is_obsolete(msg: &ZabMsg, at: &State, durable: Epoch, _: bool) -> bool {
        // A replica never leads an epoch again that is durable here, and a follower follows only in the newest it
        // promised.
        let led = |epoch: Epoch, roles: &[Role]| epoch <= durable && (at.epoch != epoch || !roles.contains(&at.role));
        match msg {
            ZabMsg::AckEpoch { epoch, .. } | ZabMsg::AckLeader { epoch, .. } | ZabMsg::Ack { epoch, .. } => {
                led(*epoch, &[Role::Candidate, Role::Leader])
            }
            ZabMsg::History { epoch, .. } => led(*epoch, &[Role::Candidate]),
            ZabMsg::Outdated { accepted } => *accepted <= durable,
            ZabMsg::Pull { epoch, .. }
            | ZabMsg::Trunc { epoch, .. }
            | ZabMsg::Diff { epoch, .. }
            | ZabMsg::NewLeader { epoch, .. }
            | ZabMsg::UpToDate { epoch, .. }
            | ZabMsg::Propose { epoch, .. }
            | ZabMsg::Inform { epoch, .. }
            | ZabMsg::Commit { epoch, .. }
            | ZabMsg::Lead { epoch } => *epoch < durable,
            _ => false,
        }
    }

    fn campaign_input(&self, from: NodeId) -> Option<Input<ZabMsg>> {
        // The responder has no later promise or configuration than the requester.
        let round = self.look_round()?;
        let (place, config) = self.configuration();
        let in_force = Box::new((place, config.clone()));
        let msg = ZabMsg::Cepoch { round, accepted: self.state().accepted, in_force };
        Some(Input::Message { from, link: LinkSession(1), msg })
    }
}
