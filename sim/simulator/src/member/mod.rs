//! The world of whole members. Their machines are interleaved at random, under network, disk, clock and process faults.
//! Operators add, promote, remove, move and restart members meanwhile. Three of four seeds have data groups.
//!
//! `world` has the loop of events and lists the invariants, and `node` is one process. Most other files have the clients
//! of one feature with their checker; `tests/README.md` lists them.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a panic is a failure of the seed")]
#![allow(unreachable_pub, reason = "the files of this directory are private to it")]

mod bit_rot;
mod cache;
mod chains;
mod cleanup;
mod clients;
mod clocks;
mod delays;
mod files;
mod fills;
mod jobs;
mod marks;
mod mutant;
mod node;
mod operator;
mod orders;
mod pipeline;
mod plan;
mod queue;
mod recorder;
mod redis;
mod scripts;
mod shares;
mod spanning;
mod tier;
mod transactions;
mod typed;
mod worker;
mod world;

use clap::Args;
use triune_sim::{SeedRun, Trace};

pub(crate) use self::mutant::Mutant;
use self::plan::{Plan, Workload};
use self::recorder::Recorder;
use self::world::Simulation;
use crate::error::Error;
use crate::search::print;
use crate::timeline::Timeline;
use crate::world::{Consensus, World, catch, name_of};

#[derive(Args)]
#[group(skip)]
pub(crate) struct Options {
    protocol: Consensus,
    /// Which clients run
    #[arg(long, value_name = "NAME", default_value = "normal")]
    workload: Workload,
    /// Give most seeds more members than a data group has replicas
    #[arg(long)]
    placed: bool,
    /// Number of steps with faults in each seed [default: 2500 to 6000, by the workload]
    #[arg(long, value_name = "N")]
    steps: Option<u64>,
    /// Inject this bug, and run the workload that reaches it
    #[cfg_attr(feature = "mutants", arg(long, value_name = "NAME", conflicts_with = "workload"))]
    #[cfg_attr(not(feature = "mutants"), arg(skip))]
    mutant: Option<Mutant>,
}

#[cfg(feature = "mutants")]
impl Options {
    pub(crate) const fn with_mutant(protocol: Consensus, mutant: Mutant) -> Self {
        Self { protocol, workload: Workload::Normal, placed: false, steps: None, mutant: Some(mutant) }
    }

    /// Returns the same runs without the bug.
    pub(crate) fn without_mutant(&self) -> Self {
        let workload = self.mutant.map_or(self.workload, Mutant::sound_workload);
        Self { workload, steps: Some(self.plan().steps), mutant: None, ..*self }
    }
}

impl Options {
    fn plan(&self) -> Plan {
        let workload = self.mutant.map_or(self.workload, Mutant::workload);
        Plan {
            protocol: self.protocol,
            workload,
            steps: self.steps.unwrap_or_else(|| workload.steps()),
            is_placed: self.placed,
            #[cfg(feature = "mutants")]
            replica_mutant: self.mutant.and_then(|mutant| mutant.of_replicas(self.protocol)),
        }
    }

    fn play(&self, simulation: &mut Simulation, seed: u64) -> Result<SeedRun, String> {
        #[cfg(feature = "mutants")]
        if let Some(mutant) = self.mutant.and_then(Mutant::of_members) {
            return mutant.inject(|| catch(|| simulation.play(seed)));
        }
        catch(|| simulation.play(seed))
    }
}

impl World for Options {
    fn arguments(&self) -> String {
        let mut words = vec!["member".to_owned(), name_of(&self.protocol)];
        if self.workload != Workload::Normal {
            words.push(format!("--workload {}", name_of(&self.workload)));
        }
        if self.placed {
            words.push("--placed".to_owned());
        }
        words.extend(self.steps.map(|steps| format!("--steps {steps}")));
        words.extend(self.mutant.map(|mutant| format!("--mutant {}", name_of(&mutant))));
        words.join(" ")
    }

    fn check_options(&self) -> Result<(), Error> {
        match self.mutant {
            #[cfg(feature = "mutants")]
            Some(mutant @ Mutant::LeaseOutlastsPromise) if self.protocol != Consensus::Raft => {
                Err(Error::OtherProtocol { mutant: name_of(&mutant), protocol: "raft" })
            }
            _ if self.placed && self.plan().workload.has_only_slots() => Err(Error::AlwaysPlaced),
            _ => Ok(()),
        }
    }

    fn seeds_for_bug(&self) -> Option<u64> {
        self.mutant.map(Mutant::seeds_max)
    }

    fn run(&self, seed: u64) -> Result<SeedRun, String> {
        self.play(&mut Simulation::draw(seed, self.plan()), seed)
    }

    fn trace(&self, seed: u64) {
        let mut simulation = Simulation::draw(seed, self.plan());
        simulation.trace = Trace::with_sink(|line| print(line));
        let _reported_by_the_search = self.play(&mut simulation, seed);
    }

    fn timeline(&self, seed: u64, rows: usize) -> Timeline {
        let mut simulation = Simulation::draw(seed, self.plan());
        simulation.recorder = Some(Recorder::new(self.protocol));
        let result = self.play(&mut simulation, seed);
        let end = simulation.now();
        simulation.recorder.expect("it was just set").into_timeline(end, result.err(), rows)
    }

    fn required_events(&self, seeds: u64) -> Vec<&'static str> {
        let Plan { workload, steps, .. } = self.plan();
        let quiescence: &[_] = if self.protocol == Consensus::Raft { &world::OF_QUIESCENCE } else { &[] };
        let lists: &[(u64, &[&[&str]])] = match workload {
            _ if steps < workload.steps() => &[],
            Workload::Normal => &[(40, COMMON), (40, &[quiescence]), (200, &[&world::OF_DIVERGENCE]), (5_000, RARE)],
            Workload::Slots => &[(1_000, OF_SLOTS)],
            Workload::Restore => &[(100, &[&world::OF_RESTORES, &OF_CUTS])],
            Workload::Backup => &[(100, &[&world::OF_RESTORES, &world::OF_BACKUPS])],
            _ => &[],
        };
        lists.iter().filter(|(seeds_min, _)| seeds >= *seeds_min).flat_map(|(_, events)| events.concat()).collect()
    }
}

const COMMON: &[&[&str]] = &[
    &world::SOMETIMES,
    &world::OF_ARCHIVE,
    &world::OF_LISTENERS,
    &world::OF_MOVES,
    &world::OF_ROUNDS,
    &world::OF_SIGNALS,
    &world::OF_SLOTS,
    &bit_rot::SOMETIMES,
    &cache::SOMETIMES,
    &chains::SOMETIMES,
    &cleanup::SOMETIMES,
    &delays::SOMETIMES,
    &fills::SOMETIMES,
    &marks::SOMETIMES,
    &orders::SOMETIMES,
    &queue::SOMETIMES,
    &redis::SOMETIMES,
    &scripts::SOMETIMES,
    &shares::SOMETIMES,
    &spanning::SOMETIMES,
    &tier::SOMETIMES,
    &transactions::SOMETIMES,
];

const RARE: &[&[&str]] = &[&world::RARELY, &world::OF_CORRUPTION, &world::RARELY_OF_ROUNDS, &scripts::RARELY];

const OF_SLOTS: &[&[&str]] = &[
    &world::OF_MEMORY,
    &world::OF_ROUNDS,
    &world::OF_SIGNALS,
    &world::OF_SLOTS,
    &world::OF_SLOT_WORKLOAD,
    &redis::SOMETIMES,
    &scripts::SOMETIMES,
    &spanning::SOMETIMES,
];

const OF_CUTS: [&str; 3] =
    ["cut after an aborted switchover", "leader without the bucket replaced", "drill beside production"];
