//! Node heartbeats and wake-ups for quiescent groups.
//!
//! Each simulated member has a [`crate::heartbeat::HeartbeatBatcher`], as a real one does. This file performs the
//! application's duties towards it: it reports frames and changes of quiescence, and executes the batcher's effects.

use triune_sim::Delivery;
use triune_transport::{Channel, GroupId, NodeId};

use super::{Frame, Simulation};
use crate::heartbeat::{HeartbeatEffect, Monitored};
use crate::invariants::Subject;
use crate::{Input, Role};

impl<S: Subject> Simulation<S> {
    /// Updates the node heartbeat when the replica quiesces or wakes.
    pub(super) fn track_quiescence(&mut self, id: NodeId, woken_by: Option<&'static str>) {
        let member = self.members.at_mut(id);
        let Some(replica) = member.node.replica.as_ref() else { return };
        let quiescent = replica.is_quiescent();
        if std::mem::replace(&mut member.quiescent, quiescent) == quiescent {
            return;
        }
        if !quiescent {
            member.beat.awake(GroupId(0));
            self.counters.hit(woken_by.unwrap_or("woken by a message"));
            return;
        }

        let state = replica.state();
        let monitored = match state.leader {
            Some(leader) if leader != id => Monitored::Leader(leader),
            _ => Monitored::Peers(replica.configuration().1.members().into_iter().filter(|node| *node != id).collect()),
        };
        self.counters.hit(if state.role == Role::Leader { "leaders that quiesced" } else { "followers that quiesced" });
        let mut effects = Vec::new();
        member.beat.on_quiesce(member.clock.now_at(self.now), GroupId(0), monitored, &mut effects);
        self.execute_heartbeat_effects(id, effects);
    }

    /// Records a frame from `from`, which shows that this node is alive.
    pub(super) fn heard(&mut self, id: NodeId, from: NodeId) {
        let member = self.members.at_mut(id);
        let mut effects = Vec::new();
        member.beat.heard(member.clock.now_at(self.now), from, &mut effects);
        self.execute_heartbeat_effects(id, effects);
    }

    /// Sends a member's node heartbeat if it is due.
    pub(super) fn beat(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        let local = member.clock.now_at(self.now);
        let mut effects = Vec::new();
        if member.node.is_up() && member.beat.next_deadline().is_some_and(|at| at <= local) {
            member.beat.tick(local, &mut effects);
        }
        self.execute_heartbeat_effects(id, effects);
    }

    fn execute_heartbeat_effects(&mut self, id: NodeId, effects: Vec<HeartbeatEffect>) {
        let mut deliveries: Vec<Delivery<Frame<S::Msg>>> = Vec::new();
        for effect in effects {
            match effect {
                HeartbeatEffect::Send(to) => {
                    let _ = self.net.send(self.now, id, to, Channel::Heartbeat, Frame::Heartbeat, &mut deliveries);
                }
                HeartbeatEffect::Wake(_, wake) => self.step(id, Input::Wake(wake)),
            }
        }
        self.schedule(deliveries);
    }
}
