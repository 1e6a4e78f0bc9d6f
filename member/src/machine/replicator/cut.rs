//! Takes a [cut](crate::format::cut): finds an instant at which no log grows, and the end of each log at that instant.
//!
//! The leader of group 0 is the coordinator. The other leaders hold their new commands back for one round trip.
//!
//! ```text
//! coordinator ─ Hold ─▶ leader: records the ends of its logs, and proposes nothing
//!             ◀─ Held ─
//! every group has an end: this is the instant. The coordinator records its own ends, and so never holds
//!             ─ Confirm ─▶ leader: resumes; confirms its leadership as for a read, and applies up to each end
//!             ◀─ Confirmed ─ with the digests
//! ```
//! 1. An end counts only if it is still the end when `Confirm` arrives. So it was the end at the instant.
//! 2. A quorum confirms each leader after the instant. So no other leader had acknowledged a write before it.
//! 3. A hold times out. A coordinator that dies, or a lost frame, costs clients at most that time.
//! 4. The end of group 0 is the coordinator's own. Its replica gives the cut the cluster version and the archive's
//!    recipients, which no frame carries.
//!
//! A cut by log time would need no hold. But members agree on the time only within a message delay, so a client's
//! second write could fall before the cut, and its first, in another group, after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{Index, Input, ReadId};
use triune_transport::{GroupId, Nanos, NodeId};

use super::Replicator;
use crate::api::{FIRST_GROUP, Header, Reply, RequestError, RequestId};
use crate::format::cut::{Cut, CutOutcome, CutPoint};
use crate::machine::forward::{CutFrame, CutStep, Forward};
use crate::machine::queues::{StateAtCut, ToGroup, ToReplica, Turn};
use crate::placement::Placement;

/// This member's part in cuts.
#[derive(Debug, Default)]
pub(super) struct Cuts {
    /// The cut that this member coordinates.
    attempt: Option<Attempt>,
    /// The ID of the last attempt, and when it began. A response that comes too late still shows how long a hold must
    /// be.
    last_attempt: (u64, Nanos),
    /// How long the slowest response to the last attempt has taken.
    slowest_answer: Nanos,
    hold: Option<Hold>,
    confirmation: Option<Confirmation>,
}

/// A cut in progress, at the coordinator.
#[derive(Debug)]
struct Attempt {
    id: u64,
    call: RequestId,
    deadline: Nanos,
    /// The caller wants no cut with exactly these indexes.
    unless_at: BTreeMap<GroupId, u64>,
    /// The placement table at the start. It says which groups the cut must cover.
    table: Arc<Placement>,
    /// Whether the peers were asked to hold. They are not if this member leads all groups.
    involves_peers: bool,
    /// The ends that the leaders have reported.
    ends: BTreeMap<GroupId, CutPoint>,
    /// From the instant on: the cut, with the points that are confirmed so far.
    cut: Option<Cut>,
}

/// A leader's promise to propose nothing.
#[derive(Debug)]
struct Hold {
    id: u64,
    until: Nanos,
    ends: Vec<CutPoint>,
    /// The messages with commands that have arrived meanwhile.
    deferred: Vec<(GroupId, ToReplica)>,
}

/// A leader's work after the instant.
#[derive(Debug)]
struct Confirmation {
    id: u64,
    coordinator: NodeId,
    checks: BTreeMap<GroupId, Check>,
}

#[derive(Debug)]
struct Check {
    point: CutPoint,
    has_quorum: bool,
    has_digest: bool,
}

impl Cuts {
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let attempt = self.attempt.as_ref().map(|attempt| attempt.deadline);
        attempt.into_iter().chain(self.hold.as_ref().map(|hold| hold.until)).min()
    }

    /// Keeps a message with commands until the hold ends. Returns any other message, and all while there is no hold.
    pub(super) fn defer(&mut self, group: GroupId, message: ToReplica) -> Option<ToReplica> {
        match (&mut self.hold, &message) {
            (Some(hold), ToReplica::Propose { .. } | ToReplica::Prepared { .. }) => {
                hold.deferred.push((group, message));
                None
            }
            _ => Some(message),
        }
    }

    /// Whether a cut has made this read. The frontend counts its own from 1.
    pub(super) const fn owns(read: ReadId) -> bool {
        read.0 & ID_FLAG != 0
    }

    /// How long the leaders may hold. Distant members need more than the usual time. One that needs more than the
    /// maximum is degraded, and the others' clients should not wait for it.
    fn hold_time(&self) -> Nanos {
        let needed = self.slowest_answer.after(self.slowest_answer);
        if needed <= HOLD_MAX { needed.max(HOLD_USUAL) } else { HOLD_USUAL }
    }
}

/// The coordinator's side.
impl Replicator {
    pub(super) fn begin_cut(&mut self, turn: &mut Turn<'_>, call: RequestId, unless_at: BTreeMap<GroupId, u64>) {
        if let Err(error) = self.check_can_cut() {
            return turn.reply(call, Header::default(), Err(error));
        }
        let id = self.rng.draw() | ID_FLAG;
        let hold_time = self.cuts.hold_time();
        self.cuts.last_attempt = (id, turn.now);
        self.cuts.slowest_answer = Nanos::ZERO;

        let table = Arc::clone(&self.placement.table);
        let involves_peers = !all_groups(&table).all(|group| self.leads(group));
        if involves_peers {
            self.send_to_peers(turn, CutFrame { hold_ns: hold_time.0, ..CutFrame::new(id, CutStep::Hold) });
        }
        let deadline = turn.now.after(hold_time);
        let ends = BTreeMap::new();
        self.cuts.attempt = Some(Attempt { id, call, deadline, unless_at, table, involves_peers, ends, cut: None });
        self.cut_if_all_hold(turn);
    }

    /// Only the leader of group 0 makes cuts, one at a time.
    fn check_can_cut(&self) -> Result<(), RequestError> {
        if !self.leads(FIRST_GROUP) {
            return Err(RequestError::NotLeader);
        }
        if self.cuts.attempt.is_some() {
            return Err(RequestError::Busy);
        }
        Ok(())
    }

    fn on_held(&mut self, turn: &mut Turn<'_>, from: NodeId, frame: CutFrame) {
        let (last_id, began) = self.cuts.last_attempt;
        if frame.id != last_id {
            return;
        }
        self.cuts.slowest_answer = turn.now.since(began);
        let Some(attempt) = self.cuts.attempt.as_mut().filter(|attempt| attempt.cut.is_none()) else { return };
        for point in frame.points {
            let group = GroupId(point.group);
            // Replicas from before a forced recovery can still elect a leader among themselves.
            let row = attempt.table.rows.get(&group);
            let is_superseded = row.is_some_and(|row| row.is_superseded(from, NodeId(point.replica)));
            let is_newest = attempt.ends.get(&group).is_none_or(|other| other.epoch < point.epoch);
            if is_newest && !is_superseded {
                attempt.ends.insert(group, CutPoint { leader: from.0, ..point });
            }
        }
        self.cut_if_all_hold(turn);
    }

    /// Makes this the instant of the cut, if the leader of each group holds or is this member.
    fn cut_if_all_hold(&mut self, turn: &mut Turn<'_>) {
        let Some(attempt) = &self.cuts.attempt else { return };
        let groups = Vec::from_iter(all_groups(&attempt.table));
        if !groups.iter().all(|group| attempt.ends.contains_key(group) || self.leads(*group)) {
            return;
        }
        let own_ends = self.ends_of_logs(turn);
        let Some(time) = self.clocks.time(turn.now) else { return self.end_cut(turn, Err(RequestError::NotLeader)) };
        let Some(attempt) = &mut self.cuts.attempt else { return };
        attempt.ends.extend(own_ends.iter().map(|point| (GroupId(point.group), *point)));
        attempt.ends.retain(|group, _| groups.binary_search(group).is_ok());

        // The coordinator may have been deposed since the attempt began (invariant 4).
        if attempt.ends.get(&FIRST_GROUP).is_none_or(|end| end.leader != self.node.0) {
            return self.end_cut(turn, Err(RequestError::NotLeader));
        }

        // An idle cluster confirms nothing, which would wake its quiescent groups.
        let is_unchanged = attempt.ends.iter().map(|(group, point)| (group, &point.index)).eq(&attempt.unless_at);
        if is_unchanged {
            return self.end_cut(turn, Ok(CutOutcome::Unchanged(time)));
        }
        attempt.cut = Some(Cut { time, ..Cut::default() });
        attempt.deadline = turn.now.after(CONFIRM_MAX);
        let id = attempt.id;
        if attempt.involves_peers {
            self.send_to_peers(turn, CutFrame::new(id, CutStep::Confirm));
        }
        self.confirm(turn, id, self.node, own_ends);
    }

    /// Handles all the points that one leader could confirm.
    fn on_confirmed(&mut self, turn: &mut Turn<'_>, from: NodeId, frame: CutFrame) {
        let Some(Attempt { ends, table, cut: Some(cut), .. }) =
            self.cuts.attempt.as_mut().filter(|attempt| attempt.id == frame.id)
        else {
            return;
        };
        for point in frame.points {
            let group = GroupId(point.group);
            // Only a leader whose response came before the instant is known to have held then.
            if ends.get(&group).is_some_and(|end| end.leader == from.0) {
                let recovered_at = table.rows.get(&group).map_or(0, |row| row.recovered_at);
                cut.points.insert(group, CutPoint { leader: from.0, recovered_at, ..point });
            }
        }
        if ends.iter().any(|(group, end)| end.leader == from.0 && !cut.points.contains_key(group)) {
            self.end_cut(turn, Err(RequestError::NoLeader));
        } else if cut.points.len() == ends.len() {
            let cut = std::mem::take(cut);
            self.end_cut(turn, Ok(CutOutcome::Taken(cut)));
        }
    }

    /// Handles the state of group 0 at the cut. It may have added or recovered a group since the attempt began.
    fn on_first_state(&mut self, turn: &mut Turn<'_>, state: &StateAtCut) {
        let Some(Attempt { table, cut: Some(cut), .. }) = &mut self.cuts.attempt else { return };
        cut.version = state.version;
        cut.parent = state.parent;
        cut.recipients.clone_from(&state.recipients);
        let recoveries = |table: &Placement| Vec::from_iter(table.data_rows().map(|(_, row)| row.recovered_at));
        if recoveries(table) != recoveries(&state.table) {
            self.end_cut(turn, Err(RequestError::Busy));
        }
    }

    fn end_cut(&mut self, turn: &mut Turn<'_>, result: Result<CutOutcome, RequestError>) {
        let Some(attempt) = self.cuts.attempt.take() else { return };
        if attempt.involves_peers && attempt.cut.is_none() {
            self.send_to_peers(turn, CutFrame::new(attempt.id, CutStep::Abandon));
        }
        turn.reply(attempt.call, Header::default(), result.map(|outcome| Reply::Cut(Box::new(outcome))));
    }

    fn send_to_peers(&self, turn: &mut Turn<'_>, frame: CutFrame) {
        let message = Forward::Cut(frame);
        for peer in self.links.keys() {
            turn.send(*peer, FIRST_GROUP, &message);
        }
    }
}

/// The side of each leader, and the inputs of both sides.
impl Replicator {
    pub(super) fn on_cut_frame(&mut self, turn: &mut Turn<'_>, from: NodeId, frame: CutFrame) {
        let is_for_this_hold = self.cuts.hold.as_ref().is_some_and(|hold| hold.id == frame.id);
        match frame.step() {
            CutStep::Hold => self.begin_hold(turn, from, &frame),
            CutStep::Held => self.on_held(turn, from, frame),
            CutStep::Confirm => {
                // If the hold has expired, nothing is confirmed, and the coordinator learns that immediately.
                let ends = self.cuts.hold.as_mut().filter(|_| is_for_this_hold).map(|hold| hold.ends.split_off(0));
                self.confirm(turn, frame.id, from, ends.unwrap_or_default());
                self.end_hold(turn);
            }
            CutStep::Abandon if is_for_this_hold => self.end_hold(turn),
            CutStep::Abandon => {}
            CutStep::Confirmed => self.on_confirmed(turn, from, frame),
        }
    }

    pub(super) fn on_cut_timeout(&mut self, turn: &mut Turn<'_>) {
        if self.cuts.hold.as_ref().is_some_and(|hold| hold.until <= turn.now) {
            self.end_hold(turn);
        }
        if self.cuts.attempt.as_ref().is_some_and(|attempt| attempt.deadline <= turn.now) {
            self.end_cut(turn, Err(RequestError::TimedOut));
        }
    }

    /// Handles the outcome of the read that confirms the leadership of a group.
    pub(super) fn on_cut_read(&mut self, turn: &mut Turn<'_>, group: GroupId, read: ReadId, has_quorum: bool) {
        let Some(Confirmation { checks, .. }) = self.cuts.confirmation.as_mut().filter(|it| it.id == read.0) else {
            return;
        };
        match checks.get_mut(&group) {
            Some(check) if has_quorum => check.has_quorum = true,
            _ => checks.clear(),
        }
        self.answer_if_confirmed(turn);
    }

    /// Handles the state of a group at the end of its log, which the state machine has reached now.
    pub(super) fn on_state_at_cut(&mut self, turn: &mut Turn<'_>, group: GroupId, state: &StateAtCut) {
        let check = self.cuts.confirmation.as_mut().and_then(|confirmation| confirmation.checks.get_mut(&group));
        let Some(check) = check.filter(|check| check.point.index == state.index.0) else { return };
        check.point.digest = state.digest;
        check.point.is_fenced = state.is_fenced;
        check.point.fence_attempt = state.fence_attempt;
        check.has_digest = true;
        if group == FIRST_GROUP {
            self.on_first_state(turn, state);
        }
        self.answer_if_confirmed(turn);
    }

    fn begin_hold(&mut self, turn: &mut Turn<'_>, coordinator: NodeId, frame: &CutFrame) {
        self.end_hold(turn);
        let ends = self.ends_of_logs(turn);
        if ends.is_empty() {
            return;
        }
        let held = CutFrame { points: ends.clone(), ..CutFrame::new(frame.id, CutStep::Held) };
        turn.send(coordinator, FIRST_GROUP, &Forward::Cut(held));
        let until = turn.now.after(Nanos(frame.hold_ns).min(HOLD_MAX));
        self.cuts.hold = Some(Hold { id: frame.id, until, ends, deferred: Vec::new() });
    }

    fn end_hold(&mut self, turn: &mut Turn<'_>) {
        let Some(hold) = self.cuts.hold.take() else { return };
        for (group, message) in hold.deferred {
            self.step_replica(turn, group, message);
        }
    }

    /// Proposes what this turn has batched, and returns the end of each log that this member leads.
    fn ends_of_logs(&mut self, turn: &mut Turn<'_>) -> Vec<CutPoint> {
        while let Some(group) = self.gathered.pop_first() {
            self.submit(turn, group);
        }
        self.slots.keys().filter_map(|group| self.end_of_log(*group)).collect()
    }

    /// Returns `None` unless this member leads the group.
    fn end_of_log(&self, group: GroupId) -> Option<CutPoint> {
        let slot = self.slots.get(&group).filter(|slot| slot.role.leads())?;
        Some(CutPoint {
            group: group.0,
            index: slot.replica.view().last.index.0,
            leader: self.node.0,
            epoch: slot.role.epoch.0,
            replica: slot.aliases.own().map_or(0, |replica| replica.0),
            ..CutPoint::default()
        })
    }

    /// Begins to confirm those of the `ends` that have not moved (rule 1).
    fn confirm(&mut self, turn: &mut Turn<'_>, id: u64, coordinator: NodeId, mut ends: Vec<CutPoint>) {
        ends.retain(|end| self.end_of_log(GroupId(end.group)) == Some(*end));
        let check = |end: &CutPoint| (GroupId(end.group), Check { point: *end, has_quorum: false, has_digest: false });
        self.cuts.confirmation = Some(Confirmation { id, coordinator, checks: ends.iter().map(check).collect() });
        for end in ends {
            let group = GroupId(end.group);
            // No entry after the end has reached the state machine's inbox, so the state has not passed it.
            turn.push_group(group, ToGroup::ReportStateAt(Index(end.index)));
            self.input(turn, group, Input::Read(vec![ReadId(id)]));
        }
        self.answer_if_confirmed(turn);
    }

    fn answer_if_confirmed(&mut self, turn: &mut Turn<'_>) {
        let is_done = |it: &mut Confirmation| it.checks.values().all(|check| check.has_quorum && check.has_digest);
        let Some(Confirmation { id, coordinator, checks }) = self.cuts.confirmation.take_if(is_done) else { return };
        // After a change of leader, the read and the entry at the end may both be another leader's.
        let still_leads = |point: &CutPoint| {
            let role = self.slots.get(&GroupId(point.group)).map(|slot| slot.role);
            role.is_some_and(|role| role.leads() && role.epoch.0 == point.epoch)
        };
        let points = checks.into_values().map(|check| check.point).filter(still_leads).collect();
        let frame = CutFrame { points, ..CutFrame::new(id, CutStep::Confirmed) };
        if coordinator == self.node {
            self.on_confirmed(turn, coordinator, frame);
        } else {
            turn.send(coordinator, FIRST_GROUP, &Forward::Cut(frame));
        }
    }

    fn leads(&self, group: GroupId) -> bool {
        self.slots.get(&group).is_some_and(|slot| slot.role.leads())
    }
}

/// Lists the groups of a cluster with this placement table, in order.
fn all_groups(table: &Placement) -> impl Iterator<Item = GroupId> {
    [FIRST_GROUP].into_iter().chain(table.rows.keys().copied())
}

/// Set in the ID of each attempt, which is also the ID of its reads.
const ID_FLAG: u64 = 1 << 63;
const HOLD_USUAL: Nanos = Nanos::from_millis(20);
const HOLD_MAX: Nanos = Nanos::from_millis(200);
/// How long the coordinator waits for the leaders to commit and apply their logs.
const CONFIRM_MAX: Nanos = Nanos::from_secs(5);
