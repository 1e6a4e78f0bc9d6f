//! The simulated protocols and variants, and their fault models.

use clap::ValueEnum;
use triune_sim::{FaultClass, NetConfig, Rng, Swarm};
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{Config, Heuristic, Outcome, Presumption, Role};

/// What is simulated. The names are part of what a seed means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Two-phase commit without a presumption; each seed draws the optimizations
    PresumedNothing,
    /// Two-phase commit in which a transaction without a record has aborted; also called `two-phase`
    #[value(alias = "two-phase")]
    PresumedAbort,
    /// Two-phase commit in which a transaction without a record has committed
    PresumedCommit,
    /// Presumed abort, with automatic and manual heuristic decisions
    Heuristics,
    /// Three-phase commit under its own assumptions: sites fail by stopping, nothing is lost, delays are bounded
    ThreePhase,
    /// Enhanced three-phase commit, which uses quorums
    E3pc,
    /// Paxos Commit
    PaxosCommit,
    /// Paxos Commit in which the acceptors notify the participants directly
    FasterPaxosCommit,
}

/// Events that must occur over many seeds, in every protocol.
const ALWAYS: [&str; 11] = [
    "commits",
    "aborts",
    "votes against",
    "read-only votes",
    "duplicate ids answered",
    "restarts",
    "power losses",
    "crashes that lose writes",
    "recovered",
    "messages doubled",
    "messages overtaken",
];

/// Events that must occur with all faults enabled.
const FAULTS: [&str; 10] = [
    "in doubt",
    "in doubt after a restart",
    "failed syncs",
    "writes to a full disk",
    "pauses",
    "partitions",
    "messages lost",
    "resources that hang",
    "seeds on the real log",
    "blocked while the coordinator is down",
];

/// Events that must occur in two-phase commit.
const SHORTCUTS: [&str; 2] = ["last agents that commit", "one-phase commits"];

/// Events that must occur with heuristics.
const HEURISTICS: [&str; 5] = [
    "heuristics",
    "resolved manually",
    "damage reported",
    "mixed by heuristics, and reported",
    "mixed by heuristics, and heard of by the coordinator",
];

/// Events that must occur over many seeds of `kind`.
pub fn sometimes(kind: Kind) -> Vec<&'static str> {
    let mut names = ALWAYS.to_vec();
    if kind != Kind::ThreePhase {
        names.extend(FAULTS);
    }
    if kind.is_two_phase() {
        names.extend(SHORTCUTS);
    }
    if kind == Kind::Heuristics {
        names.extend(HEURISTICS);
    }
    names
}

const CLASSES: [FaultClass; 14] = [
    FaultClass::Loss,
    FaultClass::Duplication,
    FaultClass::Reordering,
    FaultClass::Partition,
    FaultClass::Clog,
    FaultClass::Kill,
    FaultClass::PowerLoss,
    FaultClass::PowerLossOfAll,
    FaultClass::Pause,
    FaultClass::SlowDisk,
    FaultClass::SyncError,
    FaultClass::WriteError,
    FaultClass::NoSpace,
    FaultClass::Drift,
];

/// Sites stop; disks and messages may be slow, within bounds.
const FAIL_STOP: [FaultClass; 6] = [
    FaultClass::Kill,
    FaultClass::PowerLoss,
    FaultClass::PowerLossOfAll,
    FaultClass::SlowDisk,
    FaultClass::Duplication,
    FaultClass::Reordering,
];

/// A kind's fault model.
pub(super) struct Traits {
    pub(super) classes: &'static [FaultClass],
    pub(super) is_two_phase: bool,
    pub(super) heuristics: bool,
    pub(super) resources_fail: bool,
    pub(super) disks_fail: bool,
    /// Whether live sites may time out.
    pub(super) is_hasty: bool,
    pub(super) participants_min: u64,
    /// No sync takes longer.
    pub(super) sync_max: Nanos,
}

impl Kind {
    pub const fn is_two_phase(self) -> bool {
        matches!(self, Self::PresumedNothing | Self::PresumedAbort | Self::PresumedCommit | Self::Heuristics)
    }

    const fn is_paxos(self) -> bool {
        matches!(self, Self::PaxosCommit | Self::FasterPaxosCommit)
    }

    pub(super) fn traits(self, rng: &mut Rng) -> Traits {
        let is_stopping = self == Self::ThreePhase;
        Traits {
            classes: if is_stopping { &FAIL_STOP } else { &CLASSES },
            is_two_phase: self.is_two_phase(),
            heuristics: self == Self::Heuristics,
            resources_fail: !is_stopping && rng.coin(),
            disks_fail: !is_stopping,
            is_hasty: !is_stopping,
            participants_min: 1,
            sync_max: if is_stopping { Nanos::from_millis(60) } else { Nanos::MAX },
        }
    }

    pub(super) fn fix(self, config: &mut Config) {
        config.two_phase.presumption = match self {
            Self::PresumedNothing => Presumption::Nothing,
            Self::PresumedCommit => Presumption::Commit,
            _ => Presumption::Abort,
        };
        config.paxos.faster = self == Self::FasterPaxosCommit;
    }
}

/// What each node chooses for itself.
pub(super) fn draw_options(kind: Kind, config: &mut Config, rng: &mut Rng) {
    let options = &mut config.two_phase;
    (options.read_only, options.one_phase, options.cooperative) = (rng.coin(), rng.coin(), rng.coin());
    options.last_agent = rng.below(3) == 0;
    if kind == Kind::Heuristics && rng.coin() {
        let outcome = if rng.coin() { Outcome::Commit } else { Outcome::Abort };
        config.heuristic = Some(Heuristic { inquiries: rng.range(1, 3) as u32, outcome });
    }
}

/// The network: with sessions or without, as the swarm says; for three-phase commit nothing is lost, and what is late is
/// well within its timeouts.
pub(super) fn network(traits: &Traits, swarm: &Swarm, rng: &mut Rng) -> NetConfig {
    if traits.is_hasty {
        return if rng.below(4) == 0 { swarm.session_net() } else { swarm.datagram_net() };
    }
    let (calm, reorder_span) = (calm(traits), Nanos::from_millis(20));
    NetConfig { delay_mean: calm.delay_mean, reorder_span, ..swarm.datagram_net() }
}

pub(super) fn calm(traits: &Traits) -> NetConfig {
    NetConfig {
        sessions: false,
        delay_mean: if traits.is_hasty { Nanos::from_micros(400) } else { Nanos::from_micros(50) },
        ..NetConfig::default()
    }
}

/// The roles of each node.
pub(super) struct Layout {
    pub(super) coordinators: Vec<NodeId>,
    pub(super) participants: Vec<NodeId>,
    pub(super) acceptors: Vec<NodeId>,
    pub(super) leaders: Vec<NodeId>,
}

impl Layout {
    pub(super) fn draw(kind: Kind, rng: &mut Rng) -> Self {
        let ids = |from: u64, count: u64| (from..from + count).map(NodeId).collect::<Vec<_>>();
        let participants = ids(1, rng.range(2, 5));
        let together = rng.coin();
        let coordinators = ids(if together { 1 } else { 11 }, rng.range(1, 2));
        let (mut acceptors, mut leaders) = (Vec::new(), Vec::new());
        if kind.is_paxos() {
            let count = *rng.pick(&[1, 3, 3, 3, 5]).unwrap();
            acceptors = ids(if together && participants.len() as u64 >= count { 1 } else { 21 }, count);
            leaders = ids(if together { 1 } else { 31 }, rng.range(1, 2));
        }
        Self { coordinators, participants, acceptors, leaders }
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let lists = [&self.coordinators, &self.participants, &self.acceptors, &self.leaders];
        let mut nodes: Vec<NodeId> = lists.into_iter().flatten().copied().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    pub(super) fn roles_of(&self, node: NodeId) -> Vec<Role> {
        let roles = [
            (Role::Coordinator, &self.coordinators),
            (Role::Participant, &self.participants),
            (Role::Acceptor, &self.acceptors),
            (Role::Leader, &self.leaders),
        ];
        roles.into_iter().filter(|(_, nodes)| nodes.contains(&node)).map(|(role, _)| role).collect()
    }
}
