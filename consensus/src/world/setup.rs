//! The random setup of a run: cluster, limits, network and faults.
//!
//! Limits are drawn from extreme values as well as the defaults, so that full windows, evicted caches and snapshots
//! occur in short runs. The order of the draws is part of what a seed means.

use triune_sim::{FaultClass, NetConfig, Ppm, Rng, Swarm};
use triune_transport::{GroupId, Nanos, NodeId};

use super::{FAULTS, Plan};
use crate::invariants::Subject;
use crate::{Config, QuorumSystem, ReadMode, Zone};

#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) voters: u64,
    /// Members started outside the configuration.
    pub(super) spares: u64,
    pub(super) swarm: Swarm,
    pub(super) net: NetConfig,
    pub(super) config: Config,
    /// The mean gap between two client requests.
    pub(super) client_mean: Nanos,
    /// The mean duration of a sync.
    pub(super) sync_mean: Nanos,
    /// Whether a snapshot takes seconds to serialize, while the replica continues.
    pub(super) slow_snapshots: bool,
    /// Whether clients request leadership transfers.
    pub(super) transfers: bool,
    /// Whether clients request leases.
    pub(super) leases: bool,
    /// Whether clients request membership changes.
    pub(super) changes: bool,
    /// Whether members get different settings.
    pub(super) varies_settings: bool,
    /// Whether messages are encoded and decoded in transit.
    pub(super) uses_codec: bool,
    pub(super) quorums: QuorumSystem,
}

/// The mean gap between faults, before it is drawn from half to twice of it.
const FAULT_GAP: Nanos = Nanos::from_millis(600);

impl Setup {
    pub(super) fn draw<S: Subject>(rng: &mut Rng, plan: &Plan) -> Self {
        let swarm = Swarm::draw(rng, plan.faults.as_deref().unwrap_or(&FAULTS), FAULT_GAP);
        let voters = one_of(rng, &[1_u64, 2, 3, 3, 3, 5]);
        // With sessions, a link delivers in order and reports a loss. Without, it loses and reorders frames silently.
        let sessions = rng.coin() || S::NEEDS_SESSIONS;
        // Milliseconds, or up to 50 ms on a slow disk.
        let sync_mean = Nanos(rng.range(100_000, 5_000_000) + u64::from(swarm.strength(FaultClass::SlowDisk).0) * 50);
        let client_mean = rng.span(Nanos::from_millis(2), Nanos::from_millis(60));
        let changes = rng.coin();
        let varies_settings = rng.below(3) == 0;
        let queue_frames_max = one_of(rng, &[4_096, 4_096, 8]);
        let uses_codec = rng.below(4) == 0;
        let batches = rng.below(4) == 0;
        let crash_hints = one_of(&mut rng.fork("hints"), &[Ppm::NEVER, Ppm(500_000), Ppm::ALWAYS, Ppm::ALWAYS]);
        let crash_hints = if plan.is_pinned { Ppm::NEVER } else { crash_hints };
        let slow_snapshots = rng.fork("snapshots").below(4) == 0 && !plan.is_pinned;
        let links = if sessions { swarm.session_net() } else { swarm.datagram_net() };
        let net = NetConfig { queue_frames_max, crash_hints, ..links };
        let mut config = draw_config(rng, plan);
        if batches && !plan.is_pinned {
            // The clients are far slower than real ones. With these values, the leader still batches most of the time.
            config.batch_after = 1;
            config.batch_delay = Nanos::from_millis(40);
        }
        S::draw(&mut config, |n| rng.below(n));
        let quorums = if S::QUORUMS { draw_quorums(rng, voters) } else { QuorumSystem::default() };
        Self {
            voters,
            spares: 2,
            swarm,
            net,
            config,
            client_mean,
            sync_mean,
            slow_snapshots,
            transfers: true,
            leases: !plan.is_pinned,
            changes,
            varies_settings,
            uses_codec,
            quorums,
        }
    }

    /// No faults, and default settings.
    pub(super) fn fault_free(voters: u64) -> Self {
        let swarm = Swarm::calm();
        Self {
            voters,
            spares: 0,
            net: swarm.session_net(),
            swarm,
            config: Config::new(GroupId(0), NodeId(1), 1),
            client_mean: Nanos::from_millis(20),
            sync_mean: Nanos::from_millis(1),
            slow_snapshots: false,
            transfers: false,
            leases: true,
            changes: false,
            varies_settings: false,
            uses_codec: false,
            quorums: QuorumSystem::default(),
        }
    }
}

/// Draws majorities for at least half of the runs, and otherwise flexible quorums, weights or two zones.
fn draw_quorums(rng: &mut Rng, voters: u64) -> QuorumSystem {
    let mut system = QuorumSystem::default();
    let ids = (1..=voters).map(NodeId);
    match rng.below(6) {
        0 => system.commit = rng.range(1, voters) as u32,
        1 => system.weights = ids.map(|id| (id, 1 + rng.below(3) as u32)).collect(),
        2 if voters > 2 => {
            system.commit_zones = 2;
            system.zones = ids.map(|id| (id, Zone(u16::from(id.0 % 2 == 0)))).collect();
        }
        _ => {}
    }
    system
}

fn draw_config(rng: &mut Rng, plan: &Plan) -> Config {
    // Only builds with the feature `mutants` use the plan.
    let _ = plan;
    let mut cfg = Config::new(GroupId(0), NodeId(1), 1);
    cfg.inflight_msgs_max = one_of(rng, &[1, 2, 8, 256]);
    cfg.append_bytes_max = one_of(rng, &[1, 300, 1 << 20]);
    cfg.inflight_bytes_max = one_of(rng, &[500, 8 << 20]);
    cfg.cache_bytes_max = one_of(rng, &[0, 400, 32 << 20]);
    cfg.uncommitted_bytes_max = one_of(rng, &[1_000, 64 << 20]);
    cfg.chunk_bytes_max = one_of(rng, &[10, 50, 1 << 20]);
    cfg.keep_bytes = one_of(rng, &[0, 450, 11_000]);
    cfg.promote_lag_max = 10;
    cfg.election_max = Nanos::from_millis(one_of(rng, &[1_020, 1_300, 2_000]));
    cfg.quiesce_after = one_of(rng, &[0, 1, 2, 5]);
    cfg.read = one_of(rng, &[ReadMode::ReadIndex, ReadMode::LeaseOnRequest, ReadMode::Lease]);
    #[cfg(feature = "mutants")]
    {
        cfg.mutant = plan.mutant;
    }
    cfg
}

/// Varies a member's read mode and vote delay. The timeouts that bound an election are shared.
pub(super) fn vary_settings(rng: &mut Rng, cfg: &mut Config) {
    cfg.read = one_of(rng, &[ReadMode::ReadIndex, ReadMode::LeaseOnRequest, ReadMode::Lease]);
    cfg.election_min = Nanos::from_millis(one_of(rng, &[300, 700, 1_000]));
    cfg.priority = one_of(rng, &[0, 128, u8::MAX]);
}

/// Picks one uniformly.
pub(super) fn one_of<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    *rng.pick(choices).expect("there are choices")
}
