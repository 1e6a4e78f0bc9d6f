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
    /// What the first violation that counts must say.
    symptom: Symptom,
}

/// A requirement on the first line of a violation.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "member"), expect(dead_code, reason = "only the bugs of members have symptoms"))]
enum Symptom {
    Any,
    StartsWith(&'static str),
    Contains(&'static str),
}

impl Symptom {
    fn matches(self, violation: &str) -> bool {
        let line = violation.lines().next().unwrap_or_default();
        match self {
            Self::Any => true,
            Self::StartsWith(text) => line.starts_with(text),
            Self::Contains(text) => line.contains(text),
        }
    }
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
    fn new(name: String, with_bug: impl World + 'static, without_bug: impl World + 'static) -> Self {
        let seeds_max = with_bug.seeds_for_bug().expect("the world has a bug");
        let with_bug = Box::new(with_bug);
        let without_bug = Box::new(without_bug);
        Self { name, with_bug, without_bug, seeds: (1..=seeds_max).collect(), checker: "", symptom: Symptom::Any }
    }

    /// Returns the command that shows the bug, and its violation.
    fn run(&self) -> Result<String, String> {
        let command = format!("{PROGRAM} {}", self.with_bug.arguments());
        let Some((seed, violation)) = self.first_violation() else {
            return Err(format!("{command}\n       the bug survives {} seeds", self.seeds.len()));
        };
        let command = format!("{command} --seed {seed}\n      ");
        let headline = headline(&violation);
        if !self.symptom.matches(&violation) {
            return Err(format!("{command} expected {:?}, found: {headline}", self.symptom));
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
        let protocol = Consensus::from_str(mutant.spec().protocol, false).expect("each bug names its protocol");
        let world = |mutant| consensus::Options::new(protocol, mutant);
        Hunt::new(mutant.name(), world(Some(*mutant)), world(None))
    })
}

fn commit_hunts() -> impl Iterator<Item = Hunt> {
    triune_txn::commit::Mutant::ALL.into_iter().flat_map(|mutant| {
        kinds_with(mutant).iter().map(move |kind| {
            let world = |mutant| commit::Options::new(*kind, mutant);
            Hunt::new(name_of(&mutant), world(Some(mutant)), world(None))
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
        Mutant::LatePrepareJoins
        | Mutant::VoteChangedAfterTimeout
        | Mutant::VoteBeforeDurable
        | Mutant::VoteCountedTwice
        | Mutant::RedoOutOfOrder => &[PresumedAbort, ThreePhase, E3pc, PaxosCommit],
        // The enum is `non_exhaustive`, so the compiler cannot report a new bug.
        unlisted => panic!("list the protocols that must show {unlisted:?}"),
    }
}

#[cfg(feature = "member")]
fn member_hunts() -> impl Iterator<Item = Hunt> {
    use crate::member::{self, Mutant};

    let hunt = |protocol, mutant| {
        let symptom = match mutant {
            Mutant::HintEndsLease | Mutant::LeaseOutlastsPromise => Symptom::Contains("while an earlier lease lasts"),
            Mutant::ReplicaIdReused | Mutant::EraseBeforeDurable => {
                Symptom::Contains("has returned after it was erased")
            }
            Mutant::DecisionForgottenEarly | Mutant::HalfCommit => Symptom::StartsWith("across groups"),
            Mutant::NoReceipts => Symptom::Contains("twice"),
            Mutant::BackupWithoutFreeze => Symptom::StartsWith("restored on"),
            Mutant::NoStamps => Symptom::StartsWith("Kafka transaction"),
            Mutant::FastestClockWins => Symptom::StartsWith("the log time of"),
            Mutant::CutByLogTime => Symptom::StartsWith("the cut is no instant"),
        };
        let with_bug = member::Options::with_mutant(protocol, mutant);
        let without_bug = with_bug.without_mutant();
        let mut hunt = Hunt { symptom, ..Hunt::new(name_of(&mutant), with_bug, without_bug) };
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
