//! The simulator's binary. `scripts/simulate` builds and runs it.

use std::process::ExitCode;

// Whole members spend much of their time in the allocator.
#[cfg(feature = "member")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    triune_simulator::cli::main()
}
