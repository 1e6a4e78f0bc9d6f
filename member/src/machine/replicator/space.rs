//! Handles full disks and full memory. Nothing here is replicated, because a full member cannot write its log.
//!
//! Each member has a [`DiskLevel`], from `Ample` over `Low`, `Tight` and `Full` to `Stuck`. From the levels of a
//! group's voters follows the level of its quorum, by which the frontend rejects writes.
//!
//! The levels of the peers come from their statuses, so a shortage ends by itself, and a dead member stops nothing.
//!
//! 1. Writes are rejected only if the connected voters that have free space are not a quorum. A data group is judged by
//!    its own voters, and not by those of group 0.
//! 2. A full member transfers its leaderships to members that have free space.
//! 3. A member whose log is stuck ignores the replicas of its peers, as if it were cut off. So it cannot remain a leader,
//!    its memory stays bounded, and the others keep no more entries for it than for a stopped member.
//! 4. A member without space for its snapshot counts as stuck too, but keeps listening, so that it is offered another.
//! 5. A member that is [short of memory](crate::limits::memory) stops the writes that add data only in the groups that it leads,
//!    or whose quorum needs it. In the others it keeps applying entries, because only a deletion among them can end its
//!    shortage. Once its reserve is exhausted, it falls behind in those, as in rule 3.
//! 6. Such a member transfers a leadership to one whose budget fits what it uses. A leader's buffers move with the
//!    leadership, which would keep rotating among equal members. But its shortage may come from a data group that the
//!    other does not host. It is then enough that the other is not short.
//!
//! `Low` and `Tight` come from the measured free space. `Full` means that a write has failed for lack of space, and
//! `Stuck` that the log has completed no write for a second on such a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_consensus::{Input, Wake};
use triune_storage::DiskSpace;
use triune_transport::{GroupId, Nanos, NodeId};

use super::{ReplicaSlot, Replicator};
use crate::api::{Condition, DiskLevel, FIRST_GROUP, MemoryLevel, Output, ResourcePressure, Status};
use crate::limits::memory::{MemoryBudget, MemoryUse};
use crate::machine::peer_status::Availability;
use crate::machine::queues::{Shortage, ToFrontend, Turn};

/// This member's disk and memory, and what it has concluded from those of all members.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The free space below which the disk is `Low`, up to a quarter of its size.
    free_bytes_min: u64,
    /// The level according to the last measurement of the free space.
    measured: DiskLevel,
    /// The free space above `Low` in that measurement.
    measured_spare_bytes: Option<u64>,
    /// The log or a store file has found the disk full.
    is_full: bool,
    /// The disk is too full for a snapshot that this member needs.
    snapshot_rejected: bool,
    /// Since when the log of a full disk has had writes and completed none.
    pub(super) waiting_since: Option<Nanos>,
    /// The levels of this member and of group 0's quorum, as last sent to the frontend.
    pub(super) pressure: ResourcePressure,
    /// The data groups that are short of disk space or memory, as last sent to the frontend.
    short_groups: BTreeMap<GroupId, Shortage>,
    /// The members that are stuck, as last sent to the host.
    pub(super) stuck: Vec<NodeId>,
    pub(super) review_at: Option<Nanos>,
    /// The earliest time for the next leadership transfer. A transfer delays proposals, so a failed one waits.
    transfer_at: Nanos,
    /// The last measurement of this member's memory.
    pub(super) memory: Option<MemoryUse>,
    is_short_of_memory: bool,
    /// Whether it is short, and has used up its reserve too.
    is_memory_exhausted: bool,
    /// The groups that reject new data because they need this member (rule 5).
    pub(super) blocked_groups: BTreeSet<GroupId>,
    /// The other groups, while the memory is exhausted. This member falls behind in them.
    pub(super) ignored_groups: BTreeSet<GroupId>,
}

impl Space {
    pub(super) fn new(free_bytes_min: u64) -> Self {
        Self { free_bytes_min, ..Self::default() }
    }

    /// Handles a measurement of the disk. Returns the bytes that can be written before it is low.
    pub(super) fn on_measured(&mut self, now: Nanos, DiskSpace { total, free }: DiskSpace) -> u64 {
        let low = self.free_bytes_min.min(total / 4);
        // Hysteresis: a level is left only with some more free space than it was entered with. Otherwise it could
        // change with every segment of the log.
        let is_below = |bytes: u64, level: DiskLevel| {
            let margin = if self.measured >= level { bytes / 16 } else { 0 };
            free < bytes + margin
        };
        let level = if is_below((low / 2).min(TIGHT_BYTES_MAX), DiskLevel::Tight) {
            DiskLevel::Tight
        } else if is_below(low, DiskLevel::Low) {
            DiskLevel::Low
        } else {
            DiskLevel::Ample
        };
        if self.measured != level {
            self.measured = level;
            self.review_at = Some(now);
        }
        let spare_bytes = free.saturating_sub(low);
        self.measured_spare_bytes = Some(spare_bytes);
        spare_bytes
    }

    /// The space that groups may take. There is none while the disk is full, or after it has rejected a snapshot.
    pub(super) fn spare_bytes(&self) -> Option<u64> {
        if self.pressure.own >= DiskLevel::Full { Some(0) } else { self.measured_spare_bytes }
    }

    /// The memory that groups may take. There is none during a shortage.
    pub(super) fn spare_memory_bytes(&self) -> Option<u64> {
        self.memory.map(|used| if self.is_short_of_memory { 0 } else { used.spare_bytes() })
    }

    pub(super) const fn set_full(&mut self, now: Nanos, is_full: bool) {
        self.is_full = is_full;
        self.review_at = Some(now);
    }

    pub(super) const fn set_snapshot_rejected(&mut self, now: Nanos, rejected: bool) {
        self.snapshot_rejected = rejected;
        self.review_at = Some(now);
    }

    pub(super) fn falls_behind(&self) -> bool {
        self.pressure.falls_behind()
    }

    /// Whether the frames of the peers' replicas are dropped. They are while this member is stuck (rule 3), unless it
    /// only lacks the space for a snapshot (rule 4).
    pub(super) fn ignores_replicas(&self) -> bool {
        let awaits_snapshot = self.snapshot_rejected && self.waiting_since.is_none();
        self.pressure.own_memory == MemoryLevel::Stuck || (self.pressure.falls_behind() && !awaits_snapshot)
    }

    /// Whether this member falls behind in `group` for lack of memory, even if other groups need it (rule 5).
    pub(super) fn ignores_group(&self, group: GroupId) -> bool {
        self.ignored_groups.contains(&group)
    }

    pub(super) fn report(&self, status: &mut Status) {
        status.pressure = self.pressure;
        status.memory = self.memory;
        if let Some(memory) = self.memory {
            memory.record(&mut status.usage);
        }
    }
}

impl Replicator {
    pub(super) fn on_memory_measured(&mut self, turn: &mut Turn<'_>, used: MemoryUse) {
        let space = &mut self.space;
        let is_short = used.is_short(space.is_short_of_memory);
        let has_changed = is_short != space.is_short_of_memory;
        space.memory = Some(used);
        space.is_short_of_memory = is_short;
        space.is_memory_exhausted = is_short && used.is_exhausted(space.is_memory_exhausted);
        if let Some(bytes) = space.spare_memory_bytes() {
            turn.queues.frontend.push_back(ToFrontend::SpareMemory(self.node, bytes));
        }
        if has_changed {
            log_memory_change(is_short, used);
        }
        if has_changed || is_short {
            space.review_at = Some(turn.now);
        }
    }

    /// Runs after a change, and then regularly while any member is short of space.
    pub(super) fn review_space(&mut self, turn: &mut Turn<'_>) {
        if self.space.review_at.is_none_or(|at| turn.now < at) {
            return;
        }
        self.space.review_at = None;
        let before = self.space.pressure;
        // The groups' shortages depend on this member's own levels, so those come first.
        self.space.pressure.own = self.own_level(turn.now);
        self.review_blocked_groups(turn);
        self.space.pressure.own_memory = self.own_memory_level();
        let first = self.slots.get(&FIRST_GROUP).map(|slot| self.shortage_of(FIRST_GROUP, slot)).unwrap_or_default();
        self.space.pressure.quorum = first.disk;
        self.space.pressure.lacks_memory = first.lacks_memory;
        let pressure = self.space.pressure;
        self.publish_short_groups(turn);
        if before != pressure {
            log_change(before, pressure);
            turn.queues.frontend.push_back(ToFrontend::ResourcePressure(pressure));
            self.review_following(turn);
        }
        self.publish_stuck(turn);

        if turn.now >= self.space.transfer_at {
            self.transfer_if_full(turn);
        }
        let is_short = |it: Availability| it.disk() != DiskLevel::Ample || it.memory() != MemoryLevel::Ample;
        if self.availabilities().any(|(_, availability)| is_short(availability)) {
            self.space.review_at = Some(turn.now.after(REVIEW_EVERY));
        }
    }

    /// Lists this member, and the peers that are not silent.
    fn availabilities(&self) -> impl Iterator<Item = (NodeId, Availability)> {
        self.peers.iter().chain([(self.node, self.availability_of(self.node))])
    }

    fn publish_short_groups(&mut self, turn: &mut Turn<'_>) {
        let groups = self.data_slots().map(|(group, slot)| (*group, self.shortage_of(*group, slot)));
        let short_groups: BTreeMap<_, _> = groups.filter(|(_, shortage)| *shortage != Shortage::default()).collect();
        if short_groups != self.space.short_groups {
            self.space.short_groups.clone_from(&short_groups);
            turn.queues.frontend.push_back(ToFrontend::ShortGroups(short_groups));
        }
    }

    /// Reports to the host which members fall behind, for lack of disk space or memory, or because their disks hang.
    pub(super) fn publish_stuck(&mut self, turn: &mut Turn<'_>) {
        let full = self.availabilities().filter(|(_, availability)| availability.is_stuck()).map(|(node, _)| node);
        let stuck =
            Vec::from_iter(full.chain(self.health.members_at_least(Condition::Stalled)).collect::<BTreeSet<_>>());
        if stuck != self.space.stuck {
            self.space.stuck.clone_from(&stuck);
            turn.output(Output::Stuck(stuck));
        }
    }

    /// Returns this member's level, and records since when its log has been waiting.
    fn own_level(&mut self, now: Nanos) -> DiskLevel {
        let space = &mut self.space;
        let is_waiting = space.is_full && self.slots.values().any(|slot| slot.synced < slot.written);
        if is_waiting {
            space.waiting_since.get_or_insert(now);
        } else {
            space.waiting_since = None;
        }
        match space.waiting_since {
            Some(since) if now >= since.after(STUCK_AFTER) => DiskLevel::Stuck,
            _ if space.snapshot_rejected => DiskLevel::Stuck,
            _ if space.is_full => DiskLevel::Full,
            _ => space.measured,
        }
    }

    /// Applies rule 5 to this member.
    fn review_blocked_groups(&mut self, turn: &mut Turn<'_>) {
        let needing =
            self.slots.iter().filter(|(group, slot)| self.space.is_short_of_memory && self.is_needed_in(**group, slot));
        let mut groups: BTreeSet<_> = needing.map(|(group, _)| *group).collect();
        // A leader finds its moves and the decisions of transactions in its own replica of group 0, so it must follow that.
        if self.space.is_memory_exhausted && self.slots.values().any(|slot| slot.role.leads()) {
            groups.insert(FIRST_GROUP);
        }
        if !groups.is_subset(&self.space.blocked_groups) {
            tracing::warn!(
                ?groups,
                "these groups reject new data, because they need this member and it is short of memory"
            );
        }
        let ignored = self.slots.keys().filter(|group| self.space.is_memory_exhausted && !groups.contains(group));
        self.space.ignored_groups = ignored.copied().collect();
        self.space.blocked_groups = groups;

        // The shared heartbeats still arrive, so a quiescent follower would sleep on while its leader continues without
        // it. Nothing would then make it catch up after the shortage.
        for group in self.space.ignored_groups.clone() {
            if let Some(leader) = self.slots.get(&group).filter(|slot| slot.quiescent).and_then(|slot| slot.role.leader)
            {
                self.input_about(turn, group, leader, |peer| Input::Wake(Wake::Silent(peer)));
            }
        }
    }

    fn own_memory_level(&self) -> MemoryLevel {
        if !self.space.is_short_of_memory {
            MemoryLevel::Ample
        } else if !self.space.blocked_groups.is_empty() {
            MemoryLevel::Blocking
        } else if self.space.is_memory_exhausted {
            MemoryLevel::Stuck
        } else {
            MemoryLevel::Short
        }
    }

    /// Whether this member leads the group, or votes in it while the peers that can stand in for it are not a quorum.
    fn is_needed_in(&self, group: GroupId, slot: &ReplicaSlot) -> bool {
        let level = if self.space.ignores_group(group) { MemoryLevel::Stuck } else { MemoryLevel::Short };
        let config = slot.replica.view().config;
        let can_stand_in = |replica| {
            let peer = slot.aliases.disk_of(replica).filter(|disk| *disk != self.node);
            peer.is_some_and(|peer| self.peers.can_stand_in(peer, level))
        };
        let votes = config.is_voter(slot.aliases.own().unwrap_or(self.node));
        slot.role.leads() || (votes && !config.is_commit_quorum(can_stand_in))
    }

    fn shortage_of(&self, group: GroupId, slot: &ReplicaSlot) -> Shortage {
        let lacks_memory = self.space.blocked_groups.contains(&group) || self.peers.blocks(group);
        Shortage { disk: self.quorum_level(slot), lacks_memory }
    }

    /// Returns the level by which a group rejects writes: `Ample`, `Low` or `Full`.
    ///
    /// Disks of equal size fill up at almost the same time. So once one is full, those that are tight no longer count.
    /// Otherwise the first would use up its log's reserve, and could not apply the deletions that free its disk.
    fn quorum_level(&self, slot: &ReplicaSlot) -> DiskLevel {
        let config = slot.replica.view().config;
        let disk = |replica| slot.aliases.disk_of(replica).unwrap_or(replica);
        let level_of = |replica| self.availability_of(disk(replica)).disk();
        let is_up = |replica| self.is_connected(disk(replica));
        let has_quorum_below = |level| config.is_commit_quorum(|node| is_up(node) && level_of(node) < level);
        let worst = config.voters.iter().copied().map(level_of).max().unwrap_or_default();
        if worst >= DiskLevel::Full && !has_quorum_below(DiskLevel::Tight) {
            DiskLevel::Full
        } else if worst >= DiskLevel::Low && !has_quorum_below(DiskLevel::Low) {
            DiskLevel::Low
        } else {
            DiskLevel::Ample
        }
    }

    /// Applies rules 2 and 6.
    fn transfer_if_full(&mut self, turn: &mut Turn<'_>) {
        let Space { pressure, snapshot_rejected, memory, .. } = self.space;
        // If the quorum is full too, another leader would be no better.
        if (pressure.own == DiskLevel::Full || snapshot_rejected) && pressure.quorum < DiskLevel::Full {
            self.transfer_leaderships(turn, |_, peer| peer.disk() < DiskLevel::Tight);
        } else if let Some(used) = memory.filter(|_| pressure.is_short_of_memory()) {
            let table = Arc::clone(&self.placement.table);
            let own = self.node;
            self.transfer_leaderships(turn, |disk, peer| {
                let hosts_other_data = table.data_rows().any(|(_, row)| row.names(own) && !row.names(disk));
                let stays_ample = used.fits(MemoryBudget(peer.memory_budget_bytes)) || hosts_other_data;
                peer.memory() == MemoryLevel::Ample && stays_ample
            });
        }
    }

    /// Transfers each leadership of this member to a voter that `has_space`.
    fn transfer_leaderships(&mut self, turn: &mut Turn<'_>, has_space: impl Fn(NodeId, Availability) -> bool) {
        let led: Vec<_> = self.slots.iter().filter(|(_, slot)| slot.role.leads()).map(|(group, _)| *group).collect();
        for group in led {
            let Some(slot) = self.slots.get(&group) else { continue };
            let is_healthy =
                |disk| self.may_lead(disk) && self.peers.get(disk).is_some_and(|peer| has_space(disk, peer));
            let peers = slot.replica.view().config.voters.into_iter();
            let peers: Vec<_> =
                peers.filter(|replica| slot.aliases.disk_of(*replica).is_some_and(is_healthy)).collect();
            let fitness = |replica| slot.aliases.disk_of(replica).map(|disk| self.health.fitness(disk));
            // At random among equals, so that a peer that lags is not chosen every time.
            let Some(to) = peers.into_iter().min_by_key(|replica| (fitness(*replica), self.rng.draw())) else {
                continue;
            };
            self.space.transfer_at = turn.now.after(Nanos(2 * self.factory.config.election_max.0));
            self.transfer(turn, group, to);
        }
    }
}

fn log_change(before: ResourcePressure, now: ResourcePressure) {
    match now.own {
        level if level == before.own => {}
        DiskLevel::Ample => tracing::info!("this member has enough disk space again"),
        _ if now.own < before.own => {}
        DiskLevel::Low | DiskLevel::Tight => tracing::warn!("this member's disk is almost full"),
        DiskLevel::Full => tracing::warn!("this member's disk is full; free some space"),
        DiskLevel::Stuck => tracing::error!("this member's disk is full, and it will fall behind until it has space"),
    }
    match now.quorum {
        level if level == before.quorum => {}
        DiskLevel::Ample => tracing::info!("a quorum has enough disk space again: accepting all writes"),
        DiskLevel::Low => tracing::warn!("too many disks are almost full: rejecting writes that need spare space"),
        _ => tracing::error!("too many disks are full: rejecting writes that add data"),
    }
    if now.own_memory == MemoryLevel::Stuck && before.own_memory != MemoryLevel::Stuck {
        tracing::error!("this member exhausted its memory budget, and will fall behind; restart it with more memory");
    }
    match (before.lacks_memory, now.lacks_memory) {
        (false, true) => tracing::error!("a member is near its memory budget: rejecting writes that add data"),
        (true, false) => tracing::info!("the leaders and a quorum have enough memory: accepting writes that add data"),
        _ => {}
    }
}

fn log_memory_change(is_short: bool, MemoryUse { budget, allocated_bytes, resident_bytes }: MemoryUse) {
    let budget_bytes = budget.0;
    if is_short {
        tracing::warn!(
            allocated_bytes,
            resident_bytes,
            budget_bytes,
            "this member is near its memory budget; delete data, or give it more memory"
        );
    } else {
        tracing::info!(allocated_bytes, resident_bytes, budget_bytes, "this member has enough memory again");
    }
}

const REVIEW_EVERY: Nanos = Nanos::from_millis(250);
/// How long a full log may wait before it is stuck. That is enough for a flush to free a segment, and for a transfer.
const STUCK_AFTER: Nanos = Nanos::from_secs(1);
/// The most free space that counts as tight. It is more than the changes that can wait for a flush.
const TIGHT_BYTES_MAX: u64 = 256 << 20;
