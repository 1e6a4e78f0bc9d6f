//! Enhanced three-phase commit (Keidar, Dolev: Increasing the Resilience of Distributed and Replicated Database
//! Systems, 1998): three-phase commit by quorums, in numbered attempts. Safe under partition, and a connected quorum
//! never blocks, whatever failed before.
//!
//! ```text
//!  coordinator (a site)       participants (N sites)                        any site in doubt, when something is stuck
//!      │ force begun                 │                                              │
//!      ├── Prepare ─────────────────▶│ resource: yes; force prepared (W)            │
//!      │◀─────────────────── Voted ──┤                                              │
//!      │ force PC ├── Move (PC) ────▶│ force PC                                     │
//!      │◀─────────────────── Moved ──┤◀──────────── Elect, Move (PC or PA) ─────────┤
//!      ├── Decide, at a quorum ─────▶│ resource: commit                             │
//!      │                             ├──────────── Report, Moved ──────────────────▶│ Decide, at a quorum
//! ```
//!
//! **Cost of a failure-free commit** until the last participant releases its locks, with the coordinator and N
//! participants in separate processes:
//!
//! | messages | forced writes | message delays to the decision, to the last release | forced writes on the critical path |
//! |--|--|--|--|
//! | N `Prepare` + N `Voted` + N `Move` + N `Moved` + N `Decide` = **5N** | *begun* + N *prepared* + PC + N PC = **2N + 2** | 4, 5 | 3 |
//!
//! The coordinator's own PC is written while the `Move`s travel. Acknowledgements of the outcome follow in batches
//! ([`Base::Collect`](crate::commit::Base)). The sites are the coordinator and the participants, N + 1; a quorum is a
//! majority of them.
//!
//! **Survives**: any minority of sites; loss, delay, duplication, reordering, partition. **Blocks**: without a
//! connected majority. **Never**: a mixed outcome.
//!
//! Deviations from the paper: see `site` (elections in one round) and `coordinator` (a rejection or a timeout before
//! attempt 1 aborts immediately); views and their changes are replaced by timers, which only determine when recovery
//! starts.

mod coordinator;
mod message;
mod participant;
mod recovery;
mod site;

use std::sync::Arc;

use triune_transport::Nanos;

pub use coordinator::Coordinator;
pub use message::{Attempt, Msg, State};
pub use participant::Participant;

use crate::commit::{
    Address, Config, Digest, Effect, Effects, Event, Input, IoSeq, Protocol, RecoverError, Recovered, ResolveError,
    Role, TxnId, View,
};

/// The machine of one role of E3PC.
#[derive(Clone, Debug)]
pub enum E3pc {
    /// Starts transactions and announces outcomes. Counts towards quorums.
    Coordinator(Coordinator),
    /// Owns a resource. Counts towards quorums.
    Participant(Participant),
}

impl Protocol for E3pc {
    type Msg = Msg;

    const NAME: &'static str = "e3pc";
    const TAG: u8 = 3;
    const ROLES: &'static [Role] = &[Role::Coordinator, Role::Participant];

    fn recover(
        role: Role,
        config: Arc<Config>,
        now: Nanos,
        from: Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        Ok(match role {
            Role::Coordinator => Self::Coordinator(Coordinator::recover(config, now, &from, out)?),
            Role::Participant => Self::Participant(Participant::recover(config, now, &from, out)?),
            role => return Err(RecoverError::Role { role }),
        })
    }

    fn role(&self) -> Role {
        match self {
            Self::Coordinator(_) => Role::Coordinator,
            Self::Participant(_) => Role::Participant,
        }
    }

    fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        match self {
            Self::Coordinator(machine) => machine.step(now, input, out),
            Self::Participant(machine) => machine.step(now, input, out),
        }
    }

    fn next_deadline(&self) -> Option<Nanos> {
        match self {
            Self::Coordinator(machine) => machine.next_deadline(),
            Self::Participant(machine) => machine.next_deadline(),
        }
    }

    fn view(&self) -> View {
        match self {
            Self::Coordinator(machine) => machine.view(),
            Self::Participant(machine) => machine.view(),
        }
    }

    fn digest(&self, to: &mut Digest<'_>) {
        to.u64(self.role() as u64);
        match self {
            Self::Coordinator(machine) => machine.digest(to),
            Self::Participant(machine) => machine.digest(to),
        }
    }

    fn check_invariants(&self) {
        match self {
            Self::Coordinator(machine) => machine.check_invariants(),
            Self::Participant(machine) => machine.check_invariants(),
        }
    }
}

/// A connected quorum never blocks, so this role accepts no manual decisions.
fn nothing_to_resolve(txn: TxnId, out: &mut Effects<Msg>) {
    out.push(Effect::Resolved { txn, result: Err(ResolveError::NotHere), after: IoSeq::NONE });
}

fn misbehaved(from: Address, msg: &Msg, out: &mut Effects<Msg>) {
    if let Some(txn) = msg.txn() {
        out.event(Event::Misbehaved { from, txn, what: "sent a message that is invalid for its role" });
    }
}
