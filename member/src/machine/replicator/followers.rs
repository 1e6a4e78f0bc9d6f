//! What the leader of group 0 measures about the other members, so that the frontend can choose the voters.
//!
//! Every member has a replica of group 0, and that group never quiesces. So its leader hears from each running member
//! at every heartbeat, and needs no message of its own for this. A process that hangs keeps its links, but stops
//! responding. One whose disk hangs or is full still responds, but its vote commits nothing, so it counts as
//! unresponsive too.

use std::collections::BTreeMap;

use triune_consensus::{Index, View};
use triune_transport::{Nanos, NodeId};

use super::Replicator;
use super::health::Fitness;
use crate::api::FIRST_GROUP;
use crate::machine::queues::{Follower, ToFrontend, Turn};

/// The measurements of one leadership of group 0.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// When each member's replicas last sent a frame. The first report of a leadership counts as one.
    last_contact: BTreeMap<NodeId, Nanos>,
    /// Since when each member that falls behind because of its disk has done so.
    stuck_since: BTreeMap<NodeId, Nanos>,
    /// The time and the commit index of the last report. `None` while this member does not lead.
    reported: Option<(Nanos, Index)>,
}

impl Followers {
    pub(super) fn on_frame(&mut self, now: Nanos, from: NodeId) {
        if let Some(at) = self.last_contact.get_mut(&from) {
            *at = now;
        }
    }
}

impl Replicator {
    /// Sends the frontend a report, if one is due. It needs no timer, because each heartbeat ends a turn.
    pub(super) fn report_followers(&mut self, turn: &mut Turn<'_>) {
        let Some(first) = self.slots.get(&FIRST_GROUP).filter(|slot| slot.role.leads()) else {
            self.followers = Followers::default();
            return;
        };
        if self.followers.reported.is_some_and(|(at, _)| turn.now < at.after(REPORT_EVERY)) {
            return;
        }
        let View { commit, config, .. } = first.replica.view();
        // Under load no follower has the latest commit, so it is enough to have that of the previous report.
        let needed = self.followers.reported.map_or(commit, |(_, commit)| commit);
        self.followers.reported = Some((turn.now, commit));

        self.followers.stuck_since.retain(|disk, _| self.space.stuck.contains(disk));
        for disk in &self.space.stuck {
            self.followers.stuck_since.entry(*disk).or_insert(turn.now);
        }

        let mut report = BTreeMap::new();
        for disk in config.members().into_iter().filter(|disk| *disk != self.node) {
            let last_contact = *self.followers.last_contact.entry(disk).or_insert(turn.now);
            let last_contact =
                self.followers.stuck_since.get(&disk).map_or(last_contact, |since| last_contact.min(*since));
            let has_caught_up = first.replica.matched(disk).is_some_and(|matched| matched >= needed);
            let is_healthy = has_caught_up && self.may_lead(disk) && self.health.fitness(disk) != Fitness::Unfit;
            report.insert(disk, Follower { last_contact, is_healthy });
        }
        if !report.is_empty() {
            turn.queues.frontend.push_back(ToFrontend::Followers(report));
        }
    }
}

const REPORT_EVERY: Nanos = Nanos::from_millis(200);
