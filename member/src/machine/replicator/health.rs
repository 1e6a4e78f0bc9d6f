//! Detects whether this member is degraded, that is, much slower than its peers, and transfers its leaderships if so.
//!
//! Nothing here is replicated or written, because a member whose disk hangs cannot write. At each tick, a member
//! samples what it waits for, and sends each peer its status, which has a [`HealthReport`]:
//!
//! | wait | grows with |
//! |---|---|
//! | the oldest log write that is not durable | a slow or hanging disk |
//! | the oldest entries that are not applied | a slow state file, or too little CPU |
//! | the oldest own report that a majority has not echoed | bad links, a pause, or too little CPU |
//!
//! A member's delay is the moving average of these waits. So a long wait counts immediately, and short ones count if
//! they keep coming.
//!
//! ```text
//! Healthy ─ delay is high, and several times that of a majority ─▶ Slow ◀─ the log completes no write ─▶ Stalled
//!    ▲────────────── `RECOVERY` ────────────── Recovering ◀─────────┘
//! ```
//! 1. Only the comparison makes a member slow. If all are slow, none is, and the leaderships stay. The same holds for
//!    the hosts of a busy data group, compared with idle members.
//! 2. A slow member transfers the leadership of each group whose other voters can continue without it. So does a member
//!    that has just started and won an election.
//! 3. A member is given a leadership only if it is `Healthy` and has not just started, unless the leader must step
//!    down.
//! 4. A stalled member does not follow the log (`following.rs`), so that its clients go elsewhere.
//! 5. Time in which a member makes no progress does not count against the leases of clients.
//! 6. A member with bad links may be unable to transfer its leadership. So its peers monitor its links too, for
//!    `eviction.rs`.
//! 7. Load is not degradation. No wait for a commit is sampled, nor the time that one large entry takes to write or
//!    apply. The leader does that work first, so its peers would seem faster. An entry counts again once it has taken
//!    several times as long to apply as at a quorum.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::{AdminOp, Index, Input};
use triune_transport::{GroupId, Nanos, NodeId};

use super::eviction::Suspicion;
use super::handover::UNTRACKED;
use super::peers::Peers;
use super::{ReplicaSlot, Replicator};
use crate::api::{Condition, Health, MemoryLevel, Output, ReplicaProgress};
use crate::ids::is_data_group;
use crate::machine::peer_status::HealthReport;
use crate::machine::queues::{STALL_MIN, ToClock, ToState, Turn};

/// The replicator's view of the latency of all members.
#[derive(Debug)]
pub(super) struct HealthMonitor {
    node: NodeId,
    /// The minimum election timeout, but at least its default. The thresholds are percentages of it.
    pub(super) unit: Nanos,
    started_at: Nanos,
    ticked_at: Nanos,
    /// The last tick that came late while the delay was low. Earlier reports are not compared with this member.
    resumed_at: Nanos,
    /// The log writes that are not durable, by their numbers.
    pub(super) writes: Backlog,
    /// The entries that the state machine has received and not applied, by their indexes.
    pub(super) applies: Backlog,
    large_writes: Vec<LargeWrite>,
    /// The latest entry that has taken more than one turn to apply.
    long_entry: Option<LongEntry>,
    /// When the state machine was last in the middle of a long entry that was not overdue.
    long_entry_at: Nanos,
    /// The average wait for `writes` and `applies`.
    local: Average,
    /// The data group that has last waited longest. `None` once `local` is low again.
    busiest: Option<GroupId>,
    /// The peers that are connected or have just been, and the voters of group 0 that were connected.
    peers: BTreeMap<NodeId, Peer>,
    /// The higher of `local` and the average wait for a majority. A very long local wait adds to the former.
    delay: Nanos,
    condition: Condition,
    /// The slow members, as last sent to the host.
    published_slow: Vec<NodeId>,
    /// When this member was last slow.
    slow_at: Option<Nanos>,
    /// Whether the next report makes this member look for leaderships to transfer. Each tick decides that.
    transfers_on_report: bool,
    /// The peer that this member would replace as a leader.
    pub(super) suspicion: Option<Suspicion>,
    /// The end of the pause after a suspicion that has left a group without a leader, or after repeated evictions.
    pub(super) no_suspicion_before: Nanos,
    /// The peer whose suspicion has last had a quorum, and when.
    pub(super) last_eviction: Option<(NodeId, Nanos)>,
}

/// How suitable a peer is as a leader, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fitness {
    Fit,
    /// It keeps up now, but is short of memory, or was slow or down a short while ago.
    OnProbation,
    /// It is slow or silent.
    Unfit,
}

#[derive(Debug)]
struct Peer {
    /// Its last report. `None` while it is not connected.
    report: Option<HealthReport>,
    /// When this member sent the newest report that the peer has echoed.
    echoed: Nanos,
    /// When `echoed` last advanced.
    last_contact: Nanos,
    /// Whether the link has closed since the last tick.
    has_disconnected: bool,
    /// When the link last closed.
    disconnected_at: Nanos,
    /// How often the link has closed. Only this end learns of that, so the reports inform the peer.
    breaks: u32,
    /// When the peer last reported the end of the other direction, unless this direction has closed since.
    reported_break_at: Option<Nanos>,
    /// Whether either direction has closed since the last tick, other than by an incident that has already counted.
    has_new_break: bool,
    /// The average wait for its echo.
    link: Average,
    /// Whether the last tick found that the link had closed in either direction, or that the echo was late.
    is_failing: bool,
    /// For how long the link has been failing. Repeated breaks add to that, and time in which it works reduces it.
    trouble: Nanos,
    /// As of the last tick.
    fitness: Fitness,
}

/// Numbered work that completes in order, for each group that has some outstanding.
#[derive(Debug, Default)]
pub(super) struct Backlog(BTreeMap<GroupId, Outstanding>);

/// Only one unit of a group's work is timed at a time, so no queue is needed.
#[derive(Debug)]
struct Outstanding {
    timed: u64,
    /// When the timing began. The work may have waited behind earlier work before that.
    since: Nanos,
    /// When the first work after the previous `timed` began. No outstanding work is older.
    oldest_at: Nanos,
    /// When the first work after `timed` began, if there is any.
    next_at: Option<Nanos>,
    last: u64,
}

/// The time that a healthy disk may need for a large entry. All groups share the log, so it delays all their writes.
#[derive(Debug)]
struct LargeWrite {
    allowance: Nanos,
    /// The allowance ends once all writes from before this time are durable.
    due_at: Nanos,
}

#[derive(Debug)]
struct LongEntry {
    group: GroupId,
    index: Index,
    started_at: Nanos,
    /// The peers that have reported it as applied.
    applied_by: BTreeSet<NodeId>,
    /// When it is overdue. `None` until those peers are a quorum.
    due_at: Option<Nanos>,
}

/// An exponential moving average of one sample for each tick.
#[derive(Clone, Copy, Debug, Default)]
struct Average(Nanos);

impl HealthMonitor {
    pub(super) fn new(node: NodeId, now: Nanos, election_min: Nanos) -> Self {
        Self {
            node,
            unit: election_min.max(Nanos::from_secs(1)),
            started_at: now,
            ticked_at: now,
            resumed_at: now,
            writes: Backlog::default(),
            applies: Backlog::default(),
            large_writes: Vec::new(),
            long_entry: None,
            long_entry_at: Nanos::ZERO,
            local: Average::default(),
            busiest: None,
            peers: BTreeMap::new(),
            delay: Nanos::ZERO,
            condition: Condition::Healthy,
            published_slow: Vec::new(),
            slow_at: None,
            transfers_on_report: false,
            suspicion: None,
            no_suspicion_before: Nanos::ZERO,
            last_eviction: None,
        }
    }

    const fn next_tick(&self) -> Nanos {
        self.ticked_at.after(TICK)
    }

    pub(super) fn next_deadline(&self) -> Nanos {
        let campaign_at = self.suspicion.as_ref().and_then(|suspicion| suspicion.campaign_at);
        campaign_at.unwrap_or(Nanos::MAX).min(self.next_tick())
    }

    pub(super) fn status(&self, now: Nanos) -> Health {
        let log_wait_ms = self.writes.wait(now).as_millis();
        Health { condition: self.condition, delay_ms: self.delay.as_millis(), log_wait_ms }
    }

    pub(super) fn fitness(&self, peer: NodeId) -> Fitness {
        self.peers.get(&peer).map_or(Fitness::Unfit, |peer| peer.fitness)
    }

    /// Lists the members whose condition is `min` or worse, possibly this one.
    pub(super) fn members_at_least(&self, min: Condition) -> impl Iterator<Item = NodeId> {
        let peers = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.report?.condition())));
        let all = peers.chain([(self.node, self.condition)]);
        all.filter(move |(_, condition)| *condition >= min).map(|(node, _)| node)
    }

    /// The peers whose links keep failing, the worst last. There are none unless this member's links to a majority of
    /// `voters` work.
    pub(super) fn unreliable_peers(&self, now: Nanos, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
        if self.of_majority(voters, |peer| peer.trouble).is_none_or(|own_trouble| own_trouble > TICK) {
            return Vec::new();
        }
        // A second witness needs less evidence. A bad member's links rarely fail equally, or at the same moment.
        let is_suspected = |node: NodeId| self.peers.values().any(|witness| witness.suspects(node));
        let is_unreliable = |node: NodeId, peer: &Peer| {
            (peer.is_failing && peer.trouble >= self.unit) || (peer.has_recent_trouble() && is_suspected(node))
        };
        let present = self.peers.iter().filter(|(_, peer)| !peer.is_gone(now, self.unit));
        let mut unreliable: Vec<_> = present.filter(|(node, peer)| is_unreliable(**node, peer)).collect();
        unreliable.sort_by_key(|(_, peer)| peer.trouble);
        unreliable.into_iter().map(|(node, _)| *node).collect()
    }

    /// Whether `member`, which may be this one, suspects `suspect` and could help to replace it.
    pub(super) fn suspects(&self, member: NodeId, suspect: NodeId) -> bool {
        if member == self.node {
            self.condition != Condition::Stalled && self.suspect() == Some(suspect)
        } else {
            self.peers.get(&member).is_some_and(|peer| peer.suspects(suspect))
        }
    }

    fn suspect(&self) -> Option<NodeId> {
        self.suspicion.as_ref().map(|suspicion| suspicion.peer)
    }

    /// Returns whether the report raises a suspicion that the peer's last one did not.
    fn on_report(&mut self, now: Nanos, from: NodeId, report: HealthReport) -> bool {
        let peer = self.peers.entry(from).or_insert_with(|| Peer::new(now));
        // The peer was silent because it was down. That says nothing about this member's links.
        if report.uptime() < now.since(peer.echoed) {
            *peer = Peer::new(now);
            self.suspicion.take_if(|suspicion| suspicion.peer == from);
        }
        // One incident can close both directions, and must count once. So the peer's count matters again only after it
        // has echoed a report from after the last break at this end.
        let has_count_grown = peer.report.is_some_and(|previous| report.breaks > previous.breaks);
        if has_count_grown && peer.echoed > peer.disconnected_at {
            peer.has_new_break = true;
            peer.reported_break_at = Some(now);
        }
        // An echo from the future belongs to a run of this member before its machine restarted.
        if peer.echoed < report.echo() && report.echo() <= now {
            peer.echoed = report.echo();
            peer.last_contact = now;
        }
        let previous = peer.report.replace(report);
        report.suspect().is_some() && report.suspect() != previous.and_then(|previous| previous.suspect())
    }

    pub(super) fn on_link_down(&mut self, now: Nanos, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            // The incident that the peer has just reported may close this direction a moment later.
            let has_counted = peer.reported_break_at.take().is_some_and(|at| now.since(at) <= SAME_ACCIDENT);
            peer.has_new_break |= !has_counted;
            peer.report = None;
            peer.has_disconnected = true;
            peer.disconnected_at = now;
            peer.breaks = peer.breaks.saturating_add(1);
            peer.fitness = Fitness::Unfit;
        }
    }

    /// The log has begun a write whose largest entry has this size.
    pub(super) fn allow_for_entry(&mut self, now: Nanos, bytes: usize) {
        let allowance = Nanos::from_millis(bytes as u64 * 1_000 / WRITE_BYTES_PER_S_MIN);
        if allowance >= TICK {
            self.large_writes.push(LargeWrite { allowance, due_at: now.after(allowance) });
        }
    }

    /// The state machine is in the middle of this entry.
    pub(super) fn on_long_entry(&mut self, now: Nanos, group: GroupId, index: Index) {
        self.long_entry.take_if(|entry| entry.group != group || entry.index != index);
        let new = LongEntry { group, index, started_at: now, applied_by: BTreeSet::new(), due_at: None };
        if self.long_entry.get_or_insert(new).due_at.is_none_or(|due_at| now <= due_at) {
            self.long_entry_at = now;
        }
    }

    /// Takes this tick's samples, and decides this member's condition. `voters` are those of group 0, and `hosts` the
    /// members that vote in `busiest`.
    fn tick(&mut self, now: Nanos, voters: &BTreeSet<NodeId>, hosts: &[NodeId]) {
        // A tick that comes late, after a pause, accounts for all that were missed.
        let ticks = now.since(self.ticked_at).0 / TICK.0;
        self.ticked_at = now;
        let unit = self.unit;
        self.peers.retain(|node, peer| peer.report.is_some() || voters.contains(node) || !peer.is_gone(now, unit));

        let durable_before = now.since(self.writes.lag(now));
        self.large_writes.retain(|write| write.due_at >= durable_before);
        let wait = self.without_large_entries(now, Backlog::wait);
        let lag = self.without_large_entries(now, Backlog::lag);
        // No sample exceeds `unit`, so that the average recovers in a fixed time.
        self.local.add(wait.min(self.unit), ticks);
        for peer in self.peers.values_mut() {
            peer.sample(now, self.unit, ticks);
        }
        let links = self.of_majority(voters, |peer| peer.link.0).unwrap_or(self.unit);
        let was_high = self.is_delay_high();
        // The average alone takes seconds to show a disk that hangs, if the peers' disks are not fast.
        let hanging = wait.since(self.unit);
        // A sync that completes ends that wait, although the writes behind it have waited almost as long.
        let overdue = hanging.max(lag.since(percent(self.unit, LAG_PERCENT)));
        self.delay = self.local.0.after(overdue).min(self.unit).max(links);
        // The peers may have been paused too, which only their next reports will show.
        if ticks > 1 && !was_high {
            self.resumed_at = now;
        }

        let is_slow = self.is_much_slower(now, voters) && !self.is_as_slow_as(now, hosts);
        if is_slow {
            self.slow_at = Some(now);
        }
        self.condition = match self.slow_at {
            _ if is_slow && self.writes.wait(now) >= percent(self.unit, STALLED_PERCENT) => Condition::Stalled,
            _ if is_slow => Condition::Slow,
            Some(at) if now.since(at) < RECOVERY => Condition::Recovering,
            _ => Condition::Healthy,
        };
    }

    /// The higher `measure` of the two backlogs, without the part that large entries explain (rule 7).
    fn without_large_entries(&self, now: Nanos, measure: fn(&Backlog, Nanos) -> Nanos) -> Nanos {
        let allowance = self.large_writes.iter().map(|write| write.allowance).max().unwrap_or_default();
        let writes = measure(&self.writes, now).since(allowance);
        let applies = measure(&self.applies, now).min(now.since(self.long_entry_at));
        writes.max(applies)
    }

    /// Whether the delay is high, and a majority of the voters has a fraction of it.
    fn is_much_slower(&self, now: Nanos, voters: &BTreeSet<NodeId>) -> bool {
        let peers = voters.iter().filter_map(|voter| self.peers.get(voter));
        let current = peers.filter(|peer| peer.echoed >= self.resumed_at);
        let reports = current.filter_map(|peer| peer.recent_report(now, self.unit));
        let faster = reports.filter(|report| report.delay_ns <= self.delay.0 / SLOW_FACTOR).count();
        self.is_delay_high() && 2 * faster > voters.len()
    }

    /// Whether a majority of `hosts`, which do the same work as this member, has a similar delay. The work is then the
    /// cause, and the other members are only faster because they are idle.
    fn is_as_slow_as(&self, now: Nanos, hosts: &[NodeId]) -> bool {
        let reports = hosts.iter().filter_map(|host| self.peers.get(host)?.recent_report(now, self.unit));
        let similar = reports.filter(|report| report.delay_ns > self.delay.0 / SLOW_FACTOR).count();
        similar > 0 && 2 * (similar + 1) > hosts.len()
    }

    /// Updates `busiest`, and returns it.
    fn find_busiest(&mut self) -> Option<GroupId> {
        let work = self.writes.0.iter().chain(&self.applies.0).filter(|(group, _)| is_data_group(**group));
        let oldest = work.min_by_key(|(_, outstanding)| outstanding.since).map(|(group, _)| *group);
        let has_waited = self.local.0 >= percent(self.unit, SLOW_PERCENT / 2);
        self.busiest = if has_waited { oldest.or(self.busiest) } else { oldest };
        self.busiest
    }

    fn is_delay_high(&self) -> bool {
        self.delay >= percent(self.unit, SLOW_PERCENT)
    }

    /// Rates each peer. Returns whether any rating has changed.
    fn rate_peers(&mut self, now: Nanos, statuses: &Peers) -> bool {
        let uptime = now.since(self.started_at);
        let suspect = self.suspect();
        let mut has_changed = false;
        for (node, peer) in &mut self.peers {
            let is_short_of_memory = statuses.get(*node).is_some_and(|status| status.memory() != MemoryLevel::Ample);
            let fitness = match peer.recent_report(now, self.unit) {
                None => Fitness::Unfit,
                Some(report) if report.condition() >= Condition::Slow => Fitness::Unfit,
                Some(report) if report.condition() == Condition::Recovering => Fitness::OnProbation,
                Some(report) if has_just_started(report.uptime(), uptime) => Fitness::OnProbation,
                Some(_) if suspect == Some(*node) || is_short_of_memory => Fitness::OnProbation,
                Some(_) => Fitness::Fit,
            };
            has_changed |= std::mem::replace(&mut peer.fitness, fitness) != fitness;
        }
        has_changed
    }

    /// Whether this member has just started, compared with `peer`.
    fn is_newer_than(&self, now: Nanos, peer: NodeId) -> bool {
        let report = self.peers.get(&peer).and_then(|peer| peer.report);
        report.is_some_and(|report| has_just_started(now.since(self.started_at), report.uptime()))
    }

    /// Whether `peer` may take over from this member because this one is slow or new.
    ///
    /// Leading may be what makes a member slow. If those that have just recovered took over, the leadership would keep
    /// rotating. So they take over only from a leader whose disk hangs.
    fn may_succeed(&self, now: Nanos, peer: NodeId) -> bool {
        let report = self.peers.get(&peer).and_then(|peer| peer.report);
        let is_recovering = report.is_some_and(|report| report.condition() == Condition::Recovering);
        !is_recovering || self.writes.wait(now) >= percent(self.unit, HANGING_PERCENT)
    }

    fn local_wait(&self, now: Nanos) -> Nanos {
        self.writes.wait(now).max(self.applies.wait(now))
    }

    fn local_lag(&self, now: Nanos) -> Nanos {
        self.writes.lag(now).max(self.applies.lag(now))
    }

    /// For how long this member has made no progress with its log, its entries or a majority of the voters.
    fn stall_duration(&self, now: Nanos, voters: &BTreeSet<NodeId>) -> Nanos {
        let silence = self.of_majority(voters, |peer| now.since(peer.last_contact).since(TICK));
        self.local_wait(now).max(silence.unwrap_or_default())
    }

    /// The lowest wait that covers a majority of the voters. This member waits no time for itself. `None` if too few
    /// voters have ever reported.
    fn of_majority(&self, voters: &BTreeSet<NodeId>, wait: impl Fn(&Peer) -> Nanos) -> Option<Nanos> {
        let wait_for =
            |voter: &NodeId| if *voter == self.node { Some(Nanos::ZERO) } else { self.peers.get(voter).map(&wait) };
        let mut waits: Vec<_> = voters.iter().filter_map(wait_for).collect();
        waits.sort_unstable();
        waits.get(voters.len() / 2).copied()
    }

    pub(super) fn report_for(&self, now: Nanos, peer: NodeId) -> HealthReport {
        let peer = self.peers.get(&peer);
        HealthReport {
            sent_at_ns: now.0,
            echo_ns: peer.and_then(|peer| peer.report).map_or(0, |report| report.sent_at_ns),
            uptime_ns: now.since(self.started_at).0,
            delay_ns: self.delay.0,
            condition: self.condition.into(),
            suspect_disk: self.suspect().map(|node| node.0),
            breaks: peer.map_or(0, |peer| peer.breaks),
        }
    }
}

impl Replicator {
    /// Runs the tick, if it is due.
    pub(super) fn review_health(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        if now < self.health.next_tick() {
            return;
        }
        let voters = self.first_voters();
        let before = self.health.condition;
        let hosts = self.health.find_busiest().map(|group| self.hosts_of(group)).unwrap_or_default();
        self.health.tick(now, &voters, &hosts);
        let after = self.health.condition;
        if before != after {
            log_change(before, self.health.status(now));
        }
        self.review_following(turn);
        self.review_suspicion(now, &voters);
        self.expire_statuses(turn);
        self.review_digests(turn);
        self.step_clocks(turn, ToClock::Review);
        self.broadcast_status(turn);
        self.publish_stuck(turn);
        self.publish_slow(turn);

        // The first part of a stall always counts. Otherwise no lease would ever expire on disks that are all slow.
        let excused = self.health.stall_duration(now, &voters).since(STALL_MIN);
        if excused > Nanos::ZERO {
            turn.queues.state.push_back(ToState::Stalled { since: now.since(excused) });
        }

        let has_changed = self.health.rate_peers(now, &self.peers);
        if has_changed && self.slots.len() > 1 {
            self.placement.review_soon(now);
        }

        // A transfer whose request is lost stops its group until its deadline. So on flapping links, it waits for the
        // moment in which a report has just arrived.
        let may_transfer = after >= Condition::Slow || now.since(self.health.started_at) < PROBATION;
        let has_good_links = self.health.of_majority(&voters, |peer| peer.trouble) == Some(Nanos::ZERO);
        self.health.transfers_on_report = may_transfer && !has_good_links;
        if may_transfer && has_good_links {
            self.transfer_all_if_unfit(turn);
        }
    }

    fn publish_slow(&mut self, turn: &mut Turn<'_>) {
        let slow: Vec<_> = self.health.members_at_least(Condition::Slow).collect();
        if slow != self.health.published_slow {
            self.health.published_slow.clone_from(&slow);
            turn.output(Output::Slow(slow));
        }
    }

    /// The voters of group 0.
    fn first_voters(&self) -> BTreeSet<NodeId> {
        self.views().next().map(|(_, view)| view.config.voters).unwrap_or_default()
    }

    /// The members that vote in the group.
    pub(super) fn hosts_of(&self, group: GroupId) -> Vec<NodeId> {
        let Some(slot) = self.slots.get(&group) else { return Vec::new() };
        slot.replica.view().config.voters.iter().filter_map(|voter| slot.aliases.disk_of(*voter)).collect()
    }

    pub(super) fn on_health_report(&mut self, turn: &mut Turn<'_>, from: NodeId, report: HealthReport) {
        let has_new_suspicion = self.health.on_report(turn.now, from, report);
        if has_new_suspicion {
            let before = self.health.suspect();
            self.review_suspicion(turn.now, &self.first_voters());
            if self.health.suspect() != before {
                self.broadcast_status(turn);
            }
        }
        if std::mem::take(&mut self.health.transfers_on_report) {
            self.transfer_all_if_unfit(turn);
        }
    }

    /// Compares a peer's progress with this member's long entry (rule 7).
    pub(super) fn on_peer_progress(&mut self, now: Nanos, from: NodeId, replicas: &[ReplicaProgress]) {
        let Some(entry) = self.health.long_entry.as_mut().filter(|entry| entry.due_at.is_none()) else { return };
        let Some(slot) = self.slots.get(&entry.group) else { return };
        if replicas.iter().any(|replica| replica.group == entry.group.0 && replica.applied >= entry.index.0) {
            entry.applied_by.insert(from);
        }
        let has_applied = |voter| slot.aliases.disk_of(voter).is_some_and(|disk| entry.applied_by.contains(&disk));
        if slot.replica.view().config.is_commit_quorum(has_applied) {
            entry.on_applied_by_quorum(now, self.health.unit);
        }
    }

    fn transfer_all_if_unfit(&mut self, turn: &mut Turn<'_>) {
        let led = self.slots.iter().filter(|(_, slot)| slot.role.leads()).map(|(group, _)| *group);
        for group in Vec::from_iter(led) {
            self.transfer_if_unfit(turn, group);
        }
    }

    /// Takes the next step to transfer the leadership of a group, if rule 2 requires that.
    fn transfer_if_unfit(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let Some(to) = self.healthier_voter(turn.now, group) else { return };
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if slot.handover.is_some() {
            // The handover may wait for an entry that this member cannot apply.
            if self.health.local_lag(turn.now) >= percent(self.health.unit, HANDOVER_WAIT_PERCENT) {
                let epoch = slot.role.epoch.0;
                self.on_handed_over(turn, group, epoch, Some(to));
            }
            return;
        }
        if slot.unfit_transfer_at.is_some_and(|at| turn.now < at) {
            return;
        }
        // A transfer that fails rejects proposals until its deadline, so the group gets as long again to work.
        let retry_at = turn.now.after(Nanos(2 * self.factory.config.election_max.0));
        let has_failed = slot.unfit_transfer_at.replace(retry_at).is_some();
        if has_failed && self.health.condition == Condition::Stalled {
            // A transfer needs the disk if the successor lacks entries that are no longer in memory. An election does not.
            self.input(turn, group, Input::Admin { id: UNTRACKED, op: AdminOp::StepDown });
        } else {
            self.transfer(turn, group, to);
        }
    }

    /// The replica that should lead instead of this member's. `None` unless those that are healthier are a quorum.
    fn healthier_voter(&mut self, now: Nanos, group: GroupId) -> Option<NodeId> {
        let ReplicaSlot { replica, aliases, is_returning, .. } = self.slots.get(&group)?;
        let is_slow = self.health.condition >= Condition::Slow;
        if !is_slow && !is_returning {
            return None;
        }
        let is_better_off = |disk: NodeId| {
            self.health.fitness(disk) < Fitness::Unfit && (is_slow || self.health.is_newer_than(now, disk))
        };
        let config = replica.view().config;
        let is_available = |voter| aliases.disk_of(voter).is_some_and(is_better_off);
        if !config.is_election_quorum(is_available) || !config.is_commit_quorum(is_available) {
            return None;
        }

        let may_succeed = |disk| is_better_off(disk) && self.health.may_succeed(now, disk) && self.may_lead(disk);
        let voters = config.voters.iter().filter_map(|voter| Some((*voter, aliases.disk_of(*voter)?)));
        let candidates: Vec<_> = voters.filter(|(_, disk)| may_succeed(*disk)).collect();
        // Equal candidates are chosen at random, which spreads the groups over them.
        let best = candidates.into_iter().min_by_key(|(voter, disk)| {
            let penalty = self.peers.priority_penalty(*disk);
            (self.health.fitness(*disk), penalty, Reverse(replica.matched(*voter)), self.rng.draw())
        });
        best.map(|(voter, _)| voter)
    }
}

impl Peer {
    fn new(now: Nanos) -> Self {
        Self {
            report: None,
            echoed: now,
            last_contact: now,
            has_disconnected: false,
            disconnected_at: Nanos::ZERO,
            breaks: 0,
            reported_break_at: None,
            has_new_break: false,
            link: Average::default(),
            is_failing: false,
            trouble: Nanos::ZERO,
            fitness: Fitness::Unfit,
        }
    }

    /// Takes a tick's sample of the link.
    fn sample(&mut self, now: Nanos, unit: Nanos, ticks: u64) {
        let age = now.since(self.echoed);
        // A report waits up to a tick for its echo, and the echo up to a tick for this sample.
        let wait = age.since(Nanos(2 * TICK.0));
        // A link that closes loses its frames, however soon it reconnects.
        let has_disconnected = std::mem::take(&mut self.has_disconnected);
        self.link.add(if has_disconnected { unit } else { wait.min(unit) }, ticks);

        let has_new_break = std::mem::take(&mut self.has_new_break);
        let has_broken = has_new_break || has_disconnected;
        self.is_failing = has_broken || self.report.is_none() || age > percent(unit, LATE_PERCENT);
        let trouble = match self.report {
            None if now.since(self.disconnected_at) >= unit => unit,
            // An outage that is too short for an election counts as one break. Otherwise it would evict a leader whose
            // links have just come back.
            None if !has_broken => self.trouble,
            _ if self.is_failing => self.trouble.after(TICK),
            _ => self.trouble.since(TROUBLE_DECAY),
        };
        // One break can be a one-off. Another so soon after a failure shows a bad link, and load does not cause it.
        let is_repeated = has_new_break && self.trouble > Nanos::ZERO;
        let penalty = if is_repeated { percent(unit, BREAK_PERCENT) } else { Nanos::ZERO };
        self.trouble = trouble.after(penalty).min(unit);
    }

    /// Whether its link fails now, or has just failed. A single break counts for about a second.
    fn has_recent_trouble(&self) -> bool {
        self.has_disconnected || self.has_new_break || self.trouble > Nanos::ZERO
    }

    /// Whether it has been silent for so long that it leads nothing.
    fn is_gone(&self, now: Nanos, unit: Nanos) -> bool {
        now.since(self.echoed) > percent(unit, GONE_PERCENT)
    }

    /// Whether it suspects `suspect`, and could help to replace it.
    fn suspects(&self, suspect: NodeId) -> bool {
        let report = self.report.filter(|report| !self.is_failing && report.condition() != Condition::Stalled);
        report.is_some_and(|report| report.suspect() == Some(suspect))
    }

    /// The last report, unless it may be old. The time of its arrival proves nothing, because it may have waited.
    fn recent_report(&self, now: Nanos, unit: Nanos) -> Option<HealthReport> {
        self.report.filter(|_| now.since(self.echoed) <= percent(unit, RECENT_PERCENT))
    }
}

impl Backlog {
    /// The group has begun all work up to `number`.
    pub(super) fn begin(&mut self, now: Nanos, group: GroupId, number: u64) {
        let first = Outstanding { timed: number, since: now, oldest_at: now, next_at: None, last: number };
        let outstanding = self.0.entry(group).or_insert(first);
        outstanding.last = number;
        if number > outstanding.timed {
            outstanding.next_at.get_or_insert(now);
        }
    }

    /// The group has completed all work up to `number`.
    pub(super) fn complete(&mut self, now: Nanos, group: GroupId, number: u64) {
        let Some(outstanding) = self.0.get_mut(&group) else { return };
        if number >= outstanding.last {
            self.0.remove(&group);
        } else if number >= outstanding.timed {
            outstanding.timed = outstanding.last;
            outstanding.since = now;
            outstanding.oldest_at = outstanding.next_at.take().unwrap_or(now);
        }
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    /// How long the oldest timed work has waited.
    fn wait(&self, now: Nanos) -> Nanos {
        self.0.values().map(|outstanding| now.since(outstanding.since)).max().unwrap_or_default()
    }

    /// An upper bound for the age of outstanding work. Unlike `wait`, it includes the time spent behind earlier work.
    fn lag(&self, now: Nanos) -> Nanos {
        self.0.values().map(|outstanding| now.since(outstanding.oldest_at)).max().unwrap_or_default()
    }
}

impl LongEntry {
    fn on_applied_by_quorum(&mut self, now: Nanos, unit: Nanos) {
        // The quorum may have begun earlier than this member, so a very short time proves nothing.
        let quorum_time = now.since(self.started_at).max(unit);
        self.due_at = Some(self.started_at.after(Nanos(SLOW_FACTOR * quorum_time.0)));
    }
}

impl Average {
    /// Adds the same sample for each of `ticks`.
    fn add(&mut self, sample: Nanos, ticks: u64) {
        let weight = ticks.min(AVERAGE_TICKS);
        self.0 = Nanos((self.0.0 * (AVERAGE_TICKS - weight) + sample.0 * weight) / AVERAGE_TICKS);
    }
}

/// Whether a member with this `uptime` is new compared with another. If all have started together, none is.
fn has_just_started(uptime: Nanos, other_uptime: Nanos) -> bool {
    uptime < PROBATION && uptime.0 < other_uptime.0 / 2
}

const fn percent(unit: Nanos, percent: u64) -> Nanos {
    Nanos(unit.0 / 100 * percent)
}

fn log_change(before: Condition, Health { condition, delay_ms, log_wait_ms }: Health) {
    match condition {
        Condition::Stalled => {
            tracing::error!(log_wait_ms, "disk writes are stalled; redirecting clients to other members");
        }
        Condition::Slow if before < Condition::Slow => tracing::warn!(
            delay_ms,
            log_wait_ms,
            "this member is much slower than the others, and is transferring its leaderships; check its disk, CPU and network, and look for a long-running command"
        ),
        Condition::Slow => tracing::info!("disk writes resumed"),
        Condition::Recovering => tracing::info!("this member is no longer slower than the others"),
        Condition::Healthy => tracing::info!("this member may lead again"),
    }
}

/// The time between two samples, and between two reports.
pub(super) const TICK: Nanos = Nanos::from_millis(250);
/// A healthy disk writes a large entry at least this fast.
const WRITE_BYTES_PER_S_MIN: u64 = 16 << 20;
/// A sample makes up one part in this many of the average.
const AVERAGE_TICKS: u64 = 16;
/// A delay is high from this value on: by default 100 ms. A disk that hangs gets there in a second, and
/// one whose syncs take 300 ms in about four.
const SLOW_PERCENT: u64 = 10;
/// A slow member's delay is at least this many times that of a majority.
const SLOW_FACTOR: u64 = 4;
/// A slow member transfers leadership even to a recovering one once a write has waited this long.
const HANGING_PERCENT: u64 = 100;
/// A slow member is stalled once a write has waited this long. It has transferred its leaderships by then.
const STALLED_PERCENT: u64 = 200;
/// The handover before a transfer is cut short once this member has waited this long for its log or entries.
const HANDOVER_WAIT_PERCENT: u64 = 125;
/// The age of outstanding work adds to the delay beyond this. With less, disks that are equally slow but out of step
/// would differ enough to make one member slow.
const LAG_PERCENT: u64 = 150;
/// A report counts for this long from the sending of the one that it echoes.
const RECENT_PERCENT: u64 = 250;
/// An echo is late at this age. By default that allows for a round trip of 250 ms.
const LATE_PERCENT: u64 = 75;
/// A peer counts as dead once its echo has this age.
const GONE_PERCENT: u64 = 400;
/// What a repeated break of its link adds to a peer's `trouble`.
const BREAK_PERCENT: u64 = 50;
/// A break that follows the report of one in the other direction this closely has the same cause.
const SAME_ACCIDENT: Nanos = Nanos(2 * TICK.0);
/// What a tick with a working link subtracts from a peer's `trouble`.
const TROUBLE_DECAY: Nanos = Nanos(TICK.0 / 4);
/// How long a member that was slow is given no leadership.
const RECOVERY: Nanos = Nanos::from_secs(30);
/// How long a member that has started is given no leadership.
const PROBATION: Nanos = Nanos::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::FIRST_GROUP;

    /// A report that echoes one of this moment.
    fn report(now: Nanos, delay: Nanos) -> HealthReport {
        HealthReport { echo_ns: now.0, uptime_ns: now.0, delay_ns: delay.0, ..HealthReport::default() }
    }

    /// The condition of member 1 of seven after a write has waited for a second. It hosts a group with members 2 and 3,
    /// which report `host_delay`. The others are idle.
    fn condition_beside(host_delay: Nanos) -> Condition {
        let voters: BTreeSet<_> = (1..=7).map(NodeId).collect();
        let hosts = [1, 2, 3].map(NodeId);
        let mut now = Nanos::from_secs(1);
        let mut monitor = HealthMonitor::new(NodeId(1), now, Nanos::from_secs(1));
        monitor.writes.begin(now, FIRST_GROUP, 1);
        for _ in 0..4 {
            now = now.after(TICK);
            for peer in (2..=7).map(NodeId) {
                let delay = if hosts.contains(&peer) { host_delay } else { Nanos::ZERO };
                monitor.on_report(now, peer, report(now, delay));
            }
            monitor.tick(now, &voters, &hosts);
        }
        monitor.condition
    }

    /// Lets member 1 of three tick with idle peers. Returns whether it has ever been slow.
    fn is_slow_within(monitor: &mut HealthMonitor, seconds: u64) -> bool {
        let voters: BTreeSet<_> = (1..=3).map(NodeId).collect();
        for _ in 0..4 * seconds {
            let now = monitor.next_tick();
            for peer in [2, 3].map(NodeId) {
                monitor.on_report(now, peer, report(now, Nanos::ZERO));
            }
            monitor.tick(now, &voters, &[]);
        }
        monitor.slow_at.is_some()
    }

    fn writing_a_large_entry() -> HealthMonitor {
        let mut monitor = HealthMonitor::new(NodeId(1), Nanos::ZERO, Nanos::from_secs(1));
        monitor.writes.begin(Nanos::ZERO, FIRST_GROUP, 1);
        monitor.allow_for_entry(Nanos::ZERO, 64 << 20);
        monitor
    }

    #[test]
    fn a_large_entry_may_take_seconds_to_write_but_not_forever() {
        let mut monitor = writing_a_large_entry();
        assert!(!is_slow_within(&mut monitor, 4));
        assert!(is_slow_within(&mut monitor, 1));
    }

    #[test]
    fn a_large_entry_excuses_no_later_write() {
        let mut monitor = writing_a_large_entry();
        monitor.writes.complete(Nanos::ZERO, FIRST_GROUP, 1);
        assert!(!is_slow_within(&mut monitor, 5));
        monitor.writes.begin(monitor.ticked_at, FIRST_GROUP, 2);
        assert!(is_slow_within(&mut monitor, 1));
    }

    #[test]
    fn smaller_entries_do_not_prolong_the_allowance_of_a_large_one() {
        let mut monitor = writing_a_large_entry();
        for write in 1..=2 {
            assert!(!is_slow_within(&mut monitor, 3));
            let now = monitor.ticked_at;
            monitor.writes.complete(now, FIRST_GROUP, write);
            monitor.writes.begin(now, FIRST_GROUP, write + 1);
            monitor.allow_for_entry(now, 4 << 20);
        }
        assert!(is_slow_within(&mut monitor, 3));
    }

    #[test]
    fn a_long_entry_counts_once_it_has_taken_four_times_as_long_as_at_a_quorum() {
        let secs = Nanos::from_secs;
        let mut monitor = HealthMonitor::new(NodeId(1), Nanos::ZERO, secs(1));
        monitor.applies.begin(Nanos::ZERO, FIRST_GROUP, 1);
        for second in 0..=25 {
            let now = secs(second);
            monitor.on_long_entry(now, FIRST_GROUP, Index(1));
            if second == 5 {
                monitor.long_entry.as_mut().unwrap().on_applied_by_quorum(now, secs(1));
            }
            assert_eq!(monitor.without_large_entries(now, Backlog::wait), now.since(secs(20)));
        }
    }

    #[test]
    fn entries_that_wait_without_a_long_one_make_a_member_slow() {
        let mut monitor = HealthMonitor::new(NodeId(1), Nanos::ZERO, Nanos::from_secs(1));
        monitor.applies.begin(Nanos::ZERO, FIRST_GROUP, 1);
        assert!(is_slow_within(&mut monitor, 3));
    }

    #[test]
    fn equally_slow_hosts_are_not_slow_beside_idle_members() {
        assert_eq!(condition_beside(Nanos::from_millis(100)), Condition::Healthy);
        assert_eq!(condition_beside(Nanos::ZERO), Condition::Slow);
    }
}
