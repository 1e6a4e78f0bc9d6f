//! Prepares a planned change of term, so that it disconnects no client.
//!
//! The leader first finds a successor that is alive and up to date, and serves meanwhile. Then it freezes: it starts no
//! further job or request. Last, it waits until the members have its last publications and replies.
//! `Transfers::advance` takes these steps after each event.
//!
//! ```text
//! Input::HandOver ─ ask each candidate ─ one is ready ─ freeze ─ drain ─ Effect::HandedOver
//! ```
//! A frozen leader never serves again: if the leadership transfer fails, it requests another. A member is its own
//! successor if it is about to lead a new term, and then it asks nobody.

use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use super::registration::Registration;
use super::{HandoverEnd, Transfers};
use crate::leader::local::{Effect, Stage};
use crate::leader::router::{Router, UplinkStage};
use crate::messages::{Departure, DurableRequest, ToClients, ToLeader};
use crate::model::partition::StepResult;

/// A handover in progress, on the outgoing leader.
#[derive(Debug)]
pub(super) struct Handover {
    /// The members that may lead next. The first is being tried.
    candidates: Vec<NodeId>,
    progress: Progress,
    /// When `progress` was reached.
    since: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The leader is still starting, or is releasing slots.
    Waiting,
    /// The first candidate is asked whether it is ready. It has got the question over this link, if it has one yet.
    Asking { link: Option<u64> },
    /// The first candidate is the successor, and the leader is frozen.
    Draining,
}

impl Handover {
    fn enter(&mut self, progress: Progress, now: Nanos) {
        self.progress = progress;
        self.since = now;
    }

    /// Continues with the next candidate.
    fn skip_candidate(&mut self, router: &Router, group: GroupId, reason: &str) {
        let candidate = self.candidates.remove(0).0;
        debug!(node = router.settings.node.0, group = group.0, candidate, reason, "skipping a successor");
        self.enter(Progress::Asking { link: None }, router.time.now);
    }

    fn is_asking(&self, node: NodeId) -> bool {
        matches!(self.progress, Progress::Asking { .. }) && self.candidates.first() == Some(&node)
    }

    /// Sends the question to the candidate, unless its present link has carried it.
    fn ask(&mut self, router: &mut Router, group: GroupId, candidate: NodeId) {
        let link = router.by_group[group].downlinks.get(&candidate).map(|link| link.id);
        if self.progress != (Progress::Asking { link }) {
            self.progress = Progress::Asking { link };
            router.send_to_member(group, candidate, ToClients::HandOver(()));
        }
    }

    /// Freezes the leader, unless it has never served and so has nothing to deliver.
    fn begin_draining(&mut self, router: &mut Router, group: GroupId) {
        self.enter(Progress::Draining, router.time.now);
        router.with_leader(group, |leader, time| {
            if leader.stage == Stage::Serving {
                leader.freeze(time);
            }
        });
    }
}

impl Transfers {
    /// What a member that is stopping still has to wait for.
    pub(crate) fn departure(&self, router: &Router) -> Departure {
        let leads = |group| leads_group_in_use(router, group);
        let has_failed =
            |group| matches!(self.successions[group].handed_over, Some(HandoverEnd { has_successor: false, .. }));
        // The successor must commit its registration before it serves, and may need this member's vote for that. So
        // this member stays until the successor's first boundary has arrived.
        let awaits_successor =
            |group| router.by_group[group].uplink.as_ref().is_none_or(|uplink| uplink.stage == UplinkStage::New);
        let is_needed = |group| match self.successions[group].handed_over {
            Some(HandoverEnd { at, has_successor: true }) if router.time.now.since(at) < SUCCESSOR_TIMEOUT => {
                awaits_successor(group)
            }
            Some(HandoverEnd { has_successor: false, .. }) => false,
            _ => self.successions[group].handover.is_some(),
        };
        let has_only_failed_leaders = router.groups().all(|group| !leads(group) || has_failed(group));
        if router.groups().any(is_needed) {
            Departure::Busy
        } else if router.groups().any(has_failed) && has_only_failed_leaders {
            Departure::Stranded
        } else {
            Departure::Idle
        }
    }

    /// Records that this member is stopping. Handovers that failed earlier say nothing about the coming ones.
    pub(crate) fn begin_stop(&mut self) {
        self.is_stopping = true;
        for succession in self.successions.iter_mut() {
            succession.handed_over.take_if(|end| !end.has_successor);
        }
    }

    /// Starts the handover of term `epoch`. Without a leader in that term, it is done immediately.
    pub(crate) fn begin_handover(&mut self, router: &mut Router, group: GroupId, epoch: u64, candidates: Vec<NodeId>) {
        if leads_group_in_use(router, group) && router.by_group[group].epoch == epoch {
            debug!(
                node = router.settings.node.0,
                group = group.0,
                epoch,
                ?candidates,
                "handing the cache over before the term ends"
            );
            self.successions[group].handover =
                Some(Handover { candidates, progress: Progress::Waiting, since: router.time.now });
        } else {
            router.effects.push(Effect::HandedOver(group, epoch, candidates.first().copied()));
        }
    }

    /// At a candidate, handles the leader's question. It is ready once it has applied all that is committed, and so can
    /// lead without delay.
    pub(crate) fn on_asked(&mut self, router: &mut Router, group: GroupId) {
        if self.is_stopping {
            router.send_to_leader(group, ToLeader::Successor(false));
        } else {
            self.successions[group].catch_up_call = Some(router.request(group, DurableRequest::CatchUp));
        }
    }

    /// At a candidate, handles the result of a call, which may not be its read.
    pub(super) fn on_caught_up(&mut self, router: &mut Router, group: GroupId, call: u64, result: &StepResult) {
        if self.successions[group].catch_up_call.take_if(|own| *own == call).is_some() {
            router.send_to_leader(group, ToLeader::Successor(*result == StepResult::Done && !self.is_stopping));
        }
    }

    /// Handles a candidate's response. A member whose connection has broken counts as not ready.
    pub(crate) fn on_candidate(&mut self, router: &mut Router, group: GroupId, node: NodeId, is_ready: bool) {
        let handover = self.successions[group].handover.as_mut();
        let Some(handover) = handover.filter(|handover| handover.is_asking(node)) else { return };
        if is_ready {
            handover.begin_draining(router, group);
        } else {
            handover.skip_candidate(router, group, "it is stopping, unreachable or behind");
        }
    }

    /// Takes the next step of the group's handover, if it has one.
    pub(super) fn advance_handover(&mut self, router: &mut Router, group: GroupId) {
        let Some(mut handover) = self.successions[group].handover.take() else { return };
        let now = router.time.now;
        let waited = now.since(handover.since);
        match handover.progress {
            Progress::Waiting if waited >= WAIT_TIMEOUT || !self.must_wait(router, group) => {
                handover.enter(Progress::Asking { link: None }, now);
            }
            Progress::Asking { .. } if waited >= SUCCESSOR_TIMEOUT && !handover.candidates.is_empty() => {
                handover.skip_candidate(router, group, "it has not responded in time");
            }
            _ => {}
        }

        let successor = handover.candidates.first().copied();
        if let (Progress::Asking { .. }, Some(candidate)) = (handover.progress, successor) {
            if candidate == router.settings.node {
                handover.begin_draining(router, group);
            } else {
                handover.ask(router, group, candidate);
            }
        }

        let has_served =
            router.by_group[group].local_leader.as_ref().is_some_and(|leader| leader.stage != Stage::Starting);
        let reason = match handover.progress {
            _ if successor.is_none() => "no candidate is left",
            Progress::Draining if !has_served => "this leader has never served",
            Progress::Draining if router.is_drained(group) => "the members have the last publications",
            Progress::Draining if now.since(handover.since) >= DRAIN_TIMEOUT => {
                "the last publications were not delivered in time"
            }
            _ => {
                self.successions[group].handover = Some(handover);
                return;
            }
        };
        debug!(
            node = router.settings.node.0,
            group = group.0,
            successor = successor.map(|node| node.0),
            reason,
            "cache handover finished"
        );
        self.successions[group].handed_over = Some(HandoverEnd { at: now, has_successor: successor.is_some() });
        router.effects.push(Effect::HandedOver(group, router.by_group[group].epoch, successor));
    }

    /// Whether the handover should not begin yet. A leader that is starting cannot send its boundaries. And released
    /// slots are unavailable until their keys have arrived, whose copy the next leader would have to restart.
    fn must_wait(&self, router: &Router, group: GroupId) -> bool {
        let is_starting =
            router.by_group[group].local_leader.as_ref().is_some_and(|leader| leader.stage == Stage::Starting);
        let has_failed = matches!(self.successions[group].registration, Registration::Failed { .. });
        let is_releasing = self.mover.as_ref().is_some_and(|mover| mover.is_releasing(group, &router.layout));
        (is_starting && !has_failed) || is_releasing
    }
}

/// Whether this member leads the group, and the group has slots or takes part in a move. The other members have no links
/// to any other leader.
fn leads_group_in_use(router: &Router, group: GroupId) -> bool {
    router.is_active(group)
        && router.by_group[group].local_leader.is_some()
        && router.by_group[group].unused_since.is_none()
}

/// How long a handover waits for a move or a registration.
const WAIT_TIMEOUT: Nanos = Nanos::from_secs(20);
/// How long a candidate may take to respond, and a successor to begin.
const SUCCESSOR_TIMEOUT: Nanos = Nanos::from_secs(3);
/// The longest wait for the last publications. The leader serves no commands meanwhile.
const DRAIN_TIMEOUT: Nanos = Nanos::from_secs(1);
