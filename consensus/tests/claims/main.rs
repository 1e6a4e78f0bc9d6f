//! Claims of the papers and of our extensions, as hand-driven scenarios and as scripts.
//!
//! The files share one binary, so that their common code is compiled and linked once.

/// Makes each of the claims a test of each protocol.
macro_rules! for_each_protocol {
    ($($claim:ident),*) => {
        $(mod $claim {
            #[cfg(feature = "raft")]
            #[test]
            fn raft() {
                super::$claim::<triune_consensus::raft::Raft>();
            }

            #[cfg(feature = "paxos")]
            #[test]
            fn paxos() {
                super::$claim::<triune_consensus::paxos::Paxos>();
            }

            #[cfg(feature = "zab")]
            #[test]
            fn zab() {
                super::$claim::<triune_consensus::zab::Zab>();
            }
        })*
    };
}

mod catch_up;
mod common;
mod crash_hint;
mod frames;
mod late_transfer;
mod lost_state;
mod paxos_migration;
mod paxos_paper;
mod paxos_priority;
mod paxos_repair;
mod paxos_scripts;
mod priority;
mod pump;
mod raft_paper;
mod raft_pull;
mod raft_quiescence;
mod raft_quorums;
mod raft_repair;
mod raft_scripts;
mod reads;
mod replica;
mod scripts;
mod zab_paper;
mod zab_repair;
mod zab_scripts;
