//! Decides what follows from full disks and full memory. Nothing here is replicated, because a full member cannot write its log.
//!
//! Each member has a [`DiskLevel`], from `Ample` over `Low`, `Tight` and `Full` to `Stuck`. From the levels of a group's
//! voters follows the level of its quorum, by which the edge refuses writes.
//!
//! A member that is short of space keeps telling its peers, so the condition ends by itself.
//!
//! 1. Writes are refused only if the connected voters that have room are not a quorum. A data group is judged by its
//!    own voters, and the global groups by those of group 0.
//! 2. A full member hands its leaderships to members that have room.
//! 3. A member whose log is stuck ignores the replicas of its peers, as if it were cut off. So it cannot remain a leader,
//!    its memory stays bounded, and the others keep no more entries for it than for a stopped member.
//! 4. A member without room for its snapshot counts as stuck too, but keeps listening, so that it is offered another.
//! 5. Writes that add data are refused while *any* replica of their group is [short of memory](crate::memory). A quorum
//!    is not enough here: each replica must apply what is committed, and would be killed for it.
//! 6. A member that was short of memory when it fell silent counts as short for some minutes. It may be restarting, and
//!    would then have to apply all that the others have accepted meanwhile.
//!
//! `Low` and `Tight` come from the measured free space. `Full` means that a write has failed for lack of space, and
//! `Stuck` that the log has completed no write for a second on such a disk. The *order machine* runs the replicas and
//! calls this file. The *edge* admits the clients' writes. A *data group* has replicas only on its voters.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::DiskSpace;
use triune_transport::{GroupId, Nanos, NodeId};

use super::{Order, ReplicaSlot};
use crate::api::{DiskLevel, FIRST_GROUP, Output, Room, Status};
use crate::ids::FIRST_DATA_GROUP;
use crate::machine::forward::Forward;
use crate::machine::queues::{Shortage, ToEdge, Turn};
use crate::memory::MemoryUse;

/// What the order machine knows about the disks and the memory of all members.
#[derive(Debug, Default)]
pub(super) struct Space {
    node: NodeId,
    /// The free space below which the disk is `Low`, up to a quarter of its size.
    free_bytes_min: u64,
    /// The level according to the last measurement of the free space.
    measured: DiskLevel,
    /// The log or a store file has found the disk full.
    is_full: bool,
    /// The disk lacks the room for a snapshot that this member needs.
    snapshot_refused: bool,
    /// Since when the log of a full disk has had writes and completed none.
    pub(super) waiting_since: Option<Nanos>,
    /// The peers that are short of space, each with the time at which its report expires.
    peers: BTreeMap<NodeId, (DiskLevel, Nanos)>,
    /// The levels of this member and of group 0's quorum, as last sent to the edge.
    pub(super) room: Room,
    /// The data groups that are short of disk space or memory, as last sent to the edge.
    short_groups: BTreeMap<GroupId, Shortage>,
    /// The members that are stuck, as last sent to the host.
    pub(super) stuck: Vec<NodeId>,
    pub(super) review_at: Option<Nanos>,
    /// The earliest time for the next leadership transfer. A transfer delays proposals, so a failed one waits.
    transfer_at: Nanos,
    /// The last measurement of this member's memory.
    memory: Option<MemoryUse>,
    is_short_of_memory: bool,
    /// Whether the peers hear of this member's memory. They do once it has caught up after its start, or is short.
    reports_memory: bool,
    /// When the peers hear of this member's memory again, even if nothing changes.
    memory_report_at: Nanos,
    /// The peers that are short of memory, each with the time at which its report expires.
    peers_short_of_memory: BTreeMap<NodeId, Nanos>,
}

impl Space {
    pub(super) fn new(node: NodeId, free_bytes_min: u64) -> Self {
        Self { node, free_bytes_min, ..Self::default() }
    }

    /// Takes a measurement of the disk. Returns the bytes that can be written before it is low.
    pub(super) fn on_measured(&mut self, now: Nanos, DiskSpace { total, free }: DiskSpace) -> u64 {
        let low = self.free_bytes_min.min(total / 4);
        // A level is left only with some more free space than it was entered with. Otherwise it could change with every
        // segment of the log.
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
        free.saturating_sub(low)
    }

    pub(super) const fn set_full(&mut self, now: Nanos, is_full: bool) {
        self.is_full = is_full;
        self.review_at = Some(now);
    }

    pub(super) const fn set_snapshot_refused(&mut self, now: Nanos, refused: bool) {
        self.snapshot_refused = refused;
        self.review_at = Some(now);
    }

    /// Whether the frames of the peers' replicas are dropped. They are while this member is stuck (rule 3), unless it
    /// only lacks the room for a snapshot (rule 4).
    pub(super) fn ignores_replicas(&self) -> bool {
        self.room.drops_behind() && (self.waiting_since.is_some() || !self.snapshot_refused)
    }

    pub(super) fn on_report(&mut self, now: Nanos, peer: NodeId, level: DiskLevel) {
        if self.level_of(peer) != level {
            self.review_at = Some(now);
        }
        if level == DiskLevel::Ample {
            self.peers.remove(&peer);
        } else {
            self.peers.insert(peer, (level, now.after(REPORT_LIFE)));
        }
    }

    pub(super) fn on_memory_report(&mut self, now: Nanos, peer: NodeId, is_short: bool) {
        let was_short = if is_short {
            self.peers_short_of_memory.insert(peer, now.after(MEMORY_REPORT_LIFE)).is_some()
        } else {
            self.peers_short_of_memory.remove(&peer).is_some()
        };
        if was_short != is_short {
            self.review_at = Some(now);
        }
    }

    pub(super) fn report(&self, status: &mut Status) {
        status.room = self.room;
        status.memory = self.memory;
        if let Some(memory) = self.memory {
            memory.record(&mut status.usage);
        }
    }

    /// Whether `member`, which may be this one, has the room to lead.
    pub(super) fn may_lead(&self, member: NodeId) -> bool {
        let level = if member == self.node { self.room.own } else { self.level_of(member) };
        level < DiskLevel::Full
    }

    fn level_of(&self, peer: NodeId) -> DiskLevel {
        self.peers.get(&peer).map_or(DiskLevel::Ample, |(level, _)| *level)
    }
}

impl Order {
    pub(super) fn on_memory_measured(&mut self, turn: &mut Turn<'_>, used: MemoryUse) {
        let space = &mut self.space;
        let is_short = used.is_short(space.is_short_of_memory);
        let has_changed = is_short != space.is_short_of_memory;
        space.memory = Some(used);
        space.is_short_of_memory = is_short;
        if has_changed {
            log_memory_change(is_short, used);
            space.review_at = Some(turn.now);
            turn.output(Output::ShortOfMemory(is_short));
        }
        // After a restart, the memory grows while the log is applied again. An earlier shortage is not over meanwhile.
        let is_applied = |slot: &ReplicaSlot| {
            let view = slot.replica.view();
            view.leader.is_some() && view.applied >= view.commit
        };
        space.reports_memory =
            space.reports_memory || is_short || self.slots.range(..FIRST_DATA_GROUP).all(|(_, slot)| is_applied(slot));
        // The report of a shortage counts for minutes (rule 6), so its end must be repeated too.
        if space.reports_memory && (has_changed || turn.now >= space.memory_report_at) {
            space.memory_report_at = turn.now.after(MEMORY_REPORT_EVERY);
            for peer in self.links.keys() {
                turn.send(*peer, FIRST_GROUP, &Forward::Memory { is_short });
            }
        }
    }

    /// Runs after a change, and then regularly while any member is short of space.
    pub(super) fn review_space(&mut self, turn: &mut Turn<'_>) {
        if self.space.review_at.is_none_or(|at| turn.now < at) {
            return;
        }
        self.space.review_at = None;
        self.space.peers.retain(|_, (_, until)| *until > turn.now);
        self.space.peers_short_of_memory.retain(|_, until| *until > turn.now);
        let own = self.own_level(turn.now);
        let first = self.slots.get(&FIRST_GROUP);
        let own_memory_is_short = self.space.is_short_of_memory;
        let room = Room {
            own,
            quorum: first.map_or(own, |slot| self.quorum_level(slot, own)),
            own_memory_is_short,
            any_memory_is_short: own_memory_is_short || first.is_some_and(|slot| self.lacks_memory(slot)),
        };
        self.publish_short_groups(turn, own);
        let before = std::mem::replace(&mut self.space.room, room);
        if before != room {
            log_change(before, room);
            turn.queues.edge.push_back(ToEdge::Room(room));
        }
        self.publish_stuck(turn);
        // The peers also get one report when the shortage has ended.
        if own.max(before.own) > DiskLevel::Ample {
            for peer in self.links.keys() {
                turn.send(*peer, FIRST_GROUP, &Forward::Disk(own));
            }
        }

        // If the quorum is full too, another leader would be no better.
        let is_full = own == DiskLevel::Full || self.space.snapshot_refused;
        if is_full && room.quorum < DiskLevel::Full && turn.now >= self.space.transfer_at {
            self.give_up_leaderships(turn);
        }
        let is_memory_short = own_memory_is_short || !self.space.peers_short_of_memory.is_empty();
        if own > DiskLevel::Ample || !self.space.peers.is_empty() || is_memory_short {
            self.space.review_at = Some(turn.now.after(REVIEW_EVERY));
        }
    }

    fn publish_short_groups(&mut self, turn: &mut Turn<'_>, own: DiskLevel) {
        let shortage = |slot| Shortage { disk: self.quorum_level(slot, own), lacks_memory: self.lacks_memory(slot) };
        let groups = self.slots.range(FIRST_DATA_GROUP..).map(|(group, slot)| (*group, shortage(slot)));
        let short_groups: BTreeMap<_, _> = groups.filter(|(_, shortage)| *shortage != Shortage::default()).collect();
        if short_groups != self.space.short_groups {
            self.space.short_groups.clone_from(&short_groups);
            turn.queues.edge.push_back(ToEdge::ShortGroups(short_groups));
        }
    }

    /// Tells the host which members cannot write their logs, because their disks are full or hang.
    pub(super) fn publish_stuck(&mut self, turn: &mut Turn<'_>) {
        let own = self.space.room.own;
        let levels = self.space.peers.iter().map(|(peer, (level, _))| (*peer, *level)).chain([(self.node, own)]);
        let full = levels.filter(|(_, level)| *level == DiskLevel::Stuck).map(|(node, _)| node);
        let stuck = Vec::from_iter(full.chain(self.health.stalled()).collect::<BTreeSet<_>>());
        if stuck != self.space.stuck {
            self.space.stuck.clone_from(&stuck);
            turn.output(Output::Stuck(stuck));
        }
    }

    /// Returns this member's level, and notes since when its log has been waiting.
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
            _ if space.snapshot_refused => DiskLevel::Stuck,
            _ if space.is_full => DiskLevel::Full,
            _ => space.measured,
        }
    }

    /// Returns the level by which a group refuses writes: `Ample`, `Low` or `Full`.
    ///
    /// Disks of equal size fill up at almost the same time. So once one is full, those that are tight no longer count.
    /// Otherwise the first would use up its log's reserve, and could not apply the deletions that free its disk.
    fn quorum_level(&self, slot: &ReplicaSlot, own: DiskLevel) -> DiskLevel {
        let config = slot.replica.view().config;
        let disk = |replica| slot.aliases.disk_of(replica).unwrap_or(replica);
        let level_of = |replica| if disk(replica) == self.node { own } else { self.space.level_of(disk(replica)) };
        let is_up = |replica| disk(replica) == self.node || self.links.contains_key(&disk(replica));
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

    /// Whether a voter or a learner of the group is short of memory (rule 5).
    fn lacks_memory(&self, slot: &ReplicaSlot) -> bool {
        let replicas = slot.replica.view().config.members();
        replicas.into_iter().map(|replica| slot.aliases.disk_of(replica).unwrap_or(replica)).any(|disk| {
            if disk == self.node {
                self.space.is_short_of_memory
            } else {
                self.space.peers_short_of_memory.contains_key(&disk)
            }
        })
    }

    /// Transfers each leadership of this member to a voter that has room (rule 2).
    fn give_up_leaderships(&mut self, turn: &mut Turn<'_>) {
        let led: Vec<_> = self.slots.iter().filter(|(_, slot)| slot.role.leads()).map(|(group, _)| *group).collect();
        for group in led {
            let Some(slot) = self.slots.get(&group) else { continue };
            let is_fit = |disk| self.links.contains_key(&disk) && self.space.level_of(disk) < DiskLevel::Tight;
            let peers = slot.replica.view().config.voters.into_iter();
            let peers = peers.filter(|replica| slot.aliases.disk_of(*replica).is_some_and(is_fit));
            let fitness = |replica| slot.aliases.disk_of(replica).map(|disk| self.health.fitness(disk));
            // At random among equals, so that a peer that lags is not chosen every time.
            let Some(to) = peers.min_by_key(|replica| (fitness(*replica), self.rng.draw())) else { continue };
            self.space.transfer_at = turn.now.after(Nanos(2 * self.factory.config.election_max.0));
            self.transfer(turn, group, to);
        }
    }
}

fn log_change(before: Room, now: Room) {
    match now.own {
        level if level == before.own => {}
        DiskLevel::Ample => tracing::info!("this member has enough disk space again"),
        _ if now.own < before.own => {}
        DiskLevel::Low | DiskLevel::Tight => tracing::warn!("this member's disk is almost full"),
        DiskLevel::Full => tracing::warn!("this member's disk is full; free some space"),
        DiskLevel::Stuck => tracing::error!("this member's disk is full, and it drops behind until it has space"),
    }
    match now.quorum {
        level if level == before.quorum => {}
        DiskLevel::Ample => tracing::info!("a quorum has enough disk space again: accepting all writes"),
        DiskLevel::Low => tracing::warn!("too many disks are almost full: refusing writes that need spare space"),
        _ => tracing::error!("too many disks are full: refusing writes that add data"),
    }
    match (before.any_memory_is_short, now.any_memory_is_short) {
        (false, true) => tracing::error!("a member is near its memory budget: refusing writes that add data"),
        (true, false) => tracing::info!("all members have enough memory again: accepting writes that add data"),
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
/// How long a peer's report counts. This matters only if the report that ends a shortage is lost, or the peer stops.
const REPORT_LIFE: Nanos = Nanos::from_secs(3);
/// Less than the second between two measurements, so that no regular one is skipped.
const MEMORY_REPORT_EVERY: Nanos = Nanos::from_millis(900);
/// How long a peer's report of a shortage of memory counts, if no other follows (rule 6).
const MEMORY_REPORT_LIFE: Nanos = Nanos::from_secs(300);
/// How long a full log may wait before it is stuck. That is enough for a flush to free a segment, and for a transfer.
const STUCK_AFTER: Nanos = Nanos::from_secs(1);
/// The most free space that counts as tight. It is more than the changes that can wait for a flush.
const TIGHT_BYTES_MAX: u64 = 256 << 20;
