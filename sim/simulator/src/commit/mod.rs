//! The world of one atomic commit protocol: ten transactions at a time over overlapping resources.
//!
//! | file | is |
//! |--|--|
//! | `kinds` | the protocols and their fault models |
//! | `world` | the loop of events |
//! | `log`, `store` | a node's disk and its resource |
//! | `audit` | the invariants |
//! | `recorder` | the events for a picture |

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a panic is a failure of the seed")]
#![allow(unreachable_pub, reason = "the files of this directory are private to it")]

mod audit;
mod kinds;
mod log;
mod recorder;
mod store;
mod world;

use clap::Args;
use triune_sim::SeedRun;
#[cfg(feature = "mutants")]
use triune_txn::commit::Mutant;
use triune_txn::commit::Protocol;
use triune_txn::e3pc::E3pc;
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::TwoPhase;

pub(crate) use self::kinds::Kind;
use self::recorder::Recorder;
use self::world::Simulation;
use crate::error::Error;
use crate::labels::CommitLabel;
use crate::timeline::Timeline;
use crate::world::{World, catch, name_of};

/// The default number of steps under faults.
const STEPS: u64 = 3_000;
/// A search must find each injected bug within this many seeds.
#[cfg(feature = "mutants")]
const SEEDS_FOR_BUG: u64 = 2_000;

#[derive(Args)]
#[group(skip)]
pub(crate) struct Options {
    #[arg(value_name = "PROTOCOL")]
    kind: Kind,
    /// Number of steps with faults in each seed
    #[arg(long, value_name = "N", default_value_t = STEPS)]
    steps: u64,
    /// Inject this bug into every node
    #[cfg(feature = "mutants")]
    #[arg(long, value_name = "NAME", value_parser = crate::world::one_of(&Mutant::ALL))]
    mutant: Option<Mutant>,
}

#[cfg(feature = "mutants")]
impl Options {
    pub(crate) const fn new(kind: Kind, mutant: Option<Mutant>) -> Self {
        Self { kind, steps: STEPS, mutant }
    }
}

/// Calls a function that is generic over the protocol.
macro_rules! with_protocol {
    ($kind:expr, $function:ident($($argument:expr),*)) => {
        match $kind {
            Kind::PresumedNothing | Kind::PresumedAbort | Kind::PresumedCommit | Kind::Heuristics => {
                $function::<TwoPhase>($($argument),*)
            }
            Kind::ThreePhase => $function::<ThreePhase>($($argument),*),
            Kind::E3pc => $function::<E3pc>($($argument),*),
            Kind::PaxosCommit | Kind::FasterPaxosCommit => $function::<PaxosCommit>($($argument),*),
        }
    };
}

impl World for Options {
    fn arguments(&self) -> String {
        let mut words = vec!["commit".to_owned(), name_of(&self.kind)];
        if self.steps != STEPS {
            words.push(format!("--steps {}", self.steps));
        }
        #[cfg(feature = "mutants")]
        words.extend(self.mutant.map(|mutant| format!("--mutant {}", name_of(&mutant))));
        words.join(" ")
    }

    fn check_options(&self) -> Result<(), Error> {
        #[cfg(feature = "mutants")]
        if let Some(mutant @ Mutant::VoteAfterPromise) = self.mutant
            && !matches!(self.kind, Kind::PaxosCommit | Kind::FasterPaxosCommit)
        {
            let protocol = "paxos-commit and faster-paxos-commit";
            return Err(Error::OtherProtocol { mutant: name_of(&mutant), protocol });
        }
        Ok(())
    }

    fn seeds_for_bug(&self) -> Option<u64> {
        #[cfg(feature = "mutants")]
        if self.mutant.is_some() {
            return Some(SEEDS_FOR_BUG);
        }
        None
    }

    fn run(&self, seed: u64) -> Result<SeedRun, String> {
        with_protocol!(self.kind, run(seed, self))
    }

    fn trace(&self, seed: u64) {
        with_protocol!(self.kind, trace(seed, self))
    }

    fn timeline(&self, seed: u64, rows: usize) -> Timeline {
        with_protocol!(self.kind, timeline(seed, self, rows))
    }

    fn required_events(&self, seeds: u64) -> Vec<&'static str> {
        if seeds >= 100 && self.steps >= STEPS { kinds::sometimes(self.kind) } else { Vec::new() }
    }
}

fn run<P: Protocol<Msg: CommitLabel>>(seed: u64, options: &Options) -> Result<SeedRun, String> {
    let mut simulation = Simulation::<P>::draw(seed, options);
    catch(|| simulation.play(options.steps)).map_err(|violation| simulation.explain(&violation))
}

fn trace<P: Protocol<Msg: CommitLabel>>(seed: u64, options: &Options) {
    let mut simulation = Simulation::<P>::draw(seed, options);
    simulation.is_traced = true;
    let _reported_by_the_search = catch(|| simulation.play(options.steps));
}

fn timeline<P: Protocol<Msg: CommitLabel>>(seed: u64, options: &Options, rows: usize) -> Timeline {
    let mut simulation = Simulation::<P>::draw(seed, options);
    simulation.recorder = Some(Recorder::default());
    let result = catch(|| simulation.play(options.steps));
    let end = simulation.now();
    simulation.recorder.unwrap_or_default().into_timeline(end, result.err(), rows)
}
