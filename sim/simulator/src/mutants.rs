//! Checks the checkers: a simulation must find each injected bug within a budget of seeds, and the seed that finds it
//! must pass without the bug.

use clap::{Args, ValueEnum};
use triune_sim::Plan;

use crate::commit::Kind;
use crate::error::Error;
use crate::recording::headline;
use crate::search::{self, PROGRAM, print};
use crate::world::{Consensus, World, name_of};
use crate::{commit, consensus};

#[derive(Args)]
pub(crate) struct Options {
    /// Check only the bugs with these names
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

/// The search for one bug in one world.
struct Hunt {
    name: String,
    with_bug: Box<dyn World>,
    without_bug: Box<dyn World>,
    seeds: Vec<u64>,
    /// Only the violations that begin with this count. Other checkers may notice the bug in earlier seeds.
    checker: &'static str,
    /// The first violation that counts must contain this.
    symptom: &'static str,
}

impl Options {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let mut hunts = Vec::from_iter(consensus_hunts().chain(commit_hunts()));
        #[cfg(feature = "member")]
        hunts.extend(member_hunts());
        if let Some(unknown) = self.names.iter().find(|name| hunts.iter().all(|hunt| hunt.name != **name)) {
            return Err(Error::UnknownMutant(unknown.clone()));
        }
        hunts.retain(|hunt| self.names.is_empty() || self.names.contains(&hunt.name));

        search::silence_panics();
        let mut failed = 0;
        for hunt in &hunts {
            let result = hunt.run();
            failed += usize::from(result.is_err());
            print(result.map_or_else(|problem| format!("FAILED {problem}"), |finding| format!("found  {finding}")));
        }
        print(format!("{} of {} searches found their bug", hunts.len() - failed, hunts.len()));
        if failed == 0 { Ok(()) } else { Err(Error::CheckFailed) }
    }
}

impl Hunt {
    /// A hunt in which any violation counts.
    fn new(name: String, with_bug: impl World + 'static, without_bug: impl World + 'static, seeds_max: u64) -> Self {
        let (with_bug, without_bug) = (Box::new(with_bug), Box::new(without_bug));
        Self { name, with_bug, without_bug, seeds: (1..=seeds_max).collect(), checker: "", symptom: "" }
    }

    /// Returns the command that shows the bug, and its violation.
    fn run(&self) -> Result<String, String> {
        let command = format!("{PROGRAM} {}", self.with_bug.arguments());
        let Some((seed, violation)) = self.first_violation() else {
            return Err(format!("{command}\n       the bug survives {} seeds", self.seeds.len()));
        };
        let command = format!("{command} --seed {seed}\n      ");
        let headline = headline(&violation);
        if !violation.contains(self.symptom) {
            return Err(format!("{command} expected `{}`, found: {headline}", self.symptom));
        }
        match self.without_bug.run(seed) {
            Ok(_) => Ok(format!("{command} {headline}")),
            Err(violation) => Err(format!("{command} the seed also fails without the bug: {violation}")),
        }
    }

    fn first_violation(&self) -> Option<(u64, String)> {
        // The plan counts the places in the list of seeds.
        let seed_at = |place: u64| *self.seeds.get(place as usize).expect("a place in the list");
        let plan = Plan { first_seed: 0, seeds: self.seeds.len() as u64, steps_max: 0, replay: String::new() };
        let summary = plan.run_on_threads(search::cores(), None, |place| match self.with_bug.run(seed_at(place)) {
            Err(violation) if !violation.starts_with(self.checker) => Ok(Default::default()),
            result => result,
        });
        summary.failure.map(|failure| (seed_at(failure.seed), failure.message))
    }
}

fn consensus_hunts() -> impl Iterator<Item = Hunt> {
    triune_consensus::Mutant::ALL.iter().map(|mutant| {
        let spec = mutant.spec();
        let protocol = Consensus::from_str(spec.protocol, false).expect("each bug names its protocol");
        let world = |mutant| consensus::Options::new(protocol, mutant);
        Hunt::new(mutant.name(), world(Some(*mutant)), world(None), spec.seeds_max)
    })
}

fn commit_hunts() -> impl Iterator<Item = Hunt> {
    triune_txn::commit::Mutant::ALL.into_iter().flat_map(|mutant| {
        kinds_with(mutant).iter().map(move |kind| {
            let world = |mutant| commit::Options::new(*kind, mutant);
            Hunt::new(name_of(&mutant), world(Some(mutant)), world(None), 2_000)
        })
    })
}

/// The protocols that must each show the bug.
fn kinds_with(mutant: triune_txn::commit::Mutant) -> &'static [Kind] {
    use Kind::{E3pc, FasterPaxosCommit, PaxosCommit, PresumedAbort, PresumedCommit, PresumedNothing, ThreePhase};
    use triune_txn::commit::Mutant;

    match mutant {
        Mutant::DecisionBeforeDurable => {
            &[PresumedNothing, PresumedAbort, PresumedCommit, ThreePhase, E3pc, PaxosCommit, FasterPaxosCommit]
        }
        Mutant::PresumptionReversed => &[PresumedAbort, PresumedCommit, E3pc, PaxosCommit],
        Mutant::RejectionNotForced | Mutant::RedoForgottenBeforeFlush => &[PresumedAbort],
        Mutant::ForgottenBeforeAcks => &[PresumedAbort, PaxosCommit],
        Mutant::VoteAfterPromise => &[PaxosCommit, FasterPaxosCommit],
        // The others are in code that the four protocols share.
        _ => &[PresumedAbort, ThreePhase, E3pc, PaxosCommit],
    }
}

#[cfg(feature = "member")]
fn member_hunts() -> impl Iterator<Item = Hunt> {
    use crate::member::{self, Mutant};

    let hunt = |protocol, mutant| {
        let (seeds_max, symptom) = match mutant {
            Mutant::HintEndsLease | Mutant::LeaseOutlastsPromise => (40, "while an earlier lease lasts"),
            Mutant::ReplicaIdReused | Mutant::EraseBeforeDurable => (400, "has returned after it was erased"),
            Mutant::DecisionForgottenEarly => (2_000, "across groups"),
            Mutant::NoReceipts => (40, "twice"),
            Mutant::BackupWithoutFreeze => (400, "restored on"),
            Mutant::NoStamps => (200, "Kafka transaction"),
            Mutant::CutByLogTime => (400, "the cut is no instant"),
        };
        let with_bug = member::Options::with_mutant(protocol, mutant);
        let without_bug = with_bug.without_mutant();
        let mut hunt = Hunt { symptom, ..Hunt::new(name_of(&mutant), with_bug, without_bug, seeds_max) };
        match mutant {
            // These seeds have more members than replicas, so that groups move.
            Mutant::ReplicaIdReused | Mutant::EraseBeforeDurable => hunt.seeds.retain(|seed| seed % 4 == 3),
            // The checker of the scripts' keys finds some repeats first.
            Mutant::NoReceipts => hunt.checker = "Redis: ",
            _ => {}
        }
        hunt
    };
    let with_raft = Mutant::value_variants().iter().map(move |mutant| hunt(Consensus::Raft, *mutant));
    with_raft.chain([Consensus::Paxos, Consensus::Zab].map(|protocol| hunt(protocol, Mutant::HintEndsLease)))
}
