//! Known bugs that a simulated replica can enable. In production, every check is constant and false.

use crate::Config;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    PromiseBeforeDurable,
    AcceptBelowPromised,
    LongestLogAdopted,
    AcceptedBeforeSynced,
    DecideBeforeSynced,
    ProposeBehindStopSign,
    BallotReused,
    StaleAccepted,
    StopSignAtAppend,
    GroundNotAccepted,
    ApplyBeforeDurable,
    ReadIdReused,
    StaleCompletion,
    NoLogMatch,
    HolePromises,
}

impl Bug {
    #[cfg(feature = "mutants")]
    pub(super) fn is_in(self, cfg: &Config) -> bool {
        use crate::Mutant;
        let mutant = match self {
            Self::PromiseBeforeDurable => Mutant::PromiseBeforeDurable,
            Self::AcceptBelowPromised => Mutant::AcceptBelowPromised,
            Self::LongestLogAdopted => Mutant::LongestLogAdopted,
            Self::AcceptedBeforeSynced => Mutant::AcceptedBeforeSynced,
            Self::DecideBeforeSynced => Mutant::DecideBeforeSynced,
            Self::ProposeBehindStopSign => Mutant::ProposeBehindStopSign,
            Self::BallotReused => Mutant::BallotReused,
            Self::StaleAccepted => Mutant::StaleAccepted,
            Self::StopSignAtAppend => Mutant::StopSignAtAppend,
            Self::GroundNotAccepted => Mutant::GroundNotAccepted,
            Self::ApplyBeforeDurable => Mutant::PaxosApplyBeforeDurable,
            Self::ReadIdReused => Mutant::PaxosReadIdReused,
            Self::StaleCompletion => Mutant::PaxosStaleCompletion,
            Self::NoLogMatch => Mutant::PaxosNoLogMatch,
            Self::HolePromises => Mutant::PaxosHolePromises,
        };
        cfg.mutant == Some(mutant)
    }

    #[cfg(not(feature = "mutants"))]
    #[expect(clippy::unused_self, reason = "the same call as with mutants")]
    pub(super) const fn is_in(self, _: &Config) -> bool {
        false
    }
}
