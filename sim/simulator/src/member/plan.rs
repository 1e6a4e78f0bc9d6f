//! The parameters of a run that its seed does not draw.

use clap::ValueEnum;

use crate::world::Consensus;

/// A run is a function of its seed and its plan.
#[derive(Clone, Copy)]
pub struct Plan {
    pub protocol: Consensus,
    pub workload: Workload,
    /// The steps under faults.
    pub steps: u64,
    /// Whether most seeds have more members than a data group has replicas. Otherwise one of four has.
    pub is_placed: bool,
    /// The bug that every replica runs with.
    #[cfg(feature = "mutants")]
    pub replica_mutant: Option<triune_consensus::Mutant>,
}

/// How the clients call the members. The workloads that contain a bug are selected with `--mutant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// The clients of all stores
    Normal,
    /// Only the Redis clients and the transactions across groups, while all slots and the data groups move
    Slots,
    /// Like `Slots`, but forwarded writes store no receipts.
    #[value(skip)]
    SlotsWithoutReceipts,
    /// Only the clients with transactions; a new cluster then starts from a cut of the archive
    Restore,
    /// Like `restore`, but backups are taken all the time, and the new cluster starts from one of them
    Backup,
    /// The backups freeze nothing.
    #[value(skip)]
    BackupWithoutFreeze,
    /// Kafka's requests carry no stamps.
    #[value(skip)]
    Unstamped,
    /// The archive cuts all logs at one log time.
    #[value(skip)]
    CutByLogTime,
}

impl Workload {
    pub const fn has_only_slots(self) -> bool {
        matches!(self, Self::Slots | Self::SlotsWithoutReceipts)
    }

    pub const fn takes_backups(self) -> bool {
        matches!(self, Self::Backup | Self::BackupWithoutFreeze)
    }

    pub fn restores(self) -> bool {
        self == Self::Restore || self.takes_backups()
    }

    /// The default number of steps under faults.
    pub const fn steps(self) -> u64 {
        match self {
            Self::Slots | Self::SlotsWithoutReceipts => 4_000,
            Self::Restore | Self::Backup => 2_500,
            Self::Normal | Self::BackupWithoutFreeze | Self::Unstamped | Self::CutByLogTime => 6_000,
        }
    }
}
