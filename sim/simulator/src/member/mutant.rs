//! The bugs that can be injected into whole members, and where each has its switch.

use clap::ValueEnum;

use super::plan::Workload;
#[cfg(feature = "mutants")]
use crate::world::Consensus;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mutant {
    /// A crash hint also ends a follower's promise to the leader
    HintEndsLease,
    /// A leader's lease lasts longer than its followers have promised (only Raft)
    LeaseOutlastsPromise,
    /// A replica votes under its disk's ID, and so returns without its promises after it was erased
    ReplicaIdReused,
    /// A member erases replicas by a table that is not durable yet
    EraseBeforeDurable,
    /// Group 0 forgets a commit when the first of its groups has finished it
    DecisionForgottenEarly,
    /// The cache's part of a transaction commits although one of its commands fails
    HalfCommit,
    /// A forwarded Redis write stores no receipt, so a retry runs it again
    NoReceipts,
    /// A backup does not pause the decisions of transactions across groups
    BackupWithoutFreeze,
    /// Kafka's requests carry no stamps, so nothing stops one that arrives late
    NoStamps,
    /// The archive cuts all logs at one log time
    CutByLogTime,
    /// A member adopts the latest log time that any peer reports
    FastestClockWins,
}

impl Mutant {
    /// The workload that reaches the bug, or that contains it.
    pub const fn workload(self) -> Workload {
        match self {
            Self::NoReceipts => Workload::SlotsWithoutReceipts,
            Self::BackupWithoutFreeze => Workload::BackupWithoutFreeze,
            Self::NoStamps => Workload::Unstamped,
            Self::CutByLogTime => Workload::CutByLogTime,
            _ => self.sound_workload(),
        }
    }

    /// The same workload without the bug.
    pub const fn sound_workload(self) -> Workload {
        match self {
            Self::DecisionForgottenEarly | Self::HalfCommit | Self::NoReceipts | Self::FastestClockWins => {
                Workload::Slots
            }
            Self::BackupWithoutFreeze => Workload::Backup,
            _ => Workload::Normal,
        }
    }

    /// The number of seeds within which a search must find it.
    pub const fn seeds_max(self) -> u64 {
        match self {
            Self::HintEndsLease | Self::LeaseOutlastsPromise | Self::HalfCommit | Self::NoReceipts => 40,
            Self::NoStamps | Self::FastestClockWins => 200,
            Self::ReplicaIdReused | Self::EraseBeforeDurable | Self::BackupWithoutFreeze | Self::CutByLogTime => 400,
            Self::DecisionForgottenEarly => 2_000,
        }
    }

    /// Its switch, if that is in the consensus protocol.
    #[cfg(feature = "mutants")]
    pub const fn of_replicas(self, protocol: Consensus) -> Option<triune_consensus::Mutant> {
        use triune_consensus::Mutant;

        match (self, protocol) {
            (Self::HintEndsLease, Consensus::Raft) => Some(Mutant::HintEndsLease),
            (Self::HintEndsLease, Consensus::Paxos) => Some(Mutant::PaxosHintEndsLease),
            (Self::HintEndsLease, Consensus::Zab) => Some(Mutant::ZabHintEndsLease),
            (Self::LeaseOutlastsPromise, _) => Some(Mutant::LeaseOutlastsPromise),
            _ => None,
        }
    }

    /// Its switch, if that is in the member.
    #[cfg(feature = "mutants")]
    pub const fn of_members(self) -> Option<triune_member::Mutant> {
        use triune_member::Mutant;

        match self {
            Self::ReplicaIdReused => Some(Mutant::ReplicaIdReused),
            Self::EraseBeforeDurable => Some(Mutant::EraseBeforeDurable),
            Self::DecisionForgottenEarly => Some(Mutant::DecisionForgottenEarly),
            Self::HalfCommit => Some(Mutant::HalfCommit),
            Self::FastestClockWins => Some(Mutant::FastestClockWins),
            _ => None,
        }
    }
}
