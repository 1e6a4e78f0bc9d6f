//! Fault injection: which faults occur, when, and how many concurrently. The simulation executes each [`Fault`].
//!
//! A [`Swarm`] is one seed's choice of fault classes and their strengths. A fixed mix would hide the bugs that need one
//! fault in isolation. [`Chaos`] draws faults from a swarm over time, but only those that a cluster can survive. When
//! it is finished, all nodes or a random quorum recover, and the system must then make progress: that is the liveness
//! phase. The nodes that recover are its core.
//!
//! 1. At most a minority of the nodes is corrupt at a time, from a flipped bit, a misdirected write, a failed sync or a
//!    lost disk. A node counts as corrupt until [`Chaos::repaired`].
//! 2. A temporary fault (pause, clog, full disk, crash) is scheduled together with the event that ends it.
//! 3. The draws depend only on the seed and on the times that are passed in.
//!
//! Source: Groce et al., "Swarm testing" (ISSTA 2012). The limit on corruption and the final phase follow TigerBeetle's
//! simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use triune_transport::{Nanos, NodeId};

use crate::{EventQueue, NetConfig, Ppm, Rng, Topology};

/// A kind of fault that a seed has on or off.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum FaultClass {
    /// Lost frames. In a network with sessions, whose links behave like TCP connections, a loss breaks the link.
    Loss,
    /// Frames delivered twice (networks without sessions).
    Duplication,
    /// Frames overtaken (networks without sessions).
    Reordering,
    /// Whole, one-way and partial partitions.
    Partition,
    /// Links that hold frames for a while.
    Clog,
    /// Processes killed; the page cache stays.
    Kill,
    /// Power cuts: unsynced writes lost, torn, reordered.
    PowerLoss,
    /// Simultaneous power loss on all members.
    PowerLossOfAll,
    /// A node whose links lose many frames for a while.
    LossyLinks,
    /// A node whose links go down and up several times.
    FlappingLinks,
    /// Paused processes.
    Pause,
    /// Slow syncs.
    SlowDisk,
    /// One disk that hangs, or is very slow, for a while.
    DegradedDisk,
    /// Bits flipped on the platter.
    BitFlip,
    /// Writes that land elsewhere.
    Misdirected,
    /// EIO on sync.
    SyncError,
    /// EIO on write.
    WriteError,
    /// EIO on read.
    ReadError,
    /// Disks that fill up for a while.
    NoSpace,
    /// Disks replaced by blank ones.
    LostDisk,
    /// Clocks that run fast or slow.
    Drift,
    /// Wall clocks that jump.
    WallJump,
}

impl FaultClass {
    /// Every class.
    pub const ALL: [Self; 22] = [
        Self::Loss,
        Self::Duplication,
        Self::Reordering,
        Self::Partition,
        Self::Clog,
        Self::Kill,
        Self::PowerLoss,
        Self::PowerLossOfAll,
        Self::LossyLinks,
        Self::FlappingLinks,
        Self::Pause,
        Self::SlowDisk,
        Self::DegradedDisk,
        Self::BitFlip,
        Self::Misdirected,
        Self::SyncError,
        Self::WriteError,
        Self::ReadError,
        Self::NoSpace,
        Self::LostDisk,
        Self::Drift,
        Self::WallJump,
    ];

    /// Whether a fault of this class may destroy durable data, so that its node counts as corrupt.
    pub(crate) const fn corrupts(self) -> bool {
        matches!(self, Self::BitFlip | Self::Misdirected | Self::SyncError | Self::LostDisk)
    }

    /// Whether faults of this class are single events. The other classes are rates of the network or the disk.
    const fn is_event(self) -> bool {
        !matches!(self, Self::Loss | Self::Duplication | Self::Reordering | Self::SlowDisk)
    }
}

/// The fault classes that are on for one seed, each with a strength of up to [`Ppm::ALWAYS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swarm {
    classes: BTreeMap<FaultClass, Ppm>,
    /// The mean gap between fault events.
    pub gap_mean: Nanos,
}

impl Swarm {
    /// No faults at all.
    pub const fn calm() -> Self {
        Self { classes: BTreeMap::new(), gap_mean: Nanos::MAX }
    }

    /// Exactly these classes, at full strength.
    pub fn of(classes: &[FaultClass], gap_mean: Nanos) -> Self {
        Self { classes: classes.iter().map(|class| (*class, Ppm::ALWAYS)).collect(), gap_mean }
    }

    /// Draws a mix of `allowed`: each class is on with probability one half, with a strength of its own. The mean gap
    /// between events is drawn from half of `gap_mean` to twice that.
    pub fn draw(rng: &mut Rng, allowed: &[FaultClass], gap_mean: Nanos) -> Self {
        let mut classes = BTreeMap::new();
        for class in allowed {
            let is_on = rng.coin();
            // The strength is drawn even for a class that is off, so that one class's coin shifts no later draw.
            let strength = Ppm(rng.range(50_000, 1_000_000) as u32);
            if is_on {
                classes.insert(*class, strength);
            }
        }
        Self { classes, gap_mean: rng.span(Nanos(gap_mean.0 / 2), Nanos(gap_mean.0.saturating_mul(2))) }
    }

    /// The strength of a class; 0 when it is off.
    pub fn strength(&self, class: FaultClass) -> Ppm {
        self.classes.get(&class).copied().unwrap_or(Ppm::NEVER)
    }

    /// A network with sessions and this swarm's rates. At full strength, it loses 1 % of the frames.
    pub fn session_net(&self) -> NetConfig {
        NetConfig { sessions: true, loss: self.rate(FaultClass::Loss, Ppm(10_000)), ..self.datagram_net() }
    }

    /// A network without sessions and with this swarm's rates. At full strength, it loses 20 % of the frames,
    /// duplicates 20 % and reorders 30 %.
    pub fn datagram_net(&self) -> NetConfig {
        NetConfig {
            sessions: false,
            loss: self.rate(FaultClass::Loss, Ppm(200_000)),
            duplication: self.rate(FaultClass::Duplication, Ppm(200_000)),
            reorder: self.rate(FaultClass::Reordering, Ppm(300_000)),
            ..NetConfig::default()
        }
    }

    /// Scales `max` by the strength of `class`.
    fn rate(&self, class: FaultClass, max: Ppm) -> Ppm {
        Ppm((u64::from(self.strength(class).0) * u64::from(max.0) / 1_000_000) as u32)
    }

    /// The mean time of a disk sync: 200 µs, or up to 50 ms where slow disks are on.
    pub fn sync_mean(&self) -> Nanos {
        let slow = u64::from(self.strength(FaultClass::SlowDisk).0) * 50;
        Nanos::from_micros(200).after(Nanos(slow))
    }
}

impl fmt::Display for Swarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "swarm")?;
        for (class, strength) in &self.classes {
            write!(f, " {class:?}:{}%", strength.0 / 10_000)?;
        }
        if self.classes.is_empty() { write!(f, " calm") } else { write!(f, " gap:{}ms", self.gap_mean.as_millis()) }
    }
}

/// A fault, or the end of one, for the simulation to execute.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Fault {
    /// The process dies; what it wrote stays in the page cache (`SimDisk::kill`).
    Kill(NodeId),
    /// Power fails (`SimDisk::crash`).
    PowerLoss(NodeId),
    /// A dead node starts again. A live one is not affected.
    Start(NodeId),
    /// The process is paused: it takes no input until [`Fault::Resume`].
    Pause(NodeId),
    /// A paused process continues.
    Resume(NodeId),
    /// Partitions the network (`Net::apply`).
    Partition(Topology),
    /// Removes all partitions, clogs and per-node loss (`Net::heal`).
    Heal,
    /// Frames of one direction wait (`Net::clog`).
    Clog { from: NodeId, to: NodeId, until: Nanos },
    /// The node's links lose this share of their frames (`Net::lose_frames`).
    LoseFrames { node: NodeId, loss: Ppm, until: Nanos },
    /// Each sync of the node's disk takes `delay` longer, but ends by `until`. With [`Nanos::MAX`], the disk hangs.
    DelayDisk { node: NodeId, delay: Nanos, until: Nanos },
    /// A bit flips on the platter (`SimDisk::flip_random`).
    FlipBit(NodeId),
    /// The next write lands elsewhere (`SimDisk::misdirect_next`).
    Misdirect(NodeId),
    /// The next sync fails (`SimDisk::fail_nth`).
    FailSync(NodeId),
    /// The next write fails.
    FailWrite(NodeId),
    /// The next read fails.
    FailRead(NodeId),
    /// The disk is full (`SimDisk::set_capacity` with what is used).
    Fill(NodeId),
    /// The node's disk has space again. This ends a `Fill`.
    FreeSpace(NodeId),
    /// The node dies, and its disk is replaced by a blank one.
    LoseDisk(NodeId),
    /// The node's clock drifts by this many ppm from now on (`Clock::set_drift`).
    Drift(NodeId, i32),
    /// The node's wall clock jumps by this many ms (`Clock::jump_wall`).
    JumpWall(NodeId, i64),
}

/// The schedule of faults for one seed.
#[derive(Clone, Debug)]
pub struct Chaos {
    swarm: Swarm,
    members: Vec<NodeId>,
    rng: Rng,
    events: EventQueue<Scheduled>,
    /// The nodes that may have lost durable data, and are not repaired yet.
    corrupt: BTreeSet<NodeId>,
    drawn: u64,
}

/// An event in the queue of `Chaos`.
#[derive(Clone, Debug)]
enum Scheduled {
    /// Time to draw a new fault.
    Draw,
    /// A fault that an earlier draw has scheduled, usually to end its own.
    Fault(Fault),
}

impl Chaos {
    /// Begins to draw faults for `members` at the time `now`.
    pub fn new(swarm: Swarm, members: &[NodeId], now: Nanos, seed: &Rng) -> Self {
        let mut chaos = Self {
            swarm,
            members: members.to_vec(),
            rng: seed.fork("chaos"),
            events: EventQueue::new(),
            corrupt: BTreeSet::new(),
            drawn: 0,
        };
        chaos.schedule_draw(now);
        chaos
    }

    /// The fault classes that are on.
    pub const fn swarm(&self) -> &Swarm {
        &self.swarm
    }

    /// When [`Chaos::next`] returns the next fault; `None` when no event class is on.
    pub fn next_at(&self) -> Option<Nanos> {
        self.events.peek_at()
    }

    /// Returns a fault that is due by `now`. Call it until it returns `None`.
    pub fn next(&mut self, now: Nanos) -> Option<Fault> {
        while let Some((at, scheduled)) = self.events.pop_until(now) {
            match scheduled {
                Scheduled::Fault(fault) => return Some(fault),
                Scheduled::Draw => {
                    self.schedule_draw(at);
                    if let Some(fault) = self.draw(at) {
                        self.drawn += 1;
                        return Some(fault);
                    }
                }
            }
        }
        None
    }

    /// The number of faults injected, excluding recovery events.
    pub const fn drawn(&self) -> u64 {
        self.drawn
    }

    /// Reports that a node's disk was repaired or replaced, so that another can be corrupted.
    pub fn repaired(&mut self, node: NodeId) {
        self.corrupt.remove(&node);
    }

    /// Updates the member list that limits disk corruption.
    pub fn set_members(&mut self, members: &[NodeId]) {
        self.members = members.to_vec();
        self.corrupt.retain(|node| members.contains(node));
    }

    /// Ends fault injection and returns the actions that start the liveness phase. With `core`, only those nodes
    /// recover, and the others lose power permanently. With `None`, all recover.
    pub fn finish(&mut self, core: Option<&BTreeSet<NodeId>>) -> Vec<Fault> {
        self.events = EventQueue::new();
        self.swarm = Swarm::calm();
        let mut faults = vec![Fault::Heal];
        for node in &self.members {
            if core.is_none_or(|core| core.contains(node)) {
                faults.extend([
                    Fault::FreeSpace(*node),
                    Fault::Drift(*node, 0),
                    Fault::Resume(*node),
                    Fault::Start(*node),
                ]);
            } else {
                faults.push(Fault::PowerLoss(*node));
            }
        }
        faults
    }

    /// A random quorum for the liveness phase: intact members first, then others, `quorum` in all.
    pub fn draw_core(&mut self, quorum: usize) -> BTreeSet<NodeId> {
        let mut order = self.members.clone();
        self.rng.shuffle(&mut order);
        order.sort_by_key(|node| self.corrupt.contains(node));
        order.into_iter().take(quorum).collect()
    }

    /// Schedules the next draw after a random gap, unless no class has events.
    fn schedule_draw(&mut self, now: Nanos) {
        if self.swarm.classes.keys().any(|class| class.is_event()) {
            let gap = self.rng.exponential(self.swarm.gap_mean);
            self.events.push(now.after(gap), Scheduled::Draw);
        }
    }

    /// Draws a class and a node. Returns `None` if the class's strength or the limit on corruption forbids the fault.
    fn draw(&mut self, now: Nanos) -> Option<Fault> {
        let classes: Vec<_> = self.swarm.classes.iter().filter(|(class, _)| class.is_event()).collect();
        let (&class, &strength) = *self.rng.pick(&classes)?;
        if !self.rng.chance(strength) {
            return None;
        }
        let node = *self.rng.pick(&self.members)?;
        if class.corrupts() && !self.may_corrupt(node) {
            return None;
        }
        // A temporary fault lasts 10 ms, and on average a second longer.
        let ends_at = now.after(Nanos::from_millis(10)).after(self.rng.exponential(Nanos::from_secs(1)));
        if class.corrupts() {
            self.corrupt.insert(node);
        }
        self.make(class, node, now, ends_at)
    }

    /// Builds a fault of `class`, and schedules its end for `ends_at` if it has one.
    fn make(&mut self, class: FaultClass, node: NodeId, now: Nanos, ends_at: Nanos) -> Option<Fault> {
        // Degradation takes time to detect, so it lasts longer than the other faults.
        let degraded_until = now.after(Nanos(3 * ends_at.since(now).0).min(Nanos::from_secs(5)));
        let (fault, undo) = match class {
            FaultClass::Loss | FaultClass::Duplication | FaultClass::Reordering | FaultClass::SlowDisk => return None,
            FaultClass::Partition => {
                (Fault::Partition(Topology::draw(&mut self.rng, &self.members)?), Some(Fault::Heal))
            }
            FaultClass::Clog => {
                let others: Vec<_> = self.members.iter().copied().filter(|peer| *peer != node).collect();
                (Fault::Clog { from: node, to: *self.rng.pick(&others)?, until: ends_at }, None)
            }
            FaultClass::LossyLinks => {
                let loss = Ppm(self.rng.range(20_000, 300_000) as u32);
                (Fault::LoseFrames { node, loss, until: degraded_until }, None)
            }
            FaultClass::FlappingLinks => {
                let mut at = now;
                while at < degraded_until {
                    at = at.after(self.rng.exponential(Nanos::from_millis(300)));
                    self.events.push(at, Scheduled::Fault(Fault::Heal));
                    at = at.after(self.rng.exponential(Nanos::from_millis(300)));
                    self.events.push(at, Scheduled::Fault(Fault::Partition(Topology::Isolate(node))));
                }
                self.events.push(at.after(Nanos::from_millis(10)), Scheduled::Fault(Fault::Heal));
                (Fault::Partition(Topology::Isolate(node)), None)
            }
            FaultClass::DegradedDisk => {
                let slow = self.rng.span(Nanos::from_millis(100), Nanos::from_secs(1));
                let delay = if self.rng.coin() { Nanos::MAX } else { slow };
                (Fault::DelayDisk { node, delay, until: degraded_until }, None)
            }
            FaultClass::Kill => (Fault::Kill(node), Some(Fault::Start(node))),
            FaultClass::PowerLoss => (Fault::PowerLoss(node), Some(Fault::Start(node))),
            FaultClass::PowerLossOfAll => {
                for member in self.members.clone() {
                    if member != node {
                        self.events.push(now, Scheduled::Fault(Fault::PowerLoss(member)));
                        let start = ends_at.after(self.rng.exponential(Nanos::from_millis(200)));
                        self.events.push(start, Scheduled::Fault(Fault::Start(member)));
                    }
                }
                (Fault::PowerLoss(node), Some(Fault::Start(node)))
            }
            FaultClass::Pause => (Fault::Pause(node), Some(Fault::Resume(node))),
            FaultClass::BitFlip => (Fault::FlipBit(node), None),
            FaultClass::Misdirected => (Fault::Misdirect(node), None),
            // A node may stop after an I/O error, so a start follows. It has no effect on a node that still runs.
            FaultClass::SyncError => (Fault::FailSync(node), Some(Fault::Start(node))),
            FaultClass::WriteError => (Fault::FailWrite(node), Some(Fault::Start(node))),
            FaultClass::ReadError => (Fault::FailRead(node), Some(Fault::Start(node))),
            FaultClass::NoSpace => (Fault::Fill(node), Some(Fault::FreeSpace(node))),
            FaultClass::LostDisk => (Fault::LoseDisk(node), Some(Fault::Start(node))),
            // Up to 0.1 % fast or slow, and a jump of up to an hour in either direction.
            FaultClass::Drift => (Fault::Drift(node, self.rng.range(0, 2_000) as i32 - 1_000), None),
            FaultClass::WallJump => (Fault::JumpWall(node, self.rng.range(0, 7_200_000) as i64 - 3_600_000), None),
        };
        if let Some(undo) = undo {
            self.events.push(ends_at, Scheduled::Fault(undo));
        }
        Some(fault)
    }

    /// Whether the corrupt nodes would still be a minority with `node` among them.
    fn may_corrupt(&self, node: NodeId) -> bool {
        let others = self.corrupt.iter().filter(|corrupt| **corrupt != node).count();
        others < self.members.len().saturating_sub(1) / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn faults(swarm: Swarm, seed: u64) -> Vec<(Nanos, Fault)> {
        let mut chaos = Chaos::new(swarm, &MEMBERS, Nanos::ZERO, &Rng::new(seed));
        let mut all = Vec::new();
        while all.len() < 500 {
            let Some(at) = chaos.next_at() else { break };
            while let Some(fault) = chaos.next(at) {
                assert!(chaos.corrupt.len() <= 1, "a minority of three");
                if all.len() % 50 == 49 {
                    chaos.corrupt.clone().into_iter().for_each(|node| chaos.repaired(node));
                }
                all.push((at, fault));
            }
        }
        all
    }

    #[test]
    fn every_event_class_is_drawn_and_at_most_a_minority_is_corrupted() {
        let swarm = Swarm::of(&FaultClass::ALL, Nanos::from_millis(100));
        let kinds: BTreeSet<_> = (0..5)
            .flat_map(|seed| faults(swarm.clone(), seed))
            .map(|(_, fault)| format!("{fault:?}").split(['(', ' ']).next().unwrap().to_owned())
            .collect();
        assert_eq!(kinds.len(), 20, "{kinds:?}");
    }

    #[test]
    fn a_lone_member_is_never_corrupted() {
        let swarm = Swarm::of(&[FaultClass::BitFlip, FaultClass::LostDisk], Nanos::from_millis(1));
        let mut chaos = Chaos::new(swarm, &MEMBERS[..1], Nanos::ZERO, &Rng::new(1));
        assert_eq!(chaos.next(Nanos::from_secs(10)), None);
        assert_eq!(chaos.drawn(), 0);
    }

    #[test]
    fn whatever_stops_starts_again() {
        let swarm = Swarm::of(&[FaultClass::Kill, FaultClass::PowerLossOfAll], Nanos::from_secs(5));
        let mut down = BTreeSet::new();
        for (_, fault) in faults(swarm, 3) {
            match fault {
                Fault::Kill(node) | Fault::PowerLoss(node) => down.insert(node),
                Fault::Start(node) => down.remove(&node),
                other => panic!("{other:?} was not on"),
            };
        }
        assert!(down.len() <= 3);
        let mut chaos = Chaos::new(Swarm::calm(), &MEMBERS, Nanos::ZERO, &Rng::new(3));
        assert_eq!(chaos.next_at(), None);
        let core = chaos.draw_core(2);
        let plan = chaos.finish(Some(&core));
        assert_eq!(plan.iter().filter(|f| matches!(f, Fault::Start(n) if core.contains(n))).count(), 2);
        assert_eq!(plan.iter().filter(|f| matches!(f, Fault::PowerLoss(n) if !core.contains(n))).count(), 1);
    }

    #[test]
    fn a_swarm_differs_by_seed_and_prints_itself() {
        let draw = |seed| Swarm::draw(&mut Rng::new(seed), &FaultClass::ALL, Nanos::from_millis(500));
        assert_eq!(draw(1), draw(1));
        let texts: BTreeSet<_> = (0..20).map(|seed| draw(seed).to_string()).collect();
        assert_eq!(texts.len(), 20);
        assert_eq!(Swarm::calm().to_string(), "swarm calm");
        let on = (0..1_000).filter(|seed| draw(*seed).strength(FaultClass::BitFlip) != Ppm::NEVER).count();
        assert!((450..550).contains(&on), "{on}");
        let lossy = Swarm::of(&[FaultClass::Loss], Nanos::from_secs(1));
        assert_eq!(lossy.session_net().loss, Ppm(10_000));
        assert_eq!(lossy.datagram_net().loss, Ppm(200_000));
    }
}
