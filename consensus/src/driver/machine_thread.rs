//! Runs the machine on a thread of its own, for machines whose turns may take long. It needs no async runtime.
//!
//! The thread sleeps in the inbox until an input arrives or the machine's deadline passes, then runs one turn (see
//! `turn`). `machine_task` is the alternative for short turns.

use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::sync::watch;

use super::handle::DriverExit;
use super::turn::{Buffers, Next, Runner, TurnsEnd};
use crate::Machine;

pub(crate) fn spawn<M: Machine + 'static>(
    mut runner: Runner<M>,
    exit: watch::Sender<Option<DriverExit>>,
) -> std::io::Result<()> {
    let name = format!("{}-machine", runner.config.name);
    // The thread is detached, and reports its end through `exit`.
    std::thread::Builder::new().name(name).spawn(move || {
        let turns = catch_unwind(AssertUnwindSafe(|| turns(&mut runner)));
        runner.end(turns, &exit);
    })?;
    Ok(())
}

/// Runs turns until the driver ends.
fn turns<M: Machine>(runner: &mut Runner<M>) -> TurnsEnd {
    let mut buffers = Buffers::new();
    loop {
        let phase = runner.inbox.take(runner.turn_limit(), runner.timeout(), &mut buffers.inputs);
        match runner.turn(phase, &mut buffers) {
            Next::Turn => {}
            Next::Drain(timeout) => runner.inbox.wait_completion(timeout),
            Next::End(end) => return end,
        }
    }
}
