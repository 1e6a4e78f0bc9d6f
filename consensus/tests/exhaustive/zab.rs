//! Zab, to be searched.
//!
//! A leader that is elected pings everybody, and bids those that it has no synchronization with to begin one: how a
//! deposed leader comes back. Every other ping says that its leader lives, or bids again.

use triune_consensus::invariants::State;
use triune_consensus::zab::{LeaderPhase, SyncId, Zab, ZabMsg};
use triune_consensus::{Input, Role, RoundId};
use triune_storage::Epoch;
use triune_transport::{LinkSession, NodeId};

use crate::explored::{Explored, Weight};

impl Explored for Zab {
    fn weight(msg: &ZabMsg) -> Weight {
        match msg {
            ZabMsg::Look { .. } => Weight::Rehearsal,
            // One with round zero is no answer to a `Look`: it asks a leader to be taken in.
            ZabMsg::Cepoch { round, .. } if *round != RoundId::default() => Weight::Rehearsal,
            ZabMsg::Ping { sync, standing: LeaderPhase::Elected, .. } if *sync == SyncId::default() => Weight::Word,
            ZabMsg::Ping { .. } | ZabMsg::Pong { .. } => Weight::Beat,
            _ => Weight::Word,
        }
    }

    fn is_disturbance(msg: &ZabMsg) -> bool {
        matches!(msg, ZabMsg::Look { transfer: false, .. } | ZabMsg::NewEpoch { lifted: false, .. })
    }

    fn is_of_leader(msg: &ZabMsg) -> bool {
        matches!(msg, ZabMsg::NewEpoch { .. } | ZabMsg::Ping { .. })
    }

    fn is_over(msg: &ZabMsg, at: &State, durable: Epoch, _: bool) -> bool {
        // Nobody leads an epoch again that is durable here, and a follower follows only in the newest it promised.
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

    fn urged(&self, from: NodeId) -> Option<Input<ZabMsg>> {
        // Whoever answers promised nothing later than the asker, and knows of no configuration that it does not.
        let round = self.question()?;
        let (place, config) = self.configuration();
        let in_force = Box::new((place, config.clone()));
        let msg = ZabMsg::Cepoch { round, accepted: self.state().accepted, in_force };
        Some(Input::Message { from, link: LinkSession(1), msg })
    }
}
