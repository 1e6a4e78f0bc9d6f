//! The bugs a simulated replica may run with ([`crate::Mutant`]). In production each is constant and false.

use super::Zab;

/// Maps each predicate to the mutant that enables it.
macro_rules! bugs {
    ($($question:ident => $mutant:ident,)*) => {
        #[cfg(feature = "mutants")]
        impl Zab {
            $(pub(super) fn $question(&self) -> bool {
                self.cfg.mutant == Some(crate::Mutant::$mutant)
            })*
        }

        #[cfg(not(feature = "mutants"))]
        #[expect(clippy::unused_self, reason = "the same calls as with mutants")]
        impl Zab {
            $(pub(super) const fn $question(&self) -> bool {
                false
            })*
        }
    };
}

bugs! {
    mutant_ack_before_history => ZabAckBeforeHistory,
    mutant_epoch_before_history => ZabEpochBeforeHistory,
    mutant_epoch_reused => ZabEpochReused,
    mutant_promise_twice => ZabPromiseTwice,
    mutant_own_history => ZabOwnHistory,
    mutant_no_leader_quorum => ZabNoLeaderQuorum,
    mutant_trunc_committed => ZabTruncCommitted,
    mutant_proposals_overtake => ZabProposalsOvertake,
    mutant_hole_in_diff => ZabHoleInDiff,
    mutant_commit_overtakes => ZabCommitOvertakes,
    mutant_reconfig_by_new => ZabReconfigByNew,
    mutant_counter_rolls => ZabCounterRolls,
    mutant_hole_counts => ZabHoleCounts,
    mutant_read_id_reused => ReadIdReused,
}
