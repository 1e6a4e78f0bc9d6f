//! Claims of the commit protocols, as scripted scenarios.
//!
//! The files share one binary, so that their common code is compiled and linked once.

mod paper_e3pc;
mod paper_paxos_commit;
mod paper_three_phase;
mod scripted;
mod table;
mod two_phase;
