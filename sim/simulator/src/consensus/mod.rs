//! The world of one consensus protocol. The simulation itself is [`triune_consensus::world`], which that crate's own
//! tests use too.

mod recorder;

use std::cell::RefCell;
use std::rc::Rc;

use clap::Args;
#[cfg(feature = "mutants")]
use triune_consensus::Mutant;
use triune_consensus::invariants::Subject;
use triune_consensus::paxos::Paxos;
use triune_consensus::raft::Raft;
use triune_consensus::world::{self, Plan};
use triune_consensus::zab::Zab;
use triune_sim::{FaultClass, SeedRun};

use self::recorder::Recorder;
use crate::error::Error;
use crate::labels::Vocabulary;
use crate::search::print;
use crate::timeline::Timeline;
use crate::world::{Consensus, World, catch, name_of, one_of};

/// The default number of steps under faults.
const STEPS: u64 = 5_000;

#[derive(Args)]
#[group(skip)]
pub(crate) struct Options {
    protocol: Consensus,
    /// Number of steps with faults in each seed
    #[arg(long, value_name = "N", default_value_t = STEPS)]
    steps: u64,
    /// Inject only these faults, such as `kill,partition`; without a value, none
    #[arg(long, value_name = "CLASS", num_args = 0..=1, value_delimiter = ',', value_parser = one_of(&world::FAULTS))]
    faults: Option<Vec<FaultClass>>,
    /// Inject this bug into every replica
    #[cfg(feature = "mutants")]
    #[arg(long, value_name = "NAME", value_parser = one_of(Mutant::ALL))]
    mutant: Option<Mutant>,
}

impl Options {
    #[cfg(feature = "mutants")]
    pub(crate) const fn new(protocol: Consensus, mutant: Option<Mutant>) -> Self {
        Self { protocol, steps: STEPS, faults: None, mutant }
    }

    fn plan(&self) -> Plan {
        Plan {
            faults: self.faults.clone(),
            #[cfg(feature = "mutants")]
            mutant: self.mutant,
            ..Plan::of(self.steps)
        }
    }
}

impl World for Options {
    fn arguments(&self) -> String {
        let mut words = vec!["consensus".to_owned(), name_of(&self.protocol)];
        if self.steps != STEPS {
            words.push(format!("--steps {}", self.steps));
        }
        if let Some(faults) = &self.faults {
            words.push("--faults".to_owned());
            words.extend(faults.iter().map(name_of).reduce(|list, name| format!("{list},{name}")));
        }
        #[cfg(feature = "mutants")]
        words.extend(self.mutant.map(|mutant| format!("--mutant {}", mutant.name())));
        words.join(" ")
    }

    fn check_options(&self) -> Result<(), Error> {
        #[cfg(feature = "mutants")]
        if let Some(mutant) = self.mutant.filter(|mutant| mutant.spec().protocol != name_of(&self.protocol)) {
            return Err(Error::OtherProtocol { mutant: mutant.name(), protocol: mutant.spec().protocol });
        }
        Ok(())
    }

    fn seeds_for_bug(&self) -> Option<u64> {
        #[cfg(feature = "mutants")]
        if let Some(mutant) = self.mutant {
            return Some(mutant.spec().seeds_max);
        }
        None
    }

    fn run(&self, seed: u64) -> Result<SeedRun, String> {
        catch(|| match self.protocol {
            Consensus::Raft => world::run::<Raft>(seed, &self.plan()),
            Consensus::Paxos => world::run::<Paxos>(seed, &self.plan()),
            Consensus::Zab => world::run::<Zab>(seed, &self.plan()),
        })
    }

    fn trace(&self, seed: u64) {
        match self.protocol {
            Consensus::Raft => trace::<Raft>(seed, &self.plan()),
            Consensus::Paxos => trace::<Paxos>(seed, &self.plan()),
            Consensus::Zab => trace::<Zab>(seed, &self.plan()),
        }
    }

    fn timeline(&self, seed: u64, rows: usize) -> Timeline {
        match self.protocol {
            Consensus::Raft => timeline::<Raft>(seed, &self.plan(), rows),
            Consensus::Paxos => timeline::<Paxos>(seed, &self.plan(), rows),
            Consensus::Zab => timeline::<Zab>(seed, &self.plan(), rows),
        }
    }

    fn required_events(&self, seeds: u64) -> Vec<&'static str> {
        match self.protocol {
            _ if seeds < 60 || self.steps < STEPS || self.faults.is_some() => Vec::new(),
            Consensus::Raft => world::sometimes::<Raft>(),
            Consensus::Paxos => world::sometimes::<Paxos>(),
            Consensus::Zab => world::sometimes::<Zab>(),
        }
    }
}

fn trace<S: Subject>(seed: u64, plan: &Plan) {
    let _reported_by_the_search = catch(|| world::watch::<S>(seed, plan, print));
}

fn timeline<S: Subject + Vocabulary + 'static>(seed: u64, plan: &Plan, rows: usize) -> Timeline {
    let recorder = Rc::new(RefCell::new(Recorder::<S>::new()));
    let sink = Rc::clone(&recorder);
    let result = catch(|| world::observe::<S>(seed, plan, move |at, seen| sink.borrow_mut().observe(at, &seen)));
    let recorder = Rc::into_inner(recorder).expect("the simulation has dropped its sink");
    recorder.into_inner().into_timeline(result.err(), rows)
}
