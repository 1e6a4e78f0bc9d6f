//! Claims of the papers and of our extensions, as hand-driven scenarios and as scripts.
//!
//! The files share one binary, so that their common code is compiled and linked once.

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
mod replica;
mod scripts;
mod zab_paper;
mod zab_repair;
mod zab_scripts;
